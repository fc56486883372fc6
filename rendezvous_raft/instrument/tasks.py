"""Carries the context through the task queues Celery and RQ.

A task belongs to the request that has sent it. Its result carries the context back, so whoever
depends on its end learns of its writes: the caller, the callback of a chord, or a dependent job.

Some backends of Celery store only the fields that they know. So a task also confirms its
registrations before it reports its end. Whoever finds a result without a context forgets their
revision, so that their next wait asks the leader. Without a cluster, this is counted.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from functools import wraps
from typing import Any

from rendezvous_raft.client import evidence
from rendezvous_raft.context import (
    CONTEXT_HEADER_JMS,
    RendezvousContext,
    Session,
    current_session,
    serving,
    use_context,
    use_session,
)
from rendezvous_raft.context.lineage import UNREPORTED, Lineage
from rendezvous_raft.context.session import EARLIER_PATIENCE_S
from rendezvous_raft.context.value import has_writes
from rendezvous_raft.instrument.arrivals import Arrivals
from rendezvous_raft.instrument.instrumentor import Always, Hook, Library, is_standalone
from rendezvous_raft.propagation import context_fields, find_context
from rendezvous_raft.propagation.calls import context_to_send, report_drop, wait_until
from rendezvous_raft.tracking.blocks import suppress

RESULT_DELAY_S_MAX = 2.0
"""How long a task waits for its registrations before it reports its end."""
MARKERS_BYTES_MAX = 100_000
"""Room in `_ALL_MARKERS`, for about 2,500 markers. A frame of RabbitMQ has 128 KiB."""
_ALL_MARKERS = "rendezvous_markers"
"""The header of a task with more markers than fit into a context, such as a chord's callback."""
_AT_END = "rendezvous_end"
"""The field of a result, or of a job, with the context at the end of the task."""
_AFTER = "rendezvous_after:"
"""Followed by the id of a dependency: the field of a job with the context at the end of that."""
_STORED = "_rendezvous_fields"
"""The attribute of a job that RQ has loaded, with our fields of its hash."""
_SESSION = "_rendezvous_session"
"""The attribute of a job that has run, with its request."""
_LEARNED = "_rendezvous_learned_by"
"""The attribute of a result or a job, with the request that knows of its end."""


def _fields() -> dict[str, str]:
    with use_context(context_to_send()):
        return context_fields()


def _confirm_own_writes() -> None:
    session = current_session()
    if session and not wait_until(lambda: not session.is_registering, RESULT_DELAY_S_MAX):
        report_drop("message", "unconfirmed_result")


def _learn_end(session: Session, text: object) -> None:
    """Makes a request wait for the writes of a task, given the context at the end of the task."""
    context = RendezvousContext.decode(text)
    if context is None:
        if not session.is_private:  # or it asks for the task of another request
            session.forget_revision()
            if is_standalone():
                evidence.count(evidence.Reason.NO_CONTEXT)
    elif context.request_id == session.request_id:
        if context.lineage or has_writes(context):
            session.learn(context)
        if context.lineage and UNREPORTED in context.lineage.unnamed:
            session.forget_revision()
    elif context.lineage and context.lineage.markers:  # as when a page polls for a result
        earlier = session.earlier
        session.follow(
            [*(earlier.sessions if earlier else ()), Session.finished(context)],
            patience_s=earlier.patience_s if earlier else EARLIER_PATIENCE_S,
        )


def _learn_once(task: object, find: Callable[[], object]) -> None:
    session = current_session()
    if session is not None and getattr(task, _LEARNED, None) is not session.identity:
        setattr(task, _LEARNED, session.identity)
        _learn_end(session, find())


# Celery


