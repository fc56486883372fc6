"""The rule of every RPC on every gRPC port. A node does not start with an RPC that has none."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

from google.protobuf.message import Message

from rendezvous_raft.cluster.server.access.quotas import Quota
from rendezvous_raft.cluster.server.access.roles import Permission, roles_with
from rendezvous_raft.protocol.markers import DOCTOR_PREFIX

if TYPE_CHECKING:
    from rendezvous_raft.cluster.server.access.roles import Caller


@dataclass(frozen=True, slots=True)
class Rule:
    """Who may call one RPC, and how the call counts."""

    permission: Permission
    also: Callable[[Caller, Any], bool] | None = None
    """Lets a caller without the permission make the call, because of what the request names."""
    also_needs: str = ""
    """The roles that `also` lets in, for the message of a refusal."""
    writes: bool = False
    """Whether a call that is cut off may have changed something."""
    items: Callable[[Any], int] | None = None
    """Returns how many calls the request counts as. None: one."""
    holds: Quota | None = None
    """The quota against which the call counts while it lasts."""

    @property
    def needed(self) -> str:
        """The roles that may make the call."""
        return f"{self.also_needs}{roles_with(self.permission)}"


def _monitors(caller: Caller, request: Any) -> bool:
    return caller.monitors(request.service, request.region)


def _monitors_or_observes(caller: Caller, request: Any) -> bool:
    # A member of a group takes branches from the other members, so it does not only observe.
    observes = request.observe_only and not request.group
    return _monitors(caller, request) or (observes and Permission.BROWSE in caller.permissions)


def _registers_for_doctor(caller: Caller, request: Any) -> bool:
    """`rendezvous doctor` has a monitor's certificate. No application uses ids like its own."""
    branch = request.branch
    return (
        _reads_for_doctor(caller, request)
        and branch.branch_id.startswith(DOCTOR_PREFIX)
        and branch.service in caller.services
        and bool(branch.regions)
        and caller.regions.issuperset(branch.regions)
    )


def _reads_for_doctor(caller: Caller, request: Any) -> bool:
    return bool(caller.services) and request.request_id.startswith(DOCTOR_PREFIX)


def _waits_for_doctor(caller: Caller, request: Any) -> bool:
    """Such a wait names no request, and only takes a checkpoint of the monitor's own replicas."""
    scope = request.scope
    return (
        not (request.request_id or request.context or scope.wait_dependencies)
        and len(scope.services) == 1
        and caller.monitors(scope.services[0], scope.region)
    )


def _is_member(caller: Caller, _request: Any) -> bool:
    """A member's certificate has no role. A gateway's may forward too, but has one."""
    identity = caller.identity
    return identity is not None and identity.may_forward and identity.role is None


def _branches(request: Any) -> int:
    return len(request.branches)


def _datastores(request: Any) -> int:
    return len(request.branches) + len(request.datastores)


_FREE = Rule(Permission.CONNECT, items=lambda _request: 0)
_REGISTER = Rule(Permission.REGISTER, writes=True)
_CLOSE = Rule(Permission.CLOSE, writes=True)
_WAIT = Rule(Permission.WAIT, holds=Quota.WAITS)
_READ = Rule(Permission.READ)
_STATUS = Rule(Permission.STATUS)
_ADMINISTER = Rule(Permission.ADMINISTER, writes=True)
_SUBSCRIBE = Rule(
    Permission.SUBSCRIBE,
    _monitors,
    "monitor for this service and region, or ",
    holds=Quota.SUBSCRIPTIONS,
)

