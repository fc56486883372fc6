"""The ways of Dramatiq. See `ways.py`. The worker has one thread, so tasks run in their order."""

from __future__ import annotations

from contextlib import suppress

import dramatiq
import ways
from dramatiq.brokers.redis import RedisBroker
from dramatiq.middleware import AsyncIO, GroupCallbacks
from dramatiq.rate_limits.backends import RedisBackend as Limits
from dramatiq.results import ResultFailure, Results
from dramatiq.results.backends import RedisBackend
from ways import NO_CONTEXT, READ, is_first, read_after, request, way

broker, results = RedisBroker(url=ways.BROKER), RedisBackend(url=f"{ways.BROKER}?socket_timeout=90")
for middleware in (AsyncIO(), GroupCallbacks(Limits(url=ways.BROKER))):
    broker.add_middleware(middleware)
broker.add_middleware(Results(backend=results, store_results=True))
dramatiq.set_broker(broker)
BLOCK = {"block": True, "timeout": 60_000}

write, note = dramatiq.actor(ways.write), dramatiq.actor(ways.note, pipe_ignore=True)


@dramatiq.actor
def idle(*_):
    return 1


@dramatiq.actor
async def note_async(name):
    ways.note(name)


@dramatiq.actor(min_backoff=1, max_backoff=1)
def again(name, writes=True):
    if is_first(name):
        if writes:
            ways.write()
        raise ValueError
    ways.note(name)


@dramatiq.actor
def call_back(message, _):
    ways.note(message["args"][0])


@way(plain=True)
def send(name):
    ways.write()
    note.send(name)


@way(READ)
def no_write(name):
    note.send(name)


@way(READ)
def message_of_another_request(name):
    message = note.message(name)
    with request():
        ways.write()
        message.encode()
    broker.enqueue(message)


@way(NO_CONTEXT, in_request=False)
def no_request(name):
    note.send(name)


@way(NO_CONTEXT, in_request=False)
def damaged(name):
    broker.enqueue(again.message(name, False).copy(options={"rendezvous_context": [1, {}]}))


@way(READ, in_request=False)
def result_of_damaged(_):
    message = broker.enqueue(idle.message().copy(options={"rendezvous_context": "?"}))
    assert message.get_result(**BLOCK) == 1
    return READ


@way(plain=True)
def delay(name):
    ways.write()
    note.send_with_options(args=(name,), delay=1)


@way()
def coroutine(name):
    ways.write()
    note_async.send(name)


@way()
def retry(name):
    again.send(name)


@way()
def pipeline(name):
    (
        write.message() | idle.message() | note.message_with_options(args=(name,), pipe_ignore=True)
    ).run()


@way()
def group(name):
    ways.write()
    dramatiq.group([idle.message(), note.message(name)]).run()


@way()
def completion_callback(name):
    tasks = dramatiq.group([write.message(), idle.message()])
    tasks.add_completion_callback(note.message(name))
    tasks.run()


@way()
def on_success(name):
    write.send_with_options(args=(name,), on_success=call_back)


@way()
def on_failure(name):
    again.send_with_options(args=(name,), max_retries=0, on_failure=call_back)


@way()
def on_retry_exhausted(name):
    again.send_with_options(args=(name,), max_retries=0, on_retry_exhausted="call_back")


@way(plain=True)
def result(_):
    assert write.send().get_result(**BLOCK) == "order:1"
    return ways.read()


@way()
def result_from_backend(_):
    return read_after(results.get_result(write.send(), **BLOCK))


@way()
def result_of_failure(name):
    with suppress(ResultFailure):
        again.send_with_options(args=(name,), max_retries=0).get_result(**BLOCK)
    return read_after(None)


@way()
def result_of_group(_):
    return read_after(dramatiq.group([write.message(), idle.message()]).run().wait(timeout=60_000))


@way(READ)
def result_without_write(_):
    return read_after(idle.send().get_result(**BLOCK))


if __name__ == "__main__":
    ways.main()
