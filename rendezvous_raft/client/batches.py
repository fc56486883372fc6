"""The queue through which all branches of writes reach their client, in batches.

A writer only appends a record to the queue. The requests take turns, and each sends what has
gathered for it with one call. `StreamBatches` puts these calls on the stream, so a registration has
no thread, coroutine, future or result. `ThreadBatches` serves the calls that have to block.

During an outage the queue grows, and the writers notice nothing. A call that fails with a retryable
error returns its branches to the queue. From then on, one call at a time probes the cluster, and
the others follow when a probe has succeeded. So an outage of any length costs a few calls per
second, and loses only the branches for which the queue has no room. Each shard has a lane of its
own in the queue, so that a shard which is down delays no other.
"""
# ruff: noqa: SLF001 - this module is a part of the clients

from __future__ import annotations

import math
import os
import threading
import time
from abc import ABC, abstractmethod
from collections import OrderedDict, deque
from collections.abc import Callable
from contextlib import suppress
from contextvars import Context
from functools import partial
from typing import TYPE_CHECKING, Any, Generic, Protocol, TypeVar

from rendezvous_raft.client import background, evidence
from rendezvous_raft.client._calls import Call
from rendezvous_raft.client._messages import (
    REGISTER_BRANCH,
    REGISTER_BRANCHES,
    Method,
    draft_of,
    fields_of,
)
from rendezvous_raft.client._policy import Retries
from rendezvous_raft.client.arguments import BranchSpec
from rendezvous_raft.context import Session
from rendezvous_raft.errors import Overloaded, RendezvousError, UnknownName, VisibilityUnknown
from rendezvous_raft.system import clock

if TYPE_CHECKING:
    from rendezvous_raft.client._async_client import AsyncClient
    from rendezvous_raft.client._sync_client import Client
    from rendezvous_raft.client.transport import Sent

CALL_S = 20.0
"""Timeout of one call. It suffices to pass several endpoints that do not answer."""
PROBE_PAUSE_S_MIN = 0.05
PROBE_PAUSE_S_MAX = 1.0
"""The pause after a failed call doubles from the first value to the second."""
CALLS_MAX = 900
"""Calls of one lane that are in progress, except those for which a writer waits."""
THREADS_MAX = 32
"""Workers of one lane, except those for which a writer waits."""
QUEUED_MAX = 100_000
"""Branches in one queue, including those in flight. The queue drops and counts further ones."""
BRANCHES_MAX = 128
"""Branches in one call. It stays within the limits of a call if each has the most regions."""


class Branch(Protocol):
    """The record of a registration. Its session names the branch already."""

    client: Client | AsyncClient
    session: Session
    spec: BranchSpec
    variables: Context
    """The context variables of the writer, for hooks, interceptors and logs."""


BranchT = TypeVar("BranchT", bound=Branch)


