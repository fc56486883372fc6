"""Finds what a cluster has in an AWS account.

Every resource of a cluster has the tags `rendezvous-cluster` (its id), `rendezvous-part` (such as
`eu`, `eu-1` or `eu-us`) and `Name`. Resources that AWS finds by name also have the cluster's id in
their name or path. No local file remembers what exists.

Each region has a parameter with the cluster's layout (`layout.py`), which is created first and
removed last. Releases up to 0.7.0 kept the layout in a tag of each region's bucket.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import cache
from threading import Lock
from typing import Any

import boto3
from botocore.exceptions import BotoCoreError, ClientError

from deploy.aws.calls import LIMITS, NotReady, Patience, Service, exists, is_outage
from deploy.aws.cluster import Cluster, Region
from deploy.aws.layout import Layout, OtherLayout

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
LAYOUT_TAG, LAYOUT_MOVED = "rendezvous-layout", "in Parameter Store since release 0.8.0"
"""With this value, older scripts refuse the cluster. They would terminate its new members."""
ROLE_TAG = "rendezvous-role"
"""Tells Prometheus whether a machine runs a `node`, a `monitor` or a `gateway`."""
SHARD_TAG, SLOT_TAG = "rendezvous-shard", "rendezvous-slot"
"""The machines of a further shard have its name, and the slot of its addresses."""
RELEASE_TAG = "rendezvous-release"
"""Names what a machine has installed."""
WHEEL_TAG = "rendezvous-wheel"
"""Names the wheel that a machine has installed."""
GONE = {"deleting", "deleted", "rejected", "expired", "failed", "shutting-down", "terminated"}
"""States of instances and peering connections that only AWS still remembers."""


class Refused(Exception):
    """A change is not safe now, or a machine could not make it."""


@dataclass(frozen=True, slots=True)
class Step:
    """One change, and how to find out whether it is necessary."""

    title: str
    is_done: Callable[[], object]
    do: Callable[[], object]


Change = tuple[str, Callable[[], object]]
"""What happens, and the call that does it."""


def missing(steps: Iterable[Step]) -> Iterator[Step]:
    """Yields the steps that are not done, and looks at each only when it is its turn."""
    return filter(is_needed, steps)


def is_needed(step: Step) -> bool:
    """Asks AWS whether a step is still to be taken."""
    try:
        return not step.is_done()
    except NotReady:
        return True


class Account:
    """The part of an AWS account that belongs to one cluster. All methods block."""

    def __init__(self, cluster: Cluster, patience: Patience | None = None) -> None:
        self.cluster = cluster
        self.patience = patience or Patience()
        self.outages: dict[Region, str] = {}
        """The regions that have not answered, with their errors."""
        self.session = boto3.Session()
        # A client takes long to create. There is one per service and region.
        self.client_in: Callable[[str, str], Any] = cache(
            lambda service, aws_region: Service(self._client(service, aws_region), self.patience)
        )
        self._creating = Lock()
        self._account_id = ""
        self._existing: dict[tuple[Region, str], list[dict[str, Any]]] = {}
        self.layout_tag = LAYOUT_MOVED
        """The value of `LAYOUT_TAG` that the buckets should have."""
        self._adopt(Layout())

    def _adopt(self, stored: Layout) -> None:
        self.stored = stored
        """The layout that AWS had when the command began."""
        self.layout = stored.towards(self.cluster)
        """The layout that covers both the existing cluster and the file."""
        self.leaving = stored.leaving(self.cluster)
        """The regions that exist, but are not in the file."""
        for region in self.cluster.regions:
            if placed := self.layout.find(region.name):
                region.place(placed.number, is_zoned=placed.is_zoned)

    @property
    def regions(self) -> tuple[Region, ...]:
        """All regions in which the cluster may have resources."""
        return self.cluster.regions + self.leaving

    def connected_regions(self) -> list[Region]:
        """Returns the regions that must reach each other, the oldest first.

        A region that leaves is among them while it has machines, because it may have the leader.
        """
        running = self.in_each_region(lambda r: self.existing(r, "instance") and r, self.leaving)
        return sorted((*self.cluster.regions, *filter(None, running)), key=lambda r: r.number)

    def _client(self, service: str, aws_region: str) -> Any:
        with self._creating:  # threads can share a client, but not a session
            return self.session.client(service, region_name=aws_region, config=LIMITS)

    def client(self, service: str, region: Region) -> Any:
        """Returns the client of a service in a region of the cluster."""
        return self.client_in(service, region.aws_region)

    def attempts(self, step: Step) -> Callable[[], None]:
        """Returns a call that takes a step. From its second use on, it asks AWS before it does.

        An attempt that has failed may have made its change nevertheless.
        """
        was_tried = False

        def attempt() -> None:
            nonlocal was_tried
            if was_tried:
                self.forget_all()
                if not is_needed(step):
                    return
            was_tried = True
            step.do()

        return attempt

    def in_each_region(
        self, ask: Callable[[Region], Any], regions: Iterable[Region] | None = None
    ) -> Iterator[Any]:
        """Yields the answers of the regions that work, and adds the others to `outages`.

        By default, it asks the regions of the file.
        """
        for region in self.cluster.regions if regions is None else regions:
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
        name = f"rendezvous-{self.cluster.cluster_id}-{self.account_id}"
        name += f"-{region.number}" if region.number > 1 else ""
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

    def forget_all(self) -> None:
        """Makes `existing` ask again for every region and kind."""
        self._existing.clear()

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

    @property
    def layout_parameter(self) -> str:
        """The name of the parameter with the layout."""
        return f"{self.path}layout"

    def layout_in(self, region: Region) -> Layout | None:
        """Returns a region's copy of the layout, if it has one."""
        found = exists(self.client("ssm", region).get_parameter, Name=self.layout_parameter)
        return Layout.model_validate_json(found["Parameter"]["Value"]) if found else None

    def load_layout(self) -> bool:
        """Reads the layout of the cluster, if one exists, and checks that the file fits it.

        Returns:
            False if that is unknown, because only a region that is down could tell.

        Raises:
            OtherLayout: The file changes something that is fixed.
        """
        if copies := list(filter(None, self.in_each_region(self.layout_in))):
            # An interrupted command may have left a newer copy in a region that the file lacks.
            others = max(copies, key=lambda one: one.version).leaving(self.cluster)
            copies += filter(None, self.in_each_region(self.layout_in, others))
            self._adopt(max(copies, key=lambda one: one.version))
        else:
            tags = (tags.get(LAYOUT_TAG) for tags in self.in_each_region(self.bucket_tags))
            tag = next(filter(None, tags), None)
            if tag is None or (tag == LAYOUT_MOVED and self.outages):
                return not self.outages
            if tag == LAYOUT_MOVED:
                raise OtherLayout(
                    self.cluster,
                    f"No aws_region of the file has its parameter {self.layout_parameter}. Keep "
                    "one of its regions in the file, or choose another cluster_id.",
                )
            self._adopt(Layout.from_tag(tag))
            self.layout_tag = LAYOUT_MOVED if self.layout.version else tag
        if self.layout.is_changing and not self._may_have_nodes():
            self.layout = self.layout.bootstrapping()
        return True

    def _may_have_nodes(self) -> bool:
        answers = self.in_each_region(lambda one: self.existing(one, "instance"), self.regions)
        names = [found["part"] for answer in answers for found in answer]
        return bool(self.outages) or any(re.fullmatch(r"\w+-\d+", name) for name in names)


def listed(ec2: Any, call: str, result: str, wanted: dict[str, str]) -> list[dict[str, Any]]:
    """Returns the resources from a list of EC2 that match some filters."""
    filters = [{"Name": name, "Values": [value]} for name, value in wanted.items()]
    return list(getattr(ec2, call)(Filters=filters)[result])


def state_of(resource: dict[str, Any]) -> object:
    """Returns the state of an instance or a peering connection. Other resources have none."""
    state = resource.get("State", resource.get("Status"))
    return state.get("Name", state.get("Code")) if isinstance(state, dict) else None
