"""The state machine of a replicated service."""

from __future__ import annotations

import itertools
import random
import tempfile
import tracemalloc

import msgpack
import pytest

from rendezvous_raft.replicate import machine
from rendezvous_raft.replicate.commands import (
    Command,
    Order,
    Outcome,
    Part,
    Report,
    Reset,
    Skip,
    Snapshot,
)
from rendezvous_raft.replicate.machine import KIND, NO_ANSWER, UNCHECKED, History, Parts
from rendezvous_raft.replication.machines import CodecError

X, Y, Z = (letter * 8 for letter in (b"x", b"y", b"z"))
_numbers = itertools.count(1)


def order(message=b"GET", key=b"", fingerprint=b"f", time_ms=0):
    return Order(time_ms, 7, key, fingerprint, 100, message)


def do(history, action, replica="a"):
    number = next(_numbers)
    return history.apply(Command(replica, ord(replica), number, number, 0, action))


def rows(history):
    return msgpack.unpackb(msgpack.packb(list(KIND.capture(history).rows())))


def test_a_command_that_the_engine_repeats_is_applied_once():
    history = History()
    first, second = (Command("a", 1, number, 1, 0, order()) for number in (1, 2))
    later = Command("a", 1, 4, 4, 0, order())
    given_up = Command("a", 1, 3, 3, 0, order())
    commands = (second, first, second, later, first, given_up)
    assert [history.apply(command).request for command in commands] == [1, 2, 0, 3, 0, 0]


def test_a_request_in_parts_is_whole_or_absent():
    history = History()
    for part in (Part(0, b"a"), Part(0, b"a"), Part(1, b"b"), Part(0, b"a")):
        history.apply(Command("a", 1, 1, 1, 0, part))
    history.apply(Command("a", 1, 1, 1, 2, order(b"c")))
    assert history.apply(Command("a", 1, 2, 2, 1, order())).outcome is Outcome.REFUSED
    assert [request.message for request in history.requests.values()] == [b"abc"]


def test_a_key_lasts_its_time_and_time_never_goes_back():
    history = History()
    assert do(history, order(key=b"k", time_ms=50)) == (Outcome.DONE, 1)
    assert do(history, order(key=b"k", time_ms=150), "b") == (Outcome.DONE, 1)
    assert do(history, order(key=b"k", fingerprint=b"g")) == (Outcome.KEY_REUSED, 1)
    assert do(history, order(key=b"k", time_ms=151)) == (Outcome.DONE, 2)
    assert history.requests[do(history, order(time_ms=3)).request].time_ms == 151


@pytest.mark.parametrize(
    ("votes", "agreed", "diverged"),
    [
        ((X, X, X), X, ""),
        ((X, Y, X), X, "b"),
        ((X, Y, Z), Y, "ac"),  # the client of b has seen Y
        ((X, NO_ANSWER, UNCHECKED), X, "b"),
        ((NO_ANSWER, NO_ANSWER, X), NO_ANSWER, "c"),
        ((UNCHECKED, UNCHECKED, X), UNCHECKED, ""),
    ],
    ids=range(6),
)
def test_the_answer_that_counts_does_not_depend_on_the_order_of_reports(votes, agreed, diverged):
    for reports in itertools.permutations(zip("abc", votes, strict=True)):
        history = History()
        do(history, order(), "b")
        for replica, digest in reports:
            do(history, Report(1, digest, "a b c"), replica)
        assert (history.digests, sorted(history.diverged)) == ({1: agreed}, list(diverged))


def test_two_answers_of_three_voters_are_a_dispute_that_a_non_voter_cannot_decide():
    history = History()
    do(history, order())
    for replica, digest in {"a": X, "b": Y, "n": X}.items():
        do(history, Report(1, digest, "a b c"), replica)
    assert (history.is_disputed, history.agreed, history.diverged) == (True, 0, {})
    do(history, Reset(), "b")
    assert not history.is_disputed


