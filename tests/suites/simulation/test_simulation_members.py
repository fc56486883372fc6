"""Scripted scenarios with member changes and lost directories."""

from __future__ import annotations

from dataclasses import replace

import pytest
from by_hand import cluster, followers, isolate, reconnect, write
from membership_bugs import changes_come_before_the_term_has_begun

from chaos.simulation.host import Host
from chaos.simulation.profile import Profile
from chaos.simulation.world import World
from rendezvous_raft.cluster.server.api.health import _raft_detail
from rendezvous_raft.errors import Unavailable
from rendezvous_raft.protocol.limits import RaftTimers
from rendezvous_raft.protocol.membership import AddMember, MembershipChange, RemoveMember
from rendezvous_raft.types import NodeName, Standing

STEP_S = 0.0002
"""Shorter than the delay of any message."""
PATIENT = RaftTimers(heartbeat_s=0.1, election_min_s=3.0, election_max_s=6.0)


def order(host: Host, change: MembershipChange, timeout_s: float = 5.0) -> list[object]:
    """Requests a member change. The list gets None or the exception once the call ends."""
    outcome: list[object] = []
    deadline_s = host.running.loop.time() + timeout_s
    host.run(
        lambda: host.running.engine.change_membership(change, deadline_s=deadline_s),
        lambda task: outcome.append(task.exception()),
    )
    return outcome


def standing(world: World, name: str) -> Standing | None:
    """Returns the standing of a member in the committed membership, or None."""
    member = world.judge.electorate.committed.find(name)
    return None if member is None else member.standing


def cut(world: World, *pairs: tuple[Host, Host]) -> None:
    for sender, receiver in pairs:
        world.network.cut(sender.name, receiver.name)


def _two_leaders_change_the_members(world: World) -> tuple[Host, bool]:
    """Plays the scenario of Ongaro, "bug in single-server membership changes", 2015.

    The names are those of that text. S1 adds S5 and reaches no other node. S3 and S4 elect S2,
    which removes S1 with the vote of S3 alone. Then S1 reaches S4 and S5 again.

    Returns:
        S1, and whether the removal was reported as done.
    """
    world.advance(10.0)
    s1, *rest = world.leader(), *followers(world)[:-1]
    s5 = world.hosts[-1]
    cut(world, (s5, s1))  # S1 cannot hear S5, so it cannot see that S5 has caught up.
    s5.start()
    joining = replace(s5.config, standing=Standing.JOINING)
    assert order(s1, AddMember(joining)) == []
    world.advance(3.0)
    assert standing(world, s5.name) is Standing.JOINING
    world.network.restore(s5.name, s1.name)
    # The connection takes as long as an election timeout, so the others hear S1 until then.
    while not s1.running.raft.progress[s5.name].match_index:
        world.advance(STEP_S)
    assert s5.name not in s1.running.raft.log.membership.voters()
    for other in rest:
        cut(world, (s1, other), (other, s1), (other, s5), (s5, other))
    ours, theirs = s1.running.raft.log, s5.running.raft.log
    while s5.name not in ours.membership.voters() or theirs.membership != ours.membership:
        world.advance(STEP_S)
        assert s1.is_leader
    isolate(world, s1)
    s2, s3, s4 = _elect_one_of(world, rest)
    removing = order(s2, RemoveMember(NodeName(s1.name)), timeout_s=1.0)
    world.advance(2.0)
    (refusal,) = removing
    for away in (s2, s3):
        isolate(world, away)
    for a, b in ((s1, s4), (s1, s5), (s4, s5)):
        world.network.restore(a.name, b.name)
        world.network.restore(b.name, a.name)
    world.advance(40.0)
    return s1, refusal is None


def _elect_one_of(world: World, rest: list[Host]) -> tuple[Host, Host, Host]:
    """Returns the new leader, the node that still hears it, and the node that only voted for it."""
    while True:
        world.advance(STEP_S)
        for s2 in rest:
            term = s2.running.raft.term
            s3, s4 = (host for host in rest if host is not s2)
            votes = [host.record.votes.get(term) for host in (s3, s4)]
            if votes == [s2.name, s2.name]:
                cut(world, (s2, s4), (s3, s4))
                while not s2.is_leader:
                    world.advance(STEP_S)
                return s2, s3, s4


