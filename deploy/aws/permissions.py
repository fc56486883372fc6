"""Describes the role of each machine, and what it allows."""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Iterator
from typing import Any
from urllib.parse import parse_qs, urlsplit

from botocore.exceptions import ClientError

from deploy.aws.account import Account, Step
from deploy.aws.calls import exists
from deploy.aws.cluster import Machine, Region, UnusableFile, read_watches
from rendezvous_raft.monitor.settings import AwsProbeSettings

NAME_LENGTH_MAX = 64
POLICY_LENGTH_MAX = 10_240
"""For all inline policies of a role together, without white space."""
POLICY_NAME = "machine"
LOGIN = ("CreateControlChannel", "CreateDataChannel", "OpenControlChannel", "OpenDataChannel")
COMMANDS = ("AcknowledgeMessage", "DeleteMessage", "FailMessage", "GetMessages", "SendReply")
DISCOVERY = ["ec2:DescribeInstances", "ec2:DescribeAvailabilityZones"]
"""With these, Prometheus finds gateways and shards."""


def permissions(account: Account, machine: Machine) -> Step:
    """Describes a machine's role and instance profile. Leaves policies of others as they are."""
    iam = account.client("iam", machine.region)
    name = role_name(account, machine.name)
    wanted = policy(account, machine)

    def has_profile() -> bool:
        found = exists(iam.get_instance_profile, InstanceProfileName=name)
        return bool(found and found["InstanceProfile"]["Roles"])

    def create() -> None:
        tags = {"Path": account.path, "Tags": account.tags(machine.name)}
        owner = {"Service": "ec2.amazonaws.com"}
        trust = document({"Effect": "Allow", "Principal": owner, "Action": "sts:AssumeRole"})
        unless_exists(iam.create_role, RoleName=name, AssumeRolePolicyDocument=trust, **tags)
        iam.put_role_policy(RoleName=name, PolicyName=POLICY_NAME, PolicyDocument=wanted)
        if not has_profile():
            unless_exists(iam.create_instance_profile, InstanceProfileName=name, **tags)
            iam.add_role_to_instance_profile(InstanceProfileName=name, RoleName=name)

    def is_done() -> bool:
        found = exists(iam.get_role_policy, RoleName=name, PolicyName=POLICY_NAME)
        return bool(found and found["PolicyDocument"] == json.loads(wanted) and has_profile())

    return Step(f"role {name}", is_done, create)


def policy(account: Account, machine: Machine) -> str:
    """Returns the policy with which a machine reads its files, and operators reach the machine.

    AWS has a ready policy for operators, but with it every machine could read the keys of all.

    Raises:
        UnusableFile: A monitor's watches are malformed, or too many for one policy.
    """
    region = machine.region
    bucket = f"arn:aws:s3:::{account.bucket(region)['Bucket']}"
    parameters = f"parameter{account.path}{machine.name}/*"
    own = {"StringEquals": {"s3:ResourceAccount": account.account_id}}
    agent = [
        "ssm:UpdateInstanceInformation",
        *(f"ssmmessages:{action}" for action in LOGIN),
        *(f"ec2messages:{action}" for action in COMMANDS),
    ]
    discovers = machine.role == "dashboards" and account.cluster.is_elastic
    group = (
        f"arn:aws:autoscaling:{region.aws_region}:{account.account_id}:autoScalingGroup:*:"
        f"autoScalingGroupName/{account.cluster.gateway_group}"
    )
    reports = [allow(["autoscaling:CompleteLifecycleAction"], [group])]
    text = document(
        {**allow(["s3:ListBucket", "s3:GetObject"], [bucket, f"{bucket}/*"]), "Condition": own},
        allow(
            ["ssm:GetParameter"],
            [f"arn:aws:ssm:{region.aws_region}:{account.account_id}:{parameters}"],
        ),
        allow(agent, ["*"]),
        *([allow(DISCOVERY, ["*"])] if discovers else ()),
        *(reports if machine.role == "gateway" else ()),
        *(datastores(account, region) if machine.role == "monitor" else ()),
    )
    if len(text) > POLICY_LENGTH_MAX:
        raise UnusableFile(
            f"{region.watches}: the policy for these buckets and tables has {len(text)} "
            f"characters, but AWS allows {POLICY_LENGTH_MAX}. Watch fewer of them."
        )
    return text


def datastores(account: Account, region: Region) -> Iterator[dict[str, Any]]:
    """Yields the statements with which monitors read the buckets and tables that they watch."""
    buckets: set[str] = set()
    tables: set[str] = set()
    for watch in read_watches(region.watches) if region.watches else ():
        for endpoint in watch.probe.endpoints if isinstance(watch.probe, AwsProbeSettings) else ():
            parts = urlsplit(endpoint)
            options = parse_qs(parts.query)
            if "url" in options:
                continue  # a server other than AWS
            name, place = parts.netloc, options.get("region", [""])[0]
            is_table = watch.probe.kind == "dynamodb"
            # A wildcard would allow more than the monitor needs.
            if not re.fullmatch(r"[\w.-]+", name) or (
                is_table and not re.fullmatch(r"[a-z0-9-]+", place)
            ):
                raise UnusableFile(
                    f"{region.watches}: write the endpoint {endpoint!r} of {watch.service} as "
                    f"{watch.probe.kind}://NAME?region=REGION"
                )
            if is_table:
                table = f"arn:aws:dynamodb:{place}:{account.account_id}:table/{name}"
                tables |= {table, f"{table}/index/*"}
            else:
                buckets |= {f"arn:aws:s3:::{name}", f"arn:aws:s3:::{name}/*"}
    if buckets:
        yield allow(["s3:ListBucket", "s3:GetObject"], sorted(buckets))
    if tables:
        actions = ["dynamodb:DescribeTable", "dynamodb:BatchGetItem", "dynamodb:Query"]
        yield allow(actions, sorted(tables))
    if region.kms_keys:
        yield allow(["kms:Decrypt"], list(region.kms_keys))


def allow(actions: list[str], resources: list[str]) -> dict[str, Any]:
    """Returns a statement of a policy."""
    return {"Effect": "Allow", "Action": actions, "Resource": resources}


def document(*statements: dict[str, Any]) -> str:
    """Returns a policy as JSON without white space."""
    return json.dumps({"Version": "2012-10-17", "Statement": statements}, separators=(",", ":"))


def role_name(account: Account, machine: str) -> str:
    """Returns the name of a machine's role and instance profile. A long one ends with a digest."""
    name = f"rendezvous-{account.cluster.cluster_id}-{machine}"
    if len(name) <= NAME_LENGTH_MAX:
        return name
    return f"{name[: NAME_LENGTH_MAX - 9]}-{hashlib.sha256(name.encode()).hexdigest()[:8]}"


def unless_exists(call: Any, **arguments: Any) -> None:
    """Creates something that may exist already."""
    try:
        call(**arguments)
    except ClientError as error:
        if error.response["Error"]["Code"] != "EntityAlreadyExists":
            raise
