"""Keeps our own connections to primaries, for `primary.py` and `upstream.py`.

A read has a twin for one statement, and leaves it prepared for the next read with the same
settings. So a process needs no more twins than it has connections with late reads.

All twins to one server share one budget, whatever their database, user or purpose (`room.py`). A
twin closes when it is idle, when its server fills up, or when the application needs its place.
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

from rendezvous_raft.instrument.sql.link import Address, Status
from rendezvous_raft.instrument.sql.room import (
    CHECK_S,
    FEW_TWINS,
    NO_ROOM,
    PAUSE_S_MAX,
    NoRoom,
    Room,
)
from rendezvous_raft.instrument.sql.twin import LINGER_S, Twin
from rendezvous_raft.system import clock
from rendezvous_raft.tracking.flavors import resolved, run_now

TWINS_MAX = 100
"""Connections of one process to one server, however much room the server has."""
ROOMS_MAX = 1_000
SHARING_S = 0.1
"""How long a read waits for a busy twin before it opens another, unless the server is roomy."""
SLOW_LOGIN_S = 0.5
"""A login that takes longer goes to a distant server."""
SWEEP_S = 0.25
IDLE_S = 1.0
"""A twin closes when it has been unused for this time, or at the latest `SWEEP_S` later."""
LONG_IDLE_S = 10.0
"""The idle time grows up to this while a process keeps needing twins. A new backend costs the
primary as much as ten requests."""
IDLE_LOGINS = 5
"""A twin to a distant server may be idle for so many times the duration of its login."""
TURN_S = 1.5
"""How long a twin serves with `Room.may_queue`. Nothing tells us who waits in a pooler's queue."""
RESERVED_S = 0.5
"""How long an idle twin waits for a request that is still running, before it serves another."""


