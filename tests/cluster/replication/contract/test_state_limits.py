"""No single member decides how large the state may get, or how long it keeps requests."""

from __future__ import annotations

from pathlib import Path

import pytest
from contract_cluster import raft_cluster, soon_s
from support.waiting import until

from rendezvous_raft.cluster.replication.raft.links.handshakes import Handshake
from rendezvous_raft.cluster.replication.raft.shared_limits import SharedLimits
from rendezvous_raft.cluster.replication.store import MetadataStore
from rendezvous_raft.protocol.limits import EXPIRY_LIMITS, TOO_SMALL, NodeLimits
from rendezvous_raft.protocol.membership import AddMember, MemberConfig, Membership, RemoveMember
from rendezvous_raft.types import Standing

SMALL = NodeLimits(state_bytes_max=1_000, **dict.fromkeys(EXPIRY_LIMITS, 1))


@pytest.mark.parametrize(
    ("voters", "non_voters", "expected"),
    [
        ([1], [9], 1),
        ([1, 5], [], 5),
        ([1, 5, 9], [], 5),
        ([9, 5, 5], [], 5),
        ([5, 5, 5], [1, 1, 1], 5),
        ([1, 5, 8, 9], [], 5),
        ([1, 1, 5, 9, 9], [], 5),
        ([1, 5, None], [], 5),
        ([5, 1, 1, None, None], [], 5),
        ([5, 2**64 - 1, 2**64 - 1], [], 5),  # the first release tells no limit
    ],
)
def test_the_limit_of_a_majority_counts(voters, non_voters, expected) -> None:
    """The lists have the limit of each member, this node's first. None: it has sent none."""
    shared, members = SharedLimits("n0", NodeLimits(state_bytes_max=voters[0])), []
    for number, limit in enumerate(voters + non_voters):
        standing = Standing.VOTER if number < len(voters) else Standing.NON_VOTER
        members.append(MemberConfig(f"n{number}", "eu", "n:1", standing=standing))
        if number and limit:
            shared.hear(Handshake(f"n{number}", "n:1", state_bytes_max=limit))
    shared.agree(Membership(tuple(members)))
    assert shared.state_bytes_max == expected


@pytest.mark.parametrize(
    ("limit", "used", "fits"), [(50, 40, True), (50, 60, False), (99, 101, True)]
)
def test_a_node_fits_if_it_holds_the_state_or_is_as_large_as_the_others(limit, used, fits) -> None:
    """A node with `limit` wants to join a cluster that has `used` of its 100 bytes."""
    shared = SharedLimits("n0", NodeLimits(state_bytes_max=100))
    refusal = shared.why_too_small(Handshake("n1", "n:1", state_bytes_max=limit), used)
    assert (refusal is None) is fits


@pytest.mark.slow
async def test_small_limits_count_only_while_a_majority_has_them(tmp_path: Path) -> None:
    # semantics: L3
    async with raft_cluster(tmp_path) as cluster:

        def all_apply(limits: NodeLimits) -> bool:
            return all(
                (one.status().limits_in_force(own.get(name, NodeLimits())), one.state_bytes_max)
                == (limits, limits.state_bytes_max)
                for name, one in cluster.engines.items()
            )

        cluster._limits, own = SMALL, {}
        for name, expected in (("n1", NodeLimits()), ("n2", SMALL)):
            await cluster.stop(name)
            await cluster.restart(name)
            own[name] = SMALL
            await cluster.leader()
            await until(lambda expected=expected: all_apply(expected))
        assert cluster.engines["n3"].status().member_with("state_bytes_max") == "n2"
        await cluster.stop("n2")
        leader = await cluster.leader()
        assert all_apply(SMALL), "it needs the room when it comes back"
        await leader.change_membership(RemoveMember("n2"), deadline_s=soon_s())
        await until(lambda: all_apply(NodeLimits()))


@pytest.mark.slow
async def test_a_node_is_not_admitted_until_it_can_hold_the_state(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(MetadataStore, "size_bytes", lambda *_: 2_000)  # stands in for requests
    async with raft_cluster(tmp_path, size=1, spare_ports=1) as cluster:
        leader, cluster._limits = await cluster.leader(), SMALL
        address = f"127.0.0.1:{cluster.spare_ports[0]}"
        member = MemberConfig("n2", "eu", address, standing=Standing.NON_VOTER)
        small = await cluster.start_newcomer(member)
        await until(lambda: TOO_SMALL in small.status().waiting)
        await leader.change_membership(AddMember(member), deadline_s=soon_s())
        await until(lambda: TOO_SMALL in str(leader.status().members[1].problem))
        assert not small.identity
        await cluster.stop("n2")
        cluster._limits = NodeLimits()
        large = await cluster.restart("n2")
        await until(lambda: large.identity)
