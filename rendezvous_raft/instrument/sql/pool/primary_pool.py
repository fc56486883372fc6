"""The pool of connections that Rendezvous opens to primaries, for fallback reads and checkpoints.

`fallback/attempt.py` takes a connection to run a query whose replica lags. `checkpoint_writer.py`
takes one to commit a *checkpoint*, a marker without data that shows when a replica has caught up.

`policy.py` decides when a connection opens or closes, and this module carries that out. The policy
counts all connections to one *place*, a host and port, whatever their database, user or purpose. A
connection's *budget* says how full the server is for that connection's user and database. The
server is *ample* while it has plenty of room. The *sweep* is the thread that applies the policy.

The invariant is that a connection is either idle, or belongs to exactly one caller, who must give
it back or discard it. Any other thread can only mark a busy connection as unwanted. Between the
queries of a transaction that has fallen back, the connection belongs to a `Hold`.

For example, a page's first fallback read calls `acquire`, and gets a connection that is not open
yet. The read logs in, asks how full the server is, calls `admit`, runs its query, and calls
`give_back`. The page's second read gets the same connection, which still has the right settings.
Afterwards, a background thread does the *upkeep*: it ends the connection's transaction, keeps
asking how full the server is, and closes the connection when the policy says so.
"""

from __future__ import annotations

import asyncio
import math
import threading
import time
from collections.abc import Callable, Collection, Coroutine, Hashable
from contextlib import suppress as ignore
from contextvars import Context
from dataclasses import dataclass
from typing import Any, NamedTuple

from rendezvous_raft.base.system import clock, process
from rendezvous_raft.context.handling import Handling
from rendezvous_raft.instrument.ordered import QUEUE_PAUSE_S
from rendezvous_raft.instrument.sql.connection.driver_interface import Address, Status
from rendezvous_raft.instrument.sql.pool import connection_budget, policy
from rendezvous_raft.instrument.sql.pool.connection_budget import BudgetExhausted, ConnectionBudget
from rendezvous_raft.instrument.sql.pool.primary_connection import PrimaryConnection
from rendezvous_raft.tracking.backoff import Backoff
from rendezvous_raft.tracking.reads.wait_budget import ATTEMPT_S_MIN
from rendezvous_raft.tracking.sync_async import resolved, run_now

BUDGETS_MAX = 1_000
"""The databases and users whose budgets a process remembers. This bounds the memory."""
SWEEP_S = 0.05
"""How often the pool applies the policy to its idle connections, unless they may all rest. The
interval is short, because a refused login of the application may be waiting for one to close."""


class Wanted(NamedTuple):
    """The connection that a fallback read or a checkpoint asks the pool for."""

    address: Address
    kind: Hashable = None
    """What the connection must have in common with the caller, such as the driver."""
    is_async: bool = False
    account: str = ""
    """The database user, if known. Each user gets a budget, because it may have its own limit."""
    state: Hashable = None
    """The `PrimaryConnection.state` that would spare the caller the set-up."""
    user: object = None
    """Identifies the application's connection for which the read runs. This is no database user."""
    factory: Hashable | None = None
    """The factory that logs in, if the caller has chosen one. It then identifies the budget,
    because `account` can change: a cloud connector reveals its user only with its first login."""

    def is_kept_from(self, one: PrimaryConnection) -> bool:
        """Returns whether an idle connection is reserved for another reader's running request."""
        # `state` stands for the connection's settings, and `user()` for the application's
        # connection that it has last served.
        has_other_settings = one.state not in (None, self.state)
        return has_other_settings and one.user() not in (None, self.user) and _serves_request(one)

    def rank(self, one: PrimaryConnection) -> tuple[bool, bool, bool]:
        """Orders idle connections: first those not reserved, without set-up, of the same reader."""
        return self.is_kept_from(one), one.state != self.state, one.user() is not self.user


@dataclass(eq=False, slots=True)
class Hold:
    """Reserves a blocking connection between the queries of one transaction.

    The pool takes the connection back when the transaction or its request ends, or the server is
    full. An application may never end a transaction, and must not burden the primary with it.
    """

    primary: PrimaryConnection
    request: Handling
    """Not the `Session`, which may be that of a block within the request."""
    until_s: float = math.inf
    """When the pool takes the connection back at the latest, unless a query comes first."""
    has_ended: bool = False
    """Whether the transaction has ended. Any thread may set it, without a lock."""


