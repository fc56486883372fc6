"""Calls that a node serves together need the same rights as lone calls.

"monitor" watches the service `posts` in `eu`; see `secured.py` for the other callers.
"""

from __future__ import annotations

import asyncio

import grpc
import pytest
from support.waiting import until

from rendezvous_raft import CloseSpec, PermissionDenied
from rendezvous_raft._proto.rendezvous.v1 import metadata_service_pb2 as pb
from rendezvous_raft._proto.rendezvous.v1 import types_pb2

REQUESTS = tuple(f"r{number}" for number in range(8))
ALL = range(len(REQUESTS))


def series(service):
    return pb.ExecuteItem(
        register_branches={"branches": [{"service": service, "regions": ["eu", "us"]}]},
        series={
            "sequences": ALL,
            "request_ids": REQUESTS,
            "branch_ids": [f"{service}-{one}" for one in REQUESTS],
        },
    )


def waits(service):
    shared = {"scope": {"services": [service], "region": "eu"}, "timeout": {"seconds": 60}}
    return [
        pb.ExecuteItem(sequence=n, wait_request={"request_id": one, "min_revision": 1, **shared})
        for n, one in enumerate(REQUESTS)
    ]


async def execute(secured, caller, *items):
    """Returns the code of each failure, or else the outcome of a wait, by sequence."""
    ends, stream = {}, secured.stub(caller).Execute(iter([pb.ExecuteRequest(items=items)]))
    try:
        async for response in stream:
            for one in response.results:
                end = one.failure.code or one.wait_request.outcome
                ends |= dict.fromkeys(one.series or [one.sequence], end)
    except grpc.aio.AioRpcError as error:
        ends["stream"] = error.code()
    return ends


async def blocked(secured, caller, service):
    """Returns the task of a group of waits, once they are blocked."""
    groups = secured.node._waits.groups
    task = asyncio.create_task(execute(secured, caller, *waits(service)))
    await until(lambda: task.done() or len(groups.blocked) == len(REQUESTS))
    return task


@pytest.fixture
async def with_run(secured):
    """A node whose requests are one run, with a branch of `posts` and one of `likes`."""
    await secured.start()
    for service in "posts", "likes":
        assert await execute(secured, "client", series(service)) == dict.fromkeys(ALL, 0)
    assert secured.state.requests.stored("r0").request_ids == REQUESTS
    return secured


def closes(service, region="eu", **fields):
    return [CloseSpec(f"{service}-{one}", region, **fields) for one in REQUESTS]


def open_regions(secured, service):
    return {secured.node.branch(f"{service}-{one}").open_regions() for one in REQUESTS}


async def test_a_monitor_closes_and_releases_only_the_run_of_its_service_and_region(with_run):
    monitor, waiting = await with_run.sdk("monitor"), await blocked(with_run, "client", "likes")
    for foreign in closes("likes"), closes("posts", "us"), closes("posts", "", all_regions=True):
        answer = await monitor.close_branches(foreign)
        assert [type(one.failure) for one in answer.results] == [PermissionDenied] * len(REQUESTS)
    mixed = await monitor.close_branches(closes("posts") + closes("likes"))
    assert [one.closed for one in mixed.results] == [True] * 8 + [False] * 8
    assert open_regions(with_run, "posts") == {("us",)}
    assert open_regions(with_run, "likes") == {("eu", "us")}
    assert with_run.node.statistics().waits_in_progress == len(REQUESTS)
    await (await with_run.sdk("other-service")).close_branches(closes("likes"))
    assert await waiting == dict.fromkeys(ALL, types_pb2.WAIT_OUTCOME_BLOCKED)


async def test_only_its_writer_withdraws_a_run(with_run):
    for caller, may in ("client-2", False), ("client", True):
        client = await with_run.sdk(caller)
        answer = await client.close_branches(closes("posts", "", all_regions=True))
        assert [one.closed for one in answer.results] == [may] * len(REQUESTS)


@pytest.mark.parametrize("items", [waits("posts"), [series("media")]], ids=["waits", "series"])
async def test_each_call_of_a_crowd_without_the_permission_is_refused(with_run, items):
    assert await execute(with_run, "monitor", *items) == dict.fromkeys(ALL, "permission")
    assert len(with_run.state.branches) == 2 * len(REQUESTS)


async def test_a_revocation_ends_every_wait_of_a_group(with_run):
    waiting = await blocked(with_run, "client", "posts")
    await with_run.revoke("client")
    ends = await waiting
    assert ends.pop("stream") == grpc.StatusCode.UNAUTHENTICATED
    assert ends == dict.fromkeys(ALL, "unauthenticated")
    assert with_run.node.limit_usage()["waiters_max"] == 0
