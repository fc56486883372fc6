"""Prepares and tries a database with the driver that the application has installed.

Standalone, `init` and `doctor` run in the environment of the application, without any extra. So
each class imports a driver only when it connects, and takes the first one that is there.
"""
# ruff: noqa: S608 - statements have only constants, quoted names and ids of our own

from __future__ import annotations

import asyncio
import re
from abc import ABC, abstractmethod
from collections.abc import Callable, Generator
from contextlib import ExitStack, closing, contextmanager
from datetime import UTC, datetime
from importlib import import_module
from typing import Any, ClassVar
from urllib.parse import parse_qsl, unquote, urlsplit

from rendezvous_raft.admin.servers import DEFAULT_PORTS, Server
from rendezvous_raft.protocol import markers
from rendezvous_raft.protocol.markers import MARKER_TABLE
from rendezvous_raft.settings.urls import hide_passwords, redis_error_text

TIMEOUT_S = 10
"""For connecting, and for each answer."""
Rows = list[tuple[Any, ...]]
_LIBPQ_ONLY = re.compile(
    r"(connect_timeout|keepalives\w*|tcp_user_timeout|fallback_application_name)=.*"
    r"|(channel_binding|gssencmode)=(disable|prefer)"
)
"""Options that asyncpg would send to the server as settings. None demands security."""
_FRAMEWORK_ONLY = re.compile(r"(prepared_statement_cache_size|conn_max_age|conn_health_checks)=.*")
"""Options for SQLAlchemy and Django, which no driver knows."""
_MYSQL_OPTIONS = {"ssl_ca", "ssl_cert", "ssl_key", "unix_socket"}
_MYSQL_IGNORED = {
    *("charset", "collation", "use_unicode", "binary_prefix", "autocommit", "local_infile"),
    *("connect_timeout", "read_timeout", "write_timeout", "program_name"),
}


class DatabaseError(Exception):
    """No driver is installed, or the driver has raised an error. The message has no password."""


class Database(ABC):
    """A connection to one server. Get it from `connected`, which also converts its errors.

    Args:
        server: Where to connect.
        stack: Closes the connection.
        rule: The rule of the application. Its `schema` or `prefix` says where the markers are.
    """

    drivers: ClassVar[dict[str, str]]
    """The modules that can connect, each with its name on PyPI."""
    definition: ClassVar[str] = ""
    """What `prepare` creates, in the language of the datastore."""
    writer_rights: ClassVar[str]
    cleaner_rights: ClassVar[str]
    reader_rights: ClassVar[str]

    def __init__(self, server: Server, stack: ExitStack, rule: object) -> None:
        self._server = server
        self._rule = rule
        for module in self.drivers:
            try:
                driver = import_module(module)
            except ImportError:  # also psycopg without libpq
                continue
            self._connect(driver, stack)
            return
        raise DatabaseError(
            f"no driver for {server.kind} is installed; run the command in the environment of the"
            f" application, or install {' or '.join(self.drivers.values())}"
        )

    @abstractmethod
    def _connect(self, driver: Any, stack: ExitStack) -> None: ...

    @abstractmethod
    def accepts_writes(self) -> bool:
        """Returns whether the server is a primary."""

    def prepare(self) -> None:
        """Creates what markers need, unless it exists."""
        return

    def allows_horizon(self) -> bool:
        """Returns whether writers may replace old markers by a horizon."""
        return True

    def unsafe_tables(self) -> list[str]:
        """Returns the tables that are not replicated as a part of their transaction (T7)."""
        return []

    @abstractmethod
    def write_marker(self, branch_id: str) -> None:
        """Writes a marker, with the rights that an instrumented application needs."""

    @abstractmethod
    def has_marker(self, branch_id: str) -> bool:
        """Returns whether the server shows a marker."""

    @abstractmethod
    def delete_marker(self, branch_id: str) -> None:
        """Deletes a marker, with the rights that writers need to delete old ones."""


