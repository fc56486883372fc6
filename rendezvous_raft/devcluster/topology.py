"""What runs in a cluster on one machine: names, regions, ports, distances, configuration files.

With a base port, node number i (counted from 0) uses these ports:

    base + 10*i        gRPC, for clients
    base + 10*i + 1    HTTP: /livez /readyz /metrics /statusz
    base + 10*i + 2    Raft, for the other nodes
    base + 10*i + 3    wire format `main` of the original Rendezvous, if enabled
    base + 10*i + 4    wire format `words23` of the original Rendezvous, if enabled

The datastore for trying it out has a server in region number j, and one monitor looks at all:

    base + 10*j + 5    the region's server of the datastore
    base + 6           HTTP of the monitor
"""

from __future__ import annotations

import itertools
import socket
from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from rendezvous_raft.base.settings.inputs import parse_duration
from rendezvous_raft.base.settings.toml import to_toml

LOOPBACK = "127.0.0.1"
PORTS_PER_NODE = 10
"""Distance between the gRPC ports of two nodes: with base port 7600, the third node uses 7620."""
DRAIN_TIMEOUT_S = 1.0
"""Time that a stopping node gives to calls in progress. Short, because a developer waits for it."""
WAN_RTT_MS_MIN = 10.0
"""If the longest round trip is at least this, nodes use election timeouts for a WAN."""
RTT_MS_MAX = 5_000.0
"""Longest round trip that can be emulated. A node's `rtt_max_ms` setting has the same limit."""


@dataclass(frozen=True, slots=True)
class DevNode:
    """Name, region and addresses of one node. Addresses are `host:port` on loopback."""

    name: str
    region: str
    grpc_address: str
    http_address: str
    raft_address: str
    compat_main_address: str | None = None
    compat_words23_address: str | None = None

    @property
    def addresses(self) -> tuple[str, ...]:
        """All addresses on which the node listens."""
        own = (self.grpc_address, self.http_address, self.raft_address)
        compat = (self.compat_main_address, self.compat_words23_address)
        return (*own, *(address for address in compat if address is not None))


def plan_nodes(
    *, count: int, regions: Sequence[str], base_port: int, compat: bool = False
) -> tuple[DevNode, ...]:
    """Returns nodes n1, n2, … with their regions (assigned round-robin) and ports.

    Args:
        count: Number of nodes, at least 1.
        regions: At least one name.
        base_port: First port. 0 chooses free ones, see `free_ports`.
        compat: Whether the nodes also serve the wire formats of the original Rendezvous.

    Raises:
        ValueError: There is no node or no region, or a port would be above 65535.
    """
    if count < 1 or not regions:
        raise ValueError("a cluster needs at least one node and one region")
    used = 5 if compat else 3
    if base_port:
        check_ports(count=count, base_port=base_port)
        starts = [base_port + PORTS_PER_NODE * number for number in range(count)]
        ports = [list(range(start, start + used)) for start in starts]
    else:
        free = free_ports(used * count)
        ports = [free[start : start + used] for start in range(0, used * count, used)]
    return tuple(
        DevNode(
            name=f"n{number + 1}",
            region=regions[number % len(regions)],
            grpc_address=f"{LOOPBACK}:{own[0]}",
            http_address=f"{LOOPBACK}:{own[1]}",
            raft_address=f"{LOOPBACK}:{own[2]}",
            compat_main_address=f"{LOOPBACK}:{own[3]}" if compat else None,
            compat_words23_address=f"{LOOPBACK}:{own[4]}" if compat else None,
        )
        for number, own in enumerate(ports)
    )


def check_ports(*, count: int, base_port: int) -> None:
    """Checks that the ports of `count` nodes, or regions of the datastore, are valid.

    Raises:
        ValueError: A port would be above 65535.
    """
    last_port = base_port + PORTS_PER_NODE * count - 1
    if not 0 <= base_port <= last_port <= 65_535:
        raise ValueError(
            f"from port {base_port}, {count} nodes or regions need the ports up to {last_port};"
            " the highest possible port is 65535"
        )


