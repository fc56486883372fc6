"""Runs a Redis read on the primary while its replica lags.

The invariant is that a fallback read differs from the replica's read only in its server. For
example, a request runs `GET post:1` on a replica that lacks the request's marker:

1. `tracking/reads/read.py` calls `_fall_back`, which first sends the read to the replica and
   discards the answer. Redis does not replicate its users, so only the replica can say whether it
   would allow the read.
2. `primary_pool.py` provides a connection with the reader's own login and options.
3. `_prove` shows that the replica follows that server, and not another shard or a detached copy.
4. `_read` checks for the request's markers there. redis-py's own code then sends the read on that
   connection, and parses the answer.

If a step fails, the read keeps waiting for its replica, and then runs there. That includes a read
that fails on the primary, unless only a key's value can have caused the error, as with WRONGTYPE.

The *reader* is the application's connection to the replica.
"""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

import redis

from rendezvous_raft.base.proofs.redis_role import Role
from rendezvous_raft.base.system import Logger, clock
from rendezvous_raft.context import Session
from rendezvous_raft.errors import RendezvousError
from rendezvous_raft.instrument.ordered import QUEUE_PAUSE_S
from rendezvous_raft.instrument.redis.borrowed_connection import BorrowedConnection
from rendezvous_raft.instrument.redis.commands import Command
from rendezvous_raft.instrument.redis.markers import describe
from rendezvous_raft.instrument.redis.primary_pool import (
    Login,
    NoFallback,
    PrimaryConnection,
    PrimaryPool,
    PrimaryPools,
)
from rendezvous_raft.instrument.rule import Rule
from rendezvous_raft.tracking.backoff import Backoff
from rendezvous_raft.tracking.call_deadlines import asking_primary, fails_open
from rendezvous_raft.tracking.primary_liveness import run_until
from rendezvous_raft.tracking.read_source import Source, WaitOn
from rendezvous_raft.tracking.reads.reader import Reader
from rendezvous_raft.tracking.reads.wait_budget import ATTEMPT_S_MIN
from rendezvous_raft.tracking.sync_async import resolved

STAYS = object()
"""Replaces the result of a read that is left to its replica. None would be a valid result."""
ROUTES_MAX = 1_000
"""The routes that a process remembers. This bounds the memory."""

_log = Logger(__name__)


@dataclass(slots=True)
class _Route:
    """What a process knows about falling back from one replica to one address, as one user."""

    backoff: Backoff = field(default_factory=Backoff)
    is_silent: bool = False
    is_proven: bool = False
    """Whether the last attempt has found the primary there. Reads try such a route first."""
    cause: str = ""

    def note_failure(self, address: str, error: BaseException) -> None:
        """Begins a back-off, and keeps the cause for the warning."""
        self.is_silent, self.is_proven = isinstance(error, redis.TimeoutError), False
        self.cause = f"{address}: {error}"
        if isinstance(error, redis.AuthenticationError):
            self.cause += " The replica's user must be able to log in there"
        if self.is_silent or isinstance(error, redis.AuthenticationError):
            self.backoff.note_timeout()
        else:
            self.backoff.note_failure()


@dataclass(slots=True)
class Fallbacks:
    """What the fallback reads of one instrumentor share."""

    pools: PrimaryPools = field(default_factory=PrimaryPools)
    routes: dict[tuple[str, str, object], _Route] = field(default_factory=dict)


