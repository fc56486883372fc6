"""A monitor's checkpoints with real primaries and replicas, and users with ordinary rights."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pkgutil import resolve_name

import pytest
import redis.asyncio
from support.waiting import until

from rendezvous_raft.base.proofs.sql_replication import StandbyProof
from rendezvous_raft.errors import DeadlineExceeded, Unavailable
from rendezvous_raft.lab.stores.geo import GeoStoreError
from rendezvous_raft.monitor import checkpoints, positions
from rendezvous_raft.monitor.checkpoints import Checkpoints, CheckpointWriter, positions_at
from rendezvous_raft.monitor.settings import WatchConfig
from rendezvous_raft.protocol.markers import CHECKPOINT_PREFIX

pytestmark = [pytest.mark.slow, pytest.mark.timeout(180)]

STORES = {"redis": "RedisStore", "postgres": "PostgresStore", "mysql": "MysqlStore"}
KINDS = pytest.mark.parametrize("kind", STORES)
REDIS_IN_CI = pytest.mark.parametrize(
    "kind", ["redis", *(pytest.param(x, marks=pytest.mark.long) for x in ("postgres", "mysql"))]
)
RECEIVER = "SELECT pid FROM pg_stat_wal_receiver WHERE status = 'streaming'"


@pytest.fixture
async def start(tmp_path_factory, monkeypatch):
    """Returns a function that starts a primary in `eu` with a replica in `us`."""
    monkeypatch.setattr(checkpoints, "ANSWER_S", 60.0)
    monkeypatch.setattr(positions, "REVIEW_VALID_S", 300.0)  # Only evidence causes a review.
    async with AsyncExitStack() as stack:

        async def start(kind):
            store_type = resolve_name(f"support.ordinary_stores:{STORES[kind]}")
            try:
                store = store_type(tmp_path_factory.mktemp(kind), one_way_s=0)
                await stack.enter_async_context(store)
            except GeoStoreError as error:
                if "not installed" in str(error):
                    pytest.skip(str(error))
                raise
            stack.callback(store.link.heal)
            return store

        yield start


@asynccontextmanager
async def watching(store, region="us", *, primary=None):
    """Yields the checkpoints for a region, with the user that may write markers."""
    url = (primary or store).url("eu", "writer")
    probe_settings = dict(store.probe_settings(region)) | {"primary": region == "eu"}
    settings = WatchConfig(service="posts", region=region, probe=probe_settings).probe
    probe = settings.build()
    running = Checkpoints(CheckpointWriter(url, settings), probe, positions_at(url, probe))
    task = asyncio.create_task(running.run())
    try:
        yield running
    finally:
        task.cancel()
        await asyncio.wait([task])
        await running.close()


async def run(store, region, *statements):
    """Returns the answer to the administrator's last statement."""
    if store.name == "redis":
        async with redis.asyncio.Redis.from_url(store.server(region).url) as client:
            return [await client.execute_command(*one.split()) for one in statements][-1]
    server = store.connect(region)
    try:
        return [await server.run(one) for one in statements][-1]
    finally:
        await server.close()


async def writes(store):
    """Returns a value that changes with each checkpoint row, also if that is deleted again."""
    if store.name == "redis":
        return (await run(store, "eu", "INFO persistence"))["rdb_changes_since_last_save"]
    is_mysql = store.name == "mysql"
    last = "@@gtid_binlog_pos" if is_mysql else "txid_snapshot_xmax(txid_current_snapshot())"
    return await run(store, "eu", f"SELECT {last}")


async def is_fresh(running, timeout_s=0.3):
    with suppress(DeadlineExceeded, Unavailable):
        await running.wait(timeout_s)
        return True
    return False


@KINDS
async def test_a_checkpoint_waits_out_the_lag_and_writes_nothing(start, kind):
    store = await start(kind)
    await store.write("first", b"text", None)
    await store.wait_visible("us", "first")
    async with watching(store) as running, watching(store, "eu") as beside_primary:
        await running.wait(60)
        store.link.cut()
        await store.write("late", b"text", None)
        before = await writes(store)
        await beside_primary.wait(60)
        waiting = asyncio.create_task(running.wait(60))
        with pytest.raises(DeadlineExceeded, match="lags"):
            await running.wait(0.3)
        assert not waiting.done()
        store.link.heal()
        await waiting
        assert await store.read("us", "late") == b"text"
        await asyncio.gather(*(running.wait(60) for _ in range(20)))
    assert await writes(store) == before


