"""The queue through which all branches of writes reach their client, in batches.

A writer only appends a record to the queue. The requests take turns, and each sends what has
gathered for it with one call. `StreamBatches` puts these calls on the stream, so a registration has
no thread, coroutine, future or result. `ThreadBatches` serves the calls that have to block.

During an outage the queue grows, and the writers notice nothing.
"""
# ruff: noqa: SLF001 - this module is a part of the clients

from __future__ import annotations

import math
import os
import threading
import time
from abc import ABC, abstractmethod
from collections import OrderedDict, deque
from collections.abc import Callable, Container
from contextlib import suppress
from contextvars import Context
from functools import partial
from typing import TYPE_CHECKING, Any, Generic, Protocol, TypeVar

from rendezvous_raft.client import background
from rendezvous_raft.client._calls import Call
from rendezvous_raft.client._messages import (
    REGISTER_BRANCH,
    REGISTER_BRANCHES,
    Method,
    draft_of,
    fields_of,
)
from rendezvous_raft.client.arguments import BranchSpec
from rendezvous_raft.context import Session
from rendezvous_raft.errors import Overloaded, RendezvousError, UnknownName

if TYPE_CHECKING:
    from rendezvous_raft.client._async_client import AsyncClient
    from rendezvous_raft.client._sync_client import Client
    from rendezvous_raft.client.transport import Sent

REGISTRATION_S = 60.0
"""How long the client tries to register a branch."""
CALLS_MAX = 900
"""Calls of one client that are in progress, except those for which a writer waits."""
THREADS_MAX = 32
"""Workers of one queue, except those for which a writer waits."""
QUEUED_MAX = 100_000
"""Branches of one client that wait for a call."""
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


class Batches(ABC, Generic[BranchT]):
    """The branches of one client that wait for a call. Thread-safe.

    It refers to the client only through the branches, and does not keep an idle one alive.

    Args:
        end: Gets the branches whose call is over, and the error if it has failed.
    """

    def __init__(self, end: Callable[[list[BranchT], BaseException | None], None]) -> None:
        self._tell_end = end
        self._new: deque[BranchT] = deque()
        """Writers append here without a lock. One thread at a time may use the other fields."""
        self._waiting: OrderedDict[Session, list[BranchT]] = OrderedDict()
        self._waiting_count = 0
        self._alone: set[BranchT] = set()

    def add(self, branch: BranchT, *, is_urgent: bool = False) -> None:
        """Sends a branch with the next batch, or at once if its writer waits for the answer."""
        if is_urgent or len(self._new) + self._waiting_count < QUEUED_MAX:
            try:
                background.pending[self, branch] = branch.client
                self._accept(branch, is_urgent=is_urgent)
            except BaseException:  # such as from a signal handler; the branch may not be queued
                background.pending.pop((self, branch), None)
                raise
            background.finish_if_late(branch.client)
        else:
            self._end([branch], Overloaded(f"not sent: {QUEUED_MAX} other calls are in progress"))

    @abstractmethod
    def _accept(self, branch: BranchT, *, is_urgent: bool) -> None: ...

    def _end(self, branches: list[BranchT], error: BaseException | None) -> None:
        self._tell_end(branches, error)
        for branch in branches:
            background.pending.pop((self, branch), None)

    def _sort(self) -> None:
        for _ in range(len(self._new)):
            branch = self._new.popleft()
            self._waiting.setdefault(branch.session, []).append(branch)
            self._waiting_count += 1

    def _take(self, busy: Container[Session] = ()) -> list[BranchT]:
        """Removes the branches for one call of the first request that is not busy."""
        for session in self._waiting:
            if session not in busy:
                branches = self._waiting.pop(session)
                count = 1 if branches[0] in self._alone else BRANCHES_MAX
                if len(branches) > count:
                    branches, self._waiting[session] = branches[:count], branches[count:]
                self._alone.discard(branches[0])
                self._waiting_count -= len(branches)
                return branches
        return []

    def _split(self, branches: list[BranchT], error: BaseException | None) -> bool:
        """Queues each branch alone if the node may have refused only one. Returns True if so."""
        if len(branches) == 1 or not isinstance(error, RendezvousError) or error.retryable:
            return False
        self._waiting.setdefault(branches[0].session, [])[:0] = branches
        self._waiting_count += len(branches)
        self._alone.update(branches)
        return True


