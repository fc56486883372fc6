"""The rule of `init` covers the Redis servers that share its data, and leaves all others alone."""

from __future__ import annotations

import asyncio
import socket
import tomllib
from contextlib import ExitStack
from types import SimpleNamespace

import pytest
import redis
import redis.asyncio
from support.redis_users import user_options
from support.waiting import until_sync

from rendezvous_raft import DeadlineExceeded
from rendezvous_raft.context import use_session
from rendezvous_raft.instrument import fresh, suppress
from rendezvous_raft.instrument.redis import RedisInstrumentor, RedisRule, related_servers
from rendezvous_raft.instrument.request.incoming import new_request
from rendezvous_raft.lab.stores.redis import RedisServer
from rendezvous_raft.operations.admin.rules import plan_rules
from rendezvous_raft.operations.admin.servers import parse_server
from rendezvous_raft.operations.admin.trial import covers
from rendezvous_raft.tracking.sync_async import resolved

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("redis-related")]

HOST, OTHER_NAME = "127.0.0.1", "LocalHost"
APP = {"username": "app", "password": "any"}
NAMES = ("primary", "replica", "cache", "cache_replica")


@pytest.fixture(scope="module")
def running(tmp_path_factory, redis_server):
    runner = asyncio.Runner(loop_factory=asyncio.new_event_loop)
    with runner, socket.socket() as nowhere, ExitStack() as stack:
        nowhere.bind((HOST, 0))
        ports, admins = {"nowhere": nowhere.getsockname()[1]}, {}
        for name in NAMES:
            server = RedisServer(tmp_path_factory.mktemp(name), options=user_options())
            runner.run(server.start())
            stack.callback(lambda server=server: runner.run(server.stop()))
            ports[name] = server.port
            admins[name] = stack.enter_context(redis.Redis(HOST, server.port))
        yield SimpleNamespace(ports=ports, admins=admins, runner=runner)


class Shop:
    """A primary and a cache, each with a replica, and one process of an application."""

    def __init__(self, running, directory, library, stack):
        self.ports, self.admins = running.ports, running.admins
        self._loop, self._file = running.runner.get_loop(), directory / "rules.toml"
        self._library, self._process = library, stack.enter_context(ExitStack())
        for name in ("primary", "cache"):
            self.admins[name].replicaof("no", "one")
            self.admins[name].flushall()
            self.admins[name].config_resetstat()
        self.follow("replica", "primary")
        self.follow("cache_replica", "cache")

    def follow(self, replica, primary):
        with suppress():
            self.admins[replica].replicaof(HOST, self.ports[primary])
            info = self.admins[replica].info
            if primary != "nowhere":
                until_sync(lambda: info()["master_link_status"] == "up", timeout_s=None)

    def server(self, name):
        return parse_server(f"redis://app:any@{HOST}:{self.ports[name]}")

    def rule(self, *names, **changes):
        text = plan_rules(self._file, [*map(self.server, names)], standalone=True).addition
        strict = {"timeout": 0.05, "on_timeout": "raise", "when_late": "wait"}
        fields = tomllib.loads(text)["redis"][0] | strict
        return RedisRule(**fields | changes)

    def start(self, *names, **changes):
        """Starts the application anew, with the rule that `init` writes for these servers."""
        self._process.close()
        instrumentor = RedisInstrumentor([self.rule(*names, **changes)], standalone=True)
        self._process.callback(instrumentor.instrument().uninstrument)

    def call(self, name, *command, host=HOST, db=0):
        store = self._library(host=host, port=self.ports[name], db=db, **APP)
        try:
            return self._finish(store.execute_command(*command))
        finally:
            self._finish(getattr(store, "aclose", store.close)())

    def count(self, name, command):
        with suppress():
            return self.admins[name].info("commandstats").get(f"cmdstat_{command}", {}).get("calls")

    def _finish(self, result):
        return self._loop.run_until_complete(resolved(result))


@pytest.fixture(params=[redis.Redis, redis.asyncio.Redis], ids=["sync", "asyncio"])
def shop(request, running, tmp_path, monkeypatch):
    monkeypatch.setattr(related_servers, "ANSWER_S", 60)
    with ExitStack() as stack, use_session(new_request()):
        yield Shop(running, tmp_path, request.param, stack)


def assert_waits(shop, replica="replica", **address):
    with pytest.raises(DeadlineExceeded):
        shop.call(replica, "GET", "order", **address)


@pytest.mark.parametrize("is_other_process", [False, True])
def test_a_read_of_an_unlisted_replica_waits_for_the_write(shop, is_other_process):
    shop.start("primary")
    shop.follow("replica", "nowhere")  # It keeps its replication id, and names another primary.
    shop.call("primary", "SET", "order", 1)
    if is_other_process:
        shop.start("primary")
    assert_waits(shop)
    shop.follow("replica", "primary")
    shop.start("primary", timeout=60)
    assert shop.call("replica", "GET", "order") == b"1"


def test_a_read_of_an_unlisted_replica_falls_back_to_the_primary(shop):
    shop.start("primary", when_late="primary", timeout=60)
    shop.follow("replica", "nowhere")
    shop.call("primary", "SET", "order", 1)
    assert shop.call("replica", "GET", "order") == b"1"


def test_a_listed_primary_is_covered_under_another_name(shop):
    shop.start("primary", "replica")
    shop.follow("replica", "nowhere")
    shop.call("primary", "SET", "order", 1, host=OTHER_NAME)
    assert_waits(shop, host=OTHER_NAME)


def test_a_promoted_replica_is_covered_and_gets_checkpoints(shop):
    shop.admins["replica"].replicaof("no", "one")
    shop.follow("primary", "replica")
    shop.start("primary")
    shop.follow("primary", "nowhere")
    shop.call("replica", "SET", "order", 1)
    assert_waits(shop, "primary")
    shop.follow("primary", "replica")
    shop.start("primary", timeout=60)
    with use_session(new_request()), fresh(), redis.Redis(HOST, shop.ports["replica"], **APP):
        assert shop.call("primary", "GET", "order") == b"1"


def test_a_cache_gets_no_markers_and_is_not_asked_at_each_call(shop):
    shop.start("primary")
    shop.call("primary", "SET", "order", 1)
    shop.call("cache", "SET", "page", 1)
    before = shop.count("cache", "info"), shop.count("primary", "info")
    for _ in range(5):
        shop.call("cache", "SET", "page", 1)
    # Each count is an INFO too.
    assert (shop.count("cache", "info") - 1, shop.count("primary", "info") - 1) == before
    shop.call("cache_replica", "GET", "page")
    shop.call("primary", "SET", "job", 1, host=OTHER_NAME, db=1)
    with suppress(), redis.Redis(HOST, shop.ports["primary"], db=1) as broker:
        assert (shop.admins["cache"].keys(), broker.keys()) == ([b"page"], [b"job"])


def test_a_cache_works_while_the_listed_server_is_down(shop):
    shop.start("nowhere")
    assert shop.call("cache", "SET", "page", 1)
    with suppress():
        assert shop.admins["cache"].keys() == [b"page"]


def test_a_rule_can_opt_out(shop):
    shop.start("primary", related_servers=False)
    shop.follow("replica", "nowhere")
    shop.call("primary", "SET", "order", 1)
    assert shop.call("replica", "GET", "order") is None


def test_doctor_agrees_with_the_application(shop):
    def covered(rule):
        return [name for name in NAMES if covers(rule, shop.server(name))]

    assert covered(shop.rule("primary")) == covered(shop.rule("replica")) == ["primary", "replica"]
    assert covered(shop.rule("primary", related_servers=False)) == ["primary"]