class _Lane(Generic[BranchT]):
    """The branches for one shard, and whether that shard answers. It is a `background.Backlog`."""

    def __init__(self, retries: Retries, resume: Callable[[_Lane[BranchT]], None]) -> None:
        self.retries = retries
        self._resume = resume
        self._waiting: OrderedDict[Session, list[BranchT]] = OrderedDict()
        self._alone: set[BranchT] = set()
        self.count = 0
        """The branches that wait."""
        self.calls = self.workers = 0
        self.busy: set[Session] = set()
        """The requests that occupy a worker."""
        self.silent_since = clock.monotonic()
        self._failed_at = -math.inf
        self._pause_s = 0.0
        """0 while the shard answers."""
        self._probe_at = 0.0

    @property
    def failed_at(self) -> float:
        """When a call last failed on all endpoints. A call in progress may know that already."""
        return max(self._failed_at, self.retries.failed_at)

    @property
    def may_call(self) -> bool:
        """Whether another call may begin. During an outage, only a probe that is due may."""
        return not self._pause_s or (not self.calls and clock.monotonic() >= self._probe_at)

    def append(self, branch: BranchT) -> None:
        """Queues a new branch."""
        self._waiting.setdefault(branch.session, []).append(branch)
        self.count += 1

    def take(self) -> list[BranchT]:
        """Begins a call with the branches of the first request that is not busy, if any."""
        for session in self._waiting:
            if session not in self.busy:
                branches = self._waiting.pop(session)
                count = 1 if branches[0] in self._alone else BRANCHES_MAX
                if len(branches) > count:
                    branches, self._waiting[session] = branches[:count], branches[count:]
                self._alone.discard(branches[0])
                self.count -= len(branches)
                self.calls += 1
                return branches
        return []

    def end_call(self, branches: list[BranchT], error: BaseException | None) -> bool:
        """Ends a call. Returns whether its branches are over; otherwise they wait again."""
        self.calls -= 1
        if _is_temporary(error):
            self._back_off()
        else:
            self.silent_since, self._pause_s = clock.monotonic(), 0.0
            if len(branches) == 1 or not isinstance(error, RendezvousError):
                return True
            self._alone.update(branches)  # the node may have refused only one of them
        self._waiting.setdefault(branches[0].session, [])[:0] = branches
        self.count += len(branches)
        return False

    def _back_off(self) -> None:
        self._failed_at = now = clock.monotonic()
        if self._pause_s and now < self._probe_at:
            return  # calls that were in flight together count as one failure
        self._pause_s = min(2 * self._pause_s or PROBE_PAUSE_S_MIN, PROBE_PAUSE_S_MAX)
        self.probe_at(now + self._pause_s * (0.5 + 0.5 * self.retries.chance()))

    def probe_at(self, when_s: float) -> None:
        """Sets the monotonic time of the next probe."""
        self._probe_at = when_s
        with suppress(RuntimeError):  # no thread can start, so the next write resumes the lane
            background.thread.call_at(when_s, self._resume, self)


def _is_temporary(error: BaseException | None) -> bool:
    is_retryable = isinstance(error, RendezvousError) and error.retryable
    return is_retryable and not isinstance(error, VisibilityUnknown)


class Batches(ABC, Generic[BranchT]):
    """The branches of one client that wait for a call. Thread-safe.

    It refers to the client only through the branches, and does not keep an idle one alive.

    Args:
        end: Gets the branches whose last call is over, and the error if they were given up.
    """

    def __init__(self, end: Callable[[list[BranchT], BaseException | None], None]) -> None:
        self._tell_end = end
        self._unfinished: set[BranchT] = set()
        self._lanes: dict[Retries, _Lane[BranchT]] = {}
        """The lanes that have work. One thread at a time may use them."""

    def add(self, branch: BranchT, *, is_urgent: bool = False) -> None:
        """Sends a branch with the next batch, or at once if its writer waits for the answer."""
        if is_urgent or len(self._unfinished) < QUEUED_MAX:
            try:
                background.pending[self, branch] = branch.client
                self._unfinished.add(branch)
                self._accept(branch, is_urgent=is_urgent)
            except BaseException:  # such as from a signal handler; the branch may not be queued
                background.pending.pop((self, branch), None)
                self._unfinished.discard(branch)
                raise
            background.finish_if_late(branch.client)
        else:
            full = Overloaded(f"not sent: {QUEUED_MAX} other branches wait for the cluster")
            self._end([branch], full, reason="queue_full")

    @abstractmethod
    def _accept(self, branch: BranchT, *, is_urgent: bool) -> None: ...

    @abstractmethod
    def _resume(self, lane: _Lane[BranchT]) -> None:
        """Begins the calls that a lane allows."""

    def _end(
        self, branches: list[BranchT], error: BaseException | None, reason: str = "failed"
    ) -> None:
        if error is not None:
            evidence.count_dropped(reason, len(branches))
        self._unfinished.difference_update(branches)
        self._tell_end(branches, error)
        for branch in branches:
            background.pending.pop((self, branch), None)

    def _enqueue(self, branch: BranchT) -> _Lane[BranchT]:
        retries = branch.client._routes.retries_of_request(branch.session.request_id)
        if (lane := self._lanes.get(retries)) is None:
            lane = self._lanes[retries] = _Lane(retries, self._resume)
            background.backlogs[lane] = branch.client
        lane.append(branch)
        return lane

    def _end_call(
        self, lane: _Lane[BranchT], branches: list[BranchT], error: BaseException | None
    ) -> bool:
        """Calls `_Lane.end_call`, and forgets a lane without work."""
        is_over = lane.end_call(branches, error)
        if not (lane.calls or lane.count):
            self._lanes.pop(lane.retries, None)
            background.backlogs.pop(lane, None)
        return is_over