class _Sql(Database):
    writer_rights = f"INSERT and SELECT on {MARKER_TABLE}"
    cleaner_rights = f"DELETE on {MARKER_TABLE}"
    reader_rights = f"SELECT on {MARKER_TABLE}"
    statements: ClassVar[tuple[str, ...]]
    list_unsafe: ClassVar[str]
    on_duplicate: ClassVar[str]
    quote: ClassVar[str]
    _run: Callable[[str], Rows]
    """Executes a statement, commits it, and returns its rows."""

    def prepare(self) -> None:
        if not self.allows_horizon():  # or it is complete, and the user need not own it
            for statement in self.statements:
                self._run(statement)
        self._run(f"SELECT branch_id, written_at FROM {MARKER_TABLE} LIMIT 0")

    def unsafe_tables(self) -> list[str]:
        return [str(name) for (name,) in self._run(self.list_unsafe)]

    def write_marker(self, branch_id: str) -> None:
        values = f"(branch_id) VALUES ('{branch_id}')"
        self._run(f"INSERT INTO {self._table()} {values} {self.on_duplicate}")

    def has_marker(self, branch_id: str) -> bool:
        return bool(self._run(f"SELECT 1 FROM {self._table()} WHERE branch_id = '{branch_id}'"))

    def delete_marker(self, branch_id: str) -> None:
        self._run(f"DELETE FROM {self._table()} WHERE branch_id = '{branch_id}'")

    def _schema(self) -> str:
        schema = getattr(self._rule, "schema", "")
        return schema if isinstance(schema, str) else ""

    def _table(self) -> str:
        schema = self._schema().replace(self.quote, 2 * self.quote)
        return f"{self.quote}{schema}{self.quote}.{MARKER_TABLE}" if schema else MARKER_TABLE

    def _use_dbapi(self, connection: Any, stack: ExitStack) -> None:
        cursor = stack.enter_context(closing(connection)).cursor()

        def run(statement: str) -> Rows:
            cursor.execute(statement)
            return list(cursor.fetchall()) if cursor.description else []

        self._run = run


class _Postgres(_Sql):
    drivers: ClassVar = {"psycopg": "psycopg", "psycopg2": "psycopg2", "asyncpg": "asyncpg"}
    statements = markers.POSTGRES_SCHEMA
    definition = "\n".join(f"{statement};" for statement in statements)
    list_unsafe = markers.POSTGRES_UNSAFE_TABLES
    on_duplicate = "ON CONFLICT DO NOTHING"
    quote = '"'

    def _connect(self, driver: Any, stack: ExitStack) -> None:
        is_asyncpg = driver.__name__ == "asyncpg"
        place, _, query = self._server.url.partition("?")
        options = "&".join(
            re.sub("^ssl=", "sslmode=", one)  # as SQLAlchemy spells it for asyncpg
            for one in filter(None, query.split("&"))
            if not _FRAMEWORK_ONLY.fullmatch(one)
            and not (is_asyncpg and _LIBPQ_ONLY.fullmatch(one))
        )
        url = f"{place}?{options}" if options else place
        if is_asyncpg:
            finish = stack.enter_context(asyncio.Runner()).run
            connection = finish(driver.connect(url, timeout=TIMEOUT_S, command_timeout=TIMEOUT_S))
            stack.callback(connection.terminate)
            self._run = lambda statement: list(map(tuple, finish(connection.fetch(statement))))
        else:
            connection = driver.connect(url, connect_timeout=TIMEOUT_S)
            connection.autocommit = True
            self._use_dbapi(connection, stack)

    def accepts_writes(self) -> bool:
        return not self._run("SELECT pg_is_in_recovery()")[0][0]

    def allows_horizon(self) -> bool:
        name = f"convert_from(decode('{self._table().encode().hex()}', 'hex'), 'UTF8')"
        comment = f"obj_description(to_regclass({name}), 'pg_class')"
        return bool(self._run(f"SELECT {comment} = '{markers.HORIZON_COMMENT}'")[0][0])


