"""`scripts/ec2` with machines: each one is a directory with processes on this machine."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import timedelta
from itertools import pairwise
from pathlib import Path
from typing import Any

import boto3
import pytest
import redis
import requests
from click.testing import CliRunner, Result
from ec2_account import REGIONS, interruptions, resources
from support.waiting import until_sync

from deploy.aws import machines
from deploy.aws.__main__ import main
from deploy.aws.account import Account
from deploy.aws.cluster import read_cluster
from deploy.aws.credentials import certificates, settle_authorization
from deploy.aws.simulation import SimulatedAws
from rendezvous_raft import Client
from rendezvous_raft.errors import PermissionDenied
from rendezvous_raft.operations.admin.machines import TLS
from rendezvous_raft.tls.authority import Authority, CertificateSpec
from rendezvous_raft.tls.client_files import ClientTlsFiles
from rendezvous_raft.tls.identity import ClientRole
from scripts.checks.check_releases import PREVIOUS

pytestmark = [
    pytest.mark.slow,
    pytest.mark.long(reason="builds a wheel, and sets up each simulated machine from it"),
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
        monkeypatch.setenv("PIP_COMPILE", "0")  # a node imports a fraction of the package
        requests.post(f"{os.environ['AWS_ENDPOINT_URL']}/moto-api/reset", timeout=60)
        yield simulated


def build_wheel(source: Path, target: Path) -> None:
    build = ["-m", "pip", "wheel", "--quiet", "--no-deps", "--wheel-dir", target, source]
    subprocess.run([sys.executable, *build], check=True)


@pytest.fixture
def config(tmp_path: Path, redis_server: Any) -> Path:
    """The example for one machine, with two monitors in one region."""
    build_wheel(ROOT, tmp_path)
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


def connect(config: Path, role: ClientRole, endpoints: list[str] | None = None) -> Client:
    cluster = read_cluster(config)
    authority = Authority.open(cluster.certificates, cluster_id=cluster.cluster_id)
    spec = CertificateSpec("client", role.value, role=role)
    (issued,) = authority.issue([spec], valid_for=DAY, replace=True)
    files = (cluster.certificates / "ca.pem", issued.certificate, issued.key)
    credentials = ClientTlsFiles(*map(str, files)).credentials()
    endpoints = endpoints or cluster.endpoints(cluster.regions[0])
    return Client(endpoints, region="eu", credentials=credentials)


@pytest.fixture
def write_and_read(config: Path, redis_server: Any) -> Iterator[Callable[[], None]]:
    """Writes a post as an application does, and waits in its region until a monitor has seen it."""
    with (
        connect(config, ClientRole.CLIENT) as client,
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
    config.write_text(text[: text.index('[[regions]]\nname = "us"')], "utf-8")
    succeed(config, "up", "--yes")
    while not aws.ready_gateways:
        succeed(config, "logs", "eu-1")
    (instance,) = [file.parent.name for file in aws.directory.glob("*/rendezvous-gateway.pid")]
    assert aws.ready_gateways == {instance}
    succeed(config, "down", "--yes")


@pytest.mark.timeout(1200)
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
    assert "cluster init" not in succeed(config, "replace", "us-1", "--yes")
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


def edit(config: Path, old: str, new: str) -> None:
    text = config.read_text("utf-8")
    assert old in text
    config.write_text(text.replace(old, new), "utf-8")


def update_with_interruptions(config: Path, *steps: str) -> None:
    with interruptions(re.compile("|".join(steps)).search) as titles:
        for _ in steps:
            output = run(config, "update", "--yes").output
            assert "Aborted" in output, output
    assert len(titles) == len(steps)
    succeed(config, "update", "--yes")
    assert "Everything exists." in succeed(config, "plan")


@contextmanager
def steady_writes(client: Client) -> Iterator[set[str]]:
    """Yields the acknowledged requests, which stay open. No write may fail despite its retries."""
    acknowledged: set[str] = set()
    stop = threading.Event()

    def write() -> None:
        while not stop.wait(0.2):
            name = f"request-{len(acknowledged)}"
            client.register_branch("posts", regions=["eu"], request_id=name, timeout=120)
            acknowledged.add(name)

    with ThreadPoolExecutor(1) as thread:
        writer = thread.submit(write)
        try:
            yield acknowledged
        finally:
            stop.set()
        writer.result()


def standings(operator: Client) -> dict[str, str]:
    return {one.name: one.standing.value for one in operator.cluster_status(timeout=60).members}


def stored_requests(operator: Client) -> set[str]:
    return {one.request_id for one in operator.iter_requests(timeout=60)}


def build_release(commit: str, folder: Path) -> tuple[Path, str]:
    """Returns the source of a release, and the path of its wheel."""
    archive = subprocess.check_output(["git", "archive", commit], cwd=ROOT)
    (tree := folder / commit).mkdir()
    subprocess.run(["tar", "-xf", "-", "-C", tree], input=archive, check=True)
    build_wheel(tree, tree)
    return tree, str(next(tree.glob("*.whl")))


@pytest.mark.timeout(2400)
def test_a_released_cluster_grows_changes_its_type_and_shrinks_under_load(
    aws: SimulatedAws, config: Path, released: Any
) -> None:
    """0.7.0 creates the cluster. Today's scripts bring it through each required release."""
    regions = (*REGIONS, "sa-east-1")
    before = resources(boto3.Session(), regions)
    tree, oldest = build_release(released("6c9b43bc").name, config.parent)
    steps = [build_release(released(one).name, config.parent)[1] for one in ("9b472c35", PREVIOUS)]
    edit(config, 'watches = "watches.toml"', "")
    edit(config, current := read_cluster(config).wheel.name, oldest)
    old_up = [sys.executable, "-m", "deploy.aws", "up", "--yes", "--config", config]
    subprocess.run(old_up, cwd=tree, check=True)
    for older, newer in pairwise([oldest, *steps]):
        edit(config, older, newer)
        succeed(config, "update", "--yes")
    edit(config, steps[-1], current)

    network = str(read_cluster(config).regions[0].network).replace(".1.0/", ".4.0/")
    fourth = f'[[regions]]\nname = "sa"\naws_region = "{regions[3]}"\nnetwork = "{network}"\n'
    three = dict.fromkeys(("eu-1", "us-1", "ap-1"), "voter")
    with connect(config, ClientRole.OPERATOR) as operator:
        with connect(config, ClientRole.CLIENT) as client, steady_writes(client) as acknowledged:
            config.write_text(config.read_text("utf-8") + fourth, "utf-8")
            update_with_interruptions(config, "instance sa-1", "sa-1: add", "us-1: install")
            assert standings(operator) == {**three, "sa-1": "voter"}

            edit(config, "cluster_id", 'instance_type = "t4g.large"\ncluster_id')
            update_with_interruptions(config, "eu-1: terminate", "instance us-1")
            account = Account(read_cluster(config))
            found = [one for r in account.regions for one in account.existing(r, "instance")]
            assert [one["InstanceType"] for one in found] == ["t4g.large"] * 4

            edit(config, fourth, "")
            update_with_interruptions(config, "sa-1: remove", "remove the network")
            assert standings(operator) == three
        assert len(acknowledged) > 10
        assert stored_requests(operator) == acknowledged
    refusal = subprocess.run(old_up, cwd=tree, capture_output=True, text=True, check=False)
    assert "exists with another layout" in refusal.stderr
    succeed(config, "down", "--yes")
    assert resources(boto3.Session(), regions) == before
    assert not list(aws.directory.iterdir())


