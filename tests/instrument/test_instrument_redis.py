"""The instrumentation of redis-py, with a real Redis and a real node."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest
import redis
import redis.asyncio
from support.generated_rules import Costs
from support.redis_markers import marked
from support.waiting import until

from rendezvous_raft import (
    DeadlineExceeded,
    InvalidArgument,
    RendezvousContext,
    Unavailable,
    use_context,
)
from rendezvous_raft.client.evidence import reads_without_evidence
from rendezvous_raft.cluster.node.housekeeping import Housekeeping
from rendezvous_raft.context import current_session, use_session
from rendezvous_raft.devcluster.topology import free_ports
from rendezvous_raft.instrument import NotSupported, Rule, confirm_writes, suppress
from rendezvous_raft.instrument.automatic import GROUP, load_rules
from rendezvous_raft.instrument.redis import (
    BLOCKING,
    COUNTED,
    KEYS,
    WRITES,
    RedisInstrumentor,
    RedisRule,
)
from rendezvous_raft.instrument.redis.commands import NEUTRAL, READS, keys_of
from rendezvous_raft.instrument.request.incoming import new_request
from rendezvous_raft.lab.stores.redis import RedisServer
from rendezvous_raft.shims.redis import AsyncRedisShim, RedisShim
from rendezvous_raft.shims.tracking import WRITTEN, WriteTracker
from rendezvous_raft.testing import TestServer
from rendezvous_raft.tracking.script_session import ScriptSession

pytestmark = pytest.mark.slow

# One server stands for the primary and its replica, so only `become_visible` ends a wait.
BY_MONITORS = partial(Rule, trust_connection=False)
POSTS = BY_MONITORS(
    service="posts", patterns=["post:*", "draft:?"], regions=["eu", "us"], timeout=30
)
IMAGES = BY_MONITORS(service="images", patterns=["image:*"], regions=["us"], on_timeout="proceed")


@pytest.fixture
def instrumentor(rendezvous_server: TestServer) -> Iterator[RedisInstrumentor]:
    instrumentor = RedisInstrumentor(
        [POSTS, IMAGES],
        client=rendezvous_server.client("us"),
        async_client=rendezvous_server.async_client("us"),
    )
    yield instrumentor.instrument()
    instrumentor.uninstrument()


@pytest.fixture
def store(redis_server: Any, instrumentor: RedisInstrumentor) -> Iterator[redis.Redis]:
    with redis.Redis.from_url(redis_server.admin_url) as admin:
        admin.flushdb()
    with redis.Redis.from_url(redis_server.url, decode_responses=True) as store:
        yield store


@pytest.fixture
async def async_store(redis_server: Any, store: redis.Redis) -> AsyncIterator[redis.asyncio.Redis]:
    async with redis.asyncio.Redis.from_url(redis_server.url, decode_responses=True) as other:
        yield other


def test_outside_of_a_request_nothing_happens(
    store: redis.Redis, rendezvous_server: TestServer
) -> None:
    assert store.set("post:1", "Hello")
    assert store.get("post:1") == "Hello"
    assert store.pipeline().set("post:1", "Hello").get("post:1").execute() == [True, "Hello"]
    assert list(store.scan_iter()) == ["post:1"]
    assert not rendezvous_server.calls


@pytest.mark.parametrize("headers", [{}, {"rendezvous-context": "damaged"}])
def test_a_consumer_that_found_no_context_is_counted(store, headers):
    before = reads_without_evidence().get("no_request", 0)
    store.get("post:1")
    for _ in range(2):
        with use_context(RendezvousContext.from_headers(headers)):
            assert store.get("post:1") is store.get("post:2") is None
    assert reads_without_evidence()["no_request"] == before + 2


def test_writes_become_branches_with_markers(
    store: redis.Redis, rendezvous_server: TestServer
) -> None:
    with rendezvous_server.client().request():
        assert store.set("post:1", "Hello", ex=60) is True
        assert store.set("post:1", "Hello", nx=True) is None
        assert store.rpush(b"draft:1", "a", "b") == 2
        assert store.delete("other", "post:1") == 1
        assert store.set("other", "x")
    branches = rendezvous_server.open_branches("posts", "eu")
    assert len(branches) == len(rendezvous_server.open_branches()) == 4
    assert marked(store, branches) == 4


def transactions_of(store: redis.Redis) -> int:
    """Returns how many transactions the server has executed."""
    commands: dict[str, Any] = store.info("commandstats")
    return commands.get("cmdstat_exec", {"calls": 0})["calls"]


def test_a_pipeline_stays_as_it_is_and_has_a_branch_for_each_service(
    store: redis.Redis, rendezvous_server: TestServer
) -> None:
    with rendezvous_server.client().request():
        before = transactions_of(store)
        pipeline = store.pipeline(transaction=False)
        pipeline.set("post:1", "Hello").mset({"image:1": "cat", "x": "y"}).get("x")
        assert pipeline.execute() == [True, True, "y"]
        assert transactions_of(store) == before
        pipeline.incr("x:1")
        assert pipeline.execute() == [1]
        assert transactions_of(store) == before
    assert len(rendezvous_server.open_branches("posts")) == 1
    (image,) = rendezvous_server.open_branches("images")
    assert marked(store, [image])


def test_a_read_waits_until_the_write_is_visible(
    store: redis.Redis, rendezvous_server: TestServer
) -> None:
    def arrive() -> None:
        store.set("post:1", "new")
        rendezvous_server.become_visible("posts", "us")

    store.set("post:1", "old")
    with rendezvous_server.client().request():
        store.set("draft:1", "on its way")
        rendezvous_server.when_blocked(arrive)
        assert store.get("post:1") == "new"
        store.set("draft:1", "on its way")
        rendezvous_server.when_blocked(arrive)
        assert store.pipeline().mget("x", "post:1").execute() == [[None, "new"]]


def test_a_read_whose_replica_lags_follows_its_rule(
    store: redis.Redis, rendezvous_server: TestServer, instrumentor: RedisInstrumentor
) -> None:
    """The reader measures the timeout. A jump of the node's clock could also hit the next read."""
    instrumentor.rules = tuple(replace(rule, timeout=0.01) for rule in (POSTS, IMAGES))
    before = sum(reads_without_evidence().values())
    with rendezvous_server.client().request():
        store.mset({"post:1": "x", "image:1": "x"})
        with pytest.raises(DeadlineExceeded, match="for the writes of posts"):
            store.get("post:1")
        assert store.get("image:1") == "x"
    assert sum(reads_without_evidence().values()) == before + 1


