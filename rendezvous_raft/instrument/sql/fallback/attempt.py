"""Gets a connection on which a fallback read can run, from one server that may be the primary.

`primary_search.py` creates an `Attempt`, and calls `connect` for each such server. Three steps
follow:

1. `_take` gets a connection from the pool. If it is new, `_log_in` opens it as the reader's user.
2. `_copy_settings` gives it the reader's role and settings, and makes it read-only.
3. `_prove` shows that the replica follows this server, and not another shard.

A failed step raises no error. The `Route` to that server keeps the cause for the warning, and a
back-off that keeps other reads from repeating the failure.

Later reads skip most of this work. The connection keeps its settings, and the process shares the
proof for about a second.

The *reader* is the application's connection to the replica. A *factory* opens connections: a Django
database, a SQLAlchemy engine, or a `RepeatedCall` of a driver's `connect`.
"""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from contextlib import suppress as ignore
from dataclasses import dataclass
from weakref import ref

from rendezvous_raft.base.proofs.sql_replication import ProofResult, Replica
from rendezvous_raft.base.system import Logger, clock
from rendezvous_raft.context import Session
from rendezvous_raft.instrument.encryption import WeakerEncryption
from rendezvous_raft.instrument.rule import Rule
from rendezvous_raft.instrument.sql.connection import (
    login_factories,
    replication_proof,
)
from rendezvous_raft.instrument.sql.connection.driver_interface import (
    Address,
    Status,
)
from rendezvous_raft.instrument.sql.connection.known_primaries import Route
from rendezvous_raft.instrument.sql.connection.login_factories import Factory, RepeatedCall, Target
from rendezvous_raft.instrument.sql.language.statements import Statement
from rendezvous_raft.instrument.sql.marker_check import SqlMarkerCheck
from rendezvous_raft.instrument.sql.pool.connection_budget import BudgetExhausted, is_full
from rendezvous_raft.instrument.sql.pool.primary_connection import PrimaryConnection
from rendezvous_raft.instrument.sql.pool.primary_pool import Wanted, shared_pool
from rendezvous_raft.instrument.sql.pool.session_settings import ResultMayDiffer, SessionSettings
from rendezvous_raft.tracking.backoff import PAUSE_S_MAX
from rendezvous_raft.tracking.blocks import suppress
from rendezvous_raft.tracking.call_deadlines import asking_primary, fails_open
from rendezvous_raft.tracking.read_source import SeenMarkers

QUEUE_S = 1.0
"""How long a read waits for a busy connection. It then checks its replica, which may have caught
up."""
TRANSACTION_S_MAX = 1.0
"""How long further reads may join a transaction on the primary. The transaction keeps its locks, so
a long one would block migrations, and the writers that queue behind them."""
_TRANSACTION_TIMES = frozenset(
    {"now", "age", "transaction_timestamp", "localtime", "localtimestamp"}
    | {"current_date", "current_time", "current_timestamp"}
)
"""Functions that return the time at which the transaction began, so they need a new one."""

_log = Logger(__name__)


@dataclass(slots=True, kw_only=True)
class Limits:
    """The time that one query has on the primary, which ends at `deadline_s`."""

    rule: Rule
    deadline_s: float
    end_s: float
    """When every step gives up, even on a server that answers, because the caller waits."""
    step_s_min: float
    """The least time for a step, even after the deadline, so a busy server does not seem dead."""

    def step_s(self) -> float:
        """Returns the timeout for the next step."""
        return max(self.deadline_s - clock.monotonic(), self.step_s_min)


