"""Applies the replication proof to an application's connection, and reads a rule's `pairs`.

`proofs/sql_replication.py` has the proof. A pair names a primary and its replica.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from functools import lru_cache

from rendezvous_raft.base.proofs.sql_primary import has_only_own_writes
from rendezvous_raft.base.proofs.sql_replication import Connection, Replica, replica_on
from rendezvous_raft.base.system import clock
from rendezvous_raft.instrument.rule import Rule
from rendezvous_raft.instrument.rule_types.sql import SqlRule
from rendezvous_raft.instrument.sql.connection.driver_interface import Address
from rendezvous_raft.instrument.sql.connection.internal_statements import InternalStatements
from rendezvous_raft.instrument.sql.connection.marker_table import as_server


async def as_replica(internal: InternalStatements, rule: Rule) -> Replica | None:
    """Returns what a server says about its replication. None: it is no replica."""
    # `facts` describes the database, and tells which schema has the rule's marker table.
    connection = Connection(
        ask=internal.ask,
        ask_if_allowed=internal.ask_if_allowed,
        table=internal.dialect.table((await internal.facts()).schema(rule)),
        database=internal.catalog.database,
        is_mysql=internal.dialect.is_mysql,
        now=clock.monotonic,
    )
    return await replica_on(connection)


async def is_follower(internal: InternalStatements, rule: Rule, address: Address) -> bool:
    """Returns whether a writable MySQL server may get a rule's data from another server."""
    if await as_replica(internal, rule) is None:
        return False
    # A primary may get some other tables from elsewhere.
    if is_named_as_primary(rule, address):
        with suppress(Exception):  # tidy: allow swallowing: in doubt, it is a replica
            return not await has_only_own_writes(await as_server(internal, rule))
    return True


def is_named(rule: Rule, *, primary: Address, replica: Address) -> bool:
    """Returns whether a rule names two servers as a pair."""
    return _plain(*(f"{one.host}:{one.port}" for one in (primary, replica))) in _pairs_of(rule)


def is_named_as_replica(rule: Rule, server: Address) -> bool:
    """Returns whether a rule names a server as a replica, and never as a primary."""
    return _places_in_pairs(rule, server) == {1}


def is_named_as_primary(rule: Rule, server: Address) -> bool:
    """Returns whether a rule names a server as a primary, and never as a replica."""
    return _places_in_pairs(rule, server) == {0}


def _places_in_pairs(rule: Rule, server: Address) -> set[int]:
    """Returns the server's indexes in the pairs, each of which is (primary, replica)."""
    (place,) = _plain(f"{server.host}:{server.port}")
    return {pair.index(place) for pair in _pairs_of(rule) if place in pair}


def relatives(rule: Rule, server: Address) -> list[tuple[str, int]]:
    """Returns the host and port of each server that `pairs` put into one group with this one."""
    pairs, (own,) = _pairs_of(rule), _plain(f"{server.host}:{server.port}")
    found = {own}
    while more := {one for pair in pairs if found.intersection(pair) for one in pair} - found:
        found |= more
    return [
        (host, int(port)) for host, _, port in (x.rpartition(":") for x in sorted(found - {own}))
    ]


def allowed_by_pairs(
    rule: Rule, replica: Address, servers: Sequence[Address], *, is_mysql: bool
) -> list[Address]:
    """Returns those of the servers that the rule's `pairs` do not exclude as a replica's primary.

    Two servers in `pairs` belong together only if the pairs lead from both to a common primary. The
    direction does not matter, because either server may have been promoted since. A server that no
    pair names is allowed, with one exception: MySQL's copies can share every id, so such a server
    is excluded there if the replica's named primary is among the servers.
    """
    pairs = _pairs_of(rule)

    def lineage(server: Address) -> set[str]:
        """Returns a server and all servers upstream of it, or nothing if no pair names it."""
        named = {place for pair in pairs for place in pair}
        found = set(_plain(f"{server.host}:{server.port}")) & named
        while more := {source for source, follower in pairs if follower in found} - found:
            found |= more
        return found

    if not (of_replica := lineage(replica)):
        return list(servers)
    is_strict = is_mysql and any(is_named(rule, primary=one, replica=replica) for one in servers)

    def is_allowed(server: Address) -> bool:
        if of_server := lineage(server):
            return not of_server.isdisjoint(of_replica)
        return not is_strict  # No pair names the server.

    return list(filter(is_allowed, servers))


def _pairs_of(rule: Rule) -> list[tuple[str, ...]]:
    return [_plain(*pair) for pair in rule.pairs] if isinstance(rule, SqlRule) else []


@lru_cache(maxsize=1_024)  # A search for the primary compares each candidate with each pair.
def _plain(*places: str) -> tuple[str, ...]:
    """Returns each `host:port` in a comparable form: lower case, without IPv6 brackets."""
    return tuple(one.replace("[", "").replace("]", "").lower() for one in places)
