"""Recognises a database that a pooler offers under another name, such as `shop_readonly`.

A rule for the database `shop` would otherwise miss the connections that use the alias. `call.py`
and `fallback/read.py` call `resolve` before they look up the rules of a new connection.

A server that matches no rule is asked once for the real name of its database, and only if a rule
names a database at the same host and port. MySQL's proxies do not rename databases.
"""

from __future__ import annotations

from fnmatch import fnmatchcase

from rendezvous_raft.instrument.sql.connection.internal_statements import InternalStatements
from rendezvous_raft.instrument.sql.connection.tracked_connection import (
    OwningInstrumentor,
    TrackedConnection,
)


async def resolve(
    owner: OwningInstrumentor, tracked: TrackedConnection, internal: InternalStatements
) -> None:
    """Tells `owner`, which matches servers to rules, the real name of a connection's database."""
    server = tracked.address.server
    place = server.rpartition("/")[0]
    is_resolved = internal.dialect.is_mysql or server in owner.real_names or owner.rules_of(server)
    places_of_rules = (one.rpartition("/")[0] for rule in owner.rules for one in rule.servers)
    if not is_resolved and any(fnmatchcase(place, pattern) for pattern in places_of_rules):
        if tracked.state.is_open or not internal.is_free():
            # The connection is busy, or has a transaction that may concern no rule. A later call
            # asks.
            return
        if rows := await internal.ask("SELECT current_database()::text"):
            owner.note_real_name(server, f"{place}/{rows[0][0]}")
            tracked.rules = None  # The next call looks the rules up again, with the real name.
    tracked.may_be_alias = False
