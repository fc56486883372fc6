"""A real pair of redis-servers behind a delayed link, and the probe on it."""

from __future__ import annotations

import asyncio
import os
import shutil
import time
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from contextlib import aclosing
from pathlib import Path
from unittest.mock import patch

import pytest
import pytest_asyncio
from redis.asyncio import Redis

from rendezvous_raft.devcluster.topology import free_ports
from rendezvous_raft.lab.stores.geo import GeoStore, GeoStoreError
from rendezvous_raft.lab.stores.redis import RedisServer, RedisStore, connect
from rendezvous_raft.monitor.monitor import Monitor
from rendezvous_raft.monitor.ports import PendingBranch, ProbeError, ProbeMisconfigured, Selection
from rendezvous_raft.monitor.probes.redis import BATCH_MAX, RedisProbe
from rendezvous_raft.monitor.sdk import SdkMetadataService
from rendezvous_raft.monitor.settings import RedisProbeConfig
from rendezvous_raft.protocol.markers import MARKER_TTL_S, marker_key, stream_key
from rendezvous_raft.testing import TestServer
from rendezvous_raft.types import BranchId, Region, Service

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(
        shutil.which("redis-server") is None, reason="redis-server is not installed"
    ),
]
SECONDS = 30.0
"""Bound of every wait; nothing is asserted about it."""
ONE_WAY_S = 0.010
SERVICE = Service("post-storage")


@pytest_asyncio.fixture
async def pair(tmp_path: Path) -> AsyncIterator[RedisStore]:
    async with asyncio.timeout(SECONDS), RedisStore(tmp_path, one_way_s=ONE_WAY_S) as running:
        yield running


def pending(names: Sequence[str]) -> list[PendingBranch]:
    return [PendingBranch(BranchId(name)) for name in names]


async def test_a_post_is_there_at_once_and_in_the_replica_later(pair: RedisStore) -> None:
    typed: GeoStore = pair
    assert typed.regions == ("eu", "us")
    begun = time.monotonic()
    await pair.write("p1", b"hello", "branch-1")
    assert await pair.read("eu", "p1") == b"hello"
    visible_at = await pair.wait_visible("us", "p1")
    assert time.monotonic() - begun >= ONE_WAY_S
    assert visible_at >= begun  # when the successful poll began, which may be before the arrival
    assert await pair.read("us", "p1") == b"hello"
    assert await pair.read("us", "other") is None
    assert pair.visible_at("eu", "p1") is not None
    async with aclosing(connect(pair.server("us").port)) as replica:
        ttl_s = await replica.ttl(marker_key("branch-1"))
        assert MARKER_TTL_S - 60 <= ttl_s <= MARKER_TTL_S


async def test_post_and_marker_are_written_as_one(pair: RedisStore) -> None:
    """One transaction has both, so no replica shows the marker without the post (B1)."""
    for number in range(3):
        await pair.write(f"p{number}", b"x", f"branch-{number}")
    async with aclosing(connect(pair.server("eu").port)) as primary:
        calls = await primary.info("commandstats")
    assert calls["cmdstat_exec"]["calls"] == 3
    assert calls["cmdstat_set"]["calls"] == 6


async def test_markers_are_absent_before_the_replication_and_visible_after(
    pair: RedisStore,
) -> None:
    """A probe reports only the markers that the server of its region has (V21)."""
    near, far = pair.make_probe("eu"), pair.make_probe("us")
    assert await far.check() == ()
    pair.link.cut()
    await pair.write("p1", b"hello", "branch-1")
    asked = pending(["branch-1", "unknown"])
    assert (await near.find_many(asked)).visible == {"branch-1"}
    result = await far.find_many(asked)
    assert result.absent == {"branch-1", "unknown"}
    assert not result.failed
    pair.link.heal()
    await pair.wait_visible("us", "p1")
    result = await far.find_many(asked)
    assert (result.visible, result.absent) == ({"branch-1"}, {"unknown"})
    for probe in (near, far):
        await probe.close()


