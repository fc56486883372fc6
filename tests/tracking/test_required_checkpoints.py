"""The choice of a checkpoint, as a table.

A checkpoint is an empty write on the primary. A read that needs all commits before `SINCE_S` may
rely only on a checkpoint, or a snapshot of the primary, that began after that moment. `choose` says
where the read gets one.
"""

from __future__ import annotations

from itertools import permutations

import pytest
from tracking_bench import STRICT, request

from rendezvous_raft.tracking.checkpoints.checkpoint_queue import USABLE_S, Checkpoint
from rendezvous_raft.tracking.checkpoints.required_checkpoints import (
    CheckpointCause,
    CheckpointChoice,
    RequiredCheckpoint,
    ServerState,
    choose,
    required_checkpoint,
)
from rendezvous_raft.tracking.read_source import NoCheckpoint

SINCE_S = 10
# The numbers say when each checkpoint began and ended: only the first began after `SINCE_S`.
AFTER, OVERLAPPING = Checkpoint(11, 12, "shop-1"), Checkpoint(9, 12, "shop-1")
EXPIRED = {"known": AFTER, "now_s": AFTER.ended_s + USABLE_S}
LAGGING = {"is_lagging": True, "falls_back_at_once": True}
# For each case: how its `ServerState` differs from a replica's at second 20, and the right choice.
CHOICES = {
    "the first read of a replica": ({}, CheckpointChoice.NEW),
    "the second read": ({"known": AFTER}, CheckpointChoice.KNOWN),
    "a checkpoint that began too early": ({"known": OVERLAPPING}, CheckpointChoice.NEW),
    "the same in a snapshot": ({"known": OVERLAPPING, "snapshot_s": 13}, CheckpointChoice.NEW),
    "a checkpoint of the same instant": ({"known": Checkpoint(SINCE_S, 12)}, CheckpointChoice.NEW),
    "a failure": (
        {"known": Checkpoint(11, 12, failure=NoCheckpoint("down"))},
        CheckpointChoice.KNOWN,
    ),
    "an expired checkpoint": (EXPIRED, CheckpointChoice.NEW),
    "an expired checkpoint in a snapshot": ({**EXPIRED, "snapshot_s": 13}, CheckpointChoice.KNOWN),
    "a healthy replica": ({"falls_back_at_once": True}, CheckpointChoice.NEW),
    "a lagging replica": (LAGGING, CheckpointChoice.FALL_BACK),
    "a request that has fallen back": (
        {"has_fallen_back": True, "falls_back_at_once": True},
        CheckpointChoice.FALL_BACK,
    ),
    "a lagging replica and a patient rule": ({"is_lagging": True}, CheckpointChoice.NEW),
    "a lagging replica that may have caught up": (
        {**LAGGING, "known": AFTER},
        CheckpointChoice.KNOWN,
    ),
}


@pytest.mark.parametrize(
    ("fields", "suffices"),
    [
        ({}, True),
        ({"snapshot_s": 11}, True),
        ({"snapshot_s": SINCE_S}, False),
        ({"has_fallen_back": True}, False),
    ],
)
def test_the_primary_needs_no_checkpoint_unless_its_snapshot_is_too_old(fields, suffices):
    assert ServerState(20, **fields).suffices_as_primary(SINCE_S) is suffices


@pytest.mark.parametrize("name", CHOICES)
def test_the_choice(name):
    fields, choice = CHOICES[name]
    state = ServerState(**{"now_s": 20, **fields})
    for cause in CheckpointCause:
        # A script stays on its replica, and takes a new checkpoint.
        stays = choice is CheckpointChoice.FALL_BACK and cause is CheckpointCause.STARTUP
        assert choose(RequiredCheckpoint(cause, SINCE_S), state) is (
            CheckpointChoice.NEW if stays else choice
        )


@pytest.mark.parametrize(
    ("requirements", "expected"),
    [
        ([(CheckpointCause.COOKIE, 1)], (CheckpointCause.COOKIE, 1)),
        ([(CheckpointCause.FRESH, 1), (CheckpointCause.CONTEXT, 2)], (CheckpointCause.FRESH, 2)),
        (
            [(CheckpointCause.FRESH, 3), (CheckpointCause.CONTEXT, 2), (CheckpointCause.COOKIE, 1)],
            (CheckpointCause.FRESH, 3),
        ),
        ([(CheckpointCause.CONTEXT, 1), (CheckpointCause.COOKIE, 2)], (CheckpointCause.CONTEXT, 2)),
    ],
)
def test_the_strictest_cause_and_the_latest_moment_count(requirements, expected):
    """Each pair is a cause, and the moment up to which the read needs all commits."""
    for order in permutations(requirements):
        assert (
            required_checkpoint(request(), STRICT, [RequiredCheckpoint(*one) for one in order])
            == expected
        )
