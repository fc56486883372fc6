"""After a lock, a child process or a call without a report, a request reads all earlier commits.

`matrix/unknown_writes.py` has the cases, and also those that must cost nothing.
"""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from stuck_redis import generate_rules
from stuck_redis import stores as stores  # noqa: PLC0414 - a fixture

from rendezvous_raft.lab.stores.mongodb import MongoDbStore

pytestmark = [pytest.mark.slow, pytest.mark.timeout(180), pytest.mark.xdist_group("unknown_writes")]

PROGRAM = Path(__file__).with_name("matrix") / "unknown_writes.py"


@pytest.fixture
def check(stores, tmp_path):
    def run(*arguments):
        generate_rules(tmp_path, stores)
        command = [sys.executable, "-m", "rendezvous_raft", "run", sys.executable, PROGRAM]
        variables = {"PORTS": " ".join(map(str, stores)), "no_proxy": "*", "NO_PROXY": "*"}
        done = subprocess.run(
            [*command, *map(str, arguments)],
            cwd=tmp_path,
            env=os.environ | variables,
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode == 0, done.stderr
        assert "does not instrument" not in done.stderr
        results = json.loads(done.stdout)
        assert {name: found for name, (found, due) in results.items() if found != due} == {}
        assert {found for found, _ in results.values()} == {True, False}

    return run


def test_the_holder_of_a_lock_sees_earlier_writes(check, redis_server):
    check("locks", redis_server.port)


@pytest.mark.long(reason="starts a replica set of MongoDB")
async def test_the_holder_of_a_lock_in_mongodb_sees_earlier_writes(check, tmp_path_factory):
    store = MongoDbStore(tmp_path_factory.mktemp("mongodb"), one_way_s=0.0)
    await store.start()
    try:
        await asyncio.to_thread(check, "mongodb", store.uri("eu") + "?directConnection=true")
    finally:
        await store.stop()


@pytest.mark.parametrize("group", ["children", "http", "grpc"])
def test_a_request_sees_what_others_may_have_written_for_it(group, check):
    check(group)
