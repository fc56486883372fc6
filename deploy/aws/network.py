"""Describes the networks of a cluster: one in each region, and the connections between them."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import cache, partial
from ipaddress import IPv4Network
from typing import Any

from deploy.aws.account import Account, Step, listed
from deploy.aws.calls import NotReady
from deploy.aws.cluster import Machine, Region, Subnet, UnusableFile

EVERYWHERE = "0.0.0.0/0"  # tidy: allow all-interfaces: a route to the internet, no listener
PEERING = "vpc-peering-connection"
SHARDS_RULE = "shards"
"""The description of the rules that admit further shards to the Raft port."""
RESERVED = ((8, 29), (16, 29), (24, 30))
"""The blocks with the addresses of all machines: the position in the network, and the prefix."""


def network(account: Account, region: Region) -> Iterator[Step]:
    """Describes a private network with its subnets, and a way to the internet for packages."""
    ec2 = account.client("ec2", region)
    part = region.name

    def vpc() -> str:
        return account.id_of(region, "vpc", part)

    def gateway() -> str:
        return account.id_of(region, "internet-gateway", part)

    yield tagged_step(account, region, "vpc", part, lambda: {"CidrBlock": str(region.network)})
    yield from subnets(account, region)
    yield reservation(account, region)
    yield tagged_step(account, region, "internet-gateway", part, dict)
    yield Step(
        f"{region.aws_region}: connection of the internet-gateway",
        lambda: any(found["Attachments"] for found in account.existing(region, "internet-gateway")),
        lambda: ec2.attach_internet_gateway(InternetGatewayId=gateway(), VpcId=vpc()),
    )
    yield route(account, region, EVERYWHERE, "GatewayId", gateway)


def subnets(account: Account, region: Region) -> Iterator[Step]:
    """Describes the subnets that have machines. They all use the network's main route table."""
    used = {machine.subnet for machine in account.cluster.machines}
    planned = [subnet for subnet in region.subnets if subnet in used]

    def arguments(subnet: Subnet) -> dict[str, Any]:
        for earlier in planned[: planned.index(subnet)]:
            account.id_of(region, "subnet", earlier.part)  # the choice depends on their zones
        return {
            "CidrBlock": str(subnet.block),
            "VpcId": account.id_of(region, "vpc", region.name),
            "AvailabilityZone": zone(account, region, subnet),
        }

    for subnet in planned:
        yield tagged_step(account, region, "subnet", subnet.part, partial(arguments, subnet))


def reservation(account: Account, region: Region) -> Step:
    """Describes that AWS gives the address of a machine to nobody else while it is replaced."""
    ec2 = account.client("ec2", region)
    wanted = {str(IPv4Network((region.network[first], prefix))) for first, prefix in RESERVED}
    if account.cluster.sharded and not region.is_zoned:  # otherwise they have their own subnets
        wanted.add(str(region.shard_block))

    def subnet() -> str:
        return account.id_of(region, "subnet", region.name)

    def lacking() -> list[str]:
        return sorted(wanted - {found["Cidr"] for found in reservations(ec2, subnet())})

    def create() -> None:
        for block in lacking():
            ec2.create_subnet_cidr_reservation(
                SubnetId=subnet(), Cidr=block, ReservationType="explicit"
            )

    return Step(f"{region.aws_region}: reservation of addresses", lambda: not lacking(), create)


def reservations(ec2: Any, subnet: str) -> list[dict[str, Any]]:
    """Returns the reserved blocks of a subnet."""
    found = ec2.get_subnet_cidr_reservations(SubnetId=subnet)
    return list(found.get("SubnetIpv4CidrReservations", ()))


def zone(account: Account, region: Region, subnet: Subnet) -> str:
    """Returns the availability zone of a subnet. A new zone is the one that is used least."""
    taken = {
        one.zone: str(found["AvailabilityZone"])
        for one in region.subnets
        for found in account.existing(region, "subnet", one.part)
    }
    return taken.get(subnet.zone) or min(
        offered_zones(account, region), key=list(taken.values()).count
    )


