"""Nodes with TLS as their settings say: wiring, refusals, renewal, and what operators are told."""

from __future__ import annotations

import asyncio
import re
import socket
from collections.abc import Iterator
from contextlib import AsyncExitStack, ExitStack
from datetime import timedelta
from pathlib import Path

import aiohttp
import grpc
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc
from structlog.testing import capture_logs
from support.cluster import start_server

from rendezvous_raft._proto.rendezvous.v1 import metadata_service_pb2 as pb
from rendezvous_raft._proto.rendezvous.v1.metadata_service_pb2_grpc import MetadataServiceStub
from rendezvous_raft.base.observability.logs import get_logger
from rendezvous_raft.base.observability.metrics import MetricsRegistry, SecurityMetrics
from rendezvous_raft.base.settings.node import NodeConfig
from rendezvous_raft.cluster.server.build import build_server
from rendezvous_raft.cluster.server.main import warn_of_risks
from rendezvous_raft.cluster.server.process.lifecycle import Server
from rendezvous_raft.cluster.server.process.security import LinkReports
from rendezvous_raft.tls.authority import Authority, CertificateSpec, IssuedCertificate
from rendezvous_raft.tls.certificates import read_certificates

NAMES = ("n1", "n2", "n3")
DAY = timedelta(days=1)


class Certificates:
    """Those of three members and a client."""

    def __init__(self, directory: Path) -> None:
        self.authority = Authority.open(directory, cluster_id="shop")
        self.of = {name: self.issue(name) for name in NAMES}
        (self.client,) = self.authority.issue([CertificateSpec("client", "post")], valid_for=DAY)

    def issue(self, name: str, valid_for: timedelta = DAY) -> IssuedCertificate:
        orders = [CertificateSpec("member", name)]
        return self.authority.issue(orders, valid_for=valid_for, replace=True)[0]

    def settings(self, name: str) -> dict[str, object]:
        one, ca = self.of[name], self.authority.file
        return {
            "raft_tls_cert": one.certificate,
            "raft_tls_key": one.key,
            "raft_tls_ca": ca,
            "grpc_tls_cert": one.certificate,
            "grpc_tls_key": one.key,
            "grpc_tls_client_ca": ca,
        }

    def channel(self, server: Server) -> grpc.aio.Channel:
        pair = self.client.key.read_bytes(), self.client.certificate.read_bytes()
        credentials = grpc.ssl_channel_credentials(self.authority.file.read_bytes(), *pair)
        options = [("grpc.use_local_subchannel_pool", 1)]
        return grpc.aio.secure_channel(server.grpc_address, credentials, options)


@pytest.fixture
def certificates(tmp_path: Path) -> Certificates:
    return Certificates(tmp_path / "certs")


@pytest.fixture
def members() -> Iterator[list[dict[str, str]]]:
    """Three members; their Raft ports are kept for them, the others are never used."""
    with ExitStack() as stack:
        found = []
        for number, name in enumerate(NAMES, 1):
            port = stack.enter_context(socket.socket())
            port.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            port.bind(("127.0.0.1", 0))
            found.append(
                {
                    "name": name,
                    "region": "eu",
                    "raft_address": f"127.0.0.1:{port.getsockname()[1]}",
                    "grpc_address": f"127.0.0.1:{number}",
                    "http_address": f"127.0.0.2:{number}",
                }
            )
        yield found


def config_of(
    name: str, tmp_path: Path, members: list[dict[str, str]], settings: dict[str, object]
) -> NodeConfig:
    return NodeConfig(
        name=name,
        cluster_id="shop",
        data_dir=tmp_path / name,
        members=members,
        grpc_address="127.0.0.1:0",
        http_address="127.0.0.1:0",
        **settings,
    )


async def scraped(server: Server) -> str:
    url = f"http://{server.http_address}/metrics"
    async with aiohttp.ClientSession() as http, http.get(url) as response:
        return await response.text()


async def serving(channel: grpc.aio.Channel) -> None:
    """Blocks until the node is ready. A new one refuses calls until the bootstrap."""
    request = health_pb2.HealthCheckRequest()
    async for answer in health_pb2_grpc.HealthStub(channel).Watch(request, wait_for_ready=True):
        if answer.status == health_pb2.HealthCheckResponse.SERVING:
            return


def expiry_in(text: str) -> dict[str, float]:
    metric = r'^rendezvous_tls_certificate_expiry_timestamp_seconds\{plane="(\w+)"\} (\S+)$'
    return {plane: float(value) for plane, value in re.findall(metric, text, re.MULTILINE)}


