"""Helpers for tests on the bench about the members of a cluster."""

from __future__ import annotations

from chaos.benches.raft_bench import RaftBench
from rendezvous_raft.cluster.replication.raft.links.wire import Message
from rendezvous_raft.protocol.limits import RaftTimers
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


def config_at(bench: RaftBench, name: str, of: str) -> MemberConfig:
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


def started(names: str = "abc", election_max_s: float = 20) -> RaftBench:
    """Returns members that start at second 100, with timers whose sums are exact.

    A heartbeat takes 1 s and a step of an election 3 s. A follower waits 10.5 s for its leader, and
    a member without a leader waits 15 s.
    """
    bench = RaftBench(*names)
    bench.timers, bench.clock.now_s = RaftTimers(1, 10, election_max_s), 100
    for name in names:
        bench.crash(name)
        bench[name].raft.rng.random = lambda: 0.5
    return bench


def elected(names: str = "abc", election_max_s: float = 20) -> RaftBench:
    """Returns `started` members after round 1 of term 1: a leads, and all committed entry 2."""
    bench = started(names, election_max_s)
    bench.elect("a")
    return bench


def sent(bench: RaftBench) -> list[str]:
    """Takes all messages from the network, and returns the kind and the receiver of each."""
    return [f"{letter.kind} {letter.receiver}" for letter in bench.take()]


def message(kind: str, term: int = 1, **fields: object) -> Message:
    """Returns a message that fits `elected` members and says nothing new, apart from `fields`."""
    request = {"last_index": 2, "last_term": 1, "transfer": False}
    usual = {
        "append": {"round": 1, "prev_index": 2, "prev_term": 1, "entries": [], "commit": 2},
        "append_reply": {"round": 1, "prev_index": 2, "ok": True, "match": 0, "hint": 0},
        "snapshot_reply": {"round": 0, "offset": 0, "installed": 0},
        "commit": {"commit": 2},
        "pre_vote": request,
        "vote": request,
    }
    return {"type": kind, "term": term, **usual.get(kind, {}), **fields}
