"""Finds the primary behind a SQL connection, and commits checkpoints there.

A checkpoint runs on a connection from `pool/primary_pool.py`, so it joins no transaction of the application.
That connection comes from the application's factory for the primary, because the role for a replica
often may not write. No statement of the application ever runs on it.

A wrong choice among several primaries cannot make a read stale: the replica would never show that
checkpoint. Only a replica that accepts writes could, so a server that follows another is refused.

A backend that waits does not notice that we have closed its connection. So a checkpoint waits for
no standby of PostgreSQL, the server limits its wait for locks, and a process that has given one up
sends no other while a marker is still stuck.
"""
# ruff: noqa: S608 - only constants and numbers

from __future__ import annotations

import asyncio
import math
import os
import threading
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Iterator
from contextlib import asynccontextmanager
from contextlib import suppress as ignore
from contextvars import copy_context
from functools import cache, lru_cache, partial
from typing import TypeVar

from rendezvous_raft.instrument.rule import Rule
from rendezvous_raft.instrument.sql.connection import marker_table
from rendezvous_raft.instrument.sql.connection.factories import (
    RepeatedCall,
    Target,
    factories_of,
    is_bad_login,
    is_refusal,
)
from rendezvous_raft.instrument.sql.connection.internal_statements import InternalStatements
from rendezvous_raft.instrument.sql.connection.known_primaries import NamedPrimary
from rendezvous_raft.instrument.sql.connection.link import Address, Link, Status
from rendezvous_raft.instrument.sql.connection.replication_proof import (
    NotItsPrimary,
    ProofResult,
    Replica,
    StandbyProof,
    as_replica,
    is_named,
    is_named_as_replica,
)
from rendezvous_raft.instrument.sql.connection.tracked import OwningInstrumentor
from rendezvous_raft.instrument.sql.connection.transaction import TransactionState
from rendezvous_raft.instrument.sql.language.catalog import Rows
from rendezvous_raft.instrument.sql.language.dialects import literals
from rendezvous_raft.instrument.sql.pool.connection_budget import BudgetExhausted, is_full
from rendezvous_raft.instrument.sql.pool.primary_connection import CHECKPOINTS, PrimaryConnection
from rendezvous_raft.instrument.sql.pool.primary_pool import shared_pool
from rendezvous_raft.instrument.sql.pool.session_settings import IDENTIFY
from rendezvous_raft.protocol import horizon
from rendezvous_raft.protocol.ids import branch_prefix
from rendezvous_raft.protocol.markers import MARKER_TABLE
from rendezvous_raft.shims.sql_drivers import MISSING_TABLES, error_code
from rendezvous_raft.system import Logger, clock
from rendezvous_raft.tracking import checkpoints
from rendezvous_raft.tracking.sources import AbsenceReason, NoCheckpoint, SeenMarkers
from rendezvous_raft.tracking.sync_async import resolved, run_now

CHOICE_S = 5.0
"""How long a process relies on its choice of a primary, and on a primary following nobody."""
SLOW_CHOICE_S = 0.5
CHOICE_FACTOR_MAX = 6
"""A choice takes many round trips. A slow one lasts longer in proportion, up to this factor."""
QUEUE_PAUSE_S = 0.003
LOCK_S_MAX = 3_600
"""The longest wait of a checkpoint for a lock. Servers refuse very large limits."""
NAME_MS = 60_000
"""For this time, the checkpoints of PostgreSQL have the same time in their ids."""

