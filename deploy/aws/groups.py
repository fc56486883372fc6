"""Describes the gateways of a region: an Auto Scaling group behind a Network Load Balancer.

The launch template is created first and removed last. So a region without one has nothing else
either, and a cluster without gateways needs no permissions for the two other services.
"""

from __future__ import annotations

import base64
import time
from collections.abc import Iterator
from functools import partial
from typing import Any

from botocore.exceptions import BotoCoreError, ClientError

from deploy.aws import creation
from deploy.aws.account import RELEASE_TAG, Account, Change, Refused, Step, listed
from deploy.aws.calls import NotReady, exists
from deploy.aws.cluster import HOOK, Gateways, Machine, Region
from deploy.aws.launching import wanted_size

TEMPLATE = "launch-template"
INSTALLATION_S = 300
"""Until then, a new machine may be unhealthy, and its CPU time does not count as load."""
LAUNCH_HOOK = {
    "LifecycleHookName": HOOK,
    "LifecycleTransition": "autoscaling:EC2_INSTANCE_LAUNCHING",
    "HeartbeatTimeout": 900,
    "DefaultResult": "ABANDON",
}
"""Keeps a new machine out of service until its installation reports a gateway that is ready. EC2's
own health check passes on any machine that has booted."""
STALL_S = 1_800
"""A replacement that has made no progress for this long is cancelled."""
POLL_S = 10
REFRESH_ENDS = {"Successful", "Failed", "Cancelled", "RollbackFailed", "RollbackSuccessful"}


def absent(account: Account) -> tuple[Machine, ...]:
    """Returns the gateways of the file that have no template."""
    return tuple(g for g in account.cluster.gateways if not account.existing(g.region, TEMPLATE))


def steps(account: Account) -> Iterator[Step]:
    """Yields everything that makes up the gateways."""
    yield from creation.contents(account, absent(account))
    for gateway in account.cluster.gateways:
        yield from Group(account, gateway.region).steps()


def updates(account: Account) -> Iterator[Change]:
    """Yields the changes that give existing groups the wheel and the settings of the file."""
    for gateway in account.cluster.gateways:
        if gateway not in absent(account):
            stored = creation.contents(account, (gateway,))
            yield from ((step.title, step.do) for step in stored if not step.is_done())
            yield from Group(account, gateway.region).updates()


def removals(account: Account, region: Region) -> Iterator[Change]:
    """Yields the deletions of a region's group with its machines, and of what it has used."""
    for template in account.existing(region, TEMPLATE):
        yield from Group(account, region).removals(template["id"])


def state(account: Account, gateway: Machine) -> tuple[str, bool]:
    """Returns the line of a region's gateways in `status`, and whether enough of them work."""
    group = Group(account, gateway.region)
    place = f"{gateway.name:<16} {gateway.region.aws_region:<16} {gateway.address!s:<15}"
    try:
        found = group.elb.describe_target_health(TargetGroupArn=group.targets_arn())
    except (BotoCoreError, ClientError, NotReady) as error:
        return f"{place} unknown    {error}", False
    states = [one["TargetHealth"]["State"] for one in found["TargetHealthDescriptions"]]
    healthy = states.count("healthy")
    return f"{place} {healthy} of {len(states)} healthy", healthy >= group.wanted.min


