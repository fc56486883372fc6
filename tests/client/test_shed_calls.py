"""What the SDK does when a node sheds its registrations (semantics G8.4). No clock, no network."""

from __future__ import annotations

import pytest

from rendezvous_raft._proto.rendezvous.v1 import metadata_service_pb2 as pb
from rendezvous_raft.client._policy import CallKind, Retries, RetryPolicy
from rendezvous_raft.client._throttle import Throttle
from rendezvous_raft.errors import Overloaded
from rendezvous_raft.protocol.pushback import Cause, refusal

REFUSAL = refusal("batch", Cause.QUEUE)
BATCH, POSTS = (pb.RegisterBranchRequest(branch={"service": name}) for name in ("batch", "posts"))


def sent(throttle, request, now, *, is_retry=False):
    """Tries 100 calls, and returns how many may leave."""
    count = 0
    for _ in range(100):
        try:
            throttle.admit(request, now, is_retry=is_retry)
        except Overloaded as error:
            assert error.details.items() >= REFUSAL.details.items()
        else:
            count += 1
    return count


def test_a_shed_call_obeys_the_pause_needs_no_budget_and_ends_in_time():
    # semantics: G8.4
    retries = Retries(["a", "b"], RetryPolicy(budget_max=0, budget_per_s=0), chance=lambda: 0.0)
    attempt, now, pauses = retries.first(CallKind.WRITE, 0.0, 5.0, None), 0.0, []
    with pytest.raises(Overloaded):  # noqa: PT012
        while True:
            attempt = retries.after(attempt, REFUSAL, CallKind.WRITE, now=now, deadline=5.0)
            assert attempt.endpoint == "a"
            pauses.append(attempt.pause_s)
            now += attempt.pause_s
    assert pauses == [0.25, 0.5, 1.0, 1.5]


def test_a_client_sends_little_more_than_the_node_admits_and_only_for_that_service():
    # semantics: G8.4
    throttle = Throttle()
    throttle.refused(REFUSAL, 0.0)
    assert sent(throttle, BATCH, 0.1) == 0
    assert sent(throttle, POSTS, 0.1) == sent(throttle, pb.CloseBranchRequest(), 0.1) == 100
    assert sent(throttle, BATCH, 0.3) == 1
    for _ in range(8):
        throttle.succeeded(BATCH)
    assert sent(throttle, BATCH, 0.4, is_retry=True) == 0
    assert sent(throttle, BATCH, 0.4) == 10
    assert sent(throttle, BATCH, 10.0) == 100


@pytest.mark.parametrize(
    ("held_back", "timeout_s", "pause_s"), [(1, 10, 0.25), (500, 10, 1.5), (500, 1.5, 0.5)]
)
def test_the_more_calls_are_held_back_the_longer_they_pause(held_back, timeout_s, pause_s):
    throttle = Throttle()
    throttle.refused(REFUSAL, 0.0)
    for _ in range(held_back):
        with pytest.raises(Overloaded) as refused:
            throttle.admit(BATCH, 0.1, is_retry=False)
    retries = Retries(["a"], RetryPolicy(), chance=lambda: 0.0)
    first = retries.first(CallKind.WRITE, 0.0, timeout_s, None)
    second = retries.after(first, refused.value, CallKind.WRITE, now=0.0, deadline=timeout_s)
    assert second.pause_s == pause_s


@pytest.mark.parametrize(("text", "pause_s"), [("", 0), ("-1", 0), ("²", 0), ("9" * 5000, 60)])
def test_an_odd_pause_is_ignored_or_limited(text, pause_s):
    assert Overloaded("busy", details={"retry_after_ms": text}).retry_after == pause_s