class _Mysql(_Sql):
    drivers: ClassVar = {"pymysql": "PyMySQL", "MySQLdb": "mysqlclient"}
    statements = markers.MYSQL_SCHEMA
    definition = "\n".join(f"{statement};" for statement in statements)
    list_unsafe = markers.MYSQL_UNSAFE_TABLES
    on_duplicate = "ON DUPLICATE KEY UPDATE branch_id = branch_id"
    writer_rights = f"INSERT, UPDATE and SELECT on {MARKER_TABLE}"
    quote = "`"

    def _connect(self, driver: Any, stack: ExitStack) -> None:
        parts = urlsplit(self._server.url)
        options: dict[str, Any] = {
            name: value for name, value in parse_qsl(parts.query) if name not in _MYSQL_IGNORED
        }
        if unknown := options.keys() - _MYSQL_OPTIONS:
            known = ", ".join(sorted(_MYSQL_OPTIONS))
            raise ValueError(f"the URL has the unknown option {min(unknown)}; known: {known}")
        tls = {name[4:]: options.pop(name) for name in list(options) if name.startswith("ssl_")}
        if tls and "ca" not in tls:
            raise ValueError("also give ssl_ca, the file with the authority of the server")
        password: str | bytes = unquote(parts.password or "")
        if driver.__name__ == "pymysql":
            password = str(password).encode()  # it would encode text as Latin-1
        elif tls:
            options["ssl_mode"] = "VERIFY_IDENTITY"  # as PyMySQL does with an authority
        connection = driver.connect(
            host=parts.hostname or "localhost",
            port=parts.port or DEFAULT_PORTS["mysql"],
            user=unquote(parts.username or "root"),
            password=password,
            database=self._server.database,
            autocommit=True,
            **dict.fromkeys(("connect_timeout", "read_timeout", "write_timeout"), TIMEOUT_S),
            **options,
            **({"ssl": tls} if tls else {}),
        )
        self._use_dbapi(connection, stack)

    def accepts_writes(self) -> bool:
        (flags,) = self._run("SELECT @@global.read_only, @@global.innodb_read_only")
        return all(str(flag) in {"0", "OFF"} for flag in flags)

    def allows_horizon(self) -> bool:
        name = self._schema().encode().hex()
        schema = f"CONVERT(X'{name}' USING utf8mb4)" if name else "DATABASE()"
        return (markers.HORIZON_COMMENT,) in self._run(
            "SELECT table_comment FROM information_schema.tables"
            f" WHERE table_schema = {schema} AND table_name = '{MARKER_TABLE}'"
        )


class _Redis(Database):
    drivers: ClassVar = {"redis": "redis"}
    _KEYS = f"on the keys of markers, by default ~{markers.MARKER_PREFIX}*"
    writer_rights = f"+set +mget +info +time {_KEYS}"
    cleaner_rights = f"+zadd +zrangebyscore +zrem +del {_KEYS}"
    reader_rights = f"+mget +info {_KEYS}"

    def _connect(self, driver: Any, stack: ExitStack) -> None:
        timeouts = dict.fromkeys(("socket_timeout", "socket_connect_timeout"), TIMEOUT_S)
        self._client = stack.enter_context(driver.Redis.from_url(self._server.url, **timeouts))

    def accepts_writes(self) -> bool:
        return bool(self._client.info("replication")["role"] == "master")

    def write_marker(self, branch_id: str) -> None:
        seconds, _ = self._client.time()
        self._client.set(self._key(branch_id), seconds * 1_000, ex=markers.MARKER_TTL_S_MIN)

    def has_marker(self, branch_id: str) -> bool:
        return self._client.mget([self._key(branch_id)])[0] is not None

    def delete_marker(self, branch_id: str) -> None:
        key = self._key(branch_id)
        self._client.zrem(f"{key}:set", key)  # first, so that a refusal leaves no set behind
        self._client.zadd(f"{key}:set", {key: 0})
        self._client.zrem(f"{key}:set", key)
        self._client.zrangebyscore(f"{key}:set", 0, 0)
        self._client.delete(key)

    def _key(self, branch_id: str) -> str:
        return markers.marker_key(branch_id, getattr(self._rule, "prefix", markers.MARKER_PREFIX))


