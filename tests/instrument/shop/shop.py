"""An application that knows nothing of Rendezvous. It writes to a primary and reads a replica.

`python shop.py NAME...` runs these functions, and prints which of their reads have seen the write.
"""

from __future__ import annotations

import asyncio
import json
import os
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from uuid import uuid4

import celery
import confluent_kafka
import flask
import rq
from aiokafka import AIOKafkaConsumer, AIOKafkaProducer, TopicPartition
from opentelemetry import trace
from opentelemetry.instrumentation.aiokafka import AIOKafkaInstrumentor
from opentelemetry.instrumentation.celery import CeleryInstrumentor
from opentelemetry.instrumentation.confluent_kafka import ConfluentKafkaInstrumentor
from opentelemetry.instrumentation.flask import FlaskInstrumentor
from opentelemetry.sdk.trace import TracerProvider
from redis import Redis

IS_TRACED = bool(os.environ["TRACED"])
if IS_TRACED:
    trace.set_tracer_provider(TracerProvider())
    for kind in (
        AIOKafkaInstrumentor,
        CeleryInstrumentor,
        ConfluentKafkaInstrumentor,
        FlaskInstrumentor,
    ):
        kind().instrument()

primary, replica = Redis.from_url(os.environ["PRIMARY"]), Redis.from_url(os.environ["REPLICA"])
app = celery.Celery("shop", broker=os.environ["BROKER"], backend=os.environ["BROKER"])


def write():
    primary.set(key := f"order:{uuid4()}", 1)
    return key


def read(key):
    return replica.get(key) is not None


def in_view(function):
    """Returns what a function returns within an HTTP request."""
    site, results = flask.Flask("shop"), []
    site.testing = True
    site.post("/")(lambda: results.append(function()) or "")
    site.test_client().post("/")
    return results[0]


def browser():
    site = flask.Flask("shop")
    site.post("/", endpoint="place")(lambda: flask.redirect(f"/{write()}", 303))
    site.get("/<key>")(lambda key: {"redirect": read(key)})
    headers = {"Sec-Fetch-Dest": "document", "Sec-Fetch-Site": "same-origin"}
    return site.test_client().post("/", headers=headers, follow_redirects=True).json


def threads():
    with ThreadPoolExecutor() as pool:
        return {"pool": in_view(lambda: pool.submit(read, key=write()).result())}


place, show = app.task(write, name="place"), app.task(read, name="show")


@app.task(name="echo")
def echo(key):
    return key


@app.task(name="show_all")
def show_all(keys):
    assert trace.get_current_span().is_recording() == IS_TRACED
    return all(map(read, keys))


@app.task(name="retry", bind=True)
def retry(self, key=None):
    return read(key) if key else self.retry(args=[write()], countdown=0)


def polled(task, has_ended):
    while not has_ended(task):
        pass  # Each turn waits for the broker.
    return task


def read_result(way):
    read(write())  # After this, the request seems to know all of its writes.
    return read(way())


def with_celery():
    place.delay().get(60)  # The worker has started.
    ways = {
        "task": lambda: show.delay(write()),
        "eager": lambda: show.apply([write()]),
        "chain": lambda: (place.s() | show.s()).delay(),
        "chord": lambda: celery.chord([place.s(), place.s()])(show_all.s()),
        "retry": retry.delay,
    }
    seen = {name: in_view(way).get(60) for name, way in ways.items()}
    results = {
        "result": lambda: place.delay().get(60),
        "ready": lambda: polled(place.delay(), lambda one: one.ready()).result,
        "wait": lambda: place.delay().wait(60),
        "end of a chain": lambda: (place.s() | echo.s()).delay().get(60),
        "group": lambda: celery.group(place.s(), place.s())().get(60)[-1],
    }
    return {**seen, **{name: in_view(partial(read_result, way)) for name, way in results.items()}}


def read_dependency():
    return read(rq.get_current_job().dependency.return_value())


def with_rq():
    queue = rq.Queue(connection=Redis.from_url(os.environ["BROKER"]))
    queue.enqueue("shop.write").latest_result(60)  # The worker has started.
    ways = {
        "job": lambda: queue.enqueue("shop.read", write()),
        "many": lambda: queue.enqueue_many([queue.prepare_data("shop.read", [write()])])[0],
        "dependent": lambda: queue.enqueue(
            "shop.read_dependency", depends_on=queue.enqueue("shop.write")
        ),
    }
    seen = {}
    for name, way in ways.items():
        job = in_view(way)
        seen[name] = job.latest_result(60).return_value
        assert job.get_meta() == {}
    results = {
        "result": lambda: queue.enqueue("shop.write").latest_result(60).return_value,
        "status": lambda: polled(queue.enqueue("shop.write"), lambda one: one.is_finished).result,
    }
    return {**seen, **{name: in_view(partial(read_result, way)) for name, way in results.items()}}


def check_headers(headers):
    assert dict(headers)["own"] == b"1"
    assert ("traceparent" in dict(headers)) == IS_TRACED


def with_confluent():
    topic, settings = str(uuid4()), {"bootstrap.servers": os.environ["KAFKA"]}
    producer = confluent_kafka.Producer(settings)
    producer.list_topics(topic)
    consumer = confluent_kafka.Consumer({**settings, "group.id": topic, "fetch.wait.max.ms": 10})
    consumer.assign([confluent_kafka.TopicPartition(topic, 0, 0)])

    def send(count, sender=producer):
        for _ in range(count):
            in_view(lambda: sender.produce(topic, value=write(), partition=0, headers={"own": "1"}))
        sender.flush()
        return consumer

    check_headers(send(1).poll(30).headers())
    seen = {
        "poll": read(send(1).poll(30).value()),
        "loop": all(read(one.value()) for one in send(2).consume(2, 30)),
        "batch": all(replica.mget([one.value() for one in send(2).consume(2, 30)])),
        "subclass": read(send(1, confluent_kafka.SerializingProducer(settings)).poll(30).value()),
    }
    consumer.close()
    return seen


async def with_aiokafka():
    topic, settings = str(uuid4()), {"bootstrap_servers": os.environ["KAFKA"]}
    async with (
        AIOKafkaProducer(**settings) as producer,
        AIOKafkaConsumer(**settings, fetch_max_wait_ms=10) as consumer,
    ):
        await producer.partitions_for(topic)
        consumer.assign([partition := TopicPartition(topic, 0)])
        consumer.seek(partition, 0)

        def send():
            own = [("own", b"1")]
            return asyncio.create_task(
                producer.send_and_wait(topic, write().encode(), partition=0, headers=own)
            )

        async def get_many():
            return (await consumer.getmany(timeout_ms=30_000))[partition][0]

        await in_view(send)
        check_headers((await consumer.getone()).headers)
        ways = {
            "getone": consumer.getone,
            "loop": lambda: anext(consumer),
            "getmany": get_many,
            "timeout": lambda: asyncio.wait_for(consumer.getone(), 30),
        }
        seen = {}
        for name, way in ways.items():
            await in_view(send)
            seen[name] = read((await way()).value)
        batch = producer.create_batch()
        in_view(lambda: batch.append(key=None, value=write().encode(), timestamp=None))
        await producer.send_batch(batch, topic, partition=0)
        return {**seen, "send_batch": read((await consumer.getone()).value)}


if __name__ == "__main__":
    found = {}
    for name in sys.argv[1:]:
        result = globals()[name]()
        result = asyncio.run(result) if asyncio.iscoroutine(result) else result
        found |= {f"{name}: {way}": is_seen for way, is_seen in result.items()}
    sys.stdout.write(json.dumps(found))
