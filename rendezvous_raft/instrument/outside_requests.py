"""Lets scripts, threads and child processes see their own writes and those of their parents.

A *session* is the object that collects the markers of some code. Normally only a request has one.
This module gives a `ScriptSession`, which no cluster knows, to the code outside of requests.

`outside_requests = true` in the rules file turns this on.

| the code | its session |
|---|---|
| outside of a request, in any thread | one `ScriptSession` for the whole process |
| a thread that a request starts | that request while it lasts, then only its markers |
| a child process | its own, with the committed markers of the code that has started it |
| a function in a pool of processes | the same, of the code that has submitted it |

A thread that sends one mail looks the same as a worker that will serve all users. So no thread
keeps a request after its end. Each of the thread's later reads of a replica takes a checkpoint.

For example, a script inserts a row and then calls `subprocess.run`. The child gets the row's marker
in an environment variable, so its reads of a replica wait for that row.
"""

from __future__ import annotations

import math
import operator
import os
import sys
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from functools import partial
from inspect import signature
from itertools import chain, takewhile
from typing import Any, Self, cast
from weakref import ref

from rendezvous_raft import context
from rendezvous_raft.base.system import clock
from rendezvous_raft.context import Session, current_session, use_session, workload
from rendezvous_raft.context.lineage import Lineage
from rendezvous_raft.instrument.patching.patcher import Always, Hook, Library, LibraryPatcher
from rendezvous_raft.instrument.request import incoming
from rendezvous_raft.instrument.request.fresh_block import fresh
from rendezvous_raft.instrument.transports.threads import submit_within_blocks
from rendezvous_raft.instrument.warnings import unsupported_libraries
from rendezvous_raft.propagation.calls import note_message
from rendezvous_raft.tracking.blocks import current_blocks, run_within
from rendezvous_raft.tracking.script_session import ScriptSession, committed_markers

VARIABLE = "RENDEZVOUS_PARENT_MARKERS"
"""Passes markers to a child process."""
MARKERS_BYTES_MAX = 30_000
"""The size limit of `VARIABLE`. Linux starts no process with a variable above 128 KiB."""
DAEMON_S = 60.0
"""How long a daemon thread shares a long request, such as a websocket. The thread may be a worker
for all users, whose reads would otherwise never take a checkpoint."""
_POOLS = ("concurrent.futures.", "anyio.", "multiprocessing.")
_INHERITED = "_rendezvous_markers"
"""The attribute of a `multiprocessing.Process` that does the same as `VARIABLE`."""


class OutsideInstrumentor(LibraryPatcher):
    """Hooks the places where the standard library starts threads, processes and servers."""

    is_suppressible = False  # `suppress` only affects datastores

    def libraries(self) -> Mapping[str, Library]:
        """Returns the hooks for the standard library."""
        pool = "multiprocessing.pool:Pool"
        hooks: dict[str, Hook] = {
            "socketserver:TCPServer.server_activate": _listen,
            "asyncio.base_events:Server._start_serving": _listen,
            "threading:Thread.start": _start_thread,
            "concurrent.futures.thread:ThreadPoolExecutor.submit": _submit_to_thread,
            "starlette.background:BackgroundTask.__init__": _add_background_task,
            "quart.app:Quart.add_background_task": _add_background_task,
            "werkzeug.wrappers.response:Response.call_on_close": _add_background_task,
            "subprocess:Popen._execute_child": _execute_child,
            "multiprocessing.process:BaseProcess.start": _start_process,
            "multiprocessing.process:BaseProcess._bootstrap": Always(_enter_process),
            "concurrent.futures.process:ProcessPoolExecutor.submit": _submit_to_executor,
        }
        for method in ("apply_async", "_map_async", "imap", "imap_unordered"):
            hooks[f"{pool}.{method}"] = _submit
        return {"threads": Library("0", hooks)}

    def instrument(self) -> Self:
        """Creates the process's session from its parent's markers, and installs the hooks."""
        if not self._additions:
            text = os.environ.pop(VARIABLE, "")
            # A spawned process may load this module only when it runs its function.
            if find := getattr(sys.modules.get("multiprocessing"), "current_process", None):
                text = getattr(find(), _INHERITED, text)
            context.set_outside(_decoded(text).swept)
        return super().instrument()

    def uninstrument(self) -> None:
        """Removes the process's session and the hooks."""
        context.set_outside(None)
        super().uninstrument()


