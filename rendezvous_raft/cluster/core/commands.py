"""The commands that the log can contain.

Every command has a `command_id`, which is chosen before the first proposal. A retry uses the same
id and gets the first result (semantics 5.3). `at_ms` is the proposer's wall clock in milliseconds
since the epoch. It bounds the times in ids (`past.py`), and nothing expires by it. Only `Pulse`
advances the cluster time, on which expiry depends (semantics L1).

`server/api/convert.py` and `node/` build the commands and check sizes and characters. The state
machine relies on that, and rejects only what depends on the state.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import groupby
from operator import attrgetter
from typing import TypeAlias, overload

from rendezvous_raft.protocol.shard_map import Shard, ShardMap
from rendezvous_raft.types import (
    BranchId,
    BranchKind,
    CommandId,
    LeaseId,
    Region,
    RequestId,
    Service,
    SubscriberId,
    Tag,
    Zone,
    value,
)

KEYED_ID_BYTES = 16
"""Bytes of a command id that comes from an idempotency key, so that clients can repeat it. Other
ids have 12 bytes. Only the node that made one repeats it, until the deadline of the call."""
GROUPS_VERSION = 2
"""The first command version that includes the commands for subscription groups."""
EVIDENCE_VERSION = 3
"""The first command version that remembers the past, looks up branches and announces names."""
SHARDS_VERSION = 4
"""The first command version with shards."""
WRITERS_VERSION = 5
"""The first command version that names callers."""
BATCHES_VERSION = 6
"""The first command version that registers for several requests at once."""
BACKLOGS_VERSION = 7
"""The first command version that remembers where a dropped request was open."""
COVERAGE_VERSION = 8
"""The first command version that opens a branch in the regions of its service's monitors."""
RUNS_VERSION = 9
"""The first command version that has runs in closes and in snapshots."""


@value
class Scope:
    """Selects the branches of a request that a wait or a check depends on (semantics S1 to S5).

    `zone=None` means that the caller gave no zone. `""` is the root zone.
    """

    services: tuple[Service, ...] = ()
    region: Region = Region("")
    tag: Tag = Tag("")
    zone: Zone | None = None
    waiter_service: Service = Service("")
    wait_dependencies: bool = False


@value
class NewBranch:
    """A branch to register. `regions` is sorted, without duplicates, and empty unless REGIONAL.

    This class defines the fields of a branch. To add one, follow "Add a field" in `DESIGN.md`.
    """

    branch_id: BranchId
    service: Service
    tag: Tag = Tag("")
    kind: BranchKind = BranchKind.GLOBAL
    regions: tuple[Region, ...] = ()
    zone: Zone = Zone("")
    parent_branch_id: BranchId = BranchId("")
    monitored: bool = True
    locator: bytes = b""


CONTENT_FIELDS = NewBranch.__match_args__[1:]
"""The names of all fields of a branch except its id."""
content_of = attrgetter(*CONTENT_FIELDS)
"""Returns the values of `CONTENT_FIELDS` in a `NewBranch` or in a stored `Branch`."""
_id_of = attrgetter("branch_id")


@value
class Close:
    """Closes a branch in `region`, or in all its regions. `region=""` closes a global branch."""

    branch_id: BranchId
    region: Region = Region("")
    all_regions: bool = False
    in_order: bool = False
    """Whether a monitor has seen the write on replicas that apply commits in order (T9)."""


@value
class CloseRun(Sequence[Close]):
    """Closes that differ only in their branch, such as those of a monitor. At least one."""

    branch_ids: tuple[BranchId, ...]
    region: Region = Region("")
    all_regions: bool = False
    in_order: bool = False

    def __len__(self) -> int:
        return len(self.branch_ids)

    @overload
    def __getitem__(self, index: int) -> Close: ...
    @overload
    def __getitem__(self, index: slice) -> CloseRun: ...
    def __getitem__(self, index: int | slice) -> Close | CloseRun:
        if isinstance(index, slice):
            return self.of(self.branch_ids[index])
        return Close(self.branch_ids[index], self.region, self.all_regions, self.in_order)

    def __iter__(self) -> Iterator[Close]:
        return map(self.__getitem__, range(len(self.branch_ids)))

    def of(self, branch_ids: tuple[BranchId, ...]) -> CloseRun:
        """Returns the same closes for other branches."""
        return CloseRun(branch_ids, self.region, self.all_regions, self.in_order)


