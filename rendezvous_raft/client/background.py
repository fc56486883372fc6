"""Work that continues after its caller has gone on.

A write to a datastore does not wait until its branch is registered. So the registration must
outlive the function, the task and the event loop that began it. A client waits for such work before
it closes, and the process does so before it exits.

Registrations are records, which `batches.py` hands to the stream when `thread` calls it. All code
that blocks runs through `run_in_thread`.

Python 3.12 starts no thread once the process has begun to exit, and no other thread runs beside a
destructor at the exit. The work then uses the threads that still run, or that of its caller, and
makes blocking calls. If `thread` cannot start then, it sets `lacks_thread`, and a caller that waits
for the work *stands in*: it runs the scheduled functions itself.
"""

from __future__ import annotations

import importlib
import threading
import time
from collections.abc import Callable, Collection
from concurrent.futures import Future
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Protocol

from rendezvous_raft.base.system import Logger, clock, process
from rendezvous_raft.client import evidence
from rendezvous_raft.context import Session, entered_session
from rendezvous_raft.context.request_writes import hurry_hooks
from rendezvous_raft.errors import Overloaded

if TYPE_CHECKING:
    from rendezvous_raft.client._policy import Retries

RUNNING_MAX = 1_000
"""The most threads that `run_in_thread` runs at once."""
FINISH_S_MAX = 10.0
"""How long a client or the process waits for the last calls. The exit may then wait on for queued
branches, up to `process.EXIT_S_MAX`. `_has_long_failed` also uses this time to define a long
outage."""
END_S_MAX = 1.0
"""How long a stream may take to end: after its last call, before a fork, and at the exit."""
SILENCE_S = 1.5
"""`is_down` takes a cluster for down when it has answered nothing for this long."""
EXIT_SILENCE_S = 4.0
"""The exit takes a cluster for down after this longer silence, because work that the exit gives up
is lost. The time suffices for an election, or for the failover from a silent endpoint."""
LAST_PROBE_S = 1.0
"""How long the exit waits in an outage of that length: time for one attempt on a new connection."""
POLL_S = 0.001
"""The pauses of `finish`. It polls, so that work needs no object that could wake it."""
STANDSTILL_S = 0.5
"""A longer time between two polls shows that the process stood still. The exit does not count that
time as silence of the cluster."""
UNFINISHED = (
    "The process exits, and %d branches are not registered or not closed. Readers without the"
    " context of their requests may miss the data"
)

_log = Logger(__name__)


class Backlog(Protocol):
    """Work that waits for one shard. Times are monotonic seconds."""

    retries: Retries
    silent_since: float
    """When the shard last answered, or when the work began."""
    awaited_until: float
    """Until when a caller waits for all of the work, which then need not yield to newer work."""

    @property
    def failed_at(self) -> float:
        """When a call last failed on all endpoints."""
        ...

    @property
    def failing_since(self) -> float:
        """When the first attempt failed after the last answer. Infinite if none has."""
        ...

    def probe_at(self, when_s: float) -> None:
        """Sets the time of the next call during an outage."""

    def prefer(self, session: Session) -> None:
        """Lets the work of a request leave next."""


class _Unfinished:
    """The background work of one process."""

    def __init__(self) -> None:
        self.gathering: set[Any] = set()
        """The `StreamBatches` whose next batch is not due yet."""
        self.pending: dict[object, object] = {}
        """The registrations and closes that have not ended, and the client of each."""
        self.backlogs: dict[Backlog, object] = {}
        """The queues of registrations (*lanes*) that have work, and the client of each."""
        self.threads: dict[object, object] = {}
        """The futures of the threads that run, and the client of each."""
        self.unreported: dict[object, object] = {}
        """The futures of the reports that have not ended, and the client of each."""

    def clients(self) -> dict[object, Any]:
        """Returns the client of each registration, close, thread and report."""
        return self.pending | self.threads | self.unreported


unfinished = process.per_process(_Unfinished)
thread = process.ExitScheduler("background")
"""Sends registrations, and takes their answers."""
node_hurries: list[Callable[[], None]] = []
"""These functions tell the nodes that somebody waits for the writes which the nodes delay."""
_has_given_up = False
"""Whether the exit has left work undone. Later writes then do not wait again."""


def is_current() -> bool:
    """Returns whether the caller runs in the background, where it holds up no application."""
    return threading.current_thread().name in {"rendezvous-background", "rendezvous-worker"}


def is_down(client: object = None) -> bool:
    """Returns whether background work of a client is held up by an outage. None: of any client.

    It does no I/O. Callers that would wait for registrations ask it first, and while they wait.
    """
    return any(map(_is_stuck, _backlogs_of(client)))


