"""Who may see what on the HTTP port: every route, for every kind of caller."""

from __future__ import annotations

import asyncio
import json
import socket
import ssl
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import timedelta
from pathlib import Path

import aiohttp
import pytest
import uvloop
from front_end import loopback_config

from rendezvous_raft.cluster.core.commands import NewBranch, Scope
from rendezvous_raft.cluster.node.calls import BranchRegistration, WaitQuery
from rendezvous_raft.cluster.server.api.http import HttpServer
from rendezvous_raft.cluster.server.api.http_tls import HANDSHAKES_MAX
from rendezvous_raft.cluster.server.build import build_server
from rendezvous_raft.cluster.server.process.lifecycle import Server
from rendezvous_raft.devcluster.node_process import fetch_readiness
from rendezvous_raft.operations.admin import bundle
from rendezvous_raft.operations.admin.members import MemberAnswer
from rendezvous_raft.tls.authority import Authority, CertificateSpec
from rendezvous_raft.tls.client_files import ClientTlsFiles
from rendezvous_raft.tls.identity import ClientRole

DAY = timedelta(days=1)
PRIVATE = "private"
"""Part of the id, the branch, the tag and the locator of a request."""
REQUEST = f"{PRIVATE}-request"

STATUS = {"viewer", "operator"}
READERS = {"client", "viewer", "operator"}
VALID = {"anonymous", "no-role", "member", "other-cluster", "monitor", *READERS}
NO_HANDSHAKE = {"expired", "foreign"}
CALLERS = sorted({*VALID, *NO_HANDSHAKE, "revoked"})
ALLOWED = {
    "/": VALID,
    "/livez": VALID,
    "/readyz": VALID,
    "/metrics": STATUS,
    "/statusz": STATUS,
    "/requests/{request_id}": READERS,
    "/console": VALID,
    "/console/": VALID,
    "/console/console.js": VALID,
    "/console/console.css": VALID,
    "/console/icon.svg": VALID,
    "/console/cluster": STATUS,
    "/console/overview": STATUS,
    "/console/requests": STATUS,
    "/console/request": READERS,
}
"""With TLS and `enforce`. It is written out, and not derived from the table under test."""
SHOW_REQUESTS = {
    "/requests/{request_id}",
    "/console/overview",
    "/console/request",
    "/console/requests",
}


def routes() -> list[tuple[str, str]]:
    """Returns the pages. access/test_every_rpc.py has the routes of the API."""
    router = object.__new__(HttpServer).application().router
    found = [(route.method, route.resource.canonical) for route in router.routes()]
    return [one for one in found if not one[1].startswith("/v1/")]


class Keys:
    """An authority, the certificate of a node, and one for each of `CALLERS`."""

    def __init__(self, directory: Path) -> None:
        self.authority = authority = Authority.open(directory / "own", cluster_id="rendezvous")
        viewer = {"role": ClientRole.VIEWER}
        specs = [
            CertificateSpec("member", "n1"),
            CertificateSpec("member", "member"),
            CertificateSpec("client", "no-role"),
            CertificateSpec("client", "revoked", **viewer),
            CertificateSpec("client", "monitor", (), ClientRole.MONITOR, ("post",), ("eu",)),
            *(CertificateSpec("client", name, role=ClientRole(name)) for name in READERS),
        ]
        foreign = Authority.open(directory / "foreign", cluster_id="rendezvous")
        other = Authority.open(directory / "other", cluster_id="other")
        issued = (
            *authority.issue(specs, valid_for=DAY),
            *authority.issue(
                [CertificateSpec("client", "expired", **viewer)], valid_for=timedelta(seconds=-5)
            ),
            *foreign.issue([CertificateSpec("client", "foreign", **viewer)], valid_for=DAY),
            *other.issue([CertificateSpec("client", "other-cluster", **viewer)], valid_for=DAY),
        )
        self.files = {one.name: one for one in issued}
        self.trusted = directory / "trusted.pem"
        self.trusted.write_bytes(authority.file.read_bytes() + other.file.read_bytes())
        self.audit_log = directory / "audit.jsonl"
        self.revoke("revoked")

    def revoke(self, name: str) -> None:
        self.authority.revoke([int(self.files[name].serial, 16)])

    def tls(self, caller: str) -> ssl.SSLContext:
        context = ssl.create_default_context(cafile=self.authority.file)
        if caller != "anonymous":
            context.load_cert_chain(self.files[caller].certificate, self.files[caller].key)
        return context