class _MongoDb(Database):
    drivers: ClassVar = {"pymongo": "pymongo"}
    definition = (
        f"db.{MARKER_TABLE}.createIndex({{{markers.MONGODB_WRITTEN_AT}: 1}},"
        f" {{expireAfterSeconds: {markers.MARKER_TTL_S}}})\n"
        f'db.{MARKER_TABLE}.replaceOne({{_id: "{markers.MONGODB_HORIZON_ALLOWED}"}}, {{}},'
        " {upsert: true})"
    )
    writer_rights = cleaner_rights = f"the role readWrite, at least on {MARKER_TABLE}"
    reader_rights = "the role read"

    def _connect(self, driver: Any, stack: ExitStack) -> None:
        url = self._server.url
        parts = urlsplit(url)
        self._is_set = bool(
            "+" in parts.scheme or "," in parts.netloc or "replicaset" in parts.query.lower()
        )
        options = {} if self._is_set else {"directConnection": True}
        self._client = stack.enter_context(
            driver.MongoClient(url, timeoutMS=TIMEOUT_S * 1_000, retryWrites=False, **options)
        )
        self._markers = self._client[self._server.database][MARKER_TABLE]

    def accepts_writes(self) -> bool:
        return self._is_set or bool(self._client.admin.command("hello")["isWritablePrimary"])

    def prepare(self) -> None:
        at = markers.MONGODB_WRITTEN_AT
        self._markers.create_index(at, expireAfterSeconds=markers.MARKER_TTL_S)
        self._markers.replace_one({"_id": markers.MONGODB_HORIZON_ALLOWED}, {}, upsert=True)

    def allows_horizon(self) -> bool:
        return self.has_marker(markers.MONGODB_HORIZON_ALLOWED)

    def write_marker(self, branch_id: str) -> None:
        self._markers.insert_one({"_id": branch_id, markers.MONGODB_WRITTEN_AT: datetime.now(UTC)})

    def has_marker(self, branch_id: str) -> bool:
        return self._markers.find_one(branch_id) is not None

    def delete_marker(self, branch_id: str) -> None:
        self._markers.delete_one({"_id": branch_id})


DATABASES: dict[str, type[Database]] = {
    "postgres": _Postgres,
    "mysql": _Mysql,
    "redis": _Redis,
    "mongodb": _MongoDb,
}


@contextmanager
def connected(server: Server, rule: object = None) -> Generator[Database]:
    """Yields a connection to a server.

    Raises:
        DatabaseError: No driver is installed, or a call in the block has failed.
    """
    try:
        with ExitStack() as stack:
            yield DATABASES[server.kind](server, stack, rule)
    except DatabaseError:
        raise
    except Exception as error:  # noqa: BLE001 - the drivers share no class of errors
        raise DatabaseError(f"{server.name}: {type(error).__name__}: {_text(error)}") from None


@contextmanager
def connected_to_primary(server: Server, rule: object = None) -> Generator[Database]:
    """Like `connected`, but refuses a replica: in MySQL, a write there can break replication."""
    with connected(server, rule) as database:
        if not database.accepts_writes():
            raise DatabaseError(f"{server.name} is a replica")
        yield database


def _text(error: Exception) -> str:
    """Returns an error in one line. About a malformed URL, libpq repeats all or a part of it."""
    text = " ".join(redis_error_text(error).split()) or f"no answer within {TIMEOUT_S} s"
    text = re.sub(r"(percent-encoded \w+|unexpected spaces found).*", r"\1", text)
    return hide_passwords(text) if "://" in text else text
