"""Lists what a simulated AWS account contains, and interrupts `scripts/ec2`."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import boto3
import pytest

from deploy.aws.__main__ import Progress

REGIONS = ("eu-central-1", "us-east-1", "ap-southeast-1")


def resources(session: boto3.Session, regions: tuple[str, ...] = REGIONS) -> set[str]:
    """Returns everything that exists in the account, whatever its tags are."""
    found: list[Any] = []
    for region in regions:
        ec2 = session.client("ec2", region)
        found += [vpc["VpcId"] for vpc in ec2.describe_vpcs()["Vpcs"]]
        found += [subnet["SubnetId"] for subnet in ec2.describe_subnets()["Subnets"]]
        found += [group["GroupId"] for group in ec2.describe_security_groups()["SecurityGroups"]]
        gateways = ec2.describe_internet_gateways()["InternetGateways"]
        found += [gateway["InternetGatewayId"] for gateway in gateways]
        found += [volume["VolumeId"] for volume in ec2.describe_volumes()["Volumes"]]
        for peering in ec2.describe_vpc_peering_connections()["VpcPeeringConnections"]:
            if peering["Status"]["Code"] != "deleted":
                found.append(peering["VpcPeeringConnectionId"])
        for reservation in ec2.describe_instances()["Reservations"]:
            for instance in reservation["Instances"]:
                if instance["State"]["Name"] != "terminated":
                    found.append(instance["InstanceId"])
        ssm = session.client("ssm", region)
        stored = ssm.get_parameters_by_path(Path="/rendezvous", Recursive=True)["Parameters"]
        found += [parameter["Name"] for parameter in stored]
    iam = session.client("iam", regions[0])
    found += [role["Arn"] for role in iam.list_roles()["Roles"]]
    found += [profile["Arn"] for profile in iam.list_instance_profiles()["InstanceProfiles"]]
    found += [
        bucket["Name"] for bucket in session.client("s3", regions[0]).list_buckets()["Buckets"]
    ]
    return set(found)


@contextmanager
def interruptions(is_chosen: Callable[[str], object]) -> Iterator[list[str]]:
    """Presses Ctrl-C after each step with a chosen title, once per title. Yields those titles."""
    titles: list[str] = []
    take = Progress.take

    def interrupted(progress: Progress, title: str, do: Callable[[], object]) -> None:
        take(progress, title, do)
        if title not in titles and is_chosen(title):
            titles.append(title)
            raise KeyboardInterrupt

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Progress, "take", interrupted)
        yield titles
