"""What operators and clients learn from a member about itself and its cluster."""

from __future__ import annotations

from dataclasses import dataclass

from rendezvous_raft import errors
from rendezvous_raft.cluster.replication.raft.links.port import Links
from rendezvous_raft.cluster.replication.raft.log.durable_log import DurableLog
from rendezvous_raft.cluster.replication.raft.preferred_leader import PreferredLeader
from rendezvous_raft.cluster.replication.raft.rules.raft import Raft
from rendezvous_raft.protocol.consensus import ClusterStatus, MemberStatus, SharedLimit
from rendezvous_raft.protocol.membership import MemberConfig, Membership
from rendezvous_raft.types import Revision, Role


@dataclass(slots=True)
class Condition:
    """What is wrong with a member, and what it has counted."""

    halted: str | None = None
    """Why it stopped for good."""
    disk_failed: bool = False
    not_a_member: bool = False
    """Whether the leader said that it does not know this node."""
    needless_elections: int = 0
    """Elections that this node started although its leader was reachable."""
    diverged: str | None = None
    """This field and the following ones are those of `ClusterStatus`."""
    damaged_snapshot: str | None = None
    damaged_snapshots: int = 0
    slow_disk_handovers: int = 0
    state_checks: int = 0


def cluster_status(
    revision: Revision,
    member: MemberConfig,
    listed: Membership,
    raft: Raft | None,
    links: Links | None,
    *,
    condition: Condition,
    read_only: str | None,
    identity: int,
    waiting: str | None,
    log_size_bytes: int,
    preference: PreferredLeader | None,
    adopted_limits: tuple[SharedLimit, ...],
    cut_off: str | None,
    behind: str | None,
    pending_sync_s: float,
    proposal_bytes: int,
) -> ClusterStatus:
    """Returns the status of `member`. `raft` is None before it takes part in Raft."""
    membership = listed if raft is None else raft.membership
    role = Role.FOLLOWER if raft is None else raft.role
    return ClusterStatus(
        name=member.name,
        region=member.region,
        role=role,
        term=raft.term if raft else 0,
        leader=raft.leader if raft else None,
        revision=revision,
        commit_index=raft.commit_index if raft else 0,
        applied_index=raft.last_applied if raft else 0,
        log_entries=raft.log.last_index() - raft.log.base_index if raft else 0,
        durability="disk",
        members=tuple(
            _member_status(other, member, role, raft, links) for other in membership.members
        ),
        halted=condition.halted,
        disk_failed=condition.disk_failed,
        not_member=condition.not_a_member or membership.find(member.name) is None,
        unneeded_elections=condition.needless_elections,
        read_only=read_only,
        command_version=raft.command_version() if raft else 1,
        identity=identity,
        waiting=waiting,
        log_size_bytes=log_size_bytes,
        leader_commit_index=raft.lag.leader_commit_index if raft else 0,
        catching_up=raft is not None and _follows(raft) and raft.lag.catching_up,
        preferred_leader_regions=preference.regions if preference else (),
        preferred_leader_notes=preference.notes if preference else (),
        unstored_start=None if links is None else links.unstored_start(),
        adopted_limits=adopted_limits,
        cut_off=cut_off,
        behind=behind,
        diverged=condition.diverged,
        damaged_snapshot=condition.damaged_snapshot,
        damaged_snapshots=condition.damaged_snapshots,
        slow_disk_handovers=condition.slow_disk_handovers,
        state_checks=condition.state_checks,
        pending_sync_s=round(pending_sync_s, 3),
        proposal_bytes=proposal_bytes,
    )


def _member_status(
    other: MemberConfig,
    member: MemberConfig,
    own_role: Role,
    raft: Raft | None,
    links: Links | None,
) -> MemberStatus:
    """Returns what `member`, which has the role `own_role`, knows about `other`."""
    role: Role | None = None
    connected, match_index = False, 0
    problem: str | None = None
    silent_s: float | None = None
    if other.name == member.name:
        role, connected = own_role, True
        if raft is not None and raft.is_leader:
            match_index = raft.log.durable_index()
    elif raft is not None:
        connected = raft.links.is_open(other.name)
        problem = None if links is None else links.problem_with(other.name)
        if other.name == raft.leader:
            role = Role.LEADER
        elif raft.is_leader:
            role, match_index = Role.FOLLOWER, raft.progress[other.name].match_index
            silent_s = raft.silent_s(other.name)
            if connected and silent_s is not None:
                problem = f"{other.raft_address}: connected, but no answer for {silent_s:.0f} s"
    return MemberStatus(
        name=other.name,
        region=other.region,
        grpc_address=other.grpc_address,
        http_address=other.http_address,
        role=role,
        connected=connected,
        match_index=match_index,
        standing=other.standing,
        raft_address=other.raft_address,
        problem=problem,
        silent_s=silent_s,
        diverged=None if links is None else links.divergence_of(other.name),
    )


def why_cut_off(raft: Raft, store: DurableLog, lag_max: int) -> str | None:
    """Returns why a running member cannot serve, because it does not keep up with a majority.

    Readiness, `check health`, waits and streams all use this answer. None: the member can serve.
    """
    timeout_s, pending_s = raft.timers.election_max_s, store.pending_s
    if store.read_only is not None:
        return f"this node cannot write to its disk: {store.read_only}"
    # Each slow sync releases a follower's replies. That moment must not count as a recovery.
    stays_slow = pending_s and store.last_round_s > timeout_s and not raft.is_leader
    if stays_slow or pending_s > 2 * timeout_s:
        return "the disk of this node hangs, or is too slow"
    if raft.leader is None and raft.clock() - raft.leaderless_since_s > timeout_s:
        return "this node has no leader"
    if raft.lag.is_unheard and _follows(raft):
        return f"the leader {raft.leader} does not hear this node"
    return why_behind(raft, lag_max)


def why_behind(raft: Raft, lag_max: int) -> str | None:
    """Returns why the state of a member is too old to serve, or None."""
    lag = raft.lag
    if lag.catching_up and _follows(raft):
        return "catching up with the leader"
    if lag.receives_late and _follows(raft):
        return "receiving the leader's entries late"
    entries = max(raft.commit_index, lag.leader_commit_index) - raft.last_applied
    if entries > lag_max:
        return "further behind than ready_lag_max"
    return "applying a backlog" if entries and lag.applying.is_late else None


def _follows(raft: Raft) -> bool:
    return raft.leader is not None and not raft.is_leader


def why_proposals_wait(
    name: str, leader: str | None, *, halted: str | None, read_only: str | None
) -> errors.RendezvousError:
    """Returns the error for proposals whose deadline passes before `name` could send them."""
    if halted is not None:
        return errors.NotReady(f"the node has halted: {halted}")
    if read_only is not None:
        return errors.ReadOnly(
            f"{name} cannot write to its disk now, ask another node; nothing was changed:"
            f" {read_only}",
            leader=leader,
        )
    if leader is None:
        return errors.NoLeader("no leader is known; nothing was proposed")
    if leader != name:
        return errors.Unavailable(
            f"this node cannot reach the leader {leader}, or the connection is too slow;"
            " nothing was proposed",
            leader=leader,
        )
    return errors.Overloaded("the proposal waited too long in the queue; nothing was proposed")
