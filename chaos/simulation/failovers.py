"""Simulates the loss of a leader between regions, and bounds what the failover costs.

The other simulations ask whether a cluster recovers at all. This one places the members at random
distances, keeps them writing, and removes the leader at a random moment. The failover must take one
term, and a number of round trips that depends only on the kind of trouble.
"""

from __future__ import annotations

import asyncio
import enum
import random

from chaos.simulation.disk import DiskSpeed
from chaos.simulation.host import Host
from chaos.simulation.profile import Profile
from chaos.simulation.world import Report, World
from rendezvous_raft.cluster.core.commands import Barrier
from rendezvous_raft.cluster.core.results import Applied
from rendezvous_raft.protocol.limits import RaftTimers
from rendezvous_raft.types import CommandId

ONE_TERM = "a failover takes one term"
IN_TIME = "a failover ends within its bound"

KILL_ROUND_TRIPS = 4.5
"""Half to notice, two to elect, half to announce the leader, one for a write, and half to spare."""
LARGER_CLUSTER_ROUND_TRIPS = 1.5
"""A write takes a second round trip, and a candidate waits for a rival that began later."""
SILENCE_ROUND_TRIPS = 5.5
"""The first election timeout."""
FAILED_CANDIDATE_ROUND_TRIPS = 4.0
"""The others hear the candidate, and give it its time."""
SYNCS = 16
"""The syncs that follow each other in a failover, with those that were in progress."""


class Trouble(enum.Enum):
    """What happens besides the loss of the leader."""

    NONE = enum.auto()
    SLOW_DISKS = enum.auto()
    """A sync takes the longest election timeout on every member."""
    BEST_DIES = enum.auto()
    """The best candidate dies after it has asked for pre-votes."""
    BEST_IS_DEAF = enum.auto()
    """The best candidate sends, but hears nothing."""
    WORST_IS_DEAF = enum.auto()


def between_regions(nodes: int, rtt_s: float) -> Profile:
    """Returns a cluster without random faults, whose members are up to `rtt_s` apart."""
    return Profile(
        nodes=nodes,
        timers=RaftTimers.wan(rtt_s),
        delay_s=0.0001,
        jitter_s=rtt_s / 100,
        rtt_max_s=rtt_s,
        disk=DiskSpeed(0.001, 0.2),
        segment_bytes=256 * 1024,
    )


class Failover(World):
    """One failover. The seed decides the distances, the moment, and whether the leader freezes."""

    def __init__(self, seed: int, *, nodes: int = 3, trouble: Trouble = Trouble.NONE) -> None:
        self._rng = rng = random.Random(seed)  # noqa: S311 (not for secrets)
        self._rtt_s = rtt_s = rng.choice((0.06, 0.16, 0.3))
        profile = between_regions(nodes, rtt_s)
        super().__init__(seed, profile=profile)
        self._trouble = trouble
        self._freezes = rng.random() < 0.5
        self._sync_s = 10 * rtt_s if trouble is Trouble.SLOW_DISKS else profile.disk.typical_s
        self._lost_s = float("inf")
        self._recovered: set[str] = set()
        """The members that have acknowledged a write which began after the loss."""

    def run(self) -> Report:
        """Runs the simulation and returns the report."""
        with self.session():
            self.begin()
            # This leaves time for the first election.
            self.advance(3.0 + 25 * self._rtt_s)
            for host in self.hosts:
                self._keep_writing(host)
            leader = self.leader()
            for share in (0.4, 1.0):  # disks that slow down at once look as if they hang
                for host in self.hosts:
                    host.disk.speed = DiskSpeed(share * self._sync_s, 0.2)
                self.advance((1.5 + self._rng.random()) * (self._rtt_s + self._sync_s))
            self._lose(leader)
        return self.report()

    def _keep_writing(self, host: Host) -> None:
        if not host.is_up:
            return
        engine, deadline_s = host.running.engine, host.running.loop.time() + 60
        command = Barrier(CommandId(b"%d" % self.clients.new_id()))
        is_after_loss = self.scheduler.now_s > self._lost_s

        def done(task: asyncio.Task[Applied]) -> None:
            if task.exception() is None and is_after_loss:
                self._recovered.add(host.name)

        host.run(lambda: engine.propose(command, deadline_s=deadline_s), done)
        pause_s = self._rng.random() * (self._rtt_s + self._sync_s)
        self.scheduler.after(pause_s, self._keep_writing, host)

    def _lose(self, leader: Host) -> None:
        """Kills or freezes the leader, and checks the failover against its bounds."""
        term, self._lost_s = leader.running.raft.term, self.scheduler.now_s
        survivors = [host for host in self.hosts if host is not leader]
        if self._freezes:
            leader.stop()
        else:
            leader.kill(power=False)
        round_trips = KILL_ROUND_TRIPS + SILENCE_ROUND_TRIPS * self._freezes
        round_trips += LARGER_CLUSTER_ROUND_TRIPS * (len(self.hosts) > 3)
        if self._trouble not in (Trouble.NONE, Trouble.SLOW_DISKS):
            round_trips += FAILED_CANDIDATE_ROUND_TRIPS
            self._disable(
                survivors.pop(0 if self._trouble is Trouble.WORST_IS_DEAF else -1), survivors
            )
        bound_s = round_trips * self._rtt_s + SYNCS * self._sync_s
        while self.scheduler.now_s < self._lost_s + bound_s and not self.judge.violations:
            self.advance(self._rtt_s / 20)
            if self._recovered.issuperset(host.name for host in survivors):
                break
        late = [host.name for host in survivors if host.name not in self._recovered]
        state = self.state_line()
        self.judge.check(IN_TIME, not late, f"{late} took more than {bound_s:.2f} s: {state}")
        terms = {host.running.raft.term for host in survivors}
        self.judge.check(ONE_TERM, terms == {term + 1}, f"after term {term}: {state}")

    def _disable(self, candidate: Host, others: list[Host]) -> None:
        """Lets a candidate ask, but never win."""
        for other in others:
            self.network.cut(other.name, candidate.name)
        if self._trouble is Trouble.BEST_DIES:
            asked_s = (1.5 + SILENCE_ROUND_TRIPS * self._freezes) * self._rtt_s
            self.scheduler.after(asked_s, lambda: candidate.kill(power=False))