RULES: dict[str, dict[str, Rule]] = {
    "rendezvous.v1.MetadataService": {
        "RegisterRequest": _REGISTER,
        "RegisterBranch": replace(_REGISTER, also=_registers_for_doctor),
        "RegisterBranches": replace(_REGISTER, items=_branches),
        "CloseBranch": _CLOSE,
        "CloseBranches": replace(_CLOSE, items=lambda request: len(request.closes)),
        "Execute": _FREE,  # each item has the rule of its method
        "WaitRequest": replace(_WAIT, also=_waits_for_doctor),
        "CheckRequest": replace(_READ, also=_reads_for_doctor),
        "CheckRequestByRegions": _READ,
        "FetchDependencies": _READ,
        "DescribeRequest": _READ,
        "WatchRequest": replace(_READ, holds=Quota.SUBSCRIPTIONS),
        "ListRequests": Rule(Permission.BROWSE),
        "Subscribe": replace(
            _SUBSCRIBE,
            also=_monitors_or_observes,
            also_needs="monitor for this service and region, viewer (only to observe) or ",
        ),
        "OfferCheckpoints": replace(_SUBSCRIBE, holds=None),
        "ReportCheckpoints": replace(_SUBSCRIBE, holds=None, items=lambda _request: 0),
    },
    "rendezvous.v1.AdminService": {
        "GetClusterStatus": Rule(Permission.STATUS, _is_member),
        "GetDigest": _STATUS,
        "ListServices": Rule(Permission.CONNECT),
        "TakeSnapshot": _ADMINISTER,
        "SaveSnapshot": replace(_ADMINISTER, writes=False),
        "TransferLeadership": _ADMINISTER,
        "InitCluster": _ADMINISTER,
        "AddMember": _ADMINISTER,
        "RemoveMember": _ADMINISTER,
        "ForgetService": _ADMINISTER,
        "GetShardMap": _FREE,
        "DescribeShard": _STATUS,
        "GetConsoleView": Rule(Permission.BROWSE, _is_member),
        "TakeCheckpoint": Rule(Permission.WAIT, _is_member),
        "CountBranchUses": Rule(Permission.CLOSE),
        "PutShard": _ADMINISTER,
        "SetShardNote": _ADMINISTER,
        "CopyShardMap": _ADMINISTER,
        "HandOverShard": _ADMINISTER,
        "AdoptShard": _ADMINISTER,
    },
    "grpc.health.v1.Health": {"Check": _FREE, "Watch": _FREE},
    "grpc.reflection.v1alpha.ServerReflection": {"ServerReflectionInfo": _FREE},
    "compat.main": {
        "Subscribe": _SUBSCRIBE,
        "RegisterRequest": _REGISTER,
        "RegisterBranch": _REGISTER,
        "RegisterBranches": replace(_REGISTER, items=_branches),
        "CloseBranch": _CLOSE,
        "WaitRequest": _WAIT,
        "Wait": _WAIT,
        "CheckStatus": _READ,
        "FetchDependencies": _READ,
    },
    "compat.words23": {
        "SubscribeBranches": _SUBSCRIBE,
        "Subscribe": _SUBSCRIBE,
        "RegisterRequest": _REGISTER,
        "RegisterBranch": _REGISTER,
        "RegisterBranches": _REGISTER,
        "RegisterBranchesDatastores": replace(_REGISTER, items=_datastores),
        "RegisterBranches2": replace(_REGISTER, items=_datastores),
        "CloseBranch": _CLOSE,
        "CloseBranches": replace(_CLOSE, items=lambda _requests: 0),  # it counts each message
        "WaitRequest": _WAIT,
        "CheckRequest": _READ,
        "CheckRequestByRegions": _READ,
        "GetNumPreventedInconsistencies": _READ,
    },
}
"""By the service as metrics name it, and by method."""

_TARGET_FIELDS = frozenset(
    {"request_id", "rid", "branch_id", "bid", "service", "region", "regions", "all_regions"}
    | {"group", "name", "target", "without", "non_voter", "local", "shard", "state"}
    | {"raft_address", "grpc_address", "http_address", "branch", "branches", "close", "closes"}
)
"""What the audit log shows of a request. Locators and tags are not among them."""
_TARGET_ITEMS_MAX = 4


def targets_of(request: object) -> dict[str, str]:
    """Returns the ids and names in a request, by their path. Of a list, it takes the first few."""
    return dict(_targets(request, "")) if isinstance(request, Message) else {}


def _targets(message: Message, path: str) -> Iterator[tuple[str, str]]:
    for field, value in message.ListFields():
        name = f"{path}{field.name}"
        if field.name not in _TARGET_FIELDS:
            continue
        if isinstance(value, Message):
            yield from _targets(value, f"{name}.")
        elif isinstance(value, str | int):
            yield name, str(value)
        elif field.message_type is None:
            yield name, ",".join(value[:32])
        else:
            yield name, str(len(value))
            for index, item in enumerate(value[:_TARGET_ITEMS_MAX]):
                yield from _targets(item, f"{name}[{index}].")
