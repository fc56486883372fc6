"""Runs a query on the primary while its replica lags, for Django and SQLAlchemy.

The adapters for both libraries create a `FallbackRead` before a query that may have to wait, and
call `run`. The invariant is that a fallback read differs from the replica's read only in its
server. On the primary, it uses no connection of the application, so it can neither gain a writer's
privileges nor touch a writer's transaction.

For example, a page reads an order whose marker has not reached the replica. `tracking/reads.py`
decides to fall back, and calls `FallbackRead._choose`. Any other server of the application may be
the primary, so the read tries the `Route` to each one, the most likely first:

1. It takes a connection to that server from `pool/primary_pool.py`, as the reader's user.
2. It copies the reader's role and settings, and makes the connection read-only
   (`pool/session_settings.py`).
3. It proves that the replica follows this server (`connection/replication_proof.py`).
4. It checks for the request's markers there, and fetches the whole result (`cursor.py`).

Later reads skip most of these steps. The connection keeps its settings, the process shares the
proof, and the request remembers both servers' answers. The proof and the replica's answers last
about a second. Within that time, the page's next read normally sends only its query.

If a step fails or the time runs out, the read returns to its replica, and waits there. The query
itself may take as long as the primary works on it (`slow_query_checks.py`). The application sees an
error of the primary only if the replica would raise that error too.

A `Session` is the state of one request, and a `Link` wraps a driver's connection. A *factory* opens
connections: a Django database, a SQLAlchemy engine, or a `RepeatedCall` of a driver's `connect`.
`suppress()` turns the instrumentation off, so that the hooks ignore the statements of a block.
"""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Hashable, Sequence
from contextlib import suppress as ignore
from dataclasses import dataclass
from weakref import WeakKeyDictionary, ref

from rendezvous_raft.context import Session, current_session
from rendezvous_raft.errors import RendezvousError
from rendezvous_raft.instrument.rule import Rule
from rendezvous_raft.instrument.sql.connection import (
    database_aliases,
    login_factories,
    replication_proof,
)
from rendezvous_raft.instrument.sql.connection.driver_interface import (
    Address,
    Link,
    PeerState,
    Status,
)
from rendezvous_raft.instrument.sql.connection.internal_statements import InternalStatements
from rendezvous_raft.instrument.sql.connection.known_primaries import Route
from rendezvous_raft.instrument.sql.connection.login_factories import Factory, RepeatedCall, Target
from rendezvous_raft.instrument.sql.connection.replication_proof import ProofResult, Replica
from rendezvous_raft.instrument.sql.connection.tracked_connection import OwningInstrumentor
from rendezvous_raft.instrument.sql.fallback.cursor import QueryResult
from rendezvous_raft.instrument.sql.fallback.slow_query_checks import ProgressChecks
from rendezvous_raft.instrument.sql.language import statements
from rendezvous_raft.instrument.sql.language.statements import Kind
from rendezvous_raft.instrument.sql.marker_check import SqlMarkerCheck
from rendezvous_raft.instrument.sql.pool import session_settings
from rendezvous_raft.instrument.sql.pool.connection_budget import BudgetExhausted, is_full
from rendezvous_raft.instrument.sql.pool.primary_connection import PrimaryConnection
from rendezvous_raft.instrument.sql.pool.primary_pool import Wanted, shared_pool
from rendezvous_raft.instrument.sql.pool.session_settings import ResultMayDiffer, SessionSettings
from rendezvous_raft.shims.sql_drivers import error_code
from rendezvous_raft.system import Logger, clock
from rendezvous_raft.tracking.backoff import PAUSE_S_MAX
from rendezvous_raft.tracking.blocks import is_suppressed, suppress
from rendezvous_raft.tracking.call_deadlines import within_deadline
from rendezvous_raft.tracking.read_source import SeenMarkers
from rendezvous_raft.tracking.sync_async import resolved
from rendezvous_raft.tracking.wait_budget import ATTEMPT_S_MIN

