"""A retry that has no time left must not replace the error that explains the failure."""

from __future__ import annotations

import time
from types import SimpleNamespace

import grpc
import pytest
from either_client import call
from fake_node import ChannelFault

from rendezvous_raft.client import RetryPolicy, _calls
from rendezvous_raft.errors import Disconnected, NoLeader

TIMEOUT_S = 100


@pytest.fixture
def late_client(node, open_client, monkeypatch):
    """Returns a client whose first pause ends so many seconds before the timeout."""

    def make(left_s):
        clock = SimpleNamespace(now=time.monotonic(), monotonic=lambda: clock.now)
        late, retry = clock.now + TIMEOUT_S - left_s, _calls.Call.retry

        def oversleep(*arguments, **options):
            retry(*arguments, **options)
            clock.now = late

        monkeypatch.setattr(_calls, "clock", clock)
        monkeypatch.setattr(_calls.Call, "retry", oversleep)
        return open_client(node, timeout=TIMEOUT_S, retry=RetryPolicy(attempt_s_max=TIMEOUT_S))

    return make


@pytest.mark.parametrize("left_s", [0.05, -1])
@pytest.mark.parametrize(
    ("fault", "raised", "in_doubt"),
    [
        (NoLeader("none"), NoLeader, ()),
        (ChannelFault(grpc.StatusCode.UNAVAILABLE), Disconnected, ("b",)),
    ],
)
async def test_a_late_call_ends_with_its_last_error(
    node, late_client, left_s, fault, raised, in_doubt
):
    client = late_client(left_s)
    node.script["RegisterBranch"].append(fault)
    with client.request("r") as request:
        with pytest.raises(raised):
            await call(client, "register_branch", "s", branch_id="b")
        assert request.context.unacknowledged == in_doubt
    assert len(node.received) == 1


async def test_a_call_with_time_left_tries_again(node, late_client):
    node.script["RegisterBranch"].append(NoLeader("none"))
    await call(late_client(0.2), "register_branch", "s", request_id="r")
    assert len(node.received) == 2
