"""Describes each kind of datastore once. Commands, settings and benchmarks read this table.

The table names classes as text, so that only the driver of a datastore in use is imported. Another
package adds a probe with an entry point in the group `rendezvous_probe`
(docs/datastores/others.md).
"""

from __future__ import annotations

from typing import NamedTuple

DEFAULT_PORTS = {"redis": 6379, "postgres": 5432, "mysql": 3306, "mongodb": 27017}
"""The kinds of datastores whose replicas apply changes in order."""
PROBE_GROUP = "rendezvous_probe"
MONITOR_FILE = "rendezvous-monitor.toml"
"""The settings of the monitors, which `rendezvous init` writes and `rendezvous doctor` reads."""


class Datastore(NamedTuple):
    """The parts of this package that serve one kind of datastore."""

    probe: str
    """Its `ProbeSettings`, for monitors."""
    extra: str = ""
    """The extra that installs the driver of the probe."""
    drivers: tuple[str, ...] = ()
    """The modules of that extra."""
    schemes: tuple[str, ...] = ()
    """What its URLs begin with."""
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
        instrumentor="rendezvous_raft.instrument.redis:RedisInstrumentor",
        instrumented=("redis",),
    ),
    "postgres": Datastore(
        extra="postgres",
        drivers=("asyncpg",),
        schemes=("postgresql", "postgres"),
        probe="rendezvous_raft.monitor.settings:PostgresProbeConfig",
        instrumentor="rendezvous_raft.instrument.sql:PostgresInstrumentor",
        instrumented=("asyncpg", "psycopg", "psycopg2"),
    ),
    "mysql": Datastore(
        extra="mysql",
        drivers=("pymysql",),
        schemes=("mysql", "mariadb"),
        probe="rendezvous_raft.monitor.settings:MysqlProbeConfig",
        instrumentor="rendezvous_raft.instrument.sql:MysqlInstrumentor",
        instrumented=("MySQLdb", "pymysql"),
    ),
    "mongodb": Datastore(
        extra="mongodb",
        drivers=("pymongo", "bson"),
        schemes=("mongodb", "mongodb+srv"),
        probe="rendezvous_raft.monitor.settings:MongoDbProbeConfig",
        instrumentor="rendezvous_raft.instrument.mongodb:MongoDbInstrumentor",
        instrumented=("pymongo",),
    ),
    "s3": Datastore(
        extra="aws",
        drivers=("boto3", "botocore"),
        schemes=("s3",),
        probe="rendezvous_raft.monitor.settings:S3ProbeConfig",
        instrumentor="rendezvous_raft.instrument.s3:S3Instrumentor",
        instrumented=("boto3",),
    ),
    "dynamodb": Datastore(
        extra="aws",
        drivers=("boto3", "botocore"),
        schemes=("dynamodb",),
        probe="rendezvous_raft.monitor.settings:DynamoDbProbeConfig",
        instrumentor="rendezvous_raft.instrument.dynamodb:DynamoDbInstrumentor",
        instrumented=("botocore.session",),  # PynamoDB never imports boto3
    ),
    "embedded": Datastore(probe="rendezvous_raft.monitor.settings:EmbeddedProbeConfig"),
}
"""The datastores of this package, by their kind."""


def installed_datastores() -> dict[str, Datastore]:
    """Returns `DATASTORES`, and then those of other packages, which cannot replace one of ours."""
    from importlib.metadata import entry_points  # noqa: PLC0415 - loads slowly

    others = (entry for entry in entry_points(group=PROBE_GROUP) if entry.name not in DATASTORES)
    return DATASTORES | {entry.name: Datastore(probe=entry.value) for entry in others}
