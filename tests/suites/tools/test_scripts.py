"""The scripts on a machine where nothing is installed yet."""

from __future__ import annotations

import json
import os
import platform
import re
import shutil
import subprocess
import sys
import venv
from pathlib import Path

import pytest
import yaml

from rendezvous_raft.lab.commands.demo import demo
from rendezvous_raft.propagation import context_fields
from scripts.programs import release

ROOT = Path(__file__).parents[3]
WORKFLOW = ROOT / ".github" / "workflows" / "ci.yml"
SUPPORTED = re.findall(r"Python :: (3\.\d+)", (ROOT / "pyproject.toml").read_text())
TOOLS = ("bash", "cat", "cksum", "dirname", "head", "sed")
"""The programs that the scripts use before they have a Python."""
FUNCTION = """
import importlib, importlib.metadata, json, pkgutil, sys, types
sys.path.append("python")
import rendezvous_raft
from rendezvous_raft.serverless import rendezvous_handler

@rendezvous_handler(wait_for=["posts"])
def handle(event, invocation):
    return f"read {event['post']}"

invocation = types.SimpleNamespace(get_remaining_time_in_millis=lambda: 120_000)
print(handle(json.loads(sys.argv[1]), invocation))

names = [one.name for one in pkgutil.walk_packages(rendezvous_raft.__path__, "rendezvous_raft.")]
assert "rendezvous_raft.instrument.automatic" in names
names += [one.module for one in importlib.metadata.distribution("rendezvous-raft").entry_points]
for name in names:
    try:
        importlib.import_module(name)
    except ModuleNotFoundError as error:
        assert not error.name.startswith("rendezvous_raft"), f"{name} needs {error.name}"
"""
"""Handles an event, and then imports every module of the layer. Only a driver may be missing."""


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    """A checkout without an environment, and a folder `bin` without Python."""
    shutil.copytree(ROOT / "scripts", tmp_path / "scripts")
    for name in ("pyproject.toml", "constraints.txt"):
        shutil.copy(ROOT / name, tmp_path)
    (tmp_path / "bin").mkdir()
    for tool in TOOLS:
        found = shutil.which(tool)
        assert found, tool
        (tmp_path / "bin" / tool).symlink_to(found)
    return tmp_path


def run(checkout: Path, *command: str, **variables: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        command,
        cwd=checkout,
        env={"PATH": str(checkout / "bin"), **variables},
        capture_output=True,
        text=True,
        check=False,
    )


@pytest.mark.parametrize("script", ["demo", "test", "simulate", "chaos", "build_layer"])
def test_help_installs_nothing(checkout: Path, script: str) -> None:
    done = run(checkout, "bash", f"scripts/{script}", "--help")
    assert (done.returncode, done.stderr) == (0, "")
    assert f"scripts/{script}" in done.stdout
    assert "set -euo" not in done.stdout
    assert not (checkout / ".venv").exists()


@pytest.mark.parametrize("script", ["check", "format", "release", "install/languages"])
def test_a_script_without_options_does_nothing_if_it_gets_one(checkout: Path, script: str) -> None:
    done = run(checkout, "bash", f"scripts/{script}", "--fix")
    assert (done.returncode, done.stdout) == (2, "")
    assert done.stderr == f"== scripts/{script} takes no arguments, but got: --fix\n"


def test_the_help_of_the_demo_names_real_options(checkout: Path) -> None:
    text = run(checkout, "bash", "scripts/demo", "--help").stdout
    named = set(re.findall(r"--[a-z-]+", text)) - {"--help"}
    assert len(named) >= 3
    assert named <= {option for parameter in demo.params for option in parameter.opts}


def test_a_missing_python_is_named(checkout: Path) -> None:
    done = run(checkout, "bash", "scripts/demo")
    assert done.returncode == 1
    assert "found no Python 3.11 or newer" in done.stderr


