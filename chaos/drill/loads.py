"""The requests of the drill's callers. Each function makes one request in one region."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

import grpc

from chaos.drill.site import REGIONS, SERVICE, TIMEOUT_S, Site
from rendezvous_raft.protocol.ids import IdFactory
from rendezvous_raft.types import Consistency

JOB_S = 1.0
LINEARIZABLE = Consistency.LINEARIZABLE
_IDS = IdFactory()


async def post(
    site: Site, region: str, *, service: str = SERVICE, regions: Sequence[str] = REGIONS
) -> None:
    """Registers a write, stores it, and waits until a monitor has seen it in the region."""
    client, branch_id = site.clients[region], _IDS.branch_id(service)
    with client.request():
        site.spawn(site.replicate(branch_id))
        registration = client.register_branch(service, regions=regions, branch_id=branch_id)
        if await site.call("register", region, registration):
            await site.call("wait", region, client.wait_request(service=service, timeout=TIMEOUT_S))


async def job(site: Site, region: str) -> None:
    """Waits for a job that closes its own branch, and checks it. Jobs in us name their region."""
    client, branch_id = site.clients[region], _IDS.branch_id("index")
    regions = [region] if region == "us" else []
    with client.request():
        call = client.register_branch(
            "index", regions=regions, monitored=False, branch_id=branch_id
        )
        if await site.call("register", region, call):
            site.spawn(_finish(site, region, branch_id))
            await site.call("wait", region, client.wait_request(service="index", timeout=TIMEOUT_S))
            await site.call("check", region, client.check_request(consistency=LINEARIZABLE))


async def zone(site: Site, region: str) -> None:
    """Waits for all services inside a zone with an open branch, and polls outside the zone."""
    client, branch_id = site.clients[region], _IDS.branch_id("mail")

    async def poll() -> None:
        await client.wait_request(zone="web", timeout=0)

    with client.request(zone="mail"):
        call = client.register_branch("mail", monitored=False, branch_id=branch_id)
        if await site.call("register", region, call):
            await site.call("wait", region, client.wait_request(timeout=TIMEOUT_S))
            await site.call("poll", region, poll())
            await _finish(site, region, branch_id)


async def original(site: Site, region: str) -> None:
    """Registers a request at n1 as a client of the original Rendezvous does."""
    async with grpc.aio.insecure_channel(
        site.cluster.nodes[0].compat_main_address or ""
    ) as channel:
        register: grpc.aio.UnaryUnaryMultiCallable[bytes, bytes] = channel.unary_unary(
            "/rendezvous.ClientService/RegisterRequest"
        )
        await site.call("original", region, register(b""))


async def order(site: Site, region: str, *, kind: str = "order") -> None:
    """Places an order in the shop, and follows the redirect. A stale read gives status 404."""

    async def visit() -> None:
        path = f"/{kind}s/{_IDS.branch_id('order')}"
        async with site.application.browser() as browser, browser.post(path) as answer:
            await answer.read()

    await site.call(kind, region, visit())


async def orders_and_receipt(site: Site, region: str) -> None:
    """Places two orders, and asks for one receipt."""
    await asyncio.gather(*(order(site, region, kind=one) for one in ("order", "order", "receipt")))


async def log_line(site: Site, region: str) -> None:
    """Appends a line to the replicated HTTP service, through the first or the second member."""

    async def insert() -> None:
        url = f"{site.service.replicas[REGIONS.index(region)].url}/insert"
        async with site.http.post(url, data=b"a line", raise_for_status=True) as answer:
            await answer.read()

    await site.call("HTTP request", region, insert())


async def _finish(site: Site, region: str, branch_id: str) -> None:
    await asyncio.sleep(JOB_S)
    await site.call("close", region, site.clients[region].close_branch(branch_id, all_regions=True))
