"""Bugs of member changes and lost directories, as patches. The simulator must find each of them.

F11 and "Rejoining" refer to replication/DESIGN.md. See also `planted_bugs.py`.
"""

from __future__ import annotations

import random
from dataclasses import replace
from typing import Any

import pytest
from planted_bugs import Kind, Plant

from chaos.simulation.profile import Profile
from chaos.simulation.world import World
from rendezvous_raft.cluster.replication.raft import member_changes
from rendezvous_raft.cluster.replication.raft.engine import RaftReplicator
from rendezvous_raft.cluster.replication.raft.rules.journal import Journal
from rendezvous_raft.cluster.replication.raft.rules.raft import Raft
from rendezvous_raft.cluster.replication.raft.snapshot_transfer import SnapshotPolicy
from rendezvous_raft.protocol.membership import Membership
from rendezvous_raft.types import NodeName, Standing


def changes_overlap(patch: pytest.MonkeyPatch) -> None:
    """F11: a change starts before the previous one is committed."""
    original = Raft.why_no_change

    def why_no_change(self: Any) -> str | None:
        reason = original(self)
        return None if reason is not None and "previous" in reason else reason

    patch.setattr(Raft, "why_no_change", why_no_change)


def changes_come_before_the_term_has_begun(patch: pytest.MonkeyPatch) -> None:
    """Ongaro, 2015: a new leader changes the members before it has committed an entry."""
    original = Raft.why_no_change

    def why_no_change(self: Any) -> str | None:
        reason = original(self)
        return None if reason is not None and "has not committed" in reason else reason

    patch.setattr(Raft, "why_no_change", why_no_change)


def non_voters_count(patch: pytest.MonkeyPatch) -> None:
    """Acknowledgements of non-voters count for a majority."""

    def advance_commit(self: Any) -> bool:
        if not self.is_leader:
            return False
        others = (one.match_index for one in self.progress.values())
        matches = sorted([self.log.durable_index(), *others])
        index = matches[len(matches) - self.quorum]
        if index <= self.commit_index or self.log.term_at(index) != self.term:
            return False
        self.commit_index = index
        return True

    patch.setattr(Raft, "advance_commit", advance_commit)


def a_removed_leader_counts_itself(patch: pytest.MonkeyPatch) -> None:
    """4.2.2: a leader is removed without a handover and still counts itself as a voter."""

    async def change_membership(self: Any, change: Any, *, deadline_s: float) -> None:
        self._check_running()
        await member_changes.change_members(self._raft, change, deadline_s)

    original = member_changes.membership_after

    def membership_after(raft: Any, change: Any) -> Membership | None:
        if getattr(change, "name", None) == raft.name:
            without: Membership = raft.membership.without(change.name)
            return without
        return original(raft, change)

    patch.setattr(RaftReplicator, "change_membership", change_membership)
    patch.setattr(member_changes, "membership_after", membership_after)


def a_change_is_in_force_when_it_is_committed(patch: pytest.MonkeyPatch) -> None:
    """4.1: a change takes effect only once it is committed."""

    def adopt_membership(self: Any) -> None:
        journal, known = self.log, self.log._memberships
        late = [each for each in known if each[0] <= max(self.commit_index, journal.base_index)]
        journal._memberships = late or known[:1]
        try:
            original(self)
        finally:
            journal._memberships = known

    original = Raft.adopt_membership
    patch.setattr(Raft, "adopt_membership", adopt_membership)


def a_snapshot_names_the_initial_members(patch: pytest.MonkeyPatch) -> None:
    """Every snapshot contains the first membership of the log."""
    patch.setattr(Journal, "membership_at", lambda self, _index: self._memberships[0][1])