ROUTES_MAX = 1_000
"""The pairs of servers that a process remembers. This bounds the memory."""
QUEUE_S = 1.0
"""How long a read waits for a busy connection. It then checks its replica, which may have caught
up."""
TRANSACTION_S_MAX = 1.0
"""How long further reads may join a transaction on the primary. The transaction keeps its locks, so
a long one would block migrations, and the writers that queue behind them."""
NO_PROOF = "nothing shows that the replica follows it"
NO_LOGIN = "The replica's user must be able to log in there"
NO_ROUTE = (
    "the process knows of no other server. Add the primary to its databases or engines, and to the"
    " rule's `servers`, and check the rule's `pairs`"
)
NO_REPLICA = (
    "the server is a logical subscriber, or follows no primary. Raise the rule's `timeout`, or send"
    " such reads to the primary yourself"
)
IS_BOUND = "the query takes locks, or is about its own connection. Send it to the primary yourself"

_is_bound_name = re.compile(
    r"pg_(try_)?advisory_.*|(get|release|is_free|is_used)_lock|pg_(notify|export_snapshot|last_.*)"
    r"|pg_(cancel|terminate)_backend|pg_wal_.*|pg_is_wal_.*|txid_.*|pg_current_.*|setseed|currval"
    r"|lastval|last_insert_id|found_rows|pg_stat_.*|pg_locks|pg_cursors|pg_prepared_statements"
    r"|processlist|performance_schema|set_config|ts_stat|ts_rewrite"
).fullmatch
"""Matches the functions and views that keep a query from falling back. They concern one connection
or one server, or run SQL that they get as a string."""
_TRANSACTION_TIMES = frozenset(
    {"now", "age", "transaction_timestamp", "localtime", "localtimestamp"}
    | {"current_date", "current_time", "current_timestamp"}
)
"""Functions that return the time at which the transaction began, so they need a new one."""
_OUTDATED_PLAN = "0A000"
"""The error of a prepared statement whose table has changed."""
_QUERY_ERRORS = re.compile(r"(?!08|0A|25P|26|28|40|5[3578]|XX)").match
"""Matches the SQLSTATEs that the query itself causes, so that the replica would raise them too.

It excludes the errors of the connection, the server and other sessions. It also excludes a
statement's timeout, because a lock or the load of the primary can cause that.
"""
_MYSQL_SERVER_ERRORS = {
    *(0, 1021, 1037, 1038, 1041, 1053, 1114, 1146, 1205, 1213, 1226, 1317, 1927),
    *(1028, 1969, 3024),  # a statement's timeout
}
"""The errors of a MySQL primary that the replica might not raise. They include a missing table,
because a replica can have additional tables."""

_log = Logger("rendezvous_raft.instrument.sql.primary")  # users configure this name

Send = Callable[[Link], QueryResult | Awaitable[QueryResult]]
"""Runs the application's query on a primary connection."""


@dataclass(slots=True)
class _ReplicaFindings:
    """What one request has learned from one replica connection, so that its reads ask only once."""

    request: ref[Session]
    until_s: float
    replica: Hashable
    """The `Replica.identity`. None: the server is no replica."""
    settings: SessionSettings | None = None
    """The settings of the replica's connection. None: they cannot be copied."""
    settings_key: Hashable = None
    """Changes when the settings may have changed."""


_findings: WeakKeyDictionary[PeerState, _ReplicaFindings] = WeakKeyDictionary()


def may_fall_back(owner: OwningInstrumentor, connection: object = None) -> bool:
    """Returns False if a read has nothing to wait for, and so needs no `FallbackRead`."""
    if (tracked := owner.known(connection)) is not None and tracked.is_settled(owner):
        return False
    session = current_session()
    return not (session is None or owner.reader.is_idle(session) or is_suppressed())