@pytest.mark.parametrize("version", SUPPORTED)
def test_each_supported_python_is_found_by_its_name(checkout: Path, version: str) -> None:
    (checkout / "bin" / f"python{version}").symlink_to(shutil.which("true"))
    done = run(checkout, "bash", "-c", ". scripts/_environment.sh && find_python venv")
    assert done.stdout == f"python{version}\n"


def test_the_python_of_the_image_gets_its_own_environment(checkout: Path) -> None:
    (checkout / "Dockerfile").write_text("ARG PYTHON=python:3.99-slim\n")
    line = ". scripts/_environment.sh && use_python_of_image && echo $PYTHON $venv"
    assert "needs micromamba" in run(checkout, "bash", "-c", line).stderr
    (checkout / "bin" / "python3.99").symlink_to(shutil.which("true"))
    assert run(checkout, "bash", "-c", line).stdout == "python3.99 .venv-3.99\n"


def test_an_environment_has_the_default_collector_unless_it_is_asked(checkout: Path) -> None:
    venv.create(checkout / "new", symlinks=True)
    run(checkout, "bash", "-c", ". scripts/_environment.sh && allow_rare_gc new")

    def threshold(python: str, **variables: str) -> int:
        program = "import gc; print(gc.get_threshold()[0])"
        return int(run(checkout, python, "-c", program, **variables).stdout)

    default = threshold(os.path.realpath(sys.executable))
    assert threshold("new/bin/python") == threshold("new/bin/python", RARE_GC="") == default
    assert threshold("new/bin/python", RARE_GC="1") > default


def test_a_python_that_cannot_install_packages_is_named(checkout: Path) -> None:
    python = checkout / "python"
    python.write_text(
        '#!/bin/sh\ncase "$*" in\n  --version) echo Python 3.11.2 ;;\n'
        '  "-c import venv, sys"*) ;;\n  *) exit 1 ;;\nesac\n'
    )
    python.chmod(0o755)
    done = run(checkout, "bash", "scripts/demo", PYTHON=str(python))
    assert done.returncode == 1
    assert "neither ensurepip nor pip" in done.stderr
    assert "python3-venv" in done.stderr


