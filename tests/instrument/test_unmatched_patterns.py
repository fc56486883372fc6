"""A misspelled pattern causes one warning, and an unused primary causes none."""

from __future__ import annotations

import pytest

from rendezvous_raft import RendezvousContext, use_context
from rendezvous_raft.instrument import Rule
from rendezvous_raft.instrument.ordered import OrderedInstrumentor
from rendezvous_raft.instrument.warnings import unmatched_patterns

SHOP = {"servers": ["primary:1", "replica:1"]}
MISSPELLED = {"servers": ["primary:1", "replika:1"]}
POSTS = {"patterns": ["post:*"]}


class WithoutDriver(OrderedInstrumentor):
    def hooks(self):
        return ()


@pytest.mark.parametrize("ends_with", ["time", "exit"])
@pytest.mark.parametrize(
    ("rules", "hosts", "reported"),
    [
        ([SHOP], ["replica"], []),
        ([SHOP | POSTS], ["replica"], []),
        ([SHOP, {"servers": ["unused:1"]}], ["replica"], []),
        ([MISSPELLED], ["primary", "replica"], ["replika:1"]),
        ([POSTS, MISSPELLED], ["primary", "replica"], ["replika:1"]),
        ([{"patterns": ["pozt:*"]}], ["replica"], ["pozt:*"]),
    ],
)
def test_only_a_pattern_that_may_leave_data_unprotected_is_reported(
    rules, hosts, reported, ends_with, monkeypatch, caplog
):
    monkeypatch.setattr(unmatched_patterns, "PATIENCE_S", 0 if ends_with == "time" else 1e9)
    instrumentor = WithoutDriver([Rule(service="shop", **one) for one in rules], standalone=True)
    with use_context(RendezvousContext("r")):
        for host in hosts * 2:
            instrumentor.select(f"{host}:1/0", ["post:1"])
    if ends_with == "exit":
        assert not caplog.records
        instrumentor.uninstrument()
    assert [record.args[0] for record in caplog.records] == reported
