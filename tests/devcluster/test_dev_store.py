"""The datastore of `rendezvous dev`, as the usual client sees it."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from contextlib import aclosing

import pytest
from redis.asyncio import Redis
from redis.exceptions import ReadOnlyError, ResponseError

from rendezvous_raft.devcluster.store import DevStore
from rendezvous_raft.monitor.probes.redis import RedisProbe
from rendezvous_raft.shims.redis import add_marker
from rendezvous_raft.types import Service

Regions = tuple[Redis, Redis]


@pytest.fixture(params=[2, 3])
async def regions(request: pytest.FixtureRequest) -> AsyncIterator[Regions]:
    """Clients of eu, which takes the writes, and of us, with both versions of the protocol."""
    store = DevStore(("eu", "us"), delay_s=0.01)
    await store.start({})
    eu, us = (Redis.from_url(url, protocol=request.param) for url in store.urls.values())
    async with asyncio.timeout(20), eu, us:
        yield eu, us
    await store.stop()


def port_of(store: DevStore) -> int:
    return int(store.urls["eu"].rpartition(":")[2])


async def arrived(client: Redis, key: str) -> None:
    while not await client.exists(key):
        await asyncio.sleep(0)


async def test_a_write_arrives_in_the_other_region_later(regions: Regions) -> None:
    eu, us = regions
    assert await eu.set("post", "hello")
    assert await eu.get("post") == b"hello"
    await arrived(us, "post")
    assert await us.get("post") == b"hello"
    assert await eu.delete("post", "post", "other") == 1
    while await us.exists("post"):
        await asyncio.sleep(0)


async def test_a_transaction_arrives_as_one(regions: Regions) -> None:
    """Whoever sees the marker of a branch sees its data."""
    eu, us = regions
    for number in range(50):
        async with eu.pipeline(transaction=True) as both:
            both.set(f"post:{number}", number)
            both.set(f"rendezvous:{number}", 1, ex=86_400)
            assert await both.execute() == [True, True]
    for number in range(50):
        await arrived(us, f"rendezvous:{number}")
        assert await us.get(f"post:{number}") == b"%d" % number


async def test_writes_arrive_in_their_order(regions: Regions) -> None:
    eu, us = regions
    for number in range(200):
        await eu.set("last", number)
    await eu.set("end", "")
    await arrived(us, "end")
    assert await us.get("last") == b"199"


@pytest.mark.slow
async def test_a_shim_can_write_and_a_monitor_learns_of_it_at_once(regions: Regions) -> None:
    eu, us = regions
    protocol = us.connection_pool.connection_kwargs["protocol"]
    port = us.connection_pool.connection_kwargs["port"]
    probe = RedisProbe([f"redis://127.0.0.1:{port}?protocol={protocol}"])
    async with aclosing(probe.follow(probe.endpoints[0], Service("posts"))) as feed:
        assert await anext(feed) == []
        for number in range(3):
            async with eu.pipeline(transaction=True) as both:
                both.set(f"post:{number}", number)
                add_marker(both, f"b{number}", "posts")
                await both.execute()
            assert await anext(feed) == [f"b{number}"]
            assert await us.get(f"post:{number}") == b"%d" % number
        assert await anext(feed) == []  # nothing new within a second
    async with aclosing(probe.follow(probe.endpoints[0], Service("posts"))) as feed:
        assert await anext(feed) == ["b0", "b1", "b2"]
    await probe.close()


async def test_only_the_first_region_takes_writes(regions: Regions) -> None:
    _, us = regions
    with pytest.raises(ReadOnlyError, match="Write in eu"):
        await us.set("post", "hello")


async def test_an_unknown_command_lists_those_that_exist(regions: Regions) -> None:
    eu, _ = regions
    with pytest.raises(ResponseError, match=r"unknown command 'HSET'.*MGET.*your own Redis"):
        await eu.hset("post", "title", "hello")


async def test_an_invalid_command_spoils_its_transaction(regions: Regions) -> None:
    eu, _ = regions
    async with eu.pipeline(transaction=True) as both:
        both.set("post", "hello")
        both.hset("post", "title", "hello")
        with pytest.raises(ResponseError, match="HSET"):
            await both.execute()
    assert await eu.get("post") is None


async def test_the_options_of_set(regions: Regions) -> None:
    eu, _ = regions
    assert await eu.set("a", 1, xx=True) is None
    assert await eu.set("a", 1, nx=True)
    assert await eu.set("a", 2, nx=True) is None
    assert await eu.set("a", 3, px=1)
    while await eu.exists("a"):
        await asyncio.sleep(0)
    assert await eu.mget("a", "b") == [None, None]
    with pytest.raises(ResponseError, match="EX, PX, NX and XX"):
        await eu.set("a", 1, keepttl=True)


async def test_keys_can_be_listed_and_expire(regions: Regions) -> None:
    eu, _ = regions
    await eu.mset({"post:1": "", "post:2": "", "other": ""})
    assert sorted(await eu.keys("post:*")) == [b"post:1", b"post:2"]
    assert await eu.expire("post:1", 0)
    assert await eu.keys("post:*") == [b"post:2"]


@pytest.mark.parametrize(
    ("sent", "answer"),
    [
        (b"PING\r\n", b"+PONG\r\n"),
        (b"EXEC\r\n", b"-ERR EXEC without MULTI, or MULTI within MULTI\r\n"),
        (b"GET\r\n", b"-ERR wrong number of arguments for 'GET' command\r\n"),
        (b"*x\r\n", b"-ERR Protocol error: expected a number\r\n"),
        (b"*1\r\nGET\r\n", b"-ERR Protocol error: expected '$'\r\n"),
        (b"*1\r\n$99999999999\r\n", b"-ERR Protocol error: 99999999999 is not between"),
    ],
)
async def test_answers_to_raw_bytes(sent: bytes, answer: bytes) -> None:
    store = DevStore(("eu",), delay_s=0)
    await store.start({})
    reader, writer = await asyncio.open_connection("127.0.0.1", port_of(store))
    writer.write(sent)
    assert (await reader.readline()).startswith(answer)
    await store.stop()  # also ends the connection
    assert await reader.read() == b""
    writer.close()


async def test_a_line_without_end_closes_the_connection() -> None:
    store = DevStore(("eu",), delay_s=0)
    await store.start({})
    reader, writer = await asyncio.open_connection("127.0.0.1", port_of(store))
    writer.write(b"x" * 200_000)
    with contextlib.suppress(ConnectionResetError):  # because it has not read everything
        assert await reader.read() == b""
    await store.stop()
    writer.close()
