"""The window of a sender, alone and against a model of a cluster: one queue with a fixed rate."""

from __future__ import annotations

import heapq

import pytest

from rendezvous_raft.protocol.window import ANSWERED_SIZE_MIN, BacklogWindow, Window


def after_outage():
    window = Window(900)
    window.failed(-1.0, chance=1)
    return window


def drain(windows, *, each, rate, round_trip_s):
    """Returns when the last call is answered, and the longest time of a call in the queue."""
    left, in_flight = [each] * len(windows), [0] * len(windows)
    events = [(number / len(windows), number, -1.0) for number in range(len(windows))]
    now_s = free_s = longest_s = 0.0
    while events:
        now_s, number, sent_s = heapq.heappop(events)
        if sent_s >= 0:
            in_flight[number] -= 1
            windows[number].answered(now_s, sent_s=sent_s)
        for _ in range(min(left[number], windows[number].room(in_flight[number], now_s))):
            left[number] -= 1
            in_flight[number] += 1
            free_s = max(free_s, now_s) + 1 / rate
            longest_s = max(longest_s, free_s - now_s)
            heapq.heappush(events, (free_s + round_trip_s, number, now_s))
    assert not any(left)
    return now_s, longest_s


@pytest.mark.parametrize(("rate", "round_trip_s"), [(6_000, 0.01), (2_000, 0.01), (6_000, 0.3)])
def test_many_backlogs_keep_the_cluster_busy_and_its_queue_short(rate, round_trip_s):
    windows = [after_outage() for _ in range(64)]
    took_s, longest_s = drain(windows, each=1_000, rate=rate, round_trip_s=round_trip_s)
    assert longest_s < 1.5  # half the timeout of an attempt
    assert took_s < 64_000 / rate + 1 + 15 * round_trip_s


@pytest.mark.parametrize("round_trip_s", [0.001, 0.08, 0.3, 0.9])
def test_distance_costs_nothing_against_a_fixed_window(round_trip_s):
    fixed = Window(900)
    fixed.answered = lambda *_, **__: None
    load = {"each": 9_000, "rate": 6_000, "round_trip_s": round_trip_s}
    assert drain([Window(900)], **load) == drain([fixed], **load)


@pytest.mark.parametrize("round_trip_s", [0.08, 0.3, 2.0])
def test_it_opens_again_at_any_distance(round_trip_s):
    window = after_outage()
    window.answered(0.0, sent_s=-0.001)  # the leader was near at first
    took_s, _ = drain([window], each=2_000, rate=20_000, round_trip_s=round_trip_s)
    assert window.size == 900
    assert took_s < 18 * round_trip_s


def test_slow_answers_halve_it_once_in_a_round_trip():
    window, sizes = Window(64), []
    for sent_s in (0, 0, 0, 2, 2, 4, 6):
        window.answered(sent_s + 2, sent_s=sent_s)
        sizes.append(window.size)
    assert sizes == [32, 32, 32, 16, 16, 8, ANSWERED_SIZE_MIN]


def test_an_outage_allows_one_call_after_each_pause():
    window, now_s, pauses = Window(900), 0.0, []
    for _ in range(7):
        assert window.failed(now_s, chance=1)
        assert not window.failed(now_s, chance=1)
        assert window.room(0, now_s) == 0
        pauses.append(window.opens_s - now_s)
        now_s = window.opens_s
        assert (window.room(0, now_s), window.room(1, now_s), window.room(5, now_s)) == (1, 0, 0)
    assert pauses == pytest.approx([0.05, 0.1, 0.2, 0.4, 0.8, 1, 1])


def test_a_shed_backlog_grows_only_while_the_cluster_has_no_queue():
    # semantics: G8.4
    backlog, sizes = BacklogWindow(), []
    backlog.answered(0.0, busy_at_s=0.0, size_max=12)
    assert backlog.size > 900, "the backlog of an outage has only the window as its limit"
    backlog.refused(0.0)
    for second, busy_at_s in enumerate([0.5, 0.5, 0.5, 0.5, 0.5, 0.5, 6.5, 7.5], 1):
        for _ in range(100):
            backlog.answered(second, busy_at_s=busy_at_s, size_max=12)
        sizes.append(backlog.size)
    assert sizes == [1, 2, 4, 8, 12, 12, 6, 3]