def test_a_write_fails_without_its_registration_only_if_it_waits_for_it(
    store: redis.Redis, rendezvous_server: TestServer
) -> None:
    with rendezvous_server.client().request():
        rendezvous_server.fail_next(Unavailable("no node answers"), "register_branch")
        assert store.set("post:1", "x")
        assert len(rendezvous_server.open_branches()) == 1  # by the second attempt
        rendezvous_server.fail_next(Unavailable("no node answers"), "register_branch")
        with confirm_writes(), pytest.raises(Unavailable) as caught:
            store.set("post:1", "x")
        assert WRITTEN in caught.value.__notes__


async def test_only_a_rejected_transaction_leaves_no_open_branch(
    store: redis.Redis, async_store: redis.asyncio.Redis, rendezvous_server: TestServer
) -> None:
    with rendezvous_server.client().request():
        with pytest.raises(redis.ResponseError, match="wrong number of arguments"):
            store.execute_command("SET", "post:1")
        assert not rendezvous_server.open_branches()
        # Redis does not roll back, so it executes the other commands.
        with pytest.raises(redis.ResponseError, match="WRONGTYPE"):
            store.pipeline().set("post:1", "text").lpush("post:1", "not a list").execute()
        with pytest.raises(redis.ResponseError, match="WRONGTYPE"):
            await async_store.pipeline().set("post:2", "text").lpush("post:2", "x").execute()
        pipeline = store.pipeline().set("post:3", "text").lpush("post:3", "not a list")
        done, failed = pipeline.execute(raise_on_error=False)
        assert (done, type(failed)) == (True, redis.ResponseError)
        branches = rendezvous_server.open_branches()
        assert marked(store, branches) == 3


def test_suppressed_calls_and_those_of_a_shim_are_left_alone(
    store: redis.Redis, rendezvous_server: TestServer
) -> None:
    client = rendezvous_server.client()
    with client.request():
        with suppress():
            store.set("post:1", "Hello")
            assert store.get("post:1") == "Hello"
        assert not rendezvous_server.calls
        branch_id = RedisShim(client, store, "posts", regions=["eu"]).write("post:1", "Hello")
        assert rendezvous_server.open_branches() == [branch_id]
        # A read while a write is tracked would wait for that write.
        with WriteTracker(client, "posts", regions=["us"]).track(lambda _: False) as branch_id:
            store.set("post:1", "Hello")
            assert store.get("post:1") == "Hello"
        assert rendezvous_server.open_branches("posts", "us") == [branch_id]
        with pytest.raises(redis.ResponseError, match="wrong number of arguments"):
            store.execute_command("SET")


