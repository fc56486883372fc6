"""Simulates the clients of a cluster and reports their answers to the judge.

Each client runs one operation after another. It reads, or it writes with ids of its own. After an
error it may repeat the write at another node with the same ids.

A client's `home` is the node that it usually calls, and `host` is the node of the current attempt.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import dataclass, field
from typing import Any, TypeAlias

from chaos.semantics.late_commands import AT_MS
from chaos.semantics.memory import ulid
from chaos.semantics.parts import parts
from chaos.simulation.host import Host
from chaos.simulation.judge import Judge
from chaos.simulation.profile import Profile
from chaos.simulation.scheduler import Scheduler
from chaos.simulation.trace import Trace
from rendezvous_raft import errors
from rendezvous_raft.cluster.core import batches
from rendezvous_raft.cluster.core.commands import (
    BATCHES_VERSION,
    RUNS_VERSION,
    Barrier,
    Close,
    CloseBranches,
    CloseRun,
    Command,
    NewBranch,
    RegisterBranches,
    RegisterMany,
    RegisterRequest,
)
from rendezvous_raft.cluster.core.results import Applied
from rendezvous_raft.cluster.core.runs import RUN_MIN
from rendezvous_raft.types import BranchId, BranchKind, CommandId, Region, RequestId, Service

REGIONS = (Region("eu"), Region("us"), Region("ap"))
TRIES_MAX = 4
GRACE_S = 1.0
"""Time after its deadline at which a client gives up on a call."""

RunColumn: TypeAlias = dict[RequestId, NewBranch]
"""Branches that were registered together and differ only in their ids, by their request."""


@dataclass(slots=True)
class Write:
    """A write with all its attempts."""

    command: Command
    tries: int = 0
    unsure: bool = False
    """Whether an attempt may have had an effect."""
    acknowledged: bool = False
    over: bool = False


@dataclass(slots=True)
class Outcomes:
    """Operations, counted by result."""

    acknowledged: int = 0
    refused: int = 0
    unsure: int = 0
    reads: int = 0
    reads_failed: int = 0

    @property
    def operations(self) -> int:
        """Returns the number of all operations."""
        return self.acknowledged + self.refused + self.unsure + self.reads + self.reads_failed


@dataclass(slots=True)
class Facts:
    """The requests and branches that clients have tried to create. All clients share them."""

    requests: list[RequestId] = field(default_factory=list)
    branches: list[NewBranch] = field(default_factory=list)
    registered: list[RegisterBranches] = field(default_factory=list)
    """Commands that were acknowledged."""
    closed: list[CloseBranches] = field(default_factory=list)
    """Commands that were acknowledged."""
    created: list[RegisterRequest] = field(default_factory=list)
    """Commands that were acknowledged."""
    runs: list[RunColumn] = field(default_factory=list)
    passing: dict[RequestId, None] = field(default_factory=dict)
    """The requests that may expire."""

    def draw_close_run(self, rng: random.Random) -> CloseRun:
        """Returns closes for all or some members of a recent run, in any order."""
        run = rng.choice(self.runs[-3:])
        ids = [branch.branch_id for branch in run.values()]
        some = rng.choice((ids, ids, ids[1:], rng.sample(ids, rng.randint(2, len(ids)))))
        regions = next(iter(run.values())).regions
        return CloseRun(tuple(some), rng.choice(regions or (Region(""),)))


class Clients:
    """All clients of a simulation."""

    def __init__(
        self,
        scheduler: Scheduler,
        hosts: Sequence[Host],
        profile: Profile,
        judge: Judge,
        rng: random.Random,
        trace: Trace,
    ) -> None:
        self.outcomes = Outcomes()
        self.facts = Facts()
        self._scheduler = scheduler
        self._hosts = hosts
        self._profile = profile
        self._judge = judge
        self._rng = rng
        self._trace = trace
        self._next_id = 0
        self._ended = False

    def begin(self) -> None:
        """Starts every client at a node of its own, after a random pause."""
        for number in range(self._profile.clients):
            home = self._hosts[number % self._profile.nodes]
            self._pause(home)

    def begin_anew(self) -> None:
        """Forgets all requests and branches, because their cluster has lost all of its data."""
        for known in (self.facts.requests, self.facts.branches, self.facts.runs):
            known.clear()
        for acknowledged in (self.facts.registered, self.facts.closed, self.facts.created):
            acknowledged.clear()

    def forget_lost(self) -> None:
        """Forgets the acknowledged writes that the cluster has lost, as an operator accepted."""
        facts, is_kept = self.facts, self._judge.has_committed
        facts.registered = [command for command in facts.registered if is_kept(command)]
        facts.closed = [command for command in facts.closed if is_kept(command)]
        facts.created = [command for command in facts.created if is_kept(command)]

    def end(self) -> None:
        """Stops the clients. Operations that are in flight continue."""
        self._ended = True

    def _pause(self, home: Host) -> None:
        pause_s = self._rng.expovariate(1.0 / self._profile.think_s)
        self._scheduler.after(pause_s, self._operate, home)

    def _operate(self, home: Host) -> None:
        if self._ended:
            return
        chosen = self._rng.random()
        host = home if self._rng.random() < 0.8 else self._rng.choice(self._hosts)
        version = host.running.engine.machine.state.version if host.is_up else 0
        if chosen < 0.2 and self._profile.batches and version >= BATCHES_VERSION:
            draw = self._draw_run if self._profile.runs and chosen < 0.12 else self._draw_many
            self._try(Write(draw()), home, host)
        elif chosen < 0.35 and self.facts.runs:
            self._try(Write(self._draw_run_closing(version)), home, host)
        elif chosen < 0.6:
            self._try(Write(self._draw_command()), home, host)
        else:
            self._read(home, host, session=chosen > 0.9)

    def write_once(self, host: Host) -> Write:
        """Sends one write to a node without repeating it. Tests look at the result later."""
        tried = Write(self._draw_command(), tries=TRIES_MAX - 1)
        self._try(tried, host, host)
        return tried

    # Writes

    def new_id(self) -> int:
        """Returns a number that is used only once."""
        self._next_id += 1
        return self._next_id

    def _draw_command(self) -> Command:
        facts, rng = self.facts, self._rng
        number = self.new_id()
        command_id = CommandId(b"c%06d" % number)
        chosen = rng.random()
        if not facts.requests or chosen < 0.1:
            request_id = RequestId(f"r{number}")
            facts.requests.append(request_id)
            return RegisterRequest(command_id, request_id, at_ms=number)
        if not facts.branches or chosen < 0.6:
            request_id = rng.choice(facts.requests[-8:])
            branches = tuple(self._draw_branch(number, i) for i in range(rng.choice((1, 1, 3))))
            facts.branches.extend(branches)
            return RegisterBranches(command_id, request_id, branches, at_ms=number)
        branch = rng.choice(facts.branches[-12:])
        region = rng.choice(branch.regions or (Region(""),))
        return CloseBranches(command_id, (Close(branch.branch_id, region),), at_ms=number)

    def _draw_many(self) -> RegisterMany:
        """Returns one command with several registrations, for new and known requests.

        `_try` gives up the first and the last registration, so later commands build only on the
        others.
        """
        facts, rng = self.facts, self._rng
        registrations = []
        count = rng.randint(3, 5)
        for place in range(count):
            number = self.new_id()
            is_new = not facts.requests or rng.random() < 0.6
            request_id = RequestId(f"r{number}") if is_new else rng.choice(facts.requests[-8:])
            branches = tuple(self._draw_branch(number, i) for i in range(rng.choice((1, 1, 2))))
            registrations.append(RegisterBranches(CommandId(b""), request_id, branches, 0))
            if 0 < place < count - 1:
                facts.requests += [request_id] * is_new
                facts.branches += branches
        self._judge.withdrawn.update(one.branch_id for one in registrations[0].branches)
        command_id = CommandId(b"c%06d" % number)
        return batches.merge(command_id, registrations, at_ms=number, caller="", bytes_max=2**20)

    def _draw_run(self) -> RegisterMany:
        """Returns similar registrations for new requests, or for those of the latest run.

        As in `_draw_many`, the first and the last registration are only there to be given up.
        """
        facts, rng = self.facts, self._rng
        if facts.runs and rng.random() < 0.3:
            request_ids = [*facts.runs[-1]]
        else:
            request_ids = [RequestId(self._new_ulid()) for _ in range(rng.randint(RUN_MIN, 9))]
            facts.requests += request_ids
            if rng.random() < 0.5:
                facts.passing.update(dict.fromkeys(request_ids))
        padded = RequestId(self._new_ulid()), *request_ids, RequestId(self._new_ulid())
        shape = self._draw_branch(0, 0)
        branch_ids = tuple(BranchId(f"{shape.service}-{self._new_ulid()}") for _ in padded)
        branches = [batches.with_id(shape, one) for one in branch_ids[1:-1]]
        facts.branches += branches
        facts.runs.append(dict(zip(request_ids, branches, strict=True)))
        self._judge.withdrawn.add(branch_ids[0])
        number = self.new_id()
        command_id, at_ms = CommandId(b"c%06d" % number), AT_MS + number
        return batches.of_run(command_id, padded, branch_ids, (shape,), at_ms=at_ms, caller="")

    def _new_ulid(self) -> str:
        """Returns an id that is later than those which have expired, as a real one would be."""
        return ulid(AT_MS + self.new_id())

    def _draw_run_closing(self, version: int) -> CloseBranches:
        closes, number = self.facts.draw_close_run(self._rng), self.new_id()
        sent = closes if version >= RUNS_VERSION else tuple(closes)
        return CloseBranches(CommandId(b"c%06d" % number), sent, AT_MS + number)

    def _draw_branch(self, number: int, position: int) -> NewBranch:
        regions = self._rng.sample(REGIONS, self._rng.randint(0, 3))
        return NewBranch(
            BranchId(f"b{number}.{position}"),
            Service(self._rng.choice(("post", "media"))),
            kind=BranchKind.REGIONAL if regions else BranchKind.GLOBAL,
            regions=tuple(sorted(regions)),
        )

    def _try(self, tried: Write, home: Host, host: Host) -> None:
        """Makes one attempt of a write. With `profile.batches`, it also withdraws proposals."""
        process = host.process
        tried.tries += 1
        if process is None or not process.is_open:
            self._failed(tried, home, host, unsure=False)
            return
        engine, loop = process.engine, process.loop
        timeout_s = self._profile.deadline_s * (0.5 + self._rng.random())

        async def propose() -> Applied:
            deadline_s = loop.time() + timeout_s
            may_delay = tried.command.command_id[-1] % 4 == 0
            command = tried.command
            if not self._profile.batches:
                return await engine.propose(command, deadline_s=deadline_s, may_delay=may_delay)
            if isinstance(command, RegisterMany):
                count = len(command.counts)
                many = engine.submit(
                    command, deadline_s=deadline_s, may_delay=may_delay, parts=count
                )
                # Give up the first registration at once, and the last one at a random moment.
                many.reduce(command := batches.without(command, 0))
                rest = batches.without(command, count - 1)
                loop.call_later(self._rng.random() ** 4 * timeout_s, many.reduce, rest)
                return await many.answer
            # Two commands go ahead of the real one, only to be cancelled: `unsent` at once, so that
            # it must never commit, and `late` at a random moment.
            unsent, late = (Barrier(CommandId(b"w%06d" % self.new_id())) for _ in range(2))
            answers = [
                engine.submit(one, deadline_s=deadline_s, may_delay=may_delay).answer
                for one in (unsent, late, command)
            ]
            answers[0].cancel()
            self._judge.refuse(unsent)
            # By then it may be in the queue, in flight, or back from a leader that has resigned.
            loop.call_later(self._rng.random() ** 4 * timeout_s, answers[1].cancel)
            answers[1].add_done_callback(lambda done: done.cancelled() or done.exception())
            return await answers[2]

        self._call(host, propose, timeout_s, lambda task: self._written(tried, home, host, task))

    def _call(
        self,
        host: Host,
        call: Callable[[], Coroutine[Any, Any, Any]],
        timeout_s: float,
        ended: Callable[[asyncio.Task[Any] | None], None],
    ) -> None:
        """Calls a node. `ended` gets the task, or None if the client gave up first."""
        process = host.running
        # `stops` counts the pauses of the process. -1 means that it is paused already.
        stops = -1 if process.loop.stopped else process.loop.stops
        over: list[bool] = []

        def end(task: asyncio.Task[Any] | None) -> None:
            if not over:
                over.append(True)
                # A process that was paused or killed may answer late or not at all.
                answers = process is host.process and stops == process.loop.stops
                self._judge.check(
                    "every call ends by its deadline",
                    task is not None or not answers,
                    f"{host.name} did not answer a call with a timeout of {timeout_s:.1f} s",
                    meaningful=answers,
                )
                ended(task)
            elif task is not None and not task.cancelled():
                task.exception()  # retrieve the exception, because the client has given up

        host.run(call, end)
        self._scheduler.after(timeout_s + GRACE_S, end, None)

    def _written(
        self, tried: Write, home: Host, host: Host, task: asyncio.Task[Applied] | None
    ) -> None:
        error = None if task is None else task.exception()
        if task is None:
            self._failed(tried, home, host, unsure=True)
        elif error is None:
            self._acknowledged(tried, task.result())
            self._pause(home)
        elif isinstance(error, errors.RendezvousError):
            self._failed(tried, home, host, unsure=not error.definite)
        else:
            self._judge.report("all errors are documented", f"{host.name} answered with {error!r}")

    def _acknowledged(self, tried: Write, applied: Applied) -> None:
        command = tried.command
        self._trace.note("client", "told", repr(applied.result).encode())
        tried.acknowledged = tried.over = True
        self._judge.acknowledged(command.command_id, applied)
        self.outcomes.acknowledged += 1
        if isinstance(command, RegisterBranches):
            self.facts.registered.append(command)
        elif isinstance(command, RegisterMany):
            self.facts.registered += filter(None, list(parts(command))[1:-1])
        elif isinstance(command, CloseBranches):
            self.facts.closed.append(command)
        elif isinstance(command, RegisterRequest):
            self.facts.created.append(command)

    def _failed(self, tried: Write, home: Host, host: Host, *, unsure: bool) -> None:
        tried.unsure |= unsure
        if tried.tries < TRIES_MAX and self._rng.random() < 0.7 and not self._ended:
            other = self._rng.choice(self._hosts)
            pause_s = self._rng.random() * self._profile.deadline_s
            self._scheduler.after(pause_s, self._try, tried, home, other)
            return
        tried.over = True
        if tried.unsure:
            self.outcomes.unsure += 1
        else:
            self.outcomes.refused += 1
            self._judge.refuse(tried.command)
        self._pause(home)

    # Reads

    def _read(self, home: Host, host: Host, *, session: bool) -> None:
        """Reads a node's revision, which must not be below the highest that any client has seen.

        With `session`, the read names that revision. Otherwise it uses a read barrier.
        """
        process = host.process
        if process is None or not process.is_open:
            self._pause(home)
            return
        engine, loop = process.engine, process.loop
        judge = self._judge
        timeout_s = self._profile.deadline_s * (0.5 + self._rng.random())
        floor = judge.floor

        async def read() -> None:
            before = engine.machine.revision
            deadline_s = loop.time() + timeout_s
            if session:
                await engine.wait_applied(floor, deadline_s=deadline_s)  # type: ignore[arg-type]
            else:
                await engine.read_barrier(deadline_s=deadline_s)
            judge.read(host.name, floor=floor, before=before, found=engine.machine.revision)

        self._call(host, read, timeout_s, lambda task: self._was_read(home, host, task))

    def _was_read(self, home: Host, host: Host, task: asyncio.Task[None] | None) -> None:
        error = None if task is None else task.exception()
        if task is None or isinstance(error, errors.RendezvousError):
            self.outcomes.reads_failed += 1
        elif error is None:
            self.outcomes.reads += 1
        else:
            self._judge.report("all errors are documented", f"{host.name} answered with {error!r}")
        self._pause(home)
