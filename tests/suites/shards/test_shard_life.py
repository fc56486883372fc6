"""A shard's life under random calls, with stale maps and a crash at every step.

A run adds the shard `s2` beside the home shard, registers and closes random branches, and retires
`s2`, which hands its requests over to the home shard. A *step* is one call of the `ShardAdmin` that
adds or retires the shard. At one chosen step all clusters restart and the admin crashes, and the
test repeats the admin's command.

The test keeps its own record of each request (`Written`). After every write, exactly one cluster
must answer a wait for that request, and the answer must agree with the record. While `s2` retires,
both clusters may refuse.
"""

from __future__ import annotations

import itertools
import random
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial

import pytest
from shard_world import World
from support.cluster import HOUR, MINUTE

from rendezvous_raft import errors
from rendezvous_raft.cluster.core import hand_over
from rendezvous_raft.protocol.shard_map import HOME, ShardMap, shard_of

pytestmark = pytest.mark.slow

REGIONS = ("eu", "us")
# The number of test cases that share the steps: each crashes at every fourth one.
LANES = 4


class Crash(BaseException):
    pass


@dataclass
class Written:
    """What the writers of a request were told."""

    # The latest answer. A wait passes on its revision and its cluster's identity.
    seen: object
    # The pairs of a branch id and a region that are not closed.
    open: set = field(default_factory=set)
    # Whether the request was open on a shard that ran out of memory.
    may_be_lost: bool = False


class Life:
    """One run, which crashes at step number `crash_at`. `live` tells its story."""

    def __init__(self, world, chance, crash_at):
        self.world, self.chance, self.crash_at = world, chance, crash_at
        self.steps = 0
        self.maps = [ShardMap()]
        self.requests = {}
        world.between_steps = self.between_steps

    async def between_steps(self):
        self.steps += 1
        if self.steps == self.crash_at:
            for cluster in self.world.clusters.values():
                cluster.restart()
            await self.check(self.requests)
            raise Crash
        if self.chance.random() < 0.5:
            await self.call()

    async def finish(self, step):
        """Runs a command of the admin. After a crash, makes some calls and runs it again."""
        with suppress(Crash):
            await step(self.world.admin)
            return
        for _ in range(4):
            await self.call()
        if self.chance.random() < 0.5:
            await self.world.jump(self.chance.choice((11 * MINUTE, 3 * HOUR)))
        await step(self.world.admin)

    async def route(self, request_id, call):
        """Tries the shard of the id, and then the home shard. None: both have refused."""
        for name in (shard_of(request_id), HOME):
            if self.world.clusters[name].is_up:
                with suppress(errors.WrongShard):
                    return await call(self.world.clusters[name])
        assert self.world.home.node.shards.map.get(shard_of(request_id)).state == "retiring"
        return None

    async def call(self):
        """Registers or closes a branch. New requests go to a shard of any earlier map."""
        chance, world = self.chance, self.world
        if world.home.node.shards.map != self.maps[-1]:
            self.maps.append(world.home.node.shards.map)
        if self.requests and chance.random() < 0.7:
            request_id = chance.choice(list(self.requests))
        else:
            # A client may have an old map, and so choose a shard that is no longer active.
            active = chance.choice([one for one in self.maps if len(one.active) > 1] or [None])
            request_id = world.new_request(active.active[-1].name if active else HOME)
            request_id = request_id if chance.random() < 0.8 else world.new_request(HOME)
        written = self.requests.get(request_id)
        if written and written.open and not written.may_be_lost and chance.random() < 0.7:
            pair = chance.choice(sorted(written.open))
            close = lambda one: one.close(*pair, request_id=request_id)
            if answer := await self.route(request_id, close):
                assert answer.closed
                written.open.remove(pair)
        else:
            branch_id, regions = world.ids.branch_id("shop"), REGIONS[: chance.randint(1, 2)]
            register = lambda one: one.register(request_id, branch_id, regions)
            if answer := await self.route(request_id, register):
                written = self.requests.setdefault(request_id, Written(answer))
                written.open |= {(branch_id, region) for region in regions}
        if answer:
            assert answer.cluster_identity == written.seen.cluster_identity
            assert answer.revision > written.seen.revision or answer is written.seen
            written.seen = answer
            await self.check([request_id])

    async def check(self, request_ids):
        """Waits for each request on every shard, and compares the answers with the record."""
        for request_id, region in itertools.product(list(request_ids), REGIONS):
            written = self.requests[request_id]
            verdicts = [
                await cluster.verdict(request_id, written.seen, region=region)
                for name, cluster in self.world.clusters.items()
                if cluster.node.shards.name == name
            ]
            answers = [one for one in verdicts if one != "wrong_shard"]
            if not answers:
                assert self.world.home.node.shards.map.get(shard_of(request_id)).state == "retiring"
                continue
            is_open = any(one == region for _, one in written.open)
            allowed = [["blocked" if is_open else "granted"]]
            assert answers in allowed + [["evicted"]] * written.may_be_lost, request_id

    async def live(self):
        world, chance = self.world, self.chance
        shard = await world.start("s2")
        await self.finish(lambda admin: admin.add("s2", shard.address))
        # In half of the runs, the shard runs out of memory in one of the three periods.
        evicts_in = chance.randrange(6)
        for period in range(3):
            for _ in range(8):
                await self.call()
            await world.jump(chance.choice((0, 11 * MINUTE, 2 * HOUR)))
            if period == evicts_in:
                for request_id, written in self.requests.items():
                    written.may_be_lost |= bool(written.open) and shard_of(request_id) == "s2"
                await shard.run_out_of_memory()
        await self.finish(lambda admin: admin.retire("s2"))
        self.crash_at = 0
        assert [one.name for one in world.home.node.shards.map.shards] == [HOME]
        shard.is_up = False
        for seconds in (0, 11 * MINUTE, 3 * HOUR):
            await world.jump(seconds)
            await self.check(self.requests)
            for _ in range(3):
                await self.call()
        world.home.restart()


@pytest.mark.parametrize("lane", range(LANES))
async def test_every_answer_is_right_whichever_step_crashes(lane, seed, monkeypatch):
    monkeypatch.setattr(hand_over, "parts", partial(hand_over.parts, part_bytes=300))
    monkeypatch.setattr(hand_over, "BRANCHES_PER_ROW", 2)
    for crash_at in itertools.count(lane + 1, LANES):
        async with World() as world:
            life = Life(world, random.Random(seed + crash_at), crash_at)
            await life.live()
        # A run that ends before its crash shows that this lane has tried all its steps.
        if life.steps < crash_at:
            break
    assert crash_at > 25
