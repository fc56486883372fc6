"""The state machine of a replicated service."""

from __future__ import annotations

import itertools
import random
import tempfile
import tracemalloc
import zlib
from pathlib import Path

import msgpack
import pytest

from rendezvous_raft.cluster.interceptor import machine
from rendezvous_raft.cluster.interceptor.commands import (
    Activate,
    Ask,
    Command,
    Crash,
    Heal,
    Order,
    Outcome,
    Part,
    Rejoin,
    Report,
    Reset,
    Settle,
    Skip,
    Snapshot,
)
from rendezvous_raft.cluster.interceptor.digests import (
    NO_ANSWER,
    UNCHECKED,
    Weight,
    digest_of,
    status_of,
)
from rendezvous_raft.cluster.interceptor.machine import KIND, History, Parts
from rendezvous_raft.cluster.replication.machines import CodecError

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


def test_the_log_and_the_snapshots_of_version_1_give_the_states_that_its_release_had():
    """The file has commands, and the rows that 60db8ccb captured after each 60 of them."""
    golden = Path(__file__).parents[2] / "golden" / "replicate-v1.msgpack.z"
    history, steps = History(), msgpack.unpackb(zlib.decompress(golden.read_bytes()))
    for commands, expected in steps:
        for command in commands:
            history.apply(KIND.decode_command(msgpack.unpackb(command, use_list=False)))
        assert rows(history) == expected
        history = KIND.load(expected)
    assert (len(steps), KIND.version_in_use(history)) == (4, 1)
    assert do(history, Heal(), "n").outcome is Outcome.REFUSED  # the log has no numbers of n
    requests = dict(history.requests)
    do(history, Activate(2), "n")
    assert (KIND.load(rows(history)).version, history.requests) == (2, requests)
    assert set(history.digests.values()) <= {UNCHECKED, NO_ANSWER}


def voted(message, statuses, weight=Weight.STATUS):
    """Returns a history in which b has accepted a request, and all contents differ."""
    history = History()
    do(history, Activate(2))
    do(history, order(message), "b")
    for replica, status in statuses:
        do(history, Report(1, digest_of(status, weight, replica.encode()), "a b c"), replica)
    return history


@pytest.mark.parametrize(
    ("message", "statuses", "agreed", "diverged"),
    [
        (b"PUT /", (201, 201, 201), 201, ""),
        (b"PUT /", (201, 201, 409), 201, "c"),
        (b"PUT /", (201, 500, 201), 201, "b"),
        (b"PUT /", (404, 204, 404), 204, "ac"),  # only b knows the id that it has made up
        (b"PUT /", (404, 404, 204), 404, "c"),
        (b"MKCOL /", (405, 201, 405), 405, "b"),  # b has lost the directory
        (b"PUT /\r\nIf-None-Match: *", (412, 201, 412), 412, "b"),
        (b"PUT /", (200, 201, 202), 201, "ac"),
    ],
)
def test_only_the_status_of_a_write_shows_another_state(message, statuses, agreed, diverged):
    for reports in itertools.permutations(zip("abc", statuses, strict=True)):
        history = voted(message, reports)
        assert (status_of(history.digests[1]), sorted(history.diverged)) == (agreed, list(diverged))


def test_two_survivors_decide_a_read_at_once_and_a_disputed_write_when_it_is_overdue():
    read = voted(b"GET /", [("a", 200), ("b", 304)], Weight.NONE)
    assert (read.agreed, read.diverged) == (1, {})
    write = voted(b"PUT /", [("a", 200), ("b", 201)])
    assert (write.agreed, write.is_disputed) == (0, True)
    alone = voted(b"PUT /", [("a", 200)])
    for history in (write, alone):
        do(history, Settle(1, "a b c"))
    assert (write.agreed, write.diverged, alone.agreed) == (1, {"a": 1}, 0)


def test_a_restart_does_not_heal_and_only_one_copy_takes_over():
    history = voted(b"PUT /", [("a", 404), ("b", 204), ("c", 404)])
    do(history, Reset(), "a")
    assert sorted(history.diverged) == ["a", "c"]
    outcomes = [do(history, Rejoin("a b c", "b"), replica).outcome for replica in "ac"]
    assert (outcomes, sorted(history.diverged)) == ([Outcome.DONE, Outcome.REFUSED], ["b", "c"])
    do(history, Report(1, digest_of(404, Weight.STATUS, b""), "a b c"), "a")
    assert "a" not in history.diverged


@pytest.mark.parametrize(
    ("message", "answers", "crashes", "skipped"),
    [
        (b"GET /", [], "aa", 0),
        (b"GET /", [], "ab", 1),
        (b"REPORT /", [], "ab", 1),
        (b"PUT /", [], "abca", 0),
        (b"PUT /", [], "abab", 1),
        (b"PUT /", [("c", 200)], "abcabc", 0),  # a client may have that answer
    ],
)
def test_a_request_that_crashes_a_majority_is_skipped(message, answers, crashes, skipped):
    history = voted(message, answers)
    for replica in crashes:
        do(history, Reset(), replica)
        do(history, Crash(1, "a b c"), replica)
    assert history.skipped == history.agreed == skipped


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


def test_any_commands_give_the_same_state_with_and_without_snapshots(
    seed, monkeypatch, checks_coverage
):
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
                rng.choice([Settle(near, "a b c"), Crash(near, "a b c"), Heal(), Ask(near, "b")]),
                Rejoin("a b c", rng.choice(["", "", "a"])) if number < 500 else Activate(2),
                Rejoin("a b c", rng.choice(["", "", "a"])),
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
    if checks_coverage:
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
