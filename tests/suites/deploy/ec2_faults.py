"""Runs `scripts/ec2` in this process, with moto as a stand-in for AWS.

moto has no machines, so `Faults` gives their answers.
"""

from __future__ import annotations

import json
import os
import re
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from typing import Any

import boto3
import pytest
from botocore.client import BaseClient
from botocore.exceptions import ClientError, EndpointConnectionError
from click.testing import CliRunner, Result
from moto import mock_aws

from deploy.aws import creation, machines
from deploy.aws.__main__ import main
from deploy.aws.cluster import read_cluster

EU, US = "eu-central-1", "us-east-1"
TOP = 'cluster_id = "shop"\nwheel = "a.whl"\ncertificates = "certs"\n'
IN_EU = f'[[regions]]\nname = "eu"\naws_region = "{EU}"\nnetwork = "10.0.1.0/24"\n'
IN_US = f'[[regions]]\nname = "us"\naws_region = "{US}"\nnetwork = "10.0.2.0/24"\n'
MONITOR = 'watches = "watches.toml"\nmonitors = 1\n'
READS = ("Get", "Describe", "List", "Head")


def watch(service: str, endpoint: str) -> str:
    probe = f'{{ kind = "{endpoint.partition(":")[0]}", endpoints = ["{endpoint}"] }}'
    return f'[[watch]]\nservice = "{service}"\nregion = "eu"\nprobe = {probe}\n'


class Faults:
    """Records the calls to AWS, lets regions and calls fail, and answers for the machines."""

    def __init__(self, config: Path, session: boto3.Session) -> None:
        self.config = config
        self.client = session.client
        self.calls: list[tuple[str, dict[str, Any]]] = []
        self.down: set[str] = set()
        self.answers: dict[str, Any] = {}
        self.health: dict[str, str | None] = {}
        """The problems of nodes. None: the report leaves the node out."""
        self.standings: dict[str, str] = {}
        """The leader's list of members. The first `up` bootstraps it."""
        self.memory_problem = ""

    def answer(self, client: BaseClient, operation: str, arguments: dict[str, Any]) -> Any:
        if client.meta.region_name in self.down:
            raise EndpointConnectionError(endpoint_url=client.meta.region_name)
        self.calls.append((operation, arguments))
        if operation in self.answers:
            return self.answers[operation](arguments)
        if operation == "GetCommandInvocation":
            return {"Status": "Success", "StandardOutputContent": self._output(arguments)}
        return {
            "SendCommand": {"Command": {"CommandId": str(len(self.calls) - 1)}},
            "CancelCommand": {},
            "GetProducts": {"PriceList": []},
        }.get(operation)

    def _output(self, arguments: dict[str, Any]) -> str:
        (script,) = self.calls[int(arguments["CommandId"])][1]["Parameters"]["commands"]
        if found := re.search(r"rendezvous cluster add (\S+)", script):
            self.standings[found[1]] = "non-voter" if "--non-voter" in script else "voter"
        if found := re.search(r"rendezvous cluster remove (\S+)", script):
            del self.standings[found[1]]
        if script != machines.HEALTH:
            return " ready\n"
        members = [
            {"name": name, "problem": problem or None, "memory_problem": self.memory_problem}
            for name in self.standings
            if (problem := self.health.get(name, "")) is not None
        ]
        members[0] |= {"term": 1, "standings": self.standings}
        return json.dumps({"members": members})

    def run(self, line: str) -> Result:
        self.calls.clear()
        words = [*line.split(), "--config", str(self.config)]
        return CliRunner().invoke(main, words, catch_exceptions=False)

    def succeed(self, line: str) -> str:
        result = self.run(line)
        assert result.exit_code == 0, result.output
        return result.output

    def up(self, text: str) -> None:
        self.write("cluster.toml", text)
        self.standings = self.standings or {
            node.name: "voter" if node.votes else "non-voter"
            for node in read_cluster(self.config).members
        }
        self.succeed("up --yes --no-wait")

    def refuses(self, line: str, reason: str) -> None:
        """Runs a command that must fail before it changes anything."""
        result = self.run(line)
        assert result.exit_code == 1
        assert reason in result.output
        harmless = (*READS, "SendCommand")
        changes = [
            n for n, given in self.calls if not (n.startswith(harmless) or "DryRun" in given)
        ]
        assert not changes

    def write(self, name: str, text: str) -> None:
        (self.config.parent / name).write_text(text, encoding="utf-8")

    def instances(self, region: str) -> dict[str, dict[str, Any]]:
        running = [{"Name": "instance-state-name", "Values": ["running"]}]
        groups = self.client("ec2", region).describe_instances(Filters=running)["Reservations"]
        return {one["PrivateIpAddress"]: one for group in groups for one in group["Instances"]}

    def secret(self, name: str) -> str:
        ssm = self.client("ssm", EU)
        found = ssm.get_parameter(Name=f"/rendezvous/shop/{name}", WithDecryption=True)
        return found["Parameter"]["Value"]


def refusal(code: str) -> Any:
    def refuse(_: object) -> None:
        raise ClientError({"Error": {"Code": code, "Message": code}}, "call")

    return refuse


@cache
def shared_session(create: type[boto3.Session] = boto3.Session) -> boto3.Session:
    """Returns one session, which loads the descriptions of the services only once."""
    session = create()
    session.client = cache(session.client)
    return session


@contextmanager
def empty_account(directory: Path) -> Iterator[Faults]:
    with pytest.MonkeyPatch.context() as patch:
        for name in [name for name in os.environ if name.startswith("AWS_")]:
            patch.delenv(name)
        patch.setenv("AWS_CONFIG_FILE", os.devnull)
        patch.setenv("AWS_EC2_METADATA_DISABLED", "true")
        patch.setenv("MOTO_EC2_LOAD_DEFAULT_AMIS", "false")  # thousands, and slow
        patch.setattr("deploy.aws.__main__.PATIENCE_S", 0.0)
        patch.setattr("deploy.aws.__main__.PAUSE_S", 0.0)
        # moto is slow to load the public parameters of a region, and does so after each reset.
        patch.setattr(creation, "image", lambda *_: "ami-12345678")
        with mock_aws():
            patch.setattr("boto3.Session", shared_session)
            faults = Faults(directory / "cluster.toml", shared_session())
            call = BaseClient._make_api_call

            def with_faults(client: BaseClient, operation: str, arguments: dict[str, Any]) -> Any:
                answer = faults.answer(client, operation, arguments)
                return call(client, operation, arguments) if answer is None else answer

            patch.setattr(BaseClient, "_make_api_call", with_faults)
            faults.write("a.whl", "wheel")
            faults.write("watches.toml", watch("posts", "redis://10.0.1.200"))
            yield faults
