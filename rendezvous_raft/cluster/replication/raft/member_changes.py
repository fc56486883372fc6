"""Changing the members of a cluster: one change at a time, each of one voter at most (thesis 4).

Operators add and remove members with `change_members`. `rules/due_changes.py` has the changes that
the leader makes by itself.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace

from rendezvous_raft import errors
from rendezvous_raft.cluster.replication.raft.links.messages import split_address
from rendezvous_raft.cluster.replication.raft.log.files import DiskFull, StorageError
from rendezvous_raft.cluster.replication.raft.rules.raft import Raft
from rendezvous_raft.protocol.membership import (
    MEMBERS_MAX,
    AddMember,
    MemberConfig,
    Membership,
    MembershipChange,
)
from rendezvous_raft.types import NodeName, Standing


async def change_members(raft: Raft, change: MembershipChange, deadline_s: float) -> None:
    """Adds or removes a member, and blocks until the change is committed.

    Returns at once if the membership is already as ordered.

    Raises:
        InvalidArgument, AlreadyExists, NotFound, Unavailable, ReadOnly: nothing was changed.
        OutcomeUnknown: the change may still be committed.
    """
    index = await _propose(raft, change, deadline_s)
    if index is None:
        return
    term = raft.term
    while raft.commit_index < index:
        # A leader that loses its quorum steps down, and another one may overwrite the entry.
        if not _still_leads(raft, term) or raft.clock() >= deadline_s:
            raise errors.OutcomeUnknown(
                "the change was proposed but is not committed yet; run `rendezvous cluster members`"
                " to see whether it took effect",
                leader=raft.leader,
            )
        await raft.host.next_turn(deadline_s)
    _check_entry_is_ours(raft, index, term)


def _still_leads(raft: Raft, term: int) -> bool:
    return raft.is_leader and raft.term == term


def _check_entry_is_ours(raft: Raft, index: int, term: int) -> None:
    """Raises an error if another leader's entry was committed at `index`.

    Only index and term together identify an entry.
    """
    if _still_leads(raft, term):
        return  # a leader never overwrites its own log (paper 5.3)
    found = raft.log.term_at(index)
    if found is None:
        raise errors.OutcomeUnknown(
            "the change was proposed, then another leader took over; run `rendezvous cluster"
            " members` to see whether it took effect",
            leader=raft.leader,
        )
    if found != term:
        raise errors.Unavailable(
            "another leader took over before the change was committed; nothing was changed",
            leader=raft.leader,
        )


@contextmanager
def before_the_change() -> Iterator[None]:
    """Wraps steps that come before a change is proposed, whose failure means "nothing changed".

    Raises:
        Unavailable: instead of `OutcomeUnknown`.
    """
    try:
        yield
    except errors.OutcomeUnknown as error:
        raise errors.Unavailable(
            f"{error.message}; the members were not changed", leader=error.leader
        ) from error


async def _propose(raft: Raft, change: MembershipChange, deadline_s: float) -> int | None:
    """Proposes the change as soon as the previous one is committed.

    Returns the index of its entry, or None if the membership is already as ordered.
    """
    while True:
        if not raft.is_leader:
            raise errors.Unavailable("this node is not the leader; ask it", leader=raft.leader)
        reason = raft.why_no_change() or _why_removal_waits(raft, change)
        if reason is None:
            membership = membership_after(raft, change)
            if membership is None:
                return None
            try:
                return raft.propose_membership(membership)
            except DiskFull as error:
                raise errors.ReadOnly(
                    f"the leader cannot write to its disk now; nothing was changed: {error}"
                ) from error
            except StorageError as error:
                raise errors.OutcomeUnknown(
                    f"the leader's disk failed: {error}; run `rendezvous cluster members` to see"
                    " whether the change took effect"
                ) from error
        if raft.clock() >= deadline_s:
            raise errors.Unavailable(f"{reason}; nothing was changed")
        await raft.host.next_turn(deadline_s)


def membership_after(raft: Raft, change: MembershipChange) -> Membership | None:
    """Returns the membership after a change, or None if the change is already in force.

    Raises:
        RendezvousError: the change is impossible, or would leave too few reachable voters.
    """
    membership = raft.membership
    if isinstance(change, AddMember):
        return _with_added(membership, change.member)
    member = membership.find(change.name)
    if member is None:
        raise errors.NotFound(f"there is no member {change.name!r}")
    if change.name == raft.name:
        raise errors.Unavailable("the leader cannot remove itself", leader=raft.leader)
    if member.standing is Standing.VOTER:
        check_remaining_majority(raft, change.name)
    return membership.without(change.name)


def _with_added(membership: Membership, member: MemberConfig) -> Membership | None:
    known = membership.find(member.name)
    if known is not None:
        if _location(known) == _location(member):
            return _with_standing(membership, known, member.standing)
        raise errors.AlreadyExists(
            f"{member.name!r} is already a member, in {known.region} at {known.raft_address};"
            " remove it first, or choose another name"
        )
    if len(membership.members) >= MEMBERS_MAX:
        raise errors.InvalidArgument.for_field(
            "name", f"the cluster already has {MEMBERS_MAX} members, which is the limit"
        )
    for field in ("raft_address", "grpc_address", "http_address"):
        address = getattr(member, field)
        for other in membership.members:
            if address and getattr(other, field) == address:
                raise errors.InvalidArgument.for_field(
                    field, f"{address} already belongs to {other.name!r}"
                )
    for other in membership.members:
        if _is_loopback(other.raft_address) and not _is_loopback(member.raft_address):
            raise errors.InvalidArgument.for_field(
                "raft_address",
                f"{member.raft_address} is on another machine, which cannot reach {other.name!r} at"
                f" {other.raft_address}; list an address that it can reach in `members` in the"
                f" settings of {other.name!r}, and restart it",
            )
    return membership.with_member(member)


def _is_loopback(address: str) -> bool:
    host, _ = split_address(address)
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def _with_standing(
    membership: Membership, known: MemberConfig, wanted: Standing
) -> Membership | None:
    """Handles a member that is added again: it can gain a vote this way, but not lose one."""
    votes_or_joins = known.standing is not Standing.NON_VOTER
    if wanted is Standing.NON_VOTER and votes_or_joins:
        raise errors.AlreadyExists(
            f"{known.name!r} is already a member with a vote; remove it first to take its vote"
            " away",
            details={"next": f"rendezvous cluster remove {known.name}"},
        )
    if wanted is Standing.NON_VOTER or votes_or_joins:
        return None
    return membership.with_member(replace(known, standing=wanted))


def _location(member: MemberConfig) -> tuple[str, ...]:
    return (member.region, member.raft_address, member.grpc_address, member.http_address)


def check_remaining_majority(raft: Raft, leaving: str) -> None:
    """Raises `Unavailable` if this leader's cluster could commit nothing without a voter."""
    staying = _staying(raft, leaving)
    missing = [name for name in staying if name != raft.name and not raft.is_reachable(name)]
    reachable, needed = len(staying) - len(missing), len(staying) // 2 + 1
    if reachable >= needed:
        return
    why, next_step = f"{leaving!r} is the last voter", "add another voter first"
    if staying:
        why = (
            f"without {leaving!r} only {reachable} of {len(staying)} voters are reachable, but"
            f" {needed} are needed"
        )
        next_step = f"first restart or remove {', '.join(missing)}, which the leader cannot reach"
    raise errors.Unavailable(
        f"{why}; nothing was changed", leader=raft.leader, details={"next": next_step}
    )


def _why_removal_waits(raft: Raft, change: MembershipChange) -> str | None:
    """Returns why a new leader cannot judge a removal yet, or None if it can.

    During the first election timeout of a term, a frozen voter does not count as silent.
    """
    if isinstance(change, AddMember) or change.name not in raft.voters:
        return None
    staying = _staying(raft, change.name)
    others = [name for name in staying if name != raft.name and raft.is_reachable(name)]
    unheard = [name for name in others if not raft.progress[name].acked_round]
    if unheard and 1 + len(others) - len(unheard) <= len(staying) // 2:
        return f"the new leader has no answer from {', '.join(unheard)} yet"
    return None


def _staying(raft: Raft, leaving: str) -> list[NodeName]:
    return [voter for voter in (raft.name, *raft.voters) if voter != leaving]
