"""The long faults. Each begins in an idle cluster, and lasts longer than a caller may wait."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Awaitable, Callable
from functools import partial

from chaos.faults.links import cut, held_back
from chaos.running import history
from chaos.running.stage import Turn, Void

OUTAGE_S = 25.0
SLOW_SYNC_S = 0.8
"""The time of a slow sync. It exceeds an election timeout, but is too short for the followers to
give up their leader."""

Hold = Callable[[], Awaitable[None]]
"""Resumes the load, and returns when the checks have seen enough."""
Cause = Callable[[Turn, Hold], Awaitable[str]]
"""Causes a fault, awaits the `Hold`, and undoes the fault. Returns a sentence that proves the
fault's effect."""


async def _lose_link(turn: Turn, hold: Hold) -> str:
    nodes = turn.stage.nodes
    leader, _ = await nodes.leader()
    follower = turn.rng.choice(nodes.others(leader))
    pairs = [(leader, follower), (follower, leader)]
    return await _cut(turn, hold, follower, pairs)


async def _lose_member(turn: Turn, hold: Hold) -> str:
    victim, _ = await turn.choose()
    pairs = [pair for pair in turn.stage.nodes.cluster.links if victim in pair]
    return await _cut(turn, hold, victim, pairs)


async def _lose_quorum(turn: Turn, hold: Hold) -> str:
    async def hold_longer() -> None:
        end_s = time.monotonic() + OUTAGE_S
        await hold()
        await asyncio.sleep(end_s - time.monotonic())

    return await _cut(turn, hold_longer, "all nodes", list(turn.stage.nodes.cluster.links))


async def _cut(turn: Turn, hold: Hold, target: str, pairs: list[tuple[str, str]]) -> str:
    links = [turn.stage.nodes.cluster.links[pair] for pair in pairs]
    turn.begin(target)
    with cut(links):
        await hold()
        return f"{len(links)} links of {target} held {await held_back(links)} bytes back"


async def _delay_syncs(turn: Turn, hold: Hold, *, leader: bool, delay_s: float) -> str:
    victim, _ = await turn.choose(leader=leader)
    hooks = turn.stage.hooks[victim]
    turn.begin(victim)
    hooks.hits, hooks.sync_delay_s = 0, delay_s
    began_s = time.monotonic()
    try:
        await hold()
    finally:
        hooks.sync_delay_s = 0.0
    if not hooks.hits:
        raise Void("the node did not sync")
    if delay_s == math.inf:
        turn.stage.history.record(history.Hung(node=victim, began_s=began_s))
    return f"{hooks.hits} syncs of {victim} were held up"


NO_QUORUM = "lose-quorum"
CAUSES: dict[str, tuple[str, Cause]] = {
    "lose-link": ("a follower reaches everybody but the leader", _lose_link),
    "hung-leader-disk": (
        "the leader's syncs do not return",
        partial(_delay_syncs, leader=True, delay_s=math.inf),
    ),
    NO_QUORUM: (f"no node reaches another for {OUTAGE_S:g} s", _lose_quorum),
    "slow-leader-disk": (
        f"each sync of the leader takes {SLOW_SYNC_S:g} s",
        partial(_delay_syncs, leader=True, delay_s=SLOW_SYNC_S),
    ),
    "lose-member": ("a node reaches no peer, but keeps its clients", _lose_member),
    "hung-follower-disk": (
        "a follower's syncs do not return",
        partial(_delay_syncs, leader=False, delay_s=math.inf),
    ),
}
"""The summary and the function of each fault, in the order in which a run causes them."""
