"""`scripts/ec2` when something is broken, and with networks, dashboards and roles."""

from __future__ import annotations

import base64
import hashlib
import json
import os
import re
import shutil
import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Any, get_args

import boto3
import pytest
from dashboards_machine import DashboardsMachine
from ec2_account import interruptions, resources
from ec2_faults import EU, IN_EU, IN_US, MONITOR, TOP, US, Faults, empty_account, refusal, watch

from deploy.aws import creation, credentials, dashboards, machines
from deploy.aws.account import Account
from deploy.aws.calls import NotReady
from deploy.aws.cluster import Cluster, read_cluster
from rendezvous_raft.base.settings.node import NodeConfig
from rendezvous_raft.base.settings.toml import to_toml
from rendezvous_raft.tls.identity import identify

pytestmark = pytest.mark.slow


@pytest.fixture
def aws(tmp_path: Path) -> Iterator[Faults]:
    with empty_account(tmp_path) as faults:
        yield faults


def test_replace_terminates_nothing_that_it_cannot_create_or_spare(aws: Faults) -> None:
    aws.up(TOP + IN_EU + "nodes = 5\nnon_voters = 1\n")
    before = aws.instances(EU)
    (aws.config.parent / "a.whl").unlink()
    aws.refuses("replace eu-1 --yes", "a.whl does not exist")
    aws.write("a.whl", "another wheel")
    aws.refuses("replace eu-1 --yes", "is not the wheel that the machines run")
    aws.write("cluster.toml", TOP + IN_EU + "nodes = 5\nnon_voters = 1\n" + MONITOR)
    aws.refuses("up --yes", "is not the wheel that the machines run")
    aws.write("cluster.toml", TOP + IN_EU + "nodes = 5\nnon_voters = 1\n")
    aws.write("a.whl", "wheel")
    aws.answers["RunInstances"] = refusal("UnauthorizedOperation")
    aws.refuses("replace eu-1 --yes", "UnauthorizedOperation")
    aws.answers.clear()

    # Neither the non-voter nor a node that the report leaves out counts.
    aws.health = {"eu-2": "no answer", "eu-3": None}
    aws.refuses("replace eu-1 --yes", "only 2 of 5 voters are healthy")
    status = aws.run("status")
    assert status.exit_code == 1
    assert status.output.count(" healthy\n") == 4

    aws.health = {"eu-2": "no answer"}
    aws.refuses("rolling-restart --yes", "eu-2: no answer")
    assert not [given for _, given in aws.calls if "systemctl" in str(given)]
    aws.succeed("replace eu-1 --yes")
    after = {address: one["InstanceId"] for address, one in aws.instances(EU).items()}
    assert [a for a, one in before.items() if after[a] != one["InstanceId"]] == ["10.0.1.10"]

    settings = tomllib.loads(aws.secret("eu-6/settings.toml"))
    members = NodeConfig.model_validate(settings).members
    assert [member.name for member in members if member.non_voter] == ["eu-6"]

    # A voter that is still catching up does not count either. One with a full state does.
    aws.standings["eu-3"] = "joining"
    aws.refuses("replace eu-1 --yes", "only 2 of 5 voters are healthy")
    aws.standings["eu-3"], aws.memory_problem = "voter", "the state is full"
    assert aws.run("status").output.count("the state is full") == 5
    aws.succeed("replace eu-1 --yes")


def test_the_other_regions_can_be_operated_while_the_first_is_down(aws: Faults) -> None:
    aws.up(TOP + IN_EU + IN_US + "nodes = 4\n")
    aws.down = {EU}
    aws.health = {"eu-1": "no answer"}
    status = aws.run("status")
    assert status.exit_code == 1
    assert f"{EU} does not list its machines" in status.output
    assert status.output.count(" healthy\n") == 4
    logs = aws.run("logs")
    assert logs.exit_code == 1
    assert f"No log of eu-1 in {EU}" in logs.output
    assert "us-4 |" in logs.output
    for line in ("up --yes", "update --yes", "replace eu-1 --yes"):
        aws.refuses(line, f"{EU} does not answer")
    assert "us-1: terminate" in aws.succeed("replace us-1 --yes")

    result = aws.run("down --yes")
    assert result.exit_code == 1
    assert f"Parts of the cluster remain:\n  {EU}" in result.output
    assert not aws.instances(US)
    aws.down.clear()
    aws.succeed("down --yes")
    assert not aws.client("s3", US).list_buckets()["Buckets"]


