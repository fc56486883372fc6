"""Changes datastores for the commands that set them up. Monitors use it only for checkpoints.

Each class imports its driver when it connects, so that printing a definition needs none.
"""
# ruff: noqa: PLC0415

from __future__ import annotations

import json
import time
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from pkgutil import resolve_name
from typing import TYPE_CHECKING, Any, ClassVar
from urllib.parse import parse_qsl, unquote, urlsplit

from rendezvous_raft.monitor.ports import ProbeError, ProbeMisconfigured
from rendezvous_raft.monitor.probes import sql
from rendezvous_raft.protocol import markers
from rendezvous_raft.protocol.markers import Layout
from rendezvous_raft.settings.datastores import DATASTORES
from rendezvous_raft.settings.urls import redis_error_text

if TYPE_CHECKING:
    from pymongo import AsyncMongoClient

TIMEOUT_S = 60.0
"""For each statement. Another session may hold a lock on the table."""


class Primary:
    """The server, table or bucket that takes the writes. Its coroutines raise `ProbeError`."""

    monitor_rights: ClassVar[str] = "the rights that the guide in docs/datastores lists"

    def __init__(self, url: str = "", layout: Layout = Layout.DEFAULT) -> None:
        self.url = url
        self.layout = layout

    def definition(self) -> str:
        """Returns what `prepare` creates, in the language of the datastore. Empty: nothing."""
        return ""

    async def prepare(self) -> str:
        """Creates what markers need, unless it exists. Returns a warning, or nothing."""
        return ""


class OrderedPrimary(Primary, ABC):
    """A server whose replicas apply its changes in order, so that a marker needs no data."""

    default_port: ClassVar[int]
    has_named_databases: ClassVar[bool] = True
    probe_settings: ClassVar[dict[str, object]] = {}
    """What a probe needs to know if it asks the primary itself."""
    writer_rights: ClassVar[str]

    @property
    def database(self) -> str:
        """The database that the URL names. Empty if it names none."""
        return unquote(urlsplit(self.url).path.strip("/"))

    @property
    def name(self) -> str:
        """`host:port/database`, as rules name servers. Of several hosts, it has the first."""
        first = urlsplit("//" + urlsplit(self.url).netloc.rpartition("@")[2].split(",")[0])
        return f"{first.hostname or 'localhost'}:{first.port or self.default_port}/{self.database}"

    @abstractmethod
    async def write_marker(self, service: str, branch_id: str, rule: object) -> None:
        """Writes a marker and reads it, with the rights that an instrumented application needs.

        The `prefix` or `schema` of the rule says where, if it has one.
        """


