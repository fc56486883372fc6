"""Bugs of commits by followers and of elections, as patches. The simulator must find each of them.

"One round trip" and "Elections" in replication/DESIGN.md give the rules. See also
`planted_bugs.py`.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial

from by_hand import append, isolate, reconnect
from membership_bugs import changing, rejoining

from chaos.simulation.disk import DiskSpeed
from chaos.simulation.failovers import Failover, Trouble
from chaos.simulation.profile import Profile
from chaos.simulation.world import World
from rendezvous_raft.cluster.replication.raft.rules import raft
from rendezvous_raft.cluster.replication.raft.rules.pre_votes import PreVotes
from rendezvous_raft.cluster.replication.raft.rules.raft import Raft
from rendezvous_raft.cluster.replication.raft.rules.timeouts import Timeouts


def the_read_index_is_the_commit_index(patch):
    original = Raft._add_read

    def add_read(self, read_id, reader):
        announced, self.announced_index = self.announced_index, 0
        try:
            return original(self, read_id, reader)
        finally:
            self.announced_index = announced

    patch.setattr(Raft, "_add_read", add_read)


def _deceive(patch, method, question, make_answer):
    """Lets one method of the rules get a wrong answer from its log."""
    original = getattr(Raft, method)

    def deceived(self):
        setattr(self.log, question, make_answer(self))
        try:
            return original(self)
        finally:
            delattr(self.log, question)

    patch.setattr(Raft, method, deceived)


def the_leader_announces_what_is_not_synced(patch):
    _deceive(patch, "advance_announcement", "durable_index", lambda self: self.log.last_index)


def a_follower_counts_what_is_not_synced(patch):
    _deceive(patch, "_commit_as_pair", "durable_index", lambda self: self.log.last_index)


def a_follower_commits_an_earlier_term(patch):
    """Figure 8 of the Raft paper."""
    patch.setattr(raft, "APPEND_ENTRIES_MAX", 1)
    _deceive(patch, "_commit_as_pair", "term_at", lambda self: lambda _index: self.term)


def an_announcement_outlives_its_term(patch):
    original = Raft._become_follower

    def become_follower(self, term, leader):
        announced = self.announced_index
        original(self, term, leader)
        self.announced_index = announced

    patch.setattr(Raft, "_become_follower", become_follower)


def the_answer_to_a_read_outlives_its_term(patch):
    patch.setattr(raft, "_TERM_IS_IRRELEVANT", (*raft._TERM_IS_IRRELEVANT, "read_reply"))


def a_non_voter_counts_itself(patch):
    def commit_as_pair(self):
        index = min(self.announced_index, self.log.durable_index(), self._verified_index())
        if self.log.term_at(index) == self.term and self.log.membership_index <= self.commit_index:
            self._commit_up_to(index)

    patch.setattr(Raft, "_is_pair_with", lambda self, _peer: self._two_are_a_majority)
    patch.setattr(Raft, "_commit_as_pair", commit_as_pair)


def a_new_directory_counts_for_the_lost_one(patch):
    """The same patch, for a member that has lost its membership with its files."""
    a_non_voter_counts_itself(patch)


def two_of_four_are_a_majority(patch):
    def holds(self):
        return len(self.voters) <= 3 and self.log.membership_index <= self.commit_index

    patch.setattr(Raft, "_two_are_a_majority", property(holds))


def a_fourth_voter_counts_only_once_committed(patch):
    def holds(self):
        return len(self.log.membership_at(self.commit_index).voters()) in (2, 3)

    patch.setattr(Raft, "_two_are_a_majority", property(holds))


def crossing_candidates_both_continue(patch):
    patch.setattr(PreVotes, "refuses", lambda *_, **__: False)
    patch.setattr(PreVotes, "support", lambda *_, **__: None)


def members_wait_for_a_candidate_that_cannot_win(patch):
    original = PreVotes.support

    def support(self, candidate, *, now_s, step_s):
        self._favourite = None
        return original(self, candidate, now_s=now_s, step_s=4 * step_s)

    patch.setattr(PreVotes, "support", support)


def timeouts_ignore_the_disks(patch):
    patch.setattr(Timeouts, "_disk_s", lambda _self: 0.0)


def distant(seed, **changes):
    """Returns a simulation of busy, distant members with uneven disks and changing leaders."""
    profile = Profile(
        duration_s=12.0,
        quiet_s=4.0,
        rtt_max_s=0.06,
        disk=DiskSpeed(0.01, 1.0),
        faults=("isolate_leader", "cut_one_way", "slow_link", "transfer", "power_loss"),
        fault_interval_s=0.4,
        clients=9,
        think_s=0.03,
        deadline_s=0.5,
    )
    return World(seed, profile=replace(profile, **changes))


class ReturningLeader(World):
    """A leader announces many entries that nobody receives, and returns as a follower."""

    def __init__(self, seed):
        super().__init__(seed, profile=Profile(disk=DiskSpeed(0.01, 1.0), think_s=0.1))

    def run(self):
        with self.session():
            self.begin()
            self.advance(3.0)
            leader = self.leader()
            isolate(self, leader)
            append(leader, 100)
            self.advance(2.0)
            reconnect(self, leader)
            self.clients.begin()
            self.advance(2.0)
        return self.report()


REGION_PLANTS = (
    (the_read_index_is_the_commit_index, distant, range(20)),
    (the_leader_announces_what_is_not_synced, distant, range(5)),
    (a_follower_counts_what_is_not_synced, distant, range(5)),
    (a_follower_commits_an_earlier_term, distant, range(40)),
    (an_announcement_outlives_its_term, ReturningLeader, range(5)),
    (the_answer_to_a_read_outlives_its_term, distant, range(40)),
    (a_non_voter_counts_itself, changing, range(20)),
    (a_new_directory_counts_for_the_lost_one, rejoining, range(30)),
    (two_of_four_are_a_majority, partial(distant, nodes=4), range(5)),
    (a_fourth_voter_counts_only_once_committed, changing, range(20)),
    (crossing_candidates_both_continue, Failover, range(20)),
    (
        members_wait_for_a_candidate_that_cannot_win,
        partial(Failover, nodes=5, trouble=Trouble.BEST_IS_DEAF),
        range(20),
    ),
    (timeouts_ignore_the_disks, partial(Failover, trouble=Trouble.SLOW_DISKS), range(20)),
)
"""Each bug, the kind of simulation that shows it, and the seeds of which one must find it.

Grants without their rivals split a vote too rarely for a seed. `test_rules_crossing.py` shows that.
"""
