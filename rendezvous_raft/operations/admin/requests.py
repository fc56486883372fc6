"""Lists, closes and watches requests where one call of the SDK is not enough."""

from __future__ import annotations

import asyncio
import difflib
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import aclosing, nullcontext
from dataclasses import asdict, dataclass, field, replace
from functools import partial
from typing import TypeVar

from rendezvous_raft.client import AsyncClient, CloseSpec
from rendezvous_raft.client.descriptions import (
    BranchDescription,
    RequestDescription,
    RequestPage,
    RequestSummary,
)
from rendezvous_raft.context import current_context, use_context
from rendezvous_raft.errors import Disconnected, InvalidArgument, RendezvousError, Unavailable
from rendezvous_raft.operations.admin.failures import in_plain_words, reason_at
from rendezvous_raft.operations.admin.members import mapped_shards
from rendezvous_raft.operations.admin.target import Note, Target
from rendezvous_raft.protocol.limits import BRANCHES_PER_CALL_MAX
from rendezvous_raft.protocol.shard_map import HOME, Shard
from rendezvous_raft.types import Consistency, Status, identity_text

T = TypeVar("T")
RESUME_PAUSE_S = 0.5
"""Pause before a stream that has ended is opened again."""
PAGE_MAX = 1_000
"""Requests that a node returns at once."""


@dataclass(frozen=True, slots=True)
class ListFilter:
    """Which requests to list, and in which order. Each field is an argument of the SDK's call."""

    status: Status | None = None
    service: str = ""
    shard: str = ""
    newest_first: bool = False


@dataclass(slots=True)
class Listing:
    """Collects up to `limit` requests."""

    limit: int
    found: list[RequestSummary] = field(default_factory=list[RequestSummary])
    next_token: str = ""
    """Continues the list. Empty: there are no more."""
    missing: dict[str, str] = field(default_factory=dict[str, str])
    """Why each of these shards has not answered."""
    is_service_unknown: bool = True
    """Whether every page has said that it does not know the service."""
    similar_services: list[str] = field(default_factory=list[str])

    def hint(self, wanted: ListFilter) -> str:
        """Returns a sentence about a service that may be mistyped, or `""`."""
        service, where = wanted.service, wanted.shard and f" in the shard {wanted.shard}"
        if not service or not self.is_service_unknown or self.missing:
            return ""
        similar = difflib.get_close_matches(service, self.similar_services, n=1, cutoff=0)
        question = f"; did you mean {similar[0]!r}?" if similar else ""
        return f"no request or monitor uses the service {service!r}{where}{question}"

    async def add(self, ask: Callable[..., Awaitable[RequestPage]], token: str) -> None:
        """Adds the pages from a token on."""
        while room := max(0, self.limit - len(self.found)):
            page = await ask(page_size=min(room, PAGE_MAX), page_token=token)
            self.found += page.requests
            self.is_service_unknown &= page.is_service_unknown
            self.similar_services += filter(None, [page.nearest_service])
            if not (token := page.next_page_token):
                break
        self.next_token = token

    async def add_shards(
        self, ask: Callable[..., Awaitable[RequestPage]], shards: Sequence[Shard], token: str
    ) -> None:
        """Adds each shard that answers. A token is `SHARD:TOKEN`, as that of a node."""
        first, _, token = token.partition(":") if ":" in token else (HOME, "", token)
        names, context = [one.name for one in shards], current_context()
        if first not in names:
            raise InvalidArgument.for_field("--page-token", "its shard has retired; start again")
        for shard in shards[names.index(first) :]:
            if len(self.found) < self.limit:
                # A revision means something only in the shard that it is from.
                is_own = context and context.cluster_identity == identity_text(shard.identity)
                there = partial(ask, shard=shard.name, **({} if is_own else {"min_revision": None}))
                try:
                    with nullcontext() if is_own else use_context(None):
                        await self.add(there, token)
                except Unavailable as error:
                    in_plain_words(error)
                    self.missing[shard.name] = error.message
                if not (token := self.next_token):
                    continue
            self.next_token = f"{shard.name}:{token}"
            return