class ThreadBatches(Batches[BranchT]):
    """Makes the calls in a few threads. A request occupies one of them however much it writes.

    Args:
        call: Sends branches of one request within a timeout. None: that of the client. After a
            retryable error it gets the branches again, and must then use the same ids.
        end: See `Batches`.
    """

    def __init__(
        self,
        call: Callable[[list[BranchT], float | None], None],
        end: Callable[[list[BranchT], BaseException | None], None],
    ) -> None:
        super().__init__(end)
        self._call = call
        # Reentrant: the garbage collector may roll back a transaction while this thread has it.
        self._lock = threading.RLock()

    def _accept(self, branch: BranchT, *, is_urgent: bool) -> None:
        if is_urgent:
            batch = [branch]
            if error := _start_worker(branch.client, lambda: self._end(batch, self._send(batch))):
                self._end(batch, error)
            return
        with self._lock:
            lane = self._enqueue(branch)
            if branch.session in lane.busy:
                return
        self._resume(lane)

    def _resume(self, lane: _Lane[BranchT]) -> None:
        with self._lock:
            client = background.backlogs.get(lane)
            if not (client and lane.count and lane.may_call) or lane.workers >= THREADS_MAX:
                return
            lane.workers += 1
        if error := _start_worker(client, partial(self._serve, lane)):
            with self._lock:
                lane.workers -= 1
                while not lane.workers and (stranded := lane.take()):
                    self._end_call(lane, stranded, None)
                    self._end(stranded, error)

    def _serve(self, lane: _Lane[BranchT]) -> None:
        while True:
            with self._lock:
                is_probe = lane.failed_at > lane.silent_since
                if not (lane.may_call and (branches := lane.take())):
                    lane.workers -= 1
                    return
                lane.busy.add(branches[0].session)
            error = self._send(branches, CALL_S)
            with self._lock:
                lane.busy.discard(branches[0].session)
                is_over = self._end_call(lane, branches, error)
            if is_over:
                self._end(branches, error)
            for _ in range(THREADS_MAX if is_probe and is_over else 0):
                self._resume(lane)

    def _send(
        self, branches: list[BranchT], timeout_s: float | None = None
    ) -> BaseException | None:
        """Makes one call, and returns its error."""
        try:
            branches[0].variables.copy().run(self._call, branches, timeout_s)
        except BaseException as error:  # noqa: BLE001 - the branches get it
            return error
        return None


def _start_worker(client: object, work: Callable[[], None]) -> BaseException | None:
    """Returns why the worker cannot start, or None."""
    worker = background.run_in_thread(client, work)
    error = worker.exception() if worker.done() else None
    if isinstance(error, Overloaded) and (background.is_current() or background.is_exiting()):
        work()  # Python 3.12 starts no thread while the process waits for its last writes.
        return None
    return error


