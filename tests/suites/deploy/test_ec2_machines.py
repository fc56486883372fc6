"""`scripts/ec2` with machines: each one is a directory with processes on this machine."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
import redis
from click.testing import CliRunner, Result

from deploy.aws import machines
from deploy.aws.__main__ import main
from deploy.aws.account import Account
from deploy.aws.cluster import read_cluster
from deploy.aws.simulation import SimulatedAws
from rendezvous_raft import Client
from rendezvous_raft.errors import PermissionDenied
from rendezvous_raft.tls.authority import Authority, CertificateSpec
from rendezvous_raft.tls.client_files import ClientTlsFiles
from rendezvous_raft.tls.identity import ClientRole

pytestmark = [
    pytest.mark.slow,
    pytest.mark.long,
    pytest.mark.skipif(sys.platform != "linux", reason="needs Linux"),
    pytest.mark.timeout(300),
]

ROOT = Path(__file__).resolve().parents[3]
DAY = timedelta(days=1)
WATCHES = """
[[watch]]
service = "posts"
region = "eu"
group = "posts"
probe = {{ kind = "redis", endpoints = ["{url}"] }}
"""


@pytest.fixture
def aws(monkeypatch: pytest.MonkeyPatch) -> Iterator[SimulatedAws]:
    with SimulatedAws() as simulated:
        for name, value in simulated.environment.items():
            monkeypatch.setenv(name, value)
        yield simulated


@pytest.fixture
def config(tmp_path: Path, redis_server: Any) -> Path:
    """The example for one machine, with two monitors in one region."""
    build = ["-m", "pip", "wheel", "--quiet", "--no-deps", "--wheel-dir", str(tmp_path), str(ROOT)]
    subprocess.run([sys.executable, *build], check=True)
    (tmp_path / "watches.toml").write_text(
        WATCHES.format(url=redis_server.admin_url), encoding="utf-8"
    )
    text = (ROOT / "deploy/aws/local.toml").read_text(encoding="utf-8")
    text = text.replace("../../dist/", "").replace(
        'name = "eu"', 'name = "eu"\nwatches = "watches.toml"'
    )
    text = "grpc_port = 17600\nhttp_port = 17601\nraft_port = 17602\n" + text
    # Another run on this machine has other addresses.
    text = text.replace("127.0.", f"127.{1 + os.getpid() % 250}.")
    (tmp_path / "cluster.toml").write_text(text, encoding="utf-8")
    return tmp_path / "cluster.toml"


@pytest.fixture
def write_and_read(config: Path, redis_server: Any) -> Iterator[Callable[[], None]]:
    """Writes a post as an application does, and waits in its region until a monitor has seen it."""
    cluster = read_cluster(config)
    authority = Authority.open(cluster.certificates, cluster_id=cluster.cluster_id)
    spec = CertificateSpec("client", "application", role=ClientRole.CLIENT)
    (issued,) = authority.issue([spec], valid_for=DAY)
    files = (cluster.certificates / "ca.pem", issued.certificate, issued.key)
    credentials = ClientTlsFiles(*map(str, files)).credentials()
    endpoints = cluster.endpoints(cluster.regions[0])
    with (
        Client(endpoints, region="eu", credentials=credentials) as client,
        redis.Redis(port=redis_server.port) as store,
    ):

        def write_and_read() -> None:
            with client.request():
                branch = client.register_branch("posts", regions=["eu"])
                store.set(f"rendezvous:{branch.branch_id}", 1)
                assert not client.wait_request(timeout=30).timed_out
            with pytest.raises(PermissionDenied):  # a new cluster enforces roles
                client.cluster_status()

        yield write_and_read


def run(config: Path, *arguments: str) -> Result:
    return CliRunner().invoke(main, [*arguments, "--config", str(config)])


def succeed(config: Path, *arguments: str) -> str:
    result = run(config, *arguments)
    assert result.exit_code == 0, result.output
    return result.output


def test_a_gateway_reports_to_its_group_when_it_is_ready(aws: SimulatedAws, config: Path) -> None:
    text = config.read_text("utf-8").replace('watches = "watches.toml"', "gateways = { min = 1 }")
    text = text.replace('"trial"', '"gateways"')  # moto keeps what a failed test has left
    config.write_text(text[: text.index('[[regions]]\nname = "us"')], "utf-8")
    succeed(config, "up", "--yes")
    while not aws.ready_gateways:
        succeed(config, "logs", "eu-1")
    (instance,) = [file.parent.name for file in aws.directory.glob("*/rendezvous-gateway.pid")]
    assert aws.ready_gateways == {instance}
    succeed(config, "down", "--yes")


def test_a_cluster_works_through_updates_and_the_loss_of_a_machine(
    aws: SimulatedAws,
    config: Path,
    write_and_read: Callable[[], None],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    assert "The simulation costs nothing." in succeed(config, "plan")
    endpoints = ",".join(read_cluster(config).endpoints(read_cluster(config).regions[1]))
    assert f"us: {endpoints}\n" in succeed(config, "up", "--yes")
    assert succeed(config, "status").count(" healthy\n") == 5
    write_and_read()
    assert "node_ready" in succeed(config, "logs", "us-1")

    # Only the monitors depend on this file.
    watches = config.parent / "watches.toml"
    watches.write_text(
        watches.read_text("utf-8").replace('group = "posts"', 'group = "p"'), "utf-8"
    )
    output = succeed(config, "update", "--yes")
    assert output.count(": install\n") == 2
    assert "eu-1: install" not in output
    write_and_read()

    assert succeed(config, "rolling-restart", "--yes").count(": restart\n") == 5
    write_and_read()

    before = succeed(config, "status")
    succeed(config, "replace", "us-1", "--yes")
    after = succeed(config, "status")
    changed = set(before.splitlines()) ^ set(after.splitlines())
    assert {line.split()[0] for line in changed} == {"us-1"}
    write_and_read()

    # While a node is down, the others keep running.
    account = Account(read_cluster(config))
    kill = 'kill -9 "-$(cat "$MACHINE/rendezvous.pid")" && echo killed'
    machines.run(account, account.cluster.members[2], kill)
    monkeypatch.setattr("deploy.aws.__main__.PATIENCE_S", 0.0)
    result = run(config, "rolling-restart", "--yes")
    assert result.exit_code == 1
    assert "Error: ap-1: not reachable" in result.output
    assert ": restart\n" not in result.output

    succeed(config, "down", "--yes")
    assert not list(aws.directory.iterdir())
