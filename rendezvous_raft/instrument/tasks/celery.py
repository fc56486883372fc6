"""Carries the context through Celery, in a header of the message and a field of the result.

Every way of sending a task ends in `Producer.publish`. The worker sends retries, replacements,
callbacks and the rest of a chain while it traces the task, so they inherit the task's writes. A
result has the *end context*, which names those writes for whoever reads the result.

`propagate.py` installs the hooks in `SENDER`, and `receive.py` those in `RECEIVER`. A hook runs in
place of the named function, which it receives as `original`. `Always` marks the hooks that also run
outside of a request. Within `jobs.bookkeeping()`, the queue's own writes are not tracked and its
reads do not wait.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping
from functools import wraps
from inspect import signature
from typing import Any

from rendezvous_raft.context import entered_session
from rendezvous_raft.instrument.patching.patcher import Always, Hook, Hooks
from rendezvous_raft.instrument.request.incoming import IncomingPolicy
from rendezvous_raft.instrument.tasks import jobs


def _publish(
    _: object, original: Hook, producer: object, body: Any, /, *rest: Any, **options: Any
) -> Any:
    """Adds the context to the headers of a message, if the message is a Celery task."""
    headers = options.get("headers") or {}
    # Version 1 of Celery's protocol describes a task in the body, and version 2 in the headers.
    if any(isinstance(part, Mapping) and {"task", "id"} <= part.keys() for part in (headers, body)):
        task = sys.modules["celery"].current_task if "celery" in sys.modules else None
        if task and _has_results(task.backend) and not _keeps_fields(task.backend):
            # This backend cannot store an end context, so readers rely on the cluster. The cluster
            # must know this task's writes now, because the next task of a chain may end first.
            jobs.confirm_own_writes()
        options["headers"] = jobs.with_context(headers)
    with jobs.bookkeeping():
        return original(producer, body, *rest, **options)


def _has_results(backend: object) -> bool:
    return type(backend).__name__ != "DisabledBackend"


def _keeps_fields(backend: object) -> bool:
    """Returns whether a result backend stores extra fields, and so can carry an end context."""
    kinds = {kind.__name__ for kind in type(backend).__mro__}
    return not kinds.isdisjoint({"BaseKeyValueStoreBackend", "RPCBackend"})


def _has_ended(meta: object) -> bool:
    return isinstance(meta, Mapping) and meta.get("status") in {"SUCCESS", "FAILURE"}


def _get_result(_: object, original: Hook, result: Any, *arguments: Any, **options: Any) -> Any:
    """Reads a result. If the task has ended, the caller's later reads wait for its writes."""
    try:
        return original(result, *arguments, **options)
    finally:
        if _has_ended(meta := result._cache):  # noqa: SLF001 - a public one would ask the backend
            jobs.learn_end(result.id, meta.get(jobs.AT_END))


def _get_results(_: object, original: Hook, *arguments: Any, **options: Any) -> Iterator[Any]:
    for task_id, meta in original(*arguments, **options):
        if _has_ended(meta):
            jobs.learn_end(task_id, meta.get(jobs.AT_END))
        yield task_id, meta


def _get_part_of_chord(
    _: object, original: Hook, backend: Any, part: Any, decode: Hook, *rest: Any, **options: Any
) -> Any:
    """Fetches the end context of a chord's task. The chord's list in Redis has only the values."""
    # An element of that list decodes to a sequence whose second field is the task's id.
    task_id = decode(part)[1]
    with jobs.bookkeeping():
        jobs.learn_end(task_id, backend.get_task_meta(task_id).get(jobs.AT_END))
    return original(backend, part, decode, *rest, **options)


def _fail_chord(_: object, original: Hook, backend: object, *arguments: Any, **options: Any) -> Any:
    """Marks a failed chord's writes as unknown: Celery reads no results after a failed one."""
    jobs.learn_end("the rest of a chord", None)
    return original(backend, *arguments, **options)


def _describe_result(
    _: object, original: Hook, backend: object, *arguments: Any, **options: Any
) -> Any:
    """Adds the end context to the fields that the backend stores for a finished task."""
    meta = original(backend, *arguments, **options)
    if _has_ended(meta) and _keeps_fields(backend):
        meta[jobs.AT_END] = jobs.end_to_send()
    return meta


def _build_tracer(incoming: IncomingPolicy, original: Hook, *arguments: Any, **options: Any) -> Any:
    """Wraps the function that runs a task with its signals, and sends the tasks that follow it."""
    trace = original(*arguments, **options)
    if options.get("eager"):  # It runs within its caller.
        return trace
    name = arguments[0] if arguments else options.get("name")

    @wraps(trace)
    def trace_in_request(uuid: str, args: Any, kwargs: Any, request: Any = None) -> Any:
        with jobs.running(incoming, _headers(request), name=name):
            return trace(uuid, args, kwargs, request)

    return trace_in_request


def _headers(request: object) -> jobs.Fields:
    """Returns a task's headers. Protocol 2 has them in the request, and protocol 1 in a field."""
    if not isinstance(request, Mapping):
        return {}
    inner = request.get("headers")
    return {**request, **jobs.own_fields(inner)} if isinstance(inner, Mapping) else request


def _report_end(_: object, original: Hook, backend: object, *arguments: Any, **options: Any) -> Any:
    """Stores a task's outcome, after a short wait until the cluster knows the task's writes."""
    if _has_results(backend):
        jobs.confirm_own_writes()
    with jobs.bookkeeping():
        return original(backend, *arguments, **options)


def _report_failure(
    incoming: IncomingPolicy, original: Hook, *arguments: Any, **options: Any
) -> Any:
    """Stores a failure, and runs the task's error callbacks in the task's request.

    For a killed or rejected task, Celery does this in the worker's main process, outside of any
    request. The request then comes from the task's headers, and `after=[None]` says that the task's
    own writes are unknown.
    """
    if entered_session() is not None:
        return _report_end(incoming, original, *arguments, **options)
    request = signature(original).bind(*arguments, **options).arguments.get("request")
    fields = jobs.own_fields(getattr(request, "headers", None) or {})
    has_callbacks = getattr(request, "errbacks", None) or getattr(request, "chord", None)
    if not (fields and has_callbacks):
        return original(*arguments, **options)
    with jobs.running(incoming, fields, after=[None]), jobs.bookkeeping():
        return original(*arguments, **options)


SENDER: Hooks = {
    "kombu.messaging:Producer.publish": _publish,
    "celery.result:AsyncResult.get": _get_result,
    "celery.result:AsyncResult.wait": _get_result,
    "celery.result:AsyncResult._get_task_meta": _get_result,
    "celery.result:ResultSet.iter_native": _get_results,
    "celery.backends.redis:RedisBackend._unpack_chord_result": _get_part_of_chord,
    "celery.backends.base:Backend.chord_error_from_stack": _fail_chord,
}
RECEIVER: Hooks = {
    "celery.app.trace:build_tracer": Always(_build_tracer),
    "celery.backends.base:Backend.mark_as_done": _report_end,
    "celery.backends.base:Backend.mark_as_failure": Always(_report_failure),
    "celery.backends.base:Backend.mark_as_revoked": Always(_report_failure),
    "celery.backends.base:Backend.store_result": jobs.as_bookkeeping,
    "celery.backends.base:Backend._call_task_errbacks": jobs.as_application,
    "celery.backends.base:Backend._get_result_meta": _describe_result,
}