@pytest.fixture
def keys(tmp_path: Path) -> Keys:
    return Keys(tmp_path)


@asynccontextmanager
async def serving(keys: Keys, **settings: object) -> AsyncIterator[Server]:
    """A real node with an open request, for which a wait is blocked."""
    config = loopback_config(
        grpc_tls_cert=keys.files["n1"].certificate,
        grpc_tls_key=keys.files["n1"].key,
        grpc_tls_client_ca=keys.trusted,
        grpc_tls_crl=keys.authority.revocation_file,
        audit_log=keys.audit_log,
        **{"authorization": "enforce", "http_tls": True, **settings},
    )
    server = await build_server(config)
    await server.start()
    node, deadline_s = server.node, server.node.clock.monotonic_s() + 50
    branch = NewBranch(f"{PRIVATE}-branch", "post", PRIVATE, locator=PRIVATE.encode())
    await node.register_branches(BranchRegistration(REQUEST, (branch,)), deadline_s=deadline_s)
    wait = asyncio.create_task(node.wait(WaitQuery(REQUEST, Scope(), 50), deadline_s=deadline_s))
    try:
        while not node.statistics().waits_in_progress:
            await asyncio.sleep(0)
        yield server
    finally:
        wait.cancel()
        await asyncio.gather(wait, return_exceptions=True)
        await server.close(drain_timeout_s=5)


def session(server: Server, tls: ssl.SSLContext | None) -> aiohttp.ClientSession:
    url = f"{'https' if tls else 'http'}://{server.http_address}"
    return aiohttp.ClientSession(url, connector=aiohttp.TCPConnector(ssl=tls or True))


async def ask(http: aiohttp.ClientSession, route: str, method: str = "GET") -> tuple[str, str]:
    """Returns `served`, `refused` or `no connection`, and the body."""
    path = route.format(request_id=REQUEST)
    try:
        async with http.request(
            method, path, params={"id": REQUEST}, allow_redirects=False
        ) as response:
            outcome = {200: "served", 308: "served", 403: "refused"}[response.status]
            return outcome, await response.text()
    except aiohttp.ClientConnectionError:
        return "no connection", ""


def test_every_route_has_a_rule() -> None:
    assert set(routes()) == {(method, route) for route in ALLOWED for method in ("GET", "HEAD")}


@pytest.mark.parametrize("caller", CALLERS)
async def test_every_route_with_tls(keys: Keys, caller: str) -> None:
    otherwise = "no connection" if caller in NO_HANDSHAKE else "refused"
    async with serving(keys) as server, session(server, keys.tls(caller)) as http:
        for method, route in routes():
            outcome, body = await ask(http, route, method)
            assert outcome == ("served" if caller in ALLOWED[route] else otherwise), route
            shows = outcome == "served" and method == "GET" and route in SHOW_REQUESTS
            assert (PRIVATE in body) == shows, route


@pytest.mark.parametrize("authorization", [None, "off", "audit", "enforce"])
async def test_every_route_without_tls(keys: Keys, authorization: str | None) -> None:
    async with (
        serving(keys, http_tls=False, authorization=authorization) as server,
        session(server, None) as http,
    ):
        for route in ALLOWED:
            outcome, body = await ask(http, route)
            is_refused = route in SHOW_REQUESTS and authorization == "enforce"
            assert outcome == ("refused" if is_refused else "served"), route
            assert (PRIVATE in body) == (route in SHOW_REQUESTS and not is_refused), route
            assert not is_refused or "https://" in body


async def test_a_route_without_a_rule_is_refused(
    keys: Keys, monkeypatch: pytest.MonkeyPatch
) -> None:
    application = HttpServer.application

    def with_another_route(self: HttpServer):
        found = application(self)
        found.router.add_get("/forgotten", self.statusz)
        return found

    monkeypatch.setattr(HttpServer, "application", with_another_route)
    async with serving(keys) as server, session(server, keys.tls("operator")) as http:
        assert (await ask(http, "/forgotten"))[0] == "refused"


async def test_refusals_are_audited_and_counted(keys: Keys) -> None:
    async with serving(keys) as server:
        async with session(server, keys.tls("monitor")) as http:
            await ask(http, "/requests/{request_id}")
        async with session(server, keys.tls("viewer")) as http:
            _, metrics = await ask(http, "/metrics")
    assert 'rendezvous_access_denied_total{cause="role",decision="refused"} 1.0' in metrics
    (line,) = map(json.loads, keys.audit_log.read_text().splitlines())
    assert (line["identity"], line["peer"]) == ("monitor", "127.0.0.1")
    assert (line["rpc"], line["decision"]) == ("GET /requests/{request_id}", "refused")


