"""A real primary with a replica, and one way to use each driver.

The replica applies changes only in `catch_up`, which also stands in for the monitors.
`Servers.urls` are those of an ordinary user, who has privileges only for the application's data.
"""
# ruff: noqa: S608

from __future__ import annotations

import asyncio
import contextvars
import inspect
import os
import re
import select
import socket
import sys
import threading
from contextlib import ExitStack, contextmanager
from importlib import import_module
from pathlib import Path
from urllib.parse import urlsplit
from uuid import uuid4
from weakref import WeakKeyDictionary

import asyncpg
import psycopg
import psycopg2
import pymysql
import pytest
import sqlalchemy
from sqlalchemy.ext.asyncio import create_async_engine
from support.mariadb_template import MysqlStore
from support.oracle_mysql import OracleMysqlStore
from support.process_state import forget
from support.waiting import until_sync

from rendezvous_raft import DeadlineExceeded
from rendezvous_raft.base.system import clock
from rendezvous_raft.instrument import suppress
from rendezvous_raft.instrument.sql import MysqlInstrumentor, PostgresInstrumentor, SqlRule
from rendezvous_raft.instrument.sql import call as sql_call
from rendezvous_raft.instrument.sql.adapters import sqlalchemy_engines
from rendezvous_raft.instrument.sql.pool import policy as pool_policy
from rendezvous_raft.instrument.sqlalchemy import SqlAlchemyInstrumentor
from rendezvous_raft.lab.stores.geo import GeoStoreError
from rendezvous_raft.lab.stores.sql import PostgresStore
from rendezvous_raft.testing import TestServer

POSTGRES = ["psycopg", "psycopg_async", "psycopg2", "asyncpg"]
MYSQL = ["pymysql", "mysqlclient"]
SQLALCHEMY = [f"postgresql+{name}" for name in (*POSTGRES, "pg8000")]
SQLALCHEMY += ["mysql+pymysql", "mysql+asyncmy", "mysql+mysqldb"]
MYSQLCLIENT = ("mysqlclient", "mysql+mysqldb")
DRIVERS = POSTGRES + MYSQL + SQLALCHEMY
READ = "SELECT id, n FROM items ORDER BY id"

BUMP = "UPDATE items SET n = n + 1"
ROUTINES = {
    False: [
        f"CREATE FUNCTION bump() RETURNS int LANGUAGE sql AS $${BUMP}; SELECT 1$$",
        f"CREATE PROCEDURE settle() LANGUAGE plpgsql AS $$BEGIN {BUMP}; COMMIT; END$$",
    ],
    True: [
        f"CREATE FUNCTION bump() RETURNS int DETERMINISTIC BEGIN {BUMP}; RETURN 1; END",
        f"CREATE PROCEDURE settle() BEGIN SELECT 7; {BUMP}; COMMIT; END",
    ],
}
ORDINARY_USER = {
    False: [
        "CREATE USER app; GRANT ALL ON SCHEMA public TO app",
        *(f"ALTER TABLE {one} OWNER TO app" for one in ("items", "posts", "rendezvous_branches")),
        *(f"ALTER DEFAULT PRIVILEGES GRANT ALL ON {one} TO app" for one in ("TABLES", "SCHEMAS")),
        "CREATE ROLE staff ROLE app",
    ],
    True: ["CREATE USER app", "GRANT ALL ON app.* TO app", "GRANT ALL ON tenant.* TO app"],
}

UNCONFIRMED = """SELECT 1 FROM pg_stat_replication JOIN pg_replication_slots ON pid = active_pid
WHERE slot_name = 'us' AND (restart_lsn >= sent_lsn) IS NOT TRUE"""
INSERT = "INSERT INTO items VALUES (1, 0)"
ROWS = [(1, 0)]
BOTH = ["psycopg", "pymysql"]


def using(drivers, *, always=""):
    return pytest.mark.parametrize("rig", with_oracle(drivers, always=always), indirect=True)


def with_oracle(drivers, *, always=""):
    """Adds `long` cases with Oracle's MySQL for the drivers that otherwise get MariaDB.

    mysqlclient gets only MariaDB. Its cases are `long` too, unless `always` names the driver.
    """
    again = [one for one in drivers if isinstance(one, str) and "mysql" in one]
    first = [long(one) if one in MYSQLCLIENT and one != always else one for one in drivers]
    return [*first, *(long(f"{one}@oracle") for one in again if one not in MYSQLCLIENT)]


