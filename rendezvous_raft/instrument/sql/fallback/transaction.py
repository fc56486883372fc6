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
| fails on the primary | replica | primary |
| follows a change of a setting | replica | replica, while the setting differs |
| finds the snapshot gone | is a first query again | the server of that query |

Such a statement sees another state of the data than the first query did. That risk is why a
transaction falls back only where it would otherwise read stale data.
"""

from __future__ import annotations

from collections.abc import Hashable
from contextlib import suppress as ignore
from dataclasses import dataclass, replace

from rendezvous_raft.base.sql_drivers import error_code
from rendezvous_raft.base.system import Logger, clock
from rendezvous_raft.context import current_session
from rendezvous_raft.errors import RendezvousError
from rendezvous_raft.instrument.rule import Rule
from rendezvous_raft.instrument.sql.connection.driver_interface import Status
from rendezvous_raft.instrument.sql.fallback import read
from rendezvous_raft.instrument.sql.fallback.attempt import Attempt, Limits
from rendezvous_raft.instrument.sql.fallback.cursor import QueryResult, is_about_parameters
from rendezvous_raft.instrument.sql.fallback.primary_search import is_bound
from rendezvous_raft.instrument.sql.language.dialects import SAVEPOINT
from rendezvous_raft.instrument.sql.marker_check import SqlMarkerCheck
from rendezvous_raft.instrument.sql.pool import session_settings
from rendezvous_raft.instrument.sql.pool.primary_connection import PrimaryConnection
from rendezvous_raft.instrument.sql.pool.primary_pool import Hold, shared_pool
from rendezvous_raft.instrument.sql.pool.session_settings import ResultMayDiffer, SessionSettings
from rendezvous_raft.tracking.blocks import is_suppressed
from rendezvous_raft.tracking.call_deadlines import asking_primary, fails_open
from rendezvous_raft.tracking.read_source import SeenMarkers, Snapshot, Source, WaitOn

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


async def can_take_snapshot(reader: SqlMarkerCheck) -> bool:
    """Returns whether the reader's transaction can still take its snapshot on the primary."""
    link, state, request = reader.link, reader.tracked.state, current_session()
    # Only the end of its request limits the time for which a transaction burdens the primary.
    if request is None or request.is_lasting or request.handling.has_ended:
        return False
    if not (link.dialect.is_mysql and link.shows_all_calls()) or state.snapshot.is_taken:
        return False
    is_first = state.is_pristine if state.is_open else not link.has_autocommit()
    return is_first and await reader.internal.is_repeatable_read()


class TransactionRead(read.FallbackRead):
    """One query of a MySQL transaction at REPEATABLE READ.

    The first query uses `fall_back`, and the later ones `run_in_snapshot`.
    """

    has_lost_snapshot = False
    """Whether the query is a first query again, after `run_in_snapshot` has returned None."""
    _snapshot: Snapshot
    """The snapshot that a first query takes on the primary. `_await_writes` sets it."""

    @property
    def _taken(self) -> _PrimarySnapshot | None:
        fallback = self._reader.tracked.state.fallback
        return fallback if isinstance(fallback, _PrimarySnapshot) else None

    async def run_in_snapshot(self) -> QueryResult | None:
        """Runs a later query on the primary. After None, it has to run outside of the snapshot."""
        taken = self._taken
        if not (taken and self._statement.reads and self._reader.internal.is_free()):
            return None
        try:
            await self._check_query(taken)
            return await self._continue(taken)
        except ResultMayDiffer as error:
            _log.warn_once(
                "%s lags, so a transaction has its snapshot on the primary. A later query reads"
                " outside of that snapshot: %s."
                " See docs/datastores/sql.md#transactions-with-a-snapshot",
                self._reader.tracked.address.server,
                str(error),
            )
            # The primary's data is nearer to a lost snapshot than that of the replica.
            self.has_lost_snapshot = isinstance(error, _SnapshotLost)
            return None

    # The first query

    async def _run_on_primary(
        self, primary: PrimaryConnection, wait_on: WaitOn
    ) -> QueryResult | None:
        if not primary.is_pooled:
            return await super()._run_on_primary(primary, wait_on)
        assert self._search.chosen is not None  # noqa: S101 - `fall_back` has checked it
        attempt, route, _ = self._search.chosen
        await attempt.release(primary, rolls_back=True)
        route.cause = "a proxy may not keep the snapshot. Use READ COMMITTED"
        return None

    async def _await_writes(self, marker_check: SqlMarkerCheck, wait_on: WaitOn) -> None:
        if (taken := self._taken) is None:
            self._snapshot = Snapshot()
            await wait_on(marker_check.source(self._snapshot))
            self._snapshot.taken_s = clock.monotonic()
        else:
            # What other connections have seen or written on this server may follow the snapshot.
            await wait_on(replace(marker_check.source(taken.snapshot), seen_markers=SeenMarkers()))

    async def _query(self, primary: PrimaryConnection) -> QueryResult:
        if self._taken is None:
            primary.note_transaction(self._snapshot)  # No other read can join this transaction.
            for text in _BEGIN:
                await primary.link.run(text)
            self._reader.owner.tracked(primary.link).state.observe(Status.OPEN)
        return await super()._query(primary)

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
        return tracked.address, tracked.peer.settings_version, self._reader.link.options()

    async def _check_query(self, taken: _PrimarySnapshot) -> None:
        """Raises `ResultMayDiffer` unless the query can run on the connection of the snapshot."""
        tracked, internal = self._reader.tracked, self._reader.internal
        rules = self._reader.owner.rules_of(tracked.address.server)
        if (await internal.catalog.access_of(self._statement, rules, internal.ask)).written:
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

    async def _continue(self, taken: _PrimarySnapshot) -> QueryResult:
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
        try:
            with pool.closing_on_error(primary):
                await self._reader.link.copy_conversions(primary.link)
                result = await self._read(limits, primary, self._wait_in_snapshot)
                if result.error is not None and error_code(result.error) == _NEWER_TABLE:
                    raise result.error
        except Exception as error:  # noqa: BLE001 - drivers have no common class of errors
            tracked.state.end_fallback()
            # Another try must not wait for a silent server, or repeat a slow query.
            is_quick = clock.monotonic() < limits.deadline_s + limits.step_s_min
            is_lost = is_quick and (primary.was_lost or error_code(error) == _NEWER_TABLE)
            kind = _SnapshotLost if is_lost else ResultMayDiffer
            raise kind(f"it has failed there with {type(error).__name__}") from None
        await self._hold(taken.hold, limits)
        failure = result.error
        if failure is None or isinstance(failure, RendezvousError) or is_about_parameters(failure):
            return result
        raise ResultMayDiffer(f"it has failed there with {type(failure).__name__}")

    async def _wait_in_snapshot(self, source: Source) -> None:
        """Waits as a read whose own server is the primary."""
        if not is_suppressed():
            owner = self._reader.owner
            rules = owner.select(self._reader.tracked.address.server)
            await owner.reader.wait(rules, source, is_async=False)
