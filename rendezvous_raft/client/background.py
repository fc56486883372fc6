"""Work that continues after its caller has gone on.

A write to a datastore does not wait until its branch is registered. So the registration must
outlive the function, the task and the event loop that began it. A client waits for such work before
it closes, and the process does so before it exits.

Registrations are records, which `batches.py` hands to the stream when `thread` calls it. All code
that blocks runs through `run_in_thread`.

Python 3.12 starts no thread once the process has begun to exit. The work then uses the threads that
exist, or that of its caller, and makes blocking calls.
"""

from __future__ import annotations

import _queue
import atexit
import heapq
import importlib
import itertools
import os
import queue
import sys
import threading
import time
from collections.abc import Callable, Collection
from concurrent.futures import Future
from contextlib import suppress
from contextvars import Context
from functools import cache, partial
from typing import Any, Protocol, TypeAlias

from rendezvous_raft.client import evidence
from rendezvous_raft.context import Session, entered_session
from rendezvous_raft.context.session import hurry_hooks
from rendezvous_raft.errors import Overloaded
from rendezvous_raft.system import Logger, clock, start_daemon

RUNNING_MAX = 1_000
"""Threads of `run_in_thread`."""
FINISH_S_MAX = 10.0
"""How long a client or the process waits for the last calls."""
BACKLOG_S_MAX = 20.0
"""How much longer the exit waits for queued branches while their cluster answers."""
SILENCE_S = 1.5
"""`is_down` takes a cluster for down when it has answered nothing for this long."""
EXIT_SILENCE_S = 4.0
"""The same for the exit, which loses what it gives up. It leaves time for an election, or for the
failover from an endpoint that does not answer."""
LAST_PROBE_S = 1.0
"""How long the exit waits at most during an outage: time for one attempt on a new connection."""
POLL_S = 0.001
"""The pauses of `finish`. It polls, so that work needs no object that could wake it."""
UNFINISHED = (
    "The process exits, and %d branches are not registered or not closed. Readers without the"
    " context of their requests may miss the data"
)

_Due: TypeAlias = tuple[float, int, Callable[..., object], tuple[object, ...]]
_log = Logger(__name__)


class Backlog(Protocol):
    """Work that waits for one shard. Times are monotonic seconds."""

    silent_since: float
    """When the shard last answered, or when the work began."""

    @property
    def failed_at(self) -> float:
        """When a call last failed on all endpoints."""
        ...

    def probe_at(self, when_s: float) -> None:
        """Sets the time of the next call during an outage."""

    def prefer(self, session: Session) -> None:
        """Lets the work of a request leave next."""


class Scheduler:
    """A thread that calls functions at given times, one after the other. Thread-safe.

    It stands in for an event loop where an application may have none, and must not meet one.
    Each process starts its own thread when it first needs one.
    """

    def __init__(self, name: str) -> None:
        self._name = name
        self._numbers = itertools.count()
        self._inboxes: dict[int, queue.SimpleQueue[_Due]] = {}

    def start(self) -> queue.SimpleQueue[_Due]:
        """Starts the thread unless it runs. Raises `RuntimeError` if the process cannot."""
        pid = os.getpid()
        inbox = self._inboxes.get(pid)
        if inbox is None:
            # gevent may have patched the queue alone, and its queue does not work between threads.
            make = queue.SimpleQueue if are_threads_patched() else _queue.SimpleQueue
            new: queue.SimpleQueue[_Due] = make()  # calls in progress are limited
            start_daemon(threading.Thread(target=self._run, args=(new,), name=self._name))
            inbox = self._inboxes.setdefault(pid, new)
        return inbox

    def call_at(self, when_s: float, function: Callable[..., object], *arguments: object) -> None:
        """Calls a function at a monotonic time. Never blocks."""
        self.start().put((when_s, next(self._numbers), function, arguments))

    def call_soon_threadsafe(self, callback: Callable[..., object], *arguments: object) -> None:
        """Does what an event loop's method of this name does."""
        self.call_at(0.0, callback, *arguments)

    call_soon = call_soon_threadsafe

    def _run(self, inbox: queue.SimpleQueue[_Due]) -> None:
        due: list[_Due] = []
        while True:
            left_s = due[0][0] - clock.monotonic() if due else None
            if left_s is not None and left_s <= 0:
                _call(*heapq.heappop(due)[2:])
                continue
            try:
                heapq.heappush(due, inbox.get(timeout=left_s))
            except queue.Empty:
                continue


