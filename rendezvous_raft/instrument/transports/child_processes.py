"""Lets a request or a script read what its child processes have written.

A child returns no context. So once the parent has learned that a child has exited, or that a pool
of processes has a result, its reads need all that was committed until then. For example, a view
runs an import with `subprocess.run`, and then lists the imported rows from a replica.

`outside_requests.py` has the other direction, from the parent to the child.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping
from functools import partial
from typing import Any
from weakref import ref

from rendezvous_raft.context import Session, current_session
from rendezvous_raft.instrument.patching.patcher import Always, Hook, Library
from rendezvous_raft.tracking.blocks import is_suppressed


def libraries() -> Mapping[str, Library]:
    """Returns the hooks for the standard library, and for gevent's replacement of it."""
    hooks: dict[str, Hook] = {
        "os:system": _wait,
        "asyncio.subprocess:Process.wait": _wait_async,
        "multiprocessing.process:BaseProcess.join": _wait,
        "multiprocessing.process:BaseProcess.is_alive": partial(_poll, True),
        "multiprocessing.pool:ApplyResult.__init__": _expect_from_pool,
        "multiprocessing.pool:IMapIterator.__init__": _expect_from_pool,
        "concurrent.futures.process:_WorkItem.__init__": Always(_expect_from_executor),
    }
    for module in ("subprocess", "gevent.subprocess"):
        hooks |= {f"{module}:Popen.wait": _wait, f"{module}:Popen.poll": partial(_poll, None)}
    return {"threads": Library("0", hooks)}


def _note_exit() -> None:
    if (session := current_session()) is not None:
        session.needs.note_unknown_writes()


def _wait(original: Hook, /, *arguments: Any, **options: Any) -> Any:
    result = original(*arguments, **options)
    _note_exit()
    return result


async def _wait_async(original: Hook, process: object) -> Any:
    result = await original(process)
    _note_exit()
    return result


def _poll(while_running: object, original: Hook, process: object) -> Any:
    if (result := original(process)) is not while_running:
        _note_exit()
    return result


def _expect_from_pool(
    original: Hook, result: Any, pool: object, /, *rest: Any, **more: Any
) -> None:
    original(result, pool, *rest, **more)
    if not isinstance(pool, sys.modules["multiprocessing.pool"].ThreadPool):
        _note_before(result, "_set", current_session())


def _expect_from_executor(
    original: Hook, item: object, future: object, function: object, /, *rest: Any, **more: Any
) -> None:
    original(item, future, function, *rest, **more)
    # `outside_requests.py` submits without a session, and attaches the session to the function.
    session = current_session() or getattr(function, "session", None)
    if isinstance(session, Session) and not is_suppressed():
        _note_before(future, "set_result", session)
        _note_before(future, "set_exception", session)


def _note_before(result: object, name: str, session: Session | None) -> None:
    """Tells a request of a pool's result, before the named method wakes anybody.

    A thread of the pool calls that method. A callback would only run after the waiter has woken.
    """
    if session is not None and (method := getattr(type(result), name, None)):
        # Weak references, so that neither a large result nor the request waits for the collector.
        setattr(result, name, partial(_deliver, ref(session), method, ref(result)))


def _deliver(session: ref[Session], method: Hook, result: ref[object], /, *arguments: Any) -> Any:
    if (request := session()) is not None:
        request.needs.note_unknown_writes()
    return method(result(), *arguments)
