"""Compares an existing cluster with its file, and lists the changes that remove the differences.

`creation.py` makes what is missing, and runs first. `planning.py` decides the order in which the
members change. This module gathers the facts for that plan, and turns its tasks into calls.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import partial

from deploy.aws import creation, groups, machines, removal, shards
from deploy.aws.account import Account, Change, Refused, missing
from deploy.aws.calls import NotReady
from deploy.aws.cluster import ZONED_PREFIX_MAX, Machine
from deploy.aws.credentials import stored_authorizations
from deploy.aws.launching import size_of, wanted_size
from deploy.aws.planning import Action, Plan, Task, Unhealthy, Unsafe, plan_members


def additions(account: Account, *, wait: bool) -> list[Change]:
    """Returns the changes with which `up` makes its new nodes members.

    Raises:
        NotReady, Refused: The change is not safe.
    """
    actions = {Action.ADD, Action.AWAIT} if wait else {Action.ADD}
    return [
        change
        for shard, plan in _plans(account, {}).items()
        for change in _calls(account, shard, (t for t in plan.before if t[0] in actions), {})
    ]


def updates(account: Account) -> list[Change]:
    """Returns all changes that `update` makes after it has created what is missing.

    Raises:
        NotReady, Refused: The change is not safe.
    """
    outdated = outdated_machines(account)
    removal.check_obstacles(account, account.leaving)
    plans = _plans(account, outdated)
    changes = list(_contents(account))
    for shard, plan in plans.items():
        changes += _calls(account, shard, plan.before, outdated)
    for machine, reason in outdated.items():
        if machine.role != "node":
            changes += machines.replacement(account, machine, reason)
            changes.append(machines.recovery(account, machine))
    changes += machines.updates(account, without=outdated)
    changes += groups.updates(account)
    for shard, plan in plans.items():
        changes += _calls(account, shard, plan.after, outdated)
    if account.layout.is_changing and account.cluster.sharded:
        changes.append(("shard map: new endpoints", partial(shards.update_map, account)))
    return [*changes, *_cleanup(account)]


def left_for_update(account: Account) -> list[str]:
    """Returns the differences that `up` leaves. Asks no machine."""
    found = ["the members, and the settings that list them"] if account.layout.is_changing else []
    found += (f"{one.name}: {reason}" for one, reason in outdated_machines(account).items())
    found += (f"{one.name}: wheel, settings or certificate" for one in machines.stale(account))
    others = (*_contents(account), *groups.updates(account), *removal.retirements(account))
    others += tuple(removal.unused_rules(account))
    return found + [title for title, _ in others if not title.startswith("secret ")]


def outdated_machines(account: Account) -> dict[Machine, str]:
    """Returns the machines whose type or disk differs from the file, with the difference."""
    wanted, outdated = dict(wanted_size(account)), {}
    for machine in account.cluster.machines:
        for found in account.existing(machine.region, "instance", machine.name):
            values = ((key, old, wanted[key]) for key, old in size_of(account, machine, found))
            if reasons := [f"{key} from {old} to {new}" for key, old, new in values if old != new]:
                outdated[machine] = ", ".join(reasons)
    return outdated


def warnings(account: Account) -> Iterator[str]:
    """Yields the keys of the file that have less effect than an operator may expect."""
    cluster = account.cluster
    for region in cluster.regions:
        if tags := account.bucket_tags(region):
            keys = [
                key
                for key in sorted({*tags, *cluster.tags} - {"Name"})
                if tags.get(key) != cluster.tags.get(key)
                and not key.startswith(("aws:", "rendezvous-"))
            ]
            if keys:
                yield (
                    f"tags: only new resources get changed tags ({', '.join(keys)}). Use AWS's Tag "
                    f"Editor for those in {region.aws_region}, including the bucket."
                )
        for key in sorted({"monitors", "kms_keys"} & region.model_fields_set):
            if not region.watches:
                yield f"{key} has no effect in {region.name}, which has no `watches`."
        if len(region.members) > 1 and not region.is_zoned:
            yield (
                f"the members of {region.name} share one availability zone. Only a region that is "
                f"created with a network of /{ZONED_PREFIX_MAX} or larger, by release 0.8.0 or "
                "later, has several."
            )
    if account.layout.is_changing and sum(node.votes for node in cluster.members) < 3:
        yield "with fewer than three voters, writes pause whenever a voter restarts or fails."


def _contents(account: Account) -> Iterator[Change]:
    """Yields the uploads of what the existing machines should install."""
    absent = creation.absent(account)
    present = tuple(machine for machine in account.cluster.machines if machine not in absent)
    for step in missing(creation.contents(account, present)):
        yield step.title, step.do


def _plans(account: Account, outdated: dict[Machine, str]) -> dict[str, Plan]:
    """Returns a plan for each shard whose members or machines change."""
    cluster, absent, plans = account.cluster, creation.absent(account), {}
    for shard in ("", *cluster.slots):
        nodes = cluster.members_of(shard)
        replaced = [node for node in nodes if node in outdated]
        if not replaced and not account.layout.is_changing:
            continue
        subject = outdated[replaced[0]] if replaced else "the members"
        refusal = f"cannot change {subject}, and nothing was changed"
        if stored_authorizations(account) - {cluster.authorization}:
            # Members refuse a new node whose protection is weaker than theirs.
            raise Refused(f"{refusal}: change `authorization` with a separate `update`.")
        try:
            plans[shard] = plan_members(
                {node.name: node.votes for node in nodes},
                machines.leaders_view(account, nodes).members,
                absent=[node.name for node in nodes if node in absent],
                outdated=[node.name for node in replaced],
            )
        except Unsafe as error:
            raise Refused(f"{refusal}: {error}.") from error
        except (Unhealthy, NotReady) as error:
            raise NotReady(
                f"{refusal}: {error}. To repair a machine, restore the file, and run `replace`."
            ) from error
    return plans


def _calls(
    account: Account, shard: str, tasks: Iterable[Task], outdated: dict[Machine, str]
) -> Iterator[Change]:
    nodes = {node.name: node for node in account.cluster.members_of(shard)}
    for action, name in tasks:
        if action is Action.REMOVE:
            yield f"{name}: remove from the cluster", partial(_remove, account, shard, name)
        elif action is Action.ADD:
            standing = "voter" if nodes[name].votes else "non-voter"
            yield f"{name}: add as a {standing}", partial(_add, account, nodes[name])
        elif action is Action.REPLACE:
            yield from machines.replacement(account, nodes[name], outdated[nodes[name]])
        else:
            yield machines.recovery(account, nodes[name])


def _add(account: Account, node: Machine) -> None:
    """Adds a member. It counts in no quorum until it has booted and caught up."""
    cluster = account.cluster
    words = ["cluster", "add", node.name, "--no-wait", "--region", node.region.name]
    words += ["--raft-address", f"{node.address}:{cluster.raft_port}"]
    words += ["--grpc-address", f"{node.address}:{cluster.grpc_port}"]
    words += ["--http-address", f"{node.address}:{cluster.http_port}"]
    words += [] if node.votes else ["--non-voter"]
    asked = machines.leaders_view(account, cluster.members_of(node.shard)).asked
    machines.operate(account, asked, words)


def _remove(account: Account, shard: str, name: str) -> None:
    """Removes a member. The leader checks once more that a quorum remains."""
    view = machines.leaders_view(account, account.cluster.members_of(shard))
    if name in view.members:
        machines.operate(account, view.asked, ["cluster", "remove", name, "--yes"])


def _cleanup(account: Account) -> Iterator[Change]:
    """Yields the removals of what the file does not have, and then the end of the change."""
    yield from removal.retirements(account)
    for region in account.leaving:
        yield from removal.region_removals(account, region)
    settled = account.layout.settled(account.cluster)
    if settled != account.layout or any(removal.unused_rules(account)):
        revoke = partial(removal.remove_now, account, partial(removal.unused_rules, account))
        yield "security groups: remove unused rules", revoke
    if settled != account.layout:
        for step in creation.stored_layout(account, settled):
            yield step.title, step.do