def _publish(
    _: object, original: Hook, producer: object, body: Any, *rest: Any, **options: Any
) -> Any:
    headers = options.get("headers") or {}
    # Version 1 of Celery's protocol describes a task in the body, and version 2 in the headers.
    if any(isinstance(part, Mapping) and {"task", "id"} <= part.keys() for part in (headers, body)):
        task = sys.modules["celery"].current_task if "celery" in sys.modules else None
        if task and _has_results(task.backend) and not _keeps_fields(task.backend):
            _confirm_own_writes()  # The next task of a chain may end before this one.
        fields = _fields()
        others = {name: value for name, value in headers.items() if name != _ALL_MARKERS}
        options["headers"] = {**others, **fields, **_all_markers(fields[CONTEXT_HEADER_JMS])}
    with suppress():  # The broker may be a datastore with a rule.
        return original(producer, body, *rest, **options)


def _all_markers(text: str) -> dict[str, str]:
    session, sent = current_session(), RendezvousContext.decode(text)
    lineage = session and session.context.lineage
    if lineage and sent and len((sent.lineage or Lineage()).markers) < len(lineage.markers):
        return {_ALL_MARKERS: lineage.encode(MARKERS_BYTES_MAX)}
    return {}


def _has_results(backend: object) -> bool:
    return type(backend).__name__ != "DisabledBackend"


def _keeps_fields(backend: object) -> bool:
    kinds = {kind.__name__ for kind in type(backend).__mro__}
    return not kinds.isdisjoint({"BaseKeyValueStoreBackend", "RPCBackend"})


def _has_ended(meta: object) -> bool:
    return isinstance(meta, Mapping) and meta.get("status") in {"SUCCESS", "FAILURE"}


def _get_result(_: object, original: Hook, result: Any, *arguments: Any, **options: Any) -> Any:
    try:
        return original(result, *arguments, **options)
    finally:
        if _has_ended(meta := result._cache):  # noqa: SLF001 - a public one would ask the backend
            _learn_once(result, lambda: meta.get(_AT_END))


def _get_results(_: object, original: Hook, *arguments: Any, **options: Any) -> Iterator[Any]:
    for task_id, meta in original(*arguments, **options):
        if _has_ended(meta) and (session := current_session()):
            _learn_end(session, meta.get(_AT_END))
        yield task_id, meta


def _get_part_of_chord(
    _: object, original: Hook, backend: Any, part: Any, decode: Hook, *rest: Any, **options: Any
) -> Any:
    """In Redis, a chord has a list with only the values of its tasks."""
    if session := current_session():
        with suppress():
            _learn_end(session, backend.get_task_meta(decode(part)[1]).get(_AT_END))
    return original(backend, part, decode, *rest, **options)


def _describe_result(
    _: object, original: Hook, backend: object, *arguments: Any, **options: Any
) -> Any:
    meta = original(backend, *arguments, **options)
    if _has_ended(meta) and _keeps_fields(backend):
        meta[_AT_END] = _fields()[CONTEXT_HEADER_JMS]
    return meta


def _build_tracer(arrivals: Arrivals, original: Hook, *arguments: Any, **options: Any) -> Any:
    """Wraps the function that runs a task with its signals, and sends the tasks that follow it."""
    trace = original(*arguments, **options)
    if options.get("eager"):  # It runs within its caller.
        return trace

    @wraps(trace)
    def trace_in_request(uuid: str, args: Any, kwargs: Any, request: Any = None) -> Any:
        text = request.get(_ALL_MARKERS) if isinstance(request, Mapping) else None
        if isinstance(text, str) and (context := find_context(request)):
            session: Session | None = Session(replace(context, lineage=Lineage.decode(text)))
        else:
            session = arrivals.of_message(request)
        with serving(session):
            return trace(uuid, args, kwargs, request)

    return trace_in_request


def _mark_as_done(
    _: object, original: Hook, backend: object, *arguments: Any, **options: Any
) -> Any:
    _prepare_report(backend)
    with suppress():
        return original(backend, *arguments, **options)


def _mark_as_failure(
    _: object, original: Hook, backend: object, *arguments: Any, **options: Any
) -> Any:
    _prepare_report(backend)
    return original(backend, *arguments, **options)  # It runs error handlers of the application.


def _prepare_report(backend: object) -> None:
    if _has_results(backend):
        _confirm_own_writes()


# RQ


