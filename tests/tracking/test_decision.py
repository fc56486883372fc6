"""The decision about a read, as a table, and the invariants that hold for all its inputs."""

from __future__ import annotations

from itertools import product

import pytest

from rendezvous_raft.tracking.decision import Action, Evidence, Gap, Policy, Timing, decide

POLICIES = (
    Policy(),
    Policy(rule_proceeds=True),
    Policy(prefers_primary=True),
    Policy(prefers_primary=True, request_proceeds=True),
    Policy(prefers_primary=True, rule_proceeds=True),
    Policy(prefers_primary=True, rule_proceeds=True, primary_after_s=2),
)
TIMES = {
    "early": Timing(limit_s=5, left_s=4, waited_s=1, age_s=1, has_paused=True),
    "later": Timing(limit_s=5, left_s=3, waited_s=2, age_s=2, has_paused=True),
    "aged": Timing(limit_s=5, left_s=5, age_s=5),
    "old": Timing(limit_s=5, left_s=5, age_s=60),
    "over": Timing(limit_s=5, left_s=0, waited_s=5, age_s=5, has_paused=True),
    "spent": Timing(limit_s=5, left_s=0, waited_s=5, age_s=5),
}
TABLE = """
gap          facts          time  | default proceed raise   web     init    distant
-            move           over  | read    read    read    read    read    read
LATE         -              early | wait    wait    wait    wait    wait    wait
LATE         -              old   | wait    wait    wait    wait    wait    wait
LATE         -              over  | fail    proceed fail    proceed proceed proceed
LATE         move           early | wait    wait    move    move    move    wait
LATE         move           later | wait    wait    move    move    move    move
LATE         move           over  | fail    proceed move    move    move    move
LATE         cookie         aged  | wait    wait    wait    wait    wait    wait
LATE         cookie         old   | wait    wait    proceed proceed proceed proceed
LATE         cookie,move    old   | wait    wait    move    move    move    move
LATE         cookie         over  | proceed proceed proceed proceed proceed proceed
LOST         -              early | wait    wait    wait    wait    wait    wait
LOST         -              aged  | wait    wait    wait    proceed proceed proceed
DETACHED     -              early | wait    wait    wait    wait    proceed proceed
OVERDUE      cookie         early | wait    wait    wait    wait    proceed proceed
UNCOMMITTED  -              early | wait    proceed wait    proceed proceed proceed
UNCOMMITTED  move           early | wait    proceed move    move    move    move
UNCONFIRMED  monitors,move  later | wait    wait    wait    wait    wait    wait
UNCONFIRMED  monitors       spent | wait    wait    wait    wait    wait    wait
UNCONFIRMED  monitors,move  over  | fail    proceed fail    move    move    move
LOOK_FAILED  -              early | wait    proceed wait    proceed proceed proceed
LOOK_FAILED  monitors       early | wait    wait    wait    wait    wait    wait
NO_TABLE     move           early | wait    proceed wait    move    move    move
NO_TABLE     monitors       early | wait    wait    wait    proceed proceed proceed
CANNOT_LOOK  -              early | fail    proceed fail    proceed proceed proceed
CANNOT_LOOK  monitors       early | wait    wait    wait    wait    wait    wait
OVERFLOW     move           early | fail    proceed fail    move    move    move
OVERFLOW     monitors       early | wait    wait    wait    proceed proceed proceed
NO_CHECKPOINT -             early | fail    proceed fail    proceed proceed proceed
NO_CHECKPOINT move          early | fail    proceed move    move    move    move
UNKNOWN      move           early | fail    proceed fail    move    move    move
OLD_SNAPSHOT move           early | fail    proceed fail    proceed proceed proceed
REFUSED      -              early | fail    fail    fail    proceed proceed proceed
NO_NODE      move           early | proceed proceed proceed proceed proceed proceed
UNWATCHED    move           early | proceed proceed proceed proceed proceed proceed
NAMELESS     move           early | proceed proceed proceed proceed proceed proceed
"""
ROWS = [line.split() for line in TABLE.strip().splitlines()[1:]]


@pytest.mark.parametrize("row", ROWS, ids=lambda row: " ".join(row[:3]))
def test_the_table(row):
    gap, facts, time, _, *actions = row
    evidence = Evidence(
        gap=None if gap == "-" else Gap[gap],
        is_cookie="cookie" in facts,
        has_monitors="monitors" in facts,
        can_move="move" in facts,
    )
    assert [decide(evidence, one, TIMES[time]).name.lower() for one in POLICIES] == actions


def test_the_table_has_every_gap():
    assert {row[0] for row in ROWS} == {"-", *Gap.__members__}


@pytest.mark.parametrize("gap", Gap)
def test_the_invariants(gap):
    flags = product([False, True], repeat=3)
    for (cookie, monitors, move), policy, timing in product(flags, POLICIES, TIMES.values()):
        evidence = Evidence(gap=gap, is_cookie=cookie, has_monitors=monitors, can_move=move)
        action = decide(evidence, policy, timing)
        assert action is not Action.READ
        if policy.never_fails or policy.request_proceeds or cookie:
            assert action is not Action.FAIL
        elif not policy.rule_proceeds and gap not in {Gap.NO_NODE, Gap.UNWATCHED, Gap.NAMELESS}:
            assert action is not Action.PROCEED
        if not (move and policy.prefers_primary):
            assert action is not Action.MOVE
        if timing is TIMES["over"]:
            assert action is not Action.WAIT


@pytest.mark.parametrize(
    ("evidence", "policy", "action"),
    [
        (Evidence(gap=Gap.CANNOT_LOOK), Policy(prefers_primary=True), Action.FAIL),
        (Evidence(gap=Gap.LOST), Policy(prefers_primary=True, rule_proceeds=True), Action.WAIT),
        (Evidence(gap=Gap.LATE, can_move=True), Policy(prefers_primary=True), Action.MOVE),
        (
            Evidence(gap=Gap.LATE, can_move=True),
            Policy(prefers_primary=True, primary_after_s=0.5),
            Action.WAIT,
        ),
    ],
)
def test_a_read_that_has_just_begun_and_knows_only_its_gap(evidence, policy, action):
    assert decide(evidence, policy, Timing(limit_s=0.5, left_s=0.5)) is action
