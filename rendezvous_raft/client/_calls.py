"""What the clients send: the gRPC methods, and a call on its way through several attempts.

Both clients share this module, and nothing in it does I/O. The functions at the end check the
arguments of the public methods, fill in what the current context knows, and build the parts of
messages that several calls have in common.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, Generic, TypeVar

from google.protobuf.duration_pb2 import Duration
from google.protobuf.message import Message

from rendezvous_raft._proto.rendezvous.v1 import admin_service_pb2 as admin
from rendezvous_raft._proto.rendezvous.v1 import metadata_service_pb2 as pb
from rendezvous_raft._proto.rendezvous.v1 import types_pb2 as types
from rendezvous_raft.client import _answers, evidence, results
from rendezvous_raft.client._ids import IdFactory
from rendezvous_raft.client._policy import ANY, Attempt, CallKind
from rendezvous_raft.client.arguments import BranchSpec, OnMissing, OnTimeout, Seconds
from rendezvous_raft.client.checks import check_policy, check_seconds
from rendezvous_raft.context import (
    LOST,
    REVISION_MAX,
    Session,
    check_cluster_identity,
    current_session,
    process_uses_contexts,
)
from rendezvous_raft.errors import (
    DeadlineExceeded,
    InvalidArgument,
    LimitExceeded,
    RendezvousError,
    VisibilityUnknown,
)
from rendezvous_raft.protocol.limits import (
    GRPC_MESSAGE_BYTES_MAX,
    REQUIRED_BRANCHES_MAX,
    NodeLimits,
)
from rendezvous_raft.settings.inputs import parse_bool
from rendezvous_raft.types import Consistency, Status, WaitOutcome, identity_text

if TYPE_CHECKING:
    from rendezvous_raft.tls.client_files import ClientTlsFiles

WAIT_S_MAX = NodeLimits().wait_timeout_ms_max / 1_000
"""Timeout of a wait for which the caller gives none."""
WAIT_PART_S_MIN = 0.1
"""Shortest timeout of a later call, if a wait needs several."""
WAIT_MARGIN_S_MIN = 1.0
WAIT_MARGIN_S_MAX = 5.0

REQUEST_BYTES_MAX = GRPC_MESSAGE_BYTES_MAX - 128
"""Largest request message. The difference leaves room for the timeouts, which are set later, and
for the `ExecuteRequest` that may wrap the message. gRPC would answer a larger message by breaking
the stream, and with it every other write on that stream."""

AnswerT = TypeVar("AnswerT", bound=Message)
ResultT = TypeVar("ResultT")


@dataclass(frozen=True, slots=True)
class Method(Generic[AnswerT, ResultT]):
    """A gRPC method: where to send the request, and how to read the answer."""

    service: str
    name: str
    answer: type[AnswerT]
    convert: Callable[[AnswerT], ResultT]
    """Turns the answer into the value that the client returns."""
    kind: CallKind
    execute_field: str = ""
    """Name of the call in `ExecuteItem` and `ExecuteResult`. Empty: it cannot share a stream."""
    is_write: bool = False
    """Whether `kind` is `WRITE`. Reading a member from its enum is slow in Python 3.11."""

    @property
    def path(self) -> str:
        """The HTTP/2 path of the method."""
        return f"/rendezvous.v1.{self.service}/{self.name}"


def _read(
    name: str, answer: type[AnswerT], convert: Callable[[AnswerT], ResultT], execute_field: str = ""
) -> Method[AnswerT, ResultT]:
    return Method("MetadataService", name, answer, convert, CallKind.READ, execute_field)


def _write(
    name: str, answer: type[AnswerT], convert: Callable[[AnswerT], ResultT], execute_field: str
) -> Method[AnswerT, ResultT]:
    return Method(
        "MetadataService", name, answer, convert, CallKind.WRITE, execute_field, is_write=True
    )


def _admin(
    name: str,
    answer: type[AnswerT],
    convert: Callable[[AnswerT], ResultT],
    kind: CallKind = CallKind.NON_IDEMPOTENT,
) -> Method[AnswerT, ResultT]:
    return Method("AdminService", name, answer, convert, kind)


REGISTER_REQUEST = _write(
    "RegisterRequest", pb.RegisterRequestResponse, _answers.registered_request, "register_request"
)
REGISTER_BRANCH = _write(
    "RegisterBranch", pb.RegisterBranchResponse, _answers.registered_branch, "register_branch"
)
REGISTER_BRANCHES = _write(
    "RegisterBranches",
    pb.RegisterBranchesResponse,
    _answers.registered_branches,
    "register_branches",
)
CLOSE_BRANCH = _write("CloseBranch", pb.CloseBranchResponse, _answers.closed_branch, "close_branch")
CLOSE_BRANCHES = _write(
    "CloseBranches", pb.CloseBranchesResponse, _answers.closed_branches, "close_branches"
)
EXECUTE_PATH = "/rendezvous.v1.MetadataService/Execute"
"""The stream on which writes, waits and checks travel together."""

WAIT_REQUEST = _read("WaitRequest", pb.WaitRequestResponse, _answers.waited, "wait_request")
CHECK_REQUEST = _read("CheckRequest", pb.CheckRequestResponse, _answers.checked, "check_request")
CHECK_BY_REGIONS = _read(
    "CheckRequestByRegions", pb.CheckRequestByRegionsResponse, _answers.checked_by_regions
)
FETCH_DEPENDENCIES = _read("FetchDependencies", pb.FetchDependenciesResponse, _answers.dependencies)
DESCRIBE_REQUEST = _read("DescribeRequest", pb.DescribeRequestResponse, _answers.described)
LIST_REQUESTS = _read("ListRequests", pb.ListRequestsResponse, _answers.listed)
SUBSCRIBE = _read("Subscribe", pb.SubscribeResponse, _answers.subscription_events)
WATCH_REQUEST = _read("WatchRequest", pb.WatchRequestResponse, _answers.watched)

CLUSTER_STATUS = _admin(
    "GetClusterStatus", admin.GetClusterStatusResponse, _answers.cluster, CallKind.READ
)
DIGEST = _admin("GetDigest", admin.GetDigestResponse, _answers.digest, CallKind.READ)
TAKE_SNAPSHOT = _admin("TakeSnapshot", admin.TakeSnapshotResponse, _answers.snapshot)
SAVE_SNAPSHOT = _admin(
    "SaveSnapshot", admin.SaveSnapshotResponse, _answers.snapshot_part, CallKind.READ
)
TRANSFER_LEADERSHIP = _admin(
    "TransferLeadership", admin.TransferLeadershipResponse, _answers.successor
)
INIT_CLUSTER = _admin("InitCluster", admin.InitClusterResponse, _answers.founded)
LIST_SERVICES = _admin("ListServices", admin.ListServicesResponse, lambda page: page, CallKind.READ)
SHARD_MAP = _admin("GetShardMap", admin.GetShardMapResponse, lambda answer: answer, CallKind.READ)
BRANCH_USES = _admin(
    "CountBranchUses", admin.CountBranchUsesResponse, lambda answer: answer, CallKind.READ
)
CONSOLE_VIEW = _admin(
    "GetConsoleView", admin.GetConsoleViewResponse, lambda answer: answer, CallKind.READ
)
FORGET_SERVICE = _admin(
    "ForgetService", admin.ForgetServiceResponse, lambda answer: tuple(answer.regions)
)
ADD_MEMBER = _admin("AddMember", admin.AddMemberResponse, _answers.nothing)
REMOVE_MEMBER = _admin("RemoveMember", admin.RemoveMemberResponse, _answers.nothing)


@dataclass(slots=True)
class Call(Generic[AnswerT, ResultT]):
    """One call of a client method, through all its attempts.

    Raises:
        LimitExceeded: The request message is too large.
    """

    method: Method[AnswerT, ResultT]
    request: Message
    timeout_s: float
    """Time for all attempts together."""
    session: Session | None = None
    """The current context if the call belongs to its request, else None."""
    registers: tuple[str, ...] = ()
    """Ids of the branches that the call registers."""
    requires: tuple[str, ...] = ()
    """Ids of the branches that must be registered before a wait can end."""
    wait_s: float | None = None
    """Timeout of a wait; None for every other call."""
    await_registration_s: float | None = None
    """How long the node waits for something that is not registered yet. None: not at all."""
    may_delay: bool = False
    """Whether the node may keep the write for a later log entry."""
    shard: str | None = None
    """Where the call goes. None: where the request says, or to the only cluster."""
    size_bytes: int = 0
    _started_at: float = 0.0

    def __post_init__(self) -> None:
        self.size_bytes = check_size(self.request)

    @property
    def blocking_s(self) -> float | None:
        """How long the node may hold back its answer on purpose. None: it answers at once."""
        return self.await_registration_s if self.wait_s is None else self.wait_s

    def start(self, now: float) -> float | None:
        """Notes the start of the call; returns the time until which the node may hold it back."""
        if self.session is not None and self.registers:
            self.session.begin(self.registers)
        self._started_at = now
        blocking_s = self.blocking_s
        return None if blocking_s is None else now + blocking_s

    def prepare(self, attempt: Attempt, now: float) -> float:
        """Writes the remaining times into the request; returns the attempt's timeout in seconds."""
        attempt_s = max(attempt.deadline - now, 0.001)
        elapsed_s = 0.0 if attempt.number == 1 else now - self._started_at
        if self.await_registration_s is not None:
            left_s = max(0.0, self.await_registration_s - elapsed_s)
            _set_duration(self.request, "await_registration", left_s)
        if self.wait_s is not None:
            left_s = self.wait_s - elapsed_s
            # The wait timed out without an answer, so ask another node for the final state.
            _set_duration(self.request, "timeout", left_s if left_s > 0 else attempt_s / 2)
        return attempt_s

    def succeed(self, answer: AnswerT) -> ResultT:
        """Converts the answer, and stores in the context what the answer proves."""
        result = self.method.convert(answer)
        revision = getattr(answer, "revision", 0)
        if not self.method.is_write:
            revision = _proven_by_read(revision)
        cluster = identity_text(getattr(answer, "cluster_identity", 0))
        # Unless it timed out, a wait has seen the branches that it requires, except for those that
        # are not registered yet.
        seen = self.requires
        if seen and isinstance(result, results.WaitResult):
            unregistered = seen if result.timed_out else result.unregistered_branches
            seen = tuple([one for one in seen if one not in unregistered])
        if self.session is not None and (self.registers or seen):
            self.session.acknowledge(
                self.registers + seen, revision=revision, cluster_identity=cluster
            )
        else:
            self._fold(revision, cluster)
        return result

    def _fold(self, revision: int, cluster_identity: str) -> None:
        """Raises the revision of the current context, unless the answer is from another shard.

        A context keeps the first identity that it sees, and ignores the revisions of others.
        """
        session = current_session()
        if session is None:
            return
        if session is not self.session and not session.cluster_identity:
            from rendezvous_raft.client._shards import shard_named_by  # noqa: PLC0415 - rare
            from rendezvous_raft.protocol.shard_map import HOME, shard_of  # noqa: PLC0415

            shard = shard_named_by(self.request)
            if shard == ANY and self.shard is None:
                shard = HOME  # the client knows no other
            if shard != shard_of(session.request_id):
                return
        session.fold(revision, cluster_identity)

    def fail(self, error: RendezvousError) -> None:
        """Stores in the context what the error proves.

        A branch whose registration may have succeeded stays in the context, so that waits require
        it.
        """
        if error.revision is not None:
            self._fold(_proven_by_read(error.revision), error.cluster_identity)
        if not self.registers:
            return
        if not error.definite:
            ids = ", ".join(self.registers[:10]) + (", …" if len(self.registers) > 10 else "")
            error.add_note(
                f"The registration may have succeeded. Retry it with the same ids: {ids}"
            )
        elif self.session is not None:
            self.session.withdraw(self.registers)