async def test_whoever_sees_the_marker_sees_the_data(pair: RedisStore) -> None:
    """V9, V21: posts through a delayed link, a reader in the region of the probe."""
    probe = pair.make_probe("us")
    names = {BranchId(f"branch-{number}"): f"p{number}" for number in range(2_000)}

    async def write_all() -> None:
        for branch_id, post_id in names.items():
            await pair.write(post_id, post_id.encode(), branch_id)

    writing = asyncio.create_task(write_all())
    unseen = dict(names)
    rounds_with_absent = 0
    while unseen:
        result = await probe.find_many(pending(list(unseen)[:BATCH_MAX]))
        assert not result.failed
        rounds_with_absent += bool(result.absent)
        for branch_id in result.visible:
            post_id = unseen.pop(branch_id)
            assert await pair.read("us", post_id) == post_id.encode()
    assert rounds_with_absent, "the race was run"
    await writing
    await probe.close()


async def test_overwrites_and_repetitions_hide_nothing(pair: RedisStore) -> None:
    """V10, V12, V21; ids with every legal character."""
    odd = "aZ09_.:/@-" + "x" * 118
    for branch_id, body in (("m1", b"1"), ("m1", b"1"), ("m2", b"2"), (odd, b"3")):
        await pair.write("p1", body, branch_id)
    await pair.write("last", b"", None)
    await pair.wait_visible("us", "last")
    probe = pair.make_probe("us")
    result = await probe.find_many(pending(["m1", "m2", odd, "last"]))
    assert (result.visible, result.absent) == ({"m1", "m2", odd}, {"last"})
    await probe.close()


async def test_several_endpoints_are_intersected(pair: RedisStore) -> None:
    """V2: one replica that lacks the marker makes it absent, one that is away makes it failed."""
    probe = RedisProbe([pair.server("eu").url, pair.server("us").url])
    pair.link.cut()
    await pair.write("p1", b"x", "branch-1")
    result = await probe.find_many(pending(["branch-1"]))
    assert result.absent == {"branch-1"}
    assert [(report.visible, report.absent) for report in result.reports] == [(1, 0), (0, 1)]
    pair.link.heal()
    await pair.wait_visible("us", "p1")
    assert (await probe.find_many(pending(["branch-1"]))).visible == {"branch-1"}
    await pair.server("us").kill()
    result = await probe.find_many(pending(["branch-1"]))
    assert set(result.failed) == {"branch-1"}
    assert result.reports[0].error is None
    assert isinstance(result.reports[1].error, ProbeError)
    await probe.close()


async def test_a_killed_server_fails_and_comes_back(pair: RedisStore) -> None:
    """V15, V21: no id lost, none falsely visible."""
    await pair.write("p1", b"x", "branch-1")
    await pair.wait_visible("us", "p1")
    probe = pair.make_probe("us")
    assert (await probe.find_many(pending(["branch-1"]))).visible == {"branch-1"}
    await pair.server("us").kill()
    for _ in range(3):
        result = await probe.find_many(pending(["branch-1", "branch-2"]))
        assert set(result.failed) == {"branch-1", "branch-2"}
        assert not result.visible
    with pytest.raises(GeoStoreError):
        await pair.read("us", "p1")
    await pair.server("us").start()
    await pair.server("us").wait_info("replication", "master_link_status", "up")
    result = await probe.find_many(pending(["branch-1", "branch-2"]))
    assert (result.visible, result.absent) == ({"branch-1"}, {"branch-2"})
    await pair.write("p2", b"y", "branch-2")
    await pair.wait_visible("us", "p2")
    await probe.close()


async def test_a_read_that_began_before_a_restart_has_no_answer(pair: RedisStore) -> None:
    await pair.write("p1", b"hello", "b1")
    await pair.wait_visible("us", "p1")
    await pair.kill("us")

    async def connect_late(_: str) -> None:
        """Reaches the server when it runs again, but before it has its data."""
        await pair.restart("us")

    with (
        patch.object(pair._client("us"), "get", connect_late),
        pytest.raises(GeoStoreError, match="had not copied the data"),
    ):
        await pair.read("us", "p1")
    assert await pair.read("us", "p1") == b"hello"


