"""What an operator wants to know first: which regions lag behind, and which waits are blocked.

Everything is derived from the state when somebody asks, so applying a command costs nothing more.
Each answer looks at a bounded part of the state, and says what it could not find out.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from itertools import chain, islice

from rendezvous_raft.cluster.core.model import Branch, State
from rendezvous_raft.cluster.node.calls import BlockedWait
from rendezvous_raft.cluster.node.descriptions import Descriptions
from rendezvous_raft.cluster.node.parked_waits import ParkedWaits
from rendezvous_raft.cluster.node.ports import Clock, Replicator
from rendezvous_raft.cluster.node.subscriptions import Subscriptions
from rendezvous_raft.types import ALL_REGIONS, Region, RequestId, Service, value

PLACES_MAX = 300
"""Pairs of a service and a region in one answer."""
REGIONS_MAX = 16
"""Regions of one service."""
GROUPS_EXAMINED_MAX = 2_000
FIRST_BRANCHES = 16
"""The oldest open branches of a service, which are examined for every region."""
BRANCHES_EXAMINED_MAX = 20_000
"""Further branches that one answer examines for all regions together: some milliseconds."""
CONDITIONS_EXAMINED_MAX = 500
WAITS_MAX = 20
UNMONITORED_LAG_S = 5.0
OVERDUE_LAG_S = 60.0
"""The lags that need an operator, without and with a monitor. The alerts use the same values."""

_Place = tuple[Service, Region]


@value
class Visibility:
    """How far a service lags behind in a region. The region `""` stands for any region."""

    service: Service
    region: Region
    monitors: int
    """The members of groups on all nodes, and the monitors without a group on this node."""
    lone_monitors: int
    """Of these, the monitors without a group, which only this node knows."""
    lag_s: float | None
    """The age of the oldest monitored branch that is open there, by the clocks of two nodes. 0 if
    there is none. None while the search has not reached it."""
    request_id: RequestId | None
    """The request of that branch."""


@value
class ServiceOverview:
    """The services and regions that this node knows of."""

    places: tuple[Visibility, ...]
    has_more: bool


@value
class WaitOverview:
    """The waits that are blocked on this node."""

    total: int
    oldest: tuple[BlockedWait, ...]


class Overview:
    """Summarises the local replica, the subscribers and the parked waits. Changes none of them."""

    def __init__(
        self,
        replicator: Replicator,
        clock: Clock,
        waits: ParkedWaits,
        subscriptions: Subscriptions,
        descriptions: Descriptions,
    ) -> None:
        self._replicator = replicator
        self._clock = clock
        self._waits = waits
        self._subscriptions = subscriptions
        self._descriptions = descriptions
        self._closed_up_to: dict[_Place, int] = {}
        """The sequence number up to which no branch is open in a place. A closed region never opens
        again, so a search continues there. It thus gets past the backlog of another region."""

    def services(self) -> ServiceOverview:
        """Returns the monitors and the visibility lag of each service in each of its regions."""
        state = self._replicator.machine.state
        places, has_more = _places(state)
        self._closed_up_to = {place: self._closed_up_to.get(place, 0) for place in places}
        oldest: dict[_Place, Branch | None] = {}
        for place in places:
            self._search(state, place, FIRST_BRANCHES, oldest)
        unfinished = [place for place in places if place not in oldest]
        for place in unfinished:
            self._search(state, place, BRANCHES_EXAMINED_MAX // len(unfinished), oldest)
        in_groups: Counter[_Place] = Counter()
        for (service, region, _), members in islice(state.groups.items(), GROUPS_EXAMINED_MAX):
            in_groups[service, region] += len(members)
        now_ms = self._clock.wall_ms()
        found = []
        for place in sorted(places):
            branch = oldest.get(place)
            lag_s = 0.0 if branch is None else max(1, now_ms - branch.at_ms) / 1000
            lone = self._subscriptions.count_lone_monitors(*place)
            if place[1] != ALL_REGIONS:  # a client of the original Rendezvous may watch them all
                lone += self._subscriptions.count_lone_monitors(place[0], ALL_REGIONS)
            found.append(
                Visibility(
                    *place,
                    monitors=in_groups[place] + lone,
                    lone_monitors=lone,
                    lag_s=lag_s if place in oldest else None,
                    request_id=None if branch is None else branch.request_id,
                )
            )
        return ServiceOverview(tuple(found), has_more)

    def _search(
        self, state: State, place: _Place, count_max: int, oldest: dict[_Place, Branch | None]
    ) -> None:
        """Adds the oldest open branch of a place to `oldest`, or None if there is none.

        Adds nothing if `count_max` branches are not enough to find that out.
        """
        service, region = place
        queue = state.queues.get(service)
        sequence, left = self._closed_up_to[place], count_max
        for branch in islice(queue.after(sequence), count_max) if queue else ():
            if branch.is_open_in(region):
                oldest[place] = branch
                break
            sequence, left = branch.sequence, left - 1
        if left:
            oldest.setdefault(place, None)
        self._closed_up_to[place] = sequence

    def waits(self) -> WaitOverview:
        """Returns the oldest blocked waits among those of the requests that blocked first."""
        firsts = [*islice(self._waits.firsts(), CONDITIONS_EXAMINED_MAX)]
        firsts.sort(key=lambda waiter: waiter.since_s)
        return WaitOverview(
            total=len(self._waits),
            oldest=tuple(map(self._descriptions.describe_wait, firsts[:WAITS_MAX])),
        )


def lag_problems(*, service: str, region: str, monitors: int, lag_s: float | None) -> list[str]:
    """Returns why the open branches of a service need an operator, the likely cause first.

    The sentences contain no measurement, so those of different nodes can be compared.
    """
    where, found = region or "some region", []
    if not monitors and (lag_s or 0) >= UNMONITORED_LAG_S:
        found.append(f"{service} lags in {where}, where it has no monitor")
    if (lag_s or 0) >= OVERDUE_LAG_S:
        found.append(f"{service} lags in {where} by more than {OVERDUE_LAG_S:g} s")
    return found


def _places(state: State) -> tuple[list[_Place], bool]:
    """Returns the places to show, and whether there are more. Open branches come first."""
    places: list[_Place] = []
    has_more = False
    idle = (service for service in state.announced if service not in state.queues)
    for service in chain(state.queues, idle):
        regions = list(dict.fromkeys(_regions(state, service))) or [ALL_REGIONS]
        has_more |= len(regions) > REGIONS_MAX
        places += ((service, region) for region in regions[:REGIONS_MAX])
        if len(places) > PLACES_MAX:
            return places[:PLACES_MAX], True
    return places, has_more


def _regions(state: State, service: Service) -> Iterator[Region]:
    """Yields the regions in which a service has had monitors, or has its oldest open branches."""
    yield from islice(state.announced.get(service, ()), REGIONS_MAX + 1)
    if queue := state.queues.get(service):
        for regions in {branch.regions: None for branch in islice(queue.after(0), FIRST_BRANCHES)}:
            yield from regions[: REGIONS_MAX + 1]
