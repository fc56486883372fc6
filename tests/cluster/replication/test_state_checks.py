"""How one member compares its state with those of others. Its Raft and its state are stand-ins."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest
from support.waiting import new_task

from rendezvous_raft.cluster.replication.raft import state_checks
from rendezvous_raft.cluster.replication.raft.log.files import DiskFull
from rendezvous_raft.cluster.replication.raft.log.payloads import (
    Check,
    Verdict,
    encode_note,
    note_in,
)
from rendezvous_raft.cluster.replication.raft.rules.raft import Raft

OWN, INTERVAL_S = 7, 10


class Member:
    """A leader with the voters b and c, and the non-voter d. It is also its own log and host."""

    is_leader = has_committed_in_term = has_room = is_linked = True
    successor, term, quorum, peers, voters = None, 3, 2, "bcd", "bc"
    now_s = check_index = state_checks = closed = 0
    check_version = 1

    propose_note, report_state = Raft.propose_note, Raft.report_state

    def __init__(self):
        self.log = self.host = self.kind = self.machine = self
        self.notes, self.halts, self.state_report, self.progress = [], [], {}, {}
        self.diverged = self.halt = self.halts.append
        self.rows = self.wake = list
        self.checks = state_checks.StateChecks(self, self, self, INTERVAL_S)

    def clock(self):
        return self.now_s

    def is_reachable(self, peer):
        return self.is_linked

    def last_index(self):
        return len(self.notes)

    def append(self, payload, index, term):
        if not self.has_room:
            raise DiskFull("full")
        self.notes.append(note_in(payload))
        assert (index, term) == (len(self.notes), self.term)

    def count_parts(self, machine):
        return 3

    def capture_part(self, machine, part, parts):
        return self

    def close(self):
        self.closed += 1

    def poll(self, after_s=0):
        self.now_s += after_s
        self.checks.poll()

    def hear(self, digests, own=OWN):
        """Takes digests for the last check. 0: it is being computed. None: it has not begun."""
        index = len(self.notes)
        self.checks.applied(-1, encode_note(self.notes[-1]))
        self.state_report = {"checked": index, "digest": own}
        for peer, digest in zip(self.peers, digests, strict=True):
            self.progress[peer] = SimpleNamespace(checked=index - (digest is None), digest=digest)
        self.poll()

    async def digest(self, rows):
        self.rows = lambda: rows
        task = new_task(self.checks.applied, 0, encode_note(Check(1, 2, 3)))
        assert self.state_report == {"checked": 0, "digest": 0}
        await task
        return self.state_report.get("digest")


@pytest.fixture
def member():
    return Member()


@pytest.fixture
def pauses(monkeypatch):
    async def pause(seconds):
        pauses.append(seconds)

    pauses, stand_in = [], SimpleNamespace(sleep=pause, get_running_loop=asyncio.get_running_loop)
    monkeypatch.setattr(state_checks, "asyncio", stand_in)
    return pauses


def test_the_leader_checks_one_part_in_each_interval(member):
    for count in range(4):
        member.poll(INTERVAL_S - 1)
        assert len(member.notes) == member.state_checks == count
        member.poll(1)
        member.hear([OWN] * 3)
    assert member.notes == [Check(1, part, 3) for part in (0, 1, 2, 0)]


@pytest.mark.parametrize(
    "obstacle",
    [
        {"is_leader": False},
        {"successor": "b"},
        {"peers": ""},
        {"has_committed_in_term": False},
        {"has_room": False},
    ],
)
def test_a_check_waits_for_a_settled_leader(member, monkeypatch, obstacle):
    with monkeypatch.context() as patch:
        for name, value in obstacle.items():
            patch.setattr(member, name, value)
        member.poll(INTERVAL_S)
    assert not member.notes
    member.poll(INTERVAL_S)
    assert len(member.notes) == 1


@pytest.mark.parametrize(
    ("digests", "verdicts"),
    [
        ([OWN, OWN, OWN], []),
        ([OWN, 8, 8], [Verdict(2, OWN, 1)]),
        ([8, 8, OWN], [Verdict(2, 8, 1)]),
        ([8, 9, 8], [Verdict(2, OWN, 0)]),
        ([OWN, OWN, 1], [Verdict(2, OWN, 1)]),
    ],
)
def test_the_voters_decide_after_a_second_difference(member, digests, verdicts):
    member.poll(INTERVAL_S)
    member.hear([OWN, 8, OWN])
    member.hear(digests)
    assert member.notes == [Check(1, 0, 3)] * 2 + verdicts


@pytest.mark.parametrize(
    ("digests", "own", "is_linked", "counted"),
    [
        ([OWN, OWN, None], OWN, True, 1),
        ([OWN, OWN, 0], OWN, True, 0),
        ([OWN, OWN, 0], OWN, False, 1),
        ([None] * 3, OWN, True, 0),
        ([OWN] * 3, 0, True, 0),
    ],
)
def test_only_a_member_that_computes_is_awaited_beyond_the_interval(
    member, digests, own, is_linked, counted
):
    member.is_linked = is_linked
    member.poll(INTERVAL_S)
    member.hear(digests, own)
    assert member.state_checks == 0
    member.poll(INTERVAL_S)
    assert (member.state_checks, len(member.notes)) == (counted, 1)
    member.term += 1
    member.poll()
    assert len(member.notes) == 2


@pytest.mark.parametrize(
    ("own", "verdict", "reason"),
    [
        (OWN, Verdict(5, OWN, 1), ""),
        (0, Verdict(5, 8, 1), ""),
        (OWN, Verdict(4, 8, 1), ""),
        (OWN, Verdict(5, 8, 1), "a majority of the voters"),
        (1, Verdict(5, 8, 0), "no majority"),
    ],
)
def test_a_member_stops_if_a_verdict_contradicts_it(member, own, verdict, reason):
    member.state_report = {"checked": 5, "digest": own}
    member.checks.applied(6, encode_note(verdict))
    assert [reason in one for one in member.halts] == [True] * bool(reason)


@pytest.mark.parametrize("check", [Check(2, 0, 3), Check(1, 3, 3)])
def test_a_check_of_another_version_or_of_no_part_gets_no_report(member, check):
    member.checks.applied(1, encode_note(check))
    assert member.state_report == {}


async def test_all_versions_compute_the_same_digest_in_any_order(member, pauses):
    assert await member.digest("abcdef") == await member.digest("fedcba") == 0xDF8707B2FBC4CF8D
    assert (await member.digest([]), member.closed) == (1, 3)


async def test_a_digest_rests_after_each_slice_and_survives_a_failed_read(member, pauses):
    def rows():
        for busy_s in 0.001, 0.0005, 0.0015, INTERVAL_S:
            member.now_s += busy_s
            yield busy_s
        raise OSError

    assert await member.digest(rows()) is None
    assert pauses[1:] == pytest.approx([0.04, 0.08, 0.5])
    member.poll()
    assert member.notes == member.halts == []


def test_a_part_that_was_equal_at_the_second_check_starts_with_a_clean_record(member):
    member.poll(INTERVAL_S)
    member.hear([OWN, 8, OWN])
    member.hear([OWN] * 3)
    member.poll(INTERVAL_S)
    member.hear([OWN, 8, OWN])
    assert member.notes == [Check(1, part, 3) for part in (0, 0, 1, 1)]


def test_a_member_that_could_not_finish_its_digest_does_not_differ(member):
    member.is_linked = False
    member.poll(INTERVAL_S)
    member.hear([OWN, 8, OWN])
    member.hear([8, 0, 0])
    member.poll(INTERVAL_S)
    assert member.notes[2:] == [Verdict(2, OWN, 0)]


def test_the_leader_judges_only_with_its_own_digest_for_the_same_check(member):
    member.poll(INTERVAL_S)
    member.hear([OWN] * 3, own=0)
    member.state_report = {"checked": 0, "digest": 8}
    member.poll()
    assert (member.state_checks, len(member.notes)) == (0, 1)


async def test_a_new_check_replaces_the_digest_in_progress(member, pauses):
    abandoned = new_task(member.checks.applied, 0, encode_note(Check(1, 0, 3)))
    assert await member.digest([]) == 1
    assert abandoned.cancelled()


async def test_the_interval_begins_when_the_digest_is_done(member, pauses):
    member.now_s = 5
    await member.digest([])
    member.poll(INTERVAL_S - 1)
    assert member.notes == []
    member.poll(1)
    assert member.notes == [Check(1, 0, 3)]
