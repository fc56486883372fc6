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

from rendezvous_raft.admin.failures import reason_at
from rendezvous_raft.cli.session import Session
from rendezvous_raft.client.results import (
    BranchDescription,
    ClusterDescription,
    MemberDescription,
    RequestDescription,
)
from rendezvous_raft.errors import (
    InvalidArgument,
    PermissionDenied,
    RendezvousError,
    Unauthenticated,
)
from rendezvous_raft.protocol.shard_map import HOME, Shard, shard_of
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

    @property
    def problem(self) -> str:
        """Why the member cannot serve clients. Empty: it can."""
        if self.refusal is not None:
            return f"{self.address} refuses this command: {self.reason}"
        if self.status is None:
            source = f"the member list of {self.listed_by}" if self.listed_by else "--endpoints"
            return f"not reachable at {self.address} (from {source}): {self.reason}"
        if self.status.ready:
            return ""
        return "; ".join(self.status.failed_checks) or (
            f"version {self.status.version} does not say whether it is ready; see its /readyz"
        )

    @property
    def health(self) -> str:
        """Whether the member can serve clients, in a word or two."""
        if self.status is None:
            return "no answer" if self.refusal is None else "refused"
        return "unhealthy" if self.problem else "healthy"


async def ask_members(
    session: Session, *, only_first: bool = False, timeout_s: float | None = None
) -> tuple[MemberAnswer, ...]:
    """Returns the status of every endpoint, and of every member that they name.

    Each member has `ASK_TIMEOUT_S` to answer. One that does not is part of the result.

    Args:
        session: Has the endpoints to start with.
        only_first: Ask only the first endpoint, and not the members that it names.
        timeout_s: Replaces `ASK_TIMEOUT_S`.

    Raises:
        InvalidArgument: An endpoint is malformed.
    """
    ask = partial(_ask, timeout_s=timeout_s or ASK_TIMEOUT_S)
    if only_first:
        return (await ask(session, session.endpoint_list[0]),)
    endpoints = dict.fromkeys(session.endpoint_list)
    answers = list(await asyncio.gather(*(ask(session, address) for address in endpoints)))
    while newest := newest_status(answers):
        # An answer may come from a member that knows a newer list, with members to ask as well.
        answered = {answer.name for answer in answers if answer.status}
        asked = {answer.address for answer in answers}
        further = [
            ask(session, member.grpc_address, member, listed_by=newest.name)
            for member in newest.members
            if member.name not in answered and member.grpc_address not in asked
        ]
        if not further:
            answers = _without_old_addresses(answers, newest)
            break
        answers += await asyncio.gather(*further)
    return tuple(sorted(answers, key=lambda answer: (answer.name or "~", answer.address)))


async def ask_as_allowed(session: Session, *, only_first: bool = False) -> tuple[MemberAnswer, ...]:
    """Does what `ask_members` does. If members only refuse or are down, raises a refusal."""
    answers = await ask_members(session, only_first=only_first)
    if not any(answer.status for answer in answers):
        for answer in answers:
            if answer.refusal is not None:
                raise answer.refusal
    return answers


async def ask_shards(session: Session) -> dict[str, tuple[MemberAnswer, ...]]:
    """Does what `ask_as_allowed` does, for each shard. A single cluster has the name ""."""
    own = await ask_as_allowed(session)
    known = {answer.address: answer.status.cluster_identity for answer in own if answer.status}
    shards = await shards_at(replace(session, endpoints=",".join(known))) if known else ()

    async def ask(shard: Shard) -> tuple[MemberAnswer, ...]:
        if identity_text(shard.identity) in known.values():
            return own
        return await ask_members(session_for(session, shard))

    answers = await asyncio.gather(*map(ask, shards))
    return {shard.name: found for shard, found in zip(shards, answers, strict=True)} or {"": own}


async def shards_at(session: Session) -> tuple[Shard, ...]:
    """Returns the shards, or none for a single cluster. Needs no leader and no home shard.

    Raises:
        InvalidArgument: A gateway has answered. Its map does not say where the shards are.
    """
    shards = await mapped_shards(session)
    if shards and not any(shard.addresses for shard in shards):
        raise InvalidArgument.for_field(
            "endpoints", "this is a gateway, which does not name the nodes of shards; call a node"
        )
    return shards


async def mapped_shards(session: Session) -> tuple[Shard, ...]:
    """Does what `shards_at` does, but also asks a gateway. Its shards have no endpoints."""
    async with session.connect(session.endpoints) as client:
        found = await client.shard_map(timeout=ASK_TIMEOUT_S * len(session.endpoint_list))
    home = found.get(HOME)
    if home and home.addresses:  # the copies of other shards may be stale
        with suppress(RendezvousError):
            async with session.connect(",".join(home.addresses)) as client:
                newer = await client.shard_map(timeout=ASK_TIMEOUT_S)
            found = max(found, newer, key=lambda one: one.version)
    return found.shards


