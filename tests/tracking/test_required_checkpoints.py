"""The choice of a checkpoint, as a table."""

from __future__ import annotations

from itertools import permutations

import pytest

from rendezvous_raft.tracking.checkpoints import USABLE_S, Checkpoint
from rendezvous_raft.tracking.required_checkpoints import (
    Cause,
    Choice,
    Demand,
    Situation,
    choose,
    demand_of,
)
from rendezvous_raft.tracking.sources import NoCheckpoint

SINCE_S = 10
AFTER, OVERLAPPING = Checkpoint(11, 12, "shop-1"), Checkpoint(9, 12, "shop-1")
EXPIRED = {"known": AFTER, "now_s": AFTER.ended_s + USABLE_S}
LATE = {"is_late": True, "moves_at_once": True}
CHOICES = {
    "an unknown server": ({"is_primary": None}, Choice.ASK_ROLE),
    "a server that the request has left": ({"is_primary": None, "has_moved": True}, Choice.NEW),
    "the primary": ({"is_primary": True, "known": AFTER}, Choice.NONE),
    "a new snapshot of the primary": ({"is_primary": True, "snapshot_s": 11}, Choice.NONE),
    "an old snapshot of the primary": ({"is_primary": True, "snapshot_s": SINCE_S}, Choice.NEW),
    "the first read of a replica": ({}, Choice.NEW),
    "the second read": ({"known": AFTER}, Choice.KNOWN),
    "a checkpoint that began too early": ({"known": OVERLAPPING}, Choice.NEW),
    "the same in a snapshot": ({"known": OVERLAPPING, "snapshot_s": 13}, Choice.NEW),
    "a checkpoint of the same instant": ({"known": Checkpoint(SINCE_S, 12)}, Choice.NEW),
    "a failure": ({"known": Checkpoint(11, 12, failure=NoCheckpoint("down"))}, Choice.KNOWN),
    "an expired checkpoint": (EXPIRED, Choice.NEW),
    "an expired checkpoint in a snapshot": ({**EXPIRED, "snapshot_s": 13}, Choice.KNOWN),
    "a healthy replica": ({"moves_at_once": True}, Choice.NEW),
    "a late replica": (LATE, Choice.MOVE),
    "a request that has moved": ({"has_moved": True, "moves_at_once": True}, Choice.MOVE),
    "a late replica and a patient rule": ({"is_late": True}, Choice.NEW),
    "a late replica that may have caught up": ({**LATE, "known": AFTER}, Choice.KNOWN),
}


@pytest.mark.parametrize("name", CHOICES)
def test_the_choice(name):
    fields, choice = CHOICES[name]
    situation = Situation(**{"now_s": 20, "is_primary": False, **fields})
    for cause in Cause:
        stays = choice is Choice.MOVE and cause is not Cause.FRESH
        assert choose(Demand(cause, SINCE_S), situation) is (Choice.NEW if stays else choice)


@pytest.mark.parametrize(
    ("demands", "expected"),
    [
        ([(Cause.COOKIE, 1)], (Cause.COOKIE, 1)),
        ([(Cause.FRESH, 1), (Cause.CONTEXT, 2)], (Cause.FRESH, 2)),
        ([(Cause.FRESH, 3), (Cause.CONTEXT, 2), (Cause.COOKIE, 1)], (Cause.FRESH, 3)),
        ([(Cause.CONTEXT, 1), (Cause.COOKIE, 2)], (Cause.CONTEXT, 2)),
    ],
)
def test_the_strictest_cause_and_the_latest_moment_count(demands, expected):
    for order in permutations(demands):
        assert demand_of([Demand(*one) for one in order]) == expected