def check_zone(account: Account, machine: Machine) -> None:
    """Raises `UnusableFile` unless the availability zone of a machine has the file's type."""
    name = zone(account, machine.region, machine.subnet)
    if name not in offered_zones(account, machine.region):
        raise UnusableFile(
            f"instance_type: {name}, the zone of {machine.name}, has no machines of type "
            f"{account.cluster.instance_type}. Nothing was changed."
        )


@cache
def offered_zones(account: Account, region: Region) -> list[str]:
    """Returns the availability zones that have the machines. Some zones lack some types."""
    wanted = account.cluster.instance_type
    offers = account.client("ec2", region).describe_instance_type_offerings(
        LocationType="availability-zone",
        Filters=[{"Name": "instance-type", "Values": [wanted]}],
    )["InstanceTypeOfferings"]
    if not offers:
        raise UnusableFile(f"instance_type: {region.aws_region} has no machines of type {wanted}")
    # Zones outside of the region's own data centres have longer names, such as us-east-1-bos-1a.
    names = sorted(str(offer["Location"]) for offer in offers)
    return [name for name in names if len(name) == min(map(len, names))]


def tagged_step(
    account: Account,
    region: Region,
    kind: str,
    part: str,
    arguments: Callable[[], dict[str, Any]],
) -> Step:
    """Describes a resource that AWS creates together with its tags."""
    create = getattr(account.client("ec2", region), f"create_{kind.replace('-', '_')}")
    tags = [{"ResourceType": kind, "Tags": account.tags(part)}]
    return Step(
        f"{region.aws_region}: {kind} {part}",
        lambda: account.existing(region, kind, part),
        lambda: create(TagSpecifications=tags, **arguments()),
    )


def route(
    account: Account, region: Region, destination: str, field: str, target: Callable[[], str]
) -> Step:
    """Describes a route in the main table, which AWS creates and deletes with the network."""
    ec2 = account.client("ec2", region)

    def table() -> dict[str, Any]:
        main = {"vpc-id": account.id_of(region, "vpc", region.name), "association.main": "true"}
        for found in route_tables(ec2, main):
            return found
        raise NotReady(f"AWS shows no route table in {region.aws_region}")

    def current(routes: list[dict[str, Any]]) -> list[object]:
        """Returns where the route leads now: possibly to something that was deleted."""
        return [r.get(field) for r in routes if r.get("DestinationCidrBlock") == destination]

    def create() -> None:
        found = table()
        change = ec2.replace_route if current(found["Routes"]) else ec2.create_route
        values = {field: target(), "DestinationCidrBlock": destination}
        change(RouteTableId=found["RouteTableId"], **values)

    def is_done() -> bool:
        return current(table()["Routes"]) == [target()]

    return Step(f"{region.aws_region}: route to {destination}", is_done, create)


def route_tables(ec2: Any, wanted: dict[str, str]) -> list[dict[str, Any]]:
    """Returns the route tables that match some filters."""
    return listed(ec2, "describe_route_tables", "RouteTables", wanted)


def firewall(account: Account, region: Region) -> Iterator[Step]:
    """Describes who can connect: members to Raft, and the cluster's networks to the rest."""
    ec2 = account.client("ec2", region)
    text = f"Machines of the Rendezvous cluster {account.cluster.cluster_id}"
    yield tagged_step(
        account,
        region,
        "security-group",
        region.name,
        lambda: {
            "GroupName": f"rendezvous-{account.cluster.cluster_id}",
            "Description": text,
            "VpcId": account.id_of(region, "vpc", region.name),
        },
    )

    def lacking() -> list[dict[str, Any]]:
        have = {(rule.get("FromPort"), one["CidrIp"]) for _, rule, one in rules(account, region)}
        return [
            {**rule, "IpRanges": sources}
            for rule in firewall_rules(account)
            if (
                sources := [
                    s for s in rule["IpRanges"] if (rule["ToPort"], s["CidrIp"]) not in have
                ]
            )
        ]

    yield Step(
        f"{region.aws_region}: rules of the security-group",
        lambda: not lacking(),
        lambda: ec2.authorize_security_group_ingress(
            GroupId=account.id_of(region, "security-group", region.name), IpPermissions=lacking()
        ),
    )
    for other in account.connected_regions() if account.cluster.sharded else ():
        yield admission(
            account, region, str(other.shard_block), account.cluster.raft_port, SHARDS_RULE
        )


