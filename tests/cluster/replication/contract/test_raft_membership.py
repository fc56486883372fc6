"""Members come, go and come back while a cluster of real engines works (F11)."""

from __future__ import annotations

import asyncio
import errno
import shutil
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from contract_cluster import CLOCK, RaftCluster, failure_of, raft_cluster, soon_s
from replicator_contract import branch
from support.waiting import until

from rendezvous_raft import errors
from rendezvous_raft.cluster.replication.observer import SilentEngineObserver
from rendezvous_raft.cluster.replication.raft import local_membership
from rendezvous_raft.cluster.replication.raft.engine import RaftReplicator
from rendezvous_raft.cluster.replication.raft.log.files import Closeable, RealFiles
from rendezvous_raft.cluster.replication.raft.log.metadata import Owner
from rendezvous_raft.cluster.replication.raft.snapshot_transfer import SnapshotPolicy
from rendezvous_raft.cluster.replication.raft.tools.rejoin import prepare_rejoin
from rendezvous_raft.cluster.replication.store import STORE
from rendezvous_raft.protocol.limits import NodeLimits, RaftTimers
from rendezvous_raft.protocol.membership import AddMember, MemberConfig, RemoveMember
from rendezvous_raft.types import NodeName, Region, Standing

pytestmark = pytest.mark.slow


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[RaftCluster]:
    async with raft_cluster(tmp_path, spare_ports=1) as cluster:
        yield cluster


def newcomer(cluster: RaftCluster, standing: Standing = Standing.JOINING) -> MemberConfig:
    (port,) = cluster.spare_ports
    return MemberConfig(NodeName("n4"), Region("ap"), f"127.0.0.1:{port}", standing=standing)


def standing(engine: RaftReplicator, name: str) -> Standing | None:
    found = [m.standing for m in engine.status().members if m.name == name]
    return found[0] if found else None


async def fill(engine: RaftReplicator, first: int, count: int) -> None:
    for number in range(first, first + count):
        await engine.propose(branch(f"b{number}"), deadline_s=soon_s())


async def test_a_member_is_added_catches_up_and_votes(cluster: RaftCluster) -> None:
    leader = await cluster.leader()
    await fill(leader, 0, 50)
    change = AddMember(newcomer(cluster))
    await leader.change_membership(change, deadline_s=soon_s())
    await leader.change_membership(change, deadline_s=soon_s())  # again: nothing to do
    joined = await cluster.start_newcomer(change.member)
    await until(lambda: standing(joined, "n4") is Standing.VOTER, "the vote of n4")
    await cluster.converged()
    assert len(joined.machine.state.branches) == 50
    await fill(joined, 50, 5)
    await cluster.converged()


async def test_a_removed_member_can_be_added_again_with_its_files(cluster: RaftCluster) -> None:
    leader = await cluster.leader()
    change = AddMember(newcomer(cluster))
    await leader.change_membership(change, deadline_s=soon_s())
    joined = await cluster.start_newcomer(change.member)
    await until(lambda: standing(leader, "n4") is Standing.VOTER, "the vote of n4")
    await leader.change_membership(RemoveMember(NodeName("n4")), deadline_s=soon_s())
    await until(lambda: joined.status().not_member, "the word that it is no member")
    await leader.change_membership(change, deadline_s=soon_s())
    await until(lambda: standing(leader, "n4") is Standing.VOTER, "the vote of n4")
    await fill(leader, 0, 5)
    await cluster.converged()


@pytest.mark.parametrize("knows_a_follower", [True, False])
async def test_a_member_that_is_added_again_follows_a_leader_that_joined_meanwhile(
    cluster, knows_a_follower
):
    leader = await cluster.leader()
    removed, *others = sorted(cluster.members, key=lambda one: one.name == leader.status().name)
    await leader.change_membership(RemoveMember(removed.name), deadline_s=soon_s())
    await until(lambda: cluster.engines[removed.name].status().not_member, "the removal")
    await leader.change_membership(AddMember(newcomer(cluster)), deadline_s=soon_s())
    joined = await cluster.start_newcomer(newcomer(cluster))
    await until(lambda: standing(joined, "n4") is Standing.VOTER, "the vote of n4")
    await fill(leader, 0, 1)
    await leader.transfer_leadership(NodeName("n4"), deadline_s=soon_s())
    await fill(joined, 1, 1)
    for other in [] if knows_a_follower else others:
        await joined.change_membership(RemoveMember(other.name), deadline_s=soon_s())
        await cluster.stop(other.name)
    again = MemberConfig(
        removed.name, removed.region, removed.raft_address, standing=Standing.JOINING
    )
    await joined.change_membership(AddMember(again), deadline_s=soon_s())
    if not knows_a_follower:  # To its old directory, the leader is a stranger.
        await until(lambda: "with an empty data directory" in str(joined.status()), "the remedy")
        await cluster.stop(removed.name)
        shutil.rmtree(cluster.directory_of(removed.name))
        await cluster.make(removed.name, members=[newcomer(cluster), again], joining=True).open()
    await until(lambda: standing(joined, removed.name) is Standing.VOTER, "its vote")
    await cluster.converged()


