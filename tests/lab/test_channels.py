"""Every channel delivers every message with its context, through its real servers."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from support.parts import one_in_ci

from rendezvous_raft import RendezvousContext
from rendezvous_raft.context import use_context
from rendezvous_raft.lab.channels import CHANNELS, Channel, ChannelError
from rendezvous_raft.lab.stores.geo import GeoStoreError
from rendezvous_raft.lab.trial import make_channel
from rendezvous_raft.propagation import find_context

pytestmark = pytest.mark.slow


@asynccontextmanager
async def started(name: str, directory: Path) -> AsyncIterator[Channel]:
    channel = make_channel(name, directory, one_way_s=0.01, regions=("eu", "us"))
    try:
        await channel.start()
    except GeoStoreError as error:
        if "is not installed" not in str(error):
            raise
        pytest.skip(str(error))
    try:
        yield channel
    finally:
        await channel.stop()


@one_in_ci("name", CHANNELS, "queue")
async def test_messages_arrive_with_their_context_even_after_a_cancelled_call(
    name: str, tmp_path: Path
) -> None:
    async with started(name, tmp_path) as channel:
        cancelled = asyncio.create_task(channel.receive())
        await asyncio.wait((cancelled,), timeout=0.1)
        cancelled.cancel()
        sent: dict[str, RendezvousContext | None] = {"without context": None}
        await channel.publish("without context")
        for number in range(12):
            # Each of these characters has a meaning in the text form of a context or in a protocol.
            context = RendezvousContext(
                f"a:b/{number}", "zone\\ =;%,ä", 7, ("p/1:2", "q@3"), "0" * 16
            )
            with use_context(context):
                await channel.publish(f"message {number}")
            sent[f"message {number}"] = context
        received: dict[str, RendezvousContext | None] = {}
        while received.keys() != sent.keys():
            for notification in await channel.receive():
                received[notification.message] = find_context(notification.carrier)
        assert received == sent


async def test_a_broken_stream_is_an_error_of_the_channel(tmp_path: Path) -> None:
    async with started("redis-stream", tmp_path) as channel:
        await channel.stop()
        with pytest.raises(ChannelError):
            await channel.publish("lost")
        with pytest.raises(ChannelError):
            await channel.receive()


def test_an_unknown_channel_is_refused(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match="choose one of queue"):
        make_channel("pigeon", tmp_path, one_way_s=0, regions=("eu", "us"))
