"""Decides whether a query can fall back, and finds the primary on which it runs.

`read.py` creates a `PrimarySearch` for each query. `tracking` calls `choose` when the replica has
lagged for too long, and again after each further marker check that fails.

The rules need not say which server is the primary, so any other server of the application may be.
For example, a Django project has two shards, and reads the replica of the second. `choose` asks the
replica for its settings, and lets an `Attempt` (`attempt.py`) try the `Route` to each server. The
first shard's primary fails the replication proof, and the second's is chosen. Later reads try that
server first.

The *reader* is the application's connection to the replica. A *factory* opens connections: a Django
database, a SQLAlchemy engine, or a `RepeatedCall` of a driver's `connect`.
"""

from __future__ import annotations

import re
from collections.abc import Hashable, Sequence
from dataclasses import dataclass
from weakref import WeakKeyDictionary, ref

from rendezvous_raft.base.proofs import sql_replication
from rendezvous_raft.base.proofs.sql_replication import Replica
from rendezvous_raft.base.system import clock
from rendezvous_raft.context import Session, current_session
from rendezvous_raft.instrument.rule import Rule
from rendezvous_raft.instrument.sql.connection import (
    login_factories,
    replication_proof,
)
from rendezvous_raft.instrument.sql.connection.driver_interface import (
    Address,
    PeerState,
)
from rendezvous_raft.instrument.sql.connection.known_primaries import Route
from rendezvous_raft.instrument.sql.connection.login_factories import Factory, RepeatedCall, Target
from rendezvous_raft.instrument.sql.fallback.attempt import Attempt, warn_of_wait
from rendezvous_raft.instrument.sql.language.statements import Statement
from rendezvous_raft.instrument.sql.marker_check import SqlMarkerCheck
from rendezvous_raft.instrument.sql.pool import session_settings
from rendezvous_raft.instrument.sql.pool.primary_connection import PrimaryConnection
from rendezvous_raft.instrument.sql.pool.session_settings import ResultMayDiffer, SessionSettings
from rendezvous_raft.tracking.call_deadlines import asking_primary, fails_open

