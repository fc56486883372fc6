#!/usr/bin/env python3
"""Measures what the instrumentation adds: round trips within a request, and time outside of one.

    python scripts/bench_instrumentation.py

Round trips to the datastore are counted on real servers: without the instrumentation, and how many
more there are standalone and with a cluster. Each request begins in this process, as at the edge.
For the time, each replaced method has a function in its place that does nothing.
`docs/instrumentation.md` has the results.
"""
# ruff: noqa: SLF001 - applications never need a single patch

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from contextlib import ExitStack, closing
from functools import cache, partial
from importlib import import_module
from pathlib import Path
from pkgutil import resolve_name
from tempfile import TemporaryDirectory
from timeit import repeat
from typing import Any
from unittest.mock import Mock, patch
from urllib.parse import urlsplit

import redis
from pymongo import MongoClient
from pymongo.monitoring import CommandListener
from pymongo.synchronous.pool import Connection

from rendezvous_raft.client import AsyncClient, Client
from rendezvous_raft.context import RendezvousContext, current_session, use_context, use_session
from rendezvous_raft.instrument import Rule
from rendezvous_raft.instrument.arrivals import new_request
from rendezvous_raft.instrument.automatic import INSTRUMENTORS
from rendezvous_raft.instrument.instrumentor import Always, Instrumentor, Patcher
from rendezvous_raft.instrument.mongodb import MongoDbInstrumentor
from rendezvous_raft.instrument.propagate import CLIENTS, Propagation
from rendezvous_raft.instrument.receive import ReceiverInstrumentor, Reception
from rendezvous_raft.instrument.redis import RedisInstrumentor
from rendezvous_raft.instrument.sql import MysqlInstrumentor, PostgresInstrumentor
from rendezvous_raft.lab.stores.mongodb import MongoDbStore
from rendezvous_raft.lab.stores.redis import RedisServer
from rendezvous_raft.lab.stores.sql import MysqlStore, PostgresStore
from rendezvous_raft.protocol.markers import MARKER_TABLE
from rendezvous_raft.testing import TestServer
from rendezvous_raft.tracking.writes import ledger

CALLS = 200_000
REQUESTS = 20
WARM_UP_REQUESTS = 2
"""They open the connections, and learn what a process remembers of a server."""
ENDPOINT = "127.0.0.1:1"
"""Never called."""
SQL_OPTIONS: dict[str, dict[str, object]] = {
    "psycopg": {"user": "postgres", "prepare_threshold": None},
    "psycopg2": {"user": "postgres"},
    "pymysql": {"user": "root", "database": "app"},
}


def nothing(*_: object) -> list[bytes]:
    """Stands for the method of a library. For a web framework, it is an empty response."""
    return []


def seconds(function: object, *arguments: object) -> float:
    """Returns the duration of one call, at best."""
    names = {"call": function, "arguments": (object(), *arguments)}
    return min(repeat("call(*arguments)", globals=names, number=CALLS, repeat=5)) / CALLS


def count_round_trips(
    kind: type[Instrumentor], sent: Mock, uses: Mapping[str, Callable[[], object]]
) -> None:
    """Prints how much more often each use of a driver sends something within a request."""
    rules = [Rule(service="posts", regions=["eu"])]

    def count(use: Callable[[], object]) -> float:
        for requests in (WARM_UP_REQUESTS, REQUESTS):
            sent.reset_mock()
            for _ in range(requests):
                with use_session(new_request()):
                    use()
        return float(sent.call_count / REQUESTS)

    with TestServer() as server:
        instrumentors = (
            kind(rules, standalone=True),
            kind(rules, client=server.client("eu"), async_client=server.async_client("eu")),
        )
        for name, use in uses.items():
            counts = []
            for instrumentor in instrumentors:
                instrumentor.instrument()
                counts.append(count(use))
                instrumentor.uninstrument()
            plain = count(use)
            more = "".join(f"{one - plain:+12.1f}" for one in counts)
            print(f"{name:44}{plain:8.1f}{more}", flush=True)


