"""Clusters whose data directories are emptied, replaced by old copies, or cloned."""

from __future__ import annotations

from dataclasses import replace

import pytest
from by_hand import QUIET, cluster, followers, isolate, write
from identity_bugs import (
    ACCIDENTS,
    a_cluster_is_bootstrapped_in_one_round,
    a_log_may_go_back,
    every_directory_counts,
)

from chaos.simulation.world import World


@pytest.mark.parametrize(
    "name",
    [pytest.param(one, marks=[pytest.mark.long] * (at % 2)) for at, one in enumerate(ACCIDENTS)],
)
@pytest.mark.slow
def test_accidents_with_directories_lose_nothing(name: str) -> None:
    kind, seeds = ACCIDENTS[name]
    for seed in seeds:
        violations = kind(seed).run().violations
        assert not violations, f"seed {seed}: {violations[0]}"


def _an_initial_member_is_emptied(world: World) -> None:
    """The second node is emptied after the first one has heard all members, and the third has not.

    From then on, the first one is cut off.
    """
    n1, n2, n3 = world.hosts
    n1.start()
    n3.start()
    world.advance(1.0)
    isolate(world, n3)
    n2.start()
    world.advance(1.0)
    world.faults.operator.empty_directories([n2])
    isolate(world, n1)
    world.network.restore(n2.name, n3.name)
    world.network.restore(n3.name, n2.name)
    world.advance(10.0)


def test_an_initial_member_may_be_emptied_while_the_others_agree() -> None:
    world = World(1, profile=QUIET)
    with world.session():
        _an_initial_member_is_emptied(world)
        assert not any(host.is_up for host in world.hosts)
        world.heal()
        world.settle()
    assert not world.judge.violations


def test_a_bootstrap_in_one_round_is_found_when_it_is_planted(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    a_cluster_is_bootstrapped_in_one_round(monkeypatch)
    world = World(1, profile=QUIET)
    with world.session():
        _an_initial_member_is_emptied(world)
    assert [found.invariant for found in world.judge.violations] == [
        "no second cluster is bootstrapped beside a living one"
    ]


def test_an_emptied_member_comes_back_without_an_operator() -> None:
    with cluster() as world:
        world.advance(1.0)
        world.faults.operator.empty_directories(followers(world)[:1])
        world.advance(10.0)
        assert world.judge.electorate.is_settled()


def test_an_emptied_majority_elects_nobody() -> None:
    with cluster(ends_well=False) as world:
        tried = write(world, world.leader(), 20)
        world.advance(1.0)
        assert all(one.acknowledged for one in tried)
        world.faults.operator.empty_directories(world.hosts[:2])
        world.advance(20.0)
        assert not any(host.is_leader for host in world.hosts)
        assert world.hosts[2].record.stable.last >= world.judge.last_committed


def _a_follower_goes_back(world: World) -> None:
    """No other node has heard of a later process, but the leader knows a longer log."""
    leader, follower = world.leader(), followers(world)[0]
    copy = follower.copy_directory()
    tried = write(world, leader, 20)
    world.advance(1.0)
    assert all(one.acknowledged for one in tried)
    follower.kill(power=False)
    follower.put_back(copy)
    follower.start()
    world.advance(10.0)
    assert world.leader() is leader


def test_a_leader_notices_that_a_follower_went_back() -> None:
    with cluster() as world:
        _a_follower_goes_back(world)
        assert world.judge.electorate.is_settled()


@pytest.mark.slow
def test_a_log_that_may_go_back_is_found_when_it_is_planted(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    a_log_may_go_back(monkeypatch)
    with cluster(ends_well=False) as world:
        _a_follower_goes_back(world)
        world.heal()
        world.settle()
        assert [found.invariant for found in world.judge.violations] == [
            "every node accepts writes after the faults"
        ]
        world.judge.violations.clear()


def _a_replaced_directory_returns(world: World) -> None:
    """A member's former directory starts again, and an election needs that member's vote."""
    world.advance(1.0)
    leader, follower = world.leader(), followers(world)[0]
    copy = follower.copy_directory()
    world.faults.operator.empty_directories([follower])
    world.advance(10.0)
    assert world.judge.electorate.is_settled()
    leader.kill(power=False)
    follower.kill(power=False)
    follower.put_back(copy)
    follower.start()
    world.advance(10.0)


def test_the_vote_of_a_replaced_directory_elects_nobody() -> None:
    with cluster(ends_well=False) as world:
        _a_replaced_directory_returns(world)
        assert not any(host.is_leader for host in world.hosts)


def test_a_vote_of_any_directory_is_found_when_it_is_planted(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    every_directory_counts(monkeypatch)
    with cluster(ends_well=False) as world:
        _a_replaced_directory_returns(world)
        broken = [found.invariant for found in world.judge.violations]
        assert "a new data directory votes only after it was admitted" in broken
        world.judge.violations.clear()


def test_a_cluster_that_lost_everything_begins_anew() -> None:
    with cluster() as world:
        tried = write(world, world.leader(), 20)
        world.advance(1.0)
        assert all(one.acknowledged for one in tried)
        world.faults.operator.empty_directories(world.hosts)
        world.advance(5.0)
        assert world.leader().running.engine.machine.revision == 0


def test_a_recovered_member_continues_with_all_of_its_log() -> None:
    with cluster() as world:
        world.advance(1.0)
        survivor, *lost = followers(world)
        tried = write(world, world.leader(), 20)
        world.advance(1.0)
        operator, revision = world.faults.operator, survivor.running.engine.machine.revision
        identity = survivor.running.engine.identity
        operator.empty_directories([world.leader(), *lost])
        world.advance(5.0)
        operator.recover()
        world.advance(10.0)
        assert all(one.acknowledged for one in tried)
        assert world.judge.electorate.is_settled()
        assert {host.running.engine.identity for host in world.hosts} != {identity}
        assert min(host.running.engine.machine.revision for host in world.hosts) >= revision


def test_an_operator_bootstraps_a_cluster_without_an_initial_member_that_does_not_start() -> None:
    with cluster(is_one_absent=True, inits=True) as world:
        world.advance(20.0)
        assert len(world.judge.electorate.committed.voters()) == len(world.hosts)
        assert world.judge.electorate.is_settled()


def test_an_initial_member_that_never_starts_may_prevent_the_bootstrap() -> None:
    report = World(1, profile=replace(QUIET, is_one_absent=True)).run()
    assert not report.violations
