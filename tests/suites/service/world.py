"""Three nodes in one process and in virtual time, the calls to them, and the model beside them.

`script.py` changes a `World` line by line, and `judge.py` checks it after each line. A `Life` is
one run of a node, and a `Call` is one call of a client (`nodes.py`). The `chronicle` keeps the
model at every revision. It needs to know which call has caused each command, so `_proposed` traces
every proposal back to its call.
"""

from __future__ import annotations

import asyncio
import random

from checks import TALLY, check
from chronicle import Chronicle, Origin
from nodes import CALL, NODES, PULSE_S, Aborted, Call, Context, Life, start_node
from operations import Operation, Register, Subscribe, Wait
from support.execute_stream import FIELDS, Stream

from chaos.benches.agreed_log import AgreedLog
from chaos.semantics.model import Model
from chaos.semantics.parts import parts
from chaos.semantics.reference import model_scope
from chaos.simulation.host import SeededIds
from chaos.simulation.loop import ProcessLoop
from chaos.simulation.scheduler import Scheduler
from rendezvous_raft._proto.rendezvous.v1 import metadata_service_pb2 as pb
from rendezvous_raft.client._errors import error_from_failure
from rendezvous_raft.cluster.core import commands as c
from rendezvous_raft.cluster.server.api.failures import status_of

ELECTION_S = 1.0
"""How often leaders without a majority fall, and majorities without a leader elect one."""
WRITES = (c.RegisterRequest, c.RegisterBranches, c.CloseBranches)
"""The commands that the call of a writer proposes itself."""


