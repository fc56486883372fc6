"""The decision about a read, as a table, and the invariants that hold for all its inputs.

Each row of `TABLE` describes a read: its `EvidenceGap`, the further facts of its `Evidence`, and a
key of `TIMES`. A dash means none. After the bar comes the expected action under each of `POLICIES`.
"""

from __future__ import annotations

from itertools import product

import pytest

from rendezvous_raft.tracking.gaps import EvidenceGap
from rendezvous_raft.tracking.reads.decision import Action, Evidence, Policy, Timing, decide

POLICIES = (
    Policy(),
    Policy(rule_proceeds=True),
    Policy(prefers_primary=True),
    Policy(prefers_primary=True, request_proceeds=True),
    Policy(prefers_primary=True, rule_proceeds=True),
    Policy(prefers_primary=True, rule_proceeds=True, primary_after_s=2),
)
"""In the order of the table's columns: the default rule; a rule that proceeds; a rule that falls
back but may raise; that rule in a request that fails open; the rule of `rendezvous init`; and that
rule for a distant primary, which waits 2 s for the replica first."""
TIMES = {
    "early": Timing(limit_s=5, left_s=4, waited_s=1, age_s=1, has_paused=True),
    "later": Timing(limit_s=5, left_s=3, waited_s=2, age_s=2, has_paused=True),
    "aged": Timing(limit_s=5, left_s=5, age_s=5),
    "old": Timing(limit_s=5, left_s=5, age_s=60),
    "over": Timing(limit_s=5, left_s=0, waited_s=5, age_s=5, has_paused=True),
    "spent": Timing(limit_s=5, left_s=0, waited_s=5, age_s=5),
}
"""In "aged" and "old", the read has just begun, but its write is 5 s or 60 s old. In "over", this
read has waited until the limit. In "spent", earlier reads of its request have used up the time."""
TABLE = """
gap           facts              time  | default proceed raise     web       init      distant
LAGGING       -                  early | wait    wait    wait      wait      wait      wait
LAGGING       -                  old   | wait    wait    wait      wait      wait      wait
LAGGING       -                  over  | fail    proceed fail      proceed   proceed   proceed
LAGGING       fall_back          early | wait    wait    fall_back fall_back fall_back wait
LAGGING       fall_back          later | wait    wait    fall_back fall_back fall_back fall_back
LAGGING       fall_back          over  | fail    proceed fall_back fall_back fall_back fall_back
LAGGING       cookie             aged  | wait    wait    wait      wait      wait      wait
LAGGING       cookie             old   | wait    wait    proceed   proceed   proceed   proceed
LAGGING       cookie,fall_back   old   | wait    wait    fall_back fall_back fall_back fall_back
LAGGING       cookie             over  | proceed proceed proceed   proceed   proceed   proceed
LOST          -                  early | wait    wait    wait      wait      wait      wait
LOST          -                  aged  | wait    wait    wait      proceed   proceed   proceed
DETACHED      -                  early | wait    wait    wait      wait      proceed   proceed
OVERDUE       -                  early | wait    proceed wait      proceed   proceed   proceed
OVERDUE       cookie             early | wait    proceed wait      proceed   proceed   proceed
UNCOMMITTED   -                  early | wait    proceed wait      proceed   proceed   proceed
UNCOMMITTED   fall_back          early | wait    proceed fall_back fall_back fall_back fall_back
UNCONFIRMED   monitors,fall_back later | wait    wait    wait      wait      wait      wait
UNCONFIRMED   monitors           spent | wait    wait    wait      wait      wait      wait
UNCONFIRMED   monitors,fall_back over  | fail    proceed fail      fall_back fall_back fall_back
CHECK_FAILED  -                  early | wait    proceed wait      proceed   proceed   proceed
CHECK_FAILED  monitors           early | wait    wait    wait      wait      wait      wait
NO_TABLE      fall_back          early | wait    proceed wait      fall_back fall_back fall_back
NO_TABLE      monitors           early | wait    wait    wait      proceed   proceed   proceed
CANNOT_CHECK  -                  early | fail    proceed fail      proceed   proceed   proceed
CANNOT_CHECK  monitors           early | wait    wait    wait      wait      wait      wait
OVERFLOW      fall_back          early | fail    proceed fail      fall_back fall_back fall_back
OVERFLOW      monitors           early | wait    wait    wait      proceed   proceed   proceed
NO_CHECKPOINT -                  early | fail    proceed fail      proceed   proceed   proceed
NO_CHECKPOINT fall_back          early | fail    proceed fall_back fall_back fall_back fall_back
UNKNOWN       fall_back          early | fail    proceed fail      fall_back fall_back fall_back
OLD_SNAPSHOT  fall_back          early | fail    proceed fail      proceed   proceed   proceed
OWN_LOCKS     -                  early | fail    proceed fail      proceed   proceed   proceed
REFUSED       -                  early | fail    fail    fail      proceed   proceed   proceed
BUDGET        -                  early | proceed proceed proceed   proceed   proceed   proceed
DISTANT       -                  early | proceed proceed proceed   proceed   proceed   proceed
NO_NODE       -                  early | proceed proceed proceed   proceed   proceed   proceed
UNWATCHED     -                  early | proceed proceed proceed   proceed   proceed   proceed
NAMELESS      -                  early | proceed proceed proceed   proceed   proceed   proceed
"""
ROWS = [line.split() for line in TABLE.strip().splitlines()[1:]]


