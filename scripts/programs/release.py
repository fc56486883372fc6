"""Builds the files of a release. See scripts/release.

The wheel and the sdist are built twice, in different directories and time zones, and must be equal
byte by byte. So anybody can build them again and compare, to prove that they contain this source.
"""

from __future__ import annotations

import hashlib
import os
import re
import shutil
import subprocess
import sys
import tempfile
import tomllib
import venv
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
EXTRAS = "server,cli,monitor,redis,postgres,mysql,mongodb,aws"
"""What the container image installs. The bill of materials lists it."""
PYTHON = sys.executable
TESTS = (
    ".ci/run",
    "scripts/try_readme",
    "scripts/test --slow tests/suites/applications/previous_release.py --session-timeout 7200",
    "scripts/test --slow -m long --session-timeout 28800",
    "scripts/chaos --scenario drill",
    "scripts/hosts",
)
"""Together, these commands run every test."""


class NotReady(Exception):
    """The checkout cannot be released. The message says why, and what to do."""


def check_checkout(root: Path) -> str:
    """Returns the version of a checkout.

    Raises:
        NotReady: There are changes without a commit, or the version has no dated section.
    """
    changes = output("git", "status", "--porcelain", cwd=root)
    if changes:
        raise NotReady(f"commit or remove these changes first:\n{changes}")
    with (root / "pyproject.toml").open("rb") as file:
        version: str = tomllib.load(file)["project"]["version"]
    changelog = (root / "CHANGELOG.md").read_text(encoding="utf-8")
    if not re.search(rf"^## {re.escape(version)} \(\d{{4}}-\d\d-\d\d\)$", changelog, re.MULTILINE):
        raise NotReady(
            f"CHANGELOG.md: give version {version} a section with the date of the release,"
            f" for example `## {version} (2026-01-31)`"
        )
    return version


def run_all_tests(root: Path) -> None:
    """Runs every test. A test that lacks its server fails, as it does in CI.

    Raises:
        NotReady: A command failed.
    """
    for command in TESTS:
        print(f"== {command}", flush=True)
        environment = {**os.environ, "CI": "true"}
        if subprocess.run(command.split(), cwd=root, env=environment, check=False).returncode:
            raise NotReady(f"`{command}` failed")


def build_packages(root: Path, scratch: Path) -> list[Path]:
    """Builds the wheel and the sdist of the latest commit, and returns their paths.

    Raises:
        NotReady: Two builds gave different files.
    """
    commit_time = output("git", "log", "-1", "--format=%ct", cwd=root)
    builds = []
    for name, zone in (("first", "UTC"), ("second", "Asia/Tokyo")):
        # A clone has only what was committed.
        output("git", "clone", "--quiet", str(root), str(scratch / name / "source"))
        environment = {**os.environ, "SOURCE_DATE_EPOCH": commit_time, "TZ": zone}
        output(
            *(PYTHON, "-m", "build", "--no-isolation", "--outdir", str(scratch / name / "dist")),
            cwd=scratch / name / "source",
            environment=environment,
        )
        builds.append(sorted((scratch / name / "dist").iterdir()))
    first, second = ({file.name: file.read_bytes() for file in build} for build in builds)
    if first != second:
        different = [name for name in first if first[name] != second.get(name)]
        raise NotReady(f"two builds of {', '.join(different)} gave different files")
    output(PYTHON, "-m", "twine", "check", "--strict", *map(str, builds[0]))
    return builds[0]


def install(root: Path, wheel: Path, scratch: Path) -> Path:
    """Installs a wheel and nothing else, and returns the interpreter."""
    venv.create(scratch / "installed", with_pip=False)
    interpreter = scratch / "installed" / "bin" / "python"
    constraints = str(root / "constraints.txt")
    # Packages on this path would count as installed.
    environment = {name: text for name, text in os.environ.items() if name != "PYTHONPATH"}
    output(
        *(PYTHON, "-m", "pip", "--python", str(interpreter), "install", "--no-input"),
        *("--constraint", constraints, "--build-constraint", constraints, f"{wheel}[{EXTRAS}]"),
        environment=environment,
    )
    return interpreter


def write_bill(root: Path, interpreter: Path, target: Path) -> None:
    """Lists the packages that are installed for an interpreter, with versions and licenses."""
    commit_time = output("git", "log", "-1", "--format=%ct", cwd=root)
    output(
        *(PYTHON, "-m", "cyclonedx_py", "environment", "-E", str(interpreter)),
        *("--pyproject", str(root / "pyproject.toml"), "--output-reproducible"),
        *("--validate", "--output-file", str(target)),
        environment={**os.environ, "SOURCE_DATE_EPOCH": commit_time},
    )


def output(*command: str, cwd: Path = ROOT, environment: dict[str, str] | None = None) -> str:
    """Runs a command and returns what it printed.

    Raises:
        NotReady: The command failed.
    """
    done = subprocess.run(
        command, cwd=cwd, env=environment, capture_output=True, text=True, check=False
    )
    if done.returncode:
        raise NotReady(f"{' '.join(command)} failed:\n{done.stdout}{done.stderr}")
    return done.stdout.strip()


def release(root: Path = ROOT) -> str:
    """Writes the files of a release to `dist`, and returns what to do next."""
    version = check_checkout(root)
    dist = root / "dist"
    with tempfile.TemporaryDirectory() as directory:
        scratch = Path(directory)
        packages = build_packages(root, scratch)
        (wheel,) = (file for file in packages if file.suffix == ".whl")
        bill = scratch / f"rendezvous_raft-{version}.cdx.json"
        write_bill(root, install(root, wheel, scratch), bill)
        files = (*packages, bill)
        sums = "".join(
            f"{hashlib.sha256(file.read_bytes()).hexdigest()}  {file.name}\n" for file in files
        )
        print(sums, flush=True)  # whoever only compares a published file can stop here
        run_all_tests(root)
        shutil.rmtree(dist, ignore_errors=True)
        dist.mkdir()
        for file in files:
            shutil.copy(file, dist)
    (dist / "SHA256SUMS").write_text(sums, encoding="utf-8")
    return f"""{sums}
These files are in dist/. Next:
  git tag --sign v{version} && git push origin v{version}
  .venv/bin/twine upload dist/*.whl dist/*.tar.gz
  docker buildx build --platform linux/amd64,linux/arm64 --push \\
    --build-arg VERSION={version} --build-arg REVISION=$(git rev-parse HEAD) \\
    --tag REGISTRY/rendezvous-raft:{version} .
Attach the bill of materials (.cdx.json) and SHA256SUMS to the release notes.
"""


if __name__ == "__main__":
    try:
        print(release())
    except NotReady as problem:
        sys.exit(f"no release was built: {problem}")
