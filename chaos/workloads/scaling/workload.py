"""Steps the load up and down, kills parts meanwhile, and checks that the shards follow.

It records its posts as the social network does, so the same checks judge them. It adds one kind of
violation, *flapping*: the number of active shards moves against the last step of the load.

The load has a *level*, 1 or `HIGH`, which is also the number of shards that it needs. A *step* of
the scaler adds or retires one shard. The scaler records its step in the home shard's note, where
`step_in` finds it.
"""

from __future__ import annotations

import asyncio
import os
import random
import signal
import time
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack, suppress

import redis.asyncio

from chaos.running.nodes import READY_TIMEOUT_S, NotRecovered
from chaos.running.stage import Fault, Stage, Turn, Void
from chaos.workloads.scaling.parts import REGIONS, Parts
from chaos.workloads.scaling.plot import Sample, draw
from chaos.workloads.scaling.posts import TIMEOUT_S, Posts
from rendezvous_raft import AsyncClient
from rendezvous_raft.client.descriptions import ClusterDescription
from rendezvous_raft.client.shard_admin import ShardAdmin, ShardDescription
from rendezvous_raft.errors import RendezvousError
from rendezvous_raft.operations.admin.scaling.scaler import step_in
from rendezvous_raft.protocol.shard_map import HOME, Shard
from rendezvous_raft.types import Role

HIGH = 4
STEADY_S = 15.0
"""How long the load stays at a level once the shards fit it. Longer than `--shrink-after`."""
SETTLE_S = 4 * READY_TIMEOUT_S
POLL_S = 0.25


