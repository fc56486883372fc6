"""The exceptions of Rendezvous.

    RendezvousError                   code             definite  retryable  gRPC status
    ├─ InvalidArgument                invalid          yes       no         INVALID_ARGUMENT
    │  └─ UnknownName                 unknown_name
    ├─ AlreadyExists                  conflict         yes       no         ALREADY_EXISTS
    ├─ NotFound                       not_found        yes       no         NOT_FOUND
    │  ├─ RequestNotFound             request_not_found
    │  ├─ BranchNotFound              branch_not_found
    │  ├─ ServiceNotFound             service_not_found
    │  ├─ VisibilityUnknown           visibility_unknown         yes
    │  └─ WrongCluster                wrong_cluster
    ├─ RequestExpired                 expired          yes       no         FAILED_PRECONDITION
    ├─ LimitExceeded                  limit            yes       no         RESOURCE_EXHAUSTED
    ├─ Overloaded                     overloaded       yes       yes        RESOURCE_EXHAUSTED
    │  └─ SubscriptionOverflow        subscription_overflow
    ├─ Unavailable                    unavailable      yes       yes        UNAVAILABLE
    │  ├─ DeadlineExceeded            deadline                              DEADLINE_EXCEEDED
    │  ├─ Unreachable                 unreachable
    │  ├─ NoLeader                    no_leader
    │  ├─ NotReady                    not_ready
    │  ├─ Draining                    draining
    │  ├─ WrongShard                  wrong_shard
    │  └─ ReadOnly                    read_only
    ├─ OutcomeUnknown                 unknown          NO        yes        UNKNOWN
    │  ├─ ProposalTimeout             proposal_timeout
    │  ├─ LeaderChanged               leader_changed
    │  └─ Disconnected                disconnected
    ├─ Unauthenticated                unauthenticated  yes       no         UNAUTHENTICATED
    ├─ PermissionDenied               permission       yes       no         PERMISSION_DENIED
    └─ InternalError                  internal         NO        no         INTERNAL

`definite` means: the call changed nothing, and will not change anything later. Without it, the call
may have taken effect. `retryable` means: the same call with the *same ids* may succeed later.

So without a quorum, a read ends with `Unavailable`, and so does a write that was not sent. A write
that was sent ends with `OutcomeUnknown`. A wait that times out is not an error; see
`WaitResult.timed_out`.
"""

from __future__ import annotations

from typing import ClassVar, Self


class RendezvousError(Exception):
    """Base class of all exceptions of Rendezvous.

    Catch it to handle every failure of a call. `str(error)` says what happened, for people.
    """

    code: ClassVar[str] = "internal"
    """Name of the error on the wire, in metrics and in logs."""
    definite: bool = False
    """True: the call changed nothing. False: it may have taken effect."""
    retryable: bool = False
    """True: the same call with the same ids may succeed later."""

    def __init__(
        self,
        message: str,
        *,
        leader: str | None = None,
        revision: int | None = None,
        details: dict[str, str] | None = None,
    ) -> None:
        super().__init__(message)
        self.message = message
        self.leader = leader
        """Address or name of the leader, if the node knew it."""
        self.revision = revision
        """Revision that the node had applied, if it answered."""
        self.cluster_identity = ""
        """Identity of that node's cluster: 16 hex digits. Empty: not known."""
        self.details: dict[str, str] = details or {}
        """Facts for programs, for example `field` and `limit`."""

    @property
    def retry_after(self) -> float:
        """The pause in seconds that a cluster asks for while it sheds load, at most 60. 0: none."""
        text = self.details.get("retry_after_ms", "")
        return min(int(text[:9]) / 1000, 60.0) if text.isascii() and text.isdigit() else 0.0


class InvalidArgument(RendezvousError):
    """An argument is invalid. Nothing was changed. `details["field"]` names the argument."""

    code = "invalid"
    definite = True

    @classmethod
    def for_field(cls, field: str, problem: str) -> Self:
        """Returns the error for one field. The message is `<field>: <problem>`."""
        return cls(f"{field}: {problem}", details={"field": field})


class UnknownName(InvalidArgument):
    """No monitor has announced a service or region. Only clients with `strict_names` raise it.

    `details` has `service`, `region` and `nearest`. A registration has taken effect nevertheless,
    so that readers wait for its write; `definite` is False then.
    """

    code = "unknown_name"


class AlreadyExists(RendezvousError):
    """The id belongs to something with different content. Nothing was changed."""

    code = "conflict"
    definite = True


class NotFound(RendezvousError):
    """Nothing has this id. Do not take it for "nothing is open"."""

    code = "not_found"
    definite = True