class FallbackRead:
    """One query of the application, which falls back to the primary if its replica lags.

    Args:
        owner: The object that has hooked the driver, and keeps the state of the process.
        link: The connection that the application has chosen.
        text: The statement.
    """

    def __init__(self, owner: OwningInstrumentor, link: Link, text: str) -> None:
        self._owner, self._link = owner, link
        self._statement = statements.describe(text, is_mysql=link.dialect.is_mysql)
        self._tracked = owner.tracked(link)
        self._internal = _internal_statements(owner, link)
        self._settings: SessionSettings
        self._check = ""
        """A query that reveals whether the application's query has changed a setting. It is empty
        if the application's query cannot change any."""
        self._replica: Replica | None = None
        """What the replica has said during the current attempt, if it was asked."""
        self._chosen: tuple[PrimaryConnection, Route, Rule] | None = None
        self._identity: Hashable = None
        """The `Replica.identity` of the reader's server. None: it is no replica, or was not
        asked."""
        self._obstacle: str | None = None
        """Why this query cannot fall back to any server, or None if no obstacle is known. An empty
        text stands for an obstacle that needs no further warning."""
        self._factories: dict[str, list[Factory]] = {}
        """The application's factories, by `Address.server`."""
        self._rules: Sequence[Rule] = ()
        # `_has_settings` says whether an attempt of this query has assigned `_settings`.
        self._streams = self._has_settings = False
        self._deadline_s = 0.0

    async def is_due(self) -> bool:
        """Waits as long as the rules say, and returns whether the read should fall back."""

        async def interrupt(*_: object) -> bool:
            raise _FallbackDue

        try:
            await self._wait(interrupt)
        except _FallbackDue:
            return True
        return False

    async def run(self, send: Send, *, streams: bool = False) -> QueryResult | None:
        """Waits as the rules say, and returns the primary's result if the read falls back.

        If this returns None, the caller sends the query to the replica.

        Args:
            send: Runs the query.
            streams: Whether the query declares a server-side cursor of PostgreSQL.

        Raises:
            RendezvousError: The rule fails closed, and the caller must not run the query.
            Exception: The error of the query.
        """
        self._rules, self._streams = await self._wait(self._choose), streams
        for is_first_attempt in (True, False):
            if self._chosen is None:
                return None
            (primary, route, rule), began_s = self._chosen, clock.monotonic()
            try:
                with shared_pool.closing_on_error(primary):
                    result = await self._read(primary, send)
            except Exception as error:  # noqa: BLE001 - drivers have no common class of errors
                self._note_failure(primary, route, _without_data(error))
                has_old_plan = not primary.is_new and error_code(error) == _OUTDATED_PLAN
            else:
                route.answered_s = clock.monotonic()
                route.backoff.note_success()
                await _release(primary, rolls_back=result.error is not None)
                if result.error is not None:
                    raise result.error
                return result
            # A lock, or giving the connection up for the application, is no sign of a dead server.
            is_silent = primary.has_expired and not (primary.is_blocked or primary.has_yielded)
            if is_silent and route.answered_s < began_s:
                route.backoff.note_timeout()
            # Retry once if the server closed the connection, or a table changed, while the
            # connection was idle. Such a failure comes quickly. After a later one, a retry would
            # repeat a slow query that an operator may have ended to relieve the primary.
            is_quick = clock.monotonic() < began_s + ATTEMPT_S_MIN
            may_retry = is_first_attempt and is_quick and (primary.was_lost or has_old_plan)
            if not may_retry:
                break
            shared_pool.close_idle(primary.address)
            if not await self._try(rule, primary.address, route):
                break
        # The failed fallback uses up a part of the time for which the request may wait.
        self._owner.reader.charge(began_s)
        _warn_of_wait(self._tracked.address.server, route.cause)
        return None

    async def _read(self, primary: PrimaryConnection, send: Send) -> QueryResult:
        """Checks for the markers on the primary, and runs the query there (step 4).

        An error that the application must get (`is_final`) is returned within the result. Any other
        error is raised, and makes this attempt fail.
        """
        internal = _internal_statements(self._owner, primary.link, is_private=True)
        marker_check, is_sent = SqlMarkerCheck(self._owner, primary.link, internal), False
        try:
            with primary.within(self._step_s() + within_deadline(ATTEMPT_S_MIN)):
                await marker_check.wait(self._rules, None, is_lazy=False)
            progress = ProgressChecks(primary, deadline_s=self._deadline_s, step_s=ATTEMPT_S_MIN)
            with progress.running(), suppress():
                is_sent = True
                return await self._query(primary, send)
        except Exception as error:
            is_final = _is_of_query(error) if is_sent else isinstance(error, RendezvousError)
            if not is_final or primary.has_expired or primary.link.status() is Status.LOST:
                raise
            # The query may have set a user variable. No rollback undoes that, so close the
            # connection.
            if self._check and primary.link.dialect.is_mysql:
                primary.is_unwanted = True
            return QueryResult(error=error)
        finally:
            # The marker check may have begun a transaction, to keep a pooler on one server.
            if marker_check.is_wrapped:
                self._note_transaction(primary)

    async def _query(self, primary: PrimaryConnection, send: Send) -> QueryResult:
        """Runs the query, and raises `ResultMayDiffer` if it has changed a setting.

        Such a query must run again on the application's connection, which needs that setting.

        `_check` reads the settings, and must return the same rows before and after the query.
        `primary.checked` holds the check's text and the rows from before. Those rows stay valid
        until the transaction ends, so later reads with the same check reuse them.
        """
        link, check = primary.link, self._check
        if link.dialect.is_mysql:
            # MySQL's check lists the user variables, and a primary connection must have none.
            primary.checked = check, []
        # A commit would hide a local setting, and make the server compute all rows of a cursor.
        elif (check or self._streams) and primary.transaction is None:
            await link.run(session_settings.BEGIN)
            self._note_transaction(primary)
        if check and not (primary.checked and primary.checked[0] == check):
            primary.checked = check, await link.run(check)
        try:
            result = await resolved(send(link))
        finally:
            if link.status() is Status.READY:
                await self._link.of_driver().adopt_diagnostics(link)
        if check and primary.checked != (check, await link.run(check)):
            raise ResultMayDiffer("a function of the query changes a setting or a variable")
        return result

    async def _wait(self, fall_back: Callable[..., Awaitable[bool]]) -> Sequence[Rule]:
        """Waits until the replica has the writes or `fall_back` succeeds. Returns the rules."""
        link, tracked, internal = self._link, self._tracked, self._internal
        if self._statement.only_kind is not Kind.QUERY or tracked.writes or not internal.is_free():
            return ()
        if tracked.may_be_alias:
            await database_aliases.resolve(self._owner, tracked, internal)
        rules = self._owner.select(tracked.address.server)
        in_transaction = tracked.state.is_open or not link.has_autocommit()
        # A transaction that keeps one snapshot (`is_fixed`) must run all reads on one server.
        if rules and not (in_transaction and await internal.is_fixed()):
            access = await internal.catalog.access_of(self._statement, rules, internal.ask)
            if (rules := list(access.read)) and not access.written:
                source = SqlMarkerCheck(self._owner, link, internal).source(None, move=fall_back)
                # `decides=False` only chooses a server. The wait on that server reports missing
                # writes.
                await self._owner.reader.wait(rules, source, is_async=link.is_async, decides=False)
        if internal.fatal is not None and self._chosen is None and not link.is_async:
            raise internal.fatal  # the query would only report a closed connection
        return rules

    async def _choose(self, rule: Rule, left_s: float) -> bool:
        """Tries to find the primary in the time that is left, and returns whether it has.

        `tracking` calls this when the read should fall back, and again after each further marker
        check that fails.
        """
        if self._obstacle is None:
            if self._statement.keeps_state or any(map(_is_bound_name, self._statement.words)):
                self._obstacle = IS_BOUND
            elif not (routes := self._routes(rule)):
                self._obstacle = NO_ROUTE
            elif await self._choose_among(routes, rule, left_s):
                return True
        if self._obstacle and left_s <= 0:
            facts = await self._internal.facts()
            if facts.is_read_only or facts.is_subscriber:
                _warn_of_wait(self._tracked.address.server, self._obstacle)
        return False

    async def _choose_among(self, routes: dict[Address, Route], rule: Rule, left_s: float) -> bool:
        """Tries each server that has no back-off, and returns whether one is the primary."""
        now_s, server = clock.monotonic(), self._tracked.address.server
        open_routes = {one: route for one, route in routes.items() if route.is_open(_request())}
        if open_routes:
            if not await self._examine(rule):
                self._obstacle = NO_REPLICA if self._identity is None else ""
                return False
            least_s = within_deadline(ATTEMPT_S_MIN)
            self._deadline_s = max(now_s + left_s, clock.monotonic() + least_s)
            for address, route in open_routes.items():
                if clock.monotonic() < self._deadline_s and await self._try(rule, address, route):
                    return True
                if route.is_open(_request()) and now_s < route.chosen_s + replication_proof.PROOF_S:
                    break  # This is the primary, and its connections are only busy.
        if left_s <= 0 or not open_routes:
            _warn_of_wait(server, "; ".join(filter(None, (one.cause for one in routes.values()))))
        return False

    def _routes(self, rule: Rule) -> dict[Address, Route]:
        """Returns the servers that may be the primary, the most likely one first."""
        own, known = self._tracked.address, self._owner.routes
        if len(known) > ROUTES_MAX:
            known.clear()
        # `writers` has the servers that have told this process that they take writes.
        # The first two fields of an address are its host and port.
        writable_places = {one[:2] for one, _ in self._owner.writers.values()}
        addresses: dict[str, Address] = {}
        is_mysql, self._factories = self._link.dialect.is_mysql, {}
        for one, factory in self._owner.primaries.targets(own, is_mysql=is_mysql):
            if one.server != own.server or self._may_lead_elsewhere(factory):
                self._factories.setdefault(one.server, []).append(factory)
                if not isinstance(factory, RepeatedCall) or one[:2] in writable_places:
                    addresses.setdefault(one.server, one)
        served = [one for one in addresses.values() if rule in self._owner.rules_of(one.server)]
        routes = {
            one: known.get((own, one)) or known.setdefault((own, one), Route())
            for one in replication_proof.allowed_by_pairs(rule, own, served, is_mysql=is_mysql)
        }

        def rank(one: Address) -> tuple[float, bool, bool, bool]:
            # Prefer the most recently chosen server, then the reader's database name, then a known
            # writer, and then a host and port other than the reader's.
            is_other_database = one.database != own.database
            is_known_writer = one[:2] in writable_places
            has_readers_place = one[:2] == own[:2]
            return -routes[one].chosen_s, is_other_database, not is_known_writer, has_readers_place

        return {one: routes[one] for one in sorted(routes, key=rank)}

    def _may_lead_elsewhere(self, factory: Factory) -> bool:
        """Returns whether a factory may reach another server through the reader's own address.

        A pooler can route by the user's name, and an engine's `creator` function (`is_opaque`) can
        connect anywhere.
        """
        is_own = factory is login_factories.made_by.get(self._link.of_driver().connection)
        return not is_own and (factory.is_opaque or factory.user != self._tracked.address.user)

    async def _examine(self, rule: Rule) -> bool:
        """Learns the replica's identity and settings. Returns whether the read can fall back.

        The answers are kept in three places:

        - `_replica` has the replica's full answer, for one attempt.
        - `_settings` has the settings, for the remaining steps of this query.
        - `_findings` has the identity and the settings, for the request's next queries on this
          connection. An entry expires after `SHARED_S`.
        """
        link, peer, session = self._link, self._tracked.peer, _request()
        known, now_s = _findings.get(peer), clock.monotonic()
        self._replica = None
        if known is None or known.request() is not session or now_s >= known.until_s:
            replica = await self._ask_replica(rule)
            identity = replica.identity if replica else None
            until_s = now_s + replication_proof.SHARED_S
            known = _findings[peer] = _ReplicaFindings(ref(session), until_s, identity)
        self._identity = known.replica
        if known.replica is None:
            return False
        variables = peer.variables | self._statement.variables
        # `settings_version` misses the queries that had nothing to wait for. So the settings are
        # also read again whenever the request's state has changed (`session.changes`).
        key = peer.settings_version, session.changes, variables, link.options()
        try:
            # If some statements bypass the hooks (`shows_all_calls` is False), the key can miss a
            # change. Each query then reads the settings again, in its first attempt.
            if key != known.settings_key or not (link.shows_all_calls() or self._has_settings):
                # If the settings cannot be copied, `read` raises, and later reads find this None.
                known.settings, known.settings_key = None, key
                known.settings = await session_settings.read(self._internal, variables)
            if known.settings is not None:
                self._settings, self._has_settings = known.settings, True
                self._check = await known.settings.check_for(self._internal, self._statement)
                return True
        except ResultMayDiffer as error:
            _warn_of_wait(self._tracked.address.server, str(error))
        return False

    async def _ask_replica(self, rule: Rule) -> Replica | None:
        if self._replica is None:
            self._replica = await replication_proof.as_replica(self._internal, rule)
        return self._replica

    async def _try(self, rule: Rule, address: Address, route: Route) -> bool:
        """Runs steps 1 to 3 for one server. Returns whether `_chosen` has its connection."""
        attempts = route.attempts_of(_request())
        if attempts.proof_backoff.is_active and route.primary_of(self._identity) is None:
            replica = await self._ask_replica(rule)
            # Despite the back-off, try the proof if the standby is at a log position that the
            # primary has reported. A distant standby stays at such a position only briefly.
            if not (replica and replica.position and route.proof.has_seen(replica.position.lsn)):
                return False
        if (primary := await self._take(address, route)) is None:
            return False
        began_s = clock.monotonic()
        try:
            with shared_pool.closing_on_error(primary), suppress():
                if primary.is_new:
                    await self._connect(primary, route)
                with primary.within(self._step_s()):
                    await self._prepare(primary)
                follows = await self._prove(rule, primary, route)
        except Exception as error:  # noqa: BLE001 - drivers have no common class of errors
            self._note_failure(primary, route, error)
            if shared_pool.may_retry(primary, error):
                return await self._try(rule, address, route)
            if is_full(error):
                self._note_exhausted(address, route)
            # A request with little time left says nothing about a server that answers others.
            elif not (isinstance(error, TimeoutError) and route.answered_s > began_s):
                route.factory = None
                route.backoff.note_failure(clock.monotonic() - began_s)
            return False
        if not follows:
            await _release(primary, rolls_back=True)
            return False
        self._chosen, route.chosen_s = (primary, route, rule), clock.monotonic()
        peer, identity = self._owner.tracked(primary.link).peer, primary.identity
        # The request's direct connections to one server share the markers that they have found.
        if identity and not primary.is_pooled:
            peer.seen = attempts.seen_by_server.setdefault(identity, SeenMarkers(identity))
        peer.seen.is_primary = True
        return True

    async def _take(self, address: Address, route: Route) -> PrimaryConnection | None:
        """Returns a connection from the pool (step 1), or notes in the route why there is none."""
        link, own, peer = self._link, self._tracked.address, self._tracked.peer
        kind = own, link.options(), link.of_driver().startup(), self._settings.kind
        state = self._state(in_transaction=address.server in self._owner.pooled)
        wanted = Wanted(address, kind, link.is_async, account=own.user, state=state, user=peer)
        left_s = self._deadline_s - clock.monotonic()
        try:
            if primary := await shared_pool.acquire(wanted, min(QUEUE_S, left_s)):
                primary.user, primary.request = ref(peer), ref(_request())
                return primary
            route.cause = f"{address.server}: all our connections to it are busy"
            if clock.monotonic() >= self._deadline_s:
                route.attempts_of(_request()).backoff.note_timeout()
        except BudgetExhausted:
            self._note_exhausted(address, route)
        return None

    def _state(self, *, in_transaction: bool) -> tuple[Hashable, ...]:
        """Returns a key that is equal for reads that can share one run of step 2.

        With `in_transaction`, both reads can also share a transaction. A connection keeps these
        keys in `state` and `transaction`. Each key begins with the settings and the request.
        """
        settings, session = self._settings, _request()
        # `now()` is the start of the transaction, and must not precede a write that the read sees.
        # So a new write (`changes` grows), or a new block of fresh reads, needs a new transaction.
        if in_transaction:
            block = session.fresh_block
            return settings, ref(session), session.changes, block and block.began_s
        # Each request resets the settings, because a new, unknown function may have changed one.
        return settings, ref(session)

    async def _connect(self, primary: PrimaryConnection, route: Route) -> None:
        """Opens a new connection with the first factory that makes a suitable one."""
        errors: list[Exception] = []
        refused: set[str] = set()

        def keep(late: PrimaryConnection) -> None:
            shared_pool.keep_late_login(late)
            route.backoff.note_success()

        for factory in self._factories_for(primary.address, primary.factory or route.factory):
            if factory.user in refused:
                continue
            try:
                await primary.open(Target(primary.address, factory), self._step_s(), keep)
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
                with primary.within(self._step_s()):
                    await self._admit(primary, factory)
            except login_factories.UnsuitableFactory as error:
                errors.append(error)
                primary.close()
            else:
                route.answered_s, route.factory = clock.monotonic(), factory
                shared_pool.admit(primary)
                return
        if any(map(is_full, errors)):
            raise BudgetExhausted
        cause = next(
            filter(login_factories.is_refusal, errors),
            errors[0] if errors else "no factory leads there",
        )
        raise ResultMayDiffer(str(cause).partition("\n")[0] + f". {NO_LOGIN}")

    def _factories_for(self, address: Address, last: Factory | None) -> list[Factory]:
        """Returns the factories that may connect to a server, the best one first.

        The factory that has worked last comes first. The server's own factories follow if they have
        the reader's user, and then the reader's factories. Factories with another user come last:
        they suit only if a pooler maps both names to one database user.
        """
        link, own = self._link, self._tracked.address
        known = self._factories.get(address.server, ())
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
        owner, link = self._owner, primary.link
        if factory != RepeatedCall(self._link, self._tracked.address):
            added = owner.tracked(link).peer.variables - self._tracked.peer.variables
            login_factories.check_suitable(link, self._link, added)
        await self._link.copy_conversions(link)
        primary.is_pooled = primary.address.server in owner.pooled
        await self._settings.admit(primary)
        link.may_prepare = not primary.is_pooled
        if primary.is_pooled:
            owner.pooled.update((primary.address.server, owner.tracked(link).address.server))

    async def _prepare(self, primary: PrimaryConnection) -> None:
        """Gives the connection the reader's settings (step 2), unless it has them already."""
        settings, owner, link = self._settings, self._owner, primary.link
        state, tracked = self._state(in_transaction=primary.is_pooled), owner.tracked(link)
        asks_time = not _TRANSACTION_TIMES.isdisjoint(self._statement.words)
        if asks_time or primary.transaction != self._state(in_transaction=True):
            await primary.roll_back()
        if primary.transaction is None:
            tracked.state.observe(Status.IDLE)
        if primary.state != state:
            # A connection may keep prepared statements only while it has its first settings.
            # `state[0]` has the settings of its previous read.
            if isinstance(primary.state, tuple) and primary.state[0] != settings:
                link.may_prepare = False
            await settings.apply(primary)
            primary.state = state
            if primary.is_pooled:
                self._note_transaction(primary)
        await self._link.copy_conversions(link)
        # Step 2 always chooses this level, but the hooks do not see its statements. Without this
        # note, internal statements would assume the server's default level.
        tracked.state.session_isolation = "read committed"

    def _note_transaction(self, primary: PrimaryConnection) -> None:
        primary.note_transaction(self._state(in_transaction=True))
        # The drivers of MySQL do not report that a transaction is open.
        self._owner.tracked(primary.link).state.observe(Status.OPEN)

    async def _prove(self, rule: Rule, primary: PrimaryConnection, route: Route) -> bool:
        """Returns whether the replica follows this server (step 3). Reuses a recent proof."""
        if route.primary_of(self._identity) == primary.identity:
            if self._replica and self._replica.position:
                route.proof.renew(self._replica.position, clock.monotonic())
            return True
        if (replica := await self._ask_replica(rule)) is None:
            return False
        own = self._tracked.address
        ask = _internal_statements(self._owner, primary.link).ask_if_allowed
        is_named = replication_proof.is_named(rule, primary=primary.address, replica=own)
        written = self._owner.primaries.markers(primary.identity, rule.service)
        with primary.within(self._step_s()):
            result = await replica.follows(ask, route.proof, is_named=is_named, written=written)
        doubt = NO_PROOF if result is ProofResult.UNKNOWN else ""
        if result is ProofResult.FOLLOWS_UNLESS_RIVAL:
            # Only markers connect the two servers. That suffices unless there is a *rival*: another
            # writable server that has the replica's newest marker too.
            rival, known_until_s = route.rival
            if clock.monotonic() >= known_until_s:
                writer = SqlMarkerCheck(self._owner, self._link, self._internal).checkpoint_writer()
                query = replica.newest_marker_query()
                rival = await writer.rival_of(rule, primary, query, ATTEMPT_S_MIN)
                # A silent server counts as a rival, so the answer lasts as long as a back-off.
                route.rival = rival, clock.monotonic() + PAUSE_S_MAX
            doubt = f"the replica may also follow {rival}" if rival else ""
        if doubt:
            route.cause = f"{primary.address.server}: {doubt}. {replica.remedy}"
        route.note_proof(_request(), replica.identity, None if doubt else primary.identity)
        return not doubt

    def _step_s(self) -> float:
        """Returns the timeout of a step. The minimum keeps a busy server from seeming dead."""
        return max(self._deadline_s - clock.monotonic(), within_deadline(ATTEMPT_S_MIN))

    def _note_exhausted(self, address: Address, route: Route) -> None:
        route.cause = f"{address.server}: {BudgetExhausted()}"
        _warn_of_wait(self._tracked.address.server, route.cause)

    def _note_failure(self, primary: PrimaryConnection, route: Route, error: Exception) -> None:
        """Keeps the cause for the warning. After a timeout, the request avoids the server."""
        cause = str(error).partition("\n")[0]
        if isinstance(error, TimeoutError):
            cause = "it has not answered within the time that the request had left"
            if primary.has_yielded:
                cause = str(BudgetExhausted())
            elif primary.address.server in self._owner.pooled:
                cause += ". Its pooler may have no free connection"
            route.attempts_of(_request()).backoff.note_timeout()
        route.cause = f"{primary.address.server}: {cause}"


