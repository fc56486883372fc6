"""Plants known bugs in the engine and checks that the simulator finds each of them.

`--log-cli-level INFO` shows which seed found a bug.
"""

from __future__ import annotations

import logging

import pytest
from identity_bugs import IDENTITY_PLANTS
from membership_bugs import MEMBERSHIP_PLANTS
from planted_bugs import PLANTS, Kind, Plant
from region_bugs import REGION_PLANTS

ALL_PLANTS = (*PLANTS, *MEMBERSHIP_PLANTS, *IDENTITY_PLANTS, *REGION_PLANTS)

_LOG = logging.getLogger(__name__)


@pytest.mark.slow
@pytest.mark.timeout(900)  # it only computes, and other programs may use the processors too
@pytest.mark.parametrize(
    ("plant", "kind", "seeds"),
    [ALL_PLANTS[0], *(pytest.param(*one, marks=pytest.mark.long) for one in ALL_PLANTS[1:])],
    ids=[plant.__name__ for plant, _, _ in ALL_PLANTS],
)
def test_a_planted_bug_is_found(
    plant: Plant,
    kind: Kind,
    seeds: range,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    plant(monkeypatch)
    for seed in seeds:
        report = kind(seed).run()
        if report.violations:
            _LOG.info("%s: seed %d: %s", plant.__name__, seed, report.violations[0])
            return
    pytest.fail(f"{plant.__name__} was not found in {seeds}")
