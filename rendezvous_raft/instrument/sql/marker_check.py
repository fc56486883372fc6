"""Checks whether the server of a SQL connection has the request's writes, before a query runs.

`call.py` and `fallback/read.py` use `SqlMarkerCheck` before they send a query. `tracking/reads.py`
decides when to check, wait or fall back, but knows no SQL. This module gives it a `Source`, whose
functions query the marker table on the connection of the read. The connection remembers the markers
that it has found, and facts about its server, in `peer.seen`.

The invariant: the server that has shown the markers is the server that answers the read. That is
always true of a direct connection. But a pooler or a proxy can send each transaction to another
server. So each marker check also returns the id of its backend. If the id differs from the one in
the handshake, a pooler is in between, and a check counts only within the transaction of the read.

For example, PgBouncer sends a check to replica A, which has the marker. The query might then go to
replica B, which lags. So `_pin_server` begins a transaction, repeats the check in it, and leaves
the transaction open for the query.

At REPEATABLE READ, a transaction's first query *fixes* its snapshot: writes that arrive later stay
invisible. A marker check is a query too, and must not fix the snapshot before the wait has ended.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress as ignore
from typing import Any

from rendezvous_raft.context import Session, current_session
from rendezvous_raft.instrument.rule import Rule
from rendezvous_raft.instrument.sql.checkpoint_writer import SqlCheckpointWriter
from rendezvous_raft.instrument.sql.connection import marker_table, replication_proof, two_phase
from rendezvous_raft.instrument.sql.connection.driver_interface import Link, Status
from rendezvous_raft.instrument.sql.connection.internal_statements import InternalStatements
from rendezvous_raft.instrument.sql.connection.login_factories import reopener
from rendezvous_raft.instrument.sql.connection.tracked_connection import OwningInstrumentor
from rendezvous_raft.instrument.sql.language.dialects import batches
from rendezvous_raft.protocol import horizon
from rendezvous_raft.protocol.ids import branch_prefix
from rendezvous_raft.shims.sql_drivers import MISSING_TABLES, error_code
from rendezvous_raft.system import Logger, clock
from rendezvous_raft.tracking.read_source import (
    AbsenceReason,
    MissingTable,
    SeenMarkers,
    Snapshot,
    Source,
)
from rendezvous_raft.tracking.writes import recent_writes

LONG_WAIT_S = 1.0
"""After a wait this long, the log says that the isolation level has prevented a fallback. Shorter
waits are normal on a healthy replica, and must not cause a warning."""

_KEEPS_SNAPSHOT = (
    "%s lags, and a read waits because it cannot fall back to the primary: its transaction keeps a"
    " snapshot. Django and SQLAlchemy can fall back at READ COMMITTED"
)

_log = Logger("rendezvous_raft.instrument.sql.lookout")  # users configure this name


class SqlMarkerCheck:
    """Runs the marker checks for one call of the application.

    Args:
        owner: The object that has hooked the driver, and keeps the state of the process.
        link: The connection of the read.
        internal: Runs Rendezvous's statements on that connection. Its `facts` are the server's
            cached answers about itself, such as whether it is read-only.
    """

    def __init__(self, owner: OwningInstrumentor, link: Link, internal: InternalStatements) -> None:
        self.is_wrapped = False
        """Whether `_pin_server` has begun a transaction despite autocommit. The caller ends it."""
        self._owner, self._link, self._internal = owner, link, internal
        self._tracked = owner.tracked(link)
        self._is_lazy = self._was_refused = False

    @classmethod
    def on(cls, owner: OwningInstrumentor, link: Link) -> SqlMarkerCheck:
        """Returns the marker check for a connection on which no hooked driver method is running."""
        tracked = owner.tracked(link)
        # Catch up with the driver: if a transaction has ended unnoticed, end its writes too.
        tracked.conclude(tracked.state.observe(link.status()))
        catalog = owner.catalog(link.dialect, tracked.address)
        return cls(owner, link, InternalStatements(link, tracked.state, catalog))

    async def wait(
        self, rules: Sequence[Rule], snapshot: Snapshot | None, *, is_lazy: bool
    ) -> None:
        """Waits until the server of the connection has the writes of the request.

        If a rule fails open, this also returns without the writes, as it does after a timeout. The
        read then increments `rendezvous_reads_without_evidence_total`.

        Args:
            rules: The rules for the data of the read.
            snapshot: The transaction's snapshot. None if each statement takes a new one.
            is_lazy: Whether Rendezvous must not wrap the statement in a transaction, because the
                application fetches its rows later, or because it may write.

        Raises:
            RendezvousError: The server has not shown the writes, and the rule fails closed.
        """
        reader, is_async = self._owner.reader, self._link.is_async
        self._is_lazy, began_s = is_lazy, clock.monotonic()
        # Another process may have committed a prepared transaction whose marker is still missing.
        if two_phase.pending:
            await two_phase.catch_up(current_session(), is_async=is_async)
        if reader.is_standalone and await self._internal.would_fix_snapshot():
            await self._wait_on_new_connection(rules)
        source = self.source(snapshot, hold=self._pin_server)
        # A call that only prepares a query is not the final wait, unless it fixes the snapshot: the
        # execution waits again. With `decides`, missing writes raise an error or increment the
        # metric, and one read must not increment it twice.
        is_final = self._link.returns_rows or snapshot is not None
        decides = is_final or any(rule.on_timeout == "raise" for rule in rules)
        try:
            await reader.wait(rules, source, is_async=is_async, decides=decides)
        finally:
            facts = self._internal.catalog.known_facts
            if snapshot and facts and facts.is_read_only:
                self._warn_of_long_wait(rules, source.server, began_s)

    async def check_ahead(self, rules: Sequence[Rule], session: Session) -> None:
        """Checks once without waiting, because no check can run later in a psycopg pipeline."""
        # A `Session` is the state of one request. The read also needs the writes of the earlier
        # requests that its context names, as a user's cookie does.
        requests = (session, *session.earlier.sessions) if session.earlier else (session,)
        known = {name: origin for one in requests for name, origin in one.markers.items()}
        for rule in rules:
            prefix = branch_prefix(rule.service)
            if markers := {name: known[name] for name in known if name.startswith(prefix)}:
                await self._owner.reader.check_ahead(session, rule, self.source(None), markers)

    def source(self, snapshot: Snapshot | None, **functions: Any) -> Source:
        """Describes the connection to `tracking`. `functions` are further fields of `Source`."""
        peer, state = self._tracked.peer, self._tracked.state
        # Behind a pooler, markers count only in the transaction that has found them (`found_in`).
        if peer.seen.is_pooled and state.is_open and peer.found_in is not state.snapshot:
            peer.seen.found.clear()
            peer.found_in = state.snapshot
        server, origin = self._tracked.address.server, self._internal.origin
        return Source(
            server,
            self.find_markers,
            origin,
            snapshot,
            peer.seen,
            self._explain,
            has_lost=self._has_lost,
            upstream=self.checkpoint_writer,
            is_replica=self.is_replica,
            **functions,
        )

    async def find_markers(self, rule: Rule, branch_ids: Sequence[str]) -> list[str]:
        """Returns the branches whose writes the connection sees, including its uncommitted ones.

        Raises:
            RuntimeError: The connection cannot run a check without disturbing the application.
            MissingTable: The database has no marker table.
        """
        own = self._own_markers()
        if own.issuperset(branch_ids):
            return list(branch_ids)
        try:
            rows = await self._internal.find_markers(rule, branch_ids)
        except RuntimeError:
            self._was_refused = True
            raise
        except Exception as error:
            await self._identify_writer(branch_ids)
            if error_code(error) in MISSING_TABLES:
                raise MissingTable(str(error).partition("\n")[0]) from error
            raise
        if rows:
            self._note_backend(rows[0][1])
        return [*(branch_id for branch_id, _ in rows), *own]

    async def is_replica(self) -> bool:
        """Returns whether the server is known to apply the writes of another server."""
        facts = await self._internal.facts()
        if self._internal.catalog.known_facts is None:  # as in a pipeline, where no query can run
            # `role` ends with the value of `in_hot_standby`, which PostgreSQL reports at the login.
            return self._tracked.address.role.endswith(" on")
        return facts.may_lag

    async def may_be_writable_replica(self, rules: Sequence[Rule]) -> bool:
        """Returns whether a server that takes writes may also apply those of another server."""
        internal, catalog, address = self._internal, self._internal.catalog, self._tracked.address
        if await self.is_replica() or catalog.known_facts is None:
            return True
        if any(replication_proof.is_named_as_replica(rule, address) for rule in rules):
            return True
        if self._link.dialect.is_mysql and catalog.replicates is None and internal.is_free():
            catalog.replicates = await replication_proof.as_replica(internal, rules[0]) is not None
        return bool(catalog.replicates)

    async def identify(self) -> SeenMarkers:
        """Returns the markers seen on the connection, with the server's identity filled in.

        The identity is a text that tells one server from another. Only a server that takes writes
        has one. The server's answer also reveals a pooler.
        """
        peer = self._tracked.peer
        # Behind a pooler, ask each time, because the connection stays open during a failover.
        if not peer.seen.identity or peer.seen.is_pooled:
            peer.seen.identity = ""
            if rows := await self._internal.ask(self._link.dialect.identify):
                peer.seen.identity = rows[0][1]
                self._note_backend(rows[0][0])
        return peer.seen

    def checkpoint_writer(self) -> SqlCheckpointWriter:
        """Returns the object that commits checkpoints on the primary of this server."""
        return SqlCheckpointWriter(self._owner, self._link, self._internal, self.identify)

    def _warn_of_long_wait(self, rules: Sequence[Rule], server: str, began_s: float) -> None:
        """Warns if a read has waited long, and its snapshot may have prevented a fallback."""
        for rule in rules:
            long_s = min(rule.timeout, LONG_WAIT_S)
            is_long = long_s > 0 and clock.monotonic() - began_s >= long_s
            if is_long and rule.when_late == "primary" and self._internal.may_be_fixed():
                _log.warn_once(_KEEPS_SNAPSHOT, server)

    async def _explain(self, rule: Rule, missing: Mapping[str, str]) -> dict[str, AbsenceReason]:
        """Returns why each marker is missing: the server lags, has deleted it, or has other data.

        `missing` maps each branch id to its *origin*, which identifies the database of the write.
        """
        await self._identify_writer(list(missing))
        absent = await marker_table.explain(self._internal, rule, missing)
        lagging = {one: missing[one] for one in absent if absent[one] is AbsenceReason.LAGGING}
        # Remember the markers whose primary this server seems not to replicate. The server may be
        # a restored copy.
        self._tracked.peer.seen.detached = await marker_table.detached(self._internal, lagging)
        return absent

    async def _has_lost(self, _rule: Rule, _branch_ids: Sequence[str]) -> bool:
        """Returns whether missing markers will never arrive, as the server replicates no other.

        The answer for MySQL is always False, because most users may not see its replication.
        """
        if self._link.dialect.is_mysql or (await self._internal.facts()).is_read_only:
            return False
        takes_writes = bool((await self.identify()).identity)
        return takes_writes and await marker_table.subscribes_to_nothing(self._internal)

    async def _identify_writer(self, branch_ids: Sequence[str]) -> None:
        """Asks for the server's identity if this process has committed a write without its marker.

        The server that has committed such a write has the data, so a read there need not wait.
        """
        if any(recent_writes.lacks_marker(one, recent_writes.server_of(one)) for one in branch_ids):
            await self.identify()

    def _own_markers(self) -> set[str]:
        """Returns the markers of the writes in the connection's open transaction."""
        # The receiver of a message may run in the sender's transaction, as eager tasks do.
        return {one for write in self._tracked.writes.values() for _, one in write.markers}

    def _note_backend(self, backend: str) -> None:
        """Detects a pooler: the backend that has answered is not the one of the handshake."""
        peer, address = self._tracked.peer, self._tracked.address
        if self._link.backend() not in {None, int(backend)}:
            self._owner.pooled.add(address.server)
        if address.server in self._owner.pooled:
            if not peer.seen.is_pooled:
                peer.found_in = self._tracked.state.snapshot
            peer.seen.is_pooled, peer.seen.is_direct = True, False
        elif not self._tracked.state.is_open:  # a proxy sends whole transactions to the primary
            peer.seen.is_direct = True

    async def _pin_server(self, rule: Rule, branch_ids: Sequence[str]) -> bool:
        """Behind a pooler, begins the read's transaction and repeats the marker check in it.

        Returns False, after a rollback, if the server of that transaction lacks a marker. Raises
        `RuntimeError` if the connection cannot run a statement now, or if the read must not be
        wrapped in a transaction.
        """
        link, peer, state = self._link, self._tracked.peer, self._tracked.state
        if not peer.seen.is_pooled or state.is_open or self.is_wrapped:
            return True
        has_autocommit = link.has_autocommit()
        if (has_autocommit and self._is_lazy) or not self._internal.is_free():
            raise RuntimeError(
                "behind a pooler, this read cannot share a transaction with its marker check"
            )
        facts, is_pinned = await self._internal.facts(), False
        schema, identity = facts.schema(rule), peer.seen.identity
        missing = {one for one in branch_ids if not recent_writes.lacks_marker(one, identity)}
        try:
            await link.begin()
            for batch in batches(list(missing)):
                query = link.dialect.marker_query(schema, batch, is_ordered=facts.is_ordered)
                missing -= {row[0] for row in await link.run(query)}
            if missing:
                # Old markers get deleted. Special rows of the marker table, the *notes*, store a
                # time, the *horizon*, and older writes count as visible without their markers.
                stored = [row[0] for row in await link.run(link.dialect.notes(schema))]
                missing -= set(horizon.covered(missing, horizon.latest(stored)))
            is_pinned = not missing
        finally:
            if not is_pinned:
                await link.end("ROLLBACK")
        if is_pinned:
            # With autocommit, the caller ends the transaction. Without it, the application does.
            self.is_wrapped, state.is_open = has_autocommit, not has_autocommit
            peer.seen.found.intersection_update(branch_ids)
            peer.found_in = state.snapshot
        return is_pinned

    async def _wait_on_new_connection(self, rules: Sequence[Rule]) -> None:
        """Waits on a new connection, if a marker check on this one would fix its snapshot.

        The first wait uses this connection, and finds out whether any check is needed. If so,
        `find_markers` refuses to run it and sets `_was_refused`. The new connection may reach
        another server, so the caller still checks once in the application's transaction.
        """
        reader, is_async = self._owner.reader, self._link.is_async
        await reader.wait(rules, self.source(None), is_async=is_async, decides=False)
        if self._was_refused and self._link.status() is not Status.LOST:
            with ignore(Exception):  # tidy: allow swallowing: the next check reports it
                async with reopener(self._link)() as other:
                    source = SqlMarkerCheck.on(self._owner, other).source(None)
                    await reader.wait(rules, source, is_async=is_async, decides=False)
            self._tracked.state.note_snapshot()
