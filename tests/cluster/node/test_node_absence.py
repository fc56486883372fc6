"""What a node concludes about requests and branches that it does not hold.

A request may be absent because it has *settled* and expired, with all branches closed. Or the node
has a *doubt*: the request may have had an open branch that this cluster has dropped or never had.
`state.past` records when the cluster began, and the ages of the ids that it has forgotten.

An id from the SDK contains a time, and a *chosen* id does not. `bench` is a `NodeBench`.
"""

from __future__ import annotations

from types import SimpleNamespace

import pytest
from node_bench import branch, close, failure_of, scope, session, ulid

from chaos.benches.virtual_time import advance
from rendezvous_raft import errors
from rendezvous_raft.cluster.core.commands import (
    EVIDENCE_VERSION,
    ActivateVersion,
    ExpireRequests,
    LookUpBranches,
    RegisterRequest,
)
from rendezvous_raft.cluster.core.past import IdRange, Past
from rendezvous_raft.cluster.node import absence, look_ups
from rendezvous_raft.cluster.node.calls import Freshness
from rendezvous_raft.cluster.node.eviction import Eviction
from rendezvous_raft.cluster.node.expiry import Expiry
from rendezvous_raft.protocol.limits import as_digits
from rendezvous_raft.types import Consistency

BEGUN_MS = 1_800_000_000_000
# Two ids: one from the millisecond in which the cluster began, and one from the next.
OLD, NEW = (as_digits(BEGUN_MS + later) + "0" * 16 for later in (0, 1))


@pytest.fixture
async def state(bench):
    """Returns a state at revision 2 with the request "r1". It has forgotten ids as old as `OLD`."""
    bench.elsewhere(ActivateVersion(b"1", EVIDENCE_VERSION), bench.registering())
    state = bench.engine.machine.state
    state.past = Past("1", BEGUN_MS, forgotten=IdRange(BEGUN_MS, BEGUN_MS, has_chosen=True))
    return state


@pytest.mark.parametrize(
    ("request_id", "revision", "doubt", "has_settled"),
    [
        (OLD, 0, None, False),
        (OLD, 1, None, True),
        (OLD, 2, "before_cluster", True),
        (OLD, 3, None, False),
        (NEW, 2, None, False),
        ("chosen", 2, None, False),
    ],
)
async def test_the_revision_of_a_caller_says_what_it_has_written(
    state, request_id, revision, doubt, has_settled
):
    """Revision 0 means no write, 1 an unacknowledged write, and 2 an acknowledged one.

    The state has not reached revision 3, so that revision says nothing.
    """
    caller = absence.Caller.of(session(revision), state)
    assert absence.doubt_of_caller(state, request_id, caller, ()) == doubt
    assert absence.has_settled(state, request_id, caller) == has_settled


@pytest.mark.parametrize(
    ("ulid", "age_ms", "predates"),
    [(OLD, 5_000, True), (OLD, 4_999, False), (NEW, 9_000, False), ("1", 9_000, False)],
)
async def test_only_an_old_branch_may_be_in_another_cluster(state, ulid, age_ms, predates):
    asked = state, "r", f"post-{ulid}", BEGUN_MS + age_ms
    assert absence.predates_cluster(*asked) == predates
    state.past = None
    assert not absence.predates_cluster(*asked)


async def test_look_ups_are_bounded_and_repeated_after_two_seconds(bench, state, monkeypatch):
    async def asked(wanted):
        """Asks for one branch per letter. Returns the letters in each resulting command."""
        before = len(bench.engine.proposed_of(LookUpBranches))
        for branch_id in wanted:
            asker.want("r1", branch_id, scope("post"))
        await advance(0.6)
        commands = bench.engine.proposed_of(LookUpBranches)[before:]
        return ["".join(one.branch_id for one in command.branches) for command in commands]

    monkeypatch.setattr(look_ups, "WANTED_MAX", 3)
    monkeypatch.setattr(look_ups, "BRANCHES_PER_COMMAND", 2)
    asker = look_ups.LookUps(bench.engine, bench.clock, bench.ids)
    assert await asked("a") == [], "no monitor could answer"
    state.add_name("post", "eu")
    bench.opened(branch("x"))
    assert await asked("xaabcd") == ["ab", "c"]
    for later_ms, expected in (1_999, []), (1, ["a"]):
        state.time_ms += later_ms
        assert await asked("a") == expected


@pytest.mark.parametrize(("region", "is_asked"), [("eu", False), ("us", True)])
async def test_a_release_in_the_region_of_the_wait_saves_the_look_up(
    bench, state, region, is_asked
):
    # semantics: T7, R6.5
    state.add_name("post", "eu")
    await bench.blocked(bench.wait(scope("post", region="eu"), required=("shed",)))
    bench.node.release((close("shed", region),))
    await advance(0.6)
    assert bool(bench.engine.proposed_of(LookUpBranches)) == is_asked


