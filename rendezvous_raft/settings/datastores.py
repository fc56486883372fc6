"""Describes each kind of datastore once. Commands, settings and benchmarks read this table.

The table names classes as text, so that only the driver of a datastore in use is imported. Another
package adds a probe with an entry point in the group `rendezvous_probe`
(docs/datastores/others.md).
"""

from __future__ import annotations

from dataclasses import dataclass, field
from itertools import cycle
from urllib.parse import parse_qsl, unquote, urlsplit

from rendezvous_raft.settings.urls import split_url

DEFAULT_PORTS = {"redis": 6379, "postgres": 5432, "mysql": 3306, "mongodb": 27017}
"""The kinds of datastores whose replicas apply changes in order."""
PROBE_GROUP = "rendezvous_probe"
MONITOR_FILE = "rendezvous-monitor.toml"
"""The settings of the monitors, which `rendezvous init` writes and `rendezvous doctor` reads."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Datastore:
    """The parts of this package that serve one kind of datastore."""

    probe: str
    """Its `ProbeSettings`, for monitors."""
    extra: str = ""
    """The extra that installs the driver of the probe."""
    drivers: tuple[str, ...] = ()
    """The modules of that extra."""
    schemes: tuple[str, ...] = ()
    """What its URLs begin with."""
    dev_store: str = ""
    """Its `ReplicatedStore`, for the demo and the benchmark."""
    instrumentor: str = ""
    """Its `Instrumentor`, for the table of its kind in a file of rules."""
    instrumented: tuple[str, ...] = ()
    """The modules after whose import the instrumentor loads."""


DATASTORES = {
    "redis": Datastore(
        extra="redis",
        drivers=("redis",),
        schemes=("redis", "rediss"),
        probe="rendezvous_raft.monitor.settings:RedisProbeConfig",
        dev_store="rendezvous_raft.lab.stores.redis:RedisStore",
        instrumentor="rendezvous_raft.instrument.redis:RedisInstrumentor",
        instrumented=("redis",),
    ),
    "postgres": Datastore(
        extra="postgres",
        drivers=("asyncpg",),
        schemes=("postgresql", "postgres"),
        probe="rendezvous_raft.monitor.settings:PostgresProbeConfig",
        dev_store="rendezvous_raft.lab.stores.sql:PostgresStore",
        instrumentor="rendezvous_raft.instrument.sql:PostgresInstrumentor",
        instrumented=("asyncpg", "psycopg", "psycopg2"),
    ),
    "mysql": Datastore(
        extra="mysql",
        drivers=("pymysql",),
        schemes=("mysql", "mariadb"),
        probe="rendezvous_raft.monitor.settings:MysqlProbeConfig",
        dev_store="rendezvous_raft.lab.stores.sql:MysqlStore",
        instrumentor="rendezvous_raft.instrument.sql:MysqlInstrumentor",
        instrumented=("MySQLdb", "pymysql"),
    ),
    "mongodb": Datastore(
        extra="mongodb",
        drivers=("pymongo", "bson"),
        schemes=("mongodb", "mongodb+srv"),
        probe="rendezvous_raft.monitor.settings:MongoDbProbeConfig",
        dev_store="rendezvous_raft.lab.stores.mongodb:MongoDbStore",
        instrumentor="rendezvous_raft.instrument.mongodb:MongoDbInstrumentor",
        instrumented=("pymongo",),
    ),
    "s3": Datastore(
        extra="aws",
        drivers=("boto3", "botocore"),
        schemes=("s3",),
        probe="rendezvous_raft.monitor.settings:S3ProbeConfig",
        dev_store="rendezvous_raft.lab.stores.s3:S3Store",
        instrumentor="rendezvous_raft.instrument.s3:S3Instrumentor",
        instrumented=("boto3",),
    ),
    "dynamodb": Datastore(
        extra="aws",
        drivers=("boto3", "botocore"),
        schemes=("dynamodb",),
        probe="rendezvous_raft.monitor.settings:DynamoDbProbeConfig",
        dev_store="rendezvous_raft.lab.stores.dynamodb:DynamoDbStore",
        instrumentor="rendezvous_raft.instrument.dynamodb:DynamoDbInstrumentor",
        instrumented=("botocore.session",),  # PynamoDB never imports boto3
    ),
    "embedded": Datastore(probe="rendezvous_raft.monitor.settings:EmbeddedProbeConfig"),
}
"""The datastores of this package, by their kind."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Server:
    """A primary or a replica, with one of its databases."""

    kind: str
    region: str = ""
    url: str = field(repr=False)
    """With its password."""

    @property
    def has_named_databases(self) -> bool:
        """Whether the name of a database tells it from those of other applications."""
        return self.kind != "redis"

    @property
    def database(self) -> str:
        """The database that the URL names. Empty if it names none."""
        parts = split_url(self.url)
        path = unquote(parts.path.strip("/"))
        if self.kind == "redis":
            return dict(parse_qsl(parts.query)).get("db") or path or "0"
        if self.kind == "postgres":
            return path or dict(parse_qsl(parts.query)).get("dbname", "")
        return path.partition(".")[0] if self.kind == "mongodb" else path

    @property
    def user(self) -> str:
        """The user that the URL names. Empty if it names none."""
        parts = split_url(self.url)
        return dict(parse_qsl(parts.query)).get("user") or unquote(parts.username or "")

    @property
    def addresses(self) -> list[tuple[str, int]]:
        """Each host or Unix socket, with its port. An empty host is the driver's default."""
        parts = split_url(self.url)
        listed = [urlsplit(f"//{one}") for one in parts.netloc.rpartition("@")[2].split(",")]
        hosts = [unquote(one.hostname or "") for one in listed]
        ports = [one.port or DEFAULT_PORTS[self.kind] for one in listed]
        options = dict(parse_qsl(parts.query))
        if self.kind == "mysql" and "unix_socket" in options:
            hosts = [options["unix_socket"]]
        elif self.kind == "postgres":
            hosts = options["host"].split(",") if "host" in options else hosts
            given = options.get("port", "").split(",")
            ports = list(map(int, given)) if all(map(str.isdecimal, given)) else ports
        return list(zip(hosts, cycle(ports)))

    @property
    def name(self) -> str:
        """`host:port/database`, as rules name servers. Of several hosts, it has the first."""
        return f"{self.address}/{self.database}"

    @property
    def address(self) -> str:
        """The `host:port` of `name`."""
        host, port = self.addresses[0]
        return f"{host or 'localhost'}:{port}"


def installed_datastores() -> dict[str, Datastore]:
    """Returns `DATASTORES`, and then those of other packages, which cannot replace one of ours."""
    from importlib.metadata import entry_points  # noqa: PLC0415 - loads slowly

    others = (entry for entry in entry_points(group=PROBE_GROUP) if entry.name not in DATASTORES)
    return DATASTORES | {entry.name: Datastore(probe=entry.value) for entry in others}
