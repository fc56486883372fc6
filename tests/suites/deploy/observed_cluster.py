"""A dev cluster under load, which a real Prometheus finds as if its processes were EC2 machines."""

from __future__ import annotations

import json
import shutil
import subprocess
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path
from typing import Any

import aiohttp
import boto3
import grpc
import pytest
import redis.asyncio
import yaml
from moto.server import ThreadedMotoServer
from support.patient_nodes import patient_node

from rendezvous_raft import AsyncClient
from rendezvous_raft._proto.compat import main_pb2
from rendezvous_raft.devcluster.cluster import (
    MONITOR,
    ClusterSettings,
    DevCluster,
    StoreSettings,
)
from rendezvous_raft.devcluster.topology import free_ports
from rendezvous_raft.types import Consistency

ROOT = Path(__file__).resolve().parents[3]
REGIONS = {"eu": "eu-central-1", "us": "us-east-1", "ap": "ap-southeast-1"}
SERVICE = "posts"
SCRAPE_INTERVAL_S = 0.5


class Prometheus:
    """The HTTP interface of a running Prometheus."""

    def __init__(self, url: str, http: aiohttp.ClientSession) -> None:
        self._url = url
        self._http = http

    async def get(self, path: str, **parameters: str) -> Any:
        """Returns the data of an answer."""
        async with self._http.get(f"{self._url}/api/v1/{path}", params=parameters) as response:
            answer = await response.json()
        assert answer["status"] == "success", answer
        return answer["data"]

    async def query(self, query: str) -> list[dict[str, Any]]:
        """Returns the present value of every series."""
        found: list[dict[str, Any]] = (await self.get("query", query=query))["result"]
        return found


class Load:
    """Writes in the first region and reads in all of them, as applications do."""

    def __init__(self, cluster: DevCluster) -> None:
        assert cluster.certificates is not None
        self._cluster = cluster
        certificate, key = map(Path, cluster.certificates.client)
        self._credentials = grpc.ssl_channel_credentials(
            Path(cluster.certificates.authority).read_bytes(),
            key.read_bytes(),
            certificate.read_bytes(),
        )
        self._clients = [self._client_in(region) for region in REGIONS]
        self._group = None
        first, *_ = cluster.store_urls.values()
        self._store = redis.asyncio.from_url(first)

    def _client_in(self, region: str) -> AsyncClient:
        """Returns a client that uses the region's own node, and the others if that one is down."""
        nodes = sorted(self._cluster.nodes, key=lambda node: node.region != region)
        endpoints = [node.grpc_address for node in nodes]
        return AsyncClient(endpoints, region=region, credentials=self._credentials)

    async def run_once(self) -> None:
        """Writes one post, waits for it in every region, and reads its newest state."""
        writer = self._clients[0]
        with writer.request():
            branch = await writer.register_branch(SERVICE, regions=list(REGIONS))
            await self._store.set(f"rendezvous:{branch.branch_id}", 1)
            for reader in self._clients:
                result = await reader.wait_request(service=SERVICE, timeout=20)
                assert not result.timed_out
        for reader in self._clients:
            await reader.check_request(branch.request_id, consistency=Consistency.LINEARIZABLE)

    async def watch_in_a_group(self) -> None:
        """Subscribes in the first region as a member of a group, until the load is closed."""
        self._group = self._clients[0].subscribe("images", group="images")
        await anext(self._group)

    async def call_as_the_original_does(self) -> None:
        """Registers a request through the wire format of the original Rendezvous."""
        for node in self._cluster.nodes:
            assert node.compat_main_address is not None
            async with grpc.aio.secure_channel(
                node.compat_main_address, self._credentials
            ) as channel:
                await channel.unary_unary(
                    "/rendezvous.ClientService/RegisterRequest",
                    request_serializer=main_pb2.RegisterRequestMessage.SerializeToString,
                    response_deserializer=main_pb2.RegisterRequestResponse.FromString,
                )(main_pb2.RegisterRequestMessage())

    async def close(self) -> None:
        """Closes all connections."""
        if self._group is not None:
            await self._group.aclose()
        for client in self._clients:
            await client.close()
        await self._store.aclose()


