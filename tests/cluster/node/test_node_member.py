"""What any member reports about its load, its memory and its disk."""

from __future__ import annotations

from dataclasses import asdict, replace

import pytest

from rendezvous_raft.cluster.node.member import ClusterMember, disk_warnings, memory_problem
from rendezvous_raft.protocol.limits import TOO_SMALL, NodeLimits, StateLimits

BYTES, REQUESTS = NodeLimits().state_bytes_max, StateLimits().requests_open_max


async def test_a_member_of_another_machine_reports_no_load(bench):
    names = "name", "region", "replicator", "clock", "ids", "limits"
    member = ClusterMember(**{name: getattr(bench.node, name) for name in names})
    reported = [name for name, value in asdict(member.statistics()).items() if value]
    assert reported == ["state_bytes_max", "command_version"]
    member.begin_drain()
    assert member.statistics().draining


@pytest.mark.parametrize("local", [False, True])
async def test_only_a_local_backup_does_without_the_leader(bench, local):
    async def read_barrier(deadline_s):
        asked.append(deadline_s)

    async def parts():
        yield bool(asked)

    asked, bench.engine.read_barrier, bench.engine.save_snapshot = [], read_barrier, parts
    assert [one async for one in bench.node.save_snapshot(local=local, deadline_s=1)] == [not local]


@pytest.mark.parametrize(
    ("used", "requests", "text"),
    [
        (BYTES - 1, REQUESTS - 1, ""),
        (BYTES, 0, TOO_SMALL),
        (BYTES + 1, 0, "the state is full"),
        (0, REQUESTS, "requests_open_max"),
    ],
)
async def test_a_limit_of_the_state_is_reported_once_it_is_reached(bench, used, requests, text):
    load = replace(
        bench.node.statistics(), state_bytes=used, state_bytes_max=BYTES + 1, requests=requests
    )
    problem = memory_problem(bench.node.status(), load, bench.limits)
    assert text in problem if text else not problem


@pytest.mark.parametrize(
    ("fields", "text"),
    [
        ({"pending_sync_s": 0.9}, ""),
        ({"pending_sync_s": 1}, "waited 1 s"),
        ({"damaged_snapshot": "cut", "damaged_snapshots": 1}, "is damaged: cut"),
        ({"damaged_snapshots": 1}, "has replaced"),
        ({"slow_disk_handovers": 1}, "the leadership"),
    ],
)
async def test_each_sign_of_a_failing_disk_has_one_warning(bench, fields, text):
    warnings = disk_warnings(replace(bench.node.status(), **fields))
    assert [text in one for one in warnings] == [True] * bool(text)
