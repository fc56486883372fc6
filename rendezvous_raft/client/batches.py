"""The queue through which all branches of writes reach their client, in batches.

A writer only appends a record to the queue. The requests take turns, and each sends what has
gathered for it with one call. `StreamBatches` puts these calls on the stream, so a registration has
no thread, coroutine, future or result. `ThreadBatches` serves the calls that have to block.

During an outage the queue grows, and the writers notice nothing. A call that fails with a retryable
error returns its branches to the queue. Each shard has a lane of its own in the queue, so that a
shard which is down delays no other. The lane's window (`protocol/window.py`) limits its calls. So
an outage of any length costs a few calls per second, the backlog leaves as fast as the cluster
answers promptly, and only the branches that exceed the queue budget (`queue_budget.py`) are lost.

Callers that wait come first. A branch whose writer waits skips the lane. Within the lane, the
requests that wait in this process precede new requests, whose readers may wait elsewhere. The
backlog of an outage or an overload comes last. Once the cluster has shed a call, the backlog also
yields to the new requests of other processes: it leaves only as fast as causes no queue.

A branch is *urgent* if its writer waits for the answer. A branch has *ended* when its call has
succeeded, or when the branch was given up. A *worker* is a thread that makes blocking calls.
"""
# ruff: noqa: SLF001 - this module is a part of the clients

from __future__ import annotations

import math
import sys
import threading
import time
from abc import ABC, abstractmethod
from collections import OrderedDict, deque
from collections.abc import Callable
from contextlib import suppress
from contextvars import Context, copy_context
from functools import partial
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Generic, Protocol, TypeVar

from rendezvous_raft.base.system import clock, process
from rendezvous_raft.client import background, evidence
from rendezvous_raft.client._calls import Call
from rendezvous_raft.client._messages import (
    REGISTER_BRANCH,
    REGISTER_BRANCHES,
    Method,
    draft_of,
    fields_of,
)
from rendezvous_raft.client._policy import OUTAGE_ROUNDS, Retries
from rendezvous_raft.client.arguments import BranchSpec
from rendezvous_raft.client.queue_budget import FULL, WeakSession, budget
from rendezvous_raft.context import Session, variables_of
from rendezvous_raft.errors import Overloaded, RendezvousError, Unavailable, UnknownName
from rendezvous_raft.protocol.window import BacklogWindow, Window

if TYPE_CHECKING:
    from rendezvous_raft.client._async_client import AsyncClient
    from rendezvous_raft.client._sync_client import Client
    from rendezvous_raft.client.transport import Sent

CALL_S = 20.0
"""Timeout of one call. It suffices to pass several endpoints that do not answer."""
CALLS_MAX = 900
"""The most calls in flight for a lane of `StreamBatches`, when its window is fully open."""
THREADS_MAX = 32
"""The same limit for a lane of `ThreadBatches`, where each call needs a worker."""
RECENT_S = 1.0
"""If requests queue for so long without a break, those that wait become a backlog."""
AWAITED_MAX = 1_000
"""The most requests that a lane remembers as waiting for their branches."""
BRANCHES_MAX = 128
"""The most branches in one call. So many fit even if each has the maximum number of regions."""


class Branch(Protocol):
    """The record of a registration. Its session names the branch already."""

    client: Client | AsyncClient
    request: WeakSession
    spec: BranchSpec
    size_bytes: int
    """The memory that the record takes in a queue."""


BranchT = TypeVar("BranchT", bound=Branch)
_spec_of = attrgetter("spec")


