"""Finds the primary of a SQL replica, and commits checkpoints there.

A checkpoint is a marker without data. A replica that shows it also has every earlier commit, which
is the evidence for a fresh read. `tracking/checkpoints.py` decides when a read needs one.

The invariant is that a checkpoint never goes to a server that follows another one, because a
writable replica would show the checkpoint at once. A wrong choice among real primaries is safe: the
replica never shows that checkpoint, so the read times out.

For example, an application has two shards, and reads the replica of the second. `commit` connects
to each *candidate* among the application's servers, and drops the replicas. The replication proof
rules out the first primary and confirms the second, which gets all checkpoints for `CHOICE_S`.

A checkpoint runs on a connection from `pool/primary_pool.py`, so it joins no transaction of the
application. That connection comes from the application's factory for the primary, because the
replica's user often may not write. No statement of the application ever runs on it.

A waiting server process does not notice that its client has gone, so checkpoints that time out
could fill the server. Therefore a checkpoint waits for no synchronous standby of PostgreSQL, the
server limits its wait for locks, and no new checkpoint is sent while an earlier one is stuck.
"""
# ruff: noqa: S608 - only constants and numbers

from __future__ import annotations

import asyncio
import math
import os
import re
import threading
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Iterator
from contextlib import asynccontextmanager
from contextlib import suppress as ignore
from contextvars import copy_context
from functools import cache, lru_cache, partial
from typing import NamedTuple, TypeVar

from rendezvous_raft.instrument.rule import Rule
from rendezvous_raft.instrument.sql.connection import login_factories, replication_proof
from rendezvous_raft.instrument.sql.connection.internal_statements import InternalStatements
from rendezvous_raft.instrument.sql.connection.known_primaries import NamedPrimary
from rendezvous_raft.instrument.sql.connection.link import Address, Link, Status
from rendezvous_raft.instrument.sql.connection.login_factories import RepeatedCall, Target
from rendezvous_raft.instrument.sql.connection.marker_table import explain, origin_of_write, tidy
from rendezvous_raft.instrument.sql.connection.replication_proof import ProofResult, Replica
from rendezvous_raft.instrument.sql.connection.tracked_connection import OwningInstrumentor
from rendezvous_raft.instrument.sql.connection.transaction import TransactionState
from rendezvous_raft.instrument.sql.language.catalog import DatabaseFacts, Rows
from rendezvous_raft.instrument.sql.language.dialects import literals
from rendezvous_raft.instrument.sql.pool.connection_budget import BudgetExhausted, is_full
from rendezvous_raft.instrument.sql.pool.primary_connection import CHECKPOINTS, PrimaryConnection
from rendezvous_raft.instrument.sql.pool.primary_pool import Wanted, shared_pool
from rendezvous_raft.protocol import horizon
from rendezvous_raft.protocol.ids import branch_prefix
from rendezvous_raft.protocol.markers import MARKER_TABLE
from rendezvous_raft.shims.sql_drivers import MISSING_TABLES, error_code
from rendezvous_raft.system import Logger, clock
from rendezvous_raft.tracking import checkpoints
from rendezvous_raft.tracking.sources import AbsenceReason, NoCheckpoint, SeenMarkers
from rendezvous_raft.tracking.sync_async import run_now

CHOICE_S = 5.0
"""How long a process relies on what it knows about a server's role. Asking takes more statements
than a checkpoint does, but reads must be fresh again soon after a failover."""
LOCK_S_MAX = 3_600
"""The longest wait of a checkpoint for a lock. Servers refuse very large limits."""
NAME_MS = 60_000
"""The time in the id of a PostgreSQL checkpoint is rounded up to this, so that all processes
compute the same id. The horizon needs a time in each id."""

