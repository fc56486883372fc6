"""Redis: the markers, the probe and the shims, against real servers."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, aclosing
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from uuid import uuid4

import pytest
import redis
import redis.asyncio
from contract import FeedContract, MarkerContract, find, probe_in
from guides import run_guide
from original import LAYOUTS, close_as_original
from redis.asyncio.retry import Retry as AsyncRetry
from redis.backoff import NoBackoff
from redis.exceptions import NoPermissionError
from redis.retry import Retry
from support.ordinary_stores import RedisStore

from rendezvous_raft import Client
from rendezvous_raft.base.system import clock
from rendezvous_raft.monitor.probes.redis import RedisProbe
from rendezvous_raft.monitor.settings import RedisProbeConfig
from rendezvous_raft.protocol.markers import MARKER_TTL_S, Layout, marker_key, stream_key
from rendezvous_raft.shims.branch_list import UNKNOWN
from rendezvous_raft.shims.redis import AsyncRedisShim, RedisShim
from rendezvous_raft.testing import TestServer
from rendezvous_raft.tracking.sync_async import resolved
from rendezvous_raft.types import Service

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("redis_server")]


class TestMarkers(FeedContract, MarkerContract):
    @pytest.fixture
    async def store(self, tmp_path: Path) -> AsyncIterator[RedisStore]:
        async with RedisStore(tmp_path, one_way_s=0.02) as store:
            yield store

    async def test_a_marker_is_found_in_its_last_second(self, store: RedisStore) -> None:
        async with (
            redis.asyncio.Redis.from_url(store.url("eu")) as primary,
            probe_in(store, "eu") as probe,
        ):
            await store.write("k", b"data", "b1")
            assert MARKER_TTL_S - 60 < await primary.ttl(marker_key("b1")) <= MARKER_TTL_S
            await primary.expire(marker_key("b1"), 1)
            found = await find(probe, ["b1"])
            assert found or not await primary.exists(marker_key("b1")), "a slow machine"


def test_a_shim_writes_the_data_with_its_marker(
    redis_server: Any, rendezvous_server: TestServer
) -> None:
    client = rendezvous_server.client("eu")
    with redis.Redis.from_url(redis_server.url) as store, client.request():
        posts = RedisShim(client, store, "posts", regions=["eu"])
        branch_id = posts.write("shim:1", "data", ex=60)
        assert store.get("shim:1") == b"data"
        assert store.get(marker_key(branch_id))
        assert rendezvous_server.open_branches("posts", "eu") == [branch_id]

        transaction = store.pipeline()
        transaction.hset("shim:2", "field", "value")
        transaction.incr("shim:3")
        branch_id, results = posts.execute(transaction)
        assert results == [1, 1]
        assert store.get(marker_key(branch_id))


def test_a_write_that_a_monitor_may_have_released_gets_a_second_marker(
    redis_server, rendezvous_server, monkeypatch
):
    client, now_ms = rendezvous_server.client("eu"), clock.time_ms
    with redis.Redis.from_url(redis_server.url) as store, client.request():
        posts = RedisShim(client, store, "retried", regions=["eu"])
        first = posts.write("shim:5", "data")
        monkeypatch.setattr(clock, "time_ms", lambda: now_ms() + 10_000)
        assert posts.write("shim:5", "data", branch_id=first) == first
        (second,) = set(rendezvous_server.open_branches("retried", "eu")) - {first}
        assert store.get(marker_key(second))


async def test_an_asyncio_shim_does_the_same(
    redis_server: Any, rendezvous_server: TestServer
) -> None:
    client = rendezvous_server.async_client("eu")
    async with redis.asyncio.Redis.from_url(redis_server.url) as store, client.request():
        posts = AsyncRedisShim(client, store, "posts", regions=["eu"])
        branch_id = await posts.write("shim:4", "data")
        assert await store.get(marker_key(branch_id))
        assert rendezvous_server.open_branches("posts", "eu") == [branch_id]


@pytest.mark.parametrize("protocol", [2, 3])
@pytest.mark.parametrize("is_text", [False, True])
async def test_an_asyncio_shim_reads_all_replies_and_raises_the_error_of_a_marker(
    redis_server, rendezvous_server, protocol, is_text
):
    client, service = rendezvous_server.async_client("eu"), f"replies-{protocol}-{is_text}"
    options = {"protocol": protocol, "decode_responses": is_text, "max_connections": 1}
    async with redis.asyncio.Redis.from_url(redis_server.url, **options) as store, client.request():
        posts = AsyncRedisShim(client, store, service, regions=["eu"])
        await posts.write("replies", "small")
        await posts.write("replies", "x" * 5_000_000)  # the first reply comes before the others
        assert await store.strlen("replies") == 5_000_000
        await store.set(stream_key(service), "no stream")
        with pytest.raises(redis.ResponseError, match=r"Command # 3 \(XADD .* WRONGTYPE"):
            await posts.write("replies", "last")
        assert await store.strlen("replies") == len("last")


class Writers:
    """Creates shims of one kind for a new service. Each shim logs in as a new Redis user."""

    def __init__(self, stack, port, admin, node, is_async):
        self._stack, self._port, self._node, self._is_async = stack, port, node, is_async
        self.admin, self.service = admin, f"s{uuid4().hex}"
        self.key = f"{self.service}:post"
        admin.config_resetstat()

    def shim(self, rights="+eval", **options):
        documented = "on nopass ~rendezvous:* +multi +exec +set +xadd"
        rules = f"{documented} ~{self.key} {rights}".split()
        self.admin.execute_command("ACL", "SETUSER", self.service, *rules)
        options |= {"host": "127.0.0.1", "port": self._port}
        options |= {"username": self.service, "password": "any"}
        if self._is_async:
            self.store = redis.asyncio.Redis(**options)
            self._stack.push_async_callback(self.store.aclose)
            kind, client = AsyncRedisShim, self._node.async_client()
        else:
            self.store = self._stack.enter_context(redis.Redis(**options))
            kind, client = RedisShim, self._node.client()
        return kind(client, self.store, self.service, regions=["eu"])

    def retry(self):
        return (AsyncRetry if self._is_async else Retry)(NoBackoff(), 1)

    def sent(self):
        """Returns how many scripts and transactions the server has received."""
        facts = self.admin.info("commandstats")
        counts = [facts.get(f"cmdstat_{name}", {}) for name in ("eval", "multi")]
        return tuple(one.get("calls", 0) + one.get("rejected_calls", 0) for one in counts)

    def announced(self):
        return [one[b"branch"].decode() for _, one in self.admin.xrange(stream_key(self.service))]


@pytest.fixture(params=[False, True], ids=["sync", "asyncio"])
async def writers(request, redis_server, rendezvous_server):
    async with AsyncExitStack() as stack:
        admin = stack.enter_context(redis.Redis.from_url(redis_server.admin_url))
        stack.callback(admin.config_set, "min-replicas-to-write", 0)
        yield Writers(stack, redis_server.port, admin, rendezvous_server, request.param)


@pytest.mark.parametrize(("rights", "sent"), [("+eval", (4, 1)), ("", (1, 5))])
async def test_a_write_stores_the_same_with_and_without_the_right_to_run_scripts(
    writers, rendezvous_server, rights, sent
):
    posts, admin, branches = writers.shim(rights), writers.admin, []
    with rendezvous_server.client().request():
        for value, options, stored, ttl_s in (
            (b"\xff\x00", {}, b"\xff\x00", -1),
            (0.1, {"ex": 600}, b"0.1", 600),
            ("ignored", {"nx": True}, b"0.1", 600),
            ("é", {"keepttl": True, "get": True}, "é".encode(), 600),
            (b"x" * 20_000, {}, b"x" * 20_000, -1),
        ):
            branches.append(await resolved(posts.write(writers.key, value, **options)))
            assert admin.get(writers.key) == stored
            assert ttl_s - 200 * (ttl_s > 0) <= admin.ttl(writers.key) <= ttl_s
    assert (writers.sent(), writers.announced()) == (sent, branches)
    for marker in map(marker_key, branches):
        assert abs(int(admin.get(marker)) / 1_000 - clock.time()) < 600
        assert MARKER_TTL_S - 600 < admin.ttl(marker) <= MARKER_TTL_S


@pytest.mark.parametrize("rights", ["-xadd", "-set (+set ~s*)", "resetkeys ~rendezvous:*"])
async def test_a_user_who_may_not_write_all_three_keys_writes_none(
    writers, rendezvous_server, rights
):
    posts = writers.shim(f"+eval {rights}")
    with rendezvous_server.client().request(), pytest.raises(NoPermissionError):
        await resolved(posts.write(writers.key, "text"))
    assert not writers.admin.exists(writers.key, stream_key(writers.service))
    assert not rendezvous_server.open_branches(writers.service)


async def test_a_server_that_refuses_writes_gets_one_script_a_minute(
    writers, rendezvous_server, monkeypatch
):
    posts = writers.shim()
    writers.admin.config_set("min-replicas-to-write", 1)
    with rendezvous_server.client().request():
        for _ in range(3):
            with pytest.raises(redis.ResponseError, match=r"Command # 1 \(SET .*NOREPLICAS"):
                await resolved(posts.write(writers.key, "text"))
        assert writers.sent() == (1, 3)
        assert not rendezvous_server.open_branches(writers.service)
        writers.admin.config_set("min-replicas-to-write", 0)
        later = SimpleNamespace(monotonic=lambda: clock.monotonic() + 60)
        monkeypatch.setattr("rendezvous_raft.shims.redis.clock", later)
        await resolved(posts.write(writers.key, "text"))
    assert writers.sent() == (2, 3)


async def test_a_script_may_be_executed_although_redis_rejects_all_that_follows(
    writers, rendezvous_server
):
    posts = writers.shim(retry=writers.retry(), retry_on_error=[redis.ConnectionError])

    def lose_the_answer(_answer):
        del writers.store.response_callbacks["EVAL"]
        writers.admin.config_set("min-replicas-to-write", 1)
        raise redis.ConnectionError("lost")

    writers.store.set_response_callback("EVAL", lose_the_answer)
    with rendezvous_server.client().request(), pytest.raises(redis.ResponseError) as caught:
        await resolved(posts.write(writers.key, "text"))
    assert (writers.sent(), writers.admin.get(writers.key)) == ((2, 1), b"text")
    (branch_id,) = rendezvous_server.open_branches(writers.service)
    assert caught.value.__notes__ == [UNKNOWN.format(branch_id)]


async def test_a_write_ignores_the_select_of_a_single_connection(writers, rendezvous_server):
    posts = writers.shim("+eval +select", single_connection_client=True)
    await resolved(writers.store.select(3))
    with rendezvous_server.client().request():
        branch_id = await resolved(posts.write(writers.key, "text"))
    assert writers.announced() == [branch_id]


@pytest.mark.parametrize("protocol", [2, 3])
async def test_the_feed_reads_any_entries(redis_server, protocol):
    service, expected = Service(f"feed-{protocol}"), [f"b{number}" for number in range(1_200)]
    async with redis.asyncio.Redis.from_url(redis_server.url) as store:
        entries = store.pipeline()
        for name in expected:
            more = {"note": "x\r\n" * 100_000} if name == "b700" else {}
            entries.xadd(stream_key(service), {**more, "branch": name})
            if name in ("b100", "b800"):
                entries.xadd(stream_key(service), {"branch": b"\xff"})
        await entries.execute()
    probe, found = RedisProbe([f"{redis_server.monitor_url}?protocol={protocol}"]), []
    async with aclosing(probe.follow(probe.endpoints[0], service)) as feed:
        while len(found) < len(expected):
            found += [one for one in await anext(feed) if one.isascii()]
    await probe.close()
    assert found == expected


def test_a_write_that_redis_rejects_leaves_no_open_branch(
    redis_server: Any, rendezvous_server: TestServer
) -> None:
    client = rendezvous_server.client("eu")
    with redis.Redis.from_url(redis_server.url) as store, client.request():
        posts = RedisShim(client, store, "posts", regions=["eu"])
        with pytest.raises(redis.ResponseError, match="wrong number of arguments"):
            posts.execute(store.pipeline().execute_command("SET", "shim:5"))
        with pytest.raises(redis.DataError):
            posts.write("shim:5", None)  # type: ignore[arg-type]
        watching = store.pipeline()
        watching.watch("shim:5")
        store.set("shim:5", "changed")
        watching.multi()
        with pytest.raises(redis.WatchError):
            posts.execute(watching.set("shim:5", "text"))
        with pytest.raises(ValueError, match="transaction=True"):
            posts.execute(store.pipeline(transaction=False))
        with pytest.raises(ValueError, match="add them again"):
            posts.execute(watching)  # redis-py has removed its commands
        assert not rendezvous_server.open_branches("posts")


async def test_nobody_waits_for_a_write_without_a_connection(
    rendezvous_server: TestServer,
) -> None:
    client, async_client = rendezvous_server.client(), rendezvous_server.async_client()
    with client.request():
        with redis.Redis(port=1, retry=Retry(NoBackoff(), 1)) as store:
            with pytest.raises(redis.ConnectionError) as caught:
                RedisShim(client, store, "posts", regions=["eu"]).write("k", "text")
            assert not hasattr(caught.value, "__notes__")
        async with redis.asyncio.Redis(port=1, retry=AsyncRetry(NoBackoff(), 1)) as async_store:
            with pytest.raises(redis.ConnectionError):
                await AsyncRedisShim(async_client, async_store, "posts", regions=["eu"]).write(
                    "k", "text"
                )
    assert not rendezvous_server.open_branches()


async def test_redis_executes_the_other_commands_of_a_transaction_although_one_fails(
    redis_server: Any, rendezvous_server: TestServer
) -> None:
    client, async_client = rendezvous_server.client("eu"), rendezvous_server.async_client("eu")
    with redis.Redis.from_url(redis_server.url) as store, client.request():
        posts = RedisShim(client, store, "posts", regions=["eu"])
        transaction = store.pipeline().set("shim:6", "text").lpush("shim:6", "not a list")
        with pytest.raises(redis.ResponseError, match=r"Command # 2 \(LPUSH .* WRONGTYPE"):
            posts.execute(transaction)
        assert store.get("shim:6") == b"text"
        async with redis.asyncio.Redis.from_url(redis_server.url) as async_store:
            shim = AsyncRedisShim(async_client, async_store, "posts", regions=["eu"])
            with pytest.raises(redis.ResponseError, match="WRONGTYPE"):
                await shim.execute(async_store.pipeline().incr("shim:7").lpush("shim:6", "x"))
        branches = rendezvous_server.open_branches("posts")
        assert store.exists(*map(marker_key, branches)) == 2


@pytest.mark.parametrize("is_watching", [False, True])
def test_a_write_may_be_executed_although_redis_rejects_its_repetition(
    is_watching: bool, redis_server: Any, rendezvous_server: TestServer
) -> None:
    """redis-py repeats a transaction if the connection is lost, unless it watches a key."""
    client = rendezvous_server.client("eu")
    retry = Retry(NoBackoff(), 1)
    admin = redis.Redis.from_url(redis_server.admin_url)
    with admin, redis.Redis.from_url(redis_server.url, retry=retry) as store, client.request():
        transaction = store.pipeline()
        parse_response = transaction.parse_response

        def lose_the_connection(*arguments: Any, **options: Any) -> None:
            transaction.parse_response = parse_response
            parse_response(*arguments, **options)
            admin.config_set("min-replicas-to-write", 1)  # the server refuses writes from now on
            raise redis.ConnectionError("lost")

        if is_watching:
            transaction.watch("shim:8")
            transaction.multi()
        transaction.parse_response = lose_the_connection
        posts = RedisShim(client, store, "posts", regions=["eu"])
        try:
            with pytest.raises((redis.WatchError, redis.ResponseError)) as caught:
                posts.execute(transaction.set("shim:8", "text"))
        finally:
            admin.config_set("min-replicas-to-write", 0)
        (branch_id,) = rendezvous_server.open_branches("posts")
        assert store.get(marker_key(branch_id))
        assert caught.value.__notes__ == [UNKNOWN.format(branch_id)]
        assert posts.write("shim:8", "text", branch_id=branch_id) == branch_id
        assert rendezvous_server.open_branches("posts") == [branch_id]


@pytest.mark.parametrize("layout", LAYOUTS)
async def test_monitors_of_the_original_find_the_writes(redis_server: Any, layout: Layout) -> None:
    style: dict[str, Any] = {"layout": layout, "prefix": "odd*:"}
    with redis.Redis.from_url(redis_server.url) as store:

        def write(client: Client) -> str:
            return RedisShim(client, store, "compat", regions=["eu"], **style).write("k", "data")

        branch_id = await close_as_original(
            layout, "compat", write, lambda bid: store.get(f"odd*:{bid}")
        )

    settings = RedisProbeConfig(endpoints=(redis_server.url,), primary=True, **style)
    probe = settings.build()
    assert isinstance(probe, RedisProbe)
    (warning,) = await probe.check()
    assert "30 minutes" in warning
    assert branch_id in await find(probe, [branch_id])
    assert branch_id in {one.branch_id async for batch in probe.list_markers() for one in batch}
    async with aclosing(probe.follow(probe.endpoints[0], Service("compat"))) as feed:
        assert branch_id in await anext(feed)
    await probe.close()


async def test_the_program_of_the_guide_runs(
    redis_server: Any, rendezvous_server: TestServer
) -> None:
    own = {'Redis("10.0.1.20")': f"Redis.from_url({redis_server.url!r})", '["eu", "us"]': '["eu"]'}
    url = redis_server.monitor_url
    printed = await run_guide(
        "redis", rendezvous_server, service="catalog", endpoint=url, replaced=own
    )
    assert not printed
    assert not rendezvous_server.open_branches("catalog")
