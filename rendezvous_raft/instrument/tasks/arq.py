"""Carries the context through arq, in a field of the serialized job and of its result.

Both are dictionaries, of which arq reads only the fields that it knows. The hooks wrap the
application's serializer and deserializer, so they work with JSON and MessagePack too. A result has
the *end context*, which also names the job's writes.

`propagate.py` installs the hooks in `SENDER`, and `receive.py` those in `RECEIVER`. A hook runs in
place of the named function, which it receives as `original`. `Always` marks the hooks that also run
outside of a request. Within `jobs.bookkeeping()`, the queue's own writes are not tracked and its
reads do not wait.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping
from contextlib import ExitStack
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any

from rendezvous_raft.instrument.patching.patcher import Always, Hook, Hooks
from rendezvous_raft.instrument.request.incoming import IncomingPolicy
from rendezvous_raft.instrument.tasks import jobs
from rendezvous_raft.instrument.warnings.unsupported_queues import warn_not_covered
from rendezvous_raft.propagation.calls import context_to_send_async


@dataclass(slots=True)
class _Run:
    """One run of a job. Its request is not known until the worker has fetched the job."""

    # `_load_job` enters the job's request on this stack, and `_run_job` leaves it.
    blocks: ExitStack = field(default_factory=ExitStack)
    data: bytes | None = None
    """The serialized job."""


_run: ContextVar[_Run | None] = ContextVar("rendezvous_arq_run", default=None)


def _or_default(function: Hook | None, name: str) -> Any:
    """Returns the application's serializer or deserializer, or the one that arq would use."""
    return function or getattr(sys.modules["arq.jobs"].pickle, name)


def _adding(fields: jobs.Fields, serializer: Hook | None) -> Hook:
    """Returns a serializer that adds these fields to what it serializes."""
    serialize = _or_default(serializer, "dumps")

    def add(content: jobs.Fields) -> Any:
        try:
            return serialize({**content, **fields})
        except Exception as error:  # noqa: BLE001 - one with a schema may refuse extra fields
            cause = type(error).__name__
        data = serialize(content)  # raises if the extra fields were not the cause
        warn_not_covered(f"a serializer of arq that raises {cause} for unknown fields")
        return data

    return add


def _reading(found: dict[str, Any], deserializer: Hook | None) -> Hook:
    """Returns a deserializer that also copies all fields into `found`."""

    def read(data: bytes) -> Any:
        content = _or_default(deserializer, "loads")(data)
        if isinstance(content, Mapping):
            found.update(content)
        return content

    return read


async def _enqueue(_: object, original: Hook, /, *arguments: Any, **options: Any) -> Any:
    # A full context must wait until the cluster acknowledges some of its branches. That wait
    # happens here, because the synchronous `_dump_job` would block the event loop.
    await context_to_send_async()
    with jobs.bookkeeping():
        return await original(*arguments, **options)


def _dump_job(_: object, original: Hook, *rest: Any, serializer: Any = None, **options: Any) -> Any:
    """Serializes a job with the current context, without blocking the event loop."""
    fields = jobs.fields_to_send(blocks_loop=False)
    return original(*rest, serializer=_adding(fields, serializer), **options)


async def _run_job(_: object, original: Hook, *arguments: Any, **options: Any) -> Any:
    """Runs a job, and afterwards leaves the request that `_load_job` has entered."""
    run = _Run()
    with jobs.setting(_run, run), run.blocks:
        return await original(*arguments, **options)


def _load_job(
    incoming: IncomingPolicy, original: Hook, data: bytes, *, deserializer: Any = None
) -> Any:
    """Deserializes a job in the worker, and makes its sender's request the current one.

    A retried job also has the end context of its previous run, in the field `jobs.AT_END`.
    """
    found: dict[str, Any] = {}
    job = original(data, deserializer=_reading(found, deserializer))
    if (run := _run.get()) is not None:
        run.data = data
        fields = jobs.own_fields(found) | {jobs.AT_END: found.get(jobs.AT_END)}
        # `job` is a tuple that begins with the name of the job's function.
        run.blocks.enter_context(jobs.running(incoming, fields, name=job[0]))
    return job


def _dump_result(
    _: object, original: Hook, *rest: Any, serializer: Any = None, **options: Any
) -> Any:
    fields = {jobs.AT_END: jobs.end_to_send(blocks_loop=False)}
    return original(*rest, serializer=_adding(fields, serializer), **options)


async def _finish_job(
    _: object, original: Hook, worker: Any, job_id: str, finish: object, *rest: Any, **options: Any
) -> Any:
    """Ends a run. If `finish` is false, arq will retry the job, which needs this run's writes."""
    with jobs.bookkeeping():
        if not finish and (run := _run.get()) is not None and run.data is not None:
            await _keep_end(worker, job_id, run.data)
        return await original(worker, job_id, finish, *rest, **options)


async def _keep_end(worker: Any, job_id: str, data: bytes) -> None:
    """Stores this run's end context in a job that will run again. arq does not rewrite the job."""
    key = sys.modules["arq.constants"].job_key_prefix + job_id
    add = _adding({jobs.AT_END: jobs.end_to_send(blocks_loop=False)}, worker.job_serializer)
    try:
        # The job may have modified its arguments, so they are read from the original bytes.
        content = _or_default(worker.job_deserializer, "loads")(data)
        # Replace the job only if it still exists (`xx`), and keep its expiry.
        await worker.pool.set(key, add(content), xx=True, keepttl=True)
    except Exception:  # noqa: BLE001 - any serializer, or Redis
        jobs.report_lost_end()


def _load_result(_: object, original: Hook, data: bytes, *, deserializer: Any = None) -> Any:
    found: dict[str, Any] = {}
    result = original(data, deserializer=_reading(found, deserializer))
    jobs.learn_end(found.get("id"), found.get(jobs.AT_END))
    return result


async def _get_status(_: object, original: Hook, job: Any) -> Any:
    """Returns a job's status. If it is complete, makes the caller wait for the job's writes.

    Fetching the result runs `_load_result`, which merges the end context. Without a result,
    `learn_end` gets None, which means that the job's writes are unknown.
    """
    status = await original(job)
    if status == "complete":
        try:
            is_learned = await job.result_info() is not None
        except Exception:  # noqa: BLE001 - the application has not asked for the result
            is_learned = False
        if not is_learned:
            jobs.learn_end(job.job_id, None)
    return status


SENDER: Hooks = {
    "arq.connections:ArqRedis.enqueue_job": _enqueue,
    "arq.connections:serialize_job": _dump_job,
    "arq.jobs:deserialize_result": _load_result,
    "arq.jobs:Job.status": _get_status,
}
RECEIVER: Hooks = {
    "arq.worker:Worker.run_job": Always(_run_job),
    "arq.worker:deserialize_job_raw": Always(_load_job),
    "arq.worker:serialize_result": _dump_result,
    "arq.worker:Worker.finish_job": _finish_job,
}
