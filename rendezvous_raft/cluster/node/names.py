"""Announces the services and regions that monitors watch, and finds mistyped ones (N1 to N3).

A mistyped name is no error to the cluster, because a monitor may start later. So answers only
report such names, and `oversights.py` keeps their waits from ending early.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Iterable, Iterator
from functools import lru_cache
from itertools import chain, islice

from rendezvous_raft import errors
from rendezvous_raft.cluster.core import queries
from rendezvous_raft.cluster.core.commands import (
    BACKLOGS_VERSION,
    COVERAGE_VERSION,
    AnnounceNames,
    Command,
    CoverRegions,
    NewBranch,
    Scope,
)
from rendezvous_raft.cluster.core.model import Branch, Request, State
from rendezvous_raft.cluster.node.calls import UnannouncedName
from rendezvous_raft.cluster.node.ports import Clock, IdSource, Replicator
from rendezvous_raft.types import ALL_REGIONS, Region, RequestId, Service, Tag

REPORTED_MAX = 4
"""Names in one answer."""
COMPARED_MAX = 500
"""Known names among which the nearest one is chosen."""
BRANCHES_EXAMINED_MAX = 16
"""Open branches of a request in which a wait looks for names."""
LIKENESS_MIN = 0.5
"""Names that are so alike may be two spellings of one name."""
HINT_LIKENESS_MIN = 0.3
"""A list offers a known service instead of an unknown one if they are so alike."""
NAMES_PER_COMMAND = 500
RENEWALS_PER_TTL = 4
"""How often a node renews a coverage within `coverage_ttl_ms`."""
ANNOUNCE_S = 2.0
"""How long one attempt to announce may take."""


class Names:
    """The announced names, as this node keeps and uses them.

    `watched` returns the services and regions of the monitors that are subscribed on this node,
    and `covered` what these monitors cover (A1).
    """

    def __init__(
        self,
        replicator: Replicator,
        clock: Clock,
        ids: IdSource,
        watched: Callable[[], Iterable[tuple[Service, Region]]],
        covered: Callable[[], Iterable[tuple[Service, Region, Tag]]],
    ) -> None:
        self._replicator = replicator
        self._clock = clock
        self._ids = ids
        self._watched = watched
        self._covered = covered
        self.expects_monitors = True
        """False: while no name is announced, writers close their branches in another way."""
        self._announcing: asyncio.Task[None] | None = None

    def keep(self) -> None:
        """Announces the watched names that the state lacks, and renews their coverage. No wait."""
        is_idle = self._announcing is None or self._announcing.done()
        if is_idle and (self._lacking() or self._to_cover()):
            self._announcing = asyncio.get_running_loop().create_task(self._announce())

    async def close(self) -> None:
        """Stops announcing."""
        if self._announcing is not None:
            self._announcing.cancel()
            await asyncio.gather(self._announcing, return_exceptions=True)

    def _lacking(self) -> tuple[tuple[Service, Region], ...]:
        machine = self._replicator.machine
        state = machine.state
        # A new cluster activates its version in a moment. A name that it listed before that would
        # look protected although no coverage could begin.
        is_new = state.version < BACKLOGS_VERSION and any(self._covered())
        if is_new or state.announced_count >= machine.limits.announced_max:
            return ()
        lacking = (name for name in self._watched() if not state.is_announced(*name))
        return tuple(islice(lacking, NAMES_PER_COMMAND))

    def _to_cover(self) -> tuple[tuple[Service, Region, Tag], ...]:
        state, limits = self._replicator.machine.state, self._replicator.machine.limits
        # A stored state keeps its older rules until the leader activates the newest version.
        if state.version < COVERAGE_VERSION:
            return ()
        due_ms = state.time_ms - limits.coverage_ttl_ms // RENEWALS_PER_TTL

        def is_due(service: Service, region: Region, tag: Tag) -> bool:
            if known := state.coverages.get(service, {}).get((region, tag)):
                return known.renewed_ms <= due_ms
            may_announce = state.announced_count < limits.announced_max
            has_room = state.coverage_count < limits.announced_max
            return has_room and (may_announce or state.is_announced(service, region))

        return tuple(islice((one for one in self._covered() if is_due(*one)), NAMES_PER_COMMAND))

    def _next_command(self) -> Command | None:
        # Coverage comes first, because the state treats a region that it announces as new.
        if covered := self._to_cover():
            return CoverRegions(self._ids.command_id(), covered, self._clock.wall_ms())
        names = self._lacking()
        return AnnounceNames(self._ids.command_id(), names) if names else None

    async def _announce(self) -> None:
        while command := self._next_command():
            deadline_s = self._clock.monotonic_s() + ANNOUNCE_S
            try:
                await self._replicator.propose(command, deadline_s=deadline_s)
            except errors.RendezvousError:
                return  # the housekeeping calls `keep` again

    def of_branches(self, branches: Iterable[NewBranch]) -> tuple[UnannouncedName, ...]:
        """Returns the names of monitored branches that no monitor has announced (N3)."""
        state = self._replicator.machine.state
        if not state.announced and not self.expects_monitors:
            return ()
        return self._report(_of_branches(state, branches))

    def of_wait(self, request_id: RequestId, scope: Scope) -> tuple[UnannouncedName, ...]:
        """Returns the names because of which a wait may overlook a write (N2)."""
        if not scope.region and not scope.services:  # the wait covers all names
            return ()
        state = self._replicator.machine.state
        if _is_plainly_right(state, state.requests.get_open(request_id), scope):
            return ()
        request = state.requests.get(request_id)
        # Without monitors, the only names to compare with are those of the request.
        if not state.announced and (request is None or queries.is_known(request, scope)):
            return ()
        return self._report(_of_wait(state, request, scope))

    def _report(self, names: Iterator[UnannouncedName]) -> tuple[UnannouncedName, ...]:
        found = tuple(islice(names, REPORTED_MAX))
        if len(found) > 1:
            found = tuple(dict.fromkeys(found))
        return found if found and self._knows_all_monitors() else ()

    def _knows_all_monitors(self) -> bool:
        is_announcing = self._announcing is not None and not self._announcing.done()
        is_announcing = is_announcing and bool(self._lacking())  # it may only renew
        # A new cluster has no past yet, and `_lacking` holds its monitors' names back.
        return self._replicator.machine.state.past is not None and not is_announcing


def _of_branches(state: State, branches: Iterable[NewBranch | Branch]) -> Iterator[UnannouncedName]:
    seen: set[tuple[Service, tuple[Region, ...]]] = set()
    for branch in branches:
        service, regions = names = branch.service, branch.regions
        if not branch.monitored or names in seen:
            continue
        seen.add(names)
        announced = state.announced.get(service)
        if announced is None:
            yield UnannouncedName(service, ALL_REGIONS, nearest(service, state.announced))
            continue
        for region in regions:
            if region not in announced:
                yield UnannouncedName(service, region, nearest(region, announced))


def _is_plainly_right(state: State, request: Request | None, scope: Scope) -> bool:
    """Returns True for the usual wait: monitors watch its names, and its request has no others."""
    region = scope.region
    if region not in state.announced_regions:
        return False
    for service in scope.services:
        if region not in state.announced.get(service, ()):
            return False
    if request is not None:
        for branch in islice(request.open_branches.values(), BRANCHES_EXAMINED_MAX):
            if _may_be_meant(state, branch, scope, 0):
                return False
    return True


def _of_wait(state: State, request: Request | None, scope: Scope) -> Iterator[UnannouncedName]:
    region = scope.region
    branches = (
        list(islice(request.open_branches.values(), BRANCHES_EXAMINED_MAX)) if request else []
    )
    for service in scope.services:
        if service not in state.announced and not _uses(request, Scope((service,))):
            known = chain((branch.service for branch in branches), state.announced)
            yield UnannouncedName(service, ALL_REGIONS, nearest(service, known))
    watched: list[Collection[Region]] = [
        state.announced[service] for service in scope.services if service in state.announced
    ] or [state.announced_regions]
    is_watched = not region or any(region in regions for regions in watched)
    if not is_watched and not _has_region(state, request, scope, branches):
        regions = chain(*(branch.regions for branch in branches), *watched)
        service = scope.services[0] if len(scope.services) == 1 else queries.ANY_SERVICE
        yield UnannouncedName(service, region, nearest(region, regions))
    elif state.announced and branches:
        # The mistake may be the writer's, which does not wait for the answer to its registration.
        likeness_min = LIKENESS_MIN if _uses(request, Scope(scope.services, region)) else 0
        meant = (b for b in branches if _may_be_meant(state, b, scope, likeness_min))
        yield from _of_branches(state, meant)


def _uses(request: Request | None, scope: Scope) -> bool:
    return request is not None and queries.may_block(request, scope)


def _has_region(
    state: State, request: Request | None, scope: Scope, branches: list[Branch]
) -> bool:
    """Returns whether the request uses the region of a wait, by its name or by global branches."""
    place, services = Scope(region=scope.region), scope.services
    if request is not None and queries.is_known(request, place):
        return True
    is_regional = any(service in state.announced for service in services) or any(
        branch.regions for branch in branches if not services or branch.service in services
    )
    return not is_regional and _uses(request, place)


def _may_be_meant(state: State, branch: Branch, scope: Scope, likeness_min: float) -> bool:
    """Returns whether a branch is outside a scope by a name that its writer may have mistyped."""
    if scope.services and branch.service not in scope.services:
        return branch.service not in state.announced and any(
            _likeness(branch.service, service) >= likeness_min for service in scope.services
        )
    return bool(scope.region and branch.regions) and scope.region not in branch.regions


def resembles(name: str, other: str) -> bool:
    """Returns whether one name may be a misspelling of the other."""
    return _likeness(name, other) >= LIKENESS_MIN


def nearest(name: str, known: Iterable[str], *, likeness_min: float = 0) -> str:
    """Returns the known name that is most like a name, or `""` if none is similar enough.

    Example:
        >>> nearest("US", ["eu", "us", "us-east"])
        'us'
    """
    found = _nearest(name, tuple(islice(known, COMPARED_MAX)))
    return "" if likeness_min and _likeness(name, found) < likeness_min else found


@lru_cache(maxsize=256)
def _nearest(name: str, known: tuple[str, ...]) -> str:
    return max(known, key=lambda other: _likeness(name, other), default="")


def _likeness(name: str, other: str) -> float:
    """Returns a number from 0 to 1."""
    # Not difflib: its time is quadratic in the length of names, which callers choose.
    own, theirs = _fragments(name), _fragments(other)
    shared = len(own & theirs)
    return shared / (len(own) + len(theirs) - shared)


@lru_cache(maxsize=2 * COMPARED_MAX)
def _fragments(name: str) -> frozenset[str]:
    """Returns the letters of a name, and its pairs of letters."""
    text = f" {name.casefold()} "
    return frozenset(text).union(text[i : i + 2] for i in range(len(text) - 1))
