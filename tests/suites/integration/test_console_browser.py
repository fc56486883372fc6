"""The console in headless Chromium, against real nodes.

`page.text(selector, *parts)` is the usual assertion. It waits until the visible text of the
matching elements contains all parts, and returns that text. After `PATIENCE_S` it fails the test.

With CONSOLE_SCREENSHOTS=DIRECTORY, the tests also save what the browser shows.
"""

from __future__ import annotations

import asyncio
import os
import shlex
import signal
import ssl
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, aclosing, asynccontextmanager
from dataclasses import replace
from datetime import timedelta
from functools import partial
from pathlib import Path

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer
from chromium import PATIENCE_S, Page, chromium
from click.testing import CliRunner
from support.cluster import activate_commands, start_server
from support.patient_nodes import patient_node
from support.waiting import until

from rendezvous_raft.base.settings.node import NodeConfig
from rendezvous_raft.client import AsyncClient
from rendezvous_raft.client.arguments import BranchSpec
from rendezvous_raft.client.shard_admin import ShardAdmin
from rendezvous_raft.devcluster.cluster import ClusterSettings, DevCluster
from rendezvous_raft.devcluster.node_process import fetch_status
from rendezvous_raft.operations.cli.app import app
from rendezvous_raft.tls.authority import Authority, CertificateSpec
from rendezvous_raft.tls.client_files import ClientTlsFiles
from rendezvous_raft.tls.identity import ClientRole

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

SCREENSHOTS = os.environ.get("CONSOLE_SCREENSHOTS")
REGIONS = ("eu", "us", "ap")
MARKUP = "<img src=x onerror=alert(1)>"
OF_S2 = "01J8ABCDEFGHJKMNPQRSTVWXYZ@shard.s2"
"""The id of a request on the shard s2. An id without such a suffix belongs to the shard home."""
ODD_ID = "a/../b:c@d"
"""A request id with characters that have a meaning in a URL."""


@pytest.fixture
async def page(tmp_path: Path) -> AsyncIterator[Page]:
    async with chromium(tmp_path / "browser") as opened:
        await opened.emulate(width=1200)
        yield opened


@pytest.fixture
async def stack() -> AsyncIterator[AsyncExitStack]:
    async with AsyncExitStack() as opened:
        yield opened


async def save(page: Page, name: str) -> None:
    if SCREENSHOTS:
        Path(SCREENSHOTS).mkdir(parents=True, exist_ok=True)
        await page.evaluate("document.activeElement.blur()")
        await page.screenshot(Path(SCREENSHOTS, f"{name}.png"))


def in_background(stack: AsyncExitStack, call) -> asyncio.Task:
    task = asyncio.create_task(call)

    async def end() -> None:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)

    stack.push_async_callback(end)
    return task


async def monitor(client: AsyncClient, service: str, region: str, shard: str) -> None:
    """A stand-in for a monitor, which subscribes and closes nothing."""
    async with aclosing(client.subscribe(service, region, group="monitors", shard=shard)) as events:
        async for _ in events:
            pass


@asynccontextmanager
async def proxy(target: str, tls: ssl.SSLContext | bool = True) -> AsyncIterator[str]:
    """Serves a node below a path prefix, and yields that address."""
    async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(force_close=True)) as session:

        async def forward(request: web.Request) -> web.Response:
            url = target + request.raw_path.removeprefix("/nodes/one")
            async with session.get(url, ssl=tls, allow_redirects=False) as answer:
                body = await answer.read()
                return web.Response(status=answer.status, headers=answer.headers, body=body)

        application = web.Application()
        application.router.add_get("/nodes/one/{rest:.*}", forward)
        async with TestServer(application, host="127.0.0.1") as server:
            yield str(server.make_url("/nodes/one"))


def assert_clean(page: Page, origin: str, *, but: str | None = None) -> None:
    """Asserts that the page has had no error, and has asked only `origin`, since the last call.

    Errors that contain `but` are allowed.
    """
    assert [error for error in page.errors if not (but and but in error)] == []
    assert page.requested
    assert [url for url in page.requested if not url.startswith(origin)] == []
    page.errors.clear()
    page.requested.clear()


