"""Connects existing networks of applications to every region of the cluster, and disconnects them.

In such a network, we only add routes, and never replace one. A route is ours if it leads to one of
our peering connections. So routes are created after their connection, and deleted before it.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import cache, partial
from ipaddress import IPv4Network
from typing import Any

from deploy.aws.account import GONE, Account, Change, Step, listed, state_of
from deploy.aws.cluster import ApplicationVpc, Region, UnusableFile
from deploy.aws.network import (
    PEERING,
    active_connection,
    admission,
    connection,
    permission,
    route,
    route_tables,
    rules,
)

TARGET = "VpcPeeringConnectionId"
RULE = "scripts/ec2 admits "
"""The description of our rules in a security group, followed by the id of a network."""


@cache
def ranges(account: Account, vpc: ApplicationVpc) -> tuple[IPv4Network, ...]:
    """Returns the addresses of an application's network.

    Raises:
        UnusableFile: It does not exist in this account.
    """
    ec2 = account.client_in("ec2", vpc.aws_region)
    for found in listed(ec2, "describe_vpcs", "Vpcs", {"vpc-id": vpc.id}):
        if found["OwnerId"] == account.account_id:
            return tuple(
                IPv4Network(block["CidrBlock"])
                for block in found["CidrBlockAssociationSet"]
                if block["CidrBlockState"]["State"] == "associated"
            )
    raise UnusableFile(f"vpcs: this account owns no {vpc.id} in {vpc.aws_region}")


def tables(account: Account, vpc: ApplicationVpc) -> list[dict[str, Any]]:
    """Returns the route tables of an application's network that need routes to the cluster.

    Raises:
        UnusableFile: The file names a table that the network does not have.
    """
    found = route_tables(account.client_in("ec2", vpc.aws_region), {"vpc-id": vpc.id})
    if unknown := set(vpc.route_tables) - {table["RouteTableId"] for table in found}:
        raise UnusableFile(f"vpcs: {vpc.id} has no route table {min(unknown)}")
    if vpc.route_tables:
        return [table for table in found if table["RouteTableId"] in vpc.route_tables]
    # A table of a gateway steers incoming traffic, and cannot lead to a peering connection.
    return [t for t in found if not any(one.get("GatewayId") for one in t["Associations"])]


def check(account: Account) -> None:
    """Makes sure that every address has one meaning in all networks that would be connected.

    Raises:
        UnusableFile: Two ranges overlap, or a route to the cluster would divert other traffic.
    """
    cluster = account.cluster
    taken = {region.network: f"the region {region.name}" for region in account.regions}
    for vpc in cluster.vpcs:
        for block in ranges(account, vpc):
            for other, owner in taken.items():
                if block.overlaps(other):
                    raise UnusableFile(
                        f"vpcs: {block} of {vpc.id} overlaps with {other} of {owner}, so no route "
                        "can tell them apart. Nothing was changed."
                    )
        taken |= dict.fromkeys(ranges(account, vpc), vpc.id)
        for table in tables(account, vpc):
            for region in cluster.regions:
                check_routes(account, vpc, table, region)


def check_routes(
    account: Account, vpc: ApplicationVpc, table: dict[str, Any], region: Region
) -> None:
    """Makes sure that a table does not already use the addresses of a region for something else.

    A wider route to a gateway, such as the default route, does not say that they are in use.
    """
    own = {found["id"] for found in account.existing(region, PEERING, part_of(region, vpc))}
    for found in table["Routes"]:
        if "DestinationCidrBlock" not in found or found.get(TARGET) in own:
            continue
        block = IPv4Network(found["DestinationCidrBlock"])
        if block.subnet_of(region.network) or (TARGET in found and block.overlaps(region.network)):
            raise UnusableFile(
                f"vpcs: {table['RouteTableId']} of {vpc.id} has a route to {block}, which overlaps "
                f"with {region.network} of the region {region.name}. Nothing was changed. Choose "
                "another network, delete the route, or leave this table out with `route_tables`."
            )


def part_of(region: Region, vpc: ApplicationVpc) -> str:
    """Returns the name of the connection between a region and an application's network."""
    return f"{region.name}-{vpc.id}"


