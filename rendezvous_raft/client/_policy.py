"""Decides where and when to retry a call, and when to give up. Does no I/O and reads no clock.

The client sends the attempt that `Retries.first()` returns. If an attempt fails, `Retries.after()`
returns the next one, which begins after `pause_s`, or raises the error for the caller. The rules:

1. The client chooses the ids of a call before the first attempt, so all attempts have one effect.
2. An error that is not retryable ends the call. So does `VisibilityUnknown`, because all nodes
   know the same.
3. If the endpoint failed, the next attempt goes to another endpoint at once. When all endpoints
   have failed, or when the cluster itself needs time, the client pauses before it starts over. The
   pauses grow exponentially up to a limit, with jitter.
4. If the error names the leader, the next attempt goes there, provided that the leader is one of
   the configured endpoints and has not failed in this round. The client ignores this hint for
   reads, which any node can serve, and after `Overloaded`, which calls for a pause.
5. A retry after a definite error takes a token from the client's budget; an empty budget ends the
   call. Retries after an indefinite error are free: the caller must know whether a write happened,
   and the pauses limit the load. Retries of background registrations are free too, because their
   queue limits the load.
6. After an attempt of a write with an unknown outcome, the call can only succeed or end with an
   unknown outcome, because the first attempt may have changed something.
7. Reads and calls that block avoid a node that is cut off from its cluster; see `_rerouting.py`.
   All calls leave such a node if its address leads to a ready one too; see `_replacement.py`.
8. A wait whose node is silent moves to an endpoint that has answered a ping; see `_standby.py`.
9. If a node sheds the call, the first pause is the one that the node asks for, and each further one
   is twice as long. These retries are free, because `_throttle.py` limits them and lengthens their
   pauses. They end while as much time as the pause is left, because the request has further calls.
"""

from __future__ import annotations

import enum
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from rendezvous_raft.errors import (
    Disconnected,
    Draining,
    InternalError,
    LeaderChanged,
    NoLeader,
    NotReady,
    Overloaded,
    ReadOnly,
    RendezvousError,
    Unavailable,
    Unreachable,
    VisibilityUnknown,
)
from rendezvous_raft.types import value

if TYPE_CHECKING:
    from rendezvous_raft.client._rerouting import Rerouting

PATIENCE_S_MIN = 0.1
PATIENCE_S_MAX = 2.0
"""A wait that cannot be rerouted stays on its node for a time. With each attempt, that time doubles
from `PATIENCE_S_MIN` up to this value."""
MAP_KEY = "rendezvous-shard-map-bin"
"""The trailing metadata in which a unary call returns the shard map. A stream has the map in its
responses."""
ANY = ""
"""Stands for a shard in a call that concerns several. Every node passes it on to the others."""
OUTAGE_ROUNDS = 2
"""A cluster counts as down when a call has failed so many times on each endpoint."""
SHED_PAUSE_S_MAX = 1.5
"""The pause of a shed call stops doubling here. New calls therefore get most of the capacity."""
EXCESS_KEY = "attempts_per_sent"
"""A detail of the refusals of `_throttle.py`. The pause is so many times longer."""
_EXPONENT_MAX = 32  # 2 to this power exceeds every limit, but does not overflow


class CallKind(enum.Enum):
    """What happens if a call is executed twice."""

    READ = "read"
    """Nothing: the call changes nothing, so a failed one certainly had no effect."""
    WRITE = "write"
    """Nothing: a write with the same ids has one effect."""
    NON_IDEMPOTENT = "non-idempotent"
    """It may take effect twice, so the client never repeats a call that may have happened."""


# Reading a member from its enum is slow in Python 3.11.
_READ, _NON_IDEMPOTENT = CallKind.READ, CallKind.NON_IDEMPOTENT


@dataclass(frozen=True, slots=True)
class RetryPolicy:
    """How often and how fast a client retries. Durations are in seconds.

    The `timeout` of a call limits all its attempts together, whatever the policy says.
    """

    pause_s_base: float = 0.02
    """First pause of a call. Each further one is twice as long. The client pauses after all
    endpoints have failed, and after errors that another endpoint would return as well."""
    pause_s_max: float = 1.0
    """Longest pause."""
    attempt_s_max: float = 3.0
    """Longest attempt while another endpoint is left to try. With a single endpoint, it limits the
    first attempt, because the next one may use a new connection. Time that the node may block, for
    example in a wait, comes on top. Calls that the client cannot safely repeat, for example
    `add_member`, may use their whole timeout for one attempt."""
    endpoint_rest_s_base: float = 0.25
    """How long the client avoids an endpoint after a failure. Doubles with each further failure."""
    endpoint_rest_s_max: float = 5.0
    """Longest time for which the client avoids an endpoint."""
    budget_max: float = 5_000.0
    """Size of the retry budget, which keeps retries from overloading a cluster in trouble. A retry
    after an error that says "nothing was changed" costs 1."""
    budget_per_success: float = 0.1
    """What each successful call adds to the budget."""
    budget_per_s: float = 10.0
    """What each second adds to the budget."""