def _backlogs_of(client: object) -> list[Backlog]:
    return [one for one, owner in unfinished().backlogs.copy().items() if client in (None, owner)]


def _is_stuck(backlog: Backlog) -> bool:
    """Returns whether a shard has failed since its last answer, or is silent for `SILENCE_S`."""
    since = backlog.silent_since
    return backlog.failed_at > since or clock.monotonic() - since > SILENCE_S


def start_now() -> None:
    """Sends the registrations that are gathering, if a read of the caller may depend on them.

    The reads of other requests leave them alone. Otherwise nothing would gather in a process that
    both reads and writes.
    """
    own = unfinished()
    if own.gathering or own.backlogs:
        session = entered_session()
        _prefer(session)
        for batch in tuple(own.gathering):
            if session is None or session.request_id in batch.request_ids:
                batch.send_by(0.0)


def _prefer(session: Session | None) -> None:
    if session is not None:
        for backlog in unfinished().backlogs.copy():
            backlog.prefer(session)


def hurry() -> None:
    """Sends all registrations that are gathering, and tells the nodes that somebody waits."""
    _prefer(entered_session())
    with suppress(RuntimeError):  # no thread can start, so nothing was sent
        for batch in tuple(unfinished().gathering):
            batch.send_by(0.0)
        for tell in node_hurries:
            thread.call_at(clock.monotonic(), tell)  # after the batches


def run_in_thread(client: object, call: Callable[[], object]) -> Future[Any]:
    """Starts a call in a new thread. Never blocks.

    A thread for each call costs about 0.1 ms. Unlike a pool, it also works after a fork.
    """
    done: Future[Any] = Future()
    threads = unfinished().threads
    if len(threads) >= RUNNING_MAX:
        done.set_exception(Overloaded(f"not sent: {RUNNING_MAX} other calls are in progress"))
        return done

    def run() -> None:
        try:
            done.set_result(call())
        except BaseException as error:  # noqa: BLE001 - the future has it
            done.set_exception(error)

    process.prepare_exit()
    threads[done] = client
    done.add_done_callback(lambda _: threads.pop(done, None))
    try:
        process.start_thread("worker", run)
    except RuntimeError as error:  # The process has reached its limit of threads.
        done.set_exception(Overloaded(f"not sent: {error}"))
    return done


def running(client: object = None) -> list[object]:
    """Returns the work of a client that is in progress. None: that of all clients."""
    return [work for work, owner in unfinished().clients().items() if client in (None, owner)]


def finish(client: object = None, timeout_s: float = FINISH_S_MAX) -> None:
    """Blocks until the work of a client has ended, or the timeout has passed.

    Without a client, it waits for all clients but those whose cluster has long been down.
    """
    now = clock.monotonic()
    for one in _working_clients() if client is None else (client,):
        if client is not None or not _has_long_failed(one, now):
            _finish(one, now + timeout_s, lambda _: False)


def _has_long_failed(client: object, now: float) -> bool:
    """Returns whether each shard for which a client has work is in a long outage.

    The shard's last failed call must come after both moments in the `max`:

    - `_outage_since + FINISH_S_MAX`: the outage has already outlasted a whole wait.
    - `now - FINISH_S_MAX`: the failure is recent, so the outage probably continues.
    """
    waiting = _backlogs_of(client)
    return bool(waiting) and all(
        max(_outage_since(one, now) + FINISH_S_MAX, now - FINISH_S_MAX) < one.failed_at
        for one in waiting
    )


def _outage_since(backlog: Backlog, waits_since: float) -> float:
    """Returns since when this process has listened for a shard in vain.

    The age of the work proves no outage, because the process itself may have stood still: it was
    frozen, or a driver has blocked all threads or greenlets. So silence counts only from a moment
    at which the process ran. Either it noticed a failed attempt, or the caller began to wait.
    """
    return max(backlog.silent_since, min(backlog.failing_since, waits_since))


def _working_clients() -> set[Any]:
    return set(unfinished().clients().values())


def _finish(client: object, deadline_s: float, gives_up: Callable[[object], bool]) -> None:
    """Blocks until a client's work has ended, the deadline has passed, or `gives_up` says so."""
    own = unfinished()
    for _ in range(2):  # the end of a registration may start the thread that closes its branch
        if awaited := running(client):
            for backlog in _backlogs_of(client):
                backlog.awaited_until = max(backlog.awaited_until, deadline_s)
            hurry()
        for work in awaited:
            while work in own.pending or work in own.threads or work in own.unreported:
                if clock.monotonic() >= deadline_s or gives_up(client):
                    return
                # Without a background thread, this runs the next due function, if any.
                if not thread.stand_in():
                    time.sleep(POLL_S)