class Group:
    """The gateways of one region."""

    def __init__(self, account: Account, region: Region) -> None:
        self.account, self.region = account, region
        self.wanted = region.gateways or Gateways()
        self.name = account.cluster.gateway_group
        self.ec2, self.elb, self.scaling = (
            account.client(service, region) for service in ("ec2", "elbv2", "autoscaling")
        )
        self._own = {"AutoScalingGroupName": self.name}
        self._refresh_id = ""
        self._tags = account.tags(region.gateway.name)

    def steps(self) -> Iterator[Step]:
        """Yields the parts in the order in which they depend on each other."""
        for title, is_done, do in (
            (TEMPLATE, partial(self.account.existing, self.region, TEMPLATE), self._add_template),
            ("target group", self._targets, self._add_targets),
            ("load balancer", self._balancer, self._add_balancer),
            ("listener", self._listeners, self._add_listener),
            ("Auto Scaling group", self._group, self._add_group),
            ("target tracking", self._target_percent, self._track),
        ):
            yield Step(self._title(title), is_done, do)

    def updates(self) -> Iterator[Change]:
        """Yields the changes of the size, the target and the release."""
        if not (group := self._group()):
            return  # `up` creates it
        sizes = {"MinSize": self.wanted.min, "MaxSize": self.wanted.max}
        if any(group[key] != size for key, size in sizes.items()):
            resize = partial(self.scaling.update_auto_scaling_group, **self._own, **sizes)
            yield self._title("size"), resize
        if self._target_percent() != self._percent():
            yield self._title("target tracking"), self._track
        (template,) = self.account.existing(self.region, TEMPLATE)
        wanted = {"resource-id": template["id"], "key": RELEASE_TAG}
        releases = [tag["Value"] for tag in listed(self.ec2, "describe_tags", "Tags", wanted)]
        if releases != [self._release()["Value"]]:
            is_begun = releases == [self._begun()["Value"]]
            # With this token, a repeated step adds no second version to the template.
            token = f"{template['id']}-{template['LatestVersionNumber']}"
            start = partial(self._refresh, template["id"], token, is_begun=is_begun)
            yield self._title("start of the replacement"), start
            yield self._title("rolling replacement"), partial(self._await_refresh, template["id"])

    def removals(self, template: str) -> Iterator[Change]:
        """Yields the deletions of the parts that exist."""
        if self._group():
            yield self._title("end of the Auto Scaling group"), self._remove_group
        if balancer := self._balancer():
            arn = {"LoadBalancerArn": balancer["LoadBalancerArn"]}
            yield self._title("end of the balancer"), partial(self.elb.delete_load_balancer, **arn)
        if targets := self._targets():
            arn = {"TargetGroupArn": targets["TargetGroupArn"]}
            yield self._title("end of the targets"), partial(self.elb.delete_target_group, **arn)
        delete = partial(self.ec2.delete_launch_template, LaunchTemplateId=template)
        yield self._title(f"end of the {TEMPLATE}"), delete

    def targets_arn(self) -> str:
        """Returns the name of the target group for other calls."""
        return str(_shown(self._targets(), "target group")["TargetGroupArn"])

    def _title(self, text: str) -> str:
        return f"{self.region.gateway.name}: {text}"

    def _targets(self) -> Any:
        found = exists(self.elb.describe_target_groups, Names=[self.name])
        return found and found["TargetGroups"][0]

    def _balancer(self) -> Any:
        found = exists(self.elb.describe_load_balancers, Names=[self.name])
        return found and found["LoadBalancers"][0]

    def _listeners(self) -> Any:
        arn = _shown(self._balancer(), "load balancer")["LoadBalancerArn"]
        return self.elb.describe_listeners(LoadBalancerArn=arn)["Listeners"]

    def _group(self) -> Any:
        found = self.scaling.describe_auto_scaling_groups(AutoScalingGroupNames=[self.name])
        return next(iter(found["AutoScalingGroups"]), None)

    def _target_percent(self) -> float | None:
        _shown(self._group(), "Auto Scaling group")
        found = self.scaling.describe_policies(**self._own, PolicyNames=["cpu"])["ScalingPolicies"]
        return found[0]["TargetTrackingConfiguration"]["TargetValue"] if found else None

    def _percent(self) -> float:
        """Returns the target as AWS measures it: as a share of all cores of a machine."""
        types = self.ec2.describe_instance_types(InstanceTypes=[self.account.cluster.instance_type])
        cores = int(types["InstanceTypes"][0]["VCpuInfo"]["DefaultVCpus"])
        return round(self.wanted.core_percent / cores, 2)

    def _release(self) -> dict[str, str]:
        script = creation.installation(self.account, self.region.gateway)
        tags = creation.release_tags(self.account, self.region.gateway, script)
        size = f"{self.account.cluster.instance_type}-{self.account.cluster.disk_gb}"
        return {"Key": RELEASE_TAG, "Value": f"{tags[RELEASE_TAG]}-{size}"}

    def _template(self) -> dict[str, Any]:
        data = creation.launch(self.account, self.region.gateway, wanted_size(self.account))
        (interface,) = data["NetworkInterfaces"]
        del data["MinCount"], data["MaxCount"], interface["PrivateIpAddress"], interface["SubnetId"]
        script = base64.b64encode(data["UserData"].encode()).decode()
        # Without detailed monitoring, the group learns the load only every five minutes.
        return {**data, "UserData": script, "Monitoring": {"Enabled": True}}

    def _add_template(self) -> None:
        self.ec2.create_launch_template(
            LaunchTemplateName=self.name,
            LaunchTemplateData=self._template(),
            TagSpecifications=[{"ResourceType": TEMPLATE, "Tags": [*self._tags, self._release()]}],
        )

    def _add_targets(self) -> None:
        cluster = self.account.cluster
        self.elb.create_target_group(
            Name=self.name,
            Protocol="TCP",  # TLS ends at the gateways, which check the clients' roles
            Port=cluster.grpc_port,
            VpcId=self.account.id_of(self.region, "vpc", self.region.name),
            HealthCheckProtocol="HTTP",
            HealthCheckPort=str(cluster.http_port),
            HealthCheckPath="/readyz",
            HealthCheckIntervalSeconds=10,
            HealthCheckTimeoutSeconds=5,
            HealthyThresholdCount=2,
            Tags=self._tags,
        )

    def _add_balancer(self) -> None:
        subnet = self.account.id_of(self.region, "subnet", self.region.name)
        address = str(self.region.gateway.address)
        self.elb.create_load_balancer(
            Name=self.name,
            Type="network",
            Scheme="internal",
            SubnetMappings=[{"SubnetId": subnet, "PrivateIPv4Address": address}],
            Tags=self._tags,
        )

    def _add_listener(self) -> None:
        self.elb.create_listener(
            LoadBalancerArn=_shown(self._balancer(), "load balancer")["LoadBalancerArn"],
            Protocol="TCP",
            Port=self.account.cluster.grpc_port,
            DefaultActions=[{"Type": "forward", "TargetGroupArn": self.targets_arn()}],
        )

    def _add_group(self) -> None:
        # It keeps EC2's health check: gateways are not ready while the nodes are down, and new
        # machines would not help then.
        self.scaling.create_auto_scaling_group(
            **self._own,
            LaunchTemplate={"LaunchTemplateName": self.name, "Version": "$Latest"},
            MinSize=self.wanted.min,
            MaxSize=self.wanted.max,
            VPCZoneIdentifier=self.account.id_of(self.region, "subnet", self.region.name),
            TargetGroupARNs=[self.targets_arn()],
            DefaultInstanceWarmup=INSTALLATION_S,
            LifecycleHookSpecificationList=[LAUNCH_HOOK],
            Tags=[{**tag, "PropagateAtLaunch": False} for tag in self._tags],
        )

    def _track(self) -> None:
        self.scaling.put_scaling_policy(
            **self._own,
            PolicyName="cpu",
            PolicyType="TargetTrackingScaling",
            TargetTrackingConfiguration={
                "PredefinedMetricSpecification": {
                    "PredefinedMetricType": "ASGAverageCPUUtilization"
                },
                "TargetValue": self._percent(),
            },
        )

    def _begun(self) -> dict[str, str]:
        """Returns the tag during a replacement. It differs from every release, also the old one."""
        return {"Key": RELEASE_TAG, "Value": f"towards-{self._release()['Value']}"}

    def _active_refresh(self) -> Any:
        found = self.scaling.describe_instance_refreshes(**self._own)["InstanceRefreshes"]
        return next((one for one in found if one["Status"] not in REFRESH_ENDS), None)

    def _refresh(self, template: str, token: str, *, is_begun: bool) -> None:
        """Makes AWS replace the gateways, each after its successor is ready."""
        if active := self._active_refresh():
            if active["Status"] != "Cancelling":
                if is_begun:  # by an interrupted run
                    self._refresh_id = active["InstanceRefreshId"]
                    return
                self.scaling.cancel_instance_refresh(**self._own)
            raise NotReady("AWS is cancelling the replacement of an earlier update")
        self.ec2.create_tags(Resources=[template], Tags=[self._begun()])
        self.ec2.create_launch_template_version(
            LaunchTemplateId=template, LaunchTemplateData=self._template(), ClientToken=token
        )
        # Only now: the template of a group without the hook may not complete it.
        self.scaling.put_lifecycle_hook(**self._own, **LAUNCH_HOOK)
        preferences = {"MinHealthyPercentage": 100, "MaxHealthyPercentage": 150}
        started = self.scaling.start_instance_refresh(**self._own, Preferences=preferences)
        self._refresh_id = started["InstanceRefreshId"]

    def _await_refresh(self, template: str) -> None:
        """Blocks until all gateways are replaced.

        Raises:
            Refused: The new gateways do not become ready.
        """
        wanted = {**self._own, "InstanceRefreshIds": [self._refresh_id]}
        progress, deadline = None, 0.0
        while True:
            listed_now = self.scaling.describe_instance_refreshes(**wanted)["InstanceRefreshes"]
            (found,) = _shown(listed_now, "replacement")
            if found["Status"] in REFRESH_ENDS:
                break
            if progress != (progress := found.get("PercentageComplete", 0)):
                deadline = time.monotonic() + STALL_S
            elif time.monotonic() >= deadline:
                self.scaling.cancel_instance_refresh(**self._own)
                break
            time.sleep(POLL_S)
        if found["Status"] != "Successful":
            raise Refused(
                f"{self._title('the new gateways have not become ready')} "
                f"({found.get('StatusReason', found['Status'])}). The old ones that remain still "
                "serve, but the group cannot grow. Look at the system log of a new machine, "
                "correct the cause, and run `update` again."
            )
        self.ec2.create_tags(Resources=[template], Tags=[self._release()])

    def _remove_group(self) -> None:
        if (group := self._group()) and "Status" not in group:  # it has one while it is deleted
            self.scaling.delete_auto_scaling_group(**self._own, ForceDelete=True)


def _shown(found: Any, title: str) -> Any:
    if not found:
        raise NotReady(f"AWS shows no {title} of the gateways")
    return found