_mysqlclient_modules = {}


@contextmanager
def importable_mysqlclient():
    """Lets this process and its children import MySQLdb, but only during the block.

    `scripts/test --slow` compiles it into a separate directory. Other tests must not find it,
    because `doctor` tries every installed driver.
    """
    directory = Path(sys.prefix) / "mysqlclient"
    if not directory.is_dir():
        pytest.skip("mysqlclient is not installed; `scripts/test --slow` installs it")
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(directory)
        patch.setenv("PYTHONPATH", str(directory), prepend=os.pathsep)
        # The adapter keeps the classes of the first import, so later blocks get the same modules.
        sys.modules.update(_mysqlclient_modules)
        try:
            yield
        finally:
            # Later tests would take the engines of this block for factories.
            forget(sqlalchemy_engines, WeakKeyDictionary)
            for name in [one for one in sys.modules if one.partition(".")[0] == "MySQLdb"]:
                _mysqlclient_modules[name] = sys.modules.pop(name)


def long(value):
    return pytest.param(value, marks=pytest.mark.long)


def is_held(connection, text=READ):
    """Returns whether a read waits for a write until its timeout."""
    try:
        connection.execute(text)
    except DeadlineExceeded:
        return True
    return False


def address_of(url):
    return f"127.0.0.1:{urlsplit(url).port}"


def mysql_options(url):
    parts = urlsplit(url)
    return {"host": parts.hostname, "port": parts.port, "user": parts.username, "database": "app"}


class Servers:
    def __init__(self, stack, directory, kind):
        self.kind = kind
        self.is_mysql = is_mysql = bool(kind)
        loop = asyncio.new_event_loop()  # for the link between the servers
        loop.time = clock.monotonic  # With a frozen clock, the link would hold its data for years.
        thread = threading.Thread(target=loop.run_forever, daemon=True)
        thread.start()
        stack.callback(loop.close)
        stack.callback(thread.join)
        stack.callback(loop.call_soon_threadsafe, loop.stop)
        stores = {"": PostgresStore, "mysql": MysqlStore, "oracle": OracleMysqlStore}
        store = stores[kind](directory, one_way_s=0)
        try:
            asyncio.run_coroutine_threadsafe(store.start(), loop).result()
        except GeoStoreError as error:
            if "is not installed" in str(error):
                pytest.skip(str(error))
            raise
        stack.callback(lambda: asyncio.run_coroutine_threadsafe(store.stop(), loop).result())
        if not is_mysql:
            for region in ("us", "eu"):
                with psycopg.connect(store.url(region), autocommit=True) as connection:
                    connection.execute("ALTER SYSTEM SET max_prepared_transactions = 2")
                    connection.execute("ALTER SYSTEM SET autovacuum = off")
                    connection.execute("ALTER SYSTEM SET wal_level = logical")
                    if region == "eu":  # It shows any user what the standby has confirmed.
                        connection.execute("SELECT pg_create_physical_replication_slot('us')")
                for step in (store.kill, store.restart):
                    asyncio.run_coroutine_threadsafe(step(region), loop).result()
        self.admin_urls = {region: store.url(region) for region in store.regions}
        self.urls = {key: re.sub(r"//\w+@", "//app@", url) for key, url in self.admin_urls.items()}
        self.pair = list(map(address_of, self.urls.values()))
        self.needed_pairs = [self.pair] * (kind == "oracle")
        """Oracle's MySQL shows an ordinary user nothing of its replication."""
        self._store, self._link, self._loop = store, store.link, loop
        self._admins = {
            region: stack.enter_context(
                pymysql.connect(**mysql_options(url), autocommit=True)
                if is_mysql
                else psycopg.connect(url, autocommit=True)
            )
            for region, url in self.admin_urls.items()
        }
        self._ticks = 0
        if not is_mysql:
            self.sql(
                "ALTER SYSTEM SET primary_slot_name = us", "SELECT pg_reload_conf()", region="us"
            )
            until_sync(
                lambda: self.sql("SELECT 1 FROM pg_replication_slots WHERE active"), timeout_s=None
            )
        self.sql("CREATE TABLE items (id int PRIMARY KEY, n int)", *ROUTINES[is_mysql])
        self.sql(*ORDINARY_USER[is_mysql])

    def sql(self, *statements, region="eu"):
        with suppress(), self._admins[region].cursor() as cursor:
            for statement in statements:
                cursor.execute(statement)
            return cursor.description and list(cursor.fetchall())

    def unseen(self, text):
        """Runs a statement on the primary, past the hooks, as another process would."""
        admin = self._admins["eu"]
        if self.is_mysql:
            admin._execute_command(pymysql.constants.COMMAND.COM_QUERY, text)
            admin._read_query_result()
        else:
            assert not admin.pgconn.exec_(text.encode()).error_message

    def markers(self, region="eu"):
        rows = self.sql("SELECT * FROM rendezvous_branches", region=region)
        return {row[0] for row in rows if not row[0].startswith("=")}

    def replicate(self):
        self._ticks += 1
        self._turn(self._link.heal)
        self.sql(f"INSERT INTO posts VALUES ('{self._ticks}', '')")
        query = f"SELECT 1 FROM posts WHERE id = '{self._ticks}'"
        until_sync(lambda: self.sql(query, region="us"), timeout_s=None)
        # The standby's confirmation shows whom it follows, also after the cut.
        until_sync(lambda: self.is_mysql or not self.sql(UNCONFIRMED), timeout_s=None)
        self._turn(self._link.cut)

    @contextmanager
    def replicating(self):
        self._turn(self._link.heal)
        try:
            yield
        finally:
            self._turn(self._link.cut)

    def kill(self, region):
        asyncio.run_coroutine_threadsafe(self._store.kill(region), self._loop).result()

    @contextmanager
    def paused(self):
        """Lets a standby of PostgreSQL receive changes without applying them."""
        if self.is_mysql:
            yield
            return
        self.sql("SELECT pg_wal_replay_pause()", region="us")
        self._turn(self._link.heal)
        try:
            yield
        finally:
            self._turn(self._link.cut)
            self.sql("SELECT pg_wal_replay_resume()", region="us")

    def _turn(self, switch):
        async def turn():
            switch()

        asyncio.run_coroutine_threadsafe(turn(), self._loop).result()


