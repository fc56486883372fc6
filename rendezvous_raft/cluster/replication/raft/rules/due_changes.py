"""The membership changes that a leader makes by itself, one at a time (thesis 4).

1. A data directory asks to speak for a member, because the member is new or lost its files. The
   leader records the directory's number, its *incarnation*, and takes the member's vote away.
2. A member without a vote has caught up with the log. The leader gives it a vote (4.2.1).
3. A member has moved. The leader records its new addresses.
4. The stored membership is from a version that knew no identities, or did not record the
   directories of all initial members. The leader records both.

A node that lost its files thus returns in three steps: the others continue without its vote, it
receives the log, it votes again. DESIGN.md explains under "Rejoining" why this is safe.
"""

from __future__ import annotations

from dataclasses import replace

from rendezvous_raft.cluster.replication.raft.log.files import DiskFull
from rendezvous_raft.cluster.replication.raft.rules.progress import Mode
from rendezvous_raft.cluster.replication.raft.rules.raft import Raft
from rendezvous_raft.protocol.membership import (
    MemberConfig,
    Membership,
)
from rendezvous_raft.types import Standing


def make_due_change(raft: Raft) -> None:
    """Proposes the next change that needs no order, if this node leads and one is due.

    It is called in every turn, so it is cheap when nothing is due.
    """
    if not raft.is_leader or not raft.has_member_work:
        return
    if raft.why_no_change() is not None:
        return
    steps = (_let_in, _with_initial_directories, _promoted, _moved, _with_identity)
    membership = next((found for step in steps if (found := step(raft)) is not None), None)
    raft.has_member_news = membership is not None
    if membership is not None:
        try:
            raft.propose_membership(membership)
        except DiskFull:
            """The next turn tries again."""


def _let_in(raft: Raft) -> Membership | None:
    """Names the directory that asked to speak for a member, and takes the member's vote away."""
    for name, request in list(raft.join_requests.items()):
        member = raft.membership.find(name)
        if member is None or member.incarnation == request.incarnation or name == raft.name:
            del raft.join_requests[name]
            continue
        if member.standing is Standing.VOTER and member.incarnation:
            if raft.progress[name].heard_s > request.since_s:
                # The named directory is alive. The request is a late one of an earlier directory.
                del raft.join_requests[name]
                continue
            if raft.clock() - request.since_s < raft.timers.election_min_s:
                continue
        del raft.join_requests[name]
        standing = Standing.JOINING if member.standing is Standing.VOTER else member.standing
        return raft.membership.with_member(
            replace(
                member,
                incarnation=request.incarnation,
                standing=standing,
                raft_address=request.address or member.raft_address,
            )
        )
    return None


def _with_initial_directories(raft: Raft) -> Membership | None:
    """Names the initial directories that are known by now. They remember all their votes."""
    directories = {**raft.directory.births, raft.name: raft.birth}
    known = {
        member.name: directories[member.name].incarnation
        for member in raft.membership.members
        if member.standing is not Standing.NON_VOTER
        and member.name in directories
        and directories[member.name].may_bootstrap
    }
    named = raft.membership.with_incarnations(known)
    return None if named == raft.membership else named


def _promoted(raft: Raft) -> Membership | None:
    """Gives a vote to a joining member that has caught up."""
    for member in raft.membership.members:
        if member.standing is Standing.JOINING and _has_caught_up(raft, member):
            return raft.membership.with_member(replace(member, standing=Standing.VOTER))
    return None


def _moved(raft: Raft) -> Membership | None:
    """Records where connected members are now, which their settings say."""
    moved = [
        replace(member, **raft.directory.addresses[member.name]._asdict())
        for member in raft.membership.members
        if member.name in raft.directory.addresses
    ]
    membership = raft.membership.with_members(moved)
    return None if membership == raft.membership else membership


def _with_identity(raft: Raft) -> Membership | None:
    """Gives the cluster an identity if it has none."""
    if raft.membership.identity:
        return None
    return replace(raft.membership, identity=raft.rng.getrandbits(64) or 1)


def _has_caught_up(raft: Raft, member: MemberConfig) -> bool:
    """Returns whether a member received a whole round within an election timeout (4.2.1).

    A round replicates everything that the leader's log had when the round began.
    """
    birth = raft.directory.births.get(member.name)
    if birth is None or birth.incarnation != member.incarnation or not member.incarnation:
        return False
    progress, now_s = raft.progress[member.name], raft.clock()
    if progress.mode is not Mode.STREAM or progress.match_index < progress.round_target:
        return False
    in_time = now_s - progress.round_began_s <= raft.timers.election_min_s
    caught_up = bool(progress.round_target) and in_time
    progress.round_target, progress.round_began_s = raft.log.last_index(), now_s
    return caught_up
