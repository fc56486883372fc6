"""A host application may fork: the child must not use the connections of its parent."""

from __future__ import annotations

import asyncio
import subprocess
import sys
import textwrap

import pytest
from fake_node import FakeNode

PROGRAM = textwrap.dedent(
    """
    import asyncio
    import os
    import sys

    from rendezvous_raft import AsyncClient, Client

    address, kind, before = sys.argv[1:]
    client = {"async": AsyncClient, "sync": Client}[kind](address, timeout=10)

    def register(*names):
        if kind == "sync":
            for name in names:
                client.register_request(name)
            return

        async def gather():
            await asyncio.gather(*map(client.register_request, names))

        asyncio.run(gather())

    if before == "used":
        register("parent-1", "parent-2")
    for _ in range(3):
        child = os.fork()
        if child == 0:
            status = 1
            try:
                register("child-1", "child-2")
                register("child-3")
                status = 0
            finally:
                os._exit(status)
        _, status = os.waitpid(child, 0)
        assert os.waitstatus_to_exitcode(status) == 0
    register("parent-3")
    """
)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["async", "sync"])
@pytest.mark.parametrize("before", ["used", "fresh"])
async def test_the_child_of_a_fork_connects_anew(node: FakeNode, kind: str, before: str) -> None:
    # Python 3.12 and later warn of every fork in a process with threads.
    quiet = "-Wignore:This process:DeprecationWarning"
    process = await asyncio.create_subprocess_exec(
        sys.executable, quiet, "-c", PROGRAM, node.address, kind, before,
        stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
    )  # fmt: skip
    output, _ = await process.communicate()
    assert (process.returncode, output.decode()) == (0, "")
    ids = [sent.request_id for sent in node.received]
    parents = ["parent-1", "parent-2"] if before == "used" else []
    assert sorted(ids) == sorted([*parents, *["child-1", "child-2", "child-3"] * 3, "parent-3"])


WORKERS = textwrap.dedent(
    """
    import multiprocessing
    import sys

    from rendezvous_raft import Client
    from rendezvous_raft.shims.tracking import WriteTracker

    client = Client(sys.argv[1], timeout=10)

    def write():
        tracker = WriteTracker(client, "posts", regions=["eu"])
        for _ in range(5):
            with client.request(), tracker.track(lambda _: False):
                pass

    worker = multiprocessing.get_context("fork").Process(target=write)
    worker.start()
    worker.join()
    assert "grpc._channel" in sys.modules, "a thread may be importing it during a fork"
    """
)


@pytest.mark.slow
async def test_a_worker_of_multiprocessing_registers_its_last_writes(node: FakeNode) -> None:
    process = await asyncio.create_subprocess_exec(sys.executable, "-c", WORKERS, node.address)
    assert await process.wait() == 0
    assert len(node.received) == 5
