"""Tells a slow moved query from one that will not end. See `read.py`.

The connection of the query is silent in both cases. TCP notices only a dead host, and neither a
frozen server, a proxy without its server, nor a lock that the reading request itself holds. So a
second connection asks the primary, at growing intervals, whether it still works on the query. Each
yes extends the twin's time limit. A query that ends before the first question costs nothing.

The intervals grow over all queries of a request, so a report with many slow queries asks no more
often than one long query does. A server that is too full for the question needs the twin's
connection, so the query is given up.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Generator
from concurrent.futures import Future
from contextlib import contextmanager
from dataclasses import dataclass

from rendezvous_raft.instrument.sql.connection.known_primaries import RouteAttempts
from rendezvous_raft.instrument.sql.pool.connection_budget import is_full
from rendezvous_raft.instrument.sql.pool.policy import CHECK_S, may_fill
from rendezvous_raft.instrument.sql.pool.primary_connection import (
    PrimaryConnection,
    TimeLimit,
    is_in_login,
    unpatched,
)
from rendezvous_raft.system import clock
from rendezvous_raft.tracking import primary_liveness
from rendezvous_raft.tracking.blocks import suppress
from rendezvous_raft.tracking.sync_async import run_now

INTERVAL_S_MAX = 10.0
"""The longest pause between two questions."""
GROWTH = 3
"""A pause lasts so many times as long as the primary has worked for the request."""
ANSWER_STEPS = 2
"""The time for a question: one step to connect, and one to answer."""
POOLED_ANSWER_STEPS = 10
"""The same behind a pooler, where the question may have to wait for a free connection."""

# A row says that the query runs, or that its result may be on the way. '1': it waits for a lock.
_POSTGRES = """SELECT (pg_blocking_pids(pid) <> '{{}}')::int::text FROM pg_catalog.pg_stat_activity
WHERE pid = {backend} AND (wait_event IS DISTINCT FROM 'ClientRead'
  OR state_change > now() - interval '{step_s} s')"""
_MYSQL = """SELECT IF(state LIKE 'Waiting for%lock', '1', '0') FROM information_schema.processlist
WHERE IF({backend}, id = {backend}, id <> CONNECTION_ID() AND command = 'Query')
  AND (command <> 'Sleep' OR time + 1 <= {step_s})"""


@contextmanager
def while_working(
    primary: PrimaryConnection, attempts: RouteAttempts, *, deadline_s: float, step_s: float
) -> Generator[None]:
    """Breaks the connection of a twin unless its server works on the query of the block.

    Args:
        primary: The connection.
        attempts: What the request knows about that server.
        deadline_s: When the request's time for waiting ends. A query may wait for a lock till then.
        step_s: The time that a healthy server needs at most for a trivial statement.
    """
    now_s = clock.monotonic()
    answer_s = step_s * (POOLED_ANSWER_STEPS if primary.is_pooled else ANSWER_STEPS)
    first_s = max(deadline_s - now_s - answer_s, _pause_s(attempts.worked_s))
    first_s = max(min(first_s, _interval_s_max(primary)), step_s)
    with primary.within(first_s + answer_s) as limit:
        questions = _ProgressChecks(
            primary, limit, now_s - attempts.worked_s, deadline_s, step_s, answer_s
        )
        limit.silence_s, limit.alarm = 0.0, (now_s + first_s, questions.start)
        try:
            yield
            attempts.worked_s += clock.monotonic() - now_s
        finally:
            limit.alarm = None
            if questions.in_flight is not None:
                questions.in_flight.cancel()


def _pause_s(worked_s: float) -> float:
    return min(GROWTH * worked_s, INTERVAL_S_MAX)


def _interval_s_max(primary: PrimaryConnection) -> float:
    """Returns how soon a query has to notice that its server is full."""
    return CHECK_S if may_fill(primary.budget) else math.inf


@dataclass(slots=True)
class _ProgressChecks:
    """The questions about one query."""

    primary: PrimaryConnection
    limit: TimeLimit
    began_s: float
    """When the query began, less the time of the request's earlier queries."""
    deadline_s: float
    step_s: float
    answer_s: float
    in_flight: Future[None] | None = None

    def start(self) -> None:
        if self.primary.budget.login_s > self.step_s:
            self.limit.alarm = clock.monotonic() + self.step_s, self._allow_for_distance
        if self.primary.loop is not None:
            self.in_flight = asyncio.run_coroutine_threadsafe(self._extend(), self.primary.loop)
        else:
            unpatched("start_new_thread")(run_now, (self._extend(),))

    def _allow_for_distance(self) -> None:
        """Gives the question's login its usual time, if the server is answering the process."""
        if primary_liveness.last_answer_of({self.limit.peer}) > clock.monotonic() - self.step_s:
            self.limit.deadline_s += self.primary.budget.login_s + self.step_s

    async def _extend(self) -> None:
        try:
            with suppress():
                is_working = await self._ask()
        except Exception as error:  # noqa: BLE001 - drivers have no common class of errors
            is_working = False
            if is_full(error):
                self.primary.has_yielded = True
        now_s = clock.monotonic()
        if is_working:
            next_s = now_s + min(_pause_s(now_s - self.began_s), _interval_s_max(self.primary))
            if self.primary.is_blocked and now_s < self.deadline_s:
                next_s = min(next_s, self.deadline_s)
            self.limit.deadline_s, self.limit.alarm = next_s + self.answer_s, (next_s, self.start)
        else:
            self.limit.deadline_s = now_s

    async def _ask(self) -> bool:
        primary = self.primary
        other = PrimaryConnection(primary.address, primary.loop)
        backend = 0 if primary.is_pooled and primary.link.dialect.is_mysql else primary.backend
        is_in_login.set(True)
        async with primary.reopen() as other.link:
            self.limit.deadline_s = max(self.limit.deadline_s, clock.monotonic() + self.step_s)
            query = _MYSQL if other.link.dialect.is_mysql else _POSTGRES
            with other.within(self.answer_s):
                rows = await other.link.run(query.format(backend=backend, step_s=self.step_s))
                await other.link.end("ROLLBACK")  # or a pooler drops its connection
        primary.is_blocked = any(row[0] == "1" for row in rows)
        return bool(rows) and not (primary.is_blocked and clock.monotonic() >= self.deadline_s)
