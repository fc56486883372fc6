"""What every kind of reader gets in every incident. README.md explains the tables."""

from __future__ import annotations

import math
from functools import cache
from pathlib import Path

import pytest
from outcome_crowds import CROWDS
from outcome_rows import END_S, NONE, TABLES, WITHOUT_US, Row
from outcome_table import run, table

from rendezvous_raft.tracking.checkpoints.ticket import FREE_S

pytestmark = pytest.mark.slow

BYSTANDER_S = 4.5
"""A bystander is delayed only until the first reads have timed out, after 3 s and a short queue."""
QUEUE_S = 64
"""A queue is delayed by a minute, and by the wait of the task that ends that minute."""
CROWD_S = 3.5
"""A crowd is delayed once by the budget's 3 s, and by the short queue that this leaves."""
READS_TOO_EARLY = "page that reads a row again"
NEVER_FALL_BACK = ("script", "call that reads S3")
"""A script stays on its replica, and S3 has neither checkpoints nor a primary."""


@cache
def without_rendezvous(work):
    """The incident does not matter, because nothing waits for the replica or asks the primary."""
    return run(Row(work, NONE, WITHOUT_US))


def can_reach_its_write(row):
    """Returns whether the read can fall back to a healthy primary that has its write."""
    incident = row.incident
    is_healthy = max(map(incident.primary_s, range(END_S))) < math.inf
    is_healthy &= not incident.is_primary_down
    # To ask a slow primary for the records of every API client would stall a crowd of them.
    if row.work.startswith("API client"):
        is_healthy &= max(map(incident.primary_s, range(END_S))) <= FREE_S
    can_fall_back = row.set_up.can_fall_back and not row.work.startswith(NEVER_FALL_BACK)
    return can_fall_back and is_healthy and incident.accident != "elsewhere"


@pytest.mark.parametrize("name", TABLES)
def test_each_reader_gets_what_the_table_says(name, golden):
    results = {row: run(row) for row in TABLES[name]}
    # These promises come first, so that `--rewrite` cannot accept a breach.
    for row, application in results.items():
        outcomes = application.outcomes
        assert outcomes.total() >= 20, row
        assert row.incident.accident or "lost_write" not in application.causes, row
        if row.incident.accident == "elsewhere":
            assert application.database.elsewhere, row
            assert not application.database.released, row
        assert not outcomes["silent"], row
        if row.work in CROWDS:
            plain = without_rendezvous(row.work)
            assert (plain.outcomes["fresh"], plain.moved_reads) == (outcomes.total(), 0)
            assert application.moved_reads <= outcomes.total() / 4, row
            assert application.longest_s <= plain.longest_s + CROWD_S, row
        if can_reach_its_write(row) and row.work != READS_TOO_EARLY:
            assert not application.stale_reads, row
        if not row.set_up.raises:
            assert not outcomes["failed"], row
            assert application.longest_s < (BYSTANDER_S if "bystander" in row.work else QUEUE_S), (
                row
            )
    golden(Path(__file__).with_name("tables") / f"{name}.txt", table(results))
