"""systemd learns from nodes and monitors when they have started, still work, and shut down."""

from __future__ import annotations

import asyncio
import os
import re
import shlex
import shutil
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from rendezvous_raft.base.observability.systemd import SystemdNotifier
from rendezvous_raft.devcluster.topology import free_ports

UNITS = Path(__file__).resolve().parents[3] / "deploy" / "systemd"
SECONDS = 90.0


@pytest.fixture
def systemd(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[socket.socket]:
    """Returns the socket from which systemd would read."""
    if sys.platform != "linux":
        pytest.skip("needs Linux")
    monkeypatch.setenv("NOTIFY_SOCKET", str(tmp_path / "notify"))
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as listener:
        listener.bind(str(tmp_path / "notify"))
        listener.settimeout(SECONDS)
        yield listener


def write_settings(directory: Path) -> None:
    """Writes the settings of one of three members, and of a monitor. Nothing else runs."""
    ports = iter(free_ports(10))
    members = "".join(
        f'[[members]]\nname = "{name}"\nregion = "{name}"\n'
        + "".join(
            f'{plane}_address = "127.0.0.1:{next(ports)}"\n' for plane in ("grpc", "http", "raft")
        )
        for name in ("eu", "us", "ap")
    )
    node = f'name = "eu"\ndata_dir = "{directory}/data"\n{members}'
    (directory / "rendezvous.toml").write_text(node, encoding="utf-8")
    monitor = (
        'http_address = "127.0.0.1:0"\n[[watch]]\nservice = "posts"\nregion = "eu"\n'
        f'probe = {{ kind = "redis", endpoints = ["redis://127.0.0.1:{next(ports)}"] }}\n'
    )
    (directory / "monitor.toml").write_text(monitor, encoding="utf-8")


@pytest.mark.slow
@pytest.mark.real_start
@pytest.mark.parametrize("unit", ["rendezvous", "rendezvous-monitor"])
def test_a_unit_is_started_before_it_reaches_anything_else(
    unit: str, tmp_path: Path, systemd: socket.socket, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_settings(tmp_path)
    monkeypatch.setenv("WATCHDOG_USEC", "300000")
    text = (UNITS / f"{unit}.service").read_text(encoding="utf-8")
    command = re.search(r"^ExecStart=(.*)$", text, re.MULTILINE)
    assert command is not None
    _, *arguments = shlex.split(command[1].replace("/etc/rendezvous", str(tmp_path)))
    process = subprocess.Popen([sys.executable, "-m", "rendezvous_raft", *arguments])
    try:
        assert systemd.recv(100) == b"READY=1"
        assert systemd.recv(100) == b"WATCHDOG=1"
        assert systemd.recv(100) == b"WATCHDOG=1"
        process.terminate()
        while (message := systemd.recv(100)) != b"STOPPING=1":
            assert message == b"WATCHDOG=1"
        assert process.wait(SECONDS) == 0
    finally:
        process.kill()
        process.wait()


@pytest.mark.parametrize("unit", ["rendezvous", "rendezvous-monitor", "rendezvous-gateway"])
def test_a_unit_can_be_reloaded_and_returns_after_any_signal(unit: str) -> None:
    text = (UNITS / f"{unit}.service").read_text(encoding="utf-8")
    assert "\nRestart=always\n" in text
    assert re.search(r"^ExecReload=.*kill -HUP", text, re.MULTILINE)


async def test_the_watchdog_is_fed_only_while_the_process_is_live(
    systemd: socket.socket, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("WATCHDOG_USEC", "3000")
    monkeypatch.setenv("WATCHDOG_PID", str(os.getpid()))
    results = [True, False, True, False]
    checked = asyncio.Event()

    def is_live() -> bool:
        if not results:
            checked.set()
        return results.pop(0) if results else False

    notifier = SystemdNotifier()
    notifier.started(is_live)
    await checked.wait()
    notifier.stopping()
    expected = [b"READY=1", b"WATCHDOG=1", b"WATCHDOG=1", b"STOPPING=1"]
    assert [systemd.recv(100) for _ in expected] == expected


async def test_a_child_of_the_watched_process_does_not_feed_the_watchdog(
    systemd: socket.socket, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("WATCHDOG_USEC", "3000")
    monkeypatch.setenv("WATCHDOG_PID", str(os.getppid()))
    notifier = SystemdNotifier()
    notifier.started(lambda: pytest.fail("checked"))
    notifier.stopping()
    assert [systemd.recv(100) for _ in range(2)] == [b"READY=1", b"STOPPING=1"]


@pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")
def test_an_abstract_socket_works(monkeypatch: pytest.MonkeyPatch) -> None:
    name = f"rendezvous-test-{os.getpid()}"
    monkeypatch.setenv("NOTIFY_SOCKET", f"@{name}")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as listener:
        listener.bind(f"\0{name}")
        listener.settimeout(SECONDS)
        SystemdNotifier().stopping()
        assert listener.recv(100) == b"STOPPING=1"


def test_a_missing_socket_is_logged_and_the_process_continues(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("NOTIFY_SOCKET", str(tmp_path / "missing"))
    with capture_logs() as logs:
        SystemdNotifier().stopping()
    assert [line["event"] for line in logs] == ["systemd_not_notified"]


@pytest.mark.skipif(
    shutil.which("systemd-analyze") is None, reason="systemd-analyze is not installed"
)
@pytest.mark.slow
def test_systemd_accepts_the_units(tmp_path: Path) -> None:
    copies = []
    for unit in UNITS.glob("*.service"):
        text = unit.read_text(encoding="utf-8").replace("/opt/rendezvous/bin/rendezvous", "/bin/sh")
        (tmp_path / unit.name).write_text(text, encoding="utf-8")
        copies.append(tmp_path / unit.name)
    assert len(copies) == 3
    checked = subprocess.run(
        ["systemd-analyze", "verify", *copies], capture_output=True, text=True, check=False
    )
    # systemd also warns of the other units of this machine. A line that names no unit counts.
    any_unit = re.compile(r"\w\.(service|socket|target|mount|timer|path|slice)\b")
    ours = [
        line
        for line in checked.stderr.splitlines()
        if any(copy.name in line for copy in copies) or not any_unit.search(line)
    ]
    assert (checked.returncode, ours) == (0, [])
