"""Simulates one cluster: machines, network, clients and faults, all decided by a seed.

A simulation has four steps: the nodes start; clients and faults run for a while (safety); all
faults are repaired and the cluster has to recover (liveness); the final states are compared.
"""

from __future__ import annotations

import asyncio
import gc
import random
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace

from chaos.semantics.parts import singly
from chaos.simulation.electorate import Electorate, NodeRecord
from chaos.simulation.faults import Faults
from chaos.simulation.host import Environment, Host
from chaos.simulation.judge import Judge, Tally, Violation
from chaos.simulation.loop import Spinning
from chaos.simulation.network import Link, Network
from chaos.simulation.profile import Profile, draw_profile, with_distances, with_versions
from chaos.simulation.scheduler import Scheduler
from chaos.simulation.stable_log import StableLog
from chaos.simulation.trace import Trace
from chaos.simulation.versions import Versions
from chaos.simulation.waits import Waiters
from chaos.simulation.watchers import Watchers
from chaos.simulation.workload import Clients, Outcomes
from rendezvous_raft.cluster.core.commands import Barrier
from rendezvous_raft.cluster.core.events import RequestExpired
from rendezvous_raft.cluster.core.machine import StateMachine
from rendezvous_raft.cluster.core.results import Applied
from rendezvous_raft.cluster.replication.raft.tools.new_cluster import SavedState
from rendezvous_raft.protocol.membership import MemberConfig, Membership
from rendezvous_raft.types import CommandId, NodeName

POLL_S = 0.05
CONVERGE_S = 30.0
"""Time after the repair within which every node must catch up and accept writes."""


@dataclass(slots=True)
class Report:
    """The result of one seed."""

    seed: int
    nodes: int
    simulated_s: float
    trace_hash: str
    events: int
    violations: list[Violation]
    tallies: dict[str, Tally]
    outcomes: Outcomes
    faults_started: dict[str, int]
    faults_effective: dict[str, int]
    entries: int
    counts: dict[str, int] = field(default_factory=dict)