def ports_of(account: Account, vpc: ApplicationVpc) -> tuple[int, ...]:
    """Returns the ports that an application's network may reach."""
    cluster = account.cluster
    return (cluster.grpc_port, cluster.http_port) if vpc.http else (cluster.grpc_port,)


def steps(account: Account, vpc: ApplicationVpc) -> Iterator[Step]:
    """Describes the connections of a network. It reaches all regions, to fall back to them."""
    for region in account.cluster.regions:
        part = part_of(region, vpc)
        yield from connection(account, region, part, vpc.aws_region, lambda: vpc.id)
        target = partial(active_connection, account, region, part, region.aws_region)
        for block in map(str, ranges(account, vpc)):
            yield route(account, region, block, TARGET, target)
            for port in ports_of(account, vpc):
                yield admission(account, region, block, port, RULE + vpc.id)
        for table in tables(account, vpc):
            yield route_to_cluster(account, region, vpc, table)


def route_to_cluster(
    account: Account, region: Region, vpc: ApplicationVpc, table: dict[str, Any]
) -> Step:
    """Describes the route from a table of an application's network to a region."""
    part, destination = part_of(region, vpc), str(region.network)

    def is_done() -> bool:
        own = account.id_of(region, PEERING, part)
        ec2 = account.client_in("ec2", vpc.aws_region)
        return any(
            (one.get("DestinationCidrBlock"), one.get(TARGET)) == (destination, own)
            for current in route_tables(ec2, {"route-table-id": table["RouteTableId"]})
            for one in current["Routes"]
        )

    def create() -> None:
        account.client_in("ec2", vpc.aws_region).create_route(
            RouteTableId=table["RouteTableId"],
            DestinationCidrBlock=destination,
            VpcPeeringConnectionId=active_connection(account, region, part, vpc.aws_region),
        )

    title = f"{vpc.aws_region}: route to {destination} in {table['RouteTableId']} of {vpc.id}"
    return Step(title, is_done, create)


def disconnections(
    account: Account, region: Region, keep: tuple[ApplicationVpc, ...]
) -> Iterator[Change]:
    """Yields the removal of all that connects a region with other applications than `keep`."""
    ec2 = account.client("ec2", region)
    ports = {RULE + vpc.id: ports_of(account, vpc) for vpc in keep}
    for group, rule, source in rules(account, region):
        text, port = source.get("Description", ""), rule.get("FromPort", 0)
        if text.startswith(RULE) and port not in ports.get(text, ()):
            revoke = partial(
                ec2.revoke_security_group_ingress,
                GroupId=group,
                IpPermissions=permission(port, source),
            )
            yield f"{region.aws_region}: end of the rule for {source['CidrIp']} at {port}", revoke
    kept = {part_of(region, vpc): vpc for vpc in keep}
    # If somebody has deleted a connection, its routes are still there.
    for found in account.tagged(region, PEERING):
        if vpc := kept.get(found["part"]):
            if vpc.route_tables:
                yield from route_deletions(
                    account, vpc.aws_region, vpc.id, found["id"], keep=vpc.route_tables
                )
        elif found["part"].startswith(f"{region.name}-vpc-"):
            for side in (found["AccepterVpcInfo"], found["RequesterVpcInfo"]):
                place = side.get("Region", region.aws_region)
                yield from route_deletions(account, place, side["VpcId"], found["id"])
            if state_of(found) not in GONE:
                delete = partial(ec2.delete_vpc_peering_connection, **{TARGET: found["id"]})
                yield f"{region.aws_region}: end of the {PEERING} {found['part']}", delete


def route_deletions(
    account: Account, aws_region: str, vpc: str, target: str, *, keep: tuple[str, ...] = ()
) -> Iterator[Change]:
    """Yields the deletions of a network's routes that lead to one of our connections."""
    ec2 = account.client_in("ec2", aws_region)
    for table in route_tables(ec2, {"vpc-id": vpc}):
        for found in () if table["RouteTableId"] in keep else table["Routes"]:
            if found.get(TARGET) == target and (block := found.get("DestinationCidrBlock")):
                name = table["RouteTableId"]
                delete = partial(ec2.delete_route, RouteTableId=name, DestinationCidrBlock=block)
                yield f"{aws_region}: end of the route to {block} in {name} of {vpc}", delete