class PrimaryPool:
    """All primary connections of a process. Threads and event loops can share the pool."""

    def __init__(self) -> None:
        self._all: list[PrimaryConnection] = []
        self._lock = threading.Lock()
        self._holds: set[Hold] = set()
        self._is_sweeping = False
        self._has_work = threading.Event()
        """Ends a rest of the sweep."""
        self._tasks: set[asyncio.Task[None]] = set()
        self._budgets: dict[tuple[Address, Hashable], ConnectionBudget] = {}
        self._vacated_until_s: dict[str, float] = {}
        """By `Address.place`: until when connections that `vacate` closed may explain a refusal."""
        self._paused_until_s: dict[str, float] = {}
        """By `Address.place`: until when the pool opens nothing, so the application can log in."""

    async def acquire(self, wanted: Wanted, timeout_s: float) -> PrimaryConnection | None:
        """Repeats `take` until it has a connection. Returns None if the time runs out."""
        began_s, waited_s = clock.monotonic(), 0.0
        while not (primary := self.take(wanted, waited_s)) and waited_s < timeout_s:
            await resolved((clock.sleep_async if wanted.is_async else time.sleep)(QUEUE_PAUSE_S))
            waited_s = clock.monotonic() - began_s
        return primary

    def take(self, wanted: Wanted, waited_s: float = math.inf) -> PrimaryConnection | None:
        """Returns an idle connection, or a new one that the caller opens. None: all are busy.

        A connection whose last request is still running is reserved for that request, as long as
        the server has ample connections. Concurrent pages would otherwise replace each other's
        settings before every query.

        Raises:
            BudgetExhausted: The server was full a moment ago, and the process has no connection
                that is worth waiting for.
        """
        if self._holds:
            self._end_holds()
        address, kind, is_async, account, _, _, factory = wanted
        loop, now_s = asyncio.get_running_loop() if is_async else None, clock.monotonic()
        with self._lock:
            if len(self._budgets) >= BUDGETS_MAX:
                self._budgets = {}
            key = address, factory or account
            budget = self._budgets.get(key) or self._budgets.setdefault(key, ConnectionBudget())
            budget.account = account
            kind = loop, kind
            idle = [x for x in self._all if x.budget is budget and x.kind == kind and x.is_idle]
            best = idle[0] if len(idle) == 1 else min(idle, key=wanted.rank, default=None)
            choice, replaced = policy.PoolChoice.WAIT, None
            if best is None or (wanted.is_kept_from(best) and policy.is_ample(budget, now_s)):
                new = PrimaryConnection(address, loop, kind=kind, budget=budget)
                # A refused first connection and a refused further one have separate back-offs.
                refusals = budget.refusals.get(self._has_others(new))
                is_paused = self._is_paused(wanted) or bool(refusals and refusals.is_active)
                there = self._at({address.place})
                choice, replaced = policy.choose(
                    new, there, now_s=now_s, waited_s=waited_s, is_paused=is_paused
                )
                if choice is policy.PoolChoice.OPEN:
                    best = new
                    self._all.append(new)
            if best is not None:
                best.idle_since_s = None  # The connection now belongs to the caller.
        if best is not None and best.factory is not None and best.may_be_lax:
            self.discard(best)
            return self.take(wanted, waited_s)
        if choice is policy.PoolChoice.GIVE_UP:
            raise BudgetExhausted
        # The policy may have chosen a connection that closes in exchange for the new one.
        if replaced:
            self._retire([replaced])
        return best

    def admit(self, primary: PrimaryConnection) -> None:
        """Accepts a new connection, or raises `BudgetExhausted` if the server is too full for it.

        The caller has updated the connection's budget. If necessary, idle connections of other
        kinds close in exchange.
        """
        with self._lock:
            there = self._at({primary.address.place})
            others = [one for one in there if one.is_admitted and not one.is_unwanted]
            spare = [] if policy.fits(primary, others) else policy.spare_for(primary, others)
            if not policy.fits(primary, [one for one in others if one not in spare]):
                raise BudgetExhausted
            primary.is_admitted = True
            primary.budget.refusals.clear()
        self._retire(spare)

    def give_back(self, primary: PrimaryConnection) -> None:
        """Keeps a connection for the next read, or closes it if it cannot serve one."""
        now_s, budget = clock.monotonic(), primary.budget
        # If two open connections have seen the same backend, their pooler is not in session mode.
        knows_pooled_backend = primary.is_pooled and primary.backend != 0
        if knows_pooled_backend and any(
            one is not primary and one.budget is budget and one.backend == primary.backend
            for one in self._all.copy()
        ):
            budget.multiplexed_s = now_s
        primary.is_new = primary.is_blocked = False
        may_rest = _rest_s(primary) > 0
        self._make_idle(primary, now_s, may_rest=may_rest)
        # The sweep checks the usage only on idle connections, and so misses those that are always
        # busy.
        if not may_rest and policy.is_check_due(budget, now_s - SWEEP_S):
            self._begin_upkeep(primary)

    def hold(self, hold: Hold) -> None:
        """Keeps a connection from other reads, until the hold ends."""
        hold.primary.is_new = hold.primary.is_blocked = False
        with self._lock:
            self._holds.add(hold)
        self._has_work.set()
        self._start_sweep()

    def resume(self, hold: Hold) -> bool:
        """Gives a held connection to the caller. False: the pool has taken it back."""
        with self._lock:
            is_held = hold in self._holds
            self._holds.discard(hold)
        return is_held

    def keep_late_login(self, primary: PrimaryConnection) -> None:
        """Keeps a connection whose login has outlasted its read. The next read must admit it."""
        with self._lock:
            has_idle = any(one.budget is primary.budget and one.is_idle for one in self._all)
            # The connection closes if an idle one can serve instead, or if the server is full.
            primary.is_unwanted = has_idle or self._is_vacated(primary.address.place)
            self._all.append(primary)
        self._make_idle(primary, clock.monotonic())

    def closing_on_error(self, primary: PrimaryConnection) -> _ClosingOnError:
        """Returns a block that discards a connection if it raises, as the session is then unknown.

        Raises:
            TimeoutError: In place of the driver's error, if a time limit has broken the connection.
        """
        return _ClosingOnError(self, primary)

    def may_retry(self, failed: PrimaryConnection, error: Exception) -> bool:
        """Notes the failure of a discarded connection, and returns whether another one may work.

        Two failures say nothing about the server's health. In the first, the server has closed an
        idle connection. In the second, the server has refused an additional connection, and the
        caller can wait for one that the process already has.
        """
        # In these cases, the server has not refused a login. Another attempt can then help only if
        # the server has closed a connection that had worked before (`was_lost`).
        if failed.is_admitted or failed.was_lost or isinstance(error, TimeoutError):
            return failed.was_lost
        with self._lock:
            has_others = self._has_others(failed)
            if has_others or connection_budget.is_full(error):
                # The back-off grows with `cost_s`. A process without any connection retries sooner,
                # because its reads can be stale meanwhile.
                cost_s = clock.monotonic() - failed.created_s if has_others else 0.0
                failed.budget.refusals.setdefault(has_others, Backoff()).note_failure(cost_s)
        return has_others

    def give_way(self, places: Callable[[], Collection[str]]) -> None:
        """Closes one connection before the application logs in to a pooler in session mode.

        Such a pooler refuses no login, but queues it. The connection for checkpoints stays, or
        every login of the application would make Rendezvous log in again too.
        """
        if not self._all:
            return
        now_s = clock.monotonic()
        if pooled := [one for one in self._all.copy() if policy.may_queue(one.budget, now_s)]:
            there = (one for one in self._at(places()) if one in pooled)
            spare = (one for one in there if not (one.is_for_checkpoints or one.is_unwanted))
            self._retire(sorted(spare, key=policy.last_use_s)[:1])

    def vacate(self, places: Collection[str], *, interrupts: bool) -> bool:
        """Closes all connections to full servers. Returns whether any existed a moment ago.

        Args:
            places: The host and port of each server.
            interrupts: True aborts the queries of busy connections. False lets them finish first.
        """
        for primary in (there := self._at(places)):
            self._vacated_until_s[primary.address.place] = clock.monotonic() + policy.LOGIN_WAIT_S
            primary.is_unwanted = True
            primary.has_yielded |= interrupts
        self._close(there.__contains__)
        return any(map(self._is_vacated, places))

    def pause(self, places: Collection[str]) -> None:
        """Keeps the pool from connecting to full servers while the application repeats a login."""
        self._paused_until_s |= dict.fromkeys(places, clock.monotonic() + policy.LOGIN_WAIT_S)

    def discard(self, primary: PrimaryConnection) -> None:
        """Closes a connection that the caller has taken."""
        with self._lock, ignore(ValueError):
            self._all.remove(primary)
        self._has_work.set()  # It may have found the server full.
        primary.close()

    def close_idle(self, address: Address | None = None) -> None:
        """Closes the idle connections to an address.

        Without an address, it closes all idle connections, and forgets which servers were full.
        """
        self._end_holds()
        self._close(lambda one: address in (None, one.address))
        if address is None:
            self._vacated_until_s, self._paused_until_s = {}, {}
            with self._lock:
                used = {one.budget for one in self._all}
                self._budgets = {key: one for key, one in self._budgets.items() if one in used}

    def _at(self, places: Collection[str]) -> list[PrimaryConnection]:
        return [one for one in self._all.copy() if one.address.place in places]

    def _has_others(self, new: PrimaryConnection) -> bool:
        """Returns whether an admitted connection can serve the same reads as a new one."""
        return any(one.is_admitted and one.is_like(new) for one in self._all)

    def _is_vacated(self, place: str) -> bool:
        return clock.monotonic() < self._vacated_until_s.get(place, -math.inf)

    def _is_paused(self, wanted: Wanted) -> bool:
        """Returns whether a login of the application, in any process, may be waiting to retry."""
        place, now_s = wanted.address.place, clock.monotonic()
        if self._is_vacated(place) or now_s < self._paused_until_s.get(place, -math.inf):
            return True
        # Checkpoints and fallbacks have separate budgets. Another database or user may have room.
        return any(
            (address.server, budget.account) == (wanted.address.server, wanted.account)
            for (address, _), budget in self._budgets.items()
            if policy.must_stay_away(budget, now_s)
        )

    def _make_idle(
        self, primary: PrimaryConnection, idle_since_s: float, *, may_rest: bool = False
    ) -> None:
        """Makes a connection available, or closes one that cannot serve again.

        `may_rest` says that the policy has nothing to decide for the connection yet.
        """
        status = primary.link.status()
        # A connection with a transaction stays even if it `must_close`, so that the upkeep can roll
        # back first. See `_closes_without_rollback`.
        stays_open = primary.transaction is not None and status in {Status.OPEN, Status.READY}
        can_serve_again = stays_open or (
            status in {Status.IDLE, Status.READY} and (may_rest or not primary.must_close())
        )
        # The watchdog has shut the socket down (`has_expired`), or may do so (`has_yielded`).
        if primary.has_expired or primary.has_yielded or not can_serve_again:
            self.discard(primary)
            return
        with self._lock:
            primary.idle_since_s, primary.is_in_upkeep = idle_since_s, False
        if not may_rest or primary.is_unwanted:
            self._has_work.set()
        if not self._is_sweeping:  # A running sweep ends only once the pool is empty.
            self._start_sweep()

    def _end_holds(self) -> None:
        """Takes back the connections whose holds have ended. The upkeep then rolls them back."""
        for hold in self._holds.copy():
            primary = hold.primary
            is_over = hold.has_ended or primary.has_yielded or hold.request.has_ended
            if (is_over or clock.monotonic() >= hold.until_s) and self.resume(hold):
                primary.request = lambda: None
                self.give_back(primary)

    def _start_sweep(self) -> None:
        with self._lock:
            was_sweeping, self._is_sweeping = self._is_sweeping, True
        try:
            if not was_sweeping:
                process.start_thread("sweep", self._sweep)
        except RuntimeError:  # the process is exiting, or has too many threads
            self._is_sweeping = False
            self.close_idle()

    def _retire(self, chosen: Collection[PrimaryConnection]) -> None:
        """Closes connections as soon as they are idle, and their transactions have ended."""
        for primary in chosen:
            primary.is_unwanted = True
        self._close(lambda one: one in chosen and one.transaction is None)

    def _close(self, is_due: Callable[[PrimaryConnection], bool]) -> None:
        """Closes the idle connections that a function chooses."""
        with self._lock:
            due = [one for one in self._all if one.is_idle and is_due(one)]
            for primary in due:
                primary.idle_since_s = None
                self._all.remove(primary)
        for primary in due:
            _close_on_its_loop(primary)

    def _sweep(self) -> None:
        """Applies the policy to idle connections, until the pool is empty."""
        while True:
            process.pause(SWEEP_S)
            self._has_work.clear()
            self._end_holds()
            self._close(_closes_without_rollback)
            for primary in self._all.copy():
                if primary.can_send and _needs_upkeep(primary):
                    self._begin_upkeep(primary)
            with self._lock:
                if not self._all:
                    self._is_sweeping = False
                    return
                rest_s = 0.0 if self._holds else min(map(_rest_s, self._all))
            if rest_s > SWEEP_S:
                process.pause(rest_s - SWEEP_S, self._has_work)

    def _begin_upkeep(self, primary: PrimaryConnection) -> None:
        """Starts `_run_upkeep` in the background, unless a read takes the connection first."""

        def take() -> Coroutine[Any, Any, None] | None:
            """Marks the connection as busy and returns its upkeep, or None if it needs none now."""
            with self._lock:
                if (since_s := primary.idle_since_s) is None or not _needs_upkeep(primary):
                    return None
                primary.idle_since_s, primary.is_in_upkeep = None, True
                if checks := policy.is_check_due(primary.budget, clock.monotonic()):
                    primary.budget.checked_s = clock.monotonic()
            return self._run_upkeep(primary, since_s, checks=checks)

        async def in_task() -> None:
            await resolved(take())

        def start_task() -> None:
            self._tasks.add(task := asyncio.create_task(in_task()))
            task.add_done_callback(self._tasks.discard)

        if primary.loop is not None:
            with ignore(RuntimeError):  # The loop has closed, so a sweep closes the connection.
                primary.loop.call_soon_threadsafe(start_task, context=Context())
        elif steps := take():
            try:
                # With a synchronous driver, `run_now` runs the coroutine without an event loop.
                process.start_thread("upkeep", run_now, steps)
            except RuntimeError:  # the process is exiting, or has too many threads
                steps.close()
                self.discard(primary)

    async def _run_upkeep(
        self, primary: PrimaryConnection, since_s: float, *, checks: bool
    ) -> None:
        """Ends an idle connection's transaction. With `checks`, also asks for the usage."""
        closing = self.closing_on_error(primary)
        with ignore(Exception), closing:  # tidy: allow swallowing: no read waits for the upkeep
            with primary.within(ATTEMPT_S_MIN):
                await primary.roll_back()
                if checks:
                    await primary.check_usage()
                    self._retire(policy.surplus(primary.budget, self._at({primary.address.place})))
            self._make_idle(primary, since_s)


