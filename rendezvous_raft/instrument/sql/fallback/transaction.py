"""Runs the queries of a MySQL transaction at REPEATABLE READ on the primary, in one snapshot.

That level is the default of MySQL's servers, and so of its drivers and of SQLAlchemy. All queries
of such a transaction share one snapshot, which no second server can have. For example, a page reads
an order and then its lines, and the replica is stuck:

1. The first query waits for the replica, as if there were no fallback. Ordinary lag ends here.
2. Instead of going ahead stale, the query falls back as `read.py` describes. It first takes a
   snapshot on the primary connection, which the pool then holds for this transaction.
3. The second query runs on that connection, in the same snapshot.
4. The application commits or rolls back on its own connection, which ends the hold.

The invariant is that no statement fails because of the fallback. One that cannot run in the
snapshot runs on the application's own connection, as it would without Rendezvous. It waits there
like any read, and is counted if it lacks evidence.

| a later statement | runs on | the queries after it run on |
|---|---|---|
| takes locks, calls a stored function, or is a write that the replica refuses | replica | primary |
| may have written on the replica | replica | replica, which has the write |
| follows a change of a setting | replica | replica, while the setting differs |
| finds the snapshot gone | is a first query again | the server of that query |

Such a statement sees another state of the data than the first query did. That risk is why a
transaction falls back only where it would otherwise read stale data.
"""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from contextlib import suppress as ignore
from dataclasses import dataclass, replace

from rendezvous_raft.context import current_session
from rendezvous_raft.instrument.rule import Rule
from rendezvous_raft.instrument.sql.connection import database_aliases
from rendezvous_raft.instrument.sql.connection.driver_interface import Status
from rendezvous_raft.instrument.sql.fallback import read
from rendezvous_raft.instrument.sql.fallback.attempt import Attempt, Limits, warn_of_wait
from rendezvous_raft.instrument.sql.fallback.cursor import QueryResult
from rendezvous_raft.instrument.sql.fallback.primary_search import is_bound
from rendezvous_raft.instrument.sql.language.dialects import SAVEPOINT
from rendezvous_raft.instrument.sql.marker_check import SqlMarkerCheck
from rendezvous_raft.instrument.sql.pool import session_settings
from rendezvous_raft.instrument.sql.pool.primary_connection import PrimaryConnection
from rendezvous_raft.instrument.sql.pool.primary_pool import Hold, shared_pool
from rendezvous_raft.instrument.sql.pool.session_settings import ResultMayDiffer, SessionSettings
from rendezvous_raft.shims.sql_drivers import error_code
from rendezvous_raft.system import Logger, clock
from rendezvous_raft.tracking.blocks import is_suppressed
from rendezvous_raft.tracking.call_deadlines import asking_primary, fails_open
from rendezvous_raft.tracking.read_source import SeenMarkers, Snapshot

_BEGIN = (
    "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ",
    "START TRANSACTION WITH CONSISTENT SNAPSHOT",
    SAVEPOINT,
)
_UNLOCK = f"ROLLBACK TO {SAVEPOINT}"
"""Keeps the snapshot, but frees the metadata locks of the last query, as mysqldump does. They would
block a migration on the primary, and all writers that queue behind that migration."""
LOCKED_S = 5.0
"""How long a snapshot lasts between two queries in MariaDB, where `_UNLOCK` frees no lock."""

_NO_SUCH_TABLE = 1146
_NEWER_TABLE = 1412
"""The error for a table that a migration has rebuilt since the snapshot."""

_log = Logger(__name__)


@dataclass(eq=False, slots=True)
class _PrimarySnapshot:
    """The snapshot on the primary that stands in for that of the application's transaction.

    Like `TransactionState`, which keeps it, it has no reference to the application's connection.
    """

    hold: Hold
    rule: Rule
    step_s_min: float
    settings: SessionSettings
    snapshot: Snapshot
    settings_key: Hashable
    """Changes when the settings of the application's connection may have changed."""

    def end(self) -> None:
        self.hold.has_ended = True


class _SnapshotLost(ResultMayDiffer):
    """The snapshot is gone, but the primary can probably provide another one."""


