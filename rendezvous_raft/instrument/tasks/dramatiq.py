"""Carries the context through Dramatiq, in the options of the message.

The *end context*, which also names the task's writes, returns as a second result under an id that
is derived from the message's.

The request of a task has to surround all middleware, because middleware sends the retries, the
callbacks and the rest of a pipeline. A place in the list of middleware cannot ensure that, since
the application owns the list. So the hooks sit on the two methods that call the list.

`propagate.py` installs the hooks in `SENDER`, and `receive.py` those in `RECEIVER`. A hook runs in
place of the named function, which it receives as `original`. `Always` marks the hooks that also run
outside of a request. Within `jobs.bookkeeping()`, the queue's own writes are not tracked and its
reads do not wait.
"""

from __future__ import annotations

import sys
from contextlib import ExitStack
from contextvars import ContextVar
from dataclasses import replace
from functools import partial
from typing import Any
from uuid import NAMESPACE_URL, uuid5

from rendezvous_raft.context import entered_session
from rendezvous_raft.instrument.patching.patcher import Always, Hook, Hooks
from rendezvous_raft.instrument.request.incoming import IncomingPolicy
from rendezvous_raft.instrument.tasks import jobs

_SETTLED = ("ack", "nack")
"""The signals that end the work on a message."""

_task: ContextVar[ExitStack | None] = ContextVar("rendezvous_dramatiq_task", default=None)
"""The stack whose closing ends the request of the message that this thread processes."""
_is_nested: ContextVar[bool] = ContextVar("rendezvous_dramatiq_nested", default=False)
"""Whether an outer hook already stores or reads the end context of the current result."""


def _encode(_: object, original: Hook, message: Any) -> Any:
    """Encodes a copy with the context. The application may reuse `message` in other requests."""
    return original(replace(message, options=jobs.with_context(message.options)))


def _before(
    incoming: IncomingPolicy,
    original: Hook,
    broker: object,
    signal: str,
    /,
    *rest: Any,
    **options: Any,
) -> Any:
    """Enters a message's request before any middleware runs. `_after` leaves the request."""
    if signal == "process_message":
        # An error may have kept the previous message from reaching its ack or nack.
        _end_task()
        if entered_session() is None:  # An eager broker runs a task within its caller.
            _task.set(task := ExitStack())
            # The first argument of this signal is the message.
            fields = jobs.own_fields(rest[0].options)
            task.enter_context(jobs.running(incoming, fields, name=rest[0].actor_name))
    original(broker, signal, *rest, **options)
    # The broker's ack or nack follows. It counts as bookkeeping until `_after` ends the task.
    if signal in _SETTLED and (settled := _task.get()) is not None:
        settled.enter_context(jobs.bookkeeping())


def _after(
    _: object, original: Hook, broker: object, signal: str, /, *rest: Any, **options: Any
) -> Any:
    try:
        return original(broker, signal, *rest, **options)
    finally:
        if signal in _SETTLED:
            _end_task()


def _end_task() -> None:
    if (task := _task.get()) is not None:
        _task.set(None)
        task.close()


def _end_of(message: Any) -> Any:
    """Returns a copy of a message, with the id under which its end context is stored.

    The id is a UUID, because some backends accept nothing else.
    """
    return message.copy(message_id=str(uuid5(NAMESPACE_URL, f"{jobs.AT_END}:{message.message_id}")))


def _store(
    _: object, original: Hook, backend: Any, message: Any, *rest: Any, **options: Any
) -> Any:
    """Stores the end context before the result, so that a reader of the result finds both.

    If storing the end context fails, the task waits briefly until the cluster knows its writes.
    """
    with jobs.bookkeeping():
        if not _is_nested.get():
            try:
                ttl_ms = options["ttl"] if "ttl" in options else rest[-1]
                with jobs.setting(_is_nested, True):
                    backend.store_result(_end_of(message), jobs.end_to_send(), ttl_ms)
            except Exception:  # noqa: BLE001 - any backend
                jobs.confirm_own_writes()
                jobs.report_lost_end()
        return original(backend, message, *rest, **options)


def _get_result(_: object, original: Hook, backend: Any, message: Any, **options: Any) -> Any:
    return _get(_, partial(original, backend), message, **options)


def _get(_: object, get: Hook, message: Any, **options: Any) -> Any:
    """Reads a result, and merges its end context into the current request.

    This is also the hook of `Message.get_result`, which covers the backends of other packages.
    """
    if _is_nested.get():
        return get(message, **options)
    with jobs.bookkeeping(), jobs.setting(_is_nested, True):
        try:
            result = get(message, **options)
        except sys.modules["dramatiq.results"].ResultFailure:  # A task that fails has ended too.
            jobs.learn_end(message.message_id, _find_end(get, message, options))
            raise
        jobs.learn_end(message.message_id, _find_end(get, message, options))
    return result


def _find_end(get: Hook, message: Any, options: dict[str, Any]) -> object:
    try:
        return get(_end_of(message), **{**options, "block": False})
    except Exception:  # noqa: BLE001 - any backend; `learn_end` accounts for a missing end
        return None


def _wait_at_barrier(_: object, original: Hook, barrier: Any, **options: Any) -> Any:
    """Gives all end contexts of a group to its last task, which sends the group's callbacks."""
    key = f"{barrier.key}@{jobs.AT_END}"
    with jobs.bookkeeping():
        has_left_end = _leave_end(barrier, key)
        has_passed = original(barrier, **options)
        if has_passed:  # Only the last task passes the barrier.
            # None tells the task that the end contexts are unknown.
            for text in _ends_at(barrier, key) if has_left_end else [None]:
                jobs.learn_end(key, text)
    return has_passed


def _leave_end(barrier: Any, key: str) -> bool:
    """Appends the end context to a Redis list. Returns False if the backend cannot keep it."""
    store: Any = getattr(barrier.backend, "client", None)
    if hasattr(store, "rpush"):
        try:
            store.pipeline().rpush(key, jobs.end_to_send()).pexpire(key, barrier.ttl).execute()
        except sys.modules["redis"].RedisError:
            jobs.report_lost_end()
        else:
            return True
    jobs.confirm_own_writes()
    return False


def _ends_at(barrier: Any, key: str) -> list[object]:
    try:
        return list(barrier.backend.client.lrange(key, 0, -1))
    except sys.modules["redis"].RedisError:
        return [None]


SENDER: Hooks = {
    "dramatiq.message:Message.encode": _encode,
    "dramatiq.message:Message.get_result": _get,
    "dramatiq.results.backend:ResultBackend.get_result": _get_result,
    "dramatiq.results.backends.redis:RedisBackend.get_result": _get_result,
    "dramatiq.rate_limits.barrier:Barrier.wait": _wait_at_barrier,
}
RECEIVER: Hooks = {
    "dramatiq.broker:Broker.emit_before": Always(_before),
    "dramatiq.broker:Broker.emit_after": Always(_after),
    "dramatiq.brokers.redis:RedisBroker.enqueue": jobs.as_bookkeeping,
    "dramatiq.results.backend:ResultBackend.store_result": _store,
    "dramatiq.results.backend:ResultBackend.store_exception": _store,
}
