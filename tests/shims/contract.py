"""What the marker and the probe of every datastore must show (V21).

A subclass has the fixture `store`: a running datastore in two regions, whose link can be cut.
`MARKER_WRITES` makes the test with a parallel reader longer, see tests/README.md.
"""

from __future__ import annotations

import asyncio
import os
import re
from collections.abc import AsyncGenerator, Callable, Coroutine, Iterable
from contextlib import aclosing, asynccontextmanager
from functools import wraps
from typing import Any, TypeVar

import pytest
from pydantic import TypeAdapter

from rendezvous_raft.devcluster.delay_link import DelayLink
from rendezvous_raft.devcluster.topology import LOOPBACK
from rendezvous_raft.lab.stores.geo import GeoStoreError, LinkedStore
from rendezvous_raft.monitor.ports import FollowingProbe, PendingBranch, Probe, ProbeResult
from rendezvous_raft.monitor.probes import aws
from rendezvous_raft.monitor.settings import ProbeConfig, ProbeSettings
from rendezvous_raft.types import BranchId, Service

StoreT = TypeVar("StoreT", bound=LinkedStore)
WRITES = int(os.environ.get("MARKER_WRITES", "0"))
"""Writes that a parallel reader checks. 0: those of the class."""
AT_ONCE = 5
"""Concurrent writes. The replication is cut during every fourth batch of them."""
SERVICE = Service("post-storage")
"""The service whose branches the datastores of the demo write."""
ODD_IDS = ("a/b", "..", "a:b", "A", "a", "a@b", "a.b", "_", "x" * 128)


async def run_store(store: StoreT) -> AsyncGenerator[StoreT]:
    """Runs the servers for the tests of a module. Skips them if a server is not installed."""
    try:
        await store.start()
    except GeoStoreError as error:
        if "is not installed" in str(error):
            pytest.skip(str(error))
        raise
    yield store
    await store.stop()


def in_thread(test: Callable[..., None]) -> Callable[..., Coroutine[Any, Any, None]]:
    """Runs a test in a thread, because the event loop has to run the links of the servers."""

    @wraps(test)
    async def run(*arguments: Any, **fixtures: Any) -> None:
        await asyncio.to_thread(test, *arguments, **fixtures)

    return run


@asynccontextmanager
async def probe_in(store: LinkedStore, region: str) -> AsyncGenerator[Probe]:
    """Yields a probe for a region, and closes it."""
    probe = store.make_probe(region)
    try:
        yield probe
    finally:
        await probe.close()


@asynccontextmanager
async def linked_probe(store: LinkedStore, region: str) -> AsyncGenerator[tuple[Probe, DelayLink]]:
    """Yields a probe as a monitor would build it, and the link between it and the datastore."""
    settings = store.probe_settings(region)
    (endpoint,) = TypeAdapter(list[str]).validate_python(settings["endpoints"])
    (port,) = re.findall(rf"{LOOPBACK}:(\d+)", endpoint)
    async with DelayLink(target_host=LOOPBACK, target_port=int(port), one_way_s=0.01) as link:
        linked = {**settings, "endpoints": [endpoint.replace(f":{port}", f":{link.port}")]}
        config: ProbeSettings = TypeAdapter(ProbeConfig).validate_python(linked)
        with pytest.MonkeyPatch.context() as patch:
            for name, value in store.probe_environment.items():
                patch.setenv(name, value)
                patch.setattr("boto3.DEFAULT_SESSION", None)  # it keeps the keys of earlier tests
            # On a busy machine, the stand-in for DynamoDB can take seconds for an answer.
            patch.setattr(aws, "ANSWER_TIMEOUT_S", 60.0)
            probe = config.build()
        try:
            yield probe, link
        finally:
            await probe.close()


