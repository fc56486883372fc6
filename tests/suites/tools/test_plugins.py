"""Every test is in exactly one part, and no test changes the process for the next one."""

from __future__ import annotations

import logging
import os
import re
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path
from types import SimpleNamespace

import hypothesis
import pytest
from support.isolation import restored

from rendezvous_raft.base.observability.logs import configure_logs
from rendezvous_raft.instrument.patching.patcher import Patcher

MIXED = """
import pytest
@pytest.fixture
def redis_server(): pass
def test_plain(): pass
def test_redis(redis_server): pass
@pytest.mark.slow
def test_marked(): pass
def test_skip(): pytest.skip("x is not installed")
def test_skip_too(): pytest.skip("x is not installed")
"""
WHOLE = """
import pytest
print("imported")
pytestmark = [pytest.mark.slow]
def test_whole(): pass
"""


def test_a_quick_test_may_start_no_server(tmp_path: Path) -> None:
    (tmp_path / "test_it.py").write_text(
        "import subprocess\ndef test_it(): subprocess.run(['/usr/bin/redis-server', '--version'])"
    )
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-p", "support.parts", "-q", "--part=quick"],
        cwd=tmp_path,
        env={"PYTHONPATH": str(Path(__file__).parents[2]), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert "a fresh machine has no redis-server" in done.stdout
    assert done.returncode == 1


@pytest.mark.parametrize(
    ("part", "passed"), [("quick", {"plain"}), ("slow", {"redis", "marked", "whole"})]
)
def test_each_test_is_in_one_part(tmp_path: Path, part: str, passed: set[str]) -> None:
    (tmp_path / "test_mixed.py").write_text(MIXED)
    (tmp_path / "test_whole.py").write_text(WHOLE)
    plugins = ["-p", "support.parts", "-p", "pytest_timeout"]
    lines = subprocess.check_output(
        [sys.executable, "-m", "pytest", *plugins, "-sq", "-rp", f"--part={part}"],
        cwd=tmp_path,
        env={"PYTHONPATH": str(Path(__file__).parents[2]), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        text=True,
    ).splitlines()
    assert {line.split("::test_")[1] for line in lines if line.startswith("PASSED")} == passed
    assert ("imported" in lines) == (part == "slow")
    assert ("skipped 2: x is not installed" in lines) == (part == "quick")


def test_logs_are_restored(caplog: pytest.LogCaptureFixture) -> None:
    with restored():
        configure_logs(level="error", style="json")
        logger = logging.getLogger("created in the block")
        logger.warning("lost")
        logger.propagate, logger.disabled = False, True
        logging.disable()
    logger.warning("seen")
    assert caplog.messages == ["seen"]


def test_variables_and_the_directory_are_restored(tmp_path: Path) -> None:
    os.environ.update(CHANGED="1", REMOVED="1")
    before = dict(os.environ), Path.cwd()
    with restored():
        os.environ.update(CHANGED="2", ADDED="2")
        del os.environ["REMOVED"]
        os.chdir(tmp_path)
    assert (dict(os.environ), Path.cwd()) == before


def test_patches_are_removed() -> None:
    library = SimpleNamespace(call=len)

    class Forgotten(Patcher):
        def hooks(self) -> list[tuple[object, str, object]]:
            return [(library, "call", print)]

    with restored():
        Forgotten([]).instrument()
        assert library.call is not len
    assert library.call is len


def test_the_quick_part_cannot_import_what_another_command_has_installed(request) -> None:
    assert find_spec("yaml")
    if request.config.option.part == "quick":
        assert list(filter(find_spec, ("matplotlib", "django", "boto3"))) == []


def test_all_plugins_have_the_seed_of_the_run(request) -> None:
    option = request.config.option
    assert isinstance(option.seed, int)
    assert hypothesis.core.global_force_seed == int(option.hypothesis_seed)
    print("used:", option.seed, option.hypothesis_seed)  # noqa: T201 - the next test reads it


@pytest.mark.slow
@pytest.mark.parametrize("flags", [[], ["--seed=random"]])
def test_workers_use_the_seed_of_ci_unless_the_caller_asks_for_another(flags: list[str]) -> None:
    root = Path(__file__).parents[3]
    command = [sys.executable, "-m", "pytest", "-n1", "-rP", __file__, "-k", "all_plugins", *flags]
    output = subprocess.check_output(command, cwd=root, text=True)
    (printed,) = re.findall(r"seed: (\d+)", output)
    assert f"used: {printed} {printed}\n" in output
    assert (f"--seed={printed}\n" in (root / ".ci" / "run").read_text()) == (not flags)