class _FallbackDue(Exception):
    """Ends the wait of `is_due` at the moment when the read should fall back."""


def _request() -> Session:
    session = current_session()
    assert session is not None  # noqa: S101 - see `may_fall_back`
    return session


def _internal_statements(
    owner: OwningInstrumentor, link: Link, *, is_private: bool = False
) -> InternalStatements:
    """Returns the object that runs Rendezvous's statements on a connection.

    It first ends the writes of a transaction that has ended unnoticed. `is_private` says that
    Rendezvous has opened the connection, so that a failed statement cannot harm the application.
    """
    tracked = owner.tracked(link)
    tracked.conclude(tracked.state.observe(link.status()))
    catalog = owner.catalog(link.dialect, tracked.address)
    return InternalStatements(link, tracked.state, catalog, is_private=is_private)


async def _release(primary: PrimaryConnection, *, rolls_back: bool) -> None:
    """Gives a connection back. Unless it rolls back, the next read may join its transaction."""
    is_old = clock.monotonic() >= primary.began_s + TRANSACTION_S_MAX
    closing = shared_pool.closing_on_error(primary)
    with ignore(Exception), closing:  # tidy: allow swallowing: the read has its result already
        if primary.transaction is not None and (rolls_back or is_old or primary.must_close()):
            with primary.within(ATTEMPT_S_MIN):
                await primary.roll_back()
        shared_pool.give_back(primary)


def _is_of_query(error: Exception) -> bool:
    """Returns whether the replica would answer the query with the same error."""
    code = error_code(error)
    if isinstance(code, int):
        # MySQL's codes from 2000 to 2999 are errors of the client, such as a lost connection.
        return code not in _MYSQL_SERVER_ERRORS and not 2000 <= code < 3000
    return code is not None and bool(_QUERY_ERRORS(code))


def _without_data(error: Exception) -> Exception:
    """Returns an error that is safe to log. A driver's message can quote the application's data."""
    if isinstance(error, ResultMayDiffer | TimeoutError):
        return error
    summary = f"{type(error).__name__} {error_code(error) or ''}".strip()
    return ResultMayDiffer(f"the query has failed there with {summary}")


def _warn_of_wait(server: str, cause: str) -> None:
    if cause:
        _log.warn_once(
            "%s lags, and a read waits because it cannot fall back to the primary: %s",
            server,
            cause,
        )
