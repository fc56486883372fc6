"""Removes everything that a cluster has on AWS.

It looks only at tags, names and paths, never at what `up` would create. So it also finds what an
interrupted run has left behind, and can be interrupted and repeated itself.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator
from functools import partial
from typing import Any

from deploy.aws import applications, groups
from deploy.aws.account import Account, Change, Refused, listed
from deploy.aws.calls import exists
from deploy.aws.cluster import PER_REGION_MAX, Region
from deploy.aws.network import PEERING, SHARDS_RULE, permission, reservations, route_tables, rules
from deploy.aws.permissions import role_name


def check_obstacles(account: Account, regions: Iterable[Region]) -> None:
    """Raises `Refused` if others use the network of one of these regions."""
    found = account.in_each_region(partial(obstacles, account), regions)
    if names := [name for names in found for name in names]:
        raise Refused(
            "Nothing was changed, because AWS cannot delete a network that others use. "
            "Remove these first:\n  " + "\n  ".join(names)
        )


def obstacles(account: Account, region: Region) -> list[str]:
    """Returns what others have put into the network of a region. AWS cannot delete it then."""
    ec2 = account.client("ec2", region)
    kinds = ("instance", "subnet", "security-group")
    own = {found["id"] for kind in kinds for found in account.tagged(region, kind)}
    names = []
    for vpc in account.existing(region, "vpc"):
        inside = {"vpc-id": vpc["id"]}
        for one in listed(ec2, "describe_network_interfaces", "NetworkInterfaces", inside):
            if one.get("Description", "").startswith(f"ELB net/{account.cluster.gateway_group}/"):
                continue
            if (user := one.get("Attachment", {}).get("InstanceId")) not in own:
                user = user or one.get("Description") or "unused"
                names.append(f"network interface {one['NetworkInterfaceId']} ({user})")
        names += (
            f"subnet {one['SubnetId']}"
            for one in listed(ec2, "describe_subnets", "Subnets", inside)
            if one["SubnetId"] not in own
        )
        names += (
            f"security group {one['GroupId']} ({one['GroupName']})"
            for one in listed(ec2, "describe_security_groups", "SecurityGroups", inside)
            if one["GroupId"] not in own and one["GroupName"] != "default"
        )
        names += (
            f"route table {one['RouteTableId']}"
            for one in route_tables(ec2, inside)
            if not any(association["Main"] for association in one["Associations"])
        )
    return [f"{region.aws_region}: {name}" for name in names]


def instances(account: Account, region: Region) -> Iterator[Change]:
    """Yields the terminations of a region's machines, and the deletions of their keys."""
    ec2 = account.client("ec2", region)
    yield from groups.removals(account, region)  # or it would replace its machines
    for title, found in tagged(account, region, "instance"):
        yield title, partial(ec2.terminate_instances, InstanceIds=[found["id"]])
    yield from parameters(account, region, account.path)


def connections(account: Account, region: Region) -> Iterator[Change]:
    """Yields the deletions of the peering connections that a region has requested."""
    yield from applications.disconnections(account, region, keep=())
    ec2 = account.client("ec2", region)
    for title, found in tagged(account, region, PEERING):
        if "-vpc-" not in found["part"]:
            ids = {"VpcPeeringConnectionId": found["id"]}
            yield title, partial(ec2.delete_vpc_peering_connection, **ids)


def network(account: Account, region: Region) -> Iterator[Change]:
    """Yields the deletions of a region's network, in the order that AWS allows."""
    ec2 = account.client("ec2", region)
    yield from gateways(account, region)
    for title, subnet in tagged(account, region, "subnet"):
        for found in exists(partial(reservations, ec2, subnet["id"])) or ():
            ids = {"SubnetCidrReservationId": found["SubnetCidrReservationId"]}
            yield f"{title} ({found['Cidr']})", partial(ec2.delete_subnet_cidr_reservation, **ids)
    for kind in ("subnet", "security-group", "vpc"):
        yield from deletions(account, region, kind)