async def stage_incident(stack: AsyncExitStack, client: AsyncClient) -> asyncio.Task:
    """A post reaches two regions. The third has no monitor, and a reader waits there."""
    for service in ("post-storage", "timeline", "search-index"):
        for region in REGIONS:
            for _ in range(0 if (service, region) == ("post-storage", "ap") else 2):
                for shard in ("home", "s2"):
                    in_background(stack, monitor(client, service, region, shard))
    request = {"request_id": "publish-4711"}
    for service, branch_id in (("post-storage", "post-81"), ("timeline", "feed-82")):
        await client.register_branch(service, regions=REGIONS, branch_id=branch_id, **request)
        for region in REGIONS[: 2 if service == "post-storage" else 3]:
            await asyncio.sleep(0.5 if SCREENSHOTS else 0)
            await client.close_branch(branch_id, region)
    wait = client.wait_request(service="post-storage", region="ap", timeout=240, **request)
    return in_background(stack, wait)


async def two_shards(stack: AsyncExitStack, tmp_path: Path) -> tuple[DevCluster, DevCluster]:
    settings = ClusterSettings(node_count=3, regions=REGIONS, data_dir=tmp_path / "cluster")
    cluster = DevCluster(settings, report=lambda _event: None, command=patient_node)
    await stack.enter_async_context(cluster)
    small = replace(settings, node_count=1, regions=("eu",), shard="s2")
    shard = await stack.enter_async_context(DevCluster(small, report=lambda _event: None))
    await ShardAdmin(AsyncClient, cluster.endpoints).add("s2", shard.endpoints)
    return cluster, shard


async def test_an_operator_sees_an_incident(
    page: Page, stack: AsyncExitStack, tmp_path: Path
) -> None:
    # One incident worsens step by step. Each step builds on the failures before it.
    cluster, shard = await two_shards(stack, tmp_path)
    name = (await fetch_status(cluster.nodes[0].http_address))["leader"]
    # The leader sorts last. The victim is the follower that the test freezes and kills.
    follower, victim, leader = sorted(cluster.nodes, key=lambda node: node.name == name)
    client = await stack.enter_async_context(AsyncClient(leader.grpc_address))
    (other,) = shard.nodes
    await client.register_branch("posts", regions=["eu"], monitored=False, request_id=OF_S2)
    waiting = await stage_incident(stack, client)

    # A follower shows the other follower, and the monitors and the wait at the leader.
    origin = f"http://{follower.http_address}/console/"
    await page.visit(f"{origin}#request=publish-4711")
    await page.text("#members .ok", leader.name, follower.name, victim.name, "leader", "lag ")
    await page.text("#services", "2 monitors", "no monitor seen")
    reason = "post-81 of post-storage is open in ap for"
    advice = ("NO MONITOR will close it", "branch close post-81 --region ap")
    await page.text("#waits", "publish-4711", f"at {leader.name}", reason, *advice)
    await page.text("#request", "1 of 2 branches open", "eu closed after", "ap open for")
    await page.text("#request", f"wait at {leader.name}", *advice)

    # The follower also shows another shard with its requests, and then the death of that shard.
    await page.text("#members .ok", other.name)
    await page.evaluate(f"location.hash = new URLSearchParams({{request: {OF_S2!r}}})")
    await page.text("#request", "shard s2", "1 of 1 branch open", "unmonitored")
    assert_clean(page, origin)
    shard.process(other.name).kill()
    await page.text("#summary .bad", "shard s2 is down", "lags in ap")
    await page.text("#members .bad", other.name, "DOWN")
    await page.text("#request", "no node of the shard s2 is ready")
    await page.text("#services .unknown", "2 monitors")
    assert await page.text("#services .ok") == ""
    await page.evaluate("location.hash = 'request=publish-4711'")
    await page.text("#request", f"wait at {leader.name}")
    await save(page, "incident")
    assert_clean(page, origin, but="status of 503")

    # A frozen member counts as down, although it keeps its connections open.
    os.kill(cluster.process(victim.name).pid, signal.SIGSTOP)
    try:
        await page.text("#members .bad", victim.name, "DOWN")
    finally:
        cluster.process(victim.name).kill()
    await page.text("#members .bad", victim.name, "DOWN")
    await page.text("#summary .bad", f"{victim.name} in {victim.region} is down", "lags in ap")
    await page.text("#services .bad", "no monitor seen")
    await page.text("#waits", f"no answer from {victim.name}")
    await page.emulate(width=360, scheme="dark")
    assert await page.evaluate("document.documentElement.scrollWidth") == 360
    await save(page, "narrow-dark")

    # The missing close releases the reader.
    await client.close_branch("post-81", "ap", request_id="publish-4711")
    await waiting
    await page.text("#waits", "No wait is blocked")
    await page.text("#request", "0 of 2 branches open")
    assert_clean(page, origin)

    await lose_the_rest(page, client, cluster, leader.name, follower.name)
    assert_clean(page, origin, but="net::ERR_")