class RequestNotFound(NotFound):
    """No request has this id, as of the revision that the call asked for."""

    code = "request_not_found"


class BranchNotFound(NotFound):
    """No branch has this id."""

    code = "branch_not_found"


class ServiceNotFound(NotFound):
    """The request has never used this service."""

    code = "service_not_found"


class VisibilityUnknown(NotFound):
    """Rendezvous cannot know whether the writes of the request are visible.

    `details["cause"]` is `catching_up`, `evicted`, `forgotten`, `before_cluster` or `shard_lost` if
    a node has said so. With `evicted`, `retryable` is False.
    """

    code = "visibility_unknown"
    retryable = True


class WrongCluster(NotFound):
    """The context of the call belongs to another cluster than the node that answered.

    The cluster was restored or recreated, or the client has an endpoint of another cluster. The
    node cannot know which writes the request made. Check the endpoints, then start a new request.
    """

    code = "wrong_cluster"


class RequestExpired(RendezvousError):
    """The request was dropped after its time to live, so nothing is known about its branches."""

    code = "expired"
    definite = True


class LimitExceeded(RendezvousError):
    """The call would exceed a limit. Nothing was changed.

    `details["limit"]` names the limit in `protocol/limits.py`, and `details["value"]` is the
    value that exceeds it.
    """

    code = "limit"
    definite = True


class Overloaded(RendezvousError):
    """The node or the client has too much to do. Nothing was changed. Retry after a pause."""

    code = "overloaded"
    definite = True
    retryable = True


class SubscriptionOverflow(Overloaded):
    """The subscriber was too slow, so its stream ended.

    Subscribe again. The new stream begins with all branches that are still open, so none is lost.
    """

    code = "subscription_overflow"


class Unavailable(RendezvousError):
    """The node cannot serve the call now. Nothing was changed. Another node may be able to."""

    code = "unavailable"
    definite = True
    retryable = True


class DeadlineExceeded(Unavailable):
    """No answer arrived in time. Nothing was changed."""

    code = "deadline"

    def __init__(
        self,
        message: str,
        *,
        definite: bool = True,
        leader: str | None = None,
        revision: int | None = None,
        details: dict[str, str] | None = None,
    ) -> None:
        """Accepts `definite` from applications. The SDK raises `OutcomeUnknown` if it is unsure."""
        super().__init__(message, leader=leader, revision=revision, details=details)
        self.definite = definite


class Unreachable(Unavailable):
    """The client could not connect to the node, so it did not send the call.

    `details["next"]` says what people can do about it.
    """

    code = "unreachable"


class NoLeader(Unavailable):
    """The node knows no leader: an election is running, or the node cannot reach a majority."""

    code = "no_leader"


class NotReady(Unavailable):
    """The node is still starting, has halted after a fault, or is not a member of the cluster."""

    code = "not_ready"


class Draining(Unavailable):
    """The node is shutting down."""

    code = "draining"


class WrongShard(Unavailable):
    """The shard of the node does not hold the request, or is being handed over.

    `details["shard"]` names the shard of the request.
    """

    code = "wrong_shard"


class ReadOnly(Unavailable):
    """The node's disk is full, or the node lacks descriptors. It accepts writes again later."""

    code = "read_only"


class OutcomeUnknown(RendezvousError):
    """The write may have happened, or may still happen. Retry it with the same ids to find out."""

    code = "unknown"
    retryable = True


class ProposalTimeout(OutcomeUnknown):
    """The deadline passed before the write was committed. It may still be committed."""

    code = "proposal_timeout"


class LeaderChanged(OutcomeUnknown):
    """The leader changed before the write was committed. It may still be committed."""

    code = "leader_changed"


class Disconnected(OutcomeUnknown):
    """The connection broke before the answer arrived, or no answer arrived in time."""

    code = "disconnected"


class Unauthenticated(RendezvousError):
    """The node requires a client certificate, and the caller has none that it trusts."""

    code = "unauthenticated"
    definite = True


class PermissionDenied(RendezvousError):
    """The caller's certificate does not allow this call."""

    code = "permission"
    definite = True


class InternalError(RendezvousError):
    """A bug in Rendezvous. Please report it.

    `details["incident"]`, if present, is an id that also stands in the log of the node.
    """

    code = "internal"


def all_error_classes() -> dict[str, type[RendezvousError]]:
    """Returns all subclasses of `RendezvousError` by their `code`."""
    classes: dict[str, type[RendezvousError]] = {}
    pending: list[type[RendezvousError]] = [RendezvousError]
    while pending:
        cls = pending.pop()
        for child in cls.__subclasses__():
            classes.setdefault(child.code, child)  # a subclass may inherit its code
            pending.append(child)
    return classes