# The number of finished transactions is the server's position, and ends the id of a checkpoint. If
# the checkpoint of the previous position is visible, only that checkpoint has finished since. It
# then serves again, for all processes, and a database without writes gets none from us.
_SHARED_CHECKPOINT = """WITH ids AS (
  SELECT head || upper(lpad(to_hex(ended & 68719476735), 9, '0')) AS this,
    head || upper(lpad(to_hex((ended - 1) & 68719476735), 9, '0')) AS previous
  FROM (SELECT {head} || upper(right(encode(timestamptz_send(pg_postmaster_start_time()), 'hex'),
    7)), txid_snapshot_xmax(txid_current_snapshot())
    - (SELECT count(*) FROM txid_snapshot_xip(txid_current_snapshot())) OFFSET 0) one (head, ended)
), chosen AS (
  SELECT this, (SELECT branch_id::text FROM {table} WHERE branch_id = previous) AS found FROM ids
), added AS (
  INSERT INTO {table} (branch_id) SELECT this FROM chosen WHERE found IS NULL ON CONFLICT DO NOTHING
) SELECT coalesce(found, this), set_config('synchronous_commit', 'local', true) FROM chosen"""
_POSITION = (
    "SELECT txid_current_snapshot()::text,"
    " encode(timestamptz_send(pg_postmaster_start_time()), 'hex')"
)
"""Much cheaper to plan. It only tells whether the last checkpoint still serves."""
_PREPARED = "rendezvous_checkpoint"
# Both return a row for each statement on the markers that is stuck.
_STUCK_IN_POSTGRES = f"""SELECT pid::text
FROM pg_catalog.pg_stat_activity WHERE datname = current_database() AND state = 'active'
  AND (query ~
    '^(COPY .)?(INSERT INTO [^ ]*|SELECT branch_id FROM [^ ]*|WITH.ids .*){MARKER_TABLE} '
    OR query ~ '^(PREPARE|EXECUTE) {_PREPARED}')
  AND wait_event IS DISTINCT FROM 'SyncRep' AND query_start < now() - interval '{{seconds}} s'"""
_STUCK_IN_MYSQL = f"""SELECT CONCAT(id)
FROM information_schema.processlist WHERE db <=> DATABASE() AND time >= ROUND({{seconds}})
  AND info LIKE 'INSERT INTO %{MARKER_TABLE} (branch_id%'"""

ResultT = TypeVar("ResultT")
_Step = Callable[[PrimaryConnection, InternalStatements], Awaitable[ResultT]]
_NO_DATABASE = {1044, 1049, "3D000"}
_OLD_LOGIN = (
    "Without Django or SQLAlchemy, Rendezvous repeats the application's last login to that server,"
    " whose token may have expired. Let the pool renew its connections sooner than tokens expire"
)
_SEVERAL_PRIMARIES = (
    "Group Replication has several primaries, and a checkpoint on one does not cover the others."
    " Set group_replication_consistency = BEFORE on all members"
)
_log = Logger("rendezvous_raft.instrument.sql.upstream")  # the released name


class _Stuck(Exception):
    """The server answers, but does not commit."""


class _NoMarkers(NoCheckpoint):
    """The server lacks the database, or the table of markers."""


