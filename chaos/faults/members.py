"""Changes the members and the leader, as an operator does."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress

from chaos.running.nodes import READY_TIMEOUT_S, Nodes, NotRecovered
from chaos.running.stage import NODES, Fault, Turn, evidence
from rendezvous_raft.client import AsyncClient
from rendezvous_raft.client.descriptions import MemberSpec
from rendezvous_raft.errors import NotFound, RendezvousError
from rendezvous_raft.types import Standing

CALL_TIMEOUT_S = 10.0
RETRY_S = 0.2


async def _transfer(turn: Turn) -> str:
    nodes = turn.stage.nodes

    async def transferred() -> str | None:
        leader, _ = await nodes.leader()
        with suppress(RendezvousError):
            successor = await nodes.clients[leader].transfer_leadership(timeout=CALL_TIMEOUT_S)
            return f"{leader} handed over to {successor}"
        return None

    turn.begin("the leader")
    return await evidence(transferred, "no transfer succeeded")


async def _remove(turn: Turn) -> str:
    nodes = turn.stage.nodes
    victim, _ = await turn.choose()
    turn.begin(victim)
    await _change(nodes, victim, None)
    await asyncio.sleep(turn.hold_s)
    await _change(nodes, victim, Standing.VOTER)
    return f"the leader listed the members without {victim}, and then with it"


async def _demote(turn: Turn) -> str:
    nodes = turn.stage.nodes
    victim, _ = await turn.choose()
    turn.begin(victim)
    await _change(nodes, victim, None)
    await _change(nodes, victim, Standing.NON_VOTER)
    await asyncio.sleep(turn.hold_s)
    await _change(nodes, victim, Standing.VOTER)
    return f"the leader listed {victim} as a non-voter, and then as a voter"


async def _change(nodes: Nodes, name: str, standing: Standing | None) -> None:
    """Repeats a change until the cluster has accepted it and its leader shows it.

    The standing None removes the member.
    """
    node = next(node for node in nodes.cluster.nodes if node.name == name)
    spec = MemberSpec(
        name,
        node.region,
        node.raft_address,
        node.grpc_address,
        node.http_address,
        non_voter=standing is Standing.NON_VOTER,
    )

    async def change(client: AsyncClient) -> bool:
        if standing is None:
            with suppress(NotFound):  # an earlier attempt has succeeded
                await client.remove_member(name)
        else:
            await client.add_member(spec)
        leader, _ = await nodes.leader()
        members = (await nodes.clients[leader].cluster_status(timeout=CALL_TIMEOUT_S)).members
        return {member.name: member.standing for member in members}.get(name) is standing

    await _repeat(nodes, change, f"{name} did not become {standing.value if standing else 'gone'}")


async def _repeat(
    nodes: Nodes, change: Callable[[AsyncClient], Awaitable[bool]], failure: str
) -> None:
    deadline_s, last = time.monotonic() + READY_TIMEOUT_S, ""
    async with AsyncClient(nodes.cluster.endpoints, timeout=CALL_TIMEOUT_S) as client:
        while time.monotonic() < deadline_s:
            try:
                if await change(client):
                    return
            except RendezvousError as error:
                last = f": {error}"
            await asyncio.sleep(RETRY_S)
    raise NotRecovered(f"{failure} within {READY_TIMEOUT_S:g} s{last}")


FAULTS = (
    Fault("transfer-leader", "the leader hands over to a follower", _transfer, NODES),
    Fault("remove-member", "a node is removed and added again", _remove, NODES),
    Fault("demote-member", "a node loses its vote and gets it back", _demote, NODES),
)
