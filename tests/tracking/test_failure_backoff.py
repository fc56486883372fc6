"""How long a process remembers a failure. The clock is a stand-in."""

from __future__ import annotations

import pytest

from rendezvous_raft.tracking.backoff import Backoff


def pause_of(backoff, world):
    """Lets the pause pass, and returns its length."""
    began_s = world.now_s
    while backoff.is_active:
        world.sleep(0.125)
    return world.now_s - began_s


def test_pauses_double_up_to_three_seconds_and_concurrent_failures_count_once(world):
    backoff, pauses = Backoff(0.5), []
    for _ in range(5):
        backoff.note_failure(), backoff.note_failure()
        pauses.append(pause_of(backoff, world))
    assert pauses == [0.5, 1, 2, 3, 3]


@pytest.mark.parametrize(("cost_s", "pause_s"), [(0, 0), (0.25, 1.25), (1, 3), (3_600, 3)])
def test_a_costly_failure_gets_a_longer_pause_but_never_a_long_one(world, cost_s, pause_s):
    backoff = Backoff(0)
    for _ in range(3):
        assert backoff.note_failure(cost_s) == pause_of(backoff, world) == pause_s


@pytest.mark.parametrize(
    ("note", "pause_s"), [(Backoff.note_timeout, 3), (Backoff.note_refusal, 60)]
)
def test_only_a_success_ends_a_pause_early(world, note, pause_s):
    note(backoff := Backoff(0.5))
    backoff.note_failure()
    assert pause_of(backoff, world) == pause_s
    note(backoff)
    backoff.note_success()
    assert not backoff.is_active
    assert backoff.note_failure() == 0.5
