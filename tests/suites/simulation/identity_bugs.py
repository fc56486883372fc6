"""Simulations with lost, old and copied data directories, and the bugs that they have to find.

The bugs are patches, as in `planted_bugs.py`. The simulator must find each of them.
"""

from __future__ import annotations

import random
from dataclasses import replace
from typing import Any

import pytest
from planted_bugs import Kind, Plant

from chaos.simulation import host
from chaos.simulation.profile import Profile
from chaos.simulation.two_histories import TwoHistories
from chaos.simulation.world import World
from rendezvous_raft.cluster.replication.raft.bootstrap import Bootstrap
from rendezvous_raft.cluster.replication.raft.gatekeeper import Gatekeeper
from rendezvous_raft.cluster.replication.raft.links.handshakes import Handshake
from rendezvous_raft.cluster.replication.raft.local_membership import LocalMembership
from rendezvous_raft.cluster.replication.raft.log.directory import BASE
from rendezvous_raft.cluster.replication.raft.log.metadata import Epoch
from rendezvous_raft.cluster.replication.raft.rules.journal import Journal
from rendezvous_raft.cluster.replication.raft.rules.peer_directory import PeerDirectory
from rendezvous_raft.cluster.replication.raft.rules.raft import Raft
from rendezvous_raft.cluster.replication.raft.snapshot_transfer import SnapshotPolicy
from rendezvous_raft.cluster.replication.raft.tools import new_cluster
from rendezvous_raft.cluster.replication.raft.tools.new_cluster import NewCluster, SavedState


def accidents(kind: str, *, first_starts_s: float = 0.0) -> Kind:
    """Returns a kind of simulation in which one accident happens again and again."""

    def make(seed: int) -> World:
        rng = random.Random(seed)
        others = ("kill", "kill_leader", "isolate_leader", "partition", "power_loss_all")
        profile = Profile(
            nodes=rng.choice((3, 5)),
            first_starts_s=first_starts_s,
            duration_s=30.0,
            delay_s=0.002,
            jitter_s=0.02,
            snapshots=SnapshotPolicy(rng.choice((10, 40, 20_000)), entries_kept=3),
            faults=(*others, "snapshot", kind, kind, kind),
            fault_interval_s=0.5,
            think_s=0.2,
            deadline_s=0.5,
        )
        return World(seed, profile=profile)

    return make


def waiting(seed: int) -> World:
    """Returns a simulation in which members are emptied or recovered, and clients wait."""
    return World(seed, profile=replace(accidents("empty")(seed).profile, use_cases=True))


def bootstrap(kind: str, interval_s: float) -> Kind:
    """Returns a kind of simulation in which an accident happens during the bootstrap."""

    def make(seed: int) -> World:
        profile = Profile(
            nodes=random.Random(seed).choice((3, 5)),
            first_starts_s=4.0,
            duration_s=8.0,
            quiet_s=3.0,
            delay_s=0.002,
            jitter_s=0.02,
            faults=("kill", "partition", "cut_one_way", kind, kind),
            fault_interval_s=interval_s,
            think_s=0.2,
            deadline_s=0.5,
        )
        return World(seed, profile=profile)

    return make


ACCIDENTS: dict[str, tuple[Kind, range]] = {
    "emptied": (accidents("empty"), range(4)),
    "emptied and recovered, with waits": (waiting, range(3)),
    "emptied, late first starts": (accidents("empty", first_starts_s=10.0), range(4)),
    "emptied while it is bootstrapped": (bootstrap("empty", 0.4), range(12)),
    "old copies": (accidents("put_back"), range(4)),
    "clones": (accidents("clone"), range(4)),
    "two clusters": (accidents("move_address"), range(4)),
    "other member lists": (bootstrap("relist", 0.1), range(20)),
}
"""Kinds of simulations, and seeds that show the faults of an engine without a cluster identity."""


def new_directories_vote(patch: pytest.MonkeyPatch) -> None:
    """A new directory takes part in the cluster that answers, although nobody let it in."""
    original = Bootstrap.hear

    def hear(self: Any, handshake: Handshake) -> None:
        if handshake.is_member and handshake.identity:
            self._finish(replace(self._listed, identity=handshake.identity), self._birth)
        else:
            original(self, handshake)

    patch.setattr(Bootstrap, "hear", hear)


def a_majority_bootstraps(patch: pytest.MonkeyPatch) -> None:
    """If a majority is new, members that do not answer count as new, too."""

    def absent(self: Any) -> frozenset[str]:
        missing = [name for name in self._names if self._is_missing(name)]
        return frozenset(missing if 2 * len(missing) < len(self._names) else ())

    patch.setattr(Bootstrap, "_absent", absent)


