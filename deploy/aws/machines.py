"""Looks after a running cluster: health, logs, restarts and updates of its machines.

The machines admit nobody from outside. So commands reach them through AWS Systems Manager, and run
as root. Only one machine at a time is changed, and only while the cluster works without it.
"""

from __future__ import annotations

import json
import re
import shlex
import time
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any

from botocore.exceptions import BotoCoreError, ClientError

from deploy.aws import creation, dashboards
from deploy.aws.account import RELEASE_TAG, Account, Change, Refused, missing, state_of
from deploy.aws.calls import NotReady, exists, is_temporary
from deploy.aws.cluster import IDENTITY, Machine
from deploy.aws.creation import installation, release_tags
from deploy.aws.credentials import secret_names, secrets
from deploy.aws.launching import Size, remember, size_of
from deploy.aws.planning import Member
from rendezvous_raft.operations.admin.machines import TLS, shell_script
from rendezvous_raft.tls.certificates import CertificateError, parse_certificates
from rendezvous_raft.types import Standing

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
  { rendezvous cluster status --output json || true; } | python -c '
import json, sys
answer = json.loads(sys.stdin.read() or "{}")
for one in answer.get("members", ()):
    status = one.pop("status") or {}
    one["memory_problem"] = status.get("memory_problem")
    if status and status["leader"] == one["name"]:
        one["term"] = status["term"]
        one["standings"] = {each["name"]: each["standing"] for each in status["members"]}
print(json.dumps(answer))'
else
  tail -n 1 /var/log/cloud-init-output.log
fi
"""
"""Prints what `view_from` reads. The whole status of a large cluster exceeds AWS's output limit."""
CERTIFICATES = f"cat {TLS}/{IDENTITY}.pem {TLS}/{IDENTITY}-operator.pem 2>/dev/null || true"
READY = "curl -sS --max-time 10 --fail-with-body {url} 2>&1"
FAILURES = (BotoCoreError, ClientError, NotReady, Refused)
"""The ways in which a question to a machine can fail."""
DANGEROUS_ADVICE = re.compile(r"[.;] (Only )?if [^.;]*`rendezvous cluster (init|recover)`[^.;]*")
"""A new node suggests these while it looks for the others. Both can discard the cluster's data."""
BOOT = timedelta(hours=1)
"""A machine that is older than this has had its time to connect to Systems Manager."""


class Booting(NotReady):
    """A new machine has not connected to Systems Manager yet.

    Its agent pauses for up to 30 minutes if it starts before the machine's role has taken effect.
    """

    patience_factor = 7


class Installing(NotReady):
    """A new machine is not installed yet. One attempt of install.sh may take 15 minutes."""

    patience_factor = 4


@dataclass(frozen=True, slots=True)
class View:
    """The members of a shard, as the command line on one of its nodes finds them."""

    asked: Machine
    has_leader: bool
    members: dict[str, Member]
    """The leader's list. Without a leader, the file's list, and any other node as a voter."""
    memory_problems: dict[str, str]
    """Such as a full state. These members still vote, so they do not block a repair."""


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
        text = f"{machine.name} is not connected to Systems Manager"
        for one in account.existing(machine.region, "instance", machine.name):
            if datetime.now(UTC) - one["LaunchTime"] < BOOT:
                raise Booting(f"{text}. A new machine can need 30 minutes for that")
        raise NotReady(text)
    command = sent["Command"]["CommandId"]

    def look() -> Any:
        try:
            return exists(ssm.get_command_invocation, CommandId=command, InstanceId=instance)
        except (BotoCoreError, ClientError) as error:
            if is_temporary(error):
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


def operate(account: Account, node: Machine, words: list[str]) -> None:
    """Runs `rendezvous` with the operator's certificate of a node. The command must be idempotent.

    Raises:
        NotReady: It has failed, for example during an election.
    """
    script = f". /etc/rendezvous/cli.env && rendezvous {shlex.join(words)}"
    try:
        run(account, node, script, CHANGE_S)
    except Refused as error:
        raise NotReady(DANGEROUS_ADVICE.sub("", str(error))) from error


def problem(account: Account, machine: Machine) -> str:
    """Returns why a machine is not known to work. Empty only if it says that it does."""
    try:
        return _reported_problem(account, machine, with_memory=True)
    except FAILURES as error:
        return str(error)


def _reported_problem(account: Account, machine: Machine, *, with_memory: bool) -> str:
    if machine.role == "node":
        view = view_from(account, machine)
        if machine.name not in view.members:
            return "it is not a member of the cluster"
        memory = view.memory_problems.get(machine.name, "") if with_memory else ""
        return view.members[machine.name].problem or memory
    own = (f"http://{machine.address}:{account.cluster.http_port}/readyz",)
    urls = own if machine.role == "monitor" else dashboards.READY_URLS
    script = " && ".join(READY.format(url=url) for url in urls) + " && echo ' ready' || true"
    answer = run(account, machine, script)
    return "" if answer.endswith(" ready\n") else answer.strip()