class Subscriber:
    """A logical subscriber of PostgreSQL, which applies changes only in `replicate`."""

    def __init__(self, rig, directory):
        self._source, self._own = rig.servers, Servers(rig, directory, "")
        self.url, self.markers = self._own.urls["eu"], self._own.markers
        rig.sql("CREATE PUBLICATION shop FOR TABLE items, posts, rendezvous_branches")
        rig.callback(rig.sql, "DROP PUBLICATION shop")
        self._own.sql(
            "DELETE FROM rendezvous_branches",
            f"CREATE SUBSCRIPTION shop CONNECTION '{rig.servers.admin_urls['eu']}'"
            " PUBLICATION shop",
        )
        rig.callback(self._own.sql, "DROP SUBSCRIPTION shop")
        self._await_state("NOT EXISTS (SELECT FROM pg_subscription_rel WHERE srsubstate <> 'r')")
        self.replicate()

    def replicate(self):
        self._own.sql("ALTER SUBSCRIPTION shop ENABLE")
        self._source.unseen(f"INSERT INTO posts VALUES ('{(tick := uuid4())}', '')")
        self._await_state(f"EXISTS (SELECT FROM posts WHERE id = '{tick}')")
        self._own.sql("ALTER SUBSCRIPTION shop DISABLE")
        self._await_state("NOT EXISTS (SELECT FROM pg_stat_subscription WHERE pid > 0)")

    def add_table(self):
        """A stand-in for the first copy of a table, which the others do not wait for."""
        self._own.sql(
            "UPDATE pg_subscription_rel SET srsubstate = 'i' WHERE srrelid = 'posts'::regclass"
        )

    def _await_state(self, condition):
        until_sync(lambda: self._own.sql(f"SELECT 1 WHERE {condition}"), timeout_s=None)


