"""What the tests of PostgreSQL and of MariaDB share."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
from collections.abc import Callable
from contextlib import aclosing, asynccontextmanager
from functools import partial
from uuid import uuid4

import pytest
from contract import SERVICE, find, wait_until_found
from support.waiting import until

from rendezvous_raft.lab.stores.geo import GeoStoreError
from rendezvous_raft.lab.stores.sql import SqlStore
from rendezvous_raft.monitor.ports import PendingBranch, ProbeError, ProbeMisconfigured
from rendezvous_raft.monitor.probes import sql as probes_sql
from rendezvous_raft.monitor.probes.sql import (
    SqlProbe,
    SqlServer,
    create_marker_table,
    delete_old_markers,
)
from rendezvous_raft.protocol.markers import MARKER_TTL_S
from rendezvous_raft.types import BranchId

SPARE_S = 30
"""What is left of a marker's life when the old ones are deleted. Slow machines need some time."""


async def empty(store: SqlStore) -> SqlStore:
    """Removes the data of earlier tests, and starts the server that one of them has killed."""
    primary, replica = store.regions
    store.link.heal()
    for region in store.regions:
        try:
            await store.read(region, "")
        except GeoStoreError:
            await store.restart(region)
    server = store.connect(primary)
    await server.run("DELETE FROM posts")
    await server.run("DELETE FROM rendezvous_branches")
    await server.close()
    marker = uuid4().hex
    await store.write(marker, b"", None)
    await store.wait_visible(replica, marker)
    return store


@asynccontextmanager
async def answers_of_feed(store: SqlStore, monkeypatch: pytest.MonkeyPatch):
    """Follows the replica, and yields the growing list of answers. No query times out."""
    monkeypatch.setattr(probes_sql, "FEED_PAUSE_SHARE", 0)
    connect = partial(type(store.connect("us")), timeout_s=3_600)
    probe, answers = SqlProbe(store.name, connect, [store.url("us", "monitor")], batch_max=1), []

    async def follow() -> None:
        async with aclosing(probe.follow(probe.endpoints[0], SERVICE)) as feed:
            async for branch_ids in feed:
                answers.append(branch_ids)

    async with asyncio.TaskGroup() as tasks:
        following = tasks.create_task(follow())
        yield answers
        following.cancel()
    await probe.close()


async def add_marker(server: SqlServer, name: str, millisecond: int = 0) -> None:
    values = f"('{SERVICE}-{name}', '2021-01-01 00:00:00.{millisecond:03}')"
    await server.run(f"INSERT INTO rendezvous_branches VALUES {values}")  # noqa: S608


async def until_reported(answers: list[list[str]], name: str) -> None:
    await until(lambda: any(f"{SERVICE}-{name}" in one for one in answers), timeout_s=None)