@pytest.mark.slow
async def test_a_cluster_with_tls_everywhere(
    tmp_path: Path, members: list[dict[str, str]], certificates: Certificates
) -> None:
    async with AsyncExitStack() as stack:
        servers = []
        for name in NAMES:
            config = config_of(name, tmp_path, members, certificates.settings(name))
            server = await start_server(stack, config, drain_timeout_s=0)
            servers.append(server)
        for number, server in enumerate(servers):
            async with certificates.channel(server) as channel:
                await serving(channel)
                request = pb.RegisterRequestRequest(request_id=f"r{number}")
                answer = await MetadataServiceStub(channel).RegisterRequest(request, timeout=20)
                assert answer.created
        text = await scraped(servers[0])
        own = read_certificates(certificates.of["n1"].certificate)[0].not_after.timestamp()
        assert expiry_in(text) == {"grpc": own, "raft": own}
        assert 'rendezvous_raft_peer_connected{peer="n2"} 1.0' in text
        # Renewed while it runs: the next scrape and the next connections know.
        renewed = certificates.issue("n1", 2 * DAY)
        later = read_certificates(renewed.certificate)[0].not_after.timestamp()
        assert expiry_in(await scraped(servers[0])) == {"grpc": later, "raft": later}
        async with certificates.channel(servers[0]) as channel:
            request = pb.RegisterRequestRequest(request_id="r0")
            again = await MetadataServiceStub(channel).RegisterRequest(request, timeout=20)
            assert not again.created
        assert served_serial(servers[0], certificates) == serial(renewed)


def serial(issued: IssuedCertificate) -> int:
    return int(read_certificates(issued.certificate)[0].serial, 16)


def served_serial(server: Server, certificates: Certificates) -> int:
    """The serial number of what the gRPC listener shows now."""
    import ssl

    context = ssl.create_default_context(cafile=str(certificates.authority.file))
    context.load_cert_chain(certificates.client.certificate, certificates.client.key)
    context.set_alpn_protocols(["h2"])
    host, _, port = server.grpc_address.rpartition(":")
    with (
        socket.create_connection((host, int(port)), timeout=20) as plain,
        context.wrap_socket(plain, server_hostname="127.0.0.1") as secure,
    ):
        shown = secure.getpeercert()
    assert shown is not None
    return int(str(shown["serialNumber"]), 16)


@pytest.mark.parametrize(
    ("fault", "beginning"),
    [
        (
            "other member",
            "raft_tls_cert: {certs}/n2.pem: the certificate is for node 'n2', but this",
        ),
        ("client", "raft_tls_cert: {certs}/post.pem: the certificate is for rendezvous://shop/cl"),
        ("other cluster", "raft_tls_cert: {certs}/n1.pem: the certificate is for rendezvous://sh"),
        ("wrong key", "raft_tls_cert: {certs}/n1.pem with {certs}/n2-key.pem: "),
        (
            "open key",
            "raft_tls_key: {certs}/n1-key.pem: every user can access this key (mode 0644)",
        ),
        ("no authority", "raft_tls_ca: {certs}/n2-key.pem: contains no PEM certificate"),
    ],
)
async def test_files_that_will_not_do_are_named_with_their_setting(
    tmp_path: Path,
    members: list[dict[str, str]],
    certificates: Certificates,
    fault: str,
    beginning: str,
) -> None:
    of = certificates.of
    settings = {k: v for k, v in certificates.settings("n1").items() if k.startswith("raft")}
    match fault:
        case "other member":
            settings |= {"raft_tls_cert": of["n2"].certificate, "raft_tls_key": of["n2"].key}
        case "client":
            client = certificates.client
            settings |= {"raft_tls_cert": client.certificate, "raft_tls_key": client.key}
        case "wrong key":
            settings["raft_tls_key"] = of["n2"].key
        case "open key":
            of["n1"].key.chmod(0o644)
        case "no authority":
            settings["raft_tls_ca"] = of["n2"].key
    config = config_of("n1", tmp_path, members, settings)
    if fault == "other cluster":
        config = config.model_copy(update={"cluster_id": "other"})
    with pytest.raises(OSError, match="raft_tls_") as caught:
        await build_server(config)
    problem = str(caught.value)
    assert problem.startswith(beginning.format(certs=tmp_path / "certs")), problem


