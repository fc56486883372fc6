"""Carries the context through RQ, in extra fields of the job's Redis hash.

The hooks leave `job.meta` to the application. After a job, the worker stores the *end context*,
which also names the job's writes, in that hash and in those of dependent jobs. RQ repeats a job by
queueing the same hash again, so the next run finds the end context and waits for the writes of the
previous run.

`propagate.py` installs the hooks in `SENDER`, and `receive.py` those in `RECEIVER`. A hook runs in
place of the named function, which it receives as `original`. `Always` marks the hooks that also run
outside of a request. Within `jobs.bookkeeping()`, the queue's own writes are not tracked and its
reads do not wait.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from importlib.metadata import distributions
from itertools import chain
from typing import Any

from rendezvous_raft.context import current_session, use_session
from rendezvous_raft.instrument.patching.patcher import Always, Hook, Hooks
from rendezvous_raft.instrument.request.incoming import IncomingPolicy
from rendezvous_raft.instrument.tasks import jobs

_AFTER = "rendezvous_after:"
"""The prefix of a field with the end context of a dependency. The dependency's id follows."""
_CREATED = "rendezvous_created_at"
"""The field with the creation time of the job that the context fields belong to. A job that reuses
an id inherits the old hash, and this time reveals that the fields are outdated."""
_STORED = "_rendezvous_fields"
"""The attribute of a job that RQ has loaded, with the context fields of its hash."""
_SENT = "_rendezvous_sent"
"""The attribute of a job that this process has created, with the fields that it has stored."""
_SESSION = "_rendezvous_session"
"""The attribute of a job that has run, with its request."""
_WAITING = ("queued", "scheduled", "deferred", "rate_limited")
_ENDED = ("finished", "failed", "stopped")


def _dump_job(_: object, original: Hook, job: Any, *arguments: Any, **options: Any) -> Any:
    """Adds the context to a job that is new, or that a request queues again."""
    content = original(job, *arguments, **options)
    previous = getattr(job, _STORED, getattr(job, _SENT, None))
    if previous is not None and content.get("status") not in _WAITING:
        return content
    # RQ only ever adds to a hash, so empty values have to replace older ones.
    # `ALL_MARKERS` needs one, because a job has it only if its markers do not fit into a context.
    fields = {jobs.ALL_MARKERS: "", **jobs.fields_to_send(previous)}
    fields[_CREATED] = content["created_at"]
    if previous is None:
        fields[jobs.AT_END] = ""
    setattr(job, _STORED if hasattr(job, _STORED) else _SENT, {**(previous or {}), **fields})
    return {**content, **fields}


def _execute(_: object, original: Hook, pipeline: Any, /, *arguments: Any, **options: Any) -> Any:
    """Refreshes the contexts of the jobs in a Redis pipeline, and then executes the pipeline.

    The application may have written more data since it added a job to the pipeline.
    """
    stack = pipeline.command_stack if "rq.job" in sys.modules else []
    # RQ stores a job with `HSET key name value name value ...`, and `_CREATED` is among the names.
    for at, (words, more) in enumerate(stack):
        is_hash = words and isinstance(words[0], str) and words[0] == "HSET"
        if is_hash and any(type(name) is str and name == _CREATED for name in words[2::2]):
            content = dict(zip(words[2::2], words[3::2], strict=False))
            content |= {jobs.ALL_MARKERS: "", **jobs.fields_to_send(content)}
            stack[at] = (*words[:2], *chain.from_iterable(content.items())), more
    return original(pipeline, *arguments, **options)


def _restore_job(_: object, original: Hook, job: object, raw_data: Any) -> Any:
    """Keeps the context fields of a loaded hash, unless they are those of an older job."""
    fields = {
        name: _text(value)
        for key, value in raw_data.items()
        if (name := _text(key)).startswith("rendezvous_") or name == "created_at"
    }
    created_at = fields.pop("created_at", None)
    if fields.get(_CREATED, created_at) != created_at:
        fields = {name: text for name, text in fields.items() if name.startswith(_AFTER)}
    setattr(job, _STORED, fields)
    return original(job, raw_data)


def _text(value: object) -> str:
    return value.decode(errors="replace") if isinstance(value, bytes) else str(value)


def _perform(
    incoming: IncomingPolicy, original: Hook, job: Any, *arguments: Any, **options: Any
) -> Any:
    return _run(incoming, job, lambda: original(job, *arguments, **options))