class _Background(Scheduler):
    """The scheduler of the work. If the exit allows no thread, those who wait run its functions."""

    def __init__(self, name: str) -> None:
        super().__init__(name)
        self.lacks_thread = False
        self.helper: int | None = None
        """The thread that stands in at the moment."""
        self._due: list[_Due] = []
        self._helping = threading.Lock()

    def start(self) -> queue.SimpleQueue[_Due]:
        """Starts the thread. Raises `RuntimeError` if it cannot, except during the exit."""
        try:
            return super().start()
        except RuntimeError:
            if not is_exiting():
                raise
        self.lacks_thread = True
        return self._inboxes.setdefault(os.getpid(), _queue.SimpleQueue())  # the work is limited

    def stand_in(self) -> bool:
        """Calls the next function that is due, if there is no thread. Returns whether it did."""
        if not (self.lacks_thread and self._helping.acquire(blocking=False)):
            return False
        try:
            inbox, due, self.helper = self.start(), self._due, threading.get_ident()
            while not inbox.empty():
                heapq.heappush(due, inbox.get())
            if is_due := bool(due) and due[0][0] <= clock.monotonic():
                _call(*heapq.heappop(due)[2:])
            return is_due
        finally:
            self.helper = None
            self._helping.release()


def is_exiting() -> bool:
    """Returns whether the main thread has ended. Python has no public sign of that."""
    return bool(getattr(threading, "_SHUTTING_DOWN", False))


def can_start_threads() -> bool:
    """Returns False if the process exits, and Python starts no more threads."""
    if is_exiting():
        try:
            start_daemon(threading.Thread())
        except RuntimeError:
            return False
    return True


def are_threads_patched() -> bool:
    """Returns whether a new thread is a greenlet."""
    return threading.get_ident.__module__ != "_thread"


def _call(function: Callable[..., object], arguments: tuple[object, ...]) -> None:
    try:
        function(*arguments)
    except Exception:  # noqa: BLE001 - the thread must continue
        _log.exception("A background function of the Rendezvous client has failed")


thread = _Background("rendezvous-background")
"""Sends registrations, and takes their answers."""
gathering: set[Any] = set()
"""The `StreamBatches` whose next batch is not due yet."""
node_hurries: list[Callable[[], None]] = []
"""These functions tell the nodes that somebody waits for the writes which the nodes delay."""
pending: dict[object, object] = {}
"""The registrations and closes that have not ended, and the client of each."""
backlogs: dict[Backlog, object] = {}
"""The lanes of `batches.py` that have work, and the client of each."""
_threads: dict[object, object] = {}
"""The futures of the threads that run, and the client of each."""
unreported: dict[object, object] = {}
"""The futures of the reports that have not ended, and the client of each."""
_late_s_left = FINISH_S_MAX if is_exiting() else 0.0
"""How long writes may still wait for themselves, because no exit handler will. That is also so
if an exit handler imports this module."""


def is_current() -> bool:
    """Returns whether the caller runs in the background, where it holds up no application."""
    return threading.current_thread().name in {"rendezvous-background", "rendezvous-worker"}


def is_down(client: object = None) -> bool:
    """Returns whether background work of a client is held up by an outage. None: of any client.

    It does no I/O. Callers that would wait for registrations ask it first, and while they wait.
    """
    return any(_is_stuck(one, SILENCE_S) for one in _backlogs_of(client))


def _backlogs_of(client: object) -> list[Backlog]:
    return [one for one, owner in backlogs.copy().items() if client in (None, owner)]


def _is_stuck(backlog: Backlog, silence_s: float) -> bool:
    since = backlog.silent_since
    return backlog.failed_at > since or clock.monotonic() - since > silence_s


def _failed_at(client: Any) -> float:
    """Returns when any call of a client last failed on all endpoints of a shard."""
    return float(client._routes.failed_at)  # noqa: SLF001 - this module is a part of the clients


def start_now() -> None:
    """Sends the registrations that are gathering, if a read of the caller may depend on them.

    The reads of other requests leave them alone. Otherwise nothing would gather in a process that
    both reads and writes.
    """
    if gathering or backlogs:
        session = entered_session()
        _prefer(session)
        for batch in tuple(gathering):
            if session is None or session.request_id in batch.request_ids:
                batch.send_by(0.0)


def _prefer(session: Session | None) -> None:
    if session is not None:
        for backlog in backlogs.copy():
            backlog.prefer(session)


def hurry() -> None:
    """Sends all registrations that are gathering, and tells the nodes that somebody waits."""
    _prefer(entered_session())
    with suppress(RuntimeError):  # no thread can start, so nothing was sent
        for batch in tuple(gathering):
            batch.send_by(0.0)
        for tell in node_hurries:
            thread.call_at(clock.monotonic(), tell)  # after the batches


def run_in_thread(client: object, call: Callable[[], object]) -> Future[Any]:
    """Starts a call in a new thread. Never blocks.

    A thread for each call costs about 0.1 ms. Unlike a pool, it also works after a fork.
    """
    done: Future[Any] = Future()
    if len(_threads) >= RUNNING_MAX:
        done.set_exception(Overloaded(f"not sent: {RUNNING_MAX} other calls are in progress"))
        return done

    def run() -> None:
        try:
            done.set_result(call())
        except BaseException as error:  # noqa: BLE001 - the future has it
            done.set_exception(error)

    prepare_exit(os.getpid())
    _threads[done] = client
    done.add_done_callback(lambda _: _threads.pop(done, None))
    try:  # Since Python 3.14, a thread may inherit the context variables of its starter.
        Context().run(start_daemon, threading.Thread(target=run, name="rendezvous-worker"))
    except RuntimeError as error:  # The process has reached its limit of threads.
        done.set_exception(Overloaded(f"not sent: {error}"))
    return done