class SqlCheckpointWriter:
    """See `CheckpointWriter`. It belongs to one call of the application."""

    def __init__(
        self,
        owner: OwningInstrumentor,
        link: Link,
        internal: InternalStatements,
        identify: Callable[[], Awaitable[SeenMarkers]],
    ) -> None:
        self._owner, self._link, self._internal, self._identify = owner, link, internal, identify
        self._known, self._tracked = owner.primaries, owner.tracked(link)
        self.key = self._tracked.address
        self._timeout_s = 0.0
        self._tried: set[tuple[str, str]] = set()
        """Each server and user whose login has got an answer."""

    async def is_primary(self, rule: Rule) -> bool:
        """See `CheckpointWriter.is_primary`."""
        if not await self._follows_nobody(rule):
            return False
        if is_named_as_replica(rule, self.key) and not self._tracked.peer.seen.is_primary:
            if await self._has_named_primary(rule):
                return False
            _warn_of_promotion(self.key.server)
        return True

    async def _has_named_primary(self, rule: Rule) -> bool:
        """Returns whether the primary that `pairs` names is another server, and takes writes.

        The reader's server then needs that primary's checkpoint. A replica that only hides its
        role will show the checkpoint. A promoted one will not, so its reads get counted.

        After a failover, the former primary may stay silent for good. Only the first read waits
        for it, and further attempts run in the background.
        """
        named = self._known.named.setdefault((self.key, rule.service), NamedPrimary())
        if clock.monotonic() < named.until_s or named.backoff.is_active:
            return named.takes_writes
        if named.until_s > -math.inf:  # Other reads keep the last answer meanwhile.
            named.until_s = clock.monotonic() + CHOICE_S
        attempt = self._ask_named_primary(rule, named, list(self._candidates(rule)))
        if not named.is_silent:
            await attempt
            return named.takes_writes
        with ignore(RuntimeError):  # The process is exiting, or has too many threads.
            if self._link.is_async:
                asyncio.run_coroutine_threadsafe(attempt, asyncio.get_running_loop())
            else:
                run = partial(copy_context().run, run_now, attempt)
                threading.Thread(target=run, name="rendezvous-connect", daemon=True).start()
        return False

    async def _ask_named_primary(
        self, rule: Rule, named: NamedPrimary, targets: list[Target]
    ) -> None:
        """Updates `named`. Sends nothing on the application's connection."""

        async def is_other_primary(
            connection: PrimaryConnection, internal: InternalStatements
        ) -> bool:
            await _check_takes_writes(rule, connection, internal)
            return connection.identity != identity

        identity, began_s = self._tracked.peer.seen.identity, clock.monotonic()
        answer, is_silent, self._timeout_s = False, False, checkpoints.ANSWER_S
        for target in self._untried(targets):
            if not (answer or is_silent) and is_named(
                rule, primary=target.address, replica=self.key
            ):
                try:
                    answer = await self._on(target, is_other_primary)
                except NoCheckpoint as error:
                    is_silent = error.is_silent
        if answer:
            named.backoff.note_success()
        else:
            named.backoff.note_failure(clock.monotonic() - began_s)
        named.takes_writes, named.is_silent = answer, is_silent
        named.until_s = clock.monotonic() + (CHOICE_S if answer else 0.0)

    async def _follows_nobody(self, rule: Rule) -> bool:
        internal, seen, known = self._internal, self._tracked.peer.seen, self._known
        if seen.is_primary:  # A fallback can lead to one of several primaries.
            return not (internal.dialect.is_mysql and (await internal.facts()).is_galera)
        facts = await internal.facts()
        if facts.may_lag or not facts.identity:
            return False
        if internal.dialect.is_mysql:
            seen.identity = ""  # its connections outlast a switchover
        await self._identify()
        if seen.is_pooled:
            if not (seen.identity or internal.fatal):
                known.with_replicas.add(self.key.server)
            if self.key.server in known.with_replicas:
                return False
        if not seen.identity:  # in PostgreSQL, also for a read-only transaction
            return await _takes_writes(internal)
        now_s = clock.monotonic()
        if internal.dialect.is_mysql and now_s >= known.independent_until_s.get(seen.identity, 0):
            if (
                await internal.would_fix_snapshot()
                or await as_replica(internal, rule)
                or internal.fatal
            ):
                return False
            known.independent_until_s[seen.identity] = now_s + CHOICE_S
        return True

    async def commit(self, rule: Rule, timeout_s: float) -> str:
        """See `CheckpointWriter.commit`."""
        if (facts := self._internal.catalog.known_facts) and facts.is_unordered_group:
            raise NoCheckpoint(_SEVERAL_PRIMARIES)
        self._timeout_s, key = timeout_s, (self.key, rule.service)
        failures: dict[Target, NoCheckpoint] = {}
        last, until_s = self._known.chosen.get(key, (None, 0.0))
        if last is not None and clock.monotonic() < until_s:
            try:
                return await self._on(last, partial(self._commit_on, rule))
            except NoCheckpoint as error:
                failures[last] = error
        began_s = clock.monotonic()
        while target := await self._choose(rule, last, failures):
            try:
                branch_id = await self._on(target, partial(self._commit_on, rule))
            except NoCheckpoint as error:
                failures[target] = error
            else:
                now_s = clock.monotonic()
                factor = min(max((now_s - began_s) / SLOW_CHOICE_S, 1), CHOICE_FACTOR_MAX)
                self._known.chosen[key] = target, now_s + factor * CHOICE_S
                return branch_id
        raise NoCheckpoint.of_all(failures.values())

    async def rival_of(
        self, rule: Rule, primary: PrimaryConnection, marker_query: str, timeout_s: float
    ) -> str:
        """Returns another server of a rule that could be the source of the reader's server.

        Such a server takes writes, and `marker_query` finds a row there. One that does not answer may be
        one too. Empty: there is none.
        """

        async def is_rival(connection: PrimaryConnection, internal: InternalStatements) -> bool:
            ((is_read_only,),) = await internal.query(internal.dialect.is_read_only)
            is_other = is_read_only == "0" and connection.identity != primary.identity
            return is_other and bool(await internal.query(marker_query))

        self._timeout_s, known = timeout_s, {self.key.server, primary.address.server}
        answers: dict[str, bool] = {}
        # `init` always writes `primary`, and its rules may have come from another environment.
        for target in self._untried(self._candidates(rule, has_named=rule.fresh)):
            # Behind one address for both servers, any other login may lead to a third one.
            if (server := target.address.server) not in known or len(known) == 1:
                try:
                    if await self._on(target, is_rival):
                        return server
                    answers[server] = True
                except NoCheckpoint as error:
                    if error.is_silent:
                        return server
                    answers[server] = answers.get(server) or isinstance(error, _NoMarkers)
        return next((server for server in answers if not answers[server]), "")

    async def _commit_on(
        self, rule: Rule, connection: PrimaryConnection, internal: InternalStatements
    ) -> str:
        # MySQL lets an administrator write to a server that has just become a replica.
        if internal.dialect.is_mysql:
            await _check_takes_writes(rule, connection, internal)
        branch_id = await _write(rule, connection, internal)
        self._known.note_marker(connection.identity, rule.service, branch_id)
        return branch_id

    async def _choose(
        self, rule: Rule, last: Target | None, failures: dict[Target, NoCheckpoint]
    ) -> Target | None:
        """Returns the most likely primary that has not failed. Adds to the failures."""

        def order(one: Target) -> tuple[bool, ...]:
            return (
                not is_named(rule, primary=one.address, replica=self.key),
                one != last,
                one.address.database != self.key.database,
                one.factory.is_async != self._link.is_async,
            )

        replica = None
        if not await self._internal.would_fix_snapshot():
            replica = await as_replica(self._internal, rule)
        best, best_rank = None, -1
        self._tried &= {(one.address.server, one.factory.user) for one in failures}
        for target in self._untried(sorted(self._candidates(rule), key=order)):
            if target in failures or any(
                failures[one].is_silent and one.address[:2] == target.address[:2]
                for one in failures
            ):
                continue
            try:
                rank = await self._rank(rule, replica, target)
            except NoCheckpoint as error:
                failures[target] = error
                continue
            if rank == _PROVEN or (rank == _POSSIBLE and target == last):
                return target
            if rank > best_rank:
                best, best_rank = target, rank
        return best

    def _untried(self, targets: Iterable[Target]) -> Iterator[Target]:
        """Leaves out the old arguments of a login that a factory has just tried."""
        for one in dict.fromkeys(targets):
            is_old = isinstance(one.factory, RepeatedCall)
            if not (is_old and (one.address.server, one.factory.user) in self._tried):
                yield one

    def _candidates(self, rule: Rule, *, has_named: bool = True) -> Iterator[Target]:
        own, is_mysql = self.key, self._link.dialect.is_mysql
        real = self._owner.real_names.get(own.server, own.server).rpartition("/")[2]
        without_factory = []
        for address, factory in self._known.targets(own, is_mysql=is_mysql):
            unaliased = address._replace(database=real).server
            may_be_alias = real != own.database and rule.serves(unaliased)
            if may_be_alias or rule in self._owner.rules_of(address.server):
                if factory.is_usable:
                    yield Target(address, factory)
                elif address.host:
                    without_factory.append(address)
        if has_named and (place := rule.primary_address) is not None:
            # A pooler may offer the primary only under another alias, which the rule then names.
            names = () if is_mysql else (one.partition("/")[2] for one in rule.servers)
            aliases = (name for name in names if name and set(name).isdisjoint("*?["))
            without_factory += (Address(*place, name, "") for name in (real, *aliases))
        for address in without_factory:
            yield from (Target(address, one) for one in factories_of(self._link, own))

    async def _rank(self, rule: Rule, replica: Replica | None, target: Target) -> int:
        """Returns how likely the reader's server follows another one. Raises if it cannot."""

        async def check_is_primary(
            connection: PrimaryConnection, internal: InternalStatements
        ) -> None:
            await _check_takes_writes(rule, connection, internal)
            if (await internal.facts()).is_subscriber or (
                internal.dialect.is_mysql and await as_replica(internal, rule)
            ):
                raise NoCheckpoint("it is a replica")

        async def ask(query: str) -> Rows | None:
            return await self._on(target, lambda _, internal: internal.ask_if_allowed(query))

        await self._on(target, check_is_primary)
        own, server = self._internal, target.address.server
        try:
            if replica is not None:
                is_pair = is_named(rule, primary=target.address, replica=self.key)
                result = await replica.follows(ask, StandbyProof(), is_named=is_pair)
                return _PROVEN if result is ProofResult.FOLLOWS else _POSSIBLE
        except NotItsPrimary as error:
            # The others can get markers by way of a third server.
            if not (
                own.dialect.is_mysql or (await own.facts()).is_subscriber or own.catalog.is_split
            ):
                raise NoCheckpoint(f"{server}: {error}") from None
        if not await own.would_fix_snapshot():
            origin = await self._on(
                target, lambda _, internal: marker_table.origin_of_write(internal, rule)
            )
            if (await marker_table.explain(own, rule, {"": origin})).get(
                ""
            ) is AbsenceReason.FOREIGN:
                raise NoCheckpoint(f"{server}: it holds other data")
        return _DOUBTFUL

    async def _on(self, target: Target, step: _Step[ResultT]) -> ResultT:
        """Runs a step on a twin, within the time limit. Raises `NoCheckpoint`.

        If only one of the reader and the factory uses asyncio, the step runs in another thread.
        """
        if target.factory.is_async == self._link.is_async:
            return await self._on_connection(target, step)
        if self._link.is_async:
            return await asyncio.to_thread(lambda: run_now(self._on_connection(target, step)))
        loop = _own_loop(os.getpid())
        return asyncio.run_coroutine_threadsafe(self._on_connection(target, step), loop).result()

    async def _on_connection(self, target: Target, step: _Step[ResultT]) -> ResultT:
        address, factory = target
        connection = await self._take(target)
        try:
            if connection.is_new:
                await connection.open(target, self._timeout_s, _keep_late_login)
                checkpoints.note_answer()
            self._tried.add((address.server, factory.user))
            result = await self._run(connection, step)
        except _Stuck:
            shared_pool.give_back(connection)
            raise NoCheckpoint(f"{address.server}: an earlier marker is still stuck") from None
        except Exception as error:  # noqa: BLE001 - drivers have no common class of errors
            is_silent = connection.has_expired or isinstance(error, TimeoutError)
            was_lost = (
                not (connection.is_new or is_silent) and connection.link.status() is Status.LOST
            )
            shared_pool.discard(connection)
            if connection.has_expired:
                self._known.abandoned.add(address.server)
            if was_lost:  # while it was idle, which says nothing about the server
                return await self._on_connection(target, step)
            if is_full(error) and shared_pool.do_without(connection, is_full=True):
                return await self._on_connection(target, step)
            if is_refusal(error) or is_full(error):
                self._tried.add((address.server, factory.user))
            kind = (
                _NoMarkers if error_code(error) in _NO_DATABASE | MISSING_TABLES else NoCheckpoint
            )
            cause = "it has not answered in time" if is_silent else str(error).partition("\n")[0]
            if connection.is_new and isinstance(factory, RepeatedCall) and is_bad_login(error):
                cause += f". {_OLD_LOGIN}"
            raise kind(f"{address.server}: {cause}", is_silent=is_silent) from None
        except BaseException:
            shared_pool.discard(connection)
            raise
        shared_pool.give_back(connection)
        checkpoints.note_answer()
        return result

    async def _take(self, target: Target) -> PrimaryConnection:
        """Returns a twin, and waits for one if all are busy. Raises `NoCheckpoint`."""
        (address, factory), began_s = target, clock.monotonic()
        apart, is_async = address._replace(role=CHECKPOINTS), factory.is_async
        take = partial(shared_pool.take, apart, factory, is_async=is_async, state=self._timeout_s)
        try:
            while not (connection := take(account=factory, waited_s=clock.monotonic() - began_s)):
                if clock.monotonic() >= began_s + self._timeout_s:
                    self._tried.add((address.server, factory.user))
                    raise NoCheckpoint(f"{address.server}: all our connections to it are busy")
                await resolved((clock.sleep_async if is_async else time.sleep)(QUEUE_PAUSE_S))
        except BudgetExhausted as error:
            raise NoCheckpoint(f"{address.server}: {error}") from None
        return connection

    async def _run(self, connection: PrimaryConnection, step: _Step[ResultT]) -> ResultT:
        dialect = self._link.dialect
        with connection.within(self._timeout_s):
            if not (dialect.is_mysql or connection.link.has_autocommit()):
                await connection.link.use_autocommit()
            if connection.address.server in self._known.abandoned:
                query = _STUCK_IN_MYSQL if dialect.is_mysql else _STUCK_IN_POSTGRES
                if await connection.link.run(query.format(seconds=min(self._timeout_s, 1.0) / 2)):
                    raise _Stuck
                self._known.abandoned.discard(connection.address.server)
            if connection.state != self._timeout_s:
                await _set_up(connection, self._timeout_s)
                connection.state = self._timeout_s
            if not connection.is_admitted:
                await _admit(connection)
            catalog = self._owner.catalog(dialect, self._owner.tracked(connection.link).address)
            state = TransactionState(is_mysql=dialect.is_mysql, was_used=False)
            result = await step(
                connection, internal := InternalStatements(connection.link, state, catalog)
            )
        if internal.fatal is not None and result is None:
            raise internal.fatal
        return result


