"""Keeps the quorum while Kubernetes changes the pods of a release. The Helm chart runs this module.

    python -m rendezvous_raft.operations.admin.rollout prepare RELEASE REPLICAS
    python -m rendezvous_raft.operations.admin.rollout stop

`prepare` runs before an upgrade or a rollback, with the image and the settings that the nodes will
get. It refuses a change that would cost the quorum, and then makes the members follow the number of
pods. New members are added before their pods exist, and vote once they have caught up.

`stop` runs in a node's pod before the node gets SIGTERM. Kubernetes replaces the pods from the last
to the first, and does not look at those whose turn has not come. So `stop` waits while the cluster
cannot spare the node.

Both read the node's settings, and the variables with which commands connect.
"""

from __future__ import annotations

import asyncio
import os
import re
import sys
import time
from collections.abc import Collection, Sequence
from pathlib import Path

from rendezvous_raft.base.settings.node import NodeConfig, load_node_config
from rendezvous_raft.client import MemberSpec
from rendezvous_raft.client.descriptions import ClusterDescription
from rendezvous_raft.errors import RendezvousError
from rendezvous_raft.operations.admin import membership
from rendezvous_raft.operations.admin.data_directory import COMMAND_VERSION
from rendezvous_raft.operations.admin.failures import OperationFailed
from rendezvous_raft.operations.admin.members import MemberAnswer, ask_members, leader_of
from rendezvous_raft.operations.admin.target import Note, Target
from rendezvous_raft.protocol.compatibility import PREVIOUS_RELEASE, RELEASE, is_too_old
from rendezvous_raft.tls.client_files import ClientTlsFiles
from rendezvous_raft.types import Standing

HEALTH_S = 20.0
"""How long `prepare` waits for a cluster that is electing a leader, or for a pod that restarts."""
STOP_S_MAX = 300.0
"""How long `stop` keeps a node running. The chart adds this to the pod's grace period."""
POLL_INTERVAL_S = 1.0
_REPAIR = (
    "repair the cluster, and repeat the command. If this change is the repair, repeat the command"
    " with --no-hooks, and keep `replicas` as it is"
)


async def prepare(
    target: Target, node: NodeConfig, release: str, replicas: int, note: Note
) -> None:
    """Checks that a release may change, and then makes its members follow `replicas`.

    Raises:
        OperationFailed: The change is refused.
        RendezvousError: A change of the members has failed.
    """
    names = [f"{release}-{number}" for number in range(replicas)]
    deadline_s = time.monotonic() + HEALTH_S
    while True:
        answers = await ask_members(target)
        check_versions(answers)
        check_cluster_id(answers, node.cluster_id)
        try:
            leaving = check_health(answers, release, names)
            break
        except OperationFailed:
            if time.monotonic() >= deadline_s:
                raise
        await asyncio.sleep(POLL_INTERVAL_S)
    for name in leaving:
        await membership.remove_member(target, name)
        note(f"{name} is removed")
    known = {one.name for one in _leaders_view(answers).members}
    for one in node.members:
        if one.name in names and one.name not in known:
            await membership.add_member(target, MemberSpec(**one.model_dump()))
            note(f"{one.name} is added, and joins when its pod runs")


def check_versions(answers: Sequence[MemberAnswer]) -> None:
    """Raises `OperationFailed` unless this version can replace that of the members."""
    for status in (one.status for one in answers if one.status):
        if status.command_version > COMMAND_VERSION:
            raise OperationFailed(
                f"{RELEASE} cannot read the data, which {status.name} has written with"
                f" {status.version}",
                next_step="keep that version, or see docs/upgrading.md#going-back",
            )
        if is_too_old(status.version):
            raise OperationFailed(
                f"{status.name} runs {status.version}, which cannot work beside {RELEASE}",
                next_step=f"upgrade to {PREVIOUS_RELEASE} first; see"
                " docs/upgrading.md#from-an-older-release",
            )