class Twins:
    """The twins of a process. Threads and event loops can share it."""

    def __init__(self) -> None:
        self._all: list[Twin] = []
        self._of_parent: list[Twin] = []
        self._lock = threading.Lock()
        self._sweeps: set[Callable[[], bool]] = set()
        self._lingering: set[Twin] = set()
        self._tasks: set[asyncio.Task[None]] = set()
        self._rooms: dict[tuple[Address, Hashable], Room] = {}
        self._needed_since_s = self._last_needed_s = -math.inf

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
    ) -> Twin | None:
        """Returns an idle twin, or a new one that the caller opens. None: all are busy.

        It prefers a twin with this `Twin.state`, and then one that no other user is about to need.

        Args:
            address: The server and the database.
            kind: See `Twin.kind`.
            is_async: Whether the driver is one for asyncio.
            state: See `Twin.state`.
            user: See `Twin.user`.
            account: Stands for the database user, who may have a connection limit.
            waited_s: How long the caller has been asking.

        Raises:
            NoRoom: The server was full a moment ago, and no twin is worth waiting for.
        """
        loop, now_s = asyncio.get_running_loop() if is_async else None, clock.monotonic()

        def is_reserved(one: Twin) -> bool:
            last = one.lapsed if one.state is None else one.state
            is_of_other = last not in (None, state) and one.user() not in (None, user)
            is_needed = (request := one.request()) is not None and not request.has_ended
            return is_of_other and is_needed and now_s < (one.idle_since_s or 0.0) + RESERVED_S

        def rank(one: Twin) -> tuple[bool, bool, bool]:
            return is_reserved(one), one.state != state, one.user() is not user

        with self._lock:
            if len(self._rooms) >= ROOMS_MAX:
                self._rooms = {}
            key = address, account
            room = self._rooms.get(key) or self._rooms.setdefault(key, Room())
            alike = [
                one for one in self._all if (one.room, one.loop, one.kind) == (room, loop, kind)
            ]
            best = min(filter(_is_idle, alike), key=rank, default=None)
            if best is None or (is_reserved(best) and not room.is_tight):
                twin, there = Twin(address, kind, loop, room), self._at({address.place})
                if has_room := _has_room(twin, there):
                    best = None
            if best is not None:
                best.idle_since_s = None
                return best
            if now_s < room.paused_until_s and not alike:
                raise NoRoom(NO_ROOM)
            if _is_worth_waiting(room, alike, waited_s) or now_s < room.paused_until_s:
                return None
            idle = (one for one in there if _is_idle(one) and not (has_room and is_reserved(one)))
            if replaced := _to_replace(twin, there, list(idle), has_room=has_room):
                self._all.remove(replaced)
                replaced.idle_since_s = None
            elif not has_room:
                return None
            self._all.append(twin)
        if replaced:
            _close_on_its_loop(replaced)
        return twin

    def admit(self, twin: Twin) -> None:
        """Takes a new twin whose `Room` is up to date. Raises `NoRoom` if it is one too many."""
        with self._lock:
            others = [one for one in self._at({twin.address.place}) if one.is_admitted]
            busy = [one for one in others if not _is_idle(one) or one.kind == twin.kind]
            twin.is_admitted = _fits(twin, busy)
        if not twin.is_admitted:
            raise NoRoom(NO_ROOM)
        if not _fits(twin, others):  # It takes the place of idle twins that its read cannot use.
            purpose = twin.is_for_checkpoints
            spare = [one for one in others if one not in busy and one.is_for_checkpoints == purpose]
            self._retire(spare[:1])

    def give_back(self, twin: Twin) -> None:
        """Keeps a twin for the next read, if it is fit for one."""
        now_s, room = clock.monotonic(), twin.room
        with self._lock:
            if now_s > self._last_needed_s + LONG_IDLE_S:
                self._needed_since_s = now_s
            self._last_needed_s = now_s
            # A pooler in session mode never gives one server connection to two open clients.
            if (
                twin.is_pooled
                and twin.last_backend
                and any(
                    one is not twin and (one.room, one.last_backend) == (room, twin.last_backend)
                    for one in self._all
                )
            ):
                room.note_multiplexing()
        idle_s = min(IDLE_S + now_s - self._needed_since_s, LONG_IDLE_S)
        is_brief = room.is_pooled or room.is_hidden  # No check would tell that the server is full.
        twin.idle_s_max = max(IDLE_S if is_brief else idle_s, _allowance_s(room))
        twin.is_new = twin.is_blocked = False
        self._shelve(twin, now_s)
        if room.is_check_due:
            self._begin_upkeep(twin)

    def keep_late(self, twin: Twin) -> None:
        """Keeps a twin whose login has outlasted its read. The next read still has to admit it."""
        with self._lock:
            is_wanted = not any(one.room is twin.room and _is_idle(one) for one in self._all)
            self._all.append(twin)
        twin.idle_s_max = LONG_IDLE_S
        if is_wanted and clock.monotonic() >= twin.room.paused_until_s:
            self._shelve(twin, clock.monotonic())
        else:
            self.discard(twin)

    def do_without(self, refused: Twin, *, is_full: bool) -> bool:
        """Notes a failed login. Returns whether reads can share other twins of its kind."""
        with self._lock:
            room = refused.room
            has_others = any(
                one.room is room and one.kind == refused.kind and one.is_admitted
                for one in self._all
            )
            if has_others:
                room.capped_until_s = clock.monotonic() + PAUSE_S_MAX
            elif is_full:
                room.back_off()
        return has_others

    def are_in_the_way(self) -> bool:
        """Returns whether any twin is connected to a server with little room."""
        return bool(self._all) and any(one.room.is_tight for one in self._all)

    def give_way(self, places: Collection[str]) -> None:
        """Closes one twin before the application logs in to a server with little room.

        The last twin of each purpose stays, or every login of the application would cause one of
        ours. Behind a pooler, which queues logins in silence, only the one for checkpoints stays.
        """
        now_s = clock.monotonic()
        there = [one for one in self._at(places) if one.room.is_tight and now_s < one.retires_s]
        last = {
            one.is_for_checkpoints: one
            for one in there
            if one.is_for_checkpoints or not one.is_pooled
        }
        spare = (one for one in there if one not in last.values())
        self._retire(sorted(spare, key=lambda one: one.idle_since_s or math.inf)[:1])

    def vacate(self, places: Collection[str], for_s: float, *, interrupts: bool) -> bool:
        """Closes all twins to servers that are full. Returns whether there were any.

        Args:
            places: Each `Address.place`.
            for_s: When the application tries again. No twin opens until shortly after that.
            interrupts: Whether busy twins give up their queries. If not, they close afterwards.
        """
        until_s, there = clock.monotonic() + for_s + SHARING_S, self._at(places)
        for (address, _), room in self._rooms.copy().items():
            if address.place in places:
                room.paused_until_s = max(room.paused_until_s, until_s)
        self._retire(there)
        for twin in there if interrupts else ():
            twin.interrupt()
        return bool(there)

    def discard(self, twin: Twin) -> None:
        """Closes a twin that the caller has taken."""
        with self._lock, ignore(ValueError):
            self._all.remove(twin)
        twin.close()

    def close_idle(self, address: Address | None = None) -> None:
        """Closes the idle twins to an address, or all idle ones."""
        self._last_needed_s = -math.inf
        self._close(lambda one, _: address in (None, one.address))
        with self._lock:
            used = {one.room for one in self._all}
            self._rooms = {key: room for key, room in self._rooms.items() if room in used}

    def leave_to_parent(self) -> None:
        """Starts anew in a child process. Freeing a parent's twin would end its connection."""
        self._of_parent += self._all
        self._all, self._lock, self._sweeps, self._lingering = [], threading.Lock(), set(), set()

    def _at(self, places: Collection[str]) -> list[Twin]:
        return [one for one in self._all.copy() if one.address.place in places]

    def _shelve(self, twin: Twin, idle_since_s: float) -> None:
        """Makes a twin available, or closes one that cannot serve again."""
        status = twin.link.status()
        lingers = twin.transaction is not None and status in {Status.OPEN, Status.READY}
        is_fit = lingers or (status in {Status.IDLE, Status.READY} and not is_retired(twin))
        if twin.has_expired or twin.has_yielded or not is_fit:
            self.discard(twin)
            return
        with self._lock:
            twin.idle_since_s, twin.is_in_upkeep = idle_since_s, False
            (self._lingering.add if lingers else self._lingering.discard)(twin)
        self._repeat(self._close_unused, SWEEP_S)
        if lingers:
            self._repeat(self._end_transactions, LINGER_S)

    def _retire(self, chosen: Collection[Twin]) -> None:
        """Closes twins as soon as they are idle, and their transactions have ended."""
        for twin in chosen:
            twin.retires_s = twin.linger_s = 0.0
        self._close(lambda one, _: one in chosen and one.transaction is None)

    def _take_idle(self, is_due: Callable[[Twin, float], bool]) -> list[Twin]:
        """Takes the idle twins that a function chooses. It also gets their idle time."""
        with self._lock:
            now_s = clock.monotonic()
            due = [
                one
                for one in self._all
                if one.idle_since_s is not None and is_due(one, now_s - one.idle_since_s)
            ]
            for twin in due:
                twin.idle_since_s = None
        return due

    def _close(self, is_due: Callable[[Twin, float], bool]) -> None:
        for twin in self._take_idle(is_due):
            with self._lock:
                self._all.remove(twin)
            _close_on_its_loop(twin)

    def _repeat(self, sweep: Callable[[], bool], pause_s: float) -> None:
        """Has one thread call a function after each pause, until it returns False."""

        def run() -> None:
            threading.Event().wait(pause_s)
            self._sweeps.discard(sweep)  # first, so that no twin returns unnoticed
            if sweep():
                self._repeat(sweep, pause_s)

        with self._lock:
            if sweep in self._sweeps:
                return
            self._sweeps.add(sweep)
        try:
            # With gevent, a `Thread` would outlive a fork, and end in the child with a traceback.
            _thread.start_new_thread(run, ())
        except RuntimeError:  # the process is exiting, or has too many threads
            self._sweeps.discard(sweep)
            self.close_idle()

    def _close_unused(self) -> bool:
        """Closes the twins that are not needed, and asks the servers of the others for room."""
        self._close(
            lambda one, idle_s: (
                idle_s >= (IDLE_S if _is_stranded(one) else one.idle_s_max)
                or (one.transaction is None and is_retired(one))
            )
        )
        now_s = clock.monotonic()
        idle: dict[Room, Twin] = {}
        for twin in self._all.copy():
            room = twin.room
            if now_s >= room.checked_s + CHECK_S and not (room.is_pooled or room.is_hidden):
                room.is_check_due = True  # If all twins are busy, the first that returns asks.
                if _is_idle(twin) and not _is_stranded(twin):
                    idle.setdefault(room, twin)  # The oldest has probably prepared the query.
        for twin in idle.values():
            self._begin_upkeep(twin)
        return bool(self._all)

    def _end_transactions(self) -> bool:
        now_s = clock.monotonic()
        with self._lock:
            self._lingering = set(filter(_is_idle, self._lingering))
            due = [
                one for one in self._lingering if now_s >= (one.idle_since_s or 0) + one.linger_s
            ]
        self._close(lambda one, _: one in due and _is_stranded(one))
        for twin in due:
            self._begin_upkeep(twin)
        return bool(self._lingering)

    def _begin_upkeep(self, twin: Twin) -> None:
        """Runs `_keep_up` in the background, unless a read takes the twin first."""

        def take() -> Coroutine[Any, Any, None] | None:
            with self._lock:
                if (since_s := twin.idle_since_s) is None:
                    return None
                checks, twin.room.is_check_due = twin.room.is_check_due, False
                twin.idle_since_s, twin.is_in_upkeep = None, True
                if checks:
                    twin.room.checked_s = clock.monotonic()
            return self._keep_up(twin, since_s, checks=checks)

        async def in_task() -> None:
            await resolved(take())

        def start_task() -> None:
            self._tasks.add(task := asyncio.create_task(in_task()))
            task.add_done_callback(self._tasks.discard)

        if twin.loop is not None:
            with ignore(RuntimeError):  # The loop has closed, so a sweep closes the twin.
                twin.loop.call_soon_threadsafe(start_task, context=Context())
        elif steps := take():
            try:
                _thread.start_new_thread(run_now, (steps,))
            except RuntimeError:  # the process is exiting, or has too many threads
                steps.close()
                self.discard(twin)

    async def _keep_up(self, twin: Twin, idle_since_s: float, *, checks: bool) -> None:
        """Ends the transaction of an idle twin, and may ask its server for room."""
        end: Callable[[Twin], None] = self.discard
        twin.lapsed = twin.state
        try:
            with ignore(Exception), twin.within(IDLE_S):  # tidy: allow swallowing: no read has it
                await twin.roll_back()
                if checks:
                    await twin.room.check(twin.link, twin.planned_once)
                    self._shed(twin)
                end = partial(self._shelve, idle_since_s=idle_since_s)
        finally:
            end(twin)

    def _shed(self, asker: Twin) -> None:
        """Closes the twins for which the answer to a check leaves no room, the idle ones first."""
        kept: list[Twin] = []
        there = [one for one in self._at({asker.address.place}) if not is_retired(one)]
        for twin in sorted(there, key=lambda one: -(one.idle_since_s or math.inf)):
            if twin.room is not asker.room or _fits(twin, kept):
                kept.append(twin)
        self._retire([one for one in there if one not in kept])


