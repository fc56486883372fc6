"""A process that has used a client exits, wherever Python stops its daemon threads."""

from __future__ import annotations

import asyncio
import subprocess
import sys

import pytest
from fake_node import FakeNode, Hang

from rendezvous_raft._proto.rendezvous.v1 import metadata_service_pb2 as pb

pytestmark = pytest.mark.slow

LATE_THREAD = '''
import atexit
import gc
import sys
import threading

handlers_ran, has_lock = threading.Event(), threading.Event()
enter = threading.Condition.__enter__


def enter_late(condition):
    """Stands in for a busy machine: gRPC's sender takes its last lock just before Python ends."""
    is_sender = sys._getframe(1).f_code.co_name == "consume_request_iterator"
    if is_sender and not threading.main_thread().is_alive():
        handlers_ran.wait()
        enter(condition)
        has_lock.set()
        threading.Event().wait()
    return enter(condition)


@atexit.register
def last_handler():
    handlers_ran.set()
    has_lock.wait(5)  # a sender that was still sending ends without that lock


threading.Condition.__enter__ = enter_late
gc.set_threshold(0)  # leaves the garbage to the exit

from rendezvous_raft import Client

client = Client(sys.argv[1])
client.register_branch("posts", request_id="r")
'''

OPEN_SUBSCRIPTION = """
import sys

from rendezvous_raft import Client

client = Client(sys.argv[1])
events = client.subscribe("posts", "eu")
next(events)
"""

OWNER = """
class Owner:
    def __del__(self):
        {}
        print("done")

owner = Owner()
"""


async def run(program: str, node: FakeNode) -> tuple[int | None, str]:
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-c", program, node.address,
        stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
    )  # fmt: skip
    try:
        output, _ = await process.communicate()
    finally:
        if process.returncode is None:
            process.kill()
    return process.returncode, output.decode()


async def test_a_process_exits_while_a_thread_of_grpc_has_a_lock(node: FakeNode) -> None:
    assert await run(LATE_THREAD, node) == (0, "")


@pytest.mark.parametrize(
    "ending",
    [
        "client.renew_connections(); print('done')",
        OWNER.format("client.close()"),
        "client.register_request('q')" + OWNER.format("client.register_request('r')"),
    ],
    ids=["replaced connection", "destructor closes", "destructor calls"],
)
async def test_a_process_exits_with_an_open_subscription(node: FakeNode, ending: str) -> None:
    node.events = [pb.SubscriptionEvent(kind=pb.SUBSCRIPTION_EVENT_KIND_SYNCED, revision=5)]
    node.stream_end = Hang
    assert await run(OPEN_SUBSCRIPTION + ending, node) == (0, "done\n")


@pytest.mark.parametrize("stream", ["self.events", "client.subscribe('posts', 'eu')"])
async def test_a_destructor_cannot_read_a_stream_at_the_exit(node: FakeNode, stream: str) -> None:
    node.events = [pb.SubscriptionEvent(kind=pb.SUBSCRIPTION_EVENT_KIND_SYNCED, revision=5)]
    node.stream_end = Hang
    # Python destroys the older object first, so the owner finds the subscription open.
    program = OWNER.format(f"next({stream})") + OPEN_SUBSCRIPTION + "owner.events = events"
    status, output = await run(program, node)
    assert status == 0
    assert "the exit has stopped them" in output
