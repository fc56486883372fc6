"""Describes a cluster on AWS: what `cluster.toml` may contain, and what follows from it.

The addresses of the machines follow from the file. So the settings and certificates of all of them
are known before the first one exists.
"""

from __future__ import annotations

import hashlib
import json
from dataclasses import dataclass, replace
from ipaddress import IPv4Address, IPv4Network
from itertools import combinations
from pathlib import Path
from typing import Annotated, Literal, Self

from pydantic import (
    AfterValidator,
    Field,
    PrivateAttr,
    TypeAdapter,
    ValidationError,
    model_validator,
)

from rendezvous_raft.base.settings import inputs
from rendezvous_raft.base.settings.addresses import matching
from rendezvous_raft.base.settings.loader import SettingsTable, describe_faults
from rendezvous_raft.base.settings.node import MemberSettings
from rendezvous_raft.base.settings.toml import to_toml
from rendezvous_raft.monitor.settings import WATCHES_MAX, WatchConfig
from rendezvous_raft.operations.admin.machines import TLS, member_settings, monitor_settings
from rendezvous_raft.operations.admin.watch_files import WatchFiles
from rendezvous_raft.protocol.membership import MEMBERS_MAX

GRPC_PORT, HTTP_PORT, RAFT_PORT = 7600, 7601, 7602
FIRST_NODE, FIRST_MONITOR, DASHBOARDS = 10, 20, 25
"""Positions of the first machines in the network of their region. AWS reserves the first four."""
BALANCER, FIXED = 4, 32
"""The position of the gateways' load balancer, and the first one behind all fixed addresses."""
ZONES, ZONED_PREFIX_MAX = 3, 25
"""The availability zones of a region, and the smallest network that holds their subnets."""
FIRST_USABLE = 4
"""AWS keeps the first four addresses of each subnet, and the last one."""
PER_REGION_MAX = 5
"""The most voters of a region, and also the most non-voters and monitors."""
HOOK = "gateway-ready"
"""The lifecycle hook that a new gateway completes."""
IDENTITY = "machine"
"""The name that every machine has for its own certificate."""

Name = Annotated[
    str, matching("[a-z][a-z0-9]{0,15}", "1 to 16 small letters or digits, first a letter")
]
AwsRegion = Annotated[
    str, AfterValidator(str.lower), matching(r"[a-z]+(-[a-z]+)+-\d", "a region such as eu-west-1")
]
Port = Annotated[int, Field(ge=1024, le=65_535)]
Watches: TypeAdapter[tuple[WatchConfig, ...]] = TypeAdapter(
    Annotated[tuple[WatchConfig, ...], Field(min_length=1, max_length=WATCHES_MAX)]
)


class UnusableFile(Exception):
    """The description of the cluster cannot be used."""


@dataclass(frozen=True, slots=True)
class Subnet:
    """A part of a region's network. Subnets with the same `zone` share an availability zone."""

    part: str
    block: IPv4Network
    zone: int


@dataclass(frozen=True, slots=True)
class Machine:
    """One machine of the cluster. It runs a node, a monitor, or Prometheus and Grafana.

    One with the role `gateway` stands for all gateways of a region, and has their common address.
    """

    name: str
    role: Literal["node", "monitor", "dashboards", "gateway"]
    region: Region
    address: IPv4Address
    votes: bool = False
    shard: str = ""
    """Empty for the home shard, and for machines without a node."""

    @property
    def subnet(self) -> Subnet:
        """The subnet that has its address."""
        return next(one for one in self.region.subnets if self.address in one.block)

    @property
    def unit(self) -> str:
        """The name of its systemd unit."""
        special = {"node": "rendezvous", "dashboards": "prometheus"}
        return special.get(self.role, f"rendezvous-{self.role}")


class Gateways(SettingsTable):
    """An Auto Scaling group of gateways behind a load balancer."""

    min: Annotated[int, Field(ge=1)] = 2
    max: Annotated[int, Field(ge=1)] = 10
    core_percent: Annotated[int, Field(ge=10, le=90)] = 60
    """How much of one core a gateway should use. It cannot use more than about one."""