class _Lane(Generic[BranchT]):
    """The branches for one shard, and whether that shard answers. It is a `background.Backlog`."""

    def __init__(
        self, retries: Retries, calls_max: int, resume: Callable[[_Lane[BranchT]], None]
    ) -> None:
        self.retries = retries
        self.window = Window(calls_max)
        self._backlog_window = BacklogWindow()
        self._resume = resume
        self._recent: OrderedDict[WeakSession, list[BranchT]] = OrderedDict()
        self._backlog: OrderedDict[WeakSession, list[BranchT]] = OrderedDict()
        """The requests that have not written since a call last failed or was shed, or since the
        queue was last too long. The others are recent."""
        self._recent_since = -math.inf
        """When the lane last had no recent request."""
        self._awaited: deque[WeakSession] = deque(maxlen=AWAITED_MAX)
        """The requests that `prefer` has named. `_next_request` moves them to the front."""
        self._alone: set[BranchT] = set()
        """The branches of a refused batch. Each of them is sent again in a call of its own."""
        self._in_window: set[BranchT] = set()
        """The first branch of each call that takes a place in the window."""
        self._of_backlog: set[BranchT] = set()
        """The same for the calls that have come from the backlog."""
        self.count = 0
        """How many branches wait in the lane."""
        self.calls = self.workers = 0
        self.busy: set[WeakSession] = set()
        """The requests that occupy a worker."""
        self.silent_since, self.awaited_until = clock.monotonic(), -math.inf
        self._failed_at, self._failing_since = -math.inf, math.inf

    @property
    def failed_at(self) -> float:
        """When a call last failed on all endpoints. A call in progress may know that already."""
        return max(self._failed_at, self.retries.failed_at)

    @property
    def failing_since(self) -> float:
        """When the failures began. The lane keeps that time even if other kinds of writes work."""
        return min(self._failing_since, self.retries.failing_since)

    def room(self) -> int:
        """Returns how many more calls may begin."""
        return self.window.room(len(self._in_window), clock.monotonic())

    def backlog_room(self) -> float:
        """Returns how many more calls may come from the backlog. Infinite unless one was shed."""
        is_awaited = clock.monotonic() < self.awaited_until
        return math.inf if is_awaited else self._backlog_window.size - len(self._of_backlog)

    def append(self, branch: BranchT) -> None:
        """Queues a new branch."""
        request, now_s = branch.request, clock.monotonic()
        if not self._recent or now_s > self._recent_since + RECENT_S:
            self._join_backlog()
            self._recent_since = now_s
        if request in self._backlog:
            self._recent[request] = self._backlog.pop(request)
        self._recent.setdefault(request, []).append(branch)
        self.count += 1

    def prefer(self, session: Session) -> None:
        """Lets the branches of a request leave next. Any thread may call it."""
        if self.count:
            self._awaited.extend(WeakSession.all_of(session))

    def take(self) -> list[BranchT]:
        """Begins a call with the branches of the next request that is not busy, if any."""
        if (request := self._next_request()) is None:
            return []
        waiting = self._backlog if request in self._backlog else self._recent
        branches = waiting.pop(request)
        count = 1 if branches[0] in self._alone else BRANCHES_MAX
        if len(branches) > count:
            branches, waiting[request] = branches[:count], branches[count:]
        self._alone.discard(branches[0])
        self._in_window.add(branches[0])
        if waiting is self._backlog:
            self._of_backlog.add(branches[0])
        self.count -= len(branches)
        self.calls += 1
        return branches

    def _next_request(self) -> WeakSession | None:
        while self._awaited:
            request = self._awaited.popleft()
            if request in self._recent:
                self._recent.move_to_end(request, last=False)
            elif request in self._backlog:
                self._recent[request] = self._backlog.pop(request)
                self._recent.move_to_end(request, last=False)
        for request in self._recent:
            if request not in self.busy:
                return request
        for request in self._backlog if self.backlog_room() > 0 else ():
            if request not in self.busy:
                return request
        return None

    def may_retry(self, branches: list[BranchT]) -> bool:
        """Returns whether a call may retry its failed attempt. If not, requeues its branches."""
        self.window.lost()
        if self.window.size == 1 and branches[0] in self._in_window:
            # The other calls may hang at the same endpoint, and must not hold up the failover.
            self._in_window.clear()
        self._in_window.discard(branches[0])
        if self.room():
            self._in_window.add(branches[0])
            return True
        self.calls -= 1
        self._put_back(branches)
        return False

    def end_call(self, branches: list[BranchT], error: BaseException | None, sent_s: float) -> bool:
        """Ends a call. Returns True if its branches have ended, and False if they wait again."""
        self.calls -= 1
        self._in_window.discard(branches[0])
        self._of_backlog.discard(branches[0])
        now_s = clock.monotonic()
        if error is None or not evidence.is_temporary(error):
            self.silent_since, self._failing_since = now_s, math.inf
            self.window.answered(now_s, sent_s=sent_s)
            if self._backlog:
                busy_at_s = branches[0].client._transport.cluster_busy_at
                self._backlog_window.answered(now_s, busy_at_s=busy_at_s, size_max=self.window.size)
            else:
                self._backlog_window = BacklogWindow()
            is_refused_batch = len(branches) != 1 and isinstance(error, RendezvousError)
            if not is_refused_batch:
                return True
            self._alone.update(branches)  # the node may have refused only one of them
            self._put_back(branches)
            return False
        if isinstance(error, RendezvousError) and (pause_s := error.retry_after):
            # The shard is up, and only asks for a lower rate.
            self.silent_since, self._failing_since = now_s, math.inf
            self._put_back(branches)
            self._join_backlog()
            self._backlog_window.refused(now_s)
            if self.window.refused(now_s, sent_s=sent_s):
                self.probe_at(now_s + pause_s * (1 + 0.5 * self.retries.chance()))
            return False
        self._failed_at, self._failing_since = now_s, min(self._failing_since, now_s)
        self._put_back(branches)
        self._join_backlog()
        if self.window.failed(now_s, chance=self.retries.chance()):
            self.probe_at(self.window.opens_s)
        return False

    def _join_backlog(self) -> None:
        self._backlog.update(self._recent)
        self._recent.clear()

    def _put_back(self, branches: list[BranchT]) -> None:
        request = branches[0].request
        waiting = self._backlog if request in self._backlog else self._recent
        waiting.setdefault(request, [])[:0] = branches
        self._of_backlog.discard(branches[0])
        self.count += len(branches)

    def probe_at(self, when_s: float) -> None:
        """Sets the monotonic time at which the window's pause ends."""
        self.window.opens_s = when_s
        with suppress(RuntimeError):  # no thread can start, so the next write resumes the lane
            background.thread.call_at(when_s, self._resume, self)