def view_from(account: Account, asked: Machine) -> View:
    """Asks a node for the members of its shard, and for their problems.

    Raises:
        NotReady, Refused: The machine does not answer.
    """
    answer = run(account, asked, HEALTH)
    if not answer.startswith("{"):
        raise Installing(f"{asked.name} is not installed yet: {answer.strip()}")
    cluster = account.cluster
    nodes = cluster.members_of(asked.shard)
    names = {f"{node.address}:{cluster.grpc_port}": node.name for node in nodes}
    try:
        found = {
            one["name"] or names.get(one["grpc_address"], one["grpc_address"]): one
            for one in json.loads(answer)["members"]
            if one.get("shard") in {None, asked.shard or "home"}
        }
        problems = {
            name: DANGEROUS_ADVICE.sub("", one["problem"] or "") for name, one in found.items()
        }
        if leaders := [one for one in found.values() if "standings" in one]:
            newest = max(leaders, key=lambda one: one["term"])
            standings = {name: Standing(text) for name, text in newest["standings"].items()}
        else:
            standings = dict.fromkeys((*names.values(), *found), Standing.VOTER)
            standings |= {node.name: Standing.NON_VOTER for node in nodes if not node.votes}
    except (ValueError, KeyError, TypeError):
        raise NotReady(f"{asked.name} cannot check the health: {answer.strip()}") from None
    members = {}
    for name, standing in standings.items():
        text = problems.get(name, f"{asked.name} reports nothing about it")
        joining = "it does not vote until it has caught up" if standing is Standing.JOINING else ""
        members[name] = Member(standing, text or joining)
    memory = {name: one.get("memory_problem") or "" for name, one in found.items()}
    return View(asked, bool(leaders), members, memory)


def leaders_view(account: Account, nodes: Iterable[Machine]) -> View:
    """Returns the view from the first of some nodes that reaches the leader.

    Raises:
        NotReady: None does.
    """
    errors = []
    for node in nodes:
        try:
            view = view_from(account, node)
        except FAILURES as error:
            errors.append(str(error))
            continue
        if view.has_leader:
            return view
        errors += (f"{name}: {one.problem}" for name, one in view.members.items() if one.problem)
    raise NotReady("no node reports a leader: " + "; ".join(dict.fromkeys(errors)))


def other_voters(account: Account, machine: Machine) -> dict[str, str] | None:
    """Returns the problems of all voters but one machine. None if no quorum needs that machine.

    Raises:
        NotReady: No node reports a leader.
    """
    nodes = account.cluster.members_of(machine.shard)
    is_needed = account.layout.is_changing or (machine.votes and len(nodes) > 1)
    if machine.role != "node" or not is_needed:
        return None
    # Its own region is known to answer. The machine itself may be frozen.
    nearest = sorted(nodes, key=lambda node: (node == machine, node.region != machine.region))
    voters = {
        name: one.problem
        for name, one in leaders_view(account, nearest).members.items()
        if one.standing is not Standing.NON_VOTER
    }
    return None if voters.pop(machine.name, None) is None else voters


def describe(problems: dict[str, str]) -> str:
    """Lists the nodes that have a problem."""
    return "; ".join(f"{name}: {text}" for name, text in problems.items() if text)


def check_majority(account: Account, machine: Machine) -> None:
    """Makes sure that the cluster survives the loss of a machine's data.

    Raises:
        NotReady: Without it, no majority of the voters is known to be healthy.
    """
    if account.layout.is_changing:
        # If all other members of the file are new, they would bootstrap a second cluster with it.
        nodes = account.cluster.members_of(machine.shard)
        members = leaders_view(account, nodes).members
        staying = (members.get(node.name) for node in nodes if node != machine)
        if not any(one and not one.problem for one in staying):
            raise NotReady(f"without {machine.name}, no healthy member of the file has the data")
    if (others := other_voters(account, machine)) is None:
        return
    healthy = sum(not text for text in others.values())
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
    try:
        text = _reported_problem(account, machine, with_memory=False)
    except (Booting, Installing):
        raise
    except FAILURES as error:
        text = str(error)
    if text:
        raise NotReady(text if text.startswith(machine.name) else f"{machine.name}: {text}")


def recovery(account: Account, machine: Machine) -> Change:
    """Returns the wait until a machine works."""
    return f"{machine.name}: healthy", partial(check, account, machine)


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


