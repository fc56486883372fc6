"""A region is lost for three days at the planned load, with the default limits.

The rate and the memory are scaled together. The node and the SDK's waits are real. Commands stand
in for writers and monitors, which would take most of the time. `-s` shows the figures.
"""

# ruff: noqa: T201 (it prints its figures)

from __future__ import annotations

from collections import Counter, defaultdict

import pytest
from support.cluster import DAY, HOUR
from visibility_world import outcome, sent, within

from chaos.benches.virtual_time import advance
from rendezvous_raft import RendezvousError
from rendezvous_raft.cluster.core.commands import Close, CloseBranches, NewBranch
from rendezvous_raft.cluster.node.calls import BranchRegistration
from rendezvous_raft.types import BranchKind

PLANNED_RATE, STATE_BYTES_MAX = 300, 0.4 * 2**30
"""A load for which a member with 1 GiB keeps the full retention (docs/planning.md)."""
SCALE = 600
STEP_S = 60
REGIONS = ("ap", "eu", "us")


class Outage:
    """One request in 3,000 has a writer that dies before its commit."""

    def __init__(self, world):
        self.world, self.stuck, self.steps = world, set(), 0
        self.clients = {region: world.client(region) for region in REGIONS}
        self.messages, self.refused, self.sizes = [], 0, []
        self.lacking = []
        self.answers = defaultdict(Counter)
        world.engine.state_bytes_max = int(STATE_BYTES_MAX / SCALE)

    async def load(self, seconds):
        for _ in range(seconds // STEP_S):
            await self.write(PLANNED_RATE * STEP_S // SCALE)
            self.sizes.append(self.world.engine.state_bytes / self.world.engine.state_bytes_max)
            self.world.clock.skipped_s += STEP_S
            await self.world.node.keep_house()

    async def write(self, count):
        world, batch = self.world, []
        for _ in range(count):
            session, branch_id = world.new_request(), world.us._ids.branch_id("shop")
            new = NewBranch(branch_id, "shop", "", BranchKind.REGIONAL, REGIONS)
            batch.append(BranchRegistration(session.request_id, (new,)))
        for begun in list(world.node.begin_registrations(batch, world.clock.monotonic_s() + 5)):
            if isinstance(begun, RendezvousError):
                self.refused += 1
            else:
                await begun.result()
        self.steps += 1
        committed = [one.branches[0].branch_id for one in batch][self.steps % 100 == 0 :]
        await self.see(committed, *(one for one in REGIONS if one not in self.stuck))
        self.lacking += committed * bool(self.stuck)
        if self.steps % 4 == 0:
            session.writes.begin_write(branch_id)
            self.messages.append((sent(session), branch_id))

    async def see(self, branch_ids, *regions):
        world = self.world
        closes = tuple(Close(b, region, in_order=True) for region in regions for b in branch_ids)
        command = CloseBranches(world.node.ids.command_id(), closes, world.clock.wall_ms())
        await world.engine.propose(command, deadline_s=world.clock.monotonic_s() + 5)

    async def read(self, when, region, every=1):
        lacking = set(self.lacking if region in self.stuck else ())
        for message, branch_id in self.messages[::-every]:
            options = {"service": "shop", "timeout": 0, "on_timeout": "raise"}
            wait = within(sent(message), self.clients[region].wait_request, **options)
            answer = await outcome(wait)
            is_early = answer == "granted" and branch_id in lacking
            self.answers[region, when]["early" if is_early else answer] += 1


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize("world", [{"services": ()}], indirect=True)
@pytest.mark.parametrize("seconds", [3 * HOUR, pytest.param(3 * DAY, marks=pytest.mark.long)])
async def test_no_registration_is_refused_and_no_reader_fails(world, seconds):
    # semantics: T8, T8.1, T9
    outage = Outage(world)
    await outage.load(2 * HOUR)
    healthy, outage.messages = outage.sizes[-1], []
    outage.stuck.add("ap")
    for _ in range(3):
        await outage.load(seconds // 3)
        world.restart()
        for region in REGIONS:
            await outage.read("during", region, every=3)
    await outage.see([one for one in outage.lacking if one in world.state.branches], "ap")
    outage.stuck.clear()
    await advance(1.5)
    for region in REGIONS:
        await outage.read("after", region)
    print(f"\nstate: {healthy:.0%} of its limit before the outage, at most {max(outage.sizes):.0%}")
    print(f"requests in the outage: {len(outage.lacking)}, refused: {outage.refused}")
    print(*(f"{key}: {dict(counts)}" for key, counts in outage.answers.items()), sep="\n")
    assert not outage.refused
    assert set(outage.answers.pop(("ap", "during"))) <= {"catching_up", "deadline"}
    assert [set(counts) for counts in outage.answers.values()] == [{"granted"}] * 5
    assert len(world.state.requests) < len(outage.lacking) / 5