async def test_a_region_without_the_data_waits_for_all_regions(
    redis_server: Any, rendezvous_server: TestServer
) -> None:
    """The name of the region may also be a mistake."""
    client, async_client = rendezvous_server.client("ap"), rendezvous_server.async_client("ap")
    rules = [replace(POSTS, timeout=0.01)]
    instrumentor = RedisInstrumentor(rules, client=client, async_client=async_client)
    async_store = redis.asyncio.Redis.from_url(redis_server.url)
    with redis.Redis.from_url(redis_server.url) as store:
        instrumentor.instrument()
        with client.request():
            store.set("post:1", "Hello")
            rendezvous_server.become_visible("posts", "us")
            with pytest.raises(DeadlineExceeded):
                store.get("post:1")
            with pytest.raises(DeadlineExceeded):
                await async_store.get("post:1")
        instrumentor.uninstrument()
    await async_store.aclose()


def test_a_tracked_block_covers_only_its_own_service(
    store: redis.Redis, rendezvous_server: TestServer
) -> None:
    client = rendezvous_server.client()
    with client.request():
        orders = WriteTracker(client, "orders", regions=["us"])
        with orders.track(lambda _: False), orders.track(lambda _: False):
            store.set("post:1", "Hello")
            assert len(rendezvous_server.open_branches("posts", "us")) == 1
            rendezvous_server.when_blocked(lambda: rendezvous_server.become_visible("posts", "us"))
            assert store.get("post:1") == "Hello"
        assert not rendezvous_server.open_branches("posts", "us")


async def test_asyncio_does_the_same(
    async_store: redis.asyncio.Redis, store: redis.Redis, rendezvous_server: TestServer
) -> None:
    async with rendezvous_server.async_client().request():
        assert await async_store.set("post:1", "Hello") is True
        pipeline = async_store.pipeline(transaction=False)
        assert await pipeline.set("post:2", "Hello").set("image:1", "cat").execute() == [True, True]
        (first, second) = rendezvous_server.open_branches("posts", "us")
        assert marked(store, [first, second]) == 2
        rendezvous_server.when_blocked(lambda: rendezvous_server.become_visible("posts", "us"))
        assert await async_store.get("post:2") == "Hello"
        with suppress():
            assert await async_store.get("image:1") == "cat"
    calls = len(rendezvous_server.calls)
    assert await async_store.get("image:1") == "cat"
    assert len(rendezvous_server.calls) == calls


def test_markers_have_the_prefix_of_the_rule(
    redis_server: Any, rendezvous_server: TestServer
) -> None:
    rule = RedisRule(service="posts", patterns=["post:*"], regions=["eu"], prefix="own:")
    client, async_client = rendezvous_server.client(), rendezvous_server.async_client()
    instrumentor = RedisInstrumentor([rule], client=client, async_client=async_client)
    instrumentor.instrument()
    try:
        with redis.Redis.from_url(redis_server.url) as store, client.request():
            store.set("post:1", "Hello")
            (branch_id,) = rendezvous_server.open_branches("posts")
            assert marked(store, [branch_id], "own:")
            assert store.xlen("own:stream:posts") == 1
    finally:
        instrumentor.uninstrument()
    with pytest.raises(InvalidArgument, match="prefix"):
        RedisRule(service="posts", patterns=["post:*"], regions=["eu"], prefix="")


@pytest.fixture
async def cluster_port(tmp_path: Path) -> AsyncIterator[int]:
    """The port of a Redis Cluster with one server."""
    if shutil.which("redis-server") is None:
        pytest.skip("redis-server is not installed")
    (bus,) = free_ports(1)
    options = ("--cluster-enabled", "yes", "--cluster-port", str(bus))
    server = RedisServer(tmp_path, options=options)
    await server.start()
    with redis.Redis(port=server.port) as node:
        node.execute_command("CLUSTER", "ADDSLOTSRANGE", 0, 16_383)
        await until(
            lambda: b"cluster_state:ok" in node.execute_command("CLUSTER", "INFO"), timeout_s=None
        )
    yield server.port
    await server.stop()


