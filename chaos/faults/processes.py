"""Kills, pauses and restarts the processes of nodes.

Each fault returns a sentence that proves its effect, or raises `Void` if it had none. A *prober*
writes through the nodes, to measure the time until they acknowledge a write again.
"""

from __future__ import annotations

import asyncio
import signal
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial
from pathlib import Path

from chaos.running.nodes import READY_TIMEOUT_S, Nodes, NotRecovered
from chaos.running.stage import NODES, Fault, Turn, Void, evidence
from chaos.workloads.load import Prober, RecordedClient, connect
from rendezvous_raft.devcluster.node_process import describe_exit
from rendezvous_raft.errors import RendezvousError


async def kill(nodes: Nodes, names: Sequence[str]) -> float:
    """Kills nodes, and returns the time of the signal.

    Raises:
        NotRecovered: one of them had ended by itself.
    """
    killed_s = await nodes.kill(names)
    for process in map(nodes.cluster.process, names):
        status = await process.wait_exit()
        if status != -signal.SIGKILL:
            ending = describe_exit(status)
            raise NotRecovered(f"{process.name} ended ({ending})\n{process.log_tail()}")
    return killed_s


async def _kill_one(turn: Turn, *, leader: bool) -> str:
    nodes = turn.stage.nodes
    victim, term = await turn.choose(leader=leader)
    survivors = nodes.others(victim)
    async with _prober(turn, survivors) as prober:
        # The connections are open before the kill, so that the time is that of the failover alone.
        turn.begin(victim)
        killed_s = await kill(nodes, [victim])
        took_s = await _first_write(prober, killed_s, f"the kill of {victim}")
    replaced = leader and (await nodes.leader(survivors))[1] > term
    if replaced:
        turn.stage.failovers_s.append(took_s)
    await asyncio.sleep(killed_s + turn.hold_s - time.monotonic())
    await nodes.start([victim])
    if leader and not replaced:
        raise Void("no election followed")
    return f"killed {victim}, next write after {1000 * took_s:.0f} ms"


async def _kill_majority(turn: Turn) -> str:
    nodes = turn.stage.nodes
    victims = sorted(turn.rng.sample(nodes.names, len(nodes.names) // 2 + 1))
    turn.begin(", ".join(victims))
    await kill(nodes, victims)
    await asyncio.sleep(turn.hold_s)
    await nodes.start(victims)
    return f"killed {', '.join(victims)}"


async def _kill_all(turn: Turn) -> str:
    nodes = turn.stage.nodes
    turn.begin("all nodes")
    async with _prober(turn, nodes.names) as prober:
        await kill(nodes, nodes.names)
        await asyncio.sleep(turn.hold_s)
        async with asyncio.TaskGroup() as group:
            group.create_task(nodes.start(nodes.names))
            took_s = await _first_write(prober, time.monotonic(), "the restart of all nodes")
    turn.stage.recoveries_s.append(took_s)
    return f"killed all nodes, next write {1000 * took_s:.0f} ms after the restart"


@asynccontextmanager
async def _prober(turn: Turn, names: Sequence[str]) -> AsyncIterator[Prober]:
    async with AsyncExitStack() as stack:
        clients = []
        for name in names:
            client = await stack.enter_async_context(connect(turn.stage.nodes, [name]))
            with suppress(RendezvousError):  # a fault of another lane; the probes connect then
                await client.cluster_status(timeout=1)
            clients.append(RecordedClient(client, turn.stage.ledger))
        yield Prober(f"probe{turn.number}", clients)


async def _first_write(prober: Prober, since_s: float, event: str) -> float:
    took_s = await prober.first_acknowledgement(since_s, READY_TIMEOUT_S)
    if took_s is None:
        raise NotRecovered(f"no write was acknowledged within {READY_TIMEOUT_S:g} s of {event}")
    return took_s


async def _pause(turn: Turn, *, leader: bool) -> str:
    nodes = turn.stage.nodes
    victim, _ = await turn.choose(leader=leader)
    pid = nodes.cluster.process(victim).pid

    async def stopped() -> bool:
        return _state(pid) == "T"

    turn.begin(victim)
    nodes.send(victim, signal.SIGSTOP)
    try:
        await evidence(stopped, "the process did not stop")
        await asyncio.sleep(turn.hold_s)
        name, term = await nodes.leader(nodes.others(victim))
    finally:
        nodes.send(victim, signal.SIGCONT)
    return f"the kernel stopped {victim}, and {name} led in term {term}"


def _state(pid: int) -> str:
    """Returns the letter for the state of a process in the kernel. "T" means stopped."""
    return Path(f"/proc/{pid}/stat").read_text(encoding="utf-8").rpartition(")")[2].split()[0]


async def _restart_in_turn(turn: Turn) -> str:
    nodes = turn.stage.nodes
    order = turn.rng.sample(nodes.names, len(nodes.names))
    turn.begin(", ".join(order))
    for name in order:
        process = nodes.cluster.process(name)
        status = await process.stop(grace_s=READY_TIMEOUT_S)
        if status:
            ending = describe_exit(status)
            raise NotRecovered(f"{name} did not shut down well ({ending})\n{process.log_tail()}")
        await nodes.start([name])
        await nodes.caught_up()
    return f"{len(order)} nodes exited with status 0 and started again"


FAULTS = (
    Fault("kill-leader", "SIGKILL of the leader", partial(_kill_one, leader=True), NODES),
    Fault("kill-follower", "SIGKILL of a follower", partial(_kill_one, leader=False), NODES),
    Fault("kill-majority", "SIGKILL of a majority at once", _kill_majority, NODES),
    Fault("kill-all", "SIGKILL of all nodes at once", _kill_all, NODES),
    Fault("pause-leader", "SIGSTOP of the leader", partial(_pause, leader=True), NODES),
    Fault("pause-follower", "SIGSTOP of a follower", partial(_pause, leader=False), NODES),
    Fault("rolling-restart", "SIGTERM and a restart, node by node", _restart_in_turn, NODES),
)