def keep_first_region(config: Path, settings: str) -> str:
    """Returns the entry of the second region."""
    edit(config, 'watches = "watches.toml"', settings)
    top, first, second, _ = config.read_text("utf-8").split("[[regions]]")
    config.write_text(f"{top}[[regions]]{first}", "utf-8")
    return f"[[regions]]{second}"


@pytest.mark.timeout(1200)
@pytest.mark.usefixtures("aws")
def test_a_member_loses_and_regains_its_vote_and_leaves(config: Path) -> None:
    keep_first_region(config, numbers := "nodes = 2")
    succeed(config, "up", "--yes")
    with connect(config, ClientRole.OPERATOR) as operator:
        operator.register_branch("posts", regions=["eu"], request_id="first", timeout=60)
        for wanted, second in (
            ("non_voters = 1", "non-voter"),
            ("nodes = 2", "voter"),
            ("nodes = 1", None),
        ):
            edit(config, numbers, numbers := wanted)
            succeed(config, "update", "--yes")
            assert standings(operator).get("eu-2") == second
        assert stored_requests(operator) == {"first"}


@pytest.mark.timeout(1200)
@pytest.mark.usefixtures("aws")
def test_a_new_region_joins_every_shard_and_the_shard_map(config: Path) -> None:
    second = keep_first_region(config, "")
    edit(config, "cluster_id", "sharded = true\ncluster_id")
    succeed(config, "up", "--yes")
    endpoints = succeed(config, "shard", "start", "s2").splitlines()[-1]
    account = Account(read_cluster(config))
    machines.operate(account, account.cluster.members[0], ["shard", "add", "s2", endpoints])
    config.write_text(config.read_text("utf-8") + second + "nodes = 0\nnon_voters = 1\n", "utf-8")
    succeed(config, "update", "--yes")
    with connect(config, ClientRole.OPERATOR) as operator:
        shards = operator.shard_map(timeout=60).shards
    assert {one.name: len(one.addresses) for one in shards} == {"home": 2, "s2": 2}


@pytest.mark.timeout(1200)
def test_update_repairs_a_cluster_whose_certificates_have_all_expired(
    aws: SimulatedAws, config: Path
) -> None:
    keep_first_region(config, "nodes = 2")
    succeed(config, "up", "--yes")
    account = Account(read_cluster(config))
    settle_authorization(account)
    authority = Authority.open(account.cluster.certificates, cluster_id="trial")
    for node in account.cluster.members:
        tls = aws.directory / account.id_of(node.region, "instance", node.name) / TLS.lstrip("/")
        specs = list(certificates(account, node))
        for issued in authority.issue(specs, valid_for=timedelta(seconds=20), replace=True):
            for file in (issued.key, issued.certificate):
                shutil.copy(file, tls / "new")
                (tls / "new").replace(tls / file.name.replace(node.name, "machine"))
    urls = [f"http://{node.address}:17601/readyz" for node in account.cluster.members]
    until_sync(
        lambda: all("expired" in requests.get(url, timeout=30).text for url in urls),
        "the expiry",
        timeout_s=120,
    )
    assert succeed(config, "update", "--yes").count("renew the expired certificate") == 2
    assert succeed(config, "status").count(" healthy\n") == 2
