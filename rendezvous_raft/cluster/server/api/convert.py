"""Validates what clients send and converts it to the values that the node works with.

Everything behind this module trusts sizes, alphabets and ranges. A refusal is definite, because
nothing has been proposed yet. It names the path of the field, for example `branch.regions[2]`, and
the limit.
"""

from __future__ import annotations

import math
from contextlib import suppress
from functools import lru_cache
from operator import attrgetter
from typing import TYPE_CHECKING, TypeAlias, cast

from rendezvous_raft._proto.rendezvous.v1 import metadata_service_pb2 as pb
from rendezvous_raft._proto.rendezvous.v1 import types_pb2
from rendezvous_raft.cluster.core.commands import Close, NewBranch, Scope, runs_of
from rendezvous_raft.cluster.core.queries import RequestFilter
from rendezvous_raft.cluster.node.calls import (
    BranchClosing,
    BranchRegistration,
    DescriptionQuery,
    Freshness,
    ListQuery,
    SubscriptionKey,
    WaitQuery,
)
from rendezvous_raft.cluster.server.api.fields import (
    are_ids,
    check_bytes,
    check_count,
    check_each,
    check_given_name,
    check_id,
    check_ids,
    check_name,
    check_names,
    duration_s,
    is_id,
)
from rendezvous_raft.errors import (
    BranchNotFound,
    InvalidArgument,
    LimitExceeded,
    RendezvousError,
    WrongShard,
)
from rendezvous_raft.protocol.limits import (
    BRANCHES_PER_CALL_MAX,
    LOCATOR_BYTES_MAX,
    PAGE_SIZE_DEFAULT,
    PAGE_SIZE_MAX,
    REQUIRED_BRANCHES_MAX,
    SCOPE_SERVICES_MAX,
    SUBSCRIPTION_TAGS_MAX,
    StateLimits,
)
from rendezvous_raft.types import (
    BranchId,
    BranchKind,
    Consistency,
    Region,
    RequestId,
    Revision,
    Service,
    Status,
    Tag,
    Zone,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence
    from typing import Literal, Protocol

    from google.protobuf.duration_pb2 import Duration

    from rendezvous_raft.cluster.server.api.rpcs import CallIds
    from rendezvous_raft.protocol.limits import NodeLimits

    class ReadFields(Protocol):
        """The fields that every read has."""

        @property
        def min_revision(self) -> int:
            """Revision that the answering node must have applied."""
            ...

        @property
        def cluster_identity(self) -> int:
            """Identity of the cluster to which min_revision belongs; 0: not known."""
            ...

        @property
        def consistency(self) -> types_pb2.Consistency.ValueType:
            """How fresh the answer must be."""
            ...

    class AwaitingFields(Protocol):
        """The field of every call that can wait for a registration."""

        @property
        def await_registration(self) -> Duration:
            """How long to wait; absent or 0: not at all."""
            ...

        def HasField(self, field_name: Literal["await_registration"], /) -> bool:  # noqa: N802
            """Returns whether the field is present."""
            ...


_Names: TypeAlias = tuple[Service, Tag, BranchKind, tuple[Region, ...], Zone]
_checked_names: dict[object, _Names] = {}
"""Names of branches that are valid, by what the client sent. Most branches have the same."""
_DEFAULT_PATIENCE_S = 3.0
"""How long an item of `Execute` without `cut_off_patience_ms` stays on a node that is cut off."""
_SCOPE_BYTES_MAX = 1_024
"""The largest scope whose check is remembered."""
_CHECKED_NAMES_MAX = 256
_CHECKED_BYTES_MAX = 32 * 1024
_REGIONS_READ_MAX = 8
"""With more regions, their bytes are a quicker key than a string for each of them."""
_REGIONS_MAX = StateLimits().regions_per_branch_max
_FAULTS_OF_CLOSE = InvalidArgument, WrongShard, BranchNotFound
_branch_id_of, _request_id_of = attrgetter("branch_id"), attrgetter("request_id")
_manner_of = attrgetter(*Close.__match_args__[1:])
_SESSION = Consistency.SESSION
_LINEARIZABLE = Consistency.LINEARIZABLE
_CONSISTENCIES = {
    types_pb2.CONSISTENCY_SESSION: Consistency.SESSION,
    types_pb2.CONSISTENCY_LINEARIZABLE: Consistency.LINEARIZABLE,
    types_pb2.CONSISTENCY_LOCAL: Consistency.LOCAL,
}
_LISTED_STATUSES = {
    types_pb2.STATUS_UNSPECIFIED: None,
    types_pb2.STATUS_OPEN: Status.OPEN,
    types_pb2.STATUS_CLOSED: Status.CLOSED,
}


# Writes


def request_id(text: str, ids: CallIds) -> RequestId:
    """Returns the request id of a write. An empty one is chosen."""
    return RequestId(check_id(text, "request_id")) if text else ids.request_id()


def branch_registration(
    request: pb.RegisterBranchRequest,
    ids: CallIds,
    limits: NodeLimits,
    *,
    may_delay: bool = False,
    caller: str = "",
    is_admitted: bool = False,
) -> BranchRegistration:
    """Converts the registration of one branch (W2)."""
    if not request.HasField("branch"):
        raise InvalidArgument.for_field("branch", "must be given")
    return BranchRegistration(
        request_id(request.request_id, ids),
        (_new_branch(request.branch, "branch", index=0, ids=ids),),
        _await_in_write_s(request, limits),
        may_delay,
        caller,
        (),
        is_admitted,
    )


def branches_registration(
    request: pb.RegisterBranchesRequest,
    ids: CallIds,
    limits: NodeLimits,
    *,
    may_delay: bool = False,
    caller: str = "",
    is_admitted: bool = False,
) -> BranchRegistration:
    """Converts the registration of several branches (W3). One invalid branch refuses them all."""
    check_count(len(request.branches), "branches", count_min=1, count_max=BRANCHES_PER_CALL_MAX)
    branches = tuple(
        _new_branch(spec, f"branches[{index}]", index=index, ids=ids)
        for index, spec in enumerate(request.branches[:])
    )
    places: dict[BranchId, int] = {}
    for index, branch in enumerate(branches):
        first = places.setdefault(branch.branch_id, index)
        if first != index:
            raise InvalidArgument.for_field(
                f"branches[{index}].branch_id", f"is the same as branches[{first}].branch_id"
            )
    return BranchRegistration(
        request_id(request.request_id, ids),
        branches,
        _await_in_write_s(request, limits),
        may_delay,
        caller,
        (),
        is_admitted,
    )


def _new_branch(spec: pb.BranchSpec, parent: str, *, index: int, ids: CallIds) -> NewBranch:
    branch_id, parent_id, locator = spec.branch_id, spec.parent_branch_id, spec.locator
    key: object
    if len(given := spec.regions) <= _REGIONS_READ_MAX:
        key = (spec.service, spec.tag, spec.zone, *given[:])
    else:
        spec.branch_id, spec.parent_branch_id, spec.locator = "", "", b""
        key = spec.SerializeToString()
        spec.branch_id, spec.parent_branch_id, spec.locator = branch_id, parent_id, locator
    service, tag, kind, regions, zone = _checked_names.get(key) or _check_names(spec, key, parent)
    if not branch_id:
        branch_id = ids.branch_id(service, index)
    elif not is_id(branch_id):
        check_id(branch_id, "branch_id", parent)
    return NewBranch(
        BranchId(branch_id),
        service,
        tag,
        kind,
        regions,
        zone,
        BranchId(parent_id and check_id(parent_id, "parent_branch_id", parent)),
        spec.monitored or not spec.HasField("monitored"),
        locator and check_bytes(locator, "locator", parent, bytes_max=LOCATOR_BYTES_MAX),
    )


def _check_names(spec: pb.BranchSpec, key: object, parent: str) -> _Names:
    """Checks the service, tag, zone and regions of a branch, and remembers that they are valid."""
    service, given = check_given_name(spec.service, "service", parent), spec.regions[:]
    regions = _regions(given, parent)
    names = (
        Service(service),
        Tag(check_name(spec.tag, "tag", parent)),
        BranchKind.REGIONAL if regions else BranchKind.GLOBAL,
        regions,
        Zone(check_name(spec.zone, "zone", parent)),
    )
    if len(_checked_names) >= _CHECKED_NAMES_MAX:
        _checked_names.clear()
    # With duplicates or unknown fields, a key may have any size.
    if len(given) <= _REGIONS_MAX and spec.ByteSize() <= _CHECKED_BYTES_MAX:
        _checked_names[key] = names
    return names


def _regions(names: Sequence[str], parent: str) -> tuple[Region, ...]:
    """Returns the regions sorted and without duplicates.

    Raises:
        InvalidArgument: one of the names is invalid.
        LimitExceeded: there are more than a branch may have, which is a limit of the state (L3).
    """
    regions = sorted(set(names))
    if len(regions) > _REGIONS_MAX:
        field = f"{parent}.regions"
        raise LimitExceeded(
            f"{field}: at most {_REGIONS_MAX} regions are allowed, not {len(regions)}",
            details={
                "limit": "regions_per_branch_max",
                "value": str(len(regions)),
                "field": field,
            },
        )
    check_names(names, f"{parent}.regions", count_max=_REGIONS_MAX)
    return cast("tuple[Region, ...]", tuple(regions))


def branch_closing(request: pb.CloseBranchRequest, limits: NodeLimits) -> BranchClosing:
    """Converts the close of one branch (W4)."""
    if not request.HasField("close"):
        raise InvalidArgument.for_field("close", "must be given")
    return BranchClosing(
        (_close(request.close, "close"),),
        _await_in_write_s(request, limits),
    )


def branches_closing(
    request: pb.CloseBranchesRequest,
    limits: NodeLimits,
    *,
    may_delay: bool = False,
    check_closes: Callable[[tuple[str, ...], tuple[BranchId, ...]], None] = lambda *_ids: None,
) -> tuple[BranchClosing, dict[int, RendezvousError]]:
    """Converts several closes (W5).

    An invalid item does not fail the others, so only a fault of the whole call is raised.

    Returns:
        The valid items, and the errors of the invalid ones by their index in the call.
    """
    check_count(len(request.closes), "closes", count_min=1, count_max=BRANCHES_PER_CALL_MAX)
    specs, patience_s = request.closes[:], _await_in_write_s(request, limits)
    # A monitor sends the same close for many branches, so the check of the first holds for all.
    if len(specs) > 1 and len(set(map(_manner_of, specs))) == 1:
        branch_ids = tuple(map(_branch_id_of, specs))
        with suppress(*_FAULTS_OF_CLOSE):  # the loop below reports it for the right item
            first = _close(specs[0], "")
            if are_ids(branch_ids):
                check_closes(tuple(map(_request_id_of, specs)), branch_ids)
                run = runs_of((first,))[0].of(branch_ids)
                return BranchClosing(run, patience_s, may_delay=may_delay), {}
    closes: list[Close] = []
    faults: dict[int, RendezvousError] = {}
    for index, spec in enumerate(specs):
        try:
            check_closes((spec.request_id,), (BranchId(spec.branch_id),))
            closes.append(_close(spec, f"closes[{index}]"))
        except _FAULTS_OF_CLOSE as fault:
            faults[index] = fault
    return BranchClosing(tuple(closes), patience_s, may_delay=may_delay), faults


def _close(spec: pb.CloseSpec, parent: str) -> Close:
    branch_id = BranchId(check_id(spec.branch_id, "branch_id", parent))
    region = Region(check_name(spec.region, "region", parent))
    if region and spec.all_regions:
        raise InvalidArgument.for_field(f"{parent}.region", "must be empty with all_regions")
    return Close(branch_id, region, spec.all_regions, spec.in_order)


def _await_in_write_s(request: AwaitingFields, limits: NodeLimits) -> float:
    """Returns how long a write waits for an unknown parent or branch."""
    return _await_registration_s(request, limits.call_timeout_ms_max / 1000)


def _await_registration_s(request: AwaitingFields, max_s: float) -> float:
    if not request.HasField("await_registration"):
        return 0.0
    return min(duration_s(request.await_registration, "await_registration"), max_s)


# Reads


def known_request_id(text: str) -> RequestId:
    """Returns the request id of a read, which must not be empty."""
    return RequestId(check_id(text, "request_id"))


def wait_query(
    request: pb.WaitRequestRequest, limits: NodeLimits, *, is_item: bool = False
) -> WaitQuery:
    """Converts a wait (R1 to R4). The timeout is the node's maximum if absent or longer."""
    timeout_max_s = 0.0 if request.look_once else limits.wait_timeout_ms_max / 1000
    timeout_s = duration_s(request.timeout, "timeout") or timeout_max_s
    required = request.required_branches[:]
    return WaitQuery(
        known_request_id(request.request_id),
        scope(request.scope),
        min(timeout_s, timeout_max_s),
        _required_branches(required) if required else (),
        _await_registration_s(request, timeout_max_s),
        freshness(request),
        continues=request.continues,
        cut_off_patience_s=_cut_off_patience_s(request, timeout_s, is_item=is_item),
    )


def _cut_off_patience_s(
    request: pb.WaitRequestRequest, timeout_s: float, *, is_item: bool
) -> float:
    if request.HasField("cut_off_patience_ms"):
        return request.cut_off_patience_ms / 1000
    is_long_item = is_item and timeout_s >= 2 * _DEFAULT_PATIENCE_S
    return _DEFAULT_PATIENCE_S if is_long_item else math.inf


def _required_branches(branch_ids: Sequence[str]) -> tuple[BranchId, ...]:
    if len(branch_ids) == 1 and is_id(branch_ids[0]):  # the context of a request with one write
        return (BranchId(branch_ids[0]),)
    checked = check_ids(branch_ids, "required_branches", count_max=REQUIRED_BRANCHES_MAX)
    return cast("tuple[BranchId, ...]", checked)


def scope(spec: types_pb2.Scope) -> Scope:
    """Converts a scope (S1 to S5). An absent one includes every branch of the request."""
    sent = spec.SerializeToString()
    return (_check_scope if len(sent) <= _SCOPE_BYTES_MAX else _check_scope.__wrapped__)(sent)


@lru_cache(maxsize=_CHECKED_NAMES_MAX)
def _check_scope(sent: bytes) -> Scope:
    spec = types_pb2.Scope.FromString(sent)
    services = check_names(spec.services, "scope.services", count_max=SCOPE_SERVICES_MAX)
    region, tag, wait_dependencies = spec.region, spec.tag, spec.wait_dependencies
    check_name(tag, "tag", "scope")
    if tag and len(services) != 1:
        raise InvalidArgument.for_field("scope.tag", "needs exactly one service")
    if tag and wait_dependencies:
        raise InvalidArgument.for_field("scope.tag", "must be empty with wait_dependencies")
    return Scope(
        tuple(Service(service) for service in services),
        Region(check_name(region, "region", "scope")),
        Tag(tag),
        Zone(check_name(spec.zone, "zone", "scope")) if spec.HasField("zone") else None,
        Service(check_name(spec.waiter_service, "waiter_service", "scope")),
        wait_dependencies,
    )


def freshness(request: ReadFields) -> Freshness:
    """Returns how fresh the answer of a read must be (G3).

    Without an explicit `consistency` this is SESSION if a revision is given, else LINEARIZABLE.
    """
    given, min_revision = request.consistency, request.min_revision
    consistency = _CONSISTENCIES.get(given)
    if not given:
        consistency = _SESSION if min_revision else _LINEARIZABLE
    elif consistency is None:
        raise InvalidArgument.for_field("consistency", f"{given} is not a value of the enum")
    return Freshness(consistency, Revision(min_revision), request.cluster_identity)


def description_query(request: pb.DescribeRequestRequest) -> DescriptionQuery:
    """Converts the query for a description of one request (Q1)."""
    position = page_position(token) if (token := request.page_token) else 0
    return _description_query(request, 0.0, position, is_lean=request.lean)


def watch_query(request: pb.WatchRequestRequest, limits: NodeLimits) -> DescriptionQuery:
    """Converts the query of a watch (Q1), which may wait for an unknown request like a wait."""
    await_registration_s = _await_registration_s(request, limits.wait_timeout_ms_max / 1000)
    return _description_query(request, await_registration_s, 0, is_lean=False)


def _description_query(
    request: pb.DescribeRequestRequest | pb.WatchRequestRequest,
    await_registration_s: float,
    position: int,
    *,
    is_lean: bool,
) -> DescriptionQuery:
    required = request.required_branches
    return DescriptionQuery(
        known_request_id(request.request_id),
        scope(request.scope) if request.HasField("scope") else None,
        _required_branches(required) if required else (),
        request.open_only,
        freshness(request),
        await_registration_s,
        position,
        is_lean,
    )


def services(names: Iterable[str]) -> tuple[Service, ...]:
    """Returns the services that CheckRequestByRegions looks at. Empty means all of them."""
    checked = check_names(names, "services", count_max=SCOPE_SERVICES_MAX)
    return tuple(Service(name) for name in checked)


def dependencies_of(request: pb.FetchDependenciesRequest) -> tuple[Service, Zone | None]:
    """Returns the service whose dependants are wanted, and the zone to leave out (D1)."""
    zone = Zone(check_name(request.zone, "zone")) if request.HasField("zone") else None
    return Service(check_name(request.service, "service")), zone


def list_query(request: pb.ListRequestsRequest) -> ListQuery:
    """Converts the query for a page of requests (Q1)."""
    if request.status not in _LISTED_STATUSES:
        raise InvalidArgument.for_field("status", "must be OPEN, CLOSED or UNSPECIFIED")
    if request.page_size < 0:
        raise InvalidArgument.for_field("page_size", "must not be negative")
    check_count(request.page_size, "page_size", count_max=PAGE_SIZE_MAX)
    position = page_position(request.page_token)
    service = Service(check_name(request.service, "service"))
    wanted = RequestFilter(_LISTED_STATUSES[request.status], service, request.newest_first)
    return ListQuery(wanted, request.page_size or PAGE_SIZE_DEFAULT, position, freshness(request))


def page_position(token: str) -> int:
    """Returns the position at which a page begins. An empty token means the first page."""
    if token and not (token.isascii() and token.isdecimal() and len(token) <= 18):
        raise InvalidArgument.for_field(
            "page_token", "must be a next_page_token of an earlier response"
        )
    return int(token or 0)


def subscription_key(request: pb.SubscribeRequest) -> SubscriptionKey:
    """Converts what a subscription selects (U1, U5)."""
    tags = check_each(request.tags, "tags", check_name, count_max=SUBSCRIPTION_TAGS_MAX)
    return SubscriptionKey(
        service=Service(check_given_name(request.service, "service")),
        region=Region(check_given_name(request.region, "region")),
        tags=tuple(Tag(tag) for tag in tags),
        group=check_name(request.group, "group"),
        resume_revision=Revision(request.resume_revision),
        announces=not request.observe_only,
        covers=not request.partial,
        looks_up=not request.observe_only,
        needs_leader=True,
        newest_first=request.newest_first,
        takes_runs=request.runs,
        cluster_identity=request.cluster_identity,
    )