async def test_a_write_to_a_cluster_is_refused(
    instrumentor: RedisInstrumentor, cluster_port: int, rendezvous_server: TestServer
) -> None:
    client, async_client = rendezvous_server.client(), rendezvous_server.async_client()
    message = r"nothing was written.*without cluster mode"
    refused: Any = lambda: pytest.raises(NotSupported, match=message)
    with client.request():
        with redis.RedisCluster(host="127.0.0.1", port=cluster_port) as cluster:
            with refused():
                cluster.set("post:1", "Hello")
            with refused():
                cluster.pipeline().set("post:1", "Hello")
            assert cluster.set("other", "Hello")
            assert cluster.get("post:1") is None
            store: Any = cluster
            shim = RedisShim(client, store, "posts", regions=["eu"])
            for transaction in (True, False):
                with pytest.raises(TypeError, match="Redis Cluster"):
                    shim.execute(store.pipeline(transaction=transaction).set("other", "Hello"))
        async with redis.asyncio.RedisCluster(host="127.0.0.1", port=cluster_port) as async_cluster:
            with refused():
                await async_cluster.set("post:1", "Hello")
            store = async_cluster
            async_shim = AsyncRedisShim(async_client, store, "posts", regions=["eu"])
            with pytest.raises(TypeError, match="Redis Cluster"):
                await async_shim.write("other", "Hello")
    assert not rendezvous_server.open_branches()


def test_uninstrumenting_restores_the_driver_and_keeps_the_patches_of_others(
    instrumentor: RedisInstrumentor, store: redis.Redis, rendezvous_server: TestServer,
    monkeypatch: pytest.MonkeyPatch,
) -> None:  # fmt: skip
    ours = redis.Redis._send_command_parse_response
    traced: list[str] = []

    def traced_execute(self: redis.Redis, *command: Any, **options: Any) -> Any:
        traced.append(command[1])
        return ours(self, *command, **options)

    instrumentor.instrument()  # has no effect
    assert redis.Redis._send_command_parse_response is ours
    monkeypatch.setattr(redis.Redis, "_send_command_parse_response", traced_execute)
    instrumentor.uninstrument()
    with rendezvous_server.client().request():
        store.set("post:1", "Hello")
    assert traced == ["SET"]
    assert not rendezvous_server.calls
    assert not hasattr(redis.client.Pipeline._execute_pipeline, "__wrapped__")


def test_an_unsupported_version_is_not_changed(rendezvous_server: TestServer) -> None:
    class NewerInstrumentor(RedisInstrumentor):
        def hooks(self) -> Iterator[tuple[type, str, Any]]:
            yield from super().hooks()
            yield redis.Redis, "execute_commands", None

    client, async_client = rendezvous_server.client(), rendezvous_server.async_client()
    original = redis.Redis._send_command_parse_response
    instrumentor = NewerInstrumentor([POSTS], client=client, async_client=async_client)
    with pytest.raises(RuntimeError, match=r"Redis has no execute_commands\(\)"):
        instrumentor.instrument()
    assert redis.Redis._send_command_parse_response is original


def test_the_tables_agree_with_the_server(redis_server: Any) -> None:
    internal = {"RESTORE-ASKING", "PFDEBUG", "MIGRATE", "SSUBSCRIBE", "SUNSUBSCRIBE"}
    with redis.Redis.from_url(redis_server.url) as store:
        commands = store.command()
    compared = 0
    for name, facts in ((name.upper(), facts) for name, facts in commands.items()):
        first, last = facts["first_key_pos"], facts["last_key_pos"]
        if "write" in facts["flags"]:
            assert name not in READS | NEUTRAL, name
        if "readonly" in facts["flags"] and name != "LOLWUT":
            assert name not in NEUTRAL, name
        if name in internal or first == 0:  # it has no key, or a server must look for it
            continue
        compared += 1
        flags = set(facts["flags"])
        assert (name in BLOCKING) == ("blocking" in flags), name
        if name not in BLOCKING:
            assert (name in WRITES) == ("write" in flags), name
            words = list(range(12))
            expected = words[first : len(words) + last + 1 if last < 0 else last + 1]
            keys = words[KEYS.get(name, slice(1, 2))]
            assert keys == expected[:: facts["step_count"]], name
    assert compared > 150


def test_the_counted_keys_are_those_of_the_server(redis_server: Any) -> None:
    with redis.Redis.from_url(redis_server.url) as store:
        commands = store.command()
        for name, place in COUNTED.items():
            last = {"LMPOP": ["LEFT"], "ZMPOP": ["MIN"]}.get(name, [])
            command = [name, *["x"] * (place - 1), 2, "k1", "k2", *last]
            written, read = ([*keys_of([command], written=one)] for one in (True, False))
            keys = store.execute_command("COMMAND GETKEYS", *command)
            assert [*written, *read][-2:] == keys == ["k1", "k2"]
            is_script = place == 2 and not name.endswith("_RO")
            assert bool(written) == (is_script or "write" in commands[name.lower()]["flags"]), name