class Batches(ABC, Generic[BranchT]):
    """The branches of one client that wait for a call. Thread-safe.

    The queue refers to the client only through the branches, so it keeps no idle client alive.

    Args:
        end: Gets the branches whose last call is over, and the error if they were given up.
        calls_max: The fully open window of each lane.
    """

    def __init__(
        self, end: Callable[[list[BranchT], BaseException | None], None], calls_max: int
    ) -> None:
        self._tell_end, self._calls_max = end, calls_max
        # Each process has its own queues, so these two need no further check of the process id.
        self._unfinished, self._budget = background.unfinished(), budget()
        self._lanes: dict[Retries, _Lane[BranchT]] = {}
        """One thread at a time may use the lanes. `background.unfinished` has those with work."""

    def add(self, branch: BranchT, *, is_urgent: bool = False) -> None:
        """Sends a branch with the next batch, or at once if its writer waits for the answer."""
        if sys.is_finalizing() and process.are_threads_green():  # Every green lock would raise.
            self._end([branch], Unavailable("not sent: the process is exiting"), reason="exit")
            return
        if not (is_urgent or self._budget.take(self, branch.size_bytes)):
            self._end([branch], Overloaded(FULL), reason="queue_full")
            return
        try:
            self._unfinished.pending[self, branch] = branch.client
            self._accept(branch, is_urgent=is_urgent)
        except BaseException:  # such as from a signal handler; the branch may not be queued
            self._unfinished.pending.pop((self, branch), None)
            raise
        background.finish_if_late(branch.client)
        background.finish_if_fork_may_follow(branch.client)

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
        self._tell_end(branches, error)
        for branch in branches:
            self._unfinished.pending.pop((self, branch), None)

    def _enqueue(self, branch: BranchT) -> _Lane[BranchT]:
        retries = branch.client._routes.retries_of_request(branch.request.request_id)
        if (lane := self._lanes.get(retries)) is None:
            lane = self._lanes[retries] = _Lane(retries, self._calls_max, self._resume)
        if not (lane.calls or lane.count):
            lane.silent_since = clock.monotonic()
            self._unfinished.backlogs[lane] = branch.client
        lane.append(branch)
        return lane

    def _end_call(
        self,
        lane: _Lane[BranchT],
        branches: list[BranchT],
        error: BaseException | None,
        sent_s: float,
    ) -> bool:
        """Calls `_Lane.end_call`, frees the bytes of ended branches, and notes an idle lane."""
        if is_over := lane.end_call(branches, error, sent_s):
            for branch in branches:
                self._budget.give_back(self, branch.size_bytes)
        if not (lane.calls or lane.count):
            if lane.window.size < self._calls_max:
                self._lanes.pop(lane.retries, None)  # the shard's next lane starts fully open
            self._unfinished.backlogs.pop(lane, None)
        return is_over