def _listen(original: Hook, /, *arguments: Any, **options: Any) -> Any:
    """Records that this process is a server, when it starts to listen on a socket."""
    workload.note_server()
    return original(*arguments, **options)


def _serves_others() -> bool:
    """Returns whether this process is a server or a worker, and not a script."""
    return workload.is_server() or unsupported_libraries.has_server()


def _requests_behind(session: Session | None) -> tuple[Session, ...]:
    """Returns a session and the earlier requests that it must see, such as those in a cookie."""
    if session is None:
        return ()
    return (*session.needs.earlier.sessions, session) if session.needs.earlier else (session,)


# Threads


class _ThreadSession:
    """Provides the session of a thread that a request has started.

    That is the request's session until the request ends, and then a script session with the
    request's committed markers.
    """

    def __init__(self, request: Session, *, is_daemon: bool) -> None:
        self._session, self._is_over = request, context.watch_block()
        self._until_s = clock.monotonic() + DAEMON_S if is_daemon else math.inf

    def __call__(self) -> Session:
        session = self._session
        if isinstance(session, ScriptSession):
            return session.swept()
        if session.handling.has_ended or self._is_over() or clock.monotonic() >= self._until_s:
            requests = list(_requests_behind(session))
            markers = committed_markers(requests)
            self._session = script = ScriptSession(incoming.new_request_id, markers, lambda: True)
            if any(one.writes.others_open for one in requests):
                script.writes.received_open = True
            # `bool()` returns False. Dropping the old function frees the request that it refers to.
            self._is_over = bool
        return self._session


def _is_alive(find_thread: Callable[[], Any]) -> bool:
    return (thread := find_thread()) is not None and thread.is_alive()


def _submit_to_thread(original: Hook, /, *arguments: Any, **options: Any) -> Any:
    """Gives a function in a pool the blocks of its submitter, whose request it may share."""
    future = submit_within_blocks(original, *arguments, **options)
    if (session := context.entered_session()) is not None:
        weak = ref(future)
        session.writes.note_pending(lambda: (alive := weak()) and not alive.done())
    return future


def _add_background_task(original: Hook, /, *arguments: Any, **options: Any) -> Any:
    """Notes work that a framework runs after the response."""
    note_message()
    return original(*arguments, **options)


def _start_thread(original: Hook, thread: Any) -> Any:
    """Lets a new thread share the current request, by wrapping its `run` until it starts."""
    session = current_session()
    is_internal = getattr(thread, "_name", "rendezvous").startswith("rendezvous")
    if session is None or session is context.outside_session() or is_internal:
        return original(thread)
    # The thread of a pool stays alive without working for the request.
    module = getattr(getattr(thread, "_target", None) or thread, "__module__", "")
    if not str(module).startswith(_POOLS):
        session.writes.note_pending(partial(_is_alive, ref(thread)))
    find_session, run = _ThreadSession(session, is_daemon=thread.daemon), thread.run
    had_own_run = "run" in vars(thread)  # The instance, and not its class, has defined `run`.

    def restore() -> None:
        if vars(thread).get("run") is installed():  # another library may have wrapped it since
            del thread.run
            if had_own_run:
                thread.run = run

    def run_in_request(*_: object) -> Any:  # Sentry's wrapper passes the thread
        restore()
        context.borrow(find_session)
        return run()

    thread.run = run_in_request
    installed: Callable[[], object] = ref(run_in_request)  # a cycle would keep the thread alive
    try:
        return original(thread)
    except RuntimeError:  # The thread has not started.
        restore()
        raise


# Processes


def _encoded(*others: Session | None) -> str:
    """Returns the markers for a child process as text.

    Uncommitted markers are left out. The parent may wait for the child within an open transaction,
    and the child would wait for that commit in turn.
    """
    sessions = [one for one in (*others, current_session()) if one is not None]
    requests = list(chain(*map(_requests_behind, sessions)))
    markers = tuple(committed_markers(requests).items())
    if not markers:
        return ""
    uncommitted = () if any(one.writes.others_open for one in requests) else None
    return Lineage(markers, uncommitted=uncommitted).encode(MARKERS_BYTES_MAX)


