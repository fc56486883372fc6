"""Breaks the proxies between the nodes, and those between clients and nodes.

A node sends only on the connections that it has opened. So the link (a, b) carries all that a says
to b, and cutting it alone is a one-way cut.

Each fault returns a sentence that proves its effect. `evidence` polls a function until that returns
a true value, and raises `Void` if none comes in time.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from functools import partial

from chaos.running.nodes import Nodes
from chaos.running.stage import BACKGROUND, NODES, Fault, Turn, Void, evidence
from chaos.workloads.load import RecordedClient, connect
from rendezvous_raft.devcluster.delay_link import DelayLink

FLAP_S = (0.1, 0.5)
"""Range of the time for which a flapping link is up, and down."""
ONE_WAY_S = (0.01, 0.15)
"""Range of the delay that a slow link adds in each direction."""
BYTES_PER_S = (2_000, 8_000)
"""Range of the bandwidth of a narrow link."""
BACKLOG_S = 0.05
"""A narrow link has taken effect when it needs this time for what it holds."""
CLIENT_DELAY_S = 0.1
"""Keeps calls and answers in flight, so that a reset loses some."""


def _between(nodes: Nodes, senders: Sequence[str], receivers: Sequence[str]) -> list[DelayLink]:
    return [nodes.cluster.links[one, other] for one in senders for other in receivers]


def _around(nodes: Nodes, names: Sequence[str]) -> list[DelayLink]:
    others = nodes.others(*names)
    return _between(nodes, names, others) + _between(nodes, others, names)


@contextmanager
def cut(links: Collection[DelayLink], *, reset: bool = False) -> Iterator[None]:
    """Cuts links until the block ends."""
    for link in links:
        link.cut(reset=reset)
    try:
        yield
    finally:
        for link in links:
            link.heal()


def _held(links: Collection[DelayLink]) -> int:
    return sum(link.statistics().bytes_held for link in links)


async def held_back(links: Collection[DelayLink]) -> int:
    """Returns how many bytes the links hold back, as soon as they hold any."""

    async def held() -> int:
        return _held(links)

    return await evidence(held, "the links held nothing back")


async def _hold(turn: Turn, links: Collection[DelayLink]) -> int:
    """Waits for the time of the fault. Returns how many bytes the links held back."""
    count = await held_back(links)
    await asyncio.sleep(turn.hold_s)
    return max(count, _held(links))


async def _cut_off_leader(turn: Turn, *, sending: bool, receiving: bool) -> str:
    nodes = turn.stage.nodes
    leader, _ = await nodes.leader()
    others = nodes.others(leader)
    links = _between(nodes, [leader], others) if sending else []
    links += _between(nodes, others, [leader]) if receiving else []
    turn.begin(leader)
    with cut(links):
        held = await _hold(turn, links)
        name, term = await nodes.leader(others)
    return f"the links held {held} bytes back, and {name} led in term {term}"


async def _isolate_region(turn: Turn) -> str:
    nodes = turn.stage.nodes
    region = turn.rng.choice(sorted(set(nodes.regions.values())))
    inside = [name for name in nodes.names if nodes.regions[name] == region]
    outside = nodes.others(*inside)

    async def lag() -> int:
        ahead = max((s.commit_index for s in await nodes.statuses(outside)), default=0)
        behind = max((s.commit_index for s in await nodes.statuses(inside)), default=ahead)
        return max(0, ahead - behind)

    turn.begin(f"{region} ({', '.join(inside)})")
    with cut(links := _around(nodes, inside)):
        await _hold(turn, links)
        await nodes.leader(outside)
        return f"{region} fell {await evidence(lag, 'the region did not lag')} entries behind"


async def _cut_one_link(turn: Turn) -> str:
    nodes = turn.stage.nodes
    leader, _ = await nodes.leader()
    follower = turn.rng.choice(nodes.others(leader))
    links = [nodes.cluster.links[leader, follower], nodes.cluster.links[follower, leader]]
    turn.begin(f"{leader}, {follower}")
    with cut(links):
        return f"the links held {await _hold(turn, links)} bytes back"


async def _flap(turn: Turn, *, reset: bool) -> str:
    nodes = turn.stage.nodes
    victim, _ = await turn.choose()
    links = _around(nodes, [victim])
    turn.begin(victim)
    end_s, cuts = time.monotonic() + turn.hold_s, 0

    async def flap() -> int:
        nonlocal cuts
        connections = sum(link.statistics().connections_open for link in links)
        with cut(links, reset=reset):
            await asyncio.sleep(turn.rng.uniform(*FLAP_S))
            cuts += bool(connections if reset else _held(links))
        await asyncio.sleep(turn.rng.uniform(*FLAP_S))
        return cuts

    await evidence(flap, "no cut met any traffic")
    while time.monotonic() < end_s:
        await flap()
    return f"{cuts} cuts {'broke connections' if reset else 'held bytes back'}"


async def _slow(turn: Turn) -> str:
    stage, links = turn.stage, turn.stage.nodes.cluster.links.values()
    one_way_s = turn.rng.uniform(*ONE_WAY_S)
    turn.begin(f"{2000 * one_way_s:.0f} ms more between all nodes")
    distances_s = {link: link.one_way_s for link in links}
    for link in links:
        link.one_way_s, link.jitter_s = distances_s[link] + one_way_s, one_way_s / 2
    try:
        async with connect(stage.nodes, stage.nodes.names) as client:
            writer, probe = RecordedClient(client, stage.ledger), f"probe{turn.number}"
            await _hold(turn, links)
            sent_s = time.monotonic()
            acknowledged = await writer.register(probe, f"request-{probe}")
            took_s = time.monotonic() - sent_s
    finally:
        for link in links:
            link.one_way_s, link.jitter_s = distances_s[link], 0.0
    if took_s < 2 * one_way_s and acknowledged:
        raise Void(f"a write took only {1000 * took_s:.0f} ms")
    return f"a write {'took' if acknowledged else 'failed after'} {1000 * took_s:.0f} ms"


async def _narrow(turn: Turn) -> str:
    links = turn.stage.nodes.cluster.links.values()
    rate = turn.rng.randint(*BYTES_PER_S)

    async def backlog() -> int:
        longest = max(0 if link.is_cut else _held([link]) for link in links)
        return longest if longest >= rate * BACKLOG_S else 0

    turn.begin(f"{rate} bytes/s between all nodes")
    for link in links:
        link.bytes_per_s = rate
    try:
        await asyncio.sleep(turn.hold_s)
        return f"{await evidence(backlog, 'no link had a queue')} bytes queued in one link"
    finally:
        for link in links:
            link.bytes_per_s = 0.0


async def _cut_clients(turn: Turn) -> str:
    victim = turn.rng.choice(turn.stage.nodes.names)
    links = [turn.stage.nodes.client_links[victim]]
    turn.begin(victim)
    with cut(links):
        return f"the link held {await _hold(turn, links)} bytes back"


async def _reset_clients(turn: Turn) -> str:
    links = turn.stage.nodes.client_links.values()
    turn.begin("all clients")
    end_s, lost = time.monotonic() + turn.hold_s, 0

    async def reset() -> int:
        nonlocal lost
        await asyncio.sleep(turn.rng.uniform(3, 10) * CLIENT_DELAY_S)
        lost += _held(links)
        with cut(links, reset=True):
            return lost

    for link in links:
        link.one_way_s = CLIENT_DELAY_S
    try:
        await evidence(reset, "no reset met a call")
        while time.monotonic() < end_s:
            await reset()
    finally:
        for link in links:
            link.one_way_s = 0.0
    return f"{lost} bytes of calls and answers were lost"


FAULTS = (
    Fault(
        "isolate-leader",
        "the leader reaches no peer, but keeps its clients",
        partial(_cut_off_leader, sending=True, receiving=True),
        NODES,
    ),
    Fault(
        "cut-from-leader",
        "one-way cut: nobody hears the leader",
        partial(_cut_off_leader, sending=True, receiving=False),
        NODES,
    ),
    Fault(
        "cut-to-leader",
        "one-way cut: the leader hears nobody",
        partial(_cut_off_leader, sending=False, receiving=True),
        NODES,
    ),
    Fault("isolate-region", "the nodes of a region reach no others", _isolate_region, NODES),
    Fault("cut-one-link", "the leader and one follower lose each other", _cut_one_link, NODES),
    Fault("flap-links", "a node's links stall again and again", partial(_flap, reset=False), NODES),
    Fault("reset-links", "a node's links break again and again", partial(_flap, reset=True), NODES),
    Fault("slow-links", "round trips take 20 to 300 ms more, with jitter", _slow, BACKGROUND),
    Fault("narrow-links", "2 to 8 kB/s between the nodes", _narrow, BACKGROUND),
    Fault("cut-clients", "a node and its clients lose each other", _cut_clients, BACKGROUND),
    Fault("reset-clients", "calls and answers get lost in flight", _reset_clients, BACKGROUND),
)
