"""What both original formats refuse, with the exact error messages of the originals.

Every other error is the same as in the native API. Each function creates a new exception, because
an exception keeps the traceback of where it was raised.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import wraps
from typing import TYPE_CHECKING, Any

from rendezvous_raft import errors
from rendezvous_raft.cluster.core.commands import Scope
from rendezvous_raft.cluster.node.calls import Freshness
from rendezvous_raft.types import Consistency, RequestId, Revision

if TYPE_CHECKING:
    from rendezvous_raft.cluster.node.node import Node
    from rendezvous_raft.cluster.server.api.rpcs import Call, Method
    from rendezvous_raft.protocol.limits import NodeLimits

UNKNOWN_REQUEST = "Invalid request identifier"
EMPTY_SERVICE = "Service cannot be empty"
EMPTY_REGION = "Region cannot be empty"
NOT_REGISTERED = "Error registering branch"
UNKNOWN_BID = "No branch was found with the provided bid"
NOT_IN_REGION = "Branch does not exist in the given region"
UNKNOWN_PLACE = "Invalid service or region provided"
UNKNOWN_TAG = "Invalid service tag"
UNKNOWN_SERVICE = "Invalid service"
UNKNOWN_WAITER = "Current service branch needs to be registered before any wait call"
SERVICE_TWICE = "Cannot provide either 'service' or 'services' simultaneously"
TAG_ALONE = "Tag can only be specified when service is specified"
BIDS_NOT_VISIBLE = "Timedout while waiting for bids to be visible"


def invalid(message: str) -> errors.InvalidArgument:
    """Returns an error with the status INVALID_ARGUMENT."""
    return errors.InvalidArgument(message)


def not_found(message: str) -> errors.NotFound:
    """Returns an error with the status NOT_FOUND."""
    return errors.NotFound(message)


def unreadable_bid(message: str) -> errors.InternalError:
    """Returns an error with the status INTERNAL, which the originals send for a malformed bid.

    Unlike other internal errors it is definite: nothing was changed.
    """
    error = errors.InternalError(message)
    error.definite = True
    return error


def repeatable(
    method: Method, has_id: Callable[[Any, Call], bool] = lambda _request, _call: True
) -> Method:
    """Makes a method fail with UNAVAILABLE whenever it can be repeated, and may then succeed.

    The originals repeat a call only after this status. On any other, their monitors stop closing
    branches.

    Args:
        method: The method of a service.
        has_id: Whether a call may be repeated even if it has taken effect. A registration without
            an id may not, because the second attempt would register another branch.
    """

    @wraps(method)
    async def serve(request: Any, call: Call) -> Any:
        try:
            return await method(request, call)
        except errors.RendezvousError as error:
            if not error.retryable or not (error.definite or has_id(request, call)):
                raise
            unavailable = errors.Unavailable(
                error.message, leader=error.leader, revision=error.revision, details=error.details
            )
            unavailable.definite = error.definite
            raise unavailable from None

    return serve


def repeatable_if_definite(method: Method) -> Method:
    """The same for errors that come before a call has begun, such as that of a quota."""
    return repeatable(method, lambda _request, _call: False)


@contextmanager
def unknown_request_is_invalid() -> Iterator[None]:
    """Converts the error for an unknown or expired request to the one that the originals send."""
    try:
        yield
    except (errors.RequestNotFound, errors.RequestExpired, errors.VisibilityUnknown) as error:
        raise errors.InvalidArgument(UNKNOWN_REQUEST, revision=error.revision) from None


async def refuse_unknown_request(node: Node, rid: str, at: Revision, *, deadline_s: float) -> None:
    """Returns if the node knows the request at revision `at`, which it has already applied.

    Raises:
        InvalidArgument: the request is unknown or expired.
    """
    freshness = Freshness(Consistency.SESSION, at)
    with unknown_request_is_invalid():
        await node.recognise(RequestId(rid), Scope(), freshness=freshness, deadline_s=deadline_s)


def wait_timeout_s(seconds: int, limits: NodeLimits, *, negative: str) -> float:
    """Returns how long a wait may last. 0 and anything longer mean the node's maximum.

    Raises:
        InvalidArgument: the timeout is negative; the message is `negative`.
    """
    if seconds < 0:
        raise invalid(negative)
    timeout_max_s = limits.wait_timeout_ms_max / 1000
    return min(float(seconds), timeout_max_s) if seconds else timeout_max_s