@pytest.mark.parametrize(
    "kind", ["redis", "mysql", pytest.param("postgres", marks=pytest.mark.long)]
)
async def test_a_former_primary_proves_nothing(start, kind):
    """The replica is promoted while all writers are stopped, and its primary stays writable."""
    store = await start(kind)
    await store.write("first", b"text", None)
    await store.wait_visible("us", "first")
    promotion = {
        "redis": ["REPLICAOF NO ONE"],
        "postgres": ["SELECT pg_promote()"],
        "mysql": ["STOP SLAVE", "SET GLOBAL read_only = 0"],
    }
    async with watching(store) as running:
        await running.wait(60)
        before = await writes(store)
        await run(store, "us", *promotion[kind])
        if kind != "mysql":  # Its promoted server passes until the next review, and lacks nothing.
            assert not await is_fresh(running)
    async with watching(store) as restarted:
        assert not await is_fresh(restarted, 1)
    # A former primary of PostgreSQL needs `pg_rewind` in any case, so a row cannot harm it.
    assert kind == "postgres" or await writes(store) == before


@REDIS_IN_CI
async def test_the_replica_of_another_primary_is_never_fresh(start, kind):
    store, other = await start(kind), await start(kind)
    for number in range(10):  # The replica is ahead of each position of the wrong primary.
        await store.write(f"post-{number}", b"text", None)
    await store.wait_visible("us", "post-9")
    async with watching(store, primary=other) as running:
        assert not await is_fresh(running, 2)


@pytest.mark.long(reason="it needs two pairs of MariaDB servers")
async def test_a_switchover_of_mariadb_leaves_no_errant_transaction(start, monkeypatch):
    """The replica turns to a successor, while the former primary still feeds another replica."""
    monkeypatch.setattr(positions, "REVIEW_VALID_S", 0.0)
    store, other = await start("mysql"), await start("mysql")
    ((port, reached),) = await run(store, "eu", "SELECT @@port, @@gtid_binlog_pos")
    ((successor,),) = await run(other, "eu", "SELECT @@port")
    await run(other, "eu", "RESET MASTER", f"SET GLOBAL gtid_binlog_state = '{reached}'")
    turn = "CHANGE MASTER TO MASTER_PORT = {}, MASTER_USE_GTID = slave_pos"
    start_at = ("STOP SLAVE", "RESET MASTER", f"SET GLOBAL gtid_slave_pos = '{reached}'")
    await run(other, "us", *start_at, turn.format(port), "START SLAVE")
    async with watching(store) as running:
        await running.wait(60)
        before = await writes(store)
        await run(store, "us", "STOP SLAVE", turn.format(successor), "START SLAVE")
        await run(other, "eu", "INSERT INTO posts VALUES ('moved', 'text')")
        await until(lambda: store.read("us", "moved"), timeout_s=60)
        with pytest.raises(Unavailable, match="has left it"):
            await running.wait(60)
    assert await writes(store) == before


async def test_a_standby_gets_rows_only_while_its_feed_is_unproven(start, monkeypatch):
    store = await start("postgres")
    async with watching(store) as running:
        await running.wait(60)
        (old,) = await run(store, "us", RECEIVER)
        await run(store, "eu", "SELECT pg_terminate_backend(pid) FROM pg_stat_replication")

        async def has_reconnected():
            return await run(store, "us", RECEIVER) not in ([], [old])

        await until(has_reconnected, timeout_s=60)
        before = await writes(store)
        await running.wait(60)
        assert await writes(store) == before
    # A stand-in for a distant standby of a busy server: no position is ever common to both.
    monkeypatch.setattr(StandbyProof, "feed", None)
    monkeypatch.setattr(positions, "REVIEW_VALID_S", 0.0)
    monkeypatch.setattr(checkpoints, "DELETED_AT_ONCE", 1)
    async with watching(store) as running:
        for _ in range(4):
            await running.wait(60)
        assert await writes(store) != before
        await running.wait(60)
        before = await writes(store)
        await running.wait(60)
        assert await writes(store) == before


@REDIS_IN_CI
async def test_a_wait_outlasts_a_replica_that_is_down_and_writes_no_row_for_it(start, kind):
    store = await start(kind)
    async with watching(store) as running:
        await running.wait(60)
        await store.kill("us")
        await store.write("late", b"text", None)
        before, waiting = await writes(store), asyncio.create_task(running.wait(60))
        with pytest.raises(DeadlineExceeded):
            await running.wait(0.5)
        assert await writes(store) == before
        await store.restart("us")
        await waiting
        assert await store.read("us", "late") == b"text"


async def test_a_deleted_row_on_a_lagging_replica_is_no_other_history(start):
    store = await start("mysql")
    await store.write("first", b"text", row := CHECKPOINT_PREFIX + "0" * 32)
    await store.wait_visible("us", "first")
    store.link.cut()
    deletion = f"DELETE FROM rendezvous_branches WHERE branch_id = '{row}'"  # noqa: S608
    await run(store, "eu", deletion)
    before = await writes(store)
    async with watching(store) as running:
        waiting = asyncio.create_task(running.wait(60))
        with pytest.raises(DeadlineExceeded):
            await running.wait(0.5)
        store.link.heal()
        await waiting
    assert await writes(store) == before
