"""Simulates the operator of a cluster: changes the members and replaces lost data directories.

When the operator removes members or lets damaged ones rejoin, it follows one rule of the
documentation: whichever membership is committed, a majority of its voters must still have their
data directories. Apart from that it does whatever an operator may do. It requests several changes
at once, removes the leader, and removes nodes that are down or unreachable.

Accidents follow no rule. Any number of directories can be emptied at any time.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Sequence
from dataclasses import replace

from chaos.crash_points.damages import damage_at_random
from chaos.simulation.host import Copy, Host
from chaos.simulation.judge import Judge
from chaos.simulation.profile import Profile
from chaos.simulation.scheduler import Scheduler
from chaos.simulation.trace import Trace
from rendezvous_raft import errors
from rendezvous_raft.cluster.replication.raft.tools.new_cluster import SavedState
from rendezvous_raft.protocol.membership import (
    AddMember,
    MemberConfig,
    Membership,
    MembershipChange,
    RemoveMember,
)
from rendezvous_raft.types import NodeName, Standing

TRIES_MAX = 10
"""Number of attempts for each change. The command line makes as many."""
POLL_S = 0.5
"""Pause between two attempts, as in the command line."""
JUDGED_AFTER_S = 0.001
"""Delay before a change is checked. The judge may see the commit only after the leader's answer."""
NON_VOTERS_SHARE = 0.3
"""Probability that the operator adds a machine as a non-voter."""
PROMOTIONS_SHARE = 0.4
"""Probability that a change gives a vote to a non-voter, if the cluster has one."""
RECOVERS_SHARE = 0.5
"""Probability that the operator recovers a cluster whose majority was emptied."""
ORDER_MARGIN = 1.2
"""Factor by which a request may outlast its deadline because clocks drift."""


