"""Tells a slow fallback query from one that will never end.

`read.py` runs each query on the primary within `ProgressChecks.running`. The query's connection is
silent whether the query is slow or stuck. TCP notices a dead host, but not a frozen server, a proxy
without its server, or a lock that the reading request itself holds. So a second connection checks,
at growing intervals, whether the primary still works on the query.

The query has a time limit, which each successful check extends until the next check must have
answered. The watchdog thread of `pool/primary_connection.py` starts each check, and shuts the
query's socket down at the limit.

For example, a report takes 20 s, and the rule's `timeout` is 5 s. Checks after about 3 s and 12 s
find the query running, so the report completes. Had the primary frozen at the start, the first
check would have got no answer, and the read would have returned to its replica after 5 s.

A caller's deadline gives all steps of a fallback one end. It applies to the query too, unless a
check has found the query running by then. The replica would need as long for such a query, so
starting again there would only lose time.

A query that ends before the first check costs nothing. If the server refuses a check because it has
too many connections, the query is given up, which frees a connection for the application.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Generator
from concurrent.futures import Future
from contextlib import contextmanager

from rendezvous_raft.base.system import clock, process
from rendezvous_raft.instrument.sql.language.catalog import Rows
from rendezvous_raft.instrument.sql.pool.connection_budget import is_full
from rendezvous_raft.instrument.sql.pool.policy import CHECK_S, may_fill
from rendezvous_raft.instrument.sql.pool.primary_connection import PrimaryConnection, is_in_login
from rendezvous_raft.tracking.blocks import suppress
from rendezvous_raft.tracking.sync_async import run_now

INTERVAL_S_MAX = 10.0
"""The longest pause between two checks. It bounds how long a dead primary stalls a read."""
GROWTH = 3
"""A pause lasts this many times as long as the query has run. Each check is a login, and an
overloaded primary with many slow queries must not get ever more of those."""
ANSWER_STEPS = 2
"""The time for a check, in units of `step_s`: one to connect, and one to answer."""
POOLED_ANSWER_STEPS = 10
"""Replaces `ANSWER_STEPS` behind a pooler. A check that waits there for a free connection must not
end a healthy query."""

# Both queries return a row if the fallback query is running, or if its result may be in transit.
# The value is '1' if the fallback query waits for a lock.
_POSTGRES = """SELECT (pg_blocking_pids(pid) <> '{{}}')::int::text FROM pg_catalog.pg_stat_activity
WHERE pid = {backend} AND (wait_event IS DISTINCT FROM 'ClientRead'
  OR state_change > now() - interval '{step_s} s')"""
_MYSQL = """SELECT IF(state LIKE 'Waiting for%lock', '1', '0') FROM information_schema.processlist
WHERE IF({backend}, id = {backend}, id <> CONNECTION_ID() AND command = 'Query')
  AND (command <> 'Sleep' OR time + 1 <= {step_s})"""


class ProgressChecks:
    """Breaks a connection unless its server is working on the current query.

    Args:
        primary: The connection.
        deadline_s: When the request's time for waiting ends. A query may wait for a lock till then.
        step_s: The time that a healthy server needs at most for a trivial statement.
        end_s: When the query is given up for the caller's sake, unless it is known to be running.
    """

    def __init__(
        self,
        primary: PrimaryConnection,
        *,
        deadline_s: float,
        step_s: float,
        end_s: float = math.inf,
    ) -> None:
        self._primary, self._deadline_s, self._step_s = primary, deadline_s, step_s
        steps = POOLED_ANSWER_STEPS if primary.is_pooled else ANSWER_STEPS
        self._answer_s = steps * step_s + primary.budget.login_s
        """How long one check may take, including its login."""
        self._began_s, self._end_s = clock.monotonic(), end_s
        self._in_flight: Future[None] | None = None

    @contextmanager
    def running(self) -> Generator[None]:
        """Checks on the query of the block.

        The first check starts in time to answer by the request's deadline, but never before the
        query has run for `step_s`, or for half of the time until `end_s` if that is shorter.
        """
        with self._primary.within(self._answer_s, self._end_s) as self._limit:
            # Only a successful check extends the limit. Packets on the query's connection do not.
            self._limit.silence_s = 0.0
            pause_s = max(self._deadline_s - self._began_s - self._answer_s, self._step_s)
            self._schedule(min(pause_s, (self._end_s - self._began_s) / 2))
            try:
                yield
            finally:
                self._limit.alarm = None
                if self._in_flight is not None:
                    self._in_flight.cancel()

    def start(self) -> None:
        """Begins one check in the background. The watchdog's thread calls this."""
        if self._primary.loop is not None:
            self._in_flight = asyncio.run_coroutine_threadsafe(self._check(), self._primary.loop)
        else:
            # This is a real thread even under gevent, where a driver in C blocks all greenlets.
            process.start_thread("progress", run_now, self._check(), real=True)

    def _schedule(self, pause_s: float) -> None:
        """Lets the query run until the answer to the next check is due."""
        if may_fill(self._primary.budget):
            # The server has few connections left, so a check must notice soon if it becomes full.
            pause_s = min(pause_s, max(CHECK_S, self._step_s))
        next_s = clock.monotonic() + pause_s
        self._limit.deadline_s = next_s + self._answer_s
        self._limit.alarm = next_s, self.start

    async def _check(self) -> None:
        """Schedules the next check if the query may continue, and otherwise ends its time limit."""
        try:
            # The instrumentation must ignore the check's own statements.
            with suppress():
                rows = await self._ask()
            self._primary.is_blocked = any(row[0] == "1" for row in rows)
        except Exception as error:  # noqa: BLE001 - drivers have no common class of errors
            rows = ()
            # On a full server, `has_yielded` closes the query's connection.
            self._primary.has_yielded |= is_full(error)
        now_s = clock.monotonic()
        # A query may work for any time, but may wait for a lock only until the request's deadline.
        left_s = self._deadline_s - now_s if self._primary.is_blocked else math.inf
        if rows and left_s > 0:
            self._limit.end_s = self._end_s if self._primary.is_blocked else math.inf
            self._schedule(min(GROWTH * (now_s - self._began_s), INTERVAL_S_MAX, left_s))
        else:
            self._limit.deadline_s = now_s

    async def _ask(self) -> Rows:
        primary, is_mysql = self._primary, self._primary.link.dialect.is_mysql
        # A proxy of MySQL does not say which server connection it uses, so any query counts.
        backend = 0 if is_mysql and primary.is_pooled else primary.backend
        query = (_MYSQL if is_mysql else _POSTGRES).format(backend=backend, step_s=self._step_s)
        other = PrimaryConnection(primary.address, primary.loop)
        # Mark the login as Rendezvous's own, so that it is not repeated if the server is full.
        is_in_login.set(True)
        async with primary.reopen() as other.link:
            self._limit.deadline_s = max(self._limit.deadline_s, clock.monotonic() + self._step_s)
            with other.within(self._answer_s):
                rows = await other.link.run(query)
                # A pooler drops its server connection if a client leaves within a transaction.
                await other.link.end("ROLLBACK")
        return rows