@pytest.mark.parametrize("interrupted", [False, True])
def test_a_command_for_a_frozen_machine_is_cancelled(
    aws: Faults, monkeypatch: pytest.MonkeyPatch, interrupted: bool
) -> None:
    def pending(_: object) -> dict[str, str]:
        if interrupted:
            raise KeyboardInterrupt
        return {"Status": "Pending"}

    aws.up(TOP + IN_EU)
    aws.answers["GetCommandInvocation"] = pending
    monkeypatch.setattr(machines, "REPORT_S", -10_000)  # the deadline has passed
    result = aws.run("rolling-restart --yes")
    assert result.exit_code == 1
    assert ("Aborted" if interrupted else "eu-1: no answer within") in result.output
    assert dict(aws.calls)["SendCommand"]["TimeoutSeconds"] == 30
    assert aws.calls[-1][0] == "CancelCommand"


def test_an_error_of_the_health_check_is_not_healthy(aws: Faults) -> None:
    aws.up(TOP + IN_EU)
    account = Account(read_cluster(aws.config))
    for output in ('{"error": "denied"}', '{"members": []}', "{", "installing", " "):
        answer = {"Status": "Success", "StandardOutputContent": output}
        aws.answers["GetCommandInvocation"] = lambda _, answer=answer: answer
        with pytest.raises(NotReady):
            machines.check(account, account.cluster.members[0])


def test_monitors_may_read_what_they_watch_and_down_removes_their_roles(aws: Faults) -> None:
    def allowed() -> set[tuple[str, str]]:
        found = iam.get_role_policy(**role, PolicyName="machine")["PolicyDocument"]["Statement"]
        return {(a, r) for one in found for a in one["Action"] for r in one["Resource"]}

    iam, role = aws.client("iam", EU), {"RoleName": "rendezvous-shop-eu-monitor-1"}
    image = ("s3:GetObject", "arn:aws:s3:::images/*")
    aws.write("watches.toml", watch("images", "s3://images"))
    aws.up(TOP + IN_EU + MONITOR)
    assert {image, ("s3:ListBucket", "arn:aws:s3:::images")} <= allowed()
    owners = {a.get("ExpectedBucketOwner") for n, a in aws.calls if "Bucket" in a and n[0] != "C"}
    assert owners == {"123456789012"}  # only CreateBucket cannot name the owner

    aws.write("watches.toml", watch("posts", f"dynamodb://posts?region={EU}"))
    assert "Nothing was changed" in aws.succeed("up --yes --no-wait")
    aws.succeed("update --yes")
    assert ("dynamodb:BatchGetItem", f"arn:aws:dynamodb:{EU}:123456789012:table/posts") in allowed()
    assert image not in allowed()
    monitor = identify(aws.secret("eu-monitor-1/machine.pem").encode(), "shop")
    assert (monitor.role, monitor.services, monitor.regions) == ("monitor", {"posts"}, {"eu"})

    statement = {"Effect": "Allow", "Action": "s3:GetObject", "Resource": "*"}
    text = json.dumps({"Version": "2012-10-17", "Statement": [statement]})
    theirs = iam.create_policy(PolicyName="theirs", PolicyDocument=text)["Policy"]["Arn"]
    iam.attach_role_policy(**role, PolicyArn=theirs)
    subnet = aws.instances(EU)["10.0.1.10"]["SubnetId"]
    ec2 = aws.client("ec2", EU)
    other = ec2.create_network_interface(SubnetId=subnet)["NetworkInterface"]["NetworkInterfaceId"]
    aws.refuses("down --yes", other)
    ec2.delete_network_interface(NetworkInterfaceId=other)
    aws.succeed("down --yes")
    assert not iam.list_roles()["Roles"]
    assert iam.get_policy(PolicyArn=theirs)["Policy"]["AttachmentCount"] == 0


