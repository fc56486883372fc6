"""`rendezvous bench state`, and the memory that it measures. Asserts sizes, never times."""

from __future__ import annotations

import pytest

from rendezvous_raft.cluster.core import model
from rendezvous_raft.lab import state


@pytest.mark.slow
async def test_a_request_stays_small(monkeypatch):
    monkeypatch.setattr(model, "UNPACKED_MAX", 0)
    # Between two steps of their growth, the dicts of the state take 20 to 45 bytes for an entry.
    assert 500 < (await state.weigh(5_000, is_settled=False))["bytes"] < 1_000
    assert 200 < (await state.weigh(5_000, is_settled=True))["bytes"] < 400


@pytest.mark.slow
@pytest.mark.long(reason="measures a cluster under load at two sizes of its state")
async def test_it_measures_the_machine_and_a_cluster(tmp_path, monkeypatch):
    monkeypatch.setattr(state, "ROUNDS", 1)
    monkeypatch.setattr(state, "SMALL_REQUESTS", 10)
    monkeypatch.setattr(state, "OUTSTANDING", 4)
    report = await state.measure_state(tmp_path, print, requests=50, seconds=0.2, cluster=True)
    assert report.problems == []
    loads = report.tables["posts in a cluster"]
    assert [(row["open_requests"], row["count"] > 0) for row in loads] == [(10, True), (50, True)]
    assert len(report.tables["writes meanwhile"]) == 6
    assert len(report.ratios) == 4
