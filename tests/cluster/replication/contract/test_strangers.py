"""A certificate does not make a member: who may send Raft messages to a cluster with TLS.

A *stranger* has a valid certificate of the cluster's authority, but nobody has added it as a
member. The members must refuse it, and still accept a real leader that they have never heard of.
The last tests cover harmful input from real members: broken commands, and an impossible term.
"""

from __future__ import annotations

import ssl
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgpack
import pytest
from contract_cluster import CLUSTER_ID, RaftCluster, failure_of, raft_cluster, soon_s
from keyring import dialer
from link_ends import Stranger
from replicator_contract import branch
from support.waiting import until

from rendezvous_raft import errors
from rendezvous_raft.cluster.core.commands import EndWait, Pulse
from rendezvous_raft.cluster.replication.codec import COMMAND_VERSION, encode_command
from rendezvous_raft.cluster.replication.entries import encode_entry
from rendezvous_raft.cluster.replication.raft.engine import RaftReplicator
from rendezvous_raft.cluster.replication.raft.links.handshakes import Handshake, encode_handshake
from rendezvous_raft.cluster.replication.raft.log.files import RealFiles, StorageError
from rendezvous_raft.cluster.replication.raft.log.metadata import Birth, Epoch, MetadataFile, Owner
from rendezvous_raft.cluster.replication.raft.tools.rejoin import prepare_rejoin
from rendezvous_raft.protocol.membership import (
    AddMember,
    MemberConfig,
    MembershipChange,
    RemoveMember,
)
from rendezvous_raft.types import CommandId, LeaseId, NodeName, Region, Standing

pytestmark = pytest.mark.slow


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[RaftCluster]:
    async with raft_cluster(tmp_path, tls=True, spare_ports=2) as cluster:
        yield cluster


async def say_hello(
    cluster: RaftCluster, engine: RaftReplicator, context: ssl.SSLContext, **said: Any
) -> tuple[Stranger, dict[str, Any]]:
    """Calls a member as `zz`, which nobody added. Returns the connection and the answer.

    `said` sets further fields of the stranger's `Handshake`.
    """
    _, port = engine._links.address.rsplit(":", 1)
    stranger = await Stranger.connect({"a": int(port)}, context)
    said |= {"epoch": Epoch(1, 1), "command_version": COMMAND_VERSION}
    handshake = Handshake("zz", "127.0.0.1:1", Birth(7), **said)
    name = engine.status().name
    await stranger.say(encode_handshake(handshake, cluster_id=CLUSTER_ID, receiver=name))
    return stranger, await stranger.hear()


async def test_one_that_was_never_added_changes_no_term_and_is_not_admitted(
    cluster: RaftCluster,
) -> None:
    assert cluster.keyring is not None
    context = dialer(cluster.keyring.issue("zz"), cluster.keyring.authority_file)
    leader = await cluster.leader()
    term = leader.status().term
    for engine in cluster.engines.values():
        # The stranger guesses the cluster's identity, and learns the right one from the refusal.
        _, answer = await say_hello(cluster, engine, context, identity=1)
        assert answer["type"] == "refused"
        assert answer["identity"] == leader.identity  # no secret; clients know it too
        # With that identity, it claims nothing more, then to be a leader that has admitted another
        # data directory for this member, and then to know this member's real directory.
        for claim in (
            {},
            {"receiver_directory": 5, "leader_term": term + 1},
            {"receiver_directory": answer["incarnation"]},
        ):
            stranger, answer = await say_hello(
                cluster, engine, context, identity=leader.identity, **claim
            )
            assert answer["type"] == "refused"
            assert "zz is not a member" in answer["reason"]
            # From a member, this message would raise the receiver's term.
            await stranger.say({"type": "stale", "term": term + 5})
            assert await stranger.is_cut_off()
    await leader.propose(branch("b1"), deadline_s=soon_s())
    await cluster.converged()
    assert [engine.status().term for engine in cluster.engines.values()] == [term] * 3
    assert all(engine._raft.is_voter for engine in cluster.engines.values())


async def change(cluster: RaftCluster, ordered: MembershipChange) -> None:
    """Changes the members through whoever leads. A leader that is removed hands over first."""
    failure: object = errors.Unavailable("not ordered yet")
    while isinstance(failure, errors.Unavailable):
        leader = await cluster.leader()
        failure = await failure_of(leader.change_membership(ordered, deadline_s=soon_s()))
    assert failure is None


async def test_a_follower_that_was_away_follows_a_leader_that_it_does_not_know(
    cluster: RaftCluster,
) -> None:
    """While a follower is stopped, two new members replace the two others that it knows."""
    away = (await cluster.followers())[0].status().name
    await cluster.stop(away)
    for number, port in enumerate(cluster.spare_ports, start=4):
        name, address = NodeName(f"n{number}"), f"127.0.0.1:{port}"
        member = MemberConfig(name, Region("eu"), address, standing=Standing.JOINING)
        await change(cluster, AddMember(member))
        joined = await cluster.start_newcomer(member)
        await until(lambda joined=joined: joined.status().waiting is None, "its admission")
        await until(lambda joined=joined: joined._raft.is_voter, "its vote")
    for member in cluster.members:
        if member.name != away:
            await change(cluster, RemoveMember(member.name))
            await cluster.stop(member.name)
    back = await cluster.restart(away)
    assert back._raft.membership.find("n4") is back._raft.membership.find("n5") is None
    await back.propose(branch("b1"), deadline_s=soon_s())
    await cluster.converged()
    assert back._raft.membership.names() == tuple(sorted(cluster.engines))


def entry(command: bytes) -> bytes:
    """Returns a log entry with one encoded command."""
    return encode_entry(b"origin", 1, [command])


@pytest.mark.parametrize(
    "payload",
    [
        b"junk",
        entry(msgpack.packb([99, "pulse", b"id", 1])),
        entry(encode_command(Pulse(CommandId(b"id"), 2**60))),
        entry(encode_command(EndWait(CommandId(b"id"), LeaseId("x")))) + b"\x93",
    ],
)
async def test_forwarded_commands_that_halt_every_node_reach_no_log(
    cluster: RaftCluster, payload: bytes
) -> None:
    """A follower forwards an entry that no node could apply, and the leader refuses it."""
    leader, follower = await cluster.leader(), (await cluster.followers())[0]
    follower._relay.forward(1, payload)
    await until(lambda: leader._links.refusals > 0, "a refusal")
    await follower.propose(branch("b1"), deadline_s=soon_s())
    await cluster.converged()


async def test_a_term_that_no_election_leads_to_is_named_at_the_start(
    cluster: RaftCluster,
) -> None:
    """A version without a limit on terms may have stored any term that a peer claimed.

    A member with such a term refuses to start and names the term. A rejoin repairs the member.
    """
    name = (await cluster.followers())[0].status().name
    await cluster.stop(name)
    file = MetadataFile(RealFiles(), cluster.directory_of(name))
    file.write(replace(file.read_of_any(), term=2**64 - 1))
    with pytest.raises(StorageError, match="the stored term is 18446744073709551615"):
        await cluster.start(name)
    prepare_rejoin(cluster.directory_of(name), Owner(CLUSTER_ID, name))
    back = await cluster.start(name)
    await until(lambda: back.status().waiting is None and back._raft.is_voter, "its vote")
