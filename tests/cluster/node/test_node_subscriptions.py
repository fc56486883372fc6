"""A subscription lists the open branches, sends SYNCED, and then each change (semantics U1 to U4).

`bench` is one real node in virtual time (`node_bench.py`). `bench.opened` registers branches as if
through another node, and `bench.engine` stands in for the rest of the cluster.
"""

from __future__ import annotations

import asyncio
from dataclasses import replace
from typing import Any

import pytest
from node_bench import IDENTITY, NodeBench, Reader, branch, close, failure_of, ids_of, key

from chaos.benches.virtual_time import advance, now_s, run_virtual, settle, take_turns, turns
from rendezvous_raft import errors
from rendezvous_raft.cluster.core import queries
from rendezvous_raft.cluster.core.commands import (
    Command,
    ExpireRequests,
    LookUpBranches,
    WantedBranch,
)
from rendezvous_raft.cluster.core.model import Branch
from rendezvous_raft.cluster.node import subscriptions
from rendezvous_raft.cluster.node.calls import BranchIsClosed, BranchIsOpen, SubscriptionKey, Synced
from rendezvous_raft.cluster.node.subscriptions import PART_LEN_MAX
from rendezvous_raft.protocol.limits import NodeLimits
from rendezvous_raft.types import BranchId, Region, RequestId, Revision, Service, Tag


async def test_what_is_open_is_listed_oldest_first_then_synced(bench: NodeBench) -> None:
    # semantics: U1, U2, U2.1
    bench.opened(
        branch("b1", "eu", "us"),
        branch("b2", "us"),
        branch("b3"),
        branch("b4", "eu", service="other"),
        branch("b5", "eu", monitored=False),
        branch("b6", regionless=True),
    )
    bench.opened(branch("b7", "eu"), request_id="r2")
    bench.opened(branch("b8", "eu"))
    bench.elsewhere(bench.closing(close("b8", "eu")))
    events = await Reader(bench, key()).read()
    assert ids_of(events) == ["b1", "b3", "b7", "SYNCED"]
    assert events[-1] == Synced(Revision(4))


async def test_an_event_says_all_that_a_monitor_needs(bench: NodeBench) -> None:
    # semantics: U1, W2
    bench.remembering(("post", "eu"), ("post", "us"))
    at_ms, before = bench.clock.wall_ms(), bench.engine.machine.revision
    bench.opened(branch("b1", tag="t"))
    listed, _ = await Reader(bench, key()).read()
    reader = Reader(bench, key(region="us"))
    await reader.read()
    bench.opened(branch("b2", "us", tag="t"), request_id="r2")
    (watched,) = await reader.read()
    assert listed == BranchIsOpen(
        branch_id=BranchId("b1"),
        request_id=RequestId("r1"),
        tag=Tag("t"),
        locator=b"",
        registered_at_ms=at_ms,
        is_global=True,
        revision=Revision(before + 1),
    )
    assert watched == BranchIsOpen(
        branch_id=BranchId("b2"),
        request_id=RequestId("r2"),
        tag=Tag("t"),
        locator=b"",
        registered_at_ms=at_ms,
        is_global=False,
        revision=Revision(before + 2),
    )


async def test_after_the_list_comes_what_is_applied_in_order(bench: NodeBench) -> None:
    # semantics: U1, U2, U1.1
    reader = Reader(bench, key())
    assert ids_of(await reader.read()) == ["SYNCED"]
    bench.opened(branch("b1", "eu"), branch("b2", "us"), branch("b3"))
    bench.opened(branch("b4", "eu", service="other"), branch("b5", "eu", monitored=False))
    bench.opened(branch("b6", regionless=True), branch("b7", "eu"))
    bench.elsewhere(bench.closing(close("b1", "eu"), close("b2", "us")))
    events = await reader.read()
    assert ids_of(events) == ["b1", "b3", "b7", "b1"]
    assert events[-1] == BranchIsClosed(
        BranchId("b1"), RequestId("r1"), is_global=False, revision=Revision(4)
    )
    await reader.read_nothing()
    await reader.close()


def test_nothing_is_missed_between_list_and_watch() -> None:
    """Whatever turn a branch is applied in, it is delivered, and exactly once."""

    # semantics: U1, U2
    async def open_at(turn: int) -> None:
        bench = NodeBench()
        reader = Reader(bench, key())
        reading = bench.start(reader.read())
        await take_turns(turn)
        bench.opened(branch("b1", "eu"))
        events = await reading
        if ids_of(events) == ["SYNCED"]:
            events += await reader.read()
        assert sorted(ids_of(events)) == ["SYNCED", "b1"]
        await reader.read_nothing()
        await reader.close()
        await bench.close()

    for turn in range(10):
        run_virtual(open_at(turn))


