"""The promises of a script's budget, for any sequence of pauses and waits."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from rendezvous_raft.tracking.checkpoints.script_budget import ScriptBudget

waits = st.sampled_from([0, 0.001, 0.1, 2]) | st.floats(0, 2)
pauses = st.sampled_from([0, 0.01, 600]) | st.floats(0, 5)
bursts = st.lists(st.tuples(pauses, waits, st.sampled_from([1, 20, 1_100])), max_size=3)
"""Each is a pause, the wait for each checkpoint, and the number of reads in a row."""


class Process:
    def __init__(self, *, is_script=True):
        self.budget, self.now_s, self.is_script = ScriptBudget(), 0.0, is_script

    def read(self, wait_s, *, at_once=1):
        refusal = self.budget.refusal(began_s := self.now_s)
        if refusal is None:
            self.now_s += wait_s
            for _ in range(at_once):
                self.budget.charge(began_s, self.now_s, is_script=self.is_script, has_failed=False)
        return refusal

    def run(self, history):
        """Returns the wait of each read that has got a checkpoint."""
        granted = []
        for pause_s, wait_s, count in history:
            self.now_s += pause_s
            granted += [wait_s for _ in range(count) if self.read(wait_s) is None]
        return granted


@given(bursts, pauses, bursts, st.booleans())
def test_a_process_spends_one_budget_at_once_and_one_more_per_minute(
    before, pause_s, history, is_script
):
    (process := Process(is_script=is_script)).run([*before, (pause_s, 0, 0)])
    began_s, granted = process.now_s, process.run(history)[:-1]  # The last wait can overdraw.
    budgets = 1.000_001 + (process.now_s - began_s) / 60
    assert sum(granted) <= (10 if is_script else 2) * budgets
    assert len(granted) <= 1_000 * budgets


@given(st.lists(waits, min_size=1, max_size=5))
def test_a_worker_that_waits_for_a_sixth_of_its_time_gets_every_checkpoint(waits_s):
    history = [(max(5 * one, 0.06), one, 1) for one in waits_s * 50]
    assert len(Process().run(history)) == len(history)


@given(bursts, st.floats(0, 1_000))
def test_a_script_has_its_whole_budget_two_minutes_after_any_wait(history, wait_s):
    (script := Process()).run(history)
    script.read(wait_s)
    assert len(script.run([(120, 0.1, 100)])) == 100


@given(waits, st.integers(1, 500))
def test_concurrent_reads_pay_for_their_time_once(wait_s, count):
    (script := Process()).read(wait_s, at_once=count)
    assert script.read(0) is None
