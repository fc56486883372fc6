"""Asks every member of the cluster, for facts that only the members themselves know.

Requests and branches are replicated, so every node has them. But only the node itself knows its
status, which waits are blocked there, and which monitors have subscribed there.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial

from rendezvous_raft.client.descriptions import ClusterDescription, MemberDescription
from rendezvous_raft.errors import (
    InvalidArgument,
    PermissionDenied,
    RendezvousError,
    Unauthenticated,
)
from rendezvous_raft.operations.admin.failures import reason_at
from rendezvous_raft.operations.admin.target import Target
from rendezvous_raft.protocol.shard_map import HOME, Shard
from rendezvous_raft.types import identity_text

ASK_TIMEOUT_S = 3.0
"""Time that each member has to answer."""


@dataclass(frozen=True, slots=True)
class MemberAnswer:
    """The status of a member, or why it did not answer."""

    address: str
    """Its gRPC address."""
    name: str
    """Empty if no member knows it."""
    region: str
    status: ClusterDescription | None
    reason: str = ""
    """Why it did not answer."""
    listed_by: str = ""
    """The member from whose list the address comes. Empty: it comes from `--endpoints`."""
    refusal: RendezvousError | None = None
    """Why it does not serve the certificate of this command."""
    unheard: str = ""
    """Why the leader does not count it for a quorum. The member itself may not know."""
    fault: str = ""
    """Why calls fail although the member is ready, such as a full state."""

    @property
    def problem(self) -> str:
        """Why the member cannot serve clients. Empty: it can."""
        if self.refusal is not None:
            return f"{self.address} refuses this command: {self.reason}"
        if self.status is None:
            source = f"the member list of {self.listed_by}" if self.listed_by else "--endpoints"
            return f"not reachable at {self.address} (from {source}): {self.reason}"
        if self.status.ready:
            return self.unheard or self.fault
        peers = () if self.status.leader else self.status.members
        causes = [f"it cannot reach {one.name}: {one.problem}" for one in peers if one.problem]
        return "; ".join([*self.status.failed_checks, *causes])

    @property
    def health(self) -> str:
        """Whether the member can serve clients, in a word or two."""
        if self.status is None:
            return "no answer" if self.refusal is None else "refused"
        return "unhealthy" if self.problem else "healthy"


async def ask_members(
    target: Target, *, only_first: bool = False, timeout_s: float | None = None
) -> tuple[MemberAnswer, ...]:
    """Returns the status of every endpoint, and of every member that they name.

    Each member has `ASK_TIMEOUT_S` to answer. One that does not is part of the result.

    Args:
        target: Has the endpoints to start with.
        only_first: Ask only the first endpoint, and not the members that it names.
        timeout_s: Replaces `ASK_TIMEOUT_S`.

    Raises:
        InvalidArgument: An endpoint is malformed.
    """
    ask = partial(_ask, timeout_s=timeout_s or ASK_TIMEOUT_S)
    if only_first:
        return (await ask(target, target.endpoint_list[0]),)
    endpoints = dict.fromkeys(target.endpoint_list)
    answers = list(await asyncio.gather(*(ask(target, address) for address in endpoints)))
    while newest := newest_status(answers):
        # An answer may come from a member that knows a newer list, with members to ask as well.
        answered = {answer.name for answer in answers if answer.status}
        asked = {answer.address for answer in answers}
        further = [
            ask(target, member.grpc_address, member, listed_by=newest.name)
            for member in newest.members
            if member.name not in answered and member.grpc_address not in asked
        ]
        if not further:
            answers = _without_old_addresses(answers, newest)
            break
        answers += await asyncio.gather(*further)
    answers = _with_leaders_view(answers)
    return tuple(sorted(answers, key=lambda answer: (answer.name or "~", answer.address)))


async def ask_as_allowed(target: Target, *, only_first: bool = False) -> tuple[MemberAnswer, ...]:
    """Does what `ask_members` does. If members only refuse or are down, raises a refusal."""
    answers = await ask_members(target, only_first=only_first)
    if not any(answer.status for answer in answers):
        for answer in answers:
            if answer.refusal is not None:
                raise answer.refusal
    return answers


async def ask_shards(target: Target) -> dict[str, tuple[MemberAnswer, ...]]:
    """Does what `ask_as_allowed` does, for each shard. A single cluster has the name ""."""
    own = await ask_as_allowed(target)
    known = {answer.address: answer.status.cluster_identity for answer in own if answer.status}
    shards = await shards_at(replace(target, endpoints=",".join(known))) if known else ()

    async def ask(shard: Shard) -> tuple[MemberAnswer, ...]:
        identity = identity_text(shard.identity)
        if identity in known.values():
            return own
        return tuple(
            replace(
                one,
                fault=f"the map of the shards has another identity for {shard.name}; after a"
                f" recovery or a restore, run `rendezvous shard add {shard.name} {one.address}`",
            )
            if one.status and one.status.cluster_identity != identity
            else one
            for one in await ask_members(target_for(target, shard))
        )

    answers = await asyncio.gather(*map(ask, shards))
    return {shard.name: found for shard, found in zip(shards, answers, strict=True)} or {"": own}


async def shards_at(target: Target) -> tuple[Shard, ...]:
    """Returns the shards, or none for a single cluster. Needs no leader and no home shard.

    Raises:
        InvalidArgument: A gateway has answered. Its map does not say where the shards are.
    """
    shards = await mapped_shards(target)
    if shards and not any(shard.addresses for shard in shards):
        raise InvalidArgument.for_field(
            "endpoints", "this is a gateway, which does not name the nodes of shards; call a node"
        )
    return shards


async def mapped_shards(target: Target) -> tuple[Shard, ...]:
    """Does what `shards_at` does, but also asks a gateway. Its shards have no endpoints."""
    async with target.connect(target.endpoints) as client:
        found = await client.shard_map(timeout=ASK_TIMEOUT_S * len(target.endpoint_list))
    home = found.get(HOME)
    if home and home.addresses:  # the copies of other shards may be stale
        with suppress(RendezvousError):
            async with target.connect(",".join(home.addresses)) as client:
                newer = await client.shard_map(timeout=ASK_TIMEOUT_S)
            found = max(found, newer, key=lambda one: one.version)
    return found.shards


def target_for(target: Target, shard: Shard) -> Target:
    """Returns a target with the nodes of a shard as its endpoints."""
    return replace(target, endpoints=",".join(shard.addresses))


def newest_status(answers: Sequence[MemberAnswer]) -> ClusterDescription | None:
    """Returns the status with the newest list of members."""
    return max(
        (answer.status for answer in answers if answer.status),
        key=lambda status: (not status.not_member, status.commit_index),
        default=None,
    )


def _without_old_addresses(
    answers: Sequence[MemberAnswer], newest: ClusterDescription
) -> list[MemberAnswer]:
    """Names the endpoints that did not answer, and drops addresses that are no longer listed."""
    by_address = {member.grpc_address: member for member in newest.members}
    kept = []
    for answer in answers:
        member = by_address.get(answer.address)
        if answer.status is None and member is not None:
            kept.append(replace(answer, name=member.name, region=member.region))
        elif answer.status is not None or not answer.listed_by:
            kept.append(answer)
    return kept


def _with_leaders_view(answers: list[MemberAnswer]) -> list[MemberAnswer]:
    """Marks the members that the leader does not hear, unless that leader is in trouble itself."""
    leader = leader_of(tuple(answers))
    if leader is None or leader.status is None or not leader.status.ready:
        return answers
    if any(
        one.status and one.status.ready and one.status.term > leader.status.term for one in answers
    ):
        return answers
    unheard = {
        one.name: f"the leader {leader.name} does not hear it: {one.problem or 'not connected'}"
        for one in leader.status.members
        if one.problem or not one.connected
    }
    return [replace(answer, unheard=unheard.get(answer.name, "")) for answer in answers]


async def _ask(
    target: Target,
    address: str,
    member: MemberDescription | None = None,
    *,
    listed_by: str = "",
    timeout_s: float,
) -> MemberAnswer:
    name, region = (member.name, member.region) if member else ("", "")
    try:
        async with target.connect(address) as client:
            status = await client.cluster_status(timeout=timeout_s)
    except InvalidArgument:
        raise  # the user gave a malformed address, so do not report it as a node that is down
    except RendezvousError as error:
        reason = reason_at(address, error)
        refusal = error if isinstance(error, PermissionDenied | Unauthenticated) else None
        return MemberAnswer(address, name, region, None, reason, listed_by, refusal)
    return MemberAnswer(address, status.name, status.region, status, listed_by=listed_by)


def leader_of(answers: tuple[MemberAnswer, ...]) -> MemberAnswer | None:
    """Returns the member that says it is the leader, the one with the highest term if two do."""
    leaders = [
        answer for answer in answers if answer.status and answer.status.leader == answer.name
    ]
    return max(leaders, key=lambda answer: answer.status.term if answer.status else 0, default=None)
