"""Describes further shards: clusters with the layout of the home shard, in the same networks.

Only the tags of its machines say that a shard exists. Its addresses follow from its slot, which a
later shard may use again.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from functools import partial

from deploy.aws import creation, machines, removal
from deploy.aws.account import SHARD_TAG, SLOT_TAG, Account, Change, Refused, Step
from deploy.aws.cluster import Machine
from deploy.aws.network import firewall, reservation, subnets
from deploy.aws.permissions import role_name

LIST = ". /etc/rendezvous/cli.env && rendezvous shard list --all --output json"


def discover(account: Account) -> None:
    """Adds the shards that exist on AWS to the cluster.

    Raises:
        Refused: There are some, but the file does not allow any.
    """
    for answer in account.in_each_region(lambda region: account.existing(region, "instance")):
        for tags in (found["tags"] for found in answer if SHARD_TAG in found["tags"]):
            if not account.cluster.sharded:
                raise Refused(f"the shard {tags[SHARD_TAG]} exists, so keep `sharded = true`")
            account.cluster.slots[tags[SHARD_TAG]] = int(tags[SLOT_TAG])
    account.stored.check_shards(account.cluster)


def check_name(account: Account, name: str) -> None:
    """Raises `Refused` unless the cluster may have a further shard of this name."""
    if not account.cluster.sharded:
        raise Refused("Set `sharded = true` in the file, and run `update`. Nothing was changed.")
    if name == "home" or not re.fullmatch("[a-z][a-z0-9]{0,15}", name):
        raise Refused(f"{name!r}: give 1 to 16 small letters or digits, first a letter, not home")


def place(account: Account, name: str) -> tuple[Machine, ...]:
    """Returns the machines of a shard. A new one gets the first free slot.

    Raises:
        Refused: The networks are full.
    """
    cluster = account.cluster
    if name not in cluster.slots:
        free = set(range(cluster.slots_max)) - set(cluster.slots.values())
        if not free:
            raise Refused(f"the networks hold only {cluster.slots_max} further shards")
        cluster.slots[name] = min(free)
        forget_certificates(account, name)  # an interrupted run may have chosen other addresses
    return cluster.members_of(name)


def steps(account: Account, members: tuple[Machine, ...]) -> Iterator[Step]:
    """Yields everything that makes up a shard."""
    for region in account.cluster.regions:
        account.id_of(region, "subnet", region.name)  # fails at once if there is no cluster
        yield creation.bucket(account, region)
        yield from subnets(account, region)
        yield reservation(account, region)
        yield from firewall(account, region)
    absent = creation.absent(account)
    yield from creation.contents(account, tuple(one for one in members if one in absent))
    for machine in members:
        yield creation.instance(account, machine)


def check_retired(account: Account, name: str) -> None:
    """Makes sure that the shard map does not need a shard.

    Raises:
        Refused: It does, or no node of the home shard tells.
    """
    errors = []
    for node in account.cluster.members:
        try:
            listed = json.loads(machines.run(account, node, LIST))["shards"]
            states = [one["state"] for one in listed if one["name"] == name]
        except (*machines.FAILURES, ValueError, KeyError) as error:
            errors.append(str(error))
            continue
        if set(states) <= {"retired"}:
            return
        raise Refused(
            f"{name} is {states[0]}, and nothing was changed. "
            f"Run `rendezvous shard remove {name}` first."
        )
    raise Refused(f"it is unknown whether {name} is retired: " + "; ".join(errors))


def update_map(account: Account) -> None:
    """Writes the members of the active shards into the shard map, where clients find them.

    A draining shard keeps its entry, because adding it again would end the drain.
    """
    cluster = account.cluster
    asked = machines.leaders_view(account, cluster.members).asked
    listed = json.loads(machines.run(account, asked, LIST))["shards"]
    active = {one["name"] for one in listed if one["state"] == "active"}
    for shard in ("", *cluster.slots) if len(listed) > 1 else ():  # a single cluster has no map
        if (name := shard or "home") in active:
            endpoints = ",".join(cluster.endpoints(asked.region, shard))
            machines.operate(account, asked, ["shard", "add", name, endpoints])


def removals(account: Account, name: str) -> Iterator[Change]:
    """Yields the removals of a shard's machines, secrets and roles, also after an interruption."""
    account.cluster.slots.setdefault(name, 0)  # names do not depend on the slot
    members = account.cluster.members_of(name)
    for machine in members:
        ec2 = account.client("ec2", machine.region)
        for found in account.existing(machine.region, "instance", machine.name):
            end = partial(ec2.terminate_instances, InstanceIds=[found["id"]])
            yield f"{machine.name}: terminate", end
        yield from removal.parameters(account, machine.region, f"{account.path}{machine.name}/")
    yield from removal.roles(account, {role_name(account, machine.name) for machine in members})
    yield f"{name}: local certificates", partial(forget_certificates, account, name)


def forget_certificates(account: Account, name: str) -> None:
    """Deletes the files with the certificates and keys of a shard's machines."""
    for machine in account.cluster.members_of(name):
        for end in ("", "-key", "-operator", "-operator-key"):
            (account.cluster.certificates / f"{machine.name}{end}.pem").unlink(missing_ok=True)
