"""Checks that the members can serve clients, and that they have the same state."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from rendezvous_raft.client.descriptions import ClusterDescription, DigestResult
from rendezvous_raft.errors import InvalidArgument, RendezvousError
from rendezvous_raft.operations.admin.failures import reason_at
from rendezvous_raft.operations.admin.members import (
    MemberAnswer,
    ask_as_allowed,
    ask_members,
    ask_shards,
)
from rendezvous_raft.operations.admin.target import Target
from rendezvous_raft.protocol.pushback import shed_warnings
from rendezvous_raft.tls.protection import cluster_warnings

DIGEST_ATTEMPTS_MAX = 5
"""Attempts to get the digests of all members at the same revision while writes continue."""
DIGEST_TIMEOUT_S = 3_600.0
"""A state with the most requests that are allowed takes several minutes."""
DIGEST_WATCH_S = 10.0
"""How often a member must show that it still answers while it computes its digest."""
POLL_INTERVAL_S = 0.5
"""Pause between two checks of the health."""


@dataclass(frozen=True, slots=True)
class Health:
    """The answers of the members, and the warnings about load, services, security and disks."""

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

    With `local`, asks only the first endpoint. A full state is then only a warning, because an
    orchestrator would otherwise restart every member.
    """
    end_s = time.monotonic() + wait_s
    while True:
        shards, answers = flatten(
            {"": await ask_as_allowed(target, only_first=True)}
            if local
            else await ask_shards(target)
        )
        warnings = load_warnings(shards, answers) + _warnings(shards, answers)
        warnings += [] if local else _lag_warnings(shards, answers)
        for index, one in enumerate(answers):
            if one.status and (problem := one.status.memory_problem):
                if local:
                    warnings.append(problem)
                else:
                    answers[index] = replace(one, fault=one.fault or problem)
        health = Health(shards, answers, warnings)
        if health.passes(strict=strict) or time.monotonic() >= end_s:
            return health
        await asyncio.sleep(POLL_INTERVAL_S)


def load_warnings(shards: Sequence[str], answers: Sequence[MemberAnswer]) -> list[str]:
    """Returns which services each shard sheds. A member knows only its own refusals."""
    shed: dict[str, list[tuple[str, str]]] = {}
    for shard, answer in zip(shards, answers, strict=True):
        if answer.status:
            shed.setdefault(shard, []).extend(answer.status.shed_services.items())
    return [text for shard, some in shed.items() for text in shed_warnings(some, shard=shard)]


def _warnings(shards: Sequence[str], answers: Sequence[MemberAnswer]) -> list[str]:
    """Returns the warnings about the members that answer. Two shards may use the same names."""
    nodes = {
        f"{shard}/{answer.name}".removeprefix("/"): answer.status
        for shard, answer in zip(shards, answers, strict=True)
        if answer.status
    }
    return [
        *cluster_warnings({name: one.security for name, one in nodes.items()}, time.time()),
        *(
            f"{name}: {text}"
            for name, one in nodes.items()
            for text in (*one.disk_warnings, *one.call_warnings)
        ),
    ]


def _lag_warnings(shards: Sequence[str], answers: Sequence[MemberAnswer]) -> list[str]:
    """Returns the lagging services on which all ready members of a shard agree."""
    agreed: dict[str, set[str]] = {}
    for shard, answer in zip(shards, answers, strict=True):
        if answer.status and answer.status.ready:
            own = set(answer.status.lag_warnings)
            agreed[shard] = agreed.get(shard, own) & own
    return sorted({text for texts in agreed.values() for text in texts})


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
    has_diverged: bool = False
    """Whether its status shows a difference, so that no digest is needed."""


@dataclass(frozen=True, slots=True)
class Digests:
    """The digests of all members."""

    members: Sequence[MemberDigest]

    @property
    def have_diverged(self) -> bool:
        """Whether a status shows a difference, or two digests of the same revision do."""
        if any(one.has_diverged for one in self.members):
            return True
        states = {(one.result.revision, one.result.digest) for one in self.members if one.result}
        return len(states) > len({revision for revision, _ in states})

    @property
    def are_all_compared(self) -> bool:
        """Whether all members have answered at the same revision."""
        revisions = {one.result.revision if one.result else None for one in self.members}
        return len(revisions) == 1 and None not in revisions