@dataclass(frozen=True, slots=True)
class StorePlan:
    """Ports of the datastore and its monitor on loopback. See `plan_store`."""

    port_by_region: Mapping[str, int]
    monitor_http_address: str

    @property
    def addresses(self) -> tuple[str, ...]:
        """All addresses on which the datastore and its monitor listen."""
        servers = (f"{LOOPBACK}:{port}" for port in self.port_by_region.values())
        return (*servers, self.monitor_http_address)


def plan_store(*, regions: Sequence[str], base_port: int) -> StorePlan:
    """Returns the ports of the datastore and its monitor.

    With base port 0, the datastore has port 0 everywhere, which chooses a free one when it starts.
    The monitor has a port of `free_ports`, as nodes do.

    Raises:
        ValueError: A port would be above 65535.
    """
    if base_port:
        check_ports(count=max(len(regions), 1), base_port=base_port)  # the monitor needs one too
        monitor_port = base_port + 6
        ports = [base_port + PORTS_PER_NODE * number + 5 for number in range(len(regions))]
    else:
        (monitor_port,) = free_ports(1)
        ports = [0] * len(regions)
    return StorePlan(dict(zip(regions, ports, strict=True)), f"{LOOPBACK}:{monitor_port}")


_latest_ports: deque[int] = deque(maxlen=2_000)


def free_ports(count: int) -> list[int]:
    """Returns different loopback ports that no other program gets by chance for a minute.

    The kernel keeps the port of a connection that has just ended. It gives such a port to nobody
    who asks for any free one, but lets a server listen there that names the port.

    A process does not get one of its latest ports again. Prometheus or a client may still use the
    address of a server that has died, and would take the port's next owner for that server.
    """
    ports: list[int] = []
    while len(ports) < count:
        if (port := keep_port(0)) not in _latest_ports:
            _latest_ports.append(port)
            ports.append(port)
    return ports


def keep_port(port: int) -> int:
    """Keeps a free loopback port for a minute, as `free_ports` does, and returns it. 0: any."""
    with socket.create_server((LOOPBACK, port)) as server:
        port = server.getsockname()[1]
        with socket.create_connection((LOOPBACK, port)):
            server.accept()[0].close()  # the end that closes first keeps its port
    return port


@dataclass(frozen=True, slots=True)
class RegionLatencies:
    """Round-trip times between pairs of regions in milliseconds, equal in both directions."""

    rtt_ms_by_pair: tuple[tuple[frozenset[str], float], ...] = ()

    @classmethod
    def parse(
        cls, text: str, *, regions: Sequence[str], default_ms: float = 0.0
    ) -> RegionLatencies:
        """Parses `eu-us=80,eu-ap=160`. Pairs of `regions` that are missing get `default_ms`.

        Raises:
            ValueError: A pair names an unknown region or occurs twice, or its number is invalid.
        """
        names = list(dict.fromkeys(regions))
        pair_by_label: dict[str, frozenset[str]] = {}
        for first, second in itertools.permutations(names, 2):
            pair_by_label[f"{first}-{second}"] = frozenset((first, second))
        given: dict[frozenset[str], float] = {}
        for part in filter(None, (part.strip() for part in text.split(","))):
            label, separator, number = part.partition("=")
            pair = pair_by_label.get(label.strip())
            if not separator or pair is None:
                known = ", ".join("-".join(two) for two in itertools.combinations(names, 2))
                raise ValueError(f"{part!r}: expected PAIR=MILLISECONDS; the pairs are {known}")
            if pair in given:
                raise ValueError(f"{part!r}: this pair is given twice")
            given[pair] = _milliseconds(part, number)
        pairs = [frozenset(two) for two in itertools.combinations(names, 2)]
        return cls(tuple((pair, given.get(pair, default_ms)) for pair in pairs))

    def rtt_ms(self, first: str, second: str) -> float:
        """Returns the round trip between two regions, 0 within a region or for an unknown pair."""
        return dict(self.rtt_ms_by_pair).get(frozenset((first, second)), 0.0)

    def one_way_s(self, first: str, second: str) -> float:
        """Returns half the round trip, in seconds."""
        return self.rtt_ms(first, second) / 2_000

    @property
    def rtt_ms_max(self) -> float:
        """The longest round trip of all pairs, 0 if there is no pair."""
        return max((rtt for _, rtt in self.rtt_ms_by_pair), default=0.0)

    def as_table(self) -> dict[str, float]:
        """Returns the round trips in milliseconds by `A-B`, for reports."""
        return {"-".join(sorted(pair)): rtt for pair, rtt in self.rtt_ms_by_pair}


