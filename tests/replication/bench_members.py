"""Helpers for tests on the bench about the members of a cluster."""

from __future__ import annotations

from chaos.benches.raft_bench import RaftBench
from rendezvous_raft.protocol.membership import MemberConfig, Membership
from rendezvous_raft.types import NodeName, Region, Standing


def cluster(*names: str) -> RaftBench:
    """Returns a cluster that the first member leads."""
    bench = RaftBench(*names)
    bench.elect(names[0])
    bench.live(0.2)
    return bench


def newcomer(name: str, standing: Standing = Standing.JOINING) -> MemberConfig:
    return MemberConfig(NodeName(name), Region("eu"), f"{name}:1", standing=standing)


def add(bench: RaftBench, name: str, standing: Standing = Standing.JOINING) -> None:
    leader = bench["a"].raft
    leader.propose_membership(leader.membership.with_member(newcomer(name, standing)))
    bench.settle()


def remove(bench: RaftBench, name: str) -> None:
    leader = bench["a"].raft
    leader.propose_membership(leader.membership.without(name))
    bench.settle()


def seat(bench: RaftBench, name: str, of: str) -> MemberConfig:
    """Returns how `name` lists the member `of`."""
    member = bench[name].raft.membership.find(of)
    assert member is not None
    return member


def standing(bench: RaftBench, name: str, of: str) -> Standing | None:
    member = bench[name].raft.membership.find(of)
    return None if member is None else member.standing


def agreed(bench: RaftBench) -> Membership:
    """Returns the membership that all members have."""
    return agreed_among(bench, *bench.names)


def agreed_among(bench: RaftBench, *names: str) -> Membership:
    (membership,) = {bench[name].raft.membership for name in names}
    return membership
