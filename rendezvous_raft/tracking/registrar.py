"""Registers the branches of writes in the background, and closes those whose write has failed.

Each request has a queue. A worker sends all that has gathered in it with one call, so a request
occupies one worker however much it writes. The number of workers is limited too. During an outage,
the queues grow, and the writers notice nothing.

A worker is a coroutine that puts its call on the client's shared stream, and one thread runs all of
them. Only for a subclass of a client, and with green threads, each needs a thread or an event loop.
"""

from __future__ import annotations

import asyncio
import logging
import os
import threading
from collections import OrderedDict
from collections.abc import Callable, Coroutine, Sequence
from concurrent.futures import Future
from contextlib import nullcontext, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from inspect import isawaitable
from operator import attrgetter
from typing import Any
from weakref import WeakKeyDictionary

from rendezvous_raft.client import AsyncClient, Client, background
from rendezvous_raft.client._background_client import background_client, gathering_s
from rendezvous_raft.client.arguments import BranchSpec, CloseSpec
from rendezvous_raft.context import Session, current_session, use_session
from rendezvous_raft.errors import LimitExceeded, Overloaded, RendezvousError, UnknownName
from rendezvous_raft.protocol.markers import WITHDRAWN
from rendezvous_raft.tracking.flavors import resolved, run_now

REGISTRATION_S = 60.0
"""How long a worker tries to register a branch."""
THREADS_MAX = 32
"""Workers that are threads."""
TASKS_MAX = 900
"""Other workers. The rest of `background.RUNNING_MAX` is left to writers that wait."""
QUEUED_MAX = 100_000
"""Branches of one client that wait for a worker."""
BATCH_MAX = 128
"""Branches in one call. It stays within the limits of a call if each has the most regions."""

WRITTEN = (
    "The datastore has executed the write, but its branch is not registered. Readers without the"
    " context of this request may miss the data."
)
NOT_REGISTERED = "The branch %s was not registered, so its readers may wait until they time out: %s"
NOT_CLOSED = "Waits for the branch %s block until it expires, although its write failed: %s"

_UNCHANGED = nullcontext()
_is_over = attrgetter("is_over")
_log = logging.getLogger("rendezvous_raft.shims.tracking")


class Registration(background.Ending):
    """The branch of one write. The context names it at once. No method blocks.

    It ends when the branch is registered, or with the reason why it is not.

    Args:
        client: The client that registers it.
        session: The request.
        spec: The branch, with its id.
        is_urgent: Whether the writer will wait for the end. The branch then skips the queue, and
            the timeout of the client applies.
    """

    __slots__ = ("_client", "_session", "branch_id", "needs_notice", "spec")

    def __init__(
        self, client: Client | AsyncClient, session: Session, spec: BranchSpec, *, is_urgent: bool
    ) -> None:
        super().__init__()
        self.branch_id = str(spec.branch_id)
        self.spec = spec
        self.needs_notice = False
        self._client = client
        self._session = session
        session.begin_write(self.branch_id)
        background.offer_summaries(client, session)
        if is_urgent:
            sender = background_client(client, may_delay=False) or client
            work = partial(_register, sender, session, [self], None)
            if error := _start(client, sender, session, work):
                _fail([self], error)
        else:
            _submit(client, session, self)

    def withdraw(self, *, with_notice: bool = False) -> None:
        """Closes the branch, because nothing was written.

        Args:
            with_notice: Also adds a closed branch that says so. It tells readers who look for the
                marker of a closed branch that this one has none.
        """
        self.needs_notice = with_notice
        self._session.withdraw([self.branch_id])
        self.future().add_done_callback(self._queue_close)

    def give_up(self, error: BaseException) -> None:
        """Ends the registration without success."""
        self._session.note_unregistered(self.branch_id)
        self.end(error)

    def _queue_close(self, done: Future[None]) -> None:
        if done.exception() is None:
            _submit(self._client, self._session, self)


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
class _Queues:
    """The work of one client. A branch that is registered already waits to be closed."""

    sender: AsyncClient | None
    """Makes the calls in place of the client, if it can."""
    # Reentrant: the garbage collector may roll back a transaction while this thread has it.
    lock: threading.RLock = field(default_factory=threading.RLock)
    branches: dict[Session, list[Registration]] = field(default_factory=dict)
    """The queue of each request that has work or a worker."""
    ready: OrderedDict[Session, None] = field(default_factory=OrderedDict)
    """The requests with work and without a worker."""
    length: int = 0
    workers: int = 0


_queues: WeakKeyDictionary[Client | AsyncClient, _Queues] = WeakKeyDictionary()
os.register_at_fork(after_in_child=_queues.clear)  # the parent does this work


def _submit(client: Client | AsyncClient, session: Session, branch: Registration) -> None:
    queues = _queues.get(client)
    if queues is None:
        queues = _queues.setdefault(client, _Queues(background_client(client, may_delay=True)))
    sender = queues.sender or client
    workers_max = TASKS_MAX if isinstance(sender, AsyncClient) else THREADS_MAX
    with queues.lock:
        if queues.length >= QUEUED_MAX:
            _fail([branch], Overloaded(f"not sent: {QUEUED_MAX} other calls are in progress"))
            return
        queues.length += 1
        is_first = session not in queues.branches
        if is_first:
            queues.ready[session] = None
        queues.branches.setdefault(session, []).append(branch)
        if not is_first or queues.workers >= workers_max:
            return
        queues.workers += 1
    if error := _start(client, sender, session, partial(_work, sender, queues)):
        with queues.lock:
            queues.workers -= 1
            while queues.ready and not queues.workers:
                stranded = queues.branches.pop(queues.ready.popitem()[0])
                queues.length -= len(stranded)
                _fail(stranded, error)


def _start(
    client: Client | AsyncClient,
    sender: Client | AsyncClient,
    session: Session,
    work: Callable[[], Coroutine[Any, Any, None]],
) -> BaseException | None:
    """Starts a worker. Returns why it cannot start, or None."""
    if sender is not client and isinstance(sender, AsyncClient):
        return background.run(client, work, session.request_id, gathering_s(sender))
    if isinstance(client, AsyncClient):
        worker = background.run_on_loop(client, work)
    else:
        worker = background.run_in_thread(client, lambda: run_now(work()))
    return worker.exception() if worker.done() else None


async def _work(client: Client | AsyncClient, queues: _Queues) -> None:
    """Serves the requests in turn, until none is ready."""
    while True:
        with queues.lock:
            if not queues.ready:
                queues.workers -= 1
                return
            session, _ = queues.ready.popitem(last=False)
            queue = queues.branches[session]
            batch = queue[:BATCH_MAX]
            del queue[: len(batch)]
            queues.length -= len(batch)
        if any(map(_is_over, batch)):
            await _close(client, session, list(filter(_is_over, batch)))
            batch = [one for one in batch if not one.is_over]
        if batch:
            await _register(client, session, batch, REGISTRATION_S)
        with queues.lock:
            if queue:
                queues.ready[session] = None
            else:
                del queues.branches[session]


async def _register(
    client: Client | AsyncClient,
    session: Session,
    batch: Sequence[Registration],
    timeout_s: float | None,
) -> None:
    try:
        with _UNCHANGED if current_session() is session else use_session(session):
            answer = _send(client, batch, timeout_s)
            if isawaitable(answer):
                await answer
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
            branch.give_up(error)