_manner_of = attrgetter(*Close.__match_args__[1:])


def runs_of(closes: Sequence[Close]) -> list[CloseRun]:
    """Returns the same closes in the same order, with similar neighbours in one run."""
    if isinstance(closes, CloseRun):
        return [closes]
    return [CloseRun(tuple(map(_id_of, some)), *how) for how, some in groupby(closes, _manner_of)]


@value
class RegisterRequest:
    """Registers a request without branches (W1)."""

    command_id: CommandId
    request_id: RequestId
    at_ms: int


@value
class RegisterBranches:
    """Registers one or more branches of one request, either all of them or none (W2, W3)."""

    command_id: CommandId
    request_id: RequestId
    branches: tuple[NewBranch, ...]
    at_ms: int
    caller: str = ""
    """Becomes the writer of the new branches. Empty: not known."""

    @property
    def branch_ids(self) -> tuple[BranchId, ...]:
        """The id of each branch."""
        return tuple(map(_id_of, self.branches))


@value
class RegisterMany:
    """Several `RegisterBranches` with one id and one remembered result. See `batches.py`.

    Each registration has its own revision, and succeeds or fails on its own.
    """

    command_id: CommandId
    request_ids: tuple[RequestId, ...]
    """The request of each registration."""
    counts: tuple[int, ...]
    """How many branches each registration has. 0: it was withdrawn, and has no effect."""
    branch_ids: tuple[BranchId, ...]
    """The branches of all registrations in turn."""
    shape_numbers: tuple[int, ...]
    """For each branch, its position in `shapes`."""
    shapes: tuple[NewBranch, ...]
    """What the branches are apart from their ids. So equal sets of regions stand only once."""
    at_ms: int
    caller: str = ""
    """As in `RegisterBranches`."""


@value
class RegisterNumbered:
    """Registers a request and branches under ids that the state machine numbers (semantics 5.4).

    An empty `request_id` becomes `<prefix>_<n>`, where n counts the requests with this prefix and
    never repeats. The `branch_id` of a branch is only the part before `:<request id>`. An empty one
    becomes `<prefix>_<k>`, where k counts the branches of the request. Without branches, the
    command registers only the request.
    """

    command_id: CommandId
    request_id: RequestId
    prefix: str
    branches: tuple[NewBranch, ...]
    at_ms: int
    caller: str = ""
    """As in `RegisterBranches`."""


@value
class CloseBranches:
    """Closes branches (W4, W5). Each has its own outcome; one that fails does not affect others."""

    command_id: CommandId
    closes: tuple[Close, ...] | CloseRun
    """A `CloseRun` needs `RUNS_VERSION`."""
    at_ms: int
    caller: str = ""
    """Is added to `ended_by` of the branches that this closes. Empty: a monitor, or not known."""


@value
class BeginWait:
    """Begins or renews the lease of a blocked wait that all nodes must know for rule S5 (R7)."""

    command_id: CommandId
    lease_id: LeaseId
    request_id: RequestId
    node: str
    scope: Scope
    ttl_ms: int
    """The lease ends after this much cluster time, unless it is renewed."""


@value
class EndWait:
    """Ends the lease of a wait that is over, for whatever reason (R7)."""

    command_id: CommandId
    lease_id: LeaseId


@value
class JoinGroup:
    """Adds a subscription to its group, or renews its membership (U5)."""

    command_id: CommandId
    subscriber_id: SubscriberId
    service: Service
    region: Region
    group: str
    """The name of the group. Not empty."""
    tags: tuple[Tag, ...]
    """The tags that the subscription selects. Empty selects every tag."""
    node: str
    """The node that serves the subscription and renews the membership."""
    ttl_ms: int
    """The membership ends after this much cluster time, unless it is renewed."""


@value
class RenewMembers:
    """Renews memberships for `ttl_ms` from now (U5). A membership that has ended stays ended."""

    command_id: CommandId
    subscriber_ids: tuple[SubscriberId, ...]
    ttl_ms: int


@value
class LeaveGroups:
    """Ends the memberships of subscriptions that are over, for whatever reason (U5)."""

    command_id: CommandId
    subscriber_ids: tuple[SubscriberId, ...]


@value
class Pulse:
    """Advances the cluster time by what the leader measured since its last pulse, capped (L1)."""

    command_id: CommandId
    elapsed_ms: int


