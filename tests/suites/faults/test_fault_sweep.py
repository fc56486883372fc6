"""Protection returns by itself after a fault at any round trip. See README.md."""

from __future__ import annotations

import asyncio
import multiprocessing
import os
from concurrent.futures import ProcessPoolExecutor
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial

import pytest
from fault_scenarios import Datastore, Neighbours, Probes, Reads, SlowPrimary
from fault_sweep import side_by_side, sweep
from pymongo import AsyncMongoClient
from redis import Redis
from support import ordinary_stores
from support.parts import one_in_ci

from rendezvous_raft.lab.stores.geo import GeoStoreError
from rendezvous_raft.lab.stores.sql import find_postgres

pytestmark = pytest.mark.slow
LAG_S = 0.5


class _ManyConnections:
    """Keeps the runs from using up each other's connection budget."""

    def _command(self, *arguments, **options):
        return [*super()._command(*arguments, **options), "--max_connections=500"]


class _Postgres(_ManyConnections, ordinary_stores.PostgresStore):
    """Keeps a stall in one run from stopping the replica of all runs.

    Autovacuum removes old rows, and a standby replays that only after its older transactions end.
    """

    def _command(self, *arguments, **options):
        return [*super()._command(*arguments, **options), "--autovacuum=off"]


class _MariaDb(_ManyConnections, ordinary_stores.MysqlStore):
    pass


STORES = {
    "postgres": _Postgres,
    "mariadb": _MariaDb,
    "redis": ordinary_stores.RedisStore,
    "mongodb": ordinary_stores.MongoDbStore,
}
PROGRAMS = dict(zip(STORES, ("postgres", "mariadbd", "redis-server", "mongod"), strict=True))


@pytest.mark.timeout(900)
async def test_a_sample_of_the_fault_points(tmp_path_factory, seed):
    async def start(name):
        directory = tmp_path_factory.mktemp(name)
        datastore = await stack.enter_async_context(lagging(name, directory))
        for scenario, count in (Reads, 6), (Probes, 2):
            sweeps.append(partial(sweep, scenario, datastore, directory, seed=seed, count=count))

    require(*STORES)
    sweeps = []
    async with AsyncExitStack() as stack:
        async with asyncio.TaskGroup() as group:
            for name in STORES:
                group.create_task(start(name))
        runs = await apart(side_by_side, sweeps)
    check(runs, reached_share_min=0)


@pytest.mark.long(reason="a run for each round trip; .ci/run takes a sample of them")
@pytest.mark.timeout(1_800)
@pytest.mark.xdist_group("fault-sweep")
@pytest.mark.parametrize("scenario", [Reads, Neighbours, Probes])
@pytest.mark.parametrize("name", STORES)
async def test_every_fault_point(name, scenario, tmp_path, seed):
    require(name)
    only = os.environ.get("FAULT_POINTS", "")
    async with lagging(name, tmp_path, is_stuck=scenario.is_stuck) as datastore:
        runs = await apart(sweep, scenario, datastore, tmp_path, seed=seed, only=only)
    check(runs, reached_share_min=0.7)


@one_in_ci("name", STORES, "redis")
async def test_a_slow_primary_does_not_outlast_the_caller(name, tmp_path, seed):
    require(name)
    async with lagging(name, tmp_path, is_stuck=True) as datastore:
        runs = await apart(sweep, SlowPrimary, datastore, tmp_path, seed=seed)
    assert [str(run) for run in runs if run.violations] == []
    assert any(map(Neighbours.is_fault_point, runs[-1].trips)), "no call has asked the primary"


def require(*names):
    try:
        for name in names:
            find_postgres(PROGRAMS[name])  # It also searches the PATH and /usr/sbin.
    except GeoStoreError:
        pytest.skip(f"{PROGRAMS[name]} is not installed")


def check(runs, *, reached_share_min):
    faulty = [run for run in runs if run.point]
    missed = [f"not reached: {run.point}" for run in faulty if not run.is_reached]
    reached = len(faulty) - len(missed)
    print(f"\n{reached} of {len(faulty)} fault points reached", *missed, sep="\n")  # noqa: T201
    if failed := sorted(str(run) for run in runs if run.violations):
        pytest.fail("\n".join(failed), pytrace=False)
    assert reached > reached_share_min * len(faulty)


@asynccontextmanager
async def lagging(name, directory, *, is_stuck=False):
    async with STORES[name](directory, one_way_s=0) as store:
        urls, ports = (store.url("eu"), store.url("us")), ()
        if name == "mongodb":
            urls = tuple(url.rpartition(".")[0] for url in urls)  # without the collection
            async with AsyncMongoClient(urls[1], directConnection=True) as client:
                hello = await client.admin.command("hello")
            ports = store.link.port, int(hello["me"].rpartition(":")[2])
        # A secondary of MongoDB asks for each batch, so it crosses the link twice.
        store.link.one_way_s = LAG_S / 2 if ports else LAG_S
        if is_stuck and name == "redis":  # The store's replica would refuse reads without its link.
            with Redis.from_url(store.server("us").url) as replica:
                replica.config_set("replica-serve-stale-data", "yes")
        if is_stuck:
            store.link.cut()
        yield Datastore(store.name, urls, store.probe_settings("us"), ports)


async def apart(function, *arguments, **options):
    """Calls a function in a new process. This one has threads, so it must not fork."""
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        return await asyncio.wrap_future(pool.submit(function, *arguments, **options))
