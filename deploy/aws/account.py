"""Finds what a cluster has in an AWS account.

Every resource of a cluster has the tags `rendezvous-cluster` (its id), `rendezvous-part` (such as
`eu`, `eu-1` or `eu-us`) and `Name`. Nothing else remembers what exists: no file, and no other
service. Resources that AWS finds by name also have the cluster's id in their name or path.

Each region has a bucket, which is created first and removed last. So the tags of a bucket also say
which regions the cluster has.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import cache
from threading import Lock
from typing import Any

import boto3
from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError, HTTPClientError
from botocore.exceptions import ConnectionError as NoConnection

from deploy.aws.cluster import Cluster, Region

KINDS = {
    "vpc": ("describe_vpcs", "Vpcs", "VpcId"),
    "subnet": ("describe_subnets", "Subnets", "SubnetId"),
    "internet-gateway": ("describe_internet_gateways", "InternetGateways", "InternetGatewayId"),
    "security-group": ("describe_security_groups", "SecurityGroups", "GroupId"),
    "vpc-peering-connection": (
        "describe_vpc_peering_connections",
        "VpcPeeringConnections",
        "VpcPeeringConnectionId",
    ),
    "instance": ("describe_instances", "Reservations", "InstanceId"),
    "launch-template": ("describe_launch_templates", "LaunchTemplates", "LaunchTemplateId"),
}
"""For each kind of resource: the call that lists them, its result, and the field with the id."""
LAYOUT_TAG = "rendezvous-layout"
ROLE_TAG = "rendezvous-role"
"""Tells Prometheus whether a machine runs a `node`, a `monitor` or a `gateway`."""
SHARD_TAG, SLOT_TAG = "rendezvous-shard", "rendezvous-slot"
"""The machines of a further shard have its name, and the slot of its addresses."""
RELEASE_TAG = "rendezvous-release"
"""Names what a machine has installed."""
WHEEL_TAG = "rendezvous-wheel"
"""Names the wheel that a machine has installed."""
LIMITS = Config(
    connect_timeout=5, read_timeout=20, retries={"mode": "standard", "total_max_attempts": 3}
)
"""With these, a call to a region that is down fails after about a minute at most."""
GONE = {"deleting", "deleted", "rejected", "expired", "failed", "shutting-down", "terminated"}
"""States of instances and peering connections that only AWS still remembers."""


class NotReady(Exception):
    """AWS does not show a resource yet that was just created."""


class Refused(Exception):
    """A change is not safe now, or a machine could not make it."""


class OtherLayout(Exception):
    """The cluster exists, but with other regions, networks or numbers of nodes."""


@dataclass(frozen=True, slots=True)
class Step:
    """One change, and how to find out whether it is necessary."""

    title: str
    is_done: Callable[[], object]
    do: Callable[[], object]


Change = tuple[str, Callable[[], object]]
"""What happens, and the call that does it."""


class Account:
    """The part of an AWS account that belongs to one cluster. All methods block."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.outages: dict[Region, str] = {}
        """The regions that have not answered, with their errors."""
        self.session = boto3.Session()
        # A client takes long to create. There is one per service and region.
        self.client_in = cache(self._client)
        self._creating = Lock()
        self._account_id = ""
        self._existing: dict[tuple[Region, str], list[dict[str, Any]]] = {}

    def _client(self, service: str, aws_region: str) -> Any:
        with self._creating:  # threads can share a client, but not a session
            return self.session.client(service, region_name=aws_region, config=LIMITS)

    def client(self, service: str, region: Region) -> Any:
        """Returns the client of a service in a region of the cluster."""
        return self.client_in(service, region.aws_region)

    def in_each_region(self, ask: Callable[[Region], Any]) -> Iterator[Any]:
        """Yields the answers of the regions that work, and adds the others to `outages`."""
        for region in self.cluster.regions:
            if region not in self.outages:
                try:
                    yield ask(region)
                except (BotoCoreError, ClientError) as error:
                    if not is_outage(error):
                        raise
                    self.outages[region] = str(error)

    def require(self, *regions: Region) -> None:
        """Raises `Refused` if one of these regions has not answered."""
        for region in regions:
            if region in self.outages:
                raise Refused(
                    f"{region.aws_region} does not answer, and nothing was changed: "
                    f"{self.outages[region]}"
                )

    @property
    def account_id(self) -> str:
        """The number of the account. Any region can tell it."""
        if not self._account_id:
            answers = self.in_each_region(lambda r: self.client("sts", r).get_caller_identity())
            if (answer := next(answers, None)) is None:
                raise Refused("no region answers: " + "; ".join(self.outages.values()))
            self._account_id = answer["Account"]
        return self._account_id

    def bucket(self, region: Region) -> dict[str, str]:
        """Returns the arguments that name the bucket of a region.

        Names are unique among all accounts, and a stranger can guess and take this one. So every
        call also names the owner.
        """
        position = self.cluster.regions.index(region)
        name = f"rendezvous-{self.cluster.cluster_id}-{self.account_id}"
        name += f"-{position + 1}" if position else ""
        return {"Bucket": name, "ExpectedBucketOwner": self.account_id}

    def bucket_tags(self, region: Region) -> dict[str, str]:
        """Returns the tags of a region's bucket. Empty if it does not exist.

        Raises:
            Refused: The bucket belongs to somebody else.
        """
        bucket = self.bucket(region)
        try:
            found = exists(self.client("s3", region).get_bucket_tagging, **bucket)
        except ClientError as error:
            if error.response["Error"]["Code"] != "AccessDenied":
                raise
            raise Refused(
                f"S3 denies access to the bucket {bucket['Bucket']}. Either your credentials lack "
                "s3:GetBucketTagging, or another account owns it: then choose another cluster_id."
            ) from error
        return {tag["Key"]: tag["Value"] for tag in found["TagSet"]} if found else {}

    @property
    def path(self) -> str:
        """The path of the cluster's parameters, roles and profiles."""
        return f"/rendezvous/{self.cluster.cluster_id}/"

    def tags(self, part: str, more: dict[str, str] | None = None) -> list[dict[str, str]]:
        """Returns the tags of a new resource."""
        values = {
            **self.cluster.tags,
            **(more or {}),
            "Name": f"{self.cluster.cluster_id}-{part}",
            "rendezvous-cluster": self.cluster.cluster_id,
            "rendezvous-part": part,
        }
        return [{"Key": key, "Value": value} for key, value in values.items()]

    def existing(self, region: Region, kind: str, part: str | None = None) -> list[dict[str, Any]]:
        """Returns what the cluster had of a kind when this was first asked.

        Each resource has its `id`, its `part`, its `tags`, and the fields that AWS returns.
        """
        if (known := self._existing.get((region, kind))) is None:
            tagged = self.tagged(region, kind)
            known = self._existing[region, kind] = [r for r in tagged if state_of(r) not in GONE]
        return [found for found in known if part in {None, found["part"]}]

    def id_of(self, region: Region, kind: str, part: str) -> str:
        """Returns the id of a resource that must exist, even if it was created just now.

        Raises:
            NotReady: AWS does not show it.
        """
        if not self.existing(region, kind, part):
            self.forget(region, kind)
        for found in self.existing(region, kind, part):
            return str(found["id"])
        raise NotReady(f"AWS shows no {kind} {part!r} in {region.aws_region}")

    def forget(self, region: Region, kind: str) -> None:
        """Makes `existing` ask again."""
        self._existing.pop((region, kind), None)

    def tagged(self, region: Region, kind: str) -> Iterator[dict[str, Any]]:
        """Yields the resources of a kind as in `existing`, and also those that are disappearing."""
        call, result, id_field = KINDS[kind]
        wanted = {"tag:rendezvous-cluster": self.cluster.cluster_id}
        found = listed(self.client("ec2", region), call, result, wanted)
        if kind == "instance":
            found = [instance for reservation in found for instance in reservation["Instances"]]
        # If a lost answer has left two of a kind, every run must choose the same one.
        for resource in sorted(found, key=lambda resource: str(resource[id_field])):
            tags = {tag["Key"]: tag["Value"] for tag in resource["Tags"]}
            part = tags.get("rendezvous-part", resource[id_field])
            yield {**resource, "id": resource[id_field], "part": part, "tags": tags}

    def check_layout(self) -> bool:
        """Makes sure that the file describes the cluster that exists, if one does.

        Returns:
            False if that is unknown, because only a region that is down could tell.

        Raises:
            OtherLayout: It describes another one.
        """
        layouts = (tags.get(LAYOUT_TAG) for tags in self.in_each_region(self.bucket_tags))
        if (layout := next(filter(None, layouts), None)) is None:
            return not self.outages
        if layout != self.cluster.layout:
            raise OtherLayout(
                f"the cluster {self.cluster.cluster_id!r} exists with another layout, "
                f"and nothing was changed.\n  it has:        {layout}\n"
                f"  the file says: {self.cluster.layout}\n"
                "Restore the regions in the file, or choose another cluster_id."
            )
        return True