def _proven_by_read(revision: int) -> int:
    """Returns the revision of a read or an error if the context may keep it, else 0.

    Without a revision, the reads of a request are linearizable. They must stay so after a read,
    because the node that answered may lag behind. Only a write proves that its revision covers all
    writes before it.
    """
    session = current_session()
    is_known = session is not None and session.min_revision > 0
    return revision if is_known else 0


def find_request(request_id: str | None) -> tuple[str, Session | None]:
    """Returns the request of a call, and the current context if it belongs to that request.

    Raises:
        InvalidArgument: There is neither an argument nor a context. The client never makes up a new
            request here: its branches would belong to a request that nobody waits for.
    """
    session = current_session()
    if session is not None and (request_id is None or request_id == session.request_id):
        return session.request_id, session
    if request_id is None:
        raise InvalidArgument.for_field(
            "request_id",
            "missing: this call belongs to no request. If it handles a message, its sender sent no"
            " rendezvous-context header, or nothing has read the header (`use_context`). If it runs"
            " in a thread pool, start the function with `bind_context`. To begin a new request, use"
            " `client.request()`",
        )
    return checked_id("request_id", request_id), None


def find_or_start_request(
    request_id: str | None, new_id: Callable[[], str]
) -> tuple[str, Session | None]:
    """Returns the request of a registration, like `find_request`.

    A process that has never used a context cannot have lost one. It passes request ids by hand, so
    a registration without an id starts a request there.
    """
    if request_id is None and not process_uses_contexts():
        warnings.warn(
            "this registration belongs to no request, so it starts a new one. Pass `request_id`, or"
            " call it within `client.request()`. Once the process uses a context, the same call"
            " raises InvalidArgument",
            FutureWarning,
            stacklevel=3,
        )
        return new_id(), None
    return find_request(request_id)


