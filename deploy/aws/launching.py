"""Launches a machine, and goes back to its previous size if AWS refuses the new one.

A machine must end before its successor starts, because both have one address. No call tells in
advance whether a launch will succeed: a dry run checks permissions, but not quotas or capacity. So
a parameter keeps the size of the terminated machine until a successor runs. Whichever command
launches that successor finds the parameter, also after an interruption.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from botocore.exceptions import BotoCoreError, ClientError
from pydantic import BaseModel

from deploy.aws.account import GONE, Account, Refused, Step, listed, state_of
from deploy.aws.calls import NO_CAPACITY, Failure, NotReady, code_of, exists, is_temporary
from deploy.aws.cluster import Machine
from deploy.aws.credentials import store_parameter

DISK = "/dev/xvda"
PREVIOUS = "previous-size"
REMEDIES = {
    "VcpuLimitExceeded|InstanceLimitExceeded": (
        "In Service Quotas, raise EC2's quota of running On-Demand instances in {region}, or "
        "choose an instance_type with fewer vCPUs."
    ),
    "VolumeLimitExceeded|MaxIOPSLimitExceeded": (
        "In Service Quotas, raise EBS's quota for gp3 volumes in {region}, or lower disk_gb."
    ),
    "Free Tier": (
        "The account's free plan excludes this machine. Upgrade the account to a paid plan, or "
        "choose an instance_type that is eligible for the Free Tier."
    ),
    "|".join(NO_CAPACITY): (
        "The machine's availability zone has no capacity now. Try again later, or choose another "
        "instance_type."
    ),
    "Unsupported|architecture": (
        "Choose an instance_type that runs Amazon Linux 2023 in the machine's availability zone."
    ),
    "UnauthorizedOperation": "Check that your IAM policies and your organization allow the launch.",
    "PendingVerification": "Wait for AWS's email that it has verified the account.",
}
"""Patterns in the refusals of AWS, and what the operator can do about each."""


class Size(BaseModel, frozen=True):
    """The keys of the file that only a new machine can change."""

    instance_type: str
    disk_gb: int

    def __str__(self) -> str:
        return f"{self.instance_type} with {self.disk_gb} GB"


class Restored(Refused):
    """AWS has refused a machine's new size, and the machine boots with its previous size."""

    def __init__(self, machine: Machine, text: str) -> None:
        super().__init__(text)
        self.machine = machine


class _Ended(Exception):
    """AWS has accepted a launch, and then terminated the instance, for example for its disk."""


def wanted_size(account: Account) -> Size:
    """Returns the size that the file gives to all machines."""
    return Size(instance_type=account.cluster.instance_type, disk_gb=account.cluster.disk_gb)


def size_of(account: Account, machine: Machine, found: dict[str, Any]) -> Size:
    """Returns the size of an instance. If AWS shows no disk, the disk counts as the file's."""
    root = {"attachment.instance-id": found["id"], "attachment.device": DISK}
    disks = listed(account.client("ec2", machine.region), "describe_volumes", "Volumes", root)
    disk_gb = disks[0]["Size"] if disks else account.cluster.disk_gb
    return Size(instance_type=found["InstanceType"], disk_gb=disk_gb)


def remember(account: Account, machine: Machine, size: Size) -> None:
    """Stores the size of a machine that is about to be terminated."""
    name = f"{machine.name}/{PREVIOUS}"
    store_parameter(account, machine.region, name, size.model_dump_json(), kind="String")


def start(account: Account, machine: Machine, run: Callable[[Size], object]) -> None:
    """Launches a machine with the file's size, or else with that of the machine that it replaces.

    Args:
        account: The cluster's account.
        machine: The machine, which has no instance.
        run: Asks AWS once for an instance of a size.

    Raises:
        Restored: The machine has its previous size.
        Refused: The machine has no instance.
    """
    ssm, name = account.client("ssm", machine.region), f"{account.path}{machine.name}/{PREVIOUS}"
    wanted, stored = wanted_size(account), exists(ssm.get_parameter, Name=name)
    previous = Size.model_validate_json(stored["Parameter"]["Value"]) if stored else wanted
    # A member should not stay away for minutes while another size may be available.
    error = _launch(account, machine, run, wanted, awaits_capacity=previous == wanted)
    text = explain(machine, wanted, error) if error else ""
    if error and previous == wanted:
        raise Refused(f"{text}\n{machine.name} has no machine. Repeat the command to continue.")
    if error and (again := _launch(account, machine, run, previous, awaits_capacity=True)):
        raise Refused(
            f"{text}\n{explain(machine, previous, again)}\n{machine.name} has no machine. "
            "Repeat the command to continue. It tries both sizes again."
        )
    if stored:
        with suppress(BotoCoreError, ClientError):  # the next replacement overwrites it
            account.patience.repeat(machine.name, lambda: ssm.delete_parameter(Name=name))
    if error:
        raise Restored(
            machine,
            f"{text}\n{machine.name} has a new machine of its previous size, {previous}. Follow "
            "that advice or restore the file, and then run `update`.",
        )


def explain(machine: Machine, size: Size, error: ClientError | _Ended) -> str:
    """Names a refusal of a launch, and its remedy."""
    region = machine.region.aws_region
    remedies = (text for pattern, text in REMEDIES.items() if re.search(pattern, str(error)))
    is_passing = isinstance(error, ClientError) and is_temporary(error)
    other = "Try again later." if is_passing else "Remove that cause, or choose another size."
    remedy = next(remedies, other).format(region=region)
    return f"AWS refuses to launch {machine.name} as {size} in {region}: {error}\n{remedy}"


def _launch(
    account: Account,
    machine: Machine,
    run: Callable[[Size], object],
    size: Size,
    *,
    awaits_capacity: bool,
) -> ClientError | _Ended | None:
    """Launches one instance, and waits until it runs. Returns AWS's refusal, if there is one."""
    earlier = {found["id"] for found in account.tagged(machine.region, "instance")}

    def launched() -> list[dict[str, Any]]:
        every = account.tagged(machine.region, "instance")
        return [one for one in every if one["part"] == machine.name and one["id"] not in earlier]

    def is_running() -> bool:
        for found in launched():
            if state_of(found) in GONE:
                raise _Ended(found.get("StateReason", {}).get("Message", "it was terminated"))
            if state_of(found) != "pending":
                return True
        raise NotReady("it is pending")

    def lacks_capacity(error: Failure, _attempts: int) -> bool:
        return not awaits_capacity and code_of(error) in NO_CAPACITY

    title = f"{machine.name}: launch as {size}"
    attempts = account.attempts(Step(title, launched, lambda: run(size)))
    try:
        account.patience.repeat(title, attempts, lacks_capacity, may_create=True)
    except ClientError as error:
        return error
    finally:
        account.forget(machine.region, "instance")
    try:
        with suppress(NotReady):  # the health check reports a machine that never starts
            account.patience.repeat(title, is_running)
    except _Ended as error:
        return error
    return None