def a_cluster_is_bootstrapped_in_one_round(patch: pytest.MonkeyPatch) -> None:
    """A node bootstraps as soon as it knows all initial members, whatever they know."""

    def bootstrap_if_agreed(self: Any) -> None:
        initial_members = self._initial_members()
        if initial_members is not None:
            self._finish(initial_members, self._birth)

    patch.setattr(Bootstrap, "bootstrap_if_agreed", bootstrap_if_agreed)


def epochs_are_stored_after_the_welcome(patch: pytest.MonkeyPatch) -> None:
    """A caller is welcome before its epoch is on disk."""
    original = Gatekeeper.check_caller

    def check_caller(self: Any, caller: Handshake) -> int | None:
        return None if original(self, caller) is None else 0

    patch.setattr(Gatekeeper, "check_caller", check_caller)


def only_the_counter_of_an_epoch_counts(patch: pytest.MonkeyPatch) -> None:
    """Two processes with the same counter pass for one."""
    patch.setattr(Epoch, "is_outdated_by", lambda self, other: other.counter > self.counter)


def one_of_two_members_checks_its_callers(patch: pytest.MonkeyPatch) -> None:
    """Of two members, only the one with the lower name checks that they are of one cluster."""
    identity, log = Gatekeeper._check_identity, Gatekeeper._check_belongs

    def check(self: Any, caller: Handshake) -> None:
        if self._member.name < caller.name:
            identity(self, caller)
            log(self, caller)

    patch.setattr(Gatekeeper, "_check_identity", check)
    patch.setattr(Gatekeeper, "_check_belongs", lambda self, caller: None)


def an_empty_log_follows_the_settings(patch: pytest.MonkeyPatch) -> None:
    """After a restart, the settings decide who the members are until the log names some."""
    original = LocalMembership.restore

    def restore(self: Any, snapshots: Any) -> None:
        original(self, snapshots)
        journal = self.journal
        index, members = journal._memberships[0]
        if members.identity and journal.base_index == BASE[0]:
            journal._memberships[0] = index, replace(self._listed, identity=members.identity)

    patch.setattr(LocalMembership, "restore", restore)


def a_log_may_go_back(patch: pytest.MonkeyPatch) -> None:
    """A follower does not notice that it lacks entries that it acknowledged."""
    patch.setattr(Raft, "_has_lost_acknowledged", lambda self, message: False)


def two_histories_go_unnoticed(patch: pytest.MonkeyPatch) -> None:
    """After a start from an old disk, entries with the same index and term pass for equal."""
    patch.setattr(Raft, "_contradiction", lambda self, message: None)


def a_restart_forgets_what_was_committed(patch: pytest.MonkeyPatch) -> None:
    """A returning member cuts the last copy of an acknowledged write."""
    patch.setattr(Journal, "store_commit_index", lambda self, index: None)


def every_directory_counts(patch: pytest.MonkeyPatch) -> None:
    """Messages count for a member although they come from another directory."""
    patch.setattr(PeerDirectory, "is_admitted", lambda self, member: True)


def a_recovered_cluster_keeps_its_identity(patch: pytest.MonkeyPatch) -> None:
    """`recover` begins a new history under the identity of the old one."""
    original = new_cluster.begin_cluster

    def begin_cluster(*args: Any, rng: random.Random, **parts: Any) -> NewCluster:
        saved: SavedState = args[2]
        return original(*args, rng=_Repeating(saved.identity, rng), **parts)

    patch.setattr(host, "begin_cluster", begin_cluster)


class _Repeating(random.Random):
    """Returns a known identity where a new one is drawn."""

    def __init__(self, identity: int, rng: random.Random) -> None:
        super().__init__(rng.random())
        self._identity = identity

    def getrandbits(self, bits: int, /) -> int:
        return self._identity if bits == 64 else super().getrandbits(bits)


IDENTITY_PLANTS: tuple[tuple[Plant, Kind, range], ...] = (
    (new_directories_vote, accidents("empty"), range(5)),
    (a_majority_bootstraps, accidents("empty", first_starts_s=10.0), range(4, 24)),
    (epochs_are_stored_after_the_welcome, accidents("put_back"), range(5)),
    (only_the_counter_of_an_epoch_counts, accidents("clone"), range(10)),
    (one_of_two_members_checks_its_callers, accidents("move_address"), range(10)),
    (an_empty_log_follows_the_settings, bootstrap("relist", 0.1), range(30)),
    (a_recovered_cluster_keeps_its_identity, waiting, range(20)),
    (two_histories_go_unnoticed, TwoHistories, range(16)),
    (a_restart_forgets_what_was_committed, TwoHistories, range(16)),
)
"""Each bug, the kind of simulation that shows it, and the seeds of which one must find it.

Three more bugs need scripted scenarios (`test_simulation_identity.py`). Hardly any seed shows
`a_cluster_is_bootstrapped_in_one_round` or `every_directory_counts`. `a_log_may_go_back` is hidden
by the epochs, which also reveal the copies that seeds put back.
"""
