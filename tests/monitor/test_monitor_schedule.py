"""The schedule: intervals, fairness and jitter (M4 to M6, V15, V18)."""

from __future__ import annotations

from itertools import pairwise
from random import Random
from statistics import fmean

import pytest
from hypothesis import given
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from rendezvous_raft.monitor.probes.redis_stream import FEED_PAUSE_MAX_S
from rendezvous_raft.monitor.schedule import (
    INTERVAL_MAX_S,
    LAGS_MAX,
    OLD_AGE_S,
    OLD_INTERVAL_MAX_S,
    ProbeOutcome,
    Schedule,
)
from rendezvous_raft.types import BranchId


class Middle(Random):
    """Always returns the middle of the range."""

    def uniform(self, a: float, b: float) -> float:
        return (a + b) / 2


def ids(count: int, prefix: str = "b") -> list[BranchId]:
    return [BranchId(f"{prefix}{number}") for number in range(count)]


B = BranchId("b")


def probe_until(schedule: Schedule, until: float, *, begin: float = 0.0) -> list[float]:
    """Answers "absent" to every probe for a single branch. Returns the times of the probes."""
    probes = []
    while (at := schedule.next_wakeup()) is not None and at <= until:
        at = max(at, begin)
        assert schedule.due(at, 10) == [B]
        probes.append(at)
        schedule.result(B, ProbeOutcome.ABSENT, at)
    return probes


def test_the_first_probe_comes_after_5_ms_while_no_lag_is_known() -> None:
    schedule = Schedule(Middle())
    schedule.add(B, 100.0)
    assert schedule.next_wakeup() == pytest.approx(100.005)
    assert schedule.due(100.004, 10) == []
    assert schedule.due(100.006, 10) == [B]


def test_a_branch_whose_write_is_old_already_is_due_at_once():
    schedule = Schedule(Middle())
    schedule.relax(True)
    schedule.add(B, 100.0, is_late=True)
    assert schedule.due(100.0, 10) == [B]


@pytest.mark.parametrize(
    ("age_s", "interval_s"),
    [
        (0.005, 0.002),
        (0.050, 0.0075),
        (0.1, 0.015),
        (1.0, 0.15),
        (3.3, 0.495),
        (10, 0.5),
        (60, 0.5),
    ],
)
def test_young_branches_are_probed_for_every_15_percent_of_their_age(
    age_s: float, interval_s: float
) -> None:
    schedule = Schedule(Middle())
    schedule.add(B, 0.0)
    assert schedule.due(age_s, 1) == [B]
    schedule.result(B, ProbeOutcome.ABSENT, age_s)
    assert schedule.next_wakeup() == pytest.approx(age_s + interval_s)


def test_pauses_for_old_branches_grow_by_half_up_to_30_s() -> None:
    schedule = Schedule(Middle())
    schedule.add(B, 0.0)
    probes = probe_until(schedule, 400.0)
    intervals = [later - earlier for earlier, later in pairwise(probes)]
    old = [gap for at, gap in zip(probes, intervals, strict=False) if at > OLD_AGE_S]
    assert old[:3] == pytest.approx([0.75, 1.125, 1.6875])
    assert old[-1] == pytest.approx(OLD_INTERVAL_MAX_S)
    assert max(old) <= OLD_INTERVAL_MAX_S + 1e-9


def test_a_branch_costs_about_150_probes_in_its_first_minute() -> None:
    schedule = Schedule(Random(1))
    schedule.add(B, 0.0)
    assert 120 <= len(probe_until(schedule, OLD_AGE_S)) <= 180


@given(seed=st.integers(), age_s=st.floats(0.0, 1_000.0))
def test_jitter_stays_within_a_fifth(seed: int, age_s: float) -> None:
    plain, jittered = Schedule(Middle()), Schedule(Random(seed))
    for schedule in (plain, jittered):
        schedule.add(B, 0.0)
        assert schedule.due(age_s + 1.0, 1) == [B]
        schedule.result(B, ProbeOutcome.ABSENT, age_s)
    expected = (plain.next_wakeup() or 0.0) - age_s
    interval_s = (jittered.next_wakeup() or 0.0) - age_s
    assert 0.8 * expected - 1e-6 <= interval_s <= 1.2 * expected + 1e-6


