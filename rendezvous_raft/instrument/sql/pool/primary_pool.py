"""Keeps our own connections to primaries, for `fallback/read.py` and `checkpoint_writer.py`.

A read has a twin for one statement, and leaves it prepared for the next read with the same
settings. So a process needs no more twins than it has connections with late reads.

All connections to one server share one budget, whatever their database, user or purpose.
`policy.py` decides when a connection opens or closes, and this module carries that out.
"""

from __future__ import annotations

import _thread
import asyncio
import math
import os
import threading
from collections.abc import Callable, Collection, Coroutine, Hashable
from contextlib import suppress as ignore
from contextvars import Context
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

from rendezvous_raft.instrument.sql.connection.link import Address, Status
from rendezvous_raft.instrument.sql.pool import policy
from rendezvous_raft.instrument.sql.pool.connection_budget import (
    BUDGET_EXHAUSTED,
    BudgetExhausted,
    ConnectionBudget,
)
from rendezvous_raft.instrument.sql.pool.primary_connection import PrimaryConnection
from rendezvous_raft.system import clock
from rendezvous_raft.tracking.backoff import Backoff
from rendezvous_raft.tracking.sync_async import resolved, run_now
from rendezvous_raft.tracking.wait_budget import ATTEMPT_S_MIN

BUDGETS_MAX = 1_000
"""The databases and users whose usage a process remembers. No harm: it bounds the memory."""
SWEEP_S = 0.05
"""How often the pool applies the policy to its idle connections. No harm: see the policy's
invariant, to which this delay adds."""


