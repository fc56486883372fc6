"""Tests the rules for waits and checks with correct histories and with one fault for each rule."""

from __future__ import annotations

import math
from dataclasses import replace

import pytest

from chaos.judging.ledger import BranchWrites, Ledger, Outcome, Write
from chaos.judging.waits import LATE_S, Answer, Answers

ACKNOWLEDGED = Outcome.ACKNOWLEDGED
REGISTERED = Write(sent_s=1.0, outcome=ACKNOWLEDGED, acknowledged_s=2.0, revision=7)
WAIT = Answer(
    request_id="r",
    nodes=("n2",),
    service="",
    region="eu",
    min_revision=None,
    called_s=3.0,
    ended_s=5.0,
    deadline_s=33.0,
    nothing_open=True,
)
CHECK = replace(WAIT, deadline_s=None)


def close(sent_s: float, acknowledged_s: float = math.inf) -> Write:
    """Returns a close. Without `acknowledged_s`, its outcome is unknown."""
    outcome = Outcome.UNKNOWN if math.isinf(acknowledged_s) else ACKNOWLEDGED
    return Write(sent_s, outcome, acknowledged_s, 9)


def judged(answer: Answer, registration: Write = REGISTERED, **closes: Write) -> Answers:
    """Judges an answer about a request with one branch `b` of eu and us."""
    return judged_branch(answer, BranchWrites("b", "r", "s", ("eu", "us"), registration, closes))


def judged_branch(answer: Answer, branch: BranchWrites) -> Answers:
    answers = answers_about(branch)
    answers.judge(answer)
    return answers


def answers_about(branch: BranchWrites) -> Answers:
    book = Ledger()
    book.branches["b"] = branch
    book.by_request["r"] = ["b"]
    return Answers(book)


def violations(answers: Answers) -> dict[str, int]:
    return answers.ledger.violations.counts


IN_FLIGHT = Write(sent_s=1.0)
TIMED_OUT = replace(WAIT, nothing_open=False, ended_s=33.0)
GOOD = {
    "a close ended the wait": judged(WAIT, eu=close(4.0, 4.5)),
    "the close was sent, and its outcome is unknown": judged(WAIT, eu=close(4.0)),
    "the registration is unknown": judged(WAIT, IN_FLIGHT),
    "acknowledged after the call": judged(replace(WAIT, called_s=1.5)),
    "newer than the context": judged(replace(WAIT, min_revision=6)),
    "of another service": judged(replace(WAIT, service="t")),
    "of another region": judged(replace(WAIT, region="ap")),
    "open until the timeout": judged(TIMED_OUT),
    "the close is unknown until the timeout": judged(TIMED_OUT, eu=close(4.0)),
    "the registration is unknown until the timeout": judged(TIMED_OUT, IN_FLIGHT),
    "closed just before the timeout": judged(TIMED_OUT, eu=close(4.0, 33.0 - LATE_S)),
    "the node was down": judged(replace(TIMED_OUT, up_since_s=30.0), eu=close(4.0, 4.5)),
    "an error while the branch was open": judged(replace(TIMED_OUT, nothing_open=None)),
    "a check while the close is in flight": judged(
        replace(CHECK, nothing_open=False), eu=close(2.5, 3.5)
    ),
    "a check at the revision of the context": judged(
        replace(CHECK, nothing_open=False, min_revision=7), eu=close(2.1, 2.5)
    ),
}


@pytest.mark.parametrize("case", GOOD)
def test_a_correct_answer_is_accepted(case: str) -> None:
    assert violations(GOOD[case]) == {}


BAD = {
    "open, and no close was sent": (judged(WAIT), "false release"),
    "only the other region is closed": (judged(WAIT, us=close(2.5, 2.6)), "false release"),
    "one of all regions is open": (
        judged(replace(WAIT, region=""), us=close(2.5, 2.6)),
        "false release",
    ),
    "the close was sent after the answer": (judged(WAIT, eu=close(5.1, 5.2)), "false release"),
    "the context covers the branch": (judged(replace(WAIT, min_revision=7)), "false release"),
    "a global branch is open": (
        judged_branch(WAIT, BranchWrites("b", "r", "s", (), REGISTERED)),
        "false release",
    ),
    "a check misses an open branch": (judged(CHECK), "false release"),
    "timed out after the close": (judged(TIMED_OUT, eu=close(4.0, 4.5)), "late release"),
    "released only at the timeout": (
        judged(replace(WAIT, ended_s=33.0), eu=close(4.0, 4.5)),
        "late release",
    ),
    "an error long after the close": (
        judged(replace(TIMED_OUT, nothing_open=None), eu=close(4.0, 4.5)),
        "late release",
    ),
    "a linearizable check misses a close": (
        judged(replace(CHECK, nothing_open=False), eu=close(2.1, 2.5)),
        "stale answer",
    ),
}


@pytest.mark.parametrize("case", BAD)
def test_a_wrong_answer_is_found_and_described(case: str) -> None:
    answers, kind = BAD[case]
    assert violations(answers) == {kind: 1}
    (description,) = answers.ledger.violations.descriptions
    assert "for r through n2" in description
    assert "called at" in description
    assert kind != "false release" or "b was open" in description


def test_only_waits_that_could_have_been_wrong_count_as_proof() -> None:
    woken = judged(WAIT, eu=close(4.0, 4.5))
    assert (woken.guarded_waits, woken.woken_waits, woken.released) == (1, 1, 1)
    nothing_to_wait_for = judged(WAIT, eu=close(2.1, 2.5))
    assert (nothing_to_wait_for.guarded_waits, nothing_to_wait_for.woken_waits) == (0, 0)
    held = judged(TIMED_OUT)
    assert (held.guarded_waits, held.woken_waits, held.timed_out) == (1, 0, 1)


@pytest.mark.parametrize(
    ("answer", "seconds"),
    [
        (WAIT, 0.5),
        (replace(WAIT, called_s=4.75), 0.25),
        (replace(WAIT, region="", deadline_s=4.0), 1.0),  # open in the other region
        (replace(WAIT, ended_s=4.25), 0.0),  # the close released it before the acknowledgement
        (CHECK, 2.0),
    ],
)
def test_a_wait_counts_from_when_it_could_have_ended(answer: Answer, seconds: float) -> None:
    branch = BranchWrites("b", "r", "s", ("eu", "us"), REGISTERED, {"eu": close(4.0, 4.5)})
    assert answers_about(branch).judge(answer) == seconds