# The number of finished transactions is the server's position, and ends the id of a checkpoint. If
# the checkpoint of the previous position is visible, only that checkpoint has finished since. It
# then serves again, for all processes, and an idle database gets no further write.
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
"""Tells whether the last checkpoint still serves. On a quiet primary, planning the statement above
would cost more than the rest of a fresh read, and asyncpg and poolers plan it each time."""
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
_Step = Callable[["_Candidate"], Awaitable[ResultT]]
_DOUBTFUL, _POSSIBLE, _PROVEN = range(3)
"""How likely a candidate is the primary of the reader's server."""
_is_bad_login = re.compile("authentication failed|Access denied for .*using password").search
"""Recognises a rejected user or password by the message, because libpq gives no error code."""
_NO_DATABASE = {1044, 1049, "3D000"}
_OLD_LOGIN = (
    "Without Django or SQLAlchemy, Rendezvous repeats the application's last login to that server,"
    " whose token may have expired. Let the pool renew its connections sooner than tokens expire"
)
_SEVERAL_PRIMARIES = (
    "Group Replication has several primaries, and a checkpoint on one does not cover the others."
    " Set group_replication_consistency = BEFORE on all members"
)
_log = Logger("rendezvous_raft.instrument.sql.upstream")  # users configure this name


class _NoMarkers(NoCheckpoint):
    """The server lacks the database or the marker table."""


