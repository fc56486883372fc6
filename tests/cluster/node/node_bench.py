"""A node over a scripted replicator, with calls in few words and a book of what was observed.

Most tests in this directory get a `NodeBench` as the fixture `bench`. It has a real node in virtual
time, with a `FakeReplicator` in place of Raft.

The test arranges the state with `opened` and `elsewhere`, which commit commands as if another node
had proposed them. It calls the node with `register`, `close_all` and `wait`, whose request is "r1"
by default. `bench.engine` lets it hold up commits, and `bench.book` lists what the node has
reported to its observer.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Coroutine
from typing import TypeVar

from support import builders
from support.cluster import node_over

from chaos.benches.fake_clock import LoopClock
from chaos.benches.fake_replicator import FakeReplicator
from chaos.benches.virtual_time import TURNS_TO_SETTLE, advance, now_s, settle
from rendezvous_raft.cluster.core.commands import (
    AnnounceNames,
    BeginPast,
    Close,
    CloseBranches,
    Command,
    NewBranch,
    RegisterBranches,
    RegisterRequest,
    Scope,
)
from rendezvous_raft.cluster.core.results import BranchesClosed
from rendezvous_raft.cluster.node.calls import (
    BranchClosing,
    BranchRegistration,
    DescriptionQuery,
    Freshness,
    RequestDescription,
    SubscriptionEvent,
    SubscriptionKey,
    Synced,
    WaitAnswer,
    WaitQuery,
)
from rendezvous_raft.cluster.node.ports import SilentObserver
from rendezvous_raft.cluster.node.system import RandomIds
from rendezvous_raft.protocol.limits import NodeLimits, as_digits
from rendezvous_raft.types import (
    BranchId,
    Consistency,
    Region,
    RequestId,
    Revision,
    Service,
    Tag,
    identity_text,
)

T = TypeVar("T")
R1 = RequestId("r1")
LOCAL = Freshness(Consistency.LOCAL)
LINEARIZABLE = Freshness(Consistency.LINEARIZABLE)
DEADLINE_S = 30.0
IDENTITY = 0xC1
branch, scope = builders.branch, builders.scope


def session(revision: int) -> Freshness:
    return Freshness(Consistency.SESSION, Revision(revision))


def close(branch_id: str, region: str = "", *, all_regions: bool = False) -> Close:
    return Close(BranchId(branch_id), Region(region), all_regions)


def ulid(time_ms: int) -> str:
    """An id as the SDK makes it at a time."""
    return as_digits(time_ms) + "0" * 16


def spend(seconds: float) -> None:
    """Blocks the event loop for some virtual time, as a computation does."""
    asyncio.get_running_loop().compute(seconds)


async def timed(call: Awaitable[T]) -> tuple[T, float]:
    """The result of a call, and the seconds that it took."""
    began_s = now_s()
    return await call, round(now_s() - began_s, 6)


class Engine(FakeReplicator):
    """Also notes when each command was proposed, and whether it may wait for a later entry."""

    def __init__(self, clock: LoopClock) -> None:
        super().__init__(clock)
        self.identity = IDENTITY
        self.delayable: list[bool] = []
        self._begun_s = now_s()
        self._proposed_s: list[tuple[Command, float]] = []

    def submit(self, command, *, deadline_s, may_delay=False, parts=1):
        self.delayable.append(may_delay)
        self._proposed_s.append((command, round(now_s() - self._begun_s, 6)))
        return super().submit(command, deadline_s=deadline_s, parts=parts)

    def times_of(self, kind: type[Command]) -> list[float]:
        """The seconds from the start of the test to each proposal of a kind."""
        return [at_s for command, at_s in self._proposed_s if isinstance(command, kind)]


class Book(SilentObserver):
    """What the node told its observer."""

    def __init__(self) -> None:
        self.proposals: list[str] = []
        self.waits: list[tuple[str, str, bool]] = []
        self.registered: list[tuple[str, int]] = []
        self.closed: list[tuple[str, int]] = []
        self.expired: list[tuple[str, int]] = []
        self.resyncs: list[str] = []
        self.limits: list[str] = []
        self.digests: list[tuple[int, str]] = []
        self.seconds: list[float] = []
        """How long the proposals and waits took, one number for each report."""

    def proposal_done(self, outcome: str, seconds: float, count: int = 1) -> None:
        self.proposals += [outcome] * count
        self.seconds.append(seconds)

    def wait_done(
        self, outcome: str, seconds: float, region: str, *, prevented: bool, count: int = 1
    ) -> None:
        self.waits += [(outcome, region, prevented)] * count
        self.seconds += [seconds] * count

    def branch_registered(self, service: str, count: int) -> None:
        self.registered.append((service, count))

    def branch_closed(self, region: str, count: int) -> None:
        self.closed.append((region, count))

    def requests_expired(self, state: str, count: int) -> None:
        self.expired.append((state, count))

    def subscription_resync(self, reason: str) -> None:
        self.resyncs.append(reason)

    def limit_exceeded(self, limit: str) -> None:
        self.limits.append(limit)

    def registration_shed(self, service: str, cause: str, count: int = 1) -> None:
        self.limit_exceeded(f"{cause} of {service}")

    def digest_made(self, revision: int, digest: str) -> None:
        self.digests.append((revision, digest))


class NodeBench:
    """One node and its engine. Periodic work runs only if the test calls `node.open()`."""

    def __init__(
        self,
        *,
        limits: NodeLimits | None = None,
        early_release: bool = True,
        name: str = "n1",
        **options,
    ) -> None:
        self.clock = LoopClock()
        self.engine = Engine(self.clock)
        self.ids = RandomIds()
        self.book = Book()
        self.limits = limits or NodeLimits()
        self.node = node_over(
            self.engine,
            self.clock,
            name=name,
            ids=self.ids,
            limits=self.limits,
            observer=self.book,
            early_release=early_release,
            **options,
        )
        self._tasks: list[asyncio.Task[object]] = []
        self.timeout_s = DEADLINE_S
        self.readers: list[Reader] = []
        """Otherwise the garbage collector would end the streams that a test does not keep."""

    @property
    def deadline_s(self) -> float:
        """Half a minute from now, unless a test says otherwise."""
        return self.clock.monotonic_s() + self.timeout_s

    async def close(self) -> None:
        """Ends what the test has begun, then the node."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        self.engine.holding = self.engine.lagging = False
        self.engine.commit()
        await self.node.close()

    def start(self, call: Coroutine[object, object, T]) -> asyncio.Task[T]:
        """Begins a call; it is cancelled at the end if it is still blocked."""
        task = asyncio.get_running_loop().create_task(call)
        self._tasks.append(task)
        return task

    # What the cluster does without this node

    def elsewhere(self, *commands: Command) -> None:
        self.engine.commit_elsewhere(*commands)

    def registering(self, *branches: NewBranch, request_id: str = "r1") -> Command:
        at_ms = self.clock.wall_ms()
        command_id = self.ids.command_id()
        if not branches:
            return RegisterRequest(command_id, RequestId(request_id), at_ms)
        return RegisterBranches(command_id, RequestId(request_id), branches, at_ms)

    def closing(self, *closes: Close) -> Command:
        return CloseBranches(self.ids.command_id(), closes, self.clock.wall_ms())

    def opened(self, *branches: NewBranch, request_id: str = "r1") -> None:
        """Registers branches as if through another node. Without any, registers the request."""
        self.elsewhere(self.registering(*branches, request_id=request_id))

    def remembering(self, *names: tuple[str, str]) -> None:
        """The cluster keeps its past from now on, and monitors have announced these names."""
        identity, now_ms = identity_text(self.engine.identity), self.clock.wall_ms()
        self.elsewhere(
            BeginPast(self.ids.command_id(), identity, now_ms, now_ms - 1, 1),
            AnnounceNames(self.ids.command_id(), names),
        )

    # Calls of this node

    async def register(
        self, *branches: NewBranch, request_id: str = "r1", await_s: float = 0.0
    ) -> Revision:
        registration = BranchRegistration(RequestId(request_id), branches, await_s)
        _, revision = await self.node.register_branches(registration, deadline_s=self.deadline_s)
        return revision

    async def close_all(self, *closes: Close, await_s: float = 0.0) -> list[str]:
        """Closes branches, and returns the outcome of each as a word, such as "closed"."""
        result, _ = await self.node.close_branches(
            BranchClosing(closes, await_s), deadline_s=self.deadline_s
        )
        assert isinstance(result, BranchesClosed)
        return [outcome.value for outcome in result.outcomes]

    async def wait(
        self,
        in_scope: Scope = Scope(),  # noqa: B008 (a frozen value)
        *,
        request_id: str = "r1",
        timeout_s: float = 20.0,
        deadline_s: float | None = None,
        required: tuple[str, ...] = (),
        await_s: float = 0.0,
        freshness: Freshness = LOCAL,
    ) -> WaitAnswer:
        query = WaitQuery(
            request_id=RequestId(request_id),
            scope=in_scope,
            timeout_s=timeout_s,
            required_branches=tuple(BranchId(branch_id) for branch_id in required),
            await_registration_s=await_s,
            freshness=freshness,
        )
        return await self.node.wait(query, deadline_s=deadline_s or self.deadline_s)

    async def describe(self, in_scope: Scope | None = None, **query: object) -> RequestDescription:
        asked = DescriptionQuery(R1, in_scope, freshness=LOCAL, **query)  # type: ignore[arg-type]
        return await self.node.describe(asked, deadline_s=self.deadline_s)

    async def pulses(self, count: int) -> None:
        """Does the housekeeping of some seconds."""
        for _ in range(count):
            await advance(1)
            await self.node.keep_house()

    async def blocked(self, call: Coroutine[object, object, T]) -> asyncio.Task[T]:
        """Begins a call and makes sure that it is blocked."""
        task = self.start(call)
        await settle()
        assert not task.done(), f"not blocked: {task!r}"
        return task

    def nothing_is_left(self) -> None:
        """Asserts that the node keeps nothing of the calls that have ended (G7)."""
        assert self.node.statistics().waits_in_progress == 0
        assert len(self.node._waits) == 0
        waits = self.node._waits
        assert waits._parked == waits._requiring == waits._impatient._without_timer == {}
        assert len(waits._alarms) == len(waits._impatient._timers) == 0
        assert self.node._awaited_branches._futures == {}
        assert self.node._awaited_branches._awaiting_first == 0
        assert len(self.node._request_streams) == 0
        assert self.node._request_streams._watchers == {}
        assert self.node._admission.waits == 0
        assert self.node._admission.proposals == 0


