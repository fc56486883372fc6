"""The application that `driver_calls.py` times. It makes each call in a Flask view.

A *subject* is a library or an interface. Its function connects, and returns the calls by name. Each
call returns a list of results, which for asyncio are awaited in turn. The call `write` is not
timed: it begins each request, so that reads have a marker to find, and contexts one to carry.
"""
# ruff: noqa: S608, T201

from __future__ import annotations

import asyncio
import contextvars
import itertools
import json
import os
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from importlib import import_module
from inspect import isawaitable
from pathlib import Path
from typing import NamedTuple
from urllib.parse import urlsplit

PRIMARY, REPLICA, SPACE, NODE = map(os.environ.get, ("PRIMARY", "REPLICA", "SPACE", "NODE"))
IS_PROTECTED = sys.argv[-1] == "with"
BATCHES = 4
"""A round has this many batches of calls, and the fastest counts."""

ids = itertools.count(os.getpid() * 10**8)
runner = asyncio.Runner()
around_request = nullcontext


def done(result):
    async def wait():
        return await result

    return runner.run(wait(), context=contextvars.copy_context()) if isawaitable(result) else result


# SQL

TABLE = "CREATE TABLE IF NOT EXISTS orders (id bigint PRIMARY KEY, item text)"
SELECT, INSERT = "SELECT item FROM orders WHERE id", "INSERT INTO orders (id, item) VALUES"
COLUMNS = ", ".join(f"orders.item AS orders_column_{n}" for n in range(80))


def sql_calls(read, write, *, place="%s"):
    """`read` and `write` take a text and its parameters, and use autocommit."""

    def insert():
        return write(f"{INSERT} ({place}, 'book')", next(ids))

    def select():
        return read(f"{SELECT} = {place}", 1)

    def literals(form, count):
        return ", ".join(map(form.format, itertools.islice(ids, count)))

    done(write(TABLE))
    wide = f"SELECT {COLUMNS} FROM orders WHERE id = {place}"
    return {
        "write": lambda: [insert()],
        "SELECT by key": lambda: [select()],
        "SELECT, a new text": lambda: [read(f"{SELECT} = {next(ids)}")],
        "SELECT of 3 kB, a new comment": lambda: [read(f"{wide} /*trace='{next(ids)}'*/", 1)],
        "SELECT with 5,000 literals": lambda: [read(f"{SELECT} IN ({literals('{}', 5_000)})")],
        "a transaction of 20 SELECTs": lambda: [
            *(read("BEGIN"), *(select() for _ in range(20)), read("COMMIT"))
        ],
        "INSERT with autocommit": lambda: [insert()],
        "a transaction of 100 INSERTs": lambda: [
            *(write("BEGIN"), *(insert() for _ in range(100)), write("COMMIT"))
        ],
        "INSERT of 2,000 literal rows": lambda: [
            write(INSERT + literals("({}, 'it''s a book')", 2_000))
        ],
    }


def with_cursors(module):
    sys.path.append(f"{sys.prefix}/mysqlclient")  # where `scripts/test --slow` compiles it

    def executor(url):
        if url.startswith("postgres"):
            connection = import_module(module).connect(url)
            connection.autocommit = True
        else:
            parts = urlsplit(url)
            place = {"host": parts.hostname, "port": parts.port, "database": parts.path[1:]}
            connection = import_module(module).connect(
                **place, user=parts.username, autocommit=True
            )
        cursor = connection.cursor()

        def execute(text, *values):
            cursor.execute(text, values or None)
            return cursor.description and cursor.fetchall()

        return execute

    return sql_calls(executor(REPLICA), executor(PRIMARY))


def with_asyncpg():
    import asyncpg

    replica, primary = (done(asyncpg.connect(url)) for url in (REPLICA, PRIMARY))
    return sql_calls(replica.fetch, primary.execute, place="$1")


def orm_calls(get, create, atomic, create_all):
    return {
        "write": lambda: [create()],
        "get by key": lambda: [get()],
        "create": lambda: [create()],
        "a transaction of 20 creates": lambda: [atomic(20)],
        "create 2,000 rows at once": lambda: [create_all(itertools.islice(ids, 2_000))],
    }


