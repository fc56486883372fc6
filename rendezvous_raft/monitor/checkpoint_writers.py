"""Writes the markers of `checkpoints.py` to a primary, on a connection that stays open.

Each class imports its driver when it is created. Its methods raise the errors of that driver.
"""
# ruff: noqa: PLC0415

from __future__ import annotations

from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from functools import partial
from pkgutil import resolve_name
from typing import TYPE_CHECKING, Any, Protocol

from rendezvous_raft.monitor.ports import ProbeMisconfigured
from rendezvous_raft.monitor.primaries import MongoDbPrimary, MysqlPrimary, PostgresPrimary
from rendezvous_raft.protocol import markers

if TYPE_CHECKING:
    from rendezvous_raft.monitor.primaries import SqlPrimary
    from rendezvous_raft.monitor.probes.sql import SqlServer

REDIS_TTL_S = 3_600
"""Removes the checkpoints of a monitor that was killed."""


class CheckpointWriter(Protocol):
    """The primary of one datastore. It connects on first use, and again after a failure."""

    async def check_role(self) -> None:
        """Raises if the server is a replica that takes writes. Its checkpoints prove nothing."""

    async def write(self, marker: str) -> None:
        """Commits a marker."""

    async def delete(self, unneeded: Sequence[str]) -> None:
        """Deletes markers."""

    async def close(self) -> None:
        """Closes the connection."""


class _Sql:
    def __init__(self, kind: type[SqlPrimary], url: str, _probe: object) -> None:
        self._server: SqlServer = resolve_name(kind.server_type)(url)
        self._insert = kind.insert.format(markers.MARKER_TABLE)

    async def check_role(self) -> None:
        if not await self._server.is_primary():
            raise ProbeMisconfigured(f"{self._server.name} is a replica")

    async def write(self, marker: str) -> None:
        await self._server.run(self._insert, marker)

    async def delete(self, unneeded: Sequence[str]) -> None:
        listed = ", ".join(f"'{one}'" for one in unneeded)  # the monitor has made these ids
        rows = f"{markers.MARKER_TABLE} WHERE branch_id IN ({listed})"
        await self._server.run(f"DELETE FROM {rows}")  # noqa: S608

    async def close(self) -> None:
        await self._server.close()


class _Redis:
    def __init__(self, url: str, probe: Any) -> None:
        from redis.asyncio import Redis

        self._client = Redis.from_url(url)
        self._key = partial(markers.marker_key, prefix=probe.prefix)

    async def check_role(self) -> None:
        if (await self._client.info("replication")).get("role") != "master":
            raise ProbeMisconfigured("the server is a replica")

    async def write(self, marker: str) -> None:
        await self._client.set(self._key(marker), 1, ex=REDIS_TTL_S)

    async def delete(self, unneeded: Sequence[str]) -> None:
        await self._client.delete(*map(self._key, unneeded))

    async def close(self) -> None:
        await self._client.aclose()


class _MongoDb:
    def __init__(self, url: str, _probe: object) -> None:
        from pymongo import WriteConcern
        from pymongo.errors import PyMongoError

        primary = MongoDbPrimary(url)
        try:
            self._client = primary.connect()
            # A majority may be a region away, and the probe waits for the members that matter.
            database = self._client.get_database(primary.database, write_concern=WriteConcern(w=1))
        except PyMongoError as error:
            raise ProbeMisconfigured(f"not the URI of a database: {error}") from error
        self._markers = database[markers.MARKER_TABLE]

    async def check_role(self) -> None:
        """Does nothing: no secondary takes a write."""

    async def write(self, marker: str) -> None:
        await self._markers.insert_one(
            {"_id": marker, markers.MONGODB_WRITTEN_AT: datetime.now(UTC)}
        )

    async def delete(self, unneeded: Sequence[str]) -> None:
        await self._markers.delete_many({"_id": {"$in": list(unneeded)}})

    async def close(self) -> None:
        await self._client.close()


WRITERS: dict[str, Callable[[str, Any], CheckpointWriter]] = {
    "postgres": partial(_Sql, PostgresPrimary),
    "mysql": partial(_Sql, MysqlPrimary),
    "redis": _Redis,
    "mongodb": _MongoDb,
}
"""By the kind of datastore. Each takes the URL of the primary and the settings of the probe."""