def stale(account: Account) -> Iterator[Machine]:
    """Yields the machines that have other files than the current ones, in regions that answer."""
    for machine in account.cluster.machines:
        if machine.region not in account.outages:
            for found in account.existing(machine.region, "instance", machine.name)[:1]:
                wanted = release_tags(account, machine, installation(account, machine))
                if found["tags"].get(RELEASE_TAG) != wanted[RELEASE_TAG]:
                    yield machine


def updates(account: Account, *, without: Collection[Machine]) -> Iterator[Change]:
    """Yields the installation of the current files on each machine that has others."""
    for machine in stale(account):
        if machine not in without:
            script = installation(account, machine)
            wanted = release_tags(account, machine, script)
            once = script.replace("\n", "\nset -- once\n", 1)
            yield from in_turn(account, machine, "install", once)
            tags = [{"Key": key, "Value": value} for key, value in wanted.items()]
            ids = [account.id_of(machine.region, "instance", machine.name)]
            ec2 = account.client("ec2", machine.region)
            done = partial(ec2.create_tags, Resources=ids, Tags=tags)
            yield f"{machine.name}: release {wanted[RELEASE_TAG]}", done


def renewals(account: Account, *, without: Collection[Machine] = ()) -> Iterator[Change]:
    """Yields the renewal of the nodes' expired certificates.

    Such nodes are unhealthy, so no restart or replacement would pass its check. A renewal needs no
    check, because a node loads a new certificate while it runs.
    """
    program = Path(__file__).with_name("renew.sh").read_text(encoding="utf-8")
    for node in stale(account):
        if node.role == "node" and node not in without and _has_expired(account, node):
            files = [name for name in secret_names(account, node) if name.startswith(IDENTITY)]
            yield from ((step.title, step.do) for step in missing(secrets(account, node, files)))
            values = {
                "region": node.region.aws_region,
                "parameters": f"{account.path}{node.name}",
                # Keys come first, so that an interrupted renewal leaves an expired certificate.
                "secrets": " ".join(sorted(files, key=lambda name: "-key" not in name)),
            }
            renew = partial(run, account, node, shell_script([program], values), CHANGE_S)
            yield f"{node.name}: renew the expired certificate", renew


def _has_expired(account: Account, node: Machine) -> bool:
    try:
        found = parse_certificates(run(account, node, CERTIFICATES).encode(), Path(TLS))
    except (*FAILURES, CertificateError):
        return False  # the health checks report a machine that does not answer
    return any(one.not_after < datetime.now(UTC) for one in found)


def replacement(account: Account, machine: Machine, reason: str = "") -> Iterator[Change]:
    """Yields the termination of a machine, and its creation with the same name and address."""
    yield f"{machine.name}: can be created", partial(creation.check_launch, account, machine)
    if machine.role == "node":
        majority = partial(check_majority, account, machine)
        yield f"{machine.name}: the cluster works without it", majority
    for found in account.existing(machine.region, "instance", machine.name):
        title = f"{machine.name}: terminate" + (f", to change {reason}" if reason else "")
        yield title, partial(terminate, account, machine, found, size_of(account, machine, found))
    create = creation.instance(account, machine)
    yield create.title, account.attempts(create)


def terminate(account: Account, machine: Machine, found: dict[str, Any], size: Size) -> None:
    """Terminates an instance, and waits until its address is free."""
    remember(account, machine, size)
    ec2 = account.client("ec2", machine.region)
    ec2.terminate_instances(InstanceIds=[found["id"]])

    def check_ended() -> None:
        for one in account.tagged(machine.region, "instance"):
            if one["id"] == found["id"] and state_of(one) != "terminated":
                raise NotReady(f"{found['id']} is {state_of(one)}")

    account.patience.repeat(f"{machine.name}: terminate", check_ended)
    account.forget(machine.region, "instance")


def in_turn(account: Account, machine: Machine, title: str, script: str) -> Iterator[Change]:
    """Yields a script that restarts a machine's service, between two checks."""
    is_only_voter = sum(node.votes for node in account.cluster.members) == 1
    is_checked = account.layout.is_changing or not is_only_voter

    def change() -> None:
        # One step, so that each attempt follows a fresh check.
        if is_checked and (problems := describe(other_voters(account, machine) or {})):
            raise NotReady(problems)
        run(account, machine, script, CHANGE_S)

    yield f"{machine.name}: {title}", change
    yield recovery(account, machine)


def logs(account: Account, machine: Machine, lines: int) -> str:
    """Returns the last lines that a machine's service has logged, or its installation."""
    more = " --unit grafana-server" if machine.role == "dashboards" else ""
    command = f"""\
log=$(journalctl --quiet --unit {machine.unit} --lines {lines} --output cat{more})
[ -n "$log" ] || log=$(tail -n {lines} /var/log/cloud-init-output.log)
printf '%s\\n' "$log" | tail -c {OUTPUT_BYTES_MAX}
"""
    return run(account, machine, command)
