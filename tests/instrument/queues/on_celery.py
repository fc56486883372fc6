"""The ways of Celery. See `ways.py`. The worker has one process, so tasks run in their order."""

from __future__ import annotations

import os
import signal

import celery
import ways
from celery.beat import ScheduleEntry, Scheduler
from celery.exceptions import Reject
from ways import NO_CONTEXT, READ, is_first, read_after, way

app = celery.Celery("shop", broker=ways.BROKER, backend=ways.BROKER)
app.conf.worker_lost_wait = 0.1
old = celery.Celery("old", broker=ways.BROKER, set_as_current=False)
old.conf.task_protocol = 1

write = app.task(ways.write, name="write")
note = app.task(ways.note, name="note")


@app.task(name="idle")
def idle(*_):
    return 1


@app.task(name="fail")
def fail(writes=False):
    if writes:
        ways.write()
    raise ValueError


@app.task(name="die")
def die():
    os.kill(os.getpid(), signal.SIGKILL)


@app.task(name="reject")
def reject():
    raise Reject(requeue=False)


@app.task(name="on_error")
def on_error(request, error, traceback, name):
    ways.note(name)


@app.task(name="again", bind=True, autoretry_for=[KeyError], default_retry_delay=0)
def again(self, name, how):
    if not is_first(name):
        return ways.note(name)
    ways.write()
    if how == "replace":
        return self.replace(note.si(name))
    if how == "replace by a group":
        return self.replace(celery.group(idle.si(), note.si(name)))
    raise self.retry() if how == "retry" else KeyError


def after_write(name, send):
    def function(name):
        ways.write()
        send(name)

    function.__name__ = name
    way(plain=name in {"delay", "protocol_1"})(function)


for name, send in {
    "delay": note.delay,
    "send_task": lambda name: app.send_task("note", [name]),
    "signature": lambda name: app.signature(dict(note.s(name))).delay(),
    "countdown": lambda name: note.apply_async([name], countdown=0.1),
    "protocol_1": lambda name: old.send_task("note", [name]),
    "eager": lambda name: note.apply([name]),
    "group": lambda name: celery.group(idle.s(), note.s(name)).delay(),
    "map": lambda name: note.map([name]).delay(),
    "starmap": lambda name: note.starmap([[name]]).delay(),
    "chunks": lambda name: note.chunks([[name]], 1).delay(),
    "link_error_of_rejected": lambda name: reject.apply_async(link_error=on_error.s(name)),
    "link_error_of_killed": lambda name: die.apply_async(link_error=on_error.s(name)),
}.items():
    after_write(name, send)


@way(READ)
def no_write(name):
    note.delay(name)


@way(NO_CONTEXT, in_request=False)
def beat(name):
    entry = ScheduleEntry(name, "note", args=[name], schedule=60, app=app)
    Scheduler(app, lazy=True).apply_async(entry)


@way(NO_CONTEXT, in_request=False)
def damaged(name):
    headers = {"rendezvous_context": [1, {}], "rendezvous_markers": 7}
    assert (idle.si().set(headers=headers) | note.si(name)).delay().get(60) is None


@way()
def chain(name):
    (write.si() | idle.si() | note.si(name)).delay()


@way()
def link(name):
    write.apply_async(link=note.si(name))


@way()
def link_error(name):
    fail.apply_async([True], link_error=on_error.s(name))


@way()
def chord(name):
    celery.chord([write.si(), idle.si()])(note.si(name))


@way()
def link_error_of_chord(name):
    celery.chord([fail.si(True), idle.si()])(idle.si().on_error(on_error.s(name)))


@way()
def retry(name):
    again.delay(name, "retry")


@way()
def autoretry(name):
    again.delay(name, "autoretry")


@way()
def replace(name):
    again.delay(name, "replace")


@way()
def replace_by_group(name):
    again.delay(name, "replace by a group")


@way()
def on_commit(name):
    from celery.contrib.django.task import DjangoTask
    from django import conf, db

    conf.settings.configure(
        DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}}
    )
    with db.transaction.atomic():
        DjangoTask.delay_on_commit(note, name)
        ways.write()


@way()
def result(_):
    return read_after(write.delay().get(60))


@way()
def result_of_failure(_):
    return read_after(fail.delay(True).get(60, propagate=False))


@way()
def result_of_group(_):
    return read_after(celery.group(write.si(), idle.si())().get(60))


@way(READ)
def result_without_write(_):
    return read_after(idle.delay().get(60))


if __name__ == "__main__":
    ways.main()