def read_elsewhere(write: Callable[[], object], read: Callable[[], object]) -> None:
    """Writes, and then reads as another process would: it knows the write only from the context."""
    write()
    session = current_session()
    context = RendezvousContext.decode(session.context.encode()) if session else None
    ledger._ended.clear()
    ledger._older.clear()
    with use_context(context):
        read()


def count_in_redis(url: str) -> None:
    """Prints the round trips of redis-py."""
    send = redis.Connection.send_packed_command
    counted = patch.object(redis.Connection, send.__name__, autospec=True, side_effect=send)
    with redis.Redis.from_url(url) as store, counted as sent:
        uses: dict[str, Callable[[], object]] = {
            "redis: read": lambda: store.get("a"),
            "redis: write": lambda: store.set("a", 1),
            "redis: write and read": lambda: (store.set("a", 1), store.get("a")),
            "redis: write, and read elsewhere": partial(
                read_elsewhere, partial(store.set, "a", 1), partial(store.get, "a")
            ),
            "redis: transaction": lambda: store.pipeline().set("a", 1).delete("b").execute(),
            "redis: blocking write": lambda: (store.rpush("b", 1), store.blpop(["b"])),
        }
        count_round_trips(RedisInstrumentor, sent, uses)


def count_in_mongodb(uri: str) -> None:
    """Prints the round trips of pymongo."""
    listener = Mock(CommandListener)
    send = Connection.command

    def publish(connection: Connection, *arguments: Any, **options: Any) -> object:
        """Shows the listener the commands that the instrumentation hides from it."""
        if MARKER_TABLE in arguments[1].values():
            options["publish_events"] = True
        return send(connection, *arguments, **options)

    with (
        patch.object(Connection, "command", publish),
        MongoClient[Any](uri, directConnection=True, event_listeners=[listener]) as store,
    ):
        posts = store.blog.posts

        def transaction() -> None:
            with store.start_session() as session, session.start_transaction():
                posts.insert_one({}, session=session)
                posts.delete_many({}, session=session)

        uses: dict[str, Callable[[], object]] = {
            "mongodb: read": posts.find_one,
            "mongodb: write": lambda: posts.insert_many([{}, {}]),
            "mongodb: write and read": lambda: (posts.insert_one({}), posts.find_one()),
            "mongodb: write, and read elsewhere": partial(
                read_elsewhere, lambda: posts.insert_one({}), posts.find_one
            ),
            "mongodb: transaction": transaction,
        }
        count_round_trips(MongoDbInstrumentor, listener.started, uses)


def count_in_sql(kind: type[Instrumentor], driver: str, port: int, sent: Mock) -> None:
    """Prints the round trips of a driver that has the DB-API."""
    options = {"host": "127.0.0.1", "port": port, **SQL_OPTIONS[driver]}
    read, write = "SELECT * FROM posts", "DELETE FROM posts"

    @cache  # only connections of psycopg2 that follow the instrumentation have its hooks
    def connect(*, autocommit: bool) -> Any:
        connection = stack.enter_context(closing(import_module(driver).connect(**options)))
        if driver == "pymysql":
            connection.autocommit(autocommit)
        else:
            connection.autocommit = autocommit
        return connection

    def use(*texts: str, end: str = "") -> None:
        connection = connect(autocommit=not end)
        with connection.cursor() as cursor:
            for text in texts:
                cursor.execute(text)
        if end:
            getattr(connection, end)()

    uses: dict[str, Callable[[], object]] = {
        f"{driver}: read": partial(use, read),
        f"{driver}: write with autocommit": partial(use, write),
        f"{driver}: write and read": partial(use, write, read),
        f"{driver}: write, and read elsewhere": partial(
            read_elsewhere, partial(use, write), partial(use, read)
        ),
        f"{driver}: transaction": partial(use, read, write, write, end="commit"),
        f"{driver}: rollback": partial(use, write, end="rollback"),
    }
    with ExitStack() as stack:
        count_round_trips(kind, sent, uses)