async def list_requests(
    target: Target,
    wanted: ListFilter,
    *,
    limit: int,
    timeout_s: float,
    page_token: str = "",
    consistency: Consistency | None = None,
    min_revision: int | None = None,
) -> Listing:
    """Returns the first requests of one shard, or of all shards one after the other."""
    # A token skips shards, which may know the service.
    listing, shard = Listing(limit, is_service_unknown=not page_token), wanted.shard
    async with target.connect(target.endpoints) as client:
        is_sharded = (await client.shard_map(timeout=timeout_s)).version
        shards = await mapped_shards(target) if is_sharded else ()
        if shard not in {"", HOME, *(one.name for one in shards)}:
            raise InvalidArgument.for_field("--shard", f"no shard is named {shard!r}")
        ask = partial(
            client.list_requests,
            **asdict(wanted),
            timeout=timeout_s,
            consistency=consistency,
            min_revision=min_revision,
        )
        if shard or len(shards) < 2:
            await listing.add(ask, page_token)
        else:
            await listing.add_shards(ask, shards, page_token)
    return listing


@dataclass(frozen=True, slots=True)
class Selection:
    """Which open branches of a request to close, and where."""

    request_id: str
    services: tuple[str, ...]
    """Empty: all services."""
    region: str
    """Empty: all regions, and global branches."""

    def closes(self, description: RequestDescription) -> list[CloseSpec]:
        """Returns the closes for the selected branches of a description."""
        return [
            CloseSpec(
                branch.branch_id, self.region, not self.region, description.request_id, by_hand=True
            )
            for branch in description.branches
            if self._includes(branch)
        ]

    def _includes(self, branch: BranchDescription) -> bool:
        if branch.status is not Status.OPEN:
            return False
        if self.services and branch.service not in self.services:
            return False
        open_in = (part.region for part in branch.regions if part.status is Status.OPEN)
        return not self.region or self.region in open_in


@dataclass(slots=True)
class CloseOutcome:
    """What `request close` has done."""

    closed: list[str] = field(default_factory=list)
    failures: list[tuple[str, RendezvousError]] = field(default_factory=list)
    revision: int = 0
    cluster_identity: str = ""


async def open_branches(target: Target, request_id: str, timeout_s: float) -> RequestDescription:
    """Returns a description with the open branches of all pages."""
    branches: list[BranchDescription] = []
    page_token = ""
    async with target.connect(target.endpoints) as client:
        while True:
            page = await client.describe_request(
                request_id,
                open_only=True,
                page_token=page_token,
                timeout=timeout_s,
                consistency=Consistency.LINEARIZABLE,
            )
            branches += page.branches
            page_token = page.next_page_token
            if not page_token:
                return replace(page, branches=tuple(branches))


async def close_all(
    target: Target,
    closes: Sequence[CloseSpec],
    description: RequestDescription,
    *,
    timeout_s: float,
    note: Note,
) -> CloseOutcome:
    """Closes branches, as many in one call as a call may contain."""
    outcome = CloseOutcome(
        revision=description.revision, cluster_identity=description.cluster_identity
    )
    async with target.connect(target.endpoints) as client:
        for start in range(0, len(closes), BRANCHES_PER_CALL_MAX):
            part = closes[start : start + BRANCHES_PER_CALL_MAX]
            answer = await client.close_branches(part, timeout=timeout_s)
            outcome.revision = answer.revision
            outcome.cluster_identity = answer.cluster_identity
            for spec, one in zip(part, answer.results, strict=True):
                if one.failure is None:
                    outcome.closed.append(spec.branch_id)
                else:
                    outcome.failures.append((spec.branch_id, one.failure))
            if start + len(part) < len(closes):
                note(f"closed so far: {len(outcome.closed)}")
    return outcome


async def resumed(
    target: Target,
    open_stream: Callable[[AsyncClient], AsyncGenerator[T]],
    note: Note,
    reopened: Callable[[], None] = lambda: None,
) -> AsyncGenerator[T]:
    """Yields what a stream delivers, and opens a new stream when it fails.

    If the node failed or refused the call, the new stream begins at the next endpoint.

    Args:
        target: Has the endpoints.
        open_stream: Opens the stream at one node.
        note: Hears of each failure.
        reopened: Called before each new stream.

    Raises:
        RendezvousError: The error is not retryable, or one stream at each endpoint has failed
            without delivering anything.
    """
    endpoints = target.endpoint_list
    index = silent = 0
    while True:
        endpoint, delivered = endpoints[index], False
        try:
            async with target.connect(endpoint) as client, aclosing(open_stream(client)) as items:
                async for item in items:
                    delivered = True
                    yield item
            return
        except RendezvousError as error:
            silent = 0 if delivered else silent + 1
            if not error.retryable or silent >= len(endpoints):
                raise
            if silent or isinstance(error, Unavailable | Disconnected):
                index = (index + 1) % len(endpoints)
            reason = reason_at(endpoint, error)
            note(f"{endpoint}: {reason}; reconnecting to {endpoints[index]}")
        if not silent:
            await asyncio.sleep(RESUME_PAUSE_S)
        reopened()
