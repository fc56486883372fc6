"""`scripts/ec2` succeeds although AWS fails for a moment, and creates nothing twice.

The sweep gives each call of `up`, `update` and `down` one temporary error. To save time, one run of
a command gets several errors, at least `EC2_GAP` calls apart. With 1000, each run gets only one.
"""

from __future__ import annotations

import os
import random
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import boto3
import pytest
from botocore.awsrequest import AWSResponse
from botocore.client import BaseClient
from botocore.exceptions import ClientError, EndpointConnectionError, ReadTimeoutError
from botocore.retries import standard
from ec2_account import resources
from ec2_faults import EU, IN_EU, IN_US, READS, TOP, US, Faults, empty_account
from moto.moto_api._internal import mock_random

from deploy.aws.__main__ import Progress
from deploy.aws.account import KINDS, Account
from deploy.aws.calls import Patience, Service, is_temporary
from deploy.aws.cluster import read_cluster
from rendezvous_raft.tls.authority import Authority

pytestmark = pytest.mark.slow

GAP = int(os.environ.get("EC2_GAP", "6"))
Call = tuple[int, int, str, str, int]
"""The command, its finished steps, the region, the operation, and the step's earlier such calls."""


def answer(code: str, status: int = 400) -> ClientError:
    facts = {"HTTPStatusCode": status}
    return ClientError({"Error": {"Code": code}, "ResponseMetadata": facts}, "call")


BUSY = [answer("Throttling"), answer("RequestLimitExceeded", 503), answer("TooManyUpdates")]
FAILURES = [answer("InternalError", 500), answer("503", 503), ReadTimeoutError(endpoint_url="aws")]
KINDS_OF_ERROR = ("refused", "failed", "lost")
"""AWS refuses the call, or fails before it makes the change, or fails afterwards."""


class Errors:
    """Numbers the calls of commands, and fails those for which `choose` names a kind of error."""

    def __init__(self, choose: Callable[[Call], str | None], rng: random.Random) -> None:
        self.choose, self.rng = choose, rng
        self.command = self.steps = self.quiet = 0
        self.seen = Counter[tuple[int, int, str, str]]()

    @contextmanager
    def during_command(self) -> Iterator[None]:
        call, take = BaseClient._make_api_call, Progress.take

        def counted(*arguments: Any) -> None:
            take(*arguments)
            self.steps += 1

        def failing(client: BaseClient, operation: str, arguments: dict[str, Any]) -> Any:
            place = (self.command, self.steps, client.meta.region_name, operation)
            self.quiet += 1
            if self.quiet < GAP or not (kind := self.choose((*place, self.seen[place]))):
                self.seen[place] += 1
                return call(client, operation, arguments)
            self.quiet = 0
            if kind == "lost" and "DryRun" not in arguments:
                with suppress(ClientError):  # a refusal can be lost too
                    call(client, operation, arguments)
            is_ec2 = client.meta.service_model.service_name == "ec2"
            busy = [*BUSY, answer("InvalidSubnetID.NotFound")] if is_ec2 else BUSY
            raise self.rng.choice(busy if kind == "refused" else FAILURES).with_traceback(None)

        self.command, self.steps, self.quiet = self.command + 1, 0, GAP
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("deploy.aws.__main__.PATIENCE_S", 60.0)
            patch.setattr(BaseClient, "_make_api_call", failing)
            patch.setattr(Progress, "take", counted)
            yield


@contextmanager
def remembered_answers(known: dict[tuple[int, str], Any]) -> Iterator[None]:
    """Asks moto each question only once after the same changes, which saves most of the time."""
    call, history = BaseClient._make_api_call, 0

    def remembering(client: BaseClient, operation: str, arguments: dict[str, Any]) -> Any:
        nonlocal history
        key = (history, f"{client.meta.region_name} {operation} {arguments}")
        if not operation.startswith(READS):
            history = hash(key)
            mock_random.seed(history)  # the same changes give the same ids
            return call(client, operation, arguments)
        if key not in known or not arguments:  # the default networks have other ids in each run
            try:
                known[key] = call(client, operation, arguments)
            except ClientError as error:
                known[key] = error
        if isinstance(known[key], ClientError):
            raise known[key].with_traceback(None)
        return known[key]

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(BaseClient, "_make_api_call", remembering)
        yield


def stand_in_for_refreshes(aws: Faults) -> None:
    refreshes: list[dict[str, str]] = []

    def start(_: object) -> dict[str, str]:
        refreshes[:] = [{"InstanceRefreshId": "refresh", "Status": "Successful"}]
        return refreshes[0]

    aws.answers["StartInstanceRefresh"] = start
    aws.answers["DescribeInstanceRefreshes"] = lambda _: {"InstanceRefreshes": refreshes}


def duplicates(aws: Faults) -> list[object]:
    account = Account(read_cluster(aws.config))
    found = Counter(
        (region.name, kind, one["part"])
        for region in account.regions
        for kind in KINDS
        for one in account.existing(region, kind)
        if "gateway" not in one["part"] or kind != "instance"
    )
    return [name for name, count in found.items() if count > 1]


