"""`scripts/ec2` against a simulated AWS with three regions.

The simulation has no machines, delays, permissions or quotas. These tests show that each call is
valid, and that the commands can be repeated after a crash. `test_ec2_machines.py` has machines.
"""

from __future__ import annotations

import json
import os
import random
import tomllib
from collections import Counter
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Any

import boto3
import pytest
import requests
from botocore.client import BaseClient
from botocore.exceptions import ClientError
from click.testing import CliRunner, Result
from ec2_account import REGIONS, resources
from moto.server import ThreadedMotoServer
from support.parts import one_in_ci

from deploy.aws.__main__ import main
from deploy.aws.account import Account
from deploy.aws.cluster import RAFT_PORT, read_cluster
from deploy.aws.network import firewall_rules

pytestmark = pytest.mark.slow

EXAMPLE = Path(__file__).resolve().parents[3] / "deploy/aws/cluster.toml"
CRASHES = int(os.environ.get("EC2_CRASHES", "10"))
"""How many crashes to try, spread evenly over all calls. 450 try each call twice."""
UP_CALLS, DOWN_CALLS = 225, 140
"""Calls that both commands make at least, in an account without or with a cluster."""
COMPLETE = "Everything exists. Nothing was changed.\n"


class Crash(BaseException):
    """Somebody killed the program."""


@pytest.fixture(scope="module")
def session() -> Iterator[boto3.Session]:
    """A simulated AWS, and a session that loads the descriptions of the services only once."""
    server = ThreadedMotoServer("127.0.0.1", port=0, verbose=False)
    server.start()
    host, port = server.get_host_and_port()
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("AWS_ENDPOINT_URL", f"http://{host}:{port}")
        patch.setenv("AWS_ACCESS_KEY_ID", "test")
        patch.setenv("AWS_SECRET_ACCESS_KEY", "test")
        patch.setenv("AWS_CONFIG_FILE", os.devnull)
        patch.setenv("MOTO_EC2_LOAD_DEFAULT_AMIS", "false")  # thousands, and slow
        patch.setenv("AWS_EC2_METADATA_DISABLED", "true")
        patch.delenv("AWS_PROFILE", raising=False)
        simulated = boto3.Session()
        simulated.client = cache(simulated.client)  # type: ignore[method-assign]
        yield simulated
    server.stop()


