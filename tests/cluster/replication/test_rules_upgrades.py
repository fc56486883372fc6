"""Clusters that versions before the cluster identity bootstrapped, on the bench.

Their first membership names no directories and no identity. The leader adds both, as soon as that
is safe and every member can read it.
"""

from __future__ import annotations

import pytest
from bench_members import agreed, config_at

from chaos.benches.raft_bench import RaftBench


@pytest.fixture
def bench() -> RaftBench:
    """Three members that an older version bootstrapped. Nobody leads yet."""
    return RaftBench("a", "b", "c", by_older_version=True)


def test_the_leader_names_the_initial_directories(bench: RaftBench) -> None:
    bench.elect("a")
    bench.live(0.2)
    assert {m.name: m.incarnation for m in agreed(bench).members} == {"a": 1, "b": 2, "c": 3}
    assert agreed(bench).voters() == ("a", "b", "c")


def test_a_new_directory_counts_for_nothing_before_it_is_let_in(bench: RaftBench) -> None:
    """The membership names no directory of c, and the lost one may have voted in a later term."""
    bench.cut("c")
    for name in ("a", "b"):
        bench.crash(name)  # what they heard from the lost directory is forgotten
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
    bench.live(3)
    assert bench["c"].applied == bench["a"].applied == [b"x"]
    assert agreed(bench).voters() == ("a", "b", "c")
