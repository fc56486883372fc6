"""Looks after a running cluster: health, logs, restarts and updates of its machines.

The machines admit nobody from outside. So commands reach them through AWS Systems Manager, and run
as root. Only one machine at a time is changed, and only while the cluster works without it.
"""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from typing import Any

from botocore.exceptions import BotoCoreError, ClientError

from deploy.aws import dashboards
from deploy.aws.account import RELEASE_TAG, Account, Change, NotReady, Refused, exists, is_outage
from deploy.aws.cluster import Machine
from deploy.aws.creation import installation, release_tags

DELIVERY_S = 30
"""A command that has not started after this time never runs. AWS allows no shorter one."""
QUESTION_S, CHANGE_S = 30, 600
"""How long a script may run that only reads, and one that restarts or installs."""
REPORT_S = 10
"""How long AWS may take to report that a command has ended."""
PAUSE_S = 0.5
FINISHED = {"Success", "Failed", "TimedOut", "Cancelled", "Undeliverable", "Terminated"}
OUTPUT_BYTES_MAX = 20_000
"""AWS returns the first 24,000 characters of an output."""
HEALTH = """\
if [ -e /opt/rendezvous ]; then
  . /etc/rendezvous/cli.env
  rendezvous check health --output json || true
else
  tail -n 1 /var/log/cloud-init-output.log
fi
"""
READY = "curl -sS --max-time 10 --fail-with-body {url} 2>&1"
FAILURES = (BotoCoreError, ClientError, NotReady, Refused)
"""The ways in which a question to a machine can fail."""


def run(account: Account, machine: Machine, script: str, limit_s: int = QUESTION_S) -> str:
    """Runs a shell script on a machine, and returns what it prints.

    Blocks until it ends, or until its time is over. A wait that fails cancels the script.

    Raises:
        NotReady: The machine is not connected, or the script has printed nothing. So it is unknown
            whether it ran.
        Refused: The script failed, or has not ended in time.
    """
    ssm = account.client("ssm", machine.region)
    instance = account.id_of(machine.region, "instance", machine.name)
    patience_s = DELIVERY_S + limit_s + REPORT_S
    deadline = time.monotonic() + patience_s
    sent = exists(
        ssm.send_command,
        InstanceIds=[instance],
        DocumentName="AWS-RunShellScript",
        TimeoutSeconds=DELIVERY_S,
        Parameters={"commands": [script], "executionTimeout": [str(limit_s)]},
    )
    if not sent:
        raise NotReady(f"{machine.name} is not connected to Systems Manager")
    command = sent["Command"]["CommandId"]

    def look() -> Any:
        try:
            return exists(ssm.get_command_invocation, CommandId=command, InstanceId=instance)
        except (BotoCoreError, ClientError) as error:
            if is_outage(error) or "ThrottlingException" in str(error):
                return None  # the script still runs
            raise

    try:
        while not (found := look()) or found["Status"] not in FINISHED:
            if time.monotonic() > deadline:
                raise Refused(f"{machine.name}: no answer within {patience_s} s")
            time.sleep(PAUSE_S)
    except BaseException:  # also Ctrl-C: a restart must not arrive when nobody expects it
        with suppress(BotoCoreError, ClientError):
            ssm.cancel_command(CommandId=command)
        raise
    if found["Status"] != "Success":
        reason = found["StandardErrorContent"].strip() or found["Status"]
        raise Refused(f"{machine.name}: {reason}")
    if not (output := str(found["StandardOutputContent"])).strip():
        raise NotReady(f"{machine.name} has not answered")
    return output


def problem(account: Account, machine: Machine) -> str:
    """Returns why a machine is not known to work. Empty only if it says that it does."""
    try:
        if machine.role == "node":
            return node_problems(account, machine)[machine.name]
        own = (f"http://{machine.address}:{account.cluster.http_port}/readyz",)
        urls = own if machine.role == "monitor" else dashboards.READY_URLS
        script = " && ".join(READY.format(url=url) for url in urls) + " && echo ' ready' || true"
        answer = run(account, machine, script)
    except FAILURES as error:
        return str(error)
    return "" if answer.endswith(" ready\n") else answer.strip()


def node_problems(account: Account, asked: Machine) -> dict[str, str]:
    """Returns for each node why it does not work, as one of them sees it. Empty if it works.

    Raises:
        NotReady, Refused: The machine does not answer.
    """
    answer = run(account, asked, HEALTH)
    if not answer.startswith("{"):
        raise NotReady(f"{asked.name} is not installed yet: {answer.strip()}")
    cluster = account.cluster
    members = cluster.members_of(asked.shard)
    names = {f"{node.address}:{cluster.grpc_port}": node.name for node in members}
    found = dict.fromkeys(names.values(), f"{asked.name} reports nothing about it")
    try:
        for one in json.loads(answer)["members"]:
            if one.get("shard") not in {None, asked.shard or "home"}:
                continue
            name = one["name"] or names.get(one["grpc_address"], one["grpc_address"])
            found[name] = "" if one["healthy"] else one["problem"] or "unhealthy"
    except (ValueError, KeyError, TypeError):
        raise NotReady(f"{asked.name} cannot check the health: {answer.strip()}") from None
    return found