@pytest.fixture
def config(session: boto3.Session, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The example from the guide, and an account without any resources."""
    requests.post(f"{os.environ['AWS_ENDPOINT_URL']}/moto-api/reset", timeout=10)
    monkeypatch.setattr("boto3.Session", lambda: session)
    monkeypatch.setattr("deploy.aws.__main__.PATIENCE_S", 0.0)  # the simulation is never late
    wheel = tomllib.loads(EXAMPLE.read_text(encoding="utf-8"))["wheel"]
    (tmp_path / Path(wheel).name).write_bytes(b"wheel")
    file = tmp_path / "cluster.toml"
    file.write_text(EXAMPLE.read_text(encoding="utf-8").replace("../../dist/", ""), "utf-8")
    return file


def run(command: str, config: Path) -> Result:
    confirmed = {"up": ["--yes", "--no-wait"], "down": ["--yes"]}.get(command, [])
    return CliRunner().invoke(main, [command, "--config", str(config), *confirmed])


def succeed(command: str, config: Path) -> str:
    result = run(command, config)
    assert result.exit_code == 0, result.output
    return result.output


def peerings_in_routes(session: boto3.Session) -> set[str]:
    """Returns the connections to which routes lead. Two routes need each of the three."""
    found = [
        route["VpcPeeringConnectionId"]
        for region in REGIONS
        for table in session.client("ec2", region).describe_route_tables()["RouteTables"]
        for route in table["Routes"]
        if "VpcPeeringConnectionId" in route
    ]
    assert sorted(Counter(found).values()) == [2, 2, 2]
    return set(found)


def crash(command: str, config: Path, place: float, *, executed: bool) -> None:
    """Runs a command that is killed at one of its calls, before or after AWS has executed it."""
    left = int(place * (UP_CALLS if command == "up" else DOWN_CALLS))
    call = BaseClient._make_api_call  # type: ignore[attr-defined]

    def limited(client: BaseClient, operation: str, arguments: dict[str, Any]) -> Any:
        nonlocal left
        left -= 1
        if left < 0:
            if executed:
                call(client, operation, arguments)
            raise Crash
        return call(client, operation, arguments)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(BaseClient, "_make_api_call", limited)
        with pytest.raises(Crash):
            run(command, config)


def test_a_second_up_changes_nothing_and_down_leaves_nothing(
    config: Path, session: boto3.Session
) -> None:
    before = resources(session)
    planned = succeed("plan", config)
    assert resources(session) == before
    created = succeed("up", config)
    assert created.splitlines()[:-1] == planned.splitlines()[: len(created.splitlines()) - 1]
    after = resources(session)
    assert succeed("up", config) == COMPLETE
    assert resources(session) == after
    assert run("status", config).output.count(" running ") == 3
    succeed("down", config)
    assert resources(session) == before
    assert "nothing to remove" in succeed("down", config)
    assert run("status", config).exit_code == 1


@one_in_ci("number", range(CRASHES), 0)
def test_a_crash_at_any_call_leaves_nothing_behind(
    number: int, config: Path, session: boto3.Session, seed: int
) -> None:
    place = (number + random.Random(f"{seed} {number}").random()) / CRASHES
    before = resources(session)
    crash("up", config, place, executed=bool(number % 2))
    succeed("up", config)
    crash("down", config, place, executed=bool(number % 2))
    if number % 4 > 1:
        succeed("up", config)
        assert succeed("up", config) == COMPLETE
        assert peerings_in_routes(session) <= resources(session)
    succeed("down", config)
    assert resources(session) == before


def refuse(patch: pytest.MonkeyPatch, errors: dict[str, tuple[str, str]]) -> None:
    """Makes AWS refuse the first call of some operations."""
    call = BaseClient._make_api_call  # type: ignore[attr-defined]

    def refusing(client: BaseClient, operation: str, arguments: dict[str, Any]) -> Any:
        if operation in errors:
            code, message = errors.pop(operation)
            raise ClientError({"Error": {"Code": code, "Message": message}}, operation)
        return call(client, operation, arguments)

    patch.setattr(BaseClient, "_make_api_call", refusing)


def test_a_step_is_repeated_until_aws_has_finished_the_one_before(
    config: Path, session: boto3.Session, monkeypatch: pytest.MonkeyPatch
) -> None:
    before = resources(session)
    errors = {
        "AddRoleToInstanceProfile": ("NoSuchEntity", ""),
        "AttachInternetGateway": ("InvalidInternetGatewayID.NotFound", ""),
        "AcceptVpcPeeringConnection": ("InvalidStateTransition", ""),
        "RunInstances": ("InvalidParameterValue", "Invalid IAM Instance Profile name"),
        "DetachInternetGateway": ("DependencyViolation", ""),
        "DeleteSubnet": ("DependencyViolation", ""),
    }
    refuse(monkeypatch, errors)
    monkeypatch.setattr("deploy.aws.__main__.PATIENCE_S", 60.0)
    monkeypatch.setattr("deploy.aws.__main__.PAUSE_S", 0.0)
    succeed("up", config)
    assert succeed("up", config) == COMPLETE
    succeed("down", config)
    assert not errors
    assert resources(session) == before


def test_up_waits_while_aws_verifies_a_new_region(
    config: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    refuse(monkeypatch, {"RunInstances": ("PendingVerification", "is being validated")})
    monkeypatch.setattr("deploy.aws.__main__.PATIENCE_S", 600.0)
    monkeypatch.setattr("deploy.aws.__main__.PAUSE_S", 0.0)
    result = run("up", config)
    assert result.exit_code == 0
    assert "is being validated" in result.output


def test_an_error_says_what_was_done_and_what_to_do(
    config: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    refuse(monkeypatch, {"RunInstances": ("InsufficientInstanceCapacity", "no machines left")})
    result = run("up", config)
    assert result.exit_code == 1
    done = result.output.index("Error: ")
    assert "no machines left" in result.output[done:]
    steps = result.output[:done].count("\n")
    assert f"Before this, {steps} steps were finished" in result.output[done:]
    assert "Repeat the command to continue" in result.output[done:]
    assert succeed("up", config).count("instance ") == 3


def with_one_region(config: Path, setting: str) -> None:
    text = config.read_text("utf-8").replace(f"# {setting} =", f"{setting} =")
    config.write_text(text[: text.index('[[regions]]\nname = "us"')], "utf-8")


def stand_in_for_refreshes(groups: Any, monkeypatch: pytest.MonkeyPatch) -> tuple[list, dict]:
    """Returns the refreshes, the latest first, and the status that the next one gets."""
    refreshes: list[dict[str, str]] = []
    outcome = {"Status": "Successful"}

    def start(**call: str) -> dict[str, str]:
        (hook,) = groups.describe_lifecycle_hooks(
            AutoScalingGroupName=call["AutoScalingGroupName"]
        )["LifecycleHooks"]
        assert hook["DefaultResult"] == "ABANDON"
        refreshes.insert(0, {"InstanceRefreshId": str(len(refreshes)), **outcome})
        return refreshes[0]

    stand_ins = {
        "start_instance_refresh": start,
        "describe_instance_refreshes": lambda **_: {
            "InstanceRefreshes": [*map(dict, refreshes[:1])]
        },
        "cancel_instance_refresh": lambda **_: refreshes[0].update(Status="Cancelled"),
    }
    for name, stand_in in stand_ins.items():
        monkeypatch.setattr(groups, name, stand_in)
    monkeypatch.setattr("deploy.aws.groups.STALL_S", 0)
    monkeypatch.setattr("deploy.aws.groups.POLL_S", 0)
    return refreshes, outcome


def test_gateways_follow_the_file_and_leave_nothing_behind(
    config: Path, session: boto3.Session, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The simulation cannot replace the machines of a group, so those calls have stand-ins."""
    ec2, elb, groups = (session.client(one, REGIONS[0]) for one in ("ec2", "elbv2", "autoscaling"))
    refreshes, outcome = stand_in_for_refreshes(groups, monkeypatch)
    monkeypatch.setattr(Account, "_client", lambda _, *where: session.client(*where))

    def update(old: str = "", new: str = "", status: int = 0) -> str:
        config.write_text(config.read_text("utf-8").replace(old, new), "utf-8")
        result = CliRunner().invoke(main, ["update", "--config", str(config), "--yes"])
        assert result.exit_code == status, result.output
        return result.output

    def target() -> float:
        (policy,) = groups.describe_policies()["ScalingPolicies"]
        return float(policy["TargetTrackingConfiguration"]["TargetValue"])

    before = resources(session)
    with_one_region(config, "gateways")
    succeed("up", config)
    assert succeed("up", config) == COMPLETE
    (group,) = groups.describe_auto_scaling_groups()["AutoScalingGroups"]
    (listener,) = elb.describe_listeners(
        LoadBalancerArn=elb.describe_load_balancers()["LoadBalancers"][0]["LoadBalancerArn"]
    )["Listeners"]
    assert [listener["DefaultActions"][0]["TargetGroupArn"]] == group["TargetGroupARNs"]
    assert (len(group["Instances"]), group["MaxSize"], target()) == (2, 10, 30), "of two cores"
    assert "terminate" not in update("max = 10, core_percent = 60", "max = 5, core_percent = 50")
    (group,) = groups.describe_auto_scaling_groups()["AutoScalingGroups"]
    assert (group["MaxSize"], target(), refreshes) == (5, 25, [])
    monkeypatch.setattr("deploy.aws.machines.stale", lambda _: ())
    next(config.parent.glob("*.whl")).write_bytes(b"another wheel")
    assert ["rolling replacement" in update("", "") for _ in range(2)] == [True, False]

    # New gateways that never become ready fail the update, whether AWS gives up or not.
    next(config.parent.glob("*.whl")).write_bytes(b"a broken wheel")
    for outcome["Status"], end in (("Failed", "Failed"), ("InProgress", "Cancelled")):
        assert "have not become ready" in update(status=1)
        assert refreshes[0]["Status"] == end
    # The template has the broken wheel, so going back to the last good one is a change too.
    next(config.parent.glob("*.whl")).write_bytes(b"another wheel")
    outcome["Status"] = "Successful"
    assert "rolling replacement" in update()
    succeed("down", config)
    assert resources(session) == before
    assert not ec2.describe_launch_templates()["LaunchTemplates"]
    assert not elb.describe_load_balancers()["LoadBalancers"]
    assert not elb.describe_target_groups()["TargetGroups"]
    assert not groups.describe_auto_scaling_groups()["AutoScalingGroups"]


def test_shards_get_free_addresses_and_only_retired_ones_are_removed(
    config: Path, session: boto3.Session, monkeypatch: pytest.MonkeyPatch
) -> None:
    def shard(*words: str) -> str:
        command = ["shard", "--config", str(config), "--no-wait", *words]
        return CliRunner().invoke(main, command).output.splitlines()[-1]

    assert "Set `sharded = true`" in shard("start", "s2")
    with_one_region(config, "sharded")
    succeed("up", config)
    assert [shard("start", "s2") for _ in range(2)] == ["10.213.1.132:7600"] * 2
    before = resources(session)
    assert shard("start", "s3") == "10.213.1.133:7600"
    assert succeed("up", config) == COMPLETE
    stored = session.client("ssm", REGIONS[0]).get_parameter(
        Name="/rendezvous/shop/s3-eu-1/settings.toml", WithDecryption=True
    )
    (member,) = tomllib.loads(stored["Parameter"]["Value"])["members"]
    assert (member["name"], member["raft_address"]) == ("s3-eu-1", "10.213.1.133:7602")
    listed = {"name": "s3", "state": "retiring"}
    monkeypatch.setattr("deploy.aws.machines.run", lambda *_: json.dumps({"shards": [listed]}))
    assert "s3 is retiring, and nothing was changed" in shard("stop", "s3")
    listed["state"] = "retired"
    shard("stop", "s3")
    assert resources(session) == before
    assert not list(config.parent.glob("certs/s3-*"))


def test_only_members_reach_the_raft_port(config: Path) -> None:
    rules = firewall_rules(Account(read_cluster(config)))
    (raft,) = [rule for rule in rules if rule["FromPort"] <= RAFT_PORT <= rule["ToPort"]]
    assert [source["CidrIp"] for source in raft["IpRanges"]] == [
        "10.213.1.10/32",
        "10.213.2.10/32",
        "10.213.3.10/32",
    ]


def test_plan_adds_up_the_prices_of_aws(config: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    call = BaseClient._make_api_call  # type: ignore[attr-defined]

    def priced(client: BaseClient, operation: str, arguments: dict[str, Any]) -> Any:
        if operation != "GetProducts":
            return call(client, operation, arguments)
        is_disk = any(wanted["Value"] == "gp3" for wanted in arguments["Filters"])
        price = {"pricePerUnit": {"USD": "0.1000000000" if is_disk else "0.0200000000"}}
        offer = {"priceDimensions": {"A.B.C": price}}
        return {"PriceList": [json.dumps({"terms": {"OnDemand": {"A.B": offer}}})]}

    monkeypatch.setattr(BaseClient, "_make_api_call", priced)
    # Each region: 730 hours of a machine (0.02) and an address (0.005), and 20 GB of disk.
    assert "about 60.75 USD per month" in succeed("plan", config)


def test_a_file_that_does_not_fit_the_cluster_is_refused(config: Path) -> None:
    succeed("up", config)
    revocations = config.parent / "certs/ca.crl"
    kept = revocations.rename(config.parent / "kept.crl")
    result = run("up", config)
    assert (result.exit_code, "ca.crl is missing" in result.output) == (1, True)
    assert not revocations.exists()
    kept.rename(revocations)
    (config.parent / "certs").rename(config.parent / "elsewhere")
    result = run("up", config)
    assert result.exit_code == 1
    assert "is not the authority that has signed the certificate of eu-1" in result.output

    text = config.read_text(encoding="utf-8")
    config.write_text(text.replace("10.213.3.0/24", "10.213.4.0/24"), encoding="utf-8")
    for command in ("up", "down"):
        result = run(command, config)
        assert result.exit_code == 1
        assert "exists with another layout, and nothing was changed" in result.output
    config.write_text(text, encoding="utf-8")


@pytest.mark.parametrize(
    ("old", "new", "problem"),
    [
        ('"10.213.2.0/24"', '"10.213.1.0/25"', "the networks of eu and us overlap"),
        ('"10.213.2.0/24"', '"8.8.8.0/24"', "regions[1]: network: 8.8.8.0/24 is not"),
        ('"us-east-1"', '"eu-central-1"', "regions: us (eu-central-1) is there twice"),
        ("disk_gb", "disk_bg", "disk_bg: no such setting; did you mean disk_gb"),
        (".whl", ".zip", "does not exist, and nothing was changed"),
    ],
)
def test_a_mistake_in_the_file_is_named(config: Path, old: str, new: str, problem: str) -> None:
    config.write_text(config.read_text(encoding="utf-8").replace(old, new), encoding="utf-8")
    result = run("up", config)
    assert result.exit_code == 1
    assert problem in result.output