class Proxy(ExitStack):
    """One address, which leads new connections to `target`, and counts their round trips."""

    def __init__(self, target, sent=None):
        super().__init__()
        self._sent = [] if sent is None else sent
        self.target, self.round_trips, self.connections = target, 0, 0
        self.silent_from = None
        """Messages with these bytes get lost."""
        self._listener = self.enter_context(socket.create_server(("127.0.0.1", 0)))
        self.url = target.replace(str(urlsplit(target).port), str(self._listener.getsockname()[1]))
        self._stopping, stop = map(self.enter_context, socket.socketpair())
        (thread := threading.Thread(target=self._serve)).start()
        self.callback(thread.join)
        self.callback(stop.close)

    def _serve(self):
        peers, is_awaited = {}, {}
        with ExitStack() as stack:
            while True:
                one = select.select([self._stopping, self._listener, *peers], [], [])[0][0]
                if one is self._stopping:
                    return
                if one is self._listener:
                    client = stack.enter_context(one.accept()[0])
                    self.connections += 1
                    place = "127.0.0.1", urlsplit(self.target).port
                    server = stack.enter_context(socket.create_connection(place))
                    peers |= {client: server, server: client}
                    is_awaited[server] = False
                elif data := _received(one):
                    if one in is_awaited:
                        is_awaited[one] = False
                    else:
                        self.round_trips += not is_awaited[peers[one]]
                        if is_awaited[peers[one]] and self._sent:
                            self._sent[-1] += data
                        else:
                            self._sent.append(data)
                        is_awaited[peers[one]] = True
                    if self.silent_from is None or self.silent_from not in data:
                        peers[one].sendall(data)
                else:
                    del peers[other := peers.pop(one)]
                    other.close()


def _received(connection):
    try:
        return connection.recv(65_536)
    except ConnectionResetError:  # Its process has exited with unread data.
        return b""


class SplittingProxy(ExitStack):
    """A stand-in for Pgpool: one connection, whose plain queries go to the replica of PostgreSQL.

    The handshake is that of the primary. It understands only the simple protocol, without TLS.
    """

    def __init__(self, primary, replica):
        super().__init__()
        listener = self.enter_context(socket.create_server(("127.0.0.1", 0)))
        ports = [urlsplit(one).port for one in (primary, replica)]
        self.url = primary.replace(str(ports[0]), str(listener.getsockname()[1]))
        self.url += "?sslmode=disable&gssencmode=disable"
        (thread := threading.Thread(target=self._serve, args=(listener, ports))).start()
        self.callback(thread.join)

    def _serve(self, listener, ports):
        with listener.accept()[0] as client, ExitStack() as stack:
            servers = [
                stack.enter_context(socket.create_connection(("127.0.0.1", p))) for p in ports
            ]
            message, targets = client.recv(65_536), servers
            while message and not message.startswith(b"X"):
                for server in targets:
                    server.sendall(message)
                first, *_ = [self._answer(server) for server in targets]
                client.sendall(first)
                message = client.recv(65_536)
                text = message[5:].lstrip()
                is_read = text.startswith(b"SELECT") and b"pg_catalog" not in text
                is_for_both = text.startswith((b"BEGIN", b"COMMIT", b"ROLLBACK"))
                targets = servers if is_for_both else [servers[is_read]]

    @staticmethod
    def _answer(server):
        answer = b""
        while answer[-6:-1] != b"Z\0\0\0\5":  # ReadyForQuery
            answer += server.recv(65_536)
        return answer


class Rig(ExitStack):
    """One driver, a node, and an empty table."""

    def __init__(self, servers, driver):
        super().__init__()
        self.servers, self.driver, self.sql = servers, driver.partition("@")[0], servers.sql
        if self.driver in MYSQLCLIENT:
            self.enter_context(importable_mysqlclient())
        self.sql("DELETE FROM items", "DELETE FROM rendezvous_branches")
        servers.replicate()
        self.node = self.enter_context(TestServer(as_in_production=True))
        self.client = self.node.client("us")
        self._runner = self.enter_context(asyncio.Runner(loop_factory=asyncio.new_event_loop))

    def instrument(self, *, standalone=False, is_in_driver=False, **rule):
        kind = MysqlInstrumentor if self.servers.is_mysql else PostgresInstrumentor
        kind = SqlAlchemyInstrumentor if "+" in self.driver and not is_in_driver else kind
        rule = SqlRule(**{"service": "shop", "regions": ["us"], "timeout": 0.005} | rule)
        clients = {"client": self.client, "async_client": self.node.async_client("us")}
        patches = kind([rule], standalone=standalone, **clients)
        self.callback(patches.instrument().uninstrument)
        return patches

    def done(self, result):
        """Returns the result of a call of any driver."""

        async def wait():
            return await result

        if not inspect.isawaitable(result):
            return result
        return self._runner.run(wait(), context=contextvars.copy_context())

    @contextmanager
    def block(self, manager):
        """Enters a context manager of any driver."""
        with ExitStack() as stack:
            if hasattr(manager, "__enter__"):
                yield stack.enter_context(manager)
                return
            value = self.done(manager.__aenter__())
            stack.push(lambda *error: self.done(manager.__aexit__(*error)))
            yield value

    def connect(self, region="eu", *, autocommit=True, url=""):
        connection = Connection(self, url or self.servers.urls[region], autocommit=autocommit)
        self.callback(connection.close)
        return connection

    def catch_up(self):
        self.servers.replicate()
        self.close_branches(self.servers.markers("us"))

    def close_branches(self, markers):
        for branch_id in markers & set(self.node.open_branches()):
            contextvars.Context().run(self.client.close_branch, branch_id, region="us")


