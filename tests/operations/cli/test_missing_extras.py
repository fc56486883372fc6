"""The command line without the packages that it needs."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from unittest.mock import AsyncMock

import pytest
from click.testing import CliRunner

from rendezvous_raft.__main__ import EXTRAS, _extras
from rendezvous_raft.base.system.installation import install_command
from rendezvous_raft.operations.cli import dev
from rendezvous_raft.operations.cli.app import COMMANDS, app

WITHOUT = """
import runpy, sys
missing, sys.argv = sys.argv[1].split(","), ["rendezvous", *sys.argv[2:]]
sys.modules.update(dict.fromkeys(missing))  # None: the import fails as if it was not installed
runpy.run_module("rendezvous_raft", run_name="__main__")
"""
SERVER = "pydantic,structlog,aiohttp,prometheus_client,pysyncobj,msgpack,cryptography"
MONITOR = "monitor run --service s --region eu --http-address 127.0.0.1:0 --datastore"


@pytest.mark.parametrize(
    ("missing", "line", "extra"),
    [
        ("click", "", "cli"),
        ("click", "-o json cluster status", "cli"),
        ("click", "server run", "server"),
        ("click", "monitor run", "monitor"),
        ("click", "cert show x", "cli,tls"),
        (SERVER, "server run", "server"),
        (SERVER, "dev", "server,redis"),
        ("redis", "dev", "server,redis"),
        ("click", "snapshot restore x", "server"),
        ("click", "--tls-ca cert cluster recover", "server"),
        ("click", f"{MONITOR} s3", "monitor,aws"),
        ("click", "demo --datastore=mongodb", "demo,mongodb"),
        (SERVER, "monitor run", "monitor"),
        (SERVER, "wal verify .", "server"),
        (SERVER, "cluster recover", "server"),
        (SERVER, "snapshot restore pyproject.toml", "server"),
        ("cryptography", "cert create --client c", "cli,tls"),
        ("cryptography", "cert show pyproject.toml", "cli,tls"),
        ("redis", f"{MONITOR} redis --endpoint redis://127.0.0.1:1", "monitor,redis"),
        ("asyncpg", f"{MONITOR} postgres --endpoint postgresql://127.0.0.1:1", "monitor,postgres"),
        ("boto3", f"{MONITOR} s3 --endpoint s3://posts", "monitor,aws"),
        (
            "pymongo",
            f"{MONITOR} mongodb --endpoint mongodb://127.0.0.1/blog.posts",
            "monitor,mongodb",
        ),
        (
            "pymysql",
            "monitor clean --datastore mysql --endpoint mysql://127.0.0.1:1",
            "monitor,mysql",
        ),
        ("redis", "demo", "demo,redis"),
    ],
)
@pytest.mark.slow
def test_a_command_says_which_extra_it_needs(missing: str, line: str, extra: str) -> None:
    done = subprocess.run(
        [sys.executable, "-c", WITHOUT, missing, *line.split()],
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 1
    assert done.stdout == ""
    first, effect, next_step = done.stderr.splitlines()
    assert first.startswith("error: this command needs the package ")
    assert effect == "effect: nothing was changed"
    assert next_step == f"next: {install_command(extra)}"


@pytest.mark.parametrize(
    ("line", "extras"),
    [
        ("monitor run -c rendezvous-monitor.toml", "monitor,mysql,postgres"),
        ("monitor audit --config=rendezvous-monitor.toml", "monitor,mysql,postgres"),
        ("dev --monitors rendezvous-monitor.toml", "server,redis,mysql,postgres"),
        ("monitor run -c missing.toml", "monitor"),
        ("init rediss://primary rediss://replica", "monitor,redis"),
    ],
)
def test_one_installation_brings_all_drivers(
    line: str, extras: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("rendezvous-monitor.toml").write_text(
        '[[watch]]\nprobe.kind = "PostgreSQL"\n[[watch]]\nprobe = { kind = "mariadb" }'
    )
    command, *arguments = line.split()
    assert _extras("click", command, arguments) == extras


def test_dev_needs_no_redis_for_other_databases(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "redis", None)
    monkeypatch.setattr(dev, "_read_watches", lambda *_: ({"region": "eu"},))
    monkeypatch.setattr(dev, "_serve", serve := AsyncMock())
    CliRunner().invoke(app, ["dev", "--monitors", __file__, "--base-port", "0"])
    serve.assert_awaited_once()


@pytest.mark.parametrize(
    ("line", "status", "text"),
    [
        ("--help", 0, "  doctor "),
        ("--version", 0, "rendezvous 0."),
        ("run x", 2, "rendezvous init"),
    ],
)
def test_the_first_steps_need_no_click(line: str, status: int, text: str, tmp_path) -> None:
    words = [sys.executable, "-c", WITHOUT, "click", *line.split()]
    done = subprocess.run(words, capture_output=True, text=True, check=False, cwd=tmp_path)
    assert done.returncode == status
    assert text in (done.stderr if status else done.stdout)


def test_every_command_has_an_extra() -> None:
    assert set(EXTRAS) == {command.name for command in COMMANDS}


def test_a_bug_is_not_reported_as_a_missing_package() -> None:
    done = subprocess.run(
        [sys.executable, "-c", WITHOUT, "rendezvous_raft.operations.cli.output", "--help"],
        capture_output=True,
        text=True,
        check=False,
    )
    assert "Traceback" in done.stderr