@value
class Attempt:
    """Where and when to send a call next."""

    endpoint: str
    deadline: float
    """Monotonic seconds at which this attempt ends."""
    pause_s: float
    """Seconds to wait before it."""
    number: int
    """1 for the first attempt of a call."""
    error: RendezvousError | None = None
    """The outcome of the earlier attempts. The caller gets it if this attempt is not made."""
    tried: tuple[str, ...] = ()
    """The endpoints that have failed since the last pause."""
    pauses: int = 0


class RetryBudget:
    """Limits the retries of a client, so that they do not overload a cluster in trouble."""

    def __init__(self, policy: RetryPolicy) -> None:
        self._policy = policy
        self._tokens = policy.budget_max
        self._counted_at: float | None = None

    @property
    def tokens(self) -> float:
        """Number of retries left."""
        return self._tokens

    def deposit(self) -> None:
        """Adds the share of a successful call."""
        policy = self._policy
        if self._tokens < policy.budget_max:
            self._tokens = min(policy.budget_max, self._tokens + policy.budget_per_success)

    def withdraw(self, now: float) -> bool:
        """Takes a token. Returns False if none is left."""
        elapsed = 0.0 if self._counted_at is None else max(0.0, now - self._counted_at)
        self._counted_at = now
        self._tokens = min(
            self._policy.budget_max, self._tokens + elapsed * self._policy.budget_per_s
        )
        if self._tokens < 1.0:
            return False
        self._tokens -= 1.0
        return True


class Endpoints:
    """The configured endpoints in order of preference, and their recent failures.

    The client uses the first endpoint whenever it can, because that one is the nearest. It avoids
    an endpoint that failed for a while, and then tries it with a single call before the others
    follow. Threads share this object without a lock: a lost update costs at most one attempt at an
    endpoint that is down.
    """

    def __init__(self, endpoints: Sequence[str], policy: RetryPolicy) -> None:
        self.names = tuple(endpoints)
        self._policy = policy
        self._resting_until = dict.fromkeys(self.names, 0.0)
        self._failures = dict.fromkeys(self.names, 0)
        self._probed: set[str] = set()

    def choose(self, now: float, *, tried: Sequence[str] = ()) -> str:
        """Returns the best endpoint, if possible one that was not tried yet."""
        fresh: Sequence[str] = self.names
        if tried:
            fresh = [name for name in fresh if name not in tried] or fresh
        for name in fresh:
            if self._resting_until[name] <= now:
                if self._failures[name]:
                    self._probed.add(name)
                    self._resting_until[name] = now + self._policy.attempt_s_max
                return name
        return min(fresh, key=self._resting_until.__getitem__)

    def failed(self, name: str, now: float) -> None:
        """Notes that an endpoint could not serve a call."""
        in_service = self._resting_until[name] <= now
        if not in_service and name not in self._probed:
            return  # several calls that were in flight together count as one failure
        self._probed.discard(name)
        rest_s = self._policy.endpoint_rest_s_base * 2.0 ** self._failures[name]
        self._resting_until[name] = now + min(self._policy.endpoint_rest_s_max, rest_s)
        self._failures[name] = min(self._failures[name] + 1, _EXPONENT_MAX)

    def succeeded(self, name: str) -> None:
        """Notes that an endpoint served a call."""
        if self._failures[name]:
            self._probed.discard(name)
            self._failures[name] = 0
            self._resting_until[name] = 0.0

    def in_service(self, now: float) -> Sequence[str]:
        """Returns the endpoints that the client does not avoid, or all if it avoids all."""
        return [name for name in self.names if self._resting_until[name] <= now] or self.names

    def have_all_failed(self, since: float) -> bool:
        """Returns whether each endpoint has failed since a time, and has not recovered."""
        return all(self._failures[n] and self._resting_until[n] > since for n in self.names)

    def note(self, name: str, error: RendezvousError, now: float) -> None:
        """Notes what a failed call says about its endpoint."""
        if _is_fault_of_endpoint(error):
            self.failed(name, now)
        elif not isinstance(error, Overloaded | InternalError):
            # A node that refuses a call is up. The two excluded errors prove nothing: the client
            # itself or a proxy may have raised them.
            self.succeeded(name)


