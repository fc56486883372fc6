"""Finds out where a connection's writes go, and names that server in their ids.

With the names in an id, readers and monitors can prove that a write is lost
(`proofs/lost_writes.py`). A wrong name could release an open transaction, so in doubt an id names
less:

| the write | its id names |
|---|---|
| on a direct connection | the server and the session |
| behind a pooler, where it can outlive the connection's session | the server |
| in an XA transaction, on Galera, or on a connection that reconnects by itself | nothing |

A direct connection to a primary keeps its `WriteTarget`, so that its further writes ask nothing.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from rendezvous_raft.base.proofs.names import Namer
from rendezvous_raft.base.proofs.sql_server import name_in_mysql, name_in_postgres
from rendezvous_raft.instrument.rule import Rule
from rendezvous_raft.instrument.sql.connection import marker_table
from rendezvous_raft.instrument.sql.connection.driver_interface import Link, PeerState, WriteTarget
from rendezvous_raft.instrument.sql.connection.internal_statements import InternalStatements
from rendezvous_raft.protocol.markers import BESIDE
from rendezvous_raft.protocol.shard_map import with_hint


async def find(
    internal: InternalStatements, link: Link, peer: PeerState, rules: Sequence[Rule], *, is_xa: bool
) -> WriteTarget:
    """Returns the target of a write, which `peer` may keep. `peer` must know its identity."""
    catalog, rule = internal.catalog, rules[0]
    origin = await marker_table.origin_of_write(internal, rule)
    facts, identity = await internal.facts(), peer.seen.identity
    ulid = facts.clock.ulid if is_xa else await _ulid_maker(internal, link, peer, rule)
    target = WriteTarget(rules, facts, identity, origin, BESIDE + facts.origin.encode(), ulid)
    # The first cleanup may store the origin note, on which both the origin and the ids depend.
    schema = facts.schema(rule)
    is_final = schema in catalog.tidy and schema in catalog.origins and not is_xa
    takes_markers = identity and facts.may_mark and not facts.is_read_only
    peer.write_target = target if is_final and takes_markers else None
    return target


async def _ulid_maker(
    internal: InternalStatements, link: Link, peer: PeerState, rule: Rule
) -> Callable[[str], str]:
    facts, seen = await internal.facts(), peer.seen
    if not seen.identity or facts.is_galera or link.may_reconnect():
        return facts.clock.ulid
    if internal.dialect.is_mysql:
        schema = facts.schema(rule) or internal.catalog.database
        stored_id = await marker_table.stored_id(internal, link, facts.schema(rule))
        server = name_in_mysql(seen.identity, schema, stored_id)
    else:
        server = name_in_postgres(seen.identity)
    if not server:
        return facts.clock.ulid
    session = None if seen.is_pooled or internal.catalog.is_split else link.backend()
    if (namer := peer.namer) is None or namer.writer != (server, session):
        namer = peer.namer = Namer(server, session)
    return lambda request_id: with_hint(namer.ulid(facts.clock.now_ms()), request_id)
