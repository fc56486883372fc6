"""Clients of the originals keep their protection when answers fail or come late."""

from __future__ import annotations

import asyncio
import os
import signal
from pathlib import Path
from typing import Any

import grpc.aio
import pytest
from support.waiting import until
from wire_tables import MESSAGES, OriginalClient, classes_of

from rendezvous_raft import errors
from rendezvous_raft.cluster.server.process.lifecycle import Server
from rendezvous_raft.devcluster.cluster import ClusterSettings, DevCluster

OUTAGE_S = float(os.environ.get("COMPAT_OUTAGE_S", "5"))
"""How long the cluster has no majority."""
BRANCH = {"service": "post", "regions": ["eu"], "monitor": True}
PATIENT = pytest.mark.parametrize("patience_ms", [20_000])


async def parked(server: Server, call: Any) -> asyncio.Task[Any]:
    """The call as a task, once it waits for something."""
    task = asyncio.ensure_future(call)
    while not server.node._admission.waits:
        assert not task.done(), task.result()
        await asyncio.sleep(0)
    return task


@PATIENT
async def test_a_wait_may_come_before_the_registration(
    main: OriginalClient, server: Server
) -> None:
    # semantics: 4.5
    wait = main.call("Wait", rid="r", service="post", region="eu", acsl="reader")
    waiting = await parked(server, wait)
    branch = await main.call("RegisterBranch", rid="r", bid="b", **BRANCH)
    while not server.node.statistics().waits_in_progress:
        await asyncio.sleep(0)
    await main.call("CloseBranch", bid=branch.bid, region="eu")
    assert (await waiting).prevented_inconsistency


@PATIENT
async def test_a_request_without_a_branch_has_not_begun(
    main: OriginalClient, server: Server
) -> None:
    # semantics: 4.5
    await main.call("RegisterRequest", rid="r")
    waiting = await parked(server, main.call("Wait", rid="r", acsl="reader"))
    branch = await main.call("RegisterBranch", rid="r", **BRANCH)
    await until(lambda: server.node.statistics().waits_in_progress or waiting.done())
    await main.call("CloseBranch", bid=branch.bid, region="eu")
    assert (await waiting).prevented_inconsistency


@PATIENT
async def test_a_child_may_come_before_its_parent(main: OriginalClient, server: Server) -> None:
    # semantics: 4.5
    child = main.call("RegisterBranch", rid="r", bid="c", current_service_bid="p:r", **BRANCH)
    registering = await parked(server, child)
    await main.call("RegisterBranch", rid="r", bid="p", **BRANCH)
    assert (await registering).bid == "c:r"


async def test_a_subscription_without_a_region_has_all_regions(main: OriginalClient) -> None:
    # semantics: 4.1
    before = await main.call("RegisterBranch", rid="r", **BRANCH)
    stream = main.stream("Subscribe", service="post")
    reader = aiter(stream)
    assert (await anext(reader)).bid == before.bid
    after = await main.call("RegisterBranch", rid="r", **{**BRANCH, "regions": ["us", "ap"]})
    assert (await anext(reader)).bid == after.bid
    stream.cancel()


