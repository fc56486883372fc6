"""Writes, finds and deletes the markers of one database, on one member of a MongoDB replica set.

A marker is a document in the collection `rendezvous_branches`, whose `_id` is a branch id. The
collection also holds a few *notes*, which `protocol/horizon.py` describes. One is a random id of
the data, which helps to tell a lagging secondary from an unrelated server. Another is the horizon,
a time before which all writes count as visible.

A writer stores a horizon before it deletes the markers that the horizon covers. So a member that
has a write always shows one of the two. For example, a message arrives after two hours, and
`find_markers` misses its marker. `explain` then finds a later horizon, and the read goes ahead.

`instrumentor.py` and `checkpoint_writer.py` call this module after writes and before reads. The
coroutines also serve synchronous clients, because `resolved` awaits only what is awaitable.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from typing import Any

from pymongo import AsyncMongoClient, ReadPreference
from pymongo.errors import ConnectionFailure, OperationFailure, PyMongoError

from rendezvous_raft.base.proofs.names import name_of
from rendezvous_raft.base.system import Logger, clock
from rendezvous_raft.instrument.server_clock import ServerClock
from rendezvous_raft.protocol import horizon
from rendezvous_raft.protocol.call_limits import GENERATED_ID
from rendezvous_raft.protocol.markers import (
    MARKER_TABLE,
    MONGODB_BRANCHES,
    MONGODB_HORIZON_ALLOWED,
    MONGODB_INDEX,
    MONGODB_WRITTEN_AT,
    RECORDS_MAX,
    record_prefix,
)
from rendezvous_raft.tracking.blocks import suppress
from rendezvous_raft.tracking.database_identity import DatabaseIdentity
from rendezvous_raft.tracking.read_source import AbsenceReason
from rendezvous_raft.tracking.sync_async import resolved

NOTES_S = 60.0
"""How often a writer reads a database's notes. That takes two round trips, too many for each write.
The reading must recur, because it also triggers the deletion of old markers."""
NOTES_MAX = 100
"""Bounds the answer to the query for notes. A database normally has only a few."""
_WIRE_VERSION_5_0 = 13
_BAD_VALUE = 2
_DUPLICATE_KEY = 11000
_NOTES = {"_id": {"$gt": horizon.NOTE, "$lt": horizon.AFTER_NOTES}}

_log = Logger(__name__)


@dataclass(slots=True)
class DatabaseNotes:
    """What a writer remembers about a database for `NOTES_S`: its notes and its primary's clock."""

    ids: list[str] = field(default_factory=list)
    """The `_id` of each note, which is also its whole content."""
    clock: ServerClock = field(default_factory=ServerClock)
    expires_s: float = 0.0
    is_tidy: bool = False
    """Whether writes can skip `MarkerCollection.tidy` until the notes expire."""
    needs_journal: bool = False
    """Whether majority reads see a marker only after the primary has synced its journal.

    That is the case with one or two members. Unless a write asks for a sync, the primary syncs only
    every 100 ms. With more members, the secondaries form a majority, and they sync at once.
    """
    defaults_to_majority: bool = False
    """Whether the built-in write concern is `w="majority"`: from MongoDB 5.0, without arbiters.

    An administrator can set another default, but an ordinary user may not ask for that one.
    """