def checked_id(name: str, value: str) -> str:
    """Returns an id that the caller gave.

    Raises:
        InvalidArgument: It is empty. On the wire that means "generate one", but the caller has
            probably lost the id.
    """
    if not value:
        raise InvalidArgument.for_field(name, "must not be empty; pass None if you have no id")
    return value


def missing_context(request_id: str | None, on_missing: OnMissing) -> results.WaitResult | None:
    """Returns the result of a wait without a context if the caller accepts that, else None.

    Raises:
        InvalidArgument: `on_missing` is not one of its values.
    """
    check_policy("on_missing", on_missing)
    if on_missing == "raise" or request_id is not None:
        return None
    session = current_session()
    has_writes = session is not None and (session.min_revision > 0 or session.has_writes)
    if has_writes or (session is not None and session.unacknowledged != (LOST,)):
        return None
    evidence.count(evidence.Reason.NO_CONTEXT)
    return results.WaitResult(
        outcome=WaitOutcome.NO_CONTEXT,
        prevented_inconsistency=False,
        timed_out=False,
        blocked_for=0.0,
        revision=0,
        open_branches=(),
        known=False,
    )


def not_visible(services: Sequence[str], result: results.WaitResult) -> DeadlineExceeded:
    """Returns the error of a wait that has timed out."""
    open_ids = ", ".join(branch.branch_id for branch in result.open_branches[:3])
    return DeadlineExceeded(
        f"the writes of {', '.join(services) or 'the request'} are not visible here after"
        f" {result.blocked_for:.1f} s. Still open: {open_ids or 'a branch that is not registered'}",
        details={"evidence": evidence.Reason.TIMEOUT.value},
    )