def _call_back(
    incoming: IncomingPolicy, original: Hook, job: Any, *arguments: Any, **options: Any
) -> Any:
    """Runs a job's callback. For a stopped or abandoned job, that happens in another process."""
    return _run(incoming, job, lambda: original(job, *arguments, **options), is_over=True)


def _call_handlers(
    incoming: IncomingPolicy, original: Hook, worker: object, job: Any, *rest: Any
) -> Any:
    return _run(incoming, job, lambda: original(worker, job, *rest), is_over=True)


def _run(
    incoming: IncomingPolicy, job: Any, work: Callable[[], Any], *, is_over: bool = False
) -> Any:
    """Runs a job or one of its callbacks in the job's request, and stores the end context.

    `is_over` says that the job itself has ended, so `work` is a callback or an exception handler.
    """
    if not hasattr(job, _STORED):  # A synchronous queue runs it within its caller.
        try:
            return work()
        finally:
            _store_end(job)
    if not hasattr(job, _SESSION):
        fields = getattr(job, _STORED)
        others = job._dependency_ids  # noqa: SLF001 - the public ones depend on the version
        ends = [fields.get(_AFTER + one) or _end_of(job, one) for one in others]
        # The job ran in another process. None tells `jobs.arrive` that its writes are unknown.
        if is_over:
            ends.append(None)
        setattr(job, _SESSION, jobs.arrive(incoming, fields, after=ends, name=_name_of(job)))
    with use_session(getattr(job, _SESSION)):
        try:
            return work()
        finally:
            jobs.confirm_own_writes()  # The process of a job ends without running `atexit`.
            _store_end(job)


def _store_end(job: Any) -> None:
    """Stores the end context in the job's hash, and in dependent jobs, which may outlast it."""
    text, store = jobs.end_to_send(), job.connection
    if text is None or text == getattr(job, jobs.AT_END, None):
        return
    try:
        with jobs.bookkeeping():
            places = {job.key_for(one): _AFTER + job.id for one in job.dependent_ids}
            for key, name in {job.key: jobs.AT_END, **places}.items():
                if store.exists(key):
                    store.hset(key, name, text)
    except sys.modules["redis"].RedisError:
        jobs.report_lost_end()
    else:
        setattr(job, jobs.AT_END, text)


def _end_of(job: Any, job_id: str) -> object:
    with jobs.bookkeeping():
        return job.connection.hget(job.key_for(job_id), jobs.AT_END)


def _name_of(job: Any) -> object:
    """Returns the full name of a job's function. RQ names a method without its class."""
    try:
        if (owner := job.instance) is None:
            return job.func_name
        kind = owner if isinstance(owner, type) else type(owner)
        return f"{kind.__module__}.{kind.__qualname__}.{job.func_name}"
    except Exception:  # noqa: BLE001 - RQ reports a job that it cannot load
        return ""


def _ask_for_end(has_ended: Callable[[Any], object]) -> Hook:
    """Returns the hook for a method of a job whose answer may say that the job has ended.

    After such an answer, the current request learns of the job's writes from its end context.
    """

    def ask(_: object, original: Hook, job: Any, *arguments: Any, **options: Any) -> Any:
        answer = original(job, *arguments, **options)
        if has_ended(answer) and getattr(job, _SESSION, None) is not current_session():
            jobs.learn_end(job.id, _end_of(job, job.id))
        return answer

    return ask


def _place_of_callbacks() -> str:
    """Returns where RQ defines the functions that run callbacks, which depends on its version."""
    is_old = any(one.version.startswith("2.") for one in distributions(name="rq"))
    return "rq.job:Job." if is_old else "rq.callbacks:"


_CALLBACKS = _place_of_callbacks()
SENDER: Hooks = {
    "rq.job:Job.to_dict": _dump_job,
    "redis.client:Pipeline.execute": _execute,
    "rq.job:Job.restore": Always(_restore_job),
    "rq.job:Job.get_status": _ask_for_end(lambda status: status in _ENDED),
    "rq.job:Job.latest_result": _ask_for_end(lambda result: result is not None),
    "rq.job:Job.results": _ask_for_end(bool),
}
RECEIVER: Hooks = {
    "rq.job:Job.restore": Always(_restore_job),
    "rq.job:Job.perform": Always(_perform),
    f"{_CALLBACKS}execute_success_callback": Always(_call_back),
    f"{_CALLBACKS}execute_failure_callback": Always(_call_back),
    f"{_CALLBACKS}execute_stopped_callback": Always(_call_back),
    "rq.worker.base:BaseWorker.handle_exception": Always(_call_handlers),
}