@value
class ExpireRequests:
    """Drops requests that have been inactive for longer than the leader's settings allow (L2).

    It also forgets what was remembered for long enough.

    The command contains these durations, so that the result does not depend on the settings of the
    node that applies it.
    """

    command_id: CommandId
    settled_ttl_ms: int
    open_ttl_ms: int
    tombstone_ttl_ms: int
    """For how long expired ids and the answers to idempotency keys are remembered."""
    keep: tuple[RequestId, ...]
    """Requests that must not be dropped, because a wait on some node is parked on them."""
    requests_max: int
    """The most requests that this command drops. `StateLimits` has further bounds."""


@value
class EvictRequests:
    """Drops requests with open branches, least recently changed first (T2).

    Replicas estimate their memory differently, so the leader decides how many must go. The command
    also ends the backlogs that have arrived (T9).
    """

    command_id: CommandId
    idle_ms: int
    """Only requests without activity for this long are dropped."""
    keep: tuple[RequestId, ...]
    """As in `ExpireRequests`."""
    requests_max: int
    tombstone_ttl_ms: int
    lost_bytes_max: int
    """Memory for the hashes of lost requests, of backlogs, and of withdrawn branches, each."""


@value
class BeginPast:
    """Begins to remember how requests ended, once for each cluster that holds the state (T6)."""

    command_id: CommandId
    identity: str
    """The identity of the cluster."""
    at_ms: int
    started_ms: int
    """When the proposer started, by its wall clock."""
    lifetime_ms: int
    """The shortest time for which the state has kept a request so far."""


@value
class WantedBranch:
    """A branch that a wait requires, and that is not registered."""

    branch_id: BranchId
    request_id: RequestId
    service: Service


@value
class LookUpBranches:
    """Asks the monitors on all nodes to look for unregistered branches (T7)."""

    command_id: CommandId
    branches: tuple[WantedBranch, ...]
    at_ms: int


@value
class AnnounceNames:
    """Notes that monitors watch these services in these regions (N1)."""

    command_id: CommandId
    names: tuple[tuple[Service, Region], ...]


@value
class CoverRegions:
    """Announces or renews that all writes of a service and tag reach a monitored region (A1)."""

    command_id: CommandId
    names: tuple[tuple[Service, Region, Tag], ...]
    """The tag `past.ANY_TAG` stands for all tags."""
    at_ms: int


@value
class ForgetNames:
    """Removes the announcement of a service in a region, or with `""` in all regions (N1.1).

    The coverage of these regions ends too.
    """

    command_id: CommandId
    service: Service
    region: Region


@value
class PutShard:
    """Adds a shard to the map or changes it, if the map still has the expected version."""

    command_id: CommandId
    expected_version: int
    shard: Shard
    at_ms: int


@value
class SetShardNote:
    """Replaces the note of the scaler, if it is still the expected one."""

    command_id: CommandId
    expected: str
    note: str


@value
class CopyShardMap:
    """Stores a newer copy of the map. The first makes an unused cluster a shard."""

    command_id: CommandId
    shard_map: ShardMap
    identity: int
    """The identity of the proposer's cluster, by which it finds its name in the map."""


@value
class SealShard:
    """Freezes the requests of a retiring shard for good."""

    command_id: CommandId
    name: str


@value
class AdoptPart:
    """Takes over a part of a sealed shard (`hand_over.py`). The last one retires the shard."""

    command_id: CommandId
    part: bytes
    at_ms: int


@value
class ActivateVersion:
    """Allows nodes to propose commands up to this version from now on."""

    command_id: CommandId
    version: int


@value
class Barrier:
    """Changes nothing. Once it is applied, everything before it in the log is applied too."""

    command_id: CommandId


Command: TypeAlias = (
    RegisterRequest
    | RegisterBranches
    | RegisterMany
    | RegisterNumbered
    | CloseBranches
    | BeginWait
    | EndWait
    | JoinGroup
    | RenewMembers
    | LeaveGroups
    | Pulse
    | ExpireRequests
    | EvictRequests
    | BeginPast
    | LookUpBranches
    | AnnounceNames
    | CoverRegions
    | ForgetNames
    | PutShard
    | SetShardNote
    | CopyShardMap
    | SealShard
    | AdoptPart
    | ActivateVersion
    | Barrier
)