async def test_older_words23_clients_send_the_timeout_elsewhere(
    words23: OriginalClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    # semantics: 4.1
    await words23.call("RegisterBranch", rid="r", service="post", region="eu")
    older = "1 rid, 2 service, 3 region, 4 timeout:int32, 5 context:RequestContext"
    monkeypatch.setitem(MESSAGES["words23"], "WaitRequestMessage", older)
    words23.classes["WaitRequestMessage"] = classes_of("words23")["WaitRequestMessage"]
    assert (await words23.call("WaitRequest", rid="r", service="post", timeout=1)).timed_out
    status, _ = await words23.refused("WaitRequest", rid="r", timeout=-1)
    assert status == "INVALID_ARGUMENT"


async def test_a_place_that_was_never_used_is_unknown_to_words23(words23: OriginalClient) -> None:
    # semantics: 4.1
    await words23.call("RegisterBranch", rid="r", service="post", region="eu")
    await words23.call("RegisterBranch", rid="r", service="media", region="us")
    answer = await words23.call("CheckRequest", rid="r", service="post", region="us")
    assert words23.status(answer.status) == "UNKNOWN"


async def test_the_calls_of_the_branch_serverless(words23: OriginalClient, server: Server) -> None:
    # semantics: 4.1
    fields = {"rid": "r", "datastores": ["a", "b"], "regions": ["eu"], "tags": ["t"]}
    bids = (await words23.call("RegisterBranches2", **fields)).bids
    assert len(bids) == 2
    waiting = await parked(server, words23.call("WaitRequest", rid="r", service="a"))
    while not server.node.statistics().waits_in_progress:
        await asyncio.sleep(0)
    await words23.call("CloseBranch", bid=bids[0], region="eu")
    assert (await waiting).prevented_inconsistency
    assert (await words23.call("GetNumPreventedInconsistencies")).inconsistencies == 1


REPEATABLE = [
    ("main", "CloseBranch", {"bid": "b:r", "region": "eu"}),
    ("main", "Wait", {"rid": "r"}),
    ("main", "CheckStatus", {"rid": "r"}),
    ("main", "RegisterBranch", {"rid": "r", "bid": "b", **BRANCH}),
    ("words23", "CloseBranch", {"bid": "b:r", "region": "eu"}),
    ("words23", "WaitRequest", {"rid": "r"}),
]


@pytest.mark.parametrize(("wire", "method", "fields"), REPEATABLE)
@pytest.mark.parametrize(
    "error",
    [errors.ProposalTimeout("late"), errors.DeadlineExceeded("late"), errors.Overloaded("")],
)
async def test_what_a_retry_can_mend_is_unavailable(
    wire: str,
    method: str,
    fields: dict[str, Any],
    error: errors.RendezvousError,
    main: OriginalClient,
    words23: OriginalClient,
    server: Server,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    # semantics: 4.4
    client = main if wire == "main" else words23
    await main.call("RegisterBranch", rid="r", bid="old", **BRANCH)

    def fail(*_: Any, **__: Any) -> None:
        raise error.with_traceback(None)

    monkeypatch.setattr(server.node.replicator, "submit", fail)
    monkeypatch.setattr(server.node.replicator, "read_barrier", fail)
    assert (await client.refused(method, **fields))[0] == "UNAVAILABLE"


async def test_a_registration_without_an_id_is_not_to_be_repeated(
    main: OriginalClient, server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    # semantics: 4.4
    def fail(*_: Any, **__: Any) -> None:
        raise errors.ProposalTimeout("late")

    monkeypatch.setattr(server.node.replicator, "submit", fail)
    assert (await main.refused("RegisterBranch", rid="r", **BRANCH))[0] == "UNKNOWN"
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await main.call("RegisterBranch", key="k", rid="r", **BRANCH)
    assert caught.value.code() is grpc.StatusCode.UNAVAILABLE


@pytest.mark.slow
@pytest.mark.timeout(OUTAGE_S + 120)
async def test_a_monitor_of_the_original_survives_the_loss_of_the_majority(tmp_path: Path) -> None:
    """It repeats a close after UNAVAILABLE, and stops for ever after any other status."""
    regions = ("eu", "us", "ap")
    settings = ClusterSettings(
        node_count=3, regions=regions, data_dir=tmp_path / "cluster", compat=True
    )
    async with DevCluster(settings, report=print) as cluster:
        address = cluster.nodes[0].compat_main_address
        assert address is not None
        async with grpc.aio.insecure_channel(address) as channel:
            client = OriginalClient("main", channel)
            branch = await client.call("RegisterBranch", rid="r", bid="b", **BRANCH)
            others = [cluster.process(node.name).pid for node in cluster.nodes[1:]]
            for pid in others:
                os.kill(pid, signal.SIGSTOP)
            closing = asyncio.create_task(close_as_the_monitor_does(client, branch.bid))
            await asyncio.sleep(OUTAGE_S)  # tidy: allow sleeping-tests: the outage
            assert not closing.done()
            for pid in others:
                os.kill(pid, signal.SIGCONT)
            await closing
            status = await client.call("CheckStatus", rid="r", acsl="reader")
            assert client.status(status.status) == "CLOSED"


async def close_as_the_monitor_does(client: OriginalClient, bid: str) -> None:
    """Closes a branch. Repeats the call only after UNAVAILABLE."""
    while True:
        try:
            await client.call("CloseBranch", bid=bid, region="eu", deadline_s=None)
            return
        except grpc.aio.AioRpcError as error:
            if error.code() is grpc.StatusCode.NOT_FOUND:
                return  # an earlier attempt has closed it
            if error.code() is not grpc.StatusCode.UNAVAILABLE:
                raise
        await asyncio.sleep(0.5)  # tidy: allow sleeping-tests: as the original