@dataclass(slots=True)
class _ClosingOnError:
    pool: PrimaryPool
    primary: PrimaryConnection

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if error is not None:
            primary = self.primary
            is_lost = not primary.is_new and primary.link.status() is Status.LOST
            self.pool.discard(primary)
            if primary.has_expired and isinstance(error, Exception):
                raise TimeoutError from None
            primary.was_lost = is_lost


def _serves_request(primary: PrimaryConnection) -> bool:
    """Returns whether the request that has last used a connection is still running."""
    return (request := primary.request()) is not None and not request.handling.has_ended


def _must_roll_back(primary: PrimaryConnection) -> bool:
    """Returns whether an idle connection has a transaction that no further read will join."""
    is_in_use = _serves_request(primary) and not primary.is_unwanted
    is_recent = clock.monotonic() < policy.last_use_s(primary) + policy.GAP_S
    return primary.transaction is not None and not (is_in_use and is_recent)


def _closes_without_rollback(primary: PrimaryConnection) -> bool:
    """Returns whether the sweep closes an idle connection at once.

    Where possible, the upkeep first rolls back an open transaction. A pooler would otherwise drop
    its own connection to the server.
    """
    if primary.loop is not None and primary.loop.is_closed():
        return True
    if primary.transaction is None:
        return primary.must_close()
    return not primary.can_send and _must_roll_back(primary)


def _rest_s(primary: PrimaryConnection) -> float:
    """Returns how long the sweep can leave a connection alone."""
    if primary.transaction is not None or not primary.can_send:
        return 0.0
    return policy.rest_s(primary, clock.monotonic())


def _needs_upkeep(primary: PrimaryConnection) -> bool:
    is_check_due = policy.is_check_due(primary.budget, clock.monotonic())
    return primary.is_idle and (is_check_due or _must_roll_back(primary))


def _close_on_its_loop(primary: PrimaryConnection) -> None:
    if primary.loop is not None and primary.can_send:
        with ignore(RuntimeError):  # the loop has just closed
            primary.loop.call_soon_threadsafe(primary.close)
            return
    primary.close()


shared_pool = process.per_process(PrimaryPool)
