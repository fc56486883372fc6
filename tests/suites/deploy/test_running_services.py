"""Each long-running command outlives SIGHUP, answers the health check, and names what it lacks."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta
from pathlib import Path

import pytest
from aiohttp import web
from click.testing import CliRunner
from structlog.testing import capture_logs

from rendezvous_raft.base.observability.status_port import serving
from rendezvous_raft.base.settings.addresses import Address
from rendezvous_raft.base.settings.node import NodeConfig
from rendezvous_raft.base.system.host_names import HostNames
from rendezvous_raft.cluster.server import main
from rendezvous_raft.cluster.server.gateway.process import Gateway
from rendezvous_raft.cluster.server.gateway.settings import GatewayConfig
from rendezvous_raft.devcluster.topology import free_ports
from rendezvous_raft.monitor.ports import ProbeError
from rendezvous_raft.monitor.settings import MonitorConfig, WatchConfig
from rendezvous_raft.operations.admin import readiness
from rendezvous_raft.operations.cli.app import app
from rendezvous_raft.tls.authority import Authority, CertificateSpec

pytestmark = [
    pytest.mark.skipif(sys.platform != "linux", reason="needs Linux"),
    pytest.mark.timeout(300),
    pytest.mark.real_start,  # The health check reads the command line and variables in /proc.
]
DAY = timedelta(days=1)


@contextmanager
def running(command: str, directory: Path, **variables: str) -> Iterator[subprocess.Popen[str]]:
    with subprocess.Popen(
        [sys.executable, "-m", "rendezvous_raft", *command.split()],
        cwd=directory,
        env=os.environ | variables,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    ) as process:
        try:
            yield process
        finally:
            process.kill()


def expect(process: subprocess.Popen[str], event: str) -> None:
    lines = []
    for line in process.stdout:
        if event in line:
            return
        lines.append(line)
    pytest.fail(f"ended without {event}: {''.join(lines)}")


def ask(process: subprocess.Popen[str], *options: str) -> tuple[int, str]:
    return readiness._main(["--pid", str(process.pid), *options])


@pytest.mark.slow
def test_a_node_with_tls_is_healthy_and_loads_its_certificate_at_sighup(tmp_path):
    authority = Authority.open(tmp_path, cluster_id="shop")
    spec = CertificateSpec("member", "a", ("a.example",))
    authority.issue([spec], valid_for=DAY)
    (tmp_path / "node.toml").write_text(
        f'grpc_address = "127.0.0.1:0"\nHTTP-Address = "127.0.0.1:{free_ports(1)[0]}"\n'
        'http_tls = "yes"\nauthorization = "enforce"\ngrpc_tls_cert = "a.pem"\n'
        'grpc_tls_key = "a-key.pem"\ngrpc_tls_client_ca = "ca.pem"\n'
    )
    check = ["--certificate", str(tmp_path / "a.pem")]
    with running("server run", tmp_path, RENDEZVOUS_CONFIG="node.toml") as node:
        expect(node, "node_ready")
        assert ask(node, "--until", "ready") == (0, "ready")
        assert readiness._main(check) == (0, "")
        (tmp_path / "a.pem").write_text("half a certificate")
        node.send_signal(signal.SIGHUP)
        expect(node, "certificate_unusable")
        assert ask(node, "--until", "ready") == (0, "ready")
        assert readiness._main(check)[0] == 2
    assert ask(node) == (2, "the process has ended")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "lacks"),
    [
        ("gateway --grpc-address 127.0.0.1:0", "[-]nodes"),
        ("monitor run --service s --region eu --datastore redis --endpoint redis://{}", "[-]s/eu"),
    ],
)
def test_a_service_outlives_sighup_and_says_why_it_is_not_ready(tmp_path, command, lacks):
    own, unused = (f"127.0.0.1:{port}" for port in free_ports(2))
    variables = {"RENDEZVOUS_ENDPOINTS": unused, "RENDEZVOUS_HTTP_ADDRESS": unused}
    with running(f"{command.format(unused)} --http-address={own}", tmp_path, **variables) as one:
        expect(one, f"{command.split()[0]}_started")
        one.send_signal(signal.SIGHUP)
        expect(one, "reload_requested")
        assert lacks in ask(one, "--until", "started")[1]
        assert ask(one)[0] == 1
        one.terminate()
        assert one.wait() == 0


@pytest.mark.slow
def test_a_scaler_outlives_sighup(tmp_path):
    own, unused = (f"127.0.0.1:{port}" for port in free_ports(2))
    flags = f"--endpoints {unused} --prometheus http://{unused} --http-address {own}"
    (tmp_path / "c.toml").write_text("shard = 2\ngateway = 1\nmonitor = 1")
    with running(f"scale run --ceilings c.toml --local shards {flags}", tmp_path) as scaler:
        expect(scaler, "doing")
        assert ask(scaler, "--until", "ready")[0] == 0
        scaler.send_signal(signal.SIGHUP)
        expect(scaler, "reload_requested")


@pytest.mark.slow
@pytest.mark.parametrize(("before", "result"), [("SIG_DFL", "SIGTERM"), ("SIG_IGN", "reload")])
def test_a_closed_terminal_stops_a_service_except_under_nohup(before, result):
    program = f"""
