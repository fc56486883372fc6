"""The scaler with real nodes in this process. The load, the clock and the platform are fakes."""

from __future__ import annotations

import asyncio
import sys
from contextlib import ExitStack

import pytest

from rendezvous_raft import AsyncClient
from rendezvous_raft.base.observability.metrics import MetricsRegistry
from rendezvous_raft.client.shard_admin import ShardAdmin
from rendezvous_raft.operations.admin.scaling.ceilings import Ceilings
from rendezvous_raft.operations.admin.scaling.metrics import ScalerMetrics
from rendezvous_raft.operations.admin.scaling.policy import Policy
from rendezvous_raft.operations.admin.scaling.prometheus import NoMetrics
from rendezvous_raft.operations.admin.scaling.providers import CommandProvider
from rendezvous_raft.operations.admin.scaling.scaler import LEASE_INTERVALS, Scaler, step_in
from rendezvous_raft.testing import TestServer
from rendezvous_raft.types import identity_text

POLICY = Policy(
    ceiling=100, target=1, hysteresis=0.2, minimum=1, maximum=4, cool_down_s=10, shrink_after_s=30
)


class World:
    """Plays Prometheus and the provider."""

    def __init__(self, stack):
        self.stack, self.now_s, self.load = stack, 0.0, 0.0
        self.admin = ShardAdmin(AsyncClient, stack.enter_context(TestServer()).address)
        self.running, self.calls, self.scalers = {}, [], []
        self.before = None
        """Called before each action of the provider."""

    def scaler(self):
        self.scalers.append(
            Scaler(
                admin=self.admin,
                prometheus=self,
                provider=self,
                policy=POLICY,
                metrics=ScalerMetrics(MetricsRegistry(), Ceilings(100), target=1),
                interval_s=1,
                drain_s=0,
                clock=lambda: self.now_s,
            )
        )
        return self.scalers[-1]

    async def shard_loads(self):
        if self.load is None:
            raise NoMetrics("down")
        home = await self.admin.describe()
        others = {identity_text(shard.identity): 0.0 for shard in home.map.shards}
        return others | {identity_text(home.identity): self.load}

    async def start(self, shard):
        await self._act("start", shard)
        if shard not in self.running:
            self.running[shard] = self.stack.enter_context(TestServer())
        return [self.running[shard].address]

    async def stop(self, shard):
        assert shard in [one.name for one in (await self.admin.describe()).retired]
        await self._act("stop", shard)
        self.running.pop(shard, None)

    async def _act(self, *call):
        self.calls.append(call)
        if self.before:
            await self.before()

    async def states(self):
        return {one.name: one.state.value for one in (await self.admin.describe()).map.shards}

    async def finish(self, *scalers):
        """Lets scalers evaluate the load, while no time passes, until no step is left."""
        while True:
            await asyncio.gather(*(scaler.evaluate() for scaler in scalers))
            if step_in((await self.admin.describe()).note) is None:
                return

    async def after(self, seconds, *scalers):
        self.now_s += seconds
        await self.finish(*scalers)


@pytest.fixture
async def world():
    with ExitStack() as stack:
        yield (made := World(stack))
        for scaler in made.scalers:
            await scaler._abandon()


@pytest.mark.slow
async def test_two_scalers_take_each_step_once(world):
    both = world.scaler(), world.scaler()
    world.load = 150
    await world.finish(*both)
    await world.after(100, *both)
    assert await world.states() == {"home": "active", "auto1": "active"}
    world.load = 10
    for _ in range(4):
        await world.after(30, *both)
    assert await world.states() == {"home": "active"}
    world.load = 150
    await world.after(30, *both)
    assert world.calls == [("start", "auto1"), ("stop", "auto1"), ("start", "auto2")]


@pytest.mark.parametrize("action", ["start", "stop"])
async def test_a_step_outlives_its_scaler(world, action):
    first, reached = world.scaler(), asyncio.Event()
    world.load = 150
    if action == "stop":
        await world.finish(first)
        world.load = 10
        await world.finish(first)
        world.now_s += 30

    async def hang():
        reached.set()
        await asyncio.Event().wait()

    world.before = hang
    while not reached.is_set():
        await first.evaluate()
    world.before, world.load, second = None, None, world.scaler()
    for _ in range(3):  # while the first one renews its claim, the second one waits
        await second.evaluate()
        world.now_s += LEASE_INTERVALS
        await first.evaluate()
    await second.evaluate()
    assert second.reason.startswith("another scaler has begun")
    await world.after(LEASE_INTERVALS, second)
    assert world.calls[-2:] == [(action, "auto1")] * 2
    assert list(world.running) == list(await world.states())[1:] == ["auto1"] * (action == "start")
    await first.evaluate()
    assert first._work is None, "a scaler that was only paused gives up"


async def test_a_gap_in_the_metrics_restarts_the_wait(world):
    scaler = world.scaler()
    for seconds, world.load in ((0, 150), (1, 10), (29, None), (1_000, None), (1, 10), (29, 10)):
        await world.after(seconds, scaler)
        assert list(world.running) == ["auto1"]
    await world.after(1, scaler)
    assert not world.running


async def test_a_draining_shard_outlasts_a_gap_and_returns_with_the_load(world):
    scaler = world.scaler()
    for world.load in (150, 10):
        await world.finish(scaler)
    world.now_s += 30
    await scaler.evaluate()
    world.load = None
    while "metrics are missing" not in scaler.reason:
        await scaler.evaluate()
    for _ in range(10):
        await scaler.evaluate()
    assert (await world.states())["auto1"] == "draining"
    world.load = 150
    await world.finish(scaler)
    assert (await world.states(), world.calls[1:]) == ({"home": "active", "auto1": "active"}, [])


async def test_a_failed_start_is_repeated_with_the_same_name(world):
    async def refuse():
        world.before = None
        raise ChildProcessError("no capacity")

    scaler, world.load, world.before = world.scaler(), 150, refuse
    while "no capacity" not in scaler.reason:
        await scaler.evaluate()
    await world.finish(scaler)
    assert world.calls == [("start", "auto1")] * 2


async def test_an_unknown_note_stops_all_steps(world):
    await world.admin.set_note('{"step": {"action": "split", "shard": "a"}}', expected="")
    scaler, world.load = world.scaler(), 150
    await scaler.evaluate()
    assert ("cannot read" in scaler.reason, world.calls) == (True, [])


@pytest.mark.parametrize(
    ("script", "expected"),
    [
        ("print('creating'); print(f'{argv[2]}-0:1, {argv[1]}:2')", ["s2-0:1", "start:2"]),
        ("print('a:1'); exit(3)", "exit status 3"),
        ("print('done')", "must be host:port"),
        ("", "must be host:port"),
    ],
)
async def test_a_command_provides_the_endpoints(script, expected):
    provider = CommandProvider([sys.executable, "-Sc", f"from sys import *; {script}"])
    if isinstance(expected, list):
        assert await provider.start("s2") == expected
    else:
        with pytest.raises(ChildProcessError, match=expected):
            await provider.start("s2")
