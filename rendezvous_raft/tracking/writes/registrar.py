"""Registers the branches of writes in the background, and closes those whose write has failed.

A writer creates a `Registration` and continues. The registration waits in a queue of
`client/batches.py`, which normally sends it on the client's shared stream. Where that is not
possible, a worker thread calls the client's methods through `_register` and `_close`.

A writer *withdraws* a branch if nothing was written. The branch is then queued for its close
exactly once, and only after it is registered. For example, a transaction rolls back while its
registration is in flight. `withdraw` then only notes that a close is due, and `end` queues the
close when the answer arrives. If the answer arrives first, `withdraw` queues the close. The two
methods may run in different threads, without a lock.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from concurrent.futures import Future, InvalidStateError
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import asdict, replace
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

from rendezvous_raft.base.system import Logger, clock, process, tracing
from rendezvous_raft.client import AsyncClient, Client, background, reports
from rendezvous_raft.client.arguments import BranchSpec, CloseSpec
from rendezvous_raft.client.batches import StreamBatches, ThreadBatches
from rendezvous_raft.client.queue_budget import WeakSession
from rendezvous_raft.client.transport import has_green_threads
from rendezvous_raft.context import Session, use_session
from rendezvous_raft.errors import LimitExceeded, RendezvousError, UnknownName
from rendezvous_raft.protocol.ids import IdFactory
from rendezvous_raft.protocol.markers import WITHDRAWN
from rendezvous_raft.tracking.sync_async import resolved, run_now

RECORD_BYTES = 1_000
"""What a registration counts against the memory limit for background queues, without its texts."""

WRITTEN = (
    "The datastore has executed the write, but its branch is not registered. Readers without the"
    " context of this request may miss the data."
)
NOT_REGISTERED = "The branch %s was not registered, so its readers may wait until they time out: %s"
NOT_CLOSED = "Waits for the branch %s block until it expires, although its write failed: %s"

_ids = IdFactory(now_ms=clock.time_ms)
_log = Logger(__name__)


class Registration:
    """The background registration of one write's branch. No method blocks.

    The context names the branch at once. The registration ends when the cluster has acknowledged
    the branch, or with an error. Few callers wait for that end, so a future is created only for
    those who ask. Each future would add a dozen objects for the garbage collector to visit.

    During an outage, a registration outlives its request. So it refers to the session only weakly.

    Args:
        client: The client that registers the branch.
        session: The request.
        spec: The branch, with its id.
        is_urgent: Whether the writer will wait for the end. The branch then skips the queue, and
            the timeout of the client applies.
    """

    __slots__ = (
        "_due_close", "_futures", "branch_id", "client", "error", "is_over", "notice_id", "request",
        "size_bytes", "spec",
    )  # fmt: skip

    def __init__(
        self, client: Client | AsyncClient, session: Session, spec: BranchSpec, *, is_urgent: bool
    ) -> None:
        self.client, self.request, self.spec = client, WeakSession.of(session), spec
        self.branch_id = str(spec.branch_id)
        texts = f"{self.branch_id}{session.request_id}{session.zone or ''}{spec.service}{spec.tag}"
        self.size_bytes = RECORD_BYTES + len(texts) + len(spec.locator or b"")
        self._due_close: list[Registration] | None = None
        """Holds this registration from `withdraw` on. The thread that pops it queues the close."""
        self.is_over, self.notice_id = False, ""
        self.error: BaseException | None = None
        self._futures: list[Future[None]] = []
        session.writes.begin_write(self.branch_id)
        session.writes.is_down = partial(background.is_down, client)
        reports.offer_summaries(client, session)
        _submit(self, is_urgent=is_urgent)

    def future(self) -> Future[None]:
        """Returns a new future that ends with the registration."""
        future: Future[None] = Future()
        # Append before reading `is_over`, so that either this thread or `end` completes the future.
        self._futures.append(future)
        if self.is_over:
            self._complete(future)
        return future

    def withdraw(self, *, with_notice: bool = False) -> None:
        """Closes the branch, because nothing was written.

        Args:
            with_notice: Also registers and closes a *notice*, a second branch whose `locator` field
                names this branch. The notice tells readers not to wait for this branch's marker.
        """
        if with_notice:  # The id is chosen here, so that retries register the same notice.
            self.notice_id = _ids.branch_id(self.spec.service)
        if (session := self.request.alive()) is not None:
            session.writes.withdraw([self.branch_id])
        # Assign before reading `is_over`, so that either this thread or `end` queues the close.
        self._due_close = [self]
        if self.is_over:
            self._queue_close(self._due_close)

    def end(self, error: BaseException | None = None) -> None:
        """Notes that the branch is registered, or why it is not. Call it once."""
        if error is not None and (session := self.request.alive()) is not None:
            session.writes.note_unregistered(self.branch_id)
        self.error = error
        self.is_over = True
        if self._due_close:
            self._queue_close(self._due_close)
        for future in self._futures:
            self._complete(future)
        self._futures.clear()  # Their callbacks may refer to this object, and form a cycle.

    def _complete(self, future: Future[None]) -> None:
        with suppress(InvalidStateError):  # it was cancelled, or the other thread was faster
            if self.error is None:
                future.set_result(None)
            else:
                future.set_exception(self.error)

    def _queue_close(self, due: list[Registration]) -> None:
        try:
            due.pop()
        except IndexError:  # the other thread was faster
            return
        if self.error is None:
            _submit(self)


def confirm(registration: Registration) -> None:
    """Blocks until the branch of an executed write is registered, or raises why it is not."""
    try:
        with _span_for(registration):
            registration.future().result()
    except RendezvousError as error:
        error.add_note(WRITTEN)
        raise


async def confirm_async(registration: Registration) -> None:
    """Waits until the branch of an executed write is registered, or raises why it is not."""
    with _span_for(registration):
        with suppress(RendezvousError):
            await asyncio.wrap_future(registration.future())
        confirm(registration)


def _span_for(registration: Registration) -> AbstractContextManager[object]:
    request_id = registration.request.request_id
    return nullcontext() if registration.is_over else tracing.registering(request_id)


class _Queues:
    """The queues of one client."""

    def __init__(self) -> None:
        self.stream = StreamBatches[Registration](_end)
        self.methods = ThreadBatches[Registration](partial(_run, _register), _end)
        self.closes = ThreadBatches[Registration](partial(_run, _close), _end)


_queues = process.per_process(WeakKeyDictionary[Client | AsyncClient, _Queues])


def _submit(branch: Registration, *, is_urgent: bool = False) -> None:
    """Queues the registration of a branch, or its close if it is registered already."""
    known = _queues()
    queues = known.get(branch.client) or known.setdefault(branch.client, _Queues())
    if branch.is_over:
        queues.closes.add(branch)
    elif type(branch.client) in {Client, AsyncClient} and not has_green_threads():
        queues.stream.add(branch, is_urgent=is_urgent)
    else:  # A subclass may override the methods, and green threads cannot share a stream.
        queues.methods.add(branch, is_urgent=is_urgent)


def _run(
    steps: Callable[..., Coroutine[Any, Any, None]],
    batch: Sequence[Registration],
    timeout_s: float | None,
) -> None:
    """Runs `_register` or `_close` to its end in a worker thread.

    With a synchronous client, the coroutine never suspends, so `run_now` needs no event loop.
    """
    run = asyncio.run if isinstance(batch[0].client, AsyncClient) else run_now
    run(steps(batch, timeout_s))


async def _register(batch: Sequence[Registration], timeout_s: float | None) -> None:
    """Registers branches of one request through the client's methods."""
    client, specs = batch[0].client, [one.spec for one in batch]
    # A client with `strict_names` raises `UnknownName` although the branch is registered. The
    # branch's readers get that error too.
    with use_session(batch[0].request.restored()), suppress(UnknownName):
        if len(specs) > 1:
            await resolved(client.register_branches(specs, timeout=timeout_s))
        else:  # A subclass may override only this method.
            spec = asdict(specs[0])
            await resolved(client.register_branch(spec.pop("service"), **spec, timeout=timeout_s))


