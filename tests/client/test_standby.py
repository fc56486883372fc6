"""A wait prepares its failover while it is blocked, and healthy clusters pay little for that."""

from __future__ import annotations

import asyncio
import math
import sys

import pytest
from either_client import OpenClient, StartNode, call, sharing
from fake_node import FakeNode, Hang
from stopped_clock import attempts_of_waits

from rendezvous_raft._proto.rendezvous.v1 import metadata_service_pb2 as pb
from rendezvous_raft.client import AsyncClient, Client, RetryPolicy, _standby, checks
from rendezvous_raft.errors import DeadlineExceeded

SECONDS = 30
PATIENT = RetryPolicy(attempt_s_max=10 * SECONDS)


def silence(*nodes: FakeNode) -> None:
    for node in nodes:
        for name in ("WaitRequest", "CheckRequest"):
            node.script[name].extend([Hang] * 200)


async def pinged(node: FakeNode) -> None:
    async with asyncio.timeout(SECONDS):
        while not node.received_of(pb.CheckRequestRequest):
            node.call_arrived.clear()
            await node.call_arrived.wait()


@pytest.fixture
def endless_margin(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keeps the attempts of a `PATIENT` client from timing out during the test."""
    monkeypatch.setattr(checks, "wait_margin_s", lambda _: 10 * SECONDS)


@pytest.mark.usefixtures("endless_margin")
@pytest.mark.parametrize("kind", [AsyncClient, Client])
async def test_a_wait_leaves_at_its_timeout_for_an_endpoint_that_answers(start_node, kind) -> None:
    near, beside, far = nodes = [await start_node() for _ in range(3)]
    silence(near, beside)
    client = sharing(kind([node.address for node in nodes], retry=PATIENT))
    try:
        async with asyncio.timeout(SECONDS):
            await call(client, "wait_request", "r", timeout=0.6)
    finally:
        await call(client, "close")
    assert far.received_of(pb.WaitRequestRequest)
    assert not beside.received_of(pb.WaitRequestRequest)


@pytest.mark.usefixtures("endless_margin")
async def test_a_blocked_wait_opens_the_connection_that_its_failover_uses(
    start_node: StartNode, node: FakeNode, balancer, open_client: OpenClient
) -> None:
    near = await start_node()
    near.script["WaitRequest"].append(Hang)
    client = open_client(near, balancer, retry=PATIENT)
    wait = asyncio.create_task(call(client, "wait_request", "r", timeout=2))
    try:
        await pinged(node)
    finally:
        await near.stop()
        await wait
    assert node.received_of(pb.WaitRequestRequest)
    assert balancer.opened == 1


@pytest.mark.usefixtures("patient_attempts")
async def test_only_a_short_wait_connects_without_being_blocked(
    start_node: StartNode, node: FakeNode, balancer, open_client: OpenClient
) -> None:
    client = open_client(await start_node(), balancer)
    for _ in range(20):
        await call(client, "wait_request", "r", timeout=SECONDS)
    assert balancer.opened == 0
    await call(client, "wait_request", "r", timeout=0.4)
    await pinged(node)


@pytest.mark.may_time_out
async def test_waits_in_a_total_outage_share_their_pings_and_get_no_more_time(
    start_node: StartNode,
) -> None:
    nodes = [await start_node() for _ in range(4)]
    silence(*nodes)
    async with AsyncClient([node.address for node in nodes]) as client:
        waits = [client.wait_request("r", timeout=0.5) for _ in range(90)]
        errors = await asyncio.gather(*waits, return_exceptions=True)
        await pinged(nodes[1])
    assert {type(error) for error in errors} == {DeadlineExceeded}
    assert 0 < sum(len(node.received_of(pb.CheckRequestRequest)) for node in nodes) < 20
    for node in nodes[1:]:
        assert max(node.timeouts_of(pb.WaitRequestRequest), default=0) < 0.6


async def test_the_last_attempt_of_a_local_wait_leaves_most_time_for_the_round_trip(
    start_node: StartNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(checks, "WAIT_MARGIN_S_MIN", 2.0)
    monkeypatch.setattr(_standby, "SILENT_S", math.inf)  # A late ping would move the wait earlier.
    near, far = await start_node(), await start_node()
    near.script["WaitRequest"].append(Hang)
    async with AsyncClient([near.address, far.address]) as client:
        with attempts_of_waits(first_expires=True):
            await client.wait_request("r", min_revision=1, timeout=0.1)
    (last,) = far.received_of(pb.WaitRequestRequest)
    assert 0 < last.timeout.ToMilliseconds() <= 250


FORK_AFTER_A_WAIT = """
import os, sys
from rendezvous_raft import Client

client = Client(sys.argv[2:], pipeline=sys.argv[1] == "stream")
client.wait_request("r", timeout=1)
sys.stdin.read()
if not os.fork():
    client.wait_request("r", timeout=30)
    os._exit(0)
print(os.wait()[1])
"""


@pytest.mark.slow
@pytest.mark.parametrize("calls", ["stream", "unary"])
async def test_an_unanswered_ping_does_not_disturb_a_fork(start_node, calls, monkeypatch) -> None:
    near, far = await start_node(), await start_node()
    silence(far)
    monkeypatch.setenv("GRPC_VERBOSITY", "INFO")
    command = sys.executable, "-c", FORK_AFTER_A_WAIT, calls, near.address, far.address
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(*command, stdin=pipe, stdout=pipe, stderr=pipe)
    try:
        await pinged(far)
    finally:
        output, errors = await process.communicate(b"fork")
    assert output == b"0\n", errors
    assert b"skipping fork() handlers" not in errors