class Region(SettingsTable):
    """One AWS region with its private network."""

    name: Name
    aws_region: AwsRegion
    network: IPv4Network
    nodes: Annotated[int, Field(ge=0, le=PER_REGION_MAX)] = 1
    """Nodes that vote."""
    non_voters: Annotated[int, Field(ge=0, le=PER_REGION_MAX)] = 0
    """Further nodes, which serve clients but never vote or lead."""
    watches: Path | None = None
    """A file with the `[[watch]]` entries of the region's monitors. None: there are no monitors."""
    monitors: Annotated[int, Field(ge=1, le=PER_REGION_MAX)] = 2
    kms_keys: tuple[
        Annotated[str, matching(r"arn:aws:kms:[a-z0-9-]+:\d{12}:key/[\w-]+", "the ARN of a key")],
        ...,
    ] = ()
    """Keys that encrypt the buckets and tables of the watches. Monitors may decrypt with them."""
    gateways: Gateways | None = None
    _number: int = PrivateAttr(default=1)
    _is_zoned: bool = PrivateAttr(default=False)

    @model_validator(mode="after")
    def _has_room(self) -> Self:
        if not self.network.is_private or not 16 <= self.network.prefixlen <= 27:
            raise ValueError(f"network: {self.network} is not a private network from /16 to /27")
        if not self.nodes + self.non_voters:
            raise ValueError("nodes: a region needs at least one node or non-voter")
        room = max(0, self.shard_block.num_addresses - FIXED)
        if self.gateways and not self.gateways.min <= self.gateways.max <= room:
            raise ValueError(f"gateways: max must be from min to {room}, what the network holds")
        return self

    def place(self, number: int, *, is_zoned: bool) -> None:
        """Sets what was decided when the region was created. The cluster's layout stores it."""
        self._number, self._is_zoned = number, is_zoned

    @property
    def number(self) -> int:
        """The region's place in the order of creation, from 1. The file's order does not count."""
        return self._number

    @property
    def is_zoned(self) -> bool:
        """Whether the members take turns between availability zones."""
        return self._is_zoned

    @property
    def subnets(self) -> tuple[Subnet, ...]:
        """The main subnet, and in a zoned region one subnet of nodes for each zone.

        In 10.0.1.0/24, the main subnet is .0/25. It has everything of the first zone, apart from
        further shards, which are in .128/26. The nodes of the other zones have .192/27 and .224/27.
        """
        if not self.is_zoned:
            return (Subnet(self.name, self.network, 0),)
        main, upper = self.network.subnets()
        first, rest = upper.subnets()
        blocks = enumerate((first, *rest.subnets()))
        zones = (Subnet(f"{self.name}-zone-{1 + zone}", block, zone) for zone, block in blocks)
        return (Subnet(self.name, main, 0), *zones)

    def member_address(self, index: int) -> IPv4Address:
        """Returns the address of a member of the home shard, however many members there are."""
        rank, zone = divmod(index, ZONES)
        if self.is_zoned and zone:
            return self.subnets[1 + zone].block[FIRST_USABLE + rank]
        return self.network[FIRST_NODE + index]

    def shard_addresses(self, index: int) -> range:
        """Returns the addresses of a member in the further shards, as numbers, one per slot."""
        count = self.nodes + self.non_voters
        if not self.is_zoned:
            return range(int(self.shard_block[0]) + index, int(self.shard_block[-1]), count)
        rank, zone = divmod(index, ZONES)
        block, in_zone = self.subnets[1 + zone].block, len(range(zone, count, ZONES))
        first = FIRST_USABLE + rank + (in_zone if zone else 0)  # behind the home shard
        return range(int(block[0]) + first, int(block[-1]), in_zone)

    @property
    def slots_max(self) -> int:
        """How many further shards the network holds."""
        return min(len(self.shard_addresses(index)) for index in range(len(self.members)))

    @property
    def shard_block(self) -> IPv4Network:
        """The upper half of the network, for the nodes of further shards."""
        return tuple(self.network.subnets())[1]

    @property
    def gateway(self) -> Machine:
        """What all gateways of the region have in common."""
        return Machine(f"{self.name}-gateway", "gateway", self, self.network[BALANCER])

    @property
    def members(self) -> tuple[Machine, ...]:
        """The machines with a node."""
        return tuple(
            Machine(f"{self.name}-{1 + i}", "node", self, self.member_address(i), i < self.nodes)
            for i in range(self.nodes + self.non_voters)
        )

    @property
    def machines(self) -> tuple[Machine, ...]:
        """The machines with a node or a monitor."""
        monitors = tuple(
            Machine(
                f"{self.name}-monitor-{1 + i}", "monitor", self, self.network[FIRST_MONITOR + i]
            )
            for i in range(self.monitors if self.watches else 0)
        )
        return self.members + monitors


class ApplicationVpc(SettingsTable):
    """An existing network in the same account, whose applications use the cluster."""

    id: Annotated[str, matching("vpc-[0-9a-f]{8,17}", "an id such as vpc-0123456789abcdef0")]
    aws_region: AwsRegion
    route_tables: tuple[str, ...] = ()
    """The ids of the tables that get routes to the cluster. Empty: all tables of the network."""
    http: bool = False
    """Whether it also reaches the HTTP ports, for example for its own Prometheus."""