def test_a_script_counts_as_a_write_of_its_keys(
    store: redis.Redis, rendezvous_server: TestServer, instrumentor: RedisInstrumentor
) -> None:
    instrumentor.rules = (replace(POSTS, trust_connection=True),)
    increment = store.register_script("return redis.call('INCRBY', KEYS[1], ARGV[1])")
    with rendezvous_server.client().request():
        assert increment(keys=["lock"], args=[2]) == 2
        assert not rendezvous_server.open_branches()  # A server for locks may have no monitor.
        assert increment(keys=["post:1"], args=[2]) == 2
        assert increment(keys=["other"], args=[2]) == 2
        assert store.eval("return redis.call('GET', KEYS[1])", 1, "post:1") == "2"
    branches = rendezvous_server.open_branches("posts")
    assert branches
    assert marked(store, branches) == len(branches)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("[[redis]\n", "Expected"),
        ("[[couch]]\n", r"couch: is unknown; there is \[\[dynamodb\]\], .*\[\[sqlalchemy\]\]"),
        ("[[propagate]]\nclients = ['requests']\n", r"rule 1 of \[\[propagate\]\]: hosts: must"),
        ("[redis]\nservice = 'posts'\n", r"must be written as \[\[redis\]\]"),
        ("[[redis]]\nservice = 'posts'\n", r"rule 1 of \[\[redis\]\]: missing.*regions"),
        ("[[redis]]\nregion = 'eu'\n", r"region: no such field; did you mean regions\?"),
        (
            "[[redis]]\nservice = 's'\nregions = 'eu'\nservers = 'redis://:secret@h:1/0'\n",
            "servers: must be host:port or host:port/database, without a scheme or a user$",
        ),
        ("redis = [1]", "must be written as"),
    ],
)
def test_mistakes_in_the_rules_are_named(text: str, message: str, tmp_path: Path) -> None:
    file = tmp_path / "rules.toml"
    file.write_text(text, encoding="utf-8")
    with pytest.raises(InvalidArgument, match=message):
        load_rules(file)
    with pytest.raises(InvalidArgument, match="No such file"):
        load_rules(tmp_path / "none.toml")


def test_other_packages_can_add_instrumentors(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    information = tmp_path / "other-1.0.dist-info"
    information.mkdir()
    (information / "METADATA").write_text("Name: other\nVersion: 1.0\n", encoding="utf-8")
    entries = f"[{GROUP}]\ncassandra = {__name__}:RedisInstrumentor\nbroken = no_driver:Any\n"
    (information / "entry_points.txt").write_text(entries, encoding="utf-8")
    monkeypatch.syspath_prepend(tmp_path)
    file = tmp_path / "rules.toml"
    file.write_text(RULES.replace("redis", "cassandra"), encoding="utf-8")
    *_, (instrumentor, (rule,)) = load_rules(file)
    assert (instrumentor, rule.service) == (RedisInstrumentor, "posts")
    file.write_text("[[broken]]", encoding="utf-8")
    with pytest.raises(InvalidArgument, match="broken: needs the module no_driver"):
        load_rules(file)


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("service", 1),
        ("patterns", "post:*"),
        ("patterns", []),
        ("regions", "eu"),
        ("timeout", "5"),
        ("timeout", -1),
        ("on_timeout", "ignore"),
    ],
)
def test_a_rule_refuses_wrong_values(field: str, value: object) -> None:
    fields: dict[str, Any] = {"service": "posts", "patterns": ["post:*"], "regions": ["eu"]}
    with pytest.raises(InvalidArgument, match=field):
        Rule(**{**fields, field: value})


RULES = """
[[redis]]
service = "posts"
patterns = ["post:*"]
regions = ["eu"]
"""
APPLICATION = """
import sys
from redis import Redis
from rendezvous_raft import RendezvousContext, use_context
with use_context(RendezvousContext("r1")), Redis.from_url(sys.argv[1]) as store:
    print(store.set("post:1", "Hello"))
"""