def running(client: object = None) -> list[object]:
    """Returns the work of a client that is in progress. None: that of all clients."""
    return [
        work for work, owner in (pending | _threads | unreported).items() if client in (None, owner)
    ]


def finish(client: object = None, timeout_s: float = FINISH_S_MAX) -> None:
    """Blocks until the work of a client has ended, or the timeout has passed.

    Without a client, it waits for all clients but those whose cluster has long been down.
    """
    now = clock.monotonic()
    for one in _working_clients() if client is None else (client,):
        if client is not None or not _has_long_failed(one, now):
            _finish(one, now + timeout_s, lambda: False)


def _has_long_failed(client: object, now: float) -> bool:
    waiting = _backlogs_of(client)
    return bool(waiting) and all(
        max(one.silent_since + FINISH_S_MAX, now - FINISH_S_MAX) < one.failed_at for one in waiting
    )


def _working_clients() -> set[Any]:
    return set((pending | _threads | unreported).values())


def _finish(client: object, deadline_s: float, gives_up: Callable[[], bool]) -> None:
    for _ in range(2):  # the end of a registration may start the thread that closes its branch
        if unfinished := running(client):
            hurry()
        for work in unfinished:
            while work in pending or work in _threads or work in unreported:
                if clock.monotonic() >= deadline_s or gives_up():
                    return
                if not thread.stand_in():
                    time.sleep(POLL_S)


def finish_for_exit() -> None:
    """Waits for all work, but not for the end of an outage. Counts and logs what is left."""
    _finish_unless_down(_working_clients(), FINISH_S_MAX)
    _finish_unless_down({one for one in pending.copy().values() if not is_down(one)}, BACKLOG_S_MAX)
    _report_unfinished()


def _finish_unless_down(clients: Collection[Any], timeout_s: float) -> None:
    began_s = clock.monotonic()
    for client in filter(is_down, clients):
        client.renew_connections()  # gRPC may pause before it connects again
        for backlog in _backlogs_of(client):
            backlog.probe_at(0.0)
    for client in clients:
        _finish(client, began_s + timeout_s, partial(_is_hopeless, client, began_s))


def _is_hopeless(client: object, began_s: float) -> bool:
    """Returns whether each shard for which a client has work has missed its last chance."""
    if not (waiting := _backlogs_of(client)):
        return _failed_at(client) >= began_s
    is_late = clock.monotonic() > began_s + LAST_PROBE_S
    return all(
        _is_stuck(one, EXIT_SILENCE_S) and (is_late or one.failed_at >= began_s) for one in waiting
    )


def _report_unfinished() -> None:
    if left := len(pending) + len(unreported):
        evidence.count_dropped("exit", left)
        _log.error(UNFINISHED, left)


def finish_first_at_exit() -> None:
    """Lets the exit wait for the work before it runs the handlers that are registered so far."""
    atexit.unregister(_at_exit)
    atexit.register(_at_exit)


def _at_exit() -> None:
    global _late_s_left  # noqa: PLW0603
    finish_for_exit()
    _late_s_left = 0.0 if pending else FINISH_S_MAX


def finish_if_late(client: object) -> None:
    """Waits for the work that an exit handler begins after the exit has waited for all others."""
    global _late_s_left  # noqa: PLW0603
    if thread.helper == threading.get_ident():
        return  # the caller is waiting already
    if _late_s_left > 0 and threading.current_thread() is threading.main_thread():
        deadline_s = clock.monotonic() + _late_s_left
        _finish_unless_down([client], _late_s_left)
        _late_s_left = deadline_s - clock.monotonic()
        if _late_s_left <= 0 or is_down(client):
            _late_s_left = 0.0
            _report_unfinished()
    elif thread.lacks_thread and not is_down(client):
        _finish_unless_down([client], FINISH_S_MAX)


@cache
def prepare_exit(pid: int) -> None:  # noqa: ARG001 - once in each process
    """A forked child of `multiprocessing` ends without `atexit`, but runs these finalizers."""
    if (util := sys.modules.get("multiprocessing.util")) is not None:
        util.Finalize(None, finish_for_exit, exitpriority=0)


def _finish_imports() -> None:
    """A child hangs in a module that another thread was importing during the fork."""
    for name in ("_connection_failures", "_summary"):
        importlib.import_module(f"rendezvous_raft.client.{name}")
    importlib.import_module("grpc._channel")


os.register_at_fork(before=_finish_imports)
for _work in (gathering, pending, backlogs, _threads, unreported):
    os.register_at_fork(after_in_child=_work.clear)  # the parent does this work
hurry_hooks.append(hurry)
