"""What must hold in every state. The first five names are those of figure 3 in the Raft paper.

The invariants see terms, logs and disks. They know nothing of how a member decides to commit, so
they judge a follower's own commit by the same standard as a leader's.

A log is a sequence of pairs of a payload and a term, so `log[-1][1]` is the term of its last entry.
`written` is a member's disk with all its writes, and `durable` is what a power loss would leave of
it. `committed` is the longest log that any member has ever committed.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import combinations
from typing import Any, NamedTuple

from chaos.benches.disk import Disk, Log
from rendezvous_raft.protocol.membership import Membership
from rendezvous_raft.types import Role

ELECTION_SAFETY = "Election Safety"
LEADER_APPEND_ONLY = "Leader Append-Only"
LOG_MATCHING = "Log Matching"
LEADER_COMPLETENESS = "Leader Completeness"
STATE_MACHINE_SAFETY = "State Machine Safety"
DURABILITY = "Durability"
LINEARIZABLE_READS = "Linearizable Reads"
BOOKKEEPING = "Bookkeeping"
NO_HALT = "No Halt"


class Violation(BaseException):
    """An invariant does not hold. It is no `Exception`, because the rules would catch that."""

    def __init__(self, invariant: str, detail: str) -> None:
        super().__init__(f"{invariant}: {detail}")
        self.invariant = invariant


class View(NamedTuple):
    """What the invariants see of one member."""

    name: str
    role: Role
    term: int
    commit_index: int
    stored_commit_index: int
    membership: Membership
    match_indexes: tuple[tuple[str, int], ...]
    """How much of its log a leader believes each follower to have; empty for other roles."""
    written: Disk
    durable: Disk
    is_syncing: bool
    is_installing: bool


def check_cluster(committed: Log, views: Sequence[View]) -> Log:
    """Checks one state, and returns the longest log that any member has ever committed.

    Args:
        committed: the result for the previous state.
        views: all members.
    """
    for view in views:
        committed = _extend_committed(committed, view, view.written.log, view.commit_index)
        # A restart applies this much without asking a leader.
        stored_index = max(view.stored_commit_index, view.durable.snapshot_index)
        committed = _extend_committed(committed, view, view.durable.log, stored_index)
    for one, other in combinations(views, 2):
        _check_pair(one, other)
    by_name = {view.name: view for view in views}
    for view in views:
        if view.durable.log[: len(committed)] != committed and _could_win(view, by_name):
            raise Violation(
                DURABILITY,
                f"if all members lost power, {view.name} could win an election without the"
                f" committed entry {len(committed)}",
            )
        if view.role is Role.LEADER:
            _check_election(view, by_name)
            _check_leader(view, by_name, committed)
    return committed


def check_step(before: View, after: View) -> None:
    """Checks what one event has changed in a running member."""
    name, old, new = after.name, before.written, after.written
    if new.term == old.term and old.voted_for not in (None, new.voted_for):
        raise Violation(ELECTION_SAFETY, f"{name} takes back its vote in term {new.term}")
    still_leads = before.role is after.role is Role.LEADER and before.term == after.term
    if still_leads and new.log[: len(old.log)] != old.log:
        raise Violation(LEADER_APPEND_ONLY, f"the leader {name} removes an entry from its log")
    if after.is_installing and new.log != old.log and new.log == old.log[: len(new.log)]:
        raise Violation(DURABILITY, f"{name} discards entries that do not conflict with a snapshot")
    if after.term < before.term or after.commit_index < before.commit_index:
        raise Violation(BOOKKEEPING, f"currentTerm or commitIndex of {name} decreases")
    if not after.is_installing and after.membership != new.membership():
        raise Violation(BOOKKEEPING, f"{name} does not use the latest configuration in its log")


def check_vote(name: str, durable: Disk, receiver: str, message: Mapping[str, Any]) -> None:
    """Checks that a power loss cannot undo a vote that leaves a member."""
    # A request for votes implies a vote for its sender, and a reply is a vote for its receiver.
    candidate = {"vote": name, "vote_reply": receiver}.get(message["type"])
    is_stored = (durable.term, durable.voted_for) == (message["term"], candidate)
    if candidate is not None and durable.term <= message["term"] and not is_stored:
        raise Violation(ELECTION_SAFETY, f"the vote of {name} for {candidate} is not on its disk")


def check_read(name: str, *, read_index: int, committed_index: int) -> None:
    """Checks a read index against what any member had committed when the read began."""
    if read_index < committed_index:
        raise Violation(
            LINEARIZABLE_READS,
            f"{name} gets the read index {read_index}, but entry {committed_index} was committed"
            " before the read began",
        )


def _extend_committed(committed: Log, view: View, log: Log, index: int) -> Log:
    """Checks a member's log up to `index` against `committed`, and returns the longer one."""
    if index > len(log):
        raise Violation(STATE_MACHINE_SAFETY, f"{view.name} lacks its committed entry {index}")
    for at, (own, agreed) in enumerate(zip(log[:index], committed, strict=False), 1):
        if own != agreed:
            raise Violation(STATE_MACHINE_SAFETY, f"{view.name} commits a second entry {at}")
    return max(committed, log[:index], key=len)


