"""Breaks the disk, the data directory and the clock of a node.

Each function plays one `Turn` of a fault: it chooses a victim, breaks it, holds the fault for a
while, and repairs it. It returns a sentence that proves the fault's effect. `evidence` waits for
such an effect, and raises `Void` if there is none. The `hooks` of a node change how its disk and
its clock behave.
"""

from __future__ import annotations

import asyncio
import shutil
import time
from contextlib import suppress
from functools import partial

from chaos.faults.processes import kill
from chaos.running.nodes import READY_TIMEOUT_S, NotRecovered
from chaos.running.stage import BACKGROUND, NODES, Fault, Turn, Void, evidence
from rendezvous_raft.devcluster.node_process import describe_exit
from rendezvous_raft.errors import RendezvousError

SYNC_DELAY_S = (0.05, 1.0)
JUMPS_S = (10, 60, 3_600, 86_400, 30 * 86_400)


async def _fill_disk(turn: Turn) -> str:
    victim, _ = await turn.choose()
    hooks = turn.stage.hooks[victim]

    async def refusal() -> str:
        return "".join(s.read_only for s in await turn.stage.nodes.statuses([victim]))

    turn.begin(victim)
    hooks.full = True
    try:
        reason = await evidence(refusal, "the node did not become read-only")
        await asyncio.sleep(turn.hold_s)
    finally:
        hooks.full = False
    return f"{victim} refused writes: {reason}"


async def _fail_disk(turn: Turn) -> str:
    victim, _ = await turn.choose()
    hooks, process = turn.stage.hooks[victim], turn.stage.nodes.cluster.process(victim)
    turn.begin(victim)
    hooks.hits, hooks.failing = 0, True
    try:
        await evidence(partial(_hits, turn, victim), "the node did not sync")
        status = await asyncio.wait_for(process.wait_exit(), READY_TIMEOUT_S)
    except TimeoutError:
        raise NotRecovered(f"{victim} kept running after a failed sync") from None
    finally:
        hooks.failing = False
    await asyncio.sleep(turn.hold_s)
    await turn.stage.nodes.start([victim])
    return f"a sync failed, and {victim} ended ({describe_exit(status)})"


async def _slow_disk(turn: Turn) -> str:
    victim, _ = await turn.choose()
    hooks, delay_s = turn.stage.hooks[victim], turn.rng.uniform(*SYNC_DELAY_S)
    turn.begin(victim)
    hooks.hits, hooks.sync_delay_s = 0, delay_s
    try:
        await asyncio.sleep(turn.hold_s)
        hits = await evidence(partial(_hits, turn, victim), "the node did not sync")
    finally:
        hooks.sync_delay_s = 0.0
    return f"{hits} syncs took {1000 * delay_s:.0f} ms longer"


async def _hits(turn: Turn, name: str) -> int:
    return turn.stage.hooks[name].hits


async def _empty_directory(turn: Turn) -> str:
    nodes = turn.stage.nodes
    victim, _ = await turn.choose()
    compact = turn.rng.random() < 1 / 2
    turn.begin(victim)
    await kill(nodes, [victim])
    state = turn.stage.state_of(victim)
    files = sum(path.is_file() for path in state.rglob("*"))
    await asyncio.to_thread(shutil.rmtree, state)
    await asyncio.sleep(turn.hold_s)
    for name in nodes.others(victim) if compact else ():  # the node then gets a snapshot
        with suppress(RendezvousError):
            await nodes.clients[name].take_snapshot()
    await nodes.start([victim])
    if not files:
        raise Void(f"{state} had no files")
    return f"{victim} lost {files} files, and became ready without them"


async def _restore_directory(turn: Turn) -> str:
    nodes = turn.stage.nodes
    victim, _ = await turn.choose()
    state = turn.stage.state_of(victim)
    copy = state.with_name("state-copy")
    turn.begin(victim)
    await kill(nodes, [victim])
    await asyncio.to_thread(shutil.copytree, state, copy)
    await nodes.leader(nodes.others(victim))
    copied = max((s.commit_index for s in await nodes.statuses(nodes.others(victim))), default=0)
    await nodes.start([victim])
    await asyncio.sleep(turn.hold_s)

    async def newer() -> int:
        return sum(max(0, s.applied_index - copied) for s in await nodes.statuses([victim]))

    entries = await evidence(newer, "the node stored nothing after the copy")
    await nodes.caught_up()
    await kill(nodes, [victim])
    await asyncio.to_thread(shutil.rmtree, state)
    copy.rename(state)
    await nodes.start([victim])
    return f"{victim} started from a copy that lacked {entries} of its entries"


async def _jump_clock(turn: Turn, *, sign: int) -> str:
    nodes = turn.stage.nodes
    victim, offset_s = turn.rng.choice(nodes.names), sign * turn.rng.choice(JUMPS_S)
    client, request_id = nodes.clients[victim], f"clock{turn.number}"

    async def shown() -> float | None:
        """Returns how far the node's clock is off, or None unless an answer shows the jump."""
        before_s = time.time()
        with suppress(RendezvousError), client.request(request_id):
            await client.register_request(timeout=1)
            at = (await client.describe_request(request_id, timeout=1)).answered_at
            if at and before_s - 1 <= at.timestamp() - offset_s <= time.time() + 1:
                return at.timestamp() - before_s
        return None

    turn.begin(f"{victim} by {offset_s:+} s")
    turn.stage.hooks[victim].clock_offset_s = offset_s
    try:
        await asyncio.sleep(turn.hold_s)
        shown_s = await evidence(shown, "the node did not answer with the wrong time")
    finally:
        turn.stage.hooks[victim].clock_offset_s = 0.0
    return f"the time in an answer of {victim} was off by {shown_s:+.0f} s"


FAULTS = (
    Fault("full-disk", "a node's writes fail with ENOSPC", _fill_disk, NODES),
    Fault("failing-disk", "a node's syncs fail with EIO", _fail_disk, NODES),
    Fault("slow-disk", "a node's syncs take up to 1 s", _slow_disk, NODES),
    Fault("empty-directory", "a node starts without its files", _empty_directory, NODES),
    Fault("restore-directory", "a node starts from an old copy", _restore_directory, NODES),
    Fault("clock-forward", "a clock gains up to 30 days", partial(_jump_clock, sign=1), BACKGROUND),
    Fault("clock-back", "a clock loses up to 30 days", partial(_jump_clock, sign=-1), BACKGROUND),
)