@asynccontextmanager
async def connection(server: Server, tls: ssl.SSLContext) -> AsyncIterator:
    """Yields a function that asks on one and the same connection, and the node's serial number."""
    host, port = server.http_address.split(":")
    reader, writer = await asyncio.open_connection(host, int(port), ssl=tls)

    async def head() -> str:
        writer.write(b"HEAD /console/overview HTTP/1.1\r\nHost: n1\r\n\r\n")
        return (await reader.readuntil(b"\r\n\r\n")).decode()

    try:
        yield head, int(writer.get_extra_info("peercert")["serialNumber"], 16)
    finally:
        writer.transport.abort()


@pytest.mark.parametrize("cause", ["revoked", "expired"])
async def test_an_open_connection_is_refused_when_its_certificate_ends(
    keys: Keys, monkeypatch: pytest.MonkeyPatch, cause: str
) -> None:
    async with serving(keys) as server, connection(server, keys.tls("viewer")) as (head, _):
        assert "200 OK" in await head()
        if cause == "revoked":
            keys.revoke("viewer")
            await server.access.review()
        else:
            later_s = time.time() + 2 * DAY.total_seconds()
            monkeypatch.setattr(time, "time", lambda: later_s)
        answer = await head()
    assert "403 Forbidden" in answer
    assert "Connection: close" in answer
    assert f"is {cause}" in keys.audit_log.read_text()


async def test_a_renewed_certificate_is_served_without_a_restart(keys: Keys) -> None:
    async with serving(keys) as server, connection(server, keys.tls("viewer")) as (head, _):
        assert "Connection: close" not in await head()
        spec = CertificateSpec("member", "n1")
        (renewed,) = keys.authority.issue([spec], valid_for=DAY, replace=True)
        async with connection(server, keys.tls("viewer")) as (_, serial):
            assert serial == int(renewed.serial, 16)
        assert "Connection: close" in await head()


@pytest.mark.parametrize("new_loop", [asyncio.new_event_loop, uvloop.new_event_loop])
def test_silent_and_mistaken_callers_keep_no_probe_out(keys: Keys, new_loop) -> None:
    async def scenario() -> None:
        silent = []
        async with serving(keys) as server:
            host, port = server.http_address.split(":")
            server.http.port._tls._handshakes_max = HANDSHAKES_MAX  # without the spare ones
            for number in range(3 * HANDSHAKES_MAX):
                silent.append(socket.create_connection((host, int(port)), timeout=30))
                silent[-1].send(b"\x16\x03" * (number % 2))  # half of them begin a handshake
                await asyncio.sleep(0)
            for caller, outcome in (("anonymous", "served"), ("foreign", "no connection")):
                async with session(server, keys.tls(caller)) as http:
                    assert (await ask(http, "/livez"))[0] == outcome
            assert len(server.http.port._tls._handshakes) <= HANDSHAKES_MAX + 1
            is_ready, text = await fetch_readiness(server.http_address)
            assert (is_ready, "http_tls: use https://" in text) == (False, True)
        for one in silent:
            with one:
                assert await asyncio.to_thread(has_ended, one)

    def has_ended(one: socket.socket) -> bool:
        try:
            while one.recv(1_000):
                pass
        except ConnectionResetError:
            pass
        return True

    with asyncio.Runner(loop_factory=new_loop) as runner:
        runner.run(scenario())


async def test_the_debug_bundle_notices_tls(keys: Keys) -> None:
    viewer = keys.files["viewer"]
    files = ClientTlsFiles(*map(str, (keys.authority.file, viewer.certificate, viewer.key)))
    async with serving(keys) as server:
        answer = MemberAnswer("", "n1", "eu", None)
        trusted, plain = (bundle.Member(answer, server.http_address, "n1") for _ in range(2))
        await bundle._collect_pages(trusted, files)
        await bundle._collect_pages(plain, ClientTlsFiles())
    assert set(trusted.files) == set(bundle.FILES) - {bundle.STATUS}
    assert "http_tls" in plain.missing[bundle.METRICS]


def test_http_tls_needs_certificates() -> None:
    with pytest.raises(ValueError, match="http_tls: needs grpc_tls_cert"):
        loopback_config(http_tls=True)