class TransactionRead(read.FallbackRead):
    """One query of a MySQL transaction at REPEATABLE READ."""

    _snapshot: Snapshot
    """The snapshot that a first query takes on the primary. `_await_writes` sets it."""

    @property
    def _taken(self) -> _PrimarySnapshot | None:
        fallback = self._reader.tracked.state.fallback
        return fallback if isinstance(fallback, _PrimarySnapshot) else None

    async def applies(self) -> bool:
        """Returns whether the transaction has its snapshot on the primary, or can take it there."""
        if self._taken is not None:
            return True
        tracked, internal, request = self._reader.tracked, self._reader.internal, current_session()
        state = tracked.state
        # Only the end of its request limits the time for which a transaction burdens the primary.
        if request is None or request.is_lasting or request.handling.has_ended:
            return False
        if tracked.may_be_alias:
            await database_aliases.resolve(self._owner, tracked, internal, self._statement)
        is_first = state.is_pristine if state.is_open else not self._link.has_autocommit()
        return bool(
            is_first
            and not (state.snapshot.is_taken or is_suppressed())
            and self._statement.reads
            and self._owner.select(tracked.address.server)
            and internal.is_free()
            and await internal.is_repeatable_read()
        )

    async def run(self, send: read.Send, *, streams: bool = False) -> QueryResult | None:
        """See `FallbackRead.run`."""
        if (taken := self._taken) is None:
            return await super().run(send, streams=streams)
        if not (self._statement.reads and self._reader.internal.is_free()):
            return None
        try:
            await self._check_query(taken)
            result = await self._continue(taken, send)
        except ResultMayDiffer as error:
            _log.warn_once(
                "%s lags, so a transaction has its snapshot on the primary. A later query reads"
                " outside of that snapshot: %s."
                " See docs/datastores/sql.md#transactions-with-a-snapshot",
                self._reader.tracked.address.server,
                str(error),
            )
            self._report_loss()
            # The primary's data is nearer to a lost snapshot than that of the replica.
            may_begin = isinstance(error, _SnapshotLost)
            return await super().run(send) if may_begin and await self.applies() else None
        if result.error is not None:
            raise result.error
        return result

    # The first query

    async def _wait(self, fall_back: read.Choose) -> Sequence[Rule]:
        """Waits for all rules, because later queries share the snapshot. Returns these rules."""
        rules = self._owner.select(self._reader.tracked.address.server)
        if not await self._may_write(rules):
            await self._wait_for_replica(rules, None)
            # If the replica still lacks the writes, this wait has no time left, and falls back.
            await self._wait_for_replica(rules, fall_back)
        if self._search.chosen is not None and self._search.chosen[2].is_pooled:
            attempt, _, primary = self._search.chosen
            self._search.chosen = None
            await attempt.release(primary, rolls_back=True)
            warn_of_wait(self._reader, "a proxy may not keep the snapshot. Use READ COMMITTED")
        self._report_loss()
        return rules

    async def _may_write(self, rules: Sequence[Rule]) -> bool:
        internal = self._reader.internal
        return bool(
            (await internal.catalog.access_of(self._statement, rules, internal.ask)).written
        )

    async def _await_writes(self, marker_check: SqlMarkerCheck, rules: Sequence[Rule]) -> None:
        if (taken := self._taken) is None:
            self._snapshot = Snapshot()
            await marker_check.wait(rules, self._snapshot, is_lazy=False)
        elif not is_suppressed():
            # What other connections have seen or written on this server may follow the snapshot.
            source = replace(marker_check.source(taken.snapshot), seen_markers=SeenMarkers())
            await self._owner.reader.wait(rules, source, is_async=False)

    async def _query(
        self, primary: PrimaryConnection, send: read.Send, *, streams: bool
    ) -> QueryResult:
        if self._taken is None:
            primary.note_transaction(self._snapshot)  # No other read can join this transaction.
            for text in _BEGIN:
                await primary.link.run(text)
            self._owner.tracked(primary.link).state.observe(Status.OPEN)
        return await super()._query(primary, send, streams=streams)

    async def _release(
        self, attempt: Attempt, primary: PrimaryConnection, result: QueryResult
    ) -> None:
        """Keeps the connection for the transaction, unless the application has got no rows."""
        if result.error is not None:
            await super()._release(attempt, primary, result)
            return
        state, hold = self._reader.tracked.state, Hold(primary, attempt.request.handling)
        state.fallback = _PrimarySnapshot(
            hold,
            attempt.rule,
            attempt.step_s_min,
            attempt.settings,
            self._snapshot,
            self._settings_key(),
        )
        # For the application, a transaction is open. On the replica, it has done nothing yet.
        state.is_open = state.is_pristine = True
        await self._hold(hold, attempt)

    async def _hold(self, hold: Hold, limits: Limits) -> None:
        primary, closing = hold.primary, shared_pool().closing_on_error(hold.primary)
        with ignore(Exception), closing:  # tidy: allow swallowing: the next query finds no hold
            if "MariaDB" in primary.link.connection.get_server_info():
                hold.until_s = clock.monotonic() + LOCKED_S
            else:
                with primary.within(limits.step_s_min):
                    await primary.link.run(_UNLOCK)
            shared_pool().hold(hold)

    # Later queries

    def _settings_key(self) -> Hashable:
        tracked = self._reader.tracked
        return tracked.address, tracked.peer.settings_version, self._link.options()

    async def _check_query(self, taken: _PrimarySnapshot) -> None:
        """Raises `ResultMayDiffer` unless the query can run on the connection of the snapshot."""
        tracked, internal = self._reader.tracked, self._reader.internal
        if await self._may_write(self._owner.rules_of(tracked.address.server)):
            if not (await internal.facts()).is_read_only:
                tracked.state.end_fallback()
            raise ResultMayDiffer("it calls a stored function")
        if is_bound(self._statement):
            raise ResultMayDiffer("it takes locks, or is about its own connection")
        variables = tracked.peer.variables | self._statement.variables
        if variables or self._settings_key() != taken.settings_key:
            if await session_settings.read(internal, variables) != taken.settings:
                raise ResultMayDiffer("the transaction has changed a setting")
            taken.settings_key = self._settings_key()
        self._search.settings_query = await taken.settings.check_for(internal, self._statement)

    async def _continue(self, taken: _PrimarySnapshot, send: read.Send) -> QueryResult:
        """Runs the query in the snapshot. Raises `ResultMayDiffer` if that fails."""
        tracked, pool, primary = self._reader.tracked, shared_pool(), taken.hold.primary
        if not pool.resume(taken.hold):
            tracked.state.end_fallback()
            raise _SnapshotLost(
                "the snapshot has been idle, or its request or connection has ended"
            )
        with asking_primary(proceeds=fails_open(taken.rule)) as end_s:
            limits = Limits(
                rule=taken.rule,
                deadline_s=clock.monotonic(),
                end_s=end_s,
                step_s_min=taken.step_s_min,
            )
        rules, result = self._owner.select(tracked.address.server), None
        try:
            with pool.closing_on_error(primary):
                await self._link.copy_conversions(primary.link)
                try:
                    result = await self._read(limits, primary, rules, send, streams=False)
                except Exception as error:
                    # The snapshot outlasts an error such as a table that only the replica has.
                    is_lost = primary.has_expired or primary.link.status() is Status.LOST
                    if is_lost or error_code(error) != _NO_SUCH_TABLE:
                        raise
        except Exception as error:  # noqa: BLE001 - drivers have no common class of errors
            tracked.state.end_fallback()
            # Another try must not wait for a silent server, or repeat a slow query.
            is_quick = clock.monotonic() < limits.deadline_s + limits.step_s_min
            is_lost = is_quick and (primary.was_lost or error_code(error) == _NEWER_TABLE)
            kind = _SnapshotLost if is_lost else ResultMayDiffer
            raise kind(f"it has failed there with {type(error).__name__}") from None
        await self._hold(taken.hold, limits)
        if result is None:
            raise ResultMayDiffer("the primary lacks one of its tables")
        return result