@pytest.mark.parametrize("row", ROWS, ids=lambda row: " ".join(row[:3]))
def test_the_table(row):
    gap, facts, time, _, *actions = row
    evidence = Evidence(
        gap=EvidenceGap[gap],
        is_cookie="cookie" in facts,
        has_monitors="monitors" in facts,
        can_fall_back="fall_back" in facts,
    )
    assert [decide(evidence, one, TIMES[time]).name.lower() for one in POLICIES] == actions


def test_the_table_has_every_gap():
    assert {row[0] for row in ROWS} == set(EvidenceGap.__members__)


@pytest.mark.parametrize("gap", EvidenceGap)
def test_the_invariants(gap):
    flags = product([False, True], repeat=3)
    for (cookie, monitors, fall_back), policy, timing in product(flags, POLICIES, TIMES.values()):
        evidence = Evidence(
            gap=gap, is_cookie=cookie, has_monitors=monitors, can_fall_back=fall_back
        )
        action = decide(evidence, policy, timing)
        if policy.never_fails or policy.request_proceeds or cookie:
            assert action is not Action.FAIL
        elif not policy.rule_proceeds and gap not in {
            EvidenceGap.BUDGET,
            EvidenceGap.DISTANT,
            EvidenceGap.NO_NODE,
            EvidenceGap.UNWATCHED,
            EvidenceGap.NAMELESS,
        }:
            assert action is not Action.PROCEED
        if not (fall_back and policy.prefers_primary):
            assert action is not Action.FALL_BACK
        if timing is TIMES["over"]:
            assert action is not Action.WAIT


@pytest.mark.parametrize(
    ("evidence", "policy", "action"),
    [
        (Evidence(gap=EvidenceGap.CANNOT_CHECK), Policy(prefers_primary=True), Action.FAIL),
        (
            Evidence(gap=EvidenceGap.LOST),
            Policy(prefers_primary=True, rule_proceeds=True),
            Action.WAIT,
        ),
        (
            Evidence(gap=EvidenceGap.LAGGING, can_fall_back=True),
            Policy(prefers_primary=True),
            Action.FALL_BACK,
        ),
        (
            Evidence(gap=EvidenceGap.LAGGING, can_fall_back=True),
            Policy(prefers_primary=True, primary_after_s=0.5),
            Action.WAIT,
        ),
    ],
)
def test_a_read_that_has_just_begun_and_knows_only_its_gap(evidence, policy, action):
    assert decide(evidence, policy, Timing(limit_s=0.5, left_s=0.5)) is action
