"""`rendezvous shard` with real nodes in this process."""

from __future__ import annotations

import json
from contextlib import ExitStack

import pytest
from click.testing import CliRunner

from rendezvous_raft import Client, Status
from rendezvous_raft.cluster.core.commands import AnnounceNames
from rendezvous_raft.operations.cli.app import app
from rendezvous_raft.testing import TestServer

pytestmark = pytest.mark.slow

REQUEST = "01MAR40A7K28WFQACX19J8WJYF@shard.s2"


@pytest.fixture
def servers():
    with ExitStack() as stack:
        yield [stack.enter_context(TestServer()) for _ in range(2)]


def run(server, line, **options):
    return CliRunner().invoke(app, [*line.split(), "--endpoints", server.address], **options)


def listed(server, flags=""):
    shards = json.loads(run(server, f"shard list -o json {flags}").stdout)["shards"]
    return [(one["name"], one["state"], one["branches_open"]) for one in shards]


def announce(server):
    engine = server._node.node.replicator
    command = AnnounceNames(b"announce", (("shop", "us"),))
    server._node.submit(engine.propose(command, deadline_s=float("inf"))).result()


def test_a_shard_is_added_drained_and_removed(servers):
    home, shard = servers
    assert listed(home) == [("home", "active", 0)]
    assert run(home, f"shard add s2 {shard.address}").exit_code == 0
    with Client(shard.address) as client:
        client.register_branch("shop", request_id=REQUEST, regions=["us"])
    assert "draining" in run(shard, "shard drain s2").stdout
    assert listed(shard) == [("home", "active", 0), ("s2", "draining", 1)]
    for _ in range(2):
        assert "You can stop the nodes of s2" in run(home, "shard remove s2").stderr
    assert listed(home, "--all") == [("home", "active", 1), ("s2", "retired", None)]
    with Client(home.address) as client:
        assert client.check_request(request_id=REQUEST).status is Status.OPEN
    for line, cause in (("drain home", "never drains"), ("remove s3", "no shard s3")):
        refused = run(home, f"shard {line}")
        assert refused.exit_code != 0
        assert cause in refused.stderr
        assert "nothing was changed" in refused.stderr


def test_a_missing_monitor_is_named_and_all_shards_forget_it(servers):
    home, shard = servers
    announce(home)
    waiting = run(home, f"shard add s2 {shard.address} --monitor-timeout 1ms")
    assert "no monitor has subscribed to it for shop in us" in waiting.stderr
    assert "nothing was changed" not in waiting.stderr
    announce(shard)
    assert "active" in run(home, f"shard add s2 {shard.address}").stdout
    assert run(home, "service forget shop").exit_code == 0
    for server in servers:
        assert json.loads(run(server, "service list -o json").stdout) == {"services": []}


def test_a_lost_shard_is_given_up_only_by_force(servers):
    home, shard = servers
    run(home, f"shard add s2 {shard.address}")
    shard.close()
    assert run(home, "shard remove s2 --force", input="n\n").exit_code != 0
    assert run(home, "shard remove s2 --force --yes --timeout 2s").exit_code == 0
    assert listed(home) == [("home", "active", 0)]
