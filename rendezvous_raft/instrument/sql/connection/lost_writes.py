"""Names a write's database session in its id, and releases SQL writes that have ended.

`protocol/lost_writes.py` has the rule and the statements, which monitors use too. This module adds
what only an application's process knows: whether a pooler or an XA transaction is involved, and
what the context says about the write.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

from rendezvous_raft.instrument.rule import Rule
from rendezvous_raft.instrument.sql.connection import marker_table
from rendezvous_raft.instrument.sql.connection.driver_interface import Link
from rendezvous_raft.instrument.sql.connection.internal_statements import InternalStatements
from rendezvous_raft.protocol import horizon, lost_writes
from rendezvous_raft.protocol.shard_map import with_hint
from rendezvous_raft.tracking.read_source import MissingWrite

CLOCK_ERROR_S = 1.0
"""How much later than the time in its id a transaction may seem to begin."""


async def ulid_maker(
    internal: InternalStatements, link: Link, rule: Rule, request_id: str, *, is_tied: bool
) -> Callable[[], str]:
    """Returns the function that makes the ULIDs of a write.

    `is_tied` says that the write cannot outlive the connection's session, unless it is prepared.
    """
    facts, session = await internal.facts(), link.backend()
    # Where several servers take writes, no server knows the sessions of the others.
    is_provable = is_tied and session and not (facts.may_lag or internal.catalog.is_split)
    database = await _name_of_database(internal, link, rule) if is_provable else ""
    if not (database and session and lost_writes.can_name(session)):
        return partial(facts.clock.ulid, request_id)
    return lambda: with_hint(
        lost_writes.ulid_with_session(facts.clock.now_ms(), session, database), request_id
    )


async def ended(
    internal: InternalStatements,
    link: Link,
    rule: Rule,
    writes: Sequence[MissingWrite],
    *,
    is_pooled: bool,
) -> list[str]:
    """Returns the writes that a primary lacks, and can no longer get."""
    dialect, facts = internal.dialect, await internal.facts()
    run = link.run
    if not (dialect.is_mysql or await marker_table.subscribes_to_nothing(internal)):
        return []
    table = dialect.table(facts.schema(rule))
    lacking = await lost_writes.lacking_in_sql(run, table, (one.branch_id for one in writes))
    found = [one.branch_id for one in writes if one.has_ended and one.branch_id in lacking]
    # A context of release 0.4.0 reports no open transaction, so ask the server for those too.
    for (began_s,) in (found and await internal.ask_if_allowed(dialect.oldest_transaction)) or ():
        if began_s:
            open_ms = (float(began_s) - CLOCK_ERROR_S) * 1_000
            found = [one for one in found if horizon.time_ms(one) < open_ms]
    # A proxy for MySQL may send the question for sessions to a replica.
    if (rest := set(lacking).difference(found)) and not (dialect.is_mysql and is_pooled):
        await marker_table.origin_of_write(internal, rule)
        database = await _name_of_database(internal, link, rule)
        found += await lost_writes.with_ended_session(
            run, sorted(rest), database, is_mysql=dialect.is_mysql
        )
    return found


async def _name_of_database(internal: InternalStatements, link: Link, rule: Rule) -> str:
    """Returns a name that only the primary and its replicas share, or ""."""
    facts = await internal.facts()
    if not internal.dialect.is_mysql:
        return facts.origin
    stored_id = await marker_table.stored_id(internal, link, rule)
    return lost_writes.name_in_mysql(facts.schema(rule) or internal.catalog.database, stored_id)