class StreamBatches(Batches[BranchT]):
    """Lets the background thread put the calls on the stream, and take their answers.

    The first branch after a quiet time leaves at once. Later ones gather for half as long as the
    node would delay them.
    """

    def __init__(self, end: Callable[[list[BranchT], BaseException | None], None]) -> None:
        super().__init__(end)
        self.request_ids: set[str] = set()
        """The requests of the next batch, and perhaps some whose branches have just left."""
        self._new: deque[BranchT] = deque()
        """Writers append here without a lock."""
        self._due_at = math.inf
        self._sent_at = -math.inf
        background.prepare_exit(os.getpid())

    def _accept(self, branch: BranchT, *, is_urgent: bool) -> None:
        try:
            if is_urgent or self._due_at == math.inf:
                background.thread.start()
        except RuntimeError as error:  # The process has reached its limit of threads.
            self._end([branch], Overloaded(f"not sent: {error}"))
            return
        if is_urgent:
            background.thread.call_soon(partial(_start, [branch], self._end, is_urgent=True))
            while background.thread.lacks_thread and branch in self._unfinished:
                if not background.thread.stand_in():  # its writer would wait in vain
                    time.sleep(background.POLL_S)
            return
        self._new.append(branch)
        self.request_ids.add(branch.session.request_id)
        if self._due_at == math.inf:
            self.send_by(self._sent_at + branch.client._transport.node_delay_s / 2)

    def send_by(self, when_s: float) -> None:
        """Sends the next batch at this monotonic time, or earlier."""
        if when_s < self._due_at:
            try:
                self._due_at = when_s
                background.gathering.add(self)
                background.thread.call_at(when_s, self._send)
            except BaseException:  # such as from a signal handler
                self._due_at = math.inf
                raise

    def _send(self) -> None:
        background.gathering.discard(self)
        self.request_ids.clear()
        self._due_at = math.inf  # before the queue is read, so that a later branch sets a timer
        if self._new:
            self._sent_at = clock.monotonic()
        for _ in range(len(self._new)):
            self._enqueue(self._new.popleft())
        for lane in tuple(self._lanes.values()):
            self._resume(lane)

    def _resume(self, lane: _Lane[BranchT]) -> None:
        end = partial(self._answered, lane)
        while lane.calls < CALLS_MAX and lane.may_call and (branches := lane.take()):
            _start(branches, end, is_urgent=False)

    def _answered(
        self, lane: _Lane[BranchT], branches: list[BranchT], error: Exception | None
    ) -> None:
        if self._end_call(lane, branches, error):
            self._end(branches, error)
        if lane.count:
            self.send_by(0.0)


def _start(branches: list[BranchT], end: Callable[..., None], *, is_urgent: bool) -> None:
    try:
        sending = _Sending(branches, end, is_urgent=is_urgent)
    except Exception as error:  # noqa: BLE001 - the branches get it
        end(branches, error)
    else:
        sending.resume()


class _Sending(Generic[BranchT]):
    """The call that registers some branches of one request. Callbacks drive its attempts."""

    __slots__ = ("_attempts", "_branches", "_call", "_client", "_end", "_sent")

    def __init__(
        self, branches: list[BranchT], end: Callable[..., None], *, is_urgent: bool
    ) -> None:
        self._branches, self._client, self._end = branches, branches[0].client, end
        self._sent: Sent[Any] | None = None
        """The attempt in flight."""
        self._client._check_open()
        session, is_single = branches[0].session, len(branches) == 1
        specs = [fields_of(branch.spec) for branch in branches]
        draft = draft_of(session.request_id, specs, session, self._client._ids, is_single=is_single)
        method: Method[Any, Any] = REGISTER_BRANCH if is_single else REGISTER_BRANCHES
        timeout_s = self._client._default_timeout_s if is_urgent else CALL_S
        self._call = Call(method, draft, timeout_s, may_delay=not is_urgent)
        self._call.start(self._client._routes)
        transport, hooks = self._client._transport, self._client._hooks
        self._attempts = self._call.attempts(transport, hooks, has_lane=not is_urgent)

    def resume(self) -> None:
        """Continues the call: at its start, when an attempt has ended, and after a pause."""
        variables = self._branches[0].variables
        try:
            if not variables.run(self._advance):
                return
        except Exception as error:  # noqa: BLE001 - the branches get it
            if isinstance(error, RendezvousError):
                self._call.fail(error)
            variables.run(self._attempts.close)
            variables.run(self._end, self._branches, error)
        else:
            self._end(self._branches, None)

    def _advance(self) -> bool:
        """Returns whether the branches are registered. If not, `resume` will run again."""
        client, call, transport = self._client, self._call, self._client._transport
        sent, self._sent = self._sent, None
        if sent is None:
            next(self._attempts)
        try:
            if sent is None or (answer := sent.answer()) is None:
                self._sent = transport.start(
                    call, call.attempt, self.resume, background.thread, is_alone=sent is not None
                )
                return False
        except RendezvousError as error:
            pause_s = self._attempts.throw(error)
            background.thread.call_at(clock.monotonic() + pause_s, self.resume)
            return False
        self._attempts.close()
        # Not earlier, because a call that fails withdraws its branches from its session.
        call.session = self._branches[0].session
        with suppress(UnknownName):  # The branch is registered, and its readers get the error.
            client._mistakes.check(call.succeed(answer))
        return True