def switch_from(environ: Mapping[str, str], name: str, *, default: bool) -> bool:
    """Returns the value of an environment variable that is true or false.

    Raises:
        InvalidArgument: It is something else.
    """
    text = environ.get(name, "").strip()
    try:
        return parse_bool(text) if text else default
    except ValueError as error:
        raise InvalidArgument.for_field(name, str(error)) from None


def credentials_from(environ: Mapping[str, str]) -> ClientTlsFiles | None:
    """Returns the TLS files that environment variables name, or None for plain text."""
    names = ("tls_ca", "tls_cert", "tls_key")
    files = {name: environ.get(f"RENDEZVOUS_{name.upper()}", "") for name in names}
    if not any(files.values()):
        return None
    from rendezvous_raft.tls.client_files import ClientTlsFiles  # noqa: PLC0415 - rarely needed

    return ClientTlsFiles(**files)


def freshness(
    session: Session | None, min_revision: int | None, consistency: Consistency | None
) -> dict[str, Any]:
    """Returns the fields of a read that say how fresh its answer must be.

    Args:
        session: The context if the read belongs to its request. Then only the cluster of the
            context answers, as of the revision that the request has seen.
        min_revision: Replaces the revision of the context.
        consistency: None: the node decides. It answers from its own state if it has a revision to
            reach, and else asks the leader.

    Raises:
        InvalidArgument: `min_revision` is not a revision.
    """
    if min_revision is None:
        min_revision = 0 if session is None else session.min_revision
    return {
        "min_revision": check_revision("min_revision", min_revision),
        "cluster_identity": 0 if session is None else int(session.cluster_identity or "0", 16),
        "consistency": CONSISTENCIES[consistency],
    }


