"""Probes MongoDB for markers: documents of `rendezvous_branches`, and the lists `_rv` of the shims.

Members of a replica set apply changes in order, and each change of a document as a whole (B25). The
probe connects to each member directly, and asks with the read concern `majority`: a failover cannot
undo what it finds.
"""

from __future__ import annotations

import asyncio
import socket
import time
from collections.abc import AsyncGenerator, Mapping, Sequence
from datetime import UTC
from itertools import chain
from typing import Any

from pymongo import AsyncMongoClient
from pymongo.errors import ConfigurationError, InvalidURI, OperationFailure, PyMongoError
from pymongo.read_concern import ReadConcern
from pymongo.uri_parser import parse_host, parse_uri

from rendezvous_raft.base.settings.urls import unreadable_files
from rendezvous_raft.monitor.ports import (
    Marker,
    PendingBranch,
    ProbeError,
    ProbeMisconfigured,
    ProbeResult,
)
from rendezvous_raft.monitor.probes.endpoint import SAMPLES, finish_all
from rendezvous_raft.monitor.probes.intersection import EndpointAnswer, intersect
from rendezvous_raft.protocol import horizon
from rendezvous_raft.protocol.markers import (
    MARKER_TABLE,
    MARKER_TTL_S,
    MONGODB_BRANCHES,
    MONGODB_HORIZON_ALLOWED,
    MONGODB_INDEX,
    MONGODB_WRITTEN_AT,
)
from rendezvous_raft.types import BranchId, Service

BATCH_MAX = 500
ANSWER_TIMEOUT_MS = 2_000
"""Timeout for connecting and for an answer. Shorter than the monitor's own timeout for a probe."""
FEED_WAIT_MS = 1_000
"""How long a member waits for a change before it answers that there is none."""
INDEX_TIMEOUT_MS = 600_000
"""A large collection takes a while."""
Document = Mapping[str, Any]
_UNAUTHORIZED = 13
_FORBIDDEN = {_UNAUTHORIZED, 18}
"""Codes of the errors Unauthorized and AuthenticationFailed."""


class MemberCollection:
    """One collection on one member of a replica set. Connects on first use.

    Args:
        uri: `mongodb://HOST:PORT/DATABASE.COLLECTION`, with the options of a MongoDB URI. Without
            a collection, it is that of the markers.
        timeout_ms: Timeout for each answer.

    Raises:
        ProbeMisconfigured: The URI is malformed, or names several members.
    """

    def __init__(self, uri: str, *, timeout_ms: int = ANSWER_TIMEOUT_MS) -> None:
        try:
            if uri.startswith("mongodb+srv:"):
                raise ProbeMisconfigured("give each member its own endpoint, without +srv")
            parts = parse_uri(uri)
        except (InvalidURI, ConfigurationError, ValueError) as error:
            raise ProbeMisconfigured(f"not a MongoDB URI: {error}") from error
        except OSError as error:
            raise ProbeMisconfigured(f"{error.strerror}{unreadable_files(uri)}") from error
        if len(parts["nodelist"]) != 1 or not parts["database"]:
            raise ProbeMisconfigured(
                "give each member its own endpoint: mongodb://HOST:PORT/DATABASE[.COLLECTION]"
            )
        self.uri = uri
        self.member = "{}:{}".format(*parts["nodelist"][0])
        """`host:port`."""
        self.client: AsyncMongoClient[Any] = AsyncMongoClient(
            uri,
            directConnection=True,
            # The monitor has its own back-off and must see every failure.
            retryReads=False,
            serverSelectionTimeoutMS=ANSWER_TIMEOUT_MS,
            connectTimeoutMS=ANSWER_TIMEOUT_MS,
            socketTimeoutMS=timeout_ms,
        )
        database = self.client.get_database(parts["database"], read_concern=ReadConcern("majority"))
        self.collection = database[parts["collection"] or MARKER_TABLE]
        self.markers = database[MARKER_TABLE]
        self.has_lists = self.collection.name != MARKER_TABLE
        """Whether the URI names a collection that a shim writes."""

    def tolerates(self, error: PyMongoError) -> bool:
        """Returns whether an error only says that the user is limited to the shim's collection."""
        return self.has_lists and getattr(error, "code", None) == _UNAUTHORIZED


