"""Uses the cluster as the processes of one region do, and records how long they are kept waiting.

Each task measures one step of a client that knows all nodes. The steps around it go to single nodes
in turn, so that they do not depend on the failover that is being tested.
"""

from __future__ import annotations

import asyncio
import itertools
import time
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import TypeVar

from chaos.judging.availability import PROBE_S
from chaos.running import history
from chaos.running.stage import Stage
from chaos.workloads.load import REGIONS, connect
from rendezvous_raft.client import AsyncClient
from rendezvous_raft.errors import RendezvousError
from rendezvous_raft.monitor.custom import close_visible_branches
from rendezvous_raft.shims.tracking import AsyncWriteTracker

SERVICE = "canary"
REGION = REGIONS[0]
PATIENCE_S = 200.0
"""Timeout of a measured call. It outlasts every fault, so that no timeout helps a stuck client."""
ATTEMPT_S = 1.0
"""Timeout of one question to a single node, within a measured step."""
RETRY_S = 0.2
PARKED_S = 1.5
"""Time between the start of a wait and the close of its branch."""
ResultT = TypeVar("ResultT")


async def write_in_background(client: AsyncClient, service: str, request_id: str) -> None:
    """Tracks a write as a shim does, which leaves the registration to the SDK's own thread."""
    with client.request(request_id):
        async with AsyncWriteTracker(client, service, regions=[REGION]).track(lambda _: False):
            pass


class Callers:
    """The clients that prefer one node. `awake` is set except in idle periods."""

    def __init__(self, stage: Stage, node: str, awake: asyncio.Event) -> None:
        self._stage, self._node, self._awake = stage, node, awake
        self._order = [node, *stage.nodes.others(node)]
        self._node_clients = deque(stage.nodes.clients[name] for name in reversed(self._order))
        self._ids = (f"{SERVICE}-{node}-{number}" for number in itertools.count())
        self._watched = f"{SERVICE}-{node}"
        # Separate clients: one must not learn from another that a node has failed.
        self.clients = [connect(stage.nodes, self._order) for _ in range(3)]
        self._writer, self._reader, self._shim = self.clients

    async def run_monitor(self) -> None:
        """Runs a monitor until it is cancelled. Its datastore is a stand-in that has all data."""

        async def find(branch_ids: list[str]) -> list[str]:
            return branch_ids

        async with connect(self._stage.nodes, self._order) as client:
            await close_visible_branches(client, self._watched, find)

    async def probe(self) -> None:
        """Records whether the node alone serves a write."""
        called_s, code = time.monotonic(), ""
        try:
            await _register(self._stage.nodes.clients[self._node], next(self._ids), PROBE_S)
        except RendezvousError as error:
            code = error.code
        self._stage.history.record(history.Probed(node=self._node, called_s=called_s, error=code))

    async def write(self) -> None:
        """Measures a registration."""
        name = next(self._ids)
        await self._measure("writer", lambda: _register(self._writer, name, PATIENCE_S))

    async def track(self) -> None:
        """Measures a background registration, until a node has it."""
        name = next(self._ids)
        await write_in_background(self._shim, SERVICE, name)
        await asyncio.sleep(RETRY_S)
        await self._measure(
            "shim",
            lambda: self._at_one_node(lambda one: one.check_request(name, timeout=ATTEMPT_S)),
        )

    async def wait(self) -> None:
        """Measures a wait from the close of its branch. It stays parked through an idle period."""
        name = next(self._ids)
        revision = await self._until_success(lambda one: _register(one, name, PROBE_S))
        parked = asyncio.create_task(_wait(self._reader, name, revision, PATIENCE_S))
        first = [parked]  # The first attempt awaits the parked wait. A retry begins a new one.
        try:
            await asyncio.sleep(PARKED_S)
            await self._awake.wait()
            await self._until_success(lambda one: one.close_branch(name, REGION, timeout=PROBE_S))
            await self._measure(
                "reader",
                lambda: first.pop() if first else _wait(self._reader, name, revision, PATIENCE_S),
            )
        finally:
            parked.cancel()
            await asyncio.gather(parked, return_exceptions=True)

    async def watch(self) -> None:
        """Measures the monitor, from a registration until a node has the close."""
        name = next(self._ids)
        revision = await self._until_success(
            lambda one: _register(one, name, PROBE_S, self._watched)
        )
        await self._measure(
            "monitor", lambda: self._at_one_node(lambda one: _wait(one, name, revision, ATTEMPT_S))
        )

    async def _measure(self, task: str, call: Callable[[], Awaitable[object]]) -> None:
        """Repeats a call until it succeeds. Records the time, also if the run ends first."""
        called_s, code = time.monotonic(), ""
        try:
            while True:
                try:
                    await call()
                except RendezvousError as error:
                    code = error.code
                    await asyncio.sleep(RETRY_S)
                else:
                    return
        finally:
            self._stage.history.record(
                history.Served(task=task, node=self._node, called_s=called_s, error=code)
            )

    async def _until_success(self, call: Callable[[AsyncClient], Awaitable[ResultT]]) -> ResultT:
        """Repeats a call, at one node after the other, until it succeeds."""
        while True:
            with suppress(RendezvousError):
                return await self._at_one_node(call)
            await asyncio.sleep(RETRY_S)

    async def _at_one_node(self, call: Callable[[AsyncClient], Awaitable[ResultT]]) -> ResultT:
        """Makes a call at one node. After an error, the next call goes to another."""
        client = self._node_clients[0]
        try:
            return await call(client)
        except RendezvousError:
            if client is self._node_clients[0]:
                self._node_clients.rotate()
            raise


async def _register(
    client: AsyncClient, name: str, timeout_s: float, service: str = SERVICE
) -> int:
    result = await client.register_branch(
        service, regions=[REGION], branch_id=name, request_id=name, timeout=timeout_s
    )
    return result.revision


async def _wait(client: AsyncClient, name: str, revision: int, timeout_s: float) -> None:
    await client.wait_request(
        name, region=REGION, min_revision=revision, timeout=timeout_s, on_timeout="raise"
    )
