"""What the service means: a model of the semantics in plain dictionaries.

Read it beside docs/semantics-rules.txt, whose rules it names in brackets. It shares no code with
the product. The state machine keeps masks, queues, orders and counts; the model keeps a few facts
and searches all of them for every answer. It is slow, and it knows no limits (L3).

Some terms of the rules recur here. A request *expires* after a time without activity, and leaves a
*tombstone*. A later registration *revives* it. A *lease* tells all nodes of a blocked wait.
`Memory` has what a cluster remembers beyond the tombstones, once `begin_past` has turned that on.

When the product and the model disagree, one of them is wrong, and the rules decide which.
"""

from __future__ import annotations

import copy
import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple, TypeVar

from chaos.semantics.memory import (
    COVERAGE_TTL_MS,
    HOUR_MS,
    Dropped,
    Memory,
    Search,
    resembles,
    time_of,
)

T = TypeVar("T")

EVERYWHERE = ""
"""The place where a global branch is open. As the region of a question it means "any region"."""
NOWHERE = "\0"
"""The place where a branch of no region is open. No region can have this name (G1)."""


class Branch(NamedTuple):
    """A branch as its caller describes it."""

    name: str
    service: str
    regions: tuple[str, ...] = ()
    """Sorted. Empty for a global branch, `(NOWHERE,)` for a branch of no region."""
    tag: str = ""
    zone: str = ""
    parent: str = ""
    monitored: bool = True
    locator: bytes = b""

    @property
    def places(self) -> tuple[str, ...]:
        """Where the branch is open when it is registered."""
        return self.regions or (EVERYWHERE,)


class Scope(NamedTuple):
    """What a wait or a check looks at. A zone of None was not given."""

    services: tuple[str, ...] = ()
    region: str = ""
    tag: str = ""
    zone: str | None = None
    waiter: str = ""
    """The service that waits."""
    dependants: bool = False
    """Whether services that depend on the named ones count too."""


class Activity(NamedTuple):
    """The last activity of a request."""

    time_ms: int
    number: int
    """Orders the activities that have the same time."""


class Expired(NamedTuple):
    """What is remembered of an expired request."""

    time_ms: int
    branches: tuple[str, ...]
    request: str
    is_judged: bool
    """Whether the service knows how the request ended."""
    proofs: tuple[tuple[str, str, int], ...] | None
    """The request's entries for `Memory.proofs`. None if it is lost."""


class Lease(NamedTuple):
    """A blocked wait that every node knows of."""

    request: str
    scope: Scope
    node: str
    ends_ms: int


class Member(NamedTuple):
    """A subscription that shares branches with the others of its group."""

    group: tuple[str, str, str]
    """Service, region and name."""
    tags: tuple[str, ...]
    node: str
    ends_ms: int


class Answer(NamedTuple):
    """The answer that the service must give to a write."""

    word: str
    """The outcome, such as `created` or `branch_conflict`."""
    about: str = ""
    """The id that a refusal is about; empty if nothing was refused."""