def listed(ec2: Any, call: str, result: str, wanted: dict[str, str]) -> list[dict[str, Any]]:
    """Returns the resources from all pages of a list of EC2 that match some filters."""
    filters = [{"Name": name, "Values": [value]} for name, value in wanted.items()]
    pages = ec2.get_paginator(call).paginate(Filters=filters)
    return [resource for page in pages for resource in page[result]]


def is_outage(error: BotoCoreError | ClientError) -> bool:
    """Tells whether a call failed because the service does not work."""
    if isinstance(error, ClientError):
        return bool(error.response.get("ResponseMetadata", {}).get("HTTPStatusCode", 0) >= 500)
    return isinstance(error, NoConnection | HTTPClientError)


def state_of(resource: dict[str, Any]) -> object:
    """Returns the state of an instance or a peering connection. Other resources have none."""
    state = resource.get("State", resource.get("Status"))
    return state.get("Name", state.get("Code")) if isinstance(state, dict) else None


def exists(call: Any, **arguments: Any) -> Any:
    """Returns the answer of a call, or None if AWS says that its object does not exist."""
    try:
        return call(**arguments)
    except ClientError as error:
        if is_missing(error):
            return None
        raise


def is_missing(error: ClientError) -> bool:
    """Tells whether AWS refused a call because its object does not exist."""
    code = str(error.response["Error"]["Code"])
    missing = {
        "404",
        "NoSuchBucket",
        "NoSuchKey",
        "NoSuchTagSet",
        "NoSuchEntity",
        "LoadBalancerNotFound",
        "TargetGroupNotFound",
        "InvalidInstanceId",  # a machine that has not connected to Systems Manager
        "InvocationDoesNotExist",
    }
    return code in missing or code.endswith((".NotFound", "NotFoundException", "ParameterNotFound"))