@given(seed=st.integers(), lag_s=st.floats(0.0, 3.0))
def test_detection_adds_at_most_15_percent_and_jitter(seed: int, lag_s: float) -> None:
    """M5: up to a lag of 3.3 s, the probe that finds the write is late by at most 0.15 x 1.2."""
    schedule = Schedule(Random(seed))
    schedule.add(B, 0.0)
    at = 0.0
    while True:
        at = schedule.next_wakeup() or 0.0
        assert schedule.due(at, 1) == [B]
        if at >= lag_s:
            break
        schedule.result(B, ProbeOutcome.ABSENT, at)
    assert at - lag_s <= max(0.18 * lag_s, 0.005) + 1e-9


def observe_lag(schedule: Schedule, name: str, *, begin: float, lag_s: float) -> float:
    """Probes until the branch is visible after `lag_s`. Returns the time to the last probe."""
    branch_id = BranchId(name)
    schedule.add(branch_id, begin)
    at = schedule.next_wakeup() or 0.0
    while True:
        assert schedule.due(at, 1) == [branch_id]
        if at - begin >= lag_s:
            schedule.result(branch_id, ProbeOutcome.VISIBLE, at)
            return at - begin
        schedule.result(branch_id, ProbeOutcome.ABSENT, at)
        at = schedule.next_wakeup() or 0.0


def test_the_first_probe_follows_the_lags_up_and_down_again() -> None:
    """If the schedule recorded when the write was found, the 10th percentile could only grow."""
    schedule = Schedule(Random(3))
    for number in range(LAGS_MAX):
        observe_lag(schedule, f"slow{number}", begin=10.0 * number, lag_s=0.2)
    assert 0.15 < schedule.first_probe_s < 0.25
    for number in range(2 * LAGS_MAX):
        observe_lag(schedule, f"fast{number}", begin=10_000 + 10.0 * number, lag_s=0.01)
    assert schedule.first_probe_s < 0.02


def test_regular_lags_are_found_within_a_small_share_of_their_variation() -> None:
    """Without known lags, the pause at this age would be 30 ms."""
    random = Random(3)
    schedule = Schedule(random)
    delays = []
    for number in range(2 * LAGS_MAX):
        lag_s = random.uniform(0.20, 0.21)
        begin = 10.0 * number
        delays.append(observe_lag(schedule, f"{number}", begin=begin, lag_s=lag_s) - lag_s)
    assert 0 <= fmean(delays[LAGS_MAX:]) < 0.002


def test_a_long_lag_costs_few_probes_however_regular_it_is() -> None:
    schedule = Schedule(Random(5))
    for number in range(20):
        observe_lag(schedule, f"b{number}", begin=0.0, lag_s=5.0)
    schedule.add(B, 0.0)
    assert len(probe_until(schedule, 5.0)) < 50


def test_after_an_outage_new_branches_wait_half_a_second_at_most() -> None:
    schedule = Schedule(Random(3))
    for branch_id in ids(LAGS_MAX):
        schedule.add(branch_id, 0.0)
    for branch_id in schedule.due(1.0, LAGS_MAX):
        schedule.result(branch_id, ProbeOutcome.ABSENT, 1.0)
    for branch_id in schedule.due(600.0, LAGS_MAX):
        schedule.result(branch_id, ProbeOutcome.VISIBLE, 600.0)
    assert schedule.first_probe_s == INTERVAL_MAX_S


def test_branches_first_probed_for_long_after_their_registration_do_not_count() -> None:
    schedule = Schedule(Middle())
    schedule.add(B, 0.0)
    assert schedule.due(600.0, 1) == [B]
    schedule.result(B, ProbeOutcome.VISIBLE, 600.0)
    assert schedule.first_probe_s == pytest.approx(0.005)


def test_due_branches_come_in_order_of_due_time() -> None:
    schedule = Schedule(Middle())
    for number, branch_id in enumerate(reversed(ids(5))):
        schedule.add(branch_id, float(number))
    assert schedule.due(10.0, 3) == [BranchId("b4"), BranchId("b3"), BranchId("b2")]
    assert schedule.due(10.0, 3) == [BranchId("b1"), BranchId("b0")]
    assert schedule.due(10.0, 3) == []


