"""Where dropped requests were still open, and when their writes have arrived there (T8, T9).

A lost region leaves more open requests than any memory holds. But they all lack the same thing: one
service's writes in one region. So the state keeps one `Backlog` for each such place, of bounded
size, and only waits that cover the place are in doubt.

A backlog ends without the ids of its writes, because most replicas apply commits in order:

1. A monitor has seen the write W in some region, so W had committed by then.
2. A write X of the same service and tag began later, so it committed after W.
3. A monitor sees X in the region of the backlog. That region therefore has W.

Only a close with `in_order` counts for 1 and 3. Without step 1, W may have stayed uncommitted for
an hour. Step 2 needs one database behind the service and tag. A second one that is stuck would
leave its writes open, so the proof also waits for those that the state still holds.

A dropped branch that lacked a covered region (`coverage.py`) joins a backlog there in the same way.

`machine.py` calls the functions that change the state.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import reduce
from itertools import islice

from rendezvous_raft.cluster.core import coverage
from rendezvous_raft.cluster.core.commands import Scope
from rendezvous_raft.cluster.core.model import Branch, Request, State
from rendezvous_raft.cluster.core.past import (
    ANY_TAG,
    NO_REGION,
    Backlog,
    Commit,
    IdRange,
    Past,
    Place,
    horizon_key,
    prefix_of,
    split_branch_id,
    time_in,
)
from rendezvous_raft.protocol.horizon import AGE_MS
from rendezvous_raft.types import ALL_REGIONS, BranchKind, Region, RequestId, Service

BACKLOGS_MAX = 1_000
"""A request that would need a further backlog is in doubt everywhere."""
TAGS_MAX = 64
"""Tags of a service that have their own backlogs in a region. More tags share one."""
ORDERED_MAX = 10_000
"""Services of which the state knows that they replicate in order."""
SKEW_MS = 1_000
"""How much later than a commit a write must begin, because different clocks measure the two."""
EXAMINED_MAX = 20_000
"""Open branches that one command examines for proofs: about 10 ms."""
SPARED_MAX = 1_000
"""Branches of the requests that an eviction leaves in the state for later proofs."""


def blocking(
    state: State, request_id: RequestId, scope: Scope, *, has_written: bool
) -> Iterator[Place]:
    """Yields the places in a scope where a dropped branch of a request may be open (T8).

    Without its hash, a chosen id could also be a new one. It counts with `has_written`, or if the
    backlog ends when the region has caught up: until then, the region lacks new writes as well.
    """
    time_ms = time_in(request_id)
    # The dependants of a service have left the state with their branches.
    services = () if scope.wait_dependencies else scope.services
    for place, backlog in state.past.backlogs.items() if state.past else ():
        may_be_old = time_ms or has_written or place.commit is Commit.SEEN
        if (
            backlog.requests.covers(time_ms)
            and _is_in_region(state, place, scope.region)
            and (not services or place.service in services)
            and (not scope.tag or place.tag in (scope.tag, ANY_TAG))
            and not (time_ms and time_ms + backlog.lead_ms < backlog.proven_ms)
            and ((backlog.blurred.covers(time_ms) and may_be_old) or request_id in backlog.ids)
        ):
            yield place


def _is_in_region(state: State, place: Place, region: Region) -> bool:
    if region:
        return place.region in (region, ALL_REGIONS)
    return place.commit is not Commit.UNLISTED or any(
        one.is_live
        for (covered, _), one in state.coverages.get(place.service, {}).items()
        if covered == place.region
    )


def can_end(past: Past, place: Place) -> bool:
    """Returns whether a monitor can be expected to end the backlog of a place."""
    if place.commit in (Commit.UNSEEN, Commit.UNLISTED):
        return place.service in past.ordered
    return place.commit is Commit.SEEN


def add_request(state: State, past: Past, request: Request) -> bool:
    """Adds a dropped request to the backlogs of its open branches. False: there is no room."""
    places = _lacking_places(state, past, request) if state.coverages else {}
    for branch in request.open_branches.values():
        commit, committed_ms = _commit_of(past, branch)
        for region in _open_regions(branch):
            place = Place(branch.service, branch.tag, region, commit)
            places[place] = max(committed_ms, places.get(place, 0))
    request_ms = time_in(request.request_id) if places else 0
    for place, committed_ms in places.items():
        backlog = _backlog_for(past, place)
        if backlog is None:
            return False
        backlog.ids.add((request.request_id,), 0)  # one time for all, so that pages fill
        backlog.requests = backlog.requests.joined(IdRange(request_ms, request_ms, not request_ms))
        backlog.committed_ms = max(backlog.committed_ms, committed_ms)
        backlog.proven_ms = min(backlog.proven_ms, committed_ms)
        if request_ms:
            backlog.lead_ms = max(backlog.lead_ms, committed_ms - request_ms)
        if place.commit is not Commit.UNLISTED:  # a monitor that covers it has one database
            backlog.examined, backlog.sequence = 0, state.branch_sequence
    return True


def _lacking_places(state: State, past: Past, request: Request) -> dict[Place, int]:
    """Returns where nothing proves the writes of a request, and when they had committed (A5)."""
    places: dict[Place, int] = {}
    for branch in request.branches:
        for region in coverage.unconfirmed(state, branch):
            closed_ms = max(one or 0 for one in branch.closed_at_ms or (0,))
            committed_ms = _commit_of(past, branch)[1] if branch.open_mask else closed_ms + SKEW_MS
            covering = coverage.of_region(state, branch.service, branch.tag, region)
            if all(one.arrived_ms <= committed_ms for one in covering):
                place = Place(branch.service, branch.tag, region, Commit.UNLISTED)
                places[place] = max(committed_ms, places.get(place, 0))
    return places


def add_new_region(past: Past, service: Service, region: Region, at_ms: int) -> None:
    """Doubts in a new region the requests that were dropped before it had a monitor (A5.1).

    The state does not know which of them wrote to the service. So only a doubt that can end begins.
    """
    dropped = reduce(IdRange.joined, (one.requests for one in past.settlements), past.forgotten)
    if service not in past.ordered or not dropped.last_ms:
        return
    if backlog := _backlog_for(past, Place(service, ANY_TAG, region, Commit.UNLISTED)):
        ids = IdRange(min(dropped.first_ms, at_ms), min(dropped.last_ms, at_ms))
        backlog.absorb(Backlog(ids, ids, at_ms + SKEW_MS, AGE_MS))
    past.weigh_backlogs()


def forget_region(past: Past, service: Service, region: Region) -> None:
    """Ends the backlogs that a region has only because a monitor covered it."""
    for place in list(past.backlogs):
        if (place.service, place.region, place.commit) == (service, region, Commit.UNLISTED):
            del past.backlogs[place]
    past.weigh_backlogs()


def is_catching_up(past: Past, prefix: str, region: Region) -> bool:
    """Returns whether a region may lack writes that were closed in all their own regions."""
    return any(
        place.commit is Commit.UNLISTED
        and place.region == region
        and prefix_of(place.service) == prefix
        for place in past.backlogs
    )


def _commit_of(past: Past, branch: Branch) -> tuple[Commit, int]:
    """Returns what is known about the commit of a write, and a time that is not before it."""
    if (seen_ms := past.seen.get(branch.branch_id)) is not None:
        return Commit.SEEN, seen_ms + SKEW_MS
    return Commit.UNSEEN if branch.is_listed else Commit.UNWATCHED, branch.at_ms + AGE_MS


def _open_regions(branch: Branch) -> tuple[Region, ...]:
    is_global = branch.kind is BranchKind.GLOBAL
    return branch.open_regions() or (ALL_REGIONS if is_global else NO_REGION,)


def _backlog_for(past: Past, place: Place) -> Backlog | None:
    """Returns the backlog for a place: its own, the one that tags share, or a new one."""
    backlogs, shared = past.backlogs, place._replace(tag=ANY_TAG)
    if backlog := backlogs.get(place) or backlogs.get(shared):
        return backlog
    if len(backlogs) >= BACKLOGS_MAX:
        return None
    tagged = [one for one in backlogs if (one[0], one[2:]) == (place[0], place[2:])]
    if len(tagged) < TAGS_MAX:
        return backlogs.setdefault(place, Backlog())
    merged = backlogs[shared] = Backlog()
    for one in tagged:
        merged.absorb(backlogs.pop(one))
    return merged


def note_close(state: State, past: Past, branch: Branch, region: Region, at_ms: int) -> None:
    """Notes that a monitor has seen a write on replicas that apply commits in order (T9)."""
    service = branch.service
    if branch.open_mask:
        for branch_id in branch.branch_ids:
            past.seen.setdefault(branch_id, at_ms)
    if service not in past.ordered and len(past.ordered) < ORDERED_MAX:
        past.ordered[service] = None
    for covering in coverage.of_region(state, service, branch.tag, region):
        covering.arrived_ms = max(covering.arrived_ms, _begun_ms(branch))
    if past.backlogs:
        for tag in branch.tag, ANY_TAG:
            for commit in Commit.SEEN, Commit.UNSEEN, Commit.UNLISTED:
                if backlog := past.backlogs.get(Place(service, tag, region, commit)):
                    backlog.arrived_ms = max(backlog.arrived_ms, _begun_ms(branch))


def _begun_ms(branch: Branch) -> int:
    """Returns a time that is not after the commit of a write. Its registration may be late.

    For a run, it is that of the latest write.
    """
    return min(split_branch_id(max(branch.branch_ids))[1], branch.at_ms) or branch.at_ms - AGE_MS


def can_prove(state: State) -> bool:
    """Returns whether `prove` has something to do."""
    return any(
        not any(_holds_up(branch, place) for branch in islice(_earlier(state, place, backlog), 1))
        for place, backlog in _with_news(state)
    )


def prove(state: State, past: Past) -> None:
    """Ends the doubt about the writes that later ones have proven, and the empty backlogs (T9)."""
    room = EXAMINED_MAX
    for place, backlog in _with_news(state):
        for branch in _earlier(state, place, backlog):
            if not room or _holds_up(branch, place):
                break
            backlog.examined, room = branch.sequence, room - 1
        else:
            backlog.proven_ms = backlog.arrived_ms
            if place.region:
                key = horizon_key(prefix_of(place.service), place.region)
                past.move_horizons(((key, backlog.proven_ms - AGE_MS),))
            if backlog.committed_ms < backlog.proven_ms:
                del past.backlogs[place]
    past.weigh_backlogs()


def _with_news(state: State) -> list[tuple[Place, Backlog]]:
    """Returns the backlogs that a later write has reached since their last proof."""
    if state.past is None or (state.sharding and state.sharding.parts_adopted):
        return []  # the open branches of a shard are still on their way
    return [item for item in state.past.backlogs.items() if item[1].proven_ms < item[1].arrived_ms]


def _earlier(state: State, place: Place, backlog: Backlog) -> Iterator[Branch]:
    """Yields the unexamined open branches of the service from before the backlog last grew."""
    queue = state.queues.get(place.service)
    for branch in queue.after(backlog.examined) if queue else ():
        if branch.sequence > backlog.sequence:
            return
        yield branch


def _holds_up(branch: Branch, place: Place) -> bool:
    """Returns whether an open branch shows that a place has not caught up (T9.2).

    One that is open everywhere may never commit, and says nothing about writes that have.
    """
    return (
        place.tag in (branch.tag, ANY_TAG)
        and place.region in _open_regions(branch)
        and (place.commit is Commit.UNSEEN or branch.closed_at_ms is not None)
    )


def last_writes(past: Past, requests: list[Request]) -> list[RequestId]:
    """Returns those of some requests whose writes no other one of them could prove (T9.3).

    If they were evicted, a region that returns after the last write would keep its doubt.
    """
    latest: dict[tuple[str, str, str], int] = {}
    writes: list[tuple[Request, tuple[str, str, str], int]] = []
    for request in requests:
        for branch in request.open_branches.values():
            if (seen_ms := past.seen.get(branch.branch_id)) is None:
                continue
            begun_ms = _begun_ms(branch)
            for region in branch.open_regions():
                is_shared = Place(branch.service, ANY_TAG, region, Commit.SEEN) in past.backlogs
                key = branch.service, ANY_TAG if is_shared else branch.tag, region
                latest[key] = max(begun_ms, latest.get(key, 0))
                writes.append((request, key, max(seen_ms + SKEW_MS, begun_ms)))
    unproven = dict.fromkeys(request for request, key, at_ms in writes if at_ms >= latest[key])
    spared, room = [], SPARED_MAX
    for request in unproven:
        if len(request.branches) <= room:
            spared.append(request.request_id)
            room -= len(request.branches)
    return spared