def _decoded(text: str, *, is_in_pool: bool = False) -> ScriptSession:
    """Returns the session of a child process, from the result of `_encoded` in its parent."""
    lineage = Lineage.decode(text) or Lineage()
    markers, new_id = dict(lineage.markers), incoming.new_request_id
    if is_in_pool:  # The function counts as a script, even in the fork of a server.
        session = ScriptSession(new_id, markers, lambda: False, lambda: False)
    else:
        session = ScriptSession(new_id, markers, _serves_others, workload.is_server)
    if lineage.uncommitted is not None:
        session.writes.received_open = True
    return session


def _execute_child(original: Hook, /, *arguments: Any, **options: Any) -> Any:
    """Adds the current markers to the environment of a process that `subprocess` starts."""
    if not (text := _encoded()):
        return original(*arguments, **options)
    call = signature(original).bind(*arguments, **options)
    given = call.arguments.get("env", {})
    environ = _real_environment() if given is None else given
    if "RENDEZVOUS_AUTO" in map(os.fsdecode, environ):  # Any other child is not instrumented.
        call.arguments["env"] = {**environ, VARIABLE: text}
    return original(*call.args, **call.kwargs)


def _real_environment() -> Mapping[Any, Any]:
    """Returns what a child inherits. `os.environ` misses `os.putenv` and the changes of C code."""
    try:
        import ctypes  # noqa: PLC0415 - some builds of Python lack it

        entries = ctypes.POINTER(ctypes.c_char_p).in_dll(ctypes.CDLL(None), "environ")
        pairs = [one.partition(b"=") for one in takewhile(bool, cast("Iterable[bytes]", entries))]
    except (ImportError, OSError, TypeError, ValueError):
        return os.environ
    return {os.fsdecode(name): os.fsdecode(value) for name, _, value in pairs if name}


def _start_process(original: Hook, process: object) -> Any:
    setattr(process, _INHERITED, _encoded())
    return original(process)


def _enter_process(original: Hook, process: object, /, *arguments: Any, **options: Any) -> Any:
    """Gives a child of `multiprocessing` its own session, with the markers of its parent."""
    context.set_outside(_decoded(getattr(process, _INHERITED, "")).swept)
    context.borrow(context.outside_session)  # A fork has copied the request of its parent.
    return original(process, *arguments, **options)


@dataclass(frozen=True, slots=True)
class _SubmittedFunction:
    """A function for a process pool, which takes its submitter's markers to the worker.

    The markers are collected when the pool pickles the function, because the iterable of a `map`
    may write after the submission.
    """

    function: Hook
    session: Session | None

    def __call__(self, /, *arguments: Any, **options: Any) -> Any:
        return _run_in(self.session, self.function, *arguments, **options)

    def __reduce__(self) -> tuple[Any, ...]:
        text = _encoded(self.session)
        if self.session and self.session.fresh_block:
            return partial, (_run_after, text, _run_fresh, self.function)
        if text:
            return partial, (_run_after, text, self.function)
        return partial, (operator.call, self.function)


def _submit(original: Hook, pool: object, function: Hook, /, *rest: Any, **options: Any) -> Any:
    if isinstance(pool, getattr(sys.modules.get("multiprocessing.pool"), "ThreadPool", ())):
        function = partial(run_within, current_blocks(), _run_in, current_session(), function)
    else:
        function = _SubmittedFunction(function, current_session())
    return original(pool, function, *rest, **options)


def _submit_to_executor(original: Hook, /, *arguments: Any, **options: Any) -> Any:
    # The executor may start a worker, which serves other requests too.
    return _submit(partial(_run_in, None, original), *arguments, **options)


def _run_in(session: Session | None, function: Hook, /, *arguments: Any, **options: Any) -> Any:
    with use_session(session):
        return function(*arguments, **options)


def _run_after(text: str, function: Hook, /, *arguments: Any, **options: Any) -> Any:
    """Runs a function in a pool's worker, in a session with the markers encoded in `text`."""
    return _run_in(_decoded(text, is_in_pool=True), function, *arguments, **options)


def _run_fresh(function: Hook, /, *arguments: Any, **options: Any) -> Any:
    with fresh():
        return function(*arguments, **options)
