from __future__ import annotations

import asyncio
import os
import subprocess
from pathlib import Path
from typing import Any, TextIO

import pytest

from rendezvous_raft.lab.stores.geo import GeoStoreError
from rendezvous_raft.lab.stores.sql import MysqlStore, PostgresStore, find_postgres

pytestmark = pytest.mark.slow


@pytest.fixture
def pipe(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A pipe that is open while the program that creates a database, or a child of it, runs."""
    pipe = tmp_path / "pipe"
    os.mkfifo(pipe)
    program = tmp_path / "mariadb-install-db"
    program.write_text(f"#!/bin/sh\nexec > {pipe}\nsleep 600 &\necho started\nwait\n")
    program.chmod(0o700)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    return pipe


@pytest.fixture
def store(tmp_path: Path) -> MysqlStore:
    directory = tmp_path / "store"
    directory.mkdir()
    return MysqlStore(directory, one_way_s=0, jitter_s=0, regions=("eu", "us"))


async def test_a_start_that_is_cancelled_leaves_no_process(pipe: Path, store: MysqlStore) -> None:
    starting = asyncio.create_task(store.start())
    with await asyncio.to_thread(pipe.open) as output:
        assert await asyncio.to_thread(output.readline) == "started\n"
        starting.cancel()
        await asyncio.wait((starting,))
        assert starting.cancelled()
        assert await asyncio.to_thread(output.read) == ""  # ends when no process writes to it


async def test_a_start_that_is_cancelled_early_leaves_no_process(
    pipe: Path, store: MysqlStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The program already has a child, and the event loop has not yet noticed that it runs."""
    outputs: list[TextIO] = []

    class Popen(subprocess.Popen[bytes]):
        def __init__(self, *args: Any, **options: Any) -> None:
            super().__init__(*args, **options)
            outputs.append(pipe.open())
            assert outputs[0].readline() == "started\n"
            starting.cancel()

    monkeypatch.setattr(subprocess, "Popen", Popen)
    starting = asyncio.create_task(store.start())
    await asyncio.wait((starting,))
    assert starting.cancelled()
    with outputs[0] as output:
        assert await asyncio.to_thread(output.read) == ""


async def test_two_stores_of_postgres_are_unrelated(tmp_path_factory):
    """With `--part=slow`, the second one is a copy: see support/postgres_template.py."""
    try:
        find_postgres("postgres")
    except GeoStoreError as error:
        pytest.skip(str(error))
    identifiers = set()
    for _ in range(2):
        async with PostgresStore(tmp_path_factory.mktemp("postgres"), one_way_s=0) as store:
            for region in store.regions:
                server = store.connect(region)
                ((one,),) = await server.run("SELECT system_identifier FROM pg_control_system()")
                await server.close()
                identifiers.add(one)
    assert len(identifiers) == 2


@pytest.mark.timeout(300)
async def test_a_failover_loses_only_what_the_standby_has_not_received(tmp_path):
    try:
        find_postgres("postgres")
    except GeoStoreError as error:
        pytest.skip(str(error))
    async with PostgresStore(tmp_path, one_way_s=0) as store:
        await store.write("shown", b"1", None)
        await store.wait_visible("us", "shown")
        store.link.cut()
        await store.write("lost", b"2", None)
        await store.fail_over()
        promoted = store.connect("us")
        await promoted.run(store.write_post, "promoted", b"3")
        await promoted.close()
        await store.fail_back()
        await store.write("last", b"4", None)
        await store.wait_visible("us", "last")
        for region in store.regions:
            found = [await store.read(region, key) for key in ("shown", "lost", "promoted", "last")]
            assert found == [b"1", None, b"3", b"4"]