async def lose_the_rest(
    page: Page, client: AsyncClient, cluster: DevCluster, leader: str, follower: str
) -> None:
    """Kills the leader, and then the follower that serves the page."""
    await client.register_branch("timeline", regions=["eu"], request_id="publish-4711")
    await page.text("#request", "1 of 3 branches open", "monitor")

    # Without a majority, nothing is green, and the advice does not blame the monitors.
    cluster.process(leader).kill()
    await page.emulate(width=1200)
    await page.text("#summary .bad", "shard home is down")
    await page.text("#members .bad", "not ready", "no leader")
    assert await page.text(".ok") == ""
    cause = "the shard home has lost its quorum"
    advice = await page.text("#request", f"Nobody can close it: {cause}", "may be out of date")
    assert not any(wrong in advice for wrong in ("NO MONITOR", "branch close"))
    await page.text("#waits", f"Readers may be blocked that are not shown: {cause}")
    await save(page, "no-majority")

    cluster.process(follower).kill()
    await page.text(".stale #summary .bad", f"{follower} does not answer", "what you see is from")
    await save(page, "no-answer")
    await page.evaluate("document.querySelector('#pause').click()")
    await page.text(".stale #summary .bad", "Paused", f"{follower} does not answer")


async def listed(page: Page, *ids: str) -> None:
    """Waits until the list has exactly these requests, in this order."""
    selector = "#requests td:first-child"
    async with asyncio.timeout(PATIENCE_S):
        while await page.text(selector, " ".join(ids)) != " ".join(ids):
            await asyncio.sleep(0.05)


async def follow(page: Page, selector: str, text: str) -> None:
    """Clicks the link that has this text."""
    await page.text(selector, text)
    found = f"[...document.querySelectorAll({selector!r})]"
    await page.evaluate(f"{found}.find(link => link.innerText === {text!r}).click()")


async def press_link(page: Page, selector: str, text: str) -> None:
    """Follows the link that has this text with the keyboard."""
    await page.text(selector, text)
    found = f"[...document.querySelectorAll({selector!r})]"
    await page.evaluate(f"{found}.find(link => link.innerText === {text!r}).focus()")
    await page.press("Enter")


async def focused(page: Page) -> str:
    return await page.evaluate("document.activeElement.innerText")


async def choose(page: Page, *, service: str, state: str) -> None:
    """Fills in the filter of the list, and submits it."""
    await page.evaluate(f"document.querySelector('#state').value = {state!r}")
    await page.evaluate("{const s = document.querySelector('#service'); s.value = ''; s.focus()}")
    await page.call("Input.insertText", text=service)
    await page.press("Enter")


