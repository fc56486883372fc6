"""An absent member never makes a cluster run by older rules, and what is too old is refused."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from contextlib import ExitStack

import pytest
from support.released import CURRENT, PATIENCE_S
from support.waiting import until_sync
from versions import Node, free_address

from rendezvous_raft import Client
from rendezvous_raft.cluster.replication.codec import COMMAND_VERSION
from rendezvous_raft.cluster.replication.store import STORE
from rendezvous_raft.errors import RequestExpired
from rendezvous_raft.operations.admin.health import check_health
from rendezvous_raft.operations.admin.target import Target
from rendezvous_raft.protocol.compatibility import PREVIOUS_RELEASE, RELEASE
from scripts.checks.check_releases import PREVIOUS

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

TOO_OLD = "9b472c35"
"""The release before the previous one."""
STEP = f"Upgrade every member to {PREVIOUS_RELEASE} first, or stop all members"
# No SDK that names its release is too old yet, so today's SDK names an older one.
APPLICATION = """
import sys, redis
from rendezvous_raft import RendezvousContext, use_context
from rendezvous_raft.client import transport
transport.CHANNEL_OPTIONS = (("grpc.primary_user_agent", "rendezvous-raft/0.10.0"),)
primary, replica = map(redis.from_url, sys.argv[1:])
with use_context(RendezvousContext.decode("1;r=from-a-caller;v=5")):
    primary.set("of-an-old-sdk", "written")
    print(replica.get("of-an-old-sdk").decode())
"""


@pytest.fixture
def nodes(tmp_path):
    three = [Node(tmp_path, name) for name in ("n1", "n2", "n3")]
    members = [f'[[members]]\n{node.entry}raft_address = "{free_address()}"\n' for node in three]
    for node in three:
        node.configure("[limits]\nopen_ttl_ms = 3000\n" + "".join(members))
    return three


@pytest.fixture
def stack(nodes):
    with ExitStack() as processes:
        yield processes


def start_without_third(stack, nodes, version):
    """Follows docs/recovery.md, "A new cluster does not start"."""
    for node in nodes[:2]:
        stack.enter_context(node.run(version))
    for node in nodes[:2]:
        until_sync(lambda node=node: "waiting for n3" in page(node), f"{node.name} lacks only n3")
    CURRENT.command(f"cluster init --without n3 --yes --endpoints {nodes[0].grpc}")
    for node in nodes[:2]:
        node.wait_until_ready()


def page(node):
    return (node.get("/statusz") or b"").decode()


def wait_for_version(nodes, version):
    def is_active():
        return {node.status()["commands"]["version"] for node in nodes} == {version}

    until_sync(is_active, f"version {version} of the commands")


def has_expired(client, request_id):
    try:
        client.describe_request(request_id)
    except RequestExpired:
        return True
    return False


def test_a_new_cluster_without_one_member_runs_by_the_newest_rules(stack, nodes):
    start_without_third(stack, nodes, CURRENT)
    with Client(nodes[0].grpc, timeout=PATIENCE_S) as client:
        client.register_branch("posts", request_id="monitored", regions=["eu"])
        client.register_branch("jobs", request_id="later", monitored=False)
        until_sync(lambda: has_expired(client, "later"), "the end of open_ttl_ms")
        assert not has_expired(client, "monitored")
    wait_for_version(nodes[:2], COMMAND_VERSION)
    stack.enter_context(nodes[2].run(CURRENT))
    nodes[2].wait_until_ready()
    wait_for_version(nodes, COMMAND_VERSION)


def test_an_upgrade_ends_although_a_member_has_never_joined(stack, nodes, released):
    start_without_third(stack, nodes, released(PREVIOUS))
    with Client([node.grpc for node in nodes[:2]], timeout=PATIENCE_S) as client:
        wait_for_version(nodes[:2], STORE.command_version_min)
        for node in nodes[:2]:
            node.stop()
            stack.enter_context(node.run(CURRENT))
            node.wait_until_ready()
            client.register_branch("posts", request_id=f"after-{node.name}", regions=["eu"])
        wait_for_version(nodes[:2], COMMAND_VERSION)
        assert not has_expired(client, "after-n2")
    third = nodes[2]
    stack.enter_context(third.run(released(PREVIOUS)))
    if STORE.command_version_min < COMMAND_VERSION:
        until_sync(lambda: f"upgrade n3 to {RELEASE}" in page(nodes[0]), "n1 names the step")
        assert third.get("/readyz") is None
        third.stop()
        stack.enter_context(third.run(CURRENT))
    third.wait_until_ready()
    wait_for_version(nodes, COMMAND_VERSION)


def test_members_that_are_too_old_are_refused_and_their_data_opens(stack, nodes, released):
    first, *others = nodes
    for node in nodes:
        stack.enter_context(node.run(released(TOO_OLD)))
    for node in nodes:
        node.wait_until_ready()
    with Client([node.grpc for node in nodes], timeout=PATIENCE_S) as client:
        first.stop()
        stack.enter_context(first.run(CURRENT))
        for node in nodes:
            until_sync(lambda node=node: STEP in page(node), f"{node.name} names the upgrade step")
        assert first.get("/readyz") is None
        assert STEP in asyncio.run(check_health(Target(first.grpc))).answers[0].problem
        with Client([node.grpc for node in others], timeout=PATIENCE_S) as majority:
            majority.register_branch("posts", request_id="meanwhile", regions=["eu"])
        for node in others:
            node.stop()
        for node in others:
            stack.enter_context(node.run(CURRENT))
        for node in nodes:
            node.wait_until_ready()
        wait_for_version(nodes, COMMAND_VERSION)
        assert len(client.describe_request("meanwhile").branches) == 1


def test_an_application_with_a_refused_sdk_fails_open(tmp_path, redis_server, monkeypatch):
    def rendezvous(*arguments):
        command = [sys.executable, "-m", "rendezvous_raft", *arguments]
        done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stderr
        return done

    # Another name of the primary stands in for a replica.
    urls = redis_server.url, redis_server.url.replace("127.0.0.1", "localhost")
    node = Node(tmp_path / "node")
    with node.run(CURRENT):
        node.wait_until_ready()
        monkeypatch.setenv("RENDEZVOUS_ENDPOINTS", node.grpc)
        rendezvous("init", *urls, "--service", "shop")
        done = rendezvous("run", "--", sys.executable, "-c", APPLICATION, *urls)
    assert done.stdout == "written\n"
    assert f"Upgrade the application or monitor to {RELEASE}" in done.stderr


def test_applications_of_both_releases_can_share_newly_generated_rules(released, tmp_path):
    init = sys.executable, "-m", "rendezvous_raft", "init", "--standalone", "redis://127.0.0.1:1"
    subprocess.run(init, cwd=tmp_path, check=True)
    rules, program = tmp_path / "rendezvous-rules.toml", (sys.executable, "-c", "print(1)")
    assert released(PREVIOUS).answer("-m", "rendezvous_raft", "run", "--rules", rules, *program)