class Connection:
    """Makes the calls that an application would. `raw` is the object of the library."""

    def __init__(self, rig, url, *, autocommit):
        self._done, self._driver, self._autocommit = rig.done, rig.driver, autocommit
        self._block, self._is_closed = rig.block, False
        match rig.driver:
            case "psycopg":
                raw = psycopg.connect(url, autocommit=autocommit)
            case "psycopg_async":
                raw = psycopg.AsyncConnection.connect(url, autocommit=autocommit)
            case "psycopg2":
                raw = psycopg2.connect(url)
                raw.autocommit = autocommit
            case "asyncpg":
                raw = asyncpg.connect(url)
            case "pymysql":
                flag = pymysql.constants.CLIENT.MULTI_STATEMENTS
                options = {"autocommit": autocommit, "client_flag": flag, "ssl_disabled": True}
                raw = pymysql.connect(**mysql_options(url), **options)
            case "mysqlclient":
                connect = import_module("MySQLdb").connect
                raw = connect(**mysql_options(url), autocommit=autocommit)
            case scheme:
                create = create_async_engine if "async" in scheme else sqlalchemy.create_engine
                level = {"isolation_level": "AUTOCOMMIT"} if autocommit else {}
                url = scheme + url[url.index(":") :]
                raw = create(url, poolclass=sqlalchemy.NullPool, **level).connect()
        self.raw = self._done(raw)

    def execute(self, text):
        """Returns the rows, or else their number."""
        done, raw = self._done, self.raw
        if "+" in self._driver:
            result = done(raw.execute(sqlalchemy.text(text)))
            return list(map(tuple, result)) if result.returns_rows else result.rowcount
        if self._driver == "asyncpg":
            if not (self._autocommit or raw.is_in_transaction()):
                done(raw.execute("BEGIN"))
            if text.startswith("SELECT"):
                return list(map(tuple, done(raw.fetch(text))))
            return done(raw.execute(text))
        cursor = raw.cursor()
        try:
            done(cursor.execute(text))
            return list(done(cursor.fetchall())) if cursor.description else cursor.rowcount
        finally:
            done(cursor.close())

    def insert_many(self, ids):
        text, rows = "INSERT INTO items VALUES ({}, 0)", [(one,) for one in ids]
        if "+" in self._driver:
            named = [{"id": one} for one in ids]
            self._done(self.raw.execute(sqlalchemy.text(text.format(":id")), named))
        elif self._driver == "asyncpg":
            self._done(self.raw.executemany(text.format("$1"), rows))
        else:
            self._done(self.raw.cursor().executemany(text.format("%s"), rows))

    def pipeline(self, texts):
        with self._block(self.raw.pipeline()):
            for text in texts:
                self._done(getattr(self.raw, text)() if text.islower() else self.raw.execute(text))

    def end(self, verb):
        is_text = self._driver == "asyncpg"
        self._done(self.raw.execute(verb) if is_text else getattr(self.raw, verb)())

    def close(self):
        if not self._is_closed:
            self._is_closed = True
            self._done(self.raw.close())


def keep_on_replica(monkeypatch):
    """Makes all reads stand in for those that cannot fall back, such as a CALL."""

    async def no_fallback(*_, **__):
        return None

    monkeypatch.setattr(sql_call, "fallback_for", no_fallback)


def keep_idle_connections(monkeypatch):
    """Lets idle connections to the primary stay open, and run no periodic check."""
    for name in ("IDLE_S", "TURN_S", "CHECK_S", "QUICK_CHECK_S"):
        monkeypatch.setattr(pool_policy, name, float("inf"))