class PrimaryPool:
    """The twins of a process. Threads and event loops can share it."""

    def __init__(self) -> None:
        self._all: list[PrimaryConnection] = []
        self._of_parent: list[PrimaryConnection] = []
        self._lock = threading.Lock()
        self._is_sweeping = False
        self._tasks: set[asyncio.Task[None]] = set()
        self._budgets: dict[tuple[Address, Hashable], ConnectionBudget] = {}
        self._refusals: WeakKeyDictionary[ConnectionBudget, dict[bool, Backoff]] = (
            WeakKeyDictionary()
        )
        """By `_has_others`: a server without room for a further connection may admit a first."""
        self._vacated_until_s: dict[str, float] = {}
        """By `Address.place`: until when the places that we have freed are for the application."""

    def take(
        self,
        address: Address,
        kind: Hashable,
        *,
        is_async: bool,
        state: Hashable = None,
        user: object = None,
        account: Hashable = "",
        waited_s: float = math.inf,
    ) -> PrimaryConnection | None:
        """Returns an idle twin, or a new one that the caller opens. None: all are busy.

        It prefers a twin with this `PrimaryConnection.state`, and then one that no other user is about to need.

        Args:
            address: The server and the database.
            kind: See `PrimaryConnection.kind`.
            is_async: Whether the driver is one for asyncio.
            state: See `PrimaryConnection.state`.
            user: See `PrimaryConnection.user`.
            account: Stands for the database user, who may have a connection limit.
            waited_s: How long the caller has been asking.

        Raises:
            BudgetExhausted: The server was full a moment ago, and no twin is worth waiting for.
        """
        loop, now_s = asyncio.get_running_loop() if is_async else None, clock.monotonic()

        def is_reserved(one: PrimaryConnection) -> bool:
            is_of_other = one.state not in (None, state) and one.user() not in (None, user)
            return is_of_other and _serves_request(one)

        def rank(one: PrimaryConnection) -> tuple[bool, bool, bool]:
            return is_reserved(one), one.state != state, one.user() is not user

        with self._lock:
            if len(self._budgets) >= BUDGETS_MAX:
                self._budgets = {}
            key, kind, there = (address, account), (loop, kind), self._at({address.place})
            budget = self._budgets.get(key) or self._budgets.setdefault(key, ConnectionBudget())
            idle = (
                one for one in there if one.is_idle and (one.budget, one.kind) == (budget, kind)
            )
            best, choice, replaced = min(idle, key=rank, default=None), policy.PoolChoice.WAIT, None
            if best is None or (is_reserved(best) and policy.is_ample(budget, now_s)):
                new = PrimaryConnection(address, loop, kind=kind, budget=budget)
                refusals = self._refusals.get(budget, {}).get(self._has_others(new))
                is_paused = self._is_vacated(address.place) or bool(refusals and refusals.is_active)
                choice, replaced = policy.choose(
                    new, there, now_s=now_s, waited_s=waited_s, is_paused=is_paused
                )
                if choice is policy.PoolChoice.OPEN:
                    self._all.append(best := new)
            if best is not None:
                best.idle_since_s = None
        if choice is policy.PoolChoice.GIVE_UP:
            raise BudgetExhausted(BUDGET_EXHAUSTED)
        if replaced:
            self._retire([replaced])
        return best

    def admit(self, connection: PrimaryConnection) -> None:
        """Takes a new twin whose `ConnectionBudget` is up to date. Raises `BudgetExhausted` if it is one too many."""
        with self._lock:
            there = self._at({connection.address.place})
            others = [one for one in there if one.is_admitted and not one.is_unwanted]
            spare = [] if policy.fits(connection, others) else policy.spare_for(connection, others)
            if not policy.fits(connection, [one for one in others if one not in spare]):
                raise BudgetExhausted(BUDGET_EXHAUSTED)
            connection.is_admitted = True
            self._refusals.pop(connection.budget, None)
        self._retire(spare)

    def give_back(self, connection: PrimaryConnection) -> None:
        """Keeps a twin for the next read, if it is fit for one."""
        now_s, budget = clock.monotonic(), connection.budget
        # A pooler in session mode never gives one server connection to two open clients.
        others = (one for one in self._all.copy() if one is not connection and one.budget is budget)
        if connection.is_pooled and any(
            0 != connection.last_backend == one.last_backend for one in others
        ):
            budget.multiplexed_s = now_s
        connection.is_new = connection.is_blocked = False
        self._shelve(connection, now_s)
        if policy.is_check_due(budget, now_s - SWEEP_S):  # The sweep has found no idle connection.
            self._begin_upkeep(connection)

    def keep_late_login(self, connection: PrimaryConnection) -> None:
        """Keeps a twin whose login has outlasted its read. The next read still has to admit it."""
        with self._lock:
            has_idle = any(one.budget is connection.budget and one.is_idle for one in self._all)
            connection.is_unwanted = has_idle or self._is_vacated(connection.address.place)
            self._all.append(connection)
        self._shelve(connection, clock.monotonic())

    def do_without(self, refused: PrimaryConnection, *, is_full: bool) -> bool:
        """Notes a failed login. Returns whether reads can share other twins of its kind."""
        with self._lock:
            if (has_others := self._has_others(refused)) or is_full:
                refusals = self._refusals.setdefault(refused.budget, {})
                # Without a connection, reads can be stale during the pause, so it begins short.
                cost_s = clock.monotonic() - refused.created_s if has_others else 0.0
                refusals.setdefault(has_others, Backoff()).note_failure(cost_s)
        return has_others

    def give_way(self, places: Callable[[], Collection[str]]) -> None:
        """Closes one connection before the application logs in to a pooler in session mode.

        Such a pooler refuses no login, but queues it in silence. The connection for checkpoints
        stays, or every login of the application would cause one of ours.
        """
        now_s = clock.monotonic()
        if pooled := [one for one in self._all.copy() if policy.may_queue(one.budget, now_s)]:
            there = (one for one in self._at(places()) if one in pooled)
            spare = (one for one in there if not (one.is_for_checkpoints or one.is_unwanted))
            self._retire(sorted(spare, key=policy.last_use_s)[:1])

    def vacate(self, places: Collection[str], *, interrupts: bool) -> bool:
        """Closes all connections to full servers. Returns whether any existed a moment ago.

        Args:
            places: Each `Address.place`.
            interrupts: Whether busy connections give up their queries, or close afterwards.
        """
        for connection in (there := self._at(places)):
            self._vacated_until_s[connection.address.place] = (
                clock.monotonic() + policy.LOGIN_WAIT_S
            )
            connection.is_unwanted = True
            if interrupts:
                connection.interrupt()
        self._close(there.__contains__)
        return any(map(self._is_vacated, places))

    def discard(self, connection: PrimaryConnection) -> None:
        """Closes a twin that the caller has taken."""
        with self._lock, ignore(ValueError):
            self._all.remove(connection)
        connection.close()

    def close_idle(self, address: Address | None = None) -> None:
        """Closes the idle twins to an address, or all idle ones."""
        self._close(lambda one: address in (None, one.address))
        self._vacated_until_s = {}
        with self._lock:
            used = {one.budget for one in self._all}
            self._budgets = {key: budget for key, budget in self._budgets.items() if budget in used}

    def leave_to_parent(self) -> None:
        """Starts anew in a child process. Freeing a parent's twin would end its connection."""
        self._of_parent += self._all
        self._all, self._lock, self._is_sweeping = [], threading.Lock(), False

    def _at(self, places: Collection[str]) -> list[PrimaryConnection]:
        return [one for one in self._all.copy() if one.address.place in places]

    def _has_others(self, new: PrimaryConnection) -> bool:
        key = new.budget, new.kind
        return any((one.budget, one.kind) == key and one.is_admitted for one in self._all)

    def _is_vacated(self, place: str) -> bool:
        return clock.monotonic() < self._vacated_until_s.get(place, -math.inf)

    def _shelve(self, connection: PrimaryConnection, idle_since_s: float) -> None:
        """Makes a twin available, or closes one that cannot serve again."""
        status = connection.link.status()
        lingers = connection.transaction is not None and status in {Status.OPEN, Status.READY}
        is_fit = lingers or (status in {Status.IDLE, Status.READY} and not connection.must_close())
        if connection.has_expired or connection.has_yielded or not is_fit:
            self.discard(connection)
            return
        with self._lock:
            connection.idle_since_s, connection.is_in_upkeep = idle_since_s, False
            was_sweeping, self._is_sweeping = self._is_sweeping, True
        try:
            if not was_sweeping:
                # With gevent, a `Thread` would outlive a fork, and end there with a traceback.
                _thread.start_new_thread(self._sweep, (os.getpid(),))
        except RuntimeError:  # the process is exiting, or has too many threads
            self._is_sweeping = False
            self.close_idle()

    def _retire(self, chosen: Collection[PrimaryConnection]) -> None:
        """Closes twins as soon as they are idle, and their transactions have ended."""
        for connection in chosen:
            connection.is_unwanted = True
        self._close(lambda one: one in chosen and one.transaction is None)

    def _close(self, is_due: Callable[[PrimaryConnection], bool]) -> None:
        """Closes the idle connections that a function chooses."""
        with self._lock:
            due = [one for one in self._all if one.is_idle and is_due(one)]
            for connection in due:
                connection.idle_since_s = None
                self._all.remove(connection)
        for connection in due:
            _close_on_its_loop(connection)

    def _sweep(self, process_id: int) -> None:
        """Applies the policy to idle connections, until the pool is empty."""
        pause = threading.Event()
        while not pause.wait(SWEEP_S) and process_id == os.getpid():  # A greenlet survives a fork.
            self._close(_closes_without_rollback)
            for connection in self._all.copy():
                if connection.can_send and _needs_upkeep(connection):
                    self._begin_upkeep(connection)
            with self._lock:
                if not self._all:
                    self._is_sweeping = False
                    return

    def _begin_upkeep(self, connection: PrimaryConnection) -> None:
        """Runs `_keep_up` in the background, unless a read takes the twin first."""

        def take() -> Coroutine[Any, Any, None] | None:
            with self._lock:
                if (since_s := connection.idle_since_s) is None or not _needs_upkeep(connection):
                    return None
                connection.idle_since_s, connection.is_in_upkeep = None, True
                if checks := policy.is_check_due(connection.budget, clock.monotonic()):
                    connection.budget.checked_s = clock.monotonic()
            return self._keep_up(connection, since_s, checks=checks)

        async def in_task() -> None:
            await resolved(take())

        def start_task() -> None:
            self._tasks.add(task := asyncio.create_task(in_task()))
            task.add_done_callback(self._tasks.discard)

        if connection.loop is not None:
            with ignore(RuntimeError):  # The loop has closed, so a sweep closes the twin.
                connection.loop.call_soon_threadsafe(start_task, context=Context())
        elif steps := take():
            try:
                _thread.start_new_thread(run_now, (steps,))
            except RuntimeError:  # the process is exiting, or has too many threads
                steps.close()
                self.discard(connection)

    async def _keep_up(
        self, connection: PrimaryConnection, idle_since_s: float, *, checks: bool
    ) -> None:
        """Ends the transaction of an idle twin, and may ask its server for room."""
        end: Callable[[PrimaryConnection], None] = self.discard
        try:
            limit = connection.within(ATTEMPT_S_MIN)
            with ignore(Exception), limit:  # tidy: allow swallowing: no read has it
                await connection.roll_back()
                if checks:
                    await connection.check_usage()
                    self._retire(
                        policy.surplus(connection.budget, self._at({connection.address.place}))
                    )
                end = partial(self._shelve, idle_since_s=idle_since_s)
        finally:
            end(connection)