def with_django():
    import django
    from django.conf import settings
    from django.db import connection, models, transaction

    common = {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "USER": "postgres"}
    places = {"default": urlsplit(PRIMARY), "replica": urlsplit(REPLICA)}
    settings.configure(
        DATABASES={k: {**common, "HOST": v.hostname, "PORT": v.port} for k, v in places.items()}
    )
    django.setup()
    connection.cursor().execute(TABLE)

    class Order(models.Model):  # noqa: DJ008
        id, item = models.BigIntegerField(primary_key=True), models.TextField()

        class Meta:
            app_label, db_table = "shop", "orders"

    def create():
        return Order.objects.create(id=next(ids), item="book")

    return orm_calls(
        lambda: Order.objects.using("replica").filter(id=1).first(),
        create,
        transaction.atomic(lambda count: [create() for _ in range(count)]),
        lambda keys: Order.objects.bulk_create(Order(id=key, item="book") for key in keys),
    )


def with_sqlalchemy():
    import sqlalchemy as sa
    from sqlalchemy import orm

    class Base(orm.DeclarativeBase):
        pass

    class Order(Base):
        __tablename__ = "orders"
        id, item = sa.Column(sa.BigInteger, primary_key=True), sa.Column(sa.Text)

    primary, replica = (
        sa.create_engine(url.replace(":", "+psycopg:", 1)) for url in (PRIMARY, REPLICA)
    )
    Base.metadata.create_all(primary)

    def get():
        with orm.Session(replica) as session:
            return session.get(Order, 1)

    def commit(*groups):
        with orm.Session(primary) as session, session.begin():
            for keys in groups:
                session.add_all(Order(id=key, item="book") for key in keys)
                session.flush()

    def atomic(count):
        commit(*([next(ids)] for _ in range(count)))

    return orm_calls(get, partial(atomic, 1), atomic, commit)


# Other datastores


def with_redis(module):
    primary, replica = (import_module(module).Redis.from_url(url) for url in (PRIMARY, REPLICA))
    keys, value = [f"key:{n}" for n in range(5_000)], b"x" * 2**20

    def piped(client, command, *words):
        pipeline = client.pipeline(transaction=False)
        for key in keys:
            getattr(pipeline, command)(key, *words)
        return pipeline.execute()

    return {
        "write": lambda: [primary.set("order", 1)],
        "GET": lambda: [replica.get("order")],
        "SET": lambda: [primary.set("order", 1)],
        "SET of 1 MB": lambda: [primary.set("large", value)],
        "MGET of 5,000 keys": lambda: [replica.mget(keys)],
        "a pipeline of 5,000 GETs": lambda: [piped(replica, "get")],
        "a pipeline of 5,000 SETs": lambda: [piped(primary, "set", 1)],
    }


def with_pymongo():
    import pymongo

    primary, replica = (pymongo.MongoClient(url).shop.orders for url in (PRIMARY, REPLICA))
    return {
        "write": lambda: [primary.insert_one({"_id": next(ids)})],
        "find_one": lambda: [replica.find_one({"_id": 1})],
        "insert_one": lambda: [primary.insert_one({"_id": next(ids)})],
        "insert_many of 2,000": lambda: [
            primary.insert_many([{"_id": key} for key in itertools.islice(ids, 2_000)])
        ],
        "find of 2,000": lambda: [list(replica.find().limit(2_000))],
    }


def with_boto3():
    from rendezvous_raft.lab.stores.dynamodb import connect

    dynamodb, s3 = (connect(name, "eu-west-1", PRIMARY) for name in ("dynamodb", "s3"))
    bucket = f"files-{next(ids)}"
    s3.create_bucket(Bucket=bucket, CreateBucketConfiguration={"LocationConstraint": "eu-west-1"})

    def put(size):
        item = {"id": {"S": str(next(ids))}} | {f"field{n}": {"N": "1"} for n in range(size)}
        return dynamodb.put_item(TableName=SPACE, Item=item)

    return {
        "DynamoDB get_item": lambda: [dynamodb.get_item(TableName=SPACE, Key={"id": {"S": "1"}})],
        "DynamoDB put_item": lambda: [put(1)],
        "DynamoDB put_item of 200 fields": lambda: [put(200)],
        "S3 put_object": lambda: [s3.put_object(Bucket=bucket, Key=str(next(ids)), Body=b"x")],
    }