class SqlCheckpointWriter:
    """The `CheckpointWriter` for one read. What outlasts the read is in `KnownPrimaries`.

    Args:
        owner: The instrumentor.
        link: The application's connection, on which the read runs.
        internal: Runs Rendezvous's statements on that connection.
        identify: Asks that connection for its server's identity.
    """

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
        """Returns whether the read itself goes to a primary, and so needs no checkpoint."""
        if not await self._follows_nobody(rule):
            return False
        is_named_replica = replication_proof.is_named_as_replica(rule, self.key)
        if is_named_replica and not self._tracked.peer.seen.is_primary:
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
        attempt = self._ask_named(rule, named, list(self._candidates(rule)))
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

    async def _ask_named(self, rule: Rule, named: NamedPrimary, targets: list[Target]) -> None:
        """Updates `named`. Sends nothing on the application's connection."""
        identity, began_s = self._tracked.peer.seen.identity, clock.monotonic()
        answer, is_silent, self._timeout_s = False, False, checkpoints.ANSWER_S
        for target in self._untried(targets):
            if not (answer or is_silent) and self._is_named(rule, target):
                try:
                    answer = (
                        await self._on(target, lambda one: one.require_writes(rule)) != identity
                    )
                except NoCheckpoint as error:
                    is_silent = error.is_silent
        if answer:
            named.backoff.note_success()
        else:
            named.backoff.note_failure(clock.monotonic() - began_s)
        named.takes_writes, named.is_silent = answer, is_silent
        named.until_s = clock.monotonic() + (CHOICE_S if answer else 0.0)

    async def _follows_nobody(self, rule: Rule) -> bool:
        """Returns whether the reader's server takes writes, and shows no sign of a source."""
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
            if await internal.would_fix_snapshot():
                return False
            if await replication_proof.as_replica(internal, rule) or internal.fatal:
                return False
            known.independent_until_s[seen.identity] = now_s + CHOICE_S
        return True

    async def commit(self, rule: Rule, timeout_s: float) -> str:
        """Commits a checkpoint and returns its id, or raises `NoCheckpoint`.

        The timeout applies to each wait for a server's answer, and not to the whole call.
        """
        if (facts := self._internal.catalog.known_facts) and facts.is_unordered_group:
            raise NoCheckpoint(_SEVERAL_PRIMARIES)
        self._timeout_s, key = timeout_s, (self.key, rule.service)
        failures: dict[Target, NoCheckpoint] = {}
        last, until_s = self._known.chosen.get(key, (None, 0.0))
        recent = last if clock.monotonic() < until_s else None
        while target := recent or await self._choose(rule, last, failures):
            try:
                identity, branch_id = await self._on(target, lambda one: one.commit(rule))
            except NoCheckpoint as error:
                failures[target], recent = error, None
                continue
            if recent is None:
                self._known.chosen[key] = target, clock.monotonic() + CHOICE_S
            self._known.note_marker(identity, rule.service, branch_id)
            checkpoints.note_primary(identity)
            return branch_id
        raise NoCheckpoint.of_all(failures.values())

    async def rival_of(
        self, rule: Rule, primary: PrimaryConnection, marker_query: str, timeout_s: float
    ) -> str:
        """Returns a server other than `primary` that the reader's server could follow, or "".

        A fallback read asks this if only markers show whom its replica follows. Such a *rival*
        takes writes, and `marker_query` finds the replica's newest marker there. A server that
        cannot be asked counts as a rival too.
        """

        async def is_rival(one: _Candidate) -> bool:
            ((is_read_only,),) = await one.internal.query(one.internal.dialect.is_read_only)
            is_other = is_read_only == "0" and one.primary.identity != primary.identity
            return is_other and bool(await one.internal.query(marker_query))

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

    async def _choose(
        self, rule: Rule, last: Target | None, failures: dict[Target, NoCheckpoint]
    ) -> Target | None:
        """Returns the most likely primary that has not failed. Adds to the failures."""

        def order(one: Target) -> tuple[bool, ...]:
            return (
                not self._is_named(rule, one),
                one != last,
                one.address.database != self.key.database,
                one.factory.is_async != self._link.is_async,
            )

        replica = None
        if not await self._internal.would_fix_snapshot():
            replica = await replication_proof.as_replica(self._internal, rule)
        best, best_rank = None, -1
        self._tried &= {(one.address.server, one.factory.user) for one in failures}
        for target in self._untried(sorted(self._candidates(rule), key=order)):
            silent = {one.address[:2] for one in failures if failures[one].is_silent}
            if target in failures or target.address[:2] in silent:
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

    def _is_named(self, rule: Rule, target: Target) -> bool:
        return replication_proof.is_named(rule, primary=target.address, replica=self.key)

    def _untried(self, targets: Iterable[Target]) -> Iterator[Target]:
        """Yields the targets, but no `RepeatedCall` of a login that a factory has just tried.

        Its password may be an expired token, and failed logins can lock an account.
        """
        for one in dict.fromkeys(targets):
            is_old = isinstance(one.factory, RepeatedCall)
            if not (is_old and (one.address.server, one.factory.user) in self._tried):
                yield one

    def _candidates(self, rule: Rule, *, has_named: bool = True) -> Iterator[Target]:
        """Yields the rule's servers that the application knows, and then the rule's `primary`."""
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
            yield from (
                Target(address, one) for one in login_factories.factories_of(self._link, own)
            )

    async def _rank(self, rule: Rule, replica: Replica | None, target: Target) -> int:
        """Returns how likely a target is the primary. Raises `NoCheckpoint` if it cannot be."""

        async def ask(query: str) -> Rows | None:
            return await self._on(target, lambda one: one.internal.ask_if_allowed(query))

        await self._on(target, lambda one: one.require_primary(rule))
        own, server = self._internal, target.address.server
        try:
            if replica is not None:
                proof, is_pair = replication_proof.StandbyProof(), self._is_named(rule, target)
                result = await replica.follows(ask, proof, is_named=is_pair)
                return _PROVEN if result is ProofResult.FOLLOWS else _POSSIBLE
        except replication_proof.NotItsPrimary as error:
            # Only a physical standby is ruled out. Others can get markers through a third server.
            is_logical = own.dialect.is_mysql or (await own.facts()).is_subscriber
            if not (is_logical or own.catalog.is_split):
                raise NoCheckpoint(f"{server}: {error}") from None
        if not await own.would_fix_snapshot():
            origin = await self._on(target, lambda one: origin_of_write(one.internal, rule))
            if AbsenceReason.FOREIGN in (await explain(own, rule, {"": origin})).values():
                raise NoCheckpoint(f"{server}: it holds other data")
        return _DOUBTFUL

    async def _on(self, target: Target, step: _Step[ResultT]) -> ResultT:
        """Runs a step on a connection to a target, within the time limit, or raises `NoCheckpoint`.

        If only one of the reader and the factory uses asyncio, the step runs in another thread.
        """
        if target.factory.is_async == self._link.is_async:
            return await self._on_connection(target, step)
        if self._link.is_async:
            return await asyncio.to_thread(lambda: run_now(self._on_connection(target, step)))
        loop = _own_loop(os.getpid())
        return asyncio.run_coroutine_threadsafe(self._on_connection(target, step), loop).result()

    async def _on_connection(self, target: Target, step: _Step[ResultT]) -> ResultT:
        (address, factory), timeout_s = target, self._timeout_s
        login, apart = (address.server, factory.user), address._replace(role=CHECKPOINTS)
        wanted = Wanted(apart, factory, factory.is_async, account=factory, state=timeout_s)
        try:
            primary = await shared_pool.acquire(wanted, timeout_s)
        except BudgetExhausted as error:
            raise NoCheckpoint(f"{address.server}: {error}") from None
        if primary is None:
            self._tried.add(login)
            raise NoCheckpoint(f"{address.server}: all our connections to it are busy")
        try:
            with shared_pool.closing_on_error(primary):
                if primary.is_new:
                    await primary.open(target, timeout_s, _keep_late_login)
                    checkpoints.note_answer()
                self._tried.add(login)
                with primary.within(timeout_s):
                    if not (is_stuck := await self._is_stuck(primary)):
                        result = await self._run(primary, step)
        except Exception as error:  # noqa: BLE001 - drivers have no common class of errors
            if primary.has_expired:
                self._known.abandoned.add(address.server)
            if shared_pool.may_retry(primary, error):
                return await self._on_connection(target, step)
            if login_factories.is_refusal(error) or is_full(error):
                self._tried.add(login)
            raise _as_failure(target, error) from None
        shared_pool.give_back(primary)
        if is_stuck:
            raise NoCheckpoint(f"{address.server}: an earlier marker is still stuck")
        checkpoints.note_answer()
        return result

    async def _is_stuck(self, primary: PrimaryConnection) -> bool:
        """Returns whether a checkpoint that has timed out may still be waiting on the server."""
        link, server = primary.link, primary.address.server
        if not (link.dialect.is_mysql or link.has_autocommit()):
            await link.use_autocommit()  # before the connection's first statement
        if server in self._known.abandoned:
            query = _STUCK_IN_MYSQL if link.dialect.is_mysql else _STUCK_IN_POSTGRES
            if await link.run(query.format(seconds=min(self._timeout_s, 1.0) / 2)):
                return True
            self._known.abandoned.discard(server)
        return False

    async def _run(self, primary: PrimaryConnection, step: _Step[ResultT]) -> ResultT:
        link, owner = primary.link, self._owner
        if primary.state != self._timeout_s:
            await _set_up(primary, self._timeout_s)
        if not primary.is_admitted:
            await _admit(primary)
        catalog = owner.catalog(link.dialect, owner.tracked(link).address)
        state = TransactionState(is_mysql=link.dialect.is_mysql, was_used=False)
        internal = InternalStatements(link, state, catalog)
        result = await step(_Candidate(primary, internal))
        if internal.fatal is not None and result is None:
            raise internal.fatal
        return result