def retirements(account: Account) -> Iterator[Change]:
    """Yields the removals of the machines and connections that the file does not have."""
    cluster = account.cluster
    names = {machine.name for machine in cluster.machines}
    for region in cluster.regions:
        ec2 = account.client("ec2", region)
        names.add(region.gateway.name)
        if not region.gateways and (removals := list(groups.removals(account, region))):
            yield from parameters(account, region, f"{account.path}{region.gateway.name}/")
            yield from removals
        for found in account.existing(region, "instance"):
            if found["part"] not in names:
                yield from parameters(account, region, f"{account.path}{found['part']}/")
                yield from roles(account, {role_name(account, found["part"])})
                end = partial(ec2.terminate_instances, InstanceIds=[found["id"]])
                yield f"{found['part']}: terminate", end
        yield from applications.disconnections(account, region, keep=cluster.vpcs)


def region_removals(account: Account, region: Region) -> Iterator[Change]:
    """Yields the removal of a region whose members have left the cluster."""

    def remove(removals: Callable[[Account, Region], Iterable[Change]]) -> None:
        if region in account.outages:  # waiting for minutes would not help
            raise Refused(
                f"{region.aws_region} does not answer, so its resources remain: "
                f"{account.outages[region]}\nRepeat the command when the region is back."
            )
        remove_now(account, partial(removals, account, region))

    for title, removals in {
        "machines and their data": instances,
        "connections from other regions": _connections_to,
        "connections": connections,
        "network": network,
        "roles": _roles_in,
        "bucket": files,
        "layout": layout,
    }.items():
        yield f"{region.aws_region}: remove the {title}", partial(remove, removals)


def remove_now(account: Account, removals: Callable[[], Iterable[Change]]) -> None:
    """Finds and removes resources, including those that this command has created on its way."""
    account.forget_all()
    for _, do in removals():
        exists(do)


def _connections_to(account: Account, leaving: Region) -> Iterator[Change]:
    """Yields the deletions of the other regions' routes and peering connections to a region."""
    destination = str(leaving.network)
    for region in account.regions:
        if region == leaving:
            continue
        ec2 = account.client("ec2", region)
        for title, vpc in tagged(account, region, "vpc"):
            for table in route_tables(ec2, {"vpc-id": vpc["id"], "association.main": "true"}):
                if any(one.get("DestinationCidrBlock") == destination for one in table["Routes"]):
                    delete = partial(ec2.delete_route, RouteTableId=table["RouteTableId"])
                    yield f"{title} (route)", partial(delete, DestinationCidrBlock=destination)
        for title, found in tagged(account, region, PEERING):
            if found["part"] == f"{region.name}-{leaving.name}":
                ids = {"VpcPeeringConnectionId": found["id"]}
                yield title, partial(ec2.delete_vpc_peering_connection, **ids)


def _roles_in(account: Account, region: Region) -> Iterator[Change]:
    """Yields the deletions of the roles of all machines that a region can have."""
    kinds = [region.name, f"{region.name}-monitor"]
    kinds += (f"{shard}-{region.name}" for shard in account.cluster.slots)
    names = {f"{kind}-{1 + i}" for kind in kinds for i in range(2 * PER_REGION_MAX)}
    names |= {region.gateway.name, f"{region.name}-dashboards"}
    yield from roles(account, {role_name(account, name) for name in names})


def unused_rules(account: Account) -> Iterator[Change]:
    """Yields the deletions of our rules for former members, regions and shards."""
    cluster = account.cluster
    unused = {
        (cluster.raft_port, f"{stored.region().member_address(index)}/32")
        for stored in account.layout.regions
        for index in range(stored.members_max)
    } - {(cluster.raft_port, f"{node.address}/32") for node in cluster.members}
    for region in account.leaving:
        unused |= {(port, str(region.network)) for port in (cluster.grpc_port, cluster.http_port)}
        unused.add((cluster.raft_port, str(region.shard_block)))
    for region in cluster.regions:
        revoke = account.client("ec2", region).revoke_security_group_ingress
        for group, rule, source in rules(account, region):
            port, is_for_shards = rule.get("FromPort", 0), source.get("Description") == SHARDS_RULE
            if (port, source["CidrIp"]) in unused or (is_for_shards and not cluster.sharded):
                title = f"{region.aws_region}: end of the rule for {source['CidrIp']} at {port}"
                yield title, partial(revoke, GroupId=group, IpPermissions=permission(port, source))


