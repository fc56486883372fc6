"""Clusters that versions before the cluster identity bootstrapped, on the bench.

Their first membership names no directories and no identity. The leader adds both, as soon as that
is safe and every member can read it.
"""

from __future__ import annotations

import pytest
from bench_members import agreed, config_at

from chaos.benches.raft_bench import RaftBench
from rendezvous_raft.types import NodeName


def upgraded(bench: RaftBench, name: str) -> None:
    """Tells the others that a member can read the identity of a cluster."""
    for other in bench.members_near(name):
        other.raft.knows_identities(NodeName(name))


@pytest.fixture
def bench() -> RaftBench:
    """Three members that an older version bootstrapped. Nobody leads yet."""
    return RaftBench("a", "b", "c", by_older_version=True)


def test_the_leader_names_the_initial_directories(bench: RaftBench) -> None:
    bench.elect("a")
    bench.live(0.2)
    assert {m.name: m.incarnation for m in agreed(bench).members} == {"a": 1, "b": 2, "c": 3}
    assert agreed(bench).voters() == ("a", "b", "c")


def test_the_identity_is_written_only_when_all_members_can_read_it(bench: RaftBench) -> None:
    """An older version halts when its log contains one."""
    bench.elect("a")
    upgraded(bench, "a")
    upgraded(bench, "b")
    bench.live(3)
    assert agreed(bench).identity == 0
    upgraded(bench, "c")
    bench.live(1)
    identity = agreed(bench).identity
    assert identity != 0
    bench.elect("b")
    bench.live(1)
    assert agreed(bench).identity == identity


def test_a_member_that_disconnects_may_return_with_an_older_version(bench: RaftBench) -> None:
    bench.elect("a")
    upgraded(bench, "b")
    bench["a"].raft.peer_lost(NodeName("b"))
    upgraded(bench, "c")
    bench.live(1)
    assert agreed(bench).identity == 0


def test_a_new_directory_counts_for_nothing_before_it_is_let_in(bench: RaftBench) -> None:
    """The membership names no directory of c, and the lost one may have voted in a later term."""
    bench.cut("c")
    for name in ("a", "b"):
        bench.crash(name)  # what they heard from the lost directory is forgotten
        upgraded(bench, name)
    bench.elect("a")
    bench.live(0.2)
    assert config_at(bench, "a", "c").incarnation == 0
    bench.cut("b")
    bench.begin_anew("c", 33)
    bench.heal_between("a", "c")
    bench.propose("a", b"x")
    bench.settle()
    assert not bench["c"].is_admitted
    assert bench["a"].applied == []
    bench.heal()
    for name in ("a", "b"):
        upgraded(bench, name)
    bench.live(3)
    assert bench["c"].applied == bench["a"].applied == [b"x"]
    assert agreed(bench).voters() == ("a", "b", "c")