def _serves_request(connection: PrimaryConnection) -> bool:
    """Returns whether the request that has last used a connection is still running."""
    return (request := connection.request()) is not None and not request.has_ended


def _must_roll_back(connection: PrimaryConnection) -> bool:
    """Returns whether an idle connection has a transaction that no further read will join."""
    is_in_use = (
        _serves_request(connection)
        and clock.monotonic() < policy.last_use_s(connection) + policy.GAP_S
    )
    return connection.transaction is not None and (connection.is_unwanted or not is_in_use)


def _closes_without_rollback(connection: PrimaryConnection) -> bool:
    """A rollback comes first where possible, or a pooler would drop its server connection."""
    if connection.loop is not None and connection.loop.is_closed():
        return True
    if connection.transaction is None:
        return connection.must_close()
    return not connection.can_send and _must_roll_back(connection)


def _needs_upkeep(connection: PrimaryConnection) -> bool:
    is_check_due = policy.is_check_due(connection.budget, clock.monotonic())
    return connection.is_idle and (is_check_due or _must_roll_back(connection))


def _close_on_its_loop(connection: PrimaryConnection) -> None:
    if connection.loop is not None and connection.can_send:
        with ignore(RuntimeError):  # the loop has just closed
            connection.loop.call_soon_threadsafe(connection.close)
            return
    connection.close()


shared_pool = PrimaryPool()
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=shared_pool.leave_to_parent)