@dataclass(frozen=True, slots=True)
class MarkerCollection:
    """The marker collection on one member, reached through the application's client."""

    client: Any
    member: Any
    """A `Server` of pymongo."""
    database: str
    level: str = "local"
    """The read concern."""
    session: Any = None
    """The application's `ClientSession`, if the marker check must use that session's snapshot."""
    collection: str | None = None
    """For a read in a snapshot, the collection that the application reads.

    The SDK's MongoDB shim stores its markers in the application's documents, so the check searches
    that collection too.
    """
    journals: bool = False
    """Whether a write waits for the member's journal. See `DatabaseNotes.needs_journal`."""

    def origin_text(self) -> str:
        """Returns a name for the database that all members share. Empty: there is no replica set.

        It includes a host, because the name of a replica set is often just `rs0`.
        """
        name, hosts = self.member.description.replica_set_name, self.member.description.all_hosts
        return "{}@{}:{}/{}".format(name, *min(hosts), self.database) if name and hosts else ""

    def origin(self, notes: Sequence[str]) -> DatabaseIdentity:
        """Returns the identity of the member's data, given the ids of its notes."""
        servers = [self.origin_text().partition("/")[0]]
        ids = horizon.origin_ids(notes)
        # The letter "d" tells MongoDB from the other kinds of datastore.
        return DatabaseIdentity(kind="d", servers=servers, database=self.database, ids=ids)

    def name(self, terms_ago: int = 0) -> str:
        """Returns the name of a primary for the ids of its writes, or that of a predecessor.

        Each election raises the *term*, with which the election id ends. A former primary that has
        not noticed an election yet still has its old term. Empty: the member has no term.
        """
        election = self.member.description.election_id
        term = int.from_bytes(election.binary[4:]) - terms_ago if election else None
        return name_of(self.member.description.replica_set_name, self.database, term)

    async def find_markers(self, _: object, branch_ids: Sequence[str]) -> set[str]:
        """Returns the branches whose markers the member has. This is the marker check."""
        wanted, count = {"$in": list(branch_ids)}, len(branch_ids)
        found = {one["_id"] for one in await self._find({"_id": wanted}, count)}
        # A shim may have stored the missing markers in the application's documents.
        if self.collection is not None and len(found) < count:
            documents = await self._find({MONGODB_INDEX: wanted}, count, self.collection)
            found.update(entry["id"] for one in documents for entry in one[MONGODB_BRANCHES])
        return found

    async def find_records(self, caller: str) -> list[str]:
        """Returns the newest records of a caller's writes."""
        wanted = {"_id": {"$regex": f"^{record_prefix(caller)}"}}
        return [one["_id"] for one in await self._find(wanted, RECORDS_MAX, is_newest_first=True)]

    async def explain(self, _: object, missing: Mapping[str, str]) -> dict[str, AbsenceReason]:
        """Returns why each marker is missing, such as lag or deletion.

        `missing` maps each branch id to its *origin*, the identity of the database that was
        written.
        """
        notes = await self._notes()
        return self.origin(notes).explain(missing, horizon.latest(notes))

    async def insert(self, ids: Sequence[str], connection: Any = None) -> list[str]:
        """Writes markers or notes, and returns those that the collection did not have.

        Only markers store when they were written. `tidy` and the collection's TTL index, if it has
        one, use that date to delete old markers.
        """
        documents = [
            {"_id": one}
            if one.startswith(horizon.NOTE)
            else {"_id": one, MONGODB_WRITTEN_AT: _date(horizon.time_ms(one))}
            for one in ids
        ]
        present = await self._write({"insert": MARKER_TABLE, "documents": documents}, connection)
        return [one for index, one in enumerate(ids) if index not in present]

    async def ping(self) -> None:
        """Waits for an answer of the member, and logs in if its pool has no idle connection."""
        await self._command({"ping": 1})

    async def has_notes(self) -> bool:
        """Returns whether `init --apply-schema` or a writer has prepared the database."""
        try:
            return bool(await self._notes())
        except PyMongoError:  # The user may lack the right. The call reports a failed member.
            return False

    async def read_notes(self) -> DatabaseNotes:
        """Reads the notes and the member's clock.

        Ignores pymongo's errors, because the write that follows reports an unreachable member.
        """
        notes = DatabaseNotes(expires_s=clock.monotonic() + NOTES_S)
        try:
            notes.ids = await self._notes()
            hello = await self._command({"hello": 1})
            now = hello["localTime"]
            notes.needs_journal = len(hello.get("hosts", ())) in (1, 2)
            notes.clock = ServerClock(int(now.replace(tzinfo=UTC).timestamp() * 1_000))
            is_recent = hello["maxWireVersion"] >= _WIRE_VERSION_5_0
            notes.defaults_to_majority = is_recent and not hello.get("arbiters")
        except (PyMongoError, KeyError) as error:
            if isinstance(error, ConnectionFailure):
                notes.expires_s, notes.is_tidy = 0.0, True  # The next write asks again.
        notes.clock.stay_after(horizon.latest(notes.ids))
        return notes

    async def tidy(self, notes: DatabaseNotes) -> None:
        """Stores a missing id of the data, and deletes a batch of old markers if that is allowed.

        The note `MONGODB_HORIZON_ALLOWED` allows the deletion. That note says that the monitors
        understand horizons.
        """
        notes.is_tidy = True
        try:
            if not horizon.origin_ids(notes.ids):
                await self.insert([horizon.ORIGIN + notes.clock.ulid()])
                notes.ids = await self._notes()
            if MONGODB_HORIZON_ALLOWED in notes.ids and notes.clock.is_known:
                deleted_count = await self._delete_some(notes)
                # After a full batch, more old markers may remain for the next write to delete.
                notes.is_tidy = deleted_count < horizon.DELETED_AT_ONCE_MAX
        except PyMongoError as error:
            _log.warning("Old markers in %s are not deleted: %s", self.database, error)

    async def _delete_some(self, notes: DatabaseNotes) -> int:
        """Raises the horizon if due, deletes a batch of older markers, and returns their number."""
        now_ms, latest = notes.clock.now_ms(), horizon.latest(notes.ids)
        if horizon.is_due(latest, now_ms):
            await self._delete(horizon.superseded(notes.ids))
            latest = horizon.as_digits(now_ms - horizon.AGE_MS)
            await self.insert([horizon.HORIZON + latest])
            notes.ids = await self._notes()
        is_old = {
            MONGODB_WRITTEN_AT: {"$lt": _date(horizon.time_ms(latest))},
            "_id": {"$regex": GENERATED_ID},
        }
        found = await self._find(is_old, horizon.DELETED_AT_ONCE_MAX)
        if old := horizon.covered([one["_id"] for one in found], latest):
            await self._delete(old)
        return len(old)

    async def _delete(self, ids: Sequence[str]) -> None:
        deletes = [{"q": {"_id": {"$in": list(ids)}}, "limit": 0}]
        await self._write({"delete": MARKER_TABLE, "deletes": deletes})

    async def _notes(self) -> list[str]:
        return [one["_id"] for one in await self._find(_NOTES, NOTES_MAX)]

    async def _find(
        self,
        query: dict[str, Any],
        count: int,
        collection: str = MARKER_TABLE,
        *,
        is_newest_first: bool = False,
    ) -> Any:
        """Runs a query that leaves no cursor open. The strict Stable API has no `distinct`."""
        command: dict[str, Any] = {"find": collection, "filter": query}
        command |= {"projection": dict.fromkeys(query, 1), "batchSize": count, "singleBatch": True}
        if is_newest_first:
            command |= {"sort": {"_id": -1}, "limit": count}
        if self.session is None:
            command["readConcern"] = {"level": self.level}
        return (await self._command(command))["cursor"]["firstBatch"]

    async def _write(self, command: dict[str, Any], connection: Any = None) -> list[int]:
        """Runs a command, and returns the indexes of the documents that existed already."""
        # The writer must not wait for the secondaries.
        concern = {"w": 1, "j": True} if self.journals else {"w": 1}
        options = {"ordered": False, "writeConcern": concern}
        try:
            answer = await self._command(command | options, connection)
        except OperationFailure as failure:
            if not (self.journals and failure.code == _BAD_VALUE):
                raise
            # A storage engine without a journal refuses the option.
            return await replace(self, journals=False)._write(command, connection)  # noqa: SLF001
        for error in answer.get("writeErrors", ()):
            if error["code"] != _DUPLICATE_KEY:
                raise OperationFailure(error["errmsg"], error["code"])
        return [error["index"] for error in answer.get("writeErrors", ())]

    async def _command(self, command: dict[str, Any], connection: Any = None) -> Any:
        """Sends a command to the member. The public methods of pymongo could select another one."""
        client, session = self.client, self.session
        is_write = "writeConcern" in command or (session is not None and session.in_transaction)
        preference = ReadPreference.PRIMARY if is_write else ReadPreference.PRIMARY_PREFERRED

        def send(used: Any) -> Any:
            options = {"session": session, "client": client, "publish_events": False}
            return used.command(self.database, command, preference, **options)

        # `suppress` keeps the instrumentation from treating this command as the application's.
        with suppress():
            if connection is not None:
                return await resolved(send(connection))
            checkout = client._checkout(self.member, session)  # noqa: SLF001
            if isinstance(client, AsyncMongoClient):
                async with checkout as used:
                    return await send(used)
            with checkout as used:
                return send(used)


def _date(time_ms: int) -> datetime:
    return datetime.fromtimestamp(time_ms / 1_000, UTC)