def test_an_application_is_instrumented_from_outside(
    redis_server: Any,
    rendezvous_server: TestServer,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    (tmp_path / "rendezvous-rules.toml").write_text(RULES, encoding="utf-8")
    (tmp_path / "app.py").write_text(APPLICATION, encoding="utf-8")
    monkeypatch.setenv("RENDEZVOUS_ENDPOINTS", rendezvous_server.address)
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parents[2]), prepend=os.pathsep)
    application = [sys.executable, "app.py", redis_server.url]
    run = [sys.executable, "-m", "rendezvous_raft", "run"]

    def output(*command: str) -> tuple[int, str, str]:
        done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
        return done.returncode, done.stdout, done.stderr

    assert output(*run, *application) == (0, "True\n", "")
    assert len(rendezvous_server.open_branches("posts", "eu")) == 1
    assert output(*application) == (0, "True\n", "")
    assert len(rendezvous_server.open_branches("posts", "eu")) == 1
    monkeypatch.setenv("RENDEZVOUS_AUTO", "1")
    assert output(*application) == (0, "True\n", "")
    assert len(rendezvous_server.open_branches("posts", "eu")) == 2

    status, _, message = output(*run, "--rules", "none.toml", *application)
    assert (status, "none.toml" in message) == (2, True)
    status, _, message = output(*run, "no-such-program")
    assert (status, "no-such-program: No such file" in message) == (2, True)


def test_a_read_does_not_repeat_a_wait(
    store: redis.Redis, rendezvous_server: TestServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("rendezvous_raft.tracking.reads.required_writes.ASK_AGAIN_S", 600.0)
    # A pulse raises the revision too, at any moment.
    monkeypatch.setattr(Housekeeping, "run_once", AsyncMock())

    def waits(*keys: str) -> int:
        """Returns how many of these reads ask the node for the branches of their service."""
        before = len(rendezvous_server.calls)
        for key in keys:
            store.get(key)
        return [call.method for call in rendezvous_server.calls[before:]].count("describe_request")

    client = rendezvous_server.client("us")
    with client.request() as request:
        assert waits("post:1", "post:1") == 2, "without a revision, nobody knows what is covered"
        client.register_branch("images", regions=["eu"])
        assert waits("post:1", "post:2") == 1
        assert waits("image:1", "post:1", "image:2") == 1
        client.register_branch("posts", regions=["us"])
        rendezvous_server.when_blocked(lambda: rendezvous_server.become_visible("posts"))
        assert waits("post:1", "post:1", "post:1") == 2, "the close has raised the revision"
        with use_context(RendezvousContext(request.request_id, min_revision=1)):
            assert waits("post:1", "post:1") == 1
        session = current_session()
        assert session is not None
        session.writes.begin(["in-flight"])
        with use_context(None):  # the request does not get the answer
            client.register_branch(
                "posts", request_id=request.request_id, regions=["eu"], branch_id="in-flight"
            )
        assert waits("post:1", "post:1") == 1


def test_a_wait_that_timed_out_is_repeated(
    store: redis.Redis, rendezvous_server: TestServer, instrumentor: RedisInstrumentor
) -> None:
    client = rendezvous_server.client("us")
    instrumentor.rules = (replace(IMAGES, timeout=0.01),)
    with client.request():
        client.register_branch("images", regions=["us"])
        before = len(rendezvous_server.calls)
        assert store.get("image:1") is store.get("image:1") is None
        assert [one.method for one in rendezvous_server.calls[before:]].count("wait_request") == 2


def test_without_a_context_the_current_request_is_left(
    store: redis.Redis, rendezvous_server: TestServer
) -> None:
    with rendezvous_server.client().request(), use_context(None):
        store.set("post:1", "Hello")
    assert not rendezvous_server.calls


@pytest.mark.slow
@pytest.mark.parametrize("is_script", [False, True], ids=["fails open", "script"])
def test_a_write_to_a_cluster_is_counted_unless_it_is_refused(
    cluster_port, request, monkeypatch, caplog, is_script
):
    rule = RedisRule(service="posts", on_timeout="raise" if is_script else "proceed")
    session = ScriptSession(lambda: "r", {}, bool) if is_script else new_request()
    patches = RedisInstrumentor([rule], standalone=True)
    request.addfinalizer(patches.instrument().uninstrument)
    costs = Costs(monkeypatch, caplog)
    with redis.RedisCluster("127.0.0.1", cluster_port) as cluster, use_session(session):
        assert cluster.set("counted", "Hello")
        assert cluster.delete("counted") == 1
    assert (costs.counted["cannot_know"], len(costs.warnings)) == (2, 1)