async def test_a_frozen_server_answers_nothing_until_it_goes_on(
    pair: RedisStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    await pair.write("p1", b"x", "branch-1")
    await pair.wait_visible("us", "p1")
    probe = pair.make_probe("us")
    pair.server("us").pause()
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0.05):
            await probe.find_many(pending(["branch-1"]))
    pair.server("us").resume()
    assert (await probe.find_many(pending(["branch-1"]))).visible == {"branch-1"}
    await probe.close()


async def wait_for_report(feed: AsyncGenerator[Sequence[BranchId], None], name: str) -> None:
    async for branch_ids in feed:
        if name in branch_ids:
            return


async def test_the_feed_of_a_replica_reports_what_its_readers_see(pair: RedisStore) -> None:
    """B2, V9: the writes before the start, and new ones, also after the stream was trimmed."""
    probe = RedisProbe([pair.server("us").url + "?protocol=3"])
    async with aclosing(connect(pair.server("eu").port)) as primary:
        await pair.write("p0", b"0", "branch-0")
        await pair.wait_visible("us", "p0")
        async with aclosing(probe.follow(probe.endpoints[0], SERVICE)) as feed:
            await wait_for_report(feed, "branch-0")
            await primary.xtrim(stream_key(SERVICE), maxlen=0)
            for number in range(1, 300):
                post_id = f"p{number}"
                await pair.write(post_id, b"x", f"branch-{number}")
                if number % 10 == 0:
                    await wait_for_report(feed, f"branch-{number}")
                    assert await pair.read("us", post_id) == b"x"
    await probe.close()


async def test_the_documented_permissions_are_enough(pair: RedisStore) -> None:
    """B6: those of deploy/README.md."""
    server = pair.server("eu")
    async with aclosing(connect(server.port)) as client:
        commands = ["+mget", "+xread", "+scan", "+info"]
        await client.acl_setuser(
            "monitor", enabled=True, passwords="+x", commands=commands, keys=["rendezvous:*"]
        )
    await pair.write("p1", b"x", "branch-1")
    probe = RedisProbe([server.url.replace("://", "://monitor:x@")])
    assert await probe.check() == ()
    assert (await probe.find_many(pending(["branch-1"]))).visible
    assert [len(batch) async for batch in probe.list_markers()] == [1]
    async with aclosing(probe.follow(probe.endpoints[0], SERVICE)) as feed:
        await wait_for_report(feed, "branch-1")
    await probe.close()


@pytest.mark.parametrize("fault", ["killed", "paused", "forbidden"])
async def test_a_feed_that_cannot_be_read_says_so(pair: RedisStore, fault: str) -> None:
    replica = pair.server("us")
    url = replica.url
    if fault == "forbidden":
        async with aclosing(connect(replica.port)) as client:
            await client.acl_setuser(
                "old", enabled=True, passwords="+x", commands=["+mget"], keys=["*"]
            )
        url = url.replace("://", "://old:x@")
    probe = RedisProbe([url])
    async with aclosing(probe.follow(probe.endpoints[0], SERVICE)) as feed:
        if fault != "forbidden":
            assert await anext(feed) == []
        if fault == "killed":
            await replica.kill()
        elif fault == "paused":
            replica.pause()
        with pytest.raises(ProbeError, match="XREAD"):
            await wait_for_report(feed, "never")
    await probe.close()


async def test_no_branch_stays_open_when_the_feed_fails(
    pair: RedisStore, rendezvous_server: TestServer
) -> None:
    """M7: the replica is restarted, and the stream is trimmed and deleted."""
    client = rendezvous_server.async_client("us")
    monitor = Monitor(
        selection=Selection(SERVICE, Region("us")),
        metadata=SdkMetadataService(client),
        probe=pair.make_probe("us"),
    )
    running = asyncio.create_task(monitor.run())
    replica = pair.server("us")
    async with aclosing(connect(pair.server("eu").port)) as primary:
        with client.request():
            for number in range(100):
                branch = await client.register_branch(SERVICE, regions=["us"])
                await pair.write(f"p{number}", b"x", branch.branch_id)
                if number == 20:
                    assert not (await client.wait_request(service=SERVICE)).timed_out
                    while not monitor.statistics().feeds[0].works:
                        await asyncio.sleep(0)
                    await replica.kill()
                elif number == 40:
                    await replica.start()
                elif number == 60:
                    await primary.xtrim(stream_key(SERVICE), maxlen=0)
                elif number == 80:
                    await primary.delete(stream_key(SERVICE))
            assert not (await client.wait_request(service=SERVICE)).timed_out
    assert monitor.statistics().feeds[0].last_error
    monitor.stop()
    await running


