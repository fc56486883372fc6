"""Remembers who holds a table lock, so that none of that caller's reads waits for the lock.

For example, a migration adds a column on the primary, and then counts the table's rows on a
replica. PostgreSQL replicates the lock of ALTER TABLE before the commit. A checkpoint would follow
that lock, and a wait for the checkpoint would let the lock arrive. The query would then wait for
the migration's commit, and the migration for the query. A fallback meets the lock on the primary.

| the caller holds, on another connection | its reads of a replica of that server |
|---|---|
| ACCESS EXCLUSIVE in PostgreSQL | check once, and neither wait nor fall back |
| LOCK TABLES ... WRITE in MySQL | do not fall back, and do not wait for markers that are due |

The statement's text decides, so a procedure or a volatile function counts as taking such a lock.
"""

from __future__ import annotations

import threading
from typing import NamedTuple
from weakref import WeakKeyDictionary

from rendezvous_raft.context import current_session
from rendezvous_raft.instrument.sql.connection.driver_interface import Link
from rendezvous_raft.instrument.sql.connection.internal_statements import InternalStatements
from rendezvous_raft.instrument.sql.connection.tracked_connection import TrackedConnection
from rendezvous_raft.instrument.sql.language.catalog import DatabaseFacts


class _Lock(NamedTuple):
    """The table locks of one connection."""

    transaction: object
    """The `TransactionState.snapshot` of the transaction that holds them. None in MySQL."""
    handling: object
    """The `Session.handling` of the request that has taken them."""
    thread: int | None
    """The thread that cannot end the transaction while it reads. None with asyncio."""
    servers: str
    """What the server shares with its physical replicas. Empty: not known."""


_locks: WeakKeyDictionary[TrackedConnection, _Lock] = WeakKeyDictionary()


def note(link: Link, tracked: TrackedConnection, facts: DatabaseFacts | None) -> None:
    """Notes that the caller's last statement may have locked a table against reads."""
    session = current_session()
    _locks[tracked] = _Lock(
        None if link.dialect.is_mysql else tracked.state.snapshot,
        session and session.handling,
        None if link.is_async else threading.get_ident(),
        _servers_of(facts),
    )


async def held_by_caller(
    reader: TrackedConnection, internal: InternalStatements
) -> list[TrackedConnection]:
    """Returns the caller's other connections that hold locks on the primary of a read's server."""
    session, found = current_session(), []
    for reference in _locks.keyrefs():  # It is a copy, so other threads can add locks meanwhile.
        if (tracked := reference()) is None or (lock := _locks.get(tracked)) is None:
            continue
        state, is_mysql = tracked.state, lock.transaction is None
        if not (state.is_locked if is_mysql else state.snapshot is lock.transaction):
            _locks.pop(tracked, None)
            continue
        is_own = lock.thread == threading.get_ident() or (
            session is not None and lock.handling is session.handling
        )
        if is_own and tracked is not reader and is_mysql == internal.dialect.is_mysql:
            facts = await internal.facts()
            # The databases of one PostgreSQL server share their log, so each brings the lock.
            is_related = not (lock.servers and facts.origin) or lock.servers == _servers_of(facts)
            if is_related and (is_mysql or facts.is_read_only or reader.peer.seen.is_pooled):
                found.append(tracked)
    return found


def precede_writes(holders: list[TrackedConnection], reader: Link) -> bool:
    """Returns whether a read could wait for something that follows the locks of its caller."""
    # MySQL replicates no locks. But it accepts no marker before UNLOCK TABLES.
    return any(not reader.dialect.is_mysql or one.writes or one.due for one in holders)


def _servers_of(facts: DatabaseFacts | None) -> str:
    return facts.origin.partition("/")[0] if facts else ""