def _check_pair(one: View, other: View) -> None:
    names = f"{one.name} and {other.name}"
    if one.role is other.role is Role.LEADER and one.term == other.term:
        raise Violation(ELECTION_SAFETY, f"{names} both lead term {one.term}")
    differ = False
    for index, (first, second) in enumerate(zip(one.written.log, other.written.log, strict=False)):
        differ |= first != second
        if differ and first[1] == second[1]:
            raise Violation(
                LOG_MATCHING, f"{names} have the same term at index {index + 1}, in different logs"
            )


def _could_win(candidate: View, views: Mapping[str, View]) -> bool:
    """Returns whether a majority of the disks is at most as up-to-date as the candidate's."""
    membership = candidate.durable.membership()
    votes = [
        name
        for name in membership.voters()
        if _is_admitted(views[name], membership) and _log_end(views[name]) <= _log_end(candidate)
    ]
    return candidate.name in votes and 2 * len(votes) > len(membership.voters())


def _is_admitted(view: View, membership: Membership) -> bool:
    """Returns whether a membership lists the member with its present data directory."""
    member = membership.find(view.name)
    return member is not None and member.incarnation == view.durable.birth.incarnation


def _log_end(view: View) -> tuple[int, int]:
    return view.durable.log[-1][1], len(view.durable.log)


def _check_election(leader: View, views: Mapping[str, View]) -> None:
    """Checks a leader's votes. A voter in a later term or a new directory may have given one."""
    disk = leader.written
    # The election took place under the membership in the entries of earlier terms.
    membership = disk.membership(sum(term < leader.term for _, term in disk.log))

    def may_have_voted(voter: View) -> bool:
        has_voted = (voter.written.term, voter.written.voted_for) == (leader.term, leader.name)
        return has_voted or voter.term > leader.term or not _is_admitted(voter, membership)

    votes = [name for name in membership.voters() if may_have_voted(views[name])]
    is_voter = leader.name in votes and _is_admitted(leader, membership)
    if not is_voter or 2 * len(votes) <= len(membership.voters()):
        raise Violation(
            ELECTION_SAFETY, f"{leader.name} leads term {leader.term} without a majority of votes"
        )


def _check_leader(leader: View, views: Mapping[str, View], committed: Log) -> None:
    log = leader.written.log
    if leader.term >= committed[-1][1] and log[: len(committed)] != committed:
        raise Violation(
            LEADER_COMPLETENESS,
            f"{leader.name} leads term {leader.term} without the committed entry {len(committed)}",
        )
    for name, index in leader.match_indexes:
        follower = views[name]
        # A later leader may have cut the follower's log, and a new directory has lost that log.
        is_later = follower.durable.term > leader.term
        must_have_entries = not is_later and _is_admitted(follower, leader.membership)
        if must_have_entries and follower.durable.log[:index] != log[:index]:
            raise Violation(
                BOOKKEEPING,
                f"{leader.name} has matchIndex {index} for {name}, whose disk lacks that entry",
            )
