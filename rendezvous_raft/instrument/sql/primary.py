"""Runs a query on the primary while its replica is late. The read differs only in its server.

The application's other databases supply nothing but addresses. None of their connections is used,
so a moved read can neither gain their rights nor touch their transactions.

1. `twins.py` has a connection to such an address, with all else from the replica's connection.
2. `settings.py` gives it the role and the settings of that connection, and makes it read-only.
3. `following.py` proves that the replica follows this server.
4. The read looks for its markers there, and `moved_cursor.py` fetches its result.

If a step fails or the time runs out, the read returns to its replica, and waits there. The
application sees an error of the primary only if the query itself is its cause.
"""

from __future__ import annotations

import logging
import math
import os
import re
from collections.abc import Awaitable, Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from itertools import cycle
from typing import TYPE_CHECKING, Any
from urllib.parse import urlencode
from weakref import WeakKeyDictionary

from rendezvous_raft.context import Session, current_session
from rendezvous_raft.errors import RendezvousError
from rendezvous_raft.instrument.rule import Rule
from rendezvous_raft.instrument.sql import aliases, statements
from rendezvous_raft.instrument.sql.aside import Aside
from rendezvous_raft.instrument.sql.following import MysqlReplica, PostgresReplica, Proof
from rendezvous_raft.instrument.sql.link import Address, Link, Status
from rendezvous_raft.instrument.sql.lookout import Lookout
from rendezvous_raft.instrument.sql.moved_cursor import Result
from rendezvous_raft.instrument.sql.settings import Different, MysqlSettings, PostgresSettings
from rendezvous_raft.instrument.sql.statements import Step
from rendezvous_raft.instrument.sql.twins import Twin, twins
from rendezvous_raft.shims.sql_drivers import error_code
from rendezvous_raft.system import clock
from rendezvous_raft.tracking.blocks import is_suppressed, suppress
from rendezvous_raft.tracking.budgets import ATTEMPT_S_MIN, RENEWAL_S
from rendezvous_raft.tracking.flavors import resolved

if TYPE_CHECKING:
    from rendezvous_raft.instrument.sql.instrumentors import SqlInstrumentor

UNFIT_S = 5.0
"""How long a process does not try a server again that has not qualified, or has not answered."""
ROUTES_MAX = 1_000
NO_PROOF = (
    "nothing shows that the replica still receives its log. A replication slot lets reads move"
    " while the replica is disconnected"
)

_is_bound_name = re.compile(
    r"pg_(try_)?advisory_.*|(get|release|is_free|is_used)_lock|pg_(notify|export_snapshot|last_.*)"
    r"|pg_(cancel|terminate)_backend|pg_wal_.*|pg_is_wal_.*|txid_.*|pg_current_.*|setseed|currval"
    r"|lastval|last_insert_id|found_rows|pg_stat_.*|pg_locks|pg_cursors|pg_prepared_statements"
    r"|processlist|performance_schema|set_config"
).fullmatch
"""Functions and views that are about one connection or one server."""
_QUERY_ERRORS = re.compile(r"(?!08|0A|25P|26|28|40|5[3578]|XX)").match
"""The errors of PostgreSQL, without those of the connection, the server and other sessions.

A statement's timeout is one of those, because a lock or the load of the primary can cause it.
"""
_MYSQL_SERVER_ERRORS = {
    *(0, 1021, 1037, 1038, 1041, 1053, 1114, 1146, 1205, 1213, 1226, 1317, 1927),
    *(1028, 1969, 3024),  # a statement's timeout
}
"""Errors that the replica may not have. It can have tables of its own."""
_ENCRYPTION = (
    *("sslmode", "sslrootcert", "sslcrl", "sslcrldir", "ssl_min_protocol_version"),
    *("channel_binding", "gssencmode"),
)
"""The options of libpq that belong to a server. A client's certificate belongs to its user."""

_log = logging.getLogger(__name__)

Send = Callable[[Link], Result | Awaitable[Result]]
"""Runs the application's query on a twin."""


