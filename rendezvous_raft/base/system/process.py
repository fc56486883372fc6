"""The life of an application's process: Rendezvous's threads, a fork, and the exit.

Code that runs inside an application starts its threads here, and names here what a fork and the
exit must do. `instrument/DESIGN.md` lists all threads.

**Threads** are daemons, so none of them delays the exit. If gevent or eventlet has patched the
process, a thread is a greenlet (*green*), unless its starter asks for a real one. The patch may
come after the import of this module, so nothing here is decided at import.

**A fork** leaves all work to the parent. It may run none of Python's hooks, as in uWSGI, so nothing
relies on a reset in the child. Instead, connections, locks and queues belong to a value of
`per_process`, and a child cannot reach those of its parent. The child has none of the parent's real
threads, but it has a copy of each greenlet. Such a copy stops for good when it ends, or calls
`stop_if_inherited`.

**The exit** runs the steps of `ExitStep` in their order, and waits at most `EXIT_S_MAX` in all.
Python 3.12 starts no thread once the exit has begun. After the exit handlers, every Python stops
all other threads, and only then runs the destructors of the remaining objects.
"""

from __future__ import annotations

import _queue
import _thread
import atexit
import enum
import heapq
import itertools
import os
import queue
import sys
import threading
from collections.abc import Callable, Generator
from contextlib import contextmanager
from contextvars import Context, ContextVar, copy_context
from typing import Any, TypeAlias, TypeVar

from rendezvous_raft.base.system import Logger, clock

EXIT_S_MAX = 30.0
"""How long Rendezvous may delay the exit, including the waits for late writes."""
MASTER_PAUSE_S_MIN = 1.0
"""The shortest pause of our threads in uWSGI's master. It exceeds the time for forking the workers.
By default, the master forks without the GIL, and a worker hangs if another thread has held it."""

ResultT = TypeVar("ResultT")
_Due: TypeAlias = tuple[float, int, Callable[..., object], tuple[object, ...]]
_log = Logger(__name__)
_started_in: ContextVar[int] = ContextVar("rendezvous_started_in")
"""The id of the process that has started the current thread, if that thread is ours."""


# Threads


def start_thread(
    name: str,
    function: Callable[..., object],
    *arguments: object,
    real: bool = False,
    keeps_context: bool = False,
) -> None:
    """Calls a function in a new thread.

    Args:
        name: The thread is called `rendezvous-NAME`. gevent and eventlet know no names of real
            threads.
        function: The thread ends with it.
        arguments: Those of the function.
        real: Starts a real thread even in a patched process, for work that must continue while a
            driver blocks all greenlets. Such a thread must not wait for a green lock.
        keeps_context: Gives the thread a copy of the caller's context variables. By default it has
            none, so that it keeps no request alive.

    Raises:
        RuntimeError: The process is exiting, or has too many threads.
    """
    if sys.is_finalizing():  # `Thread.start` of Python 3.11 would block forever.
        raise RuntimeError("no thread can start, because the process is exiting")
    context = copy_context() if keeps_context else Context()
    context.run(_started_in.set, os.getpid())
    work = _run, function, arguments
    if real and are_threads_green():
        _unpatched("start_new_thread")(context.run, work)
    else:
        thread = threading.Thread(None, context.run, f"rendezvous-{name}", work, daemon=True)
        # Since Python 3.14, and with monitoring agents, a thread inherits from its starter.
        Context().run(thread.start)


def _run(function: Callable[..., object], arguments: tuple[object, ...]) -> None:
    try:
        function(*arguments)
    finally:
        stop_if_inherited()  # The child's `threading` has forgotten the thread, and would raise.


def are_threads_green() -> bool:
    """Returns whether a new thread is a greenlet."""
    return threading.get_ident.__module__ != "_thread"


def is_in_event_loop() -> bool:
    """Returns whether the caller's thread runs an event loop of asyncio, and so must not block."""
    try:
        sys.modules["asyncio"].get_running_loop()
    except (KeyError, RuntimeError):
        return False
    return True


def real_lock() -> _thread.LockType:
    """Returns a lock for real threads. A greenlet that waits for it blocks all other greenlets."""
    lock: _thread.LockType = _unpatched("allocate_lock")()
    return lock


def _unpatched(name: str) -> Any:
    """Returns a function of `_thread` as it was before gevent or eventlet patched it."""
    if (gevent := sys.modules.get("gevent.monkey")) and gevent.is_module_patched("_thread"):
        return gevent.get_original("_thread", name)
    eventlet = sys.modules.get("eventlet.patcher")
    return getattr(eventlet.original("_thread") if eventlet else _thread, name)