def test_the_files_of_a_watch_reach_the_monitor_and_no_key_is_in_the_bucket(aws: Faults) -> None:
    aws.write("bundle.pem", "authority\n" * 2_000)
    aws.write("own.key", "secret" * 2_000)
    aws.write("watches.toml", watch("s", "postgres://db/s?sslrootcert=bundle.pem&sslkey=own.key"))
    aws.write("cluster.toml", TOP + IN_EU + MONITOR)
    aws.refuses("up --yes --no-wait", "the secret file own.key")
    aws.write("own.key", "secret")
    aws.up(TOP + IN_EU + MONITOR)
    assert "sslkey=/etc/rendezvous/files/2-own.key" in aws.secret("eu-monitor-1/settings.toml")
    assert aws.secret("eu-monitor-1/files/2-own.key") == "secret"
    stored = [one["Key"] for name, one in aws.calls if name == "PutObject"]
    assert [key.rpartition("/")[2] for key in stored if "/files/" in key] == ["1-bundle.pem"]
    script = [one["UserData"] for name, one in aws.calls if name == "RunInstances"][-1]
    assert len(base64.b64decode(script)) < 15_000  # AWS allows 16 KB, also for a gateway


def test_a_missing_file_of_a_watch_gets_one_warning(aws: Faults) -> None:
    aws.write("watches.toml", watch("s", "postgres://db/s?sslrootcert=bundle.pem"))
    aws.write("cluster.toml", TOP + IN_EU + MONITOR.replace("1", "2"))
    assert aws.succeed("plan").count("watches.toml names bundle.pem, which is not copied") == 1
    aws.write("bundle.pem", "authority")
    assert "warning" not in aws.succeed("plan")


def test_only_a_new_cluster_enforces_roles_by_itself(
    aws: Faults, monkeypatch: pytest.MonkeyPatch
) -> None:
    def update(line: str) -> object:
        aws.write("cluster.toml", line + TOP + IN_EU + MONITOR)
        aws.succeed("update --yes")
        return tomllib.loads(aws.secret("eu-1/settings.toml")).get("authorization")

    def role(name: str) -> object:
        return identify(aws.secret(name).encode(), "shop").role

    with monkeypatch.context() as patch:  # as a release without roles creates it
        patch.setattr("deploy.aws.__main__.settle_authorization", lambda _: None)
        aws.up(TOP + IN_EU + MONITOR)
    assert update("") is None
    assert role("eu-monitor-1/machine.pem") is None
    aws.write("cluster.toml", 'authorization = "enforce"\n' + TOP + IN_EU + MONITOR)
    aws.refuses("update --yes", 'authorization = "audit" first')
    assert update('authorization = "audit"\n') == "audit"
    assert role("eu-monitor-1/machine.pem") == "monitor"
    assert role("eu-1/machine-operator.pem") == "operator"
    assert update("") == "audit"
    assert update('authorization = "enforce"\n') == "enforce"

    aws.succeed("down --yes")
    aws.up(TOP + IN_EU)
    assert update("") == "enforce"
    aws.client("ssm", EU).delete_parameter(Name="/rendezvous/shop/eu-1/settings.toml")
    aws.refuses("update --yes", "Set `authorization` in the file")


def routes(ec2: Any, vpc: str) -> list[set[str]]:
    tables = ec2.describe_route_tables(Filters=[{"Name": "vpc-id", "Values": [vpc]}])["RouteTables"]
    return [{route["DestinationCidrBlock"] for route in table["Routes"]} for table in tables]


def connected(vpc: str, more: str = "") -> str:
    return f'[[vpcs]]\nid = "{vpc}"\naws_region = "{US}"\n{more}'


