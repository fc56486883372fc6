"""The ways of Django's tasks with django-tasks-db. See `ways.py`. With `work`, it is the worker."""

from __future__ import annotations

import asyncio
import sys

import django
import ways
from django.conf import settings
from django.core.management import call_command
from django.db import transaction
from django.utils import timezone
from support.waiting import until_sync
from ways import NO_CONTEXT, READ, read_after, way

if __name__ == "__main__":  # A worker finds a task by the name of its module.
    import on_django

    sys.exit(on_django.work() if "work" in sys.argv else on_django.send())

PACKAGE = "django.tasks" if django.VERSION >= (6,) else "django_tasks"
settings.configure(
    INSTALLED_APPS=["django_tasks_db"],
    DATABASES={
        "default": {
            "ENGINE": "django.db.backends.sqlite3",
            "NAME": ways.NOTES / "tasks.sqlite3",
            "OPTIONS": {"timeout": 60},
        }
    },
    TASKS={
        "default": {"BACKEND": "django_tasks_db.DatabaseBackend"},
        "now": {"BACKEND": f"{PACKAGE}.backends.immediate.ImmediateBackend"},
        "unknown": {"BACKEND": "on_django.Elsewhere"},
    },
    USE_TZ=True,
)
django.setup()
task = sys.modules[PACKAGE].task


class Elsewhere(sys.modules[f"{PACKAGE}.backends.base"].BaseTaskBackend):
    def enqueue(self, task, args, kwargs):
        pass


@task
def write(fails=False):
    ways.write()
    if fails:
        raise ValueError


@task
def note(name):
    ways.note(name)


@task(takes_context=True)
async def note_async(context, name):
    assert context.task_result.args == [name]
    ways.note(name)


@task
def idle():
    return 1


@task
def forward(name):
    ways.write()
    note.enqueue(name)


def has_ended(result):
    return until_sync(lambda: result.refresh() or result.is_finished)


@way(plain=True)
def enqueue(name):
    ways.write()
    assert note.enqueue(name=name).kwargs == {"name": name}


@way(READ)
def no_write(name):
    note.enqueue(name)


@way(NO_CONTEXT, in_request=False)
def no_request(name):
    note.enqueue(name)


@way(NO_CONTEXT, in_request=False)
def damaged(name):
    with transaction.atomic():
        row = note.enqueue(name).db_result
        row.args_kwargs["rendezvous_context"] = [1, {}]
        row.save()


@way()
def aenqueue(name):
    ways.write()
    asyncio.run(note_async.aenqueue(name))


@way()
def run_after(name):
    ways.write()
    note.using(run_after=timezone.now()).enqueue(name)


@way()
def on_commit(name):
    with transaction.atomic():
        transaction.on_commit(lambda: note.enqueue(name))
        ways.write()


@way()
def sent_by_task(name):
    forward.enqueue(name)


@way()
def immediate(name):
    ways.write()
    note.using(backend="now").enqueue(name)


@way(READ)
def unknown_backend(name):
    for _ in range(2):
        note.using(backend="unknown").enqueue(name)
    return READ


@way(plain=True)
def result(_):
    assert has_ended(write.enqueue())
    return ways.read()


@way()
def result_of_failure(_):
    result_id = write.enqueue(fails=True).id
    return read_after(until_sync(lambda: asyncio.run(write.aget_result(result_id)).is_finished))


@way(READ)
def result_without_write(_):
    return read_after(has_ended(idle.enqueue()))


def work():
    call_command("migrate", verbosity=0)
    (ways.NOTES / "migrated").touch()
    call_command("db_worker", "--interval=0.02", "--no-startup-delay", "--no-reload", verbosity=0)


def send():
    assert until_sync((ways.NOTES / "migrated").exists)
    ways.main()