_DOUBTFUL, _POSSIBLE, _PROVEN = range(3)


@lru_cache(maxsize=1_000)
def _warn_of_promotion(server: str) -> None:
    _log.warning(
        "`pairs` names %s as a replica, but it is a primary, and its former primary takes no writes"
        " from this process. So fresh reads there take no checkpoint. After a failover, correct"
        " `pairs`",
        server,
    )


@cache
def _own_loop(_pid: int) -> asyncio.AbstractEventLoop:
    loop = asyncio.new_event_loop()
    threading.Thread(target=loop.run_forever, name="rendezvous-checkpoints", daemon=True).start()
    return loop


def _keep_late_login(connection: PrimaryConnection) -> None:
    shared_pool.keep_late_login(connection)
    checkpoints.note_answer()


async def _admit(connection: PrimaryConnection) -> None:
    """Raises `BudgetExhausted` if a new twin has to close. Closing frees nothing behind a pooler."""
    if not (connection.is_pooled or connection.budget.is_hidden):
        try:
            await connection.check_usage()
        except Exception:
            if connection.has_expired or connection.link.status() is Status.LOST:
                raise
            connection.budget.is_hidden, connection.budget.share = True, 0.0
    shared_pool.admit(connection)
    checkpoints.note_answer()


async def _set_up(connection: PrimaryConnection, timeout_s: float) -> None:
    """Prepares a twin for checkpoints with this time limit."""
    link, is_mysql = connection.link, connection.link.dialect.is_mysql
    ((backend, connection.identity),) = await link.run(
        link.dialect.identify if is_mysql else IDENTIFY
    )
    connection.note_backend(backend)
    lock_s = math.ceil(min(timeout_s, LOCK_S_MAX)) + 1  # after we have given up
    if is_mysql:
        limits = f"lock_wait_timeout = {lock_s}, innodb_lock_wait_timeout = {lock_s}"
        await link.run(
            "SET autocommit = 1" if connection.is_pooled else f"SET autocommit = 1, {limits}"
        )
        await link.run("SET SESSION TRANSACTION READ WRITE")
    elif not connection.is_pooled:
        await link.run(f"SET lock_timeout = '{lock_s}s'")


