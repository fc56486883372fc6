"""The answer to a wait at every age of its request."""

from __future__ import annotations

import asyncio

import pytest
from support.cluster import DAY, HOUR, MINUTE
from visibility_world import outcome, sent, within

from chaos.benches.virtual_time import advance, now_s
from rendezvous_raft import ScopeDescription, Status
from rendezvous_raft.cluster.core import past
from rendezvous_raft.cluster.core.commands import (
    BATCHES_VERSION,
    EVIDENCE_VERSION,
    LookUpBranches,
    WantedBranch,
)
from rendezvous_raft.cluster.node.calls import NumberedRegistration
from rendezvous_raft.protocol.ids import IdFactory, branch_prefix

both_kinds_of_id = pytest.mark.parametrize("request_id", [None, "order-7"])
ages = pytest.mark.parametrize("age", [11 * MINUTE, 3 * HOUR, 20 * DAY])


async def written(world, request_id=None, **options):
    """Returns the messages of a write from before and after its registration."""
    await advance(0.01)
    session = world.new_request(request_id)
    _, register = world.write(session, **options)
    early = sent(session)
    await register()
    return early, sent(session)


@both_kinds_of_id
@ages
async def test_a_settled_request_is_granted_at_any_age(world, request_id, age):
    # semantics: T1, T4
    messages = await written(world, request_id)
    await world.replicate()
    world.markers.clear()
    await world.jump(age)
    assert not world.state.requests
    for message in messages:
        for _ in range(2):
            assert await world.wait(message, timeout=0) == "granted"


async def test_a_bare_unknown_id_stays_unknown(world):
    # semantics: T1
    await written(world, "order-7")
    await world.replicate()
    await world.jump(DAY)
    assert await world.wait(None, request_id="order-8") == "request_not_found"
    assert await world.wait(None, request_id="order-8", min_revision=3) == "request_not_found"
    assert await world.read(world.new_request()) == "granted"


@both_kinds_of_id
async def test_a_lag_of_days_blocks_until_the_data_arrives(world, request_id):
    # semantics: T2
    messages = await written(world, request_id)
    await world.jump(13 * DAY)
    assert [await world.read(message) for message in messages] == ["deadline"] * 2
    await world.replicate()
    assert [await world.read(message) for message in messages] == ["granted"] * 2


@both_kinds_of_id
@pytest.mark.parametrize("cause", ["age", "memory", "no monitor"])
async def test_a_request_that_was_dropped_open_is_never_granted(world, request_id, cause):
    # semantics: T2, T3, T5
    early, late = await written(world, request_id, monitored=cause != "no monitor")
    await world.jump(15 * DAY if cause == "age" else 62 * MINUTE)
    if cause == "memory":
        await world.run_out_of_memory()
    world.in_transit.clear()
    for _ in range(2):
        begun_s = now_s()
        assert [await world.read(one) for one in (early, late)] == ["evicted"] * 2
        assert now_s() == begun_s
        await world.write(late)[1]()
        await world.replicate()
        await world.install_snapshot()
        assert await world.read(late) == "evicted"
        assert await outcome(within(late, world.us.check_request)) == "evicted"
        described = within(late, world.us.describe_request, scope=ScopeDescription())
        assert await outcome(described) == "evicted"
        await world.jump(DAY)


@both_kinds_of_id
@pytest.mark.parametrize("world", [{"version": BATCHES_VERSION}], indirect=True)
async def test_a_range_replaces_the_ids_of_lost_requests(world, request_id):
    # semantics: T3
    messages = await written(world, request_id)
    world.in_transit.clear()
    await written(world)
    await world.replicate()
    await world.jump(16 * DAY)
    new = await written(world, request_id and "order-8")
    await world.run_out_of_memory()
    assert world.state.past.lost_bytes == 0
    assert [await world.read(message) for message in messages] == ["forgotten"] * 2
    for message in messages:  # An instrumented read may ask for the blocking branches instead.
        asked = {"scope": ScopeDescription(), "required_branches": message.writes.unacknowledged}
        assert await outcome(within(message, world.us.describe_request, **asked)) == "forgotten"
    await world.replicate()
    assert [await world.read(message) for message in new] == ["granted"] * 2


async def test_a_stuck_replica_never_keeps_new_requests_out(world):
    # semantics: T2
    await world.stop_monitors()
    world.engine.state_bytes_max = 100_000
    messages = []
    for _ in range(60):
        messages += [(await written(world))[1] for _ in range(5)]
        await world.jump(11 * MINUTE)
        assert world.state.size_bytes < 100_000
    assert await world.read(messages[0]) == "evicted"
    assert await world.read(messages[-1]) == "deadline"