class SqlProbeContract:
    """What the probes of both databases must do in addition to `MarkerContract`.

    A subclass has the fixture `store`, and says how to make a probe of URLs.
    """

    probe_of: Callable[..., SqlProbe]
    create_unsafe_table: str
    """Creates a table `unsafe` that is not replicated as a part of transactions."""
    make_unsafe: str
    """Does the same to the table of the markers."""
    show_limit: str
    """Returns the longest time in milliseconds that the server gives a query."""

    async def test_every_server_of_a_region_must_have_the_data(self, store: SqlStore) -> None:
        probe = self.probe_of([store.url(region, "monitor") for region in store.regions])
        store.link.cut()
        await store.write("k", b"data", "b1")
        assert not await find(probe, ["b1"])
        store.link.heal()
        await wait_until_found(probe, ["b1"])
        await probe.close()

    async def test_a_primary_is_no_server_of_another_region(self, store: SqlStore) -> None:
        primary, replica = (store.url(region, "monitor") for region in store.regions)
        for urls, is_expected, warnings in (
            ([primary], True, 0),
            ([primary], None, 1),
            ([replica, primary], None, 1),
            ([replica], None, 0),
            ([replica], False, 0),
        ):
            probe = self.probe_of(urls, primary=is_expected)
            assert len(await probe.check()) == warnings
            await probe.close()
        probe = self.probe_of([primary], primary=False)
        with pytest.raises(ProbeMisconfigured, match="is a primary"):
            await probe.check()
        await probe.close()

    async def test_a_probe_connects_again_after_a_restart(self, store: SqlStore) -> None:
        replica = store.regions[1]
        probe = store.make_probe(replica)
        await store.write("k", b"data", "b1")
        await wait_until_found(probe, ["b1"])
        await store.kill(replica)
        failed = await probe.find_many([PendingBranch(BranchId("b1"))])
        assert set(failed.failed) == {"b1"}
        await store.restart(replica)
        await wait_until_found(probe, ["b1"])
        await probe.close()

    async def test_a_feed_reports_late_commits_and_survives_wrong_clocks(
        self, store: SqlStore
    ) -> None:
        probe, server = self.probe_of([store.url("eu", "monitor")]), store.connect("eu")

        async def insert(branch_id: str, *, later_s: float) -> None:
            values = f"('{branch_id}', now() + INTERVAL '{later_s}' SECOND)"
            await server.run(f"INSERT INTO rendezvous_branches VALUES {values}")  # noqa: S608

        async with aclosing(probe.follow(probe.endpoints[0], SERVICE)) as feed:

            async def next_report() -> list[str]:
                while not (branch_ids := await anext(feed)):
                    pass
                return list(branch_ids)

            assert not await anext(feed)
            await insert("others-1", later_s=0)
            await insert(f"{SERVICE}-eu-1", later_s=0)  # of another service, too
            await insert(f"{SERVICE}-1", later_s=1)
            assert await next_report() == [f"{SERVICE}-1"]
            await insert(f"{SERVICE}-2", later_s=0.85)  # before the last row, unless this is slow
            assert await next_report() == [f"{SERVICE}-2"]
            await insert("others-2", later_s=3_600)
            assert not await anext(feed)
            await insert(f"{SERVICE}-3", later_s=2)
            assert await next_report() == [f"{SERVICE}-3"]
        await server.close()
        await probe.close()

    async def test_only_old_markers_are_deleted(
        self, store: SqlStore, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(probes_sql, "PAUSE_BETWEEN_DELETES_S", 0)
        old = ", ".join(f"('old-{number}', '2020-01-01')" for number in range(1_500))
        primary, replica = (store.connect(region) for region in store.regions)
        await primary.run(f"INSERT INTO rendezvous_branches VALUES {old}")  # noqa: S608
        await store.write("k", b"data", "new")
        probe = self.probe_of([store.url("eu", "monitor")])
        listed = [marker async for batch in probe.list_markers() for marker in batch]
        await probe.close()
        assert len({marker.branch_id for marker in listed}) == len(listed) == 1_501
        assert {marker.written_at_s < 1.6e9 for marker in listed} == {True, False}
        written_at = f"now() - INTERVAL '{MARKER_TTL_S - SPARE_S}' SECOND"
        await primary.run(
            f"UPDATE rendezvous_branches SET written_at = {written_at}"  # noqa: S608
            " WHERE branch_id = 'new'"
        )
        assert await delete_old_markers(primary, MARKER_TTL_S) == 1_500
        without_notes = "SELECT branch_id FROM rendezvous_branches WHERE LEFT(branch_id, 1) <> '='"
        assert await primary.run(without_notes) == [("new",)]
        for change in (create_marker_table(replica), delete_old_markers(replica, 3_600)):
            with pytest.raises(ProbeMisconfigured, match="is a replica"):
                await change
        await create_marker_table(primary)  # once more, which changes nothing
        assert await primary.run(without_notes) == [("new",)]
        await primary.close()
        await replica.close()

    async def test_the_commands_create_and_clean_the_table(self, store: SqlStore) -> None:
        async def run(command: str, url: str) -> tuple[int, str]:
            line = f"monitor {command} --datastore {store.name} --endpoint {url}"
            process = await asyncio.create_subprocess_exec(
                sys.executable,
                *("-m", "rendezvous_raft", *line.split(), "-o", "json"),
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
            )
            output, _ = await process.communicate()
            return await process.wait(), output.decode()

        primary, replica = store.regions
        server = store.connect(primary)
        await server.run(self.create_unsafe_table)
        await server.run("DROP TABLE rendezvous_branches")
        for _ in range(2):
            status, output = await run("schema --apply", store.admin_url(primary))
            note, bracket, answer = output.partition("{")
            assert (status, json.loads(bracket + answer)) == (0, {"table": "rendezvous_branches"})
            assert "a part of their transaction: unsafe" in " ".join(note.split())
        for statement in ("DROP TABLE unsafe", *store.grants):
            await server.run(statement)
        await server.run("INSERT INTO rendezvous_branches VALUES ('old', '2020-01-01')")
        status, output = await run("clean", store.url(primary, "writer"))
        assert (status, json.loads(output)) == (0, {"deleted": 1})
        status, output = await run("clean", store.url(replica, "writer"))
        assert status == 1
        assert "nothing was changed" in output
        await server.close()

    async def test_markers_must_be_replicated_with_the_data(self, store: SqlStore) -> None:
        primary = store.connect("eu")
        probe = self.probe_of([store.url("eu", "monitor")], primary=True)
        await primary.run(self.make_unsafe)
        for use in (probe.check(), create_marker_table(primary)):
            with pytest.raises(ProbeMisconfigured, match="run on the primary: ALTER TABLE"):
                await use
        await primary.run(primary.make_safe)
        assert not await probe.check()
        await probe.close()
        await primary.close()

    async def test_a_server_ends_slow_queries_itself(self, store: SqlStore) -> None:
        """B11: the client may be gone."""
        server = type(store.connect("eu"))(store.url("eu", "monitor"), timeout_s=1.5)
        ((limit_ms,),) = await server.run(self.show_limit)
        assert int(limit_ms) == 1_500
        await server.close()

    async def test_a_database_without_the_table_is_an_outage(self, store: SqlStore) -> None:
        empty = "template1" if "postgres" in store.name else "mysql"
        probe = self.probe_of([store.admin_url("eu").rpartition("/")[0] + "/" + empty])
        with pytest.raises(ProbeError, match="rendezvous_branches"):
            await probe.check()
        assert (await probe.find_many([PendingBranch(BranchId("b1"))])).failed
        await probe.close()
