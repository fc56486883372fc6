"""One `AsyncClient` in applications with several event loops."""

from __future__ import annotations

import asyncio
import subprocess
import sys
import textwrap

from support.balancer import Balancer

PREAMBLE = """
import asyncio, sys, threading
from rendezvous_raft import AsyncClient

client = AsyncClient(sys.argv[1], timeout=10)

async def register(event, writes):
    await asyncio.gather(*(client.register_request(f"{event}-{i}") for i in range(writes)))
"""


async def run(program: str, address: str) -> str:
    """Runs a program in a separate process. Returns what it printed."""
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-c", PREAMBLE + textwrap.dedent(program), address,
        stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
    )  # fmt: skip
    output, _ = await process.communicate()
    assert process.returncode == 0, output.decode()
    return output.decode()


async def test_an_application_can_run_a_new_event_loop_for_each_event(balancer: Balancer) -> None:
    """As a Lambda handler or a Celery task does. Nobody closes the client in the end."""
    program = """
        for event in range(10):
            asyncio.run(register(event, writes=1 + event % 3))
    """
    assert await run(program, balancer.address) == ""
    assert balancer.opened == 1


async def test_event_loops_in_several_threads_share_a_connection(balancer: Balancer) -> None:
    """As in Django, or in Flask with asynchronous views."""
    program = """
        async def serve(loop):
            for event in range(20):
                await register(f"{loop}-{event}", writes=1 + event % 3)

        threads = [threading.Thread(target=lambda n=n: asyncio.run(serve(n))) for n in range(4)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        asyncio.run(client.close())
    """
    assert await run(program, balancer.address) == ""
    assert balancer.opened == 1


async def test_a_subscription_of_an_event_loop_that_was_closed_does_not_keep_the_process(
    balancer: Balancer,
) -> None:
    program = """
        loop = asyncio.new_event_loop()
        events = client.subscribe("s", "eu")
        first = loop.create_task(anext(events, None))
        loop.run_until_complete(asyncio.wait({first}, timeout=0.2))
        first.cancel()
        loop.run_until_complete(asyncio.wait({first}))
        loop.close()
        asyncio.run(register("after", writes=2))
    """
    assert await run(program, balancer.address) == ""