# Calls and tasks


def with_http():
    from urllib.request import urlopen

    import aiohttp
    import httpx
    import requests

    url, session, client = f"{NODE}/livez", requests.Session(), httpx.Client()

    async def open_session():
        return aiohttp.ClientSession()

    async def get(session=done(open_session())):  # noqa: B008
        async with session.get(url) as response:
            await response.read()

    return {
        "write": with_redis("redis")["write"],
        "requests GET": lambda: [session.get(url)],
        "httpx GET": lambda: [client.get(url)],
        "aiohttp GET": lambda: [get()],
        "urllib GET": lambda: [urlopen(url).read()],  # noqa: S310
    }


def task(_text):
    """No worker runs it."""


def with_queues():
    import arq
    import celery
    import dramatiq.brokers.redis
    import huey
    import redis
    import rq

    broker = f"redis://{urlsplit(PRIMARY).netloc}/1"  # The rules cover only database 0.
    pool = done(arq.create_pool(arq.connections.RedisSettings.from_dsn(broker)))
    senders = {
        "Celery": celery.Celery(broker=broker).task(task).delay,
        "RQ": partial(rq.Queue(connection=redis.Redis.from_url(broker)).enqueue, "shop.task"),
        "Dramatiq": dramatiq.actor(
            task, broker=dramatiq.brokers.redis.RedisBroker(url=broker)
        ).send,
        "Huey": huey.RedisHuey(url=broker).task()(task),
        "arq": partial(pool.enqueue_job, "task"),
    }
    calls = {f"{name}: send a task": lambda s=send: [s("text")] for name, send in senders.items()}
    return {"write": with_redis("redis")["write"], **calls}


# Interfaces of a cluster. Each is compared with the same work without the interface.


def with_shims(store):
    global around_request  # noqa: PLW0603
    from rendezvous_raft import Client

    client, regions = Client.from_env(), {"regions": ["eu"]}
    around_request = client.request if IS_PROTECTED else nullcontext
    if store == "redis":
        import redis

        from rendezvous_raft.shims.redis import RedisShim

        plain = redis.Redis.from_url(PRIMARY)
        write = RedisShim(client, plain, "orders", **regions).write if IS_PROTECTED else plain.set
        return {
            "SET": lambda: [write("order", "book")],
            "SET of 1 MB": lambda value=b"x" * 2**20: [write("large", value)],
        }
    import psycopg

    from rendezvous_raft.shims.sql import SqlShim

    connection, shim = psycopg.connect(PRIMARY), SqlShim(client, "orders", **regions)
    connection.execute(TABLE)
    connection.commit()

    def insert(count):
        with shim.tagged(connection) if IS_PROTECTED else connection.transaction():
            return [connection.execute(f"{INSERT} (%s, '')", [next(ids)]) for _ in range(count)]

    return {
        "a transaction of 1 INSERT": partial(insert, 1),
        "a transaction of 100 INSERTs": partial(insert, 100),
    }


def with_json_api():
    """Without Rendezvous stands for the node's `/livez`, which shows the cost of HTTP alone."""
    from http.client import HTTPConnection

    connection = HTTPConnection(urlsplit(NODE).netloc)

    def call(method, body):
        if IS_PROTECTED:
            headers = {"Content-Type": "application/json"}
            connection.request("POST", f"/v1/{method}", json.dumps(body), headers)
        else:
            connection.request("GET", "/livez")
        answer = (response := connection.getresponse()).read()
        assert response.status == 200, answer
        return [answer]

    def register(count, request_id=None):
        branches = [{"service": f"service-{n}", "regions": ["eu"]} for n in range(count)]
        body = {"requestId": request_id or f"r{next(ids)}", "branches": branches}
        return call("RegisterBranches", body)

    register(1, "known")
    wait = {"requestId": "known", "scope": {"services": ["other"], "region": "eu"}, "timeout": "5s"}
    return {
        "register a branch": partial(register, 1),
        "register 100 branches": partial(register, 100),
        "wait": partial(call, "WaitRequest", wait),
    }