def _finish_for_exit() -> None:
    """Waits for all work, but not for the end of an outage. Counts and logs what is left."""
    with process.the_exit.waiting() as limit_s:
        deadline_s = limit_s - END_S_MAX  # leaves time for the next step
        _finish_unless_down(_working_clients(), deadline_s)
        # Other threads may have queued more branches in the meantime.
        late = unfinished().pending.copy().values()
        _finish_unless_down({one for one in late if not is_down(one)}, deadline_s)
    _give_up()


def _finish_unless_down(clients: Collection[Any], deadline_s: float) -> None:
    """Waits for the work of clients. A client in an outage gets one more attempt at once."""
    began_s = polled_s = clock.monotonic()

    def gives_up(client: object) -> bool:
        nonlocal began_s, polled_s
        now = clock.monotonic()
        # Without a background thread, the time between two polls is that of a blocking call.
        if now - polled_s > STANDSTILL_S and not thread.lacks_thread:
            began_s += now - polled_s
        polled_s = now
        return _is_hopeless(client, began_s, now)

    for client in filter(is_down, clients):
        client.renew_connections()  # gRPC may pause before it connects again
        for backlog in _backlogs_of(client):
            backlog.probe_at(0.0)
    for client in clients:
        _finish(client, deadline_s, gives_up)


def _is_hopeless(client: Any, began_s: float, now: float) -> bool:
    """Returns whether the exit should stop the wait for a client that it began at `began_s`."""
    if waiting := _backlogs_of(client):
        return all(_stays_down(one, began_s, now) for one in waiting)
    if now > began_s + FINISH_S_MAX:  # Only queued branches get more time.
        return True
    return bool(client._routes.failed_at >= began_s)  # noqa: SLF001 - a part of the clients


def _stays_down(backlog: Backlog, began_s: float, now: float) -> bool:
    """Returns whether a shard has failed repeatedly since `began_s`, or is silent for too long."""
    has_failed_again = backlog.retries.failed_at >= max(began_s, backlog.silent_since)
    answer_due_s = max(_outage_since(backlog, began_s) + EXIT_SILENCE_S, began_s + LAST_PROBE_S)
    return has_failed_again or now > answer_due_s


def _give_up() -> None:
    """Counts and forgets the remaining work, so that nothing waits for it again."""
    global _has_given_up  # noqa: PLW0603
    own = unfinished()
    if left := len(own.pending) + len(own.unreported):
        evidence.count_dropped("exit", left)
        if not _has_given_up:
            _log.error(UNFINISHED, left)
        _has_given_up = True
    for work in (own.pending, own.unreported, own.threads):
        work.clear()


def finish_if_late(client: object) -> None:
    """Waits for work that begins after the exit's own wait, in an exit handler or a destructor."""
    if not (process.the_exit.is_over or thread.lacks_thread):
        return  # The background thread does the work, and the exit will wait for it.
    if thread.helper == threading.get_ident():
        return  # The caller is standing in for the background thread, so it is waiting already.
    # `is_over` means that no step of the exit will wait any more. The process ends with the main
    # thread, so that thread waits here, within the time that the exit has left.
    if process.the_exit.is_over and threading.current_thread() is threading.main_thread():
        with process.the_exit.waiting() as limit_s:
            deadline_s = min(limit_s, clock.monotonic() + FINISH_S_MAX)
            if not _has_given_up:
                _finish_unless_down([client], deadline_s)
        if _has_given_up or is_down(client) or clock.monotonic() >= deadline_s:
            _give_up()
    elif thread.lacks_thread and not is_down(client):
        # No background thread could start, so the work only runs while a caller waits for it.
        _finish_unless_down([client], clock.monotonic() + FINISH_S_MAX)


def finish_if_fork_may_follow(client: object) -> None:
    """Waits for a client's work in uWSGI's master, whose workers hang if it forks during a call."""
    if process.may_fork_unprepared() and not is_current():
        _finish(client, clock.monotonic() + FINISH_S_MAX, is_down)


def _finish_imports() -> None:
    """Completes the client's lazy imports before a fork.

    A child would hang in a module that another thread was importing during the fork.
    """
    for name in ("_connection_failures", "_summary"):
        importlib.import_module(f"rendezvous_raft.client.{name}")
    with suppress(ImportError):  # A grpcio without this module does not import it later either.
        importlib.import_module("grpc._channel")


process.before_fork(_finish_imports)
process.the_exit.add(process.ExitStep.SEND, _finish_for_exit)
hurry_hooks.append(hurry)