def key(
    service: str = "post",
    region: str = "eu",
    *,
    tags: tuple[str, ...] = (),
    group: str = "",
    resume: int = 0,
    covers: bool = False,
) -> SubscriptionKey:
    """Returns the key of a monitor. By default, it gets only the branches that list its region."""
    return SubscriptionKey(
        Service(service),
        Region(region),
        tuple(Tag(tag) for tag in tags),
        group,
        Revision(resume),
        covers=covers,
    )


class Reader:
    """A subscriber that reads when it is told to."""

    def __init__(self, bench: NodeBench, subscribed: SubscriptionKey) -> None:
        self._stream: AsyncGenerator[list[SubscriptionEvent]] = bench.node.subscribe(subscribed)
        self._next: asyncio.Task[list[SubscriptionEvent]] | None = None
        self._bench = bench
        bench.readers.append(self)

    async def read(self) -> list[SubscriptionEvent]:
        """The next batch; blocks until there is one."""
        reading, self._next = self._asking(), None
        return await reading

    async def read_nowait(self) -> list[SubscriptionEvent]:
        """Everything that is there, in one list; empty if there is nothing."""
        events: list[SubscriptionEvent] = []
        while True:
            self._next = self._asking()
            await _run_until_idle()
            if not self._next.done():
                return events
            events += await self.read()

    async def read_nothing(self) -> None:
        """Makes sure that there is nothing to read."""
        assert await self.read_nowait() == []

    def _asking(self) -> asyncio.Task[list[SubscriptionEvent]]:
        return self._next or self._bench.start(_next_of(self._stream))

    async def close(self) -> None:
        if self._next is not None and not self._next.done():
            self._next.cancel()
            await asyncio.gather(self._next, return_exceptions=True)
        await self._stream.aclose()


async def _run_until_idle() -> None:
    """Does what `settle` does, but leaves out the turns in which nothing would happen."""
    loop = asyncio.get_running_loop()
    for _ in range(TURNS_TO_SETTLE):
        await asyncio.sleep(0)
        if not loop._ready and all(timer.when() > now_s() + 1e-6 for timer in loop._scheduled[:1]):
            return


async def _next_of(stream: AsyncGenerator[list[SubscriptionEvent]]) -> list[SubscriptionEvent]:
    return await anext(stream)


def ids_of(events: list[SubscriptionEvent]) -> list[str]:
    """Branch ids in order; `SYNCED` for the mark."""
    return ["SYNCED" if isinstance(event, Synced) else event.branch_id for event in events]


async def failure_of(call: Awaitable[object]) -> BaseException | None:
    """What a call ended with, if it failed."""
    try:
        await call
    except Exception as error:  # noqa: BLE001 (the test looks at it)
        return error
    return None