class World:
    """One simulated cluster. Create it and call `run` once.

    Args:
        seed: decides everything that happens.
        profile: the settings; by default they are drawn from the seed.
        nodes: size of the cluster, if the settings are drawn.
        duration_s: simulated seconds, if the settings are drawn.
        keep: number of events that the trace keeps as text.
    """

    def __init__(
        self,
        seed: int,
        *,
        profile: Profile | None = None,
        nodes: int = 3,
        duration_s: float = 30.0,
        keep: int = 0,
    ) -> None:
        self.seed = seed
        self.profile = profile or self._draw_profile(nodes, duration_s)
        self.scheduler = Scheduler()
        self.trace = Trace(self.scheduler, keep)
        count = self.profile.nodes
        names = [f"n{number}" for number in range(1, count + self.profile.spares + 1)]
        initial_members = _members(names[:count], self.profile)
        self.judge = Judge(Electorate(Membership(initial_members)))
        self._judges = [self.judge]
        faults = self.profile.faults
        # A clone starts with a copy of a member's directory. The foreign machines form a second
        # cluster, whose members have the same names.
        clones = [f"{name}-clone" for name in names if "clone" in faults]
        foreign = [f"other-{name}" for name in names[:count] if "move_address" in faults]
        self.network = Network(
            self.scheduler,
            self.rng("network"),
            [*names, *clones, *foreign],
            self._make_link,
            self.profile.grid_s,
            self._arrives,
        )
        environment = Environment(
            self.scheduler,
            self.network,
            self.judge,
            self.trace,
            self.profile,
            initial_members,
            tuple(foreign),
            self.rng,
        )
        self.hosts = [Host(environment, name) for name in names]
        for host, machine in zip(self.hosts, clones, strict=False):
            host.clone = Host(environment, host.name, machine, is_clone=True)
        self.neighbours = self._make_neighbours(environment, initial_members, foreign)
        parts = (self.hosts, self.profile)
        self.clients = Clients(self.scheduler, *parts, self.judge, self.rng("clients"), self.trace)
        self.waiters = Waiters(
            self.scheduler, *parts, self.judge, self.clients.facts, self.rng("waiters")
        )
        self.watchers = Watchers(
            self.scheduler, self.members, self.profile, self.judge, self.rng("watchers")
        )
        self.versions = Versions(
            self.scheduler, *parts, self.judge, self.clients.facts, self.rng("versions")
        )
        self.faults = Faults(
            self.scheduler,
            self.network,
            *parts,
            self.judge,
            self.rng("faults"),
            self.trace,
            self._lost_everything,
            self._recover,
        )

    def _draw_profile(self, nodes: int, duration_s: float) -> Profile:
        profile = draw_profile(self.rng("profile"), nodes=nodes, duration_s=duration_s)
        profile = with_versions(profile, self.rng("old members"))
        return with_distances(profile, self.rng("distances"))

    def _make_neighbours(
        self, env: Environment, initial_members: tuple[MemberConfig, ...], machines: list[str]
    ) -> list[Host]:
        """Returns the machines of another cluster whose members have the same names."""
        members = tuple(
            replace(member, raft_address=f"{machine}:1")
            for member, machine in zip(initial_members, machines, strict=False)
        )
        judge = Judge(
            Electorate(Membership(members)),
            violations=self.judge.violations,
            tallies=self.judge.tallies,
        )
        self._judges.append(judge)
        foreign = tuple(member.name for member in initial_members)
        env = replace(env, judge=judge, initial_members=members, foreign=foreign)
        neighbours = []
        for host, machine in zip(self.hosts, machines, strict=False):
            host.namesake = Host(env, host.name, machine)
            neighbours.append(host.namesake)
        return neighbours

    def rng(self, purpose: str) -> random.Random:
        """Returns a random generator for a purpose. It is the same in every process."""
        return random.Random(f"{self.seed} {purpose}")  # noqa: S311 (not for secrets)

    def _make_link(self, sender: str, receiver: str) -> Link:
        profile, rng = self.profile, self.rng(f"distance {sorted((sender, receiver))}")
        share = rng.choice((0.0, 1.0, rng.random(), rng.random()))
        return Link(profile.delay_s + share * profile.rtt_max_s / 2, profile.jitter_s)

    def _arrives(self, sender: str, receiver: str, content: bytes) -> None:
        self.trace.note(f"{sender}>{receiver}", "arrives", content)

    # Running

    def run(self) -> Report:
        """Runs the simulation and returns the report. Stops at the first violation."""
        with self.session():
            try:
                self.versions.begin()
                self.begin()
                self.clients.begin()
                self.waiters.begin()
                self.watchers.begin()
                self.faults.begin()
                self.advance(self.profile.heal_s)
                self.heal()
                self.settle()
            except Spinning as error:
                self.judge.report("no process runs without end", str(error))
        return self.report()

    @contextmanager
    def session(self) -> Iterator[None]:
        """Surrounds every use of the simulation, and frees all processes at the end.

        Garbage collection is off in this block, because it would run `finally` blocks of dead
        processes.
        """
        was_enabled = gc.isenabled()
        gc.disable()
        try:
            yield
        finally:
            clones = [host.clone for host in self.hosts if host.clone is not None]
            for host in [*self.hosts, *clones, *self.neighbours]:
                host.dispose()
            if was_enabled:
                gc.enable()

    def begin(self) -> None:
        """Starts the nodes that bootstrap the cluster, at once or one after the other."""
        initial_members, rng = self.hosts[: self.profile.nodes], self.rng("first starts")
        if self.profile.is_one_absent:
            absent = rng.choice(initial_members)
            absent.is_absent = True
            if self.profile.inits:
                begin_s = self.profile.first_starts_s * (0.5 + rng.random())
                self.scheduler.after(begin_s, self.faults.operator.bootstrap_without, absent)
        for host in initial_members:
            if self.profile.first_starts_s:
                self.scheduler.after(rng.random() * self.profile.first_starts_s, host.start)
            else:
                host.start()
        for host in self.neighbours:
            host.start()
        self._restart_halted()

    def _lost_everything(self) -> None:
        """Lets the judge and the clients begin again. No process is running at this moment."""
        self.trace.note("world", "lost everything")
        self.waiters.check()
        self.judge.begins_anew()
        self.clients.begin_anew()

    def _recover(self, host: Host, saved: SavedState) -> None:
        """Begins a new cluster with the state of a member. No process is running at this moment."""
        self.waiters.check()
        host.recover(saved)
        self.clients.forget_lost()

    def advance(self, seconds: float) -> None:
        """Advances the simulated time, up to the first violation."""
        self.scheduler.run_until(self.scheduler.now_s + seconds, self._is_broken)

    def _is_broken(self) -> bool:
        for judge in self._judges:
            judge.now_s = self.scheduler.now_s
        return bool(self.judge.violations)

    def _restart_halted(self) -> None:
        self.faults.restart_halted()
        self.scheduler.after(POLL_S, self._restart_halted)

    def leader(self) -> Host:
        """Returns the leader. Raises `LookupError` if there is none, or more than one."""
        leaders = [host for host in self.hosts if host.is_leader]
        if len(leaders) != 1:
            raise LookupError(f"{len(leaders)} nodes lead")
        return leaders[0]

    def heal(self) -> None:
        """Ends and repairs all faults."""
        self.faults.heal()

    def settle(self) -> None:
        """Stops the clients and checks that every node accepts a write and catches up in time.

        Without a majority of the data directories, the cluster need not recover.
        """
        judge = self.judge
        if judge.violations:
            return
        is_complete = not any(host.is_absent for host in self.hosts)
        must_recover = is_complete and self.faults.operator.keeps_majority()
        self.advance(self.profile.quiet_s * 3 / 4)
        self.clients.end()
        self.waiters.end()
        self.watchers.end()
        end_s = self.scheduler.now_s + CONVERGE_S
        accepted: dict[str, None] = {}
        while not self._is_settled(accepted) and self.scheduler.now_s < end_s:
            for number, host in enumerate(self.hosts):
                if host.name not in accepted and host.is_up and self._is_member(host):
                    self._write(host, number, accepted)
            self.versions.finish()
            self.advance(self.profile.quiet_s / 8)
        if judge.violations:
            return
        if not (must_recover or self._has_converged(accepted)):
            self.waiters.check()  # A cluster that may stay down must still have answered rightly.
            return
        judge.check(
            "every node accepts writes after the faults",
            all(host.name in accepted for host in self.members()),
            f"only {', '.join(accepted) or 'none'} did within {CONVERGE_S} s: {self.state_line()}",
        )
        judge.check(
            "every node catches up after the faults",
            self._has_converged(accepted),
            f"some did not within {CONVERGE_S} s: {self.state_line()}",
        )
        if not judge.violations:
            self._compare()
        self.advance(self.profile.duration_s - self.scheduler.now_s)

    def _is_settled(self, accepted: dict[str, None]) -> bool:
        if self.judge.violations:  # The run has failed, so there is nothing to wait for.
            return True
        return (
            self._has_converged(accepted)
            and self.watchers.are_settled()
            and self.versions.are_newest(self.members())
        )

    def _has_converged(self, accepted: dict[str, None]) -> bool:
        """Returns whether every member accepted a write, applied the whole log, and can vote."""
        return bool(self.judge.violations) or (
            all(host.name in accepted and self._is_caught_up(host) for host in self.members())
            and self.judge.electorate.is_settled()
            and (not self.neighbours or any(host.is_leader for host in self.neighbours))
        )

    def _is_caught_up(self, host: Host) -> bool:
        return host.is_up and host.running.raft.last_applied == self.judge.last_committed

    def members(self) -> list[Host]:
        """Returns the machines of the current members."""
        return [host for host in self.hosts if self._is_member(host)]

    def _is_member(self, host: Host) -> bool:
        return self.judge.electorate.committed.find(host.name) is not None

    def _write(self, host: Host, number: int, accepted: dict[str, None]) -> None:
        engine, loop = host.running.engine, host.running.loop
        command = Barrier(CommandId(b"end %d" % number))

        def done(task: asyncio.Task[Applied]) -> None:
            if task.exception() is None:
                accepted[host.name] = None

        deadline_s = loop.time() + self.profile.write_transit_s + self.profile.quiet_s / 8
        host.run(lambda: engine.propose(command, deadline_s=deadline_s), done)

    def _compare(self) -> None:
        """Checks that every node has all acknowledged writes and the right state."""
        judge = self.judge
        machine = StateMachine()
        expired: set[str] = set()
        for index in range(2, judge.last_committed + 1):
            for command in judge.log[index].commands:
                events = singly(machine.apply(command).events)
                expired.update(e.request_id for e in events if isinstance(e, RequestExpired))
        for host in self.members():
            process = host.running
            judge.state(host.record, process.raft.last_applied, process.engine.machine)
            self._check_acknowledged(host, expired)
        judge.state(NodeRecord("the log", StableLog()), judge.last_committed, machine)
        self.waiters.check()
        self.watchers.check()
        self.versions.check()

    def _check_acknowledged(self, host: Host, expired: set[str]) -> None:
        """Checks that a node has all acknowledged requests and branches, except expired ones."""
        state, facts = host.running.engine.machine.state, self.clients.facts
        missing = [
            c.request_id
            for c in facts.created
            if c.request_id not in state.requests and c.request_id not in expired
        ]
        branches = state.branches
        lost = [
            branch.branch_id
            for command in facts.registered
            for branch in command.branches
            if branch.branch_id not in branches and command.request_id not in expired
        ]
        self.judge.check(
            "no acknowledged write is lost",
            not missing and not lost,
            f"{host.name} lost {missing} {lost}",
            meaningful=bool(facts.registered),
        )

    def state_line(self) -> str:
        """Describes the role and log of every node in one line."""
        return "; ".join(map(_where, self.hosts))

    def report(self) -> Report:
        """Returns the results."""
        counts = self.network.counts
        effective = dict(self.faults.effective)
        failed = sum(host.disk.failed_calls for host in self.hosts)
        if failed > effective.get("call_fails", 0):
            effective["sync_fails"] = failed - effective.get("call_fails", 0)
        return Report(
            seed=self.seed,
            nodes=self.profile.nodes,
            simulated_s=self.scheduler.now_s,
            trace_hash=self.trace.digest(),
            events=self.scheduler.performed,
            violations=self.judge.violations,
            tallies=self.judge.tallies,
            outcomes=self.clients.outcomes,
            faults_started=self.faults.started,
            faults_effective=effective,
            entries=self.judge.last_committed,
            counts={
                "messages": counts.messages,
                "connections": counts.connections,
                "lost": counts.lost,
                "held": counts.held,
                "replayed": counts.replayed,
                "waits released": self.waiters.released,
                "waits timed out": self.waiters.timed_out,
                "group streams": self.watchers.streams,
                "promoted non-voters": self.judge.electorate.promotions(),
                "upgraded members": self.versions.upgrades,
                "commands under version 3": self.versions.new_commands,
                "commands with several registrations": self.versions.many_commands,
                **self.versions.runs,
                "states with runs loaded": self.judge.runs_loaded,
                "waits released in groups": self.waiters.released_together,
                "syncs": sum(host.disk.syncs for host in self.hosts),
                "process starts": sum(host.starts for host in self.hosts),
                "halts": sum(host.halts for host in self.hosts),
            },
        )


def _members(names: list[str], profile: Profile) -> tuple[MemberConfig, ...]:
    return tuple(
        MemberConfig(NodeName(name), profile.region_of(name), f"{name}:1") for name in names
    )


def _where(host: Host) -> str:
    if not host.is_up:
        return f"{host.name} is down"
    raft = host.running.raft
    applied = f"applied {raft.last_applied} of {raft.log.last_index()}"
    return f"{host.name} is {raft.role.value} in term {raft.term}, {applied}"
