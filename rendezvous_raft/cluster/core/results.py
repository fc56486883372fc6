"""The results of applying a command. A command that the state does not allow gives `Rejected`."""

from __future__ import annotations

import enum
from typing import TypeAlias

from rendezvous_raft.cluster.core.events import Event
from rendezvous_raft.types import BranchId, Region, RequestId, Revision, value


class Reason(enum.Enum):
    """Why the state machine rejected a command."""

    REQUEST_EXPIRED = "request_expired"
    BRANCH_EXPIRED = "branch_expired"
    """The branch belonged to a request that has expired."""
    BRANCH_CONFLICT = "branch_conflict"
    """Another branch with different content already has the id."""
    PARENT_UNKNOWN = "parent_unknown"
    PARENT_OF_OTHER_REQUEST = "parent_of_other_request"
    LIMIT = "limit"
    """A limit was reached. `detail` is its name."""
    WRONG_SHARD = "wrong_shard"
    """The shard does not own the request. `detail` is empty if it is sealed."""
    SHARDS_CHANGED = "shards_changed"
    """The map or the note is not the expected one. `detail` says which."""
    SHARDS_REFUSED = "shards_refused"
    """`detail` is a `shards.Refusal`."""


@value
class Rejected:
    """The command had no effect.

    Rejections are part of the replicated state, because the results of recent commands are kept. So
    `detail` is an id or the name of a limit, never a sentence whose wording could change between
    versions.
    """

    reason: Reason
    detail: str = ""
    """The id or the limit that caused the rejection."""


@value
class RequestRegistered:
    """The request is registered. `created` is False if it was registered before."""

    request_id: RequestId
    created: bool


@value
class BranchesRegistered:
    """The branches are registered. `already_existed` is True if all of them were before."""

    request_id: RequestId
    branch_ids: tuple[BranchId, ...]
    already_existed: bool


@value
class ManyRegistered:
    """The result of `RegisterMany`. A registration that is not `unusual` has added its branches."""

    first: Revision
    """The revision of the first registration. Each later one has the next revision."""
    unusual: tuple[tuple[int, Rejected | BranchesRegistered], ...] = ()
    """The place and the result of each registration that was rejected, or added nothing."""


class CloseOutcome(enum.Enum):
    """The outcome of one item of `CloseBranches`."""

    CLOSED = "closed"
    ALREADY_CLOSED = "already_closed"
    BRANCH_UNKNOWN = "branch_unknown"
    REQUEST_EXPIRED = "request_expired"
    REGION_NOT_OF_BRANCH = "region_not_of_branch"


@value
class BranchesClosed:
    """The outcomes of `CloseBranches`, one per item and in the same order."""

    outcomes: tuple[CloseOutcome, ...]


@value
class LeaseChanged:
    """The result of `BeginWait` and `EndWait`. `known` says whether the lease existed before."""

    known: bool


@value
class MembersChanged:
    """The result of commands for groups: how many of the named members existed before."""

    known: int


@value
class TimeAdvanced:
    """The cluster time after a pulse, in milliseconds since the cluster was created."""

    time_ms: int


@value
class RequestsExpired:
    """The number of requests that were dropped while they were settled, and while open."""

    settled: int
    open: int
    more: bool
    """Whether the command did as much as it was allowed to, so more may remain."""


@value
class VersionActivated:
    """The newest version of commands that may be proposed now."""

    version: int


@value
class NamesForgotten:
    """The regions in which the service was announced and no longer is."""

    regions: tuple[Region, ...]


@value
class Nothing:
    """The result of a command that has nothing to report."""


Result: TypeAlias = (
    Rejected
    | RequestRegistered
    | BranchesRegistered
    | ManyRegistered
    | BranchesClosed
    | LeaseChanged
    | MembersChanged
    | TimeAdvanced
    | RequestsExpired
    | VersionActivated
    | NamesForgotten
    | Nothing
)


@value
class Applied:
    """What applying one command gave: the new revision, the result, and the events."""

    revision: Revision
    result: Result
    events: tuple[Event, ...] = ()