class MongoDbProbe:
    """Asks every member of a region for the branches, and combines the answers (V2).

    Args:
        uris: A URI for each collection of the service on each member.

    Raises:
        ProbeMisconfigured: A URI is malformed, or a member lacks the URI of a collection.
    """

    replicates_in_order = True
    """See `OrderedProbe`."""

    def __init__(self, uris: Sequence[str]) -> None:
        self._members: dict[str, list[MemberCollection]] = {}
        for one in map(MemberCollection, uris):
            self._members.setdefault(one.member, []).append(one)
        names = [{one.collection.full_name for one in own} for own in self._members.values()]
        if missing := set[str]().union(*names) - names[0].intersection(*names):
            raise ProbeMisconfigured(
                f"give an endpoint with the collection {min(missing)} for each of the members"
                f" {', '.join(self._members)}"
            )

    @property
    def datastore(self) -> str:
        """`mongodb`."""
        return "mongodb"

    @property
    def batch_max(self) -> int:
        """Largest number of branches in one query."""
        return BATCH_MAX

    @property
    def endpoints(self) -> tuple[str, ...]:
        """`host:port` of each member."""
        return tuple(self._members)

    async def check(self) -> tuple[str, ...]:
        """Checks the permissions, and warns if the index is missing.

        Raises:
            ProbeMisconfigured: The user may not read the collection, or an endpoint leads to
                several members.
            ProbeError: A member does not answer.
        """
        await finish_all(_check_is_one_member(own[0]) for own in self._members.values())
        places = list(chain.from_iterable(self._members.values()))
        warnings = await asyncio.gather(
            *(_check(one) for one in places if one.has_lists), *map(_check_markers, places)
        )
        return tuple(dict.fromkeys(warning for warning in warnings if warning))

    async def find_many(self, pending: Sequence[PendingBranch]) -> ProbeResult:
        """Sends one query to every member, concurrently."""
        branch_ids = [branch.branch_id for branch in pending]
        answers = await asyncio.gather(
            *(_ask(member, own, branch_ids) for member, own in self._members.items())
        )
        return intersect(pending, answers)

    async def follow(self, endpoint: str, _: Service) -> AsyncGenerator[Sequence[BranchId], None]:
        """Reads the change stream of one member, from now on. See `FollowingProbe`."""
        own = self._members[endpoint]
        first, named = own[0], [one.collection for one in own]
        try:
            try:
                stream = await _watch([*named, *(one.markers for one in own)])
            except OperationFailure as error:
                if not first.tolerates(error):
                    raise
                stream = await _watch(named)
            async with stream as changes:
                while changes.alive:
                    change = await changes.try_next()
                    yield [] if change is None else _listed(change)
        except PyMongoError as error:
            raise _fault(first, error) from error

    async def list_markers(self) -> AsyncGenerator[Sequence[Marker], None]:
        """Reads all markers on the first member. See `ListingProbe`."""
        query, fields = {MONGODB_INDEX: {"$exists": True}}, {"_id": 0, MONGODB_BRANCHES: 1}
        own = next(iter(self._members.values()))
        async for document in _markers(own, {MONGODB_WRITTEN_AT: {"$type": "date"}}):
            written_at = document[MONGODB_WRITTEN_AT].replace(tzinfo=UTC)
            yield [Marker(BranchId(document["_id"]), written_at.timestamp())]
        for one in (one for one in own if one.has_lists):
            try:
                async for document in one.collection.find(query, fields):
                    yield [
                        Marker(BranchId(entry["id"]), float(entry["at"]))
                        for entry in document[MONGODB_BRANCHES]
                    ]
            except PyMongoError as error:
                raise _fault(one, error) from error

    async def close(self) -> None:
        """Closes the connections."""
        for one in chain.from_iterable(self._members.values()):
            await one.client.close()


async def create_index(uri: str) -> None:
    """Creates the index that deletes old markers, and that of `_rv` if the URI has a collection.

    Args:
        uri: `mongodb://HOST:PORT/DATABASE.COLLECTION` of the primary.

    Raises:
        ProbeMisconfigured: The URI is malformed, or the user may not create an index.
        ProbeError: MongoDB does not answer, or the member is not the primary.
    """
    place = MemberCollection(uri, timeout_ms=INDEX_TIMEOUT_MS)
    try:
        if place.has_lists:
            await place.collection.create_index(MONGODB_INDEX, sparse=True)
        await place.markers.create_index(MONGODB_WRITTEN_AT, expireAfterSeconds=MARKER_TTL_S)
        allowed = {"_id": MONGODB_HORIZON_ALLOWED}
        await place.markers.replace_one(allowed, allowed, upsert=True)
    except PyMongoError as error:
        raise _fault(place, error) from error
    finally:
        await place.client.close()