def test_only_confirmed_states_become_snapshots_and_only_unconfirmed_requests_are_skipped():
    history = History()
    for _ in range(3):
        do(history, order())
    for replica, digest in {"a": X, "b": X, "c": Y}.items():
        do(history, Report(1, digest, "a b c"), replica)
    for action, replica in ((Snapshot(2), "a"), (Snapshot(1), "c"), (Skip(1), "a"), (Skip(3), "a")):
        assert do(history, action, replica).outcome is Outcome.REFUSED
    assert do(history, Snapshot(1)).outcome is do(history, Skip(2)).outcome is Outcome.DONE
    assert [request.message for request in history.requests.values()] == [b"GET", b"", b"GET"]


def test_memory_stays_flat_with_snapshots(monkeypatch):
    monkeypatch.setattr(machine, "SLACK_BYTES", 50_000)
    history, used = History(), []
    tracemalloc.start()
    try:
        for first in range(1, 6_000, 200):
            for index in range(first, first + 200):
                do(history, order(b"%128d" % index, key=b"%d" % index, time_ms=index))
            for replica in "ab":
                do(history, Report(first, X * 200, "a b c"), replica)
            do(history, Snapshot(history.last))
            used.append(tracemalloc.get_traced_memory()[0])
    finally:
        tracemalloc.stop()
    assert max(used[20:]) < 1.2 * max(used[:10])
    assert (history.last, len(history.requests), history.size_bytes) == (6_000, 200, 0)


def test_any_commands_give_the_same_state_with_and_without_snapshots(seed, monkeypatch):
    monkeypatch.setattr(machine, "SLACK_BYTES", 1_000)
    rng, straight, reloaded = random.Random(seed), History(), History()
    for number in range(1_500):
        near = straight.agreed + rng.randint(-2, 2)
        action = rng.choice(
            [
                order(rng.randbytes(3), rng.choice([b"", b"k"]), rng.choice([X, Y]), number),
                Part(rng.randint(0, 1), rng.randbytes(3)),
                *[Report(near, b"".join(rng.choices([X, X, X, Y, b"?"], k=3)), "a b c")] * 2,
                rng.choice([Snapshot(near), Skip(near), Reset()]),
            ]
        )
        replica, floor = rng.choice("abc"), number // 2 - 3
        fields = (replica, ord(replica) + number // 500 * 9, floor + rng.randint(-1, 4), floor)
        command = Command(*fields, rng.choice([0, 0, 0, 1]), action)
        decoded = KIND.decode_command(msgpack.unpackb(KIND.encode_command(command), use_list=False))
        assert straight.apply(command) == reloaded.apply(decoded)
        if number % 50 == 0:
            assert rows(straight) == rows(reloaded)
            reloaded = KIND.load(rows(reloaded))
            assert straight.size_bytes == reloaded.size_bytes
    assert straight.agreed > 0


def test_a_capture_does_not_see_later_commands_and_a_cut_one_is_refused():
    history = History()
    history.apply(Command("a", 1, 1, 1, 0, Part(0, b"a")))
    before, capture = rows(history), KIND.capture(history)
    history.apply(Command("a", 1, 1, 1, 0, Part(1, b"b")))
    do(history, order(key=b"k"))
    assert list(capture.rows()) == before
    with pytest.raises(ValueError, match="missing"):
        KIND.load(before[:-1])


@pytest.mark.parametrize(
    "plain", [None, (), (9,), (-1, "a", 1, 1, 1, 0, 1), (5, "a", 1, 1, 1, 0, "")]
)
def test_other_values_are_no_commands(plain):
    with pytest.raises(CodecError):
        KIND.decode_command(plain)


def test_parts_stay_in_memory_without_a_temporary_directory(tmp_path, monkeypatch):
    parts = Parts()
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "missing"))
    parts.append(b"a")
    monkeypatch.undo()
    parts.append(b"bc")
    assert list(parts) == [b"a", b"bc"]
