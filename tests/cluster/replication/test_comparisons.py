"""What members compare: the lineages of their logs, and parts of their states."""

from __future__ import annotations

import random

import msgpack
import pytest

from chaos.benches.raft_bench import RaftBench
from rendezvous_raft.cluster.replication.raft.links.messages import (
    FrameError,
    FrameReader,
    encode_frame,
)
from rendezvous_raft.cluster.replication.raft.log.lineage import (
    TERMS_MAX,
    Tenure,
    contradiction,
    read_lineage,
)
from rendezvous_raft.cluster.replication.raft.log.payloads import NO_OP, encode_note, note_in
from rendezvous_raft.cluster.replication.raft.log.snapshots import SnapshotFrame

OWN = read_lineage([(1, 2, 11), (3, 10, 33), (4, 30, 44)])


@pytest.mark.parametrize(
    ("other", "differs"),
    [
        ([(1, 2, 11), (3, 10, 33), (5, 21, 55)], False),  # replaces what is not committed
        ([(1, 2, 0), (3, 10, 0)], False),  # does not know who led
        ([(3, 25, 0)], False),  # begins with a snapshot of an older version
        ([(9, 500, 99)], False),
        ([], False),
        ([(1, 2, 11), (3, 10, 34)], True),
        ([(1, 2, 11), (3, 10, 33), (5, 20, 55)], True),
        ([(1, 2, 11), (5, 400, 55)], True),
        ([(2, 500, 0)], True),
    ],
)
def test_only_a_proof_counts_as_another_history(other: list[object], differs: bool) -> None:
    assert bool(contradiction(OWN, read_lineage(other), index=20, term=3)) == differs


@pytest.mark.parametrize(
    "plain",
    [7, [7], [[1, 2]], [[1, 2, "x"]], [[2, 2, 0], [1, 3, 0]], [[n, n, 0] for n in range(101)]],
)
def test_a_malformed_lineage_is_refused(plain: object) -> None:
    with pytest.raises(ValueError, match="lineage"):
        read_lineage(plain)


def test_the_longest_lineage_fits_into_a_snapshot() -> None:
    lineage = tuple(Tenure(2**47 + n, 2**47 + n, 2**47) for n in range(TERMS_MAX))
    assert SnapshotFrame("c" * 1000, 2**63, 2**48, 2**48, "replicate", lineage).header


def test_any_bytes_are_a_note_or_are_ignored() -> None:
    rng, notes = random.Random(1), 0
    for _ in range(2000):
        payload = NO_OP + bytes([rng.choice(b"LCVX")]) + rng.randbytes(rng.randrange(30))
        if (note := note_in(payload)) is not None:
            notes += 1
            assert encode_note(note) == payload
    assert notes > 20


@pytest.mark.parametrize("prev_index", [2, 3])
def test_an_older_leader_cannot_cut_what_was_committed_before_a_restart(prev_index: int) -> None:
    bench = RaftBench("a", "b", "c")
    bench.elect("a")
    bench.propose("a", b"x")
    bench.settle()
    bench.crash("b")
    before = bench["b"].entries()
    append = {"type": "append", "term": 2, "round": 1, "commit": 0, "entries": [(NO_OP, 2)]}
    place = {"prev_index": prev_index, "prev_term": prev_index - 1}
    bench["b"].raft.receive(bench["c"].name, append | place)
    assert "contradicts the committed entry 3" in str(bench["b"].halted)
    assert bench["b"].entries() == before


@pytest.mark.parametrize(
    "value",
    [[[]] * 100_000, [[{}] * 300] * 300, [msgpack.ExtType(1, b"")] * 10_000],
    ids=["long", "nested", "extensions"],
)
def test_a_frame_with_too_many_objects_is_given_up(value: object) -> None:
    with pytest.raises(FrameError):
        list(FrameReader().feed(encode_frame({"type": "hurry", "term": 1, "more": value})))
