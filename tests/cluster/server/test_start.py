"""A node that cannot start yet: it waits, and its exit status says whether a restart can help."""

from __future__ import annotations

import configparser
import json
import signal
import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
import trustme
from front_end import loopback_config
from node_process import PROGRAM, start_process

from rendezvous_raft.cluster.replication.raft.log.directory import lock_directory
from rendezvous_raft.cluster.replication.raft.log.files import DiskFull, RealFiles
from rendezvous_raft.cluster.server import main as node_process
from rendezvous_raft.cluster.server.build import build_server, needs_repair

ROOT = Path(__file__).resolve().parents[3]


@contextmanager
def started(program: str = PROGRAM, **settings: str) -> Iterator[subprocess.Popen[str]]:
    process = start_process(program, **settings)
    try:
        yield process
    finally:
        process.kill()
        process.communicate()


def obstacle(process: subprocess.Popen[str]) -> str:
    """What the node waits for, once it says so."""
    assert process.stderr is not None
    for line in process.stderr:
        entry = json.loads(line)
        assert entry["event"] != "node_failed_to_start", entry
        if entry["event"] == "node_waits_to_start":
            return str(entry["reason"])
    raise AssertionError("the node ended")


def taken_port() -> tuple[socket.socket, str]:
    taken = socket.create_server(("127.0.0.1", 0))
    return taken, f"127.0.0.1:{taken.getsockname()[1]}"


@pytest.mark.slow
def test_a_node_waits_for_everything_that_is_not_there_yet(tmp_path: Path) -> None:
    """It names one obstacle after the other, and starts when the last one is gone."""
    authority = trustme.CA()
    pair = authority.issue_cert("127.0.0.1")
    authority.cert_pem.write_to_path(tmp_path / "ca.pem")
    pair.cert_chain_pems[0].write_to_path(tmp_path / "node.pem")
    ports = {
        setting: taken_port()
        for setting in ("http_address", "grpc_address", "raft_address", "compat_main_address")
    }
    lock = lock_directory(tmp_path / "n1", RealFiles())
    settings = {
        "grpc_tls_cert": str(tmp_path / "node.pem"),
        "grpc_tls_key": str(tmp_path / "node.key"),
        "grpc_tls_client_ca": str(tmp_path / "ca.pem"),
        "data_dir": str(tmp_path / "n1"),
        **{setting: address for setting, (_, address) in ports.items()},
    }
    environment = {f"RENDEZVOUS_{name.upper()}": text for name, text in settings.items()}
    with started(**environment) as process:
        for setting, (taken, address) in ports.items():
            assert obstacle(process).startswith(f"{setting}: cannot listen on {address}: ")
            taken.close()
        assert obstacle(process).startswith(f"grpc_tls_key: {tmp_path}/node.key: No such file")
        (tmp_path / "new.key").touch(mode=0o600)
        pair.private_key_pem.write_to_path(tmp_path / "new.key")
        (tmp_path / "new.key").rename(tmp_path / "node.key")
        assert "another process uses this directory" in obstacle(process)
        lock.close()
        assert process.stdout is not None
        assert json.loads(process.stdout.readline())["event"] == "ready"
        process.send_signal(signal.SIGTERM)
        process.communicate(timeout=30)
        assert process.returncode == 0


@pytest.mark.slow
def test_a_signal_ends_the_wait() -> None:
    forever = PROGRAM.replace("on_ready=announce", "on_ready=announce, patience_s=1e9")
    taken, address = taken_port()
    with taken, started(forever, RENDEZVOUS_HTTP_ADDRESS=address) as process:
        assert obstacle(process).startswith("http_address: cannot listen")
        process.send_signal(signal.SIGTERM)
        process.communicate(timeout=30)
        assert process.returncode == 0


@pytest.mark.slow
def test_the_last_attempt_ends_with_a_status_that_systemd_restarts() -> None:
    at_once = PROGRAM.replace("on_ready=announce", "on_ready=announce, patience_s=0")
    with started(at_once, RENDEZVOUS_HTTP_ADDRESS="node.invalid:7601") as process:
        _, log = process.communicate(timeout=60)
    entry = json.loads(log.splitlines()[-1])
    assert entry["event"] == "node_failed_to_start"
    assert entry["reason"].startswith("http_address: cannot listen on node.invalid:7601: ")
    unit = configparser.ConfigParser(strict=False, interpolation=None)
    unit.optionxform = str  # type: ignore[assignment,method-assign]
    unit.read(ROOT / "deploy" / "systemd" / "rendezvous.service")
    assert unit["Unit"]["StartLimitIntervalSec"] == "0"
    assert unit["Service"]["Restart"] == "always"
    final = [int(status) for status in unit["Service"]["RestartPreventExitStatus"].split()]
    assert process.returncode == node_process.EXIT_BLOCKED
    assert process.returncode not in final
    assert node_process.EXIT_DAMAGED in final


async def test_a_full_disk_needs_no_repair(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def full(*_: object) -> None:
        raise OSError(28, "No space left on device")

    server = await build_server(loopback_config(data_dir=tmp_path / "n1"))
    monkeypatch.setattr("os.pwrite", full)
    with pytest.raises(DiskFull) as caught:
        await server.start()
    assert not needs_repair(caught.value)