async def relay(port: int, sent: Mock, *client: Any) -> None:
    """Forwards a connection to a port, and calls `sent` whenever the client has the turn."""
    server = await asyncio.open_connection("127.0.0.1", port)
    speaker = None

    async def forward(source: Any, target: Any) -> None:
        nonlocal speaker
        with closing(target[1]):
            while data := await source[0].read(65_536):
                if source is client and speaker is not client:
                    sent()
                speaker = source
                target[1].write(data)

    await asyncio.gather(forward(client, server), forward(server, client))


async def count_on_sql_servers(directory: Path) -> None:
    """Starts PostgreSQL and MariaDB, and prints the round trips of their drivers."""
    for store_type, kind, drivers in (
        (PostgresStore, PostgresInstrumentor, ("psycopg", "psycopg2")),
        (MysqlStore, MysqlInstrumentor, ("pymysql",)),
    ):
        (place := directory / store_type.name).mkdir()
        store, sent = store_type(place, one_way_s=0.0), Mock()
        try:
            await store.start()
            serve = partial(relay, urlsplit(store.url("eu")).port or 0, sent)
            async with await asyncio.start_server(serve, "127.0.0.1") as proxy:
                port = proxy.sockets[0].getsockname()[1]
                for driver in drivers:
                    await asyncio.to_thread(count_in_sql, kind, driver, port, sent)
        finally:
            await store.stop()


async def count_on_servers(directory: Path) -> None:
    """Starts Redis and MongoDB, and prints their round trips."""
    keys, documents = RedisServer(directory), MongoDbStore(directory / "mongodb", one_way_s=0.0)
    try:
        await keys.start()
        await asyncio.to_thread(count_in_redis, keys.url)
        await documents.start()
        await asyncio.to_thread(count_in_mongodb, documents.uri("eu"))
    finally:
        await keys.stop()
        await documents.stop()


def main() -> None:
    """Prints the cost for each instrumentor."""
    print(f"{'round trips':44}{'without':>8}{'standalone':>12}{'cluster':>12}")
    with TemporaryDirectory() as directory:
        asyncio.run(count_on_sql_servers(Path(directory)))
        asyncio.run(count_on_servers(Path(directory)))
    rule = Rule(service="posts", patterns=["*"], regions=["eu"])
    client, async_client = Client([ENDPOINT]), AsyncClient([ENDPOINT])
    for name, (place, _) in INSTRUMENTORS.items():
        kind: type[Patcher] = resolve_name(place)
        if issubclass(kind, ReceiverInstrumentor):
            continue  # see below
        if issubclass(kind, Instrumentor):
            instrumentor: Patcher = kind([rule], client=client, async_client=async_client)
        else:
            instrumentor = kind([Propagation(clients=list(CLIENTS), hosts=["*"])])
        hooks = [hook for _, _, hook in instrumentor.hooks() if not isinstance(hook, Always)]
        patches = [instrumentor._patch(nothing, hook) for hook in hooks]
        if not patches:
            continue
        cost_s = max(map(seconds, patches)) - seconds(nothing)
        print(f"{name:12}{cost_s * 1e6:5.2f} µs for each of {len(patches)} methods")
    # This hook always runs, to notice a SELECT.
    following = RedisInstrumentor([rule], client=client, async_client=async_client)
    following._patches.append((None, "", nothing, nothing))
    command = Mock(), "GET", "GET", "key"
    cost_s = seconds(following._patch(nothing, Always(following._command)), *command)
    print(f"{'redis':12}{(cost_s - seconds(nothing, *command)) * 1e6:5.2f} µs for a command")
    receiver = ReceiverInstrumentor([Reception(libraries=["flask"])])
    receiver._patches.append((None, "", nothing, nothing))  # as if it were in use
    ((_, _, hook),) = receiver.hooks()
    cost_s = seconds(receiver._patch(nothing, hook), {}, nothing) - seconds(nothing, {}, nothing)
    print(f"{'receive':12}{cost_s * 1e6:5.2f} µs for an HTTP request without a context")


if __name__ == "__main__":
    main()
