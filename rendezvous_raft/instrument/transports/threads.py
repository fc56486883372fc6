"""Carries the context into the work that a request hands to thread pools and greenlets.

A new greenlet starts with empty context variables. It gets the request of the code that spawns it,
and none of the application's own variables. After monkey patching by gevent or eventlet, each
thread is such a greenlet.

The blocks of `tracking/blocks.py`, such as `suppress()`, travel with the request. For example, the
hook for S3 tracks an upload, and suppresses the calls that boto3 then makes in its thread pool.
Without that block, each of those calls would count as another write.

`propagate.py` installs `HOOKS` for the client "threads". Each hook runs in place of the named
function, which it receives as `original`. A *session* is the state of a request.
"""

from __future__ import annotations

import sys
from collections.abc import Generator
from contextlib import contextmanager
from functools import partial
from typing import Any

from rendezvous_raft.context import bind_context, current_session, use_session, variables_of
from rendezvous_raft.instrument.patching.patcher import Always, Hook, Hooks
from rendezvous_raft.tracking.blocks import NO_BLOCKS, current_blocks, run_within, set_blocks


def submit_within_blocks(
    original: Hook, pool: object, function: Hook, /, *rest: Any, **options: Any
) -> Any:
    """Submits a function to a pool, which runs it within the blocks that enclose the caller."""
    if (blocks := current_blocks()) == NO_BLOCKS or _is_of_interpreters(pool):
        return original(pool, function, *rest, **options)
    bound = partial(run_within, blocks, function)
    # The pool may start a worker, which must not inherit the blocks for the work of others.
    return run_within(NO_BLOCKS, original, pool, bound, *rest, **options)


def _is_of_interpreters(pool: object) -> bool:
    """Returns whether a pool pickles functions for other interpreters, which share no state."""
    interpreters = sys.modules.get("concurrent.futures.interpreter")
    return isinstance(pool, getattr(interpreters, "InterpreterPoolExecutor", ()))


def _submit(
    _: object, original: Hook, pool: object, function: Hook, /, *rest: Any, **options: Any
) -> Any:
    if current_session() is None:  # `suppress()` also matters here, because such reads are counted.
        return submit_within_blocks(original, pool, function, *rest, **options)

    def run() -> Any:  # `bind_context` refuses some functions that a pool accepts
        return function(*rest, **options)

    bound = bind_context(run)
    with use_session(None):  # The pool may start a worker, which serves other requests too.
        if _is_of_interpreters(pool):
            return original(pool, function, *rest, **options)
        return submit_within_blocks(original, pool, bound)


def _spawn_in_thread(
    _: object, original: Hook, pool: object, /, func: Hook, *rest: Any, **options: Any
) -> Any:
    # This hook exists because gevent also accepts the function as the keyword `func`.
    return _submit(_, original, pool, func, *rest, **options)


def _pass_on(greenlet: Any) -> None:
    """Gives the current request to a greenlet, unless the application has chosen its variables."""
    session = current_session()
    if session is not None and greenlet.gr_context is None:
        greenlet.gr_context = variables_of(session)
        greenlet.gr_context.run(set_blocks, current_blocks())


@contextmanager
def _watching_gevent() -> Generator[None]:
    kind = sys.modules["gevent.greenlet"].Greenlet  # It is compiled, so it cannot be patched.
    kind.add_spawn_callback(_pass_on)
    try:
        yield
    finally:
        kind.remove_spawn_callback(_pass_on)


def _create_green_thread(
    _: object, original: Hook, greenlet: object, *rest: Any, **options: Any
) -> None:
    original(greenlet, *rest, **options)
    _pass_on(greenlet)


def _spawn_bare_greenlet(_: object, original: Hook, *arguments: Any) -> Any:
    timer, greenlet = original(*arguments)
    _pass_on(greenlet)
    return timer, greenlet


HOOKS: Hooks = {
    "concurrent.futures.thread:ThreadPoolExecutor.submit": Always(_submit),
    "gevent.threadpool:ThreadPool.spawn": Always(_spawn_in_thread),
    "eventlet.greenthread:GreenThread.__init__": _create_green_thread,
    "eventlet.greenthread:_spawn_n": _spawn_bare_greenlet,
}
SUBSCRIPTIONS = {"gevent.greenlet": _watching_gevent}
