"""Runs each node on its own host of a `Network`, and causes the faults that need real packets."""

from __future__ import annotations

import asyncio
import itertools
import random
import socket
from collections.abc import Callable, Collection, Sequence
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

from chaos.faults.processes import kill
from chaos.running.network import CLIENTS, Network, Route, changed
from chaos.running.nodes import Nodes, NotRecovered
from chaos.running.stage import BACKGROUND, NODES, Fault, Turn, evidence
from chaos.workloads.load import REGIONS, SERVICE
from rendezvous_raft import BranchSpec
from rendezvous_raft.devcluster.cluster import ClusterSettings, DevCluster
from rendezvous_raft.devcluster.topology import DevNode
from rendezvous_raft.errors import RendezvousError

ONE_WAY_S = (0.01, 0.15)
"""The range from which a fault draws the added delay in each direction."""
LOSS = (0.01, 0.05)
"""The range from which a fault draws the share of lost packets."""
SMALL_MTU = 1280
LARGE_CALL_BRANCHES, LOCATOR_BYTES = 20, 500
"""Together they make a call, and the description of its request, larger than `SMALL_MTU`."""
DISCARD_PORT = 9


class PacketCluster(DevCluster):
    """A cluster without proxies. Its constructor moves this process into a private network."""

    def __init__(
        self,
        settings: ClusterSettings,
        command: Callable[[DevNode, Path], Sequence[str]],
        rng: random.Random,
        *,
        ipv6: bool = False,
    ) -> None:
        def on_host(node: DevNode, config_path: Path) -> Sequence[str]:
            plain = () if settings.tls else ("RENDEZVOUS_INSECURE=1", "RENDEZVOUS_INSECURE_RAFT=1")
            return (*self.network.on(node.name), "env", *plain, *command(node, config_path))

        super().__init__(settings, report=lambda _event: None, command=on_host)
        nodes = super()._plan_nodes()
        self.network = Network([node.name for node in nodes], rng, ipv6=ipv6)
        for one, other in itertools.permutations(nodes, 2):
            route = self.network.routes[one.name, other.name]
            route.delay_s = settings.latencies.one_way_s(one.region, other.region)

    async def __aexit__(self, *_: object) -> None:
        try:
            await self.stop()
        finally:
            self.network.close()

    def _plan_nodes(self) -> tuple[DevNode, ...]:
        return tuple(
            replace(
                node,
                grpc_address=self.network.address(node.name, 7600),
                http_address=self.network.address(node.name, 7601),
                raft_address=self.network.address(node.name, 7602),
            )
            for node in super()._plan_nodes()
        )

    async def _open_links(self, node: DevNode) -> dict[str, str]:
        del node  # the routes add the distance
        return {}


def _network(turn: Turn) -> Network:
    cluster = turn.stage.nodes.cluster
    assert isinstance(cluster, PacketCluster)  # noqa: S101 (the scenario has checked it)
    return cluster.network


async def _hold(turn: Turn, routes: Collection[Route], counter: str) -> int:
    """Lets the fault last for its time, and until a counter of the routes has grown.

    `counter` is "carried" or "dropped". Returns by how many packets it has grown.
    """
    before = sum(getattr(route, counter) for route in routes)

    async def growth() -> int:
        return int(sum(getattr(route, counter) for route in routes) - before)

    await asyncio.sleep(turn.hold_s)
    return await evidence(growth, f"no packet was {counter}")


async def _delay(turn: Turn) -> str:
    routes = [route for pair, route in _network(turn).routes.items() if CLIENTS not in pair]
    one_way_s = turn.rng.uniform(*ONE_WAY_S)
    turn.begin(f"{2000 * one_way_s:.0f} ms more between all nodes")
    with ExitStack() as stack, changed(routes, "jitter_s", one_way_s / 4):
        for route in routes:
            stack.enter_context(changed([route], "delay_s", route.delay_s + one_way_s))
        return f"{await _hold(turn, routes, 'carried')} packets were delayed"


async def _lose(turn: Turn) -> str:
    routes, loss = _network(turn).routes.values(), turn.rng.uniform(*LOSS)
    turn.begin(f"{loss:.1%} of all packets")
    with changed(routes, "loss", loss):
        return f"{await _hold(turn, routes, 'dropped')} packets were lost"


async def _cut_power(turn: Turn) -> str:
    nodes, network = turn.stage.nodes, _network(turn)
    victim, _ = await turn.choose()
    routes = network.around(victim)
    turn.begin(victim)
    with changed(routes, "is_cut", True):
        await kill(nodes, [victim])
        network.boot(victim)
        dropped = await _hold(turn, routes, "dropped")
        name, term = await nodes.leader(nodes.others(victim))
    await nodes.start([victim])
    return f"{dropped} packets to {victim} got no answer, and {name} led in term {term}"


async def _shrink_mtu(turn: Turn) -> str:
    nodes, network = turn.stage.nodes, _network(turn)
    routes, ip = network.routes.values(), network.ips[nodes.names[0]]
    turn.begin(f"packets over {SMALL_MTU} bytes")
    with changed(routes, "mtu", SMALL_MTU):
        # The nodes should send no large packet, so a datagram has to prove the fault.
        family = socket.AF_INET6 if ip.version == 6 else socket.AF_INET
        with socket.socket(family, socket.SOCK_DGRAM) as sender:
            sender.sendto(bytes(SMALL_MTU), (str(ip), DISCARD_PORT))
        await _hold(turn, routes, "dropped")
        for name in nodes.names:
            await _make_large_calls(nodes, name)
    return "a large packet vanished, and every node served a large write and a large read"


async def _make_large_calls(nodes: Nodes, name: str) -> None:
    client = nodes.clients[name]
    branch = BranchSpec(SERVICE, regions=REGIONS, locator=bytes(LOCATOR_BYTES))
    try:
        with client.request():
            await client.register_branches([branch] * LARGE_CALL_BRANCHES)
            await client.describe_request()
    except RendezvousError as error:
        raise NotRecovered(f"{name} fails while large packets vanish: {error}") from error


FAULTS = (
    Fault("delay-packets", "round trips take 20 to 300 ms more, with jitter", _delay, BACKGROUND),
    Fault("lose-packets", "1 to 5 % of all packets vanish", _lose, BACKGROUND),
    Fault("cut-power", "a node dies, and its host sends neither FIN nor RST", _cut_power, NODES),
    Fault("small-mtu", "packets over 1,280 bytes vanish, without ICMP", _shrink_mtu, NODES),
)