def _dump_job(_: object, original: Hook, job: object, *arguments: Any, **options: Any) -> Any:
    """Adds a field to the hash of a new job. Its `meta` belongs to the application."""
    fields = original(job, *arguments, **options)
    return fields if hasattr(job, _STORED) else {**fields, **_fields()}


def _restore_job(_: object, original: Hook, job: object, raw_data: Any) -> Any:
    setattr(
        job, _STORED, {key: raw_data[key] for key in raw_data if key.startswith(b"rendezvous_")}
    )
    return original(job, raw_data)


def _perform(arrivals: Arrivals, original: Hook, job: Any, *arguments: Any, **options: Any) -> Any:
    if not hasattr(job, _STORED):  # A synchronous queue runs it within its caller.
        return original(job, *arguments, **options)
    if not hasattr(job, _SESSION):
        fields = getattr(job, _STORED)
        session = arrivals.of_message({CONTEXT_HEADER_JMS: fields.get(CONTEXT_HEADER_JMS.encode())})
        for other in job._dependency_ids:  # noqa: SLF001 - the public ones depend on the version
            if session is not None:
                _learn_end(session, fields.get(f"{_AFTER}{other}".encode()) or _end_of(job, other))
        setattr(job, _SESSION, session)
    with use_session(getattr(job, _SESSION)):
        try:
            return original(job, *arguments, **options)
        finally:
            _confirm_own_writes()  # The process of a job ends without running `atexit`.
            _store_end(job)


def _store_end(job: Any) -> None:
    """Stores the context in the job, and in its dependents, which may outlast it."""
    if current_session() is None:
        return
    text, store = _fields()[CONTEXT_HEADER_JMS], job.connection
    try:
        with suppress():
            store.hset(job.key, _AT_END, text)
            for key in map(job.key_for, job.dependent_ids):
                if store.exists(key):
                    store.hset(key, _AFTER + job.id, text)
    except sys.modules["redis"].RedisError:  # It must not replace the outcome of the job.
        report_drop("message", "unconfirmed_result")


def _end_of(job: Any, job_id: str) -> object:
    with suppress():
        return job.connection.hget(job.key_for(job_id), _AT_END)


def _ask_for_end(has_ended: Callable[[Any], object]) -> Hook:
    """Returns the hook for a method of a job whose answer may say that the job has ended."""

    def ask(_: object, original: Hook, job: Any, *arguments: Any, **options: Any) -> Any:
        answer = original(job, *arguments, **options)
        if has_ended(answer) and not hasattr(job, _SESSION):
            _learn_once(job, lambda: _end_of(job, job.id))
        return answer

    return ask


SENDERS = {
    "celery": Library(
        "5.3",
        {
            "kombu.messaging:Producer.publish": _publish,
            "celery.result:AsyncResult.get": _get_result,
            "celery.result:AsyncResult.wait": _get_result,
            "celery.result:AsyncResult._get_task_meta": _get_result,
            "celery.result:ResultSet.iter_native": _get_results,
            "celery.backends.redis:RedisBackend._unpack_chord_result": _get_part_of_chord,
        },
    ),
    "rq": Library(
        "2.0",
        {
            "rq.job:Job.to_dict": _dump_job,
            "rq.job:Job.restore": Always(_restore_job),
            "rq.job:Job.get_status": _ask_for_end(lambda status: status in ("finished", "failed")),
            "rq.job:Job.latest_result": _ask_for_end(lambda result: result is not None),
            "rq.job:Job.results": _ask_for_end(bool),
        },
    ),
}
RECEIVERS = {
    "celery": Library(
        "5.3",
        {
            "celery.app.trace:build_tracer": Always(_build_tracer),
            "celery.backends.base:Backend.mark_as_done": _mark_as_done,
            "celery.backends.base:Backend.mark_as_failure": _mark_as_failure,
            "celery.backends.base:Backend._get_result_meta": _describe_result,
        },
    ),
    "rq": Library(
        "2.0",
        {
            "rq.job:Job.restore": Always(_restore_job),
            "rq.job:Job.perform": Always(_perform),
            "rq.callbacks:execute_success_callback": Always(_perform),
            "rq.callbacks:execute_failure_callback": Always(_perform),
        },
    ),
}
