"""`/v1/wait` on a real node, with real monitors whose replica is a set of branch ids.

A proxy calls this route with a request's context, and gets 200 once the writes are visible. A test
makes a write visible by adding its id to `node.replica`. The query `SHORT` answers at once, and
`LONG` waits up to 30 s.

`proto/FORMAT.md` explains the text of a context: `r` is the request's id, `v` the revision, `m`
lists markers, and `u` stands for writes that the markers do not cover.
"""

from __future__ import annotations

import asyncio

import aiohttp
import pytest
from routing_world import id_in, metric, waits_at
from support.waiting import until
from yarl import URL

from rendezvous_raft.cluster.server.api import wait_hook
from rendezvous_raft.context import LOST, RendezvousContext, Session
from rendezvous_raft.monitor import close_visible_branches
from rendezvous_raft.protocol.ids import IdFactory

ids = IdFactory()
LONG, SHORT = "service=posts&region=eu&timeout=30", "service=posts&region=eu&timeout=0"


@pytest.fixture(autouse=True)
def _patient(monkeypatch):
    monkeypatch.setattr(wait_hook, "MARGIN_S", 30)


async def hook(node, context, query=SHORT, method="GET"):
    """Returns `visible`, or the cause of a 503."""
    headers = [("rendezvous-context", context)] if isinstance(context, str) else context
    url = URL(f"http://{node.http_address}/v1/wait?{query}", encoded=True)
    async with aiohttp.request(method, url, headers=headers) as response:
        if response.status == 200:
            return (await response.text()).strip().replace("no_context", "proceeds")
        failure = await response.json()
        assert response.status == (400 if failure["code"] == "invalid" else 503)
        return failure["details"].get("evidence", failure["code"])


async def monitor(world, node):
    """Starts a monitor of posts in eu. Returns what its replica has."""
    replica = set()

    async def find(branch_ids):
        return replica.intersection(branch_ids)

    client = world.sdk(node)
    task = asyncio.create_task(close_visible_branches(client, "posts", find))
    world.stack.push_async_callback(asyncio.wait, [task])
    world.stack.callback(task.cancel)
    await until(lambda: node.node.replicator.machine.state.announced)
    return replica


@pytest.fixture
async def node(world):
    node = await world.node()
    node.replica = await monitor(world, node)
    return node


async def assert_waits_for(node, context, *branch_ids, at=None, result="visible"):
    """Asserts that the hook waits, on the node `at`, until the replica gets these ids."""
    assert await hook(node, context) == "timeout"
    call = asyncio.create_task(hook(node, context, LONG))
    await until(lambda: waits_at(at or node))
    node.replica.update(branch_ids)
    assert await call == result


def standalone(*markers):
    """Returns the context of a writer that registers nothing."""
    session = Session.private(ids.request_id())
    for marker in markers:
        session.writes.name_marker(marker, "db", is_registered=False)
    return session.context.encode()


async def register(world, node, request_id):
    branch = await world.sdk(node).register_branch("posts", regions=["eu"], request_id=request_id)
    return branch.branch_id, RendezvousContext(request_id, "", branch.revision).encode()


async def test_it_waits_for_a_registered_write(world, node):
    branch_id, context = await register(world, node, "r")
    assert await hook(node, "1;r=r", "timeout=0") == "timeout"
    assert await hook(node, {"baggage": "a=b,rendezvous=1%3Br%3Dr"}) == "timeout"
    await assert_waits_for(node, context, branch_id)
    assert await metric(node, "wait_hook_calls_total", "timeout") == 3
    assert await metric(node, "wait_hook_calls_total", "visible") == 1


@pytest.mark.parametrize("form", ["sdk", "only markers", "many markers", "released sdk"])
async def test_it_waits_for_a_standalone_writer(node, form):
    markers = [ids.branch_id("posts") for _ in range(20 if form == "many markers" else 1)]
    context = {
        "only markers": f"1;r={ids.request_id()};m=db!{markers[0]}",
        "released sdk": standalone(*markers).partition(";m=")[0],
    }.get(form, standalone(*markers, ids.branch_id("unwatched")))
    # Without a checkpoint, nothing rules out that the other service is the same database.
    result = "unproven" if "m=" in context and "unwatched" in context else "visible"
    await assert_waits_for(node, context, *markers, result=result)