def with_commands():
    """Without Rendezvous stands for a Python that starts and ends."""
    python = [sys.executable, "-c", "pass"]

    def start(*words):
        command = [Path(sys.executable).with_name("rendezvous"), *words] if IS_PROTECTED else python
        return [subprocess.run(command, check=True, capture_output=True)]

    return {
        "run python": partial(start, "run", *python),
        "--help": partial(start, "--help"),
        "cluster status": partial(start, "cluster", "status"),
        "request list": partial(start, "request", "list"),
    }


class Subject(NamedTuple):
    calls: Callable
    store: str
    needs_node: bool = False
    is_instrumented: bool = True
    """Whether the protected process runs under `rendezvous run`."""


EXPLICIT = {"needs_node": True, "is_instrumented": False}
SUBJECTS = {
    "psycopg": Subject(partial(with_cursors, "psycopg"), "postgres"),
    "psycopg2": Subject(partial(with_cursors, "psycopg2"), "postgres"),
    "asyncpg": Subject(with_asyncpg, "postgres"),
    "django": Subject(with_django, "postgres"),
    "sqlalchemy": Subject(with_sqlalchemy, "postgres"),
    "sql-shim": Subject(partial(with_shims, "postgres"), "postgres", **EXPLICIT),
    "pymysql": Subject(partial(with_cursors, "pymysql"), "mysql"),
    "mysqlclient": Subject(partial(with_cursors, "MySQLdb"), "mysql"),
    "redis": Subject(partial(with_redis, "redis"), "redis"),
    "redis-asyncio": Subject(partial(with_redis, "redis.asyncio"), "redis"),
    "http": Subject(with_http, "redis", needs_node=True),
    "queues": Subject(with_queues, "redis"),
    "redis-shim": Subject(partial(with_shims, "redis"), "redis", **EXPLICIT),
    "json-api": Subject(with_json_api, "redis", **EXPLICIT),
    "commands": Subject(with_commands, "redis", **EXPLICIT),
    "pymongo": Subject(with_pymongo, "mongodb"),
    "boto3": Subject(with_boto3, "aws", needs_node=True),
}


def fastest(call, seconds):
    """Returns the elapsed time and this process's CPU time for one call, in microseconds."""

    def repeat(end_s):
        for count in itertools.count(1):
            yield from call()
            if time.perf_counter() >= end_s:
                counts.append(count)
                return

    async def await_all(results):
        for result in results:
            await result

    counts, times = [], []
    is_async = isawaitable((first := call())[0])  # This call also finds the request's marker.
    finish = (lambda results: done(await_all(results))) if is_async else list
    finish(first)
    last_s = time.perf_counter() + seconds
    while not times or time.perf_counter() < last_s:
        began_s, cpu_s = time.perf_counter(), time.process_time()
        finish(repeat(began_s + seconds / BATCHES))
        spent = time.perf_counter() - began_s, time.process_time() - cpu_s
        times.append([1e6 * one / counts[-1] for one in spent])
    return min(times)


def main():
    """Answers each line: with the names of the calls, or with the times of one round."""
    import flask

    sys.stdin.readline()  # The two processes must not create their tables at the same time.
    calls, app = SUBJECTS[sys.argv[1]].calls(), flask.Flask("shop")
    write, app.testing = calls.pop("write", list), True

    @app.post("/")
    def view():
        name, seconds = flask.request.json
        with around_request():
            list(map(done, write()))
            time.sleep(seconds / 2)  # tidy: allow sleeping-tests: the replica catches up
            return fastest(calls[name], seconds)

    print(json.dumps(list(calls)), flush=True)
    for line in sys.stdin:
        print(json.dumps(app.test_client().post("/", json=json.loads(line)).json), flush=True)


if __name__ == "__main__":
    main()
