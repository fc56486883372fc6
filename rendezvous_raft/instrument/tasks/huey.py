"""Carries the context through Huey, in bytes that follow the pickled task or result.

A Huey message is a tuple without a spare field, and its keyword arguments reach the function. But
unpickling ignores the bytes after the object, so a worker without Rendezvous still runs the task.
Signatures and compression cover these bytes too. No key is added to the storage.

A result carries the *end context*, which also names the task's writes. `propagate.py` installs the
hooks in `SENDER`, and `receive.py` those in `RECEIVER`. A hook runs in place of the named function,
which it receives as `original`. `Always` marks the hooks that also run outside of a request. Within
`jobs.bookkeeping()`, the queue's own writes are not tracked and its reads do not wait.
"""

from __future__ import annotations

import json
from contextvars import ContextVar
from functools import partial
from typing import Any

from rendezvous_raft.instrument.patching.patcher import Always, Hook, Hooks
from rendezvous_raft.instrument.request.incoming import IncomingPolicy
from rendezvous_raft.instrument.tasks import jobs
from rendezvous_raft.instrument.warnings.unsupported_queues import warn_not_covered
from rendezvous_raft.propagation.messages import parse_json

_SEPARATOR = b"\nrendezvous:"
"""Precedes the context fields, which are JSON. A pickle ends with a full stop and the JSON with a
brace, so the last byte shows whether there are fields."""
_STORED = "_rendezvous_fields"
"""The attribute of a task or a result that Huey has loaded, with the context fields."""

# The serializer's hooks cannot tell whether their object is a task, a result or something else. So
# the hooks that know it share these lists with them.
_outgoing: ContextVar[list[Any] | None] = ContextVar("rendezvous_huey_out", default=None)
"""The fields for the next object to serialize. `_serialize` removes them from the list, so fields
that remain show that the application's serializer has bypassed the hook."""
_incoming: ContextVar[list[jobs.Fields] | None] = ContextVar("rendezvous_huey_in", default=None)
"""The fields of each object that the serializer has read."""


def _serialize(_: object, original: Hook, serializer: object, data: object) -> Any:
    passed = _outgoing.get()
    fields = passed.pop() if passed else None
    pickled = original(serializer, data)
    return pickled + _SEPARATOR + json.dumps(fields).encode() if fields else pickled


def _deserialize(_: object, original: Hook, serializer: object, data: Any) -> Any:
    value = original(serializer, data)
    if (passed := _incoming.get()) is not None:
        fields: object = {}
        if data[-1:] != b"." and _SEPARATOR in (content := bytes(data)):
            fields = parse_json(content.rpartition(_SEPARATOR)[2])
        # An unreadable value makes the receiver treat the context as damaged, not as missing.
        passed.append(fields if isinstance(fields, dict) else {jobs.CONTEXT: "damaged"})
    return value


def _dump_task(_: object, original: Hook, huey: Any, task: object) -> Any:
    """Serializes a task with the context. A task that the scheduler sends again keeps its own."""
    fields = jobs.fields_to_send(getattr(task, _STORED, None))
    with jobs.setting(_outgoing, [fields]) as left:
        data = original(huey, task)
    if fields and left:
        warn_not_covered(f"Huey's serializer {type(huey.serializer).__name__}")
    return data


def _load_task(_: object, original: Hook, huey: object, data: object) -> Any:
    with jobs.setting(_incoming, []) as found:
        task = original(huey, data)
    if not hasattr(task, _STORED):  # Both the sender's and the receiver's rule have this hook.
        setattr(task, _STORED, jobs.own_fields(found[-1]) if found else {})
    return task


def _execute(
    incoming: IncomingPolicy, original: Hook, huey: object, task: Any, *rest: Any, **options: Any
) -> Any:
    """Runs a task with its signals, and sends its retry or the tasks that follow it."""
    if not hasattr(task, _STORED):  # In immediate mode, it runs within its caller.
        return original(huey, task, *rest, **options)
    # The task's own code must be instrumented, even within `bookkeeping`. Each task has a separate
    # class, so the method is replaced on the instance.
    task.execute = partial(jobs.as_application, None, task.execute)
    try:
        with jobs.running(incoming, getattr(task, _STORED), name=task.name), jobs.bookkeeping():
            return original(huey, task, *rest, **options)
    finally:
        del task.execute


def _put_result(_: object, original: Hook, *arguments: Any, **options: Any) -> Any:
    with jobs.setting(_outgoing, [{jobs.AT_END: jobs.end_to_send()}]) as left, jobs.bookkeeping():
        answer = original(*arguments, **options)
    if left:
        jobs.report_lost_end()
    return answer


def _get_result(_: object, original: Hook, result: Any, *arguments: Any, **options: Any) -> Any:
    """Reads a result, and keeps its context on the object, because Huey deletes what it reads."""
    with jobs.setting(_incoming, []) as found, jobs.bookkeeping():
        value = original(result, *arguments, **options)
    if found:
        setattr(result, _STORED, found[-1])
    if hasattr(result, _STORED):
        jobs.learn_end(result.id, getattr(result, _STORED).get(jobs.AT_END))
    return value


def _get(_: object, original: Hook, huey: object, key: object, *rest: Any, **options: Any) -> Any:
    """Reads a result of a chord or of Django's tasks, or a value of the application."""
    with jobs.setting(_incoming, []) as found:
        value = original(huey, key, *rest, **options)
    end = found[-1].get(jobs.AT_END) if found else None
    # The application's values have no end context. If a chord's result has none, `learn_end` gets
    # None, which means that the task's writes are unknown.
    if end is not None or str(key).startswith("chord:"):
        jobs.learn_end(key, end)
    return value


_SERIALIZER: Hooks = {
    "huey.serializer:Serializer._serialize": Always(_serialize),
    "huey.serializer:Serializer._deserialize": Always(_deserialize),
    "huey.api:Huey.deserialize_task": Always(_load_task),
}
SENDER: Hooks = {
    **_SERIALIZER,
    "huey.api:Huey.serialize_task": Always(_dump_task),
    "huey.api:Huey.get": _get,
    "huey.api:Result._get": Always(_get_result),
}
RECEIVER: Hooks = {
    **_SERIALIZER,
    "huey.api:Huey.execute": Always(_execute),
    "huey.api:Huey.put_result": _put_result,
    "huey.api:Huey._run_pre_execute": Always(jobs.as_application),
    "huey.api:Huey._run_post_execute": Always(jobs.as_application),
    "huey.signals:Signal.send": Always(jobs.as_application),
}