async def test_a_monitor_that_finds_a_primary_says_so(tmp_path: Path) -> None:
    """A probe warns that its server is a primary, unless its settings expect one (B14)."""
    server = RedisServer(tmp_path)

    async def check(**settings: bool) -> tuple[str, ...]:
        probe = RedisProbeConfig(endpoints=[server.url], **settings).build()
        try:
            return await probe.check()
        finally:
            await probe.close()

    await server.start()
    try:
        (warning,) = await check()
        assert f"{server.port} is a primary" in warning
        assert await check(primary=True) == ()
        with pytest.raises(ProbeMisconfigured, match="is a primary"):
            await check(primary=False)
        async with Redis.from_url(server.url) as client:
            await client.replicaof("127.0.0.1", server.port)
        assert await check() == await check(primary=False) == ()
    finally:
        await server.stop()


async def test_a_server_that_evicts_markers_is_warned_of_or_refused(tmp_path: Path) -> None:
    """An eviction policy that can drop markers is a warning, and with `strict` an error (B3)."""
    server = RedisServer(tmp_path, options=("--maxmemory-policy", "allkeys-lru"))
    async with asyncio.timeout(SECONDS):
        await server.start()
        try:
            tolerant, strict = RedisProbe([server.url]), RedisProbe([server.url], strict=True)
            (warning,) = await tolerant.check()
            assert "allkeys-lru" in warning
            with pytest.raises(ProbeMisconfigured, match="allkeys-lru"):
                await strict.check()
            for probe in (tolerant, strict):
                await probe.close()
        finally:
            await server.stop()


async def test_a_cluster_is_refused(tmp_path: Path) -> None:
    """The probe for single servers refuses a server in cluster mode (B4)."""
    (bus,) = free_ports(1)  # by default it is 10,000 above the other, which may be too high
    options = ("--cluster-enabled", "yes", "--cluster-port", str(bus))
    server = RedisServer(tmp_path, options=options)
    async with asyncio.timeout(SECONDS):
        await server.start()
        try:
            probe = RedisProbe([server.url])
            with pytest.raises(ProbeMisconfigured, match="Cluster"):
                await probe.check()
            await probe.close()
        finally:
            await server.stop()


async def test_a_server_that_does_not_start_says_why(tmp_path: Path) -> None:
    server = RedisServer(tmp_path, options=("--no-such-option", "1"))
    with pytest.raises(GeoStoreError, match=r"(?s)did not start.*no-such-option"):
        await server.start()


async def test_stopping_leaves_nothing_behind(tmp_path: Path) -> None:
    pair = RedisStore(tmp_path, one_way_s=0.0)
    await pair.start()
    pids = []
    for region in pair.regions:
        process = pair.server(region)._process
        assert process is not None
        pids.append(process.pid)
    await pair.stop()
    for pid in pids:
        with pytest.raises(ProcessLookupError):
            os.kill(pid, 0)
    await pair.stop()
    with pytest.raises(GeoStoreError):
        await pair.write("p1", b"", None)


async def test_an_endpoint_is_named_without_its_password() -> None:
    probe = RedisProbe(["redis://user:secret@127.0.0.1:6390/2"])
    assert probe.endpoints == ("127.0.0.1:6390",)
    await probe.close()
    with pytest.raises(ProbeMisconfigured):
        RedisProbe(["http://127.0.0.1"])
    with pytest.raises(ProbeMisconfigured):
        RedisProbe([])