def session_for(session: Session, shard: Shard) -> Session:
    """Returns a session with the nodes of a shard as its endpoints."""
    return replace(session, endpoints=",".join(shard.addresses))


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


async def _ask(
    session: Session,
    address: str,
    member: MemberDescription | None = None,
    *,
    listed_by: str = "",
    timeout_s: float,
) -> MemberAnswer:
    name, region = (member.name, member.region) if member else ("", "")
    try:
        async with session.connect(address) as client:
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


@dataclass(frozen=True, slots=True)
class AskedNode:
    """A node that was asked for its waits and subscribers."""

    name: str
    region: str
    grpc_address: str
    """Empty for a node that the client chose itself."""
    problem: str | None
    """Why its waits and subscribers are missing, None if they are included."""


@dataclass(frozen=True, slots=True)
class RequestReport:
    """A request, with the waits and subscribers of one or all nodes."""

    description: RequestDescription
    nodes: tuple[AskedNode, ...]
    all_nodes: bool
    """Whether every known member was asked, even if not all of them answered."""

    @classmethod
    def of_one_node(cls, description: RequestDescription) -> RequestReport:
        """Returns the report of a single node."""
        node = AskedNode(description.node, description.node_region, "", None)
        return cls(description, (node,), all_nodes=False)

    @property
    def answered(self) -> tuple[str, ...]:
        """Names of the nodes whose waits and subscribers are included."""
        return tuple(node.name for node in self.nodes if node.problem is None)

    @property
    def silent(self) -> tuple[str, ...]:
        """Names or addresses of the nodes that did not answer."""
        return tuple(node.name or node.grpc_address for node in self.nodes if node.problem)


async def report_of_all_nodes(
    session: Session,
    description: RequestDescription,
    *,
    open_only: bool = False,
    page_token: str = "",
) -> RequestReport:
    """Adds the waits and subscribers of all other nodes to the description of one node.

    Give the same `open_only` and `page_token` as for `description`.

    Each node has `ASK_TIMEOUT_S` to reach the revision of `description` and answer. A node that
    does not is part of the result, with its problem.
    """
    if (name := shard_of(description.request_id)) != HOME:
        shards = {shard.name: shard for shard in await mapped_shards(session)}
        if owner := shards.get(name) or shards.get(HOME):
            if not owner.addresses:  # a gateway has answered
                return RequestReport.of_one_node(description)
            session = session_for(session, owner)
    members = await ask_members(session)
    others = [member for member in members if not member.name or member.name != description.node]

    async def ask(member: MemberAnswer) -> tuple[AskedNode, RequestDescription | None]:
        node = AskedNode(member.name, member.region, member.address, None)
        if member.status is None:
            return replace(node, problem=member.problem), None
        try:
            async with session.connect(member.address) as client:
                answer = await client.describe_request(
                    description.request_id,
                    open_only=open_only,
                    page_token=page_token,
                    min_revision=description.revision,
                    timeout=ASK_TIMEOUT_S,
                )
        except RendezvousError as error:
            reason = reason_at(member.address, error)
            return replace(node, problem=f"{error.code}: {reason}"), None
        return node, answer

    asked = await asyncio.gather(*(ask(member) for member in others))
    own = next((member.address for member in members if member.name == description.node), "")
    nodes = (
        AskedNode(description.node, description.node_region, own, None),
        *(node for node, _ in asked),
    )
    answers = [answer for _, answer in asked if answer is not None]
    ordered = sorted(nodes, key=lambda node: (node.name or "~", node.grpc_address))
    return RequestReport(_combine(description, answers), tuple(ordered), all_nodes=True)


def _combine(
    description: RequestDescription, others: Sequence[RequestDescription]
) -> RequestDescription:
    """Returns the branches of `description` with the waits and subscribers of all nodes."""
    answered = {description.node, *(other.node for other in others)}
    own = [w for answer in (description, *others) for w in answer.waiters if w.node == answer.node]
    # The waits of a node that did not answer may still be known from their leases.
    leased = [waiter for waiter in description.waiters if waiter.node not in answered]
    subscribers: dict[tuple[str, str], int] = {}
    for answer in others:
        for branch in answer.branches:
            for part in branch.regions:
                place = (branch.branch_id, part.region)
                subscribers[place] = subscribers.get(place, 0) + part.subscribers
    return replace(
        description,
        waiters=(*own, *leased),
        branches=tuple(_with_subscribers(branch, subscribers) for branch in description.branches),
    )


def _with_subscribers(
    branch: BranchDescription, more: dict[tuple[str, str], int]
) -> BranchDescription:
    parts = (
        replace(part, subscribers=part.subscribers + more.get((branch.branch_id, part.region), 0))
        for part in branch.regions
    )
    return replace(branch, regions=tuple(parts))
