"""Simulates a start from an old copy of a disk that no running member can recognise.

A minority is down while the others acknowledge a write. Those stop, and one of them starts from an
old copy, together with the minority. Raft cannot prevent the second history that follows, so the
usual invariants end there. When the members that hold the write return, a member has to notice.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Sequence

from chaos.simulation.host import Host
from chaos.simulation.profile import Profile
from chaos.simulation.world import Report, World
from rendezvous_raft.cluster.core.commands import RegisterRequest
from rendezvous_raft.cluster.core.results import Applied
from rendezvous_raft.cluster.replication.raft.snapshot_transfer import SnapshotPolicy
from rendezvous_raft.types import CommandId, RequestId

SET_UP = "the accident leads to two histories"
NOTICED = "two histories are noticed, and only one of them serves"
KEPT = "the holders keep an acknowledged write"
ACKNOWLEDGED = RequestId("confirmed")
ELECTED_S = 3.0


class TwoHistories(World):
    """One such accident. The seed decides who is away, compacts, restarts or loses power."""

    def __init__(self, seed: int) -> None:
        self._rng = rng = random.Random(seed)  # noqa: S311 (not for secrets)
        snapshots = SnapshotPolicy(rng.choice((4, 20_000)), entries_kept=0, check_interval_s=600.0)
        super().__init__(seed, profile=Profile(nodes=rng.choice((3, 3, 5)), snapshots=snapshots))
        self.holders: list[Host] = []
        """The members that have the acknowledged write, and are down during the second history."""
        self.stopped: list[Host] = []
        """The members that say at the end that they have diverged."""
        self.copy_is_older = rng.random() < 0.25
        """Whether the holders know a later epoch, so that the copy loses its membership."""

    def run(self) -> Report:
        """Runs the simulation and returns the report."""
        with self.session():
            self.begin()
            self.advance(ELECTED_S)
            self._split()
            self._restart(self.holders)
            self.advance(3 * ELECTED_S)
            self._judge_members()
        return self.report()

    def _split(self) -> None:
        """Makes two histories: only the first one, which the holders keep, has `ACKNOWLEDGED`."""
        rng = self._rng
        copied, *others = rng.sample(self.hosts, len(self.hosts))
        away, self.holders = others[::2], others[1::2]
        self._register(copied, ["common"])
        for host in away:
            host.kill(power=False)
        copy = copied.copy_directory()
        self.advance(ELECTED_S)
        if self.copy_is_older:
            self._restart([copied])
        for _ in range(rng.choice((0, 0, 3))):  # the first history reaches a higher term
            self._restart(self.holders)
        self._register(copied, [ACKNOWLEDGED, *(f"first{n}" for n in range(rng.choice((0, 12))))])
        power = rng.random() < 0.5
        self.advance(2.0 if power else 0.0)
        for host in (copied, *self.holders):
            host.kill(power=power)
        self.judge.only = (SET_UP, NOTICED, KEPT, "every exception is caught")
        copied.put_back(copy)
        self._restart([copied, *away])
        self._register(copied, [f"second{n}" for n in range(rng.choice((1, 6, 30)))])

    def _restart(self, hosts: Sequence[Host]) -> None:
        for host in hosts:
            host.kill(power=False)
        self.advance(1.0)
        for host in hosts:
            host.start()
        self.advance(ELECTED_S)

    def _register(self, host: Host, names: Sequence[str]) -> None:
        async def register() -> list[Applied]:
            engine, deadline_s = host.running.engine, host.running.loop.time() + 0.9
            commands = (RegisterRequest(CommandId(n.encode()), RequestId(n), 1) for n in names)
            return [await engine.propose(one, deadline_s=deadline_s) for one in commands]

        def done(task: asyncio.Task[list[Applied]]) -> None:
            self.judge.check(SET_UP, task.exception() is None, repr(task.exception()))

        host.run(register, done)
        self.advance(1.0)

    def _judge_members(self) -> None:
        self.stopped = [host for host in self.hosts if host.running.engine.status().diverged]
        serving = {
            host.name: ACKNOWLEDGED in host.running.engine.machine.state.requests
            for host in self.hosts
            if host.running.engine.cut_off is None
        }
        self.judge.check(
            NOTICED,
            self.stopped and len(set(serving.values())) <= 1,
            f"{len(self.stopped)} members stopped; who serves, and has the write: {serving}",
        )
        for host in self.holders:
            host.kill(power=True)
            saved = host.saved_state()
            has_write = saved is not None and ACKNOWLEDGED in saved.machine.state.requests
            self.judge.check(KEPT, has_write, f"the files of {host.name} lack the write")