class RedisPrimary(OrderedPrimary):
    """Redis needs no preparation."""

    default_port = 6379
    has_named_databases = False
    writer_rights = f"+set +xadd +mget on the keys of markers, by default ~{markers.MARKER_PREFIX}*"
    monitor_rights = f"+info +mget +xread on the keys of markers, ~{markers.MARKER_PREFIX}*"

    @property
    def database(self) -> str:
        """The number of the database."""
        return dict(parse_qsl(urlsplit(self.url).query)).get("db") or super().database or "0"

    async def write_marker(self, service: str, branch_id: str, rule: object) -> None:
        """Sets the key, and adds an entry to the stream of the service."""
        from redis.asyncio import Redis, RedisError

        prefix = getattr(rule, "prefix", markers.MARKER_PREFIX)
        key, stream = markers.marker_key(branch_id, prefix), markers.stream_key(service, prefix)
        try:
            async with Redis.from_url(self.url) as client:
                await client.set(key, time.time_ns() // 1_000_000, ex=markers.MARKER_TTL_S)
                await client.xadd(stream, {"branch": branch_id})
                await client.mget([key])
        except (RedisError, OSError, TypeError, ValueError) as error:  # also for wrong options
            raise ProbeError(f"{self.name}: {redis_error_text(error)}") from error


class SqlPrimary(OrderedPrimary):
    """SQL databases need the table of the markers."""

    probe_settings: ClassVar[dict[str, object]] = {"primary": True}
    writer_rights = f"INSERT and SELECT on {markers.MARKER_TABLE}"
    monitor_rights = f"SELECT on {markers.MARKER_TABLE}"
    server_type: ClassVar[str]
    statements: ClassVar[tuple[str, ...]]
    insert: ClassVar[str]
    """The statement of an application, so that it needs the same rights."""
    quote: ClassVar[str]

    def definition(self) -> str:
        """Returns the statements that create the table."""
        return "\n".join(f"{statement};" for statement in self.statements)

    async def prepare(self) -> str:
        """Creates the table."""
        async with self._connected() as server:
            unsafe = ", ".join(await sql.create_marker_table(server))
        return unsafe and (
            "writes to these tables cannot be connected with a branch, because they are not"
            f" replicated as a part of their transaction: {unsafe}"
        )

    async def clean(self, older_than_s: float) -> int:
        """Deletes old markers, and returns how many."""
        async with self._connected() as server:
            return await sql.delete_old_markers(server, older_than_s)

    async def write_marker(self, service: str, branch_id: str, rule: object) -> None:
        """Inserts the row."""
        del service
        schema = getattr(rule, "schema", "")
        table = markers.MARKER_TABLE
        if schema and isinstance(schema, str):
            table = f"{self._quoted(schema)}.{table}"
        async with self._connected() as server:
            # An administrator may write to a replica of MySQL, which can break its replication.
            if not await server.accepts_writes():
                raise ProbeMisconfigured(f"{self.name} is a replica")
            await server.run(self.insert.format(table), branch_id)
            await server.run(f"SELECT branch_id FROM {table} LIMIT 0")  # noqa: S608 - quoted

    def _quoted(self, name: str) -> str:
        return self.quote + name.replace(self.quote, 2 * self.quote) + self.quote

    @asynccontextmanager
    async def _connected(self) -> AsyncIterator[sql.SqlServer]:
        server = resolve_name(self.server_type)(self.url, timeout_s=TIMEOUT_S)
        try:
            yield server
        finally:
            await server.close()


class PostgresPrimary(SqlPrimary):
    """A database of PostgreSQL."""

    server_type = "rendezvous_raft.monitor.probes.postgres:PostgresServer"
    statements = markers.POSTGRES_SCHEMA
    default_port = 5432
    insert = "INSERT INTO {} (branch_id) VALUES ($1) ON CONFLICT DO NOTHING"
    quote = '"'


class MysqlPrimary(SqlPrimary):
    """A database of MySQL or MariaDB."""

    server_type = "rendezvous_raft.monitor.probes.mysql:MysqlServer"
    statements = markers.MYSQL_SCHEMA
    default_port = 3306
    insert = "INSERT INTO {} (branch_id) VALUES (%s) ON DUPLICATE KEY UPDATE branch_id = branch_id"
    writer_rights = f"INSERT, UPDATE and SELECT on {markers.MARKER_TABLE}"
    quote = "`"


class MongoDbPrimary(OrderedPrimary):
    """MongoDB needs an index that deletes old markers, and one for each collection of a shim."""

    default_port = 27017
    writer_rights = f"the role readWrite, at least on the collection {markers.MARKER_TABLE}"
    monitor_rights = "the role read"

    @property
    def database(self) -> str:
        """The database, without the collection that may follow it."""
        return super().database.partition(".")[0]

    def definition(self) -> str:
        """Returns the commands for mongosh."""
        return (
            f"db.{markers.MARKER_TABLE}.createIndex({{{markers.MONGODB_WRITTEN_AT}: 1}},"
            f" {{expireAfterSeconds: {markers.MARKER_TTL_S}}})\n"
            f'db.{markers.MARKER_TABLE}.replaceOne({{_id: "{markers.MONGODB_HORIZON_ALLOWED}"}},'
            " {}, {upsert: true})\n"
            "// For each collection that MongoDbShim writes:\n"
            f'db.COLLECTION.createIndex({{"{markers.MONGODB_INDEX}": 1}}, {{sparse: true}})'
        )

    def connect(self) -> AsyncMongoClient[Any]:
        """Returns a client, which the caller closes. The URL may name a whole replica set."""
        from pymongo import AsyncMongoClient

        parts = urlsplit(self.url)
        is_set = "+" in parts.scheme or "," in parts.netloc or "replicaset" in parts.query.lower()
        return AsyncMongoClient(
            self.url, directConnection=None if is_set else True, timeoutMS=5_000, retryWrites=False
        )

    async def write_marker(self, service: str, branch_id: str, rule: object) -> None:
        """Inserts the document."""
        from pymongo.errors import PyMongoError

        del service, rule
        marker = {"_id": branch_id, markers.MONGODB_WRITTEN_AT: datetime.now(UTC)}
        try:
            async with self.connect() as client:
                collection = client[self.database][markers.MARKER_TABLE]
                await collection.insert_one(marker)
                await collection.find_one(branch_id)
        except (PyMongoError, ValueError) as error:
            raise ProbeError(f"{self.name}: {error}") from error

    async def prepare(self) -> str:
        """Creates the indexes."""
        from rendezvous_raft.monitor.probes import mongodb

        await mongodb.create_index(self.url)
        return ""


class S3Primary(Primary):
    """A bucket needs versioning, and a rule that deletes old markers."""

    def definition(self) -> str:
        """Returns the lifecycle rule as JSON."""
        return json.dumps({"Rules": [markers.S3_LIFECYCLE_RULE]}, indent=2)

    async def prepare(self) -> str:
        """Turns versioning on, and adds the rule."""
        from rendezvous_raft.monitor.probes import aws, s3

        bucket = aws.connect("s3", self.url)
        try:
            await s3.prepare_bucket(bucket)
        finally:
            await bucket.close()
        return ""


class DynamoDbPrimary(Primary):
    """A table needs an index only for audits, and for writers without the SDK."""

    def definition(self) -> str:
        """Returns the index as JSON."""
        updates = [{"Create": markers.dynamodb_index(self.layout)}]
        return json.dumps({"GlobalSecondaryIndexUpdates": updates}, indent=2)

    async def prepare(self) -> str:
        """Creates the index."""
        from rendezvous_raft.monitor.probes import aws, dynamodb

        table = aws.connect("dynamodb", self.url)
        try:
            await dynamodb.create_index(table, self.layout)
        finally:
            await table.close()
        return ""


def primary_types() -> dict[str, type[Primary]]:
    """Returns the class of each kind of datastore that has one."""
    return {kind: resolve_name(one.primary) for kind, one in DATASTORES.items() if one.primary}