def test_the_old_get_a_quarter_of_a_batch_while_young_ones_are_due() -> None:
    schedule = Schedule(Middle())
    for branch_id in ids(100, "old"):
        schedule.add(branch_id, 0.0)
    for branch_id in ids(100, "new"):
        schedule.add(branch_id, 599.0)
    batch = schedule.due(600.0, 40)
    assert [name[:3] for name in batch].count("old") == 10
    assert [name[:3] for name in batch].count("new") == 30


def test_a_hundred_thousand_hopeless_branches_delay_a_new_one_by_one_batch() -> None:
    """M6: even right after a restart, when all of them are listed at once."""
    schedule = Schedule(Random(5))
    for branch_id in ids(100_000, "old"):
        schedule.add(branch_id, 0.0)
    assert len(schedule.due(600.0, 500)) == 500
    schedule.add(B, 599.9)
    assert B in schedule.due(600.0, 500)


@pytest.mark.parametrize("limit", [1, 2, 3, 4, 5, 500])
def test_the_old_are_not_starved_whatever_the_batch(limit: int) -> None:
    schedule = Schedule(Middle())
    for branch_id in ids(2_000, "new"):
        schedule.add(branch_id, 599.0)
    for branch_id in ids(1_000, "old"):
        schedule.add(branch_id, 0.0)
    taken = [name[:3] for _ in range(4) for name in schedule.due(600.0, limit)]
    assert taken.count("old") == (limit if limit < 4 else 4 * (limit // 4))


def test_without_young_ones_the_old_fill_the_batch() -> None:
    schedule = Schedule(Middle())
    for branch_id in ids(10):
        schedule.add(branch_id, 0.0)
    assert len(schedule.due(600.0, 8)) == 8


def test_failures_pause_longer_and_longer_but_do_not_use_up_the_schedule() -> None:
    schedule = Schedule(Middle())
    schedule.add(B, 0.0)
    at, pauses = 1.0, []
    for _ in range(10):
        assert schedule.due(at, 1) == [B]
        schedule.result(B, ProbeOutcome.FAILED, at)
        due_at = schedule.next_wakeup() or 0.0
        pauses.append(due_at - at)
        at = due_at
    assert pauses[:4] == pytest.approx([0.1, 0.2, 0.4, 0.8])
    assert pauses[-1] == pytest.approx(10.0)
    assert schedule.due(at, 1) == [B]
    schedule.result(B, ProbeOutcome.ABSENT, at)
    assert (schedule.next_wakeup() or 0.0) - at == pytest.approx(INTERVAL_MAX_S)


def test_a_branch_put_back_is_due_when_it_was() -> None:
    schedule = Schedule(Middle())
    schedule.add(B, 0.0)
    assert schedule.due(1.0, 1) == [B]
    assert schedule.next_wakeup() is None
    schedule.put_back([B])
    assert schedule.next_wakeup() == pytest.approx(0.005)
    assert schedule.due(1.0, 1) == [B]


def test_removed_branches_are_forgotten_wherever_they_are() -> None:
    schedule = Schedule(Middle())
    waiting, probed_for = ids(2)
    schedule.add(probed_for, 0.0)
    assert schedule.due(1.0, 1) == [probed_for]
    schedule.add(waiting, 0.0)
    for branch_id in (waiting, probed_for):
        schedule.remove(branch_id)
    schedule.result(probed_for, ProbeOutcome.ABSENT, 2.0)
    schedule.put_back([probed_for])
    assert len(schedule) == 0
    assert schedule.next_wakeup() is None


def test_adding_a_branch_twice_changes_nothing() -> None:
    schedule = Schedule(Middle())
    schedule.add(B, 0.0)
    schedule.add(B, 50.0)
    assert schedule.due(1.0, 5) == [B]
    schedule.add(B, 1.0)
    assert schedule.due(1.0, 5) == []


def test_removed_branches_leave_no_memory_behind() -> None:
    schedule = Schedule(Middle())
    for number in range(20_000):
        schedule.add(BranchId(str(number)), 0.0)
        schedule.remove(BranchId(str(number)))
    assert len(schedule._young) + len(schedule._old) < 2_000


class ScheduleMachine(RuleBasedStateMachine):
    """In any order of calls, no branch is lost, handed out twice, or handed out too early."""

    def __init__(self) -> None:
        super().__init__()
        self.schedule = Schedule(Random(7))
        self.now = 0.0
        self.waiting: set[BranchId] = set()
        self.probed_for: set[BranchId] = set()
        self.number = 0

    @rule(ago=st.sampled_from([0.0, 0.5, 30.0, 59.9, 60.1, 4_000.0]))
    def add(self, ago: float) -> None:
        self.number += 1
        branch_id = BranchId(f"b{self.number}")
        self.schedule.add(branch_id, self.now - ago)
        self.waiting.add(branch_id)

    @rule(seconds=st.sampled_from([0.0, 0.001, 0.02, 0.4, 5.0, 61.0]))
    def pass_time(self, seconds: float) -> None:
        self.now += seconds

    @rule(limit=st.integers(0, 6))
    def take_due(self, limit: int) -> None:
        wakeup = self.schedule.next_wakeup()
        taken = self.schedule.due(self.now, limit)
        assert len(taken) <= limit
        assert set(taken) <= self.waiting
        assert len(set(taken)) == len(taken)
        assert bool(taken) == (limit > 0 and wakeup is not None and wakeup <= self.now)
        self.waiting -= set(taken)
        self.probed_for |= set(taken)

    @precondition(lambda self: self.probed_for)
    @rule(outcome=st.sampled_from(ProbeOutcome), number=st.integers(0, 100))
    def tell(self, outcome: ProbeOutcome, number: int) -> None:
        branch_id = sorted(self.probed_for)[number % len(self.probed_for)]
        self.probed_for.discard(branch_id)
        self.schedule.result(branch_id, outcome, self.now)
        if outcome is not ProbeOutcome.VISIBLE:
            self.waiting.add(branch_id)
            history = self.schedule.history(branch_id)
            assert history is not None
            assert history.next_probe_at is not None
            assert self.now < history.next_probe_at <= self.now + 1.2 * OLD_INTERVAL_MAX_S

    @precondition(lambda self: self.probed_for)
    @rule()
    def put_back_all(self) -> None:
        self.schedule.put_back(sorted(self.probed_for))
        self.waiting |= self.probed_for
        self.probed_for.clear()

    @precondition(lambda self: self.waiting or self.probed_for)
    @rule(number=st.integers(0, 100))
    def remove(self, number: int) -> None:
        known = sorted(self.waiting | self.probed_for)
        branch_id = known[number % len(known)]
        self.schedule.remove(branch_id)
        self.waiting.discard(branch_id)
        self.probed_for.discard(branch_id)

    @rule()
    def take_everything(self) -> None:
        """Every waiting branch becomes due again, whatever happened before (V18).

        This is a rule and not a `teardown`: Hypothesis cannot shorten what fails there.
        """
        found: set[BranchId] = set()
        for _ in range(10_000):
            if found == self.waiting:
                break
            wakeup = self.schedule.next_wakeup()
            assert wakeup is not None
            self.now = max(self.now, wakeup)
            found |= set(self.schedule.due(self.now, 3))
        assert found == self.waiting, "a branch never became due"
        self.schedule.put_back(sorted(found))

    @invariant()
    def nothing_is_lost(self) -> None:
        assert len(self.schedule) == len(self.waiting) + len(self.probed_for)
        assert (self.schedule.next_wakeup() is None) == (not self.waiting)


TestScheduleMachine = ScheduleMachine.TestCase


def test_a_trusted_feed_gets_time_to_report_although_all_lags_are_zero() -> None:
    schedule = Schedule(Middle())
    schedule.reported_first(0.0)
    assert (schedule.first_probe_s, len(schedule)) == (0.0, 0)
    schedule.relax(True)
    schedule.add(BranchId("b"), 5.0)
    assert schedule.next_wakeup() == pytest.approx(5.0 + FEED_PAUSE_MAX_S)
    schedule.relax(False)
    assert schedule.next_wakeup() == 5.0


def test_an_old_branch_with_a_report_says_nothing_about_the_lag() -> None:
    schedule = Schedule(Middle())
    usual_s = schedule.first_probe_s
    schedule.reported_first(60.0)
    assert schedule.first_probe_s == usual_s
