"""The calls of a small application, with each library. None of them touches the user's data."""
# ruff: noqa: S608 - statements have only constants, quoted names and ids of our own

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack, closing
from contextvars import copy_context
from functools import cache, partial
from importlib import import_module
from typing import Any, Protocol
from uuid import uuid4

from rendezvous_raft.base.settings.servers import Server
from rendezvous_raft.instrument.ordered import checkpoint
from rendezvous_raft.instrument.rule import Rule
from rendezvous_raft.instrument.sql.language.dialects import MYSQL, POSTGRES
from rendezvous_raft.monitor.driver_options import connect_arguments
from rendezvous_raft.monitor.primaries import TIMEOUT_S, is_replica_set, marker_table, redis_client
from rendezvous_raft.protocol.markers import DOCTOR_PREFIX, MARKER_PREFIX, MARKER_TABLE

KEY_TTL_S = 3_600
"""How long the key that a rehearsal writes stays in Redis."""
_OWN_ID = DOCTOR_PREFIX + uuid4().hex
_UNAUTHORIZED = 13
_Run = Callable[[str], Sequence[Any]]
"""Executes a statement with autocommit, and returns its rows."""


class Client(Protocol):
    """The application's connection to one server."""

    def write(self) -> None:
        """Makes a call that the instrumentation has to take for a write."""

    def shows(self, branch_id: str) -> bool:
        """Reads, and returns whether the result has the write with this marker."""
        ...

    def answerer(self) -> object:
        """Reads, and returns what tells the server that has answered from others."""


def connect(
    servers: Sequence[Server],
    rule: Rule,
    stack: ExitStack,
    *,
    driver: str,
    mapper: str,
    needed: Iterable[int],
) -> Sequence[Client]:
    """Returns a client for the primary, and one for each replica. The stack closes them.

    The SQL clients with the `needed` numbers log in at once, and all others on first use.
    """
    module = import_module(driver)
    if driver == "redis":
        return [_Redis(module, one, rule, stack) for one in servers]
    if driver == "pymongo":
        return [_MongoDb(module, one, stack, is_reader=n > 0) for n, one in enumerate(servers)]
    runner = stack.enter_context(closing(asyncio.Runner()))

    def finish(work: Any) -> Any:
        return runner.run(work, context=copy_context())

    options = [connect_arguments(one, driver, TIMEOUT_S) for one in servers]
    dialect = "mysql" if servers[0].kind == "mysql" else "postgresql"
    if mapper == "django":
        runs = _with_django(module, dialect, options, stack)
    elif mapper:
        runs = [_with_sqlalchemy(driver, dialect, one, stack, finish) for one in options]
    else:
        runs = [_on_first_use(partial(_with_driver, module, one, stack, finish)) for one in options]
    for number in needed:
        runs[number]("SELECT 1")
    return [SqlClient(run, servers[0].kind, rule) for run in runs]


class SqlClient:
    """The `Client` for PostgreSQL and MySQL."""

    def __init__(self, run: _Run, kind: str, rule: Rule) -> None:
        self._run, self._is_mysql, self._table = run, kind == "mysql", marker_table(kind, rule)

    def write(self) -> None:
        """See `Client.write`."""
        nothing = "SELECT '' FROM (SELECT 1) AS one WHERE 1 = 0"
        self._run(f"INSERT INTO {self._table} (branch_id) {nothing}")

    def shows(self, branch_id: str) -> bool:
        """See `Client.shows`."""
        return bool(self._run(f"SELECT 1 FROM {self._table} WHERE branch_id = '{branch_id}'"))

    def answerer(self) -> object:
        """See `Client.answerer`."""
        # These bits are the server's id and start time. A query of @@server_id never falls back.
        name = "UUID_SHORT() >> 24" if self._is_mysql else "pg_postmaster_start_time()"
        return self._run(f"SELECT {name}, count(*) FROM {self._table} WHERE branch_id = ''")[0][0]

    def isolation(self) -> str:
        """Returns the level of a transaction that names none, such as READ COMMITTED."""
        rows = self._run((MYSQL if self._is_mysql else POSTGRES).isolation)
        return str(rows[0][-1]).upper().replace("-", " ")


class _Redis:
    def __init__(self, redis: Any, server: Server, rule: Rule, stack: ExitStack) -> None:
        self._client = stack.enter_context(redis_client(redis, server, TIMEOUT_S))
        self._key = getattr(rule, "prefix", MARKER_PREFIX) + _OWN_ID
        self._answerer: object = None
        self._client.parse_response = partial(self._parse, self._client.parse_response)

    def write(self) -> None:
        self._client.time()  # Writers need this privilege, but do not report its lack.
        self._client.set(self._key, 1, ex=KEY_TTL_S)

    def shows(self, branch_id: str) -> bool:
        del branch_id  # It stands for a counter, so the key is better evidence.
        return self._client.mget([self._key])[0] is not None

    def answerer(self) -> object:
        self.shows("")
        return self._answerer

    def _parse(self, parse: Any, connection: Any, *arguments: Any, **options: Any) -> Any:
        """Notes the connection of each answer, because no read of Redis names its server."""
        self._answerer = [getattr(connection, name, "") for name in ("host", "port", "path")]
        return parse(connection, *arguments, **options)