import asyncio, os, signal
from rendezvous_raft.base.system.signals import on_hangup, on_signals
async def main():
    window, terminal = os.openpty()
    os.dup2(terminal, 0)
    signal.signal(signal.SIGHUP, signal.{before})
    seen = asyncio.Queue(9)
    with on_signals(lambda n: seen.put_nowait(n.name)):
        with on_hangup(lambda: seen.put_nowait("reload")):
            signal.raise_signal(signal.SIGHUP)
            print(await seen.get())
            os.close(window)
            signal.raise_signal(signal.SIGHUP)
            print(await seen.get())
asyncio.run(main())
"""
    output = subprocess.check_output([sys.executable, "-c", program], text=True)
    assert output.split() == ["reload", result]


@pytest.mark.parametrize(
    ("command", "address"),
    [
        ("server run", str(NodeConfig().http_bind)),
        ("gateway", GatewayConfig.model_fields["http_address"].default),
        ("monitor run", MonitorConfig.model_fields["http_address"].default),
        ("server run -c n.toml --name b", "b:2"),
        ("replicate --config=n.toml -- app --http-address app:9", "a:1"),
        ("scale run", None),
    ],
)
def test_the_health_check_finds_the_address_of_the_command(tmp_path, command, address):
    """A directory stands in for that of the container's first process in /proc."""
    (tmp_path / "cmdline").write_text("\0".join(f"tini -- rendezvous {command}".split()))
    (tmp_path / "environ").write_text("RENDEZVOUS_NAME=a\0")
    (tmp_path / "cwd").mkdir()
    (tmp_path / "cwd/n.toml").write_text(
        'members = [{name = "a", http_address = "a:1"}, {name = "b", http_address = "b:2"}]'
    )
    assert readiness._service_of(tmp_path).addresses.get("http_address") == address


def test_the_image_without_settings_names_the_next_step(tmp_path):
    variables = {"RENDEZVOUS_CONFIG": str(tmp_path / "missing.toml")}
    done = CliRunner().invoke(app, ["server", "run", "--show-config"], env=variables)
    assert done.exit_code == 2
    assert "mount them" in " ".join(done.output.split())
    done = CliRunner().invoke(
        app, ["server", "run", "--show-config"], env={"RENDEZVOUS_CONFIG": ""}
    )
    assert done.exit_code == 0


@pytest.fixture
def debian(monkeypatch):
    """Stands in for an /etc/hosts in which the machine's own name is a loopback address."""
    real = socket.getaddrinfo

    def resolve(host, *arguments, **options):
        return real({"own": "127.0.1.1"}.get(host, host), *arguments, **options)

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    monkeypatch.setattr("rendezvous_raft.base.system.host_names.ANSWER_S", 60)


async def check_member(own: str, peer: str) -> list[str]:
    """Checks the addresses as a start does, which calls no peer. Returns the logged events."""
    ports = iter(free_ports(6))
    members = [
        {"name": name, "region": name}
        | {f"{kind}_address": f"{host}:{next(ports)}" for kind in ("grpc", "http", "raft")}
        for name, host in (("a", own), ("b", peer))
    ]
    config = NodeConfig(name="a", members=members, data_dir="d", insecure=True, insecure_raft=True)
    with capture_logs() as logs:
        await main._check_addresses(config, HostNames(9))
    return [line["event"] for line in logs]


@pytest.mark.usefixtures("debian")
async def test_a_member_does_not_start_where_its_peers_cannot_reach_it():
    with pytest.raises(OSError, match=r"own is the loopback address 127\.0\.1\.1.*/etc/hosts"):
        await check_member("own", "192.0.2.1")
    assert await check_member("own", "own") == ["listens_only_on_loopback"]
    assert await check_member("127.0.0.1", "192.0.2.1") == []


@pytest.mark.usefixtures("debian")
async def test_gateways_and_status_pages_warn_of_a_name_for_loopback():
    unused = f"127.0.0.1:{free_ports(1)[0]}"
    config = GatewayConfig(endpoints=(unused,), grpc_address="127.0.0.1:0", http_address="own:0")
    with capture_logs() as logs:
        async with serving(web.Application(), Address("own", 0)):
            gateway = Gateway(config)
            await gateway.start()
            await gateway.close()
    assert [line["event"] for line in logs].count("listens_only_on_loopback") == 2


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "url"),
    [
        ("postgres", "postgresql://m@{}/shop?sslmode=verify-full&sslrootcert={}"),
        ("mysql", "mysql://m@{}/shop?ssl_ca={}"),
        ("redis", "rediss://{}?ssl_ca_certs={}"),
        ("mongodb", "mongodb://{}/blog.posts?tlsCAFile={}"),
    ],
)
async def test_a_monitor_names_the_file_that_it_cannot_read(tmp_path, kind, url):
    endpoint = url.format(f"127.0.0.1:{free_ports(1)[0]}", tmp_path / "gone.pem")
    watch = WatchConfig(service="s", region="eu", probe={"kind": kind, "endpoints": [endpoint]})

    async def check() -> None:
        probe = watch.probe.build()
        try:
            await probe.check()
        finally:
            await probe.close()

    with pytest.raises(ProbeError, match=r"cannot read .*gone\.pem: No such file"):
        await check()
