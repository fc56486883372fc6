"""Says whether a query may fall back to the primary, before anybody knows that its replica lags.

A driver's hook gives its `Call` a `Send`, which repeats the driver's call on a primary connection.
The hook then hands the primary's result to the application's cursor. That is all that an adapter
does for a fallback, so Django, SQLAlchemy and Peewee need no code of their own.
"""

from __future__ import annotations

from collections.abc import Sequence

from rendezvous_raft.instrument.rule import Rule
from rendezvous_raft.instrument.sql.fallback.read import FallbackRead, Send
from rendezvous_raft.instrument.sql.fallback.transaction import TransactionRead, can_take_snapshot
from rendezvous_raft.instrument.sql.language.statements import Kind, Statement
from rendezvous_raft.instrument.sql.marker_check import SqlMarkerCheck


async def fallback_for(
    reader: SqlMarkerCheck,
    statement: Statement,
    rules: Sequence[Rule],
    send: Send,
    *,
    keeps_snapshot: bool,
    is_lazy: bool,
) -> FallbackRead | None:
    """Returns the fallback of a statement, or None if the statement must run on its own server.

    Args:
        reader: The marker check on the application's connection.
        statement: What the application sends.
        rules: The rules for which the statement waits.
        send: Runs the statement on a primary connection.
        keeps_snapshot: Whether all queries of the statement's transaction share one snapshot.
        is_lazy: Whether the application fetches the rows after its call.
    """
    link, tracked, internal = reader.link, reader.tracked, reader.internal
    if statement.only_kind is not Kind.QUERY or all(one.when_late != "primary" for one in rules):
        return None
    # A primary connection would not see the writes of the application's transaction.
    if tracked.writes or tracked.due or link.has_pipeline() or not internal.is_free():
        return None
    if (
        statement.calls
        and (await internal.catalog.access_of(statement, rules, internal.ask)).written
    ):
        return None
    if not keeps_snapshot:
        return FallbackRead(reader, statement, send, streams=is_lazy and not link.dialect.is_mysql)
    is_possible = statement.reads and await can_take_snapshot(reader)
    return TransactionRead(reader, statement, send) if is_possible else None