class ThreadBatches(Batches[BranchT]):
    """Makes the calls in a few threads. A request occupies one of them however much it writes.

    Args:
        call: Sends branches of one request within a timeout. A timeout of None means the client's
            default. After a retryable error, `call` gets the branches again, and must then use the
            same ids.
        end: See `Batches`.
    """

    def __init__(
        self,
        call: Callable[[list[BranchT], float | None], None],
        end: Callable[[list[BranchT], BaseException | None], None],
    ) -> None:
        super().__init__(end, THREADS_MAX)
        self._call = call
        # Reentrant: the garbage collector may roll back a transaction while this thread has it.
        self._lock = threading.RLock()

    def _accept(self, branch: BranchT, *, is_urgent: bool) -> None:
        if is_urgent:
            batch = [branch]
            send = partial(self._send, batch, copy_context())
            if error := _start_worker(branch.client, lambda: self._end(batch, send())):
                self._end(batch, error)
            return
        with self._lock:
            lane = self._enqueue(branch)
            if branch.request in lane.busy:
                return
        self._resume(lane)

    def _resume(self, lane: _Lane[BranchT]) -> None:
        with self._lock:
            client = self._unfinished.backlogs.get(lane)
            if not (client and lane.count and lane.room()):
                return
            if lane.workers >= lane.window.size:
                return
            lane.workers += 1
        if error := _start_worker(client, partial(self._serve, lane)):
            with self._lock:
                lane.workers -= 1
                # If no other worker serves the lane, its branches fail with this error.
                while not lane.workers and (stranded := lane.take()):
                    self._end_call(lane, stranded, None, clock.monotonic())
                    self._end(stranded, error)

    def _serve(self, lane: _Lane[BranchT]) -> None:
        """Makes a lane's calls in a worker, until the lane has no room or no branches to send."""
        while True:
            with self._lock:
                if not (lane.room() and (branches := lane.take())):
                    lane.workers -= 1
                    return
                lane.busy.add(branches[0].request)
            sent_s = clock.monotonic()
            error = self._send(branches, Context(), _call_timeout_s())
            with self._lock:
                lane.busy.discard(branches[0].request)
                size = lane.window.size
                is_over = self._end_call(lane, branches, error, sent_s)
                has_grown = lane.window.size > size or 1 < lane.backlog_room() < math.inf
            if is_over:
                self._end(branches, error)
            if has_grown:
                self._resume(lane)

    def _send(
        self, branches: list[BranchT], variables: Context, timeout_s: float | None = None
    ) -> BaseException | None:
        """Makes one call, and returns its error."""
        try:
            variables.run(self._call, branches, timeout_s)
        except BaseException as error:  # noqa: BLE001 - the branches get it
            return error
        return None


def _call_timeout_s() -> float:
    """Returns the timeout of a call. One that blocks the exit must end when the exit gives up."""
    return CALL_S if process.can_start_threads() else background.EXIT_SILENCE_S


def _start_worker(client: object, work: Callable[[], None]) -> BaseException | None:
    """Runs `work` in a worker. Returns None, or the error if the worker cannot start."""
    worker = background.run_in_thread(client, work)
    error = worker.exception() if worker.done() else None
    if isinstance(error, Overloaded) and (background.is_current() or process.is_exiting()):
        work()  # Python 3.12 starts no thread while the process waits for its last writes.
        return None
    return error


class StreamBatches(Batches[BranchT]):
    """Lets the background thread put the calls on the stream, and take their answers.

    The first branch after a quiet time leaves at once. Later ones gather for half as long as the
    node would delay them.
    """

    def __init__(self, end: Callable[[list[BranchT], BaseException | None], None]) -> None:
        super().__init__(end, CALLS_MAX)
        self.request_ids: set[str] = set()
        """The requests of the next batch, and perhaps some whose branches have just left."""
        self._new: deque[BranchT] = deque()
        """Writers append here without a lock."""
        self._due_at = math.inf
        self._sent_at = -math.inf
        process.prepare_exit()

    def _accept(self, branch: BranchT, *, is_urgent: bool) -> None:
        try:
            if is_urgent or self._due_at == math.inf:
                background.thread.start()
        except RuntimeError as error:  # The process has reached its limit of threads.
            self._budget.give_back(self, 0 if is_urgent else branch.size_bytes)
            self._end([branch], Overloaded(f"not sent: {error}"))
            return
        if is_urgent:
            background.thread.call_soon(self._start, [branch], None, copy_context())
            while background.thread.lacks_thread and (self, branch) in self._unfinished.pending:
                if not background.thread.stand_in():  # its writer would wait in vain
                    time.sleep(background.POLL_S)
            return
        self._new.append(branch)
        self.request_ids.add(branch.request.request_id)
        if background.thread.lacks_thread:  # The writer sends the branch itself.
            self.send_by(0.0)
        elif self._due_at == math.inf:
            self.send_by(self._sent_at + branch.client._transport.node_delay_s / 2)

    def send_by(self, when_s: float) -> None:
        """Sends the next batch at this monotonic time, or earlier."""
        if when_s < self._due_at:
            try:
                self._due_at = when_s
                self._unfinished.gathering.add(self)
                background.thread.call_at(when_s, self._send)
            except BaseException:  # such as from a signal handler
                self._due_at = math.inf
                raise

    def _send(self) -> None:
        self._unfinished.gathering.discard(self)
        self.request_ids.clear()
        self._due_at = math.inf  # before the queue is read, so that a later branch sets a timer
        if self._new:
            self._sent_at = clock.monotonic()
        for _ in range(len(self._new)):
            self._enqueue(self._new.popleft())
        for lane in tuple(self._lanes.values()):
            self._resume(lane)

    def _resume(self, lane: _Lane[BranchT]) -> None:
        while lane.count and lane.room() and (branches := lane.take()):
            self._start(branches, lane, Context())

    def _start(
        self, branches: list[BranchT], lane: _Lane[BranchT] | None, variables: Context
    ) -> None:
        try:
            sending = _Sending(self, branches, lane, variables)
        except Exception as error:  # noqa: BLE001 - the branches get it
            self._answered(lane, branches, error, clock.monotonic())
        else:
            sending.resume()

    def _answered(
        self,
        lane: _Lane[BranchT] | None,
        branches: list[BranchT],
        error: Exception | None,
        sent_s: float,
    ) -> None:
        if lane is None or self._end_call(lane, branches, error, sent_s):
            self._end(branches, error)
        if lane is not None and lane.count and self._due_at > 0:
            self.send_by(0.0)


