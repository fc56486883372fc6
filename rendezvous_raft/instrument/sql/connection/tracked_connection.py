"""Keeps the state of an application's connection between calls, above all its unfinished writes.

A write is in `writes` while its transaction is open. It ends with the COMMIT if its marker was part
of the transaction. Otherwise it waits in `due` until `call.py` can insert the marker. For example,
an INSERT under MySQL's LOCK TABLES commits at once, but its marker is due until UNLOCK TABLES.

The instrumentor, which owns the rules and the hooks, keeps one `TrackedConnection` for each
connection. A `Session` is the state of one request in this process, and a `Write` holds the
request's branches in one transaction.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterable, Sequence
from functools import partial
from typing import Any, Protocol
from weakref import ref

from rendezvous_raft.context import Session, current_session
from rendezvous_raft.instrument.rule import Rule
from rendezvous_raft.instrument.sql.connection import two_phase
from rendezvous_raft.instrument.sql.connection.driver_interface import (
    Address,
    Link,
    PeerState,
    Status,
)
from rendezvous_raft.instrument.sql.connection.internal_statements import insert_elsewhere
from rendezvous_raft.instrument.sql.connection.known_primaries import KnownPrimaries, Route
from rendezvous_raft.instrument.sql.connection.no_write_proof import PossibleWrite
from rendezvous_raft.instrument.sql.connection.transaction_state import (
    TransactionState,
    WriteOutcome,
)
from rendezvous_raft.instrument.sql.connection.two_phase import PreparedTransaction
from rendezvous_raft.instrument.sql.language import statements
from rendezvous_raft.instrument.sql.language.catalog import Catalog
from rendezvous_raft.instrument.sql.language.dialects import Dialect
from rendezvous_raft.tracking.reads import Reader
from rendezvous_raft.tracking.writes import UnwrittenMarkers, Write


class OwningInstrumentor(Protocol):
    """What the lower layers need of `SqlInstrumentor`, which describes these members."""

    # ruff: noqa: D102 - they are described there
    rules: tuple[Any, ...]
    reader: Reader
    pooled: set[str]
    real_names: dict[str, str]
    primaries: KnownPrimaries
    routes: dict[tuple[Address, Address], Route]

    @property
    def writers(self) -> dict[str, tuple[Address, str]]: ...
    @property
    def active_rules(self) -> list[Rule]: ...
    def matching(self, names: Iterable[str]) -> list[Rule]: ...
    def select(self, server: str, names: Iterable[str] | None = None) -> list[Rule]: ...
    def rules_of(self, server: str) -> list[Rule]: ...
    def note_real_name(self, server: str, real: str) -> None: ...
    def whole_rules(self, server: str) -> list[Rule] | None: ...
    def tracked(self, link: Link) -> TrackedConnection: ...
    def known(self, connection: object) -> TrackedConnection | None: ...
    def catalog(self, dialect: Dialect, address: Address) -> Catalog: ...
    def begin_write(self, rules: Iterable[Rule], server: str, **details: Any) -> Write: ...


class TrackedConnection:
    """The state of one connection. It has no reference that would keep the connection alive."""

    def __init__(self, link: Link) -> None:
        self.state = TransactionState(is_mysql=link.dialect.is_mysql, was_used=link.was_used())
        self.address: Address = link.address()
        self.peer = link.peer()
        """What is known about the server's side of the connection, such as the markers seen."""
        self.writes: dict[Session, Write] = {}
        """The writes of the open transaction: one for each request that has written in it."""
        self.due: list[Write] = []
        """Writes that have ended without their markers."""
        self.prepared: PreparedTransaction | None = None
        """The last transaction that this connection has prepared for a two-phase commit."""
        self.possible_write: PossibleWrite | None = None
        """The only statement that may have written, if the database user cannot insert markers. The
        server is later asked whether it has written, so that readers do not wait in vain."""
        self.has_changed = False
        """Whether `writes` or `due` includes a definite write, such as an INSERT. A call of a
        stored routine is tracked as a write too, but may only have read."""
        self.rules: Sequence[Rule] | None = None
        """The rules of the server. None if they are not known yet, or if one has table patterns."""
        self.may_be_alias = True
        """Whether the database's name may be a pooler's alias, which has not been resolved yet."""
        self.is_in_call = False
        """Whether a hook is running, so that the driver's nested calls pass unchanged."""
        self.lock: Any = asyncio.Lock() if link.is_async else threading.Lock()
        """Keeps another thread or task from running a statement between a marker and its COMMIT."""

    def is_settled(self, owner: OwningInstrumentor) -> bool:
        """Returns whether the current request can read here without a check, a wait or a report.

        This is the fast path of a healthy read. A positive answer is cached until `session.changes`
        grows, as it does when the request writes. A read without a request, or in a session that is
        `unprotected`, has to be reported as possibly stale.
        """
        session = current_session()
        if session is None or session.unprotected:
            return False
        seen, changes = self.peer.seen, session.changes
        last = seen.settled_for  # The cache has a weak reference to a session, and its `changes`.
        if last and last[1] == changes and last[0]() is session and not two_phase.pending:
            return True
        # `is_idle`: no read of this request has anything to wait for, on any connection.
        if owner.reader.is_idle(session):
            # Code outside of a request (`is_lasting`) gets no cached answer, because the writes
            # that it must see also change with time.
            if not session.is_lasting:
                seen.settled_for = ref(session), changes
            return True
        rules = self.rules
        if two_phase.pending and any(one in two_phase.pending for one in session.markers):
            return False  # Any process may have committed the prepared transaction by now.
        if not rules:
            # A server without rules needs no check. With None, the statement's tables may need one.
            return rules is not None
        for rule in rules:
            is_known = seen.is_settled(session, rule.service)
            if not (is_known or owner.reader.has_shown_all(seen, session, rule)):
                return False
        seen.settled_for = ref(session), changes
        return True

    def can_skip(self, owner: OwningInstrumentor, text: str, *, is_mysql: bool) -> bool:
        """Returns whether a statement with autocommit can go straight to the driver.

        Most queries can, because they need neither the wait nor the marker that a `Call` adds.
        """
        state = self.state
        # `for_next` holds what MySQL's SET TRANSACTION has chosen for the next transaction.
        has_transaction = state.is_open or state.isolation or state.for_next
        knows_rules = self.rules is not None and not self.may_be_alias
        if has_transaction or self.writes or self.due or not knows_rules:
            return False
        statement = statements.describe(text, is_mysql=is_mysql)
        return statement.is_plain_query and self.is_settled(owner)

    def conclude(self, outcome: WriteOutcome, *, is_marked: bool = False) -> None:
        """Ends the writes of a transaction that has ended, or notes that their markers are due.

        `is_marked` says that the markers were inserted into that transaction.
        """
        if outcome is WriteOutcome.PENDING or not self.writes:
            return
        writes, self.writes = list(self.writes.values()), {}
        if outcome is WriteOutcome.ROLLED_BACK:
            self.roll_back(writes)
        elif outcome is WriteOutcome.COMMITTED and is_marked:
            for write in writes:
                write.committed()
        else:
            self.due += writes

    def roll_back(self, writes: Sequence[Write]) -> None:
        """Ends writes that left no data. The marker is still due if a sent context lists it."""
        for write in writes:
            write.rolled_back()
        self.due += (write for write in writes if write.is_awaited)

    def abandon(self) -> None:
        """Ends the writes of a connection that is gone, whose transaction the server rolls back.

        If a reader may wait for the marker of a rolled-back write (`is_awaited`), a new connection
        inserts that marker in the background.
        """
        if self.state.observe(Status.LOST) is WriteOutcome.ROLLED_BACK:
            self.conclude(WriteOutcome.ROLLED_BACK)
        for write in (*self.writes.values(), *self.due):
            # The remaining writes end with an unknown outcome, and without their markers.
            write.in_doubt()
            if write.is_awaited and (reopen := self.peer.reopen):
                retry = partial(insert_elsewhere, reopen, None, UnwrittenMarkers(write.markers))
                write.marker_failed(None, retry)
        self.writes, self.due = {}, []
        self.state.is_locked = False
        self.peer = PeerState()
        if self.state.session_isolation:  # The same object may connect again, without that level.
            self.state.session_isolation = None