@both_kinds_of_id
@ages
async def test_a_late_write_is_tracked(world, request_id, age):
    # semantics: T5
    early, consumer = await written(world, request_id)
    await world.replicate()
    await world.jump(age)
    world.start_monitor("mail")
    await world.write(consumer, "mail", parent_branch_id=early.writes.unacknowledged[0])[1]()
    assert await world.wait(sent(consumer)) == "granted"
    assert await world.wait(sent(consumer), wait_dependencies=True) == "deadline"
    assert await world.read(sent(consumer), "mail") == "deadline"
    await world.replicate()
    assert await world.read(sent(consumer), "mail") == "granted"


async def test_only_a_new_branch_revives_and_not_a_numbered_request(world):
    # semantics: T5
    session = world.new_request()
    _, register = world.write(session)
    await register()
    numbered, _ = await world.node.register_numbered(NumberedRegistration("", "rv"), deadline_s=1e6)
    await world.replicate()
    await world.jump(11 * MINUTE)
    assert await outcome(register()) == "expired"
    assert await outcome(world.us.register_request(session.request_id)) == "expired"
    assert await outcome(world.write(world.new_request(numbered.request_id))[1]()) == "expired"
    assert not world.state.requests


@pytest.mark.parametrize("branch_id", [None, "chosen"])
async def test_the_write_of_a_dead_writer_is_granted_by_its_marker(world, branch_id):
    # semantics: T7
    session = world.new_request()
    world.write(session, branch_id=branch_id)
    assert await world.read(sent(session)) == "deadline"
    await world.replicate()
    for age in (0, DAY):
        await world.jump(age)
        assert await world.read(sent(session)) == "granted"
    assert not world.state.requests


async def test_a_check_counts_the_writes_that_only_the_context_knows(world):
    _, session = await written(world)
    await world.replicate()
    world.write(session)
    assert (await within(sent(session), world.us.check_request)).status is Status.OPEN
    await world.replicate()
    assert (await within(sent(session), world.us.check_request)).status is Status.CLOSED


async def test_a_marker_counts_only_where_it_was_found(world):
    # semantics: T7
    session = world.new_request()
    branch_id, register = world.write(session, regions=["eu", "us"])
    world.start_monitor("shop", "eu", {branch_id})
    world.start_monitor("mail", "us", {branch_id})
    world.start_monitor("shop", "us", {branch_id}, tags=["other servers"])
    for _ in ("unregistered", "registered"):
        assert await world.wait(sent(session), region="eu") == "granted"
        await world.wait(sent(session), service="mail")
        assert await world.wait(sent(session), region="us") == "deadline"
        assert await world.wait(sent(session), region="") == "deadline"
        await register()
        assert world.state.branches[branch_id].open_regions() == ("us",)
    await world.replicate()
    assert await world.wait(sent(session), region="") == "granted"


async def test_a_monitor_that_starts_later_gets_the_look_up(world):
    await world.stop_monitors()
    session = world.new_request()
    world.write(session)
    await world.replicate()
    reading = asyncio.create_task(world.read(session, timeout=30))
    await advance(10)
    world.start_monitor("shop")
    assert await reading == "granted"


async def test_a_prompt_registration_causes_no_look_up(world):
    session = world.new_request()
    _, register = world.write(session)
    reading = asyncio.create_task(world.read(sent(session)))
    await advance(0.2)
    await register()
    assert await reading == "deadline"
    assert not world.state.look_ups


async def test_look_ups_are_bounded_in_number_and_time(world):
    most = world.engine.machine.limits.look_ups_max
    wanted = tuple(WantedBranch(f"b{number}", "r", "shop") for number in range(most + 5))
    await world.stop_monitors()
    world.engine.machine.apply(LookUpBranches(b"many", wanted, 0))
    assert len(world.state.look_ups) == most
    await world.jump(3 * MINUTE)
    assert not world.state.look_ups


async def test_neither_a_fast_clock_nor_another_service_moves_the_horizon(world, caplog):
    # semantics: T4, T4.1
    world.start_monitor("mail")
    await written(world, client=world.client(clock_s=7 * DAY))
    assert "10080 minutes ahead of" in caplog.text
    await world.replicate()
    await advance(2)
    dead = world.new_request()
    world.write(dead)
    world.in_transit.clear()
    await written(world, service="mail")
    await world.replicate()
    await world.jump(DAY)
    assert await world.read(dead) == "deadline"