async def _check_takes_writes(
    rule: Rule, connection: PrimaryConnection, internal: InternalStatements
) -> None:
    if not await _takes_writes(internal) and not (
        connection.is_pooled and await internal.reaches_primary(rule, insists=False)
    ):
        raise NoCheckpoint("it is a replica")


async def _takes_writes(internal: InternalStatements) -> bool:
    rows = await internal.ask(internal.dialect.is_read_only)
    return bool(rows and rows[0][0] == "0")


async def _write(rule: Rule, connection: PrimaryConnection, internal: InternalStatements) -> str:
    """Commits a checkpoint, and lets it pay for the deletion of old markers."""
    link, dialect, facts = connection.link, internal.dialect, await internal.facts()
    schema, prefix = facts.schema(rule), branch_prefix(rule.service)
    await marker_table.origin_of_write(internal, rule)  # keeps the clock clear of the horizon
    if not dialect.is_mysql and facts.may_mark and facts.isolation == "read committed":
        branch_id = await _write_shared(rule, connection, internal)
    else:
        branch_id = prefix + facts.clock.ulid()
        async with _writing(link):
            await link.run(dialect.insert(schema, [branch_id]))
    if schema not in internal.catalog.tidy:
        async with _writing(link):
            await marker_table.tidy(internal, rule)
    return branch_id