async def _ask(
    member: str, collections: Sequence[MemberCollection], branch_ids: Sequence[BranchId]
) -> EndpointAnswer:
    """Returns the branches that one of the collections of a member has."""
    started = time.monotonic()
    found: set[BranchId] = set()
    query, fields = {MONGODB_INDEX: {"$in": branch_ids}}, {"_id": 0, MONGODB_INDEX: 1}
    try:
        async for marker in _markers(collections, {"_id": {"$in": branch_ids}}):
            found.add(BranchId(marker["_id"]))
        for one in (one for one in collections if one.has_lists):
            async for document in one.collection.find(query, fields):
                found.update(BranchId(entry["id"]) for entry in document[MONGODB_BRANCHES])
        if old := horizon.may_be_covered(set(branch_ids) - found, time.time_ns() // 1_000_000):
            # The databases of a member share one order, so the horizon of any of them counts.
            notes = {"_id": {"$gt": horizon.NOTE, "$lt": horizon.AFTER_NOTES}}
            latest = horizon.latest([note["_id"] async for note in _markers(collections, notes)])
            found.update(map(BranchId, horizon.covered(old, latest)))
    except (PyMongoError, ProbeError) as error:
        fault = ProbeError(str(error) if isinstance(error, ProbeError) else f"{member}: {error}")
        return EndpointAnswer(member, time.monotonic() - started, error=fault)
    return EndpointAnswer(member, time.monotonic() - started, frozenset(found))


async def _markers(places: Sequence[MemberCollection], query: Document) -> AsyncGenerator[Document]:
    for one in {one.markers.full_name: one for one in places}.values():
        try:
            async for document in one.markers.find(query):
                yield document
        except PyMongoError as error:
            if not one.tolerates(error):
                raise _fault(one, error) from error


async def _watch(collections: Sequence[Any]) -> Any:
    """Opens one change stream for collections, at the lowest level that has all of them."""
    names = dict.fromkeys((one.database.name, one.name) for one in collections)
    source = collections[0]
    if len(names) > 1:
        is_one_database = len({database for database, _ in names}) == 1
        source = source.database if is_one_database else source.database.client
    spaces = [{"db": database, "coll": name} for database, name in names]
    return await source.watch([{"$match": {"ns": {"$in": spaces}}}], max_await_time_ms=FEED_WAIT_MS)


async def _check_is_one_member(place: MemberCollection) -> None:
    """Refuses an alias of several members. PyMongo cannot choose among the addresses of a name."""
    names = await _names_of(place)
    if names <= {place.member} or place.member.startswith("/"):  # its own name, or a socket
        return
    samples = [MemberCollection(place.uri) for _ in range(SAMPLES)]
    try:
        names = names.union(*await finish_all(map(_names_of, samples)))
        host, loop = place.member.rpartition(":")[0], asyncio.get_running_loop()
        addresses = set(await loop.getaddrinfo(host, 0, type=socket.SOCK_STREAM))
    except OSError as error:
        raise ProbeError(f"{place.member}: {error}") from error
    finally:
        # The timeout of the check must not leave these clients open.
        await asyncio.shield(finish_all(one.client.close() for one in samples))
    if len(names) > 1 or len(addresses) > len({family for family, *_ in addresses}):
        raise ProbeMisconfigured(
            f"{place.member} balances several servers or has several addresses; list each member"
            f" in probe.endpoints by its name in the replica set, such as {min(names)}"
        )


async def _names_of(place: MemberCollection) -> set[str]:
    """Returns the members that a client reaches with its connections for queries and heartbeats."""
    try:
        facts = await place.client.admin.command("isMaster")
    except PyMongoError as error:
        raise _fault(place, error) from error
    if facts.get("msg") == "isdbgrid":
        raise ProbeMisconfigured(
            f"{place.member} is the router of a sharded cluster, so its answers say nothing about"
            " secondaries; use a replica set, and list its members in probe.endpoints"
        )
    name = facts.get("me")
    servers = place.client.topology_description.server_descriptions().values()
    members = [parse_host(name) if name else None, *(one.me for one in servers)]
    return {"{}:{}".format(*member) for member in members if member}


async def _check_markers(place: MemberCollection) -> str:
    name = f"{place.member}: {place.markers.full_name}"
    try:
        indexes = await place.markers.index_information()
    except PyMongoError as error:
        if not place.tolerates(error):
            raise _fault(place, error) from error
        return f"{name} may not be read, so only the writes of shims are found; grant the role read"
    is_unused = place.has_lists and not indexes
    if is_unused or any("expireAfterSeconds" in index for index in indexes.values()):
        return ""
    return f"{name} has no TTL index, so it only grows; create it with: rendezvous monitor schema"


async def _check(place: MemberCollection) -> str:
    try:
        indexes = await place.collection.index_information()
    except PyMongoError as error:
        raise _fault(place, error) from error
    if any(index["key"][0][0] == MONGODB_INDEX for index in indexes.values()):
        return ""
    return (
        f"{place.member}: {place.collection.full_name} has no index of {MONGODB_INDEX}, so each"
        " probe reads the whole collection; create it with: rendezvous monitor schema"
    )


def _listed(change: Document) -> list[BranchId]:
    """Returns the branches that a change has added to the list of a document, or all of them."""
    if change.get("ns", {}).get("coll") == MARKER_TABLE:
        is_new = change["operationType"] == "insert"
        return [BranchId(str(change["documentKey"]["_id"]))] if is_new else []
    fields = change.get("fullDocument") or change.get("updateDescription", {}).get("updatedFields")
    entries: list[Any] = []
    for name, value in (fields or {}).items():
        if name == MONGODB_BRANCHES:
            entries += value
        elif name.startswith(f"{MONGODB_BRANCHES}."):  # one element, such as `_rv.3`
            entries.append(value)
    return [BranchId(entry["id"]) for entry in entries if isinstance(entry, dict)]


def _fault(place: MemberCollection, error: PyMongoError) -> ProbeError:
    is_forbidden = isinstance(error, OperationFailure) and error.code in _FORBIDDEN
    kind = ProbeMisconfigured if is_forbidden else ProbeError
    return kind(f"{place.member}: {error}")