class Operator:
    """Acts as the operator. See the module's docstring.

    Args:
        hosts: all machines, including those that are not members yet.
        took_effect: called with the kind of a fault that had an effect.
        lost_everything: called when no directory of the cluster is left.
        recover: begins a new cluster with the state of a member.
    """

    def __init__(
        self,
        scheduler: Scheduler,
        hosts: Sequence[Host],
        profile: Profile,
        judge: Judge,
        rng: random.Random,
        trace: Trace,
        took_effect: Callable[[str], None],
        lost_everything: Callable[[], None],
        recover: Callable[[Host, SavedState], None],
    ) -> None:
        self._scheduler = scheduler
        self._hosts = hosts
        self._judge = judge
        self._rng = rng
        self._trace = trace
        self._took_effect = took_effect
        self._lost_everything = lost_everything
        self._recover = recover
        self._election_s = profile.timers.election_max_s
        self._removing: dict[str, float] = {}
        """Time until which each requested removal may still happen, by name."""
        self._ended = False

    def end(self) -> None:
        """Stops requesting and repeating changes."""
        self._ended = True

    # Changes

    def change_members(self) -> None:
        """Requests one random change from the leader.

        It counts as effective once it is committed.
        """
        change = self._draw_change()
        if change is None:
            return
        if isinstance(change, AddMember):
            # The documentation allows both: start the new node before or after the command.
            after_s = self._election_s * self._rng.choice((0.0, 2.0, 6.0)) * self._rng.random()
            self._scheduler.after(after_s, self._host(change.member.name).start)
        self._order(change, TRIES_MAX if self._rng.random() < 0.7 else 1)

    def _draw_change(self) -> MembershipChange | None:
        rng, membership = self._rng, self._judge.electorate.committed
        non_voters = [one for one in membership.members if one.standing is Standing.NON_VOTER]
        if non_voters and rng.random() < PROMOTIONS_SHARE:
            return AddMember(replace(rng.choice(non_voters), standing=Standing.JOINING))
        outside = [host for host in self._hosts if membership.find(host.name) is None]
        if outside and rng.random() < 0.55:
            standing = Standing.NON_VOTER if rng.random() < NON_VOTERS_SHARE else Standing.JOINING
            return AddMember(replace(rng.choice(outside).config, standing=standing))
        host = self._choose_removal(membership)
        if host is None or not self.keeps_majority(without=host.name, removed=True):
            return None
        return RemoveMember(NodeName(host.name))

    def _choose_removal(self, membership: Membership) -> Host | None:
        rng = self._rng
        members = [host for host in self._hosts if membership.find(host.name) is not None]
        least = 1 if rng.random() < 0.1 else 2
        if len(membership.voters()) <= least:
            members = [host for host in members if host.name not in membership.voters()]
        wanted = rng.choice(("leader", "down", "any", "any"))
        fitting = [
            host
            for host in members
            if (wanted == "leader" and host.is_leader) or (wanted == "down" and not host.is_up)
        ]
        return rng.choice(fitting or members) if members else None

    def _order(self, change: MembershipChange, tries: int) -> None:
        if self._ended:
            return
        leaders = [host for host in self._hosts if host.is_leader and host.is_up]
        if not leaders:
            self._order_later(change, tries - 1)
            return
        host = self._rng.choice(leaders)
        engine, loop = host.running.engine, host.running.loop
        deadline_s = self._election_s * self._rng.choice((2.0, 5.0, 20.0))
        since = len(self._judge.electorate.history) - 1
        self._trace.note(host.name, "ordered", str(change).encode())
        if isinstance(change, RemoveMember):
            until_s = self._scheduler.now_s + deadline_s * ORDER_MARGIN
            self._removing[change.name] = max(until_s, self._removing.get(change.name, 0.0))

        def done(task: asyncio.Task[None]) -> None:
            self._answered(change, tries, task.exception())
            if task.exception() is None:
                self._scheduler.after(JUDGED_AFTER_S, self._check_made, change, since)

        host.run(
            lambda: engine.change_membership(change, deadline_s=loop.time() + deadline_s), done
        )

    def _answered(self, change: MembershipChange, tries: int, error: BaseException | None) -> None:
        if error is None:
            self._took_effect("change_members")
            if isinstance(change, RemoveMember) and self._rng.random() < 0.5:
                # The documentation asks operators to stop a removed node.
                host = self._host(change.name)
                self._scheduler.after(
                    self._election_s * self._rng.random(), self._stop_for_good, host
                )
        elif isinstance(error, errors.Unavailable):
            self._order_later(change, tries - 1)
        elif not isinstance(error, errors.RendezvousError):
            raise error

    def _check_made(self, change: MembershipChange, since: int) -> None:
        """Checks that a change which was reported as done came into force."""
        decided = self._judge.electorate.history[since:]
        self._judge.check(
            "a reported member change is in force",
            any(_is_made(change, membership) for membership in decided),
            f"{change} was reported as done, but no committed membership contains it",
            meaningful=not _is_made(change, decided[0]),
        )

    def _order_later(self, change: MembershipChange, tries: int) -> None:
        if tries:
            self._scheduler.after(POLL_S, self._order, change, tries)

    def _stop_for_good(self, host: Host) -> None:
        if not self._ended and self._judge.electorate.committed.find(host.name) is None:
            host.kill(power=False)

    # Lost directories

    def rejoin(self) -> bool:
        """Damages or empties the data directory of a member, which then rejoins."""
        host = self._rng.choice(self._hosts)
        if not host.has_data or not self.keeps_majority(without=host.name):
            return False
        host.kill(power=self._rng.random() < 0.3)
        for _ in range(self._rng.choice((0, 1, 1, 4))):
            if host.disk.memory.paths():
                damage_at_random(host.disk.memory, self._rng)
        if self._rng.random() < 0.2:
            host.empty()
        host.rejoin()
        if self._rng.random() < 0.3:
            host.disk.kill(power=True)
        self._start_soon(host)
        return self._judge.electorate.committed.find(host.name) is not None

    def empty(self) -> bool:
        """Empties the directories of one member, of a majority, or of all."""
        count = self._rng.choice((1, 1, len(self._hosts) // 2 + 1, len(self._hosts)))
        self.empty_directories(self._rng.sample(self._hosts, count))
        if self._rng.random() < RECOVERS_SHARE:
            self._scheduler.after(self._election_s * self._rng.choice((1.0, 8.0)), self.recover)
        return True

    def recover(self) -> None:
        """Begins a new cluster with the newest directory, if a majority has lost its data.

        As the documentation asks, all members are stopped, and the others begin with an empty
        directory.
        """
        if self._ended or self.keeps_majority():
            return
        self._stop_all()
        found = [(host, host.saved_state()) for host in self._hosts]
        survivors = [(host, saved) for host, saved in found if saved is not None]
        if survivors:
            chosen, saved = max(survivors, key=lambda each: (each[1].term, each[1].index))
            self._recover(chosen, saved)
            for host in self._hosts:
                if host is not chosen:
                    host.empty()
            self._took_effect("recover")
        for host in self._hosts:
            if host.starts:
                self._start_soon(host)

    def _stop_all(self) -> None:
        for host in self._hosts:
            host.kill(power=False)
            if host.clone is not None:
                host.clone.kill(power=False)

    def bootstrap_without(self, absent: Host) -> None:
        """Runs `rendezvous cluster init` until there is a cluster. Then the absent node starts.

        Args:
            absent: the initial member that has never started. The others cannot know that.
        """
        waiting = [host for host in self._hosts if host.process and host.process.is_open]
        if self._ended:
            return
        if any(host.is_up and host.has_data for host in waiting):
            absent.is_absent = False
            self._start_soon(absent)
            return
        self._scheduler.after(POLL_S + self._election_s, self.bootstrap_without, absent)
        if waiting:
            host = self._rng.choice(waiting)
            engine, loop = host.running.engine, host.running.loop
            deadline_s = loop.time() + self._election_s * self._rng.choice((0.5, 5.0))
            host.run(
                lambda: engine.bootstrap_without([NodeName(absent.name)], deadline_s=deadline_s),
                self._has_bootstrapped,
            )

    def _has_bootstrapped(self, task: asyncio.Task[None]) -> None:
        error = task.exception()
        if error is None:
            self._took_effect("init")
        elif not isinstance(error, errors.RendezvousError):
            raise error

    def empty_directories(self, hosts: Sequence[Host]) -> None:
        """Removes the files of members by hand, and restarts them with the same settings."""
        with_data = [host for host in self._hosts if host.has_data]
        if with_data and all(host in hosts for host in with_data):
            hosts = self._hosts  # Nothing is left of the cluster. Whatever follows is a new one.
        for host in hosts:
            host.kill(power=False)
        if len(hosts) == len(self._hosts):
            for clone in [host.clone for host in hosts if host.clone is not None]:
                clone.kill(power=False)
            self._lost_everything()
        for host in hosts:
            host.empty()
            if host.starts:
                self._start_soon(host)

    def copy_directory(self, *, clone: bool = False) -> None:
        """Copies the directory of a running member, and uses the copy later.

        Args:
            clone: whether another machine starts with the copy. Otherwise it replaces the original.
        """
        host = self._rng.choice(self._hosts)
        if host.is_up:
            copy = host.copy_directory()
            restart_s = self._election_s * self._rng.choice((0.5, 3.0)) * self._rng.random()
            self._scheduler.after(restart_s, self._restart, host)
            later_s = restart_s + self._election_s * self._rng.choice((1.0, 4.0))
            self._scheduler.after(
                later_s, self._use_copy, host, copy, host.clone if clone else host
            )

    def _restart(self, host: Host) -> None:
        host.kill(power=False)
        host.start()

    def _use_copy(self, host: Host, copy: Copy, target: Host) -> None:
        """Starts a machine with a copy if every other node has heard from a later process.

        Otherwise nobody may be able to notice that the copy is old, which is a documented limit.
        """
        others = [other for other in self._hosts if other is not host and other.starts]
        is_known = all(other.record.heard.get(host.name, 0) > copy.start for other in others)
        if self._ended or copy.record is not host.record or not is_known:
            return
        target.kill(power=False)
        target.put_back(copy)
        if target is not host and self._rng.random() < 0.7:
            target.take_address_of(host)
            self._scheduler.after(self._election_s * 4, host.take_address_of, host)
        self._start_soon(target)
        self._took_effect("put_back" if target is host else "clone")

    def relist(self) -> bool:
        """Restarts a member that has data with other members in its settings."""
        host = self._rng.choice(self._hosts)
        if not host.has_data:
            return False
        others = [other.config for other in self._hosts if other is not host]
        fewer = self._rng.sample(others, self._rng.randrange(len(others)))
        unknown = MemberConfig(NodeName("unknown"), host.config.region, "unknown:1")
        host.kill(power=self._rng.random() < 0.3)
        host.listed = (host.config, *self._rng.choice(((), fewer, (*others, unknown))))
        self._start_soon(host)
        return True

    def _start_soon(self, host: Host) -> None:
        """Starts the process now, while old messages are still on their way, or later."""
        pause_s = self._election_s * self._rng.choice((0.0, 0.5, 4.0)) * self._rng.random()
        self._scheduler.after(pause_s, self._start_in, host, self._judge.histories)

    def _start_in(self, host: Host, history: int) -> None:
        """Starts no clone of a cluster that the judge has forgotten: it would apply that log."""
        if not host.is_clone or history == self._judge.histories:
            host.start()

    def keeps_majority(self, *, without: str = "", removed: bool = False) -> bool:
        """Returns whether a majority of the voters will keep its directories in any case.

        Args:
            without: a member that is about to lose its directory.
            removed: whether this member is removed instead.
        """
        electorate, now_s = self._judge.electorate, self._scheduler.now_s
        leaving = {other: None for other, end_s in self._removing.items() if end_s > now_s}
        if removed:
            leaving[without] = None
        for membership in electorate.possible(self._judge.last_committed):
            for gone in ({}, leaving):
                for standings in ((Standing.VOTER,), (Standing.VOTER, Standing.JOINING)):
                    voters = [
                        member
                        for member in membership.members
                        if member.standing in standings and member.name not in gone
                    ]
                    if not self._is_majority_intact(voters, without):
                        return False
        return True

    def _is_majority_intact(self, voters: Sequence[MemberConfig], without: str) -> bool:
        intact = [
            member
            for member in voters
            if member.name != without and self._judge.electorate.is_intact(member)
        ]
        return len(intact) > len(voters) // 2

    def _host(self, name: str) -> Host:
        return next(host for host in self._hosts if host.name == name)


def _is_made(change: MembershipChange, membership: Membership) -> bool:
    if isinstance(change, AddMember):
        member = membership.find(change.member.name)
        return member is not None and member.standing in (change.member.standing, Standing.VOTER)
    return membership.find(change.name) is None