class Scheduler:
    """A thread that calls functions at given times, one after the other. Thread-safe.

    It stands in for an event loop where an application may have none, and must not meet one.
    Each process starts its own thread when it first needs one.
    """

    def __init__(self, name: str) -> None:
        self._name = name
        self._numbers = itertools.count()
        self._own_inbox = per_process(self._start_thread)

    def start(self) -> queue.SimpleQueue[_Due]:
        """Starts the thread unless it runs. Raises `RuntimeError` if the process cannot."""
        # At the very end, Python has stopped the thread, and the attempt to start one raises.
        return self._start_thread() if sys.is_finalizing() else self._own_inbox()

    def _start_thread(self) -> queue.SimpleQueue[_Due]:
        # gevent may have patched the queue alone, and its queue does not work between threads.
        make = queue.SimpleQueue if are_threads_green() else _queue.SimpleQueue
        inbox: queue.SimpleQueue[_Due] = make()  # calls in progress are limited
        start_thread(self._name, self._run, inbox)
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
                stop_if_inherited()
                _call(*heapq.heappop(due)[2:])
                continue
            try:
                heapq.heappush(due, _take(inbox, left_s))
            except queue.Empty:
                continue


def _take(inbox: queue.SimpleQueue[_Due], timeout_s: float | None) -> _Due:
    """Returns the next call of an inbox with one reader, or raises `queue.Empty` after the timeout.

    Before Python 3.13, `get` first takes the queue's lock if that is free, and then waits for the
    time that is left. If that time is negative, it waits forever. A failed `get_nowait` leaves the
    lock taken, so `get` waits only once.
    """
    try:
        return inbox.get_nowait()
    except queue.Empty:
        pass
    return inbox.get(timeout=timeout_s)


class ExitScheduler(Scheduler):
    """A scheduler for work that the exit waits for. Without a thread, the waiter runs that work."""

    def __init__(self, name: str) -> None:
        super().__init__(name)
        self.lacks_thread = False
        self.helper: int | None = None
        """The thread that stands in at the moment."""
        self._inbox: queue.SimpleQueue[_Due] = _queue.SimpleQueue()  # the work is limited
        self._due: list[_Due] = []
        self._helping = threading.Lock()

    def start(self) -> queue.SimpleQueue[_Due]:
        """Starts the thread. Raises `RuntimeError` if it cannot, except during the exit."""
        try:
            return self._inbox if self.lacks_thread else super().start()
        except RuntimeError:
            if not is_exiting():
                raise
        self.lacks_thread = True
        return self._inbox

    def stand_in(self) -> bool:
        """Calls the next function that is due, if there is no thread. Returns whether it did."""
        if not (self.lacks_thread and self._helping.acquire(blocking=False)):
            return False
        try:
            due, self.helper = self._due, threading.get_ident()
            while not self._inbox.empty():
                heapq.heappush(due, self._inbox.get())
            if is_due := bool(due) and due[0][0] <= clock.monotonic():
                _call(*heapq.heappop(due)[2:])
            return is_due
        finally:
            self.helper = None
            self._helping.release()


def _call(function: Callable[..., object], arguments: tuple[object, ...] = ()) -> None:
    try:
        function(*arguments)
    except Exception:  # noqa: BLE001 - the functions after it must run
        _log.exception("A background function of Rendezvous has failed")


# Forks

_generation = 0
"""How many forks with Python's hooks have led to this process. It tells the process from a dead
ancestor whose id it has received."""
_preparations: list[Callable[[], object]] = []
_resumptions: list[Callable[[], object]] = []
_inherited: list[threading.Event] = []
"""Keeps the stopped greenlets alive. Destroying one would run its `finally` blocks."""


def before_fork(prepare: Callable[[], object], resume: Callable[[], object] | None = None) -> None:
    """Calls `prepare` before a fork that runs Python's hooks, and then `resume` in the parent."""
    _preparations.append(prepare)
    _resumptions.extend([resume] if resume else [])


def per_process(create: Callable[[], ResultT]) -> Callable[[], ResultT]:
    """Returns a function that returns the current process's own result of `create`.

    Call that function at each use, because a result that is kept elsewhere would outlast a fork.
    Two threads may both run `create`, but they get the same result.

    A child keeps its parent's result, because a destructor could close a connection for both.
    """
    results: dict[tuple[int, int], ResultT] = {}

    def own() -> ResultT:
        try:
            return results[os.getpid(), _generation]
        except KeyError:
            pass
        return results.setdefault((os.getpid(), _generation), create())

    return own