def test_no_change_before_the_leader_has_committed_in_its_term() -> None:
    with cluster(nodes=4, spares=1, timers=PATIENT, quiet_s=20.0) as world:
        s1, removed = _two_leaders_change_the_members(world)
        assert not removed
        assert standing(world, s1.name) is Standing.VOTER
        s5 = world.hosts[-1]
        assert standing(world, s5.name) is Standing.VOTER


def test_an_early_change_is_found_when_it_is_planted(monkeypatch: pytest.MonkeyPatch) -> None:
    changes_come_before_the_term_has_begun(monkeypatch)
    with cluster(nodes=4, spares=1, timers=PATIENT, ends_well=False) as world:
        _two_leaders_change_the_members(world)
        assert {found.invariant for found in world.judge.violations} == {"leader completeness"}
        world.judge.violations.clear()


def test_all_members_may_lose_their_files_one_after_the_other() -> None:
    with cluster() as world:
        tried = write(world, world.leader(), 20)
        world.advance(1.0)
        for host in world.hosts:
            host.kill(power=True)
            host.rejoin()
            host.start()
            world.advance(6.0)
            assert world.judge.electorate.is_settled(), f"{host.name} does not vote again"
        assert all(one.acknowledged for one in tried)
        for host in world.hosts:
            host.kill(power=True)
        for host in world.hosts:
            host.start()
        world.advance(3.0)
        assert world.leader().running.engine.machine.revision >= 20


def test_members_are_replaced_one_by_one() -> None:
    with cluster(spares=2) as world:
        tried = write(world, world.leader(), 10)
        for spare in world.hosts[3:]:
            spare.start()
            assert (
                order(world.leader(), AddMember(replace(spare.config, standing=Standing.JOINING)))
                == []
            )
            world.advance(4.0)
            assert standing(world, spare.name) is Standing.VOTER
        for gone in world.hosts[:2]:
            while world.judge.electorate.committed.find(gone.name) is not None:
                order(world.leader(), RemoveMember(NodeName(gone.name)))
                world.advance(2.0)
            gone.kill(power=False)
        assert [host.name for host in world.members()] == ["n3", "n4", "n5"]
        world.advance(1.0)
        assert all(one.acknowledged for one in tried)


def test_one_that_was_removed_disturbs_nobody() -> None:
    with cluster(nodes=5) as world:
        leader, gone, *_ = world.leader(), *followers(world)
        term = leader.running.raft.term
        isolate(world, gone)
        order(leader, RemoveMember(NodeName(gone.name)))
        world.advance(3.0)
        reconnect(world, gone)
        world.advance(5.0)
        assert standing(world, gone.name) is None
        assert world.leader() is leader
        assert leader.running.raft.term == term


@pytest.mark.parametrize("slow_by_s", [0.0, 0.07])
@pytest.mark.parametrize("way", ["new", "added again", "emptied", "non-voter"])
def test_a_member_gets_its_vote_while_nobody_writes(way, slow_by_s):
    """With slow voters, the member has the whole log before its admission is committed."""
    for seed in range(4):
        with cluster(seed, spares=1, ends_well=False) as world:
            world.advance(2.0)
            leader = world.leader()
            host = followers(world)[-1 if way in ("new", "non-voter") else 0]
            for other in followers(world):
                if other is not host:
                    world.network.link(other.name, leader.name).slow_by_s = slow_by_s
            if way == "emptied":
                host.kill(power=True)
                host.rejoin()
            if way == "added again":
                order(leader, RemoveMember(NodeName(host.name)))
            else:
                host.start()
            if way == "non-voter":
                order(leader, AddMember(replace(host.config, standing=Standing.NON_VOTER)))
            world.advance(3.0)
            if way != "emptied":
                order(leader, AddMember(replace(host.config, standing=Standing.JOINING)))
            world.advance(5.0)
            assert standing(world, host.name) is Standing.VOTER, seed
            assert leader.running.raft.is_resting, seed