def is_retired(twin: Twin) -> bool:
    """Returns whether a twin closes after its current read."""
    now_s, room = clock.monotonic(), twin.room
    has_had_turn = room.may_queue and now_s >= twin.created_s + TURN_S + _allowance_s(room)
    return has_had_turn or now_s >= twin.retires_s


def _is_idle(twin: Twin) -> bool:
    return twin.idle_since_s is not None


def _is_stranded(twin: Twin) -> bool:
    """Returns whether a twin cannot send anything, because its event loop has stopped."""
    return twin.loop is not None and not twin.loop.is_running()


def _allowance_s(room: Room) -> float:
    """Returns how long a twin is worth keeping because its server is distant."""
    login_s = min(room.login_s, room.fastest_login_s)
    return IDLE_LOGINS * login_s if login_s > SLOW_LOGIN_S else 0.0


def _fits(twin: Twin, others: Collection[Twin]) -> bool:
    purposes = [one.is_for_checkpoints for one in others]
    return twin.room.allows(is_for_checkpoints=twin.is_for_checkpoints, beside=purposes)


def _has_room(new: Twin, there: Collection[Twin]) -> bool:
    """Returns whether a login is worth trying. The first twin of a purpose always tries."""
    room, now_s = new.room, clock.monotonic()
    if all(one.is_for_checkpoints != new.is_for_checkpoints for one in there):
        return True
    since_s = -math.inf if room.is_tight else now_s - SLOW_LOGIN_S
    logins = sum(not one.is_admitted and one.created_s > since_s for one in there)
    is_capped = now_s < room.capped_until_s and any(one.room is room for one in there)
    is_crowded = now_s < room.checked_s + 2 * CHECK_S and not _fits(new, there)
    return len(there) < TWINS_MAX and logins < FEW_TWINS and not (is_capped or is_crowded)


