"""Chooses what clients, monitors and faults do, one line after the other.

`script` explains the lines. There are few names to choose from, so that the steps of an example
often concern each other.

In the arguments of the rules, `node` and `which` are random numbers that `pick` turns into a living
node, or into one of the things that exist. A *shape* is a branch that has no name yet. `patience_s`
is how long a call may wait for a registration. `self.do(line)` performs a line and judges the
result.
"""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable
from typing import Any, TypeVar

import hypothesis.stateful
from checks import TALLY
from hypothesis import strategies as st
from hypothesis.stateful import initialize, precondition
from nodes import NODES, Call
from operations import (
    Check,
    Close,
    Dependencies,
    Describe,
    Freshness,
    Operation,
    Register,
    RegisterRequest,
    Subscribe,
    Wait,
)
from script import Script
from support.line_machine import LineMachine

from chaos.semantics.model import Branch, Lease, Model, Scope
from rendezvous_raft.cluster.replication.codec import COMMAND_VERSION
from rendezvous_raft.cluster.replication.store import STORE

T = TypeVar("T")

REQUESTS = ("r1", "r2")
BRANCHES = tuple(f"b{number}" for number in range(1, 13))
SERVICES = ("post", "media", "feed")
REGIONS = tuple(NODES.values())
TAGS = ("", "t", "u")
ZONES = ("", "a", "b")
BURST = 3
"""So many branches at once overflow the queue of any subscriber."""

some = st.integers(0, 999)
"""Chooses one of the things that exist: the machine takes it modulo their number."""
requests = st.sampled_from(REQUESTS)
names = st.sampled_from(BRANCHES)
services = st.sampled_from(SERVICES)
regions = st.sampled_from(REGIONS)


def made(kind: type[T], **parts: st.SearchStrategy[Any]) -> st.SearchStrategy[T]:
    """Makes values of a class from some of its fields; the others have their defaults."""
    return st.fixed_dictionaries(parts).map(lambda values: kind(**values))


shapes = made(
    Branch,
    name=st.just(""),
    service=services,
    regions=st.sampled_from([("eu", "us"), ("eu",), ("us",), ("ap", "eu", "us"), ()]),
    tag=st.sampled_from(TAGS),
    zone=st.sampled_from(ZONES),
    parent=st.sampled_from(["", "", "", *BRANCHES[:4]]),
    monitored=st.sampled_from([True, True, True, False]),
)
somewhere = st.sampled_from(["", *REGIONS])
one = services.map(lambda service: (service,))
scopes = st.one_of(
    made(Scope, region=somewhere),
    made(Scope, services=one, region=somewhere),
    made(Scope, services=one, region=somewhere, dependants=st.just(True)),
    made(Scope, services=one, region=somewhere, tag=st.sampled_from(["t", "u"])),
    made(Scope, services=st.just(SERVICES[:2]), region=somewhere),
)
mutual_scopes = st.one_of(
    made(Scope, region=somewhere, zone=st.sampled_from(ZONES)),
    made(Scope, region=somewhere, waiter=services),
    made(Scope, services=one, waiter=services),
)
places = st.sampled_from([*REGIONS, *REGIONS, "", "all"])
patience = st.sampled_from([0.0, 0.0, 0.0, 1.0, 3.0])
timeouts = st.sampled_from([30.0, 1.0, 5.0])
versions = st.sampled_from([COMMAND_VERSION, COMMAND_VERSION, STORE.command_version_min])
"""Mostly the newest. A cluster has that of the previous release during an upgrade."""
how_fresh = st.sampled_from(["", "", "session", "future", "local"])


def rule(**strategies: Any) -> Callable[[Callable[..., None]], Any]:
    """Does what the decorator of Hypothesis does, and counts how often the rule is taken."""

    def decorate(function: Callable[..., None]) -> Any:
        @functools.wraps(function)
        def counted(machine: Service, **values: Any) -> None:
            TALLY.rules[function.__name__] += 1
            function(machine, **values)

        return hypothesis.stateful.rule(**strategies)(counted)

    return decorate


