"""A connection that died without a word: the client uses a new one."""

from __future__ import annotations

import asyncio
import gc
import math
from collections.abc import Callable, Iterator
from contextlib import aclosing, suppress
from unittest.mock import Mock

import grpc
import pytest
from either_client import OpenClient, call, collect
from fake_node import ChannelFault, FakeNode, Hang
from support.balancer import Balancer
from support.waiting import until

from rendezvous_raft._proto.rendezvous.v1 import metadata_service_pb2 as pb
from rendezvous_raft.client import AsyncClient, RetryPolicy, _connections, transport
from rendezvous_raft.errors import DeadlineExceeded, Disconnected, Unavailable, Unreachable

SECONDS = 40.0
"""Timeout of every wait. Without a ping timeout, gRPC needs more than 60 s."""
HASTY = RetryPolicy(attempt_s_max=0.5)
AllowSilence = Callable[[float], None]


@pytest.fixture
def without_gc() -> Iterator[None]:
    gc.disable()
    yield
    gc.enable()


@pytest.fixture
def allow_silence(monkeypatch: pytest.MonkeyPatch) -> AllowSilence:
    """Sets after how many seconds without an answer a connection counts as dead.

    Tests set a short time only while the connection is dead: a busy machine answers late.
    """

    def allow(seconds: float) -> None:
        monkeypatch.setattr(_connections, "SILENCE_S_MAX", seconds)

    allow(SECONDS)
    return allow


@pytest.mark.usefixtures("without_gc")
async def test_a_call_succeeds_on_a_new_connection(
    balancer: Balancer, open_client: OpenClient, allow_silence: AllowSilence
) -> None:
    client = open_client(balancer, retry=HASTY, timeout=10 * SECONDS)
    await call(client, "register_request", "r1")
    balancer.forget()
    balancer.closed.clear()
    allow_silence(0.1)
    await call(client, "register_request", "r2")
    allow_silence(SECONDS)
    await call(client, "register_request", "r3")
    assert balancer.opened == 2
    async with asyncio.timeout(SECONDS):
        await balancer.closed.wait()  # the client does not keep the dead connection


async def test_a_client_that_renews_its_connections_does_not_meet_a_dead_one(
    balancer: Balancer, open_client: OpenClient
) -> None:
    once = RetryPolicy(pause_s_base=math.inf, pause_s_max=math.inf)
    client = open_client(balancer, retry=once, timeout=SECONDS)
    await call(client, "register_request", "r1")
    balancer.forget()
    client.renew_connections()
    await call(client, "register_request", "r2")
    assert balancer.opened == 2


@pytest.mark.may_time_out
async def test_calls_with_short_timeouts_find_a_new_connection_together(
    balancer: Balancer, open_client: OpenClient, allow_silence: AllowSilence
) -> None:
    client = open_client(balancer, retry=HASTY, timeout=SECONDS)
    await call(client, "register_request", "r1")
    balancer.forget()
    allow_silence(0.1)
    async with asyncio.timeout(SECONDS):
        while balancer.opened == 1:
            # On a busy machine, the timeout can pass before the call is sent.
            with suppress(Disconnected, DeadlineExceeded):
                await call(client, "register_request", "r2", timeout=0.04)
    await call(client, "register_request", "r3")


async def test_concurrent_writes_succeed_on_a_new_connection(
    node: FakeNode, balancer: Balancer, allow_silence: AllowSilence
) -> None:
    async with AsyncClient(balancer.address, retry=HASTY, timeout=SECONDS) as client:
        await asyncio.gather(*(client.register_request(f"before-{i}") for i in range(20)))
        balancer.forget()
        allow_silence(0.1)
        node.hold.clear()  # Until its first answer, a connection never counts as dead.
        writes = asyncio.gather(*(client.register_request(f"after-{i}") for i in range(20)))
        await until(lambda: balancer.opened > 1)
        allow_silence(SECONDS)
        node.hold.set()
        await writes
    assert balancer.opened == 2


@pytest.mark.usefixtures("allow_silence")
async def test_a_call_that_times_out_early_keeps_its_connection(
    node: FakeNode, balancer: Balancer, open_client: OpenClient
) -> None:
    """Its timeout may be shorter than a round trip."""
    client = open_client(balancer, retry=HASTY, timeout=SECONDS)
    await call(client, "register_request", "r1")
    node.script["RegisterRequest"].append(Hang)
    await call(client, "register_request", "r2")
    assert balancer.opened == 1


@pytest.mark.slow
async def test_a_parked_wait_notices_that_its_connection_is_dead(
    node: FakeNode,
    balancer: Balancer,
    open_client: OpenClient,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    options = {**dict(transport.CHANNEL_OPTIONS), "grpc.keepalive_time_ms": 500}
    monkeypatch.setattr(transport, "CHANNEL_OPTIONS", tuple(options.items()))
    client = open_client(balancer)
    node.script["WaitRequest"].append(Hang)
    async with asyncio.timeout(SECONDS):
        wait = asyncio.create_task(call(client, "wait_request", "r", timeout=200))
        while not node.received_of(pb.WaitRequestRequest):
            await node.call_arrived.wait()
        balancer.forget()
        await wait
    assert balancer.opened == 2


@pytest.mark.slow
async def test_a_subscription_notices_that_its_connection_is_dead(
    node: FakeNode, balancer: Balancer, monkeypatch: pytest.MonkeyPatch
) -> None:
    options = {**dict(transport.CHANNEL_OPTIONS), "grpc.keepalive_time_ms": 500}
    monkeypatch.setattr(transport, "CHANNEL_OPTIONS", tuple(options.items()))
    node.events = [pb.SubscriptionEvent(kind=pb.SUBSCRIPTION_EVENT_KIND_SYNCED, revision=7)]
    node.stream_end = Hang
    async with AsyncClient(balancer.address) as client, asyncio.timeout(SECONDS):
        async with aclosing(client.subscribe("s")) as events:
            await anext(events)
            balancer.forget()
            with pytest.raises(Unavailable):
                await anext(events)
        async with aclosing(client.subscribe("s")) as events:
            await anext(events)


@pytest.mark.parametrize("method", ["subscribe", "watch_request"])
@pytest.mark.parametrize(
    ("end", "connections"),
    [
        pytest.param(ChannelFault(grpc.StatusCode.UNAVAILABLE), 2, id="broken"),
        pytest.param(Unavailable("no leader"), 1, id="ended-by-the-node"),
    ],
)
async def test_only_a_broken_stream_makes_the_next_one_use_a_new_connection(
    node, balancer, open_client, method, end, connections
):
    """The fault stands in for the moment in which gRPC has ended a call, but keeps its socket."""
    client = open_client(balancer)
    node.stream_end = end
    for _ in range(2):
        with pytest.raises(Unavailable):
            await collect(client, method, "name")
    assert balancer.opened == connections


async def test_streams_that_cannot_connect_share_a_channel_and_so_its_backoff(
    node, open_client, monkeypatch
):
    opened = Mock(wraps=grpc.insecure_channel)
    monkeypatch.setattr(grpc, "insecure_channel", opened)
    await node.stop()
    client = open_client(node)
    for _ in range(2):
        with pytest.raises(Unreachable):
            await collect(client, "subscribe", "s")
    assert opened.call_count == 1