async def test_a_broken_file_is_logged_once_and_the_one_before_goes_on(
    tmp_path: Path, certificates: Certificates
) -> None:
    settings = certificates.settings("n1")
    config = NodeConfig(
        name="n1", grpc_address="127.0.0.1:0", http_address="127.0.0.1:0", **settings
    )
    with capture_logs() as logs:
        server = await build_server(config)
        await server.start()
        before = serial(certificates.of["n1"])
        certificates.of["n1"].certificate.write_text("nonsense")
        try:
            for _ in range(3):
                # The listener's own threads do the handshake: this one may block.
                assert served_serial(server, certificates) == before
                assert set(expiry_in(await scraped(server))) == {"grpc"}
        finally:
            await server.close(drain_timeout_s=0)
    events = [entry for entry in logs if entry["event"].startswith("certificate")]
    events = [one for one in events if one["event"] != "certificate_expiring"]  # from a timer
    assert [entry["event"] for entry in events] == ["certificate_loaded", "certificate_unusable"]
    assert events[1]["plane"] == "grpc"
    assert "n1.pem: contains no PEM certificate" in events[1]["reason"]


def test_plain_text_is_warned_of_and_tls_is_not(
    tmp_path: Path, members: list[dict[str, str]], certificates: Certificates
) -> None:
    told = []
    for settings in ({}, certificates.settings("n1")):
        with capture_logs() as logs:
            warn_of_risks(config_of("n1", tmp_path, members, {**settings, "authorization": "off"}))
        told.append([entry["event"] for entry in logs])
    assert told == [["grpc_without_tls", "raft_without_tls"], []]


def test_an_expired_certificate_is_shouted_about(
    tmp_path: Path, members: list[dict[str, str]], certificates: Certificates
) -> None:
    certificates.issue("n1", timedelta(seconds=-5))
    config = config_of("n1", tmp_path, members, certificates.settings("n1"))

    async def build() -> None:
        server = await build_server(config)
        await server.close(drain_timeout_s=0)

    with capture_logs() as logs:
        asyncio.run(build())
    expired = [entry["plane"] for entry in logs if entry["event"] == "certificate_expired"]
    assert expired == ["grpc", "raft"]


def test_refusals_are_counted_and_logged() -> None:
    registry = MetricsRegistry()
    reports = LinkReports(SecurityMetrics(registry), get_logger(node="n1"))
    with capture_logs() as logs:
        for reason in ("first", "second"):
            reports.peer_refused("127.0.0.1:9", reason)
    assert [(line["event"], line["peer"], line["reason"]) for line in logs] == [
        ("peer_refused", "127.0.0.1:9", "first"),
        ("peer_refused", "127.0.0.1:9", "second"),
    ]
    assert b"rendezvous_raft_connections_refused_total 2.0" in registry.render()


@pytest.mark.slow
async def test_the_steps_that_replace_the_authority_of_clients(tmp_path: Path) -> None:
    """Those of docs/certificates.md, without a restart of the node."""
    old, new = Certificates(tmp_path / "old"), Certificates(tmp_path / "new")
    old_ca, new_ca = old.authority.file.read_bytes(), new.authority.file.read_bytes()
    settings = {key: file for key, file in old.settings("n1").items() if key.startswith("grpc")}
    config = NodeConfig(grpc_address="127.0.0.1:0", http_address="127.0.0.1:0", **settings)

    async def is_served(holder: Certificates, trusted: bytes) -> bool:
        pair = holder.client.key.read_bytes(), holder.client.certificate.read_bytes()
        credentials = grpc.ssl_channel_credentials(trusted, *pair)
        async with grpc.aio.secure_channel(server.grpc_address, credentials) as channel:
            check = health_pb2_grpc.HealthStub(channel).Check
            call = check(health_pb2.HealthCheckRequest(), timeout=20)
            return await call.code() is grpc.StatusCode.OK

    async with AsyncExitStack() as stack:
        server = await start_server(stack, config, drain_timeout_s=0)
        both = old_ca + new_ca
        assert not await is_served(new, both)
        old.authority.file.write_bytes(both)
        assert await is_served(old, old_ca)
        assert await is_served(new, both)
        new.of["n1"].certificate.replace(old.of["n1"].certificate)
        new.of["n1"].key.replace(old.of["n1"].key)
        assert await is_served(old, both)
        assert not await is_served(old, old_ca)
        old.authority.file.write_bytes(new_ca)
        assert await is_served(new, new_ca)
        assert not await is_served(old, both)
