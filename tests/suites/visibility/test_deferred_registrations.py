"""A write is registered only when somebody may ask the cluster for it."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest
from visibility_deployment import RULES, Deployment, Outage

from chaos.benches.virtual_time import run_virtual
from rendezvous_raft.client.checks import find_request
from rendezvous_raft.context import current_context, late, request_writes
from rendezvous_raft.errors import Unavailable
from rendezvous_raft.instrument import hold_async
from rendezvous_raft.instrument.request import cluster_client, holds
from rendezvous_raft.tracking.writes import close_waits

SHOP = replace(RULES["shop"], timeout=60)


@pytest.fixture
def story(monkeypatch):
    """Runs a coroutine function with a deployment, and the first page of a browser."""

    async def tell(function):
        world = Deployment(monkeypatch)
        (process,) = await world.start(["cluster"])
        try:
            await function(world, world.visit(process))
        finally:
            await world.stop()

    onlookers = set()  # Other tests may have left a server running.
    for module in (request_writes, cluster_client):
        monkeypatch.setattr(module, "onlookers", onlookers)
    return lambda function: run_virtual(tell(function))


async def write(world, work, how="commit"):
    transaction = await world.begin(work, world.shards[0])
    world.end(transaction, how)
    return transaction.branch_id


async def registered(world):
    await world.register()
    return list(world.state.branches)


def test_a_form_and_the_page_after_it_cost_the_cluster_nothing(story):
    async def browse(world, form):
        shard = world.shards[0]
        await write(world, form)
        page = world.visit(form.process, world.cookie_of(form))
        world.is_down = True  # a call would be counted
        world.replicate_soon(shard)
        assert await world.query(page, shard.replica, SHOP) == (shard.replica, "read")
        assert len(shard.replica.data) == 1
        world.is_down = False
        assert await registered(world) == []

    story(browse)


def take_context(world, work):
    with world.within(work):
        current_context()


def name_to_a_node(world, work):
    with world.within(work):
        find_request(None)  # as each call of a client does


@pytest.mark.parametrize(
    "share",
    [
        Deployment.send,
        take_context,
        name_to_a_node,
        lambda _, work: work.session.writes.note_shared(),
        lambda _, work: work.session.writes.unacknowledged,
        lambda _, work: work.session.writes.is_registering,
        lambda _, work: work.session.writes.begin(["by-hand"]),
    ],
)
def test_only_writes_that_the_request_still_names_are_registered_when_it_is_shared(story, share):
    async def serve(world, work):
        await write(world, work)
        await write(world, work, "roll back")
        latest = await write(world, work)
        assert await registered(world) == []
        share(world, work)
        assert await registered(world) == [latest]
        later = await write(world, work)
        assert await registered(world) == [latest, later]

    story(serve)


def test_a_rollback_closes_a_branch_that_was_registered_during_its_transaction(story):
    async def serve(world, work):
        transaction = await world.begin(work, world.shards[0])
        headers = world.send(work)
        world.end(transaction, "roll back")
        assert transaction.branch_id in await registered(world)
        consumer = world.receive(work.process, headers)
        assert await world.wait(consumer.session) == "granted"

    story(serve)


def test_a_reader_that_cannot_check_gets_evidence_for_the_cookie_from_a_monitor(story):
    async def browse(world, form):
        # Such a reader sees no checkpoint either, which would count each page as `own_writes`.
        shard, blind = world.shards[0], replace(SHOP, trust_connection=False, fresh=False)
        await write(world, form)
        page = world.visit(form.process, world.cookie_of(form))
        page.session.needs.earlier.patience_s = 5
        assert (await world.query(page, shard.replica, blind))[1] == "counted"
        shard.replicate()
        page = world.visit(form.process, world.cookie_of(form))
        page.session.needs.earlier.patience_s = 60
        assert (await world.query(page, shard.replica, blind))[1] == "read"

    story(browse)


def test_a_reader_that_cannot_check_gives_the_node_its_whole_timeout(story, monkeypatch):
    async def answer_after_three_seconds(transport, call, attempt):
        await asyncio.sleep(min(call.timeout_s, 3))  # tidy: allow sleeping-tests: virtual time
        if call.timeout_s < 3:
            raise Unavailable("no answer")
        monkeypatch.setattr(Outage, "send", send)
        return await send(transport, call, attempt)

    async def browse(world, form):
        shard, blind = world.shards[0], replace(SHOP, trust_connection=False)
        await write(world, form)
        consumer = world.receive(form.process, world.send(form))
        await world.register()
        shard.replicate()
        monkeypatch.setattr(Outage, "send", answer_after_three_seconds)
        assert (await world.query(consumer, shard.replica, blind))[1] == "read"

    send = Outage.send
    story(browse)


def test_a_hold_covers_the_write_of_the_page_before_it(story, monkeypatch):
    async def browse(world, form):
        for module in (close_waits, holds):
            monkeypatch.setattr(module, "clock", world)
        cluster_client.use_clients(form.process.client, form.process.client)
        await write(world, form)
        for is_visible in (False, True):
            with world.within(world.visit(form.process, world.cookie_of(form))):
                assert await hold_async(60 if is_visible else 2) is is_visible
            world.shards[0].replicate()

    monkeypatch.setattr(cluster_client, "_waiters", {})
    story(browse)


@pytest.mark.parametrize("fields", [{"tag": "orders"}, {"trust_connection": False}])
def test_a_rule_that_relies_on_the_cluster_registers_at_once(story, monkeypatch, fields):
    async def serve(world, work):
        assert [await write(world, work)] == await registered(world)

    monkeypatch.setitem(RULES, "shop", replace(SHOP, **fields))
    story(serve)


def test_register_all_registers_the_writes_of_a_page(story, monkeypatch):
    async def serve(world, work):
        # An instrumentor starts at the import of its driver, which may be within a request.
        cluster_client.use_clients(work.process.client, work.process.client)
        assert [await write(world, work)] == await registered(world)

    monkeypatch.setenv("RENDEZVOUS_REGISTER_ALL", "true")
    monkeypatch.setattr(cluster_client, "_waiters", {})
    story(serve)


def test_a_context_that_is_taken_after_the_response_reports_no_late_write(story, caplog):
    async def serve(world, work):
        branch_id = await write(world, work)
        work.session.end()
        world.send(work)
        assert await registered(world) == [branch_id]

    story(serve)
    assert [one for one in caplog.records if one.name == late.__name__] == []