class Dashboards(SettingsTable):
    """A machine with Prometheus and Grafana."""

    region: Name
    alertmanagers: tuple[Annotated[str, matching(r"[\w.-]+:\d{1,5}", "HOST:PORT")], ...] = ()
    """Where Prometheus sends alerts. Without one, it only shows them."""


class Cluster(SettingsTable):
    """A cluster, as `cluster.toml` describes it."""

    cluster_id: Annotated[
        str,
        matching(
            "[a-z][a-z0-9-]{0,30}[a-z0-9]",
            "2 to 32 small letters, digits or '-', first a letter, and last no '-'",
        ),
    ]
    wheel: Path
    certificates: Path
    regions: Annotated[tuple[Region, ...], Field(min_length=1)]
    instance_type: str = "t4g.small"
    disk_gb: Annotated[int, Field(ge=8, le=16_384)] = 20
    rtt_max_ms: Annotated[int, Field(ge=1)] = 250
    preferred_leader_regions: tuple[str, ...] = ()
    """Regions to which the leadership returns by itself, the best first."""
    tags: dict[str, str] = Field(default_factory=dict, max_length=40)
    """Further tags for everything on AWS, such as an owner or a cost centre."""
    grpc_port: Port = GRPC_PORT
    http_port: Port = HTTP_PORT
    raft_port: Port = RAFT_PORT
    authorization: Literal["off", "audit", "enforce"] | None = None
    """The setting of the nodes. If the file has none, the commands keep what the cluster has."""
    vpcs: tuple[ApplicationVpc, ...] = ()
    dashboards: Dashboards | None = None
    sharded: bool = False
    """Whether `scripts/ec2 shard` may start further shards in the networks of the cluster."""
    _slots: dict[str, int] = PrivateAttr(default_factory=dict)

    @model_validator(mode="after")
    def _regions_fit_together(self) -> Self:
        for one, other in combinations(self.regions, 2):
            if one.name == other.name or one.aws_region == other.aws_region:
                raise ValueError(f"regions: {other.name} ({other.aws_region}) is there twice")
            if one.network.overlaps(other.network):
                raise ValueError(f"regions: the networks of {one.name} and {other.name} overlap")
        for name in self.preferred_leader_regions:
            if not any(region.name == name and region.nodes for region in self.regions):
                raise ValueError(f"preferred_leader_regions: no region with nodes is {name!r}")
        if not any(region.nodes for region in self.regions):
            raise ValueError("regions: at least one node must vote")
        if len({self.grpc_port, self.http_port, self.raft_port}) < 3:
            raise ValueError("grpc_port, http_port and raft_port must differ")
        if len({vpc.id for vpc in self.vpcs}) < len(self.vpcs):
            raise ValueError("vpcs: one of them is there twice")
        if self.dashboards and self.dashboards.region not in {one.name for one in self.regions}:
            raise ValueError(f"dashboards: no region has the name {self.dashboards.region!r}")
        if self.sharded and any(one.shard_block.num_addresses < FIXED for one in self.regions):
            raise ValueError("sharded: needs networks of /26 or larger")
        if len(self.members) > MEMBERS_MAX:
            raise ValueError(f"regions: a cluster has at most {MEMBERS_MAX} nodes and non-voters")
        return self

    @property
    def members(self) -> tuple[Machine, ...]:
        """The machines with a node of the home shard, in all regions."""
        return tuple(node for region in self.regions for node in region.members)

    @property
    def slots(self) -> dict[str, int]:
        """The further shards that exist, with the slots from which their addresses follow."""
        return self._slots

    @property
    def slots_max(self) -> int:
        """How many further shards the networks hold."""
        return min(region.slots_max for region in self.regions)

    def members_of(self, shard: str) -> tuple[Machine, ...]:
        """Returns the machines of a shard. Each shard has the layout of the home shard."""
        if not shard:
            return self.members
        return tuple(
            replace(
                node,
                name=f"{shard}-{node.name}",
                address=IPv4Address(region.shard_addresses(place)[self.slots[shard]]),
                shard=shard,
            )
            for region in self.regions
            for place, node in enumerate(region.members)
        )

    @property
    def gateways(self) -> tuple[Machine, ...]:
        """One entry for each region that has gateways."""
        return tuple(region.gateway for region in self.regions if region.gateways)

    @property
    def gateway_group(self) -> str:
        """The name of the gateways' template, group and balancer. AWS allows 32 characters."""
        digest = hashlib.sha256(hashlib.sha256(self.cluster_id.encode()).digest())
        return f"rendezvous-{digest.hexdigest()[:16]}"

    @property
    def is_elastic(self) -> bool:
        """Whether machines come and go without a change of the file."""
        return self.sharded or bool(self.gateways)

    @property
    def machines(self) -> tuple[Machine, ...]:
        """All machines, except the gateways, which AWS starts and stops."""
        dashboards = tuple(
            Machine(f"{region.name}-dashboards", "dashboards", region, region.network[DASHBOARDS])
            for region in self.regions
            if self.dashboards and self.dashboards.region == region.name
        )
        home = tuple(machine for region in self.regions for machine in region.machines)
        shards = tuple(node for shard in self.slots for node in self.members_of(shard))
        return home + shards + dashboards

    def endpoints(self, near: Region, shard: str = "") -> list[str]:
        """Returns the addresses for gRPC of a shard's nodes, those of a region first."""
        nodes = sorted(self.members_of(shard), key=lambda node: node.region != near)
        return [f"{node.address}:{self.grpc_port}" for node in nodes]

    def settings(self, machine: Machine) -> str:
        """Returns the settings file of the node, monitor or gateway on a machine."""
        if machine.role == "gateway":
            return self._gateway_settings(machine)
        if machine.role == "monitor":
            return self._monitor_settings(machine)
        members = [
            MemberSettings(
                name=node.name,
                region=node.region.name,
                grpc_address=f"{node.address}:{self.grpc_port}",
                http_address=f"{node.address}:{self.http_port}",
                raft_address=f"{node.address}:{self.raft_port}",
                non_voter=not node.votes,
            )
            for node in self.members_of(machine.shard)
        ]
        settings = member_settings(
            machine.name,
            members,
            cluster_id=self.cluster_id,
            identity=IDENTITY,
            authorization=self.authorization,
        )
        if self.preferred_leader_regions:
            settings["preferred_leader_regions"] = self.preferred_leader_regions
        return to_toml({**settings, "timers": {"profile": "wan", "rtt_max_ms": self.rtt_max_ms}})

    def _gateway_settings(self, machine: Machine) -> str:
        lines = [
            f"endpoints = {json.dumps(self.endpoints(machine.region))}",
            f'region = "{machine.region.name}"',
            f'grpc_address = "OWN_ADDRESS:{self.grpc_port}"',  # the installation replaces it
            f'http_address = "OWN_ADDRESS:{self.http_port}"',
            f'grpc_tls_cert = "{TLS}/machine.pem"',
            f'grpc_tls_key = "{TLS}/machine-key.pem"',
            f'grpc_tls_client_ca = "{TLS}/ca.pem"',
        ]
        return "\n".join(lines) + "\n"

    def _monitor_settings(self, machine: Machine) -> str:
        settings = monitor_settings(
            self.endpoints(machine.region),
            http_address=f"{machine.address}:{self.http_port}",
            identity=IDENTITY,
        )
        return to_toml({**settings, "watch": watch_files(machine).tables})


