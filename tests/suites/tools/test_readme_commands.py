"""Each command of the README installs what it needs, and scripts/try_readme notices if not."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from functools import cache
from pathlib import Path

import pytest
from support.packages import QUICK

from scripts.programs import try_readme

ROOT = Path(__file__).parents[3]
README = (ROOT / "README.md").read_text(encoding="utf-8")
NAMES = [example.name for example in try_readme.examples_of(README)]
CODE = {
    "scripts/chaos": "chaos/**/*.py",
    "scripts/demo": "rendezvous_raft/lab/**/*.py",
    "scripts/ec2": "deploy/aws/*.py",
    "scripts/test": "tests/conftest.py",
    "rendezvous bench": "rendezvous_raft/lab/commands/*.py",
    "rendezvous dev": "rendezvous_raft/operations/cli/dev.py",
}
"""The files that each command runs."""
IMPORT_ALL = """
import ast, glob, pathlib, sys
sys.path.append("tests")
from support.packages import hide_others
hide_others(*sys.argv[2:])
files = glob.glob(sys.argv[1], recursive=True)
assert files
for file in files:
    tree = ast.parse(pathlib.Path(file).read_bytes())
    for node in ast.walk(tree) if sys.argv[2] == "all" else tree.body:
        if isinstance(node, ast.Import | ast.ImportFrom):
            exec(compile(ast.Module([node], []), file, "exec"), {})
"""
"""Runs the imports of some files. Without all extras, those inside functions are optional."""


def installed_by(command: str, directory: Path) -> tuple[str, ...]:
    """Returns the extras and groups that a script asks for. The installation is a stand-in."""
    shutil.copytree(ROOT / "scripts", directory / "scripts")
    for name in ("pyproject.toml", "constraints.txt", "tests"):
        (directory / name).symlink_to(ROOT / name)
    with (directory / "scripts" / "_environment.sh").open("a") as script:
        script.write('prepare() { echo "$@" && exit; }\n')
    return tuple(subprocess.check_output(["bash", "-c", command], cwd=directory, text=True).split())


@cache
def import_error(files: str, *installed: str) -> str:
    command = [sys.executable, "-c", IMPORT_ALL, files, *installed]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    return f"{done.returncode}: {done.stderr}" if done.returncode else ""


@pytest.mark.slow
@pytest.mark.parametrize(
    "command", [name for name in NAMES if name.startswith(("scripts/", "rendezvous "))]
)
def test_a_command_imports_only_what_a_fresh_clone_installs(command: str, tmp_path: Path) -> None:
    (files,) = (files for start, files in CODE.items() if command.startswith(start))
    installed = installed_by(command, tmp_path) if command.startswith("scripts/") else QUICK
    assert import_error(files, *installed) == ""


@pytest.mark.slow
def test_a_forgotten_group_is_noticed() -> None:
    assert "No module named 'yaml'" in import_error("chaos/drill/prometheus.py", "all")


def test_the_quick_part_sees_what_its_script_installs(tmp_path: Path) -> None:
    assert installed_by("scripts/test", tmp_path) == QUICK


def test_no_command_of_the_readme_is_left_out() -> None:
    tried = "\n".join(step for one in try_readme.examples_of(README) for step in one.steps)
    lines = [line for block in README.split("```")[1::2] for line in block.splitlines()[1:]]
    cells = [cell for row in README.splitlines() if row[:1] == "|" for cell in row.split("`")[1::2]]
    assert lines
    assert cells
    assert [one for one in lines + cells if one.split("#")[0].strip() not in tried] == []


@pytest.fixture
def project(tmp_path: Path) -> Path:
    """A repository whose README has three scripts. The last one relies on the first."""
    scripts = {
        "a-install": '[ "$(id -u)" != 0 ] && [ -z "$PYTHONPATH" ] && touch installed ~/installed',
        "ec2": "trap 'exit 0' INT; echo Ctrl-C ends it; while :; do sleep 0.1; done",
        "use": "cat installed || cat ~/installed",
    }
    (tmp_path / "scripts").mkdir()
    for name, text in scripts.items():
        (tmp_path / "scripts" / name).write_text(f"#!/bin/sh\n{text}\n")
        (tmp_path / "scripts" / name).chmod(0o755)
    (tmp_path / "README.md").write_text(
        "```sh\nscripts/a-install  # first\nscripts/use\n```\n| AWS | `scripts/ec2 simulate` |\n"
    )
    git = ["git", "-c", "user.name=test", "-c", "user.email=test@example.org"]
    for line in ("init -q", "add .", "commit -q --no-gpg-sign -m Begin"):
        subprocess.run([*git, *line.split()], cwd=tmp_path, check=True)
    (tmp_path / "installed").touch()
    os.environ["PYTHONPATH"] = str(tmp_path)
    return tmp_path


@pytest.mark.slow
def test_a_command_that_relies_on_an_earlier_one_fails(project: Path, capsys) -> None:
    assert try_readme.main([], project) == 1
    output = capsys.readouterr().out
    assert output.count("  ok (") == 2, output
    assert "cat: installed" in output
    assert output.endswith("FAILED: scripts/use\n")


@pytest.mark.slow
def test_texts_choose_the_commands(project: Path, capsys) -> None:
    assert try_readme.main(["install"], project) == 0
    assert capsys.readouterr().out.count("  ok (") == 1
    with pytest.raises(SystemExit, match="2"):
        try_readme.main(["install", "typo"], project)
    assert "no command of README.md contains 'typo'" in capsys.readouterr().err