@dataclass(slots=True)
class Route:
    """What a process knows about the way from one replica to one other server."""

    proof: Proof = field(default_factory=Proof)
    chosen_s: float = -math.inf
    """When a read has last moved there."""
    cause: str = ""
    """Why the last read has not moved."""
    given_up_until_s: WeakKeyDictionary[Session, float] = field(default_factory=WeakKeyDictionary)
    """For each request that has run out of time on it, when that request gets a new budget."""

    def is_open(self, now_s: float) -> bool:
        """Returns whether the current request may try it."""
        session = current_session()
        given_up_until_s = self.given_up_until_s.get(session, 0.0) if session else 0.0
        return now_s >= given_up_until_s


def may_move(owner: SqlInstrumentor, connection: object = None) -> bool:
    """Returns whether a read on a connection may have to wait. It is quicker than a `Move`."""
    if (tracked := owner.known(connection)) is not None and tracked.is_settled(owner):
        return False
    session = current_session()
    return not (session is None or owner.reader.is_idle(session) or is_suppressed())


def addresses_in(options: Mapping[str, Any], *, is_mysql: bool) -> Iterator[Address]:
    """Yields the addresses in the arguments of a driver's `connect`. PostgreSQL allows several."""

    def first(*names: str) -> list[str]:
        known = options if is_mysql else {**os.environ, **options}
        value = next(filter(None, map(known.get, names)), "")
        return list(map(str, value)) if isinstance(value, list | tuple) else str(value).split(",")

    database = ",".join(first("dbname", "database", "db", "PGDATABASE"))
    hosts = first("unix_socket", "host", "hostaddr", "PGHOST")
    encryption = urlencode({name: options[name] for name in _ENCRYPTION if options.get(name)})
    for host, port in zip(hosts, cycle(first("port", "PGPORT"))):
        yield Address(
            host, int(port) if port.isdigit() else 3306 if is_mysql else 5432, database, encryption
        )