class ScalingWorkload:
    """See `Workload`. Requests expire after ten minutes, so a run must be shorter."""

    _stage: Stage
    _parts: Parts
    _posts: Posts
    _admin: ShardAdmin
    _home: ShardDescription

    def __init__(self) -> None:
        self._stack = AsyncExitStack()
        self._tasks: list[asyncio.Task[None]] = []
        """The task that posts, and then the task of `_watch`."""
        self._samples: list[Sample] = []
        self._kills: list[tuple[float, str]] = []

    @property
    def faults(self) -> Sequence[Fault]:
        """See `Workload.faults`."""
        causes = (self.raise_load, self.lower_load)
        kills = (self.kill_scaler, self.kill_shard_leader, self.kill_gateway)
        return [Fault(f.__name__.replace("_", "-"), str(f.__doc__), f) for f in (*causes, *kills)]

    async def start(self, stage: Stage, rng: random.Random) -> None:
        """See `Workload.start`."""
        self._stage, self._parts = stage, Parts(stage, self._stack)
        await self._parts.start()
        enter, gateways = self._stack.enter_async_context, list(self._parts.gateways.values())
        # One client with a stream, and two that make unary calls through the gateways.
        routes = ((self._parts.home, True), (gateways, False), (gateways[::-1], False))
        clients = [
            await enter(AsyncClient(where, region=REGIONS[1], timeout=TIMEOUT_S, pipeline=batches))
            for where, batches in routes
        ]
        pools = map(redis.asyncio.BlockingConnectionPool.from_url, self._parts.store.urls.values())
        stores = [await enter(redis.asyncio.Redis.from_pool(pool)) for pool in pools]
        self._posts = Posts(stage, clients, stores)
        self._admin = ShardAdmin(AsyncClient, self._parts.home)
        self._home = await self._admin.describe()
        self._tasks = [asyncio.create_task(self._posts.run()), asyncio.create_task(self._watch())]

    async def drain(self) -> None:
        """See `Workload.drain`."""
        await self._settle()
        self._posts.is_ending = True
        await self._tasks[0]
        for name, process in self._parts.processes.items():
            if not process.running:
                raise NotRecovered(f"{name} has exited by itself:\n{process.log_tail()}")

    async def read_back(self) -> None:
        """See `Workload.read_back`."""
        self._tasks[1].cancel()
        await self._posts.read_back()

    async def close(self) -> None:
        """See `Workload.close`. Writes `scaling.png`, also of a run that has failed."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        await self._stack.aclose()
        if self._samples:
            draw(self._stage.directory / "scaling.png", self._samples, self._kills)

    async def raise_load(self, turn: Turn) -> str:
        """The load rises from 1 to 4."""
        return await self._step_to(turn, HIGH, "add")

    async def lower_load(self, turn: Turn) -> str:
        """The load falls from 4 to 1."""
        return await self._step_to(turn, 1, "retire")

    async def kill_scaler(self, turn: Turn) -> str:
        """SIGKILL of the scaler, and a restart. The next one must finish its step."""
        step = step_in(self._home.note)
        await self._kill(turn, "scaler")
        if step is None:
            return "it was idle, and died of SIGKILL"
        await self._until(lambda: step_in(self._home.note) != step, "the step was not finished")
        return f"the next scaler finished the step to {step.action} {step.shard}"

    async def kill_gateway(self, turn: Turn) -> str:
        """SIGKILL of a gateway, and a restart."""
        await self._kill(turn, name := turn.rng.choice(list(self._parts.gateways)))
        return f"{name} died of SIGKILL"

    async def kill_shard_leader(self, turn: Turn) -> str:
        """SIGKILL of the leader of a further shard. Its `rendezvous dev` restarts it."""
        further = [shard for shard in self._home.map.active if shard.name != HOME]
        if not further or (old := await _leader(further[0])) is None:
            raise Void("no further shard has a leader")
        self._begin(turn, f"leader of {further[0].name}")
        os.kill(old.pid, signal.SIGKILL)
        deadline_s = time.monotonic() + READY_TIMEOUT_S
        while (new := await _leader(further[0])) is None or new.term <= old.term:
            if time.monotonic() > deadline_s:
                raise NotRecovered(f"{further[0].name} has elected no leader")
            await asyncio.sleep(POLL_S)
        return f"{new.name} leads {further[0].name} in term {new.term}, after {old.name}"

    async def _step_to(self, turn: Turn, level: int, action: str) -> str:
        """Changes the load, and waits until the scaler has begun a step."""
        await self._settle()
        if level == self._posts.level:
            raise Void(f"the load is at {level} already")
        turn.begin(f"level {level}")
        self._posts.level = level
        await self._until(lambda: step_in(self._home.note), f"the scaler did not {action} a shard")
        return f"the scaler has begun to {action} a shard"

    async def _settle(self) -> None:
        """Waits until the shards fit the load, and then keeps the load for a while."""

        def fits() -> bool:
            listed = self._home.map.shards
            is_idle = len(listed) == len(self._home.map.active) and not step_in(self._home.note)
            return is_idle and max(1, len(listed)) == self._posts.level

        await self._until(fits, f"there were not {self._posts.level} shards")
        await asyncio.sleep(STEADY_S)

    async def _kill(self, turn: Turn, name: str) -> None:
        self._begin(turn, name)
        self._parts.processes[name].kill()
        if await self._parts.processes[name].wait_exit() != -signal.SIGKILL:
            raise NotRecovered(f"{name} had exited by itself")
        await asyncio.sleep(turn.hold_s)
        await self._parts.restart(name)

    def _begin(self, turn: Turn, target: str) -> None:
        turn.begin(target)
        self._kills.append((time.monotonic(), target))

    async def _until(self, condition: Callable[[], object], failure: str) -> None:
        deadline_s = time.monotonic() + SETTLE_S
        while not condition():
            for task in filter(asyncio.Task.done, self._tasks):
                task.result()
            if time.monotonic() > deadline_s:
                log = self._parts.processes["scaler"].log_tail()
                raise NotRecovered(f"{failure} within {SETTLE_S:g} s\n{log}")
            await asyncio.sleep(POLL_S)

    async def _watch(self) -> None:
        """Follows the shard map, reports flapping, and takes the samples for the plot."""
        before = 1
        while True:
            with suppress(RendezvousError):  # the home shard may be under attack too
                self._home = await self._admin.describe()
            level, active = self._posts.level, max(1, len(self._home.map.active))
            # Flapping: the number of shards has moved away from the level while posts still arrive.
            if abs(active - level) > abs(before - level) and not self._tasks[0].done():
                text = f"from {before} to {active} shards, while the load needs {level}"
                self._stage.ledger.violation("flapping", text)
            before = active
            self._samples.append(Sample(time.monotonic(), level, active, {**self._posts.by_shard}))
            await asyncio.sleep(POLL_S)


async def _leader(shard: Shard) -> ClusterDescription | None:
    for address in shard.addresses:
        with suppress(RendezvousError):
            async with AsyncClient(address) as client:
                if (status := await client.cluster_status(timeout=2)).role is Role.LEADER:
                    return status
    return None