class Retries:
    """Applies the retry policy to all calls of one client.

    `chance` returns random numbers from 0 to 1, for the jitter.
    """

    def __init__(
        self, endpoints: Sequence[str], policy: RetryPolicy, *, chance: Callable[[], float]
    ) -> None:
        self.policy = policy
        self.endpoints = Endpoints(endpoints, policy)
        """The failures of the endpoints, as reads and streams have seen them."""
        self.write_endpoints = Endpoints(endpoints, policy)
        """The failures of the endpoints, as writes have seen them. A node without a leader serves
        many reads, so a successful read must not send the next write there."""
        self.rerouting: Rerouting | None = None
        """None until a node has lacked a leader."""
        self.budget = RetryBudget(policy)
        self.chance = chance
        self.failed_at = -math.inf
        """When a call last failed repeatedly on all endpoints. A successful write resets it."""
        self.failing_since = math.inf
        """When the first attempt of a write failed after the last successful write."""

    def first(
        self, kind: CallKind, now: float, deadline: float, blocked_until: float | None
    ) -> Attempt:
        """Returns the first attempt of a call. The arguments are those of `after`."""
        if kind is not _NON_IDEMPOTENT:
            deadline = self._attempt_deadline(now, deadline, blocked_until)
        endpoint = self._endpoints_for(kind).choose(now)
        if self.rerouting and (kind is _READ or blocked_until is not None):
            endpoint = self.rerouting.around(endpoint, now)
        return Attempt(endpoint, deadline, 0.0, 1)

    def for_stream(self, now: float) -> str:
        """Returns the endpoint for a subscription or a watch."""
        if self.rerouting:
            return self.rerouting.for_stream(self.endpoints.in_service(now), now)
        return self.endpoints.choose(now)

    def note(self, kind: CallKind, name: str, error: RendezvousError, now: float) -> None:
        """Notes what a failed attempt or stream says about its endpoint."""
        if kind is not _READ and error.retryable:
            self.failing_since = min(self.failing_since, now)
        if isinstance(error, NoLeader):
            from rendezvous_raft.client._rerouting import Rerouting  # noqa: PLC0415 - rarely needed

            if self.rerouting is None:
                self.rerouting = Rerouting(self.endpoints.names)
            self.rerouting.lacks_leader(name, now)
        elif self.rerouting is not None and _is_fault_of_endpoint(error):
            self.rerouting.failed(name)
        if sends_back(error):
            self.endpoints.succeeded(name)  # The node may be the only one that answers.
        else:
            self._endpoints_for(kind).note(name, error, now)

    def succeeded(self, kind: CallKind, attempt: Attempt) -> None:
        """Notes that an attempt has succeeded."""
        self._endpoints_for(kind).succeeded(attempt.endpoint)
        self.budget.deposit()
        if kind is not _READ:
            self.failed_at, self.failing_since = -math.inf, math.inf

    def _endpoints_for(self, kind: CallKind) -> Endpoints:
        return self.endpoints if kind is _READ else self.write_endpoints

    def after(
        self,
        failed: Attempt,
        error: RendezvousError,
        kind: CallKind,
        *,
        now: float,
        deadline: float,
        blocked_until: float | None = None,
        is_free: bool = False,
    ) -> Attempt:
        """Returns the attempt that follows a failed one, or raises the error for the caller.

        Times are monotonic seconds. The call ends at `deadline`. The node may hold back its answer
        until `blocked_until`; None means that it answers at once. With `is_free`, the retry takes
        nothing from the budget.
        """
        endpoints = self._endpoints_for(kind)
        self.note(kind, failed.endpoint, error, now)
        # A node that is cut off has sent the call back, so that another node can serve it (rule 7).
        if sends_back(error) and now < deadline:  # The node has kept the call, so do not pause.
            deadline = self._attempt_deadline(now, deadline, blocked_until)
            endpoint = (
                self.rerouting.around(failed.endpoint, now) if self.rerouting else failed.endpoint
            )
            return Attempt(endpoint, deadline, 0.0, failed.number + 1, error, (), failed.pauses)
        # `final` is the error for the caller if no attempt follows, and `failed.error` that of the
        # earlier attempts. A write is in doubt if one of those may have taken effect (rule 6).
        is_in_doubt = kind is not _READ and failed.error is not None and not failed.error.definite
        final = _final(error, failed.error if is_in_doubt else None)
        if failed.error is not None and _says_more(failed.error, final):
            final = failed.error
        if now >= deadline or not self._may_retry(kind, error, now, is_free=is_free):
            raise final
        tried, pauses, pause_s = (*failed.tried, failed.endpoint), failed.pauses, 0.0
        endpoint = _next_endpoint(endpoints, kind, error, tried, now)
        # Pause if all endpoints have failed, or if the cluster itself needs time (rule 3).
        if endpoint in tried or not _is_fault_of_endpoint(error):
            tried, pauses, pause_s = (), pauses + 1, self._pause_s(pauses, error, deadline - now)
            # Each pause after a fault of an endpoint ends a round in which all have failed.
            if pauses >= OUTAGE_ROUNDS and _is_fault_of_endpoint(error):
                self.failed_at = now
        if now + pause_s >= deadline:
            raise final
        # Leave time for another node, if there may be one and the call can be repeated there.
        # Shed calls then have equal timeouts too, so that they can share a command again.
        may_move = is_node_unready(error) or isinstance(error, LeaderChanged)
        may_move |= len(endpoints.names) > 1
        if (may_move or error.retry_after) and kind is not _NON_IDEMPOTENT:
            deadline = self._attempt_deadline(now + pause_s, deadline, blocked_until)
        return Attempt(endpoint, deadline, pause_s, failed.number + 1, final, tried, pauses)

    def _attempt_deadline(
        self, start: float, deadline: float, blocked_until: float | None
    ) -> float:
        attempt_s = self.policy.attempt_s_max
        if blocked_until is not None:
            # If the node does not answer, the second half is left for another endpoint.
            attempt_s = min(attempt_s, (deadline - blocked_until) / 2)
            start = max(start, blocked_until)
        return deadline if deadline - start < attempt_s else start + attempt_s

    def _may_retry(
        self, kind: CallKind, error: RendezvousError, now: float, *, is_free: bool
    ) -> bool:
        if isinstance(error, VisibilityUnknown):
            return False
        if not error.definite:
            return error.retryable and kind is not CallKind.NON_IDEMPOTENT
        # An attempt to connect costs the cluster nothing.
        is_free |= isinstance(error, Unreachable) or error.retry_after > 0
        return error.retryable and (is_free or self.budget.withdraw(now))

    def _pause_s(self, rounds: int, error: RendezvousError, left_s: float) -> float:
        if asked_s := error.retry_after:
            growth = 2.0 ** min(rounds, 8) * int(error.details.get(EXCESS_KEY, 1))
            longest_s = SHED_PAUSE_S_MAX if rounds else min(SHED_PAUSE_S_MAX, left_s / 3)
            pause_s = max(asked_s, min(asked_s * growth, longest_s))
            pause_s *= 1 + 0.5 * self.chance()
            return pause_s if 2 * pause_s < left_s else math.inf
        full = min(
            self.policy.pause_s_max, self.policy.pause_s_base * 2.0 ** min(rounds, _EXPONENT_MAX)
        )
        return full * (0.5 + 0.5 * self.chance())