def identity_number(cluster_identity: str) -> int:
    """Returns the identity of a cluster as messages carry it. 0: not known.

    Raises:
        InvalidArgument: It is neither empty nor 16 hex digits.
    """
    return int(check_cluster_identity(cluster_identity) or "0", 16)


def required_parts(session: Session | None, given: Sequence[str] | None) -> list[tuple[str, ...]]:
    """Returns the branches that each call of a wait requires. Those of a context may need several.

    Raises:
        VisibilityUnknown: A context of the request was lost, so its writes are not known.
    """
    if given is not None:
        return [tuple(check_names("required_branches", given))]
    branches = () if session is None else session.unacknowledged
    if LOST in branches:
        raise VisibilityUnknown(
            "the writes of this request are not known: a call, a message or a response arrived"
            " without a readable rendezvous-context. Check its sender, and the proxies in between",
            details={"evidence": evidence.Reason.CONTEXT_LOST.value},
        )
    size = REQUIRED_BRANCHES_MAX
    if len(branches) <= size:
        return [branches]
    return [branches[at : at + size] for at in range(0, len(branches), size)]


def end_wait(
    parts: Sequence[results.WaitResult], services: Sequence[str], on_timeout: OnTimeout
) -> results.WaitResult:
    """Returns the result of a wait from those of its calls.

    Raises:
        DeadlineExceeded: It has timed out, and the policy is to raise.
    """
    *earlier, result = parts
    for part in earlier:
        result = replace(
            result,
            blocked_for=part.blocked_for + result.blocked_for,
            unregistered_branches=part.unregistered_branches + result.unregistered_branches,
        )
        if part.prevented_inconsistency and not result.timed_out:
            result = replace(result, outcome=part.outcome, prevented_inconsistency=True)
    if result.timed_out:
        if on_timeout == "raise":
            raise not_visible(services, result)
        evidence.count(evidence.Reason.TIMEOUT)
    return result


def fill_branch(
    branch: pb.BranchSpec, spec: BranchSpec, session: Session | None, ids: IdFactory
) -> str:
    """Fills the message of a branch, and returns its id. Chooses a missing id and zone."""
    # In place, and without empty fields: a message that is passed to another one is copied.
    branch.branch_id = branch_id = (
        ids.branch_id(spec.service)
        if spec.branch_id is None
        else checked_id("branch_id", spec.branch_id)
    )
    branch.service = spec.service or ""
    if spec.regions is not None:  # pyright: ignore[reportUnnecessaryComparison]
        branch.regions.extend(check_names("regions", spec.regions))
    if spec.monitored is not None:  # pyright: ignore[reportUnnecessaryComparison]
        branch.monitored = spec.monitored
    if zone := (session and session.zone) if spec.zone is None else spec.zone:
        branch.zone = zone
    if spec.tag:
        branch.tag = spec.tag
    if spec.parent_branch_id:
        branch.parent_branch_id = spec.parent_branch_id
    if spec.locator:
        branch.locator = spec.locator
    return branch_id


