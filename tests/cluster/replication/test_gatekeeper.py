"""A member refuses the handshake of a peer that runs on an outdated copy of its data directory.

Each data directory has a number, and each start of a process raises the counter of its epoch.
"""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from chaos.benches.raft_bench import IDENTITY, RaftBench
from chaos.crash_points.memory_files import MemoryFiles
from rendezvous_raft.cluster.replication.raft.gatekeeper import Gatekeeper
from rendezvous_raft.cluster.replication.raft.links.handshakes import Handshake
from rendezvous_raft.cluster.replication.raft.links.messages import FrameError
from rendezvous_raft.cluster.replication.raft.log.durable_log import DurableLog
from rendezvous_raft.cluster.replication.raft.log.metadata import Birth, Epoch, Owner
from rendezvous_raft.cluster.replication.raft.shared_limits import SharedLimits
from rendezvous_raft.protocol.limits import NodeLimits
from rendezvous_raft.protocol.membership import MEMBERS_MAX, MemberConfig
from rendezvous_raft.types import NodeName, Region, Standing

NEW_DIRECTORY = 1000


@pytest.fixture
def store() -> DurableLog:
    log, _ = DurableLog.open(
        Path("/n1"), Owner("test", "n1"), files=MemoryFiles(), birth=Birth(1), segment_bytes=16384
    )
    return log


@pytest.fixture
def gatekeeper(store: DurableLog) -> Gatekeeper:
    return gatekeeper_of(RaftBench("n1"), store)  # its log does not name the others yet


def gatekeeper_of(bench: RaftBench, store: DurableLog) -> Gatekeeper:
    return Gatekeeper(
        MemberConfig(NodeName("n1"), Region("eu"), "n1:1"),
        store,
        bench["n1"].raft,
        run=1,
        limits=SharedLimits(NodeName("n1"), NodeLimits()),
        state_bytes=lambda: 0,
        lost_membership=pytest.fail,
        call=lambda: None,
    )


def handshake(name: str, number: int, counter: int) -> Handshake:
    """Returns a peer's handshake, with the number of its directory and its epoch's counter."""
    return Handshake(name, f"{name}:1", Birth(number, may_bootstrap=False), epoch=Epoch(counter, 7))


def test_an_older_run_is_refused_although_no_known_entry_names_the_directory(
    gatekeeper: Gatekeeper,
) -> None:
    gatekeeper.check_caller(handshake("n2", NEW_DIRECTORY, 5))
    gatekeeper.check_caller(handshake("n3", NEW_DIRECTORY + 1, 1))
    with pytest.raises(FrameError, match="there was a later run"):
        gatekeeper.check_caller(handshake("n2", NEW_DIRECTORY, 4))


def test_only_the_latest_unknown_directories_are_remembered(
    gatekeeper: Gatekeeper, store: DurableLog
) -> None:
    numbers = range(NEW_DIRECTORY, NEW_DIRECTORY + 2 * MEMBERS_MAX)
    for number in numbers:
        gatekeeper.check_caller(handshake("n2", number, 1))
    assert [number for number, _ in store.metadata.heard] == [*numbers][-MEMBERS_MAX:]


def test_a_follower_makes_a_member_that_is_added_again_ask_to_join(store: DurableLog) -> None:
    bench = RaftBench("n1", "n2", "n3")
    bench.elect("n2")
    bench.cut_between("n2", "n3")
    leader = bench["n2"].raft
    added = replace(leader.membership.find("n3"), standing=Standing.JOINING, incarnation=0)
    for membership in (leader.membership.without("n3"), leader.membership.with_member(added)):
        leader.propose_membership(membership)
        bench.settle()
    store.amend(identity=IDENTITY)
    gatekeeper, disconnected = gatekeeper_of(bench, store), []
    for expected in ([], ["n3"]):
        gatekeeper.review_unadmitted(lambda name, _reason: disconnected.append(name))
        assert disconnected == expected
        bench.clock.advance(bench.timers.election_max_s)


def test_only_a_leader_is_welcome_while_its_earlier_directory_seems_connected(
    store: DurableLog,
) -> None:
    bench = RaftBench("n1", "n2", "n3")
    bench.elect("n3")
    gatekeeper = gatekeeper_of(bench, store)
    caller = replace(handshake("n2", NEW_DIRECTORY, 1), receiver_directory=1)
    with pytest.raises(FrameError, match="another data directory is in use for n2"):
        gatekeeper.check_caller(caller)
    assert gatekeeper.check_caller(replace(caller, leader_term=2)) is not None
