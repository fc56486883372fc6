"""Recognises a rule's database under another name, which would otherwise be unprotected.

`call.py` and `fallback/` call `resolve` before they look up the rules of a new connection. For a
rule with `servers = ["*/shop"]`, it finds these cases:

| the connection names | the evidence |
|---|---|
| a pooler's alias, such as `shop_readonly` | PostgreSQL says that the database is `shop` |
| no database, as MySQL allows | the user can see a marker table in `shop` |
| another database, such as `shop_production` | it has a marker table. See `may_adopt` |
| a MySQL database without one | the user can see only that of `shop`. See `_join` |

Only a server that matches no rule is asked, and only if a rule could cover its host and port.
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
    """Tells `owner`, which matches servers to rules, what a connection's database holds."""
    server = tracked.address.server
    place = server.rpartition("/")[0]
    is_resolved = internal.dialect.is_mysql or server in owner.real_names or owner.rules_of(server)
    places_of_rules = (one.rpartition("/")[0] for rule in owner.rules for one in rule.servers)
    needs_name = not is_resolved and any(fnmatchcase(place, one) for one in places_of_rules)
    if needs_name or owner.may_adopt(server):
        if tracked.state.is_open or not internal.is_free():
            # The connection is busy, or has a transaction that may concern no rule. A later call
            # asks.
            return
        if needs_name and (rows := await internal.ask("SELECT current_database()::text")):
            owner.note_real_name(server, f"{place}/{rows[0][0]}")
        if owner.may_adopt(server):
            await _find_marker_table(owner, tracked, internal)
    # The next call looks the rules up again, with what this or another connection has found.
    tracked.rules, tracked.may_be_alias = None, False


def _join(owner: OwningInstrumentor, server: str, neighbour: str) -> None:
    """Gives a MySQL database without a marker table the rules of the database that has one.

    Any statement there may reach that neighbour: by its name, or through a trigger, a view or a
    procedure. So the rules cover all statements, as on a connection without a database.
    """
    if server not in owner.real_names:
        owner.note_real_name(server, f"{server.rpartition('/')[0]}/{neighbour}")
        if not owner.rules_of(server):
            owner.adopt(server, has_table=True)


async def _find_marker_table(
    owner: OwningInstrumentor, tracked: TrackedConnection, internal: InternalStatements
) -> None:
    address, facts = tracked.address, await internal.facts()
    schemas = facts.schemas if facts.may_mark or facts.is_read_only else ()
    if not internal.dialect.is_mysql:
        has_table = bool(schemas)
    else:  # MySQL lists the marker tables of all databases, and may ignore the case of their names.
        has_table = address.database.lower() in map(str.lower, schemas)
        for real in () if address.database else (address.server + one for one in schemas):
            if owner.rules_of(real):
                owner.note_real_name(address.server, real)
                break
        # With several marker tables, nothing would say which of them gets a statement's marker.
        if address.database and not has_table and len(schemas) == 1:
            _join(owner, address.server, schemas[0])
            return
    if internal.fatal is None:
        owner.adopt(address.server, has_table=has_table)
