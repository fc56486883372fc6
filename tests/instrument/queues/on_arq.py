"""The ways of arq. See `ways.py`."""

from __future__ import annotations

import asyncio
import json
import os
from contextlib import suppress
from dataclasses import replace

import arq
import ways
from arq.connections import RedisSettings
from support.waiting import until_sync
from ways import NO_CONTEXT, READ, is_first, read_after, way

USES_JSON = os.environ["RENDEZVOUS_STANDALONE"] == "false"


def to_json(content):
    return json.dumps(content).encode()


async def write(_):
    return ways.write()


async def note(_, name="cron"):
    ways.note(name)


async def idle(_):
    return 1


async def fail(_):
    ways.write()
    raise ValueError


async def forward(context, name):
    ways.write()
    await context["redis"].enqueue_job("note", name)


async def again(_, name, writes):
    if is_first(name):
        if writes:
            ways.write()
        raise arq.Retry(defer=0.01)
    ways.note(name)
    return 1


class Settings:
    functions = (write, note, idle, fail, forward, again)
    cron_jobs = (arq.cron(note, run_at_startup=True, month=2, day=29),)
    # The tasks block the loop for as long as arq would wait for a connection by default.
    redis_settings = replace(RedisSettings.from_dsn(ways.BROKER), conn_timeout=60)
    job_serializer, job_deserializer = (to_json, json.loads) if USES_JSON else (None, None)
    poll_delay = 0.01


def run(coroutine):
    return loop.run_until_complete(coroutine)


def send(*arguments, **options):
    return run(pool.enqueue_job(*arguments, **options))


def outcome(job):
    return run(job.result(60, poll_delay=0.01))


@way(plain=True)
def enqueue_job(name):
    ways.write()
    send("note", name=name)


@way(READ)
def no_write(name):
    send("note", name)


@way(NO_CONTEXT, in_request=False)
def cron(_):
    pass


@way(NO_CONTEXT, in_request=False)
def no_request(name):
    assert outcome(send("again", name, False)) == 1


@way(NO_CONTEXT, in_request=False)
def damaged(name):
    content = {"t": None, "f": "note", "a": [name], "k": {}, "et": 1, "rendezvous_context": [{}]}
    serialize = Settings.job_serializer or arq.jobs.pickle.dumps
    run(pool.set("arq:job:damaged", serialize(content)))
    run(pool.zadd("arq:queue", {"damaged": 1}))


@way()
def defer(name):
    ways.write()
    send("note", name, _defer_by=0.1)


@way()
def retry(name):
    send("again", name, True)


@way()
def sent_by_job(name):
    send("forward", name)


@way(plain=True)
def result(_):
    assert outcome(send("write")) == "order:1"
    return ways.read()


@way()
def status(_):
    job = send("write")
    return read_after(until_sync(lambda: run(job.status()) == "complete"))


@way()
def result_of_failure(_):
    with suppress(ValueError, arq.jobs.SerializationError):
        outcome(send("fail"))
    return read_after(None)


@way(READ)
def result_without_write(_):
    return read_after(outcome(send("idle")))


if __name__ == "__main__":
    loop = asyncio.new_event_loop()
    pool = run(
        arq.create_pool(
            Settings.redis_settings,
            job_serializer=Settings.job_serializer,
            job_deserializer=Settings.job_deserializer,
        )
    )
    ways.main()