def other_voters(account: Account, machine: Machine) -> dict[str, str]:
    """Returns the problems of all voters but one machine, from the first node that answers.

    A member that is not in the file counts as a voter.

    Raises:
        NotReady: No other node answers.
    """
    members = account.cluster.members_of(machine.shard)
    ignored = {node.name for node in members if node == machine or not node.votes}
    others = [node for node in members if node != machine]
    errors = []
    # Its own region is known to answer.
    for node in sorted(others, key=lambda node: node.region != machine.region):
        try:
            found = node_problems(account, node)
        except FAILURES as error:
            errors.append(str(error))
        else:
            return {name: text for name, text in found.items() if name not in ignored}
    if errors:
        raise NotReady("no other node answers: " + "; ".join(errors))
    return {}


def describe(problems: dict[str, str]) -> str:
    """Lists the nodes that have a problem."""
    return "; ".join(f"{name}: {text}" for name, text in problems.items() if text)


def check_majority(account: Account, machine: Machine) -> None:
    """Makes sure that the cluster survives the loss of a machine's data.

    Raises:
        NotReady: Without it, no majority of the voters is known to be healthy.
    """
    if not machine.votes or len(account.cluster.members) == 1:
        return
    others = other_voters(account, machine)
    members = account.cluster.members_of(machine.shard)
    healthy = sum(not others.get(node.name, "-") for node in members)
    if 2 * healthy <= len(others) + 1:
        raise NotReady(
            f"without {machine.name}, only {healthy} of {len(others) + 1} voters are healthy, "
            f"which is no majority. {describe(others)}".strip()
        )


def check(account: Account, machine: Machine) -> None:
    """Makes sure that a machine works.

    Raises:
        NotReady: It is not known to.
    """
    if text := problem(account, machine):
        raise NotReady(text if text.startswith(machine.name) else f"{machine.name}: {text}")


def check_running(account: Account) -> None:
    """Makes sure that every machine that exists can take commands.

    Raises:
        Refused: One is stopped.
    """
    for machine in account.cluster.machines:
        for found in account.existing(machine.region, "instance", machine.name):
            if (state := found["State"]["Name"]) not in {"pending", "running"}:
                raise Refused(
                    f"{machine.name} is {state}, and nothing was changed. Start or replace it."
                )


def restarts(account: Account) -> Iterator[Change]:
    """Yields the restarts of all machines' services, one after the other."""
    for machine in account.cluster.machines:
        more = " grafana-server" if machine.role == "dashboards" else ""
        script = f"systemctl restart {machine.unit}{more} && echo restarted"
        yield from in_turn(account, machine, "restart", script)


def updates(account: Account) -> Iterator[Change]:
    """Yields the installation of the current files on each machine that has others."""
    for machine in account.cluster.machines:
        script = installation(account, machine)
        wanted = release_tags(account, machine, script)
        for found in account.existing(machine.region, "instance", machine.name):
            if found["tags"].get(RELEASE_TAG) != wanted[RELEASE_TAG]:
                once = script.replace("\n", "\nset -- once\n", 1)
                yield from in_turn(account, machine, "install", once)
                tags = [{"Key": key, "Value": value} for key, value in wanted.items()]
                ec2 = account.client("ec2", machine.region)
                done = partial(ec2.create_tags, Resources=[found["id"]], Tags=tags)
                yield f"{machine.name}: release {wanted[RELEASE_TAG]}", done


def terminate(account: Account, machine: Machine, found: dict[str, Any]) -> None:
    """Terminates an instance, and waits until its address is free."""
    ec2 = account.client("ec2", machine.region)
    ec2.terminate_instances(InstanceIds=[found["id"]])
    ec2.get_waiter("instance_terminated").wait(
        InstanceIds=[found["id"]], WaiterConfig={"Delay": 5, "MaxAttempts": CHANGE_S // 5}
    )
    account.forget(machine.region, "instance")


def in_turn(account: Account, machine: Machine, title: str, script: str) -> Iterator[Change]:
    """Yields a script that restarts a machine's service, between two checks."""

    def change() -> None:
        # One step, so that each attempt follows a fresh check.
        if machine.votes and (problems := describe(other_voters(account, machine))):
            raise NotReady(problems)
        run(account, machine, script, CHANGE_S)

    yield f"{machine.name}: {title}", change
    yield f"{machine.name}: healthy", partial(check, account, machine)


def logs(account: Account, machine: Machine, lines: int) -> str:
    """Returns the last lines that a machine's service has logged, or its installation."""
    more = " --unit grafana-server" if machine.role == "dashboards" else ""
    command = f"""\
log=$(journalctl --quiet --unit {machine.unit} --lines {lines} --output cat{more})
[ -n "$log" ] || log=$(tail -n {lines} /var/log/cloud-init-output.log)
printf '%s\\n' "$log" | tail -c {OUTPUT_BYTES_MAX}
"""
    return run(account, machine, command)
