"""Install commands name the place that the package came from, and never rely on an index."""

from __future__ import annotations

import json
import re
import shlex
import sys
from pathlib import Path

import pytest

from rendezvous_raft.base.system import installation

ROOT = Path(__file__).parents[3]
INSTALLED = "rendezvous-raft[cli,tls]==1.2"


@pytest.fixture
def metadata(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    directory = tmp_path / "rendezvous_raft-1.2.dist-info"
    directory.mkdir()
    (directory / "METADATA").write_text("Name: rendezvous-raft\nVersion: 1.2\n")
    (tmp_path / "it's here").mkdir()
    monkeypatch.syspath_prepend(tmp_path)
    return directory


@pytest.mark.parametrize(
    ("origin", "arguments"),
    [
        ({"url": "file://TMP/it%27s%20here", "dir_info": {}}, ["TMP/it's here[cli,tls]"]),
        ({"url": "file://TMP", "dir_info": {"editable": True}}, ["--editable", "TMP[cli,tls]"]),
        (
            {"url": "https://example.com/r.git", "vcs_info": {"vcs": "git", "commit_id": "abc"}},
            ["rendezvous-raft[cli,tls] @ git+https://example.com/r.git@abc"],
        ),
        (
            {"url": "https://example.com/r.zip", "subdirectory": "r"},
            ["rendezvous-raft[cli,tls] @ https://example.com/r.zip#subdirectory=r"],
        ),
        ({"url": "file://TMP/deleted.whl"}, [INSTALLED]),
        (None, [INSTALLED]),
    ],
)
def test_the_command_names_the_origin(metadata: Path, origin: object, arguments: list[str]) -> None:
    here = str(metadata.parent)
    if origin:
        (metadata / "direct_url.json").write_text(json.dumps(origin).replace("TMP", here))
    assert shlex.split(installation.install_command("cli,tls")) == [
        *(sys.executable, "-m", "pip", "install"),
        *(argument.replace("TMP", here) for argument in arguments),
    ]


def test_an_environment_of_uv_has_no_pip(metadata: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (metadata / "INSTALLER").write_text("uv")
    monkeypatch.setitem(sys.modules, "pip", None)
    words = shlex.split(installation.install_command("cli,tls"))
    assert words == ["uv", "pip", "install", "--python", sys.executable, INSTALLED]


def test_no_text_installs_the_package_by_its_name() -> None:
    patterns = (
        "*.md",
        "docs/**/*.md",
        "deploy/**/*.md",
        "examples/*.md",
        "rendezvous_raft/**/*.py",
    )
    files = [file for pattern in patterns for file in ROOT.glob(pattern)]
    by_name = re.compile(r"pipx? install[^\n]* ['\"]?rendezvous-raft(?!\S* @)")
    assert len(files) > 100
    assert [file for file in files if by_name.search(file.read_text(encoding="utf-8"))] == []