@pytest.mark.slow
@pytest.mark.long(reason="downloads the packages of a layer for AWS Lambda")
def test_a_function_works_from_a_layer_without_the_tools(tmp_path: Path, rendezvous_server) -> None:
    version = f"{sys.version_info.major}.{sys.version_info.minor}"
    machine = "arm64" if platform.machine() == "aarch64" else "x86_64"
    done = subprocess.run(
        ["bash", "scripts/build_layer", machine, version],
        cwd=ROOT,
        env={**os.environ, "PYTHON": sys.executable},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    shutil.unpack_archive(ROOT / done.stdout.strip(), tmp_path)
    packed = {path.name for path in (tmp_path / "python/rendezvous_raft").iterdir()}
    assert not packed & {"cluster", "monitor", "operations", "lab", "manual"}
    rendezvous = rendezvous_server.client(region="us")
    with rendezvous.request():
        rendezvous.register_branch("posts", regions=["us"])
        event = json.dumps({"post": 1, **context_fields()})
    rendezvous_server.when_blocked(lambda: rendezvous_server.become_visible("posts"))
    answer = subprocess.check_output(
        [sys.executable, "-I", "-S", "-c", FUNCTION, event],
        cwd=tmp_path,
        env={"RENDEZVOUS_ENDPOINTS": rendezvous_server.address, "RENDEZVOUS_REGION": "us"},
        text=True,
    )
    assert answer == "read 1\n"
    (bytecode,) = tmp_path.glob("python/rendezvous_raft/__pycache__/serverless.*.pyc")
    assert bytecode.read_bytes()[4] == 1, "it must be valid whatever the time of its source is"


@pytest.mark.parametrize(("version", "glibc"), [("3.11", 26), ("3.12", 34), ("3.10", None)])
def test_a_layer_needs_no_newer_glibc_than_its_runtime_has(
    checkout: Path, version: str, glibc: int | None
) -> None:
    """Python is a stand-in that prints its arguments, so the script ends after the installation."""
    (checkout / "bin" / "rm").symlink_to(shutil.which("rm"))
    python = checkout / "bin" / "python"
    python.write_text('#!/bin/sh\necho "$@" >&2\n')
    python.chmod(0o755)
    done = run(checkout, "bash", "scripts/build_layer", "arm64", version, PYTHON=str(python))
    asked = [int(minor) for minor in re.findall(r"manylinux_2_(\d+)_aarch64", done.stderr)]
    assert max(asked, default=None) == glibc
    assert ("must be 3.11 or newer" in done.stderr) == (glibc is None)


@pytest.mark.parametrize(
    ("line", "steps", "arguments"),
    [
        ("", ["small"], "--part=quick"),
        ("-k core", ["small"], "-k core --part=quick"),
        ("--slow -x", ["full", "servers"], "-x --part=slow"),
        ("tests/cluster/core", ["full"], "tests/cluster/core"),
        ("cluster/core::test_it", ["full"], "ROOT/tests/cluster/core::test_it"),
        ("--quick tests/cluster/core", ["small"], "tests/cluster/core --part=quick"),
        ("--changed", ["small"], "--testmon --testmon-forceselect --part=quick"),
        (
            "--image-python tests/cluster/core",
            ["image", "small"],
            "tests/cluster/core --part=quick",
        ),
        (
            "--changed cluster/core",
            ["small"],
            "ROOT/tests/cluster/core --testmon --testmon-forceselect --part=quick",
        ),
    ],
)
def test_the_arguments_choose_what_is_installed_and_tested(
    checkout: Path, line: str, steps: list[str], arguments: str
) -> None:
    """Called from the folder `tests`. The installations and Python are stand-ins."""
    (checkout / "tests" / "cluster" / "core").mkdir(parents=True)
    with (checkout / "scripts" / "_environment.sh").open("a") as script:
        script.write("environment() { echo full; }\nsmall_environment() { echo small; }\n")
        script.write("use_python_of_image() { echo image; }\n")
    (checkout / "scripts" / "install_servers").write_text("#!/bin/sh\necho servers; exit 1\n")
    (checkout / "bin" / "python").symlink_to(shutil.which("echo"))
    done = run(checkout, "bash", "-c", f"cd tests && ../scripts/test {line}")
    *installed, command = done.stdout.splitlines()
    assert installed == steps
    assert command.partition(" -rfE ")[2] == arguments.replace("ROOT", str(checkout))


@pytest.mark.parametrize(
    ("line", "workers"),
    [
        ("small.py", "0"),
        ("--quick small.py -k wait", "0"),
        ("large.py::test_it", "0"),
        ("large.py", "auto"),
        ("small.py large.py", "auto"),
        ("scripts", "auto"),
        ("--ignore small.py", "3"),
    ],
)
def test_one_small_file_starts_no_workers(checkout: Path, line: str, workers: str) -> None:
    (checkout / "small.py").write_text("\n" * 500)
    (checkout / "large.py").write_text("\n" * 501)
    with (checkout / "scripts" / "_environment.sh").open("a") as script:
        script.write("prepare() { :; }\n")
    (checkout / "bin" / "python").symlink_to(shutil.which("echo"))
    done = run(checkout, "bash", "-c", f"scripts/test {line}")
    assert done.stdout.startswith(f"-m pytest -n {workers} ")


@pytest.mark.parametrize(
    ("line", "is_refused"),
    [
        ("scripts/test --changed rendezvous_raft/cluster/core", True),
        ("scripts/test ./rendezvous_raft", True),
        ("cd tests && ../scripts/test ../rendezvous_raft/cluster/core/machine.py", True),
        ("cd rendezvous_raft && ../scripts/test ../tests", False),
        ("scripts/test --cov rendezvous_raft tests", False),
    ],
)
def test_a_path_of_the_package_leads_to_its_tests(checkout: Path, line: str, is_refused) -> None:
    (checkout / "tests").mkdir()
    (checkout / "rendezvous_raft" / "cluster" / "core").mkdir(parents=True)
    (checkout / "rendezvous_raft" / "cluster" / "core" / "machine.py").touch()
    done = run(checkout, "bash", "-c", line)
    assert (done.returncode == 2) == ("are in tests/NAME" in done.stderr) == is_refused


def test_changed_code_selects_no_slow_tests(checkout: Path) -> None:
    done = run(checkout, "bash", "scripts/test", "--slow", "--changed")
    assert done.returncode == 2
    assert "only among the quick tests" in done.stderr


@pytest.mark.parametrize(
    "failing",
    [
        *("", "test --seed", "--image-python", "test --slow", "replica -n 0"),
        *("slow and not long", "scripts/check", "test_sdk", "dashboards", "--scenario ci"),
    ],
)
def test_ci_runs_every_stage_and_fails_if_one_does(checkout: Path, failing: str) -> None:
    """The scripts are stand-ins."""
    shutil.copytree(ROOT / ".ci", checkout / ".ci")
    for script in filter(Path.is_file, (checkout / "scripts").rglob("*")):
        script.write_text('#!/bin/sh\ncase "$0 $*" in *"$FAILING"*) exit 1 ;; esac\n')
    (checkout / "scripts" / "_environment.sh").write_text(
        "environment() { :; }\npython() { :; }\n"
        'use_python_of_image() { [ "$FAILING" != "test --seed" ]; }\n'
    )
    path = f"{checkout / 'bin'}:{os.environ['PATH']}"
    done = run(checkout, ".ci/run", PATH=path, FAILING=failing or "nothing")
    stages = re.findall(r"== (\w+) +\d+ s  (.*)", done.stdout.partition(".ci/run took")[2])
    assert len(stages) == 9
    failures = [command for result, command in stages if result != "ok"]
    assert done.returncode == len(failures) == bool(failing)
    assert failing in "".join(failures)


def test_the_help_of_ci_runs_no_stage(checkout: Path) -> None:
    shutil.copytree(ROOT / ".ci", checkout / ".ci")
    done = run(checkout, ".ci/run", "--help")
    assert (done.returncode, done.stderr) == (0, "")
    assert done.stdout.startswith("Everything a change has to pass")


def test_each_program_that_cannot_be_installed_gets_one_line(checkout: Path) -> None:
    (checkout / "build" / "datastores" / "bin").mkdir(parents=True)
    (checkout / "build" / "datastores" / "bin" / "weed").touch(0o755)
    done = run(checkout, "bash", "scripts/install_servers")
    assert done.returncode == 1
    missing = re.findall(r"== missing: (.+) \(.+\)", done.stderr)
    assert len(set(missing)) == len(done.stderr.splitlines())
    assert {"redis-server", "mongod", "weed"} - set(missing) == {"weed"}


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("actionlint") is None, reason="actionlint is not installed")
def test_the_workflow_is_valid() -> None:
    subprocess.run(["actionlint", WORKFLOW], check=True)


@pytest.mark.parametrize(("name", "command"), [("quick", "scripts/test"), ("gate", ".ci/run")])
def test_each_change_is_tested_with_every_supported_python(name: str, command: str) -> None:
    job = yaml.safe_load(WORKFLOW.read_text())["jobs"][name]
    assert "if" not in job
    assert job["steps"][-1] == {"run": command}
    assert job["strategy"]["matrix"]["python"] == SUPPORTED
    assert "3.14" in SUPPORTED, "the image has this version"


def test_the_schedule_runs_all_that_a_release_demands() -> None:
    workflow = yaml.safe_load(WORKFLOW.read_text())
    assert workflow[True]["schedule"]  # YAML reads the key `on` as a boolean
    commands = workflow["jobs"]["scheduled"]["strategy"]["matrix"]["command"]
    assert {".ci/run", *(one.partition(" --share ")[0] for one in commands)} == set(release.TESTS)
    shares = re.findall(r"--share (\S+)", " ".join(commands))
    assert shares == [f"{number}/{len(shares)}" for number in range(1, len(shares) + 1)]