def test_the_network_of_an_application_is_connected_and_left_as_it_was(aws: Faults) -> None:
    def admitted() -> set[int]:
        groups = aws.client("ec2", EU).describe_security_groups()["SecurityGroups"]
        rules = [rule for group in groups for rule in group["IpPermissions"]]
        return {r["FromPort"] for r in rules for s in r["IpRanges"] if s["CidrIp"] == block}

    ec2, block = aws.client("ec2", US), "10.8.0.0/16"
    vpc = ec2.create_vpc(CidrBlock=block)["Vpc"]["VpcId"]
    table = ec2.create_route_table(VpcId=vpc)["RouteTable"]["RouteTableId"]
    gateway = ec2.create_internet_gateway()["InternetGateway"]["InternetGatewayId"]
    ec2.create_route(RouteTableId=table, DestinationCidrBlock="10.0.0.0/8", GatewayId=gateway)
    before = routes(ec2, vpc)
    aws.up(TOP + IN_EU + IN_US + connected(vpc, "http = true\n"))
    assert routes(ec2, vpc) == [table | {"10.0.1.0/24", "10.0.2.0/24"} for table in before]
    for region, address in ((EU, "10.0.1.10"), (US, "10.0.2.10")):
        (main_table,) = routes(aws.client("ec2", region), aws.instances(region)[address]["VpcId"])
        assert block in main_table
    assert admitted() == {7600, 7601}
    assert "Nothing was changed" in aws.succeed("up --yes --no-wait")

    for rest, ports in ((connected(vpc), {7600}), ("", set())):
        aws.write("cluster.toml", TOP + IN_EU + IN_US + rest)
        aws.succeed("update --yes")
        assert admitted() == ports
    assert routes(ec2, vpc) == before

    aws.up(TOP + IN_EU + IN_US + connected(vpc, f'route_tables = ["{table}"]\n'))
    assert sum("10.0.1.0/24" in table for table in routes(ec2, vpc)) == 1
    aws.write("cluster.toml", TOP + IN_EU + IN_US)  # `down` does not need the entry
    aws.succeed("down --yes")
    assert routes(ec2, vpc) == before


def test_no_route_is_created_before_its_connection_is_active(aws: Faults) -> None:
    vpc = aws.client("ec2", US).create_vpc(CidrBlock="10.8.0.0/16")["Vpc"]["VpcId"]
    aws.answers["AcceptVpcPeeringConnection"] = lambda _: {}
    for rest in (connected(vpc), IN_US):
        aws.write("cluster.toml", TOP + IN_EU + rest)
        assert ", not active" in aws.run("up --yes --no-wait").output
        assert not [a for n, a in aws.calls if n == "CreateRoute" and "GatewayId" not in a]
        aws.succeed("down --yes")


def test_up_waits_for_a_late_route_table(aws: Faults, monkeypatch: pytest.MonkeyPatch) -> None:
    late = [{"RouteTables": []}] * 3
    aws.answers["DescribeRouteTables"] = lambda _: late.pop() if late else None
    monkeypatch.setattr("deploy.aws.__main__.PATIENCE_S", 600.0)
    name = "a" * 32
    aws.up(TOP.replace("shop", name) + IN_EU.replace('"eu"', '"northamerica"') + MONITOR)
    assert not late
    assert max(len(given["RoleName"]) for _, given in aws.calls if "RoleName" in given) == 64
    reserved = [a["Cidr"] for n, a in aws.calls if n == "CreateSubnetCidrReservation"]
    assert reserved == ["10.0.1.16/29", "10.0.1.24/30", "10.0.1.8/29"]