@dataclass(slots=True, kw_only=True)
class FallbackRead:
    """One command or pipeline that only reads, and falls back if its replica lags."""

    shared: Fallbacks
    waits: Reader
    session: Session
    reader: BorrowedConnection
    reader_pool: Any
    commands: Sequence[Command]
    """What the call sends, with the MULTI and EXEC of a transaction."""
    send: Callable[[Any], Any]
    """Runs redis-py's own code on a connection."""
    is_async: bool
    ask_role: Callable[[], Awaitable[Role]]
    addresses: Callable[[Rule, Role], Iterable[tuple[str, Any]]]
    """Returns the addresses that may be the primary's, each with the application's pool for it."""
    source_on: Callable[..., Source]
    """Describes a connection. `is_on_primary` says that its reads are sure to run on a primary."""
    _role: Role | None = None
    _obstacle: str | None = None
    """Why this read cannot fall back to any server. An empty text needs no warning."""
    _attempts: int = 0
    _result: Any = STAYS
    _error: Exception | None = None

    async def run(self, rules: Sequence[Rule], source: Source) -> Any:
        """Waits as the rules say. Returns the primary's result, or else `STAYS`.

        Raises:
            RendezvousError: The rule fails closed, and the caller must not run the read.
            Exception: The error of the read.
        """
        source = replace(source, fall_back=self._fall_back)
        await self.waits.wait(rules, source, is_async=self.is_async)
        if self._error is not None:
            raise self._error
        return self._result

    @property
    def _pool(self) -> PrimaryPool:
        return self.shared.pools.current(is_async=self.is_async)

    async def _fall_back(self, rule: Rule, left_s: float, wait_on: WaitOn) -> bool:
        """Runs the read on the primary if possible. See `Source.fall_back`."""
        # The second attempt is for a connection that has ended during the first.
        while self._attempts < 2 and (chosen := await self._choose(rule, left_s)):
            self._attempts += 1
            try:
                if await self._read(*chosen, wait_on):
                    return True
            finally:
                self._pool.give_back(chosen[0])
        return False

    async def _choose(self, rule: Rule, left_s: float) -> tuple[PrimaryConnection, _Route] | None:
        """Returns a connection to the primary, if it can find one."""
        # A replica that has just broken the connection would only delay the read again.
        if self._role is None and self.reader.is_connected:
            self._role = await self.ask_role()
            self._obstacle = await self._examine_replica(self._role)
        if self._role is None or self._obstacle is not None:
            self._warn(self._obstacle)
            return None
        routes = self._routes(rule, self._role)
        deadline_s = clock.monotonic() + max(left_s, ATTEMPT_S_MIN)
        with asking_primary(proceeds=fails_open(rule)) as end_s:
            for address, route in routes.items():
                if not route.backoff.is_active and clock.monotonic() < min(deadline_s, end_s):
                    if primary := await self._connect(rule, address, route, end_s):
                        return primary, route
                    if route.is_proven:  # This is the primary, and its connections are only busy.
                        break
        causes = "; ".join(one.cause for one in routes.values() if one.cause)
        self._warn(causes if routes else "the rule's `servers` list no other server that it knows")
        return None

    async def _examine_replica(self, role: Role) -> str | None:
        """Returns what keeps the read on the reader's server, or None if nothing does."""
        if not role.replication_ids:
            return "the server does not answer INFO replication"
        if not role.is_replica:
            return ""
        if role.is_writable:
            return "the replica takes writes, so it may have keys that its primary lacks"
        connection = self.reader.connection
        try:
            await resolved(connection.send_packed_command(connection.pack_commands(self.commands)))
            answers = await self.reader.receive(len(self.commands))
        except redis.RedisError:  # The read itself reports that, if it happens again.
            return ""
        return "" if any(map(_is_denial, answers)) else None

    def _routes(self, rule: Rule, role: Role) -> dict[str, _Route]:
        """Returns the routes to the addresses that may be the primary's, the best one first."""
        known, user = self.shared.routes, getattr(self.reader.connection, "username", None)
        if len(known) > ROUTES_MAX:
            known.clear()
        routes = {
            address: known.setdefault((self.reader.server, address, user), _Route())
            for address, _ in self.addresses(rule, role)
            if address != self.reader.address
        }
        return dict(sorted(routes.items(), key=lambda one: not one[1].is_proven))

    async def _connect(
        self, rule: Rule, address: str, route: _Route, end_s: float
    ) -> PrimaryConnection | None:
        """Returns a connection to the primary, or notes in the route why there is none."""
        pool, queue_end_s = self._pool, min(clock.monotonic() + ATTEMPT_S_MIN, end_s)
        login = Login.of(self.reader, self.reader_pool, address, is_async=self.is_async)
        is_new = False
        if route.is_silent:
            route.backoff.note_timeout()  # Other reads leave the attempt to this one.
            is_new = await self._log_in(login, route, end_s)
        while not route.backoff.is_active:
            if (primary := pool.take(login)) is not None:
                try:
                    await self._prove(rule, primary)
                except BaseException as error:
                    await primary.close()
                    pool.give_back(primary)
                    if not isinstance(error, Exception):
                        raise
                    # The server may have closed an idle connection. A new one shows if it is down.
                    is_outdated = isinstance(error, redis.ConnectionError) and not is_new
                    if not (is_outdated or isinstance(primary.loss, NoFallback)):
                        route.note_failure(address, error)
                else:
                    route.is_proven, route.cause = True, ""
                    route.backoff.note_success()
                    return primary
            elif is_new := await self._log_in(login, route, end_s):
                continue
            elif not route.backoff.is_active:
                await resolved((clock.sleep_async if self.is_async else time.sleep)(QUEUE_PAUSE_S))
            if clock.monotonic() >= queue_end_s:
                route.cause = route.cause or f"{address}: no connection to it was ready in time"
                break
        return None

    async def _log_in(self, login: Login, route: _Route, end_s: float) -> bool:
        """Returns whether the pool has got a new connection. A late login serves a later read."""
        pool = self._pool

        async def log_in() -> bool:
            try:
                has_grown = await pool.grow(login)
            except Exception as error:  # noqa: BLE001 - the application's code can raise anything
                route.note_failure(login.address, error)
                return False
            if has_grown and route.is_silent:
                route.is_silent = False
                route.backoff.note_success()
            return has_grown

        try:
            return pool.can_grow(login) and await run_until(end_s, log_in, is_async=self.is_async)
        except TimeoutError:
            return False

    async def _prove(self, rule: Rule, primary: PrimaryConnection) -> None:
        """Raises unless the reader's server replicates this one, which is a primary now."""
        assert self._role is not None  # noqa: S101 - `_choose` has asked for it
        own, seen = self._role.replication_ids, self.source_on(primary).seen_markers
        primary.proceeds = fails_open(rule)
        if primary.follower == own and seen and seen.is_settled(self.session, rule.service):
            return  # An earlier read of this request has had the proof, and all its evidence.
        role = Role.of(await primary.ask(("INFO", "replication")))
        if not role.is_primary:
            raise NoFallback("it is no primary")
        if role.replication_ids[0] != own[0]:
            # A primary gets a new id when it is promoted, restarts, or has had no replica for an
            # hour. A detached copy looks the same, so the replica must also name this server.
            is_followed = primary.address == self._role.primary and self._role.is_cut_off
            if is_followed and own[0] not in role.replication_ids:
                ids = (await describe(self.reader, rule, self._role)).ids
                is_followed = bool(ids) and ids == (await describe(primary, rule, role)).ids
            if not is_followed:
                raise NoFallback("nothing shows that the replica follows it")
        primary.follower = own

    async def _read(self, primary: PrimaryConnection, route: _Route, wait_on: WaitOn) -> bool:
        """Returns whether the primary has given a result, or an error for the application."""
        assert self._role  # noqa: S101 - `_choose` has succeeded
        # Any other address may be that of a proxy, which can send reads to a replica.
        source = self.source_on(primary, is_on_primary=primary.address == self._role.primary)
        try:
            await wait_on(source)
        except RendezvousError:
            if primary.is_connected:  # A lost connection must not fail the read.
                raise
        try:
            result = await primary.in_time(partial(self.send, primary.connection))
        except (redis.ResponseError, ValueError) as error:  # A `ValueError` comes from decoding.
            result, answers = None, [error]
            if not _differs(error):
                self._error = error
        except Exception as error:  # noqa: BLE001 - the replica decides what the application gets
            if isinstance(primary.loss, redis.TimeoutError):
                route.note_failure(primary.address, primary.loss)
            elif not isinstance(primary.loss or error, redis.ConnectionError):
                self._obstacle = f"{primary.address}: the read has failed there"
            return False
        else:
            answers = result if isinstance(result, list) else []
        if refusal := next(filter(_differs, answers), None):
            # The text of an error can quote the application's keys.
            self._obstacle = f"{primary.address}: it refuses the read ({type(refusal).__name__})"
            return False
        self._result = result
        return True

    def _warn(self, cause: str | None) -> None:
        if cause:
            _log.warn_once(
                "%s lags, and a read waits because it cannot fall back to the primary: %s",
                self.reader.server,
                cause,
            )


def _is_denial(answer: object) -> bool:
    """Returns whether an answer says that the user, or everybody, may not run a command."""
    is_unknown = isinstance(answer, redis.ResponseError) and "unknown command" in str(answer)
    return is_unknown or isinstance(answer, redis.exceptions.NoPermissionError)


def _differs(answer: object) -> bool:
    """Returns whether an answer of the primary is an error that the replica might not give."""
    return isinstance(answer, redis.ResponseError) and "WRONGTYPE" not in str(answer)