class _Sending(Generic[BranchT]):
    """The call that registers some branches of one request. Callbacks drive its attempts.

    A call whose writer waits has no lane, and runs with the context variables of that writer.
    """

    __slots__ = ("_branches", "_call", "_client", "_lane", "_queue", "_sent", "_variables")

    def __init__(
        self,
        queue: StreamBatches[BranchT],
        branches: list[BranchT],
        lane: _Lane[BranchT] | None,
        variables: Context,
    ) -> None:
        self._queue, self._branches, self._lane = queue, branches, lane
        self._client, self._variables = branches[0].client, variables
        self._sent: Sent[Any] | None = None
        """The attempt in flight."""
        self._client._check_open()
        request, is_single, is_urgent = branches[0].request, len(branches) == 1, lane is None
        if self._client._hooks is not None and not is_urgent:
            self._variables = variables_of(request.restored())
        specs = map(fields_of, map(_spec_of, branches))
        zoned = request.restored() if request.zone else None
        draft = draft_of(request.request_id, specs, zoned, self._client._ids, is_single=is_single)
        method: Method[Any, Any] = REGISTER_BRANCH if is_single else REGISTER_BRANCHES
        timeout_s = self._client._default_timeout_s if is_urgent else _call_timeout_s()
        self._call = Call(method, draft, timeout_s, may_delay=not is_urgent)
        self._call.start(self._client._routes)

    def resume(self) -> None:
        """Continues the call: at its start, when an attempt has ended, and after a pause."""
        variables, call = self._variables, self._call
        try:
            if not variables.run(self._advance):
                return
        except Exception as error:  # noqa: BLE001 - the branches get it
            if isinstance(error, RendezvousError):
                call.fail(error)
            variables.run(call.end_attempt)
            variables.run(self._queue._answered, self._lane, self._branches, error, call.sent_at)
        else:
            self._queue._answered(self._lane, self._branches, None, call.sent_at)

    def _advance(self) -> bool:
        """Starts an attempt, or handles its outcome. Returns whether the branches are registered.

        After False, either `resume` is called again, or the branches are back in their lane.
        """
        client, call, transport = self._client, self._call, self._client._transport
        sent, self._sent = self._sent, None
        if sent is None:
            call.begin_attempt(transport, client._hooks)
        try:
            if sent is None or (answer := sent.answer()) is None:
                self._sent = transport.start(
                    call, call.attempt, self.resume, background.thread, is_alone=sent is not None
                )
                return False
        except RendezvousError as error:
            if self._lane is not None and error.retry_after:
                call.end_attempt(error)
                raise
            # A call with a lane needs no retry budget, and leaves an outage to its lane.
            pause_s = call.retry(error, transport, is_free=self._lane is not None)
            if self._lane is not None and call.attempt.pauses >= OUTAGE_ROUNDS:
                raise
            if self._lane is None or self._lane.may_retry(self._branches):
                background.thread.call_at(clock.monotonic() + pause_s, self.resume)
            return False
        call.end_attempt()
        # The call gets its session only now, because a call that fails would withdraw its branches
        # from the session.
        call.session = self._branches[0].request.alive()
        try:  # `suppress` would cost three calls
            client._mistakes.check(call.succeed(answer))
        except UnknownName:
            return True  # The branch is registered, and its readers get the error.
        return True