@contextmanager
def machines(targets: dict[str, str]) -> Iterator[str]:
    """Simulates AWS with one machine for each address, and yields the URL of the simulation.

    Args:
        targets: the addresses by the names of the machines, such as eu-1 or eu-monitor-1.
    """
    server = ThreadedMotoServer("127.0.0.1", port=0, verbose=False)
    server.start()
    host, port = server.get_host_and_port()
    url = f"http://{host}:{port}"
    session = boto3.Session(aws_access_key_id="test", aws_secret_access_key="test")  # noqa: S106
    try:
        for name, address in targets.items():
            tags = {
                "rendezvous-cluster": "shop",
                "rendezvous-part": name,
                "rendezvous-role": "monitor" if "monitor" in name else "node",
                "address": address,
            }
            region = REGIONS[name.partition("-")[0]]
            session.client("ec2", region, endpoint_url=url).run_instances(
                ImageId="ami-12c6146b",
                MinCount=1,
                MaxCount=1,
                TagSpecifications=[
                    {
                        "ResourceType": "instance",
                        "Tags": [{"Key": key, "Value": value} for key, value in tags.items()],
                    }
                ],
            )
        yield url
    finally:
        server.stop()


def configuration(aws: str) -> str:
    """Returns deploy/prometheus/prometheus.yml for the simulated AWS, and with short intervals."""
    config = yaml.safe_load((ROOT / "deploy/prometheus/prometheus.yml").read_text("utf-8"))
    config["global"] = dict.fromkeys(
        ("scrape_interval", "evaluation_interval"), f"{SCRAPE_INTERVAL_S * 1000:.0f}ms"
    )
    config["rule_files"] = [str(ROOT / "deploy/prometheus" / name) for name in config["rule_files"]]
    (job,) = config["scrape_configs"]
    for discovery in job["ec2_sd_configs"]:
        discovery |= {"endpoint": aws, "access_key": "test", "secret_key": "test"}
    job["relabel_configs"].append(
        {"source_labels": ["__meta_ec2_tag_address"], "target_label": "__address__"}
    )
    # A dev cluster names its nodes n1, n2, …
    job["metric_relabel_configs"] = [
        {"source_labels": ["peer"], "regex": f"n{i}", "target_label": "peer", "replacement": name}
        for i, name in enumerate((f"{region}-1" for region in REGIONS), 1)
    ]
    return json.dumps(config)


@asynccontextmanager
async def prometheus(config: str, directory: Path) -> AsyncIterator[Prometheus]:
    """Runs Prometheus until the end of the block."""
    program = shutil.which("prometheus")
    if program is None:
        pytest.skip("prometheus is not installed; it is Debian's package prometheus")
    directory.mkdir()
    (directory / "prometheus.yml").write_text(config, encoding="utf-8")
    (port,) = free_ports(1)
    command = [
        program,
        f"--config.file={directory / 'prometheus.yml'}",
        f"--storage.tsdb.path={directory / 'data'}",
        f"--web.listen-address=127.0.0.1:{port}",
    ]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as process:
        assert process.stderr is not None
        try:
            for line in process.stderr:
                if "Server is ready to receive web requests" in line:
                    break
            else:
                pytest.fail("Prometheus does not start")
            async with aiohttp.ClientSession() as http:
                yield Prometheus(f"http://127.0.0.1:{port}", http)
        finally:
            process.kill()


@asynccontextmanager
async def observed_cluster(directory: Path) -> AsyncIterator[tuple[DevCluster, Load, Prometheus]]:
    """Runs three nodes, a datastore with its monitor, and Prometheus."""
    settings = ClusterSettings(
        node_count=3,
        regions=tuple(REGIONS),
        data_dir=directory / "cluster",
        tls=True,
        compat=True,
        store=StoreSettings(services=(SERVICE,), replication_delay_s=0.1),
    )
    async with DevCluster(settings, report=print, command=patient_node) as cluster:
        targets = {f"{node.region}-1": node.http_address for node in cluster.nodes}
        targets["eu-monitor-1"] = cluster.process(MONITOR).http_address
        load = Load(cluster)
        try:
            with machines(targets) as aws:
                async with prometheus(configuration(aws), directory / "prometheus") as running:
                    yield cluster, load, running
        finally:
            await load.close()