def who_came_back_is_taken_to_have_its_log(patch: pytest.MonkeyPatch) -> None:
    """Rejoining: acks of the lost directory count for the new one."""
    original = Raft.adopt_membership

    def adopt_membership(self: Any) -> None:
        before = {peer: one.match_index for peer, one in self.progress.items()}
        original(self)
        for peer in self.peers:
            if before.get(peer):
                self.progress[peer].match_index = before[peer]

    patch.setattr(Raft, "adopt_membership", adopt_membership)


def who_came_back_cannot_lead_those_who_were_away(patch: pytest.MonkeyPatch) -> None:
    """Rejoining: a follower with an old membership ignores a leader with a new directory."""
    original = Raft._accepts

    def accepts(self: Any, sender: NodeName, kind: str) -> bool:
        member = self.membership.find(sender)
        if member is not None and not self.is_leader and not self.directory.is_admitted(member):
            return kind in ("join", "not_member", "stale")
        return original(self, sender, kind)

    patch.setattr(Raft, "_accepts", accepts)


def newcomers_vote_before_they_have_the_log(patch: pytest.MonkeyPatch) -> None:
    """4.2.1: a new member is a voter at once, before it has the log."""
    original = member_changes._with_added

    def added(membership: Membership, member: Any) -> Membership | None:
        return original(membership, replace(member, standing=Standing.VOTER))

    patch.setattr(member_changes, "_with_added", added)


def changing(seed: int) -> World:
    """Returns a simulation with many member changes."""
    rng = random.Random(seed)
    faults = ("kill", "kill_leader", "isolate_leader", "partition", "power_loss_all", "snapshot")
    profile = Profile(
        nodes=rng.choice((3, 3, 5)),
        spares=2,
        duration_s=30.0,
        delay_s=0.002,
        jitter_s=0.01,
        snapshots=SnapshotPolicy(rng.choice((10, 40, 20_000)), entries_kept=3),
        faults=(*faults, *["change_members"] * 6),
        fault_interval_s=0.5,
        think_s=0.2,
        deadline_s=0.5,
    )
    return World(seed, profile=profile)


def rejoining(seed: int) -> World:
    """Returns a simulation in which members often have damaged files and rejoin."""
    rng = random.Random(seed)
    faults = ("kill", "kill_leader", "isolate_leader", "partition", "power_loss_all", "snapshot")
    profile = Profile(
        nodes=rng.choice((3, 5)),
        duration_s=30.0,
        delay_s=0.002,
        jitter_s=0.02,
        snapshots=SnapshotPolicy(rng.choice((10, 40, 20_000)), entries_kept=3),
        faults=(*faults, "rejoin", "rejoin", "rejoin"),
        fault_interval_s=0.5,
        think_s=0.2,
        deadline_s=0.5,
    )
    return World(seed, profile=profile)


def whatever_is_committed_there_is_the_change(patch: pytest.MonkeyPatch) -> None:
    """F11: a change counts as done once any entry is committed at its index."""
    patch.setattr(member_changes, "_still_leads", lambda raft, term: raft.term >= term)
    patch.setattr(member_changes, "_check_entry_is_ours", lambda *_: None)


MEMBERSHIP_PLANTS: tuple[tuple[Plant, Kind, range], ...] = (
    (changes_overlap, changing, range(60)),
    (non_voters_count, changing, range(30)),
    (a_removed_leader_counts_itself, changing, range(30)),
    (a_change_is_in_force_when_it_is_committed, changing, range(60)),
    (a_snapshot_names_the_initial_members, changing, range(30)),
    (newcomers_vote_before_they_have_the_log, changing, range(70, 100)),
    (who_came_back_is_taken_to_have_its_log, rejoining, range(80, 110)),
    (who_came_back_cannot_lead_those_who_were_away, rejoining, range(60)),
    (whatever_is_committed_there_is_the_change, changing, range(60)),
)
"""Each bug, the kind of simulation that shows it, and the seeds of which one must find it.

`changes_come_before_the_term_has_begun` needs a scripted scenario (`test_simulation_members.py`).
"""