def _is_worth_waiting(room: Room, alike: Collection[Twin], waited_s: float) -> bool:
    """Returns whether a read should wait for one of these busy twins, and not open another."""
    if any(one.is_in_upkeep for one in alike):  # That takes one round trip, and a login several.
        return waited_s < max(SHARING_S, min(room.login_s / 2, SLOW_LOGIN_S))
    is_roomy = not room.is_tight and any(one.is_admitted for one in alike)
    return bool(alike) and not is_roomy and waited_s < SHARING_S


def _to_replace(
    new: Twin, there: Collection[Twin], idle: list[Twin], *, has_room: bool
) -> Twin | None:
    """Returns the idle twin that closes before a new one opens, if one should."""
    idle = [one for one in idle if one.is_for_checkpoints == new.is_for_checkpoints]
    if has_room and idle:
        latest = max((one.room for one in there), key=lambda room: room.checked_s)
        has_many = len(there) >= latest.spare_twins_max
        has_many_here = sum(one.address == new.address for one in there) >= FEW_TWINS
        idle = [one for one in idle if (has_many_here if one.address == new.address else has_many)]
    return min(idle, key=lambda one: one.idle_since_s or 0.0, default=None)


def _close_on_its_loop(twin: Twin) -> None:
    if twin.loop is not None and twin.loop.is_running():
        with ignore(RuntimeError):  # the loop has just closed
            twin.loop.call_soon_threadsafe(twin.close)
            return
    twin.close()


twins = Twins()
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=twins.leave_to_parent)