async def test_a_new_member_catches_up_by_a_snapshot(tmp_path: Path) -> None:
    policy = SnapshotPolicy(entries_kept=5)
    async with raft_cluster(tmp_path, spare_ports=1, snapshots=policy) as cluster:
        await _join_by_snapshot(cluster)


async def _join_by_snapshot(cluster: RaftCluster) -> None:
    leader = await cluster.leader()
    await fill(leader, 0, 50)
    await leader.take_snapshot()
    change = AddMember(newcomer(cluster, Standing.NON_VOTER))
    await leader.change_membership(change, deadline_s=soon_s())
    joined = await cluster.start_newcomer(change.member)
    await until(lambda: len(joined.machine.state.branches) == 50, "the state")
    await until(lambda: standing(joined, "n4") is Standing.NON_VOTER, "the membership")
    assert joined.status().not_member is False


async def test_the_membership_outlives_restarts_of_all(cluster: RaftCluster) -> None:
    leader = await cluster.leader()
    change = AddMember(newcomer(cluster))
    await leader.change_membership(change, deadline_s=soon_s())
    joined = await cluster.start_newcomer(change.member)
    await until(lambda: standing(joined, "n4") is Standing.VOTER, "the vote of n4")
    await leader.take_snapshot()
    names = list(cluster.engines)
    for name in names:
        await cluster.stop(name)
    for name in names:
        await cluster.restart(name)
    leader = await cluster.leader()
    assert len(leader.status().members) == 4
    await fill(leader, 0, 3)
    await cluster.converged()


async def test_the_leader_says_why_it_cannot_reach_a_member(cluster: RaftCluster) -> None:
    leader = await cluster.leader()
    change = AddMember(newcomer(cluster))
    await leader.change_membership(change, deadline_s=soon_s())

    def problem() -> str | None:
        (found,) = [member for member in leader.status().members if member.name == "n4"]
        return found.problem

    await until(lambda: problem() is not None, "the first attempt")
    assert problem() == f"{change.member.raft_address}: connection refused"
    await cluster.start_newcomer(change.member)
    await until(lambda: problem() is None, "the connection")


async def test_a_follower_is_removed_and_told(cluster: RaftCluster) -> None:
    leader = await cluster.leader()
    gone = (await cluster.followers())[0]
    name = gone.status().name
    await leader.change_membership(RemoveMember(name), deadline_s=soon_s())
    await until(lambda: gone.status().not_member, "the word that it is no member")
    term = leader.status().term
    await fill(leader, 0, 10)
    assert leader.status().term == term
    error = await failure_of(leader.change_membership(RemoveMember(name), deadline_s=soon_s()))
    assert isinstance(error, errors.NotFound)


async def test_the_leader_hands_over_before_it_is_removed(cluster: RaftCluster) -> None:
    leader = await cluster.leader()
    change = RemoveMember(leader.status().name)
    error = await failure_of(leader.change_membership(change, deadline_s=soon_s()))
    assert isinstance(error, errors.Unavailable)
    await cluster.leader()
    (successor,) = [e for e in cluster.engines.values() if e.status().leader == e.status().name]
    assert error.leader == successor.status().name != leader.status().name
    await successor.change_membership(change, deadline_s=soon_s())
    assert len(successor.status().members) == 2
    await until(lambda: leader.status().not_member, "the word that it is no member")


async def test_a_removal_that_would_stop_the_cluster_is_refused(cluster: RaftCluster) -> None:
    leader = await cluster.leader()
    down, up = await cluster.followers()
    await cluster.stop(down.status().name)
    await until(
        lambda: (
            not next(m.connected for m in leader.status().members if m.name == down.status().name)
        ),
        "the end of the link",
    )
    change = RemoveMember(up.status().name)
    error = await failure_of(leader.change_membership(change, deadline_s=soon_s()))
    assert isinstance(error, errors.Unavailable)
    assert "only 1 of 2 voters" in error.message
    assert len(leader.status().members) == 3


@pytest.mark.parametrize(
    ("changed", "error"),
    [
        ({"region": "us"}, errors.AlreadyExists),
        ({"name": "n5"}, errors.InvalidArgument),
    ],
    ids=str,
)
async def test_members_that_contradict_each_other_are_refused(
    cluster: RaftCluster, changed: dict[str, str], error: type[Exception]
) -> None:
    leader = await cluster.leader()
    member = newcomer(cluster, Standing.NON_VOTER)
    await leader.change_membership(AddMember(member), deadline_s=soon_s())
    other = MemberConfig(
        NodeName(changed.get("name", member.name)),
        Region(changed.get("region", member.region)),
        member.raft_address,
    )
    found = await failure_of(leader.change_membership(AddMember(other), deadline_s=soon_s()))
    assert isinstance(found, error)


