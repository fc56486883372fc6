"""This checkout protects no less than the previous release, and sends no more statements.

pytest collects this file only if a command names it, as `scripts/release` does. It installs the
release beside the applications, so no other test of this directory may run at the same time.
"""

from __future__ import annotations

import asyncio
import re
import shutil
from dataclasses import dataclass

import pytest
from crowds import Crowd
from installations import PATIENCE_S, ROOT, install_rendezvous
from visits import APPLICATIONS, MLflow

pytestmark = [pytest.mark.slow, pytest.mark.timeout(4 * PATIENCE_S)]

EDITS = 8
"""The cheapest one counts, because new connections and timers add statements to some of them."""


@dataclass(frozen=True)
class Outcome:
    stale_pages: int
    on_primary: int
    on_both: int

    def is_worse_than(self, old, *, old_protects):
        if self.stale_pages != old.stale_pages:  # A page without protection is cheaper.
            return self.stale_pages > old.stale_pages
        # A release that misses writes on a stuck replica has not looked for them on a healthy one.
        return self.on_primary > old.on_primary or (old_protects and self.on_both > old.on_both)


def worse_phases(old, new):
    def protects(phase):
        return not old[phase.replace("healthy", "stuck")].stale_pages

    return [one for one in new if new[one].is_worse_than(old[one], old_protects=protects(one))]


@pytest.mark.parametrize(
    ("stale", "healthy", "is_worse"),
    [(8, Outcome(0, 9, 17), False), (0, Outcome(0, 9, 17), True), (8, Outcome(0, 10, 15), True)],
)
def test_only_new_protection_may_cost_statements_on_a_healthy_replica(stale, healthy, is_worse):
    old = {"default, healthy": Outcome(0, 9, 14), "default, stuck": Outcome(stale, 9, 14)}
    new = {"default, healthy": healthy, "default, stuck": Outcome(0, 9, 14)}
    assert worse_phases(old, new) == ["default, healthy"] * is_worse


@pytest.mark.parametrize("application", [*APPLICATIONS, MLflow()], ids=lambda one: one.name)
async def test_nothing_is_worse(application, postgres, released, tmp_path):
    manual = (ROOT / "docs" / "upgrading.md").read_text(encoding="utf-8")
    previous = released(re.search(r"^\| \d[\d.]+ \| `(\S+)` \|", manual, re.MULTILINE)[1])
    for name in ("README.md", "LICENSE", "constraints.txt"):  # which the build needs
        shutil.copy(ROOT / name, previous.tree)
    crowd = Crowd(application, postgres, tmp_path, users=1, counts_stale=True)
    await crowd.without_replica(edits=1)
    outcomes = []
    for tree in (previous.tree, ROOT):
        await asyncio.to_thread(install_rendezvous, application.name, tree)
        outcomes.append({phase: outcome async for phase, outcome in phases(crowd, postgres)})

    old, new = outcomes
    table = "".join(f"{phase}: {old[phase]} -> {new[phase]}\n" for phase in new)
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
                costs = [await crowd.edit(edits=1) for _ in range(EDITS)]
                on_primary = min(one.statements for one in costs)
                on_both = min(one.statements + one.replica_statements for one in costs)
                yield f"{rules}, {replica}", Outcome(len(crowd.stale_pages), on_primary, on_both)
