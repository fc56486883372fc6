"""Hands the registrations that nobody waits for to the stream of a client, in batches.

A writer only appends a record to a queue. One timer for the whole batch makes the background thread
turn the records into calls, one for each request, and put them on the stream. The same thread takes
the answers and ends the records. A call that fails follows the retry policy like any other, with
a timer in place of a pause. So a registration has no thread, coroutine, future or result.

During an outage the queue grows, and the writers notice nothing.
"""
# ruff: noqa: SLF001 - this module is a part of the clients

from __future__ import annotations

import math
import os
import time
from collections import deque
from collections.abc import Callable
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

    def end(self) -> None:
        """Notes that the branch is registered."""


BranchT = TypeVar("BranchT", bound=Branch)


class Batches(Generic[BranchT]):
    """The registrations of one client. Thread-safe. No method blocks.

    Only the background thread takes branches from the queue and counts the calls, so it has no
    lock. It refers to the client only through the branches, and does not keep an idle one alive.

    Args:
        fail: Ends branches that were not registered.
    """

    def __init__(self, fail: Callable[[list[BranchT], Exception], None]) -> None:
        self._fail = fail
        self.request_ids: set[str] = set()
        """The requests of the next batch, and perhaps some whose branches have just left."""
        self._queue: deque[BranchT] = deque()
        self._calls = 0
        self._is_full = False
        """Whether branches wait for the end of a call."""
        self._due_at = math.inf
        self._sent_at = -math.inf
        background.prepare_exit(os.getpid())

    def add(self, branch: BranchT, *, is_urgent: bool) -> None:
        """Sends a branch with the next batch, or at once if its writer waits for the answer.

        The first branch after a quiet time leaves at once too. Later ones gather for half as long
        as the node would delay them.
        """
        if len(self._queue) >= QUEUED_MAX and not is_urgent:
            self._fail([branch], Overloaded(f"not sent: {QUEUED_MAX} other calls are in progress"))
            return
        try:
            if is_urgent or self._due_at == math.inf:
                background.thread.start()
        except RuntimeError as error:  # The process has reached its limit of threads.
            self._fail([branch], Overloaded(f"not sent: {error}"))
            return
        background.pending[branch] = branch.client
        if is_urgent:
            background.thread.call_soon(partial(self._start, [branch], is_urgent=True))
            return
        self._queue.append(branch)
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
        if self._queue:
            self._sent_at = time.monotonic()
        by_request: dict[Session, list[BranchT]] = {}
        for _ in range(len(self._queue)):
            if self._calls + len(by_request) >= CALLS_MAX:
                self._is_full = True
                break
            branch = self._queue.popleft()
            branches = by_request.setdefault(branch.session, [])
            branches.append(branch)
            if len(branches) == BRANCHES_MAX:
                self._start(by_request.pop(branch.session))
        for branches in by_request.values():
            self._start(branches)

    def _start(self, branches: list[BranchT], *, is_urgent: bool = False) -> None:
        self._calls += 1
        try:
            sending = _Sending(branches, self._end, is_urgent=is_urgent)
        except Exception as error:  # noqa: BLE001 - the branches get it
            self._end(branches, error)
        else:
            sending.resume()

    def _end(self, branches: list[BranchT], error: Exception | None) -> None:
        self._calls -= 1
        if error is None or not (self._calls or self._queue):
            background.failing_since.pop(branches[0].client, None)
        if self._is_full:
            self._is_full = False
            self.send_by(0.0)
        if len(branches) > 1 and isinstance(error, RendezvousError) and not error.retryable:
            for branch in branches:  # the node may have refused only one of them
                background.thread.call_soon(self._start, [branch])
            return
        if error is not None:
            self._fail(branches, error)
        for branch in branches:
            if error is None:
                branch.end()
            background.pending.pop(branch, None)


class _Sending(Generic[BranchT]):
    """The call that registers some branches of one request: `Client._call` as a callback."""

    __slots__ = ("_attempt", "_branches", "_call", "_client", "_end", "_sent")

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
        self._attempt = self._call.start(self._client._routes)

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
        try:
            if sent is None and client._hooks is not None:
                call.report_start(self._attempt, client._hooks)
            if sent is None or (answer := sent.answer()) is None:
                self._sent = transport.start(
                    call, self._attempt, self.resume, background.thread, is_alone=sent is not None
                )
                return False
        except RendezvousError as error:
            call.report_end(error)
            transport.excuse_refusal(error, call.sent_at)
            self._attempt = call.retry(self._attempt, error, is_closed=transport.closed)
            background.failing_since.setdefault(client, time.monotonic())
            background.thread.call_at(call.sent_at, self.resume)
            return False
        call.report_end(None)
        call.answered(self._attempt)
        # Not earlier, because a call that fails withdraws its branches from its session.
        call.session = self._branches[0].session
        with suppress(UnknownName):  # The branch is registered, and its readers get the error.
            client._mistakes.check(call.succeed(answer))
        return True
