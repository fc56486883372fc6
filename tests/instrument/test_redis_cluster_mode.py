"""A plain client of real servers in cluster mode, whose replica can be cut off."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack, contextmanager
from functools import partial

import pytest
import redis
from support.command_line import invoke
from support.generated_rules import Costs, generated
from support.redis_users import APPLICATION
from support.waiting import until

from rendezvous_raft import DeadlineExceeded
from rendezvous_raft.base.proofs.redis_role import Role
from rendezvous_raft.context import use_session
from rendezvous_raft.devcluster.topology import free_ports
from rendezvous_raft.instrument.redis import RedisInstrumentor, RedisRule
from rendezvous_raft.instrument.request.incoming import new_request
from rendezvous_raft.lab.stores.redis import RedisServer
from rendezvous_raft.protocol import counters
from rendezvous_raft.tracking.reads import observations

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("redis_server")]

HOST = "127.0.0.1"
PREFIXES = ["plain:", "{one-slot}:"]
USER = ("ACL", "SETUSER", "app", "on", "nopass", *APPLICATION.split())


class Cluster:
    """Begins with one shard, whose primary is the first node."""

    def __init__(self, stack, directory):
        self._stack, self._directory = stack, directory
        self.nodes, self.ports = [], []

    async def add(self, *, slots=()):
        (bus,), directory = free_ports(1), self._directory / str(len(self.nodes))
        directory.mkdir()
        options = ("--cluster-enabled", "yes", "--cluster-port", str(bus))
        server = RedisServer(directory, options=options)
        await server.start()
        self._stack.push_async_callback(server.stop)
        node = self._stack.enter_context(redis.Redis(HOST, server.port))
        node.execute_command(*USER)
        if slots:
            node.execute_command("CLUSTER", "ADDSLOTSRANGE", *slots)
        if self.nodes:
            self.nodes[0].execute_command("CLUSTER", "MEET", HOST, server.port, bus)
        self.nodes.append(node)
        self.ports.append(server.port)

    async def shows(self, fact):
        def is_shown():
            return all(fact in one.execute_command("CLUSTER", "INFO") for one in self.nodes)

        await until(is_shown, timeout_s=None)

    async def add_replica(self):
        await self.add()
        await self.shows(b"cluster_state:ok")
        primary, replica = self.nodes
        replica.execute_command("CLUSTER", "REPLICATE", primary.execute_command("CLUSTER", "MYID"))
        await self.resume()

    def pause(self):
        self.nodes[1].config_set("masterauth", "wrong")
        self.nodes[1].config_set("masteruser", "nobody")
        self.nodes[0].client_kill_filter(_type="replica")

    async def resume(self):
        primary, replica = self.nodes
        replica.config_set("masterauth", "")
        replica.config_set("masteruser", "")

        def has_caught_up():
            offset = primary.info("replication")["master_repl_offset"]
            facts = replica.info("replication")
            return facts.get("master_link_status") == "up" and facts["slave_repl_offset"] >= offset

        await until(has_caught_up, timeout_s=None)

    def connect(self, index=0):
        def log_in(connection):
            connection.on_connect()
            connection.send_command("READONLY")
            connection.read_response()

        login = {"username": "app", "password": "any", "redis_connect_func": log_in}
        return self._stack.enter_context(redis.Redis(HOST, self.ports[index], **login))


@pytest.fixture
async def cluster(tmp_path):
    async with AsyncExitStack() as stack:
        yield Cluster(stack, tmp_path)


@pytest.fixture
async def shard(cluster):
    await cluster.add(slots=(0, 16_383))
    await cluster.shows(b"cluster_state:ok")
    return cluster


@contextmanager
def request_with(**fields):
    patches = RedisInstrumentor([RedisRule(service="posts", **fields)], standalone=True)
    patches.instrument()
    try:
        with use_session(new_request()) as session:
            yield session
    finally:
        patches.uninstrument()


async def test_the_only_shard_is_protected(shard, monkeypatch, caplog):
    await shard.add_replica()
    costs, primary, replica = Costs(monkeypatch, caplog), shard.connect(), shard.connect(1)
    for prefix in PREFIXES:
        shard.pause()
        with request_with(prefix=prefix, timeout=0.05):
            primary.set("post", prefix)
            with pytest.raises(DeadlineExceeded, match="lacks the write"):
                replica.get("post")
            await shard.resume()
            assert replica.get("post") == prefix.encode()
    primary.set("post", "from another process")
    with request_with(fresh=True, timeout=60):
        assert await asyncio.to_thread(replica.get, "post") == b"from another process"
    assert (costs.counted, costs.warnings) == ({}, [])


async def test_doctor_tries_the_replica_of_the_only_shard(shard, tmp_path, monkeypatch):
    await shard.add_replica()
    monkeypatch.chdir(tmp_path)
    urls = [f"redis://app:any@{HOST}:{port}/0" for port in shard.ports]
    assert (await asyncio.to_thread(invoke, "init --standalone", *urls)).exit_code == 0
    result = await asyncio.to_thread(invoke, "doctor", *urls)
    assert result.exit_code == 0, result.output
    assert "protected only with a single shard" in result.output
    assert "reads there wait for a missing one" in result.output
    assert "gets its checkpoint" in result.output


def test_the_only_shard_loses_its_old_counters(shard):
    (admin,), old = shard.nodes, [counters.key_of(name, "plain:") for name in "AB"]
    for key in old:
        admin.set(key, "0")
    admin.zadd("plain:" + counters.REGISTRY, {"A": 1, "B": 1})
    with request_with(prefix="plain:"):
        shard.connect().set("post", "text")
    assert [admin.get(key) for key in old] == [None, None]


def assert_counted(cluster, monkeypatch, caplog, prefixes=PREFIXES):
    costs = Costs(monkeypatch, caplog)
    for prefix in prefixes:
        for fields in (generated(), {}):
            with request_with(prefix=prefix, **fields) as session:
                store = cluster.connect()
                assert store.set("post", "one")
                assert store.pipeline().append("post", " two").execute() == [7]
                assert store.get("post") == b"one two"
                assert not session.writes.markers, "a counter on another shard would prove nothing"
    assert (costs.counted, len(costs.warnings)) == ({"cannot_know": 4 * len(prefixes)}, 1)
    with request_with(fresh=True, **generated()):
        cluster.connect().get("post")
    assert costs.counted["no_checkpoint"] == 1


async def test_writes_to_one_of_several_shards_are_counted(cluster, monkeypatch, caplog):
    await cluster.add(slots=(1, 16_383))
    await cluster.add(slots=(0, 0))
    await cluster.shows(b"cluster_state:ok")
    assert_counted(cluster, monkeypatch, caplog)


@pytest.mark.parametrize(("right", "prefixes"), [("cluster", PREFIXES), ("info", PREFIXES[:1])])
def test_writes_to_an_unknown_number_of_shards_are_counted(
    shard, monkeypatch, caplog, right, prefixes
):
    shard.nodes[0].execute_command(*USER, f"-{right}")
    assert_counted(shard, monkeypatch, caplog, prefixes)


def test_a_server_without_a_replication_id_may_hide_shards(shard, monkeypatch, caplog):
    """Stand-in for a proxy: the answers to INFO lose their replication id."""
    read = Role.of
    without_id = lambda answer: read(answer.replace(b"master_replid", b"hidden"))
    monkeypatch.setattr(Role, "of", without_id)
    assert_counted(shard, monkeypatch, caplog)


def test_an_observer_calls_a_write_refused_only_if_it_would_be(shard, monkeypatch):
    findings = []
    monkeypatch.setenv(observations.VARIABLE, "true")
    monkeypatch.setattr(observations, "note", lambda finding, *_: findings.append(finding))
    shard.nodes[0].execute_command(*USER, "-cluster")
    for connect in (shard.connect, partial(redis.RedisCluster, HOST, shard.ports[0])):
        for fields in (generated(), {}):
            with connect() as store, request_with(**fields):
                assert store.set("post", "text")
    assert findings == ["untracked", "untracked", "untracked", "refused"]
