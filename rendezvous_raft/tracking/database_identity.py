"""Tells whether a server that lacks a marker lags, or holds other data and will never get it.

A context carries each marker with its *origin*, the `DatabaseIdentity.text` of the writer's server.
When a reader misses a marker, the datastore's instrumentation calls `explain`, which compares that
origin with the identity of the reader's server.

Two signs show that servers belong together, and an address is never one. The first is a name that
replication shares, such as PostgreSQL's system identifier. The second is the *stored id*, a random
id that the first writer to a database saves beside the markers.

Mistaking a lagging replica for another shard causes a stale read. The reverse only costs a wait. So
either sign is enough. For example, a logical replica has its own system identifier, but has
replicated the stored id, so it counts as lagging.

There is one exception. If the marker was written to another database of the same server, the reader
has other data, and the stored ids do not matter: one database may have been cloned from the other.
The exception does not apply to a reader's database that may be a logical replica (`is_copy`).
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass

from rendezvous_raft.base.proofs.names import checksum
from rendezvous_raft.protocol import horizon
from rendezvous_raft.tracking.read_source import AbsenceReason

ID_LENGTH = 10
"""Characters at the end of the stored id that a context carries."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DatabaseIdentity:
    """The data that one server holds, as the server describes it."""

    kind: str
    """A letter for the kind of datastore."""
    servers: Collection[str]
    """The names that a primary and its replicas share, such as Redis's replication ids. The current
    name is first. The collection is empty if the server shows no name."""
    database: str
    ids: Collection[str]
    """Random ids that writers have stored, the oldest first. They replicate as markers do, so they
    also reach logical replicas, and outlast a failover."""
    is_copy: bool = False
    """Whether the server may replicate a server with another name, as a logical replica does."""
    may_lose_ids: bool = False
    """Whether ordinary use, such as a flush, deletes the ids. A lagging replica then has old ids.
    """

    @property
    def text(self) -> str:
        """The origin of a write to this server: `<kind>.<server>.<database>.<stored id>`."""
        server, stored = next(iter(self.servers), ""), next(iter(self.ids), "")
        return f"{self.kind}.{checksum(server)}.{checksum(self.database)}.{stored[-ID_LENGTH:]}"

    def explain(self, missing: Mapping[str, str], latest_horizon: str) -> dict[str, AbsenceReason]:
        """Returns why each marker is missing on this server.

        `missing` maps branch ids to origins. `latest_horizon` is the time up to which writers may
        have deleted this server's markers, and `horizon.covered` selects the markers up to that
        time. A later marker gets no reason if its origin has another format than `text`.
        """
        absent = {
            branch_id: self._compare(*origin.split("."))
            for branch_id, origin in missing.items()
            if _has_known_format(origin)
        }
        for branch_id in horizon.covered(missing, latest_horizon):
            is_own = absent.get(branch_id) is AbsenceReason.LAGGING
            absent[branch_id] = (
                AbsenceReason.DELETED if is_own else AbsenceReason.DELETED_OR_FOREIGN
            )
        return absent

    def is_detached_from(self, origin: str) -> bool:
        """Returns whether this server cannot be a replica of the server that `origin` names."""
        server, names = origin.partition(".")[2].partition(".")[0], self._names()
        both_have_names = bool(server and names)
        return both_have_names and server not in names and not self.is_copy

    def _names(self) -> set[str]:
        """Returns the server's names in the form that an origin has."""
        return {checksum(one) for one in self.servers if one}

    def _compare(self, kind: str, server: str, database: str, stored: str) -> AbsenceReason:
        """Returns why this server lacks a marker, given the four parts of the marker's origin."""
        if kind != self.kind:
            return AbsenceReason.FOREIGN
        is_same_database, names = database == checksum(self.database), self._names()
        if server in names and is_same_database:
            return AbsenceReason.LAGGING
        if server in names and not self.is_copy:  # This is the exception in the module's docstring.
            return AbsenceReason.FOREIGN
        if stored and any(one.endswith(stored) for one in self.ids):
            return AbsenceReason.LAGGING
        # Neither sign has matched. That shows a difference only where both sides have a value.
        servers_differ, ids_differ = bool(server and names), bool(stored and self.ids)
        if self.is_copy or (is_same_database and not (servers_differ or ids_differ)):
            return AbsenceReason.UNCLEAR
        # If only the stored ids differ, a flush of the primary may have replaced the id.
        may_be_flushed = self.may_lose_ids and is_same_database and not servers_differ
        return AbsenceReason.PROBABLY_FOREIGN if may_be_flushed else AbsenceReason.FOREIGN


def without_server(origin: str) -> str:
    """Returns an origin that only its stored id can tie to a server."""
    kind, _, rest = origin.partition(".")
    return f"{kind}..{rest.partition('.')[2]}"


def _has_known_format(origin: str) -> bool:
    """Returns False for an origin in another format than `text`, such as `servers/database`."""
    return "/" not in origin and origin.count(".") == 3