@dataclass(slots=True, kw_only=True)
class Attempt(Limits):
    """One attempt of a query to fall back."""

    reader: SqlMarkerCheck
    request: Session
    statement: Statement
    settings: SessionSettings
    replica_identity: Hashable
    replica: Replica | None
    """What the replica says about its replication. None: this attempt has not asked yet."""
    targets: Sequence[Target]
    """The application's servers, each with a factory that connects to it."""

    async def connect(self, address: Address, route: Route) -> PrimaryConnection | None:
        """Returns a connection that is ready for the query, or None if one of the steps fails."""
        if await self._is_proof_paused(route) or not (primary := await self._take(address, route)):
            return None
        began_s = clock.monotonic()
        try:
            # `suppress` keeps the hooks from treating these statements as the application's.
            with shared_pool().closing_on_error(primary), suppress():
                if primary.is_new:
                    await self._log_in(primary, route)
                with primary.within(self.step_s(), self.end_s):
                    await self._copy_settings(primary)
                is_proven = await self._prove(primary, route)
        except Exception as error:  # noqa: BLE001 - drivers have no common class of errors
            self.note_failure(primary, route, error)
            if shared_pool().may_retry(primary, error):
                return await self.connect(address, route)
            # A request with little time left says nothing about a server that answers.
            answered_s = max(route.answered_s, primary.answered_s)
            was_impatient = isinstance(error, TimeoutError) and answered_s > began_s
            if is_full(error):
                self._note_full_server(address, route)
            elif not was_impatient:
                route.factory = None
                route.backoff.note_failure(clock.monotonic() - began_s)
            return None
        if not is_proven:
            await self.release(primary, rolls_back=True)
            return None
        route.chosen_s, peer = clock.monotonic(), self.reader.owner.tracked(primary.link).peer
        # The request's direct connections to one server share the markers that they have found.
        if primary.identity and not primary.is_pooled:
            seen_by_server = route.attempts_of(self.request).seen_by_server
            peer.seen = seen_by_server.setdefault(primary.identity, SeenMarkers(primary.identity))
        peer.seen.is_primary = True
        return primary

    async def release(self, primary: PrimaryConnection, *, rolls_back: bool) -> None:
        """Gives a connection back. Unless it rolls back, the next read may join its transaction."""
        is_old = clock.monotonic() >= primary.began_s + TRANSACTION_S_MAX
        closing = shared_pool().closing_on_error(primary)
        with ignore(Exception), closing:  # tidy: allow swallowing: the read has its result already
            if primary.transaction is not None and (rolls_back or is_old or primary.must_close()):
                with (
                    asking_primary(proceeds=fails_open(self.rule)) as end_s,
                    primary.within(self.step_s_min, end_s),
                ):
                    await primary.roll_back()
            shared_pool().give_back(primary)

    def note_failure(self, primary: PrimaryConnection, route: Route, error: Exception) -> None:
        """Keeps the cause for the warning. After a timeout, the request avoids the server."""
        cause = str(error).partition("\n")[0]
        if isinstance(error, TimeoutError):
            cause = "it has not answered within the time that the request had left"
            if primary.has_yielded:
                cause = str(BudgetExhausted())
            elif primary.address.server in self.reader.owner.pooled:
                cause += ". Its pooler may have no free connection"
            route.attempts_of(self.request).backoff.note_timeout()
        route.cause = f"{primary.address.server}: {cause}"

    def note_transaction(self, primary: PrimaryConnection) -> None:
        """Notes that a statement of this read has begun a transaction on the primary."""
        primary.note_transaction(self._transaction_key())
        # The drivers of MySQL do not report that a transaction is open.
        self.reader.owner.tracked(primary.link).state.observe(Status.OPEN)

    # Step 1: a connection

    async def _take(self, address: Address, route: Route) -> PrimaryConnection | None:
        """Returns a connection from the pool, or notes in the route why there is none."""
        link, own, peer = self.reader.link, self.reader.tracked.address, self.reader.tracked.peer
        wanted = Wanted(
            address,
            kind=(own, link.options(), link.of_driver().startup(), self.settings.kind),
            is_async=link.is_async,
            account=own.user,
            state=self._settings_key(is_pooled=address.server in self.reader.owner.pooled),
            user=peer,
        )
        left_s = self.deadline_s - clock.monotonic()
        try:
            if primary := await shared_pool().acquire(wanted, min(QUEUE_S, left_s)):
                primary.user, primary.request = ref(peer), ref(self.request)
                return primary
            route.cause = f"{address.server}: all our connections to it are busy"
            if clock.monotonic() >= self.deadline_s:
                route.attempts_of(self.request).backoff.note_timeout()
        except BudgetExhausted:
            self._note_full_server(address, route)
        return None

    def _note_full_server(self, address: Address, route: Route) -> None:
        route.cause = f"{address.server}: {BudgetExhausted()}"
        warn_of_wait(self.reader, route.cause)

    async def _log_in(self, primary: PrimaryConnection, route: Route) -> None:
        """Opens a new connection with the first factory that makes a suitable one."""
        errors: list[Exception] = []
        refused: set[str] = set()

        def keep(late: PrimaryConnection) -> None:
            shared_pool().keep_late_login(late)
            route.backoff.note_success()

        for factory in self._factories_for(primary.address, primary.factory or route.factory):
            if factory.user in refused:
                continue
            target = Target(primary.address, factory)
            try:
                await primary.open(target, self.step_s(), keep, self.end_s)
            except TimeoutError:
                raise
            except Exception as error:  # noqa: BLE001 - the application's code can raise anything
                errors.append(error)
                if login_factories.is_refusal(error):
                    refused.add(factory.user)
                    if factory == route.factory:
                        break
                continue
            try:
                with primary.within(self.step_s(), self.end_s):
                    await self._admit(primary, factory)
            except login_factories.UnsuitableFactory as error:
                errors.append(error)
                primary.close()
            else:
                route.answered_s, route.factory = clock.monotonic(), factory
                shared_pool().admit(primary)
                return
        if any(map(is_full, errors)):
            raise BudgetExhausted
        weaker = [one for one in errors if isinstance(one, WeakerEncryption)]
        cause = next(
            iter([*filter(login_factories.is_refusal, errors), *weaker[-1:]]),
            errors[0] if errors else login_factories.UnsuitableFactory("no factory leads there"),
        )
        text = str(cause).partition("\n")[0]
        # If the server is stopped, starting or unreachable, the user's privileges are no remedy.
        is_of_server = isinstance(cause, OSError | WeakerEncryption) or login_factories.is_refusal(
            cause
        )
        if not is_of_server or login_factories.is_denied(cause):
            text += ". The replica's user must be able to log in there"
        raise ResultMayDiffer(text)

    def _factories_for(self, address: Address, last: Factory | None) -> list[Factory]:
        """Returns the factories that may connect to a server, the best one first.

        The factory that has worked last comes first. The server's own factories follow if they have
        the reader's user, and then the reader's factories. Factories with another user come last:
        they suit only if a pooler maps both names to one database user.
        """
        link, own = self.reader.link, self.reader.tracked.address
        known = (one.factory for one in self.targets if one.address.server == address.server)
        of_server = [one for one in known if one.is_usable and one.is_async == link.is_async]
        # The mappers are the Django databases and the SQLAlchemy engines.
        mappers = [one for one in of_server if not isinstance(one, RepeatedCall)]
        with_same_user = [one for one in mappers if one.user in {"", own.user}]
        is_address_unknown = not address.host and any(one.is_opaque for one in of_server)
        can_redirect_reader = not is_address_unknown and address.server != own.server
        of_reader = login_factories.factories_of(link, own) if can_redirect_reader else []
        with_other_user = [one for one in of_server if one.user != own.user]
        ordered = dict.fromkeys([*with_same_user, *of_reader, *with_other_user])
        return sorted(ordered, key=lambda one: one != last)

    async def _admit(self, primary: PrimaryConnection, factory: Factory) -> None:
        """Checks that a new connection can behave like the reader's.

        Raises `UnsuitableFactory` if another factory may do better. Any other error ends the
        search for a factory.
        """
        owner, link = self.reader.owner, primary.link
        if factory != RepeatedCall(self.reader.link, self.reader.tracked.address):
            added = owner.tracked(link).peer.variables - self.reader.tracked.peer.variables
            login_factories.check_suitable(link, self.reader.link, added)
        await self.reader.link.of_driver().copy_conversions(link)
        primary.is_pooled = primary.address.server in owner.pooled
        await self.settings.admit(primary)
        link.may_prepare = not primary.is_pooled
        if primary.is_pooled:
            owner.pooled.update((primary.address.server, owner.tracked(link).address.server))

    # Step 2: the settings

    async def _copy_settings(self, primary: PrimaryConnection) -> None:
        """Gives the connection the reader's settings, unless it has them already."""
        key = self._settings_key(is_pooled=primary.is_pooled)
        state = self.reader.owner.tracked(primary.link).state
        asks_time = not _TRANSACTION_TIMES.isdisjoint(self.statement.words)
        if asks_time or primary.transaction != self._transaction_key():
            await primary.roll_back()
        if primary.transaction is None:
            state.observe(Status.IDLE)
        if primary.state != key:
            # A connection may keep prepared statements only while it has its first settings.
            # `primary.state` is the key of its previous read, which begins with the settings.
            if isinstance(primary.state, tuple) and primary.state[0] != self.settings:
                primary.link.may_prepare = False
            await self.settings.apply(primary)
            primary.state = key
            if primary.is_pooled:
                self.note_transaction(primary)
        await self.reader.link.of_driver().copy_conversions(primary.link)
        # `apply` always chooses this level, but the hooks do not see its statements. Without this
        # note, internal statements would assume the server's default level.
        state.session_isolation = "read committed"

    def _settings_key(self, *, is_pooled: bool) -> tuple[Hashable, ...]:
        """Returns a key that is equal for reads that need to copy the settings only once."""
        # Behind a pooler, the settings end with the transaction. Otherwise each request resets
        # them, because a new, unknown function may have changed one.
        return self._transaction_key() if is_pooled else (self.settings, ref(self.request))

    def _transaction_key(self) -> tuple[Hashable, ...]:
        """Returns a key that is equal for reads that can share a transaction on the primary."""
        # `now()` is the start of the transaction, and must not precede a write that the read sees.
        # So a new write (`changes` grows), or a new block of fresh reads, needs a new transaction.
        block = self.request.fresh_block
        return (
            self.settings,
            ref(self.request),
            self.request.writes.changes,
            block and block.began_s,
        )

    # Step 3: the proof

    async def _is_proof_paused(self, route: Route) -> bool:
        """Returns whether a proof has just given no result, and would probably give none again."""
        has_failed = route.attempts_of(self.request).proof_backoff.is_active
        if not has_failed or route.primary_of(self.replica_identity) is not None:
            return False
        # The proof succeeds if the standby is at a log position that the primary has reported. A
        # distant standby stays at such a position only briefly, so the back-off must not apply.
        replica = await self._ask_replica()
        return not (replica and replica.position and route.proof.has_seen(replica.position.lsn))

    async def _prove(self, primary: PrimaryConnection, route: Route) -> bool:
        """Returns whether the replica follows this server. Reuses a recent proof."""
        if route.primary_of(self.replica_identity) == primary.identity:
            if self.replica and self.replica.position:
                route.proof.renew(self.replica.position, clock.monotonic())
            return True
        if (replica := await self._ask_replica()) is None:
            return False
        owner, own = self.reader.owner, self.reader.tracked.address
        with primary.within(self.step_s(), self.end_s):
            result = await replica.follows(
                SqlMarkerCheck.on(owner, primary.link, is_private=True).internal.ask_if_allowed,
                route.proof,
                is_named=replication_proof.is_named(
                    self.rule, primary=primary.address, replica=own
                ),
                written=owner.primaries.markers(primary.identity, self.rule.service),
            )
        doubt = "nothing shows that the replica follows it" if result is ProofResult.UNKNOWN else ""
        if result is ProofResult.FOLLOWS_UNLESS_RIVAL:
            # Only markers connect the two servers. That suffices unless there is a *rival*: another
            # writable server that has the replica's newest marker too.
            rival, known_until_s = route.rival
            if clock.monotonic() >= known_until_s:
                rival = await self.reader.checkpoint_writer().rival_of(
                    self.rule, primary, replica.newest_marker_query(), self.step_s_min
                )
                # A silent server counts as a rival, so the answer lasts as long as a back-off.
                route.rival = rival, clock.monotonic() + PAUSE_S_MAX
            doubt = f"the replica may also follow {rival}" if rival else ""
        if doubt:
            route.cause = f"{primary.address.server}: {doubt}. {replica.remedy}"
        route.note_proof(self.request, replica.identity, None if doubt else primary.identity)
        return not doubt

    async def _ask_replica(self) -> Replica | None:
        if self.replica is None:
            self.replica = await replication_proof.as_replica(self.reader.internal, self.rule)
        return self.replica


def warn_of_wait(reader: SqlMarkerCheck, cause: str) -> None:
    """Logs once why the reads of a replica cannot fall back. Without a cause, it logs nothing."""
    if cause:
        _log.warn_once(
            "%s lags, and a read waits because it cannot fall back to the primary: %s",
            reader.tracked.address.server,
            cause,
        )
