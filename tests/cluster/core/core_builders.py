"""A log that is easy to write to: commands in few words, each with an id of its own."""

from __future__ import annotations

from support import builders

from rendezvous_raft.cluster.core import groups, queries
from rendezvous_raft.cluster.core.commands import (
    ActivateVersion,
    AnnounceNames,
    Barrier,
    BeginPast,
    BeginWait,
    Close,
    CloseBranches,
    Command,
    EndWait,
    EvictRequests,
    ExpireRequests,
    JoinGroup,
    LeaveGroups,
    LookUpBranches,
    NewBranch,
    Pulse,
    RegisterBranches,
    RegisterRequest,
    RenewMembers,
    Scope,
    WantedBranch,
)
from rendezvous_raft.cluster.core.invariants import History, check_basic, check_delta
from rendezvous_raft.cluster.core.machine import StateMachine
from rendezvous_raft.cluster.core.model import Request
from rendezvous_raft.cluster.core.results import Applied
from rendezvous_raft.cluster.core.snapshot import digest
from rendezvous_raft.protocol.limits import StateLimits, as_digits
from rendezvous_raft.types import (
    BranchId,
    CommandId,
    LeaseId,
    Region,
    RequestId,
    Service,
    SubscriberId,
    Tag,
)

R1 = RequestId("r1")
FOREVER_MS = 10**9
NOW_MS = 1_800_000_000_000
branch, scope = builders.branch, builders.scope


def ulid(time_ms: int) -> str:
    """Returns an id that was made so long after `NOW_MS`."""
    return as_digits(NOW_MS + time_ms) + "0" * 16


class Log:
    """Applies commands to one machine and checks the invariants after each."""

    def __init__(self, limits: StateLimits | None = None) -> None:
        self.machine = StateMachine(limits)
        self.commands: list[Command] = []
        self.at_ms = 1_000

    @property
    def digest(self) -> str:
        return digest(self.machine.state)

    def apply(self, command: Command) -> Applied:
        before = History(self.machine.state)
        applied = self.machine.apply(command)
        assert check_basic(self.machine.state) == []
        assert check_delta(before, self.machine.state) == []
        self.commands.append(command)
        return applied

    def retry(self) -> Applied:
        """The last command again, as a node does that does not know how its proposal ended."""
        return self.apply(self.commands[-1])

    def command_id(self) -> CommandId:
        return CommandId(b"c%d" % len(self.commands))

    def register(self, request_id: str = "r1") -> Applied:
        return self.apply(RegisterRequest(self.command_id(), RequestId(request_id), self.at_ms))

    def add(self, *branches: NewBranch, request_id: str = "r1") -> Applied:
        command = RegisterBranches(self.command_id(), RequestId(request_id), branches, self.at_ms)
        return self.apply(command)

    def close(self, branch_id: str, region: str = "", *, all_regions: bool = False) -> Applied:
        return self.close_many(Close(BranchId(branch_id), Region(region), all_regions=all_regions))

    def close_many(self, *closes: Close) -> Applied:
        return self.apply(CloseBranches(self.command_id(), closes, self.at_ms))

    def begin_wait(
        self, lease_id: str, scope: Scope, *, request_id: str = "r1", ttl_ms: int = 100
    ) -> Applied:
        command = BeginWait(
            self.command_id(), LeaseId(lease_id), RequestId(request_id), "n1", scope, ttl_ms
        )
        return self.apply(command)

    def end_wait(self, lease_id: str) -> Applied:
        return self.apply(EndWait(self.command_id(), LeaseId(lease_id)))

    def join(
        self,
        subscriber_id: str,
        *,
        service: str = "post",
        region: str = "eu",
        group: str = "g",
        tags: tuple[str, ...] = (),
        node: str = "n1",
        ttl_ms: int = 100,
    ) -> Applied:
        return self.apply(
            JoinGroup(
                self.command_id(),
                SubscriberId(subscriber_id),
                Service(service),
                Region(region),
                group,
                tuple(Tag(tag) for tag in tags),
                node,
                ttl_ms,
            )
        )

    def renew(self, *subscriber_ids: str, ttl_ms: int = 100) -> Applied:
        members = tuple(SubscriberId(subscriber_id) for subscriber_id in subscriber_ids)
        return self.apply(RenewMembers(self.command_id(), members, ttl_ms))

    def leave(self, *subscriber_ids: str) -> Applied:
        members = tuple(SubscriberId(subscriber_id) for subscriber_id in subscriber_ids)
        return self.apply(LeaveGroups(self.command_id(), members))

    def pulse(self, elapsed_ms: int) -> Applied:
        return self.apply(Pulse(self.command_id(), elapsed_ms))

    def expire(
        self,
        *keep: str,
        settled_ttl_ms: int = 0,
        open_ttl_ms: int = 0,
        tombstone_ttl_ms: int = FOREVER_MS,
        requests_max: int = 1_000,
    ) -> Applied:
        command = ExpireRequests(
            self.command_id(),
            settled_ttl_ms,
            open_ttl_ms,
            tombstone_ttl_ms,
            tuple(RequestId(request_id) for request_id in keep),
            requests_max,
        )
        return self.apply(command)

    def evict(self, *, idle_ms: int = 0, lost_bytes_max: int = 10**9) -> Applied:
        return self.apply(EvictRequests(self.command_id(), idle_ms, (), 1_000, 100, lost_bytes_max))

    def begin_past(self, identity: str = "1", started_ms: int = 0) -> Applied:
        return self.apply(BeginPast(self.command_id(), identity, self.at_ms, started_ms, 0))

    def announce(self, service: str, *regions: str) -> Applied:
        names = tuple((Service(service), Region(region)) for region in regions)
        return self.apply(AnnounceNames(self.command_id(), names))

    def look_up(self, *branch_ids: str, service: str = "post") -> Applied:
        wanted = tuple(WantedBranch(BranchId(one), R1, Service(service)) for one in branch_ids)
        return self.apply(LookUpBranches(self.command_id(), wanted, self.at_ms))

    def activate(self, version: int) -> Applied:
        return self.apply(ActivateVersion(self.command_id(), version))

    def barrier(self) -> Applied:
        return self.apply(Barrier(self.command_id()))

    # Questions

    def request(self, request_id: str = "r1") -> Request:
        return self.machine.state.requests[RequestId(request_id)]

    def blocking(self, scope: Scope, request_id: str = "r1") -> list[str]:
        """The branches that keep a wait with this scope blocked."""
        request = self.request(request_id)
        found = queries.open_in_scope(self.machine.state, request, scope)
        blocking: list[str] = [branch.branch_id for branch in found]
        assert queries.is_blocked(self.machine.state, request, scope) == bool(blocking)
        return blocking

    def listed(self, service: str, region: str, since: int = 0) -> list[str]:
        """What a new subscriber is told first."""
        branches, _ = queries.branches_for_subscriber(
            self.machine.state, Service(service), Region(region), since
        )
        return [branch.branch_id for branch in branches]

    def owner(self, branch_id: str, tag: str = "", *, group: str = "g") -> str | None:
        """The member of a group of (post, eu) that watches a branch."""
        key = (Service("post"), Region("eu"), group)
        members = groups.members_of(self.machine.state, key)
        return groups.owner_of(members, BranchId(branch_id), Tag(tag))