class _MongoDb:
    """Uses a collection that does not exist, because the hooks leave that of the markers alone."""

    def __init__(self, pymongo: Any, server: Server, stack: ExitStack, *, is_reader: bool) -> None:
        options: dict[str, object] = {"timeoutMS": None, "socketTimeoutMS": TIMEOUT_S * 1_000}
        if not is_replica_set(server.url):
            options["directConnection"] = True
        client = stack.enter_context(pymongo.MongoClient(server.url, **options))
        self._refusal, modes = pymongo.errors.OperationFailure, pymongo.ReadPreference
        # A majority would wait for the replicas, which may be stuck.
        self._database = client.get_database(
            server.database, read_preference=modes.PRIMARY, write_concern=pymongo.WriteConcern(w=1)
        )
        mode = modes.SECONDARY if is_reader else modes.PRIMARY
        self._collection = self._database.get_collection(_OWN_ID, read_preference=mode)

    def write(self) -> None:
        if not self._is_allowed(lambda: self._collection.delete_one({"_id": _OWN_ID})):
            checkpoint(self._database)

    def shows(self, branch_id: str) -> bool:
        self.answerer()
        return self._database[MARKER_TABLE].find_one(branch_id) is not None

    def answerer(self) -> object:
        cursor = self._collection.find()
        self._is_allowed(lambda: list(cursor))  # The hooks have run before a refusal.
        return cursor.address

    def _is_allowed(self, call: Callable[[], object]) -> bool:
        """Makes a call. The role of the application may name each of its collections."""
        try:
            call()
        except self._refusal as error:
            if error.code != _UNAUTHORIZED:
                raise
            return False
        return True


def _with_django(
    driver: Any, dialect: str, options: Sequence[dict[str, Any]], stack: ExitStack
) -> list[_Run]:
    aliases = ["default", *(f"replica{number}" for number in range(1, len(options)))]
    if driver.__name__ == "pymysql" and "MySQLdb" not in sys.modules:
        driver.install_as_MySQLdb()
    if not (settings := import_module("django.conf").settings).configured:
        databases = [
            {
                "ENGINE": f"django.db.backends.{dialect}",
                "NAME": one.get("dbname") or one["database"],
                "OPTIONS": one,
            }
            for one in options
        ]
        # Django would set its time zone on a server that has another, and a pooler may keep that.
        settings.configure(
            DATABASES=dict(zip(aliases, databases, strict=True)), USE_TZ=False, TIME_ZONE=None
        )
    connections = import_module("django.db").connections
    stack.callback(connections.close_all)
    return [_with_cursors(connections[alias]) for alias in aliases]


def _with_sqlalchemy(
    driver: str,
    dialect: str,
    options: dict[str, Any],
    stack: ExitStack,
    finish: Callable[[Any], Any],
) -> _Run:
    sqlalchemy, url = import_module("sqlalchemy"), f"{dialect}+{driver.lower()}://"
    if is_async := driver == "asyncpg":  # with unnamed statements, which leave a pooler as it is
        options |= {"prepared_statement_cache_size": 0, "prepared_statement_name_func": str}
        create = import_module("sqlalchemy.ext.asyncio").create_async_engine
    else:
        create = sqlalchemy.create_engine
    engine = create(url, connect_args=options, isolation_level="AUTOCOMMIT")
    engine = engine.sync_engine if is_async else engine

    def call(function: Callable[[], Any]) -> Any:
        return finish(sqlalchemy.util.greenlet_spawn(function)) if is_async else function()

    def run(statement: str) -> Sequence[Any]:
        with engine.connect() as connection:
            result = connection.execute(sqlalchemy.text(statement))
            return list(result) if result.returns_rows else []

    stack.callback(call, engine.dispose)
    return lambda statement: call(lambda: run(statement))


def _on_first_use(log_in: Callable[[], _Run]) -> _Run:
    once = cache(log_in)
    return lambda statement: once()(statement)


def _with_driver(
    driver: Any, options: dict[str, Any], stack: ExitStack, finish: Callable[[Any], Any]
) -> _Run:
    if driver.__name__ == "asyncpg":
        connection = finish(driver.connect(**options))
        stack.callback(lambda: finish(connection.close()))
        return lambda statement: finish(connection.fetch(statement))
    connection = stack.enter_context(closing(driver.connect(**options)))
    if callable(connection.autocommit):  # MySQL
        connection.autocommit(1)
    else:
        connection.autocommit = True
    return _with_cursors(connection)


def _with_cursors(connection: Any) -> _Run:
    def run(statement: str) -> Sequence[Any]:
        with connection.cursor() as cursor:
            cursor.execute(statement)
            return list(cursor.fetchall()) if cursor.description else []

    return run
