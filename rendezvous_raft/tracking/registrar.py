"""Registers the branches of writes in the background, and closes those whose write has failed.

A registration is a small record, which `client/batches.py` puts on the stream of its client.

The other work calls the methods of the client, in a few threads: the closes, and the registrations
of a subclass of a client or of a process with green threads. Each request has a queue for that
work. A worker sends all that has gathered in it with one call, so a request occupies one worker
however much it writes. During an outage, the queues grow, and the writers notice nothing.
"""

from __future__ import annotations

import asyncio
import logging
import os
import threading
from collections import OrderedDict
from collections.abc import Callable, Coroutine, Sequence
from concurrent.futures import Future, InvalidStateError
from contextlib import suppress
from contextvars import copy_context
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

from rendezvous_raft.client import AsyncClient, Client, background
from rendezvous_raft.client.arguments import BranchSpec, CloseSpec
from rendezvous_raft.client.batches import BRANCHES_MAX, QUEUED_MAX, REGISTRATION_S, Batches
from rendezvous_raft.client.transport import has_green_threads
from rendezvous_raft.context import Session, use_session
from rendezvous_raft.errors import LimitExceeded, Overloaded, RendezvousError, UnknownName
from rendezvous_raft.protocol.markers import WITHDRAWN
from rendezvous_raft.tracking.flavors import resolved, run_now

THREADS_MAX = 32
"""Workers of one client."""

WRITTEN = (
    "The datastore has executed the write, but its branch is not registered. Readers without the"
    " context of this request may miss the data."
)
NOT_REGISTERED = "The branch %s was not registered, so its readers may wait until they time out: %s"
NOT_CLOSED = "Waits for the branch %s block until it expires, although its write failed: %s"

_log = logging.getLogger("rendezvous_raft.shims.tracking")


class Registration:
    """The branch of one write. The context names it at once. No method blocks.

    It ends when the branch is registered, or with the reason why it is not. Hardly anybody waits
    for that. A future consists of a dozen objects, which the application's garbage collector would
    visit for each write, so there is none until somebody asks for it.

    Args:
        client: The client that registers it.
        session: The request.
        spec: The branch, with its id.
        is_urgent: Whether the writer will wait for the end. The branch then skips the queue, and
            the timeout of the client applies.
    """

    __slots__ = (
        "_futures", "branch_id", "client", "error", "is_over", "needs_notice", "session", "spec",
        "variables",
    )  # fmt: skip

    def __init__(
        self, client: Client | AsyncClient, session: Session, spec: BranchSpec, *, is_urgent: bool
    ) -> None:
        self.client, self.session, self.spec = client, session, spec
        self.branch_id = str(spec.branch_id)
        self.variables = copy_context()
        self.is_over = self.needs_notice = False
        self.error: BaseException | None = None
        self._futures: list[Future[None]] = []
        session.begin_write(self.branch_id)
        background.offer_summaries(client, session)
        if not is_urgent:
            _submit(client, session, self)
        elif _takes_batches(client):
            _work_of(client).batches.add(self, is_urgent=True)
        elif error := _start(client, partial(_register, client, session, [self], None)):
            _fail([self], error)

    def future(self) -> Future[None]:
        """Returns a new future that ends with the registration."""
        future: Future[None] = Future()
        self._futures.append(future)  # first, so that this thread or the one in `end` sees it
        if self.is_over:
            self._tell(future)
        return future

    def withdraw(self, *, with_notice: bool = False) -> None:
        """Closes the branch, because nothing was written.

        Args:
            with_notice: Also adds a closed branch that says so. It tells readers who look for the
                marker of a closed branch that this one has none.
        """
        self.needs_notice = with_notice
        self.session.withdraw([self.branch_id])
        self.future().add_done_callback(self._queue_close)

    def end(self, error: BaseException | None = None) -> None:
        """Notes that the branch is registered, or why it is not. Call it once."""
        if error is not None:
            self.session.note_unregistered(self.branch_id)
        self.error = error
        self.is_over = True
        for future in self._futures:
            self._tell(future)
        self._futures.clear()  # their callbacks may refer to this object

    def _tell(self, future: Future[None]) -> None:
        with suppress(InvalidStateError):  # it was cancelled, or the other thread was faster
            if self.error is None:
                future.set_result(None)
            else:
                future.set_exception(self.error)

    def _queue_close(self, done: Future[None]) -> None:
        if done.exception() is None:
            _submit(self.client, self.session, self)


def confirm(registration: Registration) -> None:
    """Blocks until the branch of an executed write is registered, or raises why it is not."""
    try:
        registration.future().result()
    except RendezvousError as error:
        error.add_note(WRITTEN)
        raise


async def confirm_async(registration: Registration) -> None:
    """See `confirm`."""
    with suppress(RendezvousError):
        await asyncio.wrap_future(registration.future())
    confirm(registration)


@dataclass(slots=True)
class _Work:
    """The work of one client. A branch that is registered already waits to be closed."""

    batches: Batches[Registration]
    # Reentrant: the garbage collector may roll back a transaction while this thread has it.
    lock: threading.RLock = field(default_factory=threading.RLock)
    queues: dict[Session, list[Registration]] = field(default_factory=dict)
    """The queue of each request that has work or a worker."""
    ready: OrderedDict[Session, None] = field(default_factory=OrderedDict)
    """The requests with work and without a worker."""
    length: int = 0
    workers: int = 0