def check_cluster_id(answers: Sequence[MemberAnswer], cluster_id: str) -> None:
    """Raises `OperationFailed` if the nodes would refuse their own data with this id."""
    for security in (one.status.security for one in answers if one.status):
        if security and (own := security.protection.cluster_id) != cluster_id:
            raise OperationFailed(
                f"the data belongs to the cluster {own!r}, not to {cluster_id!r}",
                next_step="keep the value clusterId",
            )


def check_health(answers: Sequence[MemberAnswer], release: str, pods: Sequence[str]) -> list[str]:
    """Returns the members that lose their pods, in the order in which to remove them.

    Every voter that stays must be healthy, except the last pod: the rollout begins there, and
    continues only when that pod is ready. So a rollback can repair a rollout that is stuck.

    Raises:
        OperationFailed: The change could cost the quorum.
    """
    status, healthy = _leaders_view(answers), _healthy(answers)
    own = re.compile(rf"{re.escape(release)}-\d+")
    listed = [one.name for one in status.members]
    leaving = [name for name in listed if own.fullmatch(name) and name not in pods]
    staying = _voters(status) - set(leaving)
    is_spared = _is_majority(staying & healthy, staying)
    if unhealthy := staying - healthy - ({pods[-1]} if is_spared else set()):
        raise _unhealthy("the cluster is not healthy", [a for a in answers if a.name in unhealthy])
    if not staying:
        raise _unhealthy("no member that stays has a vote", answers)
    # Members that are down go first, or the others might be left without a majority.
    return sorted(leaving, key=lambda name: (name in healthy, name == status.name))


def is_needed(answers: Sequence[MemberAnswer], name: str) -> bool:
    """Returns whether the cluster has a quorum only with this member, because another is down."""
    leader = leader_of(tuple(answers))
    if leader is None or leader.status is None:
        return False
    voters = _voters(leader.status)
    healthy = voters & _healthy(answers)
    return (
        healthy != voters
        and _is_majority(healthy, voters)
        and not _is_majority(healthy - {name}, voters)
    )


async def wait_until_spared(target: Target, name: str) -> None:
    """Returns when the cluster can spare a member, or after `STOP_S_MAX`."""
    deadline_s = time.monotonic() + STOP_S_MAX
    while time.monotonic() < deadline_s:
        if not is_needed(await ask_members(target), name):
            return
        await asyncio.sleep(POLL_INTERVAL_S)


def _leaders_view(answers: Sequence[MemberAnswer]) -> ClusterDescription:
    leader = leader_of(tuple(answers))
    if leader is None or leader.status is None:
        raise _unhealthy("the cluster has no leader, or its leader does not answer", answers)
    return leader.status


def _voters(status: ClusterDescription) -> set[str]:
    return {one.name for one in status.members if one.standing is Standing.VOTER}


def _healthy(answers: Sequence[MemberAnswer]) -> set[str]:
    return {one.name for one in answers if not one.problem}


def _is_majority(some: Collection[str], voters: Collection[str]) -> bool:
    return 2 * len(some) > len(voters)


def _unhealthy(summary: str, answers: Sequence[MemberAnswer]) -> OperationFailed:
    problems = [f"{one.name or 'a node'}: {one.problem}" for one in answers if one.problem]
    return OperationFailed("\n  ".join([summary, *problems]), next_step=_REPAIR)


def _say(text: str) -> None:
    sys.stdout.write(f"{text}\n")


def _main(arguments: Sequence[str]) -> int:
    node = load_node_config(Path(os.environ["RENDEZVOUS_CONFIG"]))
    files = (os.environ.get(f"RENDEZVOUS_TLS_{name}", "") for name in ("CA", "CERT", "KEY"))
    target = Target(os.environ["RENDEZVOUS_ENDPOINTS"], ClientTlsFiles(*files))
    try:
        if arguments[0] == "stop":
            asyncio.run(wait_until_spared(target, node.name))
        else:
            _, release, replicas = arguments
            asyncio.run(prepare(target, node, release, int(replicas), _say))
    except (OperationFailed, RendezvousError) as error:
        next_step = error.next_step if isinstance(error, OperationFailed) else _REPAIR
        _say(f"error: {error}\nNo pod was changed.\nnext: {next_step}")
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(_main(sys.argv[1:]))  # tidy: allow exits: here the module is the program