@pytest.mark.parametrize(
    ("idle", "share", "left"),
    [
        ("overdue_ttl_ms", 0.00001, 0),
        ("open_ttl_ms", 0.75, 20),
        ("open_ttl_ms", 0.78, 19),
        ("settled_ttl_ms", 0.9, 20),
        ("settled_ttl_ms", 0.93, 19),
    ],
)
async def test_the_fuller_the_state_the_sooner_open_requests_leave(bench, state, idle, share, left):
    """Of 20 open requests, `left` remain if the state fills `share` of its limit.

    The requests have been idle for as long as the limit named `idle` says.
    """
    for n in range(20):
        bench.opened(branch(f"b{n}", "eu"), request_id=f"r{n}")
    state.time_ms += getattr(bench.limits, idle)
    bench.engine.state_bytes_max = most = int(state.size_bytes / share)
    if command := Eviction(bench.engine, bench.limits, bench.ids, {}).next_command():
        assert command.lost_bytes_max == min(most // 20, 32 * 2**20)
        bench.elsewhere(command)
    assert (len(state.requests), command is None) == (left, left == 20)


@pytest.mark.parametrize(("early_ms", "kept"), [(1, ()), (0, ("r1",))])
async def test_a_wait_protects_its_request_one_pulse_before_the_expiry(
    bench, state, early_ms, kept
):
    limits, waits = bench.limits, SimpleNamespace(request_ids=lambda _count: ["r1"])
    bench.elsewhere(RegisterRequest(b"2", "r2", 0))
    state.time_ms = limits.pulse_elapsed_ms_max + early_ms
    bench.opened(branch("b", "eu"))
    state.time_ms = limits.settled_ttl_ms
    expiry = Expiry(bench.engine, limits, bench.clock, bench.ids, waits)
    await expiry.expire(bench.deadline_s)
    await expiry.evict(bench.deadline_s)
    assert [one.keep for one in bench.engine.proposed if isinstance(one, ExpireRequests)] == [kept]


@pytest.mark.parametrize(
    ("request_id", "has_written", "required", "doubt"),
    [
        ("chosen", True, (), "forgotten"),
        ("chosen", False, (), None),
        ("chosen", False, (f"post-{NEW}",), "forgotten"),
        ("chosen", False, (f"mail-{NEW}",), None),
        ("r1", True, (), None),
        ("expired", True, (), None),
        (NEW, True, (), None),
    ],
)
async def test_a_chosen_id_that_has_written_may_be_among_the_lost_ones(
    state, request_id, has_written, required, doubt
):
    # semantics: T3
    state.past.lost_range, state.past.horizons = IdRange(has_chosen=True), {"post-": BEGUN_MS + 1}
    state.expired_requests.add(["expired"], 0)
    caller = absence.Caller(has_written, has_written, names_cluster=False)
    assert absence.doubt_of_caller(state, request_id, caller, required) == doubt


@pytest.mark.parametrize(
    ("request_id", "revision", "has_settled"),
    [(OLD, 2, True), ("chosen", 2, True), ("chosen", 0, False), (NEW, 2, False)],
)
async def test_a_context_that_names_the_cluster_is_neither_foreign_nor_mistyped(
    state, request_id, revision, has_settled
):
    # semantics: T1, T6
    caller = absence.Caller.of(Freshness(Consistency.SESSION, revision, 7), state)
    assert absence.doubt_of_caller(state, request_id, caller, ()) is None
    assert absence.has_settled(state, request_id, caller) == has_settled


@pytest.mark.parametrize(
    ("has_past", "has_dropped", "request_id", "error", "is_settled"),
    [
        (False, False, "new", errors.RequestNotFound, True),
        (False, True, "new", errors.RequestNotFound, False),
        (False, True, "closed", errors.RequestExpired, False),
        (True, True, "new", errors.RequestNotFound, True),
        (True, True, "closed", errors.RequestExpired, True),
        (True, True, "open", errors.RequestExpired, False),
    ],
)
async def test_an_error_says_whether_the_request_is_known_to_have_nothing_open(
    bench, has_past, has_dropped, request_id, error, is_settled
):
    # semantics: G5, T3
    if has_past:
        bench.remembering()
    bench.opened(request_id="closed")
    bench.opened(branch("b", monitored=False), request_id="open")
    bench.elsewhere(*[ExpireRequests(b"e", 0, 0, 1_000, (), 9)] * has_dropped)
    found = absence.absence_error(bench.engine.machine.state, request_id)
    assert (type(found), found.details) == (error, {"settled": "true"} if is_settled else {})


@pytest.mark.parametrize(("later_ms", "predates"), [(-1, True), (0, False)])
async def test_a_new_cluster_vouches_for_all_that_was_written_since_its_leader_started(
    bench, later_ms, predates
):
    # semantics: T6
    written = f"post-{ulid(bench.clock.wall_ms() + later_ms)}"
    await bench.pulses(6)
    error = await failure_of(bench.wait(required=(written,), timeout_s=0))
    assert isinstance(error, errors.VisibilityUnknown) if predates else error is None