def _milliseconds(part: str, number: str) -> float:
    try:
        value = parse_duration(number, unit="ms")
    except ValueError:
        raise ValueError(f"{part!r}: {number!r} is not a number of milliseconds") from None
    if not 0 <= value <= RTT_MS_MAX:
        raise ValueError(f"{part!r}: must be between 0 and {RTT_MS_MAX:.0f} ms")
    return value


def node_toml(
    node: DevNode,
    *,
    nodes: Sequence[DevNode],
    cluster_id: str,
    data_dir: str,
    raft_address_by_peer: Mapping[str, str],
    rtt_ms_max: float,
    reflection: bool,
    tls: Mapping[str, str] | None = None,
) -> str:
    """Returns the text of the configuration file of `node`.

    Args:
        node: The node that the file is for.
        nodes: All nodes of the cluster, including `node`.
        cluster_id: The same for all nodes.
        data_dir: Directory for the log and the snapshots of the node.
        raft_address_by_peer: Addresses at which this node reaches its peers, where they differ from
            the peers' own addresses: those of the links that add a delay.
        rtt_ms_max: Longest round trip of the cluster. It decides the election timeouts.
        reflection: Whether the node serves gRPC reflection.
        tls: TLS settings by name, None for plain text.
    """
    is_lan = rtt_ms_max < WAN_RTT_MS_MIN
    settings = {
        **_member(node, node.raft_address),
        "cluster_id": cluster_id,
        "data_dir": data_dir,
        "reflection": reflection,
        "drain_timeout_s": DRAIN_TIMEOUT_S,
        "compat_main_address": node.compat_main_address,
        "compat_words23_address": node.compat_words23_address,
        **(tls or {}),
        "timers": {"profile": "lan"} if is_lan else {"profile": "wan", "rtt_max_ms": rtt_ms_max},
        "members": [
            _member(one, raft_address_by_peer.get(one.name, one.raft_address)) for one in nodes
        ],
    }
    return to_toml({name: value for name, value in settings.items() if value is not None})


def _member(node: DevNode, raft_address: str) -> dict[str, object]:
    return {
        "name": node.name,
        "region": node.region,
        "raft_address": raft_address,
        "grpc_address": node.grpc_address,
        "http_address": node.http_address,
    }


def monitor_toml(
    *,
    endpoints: Sequence[str],
    http_address: str,
    services: Sequence[str],
    probes: Mapping[str, Mapping[str, object]],
    tls: Mapping[str, str] | None = None,
) -> str:
    """Returns the text of the configuration file of the monitor.

    Args:
        endpoints: gRPC addresses of the nodes.
        http_address: Where the monitor serves its status.
        services: Services whose branches it closes, in each region.
        probes: How to look into the datastore of each region.
        tls: TLS settings by name, None for plain text.
    """
    watches = [
        {"service": service, "region": region, "probe": probe}
        for service, (region, probe) in itertools.product(services, probes.items())
    ]
    settings = {"endpoints": endpoints, "http_address": http_address, **(tls or {})}
    return to_toml({**settings, "watch": watches} if watches else settings)