async def test_the_list_has_the_newest_requests_of_two_shards_and_filters_them(
    page: Page, stack: AsyncExitStack
) -> None:
    config = NodeConfig(grpc_address="127.0.0.1:0", http_address="127.0.0.1:0", drain_timeout_s=0)
    home, shard = [
        await start_server(stack, config.model_copy(update={"name": name})) for name in ("n1", "n2")
    ]
    await ShardAdmin(AsyncClient, home.grpc_address).add("s2", shard.grpc_address)
    client = await stack.enter_async_context(AsyncClient(home.grpc_address))
    origin = f"http://{home.http_address}/console/"
    await page.visit(origin)
    await page.text("#requests", "The cluster has no request")

    # The list shows 20 requests per page, the newest first, so 0 to 2 are on the second page.
    # Odd numbers are on the shard s2. Only 1, 2 and 21 stay open.
    ids = [f"{OF_S2[:24]}{n:02}@shard.s2" if n % 2 else f"publish-{n}" for n in range(23)]
    for number, request_id in enumerate(ids):
        service = {0: MARKUP, 1: "mails", 2: "mails", 3: "mails"}.get(number, "post-storage")
        made = await client.register_branch(service, regions=["eu"], request_id=request_id)
        if number not in {1, 2, 21}:
            await client.close_branch(made.branch_id, "eu")
        await asyncio.sleep(0.002)  # only the milliseconds order the requests of two shards
    await listed(page, *ids[:2:-1])  # 22 down to 3
    await save(page, "list")
    await follow(page, "#requests a", "Older")
    await listed(page, *ids[2::-1])  # 2 down to 0
    await page.text("#requests", MARKUP, "open 1 of 1 branch", "shard s2", "settled")
    assert await page.evaluate("document.querySelectorAll('main img').length") == 0

    # The filters select by service and state, and suggest a name for a misspelt service.
    await choose(page, service="", state="open")
    await listed(page, ids[21], ids[2], ids[1])
    await choose(page, service=MARKUP, state="settled")
    await listed(page, ids[0])
    await choose(page, service=MARKUP, state="open")
    await page.text("#requests", "No request matches")
    await choose(page, service="mail", state="open")
    await page.text("#requests", "No request or monitor uses the service mail. Did you mean mails?")
    await press_link(page, "#requests a", "mails")
    await listed(page, ids[2], ids[1])
    assert await focused(page) == "Recent requests"

    # The address keeps the filter and the request.
    await follow(page, "#requests a", ids[1])
    await page.text("#request", ids[1], "shard s2", "1 of 1 branch open")
    shared = await page.evaluate("location.href")
    await page.leave()
    await page.emulate(width=360)
    await page.visit(shared)
    await listed(page, ids[2], ids[1])
    await page.text("#request", ids[1])
    assert await page.evaluate("document.querySelector('#service').value") == "mails"
    assert await page.evaluate("document.documentElement.scrollWidth") == 360
    await save(page, "list-narrow")
    assert_clean(page, origin)

    # Without the shard s2, the list loses request 1, and warns of the gap.
    await shard.close()
    await listed(page, ids[2])
    await page.text("#requests", "Requests of the shard s2 may be missing")


async def test_the_keyboard_pages_through_requests_and_branches(
    page: Page, stack: AsyncExitStack
) -> None:
    config = NodeConfig(grpc_address="127.0.0.1:0", http_address="127.0.0.1:0", drain_timeout_s=0)
    server = await start_server(stack, config)
    client = await stack.enter_async_context(AsyncClient(server.grpc_address))
    ids = [f"publish-{n:02}" for n in range(45)]
    for request_id in ids:
        await client.register_request(request_id)
    regions = [f"r{n}" for n in range(10)]  # A page has 100 such branches.
    for first in range(0, 250, 50):
        specs = [BranchSpec("posts", regions, f"b{n:03}") for n in range(first, first + 50)]
        await client.register_branches(specs, request_id=ids[0])
    await page.visit(f"http://{server.http_address}/console/#request={ids[0]}")
    await press_link(page, "#requests a", "Older")
    await listed(page, *ids[24:4:-1])
    assert await focused(page) == "Older"
    await page.press("Enter")
    await listed(page, *ids[4::-1])
    assert await focused(page) == "Newest"

    await press_link(page, "#request a", "Next branches")
    await page.text("#request", "b100", "First branches")
    assert await focused(page) == "Next branches"


async def one_node(stack: AsyncExitStack) -> tuple[str, str, AsyncClient]:
    """Returns the address of a node's console, that of its gRPC port, and a client."""
    config = NodeConfig(grpc_address="127.0.0.1:0", http_address="127.0.0.1:0", drain_timeout_s=0)
    server = await start_server(stack, config)
    await activate_commands(server.node)
    client = await stack.enter_async_context(AsyncClient(server.grpc_address))
    return f"http://{server.http_address}/console/", server.grpc_address, client