async def ask_digests(target: Target, *, timeout_s: float = DIGEST_TIMEOUT_S) -> Digests:
    """Returns the digest of every member, if possible all at the same revision.

    While writes continue, the members have passed the current revision when the call arrives. So
    further attempts name a revision that is a few seconds ahead, and each member captures its state
    at the log entry that reaches it. Each member has `timeout_s` for one digest.
    """
    found: list[MemberDigest] = []
    before, before_s = 0, 0.0
    for attempt in range(DIGEST_ATTEMPTS_MAX):
        asked_s = time.monotonic()
        answers = await ask_as_allowed(target)
        ready = [answer.status for answer in answers if answer.status and answer.status.ready]
        newest = max((status.revision for status in ready), default=0)
        # A single write in a short time must not look like a high rate.
        rate = max(0, newest - before) / max(1.0, asked_s - before_s) if attempt else 0.0
        wanted = newest + math.ceil(rate * (time.monotonic() - asked_s + attempt))
        before, before_s = newest, asked_s
        found = await asyncio.gather(
            *(_digest(target, one, ready, wanted, timeout_s) for one in answers)
        )
        revisions = {entry.result.revision for entry in found if entry.result and not entry.problem}
        if Digests(found).have_diverged or len(revisions) == 1:
            break
        if not revisions:
            if wanted == newest:
                break
            before = wanted  # the writes have slowed down, so try the current revision again
    return Digests(found)


async def _digest(
    target: Target,
    answer: MemberAnswer,
    ready: Sequence[ClusterDescription],
    wanted: int,
    timeout_s: float,
) -> MemberDigest:
    """Returns the digest of a member. A ready one first reaches the wanted revision."""
    name, status = answer.name or answer.address, answer.status
    if status is None:
        return MemberDigest(name, None, answer.problem, is_up=False)
    if difference := status.diverged or _other_history(status, ready):
        return MemberDigest(name, None, difference, has_diverged=True)
    newest = max(ready, key=lambda one: one.revision, default=status)
    revision = wanted if status.ready else 0
    try:
        # A second attempt would find the member beyond the revision.
        async with target.connect(answer.address, attempt_s=timeout_s) as client:
            call = asyncio.ensure_future(
                client.digest(
                    min_revision=revision,
                    cluster_identity=newest.cluster_identity,
                    timeout=timeout_s,
                )
            )
            if problem := await _watch(call, replace(target, endpoints=answer.address), revision):
                return MemberDigest(name, None, problem)
            return MemberDigest(name, call.result(), answer.problem)
    except InvalidArgument:
        raise  # the endpoint is a gateway
    except RendezvousError as error:
        return MemberDigest(name, None, reason_at(answer.address, error))


def _other_history(own: ClusterDescription, ready: Sequence[ClusterDescription]) -> str:
    """Finds a member that has got more commands from no more log entries, or the reverse.

    Such members never meet at one revision.
    """
    for other in ready if own.ready else ():
        entries, commands = own.applied_index - other.applied_index, own.revision - other.revision
        if commands and entries * commands <= 0 and own.cluster_identity == other.cluster_identity:
            return (
                f"it has revision {own.revision} at log index {own.applied_index}, but {other.name}"
                f" has revision {other.revision} at index {other.applied_index}"
            )
    return ""


async def _watch(call: asyncio.Future[DigestResult], member: Target, revision: int) -> str:
    """Blocks until the call ends. Cancels it and returns the cause if the member fails meanwhile.

    The client would otherwise retry for the whole, long timeout.
    """
    try:
        while not (await asyncio.wait([call], timeout=DIGEST_WATCH_S))[0]:
            (answer,) = await ask_members(member, only_first=True, timeout_s=DIGEST_WATCH_S)
            if answer.status is None or answer.status.revision < revision:
                return answer.problem or f"it does not reach revision {revision}"
        return ""
    finally:
        call.cancel()
        await asyncio.wait([call])
