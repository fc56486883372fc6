"""`scripts/ec2` when AWS refuses a machine, or a new machine is slow."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from botocore.exceptions import ClientError
from ec2_account import interruptions
from ec2_faults import EU, IN_EU, TOP, Faults, empty_account, refusal

from deploy.aws import calls, creation

pytestmark = pytest.mark.slow

THREE = TOP + IN_EU + "nodes = 3\n"
SMALL, LARGE = ("t4g.small", 20), ("m6i.large", 40)
LARGER = f'instance_type = "m6i.large"\ndisk_gb = 40\n{THREE}'


@pytest.fixture
def aws(tmp_path: Path) -> Iterator[Faults]:
    with empty_account(tmp_path) as faults:
        yield faults


def sizes(aws: Faults) -> list[tuple[str, int]]:
    volumes = aws.client("ec2", EU).describe_volumes()["Volumes"]
    disks = {one["Attachments"][0]["InstanceId"]: one["Size"] for one in volumes}
    found = sorted(aws.instances(EU).items())
    return [(one["InstanceType"], disks[one["InstanceId"]]) for _, one in found]


def refuse(aws: Faults, code: str, text: str = "", types: str = LARGE[0]) -> None:
    """Makes AWS refuse some types. As on AWS, a dry run does not notice."""

    def launch(given: dict[str, Any]) -> None:
        if given["InstanceType"] in types and "DryRun" not in given:
            raise ClientError({"Error": {"Code": code, "Message": text}}, "RunInstances")

    aws.answers["RunInstances"] = launch


def error_of(aws: Faults, line: str) -> str:
    result = aws.run(line)
    assert result.exit_code == 1, result.output
    return result.output.partition("Error: ")[2]


def test_a_refused_machine_gets_its_previous_size_also_after_an_interruption(
    aws: Faults, monkeypatch: pytest.MonkeyPatch
) -> None:
    aws.up(THREE)
    images = {SMALL[0]: "ami-0000000a", LARGE[0]: "ami-0000000b"}
    with monkeypatch.context() as patch:
        patch.setattr(creation, "image", lambda _account, _region, wanted: images[wanted])
        aws.write("cluster.toml", LARGER)
        refuse(aws, "VcpuLimitExceeded")
        with interruptions(lambda title: "terminate" in title):
            assert "Aborted" in aws.run("update --yes").output
        assert sizes(aws) == [SMALL] * 2
        text = error_of(aws, "update --yes")
    assert sizes(aws) == [SMALL] * 3
    assert aws.instances(EU)["10.0.1.10"]["ImageId"] == images[SMALL[0]]
    assert "VcpuLimitExceeded" in text
    assert f"quota of running On-Demand instances in {EU}" in text
    assert "Repeat the command" not in text


def test_every_refusal_names_its_remedy_and_a_later_update_succeeds(
    aws: Faults, monkeypatch: pytest.MonkeyPatch
) -> None:
    aws.up(THREE)
    aws.write("cluster.toml", LARGER)
    aws.answers["RunInstances"] = refusal("UnauthorizedOperation")  # a dry run notices this one
    aws.refuses("update --yes", "Check that your IAM policies")

    refuse(aws, "InsufficientInstanceCapacity", types=LARGE[0] + SMALL[0])
    assert "eu-1 has no machine" in error_of(aws, "update --yes")
    monkeypatch.setattr("deploy.aws.__main__.PATIENCE_S", 600.0)  # no refusal waits that long
    for line, code, text, remedy in (
        ("up --yes", "InsufficientInstanceCapacity", "", "Try again later"),
        ("update --yes", "InvalidParameterCombination", "not eligible for Free Tier", "paid plan"),
        ("update --yes", "Unsupported", "not supported in your Availability Zone", "zone"),
        ("replace eu-2 --yes", "SomethingNew", "", "Remove that cause"),
    ):
        refuse(aws, code, text)
        error = error_of(aws, line)
        assert code in error
        assert remedy in error.splitlines()[1]
        assert sizes(aws) == [SMALL] * 3

    aws.answers.clear()
    aws.succeed("update --yes")
    assert sizes(aws) == [LARGE] * 3
    stored = aws.client("ssm", EU).describe_parameters(MaxResults=50)["Parameters"]
    assert not [one for one in stored if "previous" in one["Name"]]


def test_a_machine_that_aws_accepts_and_then_ends_gets_its_previous_size(aws: Faults) -> None:
    """This is how AWS enforces the quota of disks."""

    def launch(given: dict[str, Any]) -> Any:
        if given["InstanceType"] == SMALL[0] or "DryRun" in given:
            return None
        del aws.answers["RunInstances"]
        (found,) = (answer := ec2.run_instances(**given))["Instances"]
        ec2.terminate_instances(InstanceIds=[found["InstanceId"]])
        return answer

    ec2 = aws.client("ec2", EU)
    aws.up(THREE)
    aws.write("cluster.toml", LARGER)
    aws.answers["RunInstances"] = launch
    assert "Client.UserInitiatedShutdown" in error_of(aws, "update --yes")  # moto's StateReason
    assert sizes(aws) == [SMALL] * 3


def test_up_waits_for_a_late_agent_and_repeats_no_dangerous_advice(
    aws: Faults, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Time is simulated. The agent connects after 31 minutes, and the installation takes 12."""

    def sleep(_seconds: float) -> None:
        clock.minutes += 1
        ends = {31: "SendCommand", 43: "GetCommandInvocation"}
        aws.answers.pop(ends.get(clock.minutes, ""), None)
        if clock.minutes == 46:
            aws.health.clear()

    aws.up(TOP + IN_EU)
    clock = SimpleNamespace(minutes=0, sleep=sleep, monotonic=lambda: 60 * clock.minutes)
    monkeypatch.setattr(calls, "time", clock)
    monkeypatch.setattr("deploy.aws.__main__.PATIENCE_S", 300.0)
    installing = {"Status": "Success", "StandardOutputContent": "Installing"}
    aws.answers["SendCommand"] = refusal("InvalidInstanceId")
    aws.answers["GetCommandInvocation"] = lambda _: installing
    aws.health["eu-1"] = (
        "not ready: waiting for eu-2 (10.0.1.11:7602: no answer yet): it may have this cluster's "
        "data. Start every member. Only if one is broken and never had data, run "
        "`rendezvous cluster init`"
    )
    output = aws.succeed("up --yes")
    assert "it may have this cluster's data" in output
    assert "cluster init" not in output