class _Candidate(NamedTuple):
    """An open connection to a server that may be the primary, and the steps that run there."""

    primary: PrimaryConnection
    internal: InternalStatements

    async def require_writes(self, rule: Rule) -> str:
        """Returns the server's identity. Raises `NoCheckpoint` unless the server takes writes."""
        if await _takes_writes(self.internal) or (
            self.primary.is_pooled and await self.internal.reaches_primary(rule, insists=False)
        ):
            return self.primary.identity
        raise NoCheckpoint("it is a replica")

    async def require_primary(self, rule: Rule) -> None:
        """Raises `NoCheckpoint` unless the server takes writes, and follows no other server."""
        await self.require_writes(rule)
        if (await self.internal.facts()).is_subscriber or (
            self.internal.dialect.is_mysql
            and await replication_proof.as_replica(self.internal, rule)
        ):
            raise NoCheckpoint("it is a replica")

    async def commit(self, rule: Rule) -> tuple[str, str]:
        """Commits a checkpoint, and returns the server's identity and the checkpoint's id.

        Like any other write, a checkpoint also deletes some old markers.
        """
        link, internal = self.primary.link, self.internal
        if link.dialect.is_mysql:  # An administrator can write to a server that became a replica.
            await self.require_writes(rule)
        facts = await internal.facts()
        schema, prefix = facts.schema(rule), branch_prefix(rule.service)
        await origin_of_write(internal, rule)  # keeps the clock clear of the horizon
        if not link.dialect.is_mysql and facts.may_mark and facts.isolation == "read committed":
            branch_id = await self._commit_shared(rule, facts)
        else:
            branch_id = prefix + facts.clock.ulid()
            async with _writing(link):
                await link.run(link.dialect.insert(schema, [branch_id]))
        if schema not in internal.catalog.tidy:
            async with _writing(link):
                await tidy(internal, rule)
        return self.primary.identity, branch_id

    async def _commit_shared(self, rule: Rule, facts: DatabaseFacts) -> str:
        """Returns a checkpoint of PostgreSQL, which is new only if something else has committed."""
        link, known = self.primary.link, self.internal.catalog.checkpoints
        time_ms = (facts.clock.now_ms() // NAME_MS + 1) * NAME_MS
        head, schema = branch_prefix(rule.service) + horizon.as_digits(time_ms), facts.schema(rule)
        last, new_count = known.get((schema, rule.service), ("", 0))
        if last and new_count <= 1:  # A busy database is not worth the second round trip.
            ((snapshot, started),) = await link.run(self.primary.planned_once(_POSITION))
            _, first_unfinished, running = snapshot.split(":")
            ended = int(first_unfinished) - (len(running.split(",")) if running else 0)
            if last == f"{head}{started[-7:].upper()}{(ended - 1) % 16**9:09X}":
                known[schema, rule.service] = last, 0
                return last
        query = _SHARED_CHECKPOINT.format(head=literals([head]), table=link.dialect.table(schema))
        ((branch_id, _),) = await link.run(self.primary.planned_once(query, _PREPARED))
        known[schema, rule.service] = branch_id, 0 if branch_id == last else new_count + 1
        return branch_id


def _as_failure(target: Target, error: Exception) -> NoCheckpoint:
    """Turns the error of a login or a step into one that names the server and the remedy."""
    is_silent = isinstance(error, TimeoutError)
    cause = "it has not answered in time" if is_silent else str(error).partition("\n")[0]
    if isinstance(target.factory, RepeatedCall) and _is_bad_login(str(error)):
        cause += f". {_OLD_LOGIN}"
    kind = _NoMarkers if error_code(error) in _NO_DATABASE | MISSING_TABLES else NoCheckpoint
    return kind(f"{target.address.server}: {cause}", is_silent=is_silent)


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
    """Returns the event loop on which synchronous readers use a factory for asyncio."""
    loop = asyncio.new_event_loop()
    threading.Thread(target=loop.run_forever, name="rendezvous-checkpoints", daemon=True).start()
    return loop


def _keep_late_login(primary: PrimaryConnection) -> None:
    shared_pool.keep_late_login(primary)
    checkpoints.note_answer()


async def _admit(primary: PrimaryConnection) -> None:
    """Raises `BudgetExhausted` if the server is too full. Behind a pooler, it does not ask."""
    if not (primary.is_pooled or primary.budget.is_hidden):
        try:
            await primary.check_usage()
        except Exception:
            if primary.has_expired or primary.link.status() is Status.LOST:
                raise
            primary.budget.is_hidden, primary.budget.share = True, 0.0
    shared_pool.admit(primary)
    checkpoints.note_answer()


async def _set_up(primary: PrimaryConnection, timeout_s: float) -> None:
    """Prepares a connection for checkpoints with this time limit."""
    link, primary.state = primary.link, timeout_s
    await primary.identify()
    lock_s = math.ceil(min(timeout_s, LOCK_S_MAX)) + 1  # after the connection's time limit
    if link.dialect.is_mysql:
        limits = f"lock_wait_timeout = {lock_s}, innodb_lock_wait_timeout = {lock_s}"
        await link.run("SET autocommit = 1" + ("" if primary.is_pooled else f", {limits}"))
        await link.run("SET SESSION TRANSACTION READ WRITE")
    elif not primary.is_pooled:
        await link.run(f"SET lock_timeout = '{lock_s}s'")


async def _takes_writes(internal: InternalStatements) -> bool:
    rows = await internal.ask(internal.dialect.is_read_only)
    return bool(rows and rows[0][0] == "0")


@asynccontextmanager
async def _writing(link: Link) -> AsyncGenerator[None]:
    """Overrides a read-only default of PostgreSQL. A SET would stay in a pooler's connection."""
    if not link.dialect.is_mysql:
        await link.run(
            "BEGIN ISOLATION LEVEL READ COMMITTED READ WRITE; SET LOCAL synchronous_commit = local"
        )
    yield  # After an error, the connection is closed.
    if not link.dialect.is_mysql:
        await link.run("COMMIT")
