"""Runs the social network on the cluster of a chaos run."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack

from chaos.running.nodes import NotRecovered
from chaos.running.stage import Fault, Stage, Turn
from chaos.workloads.social import faults
from chaos.workloads.social.users import Users
from rendezvous_raft.client import AsyncClient
from rendezvous_raft.devcluster.directories import temporary_directory
from rendezvous_raft.lab.social.network import SocialNetwork

WRITER_REGION, READER_REGION = "eu", "us"
LAG_S = 0.3
MESSAGE_S = 0.01
"""Far less than `LAG_S`, so that a wait which ends too early leads to a stale read."""


class SocialWorkload:
    """See `Workload`."""

    _users: Users

    def __init__(self) -> None:
        self._stack = AsyncExitStack()
        self._tasks: list[asyncio.Task[None]] = []

    @property
    def faults(self) -> Sequence[Fault]:
        """See `Workload.faults`."""
        return (
            self._fault(faults.kill_monitor, "application"),
            self._fault(faults.kill_writer, "application"),
            self._fault(faults.kill_reader, "application"),
            self._fault(faults.late_messages, "application"),
            self._fault(faults.duplicate_messages, "application"),
            self._fault(faults.pause_replication, "datastore"),
            self._fault(faults.block_writes, "datastore"),
            self._fault(faults.fail_over_datastore, "datastore", loses_data=True),
        )

    async def start(self, stage: Stage, rng: random.Random) -> None:
        """See `Workload.start`."""
        logs = stage.directory / "social"
        logs.mkdir()
        endpoints = {one: stage.nodes.endpoints(one) for one in (WRITER_REGION, READER_REGION)}
        directory = self._stack.enter_context(temporary_directory("rendezvous-chaos-"))
        network = SocialNetwork(directory, endpoints, lag_s=LAG_S, one_way_s=MESSAGE_S, logs=logs)
        self._users = Users(
            await self._stack.enter_async_context(network), stage.history, stage.traffic
        )
        self._client = AsyncClient(endpoints[READER_REGION], region=READER_REGION)
        self._stack.push_async_callback(self._client.close)
        self._posting = asyncio.create_task(self._users.keep_posting(rng))
        self._recording = asyncio.create_task(self._users.keep_recording())
        writer = AsyncClient(endpoints[WRITER_REGION], region=WRITER_REGION)
        self._stack.push_async_callback(writer.close)
        self._writing = asyncio.create_task(self._users.keep_writing(writer, self._client))
        self._tasks += [self._posting, self._recording, self._writing]

    async def drain(self) -> None:
        """See `Workload.drain`."""
        self._posting.cancel()
        if not self._writing.cancel():
            self._writing.result()  # it has failed
        await self._users.drain()
        for name, process in self._users.network.processes.items():
            if not process.running:
                raise NotRecovered(f"{name} has exited by itself:\n{process.log_tail()}")

    async def read_back(self) -> None:
        """See `Workload.read_back`."""
        if self._recording.done():
            self._recording.result()  # without it, the history lacks reads
        await self._users.read_back(self._client)

    async def close(self) -> None:
        """See `Workload.close`."""
        tasks = [*self._tasks, *self._users.in_flight] if self._tasks else []
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await self._stack.aclose()

    def _fault(
        self, cause: Callable[[Users, Turn], Awaitable[str]], lane: str, *, loses_data: bool = False
    ) -> Fault:
        """Returns the fault that has the name and the docstring of a function."""
        name, summary = cause.__name__.replace("_", "-"), str(cause.__doc__)
        return Fault(name, summary, lambda turn: cause(self._users, turn), lane, loses_data)