def test_plan_refuses_what_aws_would(aws: Faults) -> None:
    ec2 = aws.client("ec2", US)
    one, equal, wide = (
        ec2.create_vpc(CidrBlock=block)["Vpc"]["VpcId"]
        for block in ("10.8.0.0/16", "10.8.0.0/24", "10.0.0.0/16")
    )
    table = ec2.create_route_table(VpcId=equal)["RouteTable"]["RouteTableId"]
    gateway = ec2.create_internet_gateway()["InternetGateway"]["InternetGatewayId"]
    ec2.create_route(RouteTableId=table, DestinationCidrBlock="10.0.1.0/25", GatewayId=gateway)
    for text, reason in {
        IN_EU + connected(wide): f"10.0.0.0/16 of {wide} overlaps with 10.0.1.0/24",
        IN_EU + connected(one) + connected(equal): f"overlaps with 10.8.0.0/16 of {one}",
        IN_EU + connected(equal): f"{table} of {equal} has a route to 10.0.1.0/25",
        IN_EU + connected("vpc-00000000"): "owns no vpc-00000000",
        IN_EU + connected(one, 'route_tables = ["rtb-1"]'): "has no route table rtb-1",
        IN_EU + "nodes = 0\nnon_voters = 1": "at least one node must vote",
        IN_EU + '[dashboards]\nregion = "us"': "no region has the name 'us'",
        'tags = { owner = "a&b" }\n' + IN_EU: "tags: AWS refuses 'owner'",
        "grpc_port = 7601\n" + IN_EU: "must differ",
        'instance_type = "t0.tiny"\n' + IN_EU: "no machines of type t0.tiny",
    }.items():
        aws.write("cluster.toml", TOP + text)
        aws.refuses("plan", reason)
    aws.write("cluster.toml", TOP + IN_EU + MONITOR)
    tables = '", "'.join(f"dynamodb://t{n}?region={EU}" for n in range(50))
    for text, reason in {
        "".join(watch(f"s{n}", "redis://10.0.1.200") for n in range(99)): "at most 8192",
        watch("a", tables) + watch("b", tables.replace("//t", "//u")): "AWS allows 10240",
        watch("posts", "dynamodb://posts"): "dynamodb://NAME?region=REGION",
        watch("images", "s3://images:80"): "s3://NAME?region=REGION",
    }.items():
        aws.write("watches.toml", text)
        aws.refuses("plan", reason)
    aws.answers["GetBucketTagging"] = refusal("AccessDenied")
    aws.refuses("plan", "another account owns it")


def test_plan_names_the_most_that_cpu_credits_cost(aws: Faults) -> None:
    def product(usage: str, usd: str) -> str:
        terms = {"OnDemand": {"A": {"priceDimensions": {"B": {"pricePerUnit": {"USD": usd}}}}}}
        return json.dumps({"product": {"attributes": {"usagetype": usage}}, "terms": terms})

    prices = [product("EUC1-CPUCredits:t3", "0.05"), product("EUC1-CPUCredits:t4g", "0.04")]
    aws.answers["GetProducts"] = lambda _: {"PriceList": prices}
    aws.write("cluster.toml", TOP + IN_EU)
    assert "CPU credits (at most 58.40 USD)" in aws.succeed("plan")  # 2 CPUs for 730 hours


@pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")
def test_the_dashboards_install_only_checked_files_and_listen_on_loopback(
    aws: Faults, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Runs the installation with stand-ins for the downloads, and the real promtool."""
    if not (promtool := shutil.which("promtool")) and not os.environ.get("CI"):
        pytest.skip("needs promtool")
    aws.up(TOP + IN_EU + MONITOR + '[dashboards]\nregion = "eu"\nalertmanagers = ["am:9093"]\n')
    tags = {tag["Key"] for tag in aws.instances(EU)["10.0.1.25"]["Tags"]}
    assert "rendezvous-role" not in tags
    opened = [a["IpPermissions"] for n, a in aws.calls if n == "AuthorizeSecurityGroupIngress"]
    assert {rule["ToPort"] for rules in opened for rule in rules} == {7600, 7601, 7602}
    assert "AWS-StartPortForwardingSession" in aws.succeed("up --yes")
    account = Account(read_cluster(aws.config))
    assert not credentials.secret_names(account, account.cluster.machines[-1])

    machine = DashboardsMachine(tmp_path, account, str(promtool))
    assert "archive: FAILED" in machine.install().stderr
    machine.trust_archive(monkeypatch)
    done = machine.install()
    assert done.returncode == 0, done.stderr
    files = machine.files()
    assert "listen-address=127.0.0.1:9090\n" in files["systemd/system/prometheus.service"]
    grafana = files["systemd/system/grafana-server.service.d/rendezvous.conf"]
    assert "HTTP_ADDR=127.0.0.1\n" in grafana
    assert "url: http://127.0.0.1:9090" in files["grafana/provisioning/datasources/prometheus.yaml"]
    assert "grafana/provisioning/dashboards/overview.json" in files
    assert "prometheus/rules/rendezvous.yml" in files
    (job,) = json.loads(files["prometheus/prometheus.yml"])["scrape_configs"]
    targets = {one["labels"]["node"]: one["targets"] for one in job["static_configs"]}
    assert targets == {"eu-1": ["10.0.1.10:7601"], "eu-monitor-1": ["10.0.1.20:7601"]}

    (tmp_path / "bucket/prometheus/prometheus.yml").write_text("{}", encoding="utf-8")
    done = machine.install()
    assert done.returncode != 0
    assert "prometheus.yml: FAILED" in done.stderr


@pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")
def test_a_failed_installation_of_the_dashboards_leaves_the_previous_one_running(
    aws: Faults, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    aws.write("cluster.toml", TOP + IN_EU + '[dashboards]\nregion = "eu"\n')
    machine = DashboardsMachine(tmp_path, Account(read_cluster(aws.config)), "/bin/true")
    machine.trust_archive(monkeypatch)

    def fail(**values: str) -> str:
        with monkeypatch.context() as patch:
            for name, value in values.items():
                patch.setitem(dashboards.VERSIONS, name, value)
            done = machine.install()
        assert done.returncode != 0
        return done.stderr

    assert "changes are undone" in fail(prometheus_version="unready")
    assert set(machine.files()) == {"package"}
    assert machine.install().returncode == 0
    working = machine.files()
    assert working.keys() >= {"enabled", "running-9090", "running-3000"}
    for values, reason in [
        ({"prometheus_version": "unready"}, ":9090/-/ready is not ready"),
        ({"grafana_version": "unready"}, ":3000/api/health is not ready"),
        ({"prometheus_version": "unstartable"}, "changes are undone"),
        ({"grafana_version": "unknown"}, "changes are undone"),
    ]:
        assert reason in fail(**values)
        assert machine.files() == working

    # A run that is killed cannot undo anything, so the next failure must go back past it.
    fail(prometheus_version="unready-killed")
    assert machine.files() != working
    fail(grafana_version="unready")
    assert machine.files() == working


def zones(aws: Faults, region: str) -> list[str]:
    return [one["Placement"]["AvailabilityZone"] for one in aws.instances(region).values()]


def test_up_adds_members_in_other_zones_and_only_update_removes_them(aws: Faults) -> None:
    aws.write("cluster.toml", TOP + IN_EU)
    aws.refuses("update --yes", "has no quorum without eu-1")
    aws.up(TOP + IN_EU)
    aws.write("cluster.toml", 'instance_type = "t4g.large"\n' + TOP + IN_EU)
    aws.refuses("update --yes", "would lose its quorum or its data")

    aws.write("cluster.toml", TOP + IN_EU + "nodes = 3\n")
    aws.refuses("replace eu-1 --yes", "Run `update` first")
    assert "eu-3: add as a voter" in aws.succeed("plan")
    with interruptions(lambda title: "instance eu-3" in title):
        aws.run("up --yes")
    assert "no healthy member of the file has the data" in aws.run("replace eu-1 --yes").output
    assert "TerminateInstances" not in dict(aws.calls)
    assert "Run `update` for" in aws.succeed("up --yes")
    assert len(set(zones(aws, EU))) == len(aws.standings) == 3

    aws.write("cluster.toml", TOP + IN_EU + "nodes = 2\n")
    aws.refuses("update", "eu-3: remove from the cluster")  # nobody answers the question
    aws.health = {"eu-2": "no answer"}
    aws.refuses("update --yes", "to keep the quorum (eu-2: no answer)")
    aws.health = {"eu-3": "no answer"}
    aws.succeed("up --yes")
    assert len(aws.standings) == 3
    aws.succeed("update --yes")
    assert len(zones(aws, EU)) == len(aws.standings) == 2
    assert "Everything exists." in aws.succeed("plan")


def ways_in(aws: Faults, region: str) -> set[str]:
    """Returns the sources that a region admits, and the networks to which it has routes."""
    ec2 = aws.client("ec2", region)
    groups = ec2.describe_security_groups()["SecurityGroups"]
    sources = {s["CidrIp"] for g in groups for rule in g["IpPermissions"] for s in rule["IpRanges"]}
    (table,) = routes(ec2, next(iter(aws.instances(region).values()))["VpcId"])
    return sources | {f"route {block}" for block in table}


@pytest.mark.long(reason="repeats `update` once for each of its steps")
@pytest.mark.timeout(900)
def test_a_region_comes_and_goes_although_every_step_is_interrupted(aws: Faults) -> None:
    def update(text: str) -> None:
        aws.write("cluster.toml", TOP + text + connected(vpc))
        with interruptions(lambda title: "secret" not in title) as titles:
            while (result := aws.run("update --yes")).exit_code:
                assert "Aborted" in result.output, result.output
        assert len(titles) > 10
        assert "Everything exists." in aws.succeed("plan")

    def state() -> object:
        return resources(boto3.Session(), (EU, US)), ways_in(aws, EU), routes(ec2, vpc)

    ec2 = aws.client("ec2", US)
    vpc = ec2.create_vpc(CidrBlock="10.8.0.0/16")["Vpc"]["VpcId"]
    aws.up(TOP + IN_EU + connected(vpc))
    before = state()
    update(IN_US + "nodes = 0\nnon_voters = 1\n" + IN_EU)  # the order means nothing
    assert aws.standings == {"eu-1": "voter", "us-1": "non-voter"}
    assert ways_in(aws, EU) >= {"10.0.2.10/32", "10.0.2.0/24", "route 10.0.2.0/24"}
    update(IN_EU)
    assert (aws.standings, state()) == ({"eu-1": "voter"}, before)


@pytest.mark.parametrize("last", ["update", pytest.param("down", marks=pytest.mark.long)])
def test_the_first_region_can_leave_while_it_is_down(aws: Faults, last: str) -> None:
    before = resources(boto3.Session(), (EU, US))
    aws.up(TOP + IN_EU + IN_US + "nodes = 3\n")
    aws.down, aws.health = {EU}, {"eu-1": "no answer"}
    aws.write("cluster.toml", TOP + IN_US + "nodes = 3\n")
    assert "Repeat the command" in aws.run("update --yes").output
    assert list(aws.standings) == ["us-1", "us-2", "us-3"]
    aws.down.clear()
    aws.succeed(f"{last} --yes")
    assert not aws.instances(EU)
    aws.succeed("down --yes")
    assert resources(boto3.Session(), (EU, US)) == before


def keys_of(model: Any, prefix: str = "") -> Iterator[str]:
    for name, field in model.model_fields.items():
        tables = [one for one in get_args(field.annotation) if hasattr(one, "model_fields")]
        yield from keys_of(tables[0], f"{prefix}{name}.") if tables else [prefix + name]


CHANGED_KEYS = {
    "cluster_id": ("other", "bucket rendezvous-other"),
    "wheel": ("b.whl", "eu-1: install"),
    "certificates": ("elsewhere", "is not the authority"),
    "instance_type": ("t4g.large", "eu-1: terminate, to change instance_type.*rolling replacement"),
    "disk_gb": (40, "eu-1: terminate, to change disk_gb from 20 to 40.*rolling replacement"),
    "rtt_max_ms": (300, "eu-1: install"),
    "preferred_leader_regions": (["us"], "eu-1: install"),
    "tags": ({"owner": "payments"}, "warning: tags: .*owner"),
    "grpc_port": (8000, "grpc_port is 7600, and cannot change"),
    "http_port": (8000, "http_port is 7601, and cannot change"),
    "raft_port": (8000, "raft_port is 7602, and cannot change"),
    "authorization": ("audit", "eu-1: install"),
    "sharded": (False, "remove unused rules"),
    "regions.name": ("de", "its name cannot change"),
    "regions.aws_region": ("eu-west-1", "its aws_region cannot change"),
    "regions.network": ("10.0.9.0/24", "its network cannot change"),
    "regions.nodes": (1, "eu-2: remove from the cluster"),
    "regions.non_voters": (1, "eu-3: add as a non-voter"),
    "regions.watches": ("other.toml", "eu-monitor-1: install"),
    "regions.monitors": (2, "instance eu-monitor-2"),
    "regions.kms_keys": ([f"arn:aws:kms:{EU}:123456789012:key/a"], "role .*eu-monitor-1"),
    "regions.gateways.min": (2, "eu-gateway: size"),
    "regions.gateways.max": (5, "eu-gateway: size"),
    "regions.gateways.core_percent": (40, "eu-gateway: target tracking"),
    "vpcs.id": ("OTHER_VPC", "end of the vpc-peering-connection"),
    "vpcs.aws_region": (EU, "this account owns no vpc-"),
    "vpcs.route_tables": (["TABLE"], "end of the route to 10.0.1.0/24"),
    "vpcs.http": (True, "rule for 10.8.0.0/16 at port 7601"),
    "dashboards.region": ("eu", "instance eu-dashboards.*us-dashboards: terminate"),
    "dashboards.alertmanagers": (["am:9093"], "us-dashboards: install"),
}
"""For each key of the file: another value, and the step, refusal or warning that `plan` prints."""


def test_every_key_of_the_file_has_a_changed_value_to_try() -> None:
    assert set(CHANGED_KEYS) == set(keys_of(Cluster))


@pytest.mark.long(reason="changes each key of the file in turn, on a simulated AWS")
@pytest.mark.timeout(900)
def test_no_changed_key_is_ignored_in_silence(aws: Faults) -> None:
    ec2 = aws.client("ec2", US)
    vpc, other = (ec2.create_vpc(CidrBlock=f"10.{n}.0.0/16")["Vpc"]["VpcId"] for n in (8, 9))
    route_table = ec2.create_route_table(VpcId=vpc)["RouteTable"]["RouteTableId"]
    aws.write("b.whl", "another wheel")
    aws.write("other.toml", watch("likes", "redis://10.0.1.200"))
    text = f"sharded = true\n{TOP}{IN_EU}{MONITOR}nodes = 2\ngateways = {{ min = 1 }}\n{IN_US}"
    text += connected(vpc) + '[dashboards]\nregion = "us"\n'
    aws.up(text)
    assert aws.succeed("plan").startswith("Everything exists.")
    silent = {}
    for key, (value, effect) in CHANGED_KEYS.items():
        table = content = tomllib.loads(text)
        *path, last = key.split(".")
        for name in path:
            table = table[name][0] if isinstance(table[name], list) else table[name]
        table[last] = value
        if key == "cluster_id":
            del content["vpcs"]  # its routes belong to the first cluster
        changed = to_toml(content).replace("OTHER_VPC", other).replace("TABLE", route_table)
        aws.write("cluster.toml", changed)
        if not re.search(effect, output := aws.run("plan").output, re.DOTALL):
            silent[key] = output
    assert not silent


def test_a_profile_of_aws_login_works(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The token is still valid, so botocore asks no service."""
    project = tomllib.loads((creation.ROOT / "pyproject.toml").read_text("utf-8"))
    assert any(one.startswith("boto3[crt]") for one in project["dependency-groups"]["aws"])
    user = "arn:aws:iam::123456789012:user/operator"
    keys = dict.fromkeys(("accessKeyId", "secretAccessKey", "sessionToken", "accountId"), "dummy")
    token = dict.fromkeys(("refreshToken", "dpopKey", "clientId"), "dummy")
    files = {
        "cluster.toml": TOP + IN_EU,
        "config": f"[default]\nlogin_session = {user}\n",
        f"{hashlib.sha256(user.encode()).hexdigest()}.json": json.dumps(
            {**token, "accessToken": {**keys, "expiresAt": "2999-01-01T00:00:00Z"}}
        ),
    }
    for name, text in files.items():
        (tmp_path / name).write_text(text, "utf-8")
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", os.devnull)
    monkeypatch.setenv("AWS_CONFIG_FILE", str(tmp_path / "config"))
    monkeypatch.setenv("AWS_LOGIN_CACHE_DIRECTORY", str(tmp_path))
    found = Account(read_cluster(tmp_path / "cluster.toml")).session.get_credentials()
    assert (found.method, found.access_key) == ("login", "dummy")