def admission(account: Account, region: Region, block: str, port: int, text: str) -> Step:
    """Describes a further rule in the cluster's security group."""

    def is_done() -> bool:
        return any(
            (rule.get("FromPort"), source["CidrIp"]) == (port, block)
            for _, rule, source in rules(account, region)
        )

    def create() -> None:
        account.client("ec2", region).authorize_security_group_ingress(
            GroupId=account.id_of(region, "security-group", region.name),
            IpPermissions=permission(port, {"CidrIp": block, "Description": text}),
        )

    return Step(f"{region.aws_region}: rule for {block} at port {port}", is_done, create)


def permission(port: int, source: dict[str, str]) -> list[dict[str, Any]]:
    """Returns one rule of a security group, as AWS takes it."""
    return [{"IpProtocol": "tcp", "FromPort": port, "ToPort": port, "IpRanges": [source]}]


def rules(account: Account, region: Region) -> Iterator[tuple[str, dict[str, Any], dict[str, str]]]:
    """Yields the group, the rule and the source of each network that a region admits."""
    for group in account.existing(region, "security-group"):
        for rule in group["IpPermissions"]:
            for source in rule["IpRanges"]:
                yield group["id"], rule, source


def firewall_rules(account: Account) -> list[dict[str, Any]]:
    """Returns who may connect to which ports."""
    cluster = account.cluster
    regions = account.connected_regions()
    counts = {one.name: one.members_max for one in account.layout.regions}
    members = [f"{one.member_address(i)}/32" for one in regions for i in range(counts[one.name])]
    networks = [str(region.network) for region in regions]
    admitted = {
        cluster.grpc_port: networks,
        cluster.http_port: networks,
        cluster.raft_port: members,
    }
    return [
        {
            "IpProtocol": "tcp",
            "FromPort": port,
            "ToPort": port,
            "IpRanges": [{"CidrIp": source} for source in sources],
        }
        for port, sources in admitted.items()
    ]


def peering(account: Account, one: Region, other: Region) -> Iterator[Step]:
    """Describes a private connection between two regions, with routes on both sides."""
    part = f"{one.name}-{other.name}"
    other_vpc = partial(account.id_of, other, "vpc", other.name)
    yield from connection(account, one, part, other.aws_region, other_vpc)
    for here, there in ((one, other), (other, one)):
        target = partial(active_connection, account, one, part, here.aws_region)
        yield route(account, here, str(there.network), "VpcPeeringConnectionId", target)


def connection(
    account: Account, region: Region, part: str, peer_region: str, peer_vpc: Callable[[], str]
) -> Iterator[Step]:
    """Describes a peering connection that a network of the cluster requests."""

    def is_accepted() -> bool:
        return any(
            found["Status"]["Code"] in {"active", "provisioning"}
            for found in account.existing(region, PEERING, part)
        )

    yield tagged_step(
        account,
        region,
        PEERING,
        part,
        lambda: {
            "VpcId": account.id_of(region, "vpc", region.name),
            "PeerVpcId": peer_vpc(),
            "PeerRegion": peer_region,
        },
    )
    yield Step(
        f"{peer_region}: acceptance of {PEERING} {part}",
        is_accepted,
        lambda: account.client_in("ec2", peer_region).accept_vpc_peering_connection(
            VpcPeeringConnectionId=account.id_of(region, PEERING, part)
        ),
    )


def active_connection(account: Account, region: Region, part: str, seen_from: str) -> str:
    """Returns the id of a peering connection, once a route in one AWS region can lead to it.

    Raises:
        NotReady: It is not active there.
    """
    identity = account.id_of(region, PEERING, part)
    found = listed(
        account.client_in("ec2", seen_from),
        "describe_vpc_peering_connections",
        "VpcPeeringConnections",
        {"vpc-peering-connection-id": identity},
    )
    states = {one["VpcPeeringConnectionId"]: one["Status"]["Code"] for one in found}
    if (state := states.get(identity, "unknown")) != "active":
        raise NotReady(f"the {PEERING} {part} is {state} in {seen_from}, not active")
    return identity