class Service(LineMachine):
    """The rules. Each performs one or more lines."""

    end = "the end"
    # Patterns for the parts of a line that may be dropped to shorten a failing example.
    optional = (
        r" & .+",
        r" \+ \w+( \w+=\S+| unmonitored)*",
        r"(?<=: open )\w+( \w+=\S+| unmonitored)* \+ ",
        r" (tag|tags|zone|parent|patience|within|session|requires|after)=\S*",
        r" (unmonitored|dependencies|local)\b(?! \w)",
        r",\w+",
    )

    def __init__(self) -> None:
        super().__init__()
        self.script = Script()
        self.world = self.script.world
        self.contents: dict[str, tuple[str, Branch]] = {}
        """The request and the content of each branch name that was used."""
        self.committing_since = -5
        """The step since which the leader commits again."""

    def perform(self, line: str) -> None:
        self.script.perform(line)

    def clean_up(self) -> None:
        self.world.bury()
        TALLY.examples += 1
        TALLY.after_example()

    # What there is

    @property
    def model(self) -> Model:
        return self.world.model

    @property
    def living(self) -> list[str]:
        return [name for name, life in self.world.lives.items() if life.alive]

    @property
    def dead(self) -> list[str]:
        return [name for name in NODES if name not in self.living]

    @property
    def lagging(self) -> list[str]:
        return [name for name in self.living if self.world.lives[name].engine.lagging]

    @property
    def cut_off(self) -> list[str]:
        return [name for name in self.living if not self.world.log.is_connected(name)]

    @property
    def connected(self) -> list[str]:
        return [name for name in self.living if self.world.log.is_connected(name)]

    @property
    def unused(self) -> list[str]:
        return [name for name in BRANCHES if name not in self.contents]

    def parked(self) -> list[Call]:
        """Returns the calls in progress that are not subscriptions."""
        calls = self.world.in_progress(Operation)
        return [call for call in calls if not isinstance(call.operation, Subscribe)]

    def streams(self, *, paused: bool) -> list[Call]:
        calls = self.world.in_progress(Subscribe)
        return [call for call in calls if (call.gate is not None) is paused]

    def members(self) -> list[Call]:
        return [call for call in self.world.in_progress(Subscribe) if call.operation.group]

    def ended(self, kind: type[Operation]) -> list[Operation]:
        """Returns the operations of a kind that were ever called, the last first."""
        return [c.operation for c in self.world.calls[::-1] if isinstance(c.operation, kind)]

    def blocked(self) -> list[tuple[Call, str]]:
        """Returns waits, each with a branch that keeps it blocked."""
        return [
            (call, name)
            for call in self.world.in_progress(Wait)
            if call.life.alive and call.operation.request in self.model.requests
            for name in self.model.blocking(call.operation.request, call.operation.scope)
        ]

    def overflowed(self) -> list[Call]:
        return [
            call
            for call in self.world.calls[::-1]
            if call.facts.get("rendezvous-code") == "subscription_overflow" and call.life.alive
        ]

    def open_zones(self) -> list[tuple[str, str, str]]:
        """Returns requests with two zones in which something is open, the lesser zone first."""
        pairs = [self.model.branches[name] for name, _ in self.model.open]
        zones = dict.fromkeys((request, branch.zone) for request, branch in pairs)
        return [
            (request, lesser, greater)
            for request, lesser in zones
            for other, greater in zones
            if request == other and lesser < greater
        ]

    def leases(self) -> list[Lease]:
        """Returns the leases of waits that give way to other zones."""
        return [
            lease
            for lease in self.model.leases.values()
            if lease.scope.zone and lease.node in self.living and not lease.scope.services
        ]

    # How lines are made

    @staticmethod
    def pick(there: list[T], number: int) -> T:
        return there[number % len(there)]

    def call(self, node: int, operation: Operation, within: str = "") -> None:
        self.do(f"{self.pick(self.living, node)}: {operation}{within}")

    def content(self, request: str, name: str, shape: Branch) -> tuple[str, Branch]:
        """Returns what a name stands for. It is the same each time (G2)."""
        parent = shape.parent if shape.parent != name else ""
        fresh = (request, shape._replace(name=name, parent=parent))
        return self.contents.setdefault(name, fresh)

    def freshness(self, kind: str) -> Freshness:
        acknowledged = self.world.acknowledged
        if kind == "future":
            return Freshness("session", acknowledged + 1)
        return Freshness(kind, acknowledged if kind == "session" else 0)

    # Writes

    @initialize(
        begun=st.lists(st.tuples(requests, shapes), max_size=4),
        version=versions,
        is_alone=st.sampled_from([False, False, False, True]),
    )
    def begin(self, begun: list[tuple[str, Branch]], version: int, is_alone: bool) -> None:
        """Registers something that the first steps can use."""
        self.do(f"version {version}")
        if is_alone:
            self.do("calls travel alone")
        for name, (chosen, shape) in zip(BRANCHES, begun, strict=False):
            known = [other for other, (owner, _) in self.contents.items() if owner == chosen]
            parent = known[0] if shape.parent and known else ""
            request, branch = self.content(chosen, name, shape._replace(parent=parent))
            self.do(f"n1: {Register(request, (branch,))}")

    @rule(node=some, request=requests)
    def register_request(self, node: int, request: str) -> None:
        self.call(node, RegisterRequest(request))

    @rule(node=some, request=requests, name=names, shape=shapes, patience_s=patience)
    def register(
        self, node: int, request: str, name: str, shape: Branch, patience_s: float
    ) -> None:
        request, branch = self.content(request, name, shape)
        self.call(node, Register(request, (branch,), patience_s))

    @rule(
        node=some,
        request=requests,
        several=st.lists(names, min_size=2, max_size=3, unique=True),
        shape=shapes,
        under=st.booleans(),
    )
    def register_batch(
        self, node: int, request: str, several: list[str], shape: Branch, under: bool
    ) -> None:
        first = several[0]
        for name in several:
            below = shape._replace(parent=first, service="feed") if under else shape
            self.content(request, name, shape if name == first else below)
        batch = tuple(self.contents[name][1] for name in several)
        self.call(node, Register(request, batch))

    @rule(node=some, calls=st.lists(st.tuples(requests, names, shapes), min_size=2, max_size=3))
    def register_together(self, node: int, calls: list[tuple[str, str, Branch]]) -> None:
        """Calls of one batch share a command, but each has its own result (W7)."""
        self.register_at_once(node, calls)

    @rule(node=some, owners=st.permutations(REQUESTS), shape=shapes)
    def register_series(self, node: int, owners: list[str], shape: Branch) -> None:
        """Calls that differ only in their ids travel as one item (W7.4)."""
        calls = [(one, f"s{at}", shape) for at, one in enumerate(owners, len(self.contents))]
        self.register_at_once(node, calls)

    def register_at_once(self, node: int, calls: list[tuple[str, str, Branch]]) -> None:
        at, contents = self.pick(self.living, node), [self.content(*one) for one in calls]
        self.do(" & ".join(f"{at}: {Register(request, (one,))}" for request, one in contents))

    @precondition(lambda self: self.contents)
    @rule(node=some, which=some, shape=shapes, elsewhere=st.booleans())
    def register_other_content(self, node: int, which: int, shape: Branch, elsewhere: bool) -> None:
        name = self.pick([*self.contents], which)
        request, branch = self.contents[name]
        if elsewhere:
            request = next(other for other in REQUESTS if other != request)
        else:
            branch = shape._replace(name=name, parent="")
        self.call(node, Register(request, (branch,)))

    @rule(node=some, name=names, place=places, patience_s=patience)
    def close(self, node: int, name: str, place: str, patience_s: float) -> None:
        self.call(node, Close(((name, place),), patience_s))

    @precondition(lambda self: self.model.open)
    @rule(node=some, which=some)
    def close_what_is_open(self, node: int, which: int) -> None:
        self.call(node, Close((self.pick([*self.model.open], which),)))

    @precondition(lambda self: self.blocked())
    @rule(node=some, which=some, here=st.booleans(), hold=st.booleans())
    def close_for_a_waiter(self, node: int, which: int, here: bool, hold: bool) -> None:
        """With `here` at the node of the wait, which releases it before the commit (R6)."""
        call, name = self.pick(self.blocked(), which)
        open_in = [place for other, place in self.model.open if other == name]
        region = call.operation.scope.region
        close = Close(((name, region if region in open_in else open_in[0]),))
        at = call.name if here else self.pick(self.living, node)
        self.do(f"{'the leader stops committing & ' if hold else ''}{at}: {close}")

    @rule(
        node=some,
        closes=st.lists(st.tuples(names, places), min_size=2, max_size=3, unique=True),
        patience_s=patience,
    )
    def close_batch(self, node: int, closes: list[tuple[str, str]], patience_s: float) -> None:
        self.call(node, Close(tuple(closes), patience_s))

    @precondition(lambda self: any(call.operation.is_write for call in self.world.calls))
    @rule(node=some, which=some)
    def retry(self, node: int, which: int) -> None:
        """Repeats a write with the same ids, on any node."""
        self.call(node, self.pick([o for o in self.ended(Operation) if o.is_write], which))

    # Reads

    @rule(node=some, request=requests, scope=scopes, timeout_s=timeouts, fresh=how_fresh)
    def wait(self, node: int, request: str, scope: Scope, timeout_s: float, fresh: str) -> None:
        self.call(node, Wait(request, scope, timeout_s, freshness=self.freshness(fresh)))

    @precondition(lambda self: self.model.open)
    @rule(node=some, which=some, region=st.booleans(), service=st.booleans(), fresh=how_fresh)
    def wait_for_what_is_open(
        self, node: int, which: int, region: bool, service: bool, fresh: str
    ) -> None:
        name, place = self.pick([*self.model.open], which)
        request, branch = self.model.branches[name]
        scope = Scope((branch.service,) if service else (), place if region else "")
        self.call(node, Wait(request, scope, freshness=self.freshness(fresh)))

    @rule(node=some, request=requests, scope=mutual_scopes, timeout_s=timeouts)
    def wait_mutually(self, node: int, request: str, scope: Scope, timeout_s: float) -> None:
        self.call(node, Wait(request, scope, timeout_s))

    @precondition(lambda self: self.open_zones())
    @rule(node=some, other=some, which=some, lesser_first=st.booleans())
    def wait_for_each_other(self, node: int, other: int, which: int, lesser_first: bool) -> None:
        """Two zones of a request wait, on any nodes. The greater one gives way (S5)."""
        request, *zones = self.pick(self.open_zones(), which)
        first, second = zones if lesser_first else zones[::-1]
        self.do(
            f"{self.pick(self.living, node)}: {Wait(request, Scope(zone=first))} & "
            f"{self.pick(self.living, other)}: {Wait(request, Scope(zone=second))}"
        )

    @rule(
        node=some,
        request=requests,
        scope=scopes,
        required=st.lists(names, max_size=2, unique=True),
        patience_s=patience,
        timeout_s=timeouts,
        within=st.sampled_from(["", "", " within=2"]),
    )
    def wait_for_more(
        self,
        node: int,
        request: str,
        scope: Scope,
        required: list[str],
        patience_s: float,
        timeout_s: float,
        within: str,
    ) -> None:
        self.call(node, Wait(request, scope, timeout_s, tuple(required), patience_s), within)

    @precondition(lambda self: {*BRANCHES} - {*self.model.branches})
    @rule(node=some, request=requests, which=some, region=regions, scope=scopes)
    def wait_for_early_data(
        self, node: int, request: str, which: int, region: str, scope: Scope
    ) -> None:
        """The data of a branch comes before its registration, and its monitor closes it (R6.4)."""
        name = self.pick([one for one in BRANCHES if one not in self.model.branches], which)
        at = self.pick(self.living, node)
        close = Close(((name, region),), patience_s=5.0)
        wait = Wait(request, scope._replace(region=region), required=(name,))
        self.do(f"{at}: {close} & {at}: {wait}")

    @precondition(lambda self: self.unused)
    @rule(node=some, request=requests, shape=shapes, region=regions, arrives=st.booleans())
    def look_up(self, node: int, request: str, shape: Branch, region: str, arrives: bool) -> None:
        """A monitor finds a branch whose registration is lost, or very late (T7)."""
        request, branch = self.content(request, self.unused[0], shape)
        self.call(node, Subscribe(branch.service, region))
        self.call(node, Wait(request, Scope((branch.service,), region), required=(branch.name,)))
        self.do("2 s pass")
        self.call(node + 1, Close(((branch.name, region),)))
        if arrives:
            self.register_at_once(node, [(request, branch.name, shape), (request, "b1", shape)])

    @rule(node=some, request=requests, scope=scopes, fresh=how_fresh)
    def check(self, node: int, request: str, scope: Scope, fresh: str) -> None:
        self.call(node, Check(request, scope, self.freshness(fresh)))

    @rule(node=some, request=requests, fresh=how_fresh)
    def describe(self, node: int, request: str, fresh: str) -> None:
        self.call(node, Describe(request, self.freshness(fresh)))

    @rule(node=some, request=requests, service=st.sampled_from(["", *SERVICES]))
    def fetch_dependencies(self, node: int, request: str, service: str) -> None:
        self.call(node, Dependencies(request, service))

    @precondition(lambda self: self.parked())
    @rule(which=some)
    def cancel(self, which: int) -> None:
        call = self.pick(self.parked(), which)
        self.do(f"{call.name}: cancel {call.operation}")

    # Subscriptions

    @rule(
        node=some,
        service=services,
        region=regions,
        tags=st.sampled_from([(), (), ("t",), ("t", "u")]),
        group=st.sampled_from(["", "g"]),
    )
    def subscribe(
        self, node: int, service: str, region: str, tags: tuple[str, ...], group: str
    ) -> None:
        self.call(node, Subscribe(service, region, tags, group))

    @precondition(lambda self: self.model.open)
    @rule(node=some, which=some, region=regions, group=st.sampled_from(["", "g"]))
    def subscribe_to_what_is_open(self, node: int, which: int, region: str, group: str) -> None:
        name, place = self.pick([*self.model.open], which)
        service = self.model.branches[name][1].service
        self.call(node, Subscribe(service, place or region, (), group))

    @precondition(lambda self: self.ended(Subscribe))
    @rule(node=some, which=some, resume=st.booleans())
    def subscribe_again(self, node: int, which: int, resume: bool) -> None:
        """Like an earlier subscription, on any node; with `resume`, after its list."""
        earlier = [c for c in self.world.calls[::-1] if isinstance(c.operation, Subscribe)]
        call = self.pick(earlier, which)
        after = (call.synced or 0) if resume else 0
        self.call(node, dataclasses.replace(call.operation, after=after))

    @precondition(lambda self: self.members())
    @rule(which=some, tags=st.sampled_from([(), (), ("t",)]))
    def join_group(self, which: int, tags: tuple[str, ...]) -> None:
        """One more member joins a group on the same node (U5)."""
        call = self.pick(self.members(), which)
        self.do(f"{call.name}: {dataclasses.replace(call.operation, tags=tags, after=0)}")

    @precondition(lambda self: self.model.open)
    @rule(node=some, other=some, which=some, region=regions)
    def share(self, node: int, other: int, which: int, region: str) -> None:
        """Two members of a group subscribe at the same time, on any nodes (U5)."""
        name, place = self.pick([*self.model.open], which)
        both = Subscribe(self.model.branches[name][1].service, place or region, (), "g")
        first, second = self.pick(self.living, node), self.pick(self.living, other)
        self.do(f"{first}: {both} & {second}: {both}")

    @precondition(lambda self: len(self.unused) >= BURST and self.streams(paused=False))
    @rule(node=some, which=some, request=requests)
    def overwhelm(self, node: int, which: int, request: str) -> None:
        """A burst ends a stream, and its subscriber subscribes again (U3)."""
        stream = self.pick(self.streams(paused=False), which)
        old = stream.operation
        tag = old.tags[0] if old.tags else ""
        batch = tuple(
            self.content(request, name, Branch(name, old.service, (old.region,), tag))[1]
            for name in self.unused[:BURST]
        )
        self.call(node, Register(request, batch))
        if stream.life.alive and not stream.in_progress:
            self.do(f"{stream.name}: {dataclasses.replace(old, after=0)}")

    @precondition(lambda self: self.overflowed())
    @rule(which=some)
    def resume_after_overflow(self, which: int) -> None:
        """Subscribes again as a monitor does: from the beginning of the list (U3)."""
        call = self.pick(self.overflowed(), which)
        self.do(f"{call.name}: {dataclasses.replace(call.operation, after=0)}")

    @precondition(lambda self: self.world.in_progress(Subscribe))
    @rule(which=some)
    def unsubscribe(self, which: int) -> None:
        call = self.pick(self.world.in_progress(Subscribe), which)
        self.do(f"{call.name}: cancel {call.operation}")

    @precondition(lambda self: self.members())
    @rule(which=some)
    def leave_group(self, which: int) -> None:
        call = self.pick(self.members(), which)
        self.do(f"{call.name}: cancel {call.operation}")

    @precondition(lambda self: self.streams(paused=False))
    @rule(which=some)
    def pause(self, which: int) -> None:
        call = self.pick(self.streams(paused=False), which)
        self.do(f"{call.name}: pause {call.operation}")

    @precondition(lambda self: self.streams(paused=True))
    @rule(which=some)
    def resume(self, which: int) -> None:
        call = self.pick(self.streams(paused=True), which)
        self.do(f"{call.name}: resume {call.operation}")

    # Time and faults

    @rule(seconds=st.sampled_from([0.5, 2.0, 7.0, 30.0]))
    def time_passes(self, seconds: float) -> None:
        self.do(f"{seconds:g} s pass")

    @precondition(
        lambda self: not self.world.log.holding and self.world.step > self.committing_since + 4
    )
    @rule()
    def stop_committing(self) -> None:
        self.do("the leader stops committing")

    @precondition(lambda self: self.world.log.waiting)
    @rule(count=st.integers(1, 3))
    def commit(self, count: int) -> None:
        self.do(f"the leader commits {count} entries")

    @precondition(lambda self: self.world.log.holding)
    @rule()
    def commit_again(self) -> None:
        self.do("the leader commits again")
        self.committing_since = self.world.step

    @precondition(lambda self: self.world.log.has_majority)
    @rule(node=some, kept=st.integers(0, 3))
    def elect(self, node: int, kept: int) -> None:
        self.do(f"{self.pick(self.connected, node)} leads with {kept} uncommitted entries")

    @rule(node=some)
    def stop_applying(self, node: int) -> None:
        self.do(f"{self.pick(self.living, node)} stops applying")

    @precondition(lambda self: self.lagging)
    @rule(node=some, how=st.sampled_from(["catches up", "applies 1 entry", "applies 2 entries"]))
    def apply(self, node: int, how: str) -> None:
        self.do(f"{self.pick(self.lagging, node)} {how}")

    @precondition(lambda self: self.lagging)
    @rule(node=some)
    def install_snapshot(self, node: int) -> None:
        self.do(f"{self.pick(self.lagging, node)} installs a snapshot")

    @rule(node=some)
    def take_snapshot(self, node: int) -> None:
        self.do(f"{self.pick(self.living, node)} takes a snapshot")

    @precondition(lambda self: len(self.connected) > 1)
    @rule(node=some)
    def disconnect(self, node: int) -> None:
        self.do(f"{self.pick(self.connected, node)} is cut off")

    @precondition(lambda self: self.cut_off)
    @rule(node=some)
    def connect(self, node: int) -> None:
        self.do(f"{self.pick(self.cut_off, node)} is connected")

    @precondition(lambda self: len(self.living) > 1)
    @rule(node=some)
    def crash(self, node: int) -> None:
        self.do(f"{self.pick(self.living, node)} crashes")

    @precondition(lambda self: len(self.living) > 1)
    @rule(node=some)
    def shut_down(self, node: int) -> None:
        self.do(f"{self.pick(self.living, node)} shuts down")

    @precondition(lambda self: self.dead)
    @rule(node=some)
    def start(self, node: int) -> None:
        self.do(f"{self.pick(self.dead, node)} starts")

    @precondition(lambda self: self.dead or self.lagging or self.cut_off)
    @rule()
    def recover(self) -> None:
        self.do("all faults end")

    @precondition(lambda self: len(self.living) == 3 and self.leases())
    @rule(node=some, which=some)
    def leave_a_lease_behind(self, node: int, which: int) -> None:
        """A node dies, what its wait waited for is closed, and another zone waits (R7.3)."""
        lease = self.pick(self.leases(), which)
        self.do(f"{lease.node} crashes")
        self.do("2 s pass")
        name = self.pick(self.living, node)
        blocking = self.model.blocking(lease.request, lease.scope, mutual=False)
        if blocking:
            self.do(f"{name}: {Close(tuple((branch, 'all') for branch in blocking))}")
        self.do(f"{name}: {Wait(lease.request, Scope(zone=''))}")