timer = Scheduler("timer")
"""The thread that all timed work shares, if it neither blocks nor runs the application's hooks."""
counter_lock = per_process(threading.Lock)
"""Protects counters. A fork waits for it, because its holder may hold a lock of Prometheus too."""


def stop_if_inherited(process_id: int | None = None) -> None:
    """Never returns if the caller is a forked child's copy of a green thread.

    The thread stops without any cleanup, because its connections belong to the parent.

    Args:
        process_id: The process to which the thread belongs. Our own threads need not pass it.
    """
    owner = process_id or _started_in.get(None)
    if owner not in {None, os.getpid()} and not sys.is_finalizing():
        _inherited.append(never := threading.Event())
        never.wait()


def pause(seconds: float, end: threading.Event | None = None) -> None:
    """Sleeps in one of our threads, or until `end` is set. A forked child's copy never wakes."""
    # An application's tests may have replaced `time.sleep`.
    (end or threading.Event()).wait(safe_pause_s(seconds))
    stop_if_inherited()


def safe_pause_s(seconds: float) -> float:
    """Returns how long a thread sleeps that would like to wake after so many seconds."""
    return max(seconds, MASTER_PAUSE_S_MIN) if may_fork_unprepared() else seconds


def may_fork_unprepared() -> bool:
    """Returns whether this is uWSGI's master, which can fork at any time without `before_fork`."""
    server: Any = sys.modules.get("uwsgi")
    # Without `--master`, the process that loads the application forks, and then becomes a worker.
    is_loader = hasattr(server, "masterpid") and not server.worker_id()
    return is_loader and server.masterpid() in {0, os.getpid()}


def _prepare_fork() -> None:
    for prepare in _preparations:
        _call(prepare)
    counter_lock().acquire()  # last, because a preparation may wait for a thread that needs it


def _resume_parent() -> None:
    counter_lock().release()
    for resume in _resumptions:
        _call(resume)


def _begin_child() -> None:
    global _generation  # noqa: PLW0603 - a fact about the whole process
    _generation += 1


if hasattr(os, "register_at_fork"):
    os.register_at_fork(
        before=_prepare_fork, after_in_parent=_resume_parent, after_in_child=_begin_child
    )


# The exit


class ExitStep(enum.IntEnum):
    """The steps of the exit, in their order."""

    SEND = 1
    """Waits until the cluster has the queued registrations, closes and reports."""
    DISCONNECT = 2
    """Ends the idle streams, so that Python stops none of gRPC's threads within a call."""
    LOG = 3
    """Logs totals and pending warnings."""


def is_exiting() -> bool:
    """Returns whether the main thread has ended."""
    # The public sign comes later, and gevent changes it. So it serves only if the flag is gone.
    flag: bool | None = getattr(threading, "_SHUTTING_DOWN", None)
    return not threading.main_thread().is_alive() if flag is None else flag


def can_start_threads() -> bool:
    """Returns False if the process exits, and Python starts no more threads."""
    if is_exiting():
        try:
            start_thread("probe", bool)
        except RuntimeError:
            return False
    return True


class _Exit:
    """Runs the steps of the exit, and keeps track of the time for which they may still wait."""

    def __init__(self) -> None:
        self._steps: dict[ExitStep, list[Callable[[], object]]] = {one: [] for one in ExitStep}
        self._waited_s = 0.0
        self.is_over = is_exiting()
        """Whether new work must wait for itself, because no step will. That is also so if an exit
        handler imports this module: Python ignores the handlers that a handler registers."""

    def add(self, step: ExitStep, function: Callable[[], object]) -> None:
        """Calls a function in a step. A function that waits must do so within `waiting`."""
        self._steps[step].append(function)

    @contextmanager
    def waiting(self) -> Generator[float]:
        """Yields the monotonic deadline for a wait, and deducts the block's time from the limit."""
        began_s = clock.monotonic()
        try:
            yield began_s + EXIT_S_MAX - self._waited_s
        finally:
            self._waited_s += clock.monotonic() - began_s

    def run(self, last: ExitStep = ExitStep.LOG) -> None:
        """Runs the steps up to this one. A failure in one function does not skip the others."""
        for step, functions in self._steps.items():
            for function in functions if step <= last else ():
                _call(function)
        self.is_over |= last is ExitStep.LOG


the_exit = _Exit()
atexit.register(the_exit.run)


@per_process
def prepare_exit() -> None:
    """Lets a child of `multiprocessing` send its work. It runs finalizers, but not `atexit`."""
    if (util := sys.modules.get("multiprocessing.util")) is not None:
        util.Finalize(None, the_exit.run, (ExitStep.SEND,), exitpriority=0)
