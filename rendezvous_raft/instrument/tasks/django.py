"""Carries the context through Django's tasks, in Django 6 and in the package django-tasks.

The framework has no place for a context, so the way depends on the backend. Backends on top of RQ,
Huey or Celery rely on the hooks of their queue. For django-tasks-db, the context travels and
returns in the JSON column `args_kwargs`, of which a worker reads only `args` and `kwargs`. The
dummy and immediate backends have no worker. Any other backend gets a warning.

A finished task stores its *end context*, which also names the task's writes, under `jobs.AT_END`.
`propagate.py` installs the hooks in `SENDER`, and `receive.py` those in `RECEIVER`. A hook runs in
place of the named function, which it receives as `original`. `Always` marks the hooks that also run
outside of a request. Within `jobs.bookkeeping()`, the queue's own writes are not tracked and its
reads do not wait. A hook's first argument comes from the rules, and only `_run_task` needs it.
"""

from __future__ import annotations

import sys
from collections.abc import Generator
from contextlib import contextmanager
from contextvars import ContextVar
from importlib import import_module
from typing import Any

from rendezvous_raft.context import current_session
from rendezvous_raft.instrument.patching.patcher import Always, Hook, Hooks
from rendezvous_raft.instrument.request.incoming import IncomingPolicy
from rendezvous_raft.instrument.tasks import jobs
from rendezvous_raft.instrument.warnings.unsupported_queues import warn_not_covered

_KNOWN_BACKENDS = (
    "django.tasks.backends.dummy",
    "django.tasks.backends.immediate",
    "django_tasks.backends.dummy",
    "django_tasks.backends.immediate",
    "django_tasks_db.",
    "django_tasks_rq.",
    "huey.",
)
"""Module prefixes of the backends that carry the context, or that send no task to a worker."""

_is_sending: ContextVar[bool] = ContextVar("rendezvous_django_sending", default=False)


@contextmanager
def _checking_backend(task: Any) -> Generator[None]:
    """Warns if an unknown backend sends a task without the context during the block.

    `exports` counts how often the request's context was taken for sending. It grows if the backend
    uses an instrumented queue.
    """
    session = current_session()
    exports = session and session.writes.exports
    yield
    kind = type(task.get_backend())
    is_known = any(one.__module__.startswith(_KNOWN_BACKENDS) for one in kind.__mro__)
    if not is_known and session is not None and session.writes.exports == exports:
        warn_not_covered(f"the task backend {kind.__module__}.{kind.__name__}")


def _enqueue(_: object, original: Hook, task: object, /, *arguments: Any, **options: Any) -> Any:
    with _checking_backend(task):
        return original(task, *arguments, **options)


async def _enqueue_async(
    _: object, original: Hook, task: object, /, *arguments: Any, **options: Any
) -> Any:
    with _checking_backend(task):
        return await original(task, *arguments, **options)


@contextmanager
def _adding_context() -> Generator[None]:
    """Adds the context to the task rows that the block inserts."""
    model = import_module("django_tasks_db.models").DBTaskResult
    signals = sys.modules["django.db.models.signals"]
    signals.pre_save.connect(_before_insert, sender=model)  # Django ignores a repetition.
    signals.post_save.connect(_after_insert, sender=model)
    with jobs.setting(_is_sending, True):
        yield


def _insert(_: object, original: Hook, *arguments: Any, **options: Any) -> Any:
    with _adding_context():
        return original(*arguments, **options)


async def _insert_async(_: object, original: Hook, *arguments: Any, **options: Any) -> Any:
    with _adding_context():
        return await original(*arguments, **options)


def _before_insert(instance: Any, **_: object) -> None:
    if _is_sending.get():
        instance.args_kwargs = jobs.with_context(instance.args_kwargs)


def _after_insert(instance: Any, using: str, **_: object) -> None:
    """Updates the context in a task's row that was inserted within a transaction.

    The task runs after the commit, so it must see all writes of the transaction. If the row is the
    first of these writes, the context names their marker only after the insert.
    """
    if _is_sending.get() and not sys.modules["django.db"].connections[using].get_autocommit():
        content = jobs.with_context(instance.args_kwargs)
        if content != instance.args_kwargs:
            _update(instance, content)


def _update(row: Any, content: jobs.Fields) -> None:
    database = sys.modules["django.db"].router.db_for_write(type(row), instance=row)
    type(row).objects.using(database).filter(pk=row.pk).update(args_kwargs=content)
    row.args_kwargs = content


def _fields(row: Any) -> dict[str, Any]:
    content = row.args_kwargs if isinstance(row.args_kwargs, dict) else {}
    return jobs.own_fields(content) | {jobs.AT_END: content.get(jobs.AT_END)}


def _run_task(incoming: IncomingPolicy, original: Hook, worker: object, db_task_result: Any) -> Any:
    with jobs.running(incoming, _fields(db_task_result), name=db_task_result.task_path):
        return original(worker, db_task_result)


def _report_end(_: object, original: Hook, row: Any, *arguments: Any, **options: Any) -> Any:
    """Stores the context in the row of a finished task, for whoever reads the result."""
    with jobs.bookkeeping():
        try:
            _update(row, {**row.args_kwargs, jobs.AT_END: jobs.end_to_send()})
        except (TypeError, sys.modules["django.db"].Error):
            jobs.report_lost_end()
        return original(row, *arguments, **options)


def _learn(result: Any) -> Any:
    """Makes later reads wait for the writes of a task, if it has finished. Returns `result`."""
    if result.is_finished:
        jobs.learn_end(result.id, _fields(result.db_result)[jobs.AT_END])
    return result


def _get_result(_: object, original: Hook, *arguments: Any, **options: Any) -> Any:
    return _learn(original(*arguments, **options))


async def _get_result_async(_: object, original: Hook, *arguments: Any, **options: Any) -> Any:
    return _learn(await original(*arguments, **options))


SENDER: Hooks = {
    "django.tasks.base:Task.enqueue": _enqueue,
    "django.tasks.base:Task.aenqueue": _enqueue_async,
    "django_tasks.base:Task.enqueue": _enqueue,
    "django_tasks.base:Task.aenqueue": _enqueue_async,
    "django_tasks_db.backend:DatabaseBackend.enqueue": _insert,
    "django_tasks_db.backend:DatabaseBackend.aenqueue": _insert_async,
    "django_tasks_db.backend:DatabaseBackend.get_result": _get_result,
    "django_tasks_db.backend:DatabaseBackend.aget_result": _get_result_async,
}
RECEIVER: Hooks = {
    "django_tasks_db.management.commands.db_worker:Worker.run_task": Always(_run_task),
    "django_tasks_db.models:DBTaskResult.set_successful": _report_end,
    "django_tasks_db.models:DBTaskResult.set_failed": _report_end,
}
