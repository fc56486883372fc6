"""Describes a request together with the waits and subscribers that only each node itself knows."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, replace

from rendezvous_raft.client import AsyncClient
from rendezvous_raft.client.descriptions import BranchDescription, RequestDescription
from rendezvous_raft.errors import (
    DeadlineExceeded,
    NoLeader,
    RendezvousError,
)
from rendezvous_raft.operations.admin.failures import reason_at
from rendezvous_raft.operations.admin.members import (
    ASK_TIMEOUT_S,
    MemberAnswer,
    ask_members,
    mapped_shards,
    target_for,
)
from rendezvous_raft.operations.admin.target import Target
from rendezvous_raft.protocol.shard_map import HOME, shard_of
from rendezvous_raft.types import Consistency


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


@asynccontextmanager
async def naming_cut_off(client: AsyncClient, request_id: str) -> AsyncIterator[None]:
    """Turns a timeout into `NoLeader` if the node is cut off, because more time would not help."""
    try:
        yield
    except DeadlineExceeded as error:
        local = None
        with suppress(RendezvousError):  # the timeout is then all that is known
            local = await client.describe_request(
                request_id, consistency=Consistency.LOCAL, timeout=ASK_TIMEOUT_S
            )
        if local is None or not local.cut_off:
            raise
        raise NoLeader(
            f"{local.node} is cut off from its cluster ({local.cut_off}), which may have lost its"
            " quorum; --consistency local shows what the node last knew"
        ) from error


async def report_of_all_nodes(
    target: Target,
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
        shards = {shard.name: shard for shard in await mapped_shards(target)}
        if owner := shards.get(name) or shards.get(HOME):
            if not owner.addresses:  # a gateway has answered
                return RequestReport.of_one_node(description)
            target = target_for(target, owner)
    members = await ask_members(target)
    others = [member for member in members if not member.name or member.name != description.node]

    async def ask(member: MemberAnswer) -> tuple[AskedNode, RequestDescription | None]:
        node = AskedNode(member.name, member.region, member.address, None)
        if member.status is None:
            return replace(node, problem=member.problem), None
        try:
            async with target.connect(member.address) as client:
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