def one_or_more(service: str, services: Sequence[str]) -> Sequence[str]:
    """Returns the services that a wait or check looks at, given in one of two ways.

    Raises:
        InvalidArgument: Both arguments are given.
    """
    if service and services:
        raise InvalidArgument.for_field("service", "pass either `service` or `services`, not both")
    return (service,) if service else check_names("services", services)


def waiter_zone(zone: str | None, services: Sequence[str], session: Session | None) -> str | None:
    """Returns the zone whose branches a wait or check ignores: the argument, or the context's.

    A caller that names services is about to read their data. It needs all of their writes, and the
    context has the zone of whoever sent it, so nothing is ignored then.
    """
    return session.zone if zone is None and not services and session is not None else zone


def described_scope(scope: results.ScopeDescription | None) -> types.Scope | None:
    """Builds the message of a scope."""
    if scope is None:
        return None
    return types.Scope(
        services=check_names("services", scope.services),
        region=scope.region,
        tag=scope.tag,
        zone=scope.zone,
        waiter_service=scope.waiter_service,
        wait_dependencies=scope.wait_dependencies,
    )


CONSISTENCIES = {
    None: types.CONSISTENCY_UNSPECIFIED,
    Consistency.SESSION: types.CONSISTENCY_SESSION,
    Consistency.LINEARIZABLE: types.CONSISTENCY_LINEARIZABLE,
    Consistency.LOCAL: types.CONSISTENCY_LOCAL,
}
LISTED_STATUSES = {
    None: types.STATUS_UNSPECIFIED,
    Status.OPEN: types.STATUS_OPEN,
    Status.CLOSED: types.STATUS_CLOSED,
}


def optional_seconds(name: str, value: Seconds | None) -> float | None:
    """Returns a duration in seconds, or None if there is none."""
    return None if value is None else check_seconds(name, value)


def duration(value_s: float) -> Duration:
    """Builds the message of a duration."""
    whole = int(value_s)
    return Duration(seconds=whole, nanos=int((value_s - whole) * 1e9))


def _set_duration(request: Message, name: str, value_s: float) -> None:
    field_value: Duration = getattr(request, name)
    field_value.seconds = whole = int(value_s)
    field_value.nanos = int((value_s - whole) * 1e9)


def wait_margin_s(wait_s: float) -> float:
    """Returns how much longer than a wait its call may take.

    The margin lets the node report the timeout of a wait as a result.
    """
    return min(WAIT_MARGIN_S_MAX, max(WAIT_MARGIN_S_MIN, wait_s / 10))


def check_revision(name: str, value: int) -> int:
    """Returns a revision.

    Raises:
        InvalidArgument: It does not fit into a message.
    """
    if not 0 <= value <= REVISION_MAX:
        raise InvalidArgument.for_field(name, f"must be 0 to {REVISION_MAX}")
    return value


def check_names(name: str, values: Sequence[str]) -> Sequence[str]:
    """Returns a sequence of names.

    Raises:
        InvalidArgument: It is a single string, which protobuf would split into letters.
    """
    if isinstance(values, str):
        raise InvalidArgument.for_field(name, f"must be a sequence of strings, not {values!r}")
    return values


def check_size(request: Message) -> int:
    """Returns the size of a message that gRPC can send. Its own error looks like a lost connection.

    Raises:
        LimitExceeded: The message is too large. The error names its largest field.
    """
    size_bytes = request.ByteSize()
    if size_bytes <= REQUEST_BYTES_MAX:
        return size_bytes
    field_name = _largest_field(request)
    raise LimitExceeded(
        f"{field_name}: this field makes the request {size_bytes} bytes large;"
        f" at most {REQUEST_BYTES_MAX} bytes are allowed (grpc_message_bytes_max)",
        details={
            "field": field_name,
            "limit": "grpc_message_bytes_max",
            "value": str(size_bytes),
        },
    )


def _largest_field(request: Message) -> str:
    sizes_without: dict[str, int] = {}
    for descriptor, _ in request.ListFields():
        rest = type(request)()
        rest.CopyFrom(request)
        rest.ClearField(descriptor.name)
        sizes_without[descriptor.name] = rest.ByteSize()
    return min(sizes_without, key=sizes_without.__getitem__)