async def test_closes_of_global_branches_reach_every_region(bench: NodeBench) -> None:
    # semantics: U1, W4, U1.1, W4.5
    readers = [Reader(bench, key(region=region)) for region in ("eu", "us")]
    bench.opened(branch("g"))
    for reader in readers:
        assert ids_of(await reader.read()) == ["g", "SYNCED"]
    bench.elsewhere(bench.closing(close("g")))
    for reader in readers:
        (event,) = await reader.read()
        assert isinstance(event, BranchIsClosed)
        assert event.is_global
        await reader.close()


async def test_closes_of_what_nobody_was_told_are_not_told(bench: NodeBench) -> None:
    # semantics: U1
    bench.opened(branch("b1", "eu", monitored=False), branch("b2", regionless=True))
    reader = Reader(bench, key())
    await reader.read()
    bench.elsewhere(bench.closing(close("b1", "eu"), close("b2", all_regions=True)))
    await reader.read_nothing()
    await reader.close()


async def test_tags_filter_list_and_watch(bench: NodeBench) -> None:
    # semantics: U1, U1.2
    bench.opened(*(branch(f"b{tag}", "eu", tag=tag) for tag in ("", "x", "y", "z")))
    reader = Reader(bench, key(tags=("x", "z")))
    assert ids_of(await reader.read()) == ["bx", "bz", "SYNCED"]
    bench.opened(branch("cy", "eu", tag="y"), branch("cz", "eu", tag="z"))
    bench.elsewhere(bench.closing(close("by", "eu"), close("bx", "eu")))
    assert ids_of(await reader.read()) == ["cz", "bx"]
    await reader.close()


async def test_a_resumed_stream_begins_with_the_revision_that_it_names(bench: NodeBench) -> None:
    """Its reader may have got only the first event of that revision."""
    # semantics: U1, U1.3
    bench.opened(branch("a1", "eu"), branch("a2", "eu"))
    bench.opened(branch("b1", "eu"), branch("b2", "eu"))
    first = (await Reader(bench, key()).read())[2]
    assert isinstance(first, BranchIsOpen)
    resumed = Reader(bench, key(resume=first.revision))
    assert ids_of(await resumed.read()) == ["b1", "b2", "SYNCED"]
    assert ids_of(await Reader(bench, key(resume=99)).read()) == ["SYNCED"]


async def test_an_expired_request_closes_its_branches(bench: NodeBench) -> None:
    # semantics: L2, U1, U1.1
    bench.opened(branch("b1", "eu", "us"), branch("b2"), branch("b3", "us"))
    bench.elsewhere(bench.closing(close("b1", "us")))
    readers = {region: Reader(bench, key(region=region)) for region in ("eu", "us")}
    for reader in readers.values():
        await reader.read()
    bench.elsewhere(ExpireRequests(bench.ids.command_id(), 0, 0, 1_000, (), 10))
    assert ids_of(await readers["eu"].read()) == ["b1", "b2"]
    assert ids_of(await readers["us"].read()) == ["b2", "b3"]
    for reader in readers.values():
        await reader.close()


async def test_a_slow_reader_is_ended_and_no_other_one() -> None:
    # semantics: U3
    bench = NodeBench(limits=NodeLimits(subscription_queue_len_max=5))
    slow, quick = Reader(bench, key()), Reader(bench, key())
    for reader in (slow, quick):
        assert ids_of(await reader.read()) == ["SYNCED"]
    for i in range(6):
        bench.opened(branch(f"b{i}", "eu"))
        assert ids_of(await quick.read()) == [f"b{i}"]
    error = await failure_of(slow.read())
    assert isinstance(error, errors.SubscriptionOverflow)
    assert error.details == {"limit": "subscription_queue_len_max"}
    assert error.retryable
    assert bench.book.resyncs == ["overflow"]
    again = Reader(bench, key())
    assert ids_of(await again.read()) == [*(f"b{i}" for i in range(6)), "SYNCED"]
    for reader in (slow, quick, again):
        await reader.close()
    assert bench.node.statistics().subscribers == {}
    await bench.close()


