"""Makes every call to AWS, and decides which failures only need time.

A temporary failure is repeated at two levels, both by `Patience.repeat`:

- A `Service` repeats one call a few times, whether it is a question or a change.
- A command repeats a whole step for minutes, because the step before may need that long.

After a server error or a lost answer, AWS may have made the change. Most of its creations take no
idempotency token, so sending one again could create a second network. A `Service` therefore leaves
such a change to its step, which first asks whether it is done. botocore's own retries are off,
because they would send the change again.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from itertools import count
from typing import Any, TypeAlias, TypeVar

from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError, HTTPClientError
from botocore.exceptions import ConnectionError as NoConnection

T = TypeVar("T")
LIMITS = Config(
    connect_timeout=5, read_timeout=20, retries={"mode": "standard", "total_max_attempts": 1}
)
ATTEMPTS_MAX, CALL_S = 6, 45
"""With these and `LIMITS`, a call to a region that is down fails after about a minute at most."""
DOUBT_PAUSES = 5
"""How many pauses AWS gets to show a change that it has not confirmed."""
THROTTLED = {
    "BandwidthLimitExceeded",
    "EC2ThrottledException",
    "LimitExceededException",
    "PriorRequestNotComplete",
    "ProvisionedThroughputExceededException",
    "RequestLimitExceeded",
    "RequestThrottled",
    "RequestThrottledException",
    "SlowDown",
    "ThrottledException",
    "Throttling",
    "ThrottlingException",
    "TooManyRequestsException",
    "TransactionInProgressException",
}
"""The codes that botocore treats as throttling."""
UNFINISHED = {
    "ConcurrentModification",  # IAM is changing the same object
    "ConcurrentTagAccess",
    "ConditionalRequestConflict",
    "DeleteConflict",
    "DependencyViolation",  # a machine is still stopping
    "EntityTemporarilyUnmodifiable",
    "IncorrectInstanceState",
    "IncorrectState",
    "InstanceRefreshInProgress",
    "InvalidIPAddress.InUse",  # the machine that had the address is still stopping
    "InvalidStateTransition",  # a peering connection is not known in the other region
    "OperationAborted",  # a bucket of the same name was deleted just now
    "PendingVerification",  # AWS checks the account at its first launch in a region
    "ResourceContention",
    "ResourceInUse",  # a load balancer is still being deleted
    "RetryableError",
    "ScalingActivityInProgress",
    "TooManyUpdates",  # of one parameter
}
"""AWS refuses a call, because it has not finished an earlier one."""
NO_CAPACITY = {
    "InsufficientAddressCapacity",
    "InsufficientCapacity",
    "InsufficientHostCapacity",
    "InsufficientInstanceCapacity",
    "InsufficientVolumeCapacity",
}
FAILED = {
    "InternalError",
    "InternalErrorException",
    "InternalFailure",
    "InternalServerError",
    "RequestTimeout",
    "RequestTimeoutException",
    "ServerInternal",
    "ServiceFailure",
    "ServiceUnavailable",
    "Unavailable",
}
MISSING = {
    "404",
    "Gateway.NotAttached",
    "InvalidInstanceId",  # a machine that has not connected to Systems Manager
    "InvocationDoesNotExist",
    "LoadBalancerNotFound",
    "NoSuchBucket",
    "NoSuchEntity",
    "NoSuchKey",
    "NoSuchTagSet",
    "ParameterNotFound",
    "TargetGroupNotFound",
}
EXPIRED = {"ExpiredToken", "ExpiredTokenException"}
"""After these, botocore renews the credentials if it can. So only one more attempt can help."""
QUESTIONS = ("describe_", "get_", "head_", "list_")
REPEATABLE = (*QUESTIONS, "send_command", "cancel_command")
"""Calls that create nothing. A machine may run each of our scripts twice."""
REMOVALS = ("delete_", "detach_", "remove_", "revoke_", "terminate_")
PAGE_TOKENS = {
    "NextToken": "NextToken",
    "Marker": "Marker",
    "NextMarker": "Marker",
    "NextContinuationToken": "ContinuationToken",
}
"""The field of an answer that has a further page, and the argument that asks for that page."""


class NotReady(Exception):
    """AWS or the cluster needs time, for example to show a resource that was just created."""

    patience_factor = 1
    """How many times the usual patience this kind of wait gets."""


Failure: TypeAlias = NotReady | BotoCoreError | ClientError


@dataclass(slots=True)
class Patience:
    """Repeats what fails for a temporary reason. By default, it repeats nothing."""

    limit_s: float = 0.0
    pause_s: float = 0.0
    report: Callable[[str], object] = str
    """Receives each new reason for waiting."""
    _reason: str = ""

    def repeat(
        self,
        title: str,
        do: Callable[[], T],
        gives_up: Callable[[Failure, int], bool] = lambda _error, _attempts: False,
        *,
        may_create: bool = False,
    ) -> T:
        """Returns the result of `do`, or raises its last error.

        Each kind of `NotReady` has its own deadline, so a slow boot leaves time for catching up.

        Args:
            title: What the operator is waiting for.
            do: The call or step.
            gives_up: Gets a temporary error and the number of attempts, and may end the wait.
            may_create: Whether a failed attempt may have created something that AWS shows late.
        """
        deadlines: dict[type, float] = {}
        attempts = count(1)
        while True:
            try:
                return do()
            except (NotReady, BotoCoreError, ClientError) as error:
                kind = type(error) if isinstance(error, NotReady) else NotReady
                now, attempt = time.monotonic(), next(attempts)
                deadline = deadlines.setdefault(kind, now + self.limit_s * kind.patience_factor)
                if not is_temporary(error) or now >= deadline or gives_up(error, attempt):
                    raise
                if self._reason != str(error):
                    self._reason = str(error)
                    self.report(f"{title}: {error}")
                backoff = 2.0 ** min(attempt - 4, 0)
                pauses = DOUBT_PAUSES if may_create and is_outage(error) else backoff
            time.sleep(self.pause_s * pauses)


class Service:
    """Stands for a client of boto3, and has its calls.

    A question returns the lists of all pages. A removal succeeds if its object is already gone.
    """

    def __init__(self, client: Any, patience: Patience) -> None:
        self.exceptions = client.exceptions
        self._client = client
        self._patience = patience

    def __getattr__(self, name: str) -> Callable[..., dict[str, Any]]:
        return partial(self._all_pages if name.startswith(QUESTIONS) else self._call, name)

    def _all_pages(self, name: str, /, **arguments: Any) -> dict[str, Any]:
        whole = dict(page := self._call(name, **arguments))
        while token := {key: page[field] for field, key in PAGE_TOKENS.items() if page.get(field)}:
            page = self._call(name, **arguments, **token)
            for field, value in page.items():
                if isinstance(value, list):
                    whole[field] = [*whole.get(field, ()), *value]
        return whole

    def _call(self, name: str, /, **arguments: Any) -> Any:
        deadline = time.monotonic() + CALL_S

        def gives_up(error: Failure, attempts: int) -> bool:
            if is_throttled(error):
                return False
            if is_outage(error) and not name.startswith(REPEATABLE):
                return True
            # Only EC2's codes have a dot. We name nothing to EC2 that it has not listed before.
            if is_missing(error) and not code_of(error).endswith(".NotFound"):
                return True
            return attempts >= ATTEMPTS_MAX or time.monotonic() > deadline

        def call() -> Any:
            send = getattr(self._client, name)
            try:
                return send(**arguments)
            except ClientError as error:
                if code_of(error) not in EXPIRED:
                    raise
            return send(**arguments)

        try:
            return self._patience.repeat(self._client.meta.region_name, call, gives_up)
        except ClientError as error:
            if name.startswith(REMOVALS) and is_missing(error):
                return {}
            raise


def exists(call: Any, **arguments: Any) -> Any:
    """Returns the answer of a call, or None if AWS says that its object does not exist."""
    try:
        return call(**arguments)
    except ClientError as error:
        if is_missing(error):
            return None
        raise


def is_temporary(error: Failure) -> bool:
    """Tells whether AWS or the cluster may only need time."""
    if isinstance(error, NotReady):
        return True
    code = code_of(error)
    is_invalid = code in {"InvalidParameterValue", "ValidationError"}
    is_new_profile = is_invalid and "instance profile" in str(error).lower()
    is_busy = code in UNFINISHED | NO_CAPACITY or is_throttled(error)
    return is_busy or is_new_profile or is_missing(error) or is_outage(error)


def is_throttled(error: Failure) -> bool:
    """Tells whether AWS has refused a call because the account makes too many."""
    return code_of(error) in THROTTLED or _status_of(error) == 429


def is_outage(error: Failure) -> bool:
    """Tells whether a call failed because the service does not work. It may have taken effect."""
    if code_of(error) in NO_CAPACITY:  # these have the status 500 too
        return False
    has_failed = code_of(error) in FAILED or _status_of(error) >= 500
    return has_failed or isinstance(error, NoConnection | HTTPClientError)


def is_missing(error: Failure) -> bool:
    """Tells whether AWS refused a call because its object does not exist, or not yet."""
    code = code_of(error)
    return code in MISSING or code.endswith((".NotFound", "NotFoundException"))


def code_of(error: Failure) -> str:
    """Returns the code with which AWS has refused a call. Empty for other failures."""
    facts = error.response.get("Error", {}) if isinstance(error, ClientError) else {}
    return str(facts.get("Code", ""))


def _status_of(error: Failure) -> int:
    facts = error.response.get("ResponseMetadata", {}) if isinstance(error, ClientError) else {}
    return int(facts.get("HTTPStatusCode", 0))
