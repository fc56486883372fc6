"""Redis reads fall back from a stuck replica to its primary, under the rule of `init`."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import tomllib
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from contextvars import copy_context
from inspect import isawaitable
from pathlib import Path

import pytest
import redis
import redis.asyncio
from support.redis_users import user_options
from support.waiting import until_sync

from rendezvous_raft.client.evidence import reads_without_evidence
from rendezvous_raft.context import Session, use_session
from rendezvous_raft.instrument import fresh, moved_reads, suppress
from rendezvous_raft.instrument.redis import RedisInstrumentor, RedisRule, primary_pool
from rendezvous_raft.instrument.request.incoming import new_request
from rendezvous_raft.lab.stores.redis import RedisServer
from rendezvous_raft.operations.admin.rules import plan_rules
from rendezvous_raft.operations.admin.servers import parse_server
from rendezvous_raft.tracking.sync_async import resolved

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("redis-fallback")]

HOST = "127.0.0.1"
PRIMARY, REPLICA, OTHER = range(3)
WRITER = {"username": "app", "password": "any"}
READER = {"username": "reader", "password": "secret"}
RIGHTS = ("reset", "on", ">secret", "+@all", "-@dangerous", "+info")


class Shop:
    """A primary, its stuck replica, a third server, and an application's clients for them."""

    def __init__(self, ports, nowhere, runner, kind, stack):
        self.ports, self.nowhere, self.kind = ports, nowhere, kind
        self._loop, self._stack = runner.get_loop(), stack
        self._admins = [stack.enter_context(redis.Redis(HOST, one)) for one in ports]

    def admin(self, server, *words):
        with suppress():
            return self._admins[server].execute_command(*words)

    def follow(self, server):
        self.admin(server, "REPLICAOF", HOST, self.ports[PRIMARY])
        self.admin(PRIMARY, "SET", "token", token := os.urandom(8))
        until_sync(lambda: self._has(server, token), timeout_s=None)

    def _has(self, server, token):
        try:
            return self.admin(server, "GET", "token") == token
        except redis.BusyLoadingError:
            return False

    def start(self, **changes):
        servers = [parse_server(f"redis://{HOST}:{one}/0") for one in self.ports]
        plan = plan_rules(Path(os.devnull), servers, standalone=True)
        (fields,) = tomllib.loads(plan.addition)["redis"]
        rule = RedisRule(**fields | {"timeout": 0.1} | changes)
        self._stack.callback(RedisInstrumentor([rule], standalone=True).instrument().uninstrument)
        self.writer = self.client(PRIMARY, **WRITER)
        self.reader = self.client(REPLICA)

    def client(self, server, **options):
        client = self.kind(host=HOST, port=self.ports[server], **READER | options)
        self._stack.callback(lambda: self.do(getattr(client, "aclose", client.close)()))
        return client

    def do(self, result):
        """Awaits a result in the context of the caller."""
        return self._loop.run_until_complete(resolved(result)) if isawaitable(result) else result

    @contextmanager
    def after_write(self, writer=None):
        with use_session(request := new_request()):
            self.do((writer or self.writer).set("order", "new"))
            yield request

    def readers_on(self, server):
        return [one for one in self.admin(server, "CLIENT LIST") if one["user"] == "reader"]

    def together(self, count, read):
        if self.kind is redis.Redis:
            with ThreadPoolExecutor(count) as threads:
                calls = [threads.submit(copy_context().run, read) for _ in range(count)]
                return [one.result() for one in calls]

        async def gather():
            return await asyncio.gather(*(read() for _ in range(count)))

        return self.do(gather())


@pytest.fixture(scope="module")
def running(tmp_path_factory, redis_server):
    options = (*user_options(), "--repl-diskless-sync-delay", "0")
    servers = [RedisServer(tmp_path_factory.mktemp("redis"), options=options) for _ in range(3)]
    runner = asyncio.Runner(loop_factory=asyncio.new_event_loop)
    with runner, socket.socket() as nowhere, ExitStack() as stack:
        nowhere.bind((HOST, 0))
        for server in servers:
            runner.run(server.start())
            stack.callback(lambda server=server: runner.run(server.stop()))
        yield [one.port for one in servers], nowhere.getsockname()[1], runner


@pytest.fixture(params=[redis.Redis, redis.asyncio.Redis], ids=["sync", "asyncio"])
def shop(request, running):
    with ExitStack() as stack:
        shop = Shop(*running, request.param, stack)
        for server in PRIMARY, REPLICA, OTHER:
            shop.admin(server, "ACL", "SETUSER", "reader", *RIGHTS, "~*")
            shop.admin(server, "CONFIG", "SET", "maxclients", 1_000, "replica-read-only", "yes")
            shop.admin(server, "CONFIG", "SET", "replica-serve-stale-data", "yes")
        for server in PRIMARY, OTHER:
            shop.admin(server, "REPLICAOF", "NO", "ONE")
            shop.admin(server, "FLUSHALL")
        shop.admin(PRIMARY, "SET", "order", "old")
        shop.follow(REPLICA)
        shop.admin(REPLICA, "REPLICAOF", HOST, shop.nowhere)
        yield shop