_work: WeakKeyDictionary[Client | AsyncClient, _Work] = WeakKeyDictionary()
os.register_at_fork(after_in_child=_work.clear)  # the parent does this work


def _work_of(client: Client | AsyncClient) -> _Work:
    return _work.get(client) or _work.setdefault(client, _Work(Batches(_fail)))


def _takes_batches(client: Client | AsyncClient) -> bool:
    """Returns False for a subclass, whose methods must be called, and with green threads."""
    return type(client) in {Client, AsyncClient} and not has_green_threads()


def _submit(client: Client | AsyncClient, session: Session, branch: Registration) -> None:
    work = _work_of(client)
    if not branch.is_over and _takes_batches(client):
        work.batches.add(branch, is_urgent=False)
        return
    with work.lock:
        if work.length >= QUEUED_MAX:
            _fail([branch], Overloaded(f"not sent: {QUEUED_MAX} other calls are in progress"))
            return
        work.length += 1
        is_first = session not in work.queues
        if is_first:
            work.ready[session] = None
        work.queues.setdefault(session, []).append(branch)
        if not is_first or work.workers >= THREADS_MAX:
            return
        work.workers += 1
    if error := _start(client, partial(_serve, client, work)):
        with work.lock:
            work.workers -= 1
            while work.ready and not work.workers:
                stranded = work.queues.pop(work.ready.popitem()[0])
                work.length -= len(stranded)
                _fail(stranded, error)


def _start(
    client: Client | AsyncClient, steps: Callable[[], Coroutine[Any, Any, None]]
) -> BaseException | None:
    """Starts a worker. Returns why it cannot start, or None."""
    is_async, variables = isinstance(client, AsyncClient), copy_context()

    def run() -> None:
        return variables.run(lambda: asyncio.run(steps())) if is_async else run_now(steps())

    worker = background.run_in_thread(client, run)
    error = worker.exception() if worker.done() else None
    if isinstance(error, Overloaded) and background.thread.is_current:
        run()  # Python 3.12 starts no thread while the process waits for its last writes.
        return None
    return error


async def _serve(client: Client | AsyncClient, work: _Work) -> None:
    """Serves the requests in turn, until none is ready."""
    while True:
        with work.lock:
            if not work.ready:
                work.workers -= 1
                return
            session, _ = work.ready.popitem(last=False)
            queue = work.queues[session]
            batch = queue[:BRANCHES_MAX]
            del queue[: len(batch)]
            work.length -= len(batch)
        if registered := [one for one in batch if one.is_over]:
            await _close(client, session, registered)
        if new := [one for one in batch if not one.is_over]:
            await _register(client, session, new, REGISTRATION_S)
        with work.lock:
            if queue:
                work.ready[session] = None
            else:
                del work.queues[session]


async def _register(
    client: Client | AsyncClient,
    session: Session,
    batch: Sequence[Registration],
    timeout_s: float | None,
) -> None:
    try:
        with use_session(session):
            await resolved(_send(client, batch, timeout_s))
    except UnknownName:
        pass  # With `strict_names`, the branch is registered, and its readers get the error.
    except Exception as error:  # noqa: BLE001 - the futures have it
        if len(batch) > 1 and isinstance(error, RendezvousError) and not error.retryable:
            for branch in batch:  # the node may have refused only one of them
                await _register(client, session, [branch], timeout_s)
        else:
            _fail(batch, error)
        return
    for branch in batch:
        branch.end()


def _send(
    client: Client | AsyncClient, batch: Sequence[Registration], timeout_s: float | None
) -> object:
    """Returns the result of the call that registers the branches, or its coroutine."""
    if len(batch) > 1:
        return client.register_branches([one.spec for one in batch], timeout=timeout_s)
    spec = batch[0].spec
    return client.register_branch(
        spec.service,
        regions=spec.regions,
        branch_id=spec.branch_id,
        tag=spec.tag,
        monitored=spec.monitored,
        locator=spec.locator,
        timeout=timeout_s,
    )


async def _close(
    client: Client | AsyncClient, session: Session, batch: Sequence[Registration]
) -> None:
    branch_ids = [one.branch_id for one in batch]
    notices = [
        replace(
            one.spec, branch_id=None, monitored=False, locator=WITHDRAWN + one.branch_id.encode()
        )
        for one in batch
        if one.needs_notice
    ]
    options: dict[str, Any] = {"timeout": REGISTRATION_S}
    try:
        with use_session(None):
            if notices:
                with suppress(LimitExceeded):  # a full request must not keep the branches open
                    call = client.register_branches(
                        notices, request_id=session.request_id, **options
                    )
                    branch_ids += (await resolved(call)).branch_ids
            closes = [
                CloseSpec(one, all_regions=True, request_id=session.request_id)
                for one in branch_ids
            ]
            closed = await resolved(client.close_branches(closes, **options))
    except Exception as error:  # noqa: BLE001 - the worker must continue
        _fail(batch, error)
        return
    for branch_id, result in zip(branch_ids, closed.results, strict=True):
        if result.failure:
            _log.warning(NOT_CLOSED, branch_id, result.failure)


def _fail(batch: Sequence[Registration], error: BaseException) -> None:
    name = batch[0].branch_id + (f" (and {len(batch) - 1} more)" if len(batch) > 1 else "")
    if batch[0].is_over:
        _log.warning(NOT_CLOSED, name, error)
    else:
        _log.error(NOT_REGISTERED, name, error)
    for branch in batch:
        if not branch.is_over:
            branch.end(error)
