"""Hands the leadership to a follower (thesis 3.10).

The successor needs the whole log, so the leader must stop accepting writes for a moment. To keep
that pause short, the leader first waits, while writes continue, until the successor keeps up with
them. It then pauses writes for at most one election timeout.
"""

from __future__ import annotations

from rendezvous_raft import errors
from rendezvous_raft.cluster.replication.raft.rules.raft import Raft
from rendezvous_raft.types import NodeName


def choose_successor(raft: Raft, target: NodeName | None) -> NodeName:
    """Returns the requested follower, or the reachable voter that has most of the log.

    Raises:
        Unavailable: this node is not the leader, or cannot reach the follower.
        InvalidArgument: `target` is not another member, or has no vote.
    """
    if not raft.is_leader:
        raise errors.Unavailable("this node is not the leader; ask it", leader=raft.leader)
    if target is not None and target not in raft.peers:
        raise errors.InvalidArgument.for_field("target", f"{target!r} is not another member")
    if target is not None and target not in raft.voters:
        raise errors.InvalidArgument.for_field("target", f"{target!r} has no vote")
    candidates = [v for v in raft.voters if target in (None, v) and raft.is_reachable(v)]
    if not candidates:
        raise errors.Unavailable(
            f"the leader cannot reach {target or 'another voter'}; nothing was changed",
            leader=raft.leader,
            details={"next": "`rendezvous cluster members` shows which voters answer"},
        )
    return max(candidates, key=lambda voter: (raft.progress[voter].match_index, voter))


async def wait_for_successor(raft: Raft, target: NodeName | None, deadline_s: float) -> NodeName:
    """Returns the result of `choose_successor`, once that follower keeps up with the writes.

    As for a new voter (thesis 4.2.1), a round ends when the follower has the entries that the
    leader had at its beginning. A round within the shortest election timeout is fast enough.

    Raises:
        Unavailable: the follower still lags at the deadline. See also `choose_successor`.
    """
    round_index, round_began_s = raft.log.last_index(), raft.clock()
    while True:
        successor = choose_successor(raft, target)
        if raft.progress[successor].match_index >= round_index:
            if raft.clock() - round_began_s <= raft.timers.election_min_s:
                return successor
            round_index, round_began_s = raft.log.last_index(), raft.clock()
        if raft.clock() >= deadline_s:
            raise _not_taken_over(raft, successor, asked=False)
        await raft.host.next_turn(deadline_s)


async def transfer_leadership(
    raft: Raft, successor: NodeName, deadline_s: float, *, chosen: bool = False
) -> None:
    """Hands the leadership over, and blocks until the successor leads.

    The leader accepts no proposals in the meantime, so it gives up if it still leads after an
    election timeout. When the successor has the whole log, it is asked to start an election.
    `chosen` means that an operator named the successor, which then keeps the leadership also
    outside the preferred regions.

    Raises:
        Unavailable: the successor was not asked in time, or another transfer is in progress.
        OutcomeUnknown: it was asked, but does not lead yet; it may still take over.
    """
    if raft.successor is not None:
        raise errors.Unavailable(
            f"a leadership transfer to {raft.successor} is already in progress", leader=raft.leader
        )
    raft.begin_transfer(successor)
    term = raft.term
    resume_s = min(deadline_s, raft.clock() + raft.timers.election_max_s)
    asked_s: float | None = None
    try:
        while raft.leader != successor:
            another_leads = not raft.is_leader and raft.leader is not None
            is_reelected = raft.is_leader and raft.term != term
            give_up_s = resume_s if raft.is_leader else deadline_s
            if another_leads or is_reelected or raft.clock() >= give_up_s:
                raise _not_taken_over(raft, successor, asked=asked_s is not None)
            progress = raft.progress.get(successor) if raft.is_leader else None
            caught_up = progress is not None and progress.match_index == raft.log.last_index()
            # The request may get lost, so it is repeated.
            is_due = asked_s is None or raft.clock() - asked_s >= raft.timers.heartbeat_s
            if caught_up and is_due:
                raft.send_timeout_now(successor, chosen=chosen)
                asked_s = raft.clock()
            await raft.host.next_turn(give_up_s)
    finally:
        raft.end_transfer()


def _not_taken_over(raft: Raft, successor: NodeName, *, asked: bool) -> errors.RendezvousError:
    if asked:
        # The request, or the election that it started, may still be in progress.
        return errors.OutcomeUnknown(
            f"{successor} was asked to take over but does not lead yet; run `rendezvous cluster"
            " status` to see who leads",
            leader=raft.leader,
        )
    return errors.Unavailable(
        f"{successor} did not catch up in time and was not asked to take over; nothing was changed",
        leader=raft.leader,
    )
