"""A description says why a wait is blocked and who waits. A watch repeats it (semantics Q1).

`bench` is one real node in virtual time (`node_bench.py`). `bench.opened` registers branches as if
through another node, and `bench.engine` stands in for the rest of the cluster.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from dataclasses import replace

import pytest
from node_bench import (
    LINEARIZABLE,
    LOCAL,
    R1,
    NodeBench,
    Reader,
    branch,
    close,
    failure_of,
    key,
    scope,
    session,
    spend,
    timed,
)

from chaos.benches.virtual_time import advance, settle
from rendezvous_raft import errors
from rendezvous_raft.cluster.core.commands import (
    BeginWait,
    Close,
    CloseBranches,
    EndWait,
    ExpireRequests,
    Pulse,
)
from rendezvous_raft.cluster.node import descriptions, request_stream
from rendezvous_raft.cluster.node.calls import (
    BranchDescription,
    DescriptionQuery,
    RequestDescription,
)
from rendezvous_raft.cluster.node.descriptions import REGIONS_DESCRIBED_MAX
from rendezvous_raft.cluster.node.endings import mark_by_hand
from rendezvous_raft.cluster.node.subscriptions import Subscriptions
from rendezvous_raft.protocol.consensus import SharedLimit
from rendezvous_raft.protocol.limits import NodeLimits
from rendezvous_raft.types import BranchId, Ending, LeaseId, Status, Verdict


def verdicts(found: RequestDescription) -> dict[str, Verdict | None]:
    return {branch.branch_id: branch.verdict for branch in found.branches}


async def test_each_branch_tells_what_a_wait_makes_of_it(bench: NodeBench) -> None:
    # semantics: Q1, S1, S2, S3, S4
    bench.opened(
        branch("held", "eu", "us", tag="t"),
        branch("global", service="post", tag="t"),
        branch("closed", "us", tag="t"),
        branch("gone", "eu", "us", tag="t"),
        branch("elsewhere", "eu", tag="t"),
        branch("service", "us", service="other", tag="t"),
        branch("tag", "us"),
        branch("mine", "us", tag="t", zone="z"),
    )
    bench.elsewhere(bench.closing(close("closed", "us"), close("gone", "us")))
    found = await bench.describe(scope("post", region="us", tag="t", zone="z"))
    assert verdicts(found) == {
        "held": Verdict.HOLDS,
        "global": Verdict.HOLDS,
        "closed": Verdict.CLOSED,
        "gone": Verdict.OTHER_REGION,
        "elsewhere": Verdict.OTHER_REGION,
        "service": Verdict.OTHER_SERVICE,
        "tag": Verdict.OTHER_TAG,
        "mine": Verdict.OWN_ZONE,
    }
    assert set(verdicts(await bench.describe()).values()) == {None}
    left = await bench.describe(scope(), open_only=True)
    assert "closed" not in verdicts(left)
    assert (len(left.branches), left.branches_open, left.branches_total) == (7, 7, 8)


@pytest.mark.parametrize("open_only", [False, True])
async def test_a_large_request_is_described_page_by_page(bench: NodeBench, open_only: bool) -> None:
    """No page has many more regions than it may, however many branches and regions there are."""
    # semantics: Q1
    regions = [f"region-{number:03}" for number in range(128)]
    names = [f"b{number:02}" for number in range(40)]
    bench.opened(*(branch(name, *regions) for name in names))
    bench.elsewhere(bench.closing(*(close(name, all_regions=True) for name in names[::2])))
    told: list[str] = []
    position: int | None = 0
    while position is not None:
        found = await bench.describe(open_only=open_only, position=position)
        assert sum(len(b.regions) for b in found.branches) < REGIONS_DESCRIBED_MAX + 128
        assert found.branches_total == 40
        told += verdicts(found)
        position = found.next_position
    assert told == (names[1::2] if open_only else names)


async def test_a_description_counts_the_subscribers_of_a_place_once(
    bench: NodeBench, monkeypatch: pytest.MonkeyPatch
) -> None:
    # semantics: Q1
    counted: list[tuple[str, str, str]] = []

    def count(_self: Subscriptions, *place: str) -> int:
        counted.append(place)  # type: ignore[arg-type]
        return 7

    monkeypatch.setattr(Subscriptions, "count_covering", count)
    bench.opened(*(branch(f"b{number}", "eu", "us") for number in range(50)))
    found = await bench.describe()
    assert {part.subscribers for b in found.branches for part in b.regions} == {7}
    assert counted == [("post", "eu", ""), ("post", "us", "")]


async def test_what_waits_itself_is_left_out_and_said_to_be(bench: NodeBench) -> None:
    # semantics: Q1, S5, S5.1
    bench.opened(branch("b", "eu", zone="b"), branch("c", "eu", service="gamma"))
    for lease, its in (("l1", scope(zone="b")), ("l2", scope("delta", waiter="gamma"))):
        begin = BeginWait(bench.ids.command_id(), LeaseId(lease), R1, "n9", its, 10_000)
        bench.elsewhere(begin)
    bench.opened(branch("d", "eu", service="delta"))
    found = await bench.describe(scope(zone="a", waiter="delta"))
    assert verdicts(found) == {
        "b": Verdict.ZONE_WAITS,
        "c": Verdict.SERVICE_WAITS,
        "d": Verdict.HOLDS,
    }
    # A wait that names services waits for all of them.
    named = await bench.describe(scope("gamma", "post", zone="a", waiter="delta"))
    assert list(verdicts(named).values()).count(Verdict.HOLDS) == 2


async def test_a_close_on_its_way_through_this_node_is_said_to_be(bench: NodeBench) -> None:
    # semantics: Q1, R6
    bench.opened(branch("b1", "eu", "us"))
    bench.engine.holding = True
    await bench.blocked(bench.close_all(close("b1", "us")))
    assert verdicts(await bench.describe(scope(region="us"))) == {"b1": Verdict.RELEASED_EARLY}
    assert verdicts(await bench.describe(scope(region="eu"))) == {"b1": Verdict.HOLDS}
    assert verdicts(await bench.describe(scope())) == {"b1": Verdict.HOLDS}


async def test_it_is_said_who_is_told_of_each_open_region(bench: NodeBench) -> None:
    """A branch that no subscription of its (service, region) is told of stays open for ever."""
    # semantics: Q1, U1, W2.7
    bench.opened(
        branch("b1", "eu", "us", tag="t"),
        branch("global", tag="u"),
        branch("quiet", "eu", monitored=False),
        branch("nowhere", regionless=True),
    )
    everything, tagged, other = (
        Reader(bench, key("post", "eu")),
        Reader(bench, key("post", "eu", tags=("t",))),
        Reader(bench, key("post", "ap")),
    )
    for reader in (everything, tagged, other):
        await reader.read()

    async def counts() -> dict[str, list[int]]:
        found = await bench.describe()
        return {b.branch_id: [part.subscribers for part in b.regions] for b in found.branches}

    assert await counts() == {"b1": [2, 0], "global": [2], "quiet": [0], "nowhere": [0]}
    await everything.close()
    bench.elsewhere(bench.closing(close("b1", "us")))
    assert await counts() == {"b1": [1, 0], "global": [1], "quiet": [0], "nowhere": [0]}
    await tagged.close()
    await other.close()
    assert (await counts())["global"] == [0]


async def test_it_is_said_who_waits_for_what_and_what_holds_them(bench: NodeBench) -> None:
    # semantics: Q1, R1.1, R4.1, R7
    bench.opened(branch("b1", "eu"), branch("b2", "eu", zone="z"))
    lease = LeaseId("far")
    bench.elsewhere(BeginWait(bench.ids.command_id(), lease, R1, "n9", scope(zone="z"), 10_000))
    bench.elsewhere(Pulse(bench.ids.command_id(), 4_000))
    await bench.blocked(bench.wait(scope("post", region="eu"), required=("b1", "later")))
    await bench.blocked(bench.wait(scope("never"), await_s=5))
    await bench.blocked(bench.wait(scope(zone="a")))
    await advance(2)
    by_required, by_patience, mutual, far = (await bench.describe()).waiters
    assert by_required.held_by == ("b1", "b2")
    assert by_required.missing_branches == ("later",)
    assert by_required.blocked_for_s == pytest.approx(2)
    assert not by_required.leased
    assert (by_patience.held_by, by_patience.awaits_registration) == ((), True)
    assert not by_required.awaits_registration
    # The branch of zone z does not hold the wait of zone a: z waits itself.
    assert (mutual.leased, mutual.held_by, mutual.lease_ends_in_s) == (True, ("b1",), None)
    assert (far.node, far.held_by, far.blocked_for_s) == ("n9", ("b1",), None)
    assert (far.leased, far.lease_ends_in_s) == (True, 6.0)
    await advance(4)
    # Its patience has ended: a service that was never used is an empty scope.
    assert [waiter.awaits_registration for waiter in (await bench.describe()).waiters] == [
        False
    ] * 3


async def test_holders_are_listed_to_a_bound(
    bench: NodeBench, monkeypatch: pytest.MonkeyPatch
) -> None:
    # semantics: Q1, L3
    await_ids = [f"b{i:02}" for i in range(11)]
    bench.opened(*(branch(name, "eu") for name in await_ids[:10]))
    await bench.blocked(bench.wait(scope(region="eu")))
    (waiter,) = (await bench.describe()).waiters
    assert (list(waiter.held_by), waiter.held_by_more) == (await_ids[:10], False)
    bench.opened(branch(await_ids[10], "eu"))
    (waiter,) = (await bench.describe()).waiters
    assert (list(waiter.held_by), waiter.held_by_more) == (await_ids[:10], True)
    monkeypatch.setattr(descriptions, "OPEN_BRANCHES_EXAMINED_MAX", 10)
    (waiter,) = (await bench.describe()).waiters
    assert (waiter.held_by, waiter.held_by_more) == ((), True)


async def test_a_description_says_whose_it_is_and_how_long_the_request_stays(
    bench: NodeBench,
) -> None:
    # semantics: Q1, L2
    bench.opened(branch("b1", "eu"))
    bench.elsewhere(Pulse(bench.ids.command_id(), 5_000))
    found = await bench.describe(required_branches=(BranchId("b1"), BranchId("b9")))
    assert (found.node, found.node_region) == ("n1", "eu")
    assert found.answered_at_ms == bench.clock.wall_ms()
    assert found.missing_branches == ("b9",)
    assert found.expires_in_s == bench.limits.overdue_ttl_ms / 1000 - 5
    bench.elsewhere(bench.closing(close("b1", "eu")))
    settled = await bench.describe()
    assert (settled.status, settled.expires_in_s) == (
        Status.CLOSED,
        bench.limits.settled_ttl_ms / 1000,
    )


class Watch:
    """A watcher that looks when it is told to."""

    def __init__(self, bench: NodeBench, patience_s: float = 0.0) -> None:
        query = DescriptionQuery(R1, freshness=LOCAL, await_registration_s=patience_s)
        self._bench = bench
        self._stream: AsyncGenerator[RequestDescription] = bench.node.watch(
            query, deadline_s=bench.deadline_s
        )

    async def next(self) -> RequestDescription:
        return await anext(self._stream)

    async def next_after(self, change: object) -> RequestDescription:
        """The description that a change brings about; there is none before it."""
        task = await self._bench.blocked(self.next())
        await advance(1)
        assert not task.done()
        if callable(change):
            change()
        return await task

    async def close(self) -> None:
        await self._stream.aclose()


async def test_a_watch_tells_of_every_change(bench: NodeBench) -> None:
    """Branches, closes, waits and subscriptions; and it leaves nothing behind."""
    # semantics: Q1, G7
    bench.opened(branch("b1", "eu"))
    watch = Watch(bench)
    assert (await watch.next()).branches_open == 1
    found = await watch.next_after(lambda: bench.opened(branch("b2", "eu")))
    assert [b.branch_id for b in found.branches] == ["b1", "b2"]
    close_b1 = bench.closing(close("b1", "eu"))
    found = await watch.next_after(lambda: bench.elsewhere(close_b1))
    assert [b.status for b in found.branches] == [Status.CLOSED, Status.OPEN]

    waits: list[asyncio.Task[object]] = []
    found = await watch.next_after(lambda: waits.append(bench.start(bench.wait(scope()))))
    assert len(found.waiters) == 1
    found = await watch.next_after(waits[0].cancel)
    assert found.waiters == ()

    reader = Reader(bench, key("post", "eu"))
    found = await watch.next_after(lambda: bench.start(reader.read()))
    assert found.branches[1].regions[0].subscribers == 1
    await reader.close()
    assert (await watch.next()).branches[1].regions[0].subscribers == 0

    # What happens elsewhere does not wake it.
    task = await bench.blocked(watch.next())
    bench.opened(branch("other", "eu"), request_id="r2")
    await advance(1)
    assert not task.done()
    bench.elsewhere(ExpireRequests(bench.ids.command_id(), 0, 0, 1_000, (), 10))
    assert isinstance(await failure_of(task), errors.RequestExpired)
    bench.nothing_is_left()


async def test_changes_in_quick_succession_come_as_one(bench: NodeBench) -> None:
    # semantics: Q1
    bench.opened(branch("b0", "eu"))
    watch = Watch(bench)
    await watch.next()
    task = await bench.blocked(watch.next())
    for number in range(1, 6):
        bench.opened(branch(f"b{number}", "eu"))
    await settle()
    assert not task.done()  # it pauses, whatever happens
    await advance(request_stream.PAUSE_S)
    assert (await task).branches_total == 6
    await watch.next_after(lambda: bench.opened(branch("last", "eu")))
    await watch.close()
    bench.nothing_is_left()


async def test_many_watches_together_pause_longer(bench: NodeBench) -> None:
    """However many there are, they make descriptions for the same part of the time."""

    class Ticking:
        """A clock by which each description takes 10 ms."""

        def __init__(self) -> None:
            self.readings = 0

        def monotonic_s(self) -> float:
            self.readings += 1
            return self.readings / 100

    # semantics: Q1
    bench.opened(branch("b0", "eu"))
    bench.node._request_streams._clock = Ticking()  # type: ignore[assignment]
    watches = [Watch(bench) for _ in range(10)]
    for watch in watches:
        await watch.next()
    tasks = [await bench.blocked(watch.next()) for watch in watches]
    bench.opened(branch("b1", "eu"))
    pause_s = 10 * request_stream.PAUSE_FACTOR / 100
    await advance(0.9 * pause_s)
    assert not any(task.done() for task in tasks)
    await advance(0.2 * pause_s)
    await asyncio.gather(*tasks)
    for watch in watches:
        await watch.close()


async def test_a_watch_waits_for_the_request_as_long_as_it_is_told_to(bench: NodeBench) -> None:
    # semantics: Q1, G5
    assert isinstance(await failure_of(Watch(bench).next()), errors.RequestNotFound)
    patient = Watch(bench, patience_s=5)
    found = await patient.next_after(lambda: bench.elsewhere(bench.registering()))
    assert found.branches_total == 0
    await patient.close()
    bench.opened(branch("b1", "eu"), request_id="other")
    bench.elsewhere(ExpireRequests(bench.ids.command_id(), 0, 0, 1_000, (), 10))
    assert isinstance(await failure_of(Watch(bench, 5).next()), errors.RequestExpired)
    bench.nothing_is_left()


async def test_an_impatient_watch_gives_up(bench: NodeBench) -> None:
    # semantics: G5
    task = await bench.blocked(Watch(bench, patience_s=5).next())
    await advance(4)
    assert not task.done()
    await advance(1)
    assert isinstance(await failure_of(task), errors.RequestNotFound)
    bench.nothing_is_left()


async def test_a_watch_is_as_fresh_as_asked_and_does_not_wait_for_ever(bench: NodeBench) -> None:
    # semantics: G3.3, G4
    bench.opened(branch("b1", "eu"))
    bench.engine.lagging = True
    bench.elsewhere(bench.closing(close("b1", "eu")))
    query = DescriptionQuery(R1, freshness=LINEARIZABLE)
    stream = bench.node.watch(query, deadline_s=float("inf"))
    task = bench.start(anext_of(stream))
    await advance(bench.limits.call_timeout_ms_max / 1000 + 1)
    assert isinstance(await failure_of(task), errors.DeadlineExceeded)
    bench.nothing_is_left()


async def anext_of(stream: AsyncGenerator[RequestDescription]) -> RequestDescription:
    return await anext(stream)


async def test_a_drain_ends_watches_and_refuses_new_ones(bench: NodeBench) -> None:
    # semantics: G7
    bench.opened(branch("b1", "eu"))
    watch = Watch(bench)
    await watch.next()
    task = await bench.blocked(watch.next())
    await advance(1)
    bench.node.begin_drain()
    assert isinstance(await failure_of(task), errors.Draining)
    assert isinstance(await failure_of(Watch(bench).next()), errors.Draining)
    bench.nothing_is_left()


async def test_a_snapshot_that_replaces_the_state_is_a_change(bench: NodeBench) -> None:
    # semantics: Q1
    bench.opened(branch("b1", "eu"))
    watch = Watch(bench)
    await watch.next()
    await watch.next_after(bench.node._fan_out.on_state_replaced)
    await watch.close()


async def test_there_are_not_too_many_watches() -> None:
    # semantics: L3
    bench = NodeBench(limits=NodeLimits(request_watches_max=1))
    bench.opened(branch("b1", "eu"))
    watch = Watch(bench)
    await watch.next()
    error = await failure_of(Watch(bench).next())
    assert isinstance(error, errors.LimitExceeded)
    assert error.details == {"limit": "request_watches_max", "value": "1"}
    assert bench.book.limits == ["request_watches_max"]
    await watch.close()
    again = Watch(bench)
    await again.next()
    await again.close()
    await bench.close()


async def test_what_is_overdue_has_no_time_left(bench: NodeBench) -> None:
    bench.opened(branch("b", "eu"))
    bench.elsewhere(BeginWait(b"w", "lease", R1, "other", scope(zone="z"), 1_000))
    bench.engine.machine.state.time_ms += 10**10
    found = await bench.describe()
    assert (found.expires_in_s, found.waiters[0].lease_ends_in_s) == (0, 0)


@pytest.mark.parametrize(
    ("count", "listed", "more"), [(10, 10, False), (11, 10, True), (12, 0, True)]
)
async def test_a_wait_lists_its_first_holders(bench, monkeypatch, count, listed, more) -> None:
    monkeypatch.setattr(descriptions, "OPEN_BRANCHES_EXAMINED_MAX", 11)
    bench.opened(*(branch(f"b{n}", "eu") for n in range(count)))
    await bench.blocked(bench.wait())
    (waiter,) = (await bench.describe()).waiters
    assert (len(waiter.held_by), waiter.held_by_more) == (listed, more)


async def test_a_stream_that_waits_for_its_request_or_its_revision_ends(bench: NodeBench) -> None:
    def first(**fields):
        return anext(
            bench.node.watch(DescriptionQuery(R1, None, **fields), deadline_s=bench.deadline_s)
        )

    await advance(5)
    began_s = bench.clock.monotonic_s()
    with pytest.raises(errors.RequestNotFound):
        await first(freshness=LOCAL, await_registration_s=0.5)
    assert bench.clock.monotonic_s() - began_s == pytest.approx(0.5)
    stream = await bench.blocked(failure_of(first(freshness=session(9))))
    bench.engine.cut_off = "no leader"
    await bench.node.keep_house()
    await settle()
    assert isinstance(stream.result(), errors.NoLeader)


@pytest.mark.parametrize(("monitored", "limit"), [(True, "overdue_ttl_ms"), (False, "open_ttl_ms")])
async def test_a_request_whose_data_may_still_arrive_stays_longer(bench, monitored, limit):
    # semantics: L2, T2
    bench.opened(branch("b", "eu", monitored=monitored))
    assert (await bench.describe()).expires_in_s == getattr(bench.limits, limit) / 1000


@pytest.mark.parametrize(("most", "ends"), [(3, 2), (4, 2), (5, 3), (6, None)])
async def test_a_page_ends_with_the_branch_that_fills_it(bench, monkeypatch, most, ends):
    monkeypatch.setattr(descriptions, "REGIONS_DESCRIBED_MAX", most)
    bench.opened(branch("a", "eu", "us"), branch("b", "eu", "us"), branch("c"), branch("d"))
    found = await bench.describe()
    assert found.next_position == ends
    assert [one.position for one in found.branches] == [0, 1, 2, 3][:ends]


@pytest.mark.parametrize(("here", "nodes"), [(2, ["n1", "n1", "n9"]), (4, ["n1"] * 3)])
async def test_waits_here_and_elsewhere_share_one_bound(bench, monkeypatch, here, nodes):
    monkeypatch.setattr(descriptions, "WAITERS_DESCRIBED_MAX", 3)
    bench.opened(branch("b", "eu"))
    bench.elsewhere(*(BeginWait(b"w", one, R1, "n9", scope(zone="z"), 1_000) for one in "xy"))
    for _ in range(here):
        await bench.blocked(bench.wait())
    waiters = (await bench.describe()).waiters
    assert [one.node for one in waiters] == nodes
    assert not any(one.awaits_registration or one.held_by_more for one in waiters)


async def test_a_closed_region_has_no_subscribers_to_blame(bench):
    await Reader(bench, key(region="")).read()
    bench.opened(branch("b", "eu", "us"))
    bench.elsewhere(bench.closing(close("b", "us")))
    (found,) = (await bench.describe()).branches
    assert [part.subscribers for part in found.regions] == [1, 0]


@pytest.mark.parametrize(("cost_s", "pause_s"), [(0, 0.1), (0.01, 0.4)])
async def test_two_watches_describe_for_a_twentieth_of_the_time_at_most(
    bench, monkeypatch, cost_s, pause_s
):
    # semantics: Q1
    describe = descriptions.Descriptions.describe
    monkeypatch.setattr(
        descriptions.Descriptions, "describe", lambda *call: spend(cost_s) or describe(*call)
    )
    bench.opened()
    watches = [Watch(bench) for _ in range(2)]
    for watch in watches:
        await watch.next()
    bench.opened(branch("b"))
    assert (await timed(watches[0].next()))[1] == pytest.approx(pause_s + cost_s)
    for watch in watches:
        await watch.close()


async def test_a_watch_without_options_waits_for_the_leader_but_not_for_its_request(bench):
    # semantics: G4, G5
    async def first():
        stream = bench.node.watch(DescriptionQuery(R1), deadline_s=float("inf"))
        error, took_s = await timed(failure_of(anext(stream)))
        return type(error), took_s

    assert await first() == (errors.RequestNotFound, 0)
    bench.engine.confirming = False
    assert await first() == (errors.NoLeader, bench.limits.call_timeout_ms_max / 1000)


async def test_a_watch_shows_new_waits_of_other_nodes_but_not_their_renewals(bench):
    # semantics: Q1, R7
    bench.opened(branch("b"))
    watch, lease = Watch(bench), BeginWait(b"w", "lease", R1, "n9", scope(zone="z"), 1_000)
    await watch.next()
    assert len((await watch.next_after(lambda: bench.elsewhere(lease))).waiters) == 1
    bench.elsewhere(lease)
    assert not (await watch.next_after(lambda: bench.elsewhere(EndWait(b"e", "lease")))).waiters
    await watch.close()


@pytest.mark.parametrize("region", ["", "eu", "us"])
async def test_a_lean_description_has_what_a_reader_needs(bench: NodeBench, region: str) -> None:
    # semantics: Q1
    others = branch("other", "us", service="other")
    bench.opened(branch("half", "eu", "us"), others, branch("done", "us"), branch("global"))
    bench.elsewhere(bench.closing(close("half", "eu"), close("done", "us")))
    bench.elsewhere(BeginWait(b"w", "lease", R1, "other", scope(zone="z"), 1_000))
    wanted, required = scope("post", region=region), (BranchId("other"), BranchId("late"))
    whole = await bench.describe(wanted, required_branches=required)
    lean = await bench.describe(wanted, required_branches=required, is_lean=True)

    def without_times(one: BranchDescription) -> BranchDescription:
        regions = tuple(replace(part, closed_at_ms=None) for part in one.regions)
        return replace(one, registered_at_ms=0, regions=regions)

    own = [without_times(one) for one in whole.branches if one.service == "post"]
    assert (len(own), list(lean.branches)) == (3, own)
    assert (lean.revision, lean.missing_branches) == (whole.revision, ("late",))
    assert (len(whole.waiters), lean.waiters) == (1, ())


async def test_descriptions_rarely_build_the_status_of_the_cluster(
    bench: NodeBench, monkeypatch: pytest.MonkeyPatch
) -> None:
    bench.opened(branch("b", "eu", monitored=False))
    agreed = SharedLimit(name="open_ttl_ms", value=7_000, member="n2")
    status, built = replace(bench.engine.status(), adopted_limits=(agreed,)), []
    await bench.describe()
    await advance(descriptions.LIMITS_FRESH_S)
    monkeypatch.setattr(bench.engine, "status", lambda: built.append(status) or status)
    await bench.describe(is_lean=True)
    assert not built
    assert [(await bench.describe()).expires_in_s for _ in range(3)] == [7, 7, 7]
    assert len(built) == 1


W, H, U = Ending.WITHDRAWN, Ending.BY_HAND, Ending.UNCONFIRMED
ALL = ""


@pytest.mark.parametrize(
    ("closes", "endings", "names"),
    [
        ([("eu", "", False)], [None, None, None], ()),
        ([(ALL, "", False)], [W, W, W], ()),
        ([("eu", "", False), (ALL, "app", False)], [W, None, W], ("app",)),
        ([("eu", "", False), ("ap", "", True)], [H, None, None], ()),
        ([("eu", "", False), (ALL, "alice", True)], [H, None, H], ("alice",)),
        ([("ap", "al", True), ("us", "al", True), ("eu", "", False)], [H, None, H], ("al",)),
        ([("ap", "al", True), ("eu", "", False), (ALL, "app", False)], [H, None, W], ("al", "app")),
        ([("ap", "alice", False), ("eu", "", False)], [U, U, None], ("alice",)),
    ],
)
async def test_a_description_tells_other_closes_from_those_of_monitors(
    bench: NodeBench, closes, endings, names
) -> None:
    # semantics: Q1.2
    await bench.pulses(1)
    bench.opened(branch("b", "ap", "eu", "us"))
    for at_ms, (region, name, by_hand) in enumerate(closes, start=1):
        made = (Close("b", region, all_regions=not region),)
        caller = name + (mark_by_hand(made) if by_hand else "")
        bench.elsewhere(CloseBranches(bench.ids.command_id(), made, at_ms, caller))
    (found,) = (await bench.describe()).branches
    assert ([part.ending for part in found.regions], found.ended_by) == (endings, names)


async def test_unused_names_are_a_reason_only_if_they_block_the_wait(
    bench: NodeBench,
) -> None:
    # semantics: Q1, R4
    bench.opened(branch("b", "eu"))
    await bench.blocked(bench.wait(scope("post"), await_s=5))
    await bench.blocked(bench.wait(scope("other"), required=("late",), await_s=5))
    await bench.blocked(bench.wait(scope("post", "other"), await_s=5))
    waiters = (await bench.describe()).waiters
    assert [one.awaits_registration for one in waiters] == [False, False, True]


async def test_a_description_says_that_its_node_is_cut_off(bench: NodeBench) -> None:
    bench.opened(branch("b", "eu"))
    assert not (await bench.describe()).cut_off
    bench.engine.cut_off = "no leader"
    assert (await bench.describe()).cut_off == "no leader"
