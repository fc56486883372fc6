"""Finds out whether a caller holds a table lock, so that none of its reads waits for the lock.

For example, a migration adds a column on the primary, and then counts the table's rows on a
replica. PostgreSQL replicates the lock of ALTER TABLE before the commit. A checkpoint would follow
that lock, and a wait for the checkpoint would let the lock arrive. The query would then wait for
the migration's commit, and the migration for the query. A fallback meets the lock on the primary.

| the caller holds, on another connection | its reads of a replica of that server |
|---|---|
| ACCESS EXCLUSIVE in PostgreSQL | check once, and neither wait nor fall back |
| LOCK TABLES ... WRITE in MySQL | do not fall back, and do not wait for markers that are due |

In PostgreSQL, any statement can take the lock through a function, a view or a trigger. So a read
that is about to wait asks the primary for the locks of its caller's open transactions. If the
primary cannot tell, as behind a pooler, the text of the transaction's statements decides.
"""

from __future__ import annotations

import threading
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from weakref import WeakKeyDictionary

from rendezvous_raft.context import current_session
from rendezvous_raft.instrument.rule import Rule
from rendezvous_raft.instrument.sql.connection.driver_interface import Link
from rendezvous_raft.instrument.sql.connection.internal_statements import InternalStatements
from rendezvous_raft.instrument.sql.connection.tracked_connection import TrackedConnection
from rendezvous_raft.instrument.sql.language.catalog import DatabaseFacts, Rows

_LOCKS = """SELECT pid::text, bool_or(mode = 'AccessExclusiveLock' AND locktype = 'relation' AND (
  database <> (SELECT oid FROM pg_catalog.pg_database WHERE datname = current_database())
  OR EXISTS (SELECT FROM pg_catalog.pg_class WHERE oid = relation AND relpersistence <> 't')
))::text FROM pg_catalog.pg_locks WHERE pid IN ({backends}) GROUP BY pid"""
"""Returns a row for each backend that is in a transaction, and whether it blocks a table's readers.
Nobody else can read a temporary table, or a table that the transaction has created."""


@dataclass(slots=True)
class _Holder:
    """What is known about a connection that may hold table locks."""

    transaction: object
    """The `TransactionState.snapshot` of its transaction. None in MySQL, whose locks outlast it."""
    handling: object
    """The `Session.handling` of the request that uses it."""
    thread: int | None
    """The thread that cannot end the transaction while it reads. None with asyncio."""
    facts: DatabaseFacts | None
    backend: int | None
    is_likely: bool
    """Whether the text of a statement suggests a lock."""
    answer: tuple[int, bool] | None = None
    """The connection's `settings_version` at the last question, and whether it had a lock."""


_holders: WeakKeyDictionary[TrackedConnection, _Holder] = WeakKeyDictionary()


def note(
    link: Link, tracked: TrackedConnection, facts: DatabaseFacts | None, *, is_likely: bool
) -> None:
    """Notes a statement after which the connection may hold table locks."""
    is_mysql, state = link.dialect.is_mysql, tracked.state
    if is_mysql:
        if not (is_likely and state.is_locked):
            return
    elif not state.is_open or (facts and facts.is_read_only and not is_likely):
        return
    session, last = current_session(), _holders.get(tracked)
    _holders[tracked] = _Holder(
        None if is_mysql else state.snapshot,
        session and session.handling,
        None if link.is_async else threading.get_ident(),
        facts,
        None if is_mysql else link.backend(),
        is_likely or (last is not None and last.is_likely and last.transaction is state.snapshot),
    )


class OwnLocks:
    """The table locks that the caller of one read holds on the primary of the read's server.

    Args:
        reader: The connection of the read.
        internal: Runs statements there.
        ask_primary: Returns the rows of a query on the primary, or none without an answer.
    """

    def __init__(
        self,
        reader: TrackedConnection,
        internal: InternalStatements,
        ask_primary: Callable[[Rule, str], Awaitable[Rows]],
    ) -> None:
        self._reader, self._internal, self._ask_primary = reader, internal, ask_primary
        self._found: list[TrackedConnection] | None = None

    async def exist(self, rule: Rule) -> bool:
        """Returns whether the query could wait for such a lock on the primary."""
        return bool(await self._connections(rule))

    async def precede_writes(self, rule: Rule) -> bool:
        """Returns whether the read could wait for something that follows such a lock."""
        # MySQL replicates no locks. But it accepts no marker before UNLOCK TABLES.
        is_mysql = self._internal.dialect.is_mysql
        return any(not is_mysql or one.writes or one.due for one in await self._connections(rule))

    async def _connections(self, rule: Rule) -> list[TrackedConnection]:
        """Returns the caller's connections that hold locks."""
        if self._found is None:
            holders = await self._of_caller()
            unknown = {
                one.backend: (one, tracked.peer.settings_version)
                for tracked, one in holders.items()
                if one.backend and (not one.answer or one.answer[0] < tracked.peer.settings_version)
            }
            if unknown:
                query = _LOCKS.format(backends=", ".join(map(str, unknown)))
                shown = {int(pid): x == "true" for pid, x in await self._ask_primary(rule, query)}
                for backend, (one, version) in unknown.items():
                    one.answer = version, shown.get(backend, one.is_likely)
            self._found = [
                tracked
                for tracked, one in holders.items()
                if (one.answer[1] if one.answer else one.is_likely)
            ]
        return self._found

    async def _of_caller(self) -> dict[TrackedConnection, _Holder]:
        """Returns the caller's other connections that may hold locks on the read's primary."""
        session, internal, found = current_session(), self._internal, {}
        for reference in _holders.keyrefs():  # It is a copy, so other threads can add to them.
            if (tracked := reference()) is None or (one := _holders.get(tracked)) is None:
                continue
            state, is_mysql = tracked.state, one.transaction is None
            is_current = state.is_locked if is_mysql else state.snapshot is one.transaction
            is_own = one.thread == threading.get_ident() or (
                session is not None and one.handling is session.handling
            )
            if not (is_current and is_own and (one.is_likely or state.snapshot.is_taken)):
                continue
            if tracked is not self._reader and is_mysql == internal.dialect.is_mysql:
                facts = await internal.facts()
                may_be_replica = is_mysql or facts.is_read_only or self._reader.peer.seen.is_pooled
                if may_be_replica and _may_share_log(one.facts, facts):
                    found[tracked] = one
        return found


def _may_share_log(one: DatabaseFacts | None, other: DatabaseFacts) -> bool:
    """Compares servers, because a wait in any database of a server brings the locks of all."""
    if one is None or not (one.origin and other.origin):
        return True
    return one.origin.partition("/")[0] == other.origin.partition("/")[0]