async def _write_shared(
    rule: Rule, connection: PrimaryConnection, internal: InternalStatements
) -> str:
    """Returns a checkpoint of PostgreSQL, which is new only if something else has committed."""
    link, facts, known = connection.link, await internal.facts(), internal.catalog.checkpoints
    time_ms = (facts.clock.now_ms() // NAME_MS + 1) * NAME_MS
    head, schema = branch_prefix(rule.service) + horizon.as_digits(time_ms), facts.schema(rule)
    last, new_count = known.get((schema, rule.service), ("", 0))
    if last and new_count <= 1:  # A busy database is not worth the second round trip.
        ((snapshot, started),) = await link.run(connection.planned_once(_POSITION))
        _, first_unfinished, running = snapshot.split(":")
        ended = int(first_unfinished) - (len(running.split(",")) if running else 0)
        if last == f"{head}{started[-7:].upper()}{(ended - 1) % 16**9:09X}":
            known[schema, rule.service] = last, 0
            return last
    query = _SHARED_CHECKPOINT.format(head=literals([head]), table=link.dialect.table(schema))
    ((branch_id, _),) = await link.run(connection.planned_once(query, _PREPARED))
    known[schema, rule.service] = branch_id, 0 if branch_id == last else new_count + 1
    return branch_id


@asynccontextmanager
async def _writing(link: Link) -> AsyncGenerator[None]:
    """Overrides a read-only default of PostgreSQL. A SET would stay in a pooler's connection."""
    if not link.dialect.is_mysql:
        await link.run(
            "BEGIN ISOLATION LEVEL READ COMMITTED READ WRITE; SET LOCAL synchronous_commit = local"
        )
    yield  # After an error, the twin is closed.
    if not link.dialect.is_mysql:
        await link.run("COMMIT")