async def _close(batch: Sequence[Registration], timeout_s: float | None) -> None:
    """Closes withdrawn branches in all regions, together with their notices."""
    client, request_id = batch[0].client, batch[0].request.request_id
    branch_ids = [one.branch_id for one in batch]
    notices = [
        replace(
            one.spec,
            branch_id=one.notice_id,
            monitored=False,
            locator=WITHDRAWN + one.branch_id.encode(),
        )
        for one in batch
        if one.notice_id
    ]
    with use_session(None):
        if notices:
            with suppress(LimitExceeded):  # a full request must not keep the branches open
                call = client.register_branches(notices, request_id=request_id, timeout=timeout_s)
                branch_ids += (await resolved(call)).branch_ids
        closes = [CloseSpec(one, all_regions=True, request_id=request_id) for one in branch_ids]
        closed = await resolved(client.close_branches(closes, timeout=timeout_s))
    for branch_id, result in zip(branch_ids, closed.results, strict=True):
        if result.failure and result.failure.retryable:
            raise result.failure
        if result.failure:
            _log.warning(NOT_CLOSED, branch_id, result.failure)


def _end(batch: Sequence[Registration], error: BaseException | None) -> None:
    """Ends the registrations of a batch. Logs one line if the batch was given up."""
    if error is not None:
        name = batch[0].branch_id + (f" (and {len(batch) - 1} more)" if len(batch) > 1 else "")
        if batch[0].is_over:
            _log.warning(NOT_CLOSED, name, error)
        else:
            _log.error(NOT_REGISTERED, name, error)
    for branch in batch:
        if not branch.is_over:
            branch.end(error)