async def find(probe: Probe, branch_ids: Iterable[str]) -> set[str]:
    """Returns the visible branches among some. Expects an answer for each."""
    pending = [PendingBranch(BranchId(branch_id)) for branch_id in branch_ids]
    visible: set[str] = set()
    for start in range(0, len(pending), probe.batch_max):
        batch = pending[start : start + probe.batch_max]
        result = await probe.find_many(batch)
        assert not result.failed, result.failed
        assert {one.branch_id for one in batch} <= result.visible | result.absent
        visible |= result.visible
    return visible


async def wait_until_found(probe: Probe, branch_ids: Iterable[str]) -> None:
    """Probes until all branches are visible."""
    missing = set(branch_ids)
    while missing := missing - await find(probe, missing):
        await asyncio.sleep(0.01)  # tidy: allow sleeping-tests: polls a real datastore


class MarkerContract:
    """The tests that all datastores share."""

    writes = 300
    """Writes that a parallel reader checks. Fewer where a write is slow."""

    async def test_a_write_is_visible_once_it_has_arrived(self, store: LinkedStore) -> None:
        near, far = store.regions
        async with probe_in(store, near) as here, probe_in(store, far) as there:
            store.link.cut()
            await store.write("k", b"data", "b1")
            await wait_until_found(here, ["b1"])
            assert not await find(there, ["b1"])
            store.link.heal()
            await wait_until_found(there, ["b1"])
            assert await store.read(far, "k") == b"data"

    @pytest.mark.timeout(180 + WRITES / 5)
    async def test_a_reader_never_misses_what_a_probe_has_found(self, store: LinkedStore) -> None:
        far = store.regions[1]
        missing = {"b0"}

        async def write() -> None:
            for start in range(0, WRITES or self.writes, AT_ONCE):
                if start % (4 * AT_ONCE) == 0:
                    store.link.cut()
                elif start % (4 * AT_ONCE) == AT_ONCE:
                    store.link.heal()
                numbers = range(start, start + AT_ONCE)
                missing.update(f"b{number}" for number in numbers)
                writes = (store.write(f"k{number}", b"data", f"b{number}") for number in numbers)
                await asyncio.gather(*writes)
            store.link.heal()

        async with probe_in(store, far) as probe, asyncio.TaskGroup() as tasks:
            writing = tasks.create_task(write())
            while missing or not writing.done():
                found = await find(probe, missing)
                reads = (store.read(far, f"k{branch_id[1:]}") for branch_id in found)
                assert set(await asyncio.gather(*reads)) <= {b"data"}
                missing -= found
                await asyncio.sleep(0)

    async def test_an_interrupted_probe_neither_loses_nor_invents_a_branch(
        self, store: LinkedStore
    ) -> None:
        far = store.regions[1]
        written = {f"b{number}" for number in range(5)}
        unknown = {f"u{number}" for number in range(5)}
        asked = [PendingBranch(BranchId(branch_id)) for branch_id in sorted(written | unknown)]
        for branch_id in written:
            await store.write(f"k{branch_id}", b"data", branch_id)
        async with linked_probe(store, far) as (probe, link):
            await wait_until_found(probe, written)
            before = link.statistics().bytes_to_target
            assert await find(probe, written | unknown) == written
            size = link.statistics().bytes_to_target - before

            async def interrupt(share: float) -> asyncio.Task[ProbeResult]:
                """Starts a probe, and cuts the link after this share of the requests."""
                end = link.statistics().bytes_to_target + share * size
                probing = asyncio.create_task(probe.find_many(asked))
                while link.statistics().bytes_to_target <= end:
                    await asyncio.sleep(0)
                link.cut()
                while not link.statistics().bytes_held:
                    await asyncio.sleep(0)
                return probing

            for share in (0, 0.5):
                # The datastore was paused.
                probing = await interrupt(share)
                link.heal()
                result = await probing
                assert result.visible == written
                assert result.absent == unknown

                # It was paused for so long that the monitor has given up.
                probing = await interrupt(share)
                probing.cancel()
                await asyncio.gather(probing, return_exceptions=True)
                link.heal()
                assert not await find(probe, unknown), "this answers an earlier question"
                assert await find(probe, written) == written

                # It crashed.
                probing = await interrupt(share)
                link.cut(reset=True)
                result = await probing
                assert result.failed
                assert result.visible <= written
                assert result.absent <= unknown
                assert result.visible | result.absent | set(result.failed) == written | unknown
                link.heal()
                assert await find(probe, written | unknown) == written

    async def test_an_overwrite_hides_no_older_branch(self, store: LinkedStore) -> None:
        far = store.regions[1]
        async with probe_in(store, far) as probe:
            store.link.cut()
            for number in range(5):
                await store.write("k", f"data {number}".encode(), f"b{number}")
            store.link.heal()
            await wait_until_found(probe, [f"b{number}" for number in range(5)])
            assert await store.read(far, "k") == b"data 4"

    async def test_a_repeated_write_is_harmless(self, store: LinkedStore) -> None:
        async with probe_in(store, store.regions[0]) as probe:
            await store.write("k", b"data", "b1")
            await store.write("k", b"data", "b1")
            assert await find(probe, ["b1", "unknown"]) == {"b1"}

    async def test_ids_are_compared_exactly(self, store: LinkedStore) -> None:
        async with probe_in(store, store.regions[0]) as probe:
            for number, branch_id in enumerate(ODD_IDS):
                assert branch_id not in await find(probe, ODD_IDS)
                await store.write(f"k{number}", b"data", branch_id)
            assert await find(probe, ODD_IDS) == set(ODD_IDS)

    async def test_a_probe_for_a_thousand_branches(self, store: LinkedStore) -> None:
        async with probe_in(store, store.regions[0]) as probe:
            await store.write("k", b"data", "b500")
            assert await find(probe, [f"b{number}" for number in range(1_000)]) == {"b500"}

    async def test_a_datastore_without_an_answer_makes_nothing_visible(
        self, store: LinkedStore
    ) -> None:
        near = store.regions[0]
        async with probe_in(store, near) as probe:
            await store.write("k", b"data", "b1")
            await wait_until_found(probe, ["b1"])
            await store.kill(near)
            try:
                pending = [PendingBranch(BranchId("b1")), PendingBranch(BranchId("b2"))]
                result = await probe.find_many(pending)
                assert not result.visible
                assert set(result.failed) == {"b1", "b2"}
                with pytest.raises(Exception):  # noqa: B017 - the store is really gone
                    await store.read(near, "k")
            finally:
                await store.restart(near)  # other tests use it, too


