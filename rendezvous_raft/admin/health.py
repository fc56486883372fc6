"""Checks that the members can serve clients, and that they have the same state."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from rendezvous_raft.admin.failures import reason_at
from rendezvous_raft.admin.members import (
    ASK_TIMEOUT_S,
    MemberAnswer,
    ask_as_allowed,
    ask_shards,
)
from rendezvous_raft.admin.target import Target
from rendezvous_raft.client.results import ClusterDescription, DigestResult
from rendezvous_raft.errors import InvalidArgument, RendezvousError
from rendezvous_raft.tls.protection import cluster_warnings

DIGEST_ATTEMPTS_MAX = 5
"""Attempts to get the digests of all members at the same revision while writes continue."""
POLL_INTERVAL_S = 0.5
"""Pause between two checks of the health."""


@dataclass(frozen=True, slots=True)
class Health:
    """The answers of the members, and the warnings about their security."""

    shards: Sequence[str]
    """The shard of each answer. A single cluster has the name ""."""
    answers: Sequence[MemberAnswer]
    warnings: Sequence[str]

    @property
    def is_healthy(self) -> bool:
        """Whether every member can serve clients."""
        return not any(answer.problem for answer in self.answers)

    def passes(self, *, strict: bool) -> bool:
        """Returns whether all members are healthy. With `strict`, a warning fails the check."""
        return self.is_healthy and not (strict and self.warnings)


async def check_health(
    target: Target, *, local: bool = False, strict: bool = False, wait_s: float = 0.0
) -> Health:
    """Asks the members of all shards, and asks again for up to `wait_s` until the check passes.

    With `local`, asks only the first endpoint.
    """
    end_s = time.monotonic() + wait_s
    while True:
        shards, answers = flatten(
            {"": await ask_as_allowed(target, only_first=True)}
            if local
            else await ask_shards(target)
        )
        health = Health(shards, answers, _security_warnings(shards, answers))
        if health.passes(strict=strict) or time.monotonic() >= end_s:
            return health
        await asyncio.sleep(POLL_INTERVAL_S)


def _security_warnings(shards: Sequence[str], answers: Sequence[MemberAnswer]) -> list[str]:
    """Returns the warnings about the members that answer. Two shards may use the same names."""
    nodes = {
        f"{shard}/{answer.name}".removeprefix("/"): answer.status.security
        for shard, answer in zip(shards, answers, strict=True)
        if answer.status
    }
    return cluster_warnings(nodes, time.time())


def flatten(shards: Mapping[str, Sequence[MemberAnswer]]) -> tuple[list[str], list[MemberAnswer]]:
    """Returns the shard of each answer, and the answers."""
    names = [name for name, answers in shards.items() for _ in answers]
    return names, [answer for answers in shards.values() for answer in answers]


@dataclass(frozen=True, slots=True)
class MemberDigest:
    """The digest of the state of a member, or why it is missing."""

    name: str
    result: DigestResult | None
    problem: str
    is_up: bool = True


@dataclass(frozen=True, slots=True)
class Digests:
    """The digests of all members."""

    members: Sequence[MemberDigest]

    @property
    def have_diverged(self) -> bool:
        """Whether two members have different states at the same revision."""
        states = {(one.result.revision, one.result.digest) for one in self.members if one.result}
        return len(states) > len({revision for revision, _ in states})

    @property
    def are_all_compared(self) -> bool:
        """Whether all members have answered at the same revision."""
        revisions = {one.result.revision if one.result else None for one in self.members}
        return len(revisions) == 1 and None not in revisions


async def ask_digests(target: Target) -> Digests:
    """Returns the digest of every member, if possible all at the same revision."""
    found: list[MemberDigest] = []
    for _ in range(DIGEST_ATTEMPTS_MAX):
        answers = await ask_as_allowed(target)
        known = [answer.status for answer in answers if answer.status]
        newest = max(known, key=lambda status: status.revision, default=None)
        found = await asyncio.gather(*(_digest(target, answer, newest) for answer in answers))
        revisions = {entry.result.revision for entry in found if entry.result}
        if len(revisions) <= 1:
            break
    return Digests(found)


async def _digest(
    target: Target, answer: MemberAnswer, newest: ClusterDescription | None
) -> MemberDigest:
    """Returns the digest of a member, at the revision of the newest one or later."""
    name = answer.name or answer.address
    if answer.status is None or newest is None:
        return MemberDigest(name, None, answer.problem, is_up=False)
    try:
        async with target.connect(answer.address) as client:
            result = await client.digest(
                min_revision=newest.revision,
                cluster_identity=newest.cluster_identity,
                timeout=ASK_TIMEOUT_S,
            )
    except InvalidArgument:
        raise  # the endpoint is a gateway
    except RendezvousError as error:
        return MemberDigest(name, None, reason_at(answer.address, error))
    return MemberDigest(name, result, "")