ROUTES_MAX = 1_000
"""The pairs of servers that a process remembers. This bounds the memory."""
NO_ROUTE = (
    "the process knows of no other server. Add the primary to the rule's `servers`, name it as"
    " `primary`, and check the rule's `pairs`"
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


def is_bound(statement: Statement) -> bool:
    """Returns whether a query has to run on the application's own connection."""
    return statement.keeps_state or any(map(_is_bound_name, statement.words))


@dataclass(slots=True)
class _ReplicaFindings:
    """What one request has learned from one replica connection, so that its reads ask only once."""

    request: ref[Session]
    until_s: float
    identity: Hashable
    """The `Replica.identity`. None: the server is no replica."""
    settings: SessionSettings | None = None
    """The settings of the replica's connection. None: they cannot be copied."""
    settings_key: Hashable = None
    """Changes when the settings may have changed."""


_findings: WeakKeyDictionary[PeerState, _ReplicaFindings] = WeakKeyDictionary()


class PrimarySearch:
    """The search for the primary, for one query. `step_s_min` is that of `Attempt`."""

    chosen: tuple[Attempt, Route, PrimaryConnection] | None = None
    settings_query = ""
    """A query that reveals whether the application's query has changed a setting. It is empty if
    the application's query cannot change any."""
    _obstacle: str | None = None
    """Why the query cannot fall back to any server, or None if no obstacle is known. An empty text
    stands for an obstacle that needs no further warning."""
    _has_read_settings = False

    def __init__(self, reader: SqlMarkerCheck, statement: Statement, step_s_min: float) -> None:
        self._reader, self._statement, self._step_s_min = reader, statement, step_s_min

    async def choose(self, rule: Rule, left_s: float) -> bool | None:
        """Tries to find the primary in the time that is left. See `Source.fall_back`."""
        if self._obstacle is None:
            if is_bound(self._statement):
                self._obstacle = IS_BOUND
            else:
                with asking_primary(proceeds=fails_open(rule)) as end_s:
                    await self._try_servers(rule, left_s, end_s)
        if self._obstacle and left_s <= 0:
            facts = await self._reader.internal.facts()
            if facts.is_read_only or facts.is_subscriber:
                warn_of_wait(self._reader, self._obstacle)
        # The time of a slow replica must not count as the silence of a primary.
        return self.chosen is not None if self._obstacle is None else None

    async def _try_servers(self, rule: Rule, left_s: float, end_s: float) -> None:
        """Tries each server that has no back-off. Sets `chosen`, `_obstacle`, or neither."""
        targets = self._targets()
        if not (routes := self._routes(rule, targets)):
            self._obstacle = NO_ROUTE
            return
        request, began_s = current_session(), clock.monotonic()
        assert request is not None  # noqa: S101 - only a request has writes to wait for
        open_routes = {one: route for one, route in routes.items() if route.is_open(request)}
        if open_routes and began_s < end_s:
            known, replica = await self._examine_replica(rule, request)
            if known.identity is None or not (settings := await self._settings(known, request)):
                self._obstacle = NO_REPLICA if known.identity is None else ""
                return
            deadline_s = max(began_s + left_s, clock.monotonic() + self._step_s_min)
            attempt = Attempt(
                reader=self._reader,
                request=request,
                rule=rule,
                statement=self._statement,
                settings=settings,
                replica_identity=known.identity,
                replica=replica,
                targets=targets,
                deadline_s=min(deadline_s, end_s),
                end_s=end_s,
                step_s_min=self._step_s_min,
            )
            for address, route in open_routes.items():
                has_time = clock.monotonic() < attempt.deadline_s
                if has_time and (primary := await attempt.connect(address, route)):
                    self.chosen = attempt, route, primary
                    return
                if route.is_open(request) and began_s < route.chosen_s + sql_replication.PROOF_S:
                    break  # This is the primary, and its connections are only busy.
        if left_s <= 0 or not open_routes:
            warn_of_wait(self._reader, "; ".join(one.cause for one in routes.values() if one.cause))

    def _targets(self) -> list[Target]:
        """Returns the application's other servers, each with a factory that connects to it."""
        link, own = self._reader.link, self._reader.tracked.address
        own_factory = login_factories.made_by.get(link.of_driver().connection)

        def may_lead_elsewhere(factory: Factory) -> bool:
            # Even the reader's own address can lead to another server. A pooler can route by the
            # user's name, and an engine's `creator` function (`is_opaque`) can connect anywhere.
            return factory is not own_factory and (factory.is_opaque or factory.user != own.user)

        return [
            one
            for one in self._reader.owner.primaries.targets(own, is_mysql=link.dialect.is_mysql)
            if one.address.server != own.server or may_lead_elsewhere(one.factory)
        ]

    def _routes(self, rule: Rule, targets: Sequence[Target]) -> dict[Address, Route]:
        """Returns the routes to the servers that may be the primary, the most likely one first."""
        owner, own = self._reader.owner, self._reader.tracked.address
        if len(owner.routes) > ROUTES_MAX:
            owner.routes.clear()
        # `writers` has the servers that have told this process that they take writes.
        writable = {address.host_and_port for address, _ in owner.writers.values()}
        replicas = owner.read_only_places() - writable
        addresses: dict[str, Address] = {}
        for address, factory in targets:
            if not (isinstance(factory, RepeatedCall) and address.host_and_port in replicas):
                addresses.setdefault(address.server, address)
        # With a bare driver, a process that has only read may never have connected to the primary.
        known = {own.host_and_port, *(one.host_and_port for one in addresses.values())}
        if (place := rule.primary_address) is not None and place not in known:
            real = owner.real_names.get(own.server, own.server).rpartition("/")[2]
            addresses[rule.primary] = Address(*place, real, "")
        served = [one for one in addresses.values() if rule in owner.rules_of(one.server)]
        is_mysql = self._reader.link.dialect.is_mysql
        routes = {
            one: owner.routes.get((own, one)) or owner.routes.setdefault((own, one), Route())
            for one in replication_proof.allowed_by_pairs(rule, own, served, is_mysql=is_mysql)
        }

        def rank(one: Address) -> tuple[float, bool, bool, bool]:
            return (
                -routes[one].chosen_s,  # Prefer the most recently chosen server,
                one.database != own.database,  # then the reader's database name,
                one.host_and_port not in writable,  # then a known writer,
                one.host_and_port == own.host_and_port,  # and then a server at another address.
            )

        return {one: routes[one] for one in sorted(routes, key=rank)}

    async def _examine_replica(
        self, rule: Rule, request: Session
    ) -> tuple[_ReplicaFindings, Replica | None]:
        """Returns the request's findings, and the replica's answer if they had to be renewed."""
        peer, now_s = self._reader.tracked.peer, clock.monotonic()
        if (known := _findings.get(peer)) and known.request() is request and now_s < known.until_s:
            return known, None
        replica = await replication_proof.as_replica(self._reader.internal, rule)
        until_s = now_s + sql_replication.SHARED_S
        _findings[peer] = _ReplicaFindings(ref(request), until_s, replica and replica.identity)
        return _findings[peer], replica

    async def _settings(self, known: _ReplicaFindings, request: Session) -> SessionSettings | None:
        """Returns the reader's settings, or None if a primary connection cannot have the same."""
        link, internal, peer = self._reader.link, self._reader.internal, self._reader.tracked.peer
        variables = peer.variables | self._statement.variables
        # `settings_version` misses the queries that had nothing to wait for. So the settings are
        # also read again whenever the request's state has changed (`changes`).
        key = peer.settings_version, request.writes.changes, variables, link.options()
        # If some statements bypass the hooks, the key can miss a change. Each query then reads the
        # settings once.
        may_miss_change = not (link.shows_all_calls() or self._has_read_settings)
        try:
            if key != known.settings_key or may_miss_change:
                # If the settings cannot be copied, `read` raises, and later reads find this None.
                known.settings, known.settings_key = None, key
                known.settings = await session_settings.read(internal, variables)
                self._has_read_settings = True
            if known.settings is not None:
                self.settings_query = await known.settings.check_for(internal, self._statement)
        except ResultMayDiffer as error:
            warn_of_wait(self._reader, str(error))
            return None
        return known.settings