async def run_command(endpoint: str, text: str) -> str:
    """Runs a command line that must succeed, and returns its output."""
    words, variables = shlex.split(text)[1:], {"RENDEZVOUS_ENDPOINTS": endpoint}
    result = await asyncio.to_thread(CliRunner().invoke, app, words, env=variables)
    assert result.exit_code == 0, result.output
    return result.output


async def test_only_the_close_of_a_monitor_looks_replicated(
    page: Page, stack: AsyncExitStack
) -> None:
    origin, endpoint, client = await one_node(stack)
    for branch_id in "failed", "-stuck":
        await client.register_branch("posts", regions=REGIONS, branch_id=branch_id, request_id="r")
    await client.close_branch("failed", all_regions=True)  # as a shim does if its write raises
    await client.close_branch("-stuck", "eu")
    await client.close_branch("-stuck", "us")
    late = [f"late-{n}" for n in range(5)]
    names = {"request_id": "r", "service": "posts", "region": "eu", "await_registration": 200}
    in_background(stack, client.wait_request(required_branches=late, timeout=240, **names))
    await page.visit(f"{origin}#request=r")
    reasons = await page.text("#waits", "late-2 is required", "and 2 more required")
    assert "has not used" not in reasons + await page.text("#request", *late)

    # The advised command works for an id that looks like an option, and wraps between its words.
    await page.emulate(width=360)
    await save(page, "advice-narrow")
    words = "[...document.querySelectorAll('#request .command span')]"
    assert "--region ap" in await page.evaluate(f"{words}.map(word => word.innerText)")
    assert await page.evaluate(f"new Set({words}.map(word => word.offsetHeight)).size") == 1
    await run_command(endpoint, await page.text("#request .command", "branch close"))
    await page.emulate(width=1200)
    await page.text("#request", "ap closed by hand after", "eu closed after", "eu withdrawn after")
    await save(page, "endings")
    colours = await page.evaluate(
        "[...document.querySelectorAll('.track i')].map(i => getComputedStyle(i).backgroundColor)"
    )
    *withdrawn, by_hand, in_eu, in_us = colours
    assert in_eu == in_us not in {*withdrawn, by_hand}
    shown = await run_command(endpoint, "rendezvous request show r")
    assert "ap=withdrawn, eu=withdrawn, us=withdrawn" in shown
    assert "ap=by_hand\n" in shown
    assert_clean(page, origin)


async def test_the_list_says_when_it_is_held_and_the_chosen_request_comes_into_view(
    page: Page, stack: AsyncExitStack
) -> None:
    origin, _, client = await one_node(stack)
    ids, regions = [f"r{n:02}" for n in range(20)], [f"region-{n}" for n in range(6)]
    for one in ids:
        service = "mails " if one == "r18" else "posts"
        await client.register_branch(service, regions=regions, branch_id=f"b{one}", request_id=one)
    await page.visit(f"{origin}#request=r00")
    is_in_view = (
        "(box => box.top > document.querySelector('#summary').offsetHeight"
        " && box.bottom < innerHeight)"
        "(document.querySelector('#request > p').getBoundingClientRect())"
    )
    await page.text("#request", "br00")
    await until(lambda: page.evaluate(is_in_view), "the request in view")

    # The banner never covers the focus.
    await page.evaluate("document.querySelector('#request-id').focus()")
    for _ in range(26):
        await page.press("Tab", shift=True)
        assert await page.evaluate(
            "document.activeElement.getBoundingClientRect().top"
            " >= document.querySelector('#summary').getBoundingClientRect().bottom"
        )
    await page.evaluate("document.activeElement.blur()")

    # Under the pointer, the rows keep their places, but not their states.
    second = "document.querySelectorAll('#requests a')[1]"
    await page.point_at(second)
    await client.close_branch("br19", all_regions=True)
    await client.register_request("new")
    await page.text("#held", "The list is held")
    await page.text("#requests", "r19 posts settled", "r00 posts ? not updated")
    await listed(page, *reversed(ids))
    await save(page, "held")
    await page.point_at("document.querySelector('h1')")
    await listed(page, "new", *ids[:0:-1])
    assert await page.text("#held") == ""

    # A click applies both the typed service and the request.
    await page.evaluate("document.querySelector('#service').focus()")
    await page.call("Input.insertText", text="mails")
    await page.point_at(second, clicks=True)
    await page.text("#request", "br19")
    await page.text("#requests", "uses the service mails. Did you mean mails␣?")
    await choose(page, service="posts", state="")
    await listed(page, "r19", *ids[17::-1])

    # While the page is paused, a click loads its request, but not the list.
    await page.point_at("document.querySelector('#pause')", clicks=True)
    await page.text(".stale #summary", "Paused")
    await client.register_branch("posts", regions=["region-0"], request_id="newer")
    await page.point_at(second, clicks=True)
    await page.text("#request", "br17")
    await until(lambda: page.evaluate(is_in_view), "the request in view")
    assert "newer" not in await page.text("#requests")

    # On a phone, each tile has the name of its region above it.
    await page.evaluate("document.querySelector('#pause').click()")
    await page.emulate(width=360)
    await page.text("body:not(.stale) #services", "region-5")
    await save(page, "six-regions-narrow")
    cells = await page.evaluate(
        "[...document.querySelectorAll('#services tbody tr:last-child td')].map(c => c.innerText)"
    )
    assert [cell.split()[0] for cell in cells] == regions
    assert await page.text("#services thead") == ""
    assert await page.evaluate("document.documentElement.scrollWidth") == 360
    assert_clean(page, origin)


