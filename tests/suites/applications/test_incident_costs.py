"""With concurrent users, lag and an outage of the cluster stay within the bounds on costs."""

from __future__ import annotations

import asyncio

import pytest
from crowds import LAG_S, Crowd
from installations import PATIENCE_S, PRIMARY
from visits import APPLICATIONS, IHateMoney

from chaos.metering.costs import GROWTH_MB_MAX

pytestmark = [pytest.mark.slow, pytest.mark.timeout(2 * PATIENCE_S)]

USERS = 4
EDITS = 2
UPLOADS, UPLOAD_BYTES = 3 * GROWTH_MB_MAX // 2, 2**20
"""A process that keeps these requests exceeds its bound."""
CALLS_PER_WRITE_MAX = 4
"""A registration and a close, and room for a retry of each."""
OWN_QUERIES = """SELECT coalesce(sum(calls), 0) FROM pg_stat_statements
WHERE userid = 'app'::regrole AND query ~ '^SELECT .*FROM ' AND query !~ 'rendezvous|pg_|set_config'
"""
"""Counts the application's queries, without markers, checkpoints and the set-up of connections."""


@pytest.mark.long(reason="a real application and a cluster serve concurrent users for minutes")
async def test_lag_and_an_outage_have_a_bounded_price(postgres, tmp_path):
    crowd = Crowd(IHateMoney(), postgres, tmp_path, users=USERS)
    await crowd.without_replica(edits=EDITS)
    async with crowd.with_cluster(nodes=1):
        costs, queries = await through_lag(crowd, postgres)
        assert 0 < queries["healthy"] < queries["stuck"], "no read has fallen back"
        costs["outage"], costs["recovery"] = await crowd.outage(
            edits=UPLOADS // USERS, padding_bytes=UPLOAD_BYTES
        )
        costs["after the outage"] = await crowd.edit(edits=EDITS)

    assert_bounded(costs, tmp_path)
    assert 0 < costs["recovery"].calls <= CALLS_PER_WRITE_MAX * UPLOADS


@pytest.mark.long(reason="three runs of a real application with concurrent users")
@pytest.mark.parametrize("application", APPLICATIONS, ids=lambda one: one.name)
async def test_lag_has_a_bounded_price_standalone(application, postgres, tmp_path):
    crowd, costs, queries = Crowd(application, postgres, tmp_path, users=USERS), {}, {}
    await crowd.without_replica(edits=EDITS)
    for rules in ("default", "fresh"):
        async with crowd.standalone(fresh=rules == "fresh"):
            phases, queries[rules] = await through_lag(crowd, postgres)
        costs |= {f"{rules}, {phase}": cost for phase, cost in phases.items()}
        # A checkpoint waits for no standby, so a fresh read can fall back from a healthy replica.
        without_fallback = queries["default"]["healthy"]
        assert 0 < without_fallback < queries[rules]["stuck"], "no read has fallen back"

    assert_bounded(costs, tmp_path)


async def through_lag(crowd, postgres):
    """Returns the cost of each phase, and the application's queries on the primary in each."""
    costs, queries = {}, {}
    for phase, *change in (
        ("healthy", postgres.make_replica_healthy),
        ("late", postgres.make_replica_late, LAG_S),
        ("stuck", postgres.make_replica_stuck),
        ("healthy again", postgres.make_replica_healthy),
    ):
        await asyncio.to_thread(*change)
        (before,) = await asyncio.to_thread(postgres.ask, PRIMARY, OWN_QUERIES)
        costs[phase] = await crowd.edit(edits=EDITS)
        (after,) = await asyncio.to_thread(postgres.ask, PRIMARY, OWN_QUERIES)
        queries[phase] = after - before
        assert costs[phase].statements > queries[phase], "the meter misses statements"
    return costs, queries


def assert_bounded(costs, directory):
    (directory / "costs.txt").write_text("".join(f"{name}: {costs[name]}\n" for name in costs))
    excesses = [f"{name}: {text}" for name in costs for _, text in costs[name].excesses()]
    assert not excesses, "\n".join(excesses)
