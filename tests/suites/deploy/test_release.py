"""scripts/release builds the same files everywhere, and only from a checkout that is ready."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import tarfile
import tomllib
import venv
import zipfile
from importlib.metadata import distribution
from importlib.util import find_spec
from pathlib import Path

import pytest

from scripts.programs import release
from scripts.programs.release import NotReady, build_packages, check_checkout, write_bill

pytestmark = pytest.mark.slow


ROOT = Path(__file__).resolve().parents[3]
VERSION = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]["version"]
needs_tools = pytest.mark.skipif(
    not all(map(find_spec, ("build", "hatchling", "twine", "cyclonedx_py"))),
    reason="the dependency group `release` is not installed",
)


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    """Returns a repository with the files that a build needs, and a dated version."""
    root = tmp_path / "checkout"
    shutil.copytree(ROOT / "rendezvous_raft", root / "rendezvous_raft")
    for name in ("pyproject.toml", "README.md", "LICENSE", ".gitignore"):
        shutil.copy(ROOT / name, root)
    (root / "CHANGELOG.md").write_text(f"## {VERSION} (2026-01-31)\n", encoding="utf-8")
    git(root, "init", "--quiet")
    commit(root)
    return root


def git(root: Path, *arguments: str) -> None:
    author = ["-c", "user.name=test", "-c", "user.email=test@example.com"]
    subprocess.run(["git", *author, *arguments], cwd=root, check=True)


def commit(root: Path) -> None:
    git(root, "add", "--all")
    git(root, "commit", "--quiet", "--message", "Test")


def test_a_checkout_with_changes_is_not_released(checkout: Path) -> None:
    assert check_checkout(checkout) == VERSION
    (checkout / "new.py").touch()
    with pytest.raises(NotReady, match=r"commit or remove these changes first:\n\?\? new\.py"):
        check_checkout(checkout)


def test_a_version_without_a_date_is_not_released(checkout: Path) -> None:
    (checkout / "CHANGELOG.md").write_text(f"## {VERSION} (unreleased)\n", encoding="utf-8")
    commit(checkout)
    with pytest.raises(NotReady, match=rf"CHANGELOG\.md: give version {VERSION} a section"):
        check_checkout(checkout)


STAGES = (".ci/run", "scripts/try_readme", "scripts/test", "scripts/chaos", "scripts/hosts")


@pytest.mark.parametrize("failing", [*STAGES, None])
def test_a_release_demands_every_test(checkout, tmp_path, monkeypatch, failing):
    """The commands and the build are stand-ins."""
    for name in STAGES:
        (script := checkout / name).parent.mkdir(exist_ok=True)
        script.write_text(f"#!/bin/sh\necho $CI $0 $* >>../ran\nexit {int(name == failing)}\n")
        script.chmod(0o755)
    commit(checkout)
    (wheel := tmp_path / "built.whl").touch()
    monkeypatch.setattr(release, "build_packages", lambda *_: [wheel])
    monkeypatch.setattr(release, "install", lambda *_: None)
    monkeypatch.setattr(release, "write_bill", lambda _root, _python, bill: bill.touch())
    if failing:
        with pytest.raises(NotReady, match=failing):
            release.release(checkout)
    else:
        release.release(checkout)
        assert "true scripts/test --slow -m long" in (tmp_path / "ran").read_text()
        assert "applications/previous_release.py" in (tmp_path / "ran").read_text()
    assert (checkout / "dist" / wheel.name).exists() is (failing is None)


@needs_tools
def test_two_builds_are_equal_and_have_only_what_was_committed(
    checkout: Path, tmp_path: Path
) -> None:
    (checkout / "dist").mkdir()
    (checkout / "dist" / "ignored").touch()
    source, wheel = sorted(build_packages(checkout, tmp_path), key=lambda file: file.suffix)
    assert wheel.name == f"rendezvous_raft-{VERSION}-py3-none-any.whl"
    with zipfile.ZipFile(wheel) as packed:
        for file in (ROOT / "rendezvous_raft/cluster/server/console/static").iterdir():
            assert file.relative_to(ROOT).as_posix() in packed.namelist()
    with tarfile.open(source) as archive:
        names = archive.getnames()
    assert f"rendezvous_raft-{VERSION}/rendezvous_raft/__init__.py" in names
    assert not any("ignored" in name for name in names)


@needs_tools
def test_the_bill_lists_packages_with_versions_and_licenses(checkout: Path, tmp_path: Path) -> None:
    venv.create(tmp_path / "installed", with_pip=False)
    (packages,) = tmp_path.glob("installed/lib/*/site-packages")
    information = Path(str(distribution("pysyncobj").locate_file("pysyncobj-0.3.17.dist-info")))
    shutil.copytree(information, packages / information.name)
    write_bill(checkout, tmp_path / "installed" / "bin" / "python", tmp_path / "bill.json")
    bill = json.loads((tmp_path / "bill.json").read_text(encoding="utf-8"))
    assert bill["metadata"]["component"]["name"] == "rendezvous-raft"
    (found,) = bill["components"]
    assert (found["name"], found["version"]) == ("pysyncobj", "0.3.17")
    assert found["licenses"]


@pytest.mark.long(reason="downloads and installs the package into a new environment")
@pytest.mark.timeout(600)
def test_the_demo_runs_from_a_git_url_after_the_command_that_it_recommends(
    checkout: Path, tmp_path: Path
) -> None:
    """The installation builds a wheel, so a file that the wheel lacks is missing here too."""
    venv.create(tmp_path / "new", with_pip=True, symlinks=True)
    variables = {
        **os.environ,
        "PIP_CONSTRAINT": (ROOT / "constraints.txt").as_uri(),
        "PIP_COMPILE": "false",  # most modules are never imported
        "PYTHONPATH": "",
    }

    def run(line: str, status: int = 0) -> str:
        done = subprocess.run(
            ["sh", "-c", line],
            cwd=tmp_path,
            env=variables,
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode == status, done.stdout + done.stderr
        return done.stderr

    run(f"new/bin/python -m pip install git+{checkout.as_uri()}")
    demo = "new/bin/rendezvous demo --posts 20 --lag-median-ms 1000"
    run(run(demo, status=1).partition("next: ")[2])
    run(demo)
    assert (tmp_path / "rendezvous-demo.png").read_bytes().startswith(b"\x89PNG")
