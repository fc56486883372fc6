"""A member with the state of 2,000 requests per second needs at most 1 GiB. `-s` shows the figures.

An hour of that load leaves 14 million ids, and settled requests fill the state to 90 %. The test
builds this state directly. A member that catches up needs the most, because it holds two states.
"""

# ruff: noqa: T201 (it prints its figures)

from __future__ import annotations

import random
import re
import shutil
import sys
import time
from pathlib import Path

import pytest
from support import builders

from rendezvous_raft import AsyncClient
from rendezvous_raft.base.settings.node import NodeConfig
from rendezvous_raft.cluster.core.commands import (
    ActivateVersion,
    Close,
    CloseBranches,
    RegisterBranches,
)
from rendezvous_raft.cluster.core.machine import StateMachine
from rendezvous_raft.cluster.core.memory import HASH_BYTES, ID_BYTES, Page
from rendezvous_raft.cluster.node.fullness import NEARLY_FULL
from rendezvous_raft.cluster.node.system import RandomIds
from rendezvous_raft.cluster.replication.backup import back_up
from rendezvous_raft.cluster.replication.raft.log.snapshots import SnapshotFrame
from rendezvous_raft.cluster.replication.raft.snapshot_transfer import SnapshotPolicy
from rendezvous_raft.cluster.replication.store import STORE
from rendezvous_raft.cluster.server.process.memory import STATE_SHARE
from rendezvous_raft.devcluster.cluster import ClusterSettings, DevCluster
from rendezvous_raft.lab.local_cluster import metrics_of, total
from rendezvous_raft.operations.admin.data_directory import DataDirectory
from rendezvous_raft.protocol.limits import NodeLimits
from rendezvous_raft.protocol.membership import Membership

pytestmark = [
    pytest.mark.long(reason="takes minutes of CPU time, and 3 GB of memory"),
    pytest.mark.skipif(sys.platform != "linux", reason="reads /proc"),
    pytest.mark.timeout(2_400),  # Beside four other workers on two cores, it needs over 900 s.
]

RATE, MEMORY_BYTES, PATIENCE_S = 2_000, 2**30, 300
BUCKETS_BYTES = 20_000_000


def full_state():
    machine, ids, chance = StateMachine(), RandomIds(), random.Random(1)
    machine.apply(ActivateVersion(ids.command_id(), STORE.command_version))
    state, now_ms = machine.state, round(time.time() * 1000)
    for _ in range(NodeLimits().tombstone_ttl_ms // 1000):
        state.time_ms += 500  # so that none expires during the test, where no load replaces them
        for expired in (state.expired_requests, state.expired_branches) * (RATE // 1000):
            # A snapshot needs only the pages, and `add_page` would take half a minute.
            expired.pages.append(Page(state.time_ms, chance.randbytes(1000 * HASH_BYTES)))
    ids_bytes = 2 * len(state.expired_requests.pages) * 1000 * ID_BYTES + BUCKETS_BYTES
    while ids_bytes + state.size_bytes < NEARLY_FULL * STATE_SHARE * MEMORY_BYTES:
        closes = []
        for _ in range(250):
            new = builders.branch(ids.branch_id("post"), "eu", "us")
            machine.apply(RegisterBranches(ids.command_id(), ids.request_id(), (new,), now_ms))
            closes += Close(new.branch_id, "eu"), Close(new.branch_id, "us")
        machine.apply(CloseBranches(ids.command_id(), tuple(closes), now_ms))
        state.answers.forget(state.time_ms, 250)  # a real load registers them with one command
    return machine


async def test_a_member_stays_within_its_memory(tmp_path):
    machine, backup = full_state(), tmp_path / "backup"
    print(f"\n{len(machine.state.requests)} settled requests")
    with backup.open("wb") as file:
        async for part in back_up(STORE, machine, Membership((), 1), SnapshotFrame("", 1, 9, 1)):
            file.write(part.data)
    del machine
    settings = ClusterSettings(
        node_count=3, regions=("eu",), data_dir=tmp_path / "cluster", ready_timeout_s=PATIENCE_S
    )
    async with DevCluster(settings, report=lambda _event: None) as cluster:
        first, _, last = cluster.nodes
        member, began_s, peaks = cluster.process(last.name), time.monotonic(), {}

        def note(step):
            nonlocal began_s
            status = Path(f"/proc/{member.pid}/status").read_text()
            peaks[step] = int(re.search(r"VmHWM:\s*(\d+) kB", status)[1]) * 1024
            print(f"{step}: {time.monotonic() - began_s:.0f} s, {peaks[step] >> 20} MiB at most")
            began_s = time.monotonic()

        for node in cluster.nodes:
            await cluster.process(node.name).stop(grace_s=10)
            shutil.rmtree(settings.data_dir / node.name / "state")
        config = NodeConfig.load(settings.data_dir / first.name / "node.toml", {})
        DataDirectory(config).restore(backup)
        for node in cluster.nodes:
            await cluster.process(node.name).start()
        await cluster.wait_until_ready()
        note("restore and join")

        async with AsyncClient(last.grpc_address) as own, AsyncClient(first.grpc_address) as other:
            await own.take_snapshot(timeout=PATIENCE_S)
            note("snapshot")
            state_bytes = total(await metrics_of([last.http_address]), "rendezvous_state_bytes")
            assert state_bytes > 0.99 * NEARLY_FULL * STATE_SHARE * MEMORY_BYTES
            await member.stop(grace_s=10)
            for _ in range(2):  # the second snapshot ends the log that the member would need
                for _ in range(SnapshotPolicy().entries_kept):
                    written = await other.register_request()
                for node in cluster.nodes[:2]:
                    async with AsyncClient(node.grpc_address) as client:
                        await client.take_snapshot(timeout=PATIENCE_S)
            began_s = time.monotonic()
            await member.start()
            await cluster.wait_until_ready()
            await own.check_request(written.request_id, timeout=PATIENCE_S)
            note("restart and catch-up")
            await own.take_snapshot(timeout=PATIENCE_S)
            note("another snapshot")
        one, two = peaks["restore and join"], peaks["restart and catch-up"]
        assert two > 1.3 * one, "the member must have installed a snapshot beside its own state"
        assert max(peaks.values()) < MEMORY_BYTES