@dataclass
class Model:
    """The state of the service at one revision."""

    revision: int = 0
    time_ms: int = 0
    version: int = 1
    """The newest commands that every node understands."""
    requests: dict[str, Activity] = field(default_factory=dict)
    """The requests that have not expired, in the order of their registration."""
    branches: dict[str, tuple[str, Branch]] = field(default_factory=dict)
    """The request and the description of each branch, in the order of their registration."""
    open: dict[tuple[str, str], None] = field(default_factory=dict)
    """Pairs of a branch and a place where it is open."""
    listed: dict[str, tuple[str, ...]] = field(default_factory=dict)
    """The regions that the writer of each branch has listed. `branches` may have more (A2)."""
    withdrawn: set[str] = field(default_factory=set)
    """The branches that were closed everywhere at once, since version 8."""
    tombstones: list[Expired] = field(default_factory=list)
    """The tombstones, the oldest first. A revived request can have several."""
    has_dropped: bool = False
    memory: Memory = field(default_factory=Memory)
    leases: dict[str, Lease] = field(default_factory=dict)
    members: dict[str, Member] = field(default_factory=dict)
    numbers: dict[str, int] = field(default_factory=dict)
    """How many request numbers each prefix has used up."""
    answers: dict[bytes, tuple[int, Any]] = field(default_factory=dict)
    """The last answer to each command and its time, by command id."""
    answers_ttl_ms: int = 60_000
    activities: int = 0
    """How often a request was active."""
    wall_ms: int = 0
    """The wall clock of the current command."""

    @property
    def expired(self) -> dict[str, Expired]:
        """The requests that have a tombstone, and have not revived."""
        return {one.request: one for one in self.tombstones if one.request not in self.requests}

    def copy(self) -> Model:
        """Returns a copy that changes independently."""
        copied = Model(**{name: copy.copy(value) for name, value in vars(self).items()})
        copied.memory = Memory(
            **{name: copy.copy(value) for name, value in vars(self.memory).items()}
        )
        return copied

    def content(self) -> tuple[object, ...]:
        """Returns everything except the revision, the time and the remembered answers."""
        ignored = ("revision", "time_ms", "wall_ms", "answers")
        values = (value for name, value in vars(self).items() if name not in ignored)
        # The end of a coverage is a change, although only the time shows it here.
        renewals = self.memory.coverages.items()
        live = {key for key, at_ms in renewals if self.time_ms - at_ms < COVERAGE_TTL_MS}
        return *values, live, list(self.memory.searches)  # Equal dictionaries may differ in order.

    # Writes

    def once(self, command_id: bytes, act: Callable[[], T]) -> T:
        """Acts on a command, or returns the answer that the same command had before (5.3)."""
        answered_ms, _ = self.answers.get(command_id, (-self.answers_ttl_ms, None))
        if self.time_ms - answered_ms >= self.answers_ttl_ms:
            result = act()  # it may advance the time
            self.answers[command_id] = self.time_ms, result
        answer: T = self.answers[command_id][1]
        return answer

    def register_request(self, request: str) -> Answer:
        """Creates a request unless it exists (W1)."""
        if request in self.expired:
            return Answer("request_expired", request)
        if request in self.requests:
            return Answer("existed")
        self._touch(request)
        return Answer("created")

    def register(self, request: str, batch: Sequence[Branch], *, adds: bool = True) -> Answer:
        """Registers all branches of a batch or none (W2, W3). Known ones stay as they are (G2)."""
        is_numbered = any(re.fullmatch(rf"{re.escape(one)}_\d+", request) for one in self.numbers)
        may_revive = bool(batch) and self.memory.has_begun and not is_numbered
        if request in self.expired and not may_revive:
            return Answer("request_expired", request)  # T5
        known = {
            name: (owner, branch._replace(regions=self.listed[name]))
            for name, (owner, branch) in self.branches.items()
        }
        fresh = []
        for branch in batch:
            if branch.name in known:
                if known[branch.name] != (request, branch):
                    return Answer("branch_conflict", branch.name)
                continue
            parent = branch.parent
            regions = (EVERYWHERE, *self.memory.regions_of(parent.rpartition("-")[0]))
            if parent not in known and any(self.was_closed(parent, one) for one in regions):
                parent = ""
            for name in (branch.name, parent):
                if self.has_expired(name):
                    return Answer("branch_expired", name)
            if parent and parent not in known:
                return Answer("parent_unknown", parent)
            if parent and known[parent][0] != request:
                return Answer("parent_of_other_request", parent)
            known[branch.name] = (request, branch)
            fresh.append(branch)
        if fresh or request not in self.requests:
            self._touch(request)
        for branch in fresh:
            live = self.memory.covering(branch.service, branch.tag, self.time_ms)
            more = live if adds and _is_watched(branch) else set()  # A2
            stored = branch._replace(regions=tuple(sorted({*branch.regions, *more})))
            self.branches[branch.name], self.listed[branch.name] = (request, stored), branch.regions
            self.open |= {(branch.name, place): None for place in stored.places}
        for branch in fresh:
            self.memory.registered_ms[branch.name] = self.wall_ms
            if branch.parent and branch.parent not in known:
                self.memory.revived.add(request)
            search = self.memory.searches.get(branch.name)
            for region in search.found if search and search.service == branch.service else ():
                self.close(branch.name, region)  # T7
        return Answer("registered" if fresh else "existed")

    def register_numbered(
        self, request: str, prefix: str, batch: Sequence[Branch]
    ) -> tuple[Answer, str, list[str]]:
        """Registers under numbered ids (5.4). Returns the answer, the request and the branches."""
        used = self.numbers.get(prefix, 0)
        is_numbered = not request
        if is_numbered:
            request, used = _unused(prefix, used, {*self.requests, *self.expired})
        number = len(self.of(request))
        own = {name.removesuffix(f":{request}") for name in self.branches}
        own |= {branch.name for branch in batch}
        named = []
        for branch in batch:
            name = branch.name
            if not name:
                name, number = _unused(prefix, number, own)
            named.append(branch._replace(name=f"{name}:{request}"))
        answer = (
            self.register(request, named, adds=False)
            if named and request not in self.expired
            else self.register_request(request)
        )
        if is_numbered and not answer.about:
            self.numbers[prefix] = used
        return answer, request, [branch.name for branch in named]

    def close(
        self, name: str, region: str, *, everywhere: bool = False, in_order: bool = False
    ) -> Answer:
        """Closes a branch in one region or everywhere, for ever (W4, W6)."""
        if name not in self.branches:
            word = (
                "request_expired"
                if self.has_expired(name)
                else self.memory.find(name, region, self.time_ms)
            )
            return Answer(word, "" if word.endswith("closed") else name)
        request, branch = self.branches[name]
        search = self.memory.searches.get(name)
        if search and search.service == branch.service and region in self.unconfirmed(branch):  # A4
            return Answer(self.memory.find(name, region, self.time_ms))
        if not branch.regions and name in self.memory.searches:
            region = EVERYWHERE
        everywhere |= bool(branch.regions) and not (region or self.listed[name])  # W4.5
        if not everywhere and region not in branch.places:
            return Answer("region_not_of_branch", name)
        places = branch.places if everywhere else (region,)
        closing = [(name, place) for place in places if (name, place) in self.open]
        if not closing:
            return Answer("already_closed")
        for pair in closing:
            del self.open[pair]
        if everywhere and self.version >= 8:
            self.withdrawn.add(name)
        if everywhere and self.memory.has_begun and self.memory.regions_of(branch.service):
            self.memory.withdrawn.add(name)  # T4.2
        if in_order and not everywhere and branch.monitored and self._keeps_places:
            self._note_arrival(branch, region)
        self._touch(request)
        return Answer("closed")

    @property
    def _keeps_places(self) -> bool:
        """Whether the rules T8 and T9 apply."""
        return self.memory.has_begun and self.version >= 7

    def _note_arrival(self, branch: Branch, place: str) -> None:
        """Notes what a close with `in_order` proves (T9.1)."""
        memory = self.memory
        memory.seen_ms.setdefault(branch.name, self.wall_ms)
        registered_ms, id_ms = memory.registered_ms[branch.name], time_of(branch.name[-26:])
        begun_ms = min(id_ms, registered_ms) if id_ms else registered_ms - HOUR_MS
        memory.arrivals.append((branch.service, branch.tag, place, begun_ms))

    def _touch(self, request: str) -> None:
        """Notes activity of a request, which creates or revives it if necessary."""
        memory = self.memory
        if request not in self.requests and memory.has_begun:
            if self.is_in_doubt(request):
                memory.lost.add(request)
            times = memory.forgotten_ms
            may_be_forgotten = times and min(times) <= time_of(request) <= max(times)
            if request in self.expired or may_be_forgotten or self.dropped_in(request, Scope()):
                memory.revived.add(request)
        if request in memory.overdue:
            memory.overdue.remove(request)
        self.activities += 1
        self.requests[request] = Activity(self.time_ms, self.activities)

    # What the nodes do by themselves

    def begin_wait(self, lease_id: str, lease: Lease) -> Answer:
        """Tells all nodes of a blocked wait (R7). A second time it renews the lease."""
        known = self.leases.get(lease_id)
        if known is None and lease.request in self.expired and not self.memory.has_begun:
            return Answer("request_expired", lease.request)
        begun = known or lease
        self.leases[lease_id] = begun._replace(ends_ms=max(begun.ends_ms, lease.ends_ms))
        return Answer("renewed" if known else "begun")

    def join_group(self, name: str, member: Member) -> None:
        """Adds a member to its group (U5). A second time it renews the membership."""
        known = self.members.get(name, member)
        self.members[name] = known._replace(ends_ms=max(known.ends_ms, member.ends_ms))

    def renew_members(self, names: Sequence[str], ttl_ms: int) -> None:
        """Renews memberships (U5). One that has ended stays ended."""
        for name in names:
            if name in self.members:
                self.join_group(name, self.members[name]._replace(ends_ms=self.time_ms + ttl_ms))

    def pulse(self, elapsed_ms: int) -> None:
        """Advances cluster time (L1), which ends leases and memberships (R7.2, U5.2)."""
        before_ms, memory = self.time_ms, self.memory
        self.time_ms += max(0, elapsed_ms)
        memory.end_searches(self.time_ms)
        for service in dict.fromkeys(key[0] for key in memory.coverages):
            renewals = (at_ms for key, at_ms in memory.coverages.items() if key[0] == service)
            if any(before_ms < at_ms + COVERAGE_TTL_MS <= self.time_ms for at_ms in renewals):
                memory.narrowing[service] = None
        self._narrow()
        self.leases = {k: v for k, v in self.leases.items() if v.ends_ms > self.time_ms}
        self.members = {k: v for k, v in self.members.items() if v.ends_ms > self.time_ms}

    def cover(self, service: str, region: str, tag: str) -> None:
        """Announces a region, and begins or renews its coverage (A1)."""
        memory = self.memory
        memory.announced = list(dict.fromkeys((*memory.announced, (service, region))))
        renewed_ms = memory.coverages.get((service, region, tag), -COVERAGE_TTL_MS)
        if self.time_ms - renewed_ms >= COVERAGE_TTL_MS:
            memory.narrowing[service] = None
        memory.coverages[service, region, tag] = self.time_ms

    def forget(self, service: str, region: str) -> list[str]:
        """Removes a service from a region, or from all, and returns these regions (N1.1, A6)."""
        memory = self.memory
        gone = [one for one in memory.regions_of(service) if region in ("", one)]
        if memory.covering(service, None):
            memory.narrowing[service] = None
        names = [(service, one) for one in gone]
        memory.announced = [one for one in memory.announced if one not in names]
        memory.coverages = {k: v for k, v in memory.coverages.items() if k[:2] not in names}
        memory.dropped = [
            one for one in memory.dropped if one.was_open or (one.service, one.place) not in names
        ]
        self._narrow()
        return gone

    def _narrow(self) -> None:
        """Takes the added regions without a live coverage from the branches that are open (A3)."""
        services, self.memory.narrowing = self.memory.narrowing, {}
        for service in services:
            for name, (request, branch) in list(self.branches.items()):
                live = self.memory.covering(service, branch.tag, self.time_ms)
                added = {*branch.regions} - {*self.listed[name]} - live
                gone = {region for region in added if (name, region) in self.open}
                if branch.service == service and gone and gone != {*branch.regions}:
                    left = tuple(region for region in branch.regions if region not in gone)
                    self.branches[name] = request, branch._replace(regions=left)
                    self.open = {k: None for k in self.open if k[0] != name or k[1] not in gone}
                    self._touch(request)

    def look_up(self, name: str, service: str) -> None:
        """Asks the monitors for a branch that is not registered (T7), or lacks a region (A4)."""
        memory = self.memory
        if name not in self.branches:
            memory.search(name, service, self.time_ms)
        elif (branch := self.branches[name][1]).service == service and self.unconfirmed(branch):
            known = memory.searches.pop(name, Search(service, 0))
            found = known.found if known.service == service else ()
            memory.searches[name] = Search(service, self.time_ms, found)

    def expire(
        self,
        settled_ttl_ms: int,
        open_ttl_ms: int,
        tombstone_ttl_ms: int,
        keep: Sequence[str],
        most: int,
    ) -> tuple[int, int, int]:
        """Drops inactive requests (L2). Returns how many were settled, open, and kept by T2."""
        counts, memory = {"settled": 0, "open": 0, "overdue": 0}, self.memory
        for is_open, ttl_ms in ((False, settled_ttl_ms), (True, open_ttl_ms)):
            for request in self._idle(ttl_ms, keep):
                is_due = self.is_open(request) is is_open and request not in memory.overdue
                if not is_due or sum(counts.values()) >= most:
                    continue
                watched = (b for b in self.of(request) if b.monitored and NOWHERE not in b.regions)
                if memory.has_begun and any(self.is_open_in(b, EVERYWHERE) for b in watched):
                    memory.overdue.append(request)
                    counts["overdue"] += 1
                else:
                    self._drop(request)
                    counts["open" if is_open else "settled"] += 1
        while self.tombstones and self.time_ms - self.tombstones[0].time_ms >= tombstone_ttl_ms:
            gone = self.tombstones.pop(0)
            if gone.proofs is not None:
                memory.proofs += gone.proofs
                memory.forgotten_ms += filter(None, [time_of(gone.request)])
        return counts["settled"], counts["open"], counts["overdue"]

    def evict(self, idle_ms: int, keep: Sequence[str], most: int) -> int:
        """Drops open requests, the overdue ones first (T2). Returns how many."""
        idle = [request for request in self._idle(idle_ms, keep) if self.is_open(request)]
        order = dict.fromkeys(one for one in (*self.memory.overdue, *idle) if one in idle)
        evicted = list(order)[:most]
        for request in evicted:
            self._drop(request)
        return len(evicted)

    def begin_past(self, cluster: str, *, at_ms: int, started_ms: int, lifetime_ms: int) -> None:
        """Begins to remember, or continues with the state of another cluster (T6)."""
        memory = self.memory
        if self.has_dropped and not memory.has_begun:
            memory.begun_ms, memory.unjudged_until_ms = at_ms, at_ms - lifetime_ms
        elif memory.cluster != cluster:
            memory.begun_ms = max(memory.begun_ms, started_ms)
        memory.cluster = cluster

    def _idle(self, idle_ms: int, keep: Sequence[str]) -> list[str]:
        """Returns the requests without activity for `idle_ms`, the longest idle first."""
        return [
            request
            for request, active in sorted(self.requests.items(), key=lambda item: item[1])
            if self.time_ms - active.time_ms >= idle_ms and request not in keep
        ]

    def _drop(self, request: str) -> None:
        """Replaces a request with a tombstone. Remembers the branches that were still open."""
        names, memory = tuple(branch.name for branch in self.of(request)), self.memory
        proofs = None
        if self._keeps_places:
            memory.dropped += self._open_places(request)
            memory.dropped += [  # The model knows no proof that would spare them (A5).
                Dropped(request, b.service, b.tag, place, True, self.wall_ms, was_open=False)
                for b in (self.of(request) if request not in memory.lost else ())
                for place in sorted(self.unconfirmed(b))
            ]
        elif memory.has_begun and self.is_open(request):
            memory.lost.add(request)
        for name in names:
            memory.seen_ms.pop(name, None)
            memory.registered_ms.pop(name, None)
        if memory.has_begun and request not in memory.lost:
            proofs = tuple(
                (b.service, place, time_of(b.name.removeprefix(f"{b.service}-")))
                for b in self.of(request)
                for place in (b.places if self.is_open_in(b, EVERYWHERE) else (EVERYWHERE,))
                if (b.name, place) not in self.open and b.name not in memory.withdrawn  # T8.2
            )
        memory.overdue = [other for other in memory.overdue if other != request]
        memory.revived.discard(request)
        self.has_dropped = True
        del self.requests[request]
        self.branches = {k: v for k, v in self.branches.items() if k not in names}
        self.listed = {k: v for k, v in self.listed.items() if k not in names}
        self.withdrawn -= {*names}
        self.open = {pair: None for pair in self.open if pair[0] not in names}
        self.leases = {k: v for k, v in self.leases.items() if v.request != request}
        self.tombstones.append(Expired(self.time_ms, names, request, memory.has_begun, proofs))
        if regional := tuple(one for one in proofs or () if one[1] != EVERYWHERE):  # T8.2
            for at, first in enumerate(self.tombstones):
                if first.proofs is not None and first.time_ms // 30_000 == self.time_ms // 30_000:
                    self.tombstones[at] = first._replace(proofs=(*first.proofs, *regional))
                    break

    def _open_places(self, request: str) -> list[Dropped]:
        """Returns what remains of the open branches of a request that is dropped (T8, T9.1)."""
        seen_ms, registered_ms = self.memory.seen_ms, self.memory.registered_ms
        return [
            Dropped(
                request,
                b.service,
                b.tag,
                place,
                b.monitored and place != NOWHERE,
                seen_ms[b.name] + 1_000 if b.name in seen_ms else registered_ms[b.name] + HOUR_MS,
            )
            for b in self.of(request)
            for place in b.places
            if (b.name, place) in self.open
        ]

    # Questions

    def of(self, request: str) -> list[Branch]:
        """Returns the branches of a request, the oldest first."""
        return [branch for owner, branch in self.branches.values() if owner == request]

    def has_expired(self, name: str) -> bool:
        """Returns whether an expired request had a branch of this name."""
        return any(name in gone.branches for gone in self.tombstones)

    def was_closed(self, name: str, region: str = EVERYWHERE) -> bool:
        """Returns whether a branch that is not there counts as closed (T4)."""
        memory = self.memory
        if not memory.has_begun or name in self.branches:
            return False
        return (
            self.has_expired(name) or name in memory.withdrawn or memory.is_overtaken(name, region)
        )

    def is_in_doubt(self, request: str) -> bool:
        """Returns whether a request is in doubt in every scope (T3)."""
        memory = self.memory
        if request in memory.lost:
            return True
        if request in self.requests or not memory.has_begun:
            return False
        if request in self.expired:
            return not self.expired[request].is_judged
        return 0 < time_of(request) <= memory.unjudged_until_ms

    def dropped_in(self, request: str, scope: Scope) -> list[Dropped]:
        """Returns the dropped open branches of a request that a scope covers (T8)."""
        return [
            one
            for one in self.memory.dropped
            if one.request == request
            and (scope.dependants or not scope.services or one.service in scope.services)
            and scope.tag in ("", one.tag)
            and (not scope.region or one.place in (scope.region, EVERYWHERE))
            and (
                scope.region
                or one.was_open
                or one.place in self.memory.covering(one.service, None, self.time_ms)
            )
        ]

    def is_proven(self, dropped: Dropped) -> bool:
        """Returns whether the doubt about a dropped branch may end (T9). It may end later."""
        where = dropped.service, dropped.tag, dropped.place
        return dropped.is_watched and any(
            arrival[:3] == where and arrival[3] > dropped.committed_ms
            for arrival in self.memory.arrivals
        )

    def missing(self, request: str, required: Sequence[str], region: str = EVERYWHERE) -> list[str]:
        """Returns the required branches that the request does not have yet (R1.1)."""
        has = [branch.name for branch in self.of(request)]
        return [name for name in required if name not in has and not self.was_closed(name, region)]

    def is_open_in(self, branch: Branch, region: str) -> bool:
        """Returns whether a branch is open in a region, or in any if none is given (S3)."""
        places = [place for name, place in self.open if name == branch.name]
        return bool(places) if not region else region in places or EVERYWHERE in places

    def is_open(self, request: str) -> bool:
        """Returns whether anything of a request is open; otherwise it is settled (W6)."""
        return any(self.is_open_in(branch, EVERYWHERE) for branch in self.of(request))

    def dependants(self, request: str, services: Sequence[str]) -> set[str]:
        """Returns the services that depend on these, directly or not (3.1, 3.3)."""
        found: set[str] = set()
        while True:
            above = {*services, *found}
            more = {
                branch.service
                for branch in self.of(request)
                if branch.parent in self.branches
                and self.branches[branch.parent][1].service in above - {branch.service}
            }
            if more <= found:
                return found
            found |= more

    def open_dependants(self, request: str, service: str) -> set[str]:
        """Returns a service's dependants with open branches, or all such services (D1)."""
        still_open = {b.service for b in self.of(request) if self.is_open_in(b, EVERYWHERE)}
        if not service:
            return still_open
        return (still_open & self.dependants(request, [service])) - {service}

    def named(self, request: str, scope: Scope) -> set[str]:
        """Returns the services that a scope looks at; none means all (S1)."""
        if scope.dependants and request in self.memory.revived:
            return set()
        dependants = self.dependants(request, scope.services) if scope.dependants else set()
        return {*scope.services, *dependants}

    def blocking(self, request: str, scope: Scope, *, mutual: bool = True) -> list[str]:
        """Returns the branches that keep a wait blocked, the oldest first (S1 to S5).

        With `mutual=False` it ignores who else is waiting, as a check does (5.5).
        """
        named = self.named(request, scope)
        zones, services = self.giving_way(request, scope) if mutual and not named else ([], [])
        return [
            branch.name
            for branch in self.of(request)
            if (not named or branch.service in named)  # S1
            and scope.tag in ("", branch.tag)  # S2
            and self.is_open_in(branch, scope.region)  # S3
            and (scope.zone is None or branch.zone != scope.zone)  # S4
            and branch.zone not in zones  # S5
            and branch.service not in services  # S5.1
        ]

    def unconfirmed(self, branch: Branch, region: str | None = None) -> set[str]:
        """Returns the covered regions that a branch lacks, and where nobody has found it (A4).

        With a region, only that one counts, and with `EVERYWHERE` only the live ones.
        """
        name, memory = branch.name, self.memory
        is_final = name in self.withdrawn or name in memory.withdrawn
        if is_final or not _is_watched(branch) or (name, EVERYWHERE) in self.open:
            return set()
        live_at_ms = self.time_ms if region == EVERYWHERE else None
        search = memory.searches.get(name)
        found = search.found if search and search.service == branch.service else ()
        regions = memory.covering(branch.service, branch.tag, live_at_ms)
        return {one for one in regions - {*branch.regions, *found} if not region or one == region}

    def overlooked(self, request: str, scope: Scope) -> list[str]:
        """Returns the branches that keep a wait blocked from outside its scope (A4, N4, N5)."""
        named, found = self.named(request, scope), []
        for branch in filter(_is_watched, self.of(request)):
            is_named = not named or branch.service in named
            if scope.tag not in ("", branch.tag) or scope.zone == branch.zone:
                continue
            if not is_named and not self.may_mean(scope, branch.service, self.of(request)):
                continue
            region = self._region_meant(request, scope, branch)
            is_misfiled = not is_named and not self.memory.regions_of(branch.service)
            if is_misfiled and scope.region not in branch.regions:
                region = EVERYWHERE
            is_selected = is_named and self.is_open_in(branch, scope.region)
            if self.unconfirmed(branch, region) or (
                self.is_open_in(branch, region) and not is_selected
            ):
                found.append(branch.name)
        return found

    def may_mean(self, scope: Scope, service: str, used: Sequence[Branch] = ()) -> bool:
        """Returns whether a name of a scope may stand for another service (N4)."""
        is_announced = self.memory.regions_of
        by_hand = {b.service for _, b in self.branches.values() if not b.monitored}
        return any(
            resembles(name, service) and not is_announced(service)
            if is_announced(name)
            else name not in by_hand and bool(is_announced(service) or resembles(name, service))
            for name in {*scope.services} - {branch.service for branch in used}
        )

    def _region_meant(self, request: str, scope: Scope, branch: Branch) -> str:
        """Returns the region of a scope, or `EVERYWHERE` if it may be mistyped (N5)."""
        region, memory = scope.region, self.memory
        announced = memory.regions_of(branch.service)
        if region in {*branch.regions, *memory.covering(branch.service, branch.tag)}:
            return region
        if region not in {one for _, one in memory.announced}:
            covered = memory.covering(branch.service, branch.tag)
            away = covered - memory.covering(branch.service, branch.tag, self.time_ms)
            for one in sorted(away - {*branch.regions}):
                if resembles(region, one):
                    return one
        strange = {*branch.regions} - {*announced}
        if not self.listed[branch.name] or any(resembles(region, one) for one in strange):
            return EVERYWHERE
        real = {one for _, one in memory.announced}.union(*(b.regions for b in self.of(request)))
        is_elsewhere = region in real and not scope.services
        return region if not announced or region in announced or is_elsewhere else EVERYWHERE

    def giving_way(self, request: str, scope: Scope) -> tuple[list[str], list[str]]:
        """Returns the zones and services that wait themselves and must not block this wait (S5).

        Only a wait that is still blocked counts, whatever became of its lease (R7.3).
        """
        others = [
            lease.scope
            for lease in self.leases.values()
            if lease.request == request and self.blocking(request, lease.scope, mutual=False)
        ]
        zones = [
            other.zone
            for other in others
            if not other.services and other.zone is not None
            if scope.zone is not None and other.zone > scope.zone
        ]
        services = [
            other.waiter
            for other in others
            if other.waiter and scope.waiter and scope.waiter in self.named(request, other)
        ]
        return zones, services

    def knows(self, request: str, scope: Scope) -> bool:
        """Returns whether the request ever used the services, region and tag of a scope (R4)."""
        branches = self.of(request)
        looked_at = [b for b in branches if not scope.services or b.service in scope.services]
        used_services = {*scope.services} <= {branch.service for branch in branches}
        used_region = not scope.region or any(scope.region in b.regions for b in branches)
        used_tag = not scope.tag or any(scope.tag == b.tag for b in looked_at)
        return used_services and used_region and used_tag

    def status(self, request: str, scope: Scope) -> str:
        """Returns what a check answers: `open`, `closed` or `unknown` (C1)."""
        if self.blocking(request, scope, mutual=False):
            return "open"
        return "closed" if self.knows(request, scope) else "unknown"

    def tags(self, request: str, scope: Scope) -> dict[str, str]:
        """Returns the status of each tag in the services and the region of a scope (C1.1)."""
        branches = self._looked_at(request, scope)
        is_open = {branch.tag for branch in branches if self.is_open_in(branch, scope.region)}
        return {b.tag: "open" if b.tag in is_open else "closed" for b in branches if b.tag}

    def regions(self, request: str, scope: Scope) -> dict[str, str]:
        """Returns the status of each region that the services of a scope ever used (C1.1, C2)."""
        branches = self._looked_at(request, scope)
        regions = {region for branch in branches for region in branch.regions} - {NOWHERE}
        return {
            region: "open" if any(self.is_open_in(b, region) for b in branches) else "closed"
            for region in regions
        }

    def _looked_at(self, request: str, scope: Scope) -> list[Branch]:
        named = self.named(request, scope)
        return [branch for branch in self.of(request) if not named or branch.service in named]

    def watched(self, service: str, region: str, tags: Sequence[str] = ()) -> list[str]:
        """Returns the list that a new subscriber gets, the oldest branch first (U1, U1.2)."""
        return [
            branch.name
            for _, branch in self.branches.values()
            if branch.service == service
            and branch.monitored
            and (not tags or branch.tag in tags)
            and self.is_open_in(branch, region)
        ]


def _is_watched(branch: Branch) -> bool:
    """Returns whether monitors get a branch."""
    return branch.monitored and NOWHERE not in branch.regions


def _unused(prefix: str, number: int, taken: set[str]) -> tuple[str, int]:
    """Returns the first name that is not taken, and the number to go on with."""
    while f"{prefix}_{number}" in taken:
        number += 1
    return f"{prefix}_{number}", number + 1