async def test_a_follower_makes_no_changes(cluster: RaftCluster) -> None:
    follower = (await cluster.followers())[0]
    change = AddMember(newcomer(cluster))
    error = await failure_of(follower.change_membership(change, deadline_s=soon_s()))
    assert isinstance(error, errors.Unavailable)
    assert error.leader == (await cluster.leader()).status().name


async def test_a_leader_that_could_not_hand_over_was_not_removed(
    cluster: RaftCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Whether the successor takes over is unknown; that the members are the same is not."""
    # semantics: G6
    leader = await cluster.leader()
    name = leader.status().name
    monkeypatch.setattr(leader._raft, "send_timeout_now", lambda _node, chosen: None)
    soon_enough_s = asyncio.get_running_loop().time() + 0.5
    change = RemoveMember(name)
    error = await failure_of(leader.change_membership(change, deadline_s=soon_enough_s))
    assert isinstance(error, errors.Unavailable)
    assert "the members were not changed" in str(error)
    assert standing(leader, name) is Standing.VOTER


@pytest.mark.parametrize("how", ["emptied", "rejoined"])
async def test_a_node_that_lost_its_files_comes_back_by_itself(
    cluster: RaftCluster, how: str
) -> None:
    leader = await cluster.leader()
    await fill(leader, 0, 50)
    name = (await cluster.followers())[0].status().name
    await cluster.stop(name)
    if how == "emptied":
        shutil.rmtree(cluster.directory_of(name))
    else:
        prepare_rejoin(cluster.directory_of(name), Owner("contract", name))
    back = await cluster.restart(name)
    assert back.status().waiting is not None
    await until(lambda: back.status().waiting is None and back._raft.is_voter, "its vote")
    await cluster.converged()
    assert len(back.machine.state.branches) == 50
    assert back.identity == leader.identity


async def test_one_that_nobody_added_waits_and_says_so(cluster: RaftCluster) -> None:
    leader = await cluster.leader()
    joined = await cluster.start_newcomer(newcomer(cluster))
    await until(lambda: "does not list n4" in str(joined.status().waiting), "the reason")
    error = await failure_of(joined.read_barrier(deadline_s=soon_s()))
    assert isinstance(error, errors.NotReady)
    await leader.change_membership(AddMember(newcomer(cluster)), deadline_s=soon_s())
    await until(lambda: standing(joined, "n4") is Standing.VOTER, "its vote")
    assert joined.status().waiting is None


@pytest.mark.parametrize("refusals", [0, 2])
async def test_an_old_copy_of_a_directory_gives_up_its_vote_and_comes_back(
    cluster: RaftCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, refusals: int
) -> None:
    """It opens its files again, as soon as it can."""
    leader = await cluster.leader()
    name = (await cluster.followers())[0].status().name
    await cluster.stop(name)
    shutil.copytree(cluster.directory_of(name), tmp_path / "copy")
    await cluster.restart(name)
    await cluster.leader()
    await fill(leader, 0, 50)
    await cluster.converged()
    number = cluster.engines[name]._store.metadata.birth.incarnation
    await cluster.stop(name)
    shutil.rmtree(cluster.directory_of(name))
    (tmp_path / "copy").rename(cluster.directory_of(name))
    back = await cluster.restart(name)
    monkeypatch.setattr(local_membership, "REOPEN_PAUSE_S", 0)
    shortages = [OSError(errno.EMFILE, "Too many open files")] * refusals

    def lock(path: Path) -> Closeable:
        if shortages:
            raise shortages.pop()
        return RealFiles().lock(path)

    monkeypatch.setattr(back._local_membership._storage.files, "lock", lock)
    await until(lambda: back._store.metadata.birth.incarnation != number, "another number")
    await until(lambda: back.status().waiting is None and back._raft.is_voter, "its vote")
    await cluster.converged()
    assert len(back.machine.state.branches) == 50
    assert not shortages


async def test_a_directory_of_an_older_version_gets_an_identity(tmp_path: Path) -> None:
    """Its state stays, and the identity is the same after a restart."""
    data = tmp_path / "old"
    shutil.copytree(Path(__file__).parents[3] / "golden" / "storage-v1", data)

    def engine() -> RaftReplicator:
        return RaftReplicator(
            machine=STORE,
            self_name=NodeName("n1"),
            members=[MemberConfig(NodeName("n1"), Region("eu"), "127.0.0.1:0")],
            cluster_id="cluster-a",
            data_dir=data,
            timers=RaftTimers.lan(),
            limits=NodeLimits(),
            clock=CLOCK,
            observer=SilentEngineObserver(),
        )

    identities = []
    for _ in range(2):
        node = engine()
        await node.open()
        assert node.status().waiting is None
        await until(lambda node=node: node.identity, "an identity")
        await node.read_barrier(deadline_s=soon_s())
        assert node.machine.state.branches
        identities.append(node.identity)
        await node.close()
    assert identities[0] == identities[1]
