"""A Redis replica that receives nothing, so that only a protected read finds a write."""

from __future__ import annotations

import asyncio
from contextlib import ExitStack

import pytest
import redis
from support.waiting import until_sync

from rendezvous_raft.lab.stores.redis import RedisServer
from rendezvous_raft.operations.admin.rules import plan_rules
from rendezvous_raft.operations.admin.servers import parse_server

HOST = "127.0.0.1"


@pytest.fixture(scope="module")
def stores(tmp_path_factory):
    """The ports of a primary, and of a replica that has stopped to follow it."""
    both = [RedisServer(tmp_path_factory.mktemp("redis")) for _ in range(2)]
    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner, ExitStack() as stack:
        for server in both:
            runner.run(server.start())
            stack.callback(lambda server=server: runner.run(server.stop()))
        primary, replica = (stack.enter_context(redis.Redis(HOST, one.port)) for one in both)
        primary.config_set("repl-diskless-sync-delay", 0)
        primary.set("replicates", "yes")
        replica.replicaof(HOST, both[0].port)
        until_sync(lambda: replica.get("replicates"))
        replica.config_set("masterauth", "wrong")
        primary.client_kill_filter(_type="replica")
        yield [one.port for one in both]


def generate_rules(directory, ports):
    """Writes the rules that `rendezvous init` gives these servers."""
    servers = [parse_server(f"redis://{HOST}:{port}/0") for port in ports]
    file = directory / "rendezvous-rules.toml"
    file.write_text(plan_rules(file, servers, standalone=True).addition)
