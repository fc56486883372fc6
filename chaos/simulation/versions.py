"""Simulates an upgrade, and proposes the commands that the active version allows.

An old member is a stand-in: it runs today's code, but says that it knows only an older version. It
must never get a newer state or command. `tests/suites/releases` upgrades the real releases.
"""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from collections.abc import Sequence
from functools import partial
from typing import Any

import msgpack

from chaos.semantics.late_commands import AT_MS, draw_command, draw_many
from chaos.semantics.reference import Reference, differences
from chaos.simulation.host import Host
from chaos.simulation.judge import Judge
from chaos.simulation.profile import OLD_VERSION, Profile
from chaos.simulation.scheduler import Scheduler
from chaos.simulation.workload import Facts
from rendezvous_raft import errors
from rendezvous_raft.cluster.core.commands import (
    BATCHES_VERSION,
    EVIDENCE_VERSION,
    ActivateVersion,
    BeginPast,
    CloseBranches,
    CloseRun,
    Command,
    RegisterMany,
)
from rendezvous_raft.cluster.core.events import (
    BranchClosed,
    BranchOpened,
    Event,
    RequestExpired,
    RequestOpened,
    RunChanged,
)
from rendezvous_raft.cluster.core.machine import StateMachine
from rendezvous_raft.cluster.replication.codec import COMMAND_VERSION, encode_command
from rendezvous_raft.types import CommandId

PAUSE_S = 1.0
"""Average time between two bursts of commands."""
BURST = 3
_RUN_CHANGES: dict[type, str] = {
    RequestOpened: "runs registered",
    BranchOpened: "runs with a further branch",
    BranchClosed: "runs closed in a region",
    RequestExpired: "runs expired",
}
"""The name of each count in the summary, by the first event of a change."""


class Versions:
    """Upgrades the old members one by one, and lets some requests expire and revive meanwhile."""

    def __init__(
        self,
        scheduler: Scheduler,
        hosts: Sequence[Host],
        profile: Profile,
        judge: Judge,
        facts: Facts,
        rng: random.Random,
    ) -> None:
        self.upgrades = 0
        self.new_commands = 0
        """The number of committed commands that were applied by the rules of version 3."""
        self.many_commands = 0
        """The number of committed `RegisterMany` commands."""
        self.runs = Counter[str]()
        """What the committed commands did to whole runs."""
        self._scheduler = scheduler
        self._hosts = hosts
        self._profile = profile
        self._judge = judge
        self._facts = facts
        self._rng = rng
        self._proposed = 0

    def begin(self) -> None:
        """Chooses the old members. Call it before the first process starts."""
        profile, rng = self._profile, self._rng
        for host in rng.sample(self._hosts[: profile.nodes], profile.old_members):
            host.old_version = OLD_VERSION
            self._scheduler.after(rng.uniform(0.1, 0.6) * profile.heal_s, self._upgrade, host)
        if profile.expires:
            self._scheduler.after(PAUSE_S, self._operate)

    def _upgrade(self, host: Host) -> None:
        """Restarts a host with the newest version. A paused host is upgraded later."""
        if host.process is not None and host.process.loop.stopped:
            self._scheduler.after(PAUSE_S, self._upgrade, host)
            return
        self.upgrades += 1
        host.old_version = None
        if host.process is not None:
            host.kill(power=False)
            host.start()

    def _operate(self) -> None:
        """Proposes a burst of commands, mostly at a leader, and schedules the next burst."""
        if self._scheduler.now_s >= self._profile.heal_s + self._profile.quiet_s / 2:
            return
        self._scheduler.after(self._rng.expovariate(1 / PAUSE_S), self._operate)
        leaders = [host for host in self._hosts if host.is_leader]
        host = self._rng.choice(leaders if leaders and self._rng.random() < 0.7 else self._hosts)
        if host.is_up:
            host.run(lambda: self._propose(host), self._over)

    def are_newest(self, hosts: Sequence[Host]) -> bool:
        """Returns whether these running hosts use the newest version, or need not use it."""
        return not self._profile.expires or all(
            host.running.engine.machine.state.version == COMMAND_VERSION for host in hosts
        )

    def finish(self) -> None:
        """Lets a leader activate the newest version, if chance has not done so."""
        for host in self._hosts:
            if host.is_up and host.is_leader and not self.are_newest([host]):
                host.run(partial(self._propose, host, 1), self._over)

    async def _propose(self, host: Host, count: int = BURST) -> None:
        process = host.running
        deadline_s = process.loop.time() + self._profile.deadline_s
        for _ in range(count):
            await process.engine.propose(self._next_command(host), deadline_s=deadline_s)

    def _next_command(self, host: Host) -> Command:
        """Returns the command that an upgrade needs next, or else a random one."""
        self._proposed += 1
        command_id = CommandId(b"v%06d" % self._proposed)
        engine = host.running.engine
        state, known = engine.machine.state, engine.status().command_version
        if host.is_leader and known > state.version:
            return ActivateVersion(command_id, known)
        is_upgraded = state.version >= EVIDENCE_VERSION
        if is_upgraded and state.past is None:
            return BeginPast(command_id, "", AT_MS - 60, AT_MS - 60, 10)
        if state.version >= BATCHES_VERSION and self._rng.random() < 0.3:
            return draw_many(self._rng, command_id)
        keep = ",".join(one for one in self._facts.requests if one not in self._facts.passing)
        return draw_command(self._rng, command_id, is_upgraded=is_upgraded, keep=keep)

    def _over(self, task: asyncio.Task[Any]) -> None:
        if not isinstance(task.exception(), errors.RendezvousError | None):
            self._judge.report("all errors are documented", repr(task.exception()))

    def check(self) -> None:
        """Compares every result in the log, and the final state, with the model."""
        if not self._profile.expires:
            return
        judge, machine, reference = self._judge, StateMachine(), Reference()
        wrong = []
        # Entry 1 is the common base of all logs, and has no commands.
        for index in range(2, judge.last_committed + 1):
            for command in judge.log[index].commands:
                self.new_commands += machine.state.past is not None
                self.many_commands += isinstance(command, RegisterMany)
                self._check_version(command, machine.state.version)
                applied = machine.apply(command)
                found, expected = applied.result, reference.apply(command)
                self._count_runs(command, applied.events)
                if found != expected:
                    wrong.append(f"{command} gives {found}; the model has {expected}")
        wrong += differences(machine.state, reference.model)
        judge.check(
            "expiry, revival and look-ups follow the model",
            not wrong,
            "; ".join(wrong[:1]),
            meaningful=machine.state.past is not None,
        )
        judge.check(
            "the upgrade reaches the newest version",
            machine.state.version == COMMAND_VERSION,
            f"the cluster ends with version {machine.state.version}",
            meaningful=self.upgrades > 0,
        )

    def _check_version(self, command: Command, active: int) -> None:
        """A stand-in can decode every command, but a real old member would halt."""
        if self._profile.old_members:
            needed = msgpack.unpackb(encode_command(command))[0]
            self._judge.check(
                "no command comes before its version",
                needed <= max(active, OLD_VERSION),
                f"{command} of version {needed} was committed under version {active}",
                meaningful=needed > OLD_VERSION,
            )

    def _count_runs(self, command: Command, events: Sequence[Event]) -> None:
        if isinstance(command, CloseBranches) and isinstance(command.closes, CloseRun):
            self.runs["commands with a run of closes"] += 1
        for event in events:
            if isinstance(event, RunChanged):
                self.runs[_RUN_CHANGES[type(event.events[0])]] += 1
