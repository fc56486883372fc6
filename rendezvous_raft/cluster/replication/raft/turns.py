"""Drives the Raft member from the event loop.

Each turn does four things in order: advance the timers, commit, apply a bounded slice of committed
entries, send entries to followers. An event (message, fsync, proposal, timer) schedules one turn
at the end of the current loop iteration. Work is therefore batched, and nothing polls (F16). Events
that leave nothing to do need no turn (`Raft._has_news`, `Raft.awaits_disk`).

A leader with distant followers takes three turns for each entry. While replies are on their way,
most turns are *brief*: they leave the timers and the work that is not urgent to a later turn.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from rendezvous_raft.cluster.replication.machines import CodecError
from rendezvous_raft.cluster.replication.observer import EngineObserver
from rendezvous_raft.cluster.replication.raft.log.durable_log import DurableLog
from rendezvous_raft.cluster.replication.raft.log.payloads import COMMANDS
from rendezvous_raft.cluster.replication.raft.rules.due_changes import make_due_change
from rendezvous_raft.cluster.replication.raft.rules.raft import Raft
from rendezvous_raft.protocol.consensus import Clock

COMMIT_DELAY_S = 0.002
"""While entries follow each other, the next one carries the commit index. If none leaves within
this time, the leader sends the commit index alone."""
SLOW_DISK_S = 0.02
"""A follower that commits by itself gets the commit index only if it has not acknowledged the entry
so long after the commit."""
RESTING_TURN_S = 0.5
"""In an idle cluster, the timer takes a whole turn only so long after the last one."""
BRIEF_TURNS_S = 0.02
"""For so long after a whole turn, the turns of a leader can be brief."""
DISK_CHECK_S = 1.0
"""How often a node with a full disk checks whether there is room again."""


@contextmanager
def halt_on_error(halt: Callable[[str], None]) -> Iterator[None]:
    """Halts the node if the code inside raises an exception (F8).

    The event loop would only log the exception, and the node would continue in an unknown state.
    The halt runs in its own loop callback, so that it never interrupts a half-finished change.
    """
    try:
        yield
    except Exception as error:  # noqa: BLE001
        reason = f"{type(error).__name__}: {error}"
        asyncio.get_running_loop().call_soon(halt, reason)


class Turns:
    """Schedules and takes the turns of one member.

    Args:
        raft: the member.
        store: its log on disk.
        apply: applies the payload of an entry and returns how many commands it contained.
        apply_other: gets the index and the payload of each entry without commands.
        applied: is called after each slice of applied entries.
        idle: is called at the end of each whole turn, for work that is not urgent.
        slice_s: how long a turn may apply entries before other callbacks get the loop.
        clock: the time.
        observer: receives facts for metrics.
    """

    def __init__(
        self,
        *,
        raft: Raft,
        store: DurableLog,
        apply: Callable[[bytes], int],
        apply_other: Callable[[int, bytes], None],
        applied: Callable[[], None],
        idle: Callable[[], None],
        slice_s: float,
        clock: Clock,
        observer: EngineObserver,
    ) -> None:
        self.last_s = 0.0
        """When the last turn began, in monotonic seconds."""
        self._raft = raft
        self._store = store
        self._apply = apply
        self._apply_other = apply_other
        self._applied = applied
        self._idle = idle
        self._slice_s = slice_s
        self._clock = clock
        self._observer = observer
        self._stopped = False
        self._scheduled = False
        self._timer: asyncio.TimerHandle | None = None
        self._timer_due_s = self._brief_until_s = 0.0
        self._commit_timer: asyncio.TimerHandle | None = None
        self._slow_disk_timer: asyncio.TimerHandle | None = None
        self._disk_check_due_s = 0.0
        self._turn_ended: asyncio.Future[None] | None = None
        self._unapplied: deque[tuple[int, float]] = deque()
        """The commit indexes that a slice has not reached, each with the time of that slice."""

    @property
    def apply_delay_s(self) -> float:
        """How long the oldest committed entry has waited to be applied."""
        return self._clock.monotonic_s() - self._unapplied[0][1] if self._unapplied else 0.0

    def wake(self) -> None:
        """Schedules a turn at the end of this loop iteration."""
        if not self._scheduled and not self._stopped:
            self._scheduled = True
            asyncio.get_running_loop().call_soon(self.take)

    def stop(self) -> None:
        """Ends all turns for good."""
        self._stopped = True
        for timer in (self._timer, self._commit_timer, self._slow_disk_timer):
            if timer is not None:
                timer.cancel()

    async def next_turn(self, deadline_s: float) -> None:
        """Blocks until a turn has ended, or until the deadline.

        Every commit, and every change of the leader, happens in a turn or is followed by one.
        """
        if self._turn_ended is None:
            self._turn_ended = asyncio.get_running_loop().create_future()
        timeout_s = max(0.0, deadline_s - self._clock.monotonic_s())
        await asyncio.wait((self._turn_ended,), timeout=timeout_s)

    def take(self) -> None:
        """Takes one turn. An exception halts the node (F8)."""
        self._scheduled = False
        if self._stopped:
            return
        self.last_s = self._clock.monotonic_s()
        raft = self._raft
        try:
            if self.last_s < self._brief_until_s and raft.awaits_voters:
                self._advance_log()
            else:
                self._take_whole()
        except Exception as error:  # noqa: BLE001
            raft.host.halt(f"{type(error).__name__}: {error}")
        self._observer.ticked(self._clock.monotonic_s() - self.last_s)
        if self._turn_ended is not None:
            self._turn_ended.set_result(None)
            self._turn_ended = None

    def _take_whole(self) -> None:
        due_s = self._raft.tick()
        self._brief_until_s = self.last_s + BRIEF_TURNS_S if self._raft.is_leader else 0.0
        make_due_change(self._raft)
        self._advance_log()
        self._check_full_disk()
        if not self._stopped:
            self._idle()
        if not self._stopped:
            self._schedule(due_s)

    def _advance_log(self) -> None:
        """Commits, applies and replicates."""
        raft = self._raft
        has_committed = raft.advance_commit()
        if raft.advance_announcement() or has_committed:
            self._send_commit_index_soon()
        if has_committed and raft.announced_index and self._slow_disk_timer is None:
            self._help_slow_disks(0)
        raft.store_commit_index()
        if self._apply_slice():
            self._note_unapplied()
            self.wake()
        elif self._unapplied:
            self._unapplied.clear()
        if raft.is_leader:
            raft.replicate_all()

    def _note_unapplied(self) -> None:
        raft, unapplied = self._raft, self._unapplied
        while unapplied and unapplied[0][0] <= raft.last_applied:
            unapplied.popleft()
        if not unapplied or unapplied[-1][0] < raft.commit_index:
            unapplied.append((raft.commit_index, self.last_s))

    def _schedule(self, due_s: float) -> None:
        """Sets the timer for the next turn. A timer that rings earlier sets the next one then."""
        if self._timer is not None:
            if self._timer_due_s <= due_s:
                return
            self._timer.cancel()
        self._timer_due_s = due_s
        delay_s = max(0.001, due_s - self._clock.monotonic_s())
        self._timer = asyncio.get_running_loop().call_later(delay_s, self._timer_rang)

    def _timer_rang(self) -> None:
        self._timer, self._brief_until_s = None, 0.0
        is_recent = self._clock.monotonic_s() - self.last_s < RESTING_TURN_S
        if self._stopped or self._turn_ended or not (is_recent and self._raft.is_resting):
            self.take()
            return
        with halt_on_error(self._raft.host.halt):
            self._schedule(self._raft.tick())  # whatever that changes, it asks for a turn

    def _check_full_disk(self) -> None:
        if self._store.read_only is not None and self.last_s >= self._disk_check_due_s:
            self._disk_check_due_s = self.last_s + DISK_CHECK_S
            self._store.try_recover()

    def _send_commit_index_soon(self) -> None:
        """Sends the commit index or the announcement: at once if it covers the log, else soon.

        At once means before this node applies the entries, so that the followers apply beside it.
        """
        raft = self._raft
        if max(raft.commit_index, raft.announced_index) == raft.log.last_index():
            raft.send_commit_index()
        elif self._commit_timer is None:
            loop = asyncio.get_running_loop()
            self._commit_timer = loop.call_later(COMMIT_DELAY_S, self._send_commit_index)

    def _send_commit_index(self) -> None:
        self._commit_timer = None
        if not self._stopped and self._raft.is_leader:
            with halt_on_error(self._raft.host.halt):
                self._raft.send_commit_index()

    def _help_slow_disks(self, index: int) -> None:
        """Helps followers up to an earlier commit index, and sets the timer for the current one."""
        raft, self._slow_disk_timer = self._raft, None
        if not self._stopped and raft.is_leader:
            with halt_on_error(raft.host.halt):
                raft.help_slow_disks(index)
            if index < raft.commit_index:
                self._slow_disk_timer = asyncio.get_running_loop().call_later(
                    SLOW_DISK_S, self._help_slow_disks, raft.commit_index
                )

    def _apply_slice(self) -> bool:
        """Applies committed entries for a bounded time. Returns whether some are left."""
        raft = self._raft
        if raft.last_applied >= raft.commit_index:
            return False
        started_s = self._clock.monotonic_s()
        until_s = started_s + self._slice_s
        commands = 0
        while raft.last_applied < raft.commit_index and self._clock.monotonic_s() < until_s:
            payload = raft.log.payload_at(raft.last_applied + 1)
            if payload[:1] == COMMANDS:
                try:
                    commands += self._apply(payload[1:])
                except CodecError as error:
                    raft.host.halt(str(error))
                    return False
            else:
                self._apply_other(raft.last_applied + 1, payload)
                if self._stopped:
                    return False
            raft.entry_applied()
        self._observer.applied(commands, self._clock.monotonic_s() - started_s)
        self._applied()
        return raft.last_applied < raft.commit_index
