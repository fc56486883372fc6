"""A blocking call takes the shortest way: unary while calls come one at a time, else the stream."""

from __future__ import annotations

import asyncio
import sys

import pytest
from either_client import call, close
from fake_node import Hang

from rendezvous_raft._proto.rendezvous.v1 import metadata_service_pb2 as pb
from rendezvous_raft.client import Client, background
from rendezvous_raft.errors import Overloaded, RequestNotFound
from rendezvous_raft.shims.tracking import WriteTracker


@pytest.fixture
async def client(balancer, brisk):
    client = Client(balancer.address, retry=brisk, timeout=60)
    yield client
    await close(client)


async def test_calls_that_follow_each_other_need_one_connection_and_no_stream(
    node, balancer, client
):
    node.script["CheckRequest"].append(RequestNotFound("unknown"))
    await call(client, "register_request", "r")
    with pytest.raises(RequestNotFound):
        await call(client, "check_request", "r")
    await call(client, "wait_request", "r")
    assert (len(node.received), node.streams_opened, balancer.opened) == (3, 0, 1)


async def test_a_client_blocks_at_most_one_unary_wait_on_its_node(node, client):
    """A unary wait takes six times as much of a node's memory."""
    node.script["WaitRequest"].extend([Hang] * 5)
    waits = [asyncio.create_task(call(client, "wait_request", "r")) for _ in range(5)]
    async with asyncio.timeout(30):
        while len(node.received_of(pb.WaitRequestRequest)) < 5:
            node.call_arrived.clear()
            await node.call_arrived.wait()
    assert sum(len(batch.items) for batch in node.batches) >= 4
    await close(client)
    await asyncio.gather(*waits, return_exceptions=True)


async def test_a_wait_for_which_the_node_has_no_room_moves_to_the_stream(node, client):
    node.script["WaitRequest"].append(Overloaded("full", details={"limit": "waiters_max"}))
    await call(client, "wait_request", "r")
    assert [len(batch.items) for batch in node.batches] == [1]


async def test_blocking_calls_share_the_connection_and_stream_of_background_writes(
    node, balancer, client
):
    await call(client, "register_request", "r")
    with client.request(), WriteTracker(client, "posts", regions=["eu"]).track(bool):
        pass
    await asyncio.to_thread(background.finish, client)
    await call(client, "wait_request", "r")
    kinds = [item.WhichOneof("operation") for batch in node.batches for item in batch.items]
    assert (kinds, balancer.opened) == (["register_branch", "wait_request"], 1)


@pytest.mark.slow
async def test_a_unary_wait_leaves_a_silent_node_for_an_endpoint_that_answers(start_node):
    near, beside, far = nodes = [await start_node() for _ in range(3)]
    for node in (near, beside):
        for name in ("WaitRequest", "CheckRequest"):
            node.script[name].extend([Hang] * 200)
    with Client([node.address for node in nodes]) as client:
        waiting = asyncio.create_task(call(client, "wait_request", "r", timeout=2))
        await asyncio.gather(waiting, return_exceptions=True)  # a busy machine may miss the margin
    assert far.received_of(pb.CheckRequestRequest)
    assert not near.batches
    assert not beside.received_of(pb.WaitRequestRequest)


SIGNALS = """
import signal, sys, threading
from rendezvous_raft import Client

def interrupt_at(client, step):
    '''Raises as a signal handler would, at the start of the step-th function of a call.'''
    def count(frame, event, _):
        nonlocal step
        if event == "call" and (step := step - 1) == 0:
            raise KeyboardInterrupt
    sys.setprofile(count)
    try:
        client.register_request("r")
    except KeyboardInterrupt:
        return True
    finally:
        sys.setprofile(None)

for step in range(1, 1000):
    with Client(sys.argv[1]) as client:
        client.register_request("r")
        was_interrupted = interrupt_at(client, step)
        other = threading.Thread(target=client.register_request, args=["r"], daemon=True)
        other.start()
        other.join()
        client.register_request("r")
    if not was_interrupted:
        break

client = Client(sys.argv[1])
signal.signal(signal.SIGALRM, lambda *_: (client.close(), print(step), sys.exit()))
signal.setitimer(signal.ITIMER_REAL, 0.5)
client.wait_request("r")
"""


@pytest.mark.slow
async def test_a_signal_handler_may_raise_or_close_the_client_at_any_point_of_a_call(node):
    node.script["WaitRequest"].append(Hang)
    pipe = asyncio.subprocess.PIPE
    command = sys.executable, "-c", SIGNALS, node.address
    process = await asyncio.create_subprocess_exec(*command, stdout=pipe, stderr=pipe)
    try:
        async with asyncio.timeout(50):
            output, errors = await process.communicate()
    finally:
        if process.returncode is None:
            process.kill()
    assert 20 < int(output) < 999, errors
    assert b"Exception in thread" not in errors