def _next_endpoint(
    endpoints: Endpoints, kind: CallKind, error: RendezvousError, tried: Sequence[str], now: float
) -> str:
    hint = error.leader
    wants_leader = kind is not CallKind.READ and not isinstance(error, Overloaded)
    if wants_leader and hint in endpoints.names and hint not in tried:
        return str(hint)
    if _is_fault_of_endpoint(error):
        return endpoints.choose(now, tried=tried)
    return tried[-1]


def _is_fault_of_endpoint(error: RendezvousError) -> bool:
    """Returns whether another endpoint may succeed without a pause."""
    return isinstance(error, Unavailable | Disconnected)


def _says_more(earlier: RendezvousError, error: RendezvousError) -> bool:
    """Returns whether a leader has explained its refusal, and `error` would hide the reason."""
    was_explained, is_explained = (one.leader and "next" in one.details for one in (earlier, error))
    return bool(was_explained and not is_explained and error.definite and error.retryable)


def _final(error: RendezvousError, indefinite: RendezvousError | None) -> RendezvousError:
    """Returns the error for the caller.

    `indefinite` is the error of an earlier attempt that may have taken effect. If there is one,
    the returned error must not claim that nothing was changed.
    """
    if indefinite is None or not error.definite:
        return error
    if error.retryable:
        return indefinite
    error.definite = False
    return error


def is_node_unready(error: RendezvousError) -> bool:
    """Returns whether a node has answered that it cannot serve, although another node may."""
    return isinstance(error, NoLeader | NotReady | Draining | ReadOnly)


def sends_back(error: RendezvousError) -> bool:
    """Returns whether a node has ended a call only because another node may serve it better."""
    return isinstance(error, NoLeader) and "cut_off" in error.details


def patience_s(attempt_number: int) -> float:
    """Returns how long a node that is cut off may keep this attempt of a wait."""
    if attempt_number == 1:
        return 0.0
    return min(PATIENCE_S_MAX, PATIENCE_S_MIN * 2.0 ** min(attempt_number - 2, 32))
