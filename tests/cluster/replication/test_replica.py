"""The leader checks a forwarded entry when it arrives, and applies it a round trip later."""

from __future__ import annotations

from types import SimpleNamespace

import msgpack

from rendezvous_raft.cluster.replication.entries import encode_entry
from rendezvous_raft.cluster.replication.replica import CHECKED_BYTES_MAX, Replica


class Recorder:
    """A stand-in for a kind of state machine."""

    def __init__(self):
        self.decoded, self.applied = [], []

    def empty(self):
        return SimpleNamespace(revision=0)

    def decode_command(self, plain):
        self.decoded.append(plain)
        return plain

    def apply(self, _machine, commands):
        self.applied += commands
        return commands


def check_and_apply(*rounds):
    kind = Recorder()
    replica = Replica(machine=kind, origin=b"leader", clock=None)
    for commands in rounds:
        entries = [encode_entry(b"follower", 1, [msgpack.packb(one)]) for one in commands]
        for entry in entries:
            replica.check_entry(entry)
        for entry in entries:
            replica.apply_entry(entry, None)
    return kind


def test_each_of_many_entries_in_flight_is_decoded_once():
    kind = check_and_apply(range(100))
    assert kind.decoded == kind.applied == list(range(100))


def test_an_entry_that_was_sent_twice_is_applied_twice():
    assert check_and_apply([7, 7]).applied == [7, 7]


def test_only_entries_that_are_not_applied_yet_count_against_the_limit():
    large = [bytes([n]) * (CHECKED_BYTES_MAX // 2) for n in range(4)]
    assert len(check_and_apply(large[:1], large[1:3]).decoded) == 3
    overfull = check_and_apply(large)
    assert (len(overfull.decoded), overfull.applied == large) == (6, True)
