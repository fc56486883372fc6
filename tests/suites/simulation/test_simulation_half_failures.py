"""Members that half work: slow disks, damaged snapshots, other histories and other states."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest
from by_hand import append, cluster, followers, isolate, term, write

from chaos.simulation.disk import DiskSpeed
from chaos.simulation.host import Host
from chaos.simulation.two_histories import TwoHistories
from chaos.simulation.world import World
from rendezvous_raft.cluster.replication import store
from rendezvous_raft.cluster.replication.raft.snapshot_transfer import SnapshotPolicy
from rendezvous_raft.cluster.replication.raft.tools.verify import verify_directory
from rendezvous_raft.protocol.consensus import ClusterStatus
from rendezvous_raft.protocol.membership import AddMember
from rendezvous_raft.types import Standing

OFTEN = SnapshotPolicy(check_interval_s=0.5)


def status(host: Host) -> ClusterStatus:
    return host.running.engine.status()


def keep_writing(world: World, host: Host, seconds: int) -> None:
    for _ in range(5 * seconds):
        write(world, host, 1)
        world.advance(0.2)


def writes_quickly(world: World, host: Host) -> bool:
    (tried,) = write(world, host, 1)
    world.advance(0.1)
    return tried.acknowledged


def diverged(world: World) -> list[Host]:
    return [host for host in world.hosts if host.process and status(host).diverged]


def corrupt(world: World, host: Host) -> None:
    """Changes one field of the last open request. The judge would notice before the members."""
    world.judge.only = ("every exception is caught",)
    [*host.running.engine.machine.state.open_order.values()][-1].at_ms += 1


@pytest.mark.parametrize(("nodes", "sync_s"), [(3, 0.2), (3, 0.8), (5, 0.8)])
def test_a_leader_with_a_slow_disk_hands_over(nodes: int, sync_s: float) -> None:
    with cluster(nodes=nodes, ends_well=False) as world:
        slow, other = world.leader(), followers(world)[0]
        slow.disk.speed = DiskSpeed(sync_s, 0.0)
        keep_writing(world, other, 4)
        assert world.leader() is not slow
        assert status(slow).slow_disk_handovers == 1
        assert writes_quickly(world, other)


@pytest.mark.parametrize("slow_followers", [1, 2])
def test_a_slow_leader_stays_if_every_majority_is_slow(slow_followers: int) -> None:
    with cluster(ends_well=False) as world:
        leader, before = world.leader(), term(world.leader())
        for host in (leader, *followers(world)[:slow_followers]):
            host.disk.speed = DiskSpeed(0.17, 0.1)
        keep_writing(world, leader, 20)
        assert (world.leader(), term(leader)) == (leader, before)


def test_rare_stalls_of_the_disk_move_no_leader() -> None:
    with cluster(ends_well=False) as world:
        leader = world.leader()
        for _ in range(4):
            leader.disk.stall(0.5)
            keep_writing(world, leader, 6)
        assert world.leader() is leader


def test_a_member_with_a_hanging_disk_says_so_until_the_disk_answers() -> None:
    with cluster(ends_well=False) as world:
        leader, hung = world.leader(), followers(world)[0]
        hung.disk.stall(3.0)
        keep_writing(world, leader, 2)
        assert "disk" in str(status(hung).cut_off)
        assert status(hung).pending_sync_s == pytest.approx(2.0, abs=0.1)
        assert [one.name for one in status(leader).members if one.silent_s] == [hung.name]
        world.advance(2.0)
        assert (status(hung).cut_off, status(hung).pending_sync_s) == (None, 0.0)


def test_a_follower_knows_when_it_is_unheard_or_has_no_leader() -> None:
    with cluster(ends_well=False) as world:
        leader, (mute, other) = world.leader(), followers(world)
        world.network.cut(mute.name, leader.name)
        world.advance(1.0)
        assert status(mute).cut_off == f"the leader {leader.name} does not hear this node"
        isolate(world, mute)
        world.advance(1.5)
        assert status(mute).cut_off == "this node has no leader"
        assert (status(leader).cut_off, status(other).cut_off) == (None, None)


@pytest.mark.slow
def test_a_follower_on_a_narrow_link_is_cut_off_for_as_long_as_it_trails() -> None:
    with cluster() as world:
        leader, (late, other) = world.leader(), followers(world)
        link = world.network.link(leader.name, late.name)
        for _ in range(30):  # a queue grows, but the messages never pause
            link.slow_by_s += 0.1
            write(world, leader, 1)
            world.advance(0.2)
        keep_writing(world, leader, 6)
        for _ in range(5):
            keep_writing(world, leader, 1)
            assert status(late).cut_off == "receiving the leader's entries late"
            assert (status(leader).cut_off, status(other).cut_off) == (None, None)
        link.slow_by_s = 0.0
        world.advance(4.0)
        assert status(late).cut_off is None


def test_a_member_that_applies_too_slowly_is_cut_off_by_time_and_by_count() -> None:
    with cluster() as world:
        leader, slow = world.leader(), followers(world)[0]
        slow.running.engine._lag_max = 50
        slow.running.engine._turns._apply_slice = lambda: False
        keep_writing(world, leader, 1)
        assert status(slow).cut_off is None
        keep_writing(world, leader, 2)
        assert status(slow).cut_off == "applying a backlog"
        append(leader, 50)
        world.advance(0.2)
        assert status(slow).cut_off == "further behind than ready_lag_max"
        del slow.running.engine._turns._apply_slice
        keep_writing(world, leader, 1)
        assert status(slow).cut_off is None


@pytest.mark.parametrize("power", [False, True])
@pytest.mark.parametrize("has_led", [False, True])
def test_a_member_that_restarts_alone_has_what_it_knew_to_be_committed(power, has_led) -> None:
    with cluster() as world:
        alone = world.leader() if has_led else followers(world)[0]
        keep_writing(world, alone, 1)
        isolate(world, alone)
        write(world, alone, 3)  # a leader stores them, but cannot commit them
        world.advance(3.0)
        before = status(alone).revision
        alone.kill(power=power)
        alone.start()
        world.advance(1.0)
        assert status(alone).revision == before >= 5


@pytest.mark.parametrize("is_needed", [True, False])
@pytest.mark.parametrize(
    "damage", [("flip_bit", 100), ("flip_bit", 4000), ("cut", 300), ("cut", 0), ("lose",)], ids=str
)
def test_a_damaged_snapshot_is_written_again(damage: tuple[Any, ...], is_needed: bool) -> None:
    policy = SnapshotPolicy(entries_kept=0, verify_interval_s=600.0 if is_needed else 2.0)
    with cluster(snapshots=policy, ends_well=False) as world:
        leader, (away, other) = world.leader(), followers(world)
        host = leader if is_needed else other
        away.kill(power=False)
        keep_writing(world, leader, 2)
        host.run(host.running.engine.take_snapshot, lambda task: task.result())
        world.advance(0.5)
        append(leader, len(damage) % 2 + (damage[-1] == 100))  # some new files get another name
        path = max(path for path in host.disk.memory.paths() if path.suffix == ".snapshot")
        getattr(host.disk.memory, damage[0])(path, *damage[1:])
        away.start()
        world.advance(4.0)
        assert (status(host).damaged_snapshots, status(host).damaged_snapshot) == (1, None)
        assert writes_quickly(world, away)
        host.kill(power=True)
        assert not verify_directory(path.parent, store.STORE, host.disk.memory).problems


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(16))
def test_a_second_history_is_noticed_and_the_first_one_kept(seed: int) -> None:
    world = TwoHistories(seed)
    assert not world.run().violations
    if not world.copy_is_older:
        assert set(world.stopped) == set(world.holders), "the majority serves on"


@pytest.mark.parametrize(("nodes", "is_leader"), [(3, False), (3, True), (5, True)])
def test_a_member_with_another_state_stops_until_it_rejoins(
    nodes: int, is_leader: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(store, "PART_BYTES", 4000)
    with cluster(nodes=nodes, snapshots=OFTEN, ends_well=False) as world:
        odd, other = world.leader() if is_leader else followers(world)[0], followers(world)[1]
        keep_writing(world, other, 4)
        assert store.STORE.count_parts(odd.running.engine.machine) > 1
        assert status(world.leader()).state_checks
        halts: list[str] = []
        odd.running.engine.set_halt_listener(halts.append)
        corrupt(world, odd)
        world.advance(8.0)
        assert halts == [status(odd).halted]

        odd.kill(power=True)
        odd.start()
        world.advance(3.0)
        assert diverged(world) == [odd]
        assert "a majority of the voters" in str(status(odd).cut_off)
        assert odd.running.engine.last_turn_s == odd.running.loop.time(), "it counts as live"
        assert [one.name for one in status(world.leader()).members if one.diverged] == [odd.name]
        assert writes_quickly(world, other)

        odd.kill(power=False)
        odd.rejoin()
        odd.start()
        world.advance(6.0)
        assert not any(one.diverged for one in status(world.leader()).members)
        assert writes_quickly(world, odd)


def test_without_a_majority_the_state_of_the_leader_counts() -> None:
    with cluster(snapshots=OFTEN, ends_well=False) as world:
        away, other = followers(world)
        keep_writing(world, other, 2)
        away.kill(power=False)
        corrupt(world, other)
        world.advance(4.0)
        assert diverged(world) == [other]
        assert "no majority" in str(status(other).diverged)


@pytest.mark.parametrize("ally", ["nobody", "leader", "follower"])
def test_a_non_voter_is_compared_but_has_no_say_in_which_state_is_right(ally: str) -> None:
    with cluster(spares=1, snapshots=OFTEN, ends_well=False) as world:
        leader, (follower, other, non_voter) = world.leader(), followers(world)
        non_voter.start()
        change = AddMember(replace(non_voter.config, standing=Standing.NON_VOTER))
        deadline_s = leader.running.loop.time() + 5
        leader.run(
            lambda: leader.running.engine.change_membership(change, deadline_s=deadline_s),
            lambda task: task.result(),
        )
        keep_writing(world, leader, 3)
        if ally == "follower":
            other.kill(power=False)  # The two wrong states then outnumber the right one.
        odd = [*{"nobody": [], "leader": [leader], "follower": [follower]}[ally], non_voter]
        for host in odd:
            corrupt(world, host)
        world.advance(6.0)
        assert diverged(world) == odd


def hold_digests(host: Host) -> Callable[[], object]:
    """Lets a member seem to compute its digests until the returned function is called."""
    raft, held = host.running.raft, []
    report_state = raft.report_state

    def hold(report: Any) -> None:
        held.append(report)
        report_state({**report, "digest": 0})

    def release() -> None:
        raft.report_state = report_state
        report_state(held[-1])

    raft.report_state = hold
    return lambda: host.running.loop.post(release)


def test_the_verdict_waits_for_a_slow_member_whose_digest_decides() -> None:
    with cluster(snapshots=OFTEN, ends_well=False) as world:
        leader, slow = world.leader(), followers(world)[0]
        keep_writing(world, leader, 1)
        release = hold_digests(slow)
        corrupt(world, leader)
        world.advance(4.0)
        assert diverged(world) == []
        release()
        world.advance(3.0)
        assert diverged(world) == [leader]


def test_a_verdict_spares_a_member_that_is_still_computing() -> None:
    with cluster(nodes=5, snapshots=OFTEN, ends_well=False) as world:
        leader, (slow, odd, *_) = world.leader(), followers(world)
        keep_writing(world, leader, 1)
        hold_digests(slow)
        world.network.cut(slow.name, leader.name)  # so the leader does not wait for it
        corrupt(world, odd)
        world.advance(4.0)
        assert diverged(world) == [odd]
        assert status(slow).applied_index >= status(odd).applied_index, "it has the verdict"


def test_a_second_incident_is_confirmed_and_judged_like_the_first() -> None:
    with cluster(nodes=5, snapshots=OFTEN, ends_well=False) as world:
        leader, (first, second, *_) = world.leader(), followers(world)
        keep_writing(world, leader, 1)
        corrupt(world, first)
        world.advance(3.0)
        raft = second.running.raft
        report_state = raft.report_state

        def wrong_once(report: Any) -> None:
            if report["digest"]:
                raft.report_state, report = report_state, {**report, "digest": 1}
            report_state(report)

        raft.report_state = wrong_once
        world.advance(3.0)
        assert raft.report_state is not wrong_once
        assert diverged(world) == [first]
        corrupt(world, second)
        world.advance(3.0)
        assert diverged(world) == [first, second]
        assert writes_quickly(world, leader)
