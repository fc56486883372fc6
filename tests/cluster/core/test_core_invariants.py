"""The invariants see what is broken: each is broken once by hand."""

from __future__ import annotations

from collections.abc import Callable

import pytest
from core_builders import Log, branch, scope

from rendezvous_raft.cluster.core.invariants import History, check_basic, check_delta
from rendezvous_raft.cluster.core.model import State
from rendezvous_raft.types import (
    BranchId,
    LeaseId,
    Region,
    RequestId,
    Revision,
    Service,
    SubscriberId,
)

R1, R2, B1 = RequestId("r1"), RequestId("r2"), BranchId("b1")
GONE = RequestId("gone")


@pytest.fixture
def state() -> State:
    """r1 is open in eu, closed in us; r2 is settled; one lease, one expired request."""
    log = Log()
    log.add(branch("dead"), request_id=GONE)
    log.expire()
    log.pulse(5)
    log.add(branch("b1", "eu", "us"), branch("b2", "eu"))
    log.close("b1", "us")
    log.add(branch("b3", "eu"), request_id="r2")
    log.close("b3", "eu")
    log.register("r3")
    log.begin_wait("w", scope(zone=""))
    log.join("m", service="post")
    log.machine.state.numbers["n1"] = 1
    return log.machine.state


def swap(order: dict[RequestId, None]) -> None:
    first = next(iter(order))
    order[first] = order.pop(first)


def add_order(state: State) -> None:
    state.settled_order[R1] = state.open_order[R1]


def drop_order(state: State) -> None:
    del state.open_order[R1]


def wrong_order(state: State) -> None:
    state.settled_order[R1] = state.open_order.pop(R1)


def future(state: State) -> None:
    state.requests[R1].last_activity_ms = 6


def unsorted(state: State) -> None:
    state.requests[R2].last_activity_ms = 3
    swap(state.settled_order)


def mask(state: State) -> None:
    state.branches[B1].open_mask = 0


def high_bit(state: State) -> None:
    state.branches[B1].open_mask |= 1 << 2


def stolen(state: State) -> None:
    state.branches[B1].request_id = R2


def regions(state: State) -> None:
    state.branches[B1].template.regions = (Region("us"), Region("eu"))


def index(state: State) -> None:
    del state.branch_index[B1]


def queue(state: State) -> None:
    state.queues[Service("post")].remove(state.branches[B1])


def queue_order(state: State) -> None:
    queue, branch = state.queues[Service("post")], state.branches[B1]
    queue.remove(branch)
    queue.add([branch])


def counts(state: State) -> None:
    state.open_by_region[Region("eu")] = 9


def branches_open(state: State) -> None:
    state.branches_open = 9


def leases(state: State) -> None:
    del state.leases[LeaseId("w")]


def members(state: State) -> None:
    del state.group_members[SubscriberId("m")]


def other_group(state: State) -> None:
    state.group_members[SubscriberId("m")].key = (Service("post"), Region("us"), "g")


def empty_group(state: State) -> None:
    state.groups[Service("post"), Region("us"), "g"] = {}


def ghost(state: State) -> None:
    state.open_order[RequestId("ghost")] = state.open_order[R1]


def risen(state: State) -> None:
    state.expired_requests.add((R1,), 9)


def template(state: State) -> None:
    state.branches[B1].template.branches += 1


def region_set(state: State) -> None:
    state.branches[B1].template.region_set.templates += 1


def estimate(state: State) -> None:
    state.bytes_of_requests += 1


def request_count(state: State) -> None:
    state.request_count += 1


def sequence(state: State) -> None:
    state.requests[R1].sequence = 9


def hiding(state: State) -> None:
    state.leases_hiding.clear()


def by_request(state: State) -> None:
    state.leases_by_request.clear()


def announced(state: State) -> None:
    state.announced_count += 1


def risen_branch(state: State) -> None:
    state.expired_branches.add((B1,), 9)


@pytest.mark.parametrize(
    ("damage", "sentence"),
    [
        (add_order, "r1 is not in exactly one order"),
        (drop_order, "r1 is not in exactly one order"),
        (wrong_order, "r1 is in the order of the other state"),
        (future, "r1 was active in the future"),
        (unsorted, "an order is not by activity"),
        (mask, "r1: open branches differ from the masks"),
        (high_bit, "b1 is open in a region that it does not have"),
        (stolen, "b1 is in the wrong request"),
        (regions, "b1: regions are not a sorted set"),
        (index, "the index of branches differs from the requests"),
        (queue, "the queues differ from the open branches"),
        (queue_order, "the queues differ from the open branches"),
        (counts, "the counts per region differ from the open branches"),
        (branches_open, "the count of open branches is wrong"),
        (leases, "the indexes of leases differ"),
        (members, "the indexes of group members differ"),
        (other_group, "the indexes of group members differ"),
        (empty_group, "a group without members is kept"),
        (ghost, "the order of requests differs from the requests"),
        (risen, "r1 is both alive and expired"),
        (template, "the templates differ from the branches"),
        (region_set, "the combinations of regions differ from the branches"),
        (estimate, "the estimated memory differs from the requests"),
        (risen_branch, "b1 is both alive and expired"),
        (request_count, "the order of requests differs from the requests"),
        (sequence, "the order of requests differs from the requests"),
        (hiding, "the indexes of leases differ"),
        (by_request, "the indexes of leases differ"),
        (announced, "the counts of announced names are wrong"),
    ],
)
def test_a_broken_state_is_seen(
    state: State, damage: Callable[[State], None], sentence: str
) -> None:
    assert check_basic(state) == []
    damage(state)
    assert sentence in check_basic(state)


def revision(state: State) -> None:
    state.revision = Revision(0)


def time_back(state: State) -> None:
    state.time_ms = 0


def version(state: State) -> None:
    state.version = 0


def numbers(state: State) -> None:
    state.numbers.clear()


def opened(state: State) -> None:
    state.branches[B1].open_mask = 3


@pytest.mark.parametrize(
    ("damage", "sentence"),
    [
        (revision, "the revision went back"),
        (time_back, "cluster time went back"),
        (version, "the version went back"),
        (numbers, "a counter of request ids went back"),
        (opened, "b1 was opened again"),
    ],
)
def test_a_step_backwards_is_seen(
    state: State, damage: Callable[[State], None], sentence: str
) -> None:
    before = History(state)
    assert check_delta(before, state) == []
    damage(state)
    assert sentence in check_delta(before, state)