@contextmanager
def counted(count):
    before = sum(reads_without_evidence().values())
    yield
    assert sum(reads_without_evidence().values()) - before == count


def test_a_request_and_the_next_one_read_their_write_from_the_primary(shop):
    shop.start()
    before = sum(moved_reads().values())
    with counted(0):
        with shop.after_write() as request:
            assert [shop.do(shop.reader.get("order")) for _ in range(3)] == [b"new"] * 3
        with use_session(Session(request.context)):
            assert shop.do(shop.reader.get("order")) == b"new"
        with use_session(new_request()):
            assert shop.do(shop.reader.get("order")) == b"old", "it needs no write"
    assert sum(moved_reads().values()) - before == 4
    assert len(shop.readers_on(PRIMARY)) == 1


def test_a_fresh_read_falls_back(shop):
    shop.start()
    shop.admin(PRIMARY, "SET", "order", "new")
    with counted(0), use_session(new_request()), fresh():
        assert shop.do(shop.reader.get("order")) == b"new"


@pytest.mark.parametrize("transaction", [True, False])
def test_a_pipeline_that_only_reads_falls_back_with_the_errors_of_its_data(shop, transaction):
    shop.start()
    with counted(0), shop.after_write():
        shop.do(shop.writer.rpush("lines", "a"))
        pipeline = shop.reader.pipeline(transaction).get("order").get("lines").llen("lines")
        order, error, length = shop.do(pipeline.execute(raise_on_error=False))
        assert (order, str(error)[:9], length) == (b"new", "WRONGTYPE", 1)
        with pytest.raises(redis.ResponseError, match="WRONGTYPE"):
            shop.do(pipeline.get("lines").execute())
        with pytest.raises(redis.ResponseError, match="WRONGTYPE"):
            shop.do(shop.reader.get("lines"))


def test_each_reader_keeps_its_database_protocol_and_decoding(shop):
    shop.start(servers=["*"])
    writer = shop.client(PRIMARY, db=3, **WRITER)
    variants = [
        {"db": 3, "protocol": protocol, "decode_responses": decodes, "encoding": "latin-1"}
        for protocol in (2, 3)
        for decodes in (True, False)
    ]

    def read(client):
        calls = client.zrange("rank", 0, -1, withscores=True), client.dump("rank")
        return list(map(shop.do, calls))

    with counted(0), shop.after_write(writer):
        shop.do(writer.zadd("rank", {b"\xe9": 1.5}))
        found = [read(shop.client(REPLICA, **one)) for one in variants]
        assert found == [read(shop.client(PRIMARY, **one)) for one in variants]
    assert found[0] != found[1]


def test_a_read_that_the_replica_denies_stays_denied(shop):
    shop.admin(REPLICA, "ACL", "SETUSER", "reader", "resetkeys", "~rendezvous:*")
    shop.start()
    with shop.after_write():
        for read in lambda: shop.reader.get("order"), shop.reader.pipeline().get("order").execute:
            with pytest.raises(redis.exceptions.NoPermissionError):
                shop.do(read())


@pytest.mark.parametrize("change", [("off",), ("-get",), ("resetkeys", "~rendezvous:*")])
def test_a_primary_that_refuses_the_reader_fails_no_read(shop, change, caplog):
    shop.admin(PRIMARY, "ACL", "SETUSER", "reader", *change)
    shop.start()
    with counted(2), shop.after_write():
        assert shop.do(shop.reader.get("order")) == b"old"
        pipeline = shop.reader.pipeline(transaction=False).get("order")
        assert shop.do(pipeline.execute(raise_on_error=False)) == [b"old"]
    assert "cannot fall back to the primary" in caplog.text


@pytest.mark.parametrize(
    "words", [("AUTH", "app", "any"), ("SELECT", 0), ("CLIENT", "TRACKING", "ON")]
)
def test_a_connection_that_differs_from_its_settings_stays(shop, words):
    shop.admin(REPLICA, "ACL", "SETUSER", "reader", "+client")
    shop.start()
    shop.do(shop.reader.execute_command(*words))
    with counted(1), shop.after_write():
        assert shop.do(shop.reader.get("order")) == b"old"


def test_cursors_and_the_reads_of_a_writable_replica_stay(shop):
    shop.start()
    with counted(2), shop.after_write():
        shop.do(shop.writer.sadd("tags", "a"))
        assert shop.do(shop.reader.sscan("tags")) == (0, [])
        shop.admin(REPLICA, "CONFIG", "SET", "replica-read-only", "no")
        assert shop.do(shop.reader.get("order")) == b"old"