class FeedContract:
    """The tests that all datastores with a change feed share."""

    async def test_a_feed_reports_each_write_once_a_reader_finds_it(
        self, store: LinkedStore
    ) -> None:
        far = store.regions[1]
        keys = {f"{SERVICE}-b{number}": f"k{number}" for number in range(40)}

        async def write() -> None:
            for number, (branch_id, key) in enumerate(keys.items()):
                if number % 10 == 0:
                    store.link.cut()
                elif number % 10 == 5:
                    store.link.heal()
                await store.write(key, b"data", branch_id)

        reported: list[str] = []
        async with probe_in(store, far) as probe, asyncio.TaskGroup() as tasks:
            assert isinstance(probe, FollowingProbe)
            (endpoint,) = probe.endpoints
            async with aclosing(probe.follow(endpoint, SERVICE)) as feed:
                assert not keys.keys() & set(await anext(feed))
                writing = tasks.create_task(write())
                while len(reported) < len(keys):
                    branch_ids = await anext(feed)
                    reads = (store.read(far, keys[branch_id]) for branch_id in branch_ids)
                    assert set(await asyncio.gather(*reads)) <= {b"data"}
                    reported += branch_ids
            await writing  # The replica can show a write before its writer has the answer.
        assert sorted(reported) == sorted(keys)