async def test_names_stay_text_and_links_work_by_keyboard_behind_a_prefix(
    page: Page, stack: AsyncExitStack
) -> None:
    server = await start_server(
        stack, NodeConfig(grpc_address="127.0.0.1:0", http_address="127.0.0.1:0")
    )
    prefix = await stack.enter_async_context(proxy(f"http://{server.http_address}"))
    client = await stack.enter_async_context(AsyncClient(server.grpc_address))
    names = {"request_id": ODD_ID, "tag": "</script><b>tag"}
    await client.register_branch(MARKUP, regions=["<i>eu", "__proto__"], zone="<u>", **names)
    wait = client.wait_request(service=MARKUP, region="<i>eu", timeout=240, **names)
    in_background(stack, wait)
    early = client.wait_request(request_id="early", required_branches=["late-1"], timeout=240)
    in_background(stack, early)

    await page.visit(f"{prefix}/console")
    await page.text("#services", MARKUP, "<i>eu", "__proto__")
    await page.text("#waits", f"{MARKUP} in <i>eu", "late-1 is required, but not registered")
    # Tabs through the page until the link of the request has the focus.
    for _ in range(20):
        await page.press("Tab")
        if await page.evaluate("document.activeElement.innerText") == ODD_ID:
            break
    # The focus survives a poll that changes the row.
    await page.evaluate("window.focused = document.activeElement")
    await client.register_branch(MARKUP, regions=["<i>eu"], branch_id="second", **names)
    await page.text("#waits", "second of", "branch close second --region '<i>eu'")
    assert await page.evaluate("focused === document.activeElement")
    await page.press("Enter")
    await page.text("#request", ODD_ID, MARKUP, "tag </script><b>tag", "zone <u>")
    assert await page.evaluate("document.querySelectorAll('main :is(img, u, script)').length") == 0
    await save(page, "names")

    shared = await page.evaluate("location.href")
    await page.leave()
    await page.visit(shared)
    await page.text("#request", ODD_ID, "2 of 2 branches open")
    assert_clean(page, f"{prefix}/console")

    await page.evaluate("document.querySelector('#request-id').focus()")
    await page.call("Input.insertText", text="unheard-of")
    await page.press("Enter")
    await page.text("#request .unknown", "unheard-of")
    assert_clean(page, f"{prefix}/console", but="status of 404")