def read_cluster(file: Path) -> Cluster:
    """Reads the description of a cluster. Its paths are relative to the file.

    Raises:
        UnusableFile: The message names the file and each field that is wrong.
    """
    try:
        content = inputs.with_known_keys(inputs.read_toml(file), ["regions"])
        regions = content.get("regions")
        tables = [content, *(regions if isinstance(regions, list) else ())]
        for table in (one for one in tables if isinstance(one, dict)):
            for name, value in table.items():
                if name.lower() in {"wheel", "certificates", "watches"} and isinstance(value, str):
                    table[name] = file.parent / inputs.expand_path(value)
        cluster = Cluster.model_validate(content)
    except (OSError, ValueError) as error:
        raise UnusableFile(explain(file, error)) from None
    for region in cluster.regions:
        if region.watches:
            read_watches(region.watches)
    return cluster


def watch_files(machine: Machine) -> WatchFiles:
    """Returns the watches of a machine with the files that they name. Only monitors have any.

    Raises:
        UnusableFile: One of these files cannot be read.
    """
    file = machine.region.watches
    if machine.role != "monitor" or file is None:
        return WatchFiles((), Path())
    try:
        tables = inputs.with_known_keys(inputs.read_toml(file), ["watch"])["watch"]
        return WatchFiles(tables, file.parent)
    except (OSError, ValueError) as error:
        raise UnusableFile(explain(file, error)) from None


def read_watches(file: Path) -> tuple[WatchConfig, ...]:
    """Reads a file with the `[[watch]]` entries of monitors.

    Raises:
        UnusableFile: It has none, wrong ones, or something else.
    """
    try:
        content = inputs.with_known_keys(inputs.read_toml(file), ["watch"])
        if set(content) != {"watch"}:
            raise ValueError("contains something else than [[watch]] entries, or none of them")
        return Watches.validate_python(content["watch"])
    except (OSError, ValueError) as error:
        raise UnusableFile(explain(file, error)) from None


def explain(file: Path, error: OSError | ValueError) -> str:
    """Names the file and each field that is wrong."""
    if not isinstance(error, ValidationError):
        return f"{file}: {error}"
    return "\n".join(f"{file}: {problem}" for problem in describe_faults(error))