class Move:
    """One query of the application, which may move.

    Args:
        owner: The instrumentor.
        link: The connection that the application has chosen.
        text: The statement.
        addresses: Returns those of the application's databases, the most likely one first.
    """

    def __init__(
        self,
        owner: SqlInstrumentor,
        link: Link,
        text: str,
        addresses: Callable[[], Iterable[Address]],
    ) -> None:
        self._owner, self._link, self._addresses = owner, link, addresses
        self._statement = statements.describe(text, is_mysql=link.dialect.is_mysql)
        self._tracked = owner.tracked(link)
        self._aside = _aside(owner, link)
        self._settings: PostgresSettings | MysqlSettings | None = None
        self._chosen: tuple[Twin, Route] | None = None
        self._is_hopeless = False
        self._deadline_s = 0.0

    async def is_due(self) -> bool:
        """Waits as long as the rules say, and returns whether the read should move."""

        async def interrupt(*_: object) -> bool:
            raise _Due

        try:
            await self._wait(interrupt)
        except _Due:
            return True
        return False

    async def run(self, send: Send) -> Result | None:
        """Waits as the rules say, and may read the primary. None: read the replica.

        Raises:
            RendezvousError: Do not read.
            Exception: The error of the query.
        """
        rules = await self._wait(self._choose)
        if self._chosen is None:
            return None
        (twin, route), began_s = self._chosen, clock.monotonic()
        is_sent = False
        try:
            with twin.within(max(self._deadline_s - began_s, 0.0) + ATTEMPT_S_MIN):
                await Lookout.on(self._owner, twin.link).wait(rules, None, is_lazy=False)
            with twin.within(max(self._deadline_s - clock.monotonic(), ATTEMPT_S_MIN)), suppress():
                is_sent = True
                result = await self._read(twin.link, send)
        except Exception as error:
            is_alive = not twin.has_expired and twin.link.status() is not Status.LOST
            if is_alive and (
                _is_of_query(error) if is_sent else isinstance(error, RendezvousError)
            ):
                await self._release(twin, route)
                raise
            # The message of a query's error can quote the application's data.
            is_safe = not is_sent or isinstance(error, Different | TimeoutError)
            self._give_up(twin, route, error if is_safe else Different(_summary(error)))
            self._owner.reader.charge(began_s)
            _warn_once(self._tracked.address.server, route.cause)
            return None
        except BaseException:
            twins.discard(twin)
            raise
        await self._release(twin, route)
        if result.refusal is not None:
            raise result.refusal
        return result

    async def _read(self, twin: Link, send: Send) -> Result:
        """Step 4. A query that changes a setting belongs on the application's connection."""
        settings = self._settings if self._statement.calls else None
        before = settings and await settings.fingerprint(twin)
        try:
            result = await resolved(send(twin))
        finally:
            if twin.status() is Status.READY:
                await self._link.adopt_diagnostics(twin)
        if settings and before != await settings.fingerprint(twin):
            raise Different("a function of the query changes a setting")
        return result

    async def _wait(self, move: Callable[..., Awaitable[bool]]) -> Sequence[Rule]:
        """Looks and waits on the replica until `move` succeeds. Returns the rules of the read."""
        link, tracked, aside = self._link, self._tracked, self._aside
        if self._statement.only_step is not Step.QUERY or tracked.writes or not aside.is_free():
            return ()
        if tracked.may_be_alias:
            await aliases.resolve(self._owner, tracked, aside)
        rules = self._owner.select(tracked.address.server)
        is_within = tracked.state.is_open or not link.has_autocommit()
        if rules and not (is_within and await aside.is_fixed()):
            reach = await aside.catalog.reach(self._statement, rules, aside.ask)
            if (rules := list(reach.read)) and not reach.written:
                source = Lookout(self._owner, link, aside).source(None, move=move)
                await self._owner.reader.wait(rules, source, is_async=link.is_async, decides=False)
        if aside.fatal is not None and self._chosen is None and not link.is_async:
            raise aside.fatal  # the query would only report a closed connection
        return rules

    async def _choose(self, rule: Rule, left_s: float) -> bool:
        """See `Source.move`."""
        if self._is_hopeless or self._is_bound() or not (routes := self._routes(rule)):
            return False
        now_s, server = clock.monotonic(), self._tracked.address.server
        self._deadline_s = now_s + max(left_s, ATTEMPT_S_MIN)
        open_routes = {
            address: route
            for address, route in routes.items()
            if route.is_open(now_s)
            and now_s >= self._owner.unfit_until_s.get((self._tracked.address, address), 0.0)
        }
        if open_routes:
            if (replica := await self._examine(rule)) is None:
                self._is_hopeless = True
                return False
            for address, route in open_routes.items():
                if clock.monotonic() < self._deadline_s and await self._try(
                    replica, address, route
                ):
                    return True
                if route.is_open(now_s) and now_s < route.chosen_s + UNFIT_S:
                    break  # this is the primary, and its twins are only busy
        if left_s <= 0 or not open_routes:
            _warn_once(server, "; ".join(filter(None, (one.cause for one in routes.values()))))
        return False

    def _is_bound(self) -> bool:
        """Returns whether the query reads or changes the state of its connection or server."""
        words = self._statement.words
        return self._statement.keeps_state or any(map(_is_bound_name, words))

    def _routes(self, rule: Rule) -> dict[Address, Route]:
        """Returns the servers that may be the primary, the most likely one first."""
        own, known = self._tracked.address, self._owner.routes
        if len(known) > ROUTES_MAX:
            known.clear()
            self._owner.unfit_until_s.clear()
        written = [one._replace(role="") for one, _ in list(self._owner.writers.values())]
        places = {one[:2] for one in written}
        addresses: dict[str, Address] = {}
        for given in (*self._addresses(), *written):
            # In MySQL, the database is a setting. In PostgreSQL, it can be the alias of a pooler.
            one = given._replace(database=own.database) if self._link.dialect.is_mysql else given
            addresses.setdefault(one.server, one)
        routes = {
            one: known.get((own, one)) or known.setdefault((own, one), Route())
            for server, one in addresses.items()
            if server != own.server and rule in self._owner.rules_of(server)
        }

        def rank(one: Address) -> tuple[float, bool, bool]:
            return -routes[one].chosen_s, one.database != own.database, one[:2] not in places

        return {one: routes[one] for one in sorted(routes, key=rank)}

    async def _examine(self, rule: Rule) -> PostgresReplica | MysqlReplica | None:
        """Asks the application's connection what a move needs. None: the read cannot move."""
        aside, is_mysql = self._aside, self._link.dialect.is_mysql
        table = aside.dialect.table((await aside.facts()).schema(rule))
        replica: PostgresReplica | MysqlReplica | None = await (
            MysqlReplica.on(aside.ask, table) if is_mysql else PostgresReplica.on(aside.ask)
        )
        if replica is not None and self._settings is None:
            variables = self._tracked.peer.variables | self._statement.variables
            try:
                kind = MysqlSettings if is_mysql else PostgresSettings
                self._settings = await kind.of(aside, variables)
            except Different as error:
                _warn_once(self._tracked.address.server, str(error))
                return None
        return replica

    async def _try(
        self, replica: PostgresReplica | MysqlReplica, address: Address, route: Route
    ) -> bool:
        """Steps 1 to 3. Returns whether it has chosen a twin."""
        link, settings = self._link, self._settings
        assert settings is not None  # noqa: S101 - see `_examine`
        kind: Hashable = self._tracked.address, link.options(), settings.kind
        if (twin := twins.take(address, kind, is_async=link.is_async)) is None:
            route.cause = f"{address.server}: all our connections to it are busy"
            return False
        began_s = clock.monotonic()
        try:
            with suppress():
                if twin.is_new:
                    await twin.open(link.reopener(address), self._deadline_s - clock.monotonic())
                with twin.within(self._deadline_s - clock.monotonic()):
                    await link.equip(twin.link)
                    await settings.begin(twin.link, is_new=twin.is_new)
                    aside = _aside(self._owner, twin.link)
                    self._owner.tracked(twin.link).state.isolation = "read committed"
                    follows = await replica.follows(aside.ask, route.proof)
        except Exception as error:  # noqa: BLE001 - drivers have no common class of errors
            was_lost = not (twin.is_new or twin.has_expired) and twin.link.status() is Status.LOST
            self._give_up(twin, route, error)
            if was_lost:  # while it was idle, which says nothing about the server
                return await self._try(replica, address, route)
            # A request with little time left says nothing about a server that answers others.
            if not (_is_timeout(twin, error) and route.chosen_s > began_s):
                way = self._tracked.address, address
                self._owner.unfit_until_s[way] = clock.monotonic() + UNFIT_S
            return False
        except BaseException:
            twins.discard(twin)
            raise
        if follows:
            self._chosen, route.chosen_s = (twin, route), clock.monotonic()
            self._owner.tracked(twin.link).peer.witness.is_primary = True
        else:
            route.cause = f"{address.server}: {NO_PROOF}"
            await self._release(twin, route)
        return follows

    async def _release(self, twin: Twin, route: Route) -> None:
        assert self._settings is not None  # noqa: S101 - see `_examine`
        try:
            with twin.within(ATTEMPT_S_MIN):
                await self._settings.end(twin.link)
            _aside(self._owner, twin.link)  # notes the end of the transaction
        except BaseException as error:
            self._give_up(twin, route, error)
            if not isinstance(error, Exception):
                raise
        else:
            twins.give_back(twin)

    def _give_up(self, twin: Twin, route: Route, error: BaseException) -> None:
        twins.discard(twin)
        cause = str(error).partition("\n")[0]
        if _is_timeout(twin, error):
            cause = "it has not answered within the time that the request had left"
            if session := current_session():
                route.given_up_until_s[session] = clock.monotonic() + RENEWAL_S
        route.cause = f"{twin.address.server}: {cause}"


class _Due(Exception):
    """The read should move."""


def _aside(owner: SqlInstrumentor, link: Link) -> Aside:
    """Returns what runs our statements on a connection that is not within a call."""
    tracked = owner.tracked(link)
    tracked.conclude(tracked.state.observe(link.status()))
    return Aside(link, tracked.state, owner.catalog(link.dialect, tracked.address))


def _is_of_query(error: Exception) -> bool:
    """Returns whether the replica would answer the query with the same error."""
    code = error_code(error)
    if isinstance(code, int):
        return code not in _MYSQL_SERVER_ERRORS and not 2000 <= code < 3000
    return code is not None and bool(_QUERY_ERRORS(code))


def _is_timeout(twin: Twin, error: BaseException) -> bool:
    return twin.has_expired or isinstance(error, TimeoutError)


def _summary(error: Exception) -> str:
    return (
        f"the query has failed there with {type(error).__name__} {error_code(error) or ''}".strip()
    )


@lru_cache(maxsize=100)
def _warn_once(server: str, cause: str) -> None:
    if cause:
        _log.warning("A late read of %s cannot move to the primary, and waits: %s", server, cause)