def test_a_detached_copy_gets_no_read_although_it_has_the_marker(shop):
    shop.start()
    with shop.after_write() as request:
        shop.follow(OTHER)
    shop.admin(OTHER, "REPLICAOF", "NO", "ONE")
    shop.admin(OTHER, "SET", "order", "of the copy")
    shop.admin(PRIMARY, "ACL", "SETUSER", "reader", "off")
    shop.do(shop.client(OTHER).ping())
    with counted(1), use_session(Session(request.context)):
        assert shop.do(shop.reader.get("order")) == b"old"


def test_a_primary_that_has_become_a_replica_gets_no_read(shop):
    shop.start()
    with shop.after_write() as request:
        assert shop.do(shop.reader.get("order")) == b"new"
    shop.admin(PRIMARY, "REPLICAOF", HOST, shop.nowhere)
    with counted(1), use_session(Session(request.context)):
        assert shop.do(shop.reader.get("order")) == b"old"


def test_a_connection_that_the_primary_has_closed_is_replaced(shop):
    shop.start()
    for _ in range(2):
        with counted(0), shop.after_write():
            for _ in range(2):
                assert shop.do(shop.reader.get("order")) == b"new"
                assert shop.admin(PRIMARY, "CLIENT", "KILL", "USER", "reader") == 1


def test_many_readers_share_few_connections_which_close_when_idle(shop, monkeypatch):
    monkeypatch.setattr(primary_pool, "CONNECTIONS_MAX", 3)
    shop.start(timeout=30)
    with counted(0), shop.after_write():
        assert shop.together(30, lambda: shop.reader.get("order")) == [b"new"] * 30
    assert 1 <= len(shop.readers_on(PRIMARY)) <= 3
    monkeypatch.setattr(primary_pool, "IDLE_S", 0)
    shop.do(shop.reader.ping())
    until_sync(lambda: shop.do(asyncio.sleep(0, not shop.readers_on(PRIMARY))))


def test_a_request_that_only_polls_closes_the_idle_connections(shop, monkeypatch):
    shop.start()
    with shop.after_write():
        assert shop.do(shop.reader.get("order")) == b"new"
    with use_session(new_request()):
        for _ in range(3):
            shop.do(shop.reader.get("order"))
        assert shop.readers_on(PRIMARY)
        monkeypatch.setattr(primary_pool, "IDLE_S", 0)
        shop.do(shop.reader.get("order"))
    until_sync(lambda: shop.do(asyncio.sleep(0, not shop.readers_on(PRIMARY))))


def test_a_nearly_full_primary_keeps_its_connections_for_the_writers(shop):
    shop.start()
    with counted(1), shop.after_write():
        shop.admin(
            PRIMARY, "CONFIG", "SET", "maxclients", len(shop.admin(PRIMARY, "CLIENT LIST")) + 1
        )
        assert shop.do(shop.reader.get("order")) == b"old"
    until_sync(lambda: shop.do(asyncio.sleep(0, not shop.readers_on(PRIMARY))))


def test_a_frozen_primary_gets_one_attempt_and_serves_reads_again_when_it_thaws(shop):
    shop.start(timeout=0)
    pid, logins = shop.admin(PRIMARY, "INFO")["process_id"], []
    reader = shop.client(REPLICA, **dict.fromkeys(READER), credential_provider=Noting(logins))
    with shop.after_write():
        assert shop.do(reader.get("order")) == b"new"
        os.kill(pid, signal.SIGSTOP)
        try:
            with counted(10):
                assert [shop.do(reader.get("order")) for _ in range(10)] == [b"old"] * 10
        finally:
            os.kill(pid, signal.SIGCONT)
        assert len(logins) <= 3, "one for each server, and one more on a slow machine"
        until_sync(lambda: shop.do(reader.get("order")) == b"new", timeout_s=None)


class Noting(redis.UsernamePasswordCredentialProvider):
    def __init__(self, logins):
        super().__init__(**READER)
        self._logins = logins

    def get_credentials(self):
        self._logins.append(self.username)
        return super().get_credentials()

    async def get_credentials_async(self):
        return self.get_credentials()


def test_closing_the_clients_leaves_no_connection_of_an_event_loop(shop):
    shop.start()

    async def application():
        async with redis.asyncio.Redis(host=HOST, port=shop.ports[REPLICA], **READER) as reader:
            return await reader.get("order")

    with shop.after_write(), ThreadPoolExecutor(1) as thread:
        for _ in range(2):
            assert thread.submit(copy_context().run, asyncio.run, application()).result() == b"new"
    until_sync(lambda: not shop.readers_on(PRIMARY))