@pytest.mark.parametrize("http_tls", [False, True])
async def test_the_console_says_how_to_get_access(
    page: Page, stack: AsyncExitStack, tmp_path: Path, http_tls: bool
) -> None:
    authority = Authority.open(tmp_path / "certs", cluster_id="rendezvous")
    specs = [
        CertificateSpec("member", "n1"),
        CertificateSpec("client", "v", role=ClientRole.VIEWER),
    ]
    own, viewer = authority.issue(specs, valid_for=timedelta(days=365))
    config = NodeConfig(
        grpc_address="127.0.0.1:0",
        http_address="127.0.0.1:0",
        grpc_tls_cert=own.certificate,
        grpc_tls_key=own.key,
        grpc_tls_client_ca=authority.file,
        authorization="enforce",
        grpc_tls_crl=authority.revocation_file,
        http_tls=http_tls,
    )
    server = await start_server(stack, config)
    target = f"{'https' if http_tls else 'http'}://{server.http_address}"
    tls = ssl.create_default_context(cafile=authority.file)
    prefix = await stack.enter_async_context(proxy(target, tls))

    await page.visit(f"{prefix}/console/")
    await page.text("#access", "--role viewer", "The node says: GET /console/")
    if http_tls:
        await page.text("#summary", "shows you nothing")
    else:
        await page.text("#members", "node-1")
        await page.text("#waits", "Not shown")
        await page.text("#requests", "Not shown")
    await save(page, f"anonymous-{'tls' if http_tls else 'plain'}")
    assert sum(url.endswith("/overview") for url in page.requested) == 1
    assert_clean(page, prefix, but="status of 403")

    if http_tls:
        tls.load_cert_chain(viewer.certificate, viewer.key)
        await page.leave()
        await page.visit(f"{prefix}/console/")
        await page.text("#summary .ok", "sees no problem")
        assert await page.text("#access") == ""
        assert_clean(page, prefix)


async def test_the_console_shows_the_certificates_of_another_shard_and_guards_its_requests(
    page: Page, stack: AsyncExitStack, tmp_path: Path
) -> None:
    authority = Authority.open(tmp_path / "certs", cluster_id="rendezvous")

    def issue(spec: CertificateSpec, days: int) -> ClientTlsFiles:
        (issued,) = authority.issue([spec], valid_for=timedelta(days=days))
        return ClientTlsFiles(*map(str, (authority.file, issued.certificate, issued.key)))

    async def start(name: str, days: int, authorization: str):
        files = issue(CertificateSpec("member", name), days)
        config = NodeConfig(
            name=name,
            grpc_address="127.0.0.1:0",
            http_address="127.0.0.1:0",
            grpc_tls_cert=files.tls_cert,
            grpc_tls_key=files.tls_key,
            grpc_tls_client_ca=authority.file,
            grpc_tls_crl=authority.revocation_file,
            authorization=authorization,
        )
        return await start_server(stack, config)

    home, shard = await start("n1", 365, "audit"), await start("n2", 3, "enforce")
    operator = issue(CertificateSpec("client", "o", role=ClientRole.OPERATOR), 365)
    connect = partial(AsyncClient, credentials=operator)
    await ShardAdmin(connect, home.grpc_address).add("s2", shard.grpc_address)
    client = await stack.enter_async_context(connect(shard.grpc_address))
    await client.register_branch("posts", regions=["eu"], request_id=OF_S2)
    spec = CertificateSpec("client", "m", (), ClientRole.MONITOR, ("posts",), ("eu",))
    watcher = AsyncClient(shard.grpc_address, credentials=issue(spec, 2))
    in_background(stack, monitor(await stack.enter_async_context(watcher), "posts", "eu", "s2"))

    await page.visit(f"http://{home.http_address}/console/#request={OF_S2}")
    await page.text("#members li.warn", "n2", "grpc_tls_cert expires")
    await page.text("#members p.warn", "monitor m", "authorization is audit on n1; enforce on n2")
    await page.text("#summary .warn", "warnings")
    await page.text("#services", "posts", "1 monitor")
    await save(page, "warnings")
    # n1 shows its page to anybody, so n2 gives it no requests.
    await page.text("#waits", "The waits of n2 are missing")
    await page.text("#request", "enforces roles")
    assert OF_S2 not in await page.text("#requests", "shard s2 may be missing", "enforces roles")
    assert await page.text("#services a") == ""