def live(directory: Path, errors: Errors, known: dict[tuple[int, str], Any]) -> None:
    """Creates a cluster, replaces its machines, removes a region, and then the rest."""
    with remembered_answers(known), empty_account(directory) as aws:
        stand_in_for_refreshes(aws)
        for region in (EU, US):  # moto uses random numbers at the first call of a region
            aws.client("ec2", region).describe_vpcs()
        vpc = aws.client("ec2", EU).create_vpc(CidrBlock="10.8.0.0/16")["Vpc"]["VpcId"]
        before = resources(boto3.Session(), (EU, US))
        eu = f'{IN_EU}nodes = 2\ngateways = {{ min = 1 }}\n[[vpcs]]\nid = "{vpc}"\n'
        eu += f'aws_region = "{EU}"\n'
        larger = f'instance_type = "t4g.large"\n{TOP}'
        aws.standings = dict.fromkeys(("eu-1", "eu-2", "us-1"), "voter")
        for line, text, types in (
            ("up --yes", TOP + IN_US + eu, "t4g.small"),
            ("update --yes", larger + IN_US + eu, "t4g.large"),
            ("update --yes", larger + eu, "t4g.large"),  # also installs new settings
        ):
            aws.write("cluster.toml", text)
            with errors.during_command():
                aws.succeed(line)
            assert not duplicates(aws)
            assert aws.succeed("plan").count("Everything exists.") == 1
            assert aws.instances(EU)["10.0.1.10"]["InstanceType"] == types
        with errors.during_command():
            aws.succeed("down --yes")
        assert resources(boto3.Session(), (EU, US)) == before


def test_the_commands_succeed_despite_a_sample_of_temporary_errors(
    tmp_path: Path, seed: int
) -> None:
    rng, injected = random.Random(seed), Counter[int]()

    def choose(call: Call) -> str | None:
        if rng.random() > 0.2:
            return None
        injected[call[0]] += 1
        return rng.choice(KINDS_OF_ERROR)

    live(tmp_path, Errors(choose, rng), {})
    assert len(injected) == 4


@pytest.mark.long(reason="repeats all commands until over 100 calls have failed")
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("kind", KINDS_OF_ERROR)
def test_the_commands_succeed_despite_a_temporary_error_at_each_call(
    kind: str, tmp_path: Path, seed: int, record_property: Callable[[str, object], None]
) -> None:
    rng, calls, known = random.Random(seed), list[Call](), {}
    Authority.open(tmp_path / "certs", cluster_id="shop").revoke(())  # as in all later runs
    live(tmp_path, Errors(calls.append, rng), known)
    # For a question, a lost answer is the same as a failure.
    left = {call: kind for call in calls if kind != "lost" or not call[3].startswith(READS)}
    record_property("errors by command", sorted(Counter(call[0] for call in left).items()))
    assert len(left) > 100
    while count := len(left):
        live(tmp_path, Errors(lambda call: left.pop(call, None), rng), known)
        assert len(left) < count, left


def test_every_answer_that_botocore_would_retry_is_temporary() -> None:
    transient = standard.TransientRetryableChecker
    codes = standard.ThrottledRetryableChecker._THROTTLED_ERROR_CODES
    errors = [answer(code) for code in (*codes, *transient._TRANSIENT_ERROR_CODES)]
    errors += (answer("Other", status) for status in (429, *transient._TRANSIENT_STATUS_CODES))
    errors.append(EndpointConnectionError(endpoint_url="aws"))
    assert [error for error in errors if not is_temporary(error)] == []
    assert not any(is_temporary(answer(code)) for code in ("AuthFailure", "VcpuLimitExceeded"))


def test_botocore_does_not_send_a_creation_again(tmp_path: Path) -> None:
    """This error arrives over HTTP, where botocore's own retries would see it."""
    sent = []

    class Body:
        def stream(self) -> Iterator[bytes]:
            yield b"<Response><Errors><Error><Code>InternalError</Code></Error></Errors></Response>"

    def fail(request: Any, **_: object) -> AWSResponse:
        sent.append(request)
        return AWSResponse(request.url, 500, {}, Body())

    with empty_account(tmp_path) as aws:
        aws.write("cluster.toml", TOP + IN_EU)
        boto3.Session().events.register_first("before-send.ec2.CreateVpc", fail)
        ec2 = Account(read_cluster(aws.config), Patience(60)).client_in("ec2", "eu-west-3")
        boto3.Session().events.unregister("before-send.ec2.CreateVpc", fail)  # `ec2` has a copy
        with pytest.raises(ClientError, match="InternalError"):
            ec2.create_vpc(CidrBlock="10.0.0.0/24")
    assert len(sent) == 1


@pytest.mark.parametrize(
    ("service", "call", "field", "token", "argument"),
    [
        ("ec2", "describe_instance_type_offerings", "InstanceTypeOfferings", *["NextToken"] * 2),
        ("iam", "list_roles", "Roles", "Marker", "Marker"),
        ("elbv2", "describe_load_balancers", "LoadBalancers", "NextMarker", "Marker"),
        ("s3", "list_objects_v2", "Contents", "NextContinuationToken", "ContinuationToken"),
    ],
)
def test_a_question_returns_all_pages_even_if_one_is_empty(
    service: str, call: str, field: str, token: str, argument: str, tmp_path: Path
) -> None:
    pages = {None: {token: "a"}, "a": {field: [1], token: "b"}, "b": {field: [2]}}
    with empty_account(tmp_path) as aws:
        client = aws.client(service, EU)
        operation = client.meta.method_to_api_mapping[call]
        model = client.meta.service_model.operation_model(operation)
        assert argument in model.input_shape.members
        assert {field, token} <= model.output_shape.members.keys()
        aws.answers[operation] = lambda given: pages[given.get(argument)]
        assert getattr(Service(client, Patience()), call)()[field] == [1, 2]
