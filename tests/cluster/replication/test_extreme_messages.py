"""Well-formed messages with extreme values harm nobody but their sender (F14).

The gate and the rules are those of the product. A message that one of them refuses closes the
connection, and the sender opens another one.
"""

from __future__ import annotations

import itertools
from typing import Any

import pytest
from bench_members import cluster
from hypothesis import example, given, settings
from hypothesis import strategies as st
from test_messages import VALID

from chaos.benches.raft_bench import IDENTITY, RaftBench
from rendezvous_raft.cluster.replication.raft.links.messages import (
    NUMBER_MAX,
    FrameError,
    FrameReader,
    check_message,
    encode_frame,
)
from rendezvous_raft.cluster.replication.raft.log.payloads import MEMBERSHIP
from rendezvous_raft.cluster.replication.raft.rules.raft import TERM_JUMP_MAX

NUMBERS = [NUMBER_MAX + 1, 2**53, 2**63 - 1, 2**63, 2**64 - 1]
TEXTS = ["", "x" * 100_000, "\0", "x:99999", "::", "\N{SNOWMAN}:1"]
BYTES = [b"", bytes(3_000_000)]
ENTRIES = [[[MEMBERSHIP + b"junk", 1]], [[MEMBERSHIP + b"\x92\x01\x91\x01", 1]], [[b"", 2**64 - 1]]]


def honest(bench: RaftBench, kind: str) -> dict[str, Any]:
    """A message as a member would send it now, as far as its type allows."""
    raft = bench["a"].raft
    last, term = raft.log.last_index(), raft.log.last_term()
    indexes = ("last_index", "prev_index", "match", "commit", "index", "installed", "hint")
    truth = {
        **dict.fromkeys(indexes, last),
        **dict.fromkeys(("last_term", "prev_term", "match_term", "snapshot_term"), term),
        "entries": [],
    }
    fields = {name: truth.get(name, value) for name, value in VALID[kind].items()}
    return {"type": kind, "term": raft.term, **fields}


def extremes(value: object) -> list[Any]:
    return {int: NUMBERS, str: TEXTS, bytes: BYTES, list: ENTRIES}.get(type(value), [value])


def deliver(bench: RaftBench, sender: str, receiver: str, message: dict[str, Any]) -> bool:
    """Delivers a message through the gate. Returns whether it was accepted."""
    member = bench[receiver]
    try:
        (received,) = FrameReader().feed(encode_frame(message))
        check_message(received)
        member.raft.receive(bench[sender].name, received)
    except FrameError:
        member.raft.peer_lost(bench[sender].name)
        member.raft.record_handshake(bench[sender].name, bench[sender].raft.birth)
        bench[sender].raft.peer_connected(member.name)
        return False
    member.turn()
    return True


@st.composite
def lies(draw: st.DrawFn) -> tuple[str, dict[str, Any]]:
    """A type of message, and the places in the lists of extreme values for some of its fields."""
    kind = draw(st.sampled_from(sorted(VALID)))
    names = st.sampled_from(["term", *VALID[kind]])
    return kind, draw(st.dictionaries(names, st.integers(0, 9), min_size=1, max_size=3))


@settings(max_examples=60)
@given(st.sampled_from("abc"), st.lists(lies(), min_size=1, max_size=5))
@example("b", [("stale", {"term": 4})])
@example("b", [("snapshot_reply", {"offset": 2})])
def test_one_member_with_extreme_values_stops_nobody(
    liar: str, told: list[tuple[str, dict[str, int]]]
) -> None:
    bench = cluster("a", "b", "c")
    bench.propose("a", b"before")
    bench.settle()
    for kind, changed in told:
        for receiver in {"a", "b", "c"} - {liar}:
            message = honest(bench, kind)
            for name, place in changed.items():
                choices = extremes(message[name])
                message[name] = choices[place % len(choices)]
            deliver(bench, liar, receiver, message)
    steps = itertools.count()
    while not bench.leaders() or bench.letters:
        assert next(steps) < 100, "nobody was elected"
        bench.live(0.1)
    assert [member.halted for member in bench] == [None] * 3
    (leader,) = bench.leaders()
    bench.propose(leader, b"after")
    bench.live(0.3)
    for member in bench:
        assert [member.applied[0], member.applied[-1]] == [b"before", b"after"]
        assert member.raft.term < 50
        assert member.raft.membership.identity == IDENTITY


@pytest.mark.parametrize("kind", sorted(VALID))
def test_no_message_moves_the_term_further_than_elections_can(kind: str) -> None:
    bench = cluster("a", "b", "c")
    message = honest(bench, kind)
    for name in ("a", "b"):
        term = bench[name].raft.term
        assert not deliver(bench, "c", name, {**message, "term": term + TERM_JUMP_MAX + 1})
        assert bench[name].raft.term == term


def test_one_that_was_away_for_years_follows() -> None:
    bench = cluster("a", "b", "c")
    bench.cut("c")
    for name in ("a", "b"):
        bench[name].raft._state.set_term(TERM_JUMP_MAX - 10, None)
    bench.elect("a")
    bench.propose("a", b"x")
    bench.heal()
    bench.live(2)
    assert bench["c"].applied == [b"x"]