async def test_a_rollback_says_nothing_about_a_stuck_replica(world):
    # semantics: T4.2
    dead = world.new_request()
    world.write(dead)
    rolled_back, _ = await written(world)
    await world.us.close_branch(rolled_back.writes.unacknowledged[0], all_regions=True)
    await world.jump(DAY)
    await world.install_snapshot()
    assert await world.read(dead) == "deadline"
    assert await world.read(rolled_back) == "granted"
    await world.run_out_of_memory()
    assert world.state.past.withdrawn_bytes == 0


async def test_the_sdk_warns_once_of_a_slow_clock_but_not_of_an_old_id(world, caplog):
    # semantics: T4.1
    slow = world.client(clock_s=-2 * HOUR)
    await written(world, branch_id=slow._ids.branch_id("shop"))
    assert "clock" not in caplog.text
    for _ in range(2):
        await written(world, client=slow)
    assert caplog.text.count("120 minutes behind") == 1


@pytest.mark.parametrize("is_restored", [False, True])
async def test_a_write_from_before_the_cluster_needs_its_marker(world, is_restored):
    # semantics: T6
    backup = world.backup()
    early, late = await written(world)
    await world.replace_cluster(backup if is_restored else None)
    stuck, world.in_transit = world.in_transit, []
    await written(world)
    await world.replicate()
    await world.jump(DAY)
    assert await world.read(late) == "wrong_cluster"
    assert await world.read(early) == "before_cluster"
    world.in_transit = stuck
    await world.replicate()
    assert await world.read(early) == "granted"


@both_kinds_of_id
@pytest.mark.parametrize("age", [62 * MINUTE, DAY])
@pytest.mark.parametrize("world", [{"version": 2}], indirect=True)
async def test_an_upgrade_grants_nothing_that_expired_before_it(world, request_id, age):
    # semantics: T6
    dropped = await written(world, request_id)
    world.in_transit.clear()
    await world.jump(age)
    assert "granted" not in [await world.read(sent(message)) for message in dropped]
    living = await written(world, request_id and "order-8")
    world.engine.version = EVIDENCE_VERSION
    await world.replicate()
    await world.jump(12 * MINUTE)
    assert [await world.read(message) for message in living] == ["granted"] * 2
    for _ in range(2):
        for message in dropped:
            assert await world.read(message) in {"forgotten", "before_cluster"}
        await world.install_snapshot()
        await world.jump(DAY)


@pytest.mark.parametrize(
    ("service", "prefix"), [("shop", "shop-"), ("a b/ü", "a_b/_-"), ("x" * 128, "x" * 101 + "-")]
)
def test_the_core_reads_the_ids_of_the_sdk(service, prefix):
    branch_id = IdFactory(now_ms=lambda: 1_700_000_000_123).branch_id(service)
    assert past.split_branch_id(branch_id) == (branch_prefix(service), 1_700_000_000_123)
    assert past.prefix_of(service) == prefix


@pytest.mark.parametrize("order", ["ab", "ba"])
@pytest.mark.parametrize("has_arrival", [False, True])
async def test_giving_way_prevents_nothing_unless_a_write_arrived(world, order, has_arrival):
    # semantics: R2
    for zone in "abc" if has_arrival else "ab":
        await world.us.register_branch("shop", request_id="r", zone=zone, branch_id=zone)
    waits = {}
    for zone in order:
        waits[zone] = asyncio.create_task(world.us.wait_request("r", zone=zone, timeout=9))
        await advance(1)
        if has_arrival and zone == "a":
            await world.us.close_branch("c")
    released, _ = await asyncio.gather(waits["a"], waits["b"])
    assert not released.timed_out
    assert released.prevented_inconsistency == has_arrival
    # The compat ports also count a wait that was blocked until the other one began.
    assert world.node.waits_released == int(has_arrival or order == "ab")


async def test_only_a_reader_that_gives_up_counts_as_timed_out(world):
    outcomes = []
    world.node._observer.wait_done = lambda outcome, *_, **__: outcomes.append(outcome)
    _, message = await written(world)
    for continues in (True, True, False):
        assert await world.wait(message, continues=continues) == "deadline"
    await world.replicate()
    assert await world.wait(message, continues=True) == "granted"
    assert outcomes == ["timed_out", "immediate"]