class World:
    """The cluster and its clients."""

    def __init__(self) -> None:
        self.scheduler = Scheduler()
        self.log = AgreedLog(list(NODES), lambda call: self.scheduler.after(0.0, call))
        self.uses_streams = True
        """Whether calls travel on `Execute` if they can, as those of the SDK do."""
        self.chronicle = Chronicle(self.log)
        self.step = 0
        """How many steps were judged."""
        self.calls: list[Call] = []
        self.streams: list[Call] = []
        """Subscriptions whose events are not all judged."""
        self.acknowledged = 0
        """The highest revision of an acknowledged write."""
        self.faults: list[str] = []
        """Exceptions that were not caught."""
        self.turn = 0
        """How often everything had settled."""
        self.confirmable_s: dict[str, float | None] = dict.fromkeys(NODES)
        """Since when each node can confirm reads."""
        self.confirmable_turn = dict.fromkeys(NODES, 0)
        """The same as a turn, for events at the same time."""
        self.held_s = 0.0
        """When the log or a node was last held up."""
        self.leading_s = 0.0
        """Since when the present leader leads."""
        self._led = ("", 0)
        self._rng = random.Random(1)
        self.lives = {name: self._start(name) for name in NODES}
        self._ended: list[Life] = []
        self.scheduler.after(ELECTION_S, self._elect)
        self.settle()

    @property
    def model(self) -> Model:
        """The model after everything committed."""
        return self.chronicle.model

    @property
    def now_s(self) -> float:
        return self.scheduler.now_s

    def settle(self, seconds: float = 0.0) -> None:
        """Lets time pass, and lets everything happen that is due."""
        self.turn += 1
        self.scheduler.run_until(self.now_s + seconds)
        for name in NODES:
            since_s = self.confirmable_s[name]
            if since_s is None:
                self.confirmable_turn[name] = self.turn
            can = self.log.can_confirm(name) and self.lives[name].alive
            self.confirmable_s[name] = (self.now_s if since_s is None else since_s) if can else None
        if self.log.holding or any(life.engine.lagging for life in self.lives.values()):
            self.held_s = self.now_s
        led = (self.log.leader or "", self.log.term)
        if led != self._led:
            self._led, self.leading_s = led, self.now_s

    def _elect(self) -> None:
        """Does what election timeouts lead to."""
        self.scheduler.after(ELECTION_S, self._elect)
        log = self.log
        for name in NODES:
            if name != log.leader and log.believes_to_lead(name):
                log.notice(name)
        if log.has_majority:
            if log.leader is None:
                log.elect(next(name for name in NODES if log.is_connected(name)))
        else:
            log.fall()

    # Nodes

    def _start(self, name: str) -> Life:
        loop = ProcessLoop(
            self.scheduler,
            None,
            clock_begin_s=1000.0 + 1000.0 * self._rng.randrange(9),
            clock_rate=1.0,
            faults=self.faults.append,
            afterwards=lambda: None,
        )
        ids = SeededIds(random.Random(self._rng.getrandbits(64)))
        return start_node(self.log, name, loop, ids, self._proposed, self.calls)

    def _proposed(self, name: str, command: c.Command, call: Call | None) -> list[Call]:
        """Notes where a command comes from, and returns the calls that wait for it."""
        is_expiry = isinstance(command, c.ExpireRequests)
        waited_for = tuple(self._waited_for(name)) if is_expiry else ()
        calls = [call]
        earlier = self.chronicle.origins.get(command.command_id, [])
        if isinstance(command, c.BeginWait):
            calls = [self._wait_behind(name, command)]
        elif isinstance(command, c.RegisterMany):
            TALLY.seen["a registration joins a waiting command"] += bool(earlier)
            added = [*parts(command)][len(earlier) :]
            calls = [self._registration_behind(name, part) for part in added]
        elif isinstance(command, c.RegisterBranches) and call is None:
            calls = [self._registration_behind(name, command)]
        elif call is not None and call.operation.is_write and not isinstance(command, WRITES):
            calls = [None]  # a task of the node has inherited the variables of that call
        origins = [Origin(name, one, waited_for) for one in calls]
        is_batch = isinstance(command, c.RegisterMany)
        self.chronicle.origins[command.command_id] = earlier + origins if is_batch else origins
        return [one for one in calls if one is not None]

    def _registration_behind(self, name: str, command: c.RegisterBranches) -> Call | None:
        """Returns the oldest call with these ids. A batch proposes in order, without tasks."""
        ids = command.request_id, [one.branch_id for one in command.branches]
        for call in self.in_progress(Register, self.lives[name]):
            asked = call.operation
            if call.is_gathered and (asked.request, [one.name for one in asked.branches]) == ids:
                call.is_gathered = False
                return call
        return None  # the chronicle refuses a registration without a call

    def _wait_behind(self, name: str, lease: c.BeginWait) -> Call | None:
        """Returns a wait of a node that needs a lease. Equal waits share one."""
        scope = model_scope(lease.scope)
        for call in self.in_progress(Wait):
            wait = call.operation
            if (call.name, wait.request, wait.scope) == (name, lease.request_id, scope):
                return call
        return self.chronicle.waits.get(lease.lease_id)

    def _has_just_ended(self, call: Call) -> bool:
        """Returns whether a wait is over although its answer has not arrived yet."""
        wait, model = call.operation, self.chronicle.history[call.life.revision]
        assert isinstance(wait, Wait)
        return (
            wait.request in model.requests
            and not wait.patience_s
            and not model.missing(wait.request, wait.required, wait.scope.region)
            and not model.blocking(wait.request, wait.scope)
            and not model.overlooked(wait.request, wait.scope)
        )

    def _waited_for(self, leader: str) -> list[str]:
        """Returns the requests whose waiters a leader must know of (L2.2, 5.2)."""
        known = []
        for call in self.in_progress(Wait):
            if self._has_just_ended(call):
                continue
            is_here = call.name == leader
            # The leader knows its own waits at once. Another node has two pulses to report one.
            since_s = max(self.leading_s, call.fresh_s or 0.0, self.confirmable_s[call.name] or 0.0)
            was_reported = (
                self.confirmable_s[call.name] is not None and since_s <= self.now_s - 2 * PULSE_S
            )
            if call.fresh_s is not None and call.life.alive and (is_here or was_reported):
                known.append(call.operation.request)
        return known

    def crash(self, name: str) -> None:
        """Ends the process of a node at once. Its callers lose their calls."""
        life = self.lives[name]
        life.alive = False
        life.loop.kill()
        self._ended.append(life)
        self.log.crash(name)
        for call in self.calls:
            if call.life is life and call.in_progress:
                self._end(call, "GONE")

    def stop(self, name: str) -> None:
        """Shuts a node down in order: it drains, ends its leases, and exits."""
        life = self.lives[name]
        life.drained = True
        done: list[object] = []
        close = life.node.close

        def begin() -> None:
            life.loop.create_task(close()).add_done_callback(done.append)

        life.loop.post(begin)
        self.scheduler.run_until(self.now_s + 2.0, lambda: bool(done))
        check("a node that shuts down exits", bool(done), name)
        self.settle()
        self.crash(name)

    def restart(self, name: str) -> None:
        """Starts a new process with what the last one had on disk."""
        self.lives[name] = self._start(name)

    def bury(self) -> None:
        """Frees everything that the nodes hold."""
        for call in self.calls:
            self._end(call, "GONE")
        for life in (*self._ended, *self.lives.values()):
            life.loop.dispose()

    # Calls

    def call(self, name: str, operation: Operation, deadline_s: float | None = None) -> Call:
        """Begins a call to a node."""
        life = self.lives[name]
        call = Call(
            len(self.calls) + 1,
            operation,
            life,
            self.now_s,
            deadline_s,
            self.turn,
            self.acknowledged,
            life.revision,
        )
        self.calls.append(call)
        if isinstance(operation, Subscribe):
            self.streams.append(call)
        life.loop.post(self._begin, life)
        return call

    def _begin(self, life: Life) -> None:
        """Begins the new calls of a node in one turn, so that they share a batch."""
        for call in self.in_progress(Operation, life):
            if call.task is None:
                token = CALL.set(call)
                call.task = life.loop.create_task(self._run(call))
                CALL.reset(token)

    async def _run(self, call: Call) -> None:
        operation = call.operation
        try:
            call.answer = await self._send(call)
        except Aborted as ended:
            call.facts = ended.facts
            self._end(call, ended.status.name)
        except asyncio.CancelledError:
            self._end(call, "CANCELLED")
            raise
        else:
            self._end(call, "OK")
            if operation.is_write:
                self.acknowledged = max(self.acknowledged, call.answer.revision)

    async def _send(self, call: Call) -> object:
        operation, life = call.operation, call.life
        call.is_gathered = isinstance(operation, Register) and not operation.patience_s
        if not self.uses_streams or operation.method not in FIELDS:
            if call.is_gathered:
                CALL.set(None)  # or a batch of unary calls would inherit its first call
            return await life.methods[operation.method](operation.message(), Context(call))
        CALL.set(None)  # or the stream would inherit its first call
        stream = life.stream = life.stream or Stream(life.execute, life.node.ids)
        answer = await stream.send(
            call.number, operation.method, operation.message(), call.deadline_s
        )
        TALLY.seen["a call on a stream that has answered a series"] += bool(stream.shared_results)
        if not isinstance(answer, pb.Failure):
            return answer
        error = error_from_failure(answer)
        facts = {"code": error.code, "definite": error.definite, "revision": error.revision}
        metadata = [(f"rendezvous-{name}", str(value).lower()) for name, value in facts.items()]
        raise Aborted(status_of(error), metadata)

    def _end(self, call: Call, status: str) -> None:
        if call.status:
            return  # its node is gone, and its coroutine is only being freed
        call.status, call.ended_s, call.ended_step = status, self.now_s, self.step
        end = call.facts.get("rendezvous-code", status)
        TALLY.seen[f"{call.operation.method}: {end}"] += 1

    def cancel(self, call: Call) -> None:
        """Cancels a call, as its client does."""
        if call.task is not None:
            call.life.loop.post(call.task.cancel)

    def pause(self, call: Call) -> None:
        """Lets a subscriber stop reading."""
        call.gate = call.life.loop.create_future()

    def resume(self, call: Call) -> None:
        """Lets a subscriber read again."""
        gate, call.gate = call.gate, None
        if gate is not None and call.life.alive:
            call.life.loop.post(gate.set_result, None)

    def in_progress(self, kind: type[Operation], life: Life | None = None) -> list[Call]:
        """Returns the calls of a kind that have not ended."""
        return [
            call
            for call in self.calls
            if call.in_progress and isinstance(call.operation, kind) and life in (None, call.life)
        ]
