"""Simulates a leadership transfer between regions, and bounds the pause of writes and reads.

Every healthy member keeps writing and reading, while an operator hands the leadership to a member
that may lag or freeze. Like the SDK, the operator repeats an order that changed nothing.
"""

from __future__ import annotations

import asyncio
import enum
import random
from collections.abc import Callable, Coroutine
from typing import Any

from chaos.simulation.failovers import between_regions
from chaos.simulation.host import Host
from chaos.simulation.world import Report, World
from rendezvous_raft import errors
from rendezvous_raft.cluster.core.commands import Barrier
from rendezvous_raft.types import CommandId, NodeName

WRITES_RESUME = "a transfer pauses writes for at most an election timeout and the election"
READS_RESUME = "linearizable reads resume as soon as writes do"
TAKES_OVER = "a successor that catches up takes over"

ELECTION_ROUND_TRIPS = 7.0
"""One to complete the successor's log, two for a pre-vote and a vote, two for the news to spread,
and two for a write."""
CALL_ROUND_TRIPS = 2.0
"""The longest time between two calls of a member, and so the precision of a measured pause."""
ORDER_TIMEOUTS = 4
"""For how many election timeouts the operator waits."""


class Successor(enum.Enum):
    """The condition of the member that is to take over."""

    HEALTHY = enum.auto()
    LAGS = enum.auto()
    """Its disk stores nothing for several election timeouts, and then catches up."""
    FREEZES = enum.auto()
    """It freezes for good, at a random step of the transfer."""
    THAWS = enum.auto()
    """It freezes, and gets the request to take over at about the time when the leader gives up."""


class Transfer(World):
    """One transfer. The seed decides the distances, the successor and the moment of its fault."""

    def __init__(self, seed: int, *, nodes: int = 3, successor: Successor) -> None:
        self._rng = random.Random(seed)  # noqa: S311 (not for secrets)
        self._rtt_s = self._rng.choice((0.06, 0.16, 0.3))
        super().__init__(seed, profile=between_regions(nodes, self._rtt_s))
        self._condition = successor
        self._timeout_s = self.profile.timers.election_max_s
        self._is_calling = True
        self._writes_s: list[float] = []
        self._reads_s: list[float] = []
        """The duration of each call. It is infinite until the call has succeeded."""

    def run(self) -> Report:
        """Runs the simulation and returns the report."""
        with self.session():
            self.begin()
            # This leaves time for the first election.
            self.advance(3.0 + 25 * self._rtt_s)
            leader = self.leader()
            successor = self._rng.choice([host for host in self.hosts if host is not leader])
            for host in self.hosts:
                if host is not successor or self._condition is Successor.HEALTHY:
                    self._keep_calling(host)
            self.advance(2 * self._rtt_s)
            self._disturb(successor)
            patience_s = ORDER_TIMEOUTS * self._timeout_s
            self._order(leader, successor, leader.running.loop.time() + patience_s)
            self.advance(patience_s)
            self._is_calling = False
            self.advance(self._timeout_s)
            self._judge_pauses(successor)
        return self.report()

    def _keep_calling(self, host: Host) -> None:
        if not self._is_calling:
            return
        engine, deadline_s = host.running.engine, host.running.loop.time() + 60
        command = Barrier(CommandId(b"%d" % self.clients.new_id()))
        self._time(host, lambda: engine.propose(command, deadline_s=deadline_s), self._writes_s)
        self._time(host, lambda: engine.read_barrier(deadline_s=deadline_s), self._reads_s)
        pause_s = self._rng.random() * CALL_ROUND_TRIPS * self._rtt_s
        self.scheduler.after(pause_s, self._keep_calling, host)

    def _time(
        self, host: Host, call: Callable[[], Coroutine[Any, Any, object]], durations_s: list[float]
    ) -> None:
        place, began_s = len(durations_s), self.scheduler.now_s
        durations_s.append(float("inf"))

        def done(task: asyncio.Task[object]) -> None:
            if task.exception() is None:
                durations_s[place] = self.scheduler.now_s - began_s

        host.run(call, done)

    def _disturb(self, successor: Host) -> None:
        if self._condition is Successor.LAGS:
            successor.disk.stall(self._rng.uniform(2, 3) * self._timeout_s)
            self.advance(2 * self._rtt_s)
        elif self._condition is Successor.FREEZES:
            self.scheduler.after(self._rng.uniform(0, 1.5) * self._rtt_s, successor.stop)
        elif self._condition is Successor.THAWS:
            self._freeze_before_request(self.leader(), successor)

    def _freeze_before_request(self, leader: Host, successor: Host) -> None:
        """Polls until the successor of a transfer has the whole log, and then freezes it."""
        raft = leader.running.raft
        if raft.successor and raft.progress[successor.name].match_index == raft.log.last_index():
            successor.stop()
            # The leader gives the transfer up after about one election timeout.
            thaws_s = self._timeout_s + self._rng.uniform(-0.7, 0.3) * self._rtt_s
            self.scheduler.after(thaws_s, successor.resume)
        else:
            self.scheduler.after(self._rtt_s / 50, self._freeze_before_request, leader, successor)

    def _order(self, leader: Host, successor: Host, deadline_s: float) -> None:
        engine, name = leader.running.engine, NodeName(successor.name)

        def done(task: asyncio.Task[NodeName]) -> None:
            if isinstance(task.exception(), errors.Unavailable) and self._is_calling:
                self.scheduler.after(self._rtt_s, self._order, leader, successor, deadline_s)

        leader.run(lambda: engine.transfer_leadership(name, deadline_s=deadline_s), done)

    def _judge_pauses(self, successor: Host) -> None:
        write_s, read_s = max(self._writes_s), max(self._reads_s)
        bound_s = ELECTION_ROUND_TRIPS * self._rtt_s
        if self._condition in (Successor.HEALTHY, Successor.LAGS):
            self.judge.check(TAKES_OVER, successor.is_leader, self.state_line())
        else:
            bound_s += self._timeout_s
        slowest = f"the slowest write took {write_s:.2f} s, and the slowest read {read_s:.2f} s"
        self.judge.check(WRITES_RESUME, write_s <= bound_s, f"{slowest}; limit {bound_s:.2f} s")
        self.judge.check(READS_RESUME, read_s <= write_s + CALL_ROUND_TRIPS * self._rtt_s, slowest)