class ThreadBatches(Batches[BranchT]):
    """Makes the calls in a few threads. A request occupies one of them however much it writes.

    Args:
        call: Sends branches of one request within a timeout. None: that of the client.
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
        self._busy: set[Session] = set()
        self._workers = 0

    def _accept(self, branch: BranchT, *, is_urgent: bool) -> None:
        if is_urgent:
            if error := _start_worker(branch.client, partial(self._send, [branch], None)):
                self._end([branch], error)
            return
        with self._lock:
            self._new.append(branch)
            if branch.session in self._busy or self._workers >= THREADS_MAX:
                return
            self._workers += 1
        if error := _start_worker(branch.client, self._serve):
            with self._lock:
                self._workers -= 1
                self._sort()
                while not self._workers and (stranded := self._take()):
                    self._end(stranded, error)

    def _serve(self) -> None:
        while True:
            with self._lock:
                self._sort()
                if not (branches := self._take(self._busy)):
                    self._workers -= 1
                    return
                self._busy.add(branches[0].session)
            self._send(branches, REGISTRATION_S)
            self._busy.remove(branches[0].session)

    def _send(self, branches: list[BranchT], timeout_s: float | None) -> None:
        try:
            branches[0].variables.copy().run(self._call, branches, timeout_s)
        except BaseException as error:  # noqa: BLE001 - the branches get it
            with self._lock:
                if self._split(branches, error):
                    return
            self._end(branches, error)
        else:
            self._end(branches, None)


def _start_worker(client: object, work: Callable[[], None]) -> BaseException | None:
    """Returns why the worker cannot start, or None."""
    worker = background.run_in_thread(client, work)
    error = worker.exception() if worker.done() else None
    if isinstance(error, Overloaded) and background.is_current():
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
        self._calls = 0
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
            background.thread.call_soon(partial(self._start, [branch], is_urgent=True))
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
            self._sent_at = time.monotonic()
        self._sort()
        while self._calls < CALLS_MAX and (branches := self._take()):
            self._start(branches)

    def _start(self, branches: list[BranchT], *, is_urgent: bool = False) -> None:
        self._calls += 1
        try:
            sending = _Sending(branches, self._end_call, is_urgent=is_urgent)
        except Exception as error:  # noqa: BLE001 - the branches get it
            self._end_call(branches, error)
        else:
            sending.resume()

    def _end_call(self, branches: list[BranchT], error: Exception | None) -> None:
        self._calls -= 1
        if error is None or not (self._calls or self._new or self._waiting):
            background.failing_since.pop(branches[0].client, None)
        if error is None or not self._split(branches, error):
            self._end(branches, error)
        if self._waiting:
            self.send_by(0.0)


class _Sending(Generic[BranchT]):
    """The call that registers some branches of one request: `Client._call` as a callback."""

    __slots__ = ("_branches", "_call", "_client", "_end", "_sent")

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
        timeout_s = self._client._default_timeout_s if is_urgent else REGISTRATION_S
        self._call = Call(method, draft, timeout_s, may_delay=not is_urgent)
        self._call.start(self._client._routes)

    def resume(self) -> None:
        """Continues the call: at its start, when an attempt has ended, and after a pause."""
        variables = self._branches[0].variables
        try:
            if not variables.run(self._advance):
                return
        except Exception as error:  # noqa: BLE001 - the branches get it
            if isinstance(error, RendezvousError):
                self._call.fail(error)
            variables.run(self._end, self._branches, error)
        else:
            self._end(self._branches, None)

    def _advance(self) -> bool:
        """Returns whether the branches are registered. If not, `resume` will run again."""
        client, call, transport = self._client, self._call, self._client._transport
        sent, self._sent = self._sent, None
        if sent is None:
            call.begin_attempt(client._hooks)
        try:
            if sent is None or (answer := sent.answer()) is None:
                self._sent = transport.start(
                    call, call.attempt, self.resume, background.thread, is_alone=sent is not None
                )
                return False
        except RendezvousError as error:
            call.end_attempt(error)
            transport.excuse_refusal(error, call.sent_at)
            call.retry(error, is_closed=transport.closed)
            background.failing_since.setdefault(client, time.monotonic())
            background.thread.call_at(call.sent_at, self.resume)
            return False
        call.end_attempt(None)
        # Not earlier, because a call that fails withdraws its branches from its session.
        call.session = self._branches[0].session
        with suppress(UnknownName):  # The branch is registered, and its readers get the error.
            client._mistakes.check(call.succeed(answer))
        return True
