"""Names the server and the database session of a write in its id.

With these names, readers and monitors can prove that a write is lost (`proofs/lost_writes.py`). A
wrong name could release an open transaction, so in doubt an id names less:

| the write | its id names |
|---|---|
| on a direct connection | the server and the session |
| behind a pooler, where it can outlive the connection's session | the server |
| in an XA transaction, on Galera, or on a connection that reconnects by itself | nothing |
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from rendezvous_raft.instrument.rule import Rule
from rendezvous_raft.instrument.sql.connection import marker_table
from rendezvous_raft.instrument.sql.connection.driver_interface import Link, PeerState
from rendezvous_raft.instrument.sql.connection.internal_statements import InternalStatements
from rendezvous_raft.proofs.names import Namer
from rendezvous_raft.proofs.sql_server import name_in_mysql, name_in_postgres
from rendezvous_raft.protocol.shard_map import with_hint


async def ulid_maker(
    internal: InternalStatements,
    link: Link,
    peer: PeerState,
    rule: Rule,
    request_id: str,
    *,
    is_xa: bool,
) -> Callable[[], str]:
    """Returns the function that makes the ULIDs of a write. `peer` must know its identity."""
    facts, seen = internal.catalog.known_facts or await internal.facts(), peer.seen
    if not seen.identity or is_xa or facts.is_galera or link.of_driver().may_reconnect():
        return partial(facts.clock.ulid, request_id)
    if internal.dialect.is_mysql:
        schema = facts.schema(rule) or internal.catalog.database
        stored_id = await marker_table.stored_id(internal, link, facts.schema(rule))
        server = name_in_mysql(seen.identity, schema, stored_id)
    else:
        server = name_in_postgres(seen.identity)
    if not server:
        return partial(facts.clock.ulid, request_id)
    session = None if seen.is_pooled or internal.catalog.is_split else link.backend()
    if (namer := peer.namer) is None or namer.writer != (server, session):
        namer = peer.namer = Namer(server, session)
    return lambda: with_hint(namer.ulid(facts.clock.now_ms()), request_id)