def tagged(account: Account, region: Region, kind: str) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yields the resources of a kind with their titles."""
    for found in account.existing(region, kind):
        yield f"{region.aws_region}: {kind} {found['part']}", found


def deletions(account: Account, region: Region, kind: str) -> Iterator[Change]:
    """Yields the deletions of the resources of a kind."""
    call, id_field = {
        "internet-gateway": ("delete_internet_gateway", "InternetGatewayId"),
        "subnet": ("delete_subnet", "SubnetId"),
        "security-group": ("delete_security_group", "GroupId"),
        "vpc": ("delete_vpc", "VpcId"),
    }[kind]
    delete = getattr(account.client("ec2", region), call)
    for title, found in tagged(account, region, kind):
        yield title, partial(delete, **{id_field: found["id"]})


def gateways(account: Account, region: Region) -> Iterator[Change]:
    """Yields the detachments and deletions of internet gateways."""
    ec2 = account.client("ec2", region)
    for title, found in tagged(account, region, "internet-gateway"):
        for attachment in found["Attachments"]:
            ids = {"InternetGatewayId": found["id"], "VpcId": attachment["VpcId"]}
            yield f"{title} (connection)", partial(ec2.detach_internet_gateway, **ids)
    yield from deletions(account, region, "internet-gateway")


def parameters(account: Account, region: Region, path: str) -> Iterator[Change]:
    """Yields the deletions of certificates."""
    ssm = account.client("ssm", region)
    for found in ssm.get_parameters_by_path(Path=path, Recursive=True)["Parameters"]:
        if (name := found["Name"]) != account.layout_parameter:
            title = f"end of the secret {name.removeprefix(account.path)}"
            yield title, partial(ssm.delete_parameter, Name=name)


def layout(account: Account, region: Region) -> Iterator[Change]:
    """Yields the deletion of a region's copy of the layout."""
    if account.layout_in(region):
        delete = account.client("ssm", region).delete_parameter
        yield f"{region.aws_region}: layout", partial(delete, Name=account.layout_parameter)


def roles(account: Account, only: Collection[str] | None = None) -> Iterator[Change]:
    """Yields the deletions of all or some instance profiles, and then of their roles."""
    iam = account.client("iam", account.cluster.regions[0])

    def delete_profile(name: str) -> None:
        found = exists(iam.get_instance_profile, InstanceProfileName=name)
        for role in [one["RoleName"] for one in found["InstanceProfile"]["Roles"]] if found else ():
            iam.remove_role_from_instance_profile(InstanceProfileName=name, RoleName=role)
        iam.delete_instance_profile(InstanceProfileName=name)

    def delete_role(name: str) -> None:
        for policy in iam.list_role_policies(RoleName=name)["PolicyNames"]:
            iam.delete_role_policy(RoleName=name, PolicyName=policy)
        # Operators and Systems Manager attach these. The policies themselves are not ours.
        for policy in iam.list_attached_role_policies(RoleName=name)["AttachedPolicies"]:
            iam.detach_role_policy(RoleName=name, PolicyArn=policy["PolicyArn"])
        iam.delete_role(RoleName=name)

    for profile in iam.list_instance_profiles(PathPrefix=account.path)["InstanceProfiles"]:
        name = profile["InstanceProfileName"]
        if only is None or name in only:
            yield f"end of the profile {name}", partial(delete_profile, name)
    for name in [one["RoleName"] for one in iam.list_roles(PathPrefix=account.path)["Roles"]]:
        if only is None or name in only:
            yield f"end of the role {name}", partial(exists, delete_role, name=name)


def files(account: Account, region: Region) -> Iterator[Change]:
    """Yields the deletions of a region's files, and then of their bucket."""
    s3 = account.client("s3", region)
    bucket = account.bucket(region)
    if not exists(s3.head_bucket, **bucket):
        return
    for key in [one["Key"] for one in s3.list_objects_v2(**bucket).get("Contents", ())]:
        title = f"{region.aws_region}: file {key.rpartition('/')[2]}"
        yield title, partial(s3.delete_object, **bucket, Key=key)
    yield f"{region.aws_region}: bucket {bucket['Bucket']}", partial(s3.delete_bucket, **bucket)