async def test_subscribers_share_the_changes_that_they_have_not_read(bench: NodeBench) -> None:
    """However many do not read, a change is kept once, and only until all have read it."""
    # semantics: U3
    readers = [Reader(bench, key()) for _ in range(8)]
    for reader in readers:
        await reader.read()
    feed = bench.node._subscriptions._by_service[Service("post")][Region("eu")]
    names = [f"b{i:03}" for i in range(PART_LEN_MAX + 1)]
    bench.opened(*(branch(name, "eu") for name in names))
    for reader in readers:
        assert len(feed._kept) == len(names)
        assert ids_of(await reader.read_nowait()) == names
    assert feed._kept == []


async def test_a_feed_forgets_what_has_been_read_though_somebody_always_reads(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    # semantics: U3
    monkeypatch.setattr(subscriptions, "CHANGES_READ_MAX", 3)
    bench = NodeBench()
    readers = [Reader(bench, key()) for _ in range(2)]
    for reader in readers:
        await reader.read()
    feed = bench.node._subscriptions._by_service[Service("post")][Region("eu")]
    for i in range(20):
        bench.opened(branch(f"b{i}", "eu"))
        if i:
            assert ids_of(await readers[i % 2].read())[-1] == f"b{i}"
        assert len(feed._kept) <= 5
    await bench.close()


async def test_a_long_list_is_no_overflow() -> None:
    """The list is bounded by the state; the queue's bound is for what follows."""
    # semantics: U3
    bench = NodeBench(limits=NodeLimits(subscription_queue_len_max=5))
    bench.opened(*(branch(f"b{i}", "eu") for i in range(20)))
    assert len(await Reader(bench, key()).read()) == 21
    assert bench.book.resyncs == []
    await bench.close()


async def test_who_does_not_read_costs_no_copy_of_what_is_open(
    bench: NodeBench, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A stream holds one part of the list, however long the list is and however many streams."""
    # semantics: U3
    made: list[Branch] = []

    def count(branch: Branch) -> BranchIsOpen:
        made.append(branch)
        return opened(branch)

    opened = subscriptions._opened
    monkeypatch.setattr(subscriptions, "_opened", count)
    for request in range(5):
        names = (f"b{request}-{number:03}" for number in range(PART_LEN_MAX))
        bench.opened(*(branch(name, "eu") for name in names), request_id=f"r{request}")
    readers = [Reader(bench, key()) for _ in range(8)]
    for reader in readers:
        assert len(await reader.read()) == PART_LEN_MAX
    assert len(made) == len(readers) * PART_LEN_MAX
    bench.elsewhere(bench.closing(close("b3-007", "eu")))
    told = ids_of(await readers[0].read_nowait())
    # A branch that is closed before its turn is not listed. Its close comes after the list.
    assert len(told) == 4 * PART_LEN_MAX + 1
    assert told[-2:] == ["SYNCED", "b3-007"]
    assert "b3-007" not in told[:-1]


async def test_no_two_streams_read_their_lists_in_the_same_turn(
    bench: NodeBench, monkeypatch: pytest.MonkeyPatch
) -> None:
    # semantics: U1
    read_in: list[int] = []
    listed = queries.branches_for_subscriber

    def note_turn(*args: Any, **kwargs: Any) -> tuple[list[Branch], int | None]:
        read_in.append(turns())
        return listed(*args, **kwargs)

    monkeypatch.setattr(queries, "branches_for_subscriber", note_turn)
    readers = [Reader(bench, key(region=region)) for region in ("eu", "us", "ap") * 5]
    await asyncio.gather(*(reader.read() for reader in readers))
    assert len(read_in) == len({*read_in}) == len(readers)


async def test_a_snapshot_ends_streams_so_that_they_list_anew(bench: NodeBench) -> None:
    # semantics: U2, U4
    reader = Reader(bench, key())
    await reader.read()
    bench.engine.lagging = True
    bench.opened(branch("b1", "eu"))
    bench.engine.catch_up_by_snapshot()
    assert isinstance(await failure_of(reader.read()), errors.SubscriptionOverflow)
    assert bench.book.resyncs == ["snapshot"]
    assert ids_of(await Reader(bench, key()).read()) == ["b1", "SYNCED"]


async def test_subscribers_per_key_are_bounded() -> None:
    # semantics: L3
    bench = NodeBench(limits=NodeLimits(subscribers_per_key_max=2))
    readers = [Reader(bench, key()) for _ in range(2)]
    for reader in readers:
        await reader.read()
    error = await failure_of(Reader(bench, key()).read())
    assert isinstance(error, errors.LimitExceeded)
    assert error.details == {"limit": "subscribers_per_key_max", "value": "2"}
    assert bench.book.limits == ["subscribers_per_key_max"]
    for other in (key(region="us"), key("other")):
        await Reader(bench, other).read()
    await readers[0].close()
    assert ids_of(await Reader(bench, key()).read()) == ["SYNCED"]
    await bench.close()


@pytest.mark.parametrize("turn", range(4))
async def test_a_reader_that_goes_is_forgotten(bench: NodeBench, turn: int) -> None:
    # semantics: G7
    reader = Reader(bench, key())
    reading = bench.start(reader.read())
    await take_turns(turn)
    reading.cancel()
    await reader.close()
    await settle()
    assert bench.node.statistics().subscribers == {}
    assert bench.node._subscriptions._by_service == {}


async def test_a_stream_is_taken_up_on_another_node(bench: NodeBench) -> None:
    """Its queue is part of the replicated state, so any node lists what the first one did not."""
    # semantics: U2, U4, U1.3
    other = NodeBench()
    nodes = (bench, other)

    def happens(*commands: Command) -> None:
        for node in nodes:
            node.elsewhere(*commands)

    reader = Reader(bench, key())
    happens(bench.registering(branch("b1", "eu"), branch("b2", "eu")))
    assert ids_of(await reader.read()) == ["b1", "b2", "SYNCED"]
    happens(bench.closing(close("b1", "eu")))
    (closed,) = await reader.read()
    bench.node.begin_drain()
    happens(bench.registering(branch("b3", "eu")))
    assert isinstance(await failure_of(reader.read()), errors.Draining)
    assert isinstance(closed, BranchIsClosed)
    resumed = Reader(other, key(resume=closed.revision))
    assert ids_of(await resumed.read()) == ["b3", "SYNCED"]
    anew = Reader(other, key())
    assert ids_of(await anew.read()) == ["b2", "b3", "SYNCED"]
    happens(bench.registering(branch("b4", "eu")))
    for stream in (resumed, anew):
        assert ids_of(await stream.read()) == ["b4"]
        await stream.close()
    await other.close()


@pytest.mark.parametrize("feeds_scanned", [0, 9], ids=["many-regions", "few-regions"])
async def test_a_change_reaches_its_regions_and_who_watches_all(bench, monkeypatch, feeds_scanned):
    # semantics: U1
    monkeypatch.setattr(subscriptions, "FEEDS_SCANNED_MAX", feeds_scanned)
    readers = {region: Reader(bench, key(region=region)) for region in ("eu", "us", "")}
    for reader in readers.values():
        await reader.read()
    bench.opened(branch("a", "ap", "eu"), branch("b", "sa"), branch("g"))
    bench.elsewhere(bench.closing(close("a", "ap")))
    told = {region: "".join(ids_of(await one.read())) for region, one in readers.items()}
    assert told == {"eu": "ag", "us": "g", "": "abga"}


@pytest.mark.parametrize(
    ("options", "listed"),
    [
        ({}, "ab"),
        ({"resume_revision": 2}, "b"),
        ({"resume_revision": 2, "cluster_identity": IDENTITY}, "b"),
        ({"resume_revision": 2, "cluster_identity": IDENTITY + 1}, "ab"),
    ],
)
async def test_a_stream_resumes_only_at_a_revision_of_this_cluster(bench, options, listed):
    # semantics: U1.3
    for name in "ab":
        bench.opened(branch(name, "eu"))
    events = await Reader(bench, SubscriptionKey("post", "eu", **options)).read()
    assert ids_of(events) == [*listed, "SYNCED"]


@pytest.mark.parametrize("checked_every", [1, 1_000])
@pytest.mark.parametrize("read_before", [0, 3])
async def test_a_reader_may_be_behind_by_exactly_the_limit(monkeypatch, checked_every, read_before):
    # semantics: U3
    monkeypatch.setattr(subscriptions, "CHANGES_READ_MAX", checked_every)
    bench = NodeBench(limits=NodeLimits(subscription_queue_len_max=4))
    reader = Reader(bench, key())
    await reader.read()
    for number in range(read_before):
        bench.opened(branch(f"b{number}", "eu"))
        await reader.read()
    bench.opened(*(branch(name, "eu") for name in "abcd"))
    assert bench.node.statistics().subscription_queue_len_longest == 4
    assert bench.book.resyncs == []
    bench.opened(branch("e", "eu"))
    assert bench.book.resyncs == ["overflow"]
    await bench.close()


async def test_readers_at_different_positions_each_get_every_change_in_parts(bench, monkeypatch):
    # semantics: U1, U3
    monkeypatch.setattr(subscriptions, "CHANGES_READ_MAX", 1)
    monkeypatch.setattr(subscriptions, "PART_LEN_MAX", 2)
    ahead, behind = Reader(bench, key()), Reader(bench, key())
    for reader in ahead, behind:
        await reader.read()
    for new, reader, part in (
        ("abc", ahead, "ab"),
        ("d", behind, "ab"),
        ("e", ahead, "cd"),
        ("", ahead, "e"),
        ("f", behind, "cd"),
        ("", behind, "ef"),
        ("", ahead, "f"),
    ):
        bench.opened(*(branch(name, "eu") for name in new))
        assert "".join(ids_of(await reader.read())) == part


async def test_a_node_without_subscribers_reports_no_queue(bench: NodeBench) -> None:
    assert bench.node.statistics().subscription_queue_len_longest == 0


@pytest.mark.parametrize("count", [0, 1, PART_LEN_MAX, 511, 512, 1_537])
async def test_newest_first_lists_each_open_branch_once(bench: NodeBench, count: int) -> None:
    # semantics: U1.5
    names = [f"b{number}" for number in range(count)]
    bench.opened(*(branch(name, "eu") for name in names))
    reader, listed = Reader(bench, replace(key(), newest_first=True)), []
    while "SYNCED" not in listed:
        listed += ids_of(await reader.read())
    assert listed == [*reversed(names), "SYNCED"]


async def test_newest_first_lists_at_a_rate_that_leaves_room_for_new_branches(bench) -> None:
    # semantics: U1.5
    bench.opened(*(branch(f"b{number}", "eu") for number in range(4_000)))
    reader, began_s = Reader(bench, replace(key(), newest_first=True)), now_s()
    while "SYNCED" not in ids_of(await reader.read()):
        pass
    assert 0.15 < now_s() - began_s < 0.25  # at 20,000 branches per second


@pytest.mark.parametrize("group", ["", "g"])
async def test_a_backlog_delays_no_new_branch_and_its_closes_end_no_stream(group: str) -> None:
    # semantics: U1.5, U3
    bench = NodeBench(limits=NodeLimits(subscription_queue_len_max=1_200))
    bench.remembering()
    bench.opened(*(branch(f"b{number}", "eu") for number in range(4_000)))
    reader = Reader(bench, replace(key(group=group), newest_first=True))
    delivered, events, rounds = [], [], 0
    while "SYNCED" not in ids_of(events):
        events = await reader.read()
        opened = [one.branch_id for one in events if isinstance(one, BranchIsOpen)]
        delivered += opened
        assert rounds < 2 or f"new{rounds - 1}" in delivered
        rounds += 1
        bench.opened(branch(f"new{rounds}", "eu"))
        bench.elsewhere(bench.closing(*(close(name, "eu") for name in opened)))
        await advance(0.01)
    assert rounds >= 8
    assert len(delivered) == len(set(delivered))
    assert sum(name.startswith("b") for name in delivered) == 4_000
    await bench.close()


async def test_new_branches_of_a_lost_member_overtake_the_backlog(bench: NodeBench) -> None:
    # semantics: U1.5, U5.1
    bench.remembering()
    bench.opened(*(branch(f"b{number}", "eu") for number in range(4_000)))
    stays, leaves = (Reader(bench, replace(key(group="g"), newest_first=True)) for _ in range(2))
    await stays.read()
    await leaves.read()
    missing = {f"new{number}" for number in range(40)}
    bench.opened(*(branch(name, "eu") for name in missing))
    missing -= set(ids_of(await stays.read()))
    assert missing
    await leaves.close()
    await settle()
    assert missing <= set(ids_of(await stays.read()))


async def test_a_member_keeps_a_branch_whose_listing_overtook_its_look_up(bench, monkeypatch):
    # semantics: U5, T7
    monkeypatch.setattr(subscriptions, "BATCHES_PER_PART_MAX", 1)
    bench.remembering()
    stays, leaves = (Reader(bench, key(group="g")) for _ in range(2))
    await stays.read()
    await leaves.read()
    bench.opened(*(branch(f"b{number}", "eu") for number in range(PART_LEN_MAX)))
    bench.elsewhere(bench.closing(*(close(f"b{number}", "eu") for number in range(PART_LEN_MAX))))
    bench.elsewhere(LookUpBranches(b"ask", (WantedBranch("late", "r1", "post"),), 0))
    bench.opened(branch("late", "eu"))
    await leaves.close()
    await settle()
    kinds = [type(one) for one in await stays.read_nowait() if one.branch_id == "late"]
    assert kinds[-2:] == [BranchIsClosed, BranchIsOpen]
