"""Applications work with no spare connection on their primary, and far from their primary."""

from __future__ import annotations

import asyncio

import pytest
from crowds import THREADS, Crowd
from installations import PATIENCE_S, PRIMARY
from visits import FitTrackee, IHateMoney, accepted

pytestmark = [pytest.mark.slow, pytest.mark.timeout(PATIENCE_S)]

PROCESSES = 2
ROUND_TRIP_S = 0.2
SLOW_WRITES = """
CREATE FUNCTION pause() RETURNS trigger LANGUAGE plpgsql
    AS 'BEGIN PERFORM pg_sleep(1); RETURN NULL; END';
CREATE TRIGGER pause AFTER UPDATE ON bill EXECUTE FUNCTION pause()
"""
"""Makes all threads need a connection to the primary at the same time."""


async def test_two_processes_fit_the_limit_that_they_fit_without_a_replica(postgres, tmp_path):
    limit = PROCESSES * THREADS
    crowd = Crowd(
        IHateMoney(), postgres, tmp_path, users=2 * limit, workers=PROCESSES, counts_stale=True
    )
    await asyncio.to_thread(postgres.ask, PRIMARY, f"ALTER ROLE app CONNECTION LIMIT {limit}")
    await crowd.without_replica(edits=1)
    async with crowd.standalone(fresh=True):
        await asyncio.to_thread(postgres.make_replica_stuck)
        await crowd.edit(edits=1)
        database = crowd.installation.directory.name
        await asyncio.to_thread(postgres.ask, PRIMARY, SLOW_WRITES, database)
        await crowd.edit(edits=1)  # raises if a request fails
        log = crowd.installation.output()

    assert not crowd.stale_pages or "data may be missing" in log


class FitTrackeeWithoutCookies(FitTrackee):
    """Its client forgets the cookies of each write, so only a checkpoint can show that write."""

    def edit(self, browser, path, word, padding):
        accepted(browser.patch(path, json={"label": word}))
        browser.cookies.clear()
        yield browser.get(path)


@pytest.mark.long(reason="starts a large application three times, with 20 s of CPU time")
@pytest.mark.parametrize("fresh", [False, True])
async def test_pages_are_fresh_far_from_the_primary(postgres, tmp_path, fresh):
    crowd = Crowd(FitTrackeeWithoutCookies(), postgres, tmp_path, users=1)
    async with postgres.relay_to_primary() as link:
        await crowd.without_replica(edits=1)
        await asyncio.to_thread(postgres.require_tls_and_password)
        link.one_way_s = ROUND_TRIP_S / 2
        async with crowd.standalone(fresh=fresh):
            # The first login takes about the whole budget, which does not limit fresh reads.
            excused = "" if fresh else crowd.installation.output()
            await asyncio.to_thread(postgres.make_replica_stuck)
            await crowd.edit(edits=2)  # raises if a page is stale
            assert "data may be missing" not in crowd.installation.output().removeprefix(excused)
