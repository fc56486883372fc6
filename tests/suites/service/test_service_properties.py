"""The semantics over three nodes, compared with the model; see DESIGN.md."""

from __future__ import annotations

from pathlib import Path

import hypothesis
import pytest
from checks import TALLY
from machine import Service
from support.line_machine import lines_of, replay, run

WALKS_MAX = 20
"""Most need one to three; the rarest rule is taken in every second."""
HAS_TO_BE_SEEN = {
    "a wait is released before the commit",
    "a wait is released before the registration",
    "registrations share a command",
    "a registration joins a waiting command",
    "a call on a stream that has answered a series",
    "a monitor hears of a look-up",
    "Subscribe: subscription_overflow",
}
EXAMPLES = sorted((Path(__file__).parent / "examples").glob("*.txt"))


def untried() -> set[str]:
    rules = {rule.function.__name__ for rule in Service.setup_state().rules}
    vacuous = {name for name in TALLY.checked if not TALLY.meaningful[name]}
    unseen = {name for name in HAS_TO_BE_SEEN if not TALLY.seen[name]}
    return (rules - TALLY.rules.keys()) | vacuous | unseen


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_three_nodes_do_what_the_model_says() -> None:
    """Runs until every rule was taken, and every property could have failed.

    One run may miss a rare rule, so further ones follow with fixed seeds.
    """
    # semantics: G2, G2.1, G3, G3.1, G3.2, G3.3, G4, G5, G5.1, G6, G6.1, G7, G7.1
    # semantics: W1, W2, W2.3, W2.5, W3, W4, W4.1, W4.2, W4.4, W4.5, W4.6, W5, W6, W6.1
    # semantics: S1, S1.1, S2, S3, S3.1, S4, S5, S5.1, S5.2, R1, R1.1, R2, R2.1, R4, R5, R5.1
    # semantics: R6, R6.1, R6.2, R7, R7.1, R7.2, R7.3, C1, C1.1, D1, D1.1, Q1
    # semantics: U1, U1.1, U1.2, U1.3, U2, U2.1, U3, U4, U5, U5.1, L1, L2, L2.2, L2.3, 5.2, 5.3
    TALLY.clear()
    run(Service, hypothesis.settings(stateful_step_count=50))
    more = hypothesis.settings(max_examples=100, stateful_step_count=50, database=None)
    for seed in range(WALKS_MAX):
        if not untried():
            break
        run(Service, more, seed=seed)
    assert not untried()
    assert len(TALLY.checked) >= 30


@pytest.mark.parametrize("path", EXAMPLES, ids=lambda path: path.stem)
def test_an_example_that_failed_once_passes(path: Path) -> None:
    failure = replay(Service, lines_of(path.read_text(encoding="utf-8")))
    if failure is not None:
        raise failure
