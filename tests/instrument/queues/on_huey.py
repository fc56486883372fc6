"""The ways of Huey. See `ways.py`. The consumer has one thread, so tasks run in their order."""

from __future__ import annotations

from contextlib import suppress

import huey
import ways
from huey.exceptions import RetryTask, TaskException
from huey.serializer import SignedSerializer
from support.waiting import until_sync
from ways import NO_CONTEXT, READ, is_first, read_after, request, way

serializer = SignedSerializer("only for this test", compression=True)
queue = huey.RedisHuey("shop", url=ways.BROKER, serializer=serializer)
BLOCK = {"blocking": True, "timeout": 60, "max_delay": 0.02}

write = queue.task()(ways.write)


def task(**options):
    """Gives a task the same name in the sender and in the consumer."""

    def register(function):
        function.__module__ = "on_huey"
        return queue.task(**options)(function)

    return register


@task()
def note(name, *_):
    ways.note(name)


@task()
def idle(*_):
    return 1


@task()
def again(name, writes=True, error=ValueError):
    if is_first(name):
        if writes:
            ways.write()
        raise error
    ways.note(name)
    return 1


@queue.signal(huey.signals.SIGNAL_COMPLETE)
def on_complete(_, task):
    if task.args == ("signal",):
        ways.note("signal")


@queue.post_execute()
def after_task(task, *_):
    if task.args == ("post_execute",):
        ways.note("post_execute")


@way(plain=True)
def call(name):
    ways.write()
    note(name)


@way(READ)
def no_write(name):
    note(name)


@way(NO_CONTEXT, in_request=False)
def no_request(name):
    note(name)


@way(NO_CONTEXT, in_request=False)  # The retry says that a context was lost.
def retry_without_request(name):
    assert again(name, False, RetryTask).get(**BLOCK) == 1


@way(NO_CONTEXT, in_request=False)
def damaged(name):
    serializer.comp, sign = False, serializer._sign
    data = serializer._unsign(queue.serialize_task(note.s(name))) + b"\nrendezvous:\xff"
    serializer.comp = True
    queue.storage.enqueue(huey.serializer.gzip.compress(sign(data)))


@way(plain=True)
def schedule(name):
    ways.write()
    note.schedule((name,), delay=0.5)


@way()
def reschedule(name):
    first = note.schedule((name,), delay=600)
    ways.write()
    first.reschedule()


@way()
def sent_again_by_another_request(name):
    with request():
        ways.write()
        data = queue.serialize_task(note.s(name))
    queue.enqueue(queue.deserialize_task(data))


@way()
def map_(name):
    ways.write()
    note.map([name])


@way()
def retry(name):
    again(name, retries=1)


@way()
def retry_with_delay(name):
    again(name, retries=1, retry_delay=0.1)


@way()
def retry_task(name):
    again(name, True, RetryTask)


@way(plain=True)
def pipeline(name):
    queue.enqueue(write.s().then(idle).then(note, name))


@way()
def on_error(name):
    queue.enqueue(again.s(name).error(note, name))


@way()
def chord(name):
    queue.enqueue(huey.chord([write.s(), idle.s()], note.s(name)))


@way()
def signal(name):
    write(name)


@way()
def post_execute(name):
    write(name)


@way()
def immediate(name):
    ways.write()
    huey.MemoryHuey(immediate=True).task()(ways.note)(name)


@way(plain=True)
def result(_):
    assert write().get(**BLOCK) == "order:1"
    return ways.read()


@way()
def result_is_ready(_):
    return read_after(until_sync(write().is_ready))


@way()
def result_by_id(_):
    return read_after(queue.result(write().id, **BLOCK))


@way()
def result_of_failure(name):
    with suppress(TaskException):
        again(name).get(**BLOCK)
    return read_after(None)


@way(READ)
def result_without_write(_):
    return read_after(idle().get(**BLOCK))


if __name__ == "__main__":
    ways.main()