async def test_a_marker_counts_beside_the_closed_branches_of_its_request(world, node):
    branch_id, context = await register(world, node, "r")
    await assert_waits_for(node, context, branch_id)
    marker = ids.branch_id("posts")
    await assert_waits_for(node, f"{context};m=db!{marker}", marker)


@pytest.mark.parametrize("is_registered", [True, False])
async def test_it_waits_for_the_earlier_requests_of_a_browser(world, node, is_registered):
    marker = (await register(world, node, "r"))[0] if is_registered else ids.branch_id("posts")
    await assert_waits_for(node, f"1;r={ids.request_id()};m=;e=db!{marker}", marker)


async def test_it_finds_the_shard_of_a_request(world):
    home, other = await world.shards("s2")
    home.replica = await monitor(world, home)
    await until(lambda: other.node.replicator.machine.state.announced)
    branch_id, context = await register(world, home, id_in("s2"))
    await assert_waits_for(home, context, branch_id, at=other)


async def test_it_never_guesses(world, node, monkeypatch):
    await register(world, node, "open")
    marker, other, new = ids.branch_id("posts"), ids.branch_id("likes"), ids.request_id()
    node.replica.add(marker)
    for context, query, expected in [
        (None, LONG, "no_context"),
        (None, f"{LONG}&on_missing=proceed", "proceeds"),
        ("", LONG, "context_lost"),
        ("nonsense", f"{LONG}&on_missing=proceed", "context_lost"),
        ("2;r=a", LONG, "context_lost"),
        ("1;r=a;x=" + "a" * 9_000, LONG, "context_lost"),
        (f"1;r=a;q={LOST}", LONG, "context_lost"),
        ([("rendezvous-context", f"1;r={one}") for one in "ab"], LONG, "context_lost"),
        ("1;r=open;m=no-id", LONG, "cannot_know"),
        (f"1;r={new};m=db!{marker};u=+", LONG, "cannot_know"),
        (f"1;r={new};m=db!{marker};b=+", LONG, "cannot_know"),
        (f"1;r={new};m=db!{marker};u=*", LONG, "cannot_know"),
        (f"1;r={new};m=;u=?", LONG, "cannot_know"),
        (f"1;r={new};v=1;m=;u=posts-", LONG, "cannot_know"),
        ("1;r=forgotten;v=2", LONG, "cannot_know"),
        ("1;r=open;v=2;c=0123456789abcdef", LONG, "wrong_cluster"),
        ("1;r=open", "service=post&region=eu&timeout=0.01", "unknown_name"),
        ("1;r=open", "service=posts&region=EU&timeout=0.01", "unknown_name"),
        (standalone(marker), "service=post&region=eu&timeout=0.01", "unknown_name"),
        (f"1;r={new}", LONG, "visible"),
        (standalone(other), LONG, "unproven"),
    ]:
        assert await hook(node, context, query) == expected, (context, query)
    monkeypatch.setattr(wait_hook, "MARGIN_S", 0.01)
    assert await hook(node, "1;r=open;v=999999") == "deadline"


async def test_only_the_proxy_sets_the_parameters(world, node):
    _, context = await register(world, node, "r")
    for query in ("services=posts", "timeout=-1", "timeout=nan", "timeout=1h", "region=a&region=b"):
        assert await hook(node, context, query) == "invalid", query
    # Envoy keeps the method, and appends the path of its client.
    for method in ("POST", "DELETE", "PROPFIND"):
        query = f"{SHORT}&path=/a?b=c&region=us&on_missing=proceed&{'x' * 50_000}"
        assert await hook(node, context, query, method) == "timeout"
        assert await hook(node, None, query, method) == "no_context"
