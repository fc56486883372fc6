"""This checkout protects no less than the previous release, and only more protection costs more.

pytest collects this file only if a command names it, as `scripts/release` does. It installs the
release beside the applications, so no other test of this directory may run at the same time.
"""

from __future__ import annotations

import asyncio
import shutil
from dataclasses import dataclass

import pytest
from crowds import Crowd
from installations import PATIENCE_S, ROOT, install_rendezvous
from visits import APPLICATIONS, MLflow

from chaos.metering.costs import ADDED_STATEMENTS_MAX
from scripts.checks.check_releases import PREVIOUS

pytestmark = [pytest.mark.slow, pytest.mark.timeout(4 * PATIENCE_S)]

EDITS = 20
"""In each phase. The cheapest edit counts, because logins and timers add statements to some."""


@dataclass(frozen=True)
class Outcome:
    """The stale pages of a phase, and the statements and HTTP requests of its cheapest edit."""

    stale_pages: int
    on_primary: int
    on_both: int
    requests: int


def worse_phases(old, new):
    def is_worse(rules, replica):
        before, after = old[rules, replica], new[rules, replica]
        if after.stale_pages > before.stale_pages:
            return True
        protects_more = new[rules, "stuck"].stale_pages < old[rules, "stuck"].stale_pages
        total_max = before.on_both + protects_more * ADDED_STATEMENTS_MAX * after.requests
        if protects_more and replica == "stuck":
            # Reads fall back, so the primary may take the whole total. The replica's statements do
            # not count, because its number of marker checks varies.
            return after.on_primary > total_max
        return after.on_primary > before.on_primary or after.on_both > total_max

    return [phase for phase in new if is_worse(*phase)]


@pytest.mark.parametrize(
    ("stale_before", "healthy", "stuck", "worse"),
    [
        (0, (0, 9, 14), (0, 9, 14), []),
        (0, (0, 9, 15), (0, 9, 15), ["healthy", "stuck"]),
        (0, (0, 10, 14), (0, 10, 14), ["healthy", "stuck"]),
        (0, (0, 8, 8), (1, 8, 8), ["stuck"]),
        (8, (0, 9, 15), (8, 9, 15), ["healthy", "stuck"]),
        (8, (0, 9, 24), (0, 24, 40), []),
        (8, (0, 9, 25), (0, 25, 40), ["healthy", "stuck"]),
        (8, (0, 10, 14), (0, 9, 14), ["healthy"]),
    ],
)
def test_only_more_protection_may_cost_more_statements(stale_before, healthy, stuck, worse):
    def outcomes(healthy, stuck):
        return {("any", "healthy"): Outcome(*healthy, 2), ("any", "stuck"): Outcome(*stuck, 2)}

    old = outcomes((0, 9, 14), (stale_before, 9, 14))
    assert [replica for _, replica in worse_phases(old, outcomes(healthy, stuck))] == worse


@pytest.mark.xdist_group("previous-release")  # On a busy machine, every edit meets a timer.
@pytest.mark.parametrize("application", [*APPLICATIONS, MLflow()], ids=lambda one: one.name)
async def test_nothing_is_worse(application, postgres, released, tmp_path):
    previous = released(PREVIOUS)
    for name in ("README.md", "LICENSE", "constraints.txt"):  # which the build needs
        shutil.copy(ROOT / name, previous.tree)
    crowd = Crowd(application, postgres, tmp_path, users=1, counts_stale=True)
    await crowd.without_replica(edits=1)
    outcomes = []
    for tree in (previous.tree, ROOT):
        await asyncio.to_thread(install_rendezvous, application.name, tree)
        outcomes.append({phase: outcome async for phase, outcome in phases(crowd, postgres)})

    old, new = outcomes
    table = "".join(f"{', '.join(phase)}: {old[phase]} -> {new[phase]}\n" for phase in new)
    print(table)  # noqa: T201 - `pytest -rP` shows it
    assert all(one.on_primary for one in (*old.values(), *new.values())), "nothing was counted"
    assert not worse_phases(old, new), table


async def phases(crowd, postgres):
    replicas = {"healthy": postgres.make_replica_healthy, "stuck": postgres.make_replica_stuck}
    for rules in ("default", "fresh"):
        async with crowd.standalone(fresh=rules == "fresh"):
            for replica, change in replicas.items():
                await asyncio.to_thread(change)
                crowd.stale_pages.clear()
                # The first edit is not comparable: a replica that just got stuck serves part of it.
                await crowd.edit(edits=1)
                costs = [await crowd.edit(edits=1) for _ in range(EDITS)]
                on_primary = min(one.statements for one in costs)
                on_both = min(one.statements + one.replica_statements for one in costs)
                requests = min(one.requests for one in costs)
                outcome = Outcome(len(crowd.stale_pages), on_primary, on_both, requests)
                yield (rules, replica), outcome
