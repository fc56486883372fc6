"""Bootstraps a cluster, and changes its members and its leader.

The functions raise `OperationFailed`, or the `RendezvousError` of a call.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from typing import TypeVar

from rendezvous_raft.client import MemberSpec
from rendezvous_raft.client.descriptions import ClusterDescription, MemberDescription
from rendezvous_raft.errors import AlreadyExists, Unavailable
from rendezvous_raft.operations.admin.failures import Cause, OperationFailed
from rendezvous_raft.operations.admin.members import (
    ASK_TIMEOUT_S,
    MemberAnswer,
    ask_as_allowed,
    ask_members,
    leader_of,
)
from rendezvous_raft.operations.admin.target import Note, Target
from rendezvous_raft.protocol.limits import TOO_SMALL
from rendezvous_raft.tls.protection import WEAKER, refusal_of
from rendezvous_raft.types import Standing

T = TypeVar("T")
CHANGE_TIMEOUT_S = 30.0
"""Time for a change of the members, or a transfer of the leadership."""
LEADER_ATTEMPTS_MAX = 10
"""Attempts to reach the leader while the leadership moves."""
POLL_INTERVAL_S = 0.5
"""Pause between two looks at the members."""
INIT_TIMEOUT_S = 10.0
"""Time for a new cluster to be bootstrapped."""
UNREACHED_S_MAX = 60.0
"""How long `cluster add` waits for a member that the leader cannot reach."""
OLD_REFUSAL_S = 5.0
"""How long the leader may still report its refusal of a node that has restarted with correct
settings. It reports its last handshake, and pauses up to 2 s before the next one."""


async def silent_members(target: Target, address: str) -> tuple[str, ...]:
    """Returns the members that do not answer a new node. Fails if all of them do."""
    async with target.connect(address) as client:
        try:
            silent = (await client.init_cluster(timeout=INIT_TIMEOUT_S)).silent
        except AlreadyExists as error:
            raise _has_cluster(error) from None
        if silent:
            return silent
        waiting = (await client.cluster_status(timeout=ASK_TIMEOUT_S)).waiting
    raise OperationFailed(
        f"all members answer {address}, so there is none to leave out",
        next_step=f"the node waits for another reason: {waiting}"
        if waiting
        else "see `rendezvous cluster status`: the cluster has just bootstrapped",
    )


async def bootstrap_without(target: Target, address: str, silent: tuple[str, ...]) -> str:
    """Bootstraps a cluster without the silent members, and returns its identity."""
    async with target.connect(address) as client:
        try:
            return (await client.init_cluster(silent, timeout=INIT_TIMEOUT_S)).cluster_identity
        except AlreadyExists as error:
            raise _has_cluster(error) from None


def _has_cluster(error: AlreadyExists) -> OperationFailed:
    return OperationFailed(
        error.message,
        next_step="see `rendezvous cluster status`; it says what a node waits for",
    )


async def leader_status(target: Target) -> ClusterDescription:
    """Returns the cluster as its leader sees it. Fails if there is no leader."""
    answers = await ask_as_allowed(target)
    if (leader := leader_of(answers)) and leader.status:
        return leader.status
    raise _no_leader(answers)


async def add_member(target: Target, spec: MemberSpec) -> None:
    """Adds a member. Call `refuse_weaker` before, and `wait_for_standing` afterwards."""

    async def send(_leader: MemberAnswer, endpoints: str) -> None:
        async with target.connect(endpoints) as client:
            await client.add_member(spec, timeout=CHANGE_TIMEOUT_S)

    await _at_leader(target, send)


async def remove_member(target: Target, name: str) -> None:
    """Removes a member. A leader that is asked to remove itself first hands over."""

    async def send(_leader: MemberAnswer, endpoints: str) -> None:
        async with target.connect(endpoints) as client:
            await client.remove_member(name, timeout=CHANGE_TIMEOUT_S)

    await _at_leader(target, send)


async def transfer_leadership(target: Target, name: str = "") -> str:
    """Makes a member the leader, and returns its name. Without a name, the leader chooses."""

    async def send(leader: MemberAnswer, _endpoints: str) -> str:
        # A leader with preferred regions has to hear that it should stay.
        if leader.name == name and not (leader.status and leader.status.preferred_leader_regions):
            return name
        async with target.connect(leader.address) as client:
            return await client.transfer_leadership(name, timeout=CHANGE_TIMEOUT_S)

    return await _at_leader(target, send)


async def _at_leader(target: Target, send: Callable[[MemberAnswer, str], Awaitable[T]]) -> T:
    """Waits for an election, calls `send`, and follows a leadership that moves meanwhile.

    `send` gets the leader, and the endpoints of all members that answer, the leader first.
    """
    deadline_s = time.monotonic() + CHANGE_TIMEOUT_S
    for attempt in range(1, LEADER_ATTEMPTS_MAX + 1):
        answers = await ask_as_allowed(target)
        leader = leader_of(answers)
        if leader is not None:
            others = [each.address for each in answers if each.status and each is not leader]
            try:
                return await send(leader, ",".join((leader.address, *others)))
            except Unavailable as error:
                # `Unavailable` means that nothing was changed, so another leader can do it.
                is_last = attempt == LEADER_ATTEMPTS_MAX or time.monotonic() >= deadline_s
                if error.leader in (leader.name, leader.address) or is_last:
                    raise
        if time.monotonic() >= deadline_s:
            break
        await asyncio.sleep(POLL_INTERVAL_S)
    raise _no_leader(answers)


def _no_leader(answers: Sequence[MemberAnswer]) -> OperationFailed:
    problems = [f"{answer.name or 'a node'}: {answer.problem}" for answer in answers]
    return OperationFailed(
        "\n  ".join(["the cluster has no leader, or its leader does not answer", *problems]),
        next_step="wait a few seconds for the election; if a member has moved, add its new address"
        " to --endpoints",
        cause=Cause.UNREACHABLE,
    )


async def refuse_weaker(target: Target, spec: MemberSpec) -> None:
    """Fails if the new node runs and would weaken the cluster, or cannot hold its state.

    The members check the node again when it connects, because it may start later.
    """
    (new,) = await ask_members(replace(target, endpoints=spec.grpc_address), only_first=True)
    if new.status is None and new.refusal is None and target.tls.tls_ca:
        plain = Target(spec.grpc_address)  # a node without TLS answers only this way
        (new,) = await ask_members(plain, only_first=True, timeout_s=ASK_TIMEOUT_S / 2)
    if new.status and new.name == spec.name and TOO_SMALL in new.status.waiting:
        raise _too_small(new.status.waiting)
    security = new.status.security if new.status and new.name == spec.name else None
    if security is None and new.refusal is None:
        return
    answers = await ask_as_allowed(target)
    known = [answer.status for answer in answers if answer.status and answer.name != spec.name]
    if any(member.name == spec.name for status in known for member in status.members):
        return
    if security is None:
        raise _weaker(f"{spec.name} does not accept this cluster's operator: {new.reason}")
    members = [status.security.protection for status in known if status.security]
    if refusal := refusal_of(spec.name, security.protection, members):
        raise _weaker(refusal)


def _weaker(why: str, effect: str = "nothing was changed") -> OperationFailed:
    return OperationFailed(
        why,
        effect=effect,
        next_step="give the node the cluster_id, TLS, authorization and revocation list of the"
        " members, restart it, and repeat this command",
    )


def _too_small(why: str, effect: str = "nothing was changed") -> OperationFailed:
    return OperationFailed(why, effect=effect, next_step="repeat this command after the restart")


async def wait_for_standing(target: Target, name: str, wanted: Standing, note: Note) -> None:
    """Notes how far the member is behind, until it has the wanted standing.

    Raises:
        OperationFailed: It was removed, the leader refuses its settings, or the leader could not
            reach it for `UNREACHED_S_MAX`.
    """
    printed, started_s = "", time.monotonic()
    reached_s, problem = started_s, ""
    while True:
        is_current = time.monotonic() - started_s >= OLD_REFUSAL_S
        leader = leader_of(await ask_as_allowed(target))
        member = _find(leader, name)
        if leader is not None and leader.status is not None:
            if member is None:
                raise OperationFailed(
                    f"{name} was removed while this command waited",
                    effect=f"{name} is not a member",
                    next_step="repeat this command to add the node again",
                )
            if member.standing is wanted:
                seconds = time.monotonic() - started_s
                note(f"{name} is a {wanted.value} after {seconds:.1f} s")
                return
            if is_current and WEAKER in member.problem:
                raise _weaker(member.problem, f"{name} is listed, but gets no log or vote")
            if is_current and TOO_SMALL in member.problem:
                raise _too_small(member.problem, f"{name} is listed, but gets no log or vote")
            behind = max(0, leader.status.commit_index - member.match_index)
            state = f"{behind} entries behind"
            problem = member.problem or ("" if member.connected else member.raft_address)
            if not problem:
                reached_s = time.monotonic()
            if not member.connected:
                state = f"{leader.name} cannot reach it yet at {problem}"
            elif not member.match_index:
                own = _find(leader, leader.name)
                state += f"; it has not answered {leader.name} yet"
                state += f", which listens at {own.raft_address}" if own else ""
            if state != printed:
                note(f"{name}: {state}")
                printed = state
        if time.monotonic() - reached_s >= UNREACHED_S_MAX:
            raise _unreached(name, problem)
        await asyncio.sleep(POLL_INTERVAL_S)


def _unreached(name: str, problem: str) -> OperationFailed:
    why = f"the leader cannot reach it at {problem}" if problem else "no leader answers"
    return OperationFailed(
        f"{name} was added, but it does not receive the log: {why}",
        effect=f"{name} is a member without a vote",
        next_step=f"start {name} with `join = true`, and it joins by itself; if its address is"
        f" wrong, run `rendezvous cluster remove {name}` and add it again",
        cause=Cause.UNREACHABLE,
    )


def _find(leader: MemberAnswer | None, name: str) -> MemberDescription | None:
    known = leader.status.members if leader is not None and leader.status is not None else ()
    return next((member for member in known if member.name == name), None)