@pytest.mark.parametrize("leaving", ["leader", "follower"])
def test_a_removal_that_needs_a_frozen_voter_is_refused(leaving):
    with cluster() as world:
        leader, follower, frozen = world.leader(), *followers(world)
        frozen.stop()
        world.advance(1.0)
        (shown,) = (one for one in leader.running.engine.status().members if one.problem)
        assert (shown.name, shown.connected) == (frozen.name, True)
        outcome = order(leader, RemoveMember((leader if leaving == "leader" else follower).name))
        world.advance(2.0)
        assert type(outcome[0]) is Unavailable
        assert frozen.name in outcome[0].details["next"]
        assert world.leader() is leader
        outcome = order(leader, RemoveMember(frozen.name))
        world.advance(1.0)
        assert outcome == [None]


def test_a_new_leader_does_not_count_on_its_frozen_predecessor():
    with cluster() as world:
        frozen, *others = world.leader(), *followers(world)
        frozen.stop()
        while not any(host.is_leader for host in others):
            world.advance(0.01)
        follower, leader = sorted(others, key=lambda host: host.is_leader)
        outcome = order(leader, RemoveMember(follower.name))
        world.advance(2.0)
        assert type(outcome[0]) is Unavailable
        assert leader.is_leader


@pytest.mark.parametrize("place", [0, 1])
def test_a_leader_does_not_hand_over_to_a_frozen_voter(place):
    with cluster() as world:
        leader, others = world.leader(), followers(world)
        others.pop(place).stop()
        world.advance(1.0)
        deadline_s = leader.running.loop.time() + 1.0
        leader.run(
            lambda: leader.running.engine.transfer_leadership(None, deadline_s=deadline_s),
            lambda task: task.exception(),
        )
        world.advance(0.2)
        assert others[0].is_leader


def test_the_last_voter_stays():
    with cluster(nodes=1) as world:
        outcome = order(world.leader(), RemoveMember(world.leader().name))
        world.advance(0.1)
        assert "is the last voter" in str(outcome[0])


def readiness(node):
    return _raft_detail(node.running.engine.status())


@pytest.mark.parametrize("stall_s", [1.0, 2.9, 3.1, 10.0])
def test_two_members_are_both_ready_only_once_one_has_stored_the_start_of_the_other(stall_s):
    with cluster(ends_well=False) as world:
        restarted, slow = followers(world)
        restarted.kill(power=False)
        slow.disk.stall(stall_s)
        restarted.start()
        world.advance(0.5)
        for _ in range(round((stall_s - 0.6) / 0.05)):
            assert {readiness(restarted), readiness(slow)} != {"ok"}
            world.advance(0.05)
        world.advance(3.0)
        assert readiness(restarted) == readiness(slow) == "ok"
        assert all(inbound.sender for inbound in slow.running.engine._links._inbound)


def test_a_stalled_disk_keeps_only_its_own_member_from_being_ready():
    with cluster(ends_well=False) as world:
        restarted, slow = followers(world)
        restarted.kill(power=False)
        slow.disk.stall(60.0)
        restarted.start()
        world.advance(0.8)
        assert readiness(restarted) == "connecting to the other members"
        assert readiness(slow) == f"the leader {world.leader().name} does not hear this node"
        world.advance(6.0)
        assert readiness(restarted) == readiness(world.leader()) == "ok"
        assert readiness(slow) == "the disk of this node hangs, or is too slow"


@pytest.mark.slow
def test_the_operator_promotes_non_voters() -> None:
    profile = Profile(
        spares=2, duration_s=20.0, faults=("change_members",), fault_interval_s=0.2, clients=1
    )
    report = World(0, profile=profile).run()
    assert not report.violations
    assert report.counts["promoted non-voters"] >= 3
