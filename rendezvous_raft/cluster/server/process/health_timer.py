"""Measures the lag of the event loop twice a second, and checks the engine.

A check logs what has changed since the last one: a halted engine, a full disk, a new leader,
requests that expired while they were open, the shedding of load. A node that is ready checks once a
second.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING

from rendezvous_raft.cluster.server.api.health import AFTER_DIVERGENCE
from rendezvous_raft.types import identity_text

if TYPE_CHECKING:
    from structlog.typing import FilteringBoundLogger

    from rendezvous_raft.base.observability.metrics import ServerMetrics
    from rendezvous_raft.cluster.node.ports import Clock, ClusterStatus

INTERVAL_S = 0.5
TICKS_PER_CHECK = 2


class HealthTimer:
    """A timer on the event loop that calls `check`. Tests call `check` themselves."""

    def __init__(
        self,
        *,
        clock: Clock,
        status: Callable[[], ClusterStatus],
        metrics: ServerMetrics,
        logger: FilteringBoundLogger,
        find_faults: Callable[[], list[str]] | None = None,
        disk_failed: Callable[[], None] = lambda: None,
        open_requests_expired: Callable[[], int] = lambda: 0,
        shed_services: Callable[[], Mapping[str, str]] = dict,
        is_ready: Callable[[], bool] = lambda: False,
    ) -> None:
        """Keeps what the checks look at.

        Args:
            clock: the node's clock.
            status: returns what the engine knows.
            metrics: receives the lag of the event loop.
            logger: receives the changes.
            find_faults: checks the invariants of the state, for the setting `paranoid`.
            disk_failed: called once, when the process must end because its disk failed.
            open_requests_expired: returns how many requests have expired while they were open.
            shed_services: returns the services that were refused in the last seconds, and why.
            is_ready: returns whether the node can serve clients.
        """
        self._clock = clock
        self._status = status
        self._metrics = metrics
        self._logger = logger
        self._find_faults = find_faults
        self._disk_failed = disk_failed
        self._open_requests_expired = open_requests_expired
        self._shed_services = shed_services
        self._shedding_since_s: dict[str, float] = {}
        """By cause."""
        self._is_ready = is_ready
        self._was_ready = False
        self._ticks = 0
        self._expired_seen = 0
        self._timer: asyncio.TimerHandle | None = None
        self._ticked_s = clock.monotonic_s()
        self._halted: str | None = None
        self._read_only: str | None = None
        self._not_member = False
        self._waiting: str | None = None
        self._unneeded_elections = 0
        self._has_served = False
        self._cut_off: str | None = None
        self._damaged_snapshots = self._slow_disk_handovers = 0
        self._leadership: tuple[int, str | None] | None = None

    def start(self) -> None:
        """Starts the timer on the running event loop."""
        self._ticked_s = self._clock.monotonic_s()
        self._schedule()

    def stop(self) -> None:
        """Stops the timer."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def loop_idle_s(self) -> float:
        """Returns the seconds since the event loop last ran the timer."""
        return self._clock.monotonic_s() - self._ticked_s

    def check(self) -> None:
        """Logs what has changed since the last check."""
        status = self._status()
        if status.halted is not None and self._halted is None:
            self._logger.error("engine_halted", reason=status.halted, revision=status.revision)
            if status.diverged:
                self._logger.error("member_diverged", reason=status.diverged, next=AFTER_DIVERGENCE)
            if status.disk_failed:
                self._disk_failed()
        if status.waiting != self._waiting:
            if status.waiting:
                self._logger.warning("not_a_member_yet", reason=status.waiting)
            else:
                self._logger.info("member_of_cluster", identity=identity_text(status.identity))
        if status.not_member and not self._not_member and not status.waiting:
            self._logger.warning(
                "not_a_member",
                next="add this node to the cluster with `rendezvous cluster add`, or stop it",
            )
        if status.unneeded_elections > self._unneeded_elections:
            self._logger.warning(
                "unneeded_election",
                since_start=status.unneeded_elections,
                next="check whether the leader's process or disk stalls, or set longer Raft timers",
            )
        if status.read_only is not None and self._read_only is None:
            self._logger.error("engine_read_only", reason=status.read_only)
        if status.read_only is None and self._read_only is not None:
            self._logger.info("engine_writable")
        if self._leadership not in (None, (status.term, status.leader)):
            self._logger.info(
                "leader_changed",
                leader=status.leader,
                role=status.role.value,
                term=status.term,
                revision=status.revision,
            )
        was_ready, self._was_ready = self._was_ready, self._is_ready()
        if self._was_ready and not was_ready:
            self._logger.info("node_ready", revision=status.revision)
        self._halted, self._read_only = status.halted, status.read_only
        self._waiting = status.waiting
        self._not_member, self._unneeded_elections = status.not_member, status.unneeded_elections
        self._leadership = (status.term, status.leader)
        self._check_half_failures(status)
        self._check_expiry()
        self._check_shedding()
        for fault in self._find_faults() if self._find_faults else ():
            self._logger.error("invariant_broken", fault=fault, revision=status.revision)

    def _check_half_failures(self, status: ClusterStatus) -> None:
        """Logs the faults of links and disks with which the node keeps running."""
        has_own_line = status.halted or status.read_only or status.waiting
        self._has_served |= status.leader is not None and status.cut_off is None
        is_starting = status.cut_off == status.behind and not self._has_served
        cut_off = None if is_starting else status.cut_off
        if status.term and cut_off and not (self._cut_off or has_own_line):
            self._logger.warning("node_cut_off", reason=status.cut_off)
        if status.damaged_snapshots > self._damaged_snapshots:
            reason = status.damaged_snapshot or "the node has written a new snapshot in its place"
            self._logger.error("snapshot_damaged", reason=reason, next="check the disk")
        if status.slow_disk_handovers > self._slow_disk_handovers:
            self._logger.warning("slow_disk_handover", next="check the disk")
        self._cut_off, self._damaged_snapshots = cut_off, status.damaged_snapshots
        self._slow_disk_handovers = status.slow_disk_handovers

    def _check_expiry(self) -> None:
        """Logs requests that expired while open: no monitor closed their branches (L2)."""
        expired = self._open_requests_expired()
        if expired > self._expired_seen:
            self._logger.warning(
                "open_requests_expired",
                count=expired - self._expired_seen,
                next="look for a service and region whose monitor is missing or fails",
            )
        self._expired_seen = expired

    def _check_shedding(self) -> None:
        """Logs when the node begins to refuse registrations for a cause, and when it ends (G8)."""
        shed, since_s = self._shed_services(), self._shedding_since_s
        causes, now_s = set(map(str, shed.values())), self._clock.monotonic_s()
        for cause in sorted(causes - since_s.keys()):
            since_s[cause] = now_s
            self._logger.warning(
                "shedding_began",
                cause=cause,
                services=sorted(name for name in shed if shed[name] == cause),
                next="see docs/overload.md#what-to-do",
            )
        for cause in sorted(since_s.keys() - causes):
            seconds = round(now_s - since_s.pop(cause))
            self._logger.info("shedding_ended", cause=cause, seconds=seconds)

    def _schedule(self) -> None:
        loop = asyncio.get_running_loop()
        due_s = self._clock.monotonic_s() + INTERVAL_S
        self._timer = loop.call_later(INTERVAL_S, self._tick, due_s)

    def _tick(self, due_s: float) -> None:
        self._ticked_s = self._clock.monotonic_s()
        self._metrics.loop_lagged(max(self._ticked_s - due_s, 0.0))
        self._schedule()  # before the check, so that a check that raises does not end the timer
        self._ticks += 1
        if not self._was_ready or self._ticks % TICKS_PER_CHECK == 0:
            self.check()
