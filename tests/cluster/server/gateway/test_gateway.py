"""A gateway in front of a real node answers as the node does."""

from __future__ import annotations

import asyncio
import json
import signal
import sys
from contextlib import aclosing
from types import SimpleNamespace

import grpc
import pytest
from click.testing import CliRunner
from google.protobuf.duration_pb2 import Duration
from routing_world import failure_of, id_in, metric, page, registration, waits_at
from support.waiting import until

from rendezvous_raft import Ending, InvalidArgument, SubscriptionEventKind
from rendezvous_raft._proto.rendezvous.v1 import metadata_service_pb2 as pb
from rendezvous_raft.base.settings.loader import ConfigError
from rendezvous_raft.cluster.server.gateway.settings import GatewayConfig
from rendezvous_raft.operations.cli.app import app


@pytest.mark.usefixtures("patient_attempts")
async def test_unary_calls_reach_the_node_on_one_stream(world):
    node = await world.node()
    gateway = await world.gateway(node)
    stub = world.stub(gateway)
    answers = await asyncio.gather(*(stub.RegisterBranch(registration()) for _ in range(50)))
    assert len({(one.request_id, one.branch_id) for one in answers}) == 50
    assert {one.cluster_identity for one in answers} == {node.node.cluster_identity}
    assert await metric(node, "grpc_server_started_total", "MetadataService") == 1
    assert await metric(node, "grpc_server_handled_total", '"RegisterBranch"') == 50
    assert await metric(gateway, "gateway_calls_total", 'shard="home"') == 50


async def test_commands_for_all_shards_do_not_pass_over_those_behind_a_gateway(world, tmp_path):
    home, _ = await world.shards("s2")
    gateway = await world.gateway(home)
    await world.stub(gateway).RegisterBranch(registration(request_id := id_in("s2")))

    def command(*words):
        words += ("--endpoints", gateway.grpc_address, "-o", "json")
        return asyncio.to_thread(CliRunner().invoke, app, words)

    for words in (
        ("check", "health"),
        ("cluster", "status"),
        ("snapshot", "save", str(tmp_path / "backup")),
    ):
        result = await command(*words)
        assert (result.exit_code, "this is a gateway" in result.output) == (2, True), result.output
    shown = json.loads((await command("request", "show", request_id, "--all-nodes")).stdout)
    assert shown["request_id"] == request_id


async def test_a_lean_description_passes_a_gateway_and_another_shard(world):
    # semantics: Q1
    home, _ = await world.shards("s2")
    gateway = await world.gateway(home)
    await world.stub(gateway).RegisterBranch(registration(request_id := id_in("s2"), "b"))
    asked = {"request_id": request_id, "scope": {}, "refuse_if_cut_off": True}
    for entrance in gateway, home:
        for lean in False, True:
            request = pb.DescribeRequestRequest(**asked, lean=lean)
            found = await world.stub(entrance).DescribeRequest(request)
            assert (found.branches[0].branch_id, found.HasField("expires_in")) == ("b", not lean)
        described = await world.sdk(entrance).describe_request(request_id, lean=True)
        assert (described.branches[0].branch_id, described.answered_at) == ("b", None)


async def test_a_close_by_hand_keeps_its_mark_on_the_way_to_its_shard(world):
    # semantics: Q1.2
    home, _ = await world.shards("s2")
    client, request_id = world.sdk(await world.gateway(home)), id_in("s2")
    await client.register_branch("s", regions=["eu", "us"], branch_id="b", request_id=request_id)
    await client.close_branch("b", "eu", by_hand=True)
    await client.close_branch("b", "us")
    (branch,) = (await client.describe_request(request_id)).branches
    assert [part.ending for part in branch.regions] == [Ending.BY_HAND, None]


async def test_an_idempotency_key_gives_the_ids_that_a_node_gives(world):
    node = await world.node()
    key = [("rendezvous-idempotency-key", "order-7")]
    first = await world.stub(node).RegisterBranch(registration(), metadata=key)
    again = await world.stub(await world.gateway(node)).RegisterBranch(registration(), metadata=key)
    assert again.already_existed
    assert (again.request_id, again.branch_id) == (first.request_id, first.branch_id)


async def test_errors_pass_through(world):
    node = await world.node()
    direct, through = world.stub(node), world.stub(await world.gateway(node))
    await direct.RegisterBranch(registration("r", "b"))
    calls = [
        ("RegisterBranch", registration("other", "b")),
        ("RegisterBranch", registration("no spaces", "c")),
        ("RegisterBranch", pb.RegisterBranchRequest()),
        ("CloseBranch", pb.CloseBranchRequest(close=pb.CloseSpec(branch_id="b", region="mars"))),
        ("WaitRequest", pb.WaitRequestRequest(request_id="unknown")),
        ("WaitRequest", pb.WaitRequestRequest(request_id="r", timeout=Duration(seconds=-1))),
        ("CheckRequest", pb.CheckRequestRequest(request_id="r", cluster_identity=7)),
        ("DescribeRequest", pb.DescribeRequestRequest(request_id="unknown")),
    ]
    for name, request in calls:
        expected, found = [await failure_of(getattr(s, name)(request)) for s in (direct, through)]
        # The clients of a gateway cannot use the leader, and each refused write has a revision.
        del expected[2]["rendezvous-leader"], expected[2]["rendezvous-leader-address"]
        revisions = [int(one[2].pop("rendezvous-revision")) for one in (expected, found)]
        assert found == expected
        assert revisions == sorted(revisions)


@pytest.mark.parametrize("ending", ["cancellation", "deadline"])
async def test_a_wait_ends_at_the_node_when_its_caller_leaves(world, ending):
    node = await world.node()
    stub = world.stub(await world.gateway(node))
    await stub.RegisterBranch(registration("r"))
    timeout = 1 if ending == "deadline" else None
    wait = stub.WaitRequest(pb.WaitRequestRequest(request_id="r"), timeout=timeout)
    if ending == "deadline":
        assert (await failure_of(wait))[0] is grpc.StatusCode.DEADLINE_EXCEEDED
    else:
        await until(lambda: waits_at(node) == 1)
        wait.cancel()
    await until(lambda: waits_at(node) == 0)


async def test_the_sdk_and_a_subscription_work_through_a_gateway(world):
    node = await world.node()
    client = world.sdk(await world.gateway(node))
    async with aclosing(client.subscribe("posts")) as events:
        assert (await anext(events)).kind is SubscriptionEventKind.SYNCED
        with client.request():
            branch = await client.register_branch("posts", regions=["eu"])
            assert (await anext(events)).branch_id == branch.branch_id
            assert (await client.wait_request(timeout=0)).timed_out
            wait = asyncio.create_task(client.wait_request())
            await until(lambda: waits_at(node) == 1)
            await client.close_branch(branch.branch_id, "eu")
            assert (await wait).prevented_inconsistency
    assert await client.list_services() == {"posts": ("eu",)}
    with pytest.raises(InvalidArgument, match="this is a gateway"):
        await client.take_snapshot()


async def test_a_gateway_fails_over_and_is_not_ready_without_nodes(world):
    first, second = await world.node(), await world.node()
    gateway = await world.gateway(first, second)
    stub = world.stub(gateway)
    await until(lambda: gateway.ready().ok)
    await first.close()
    answer = await stub.RegisterBranch(registration())
    assert answer.cluster_identity == second.node.cluster_identity
    await second.close()
    await until(lambda: not gateway.ready().ok)
    status, _, metadata = await failure_of(stub.RegisterBranch(registration()))
    assert (status, metadata["rendezvous-definite"]) == (grpc.StatusCode.UNAVAILABLE, "true")
    assert [(await page(gateway, path))[0] for path in ("/readyz", "/livez")] == [503, 200]
    hosts = "localhost", "news.example"
    assert [(await page(gateway, "/statusz", Host=one))[0] for one in hosts] == [200, 403]


@pytest.mark.slow
async def test_sigterm_ends_waits_and_lets_writes_finish(world):
    node = await world.node()
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "rendezvous_raft", "gateway", "--endpoints", node.grpc_address),
        *("--grpc-address", "127.0.0.1:0", "--http-address", "127.0.0.1:0"),
        *("--drain-timeout-s", "1m"),
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
    )
    try:
        while b"gateway_started" not in (line := await process.stdout.readline()):
            assert line
        gateway = SimpleNamespace(**json.loads(line))
        stub = world.stub(gateway)
        await stub.RegisterBranch(registration("r"))
        wait = stub.WaitRequest(pb.WaitRequestRequest(request_id="r"))
        late = pb.CloseSpec(branch_id="late", region="eu")
        close = stub.CloseBranch(
            pb.CloseBranchRequest(close=late, await_registration=Duration(seconds=25))
        )

        async def both_have_arrived():
            return await metric(gateway, "gateway_calls_in_progress") == 2

        await until(both_have_arrived)
        process.send_signal(signal.SIGTERM)
        assert (await failure_of(wait))[2]["rendezvous-code"] == "draining"
        assert (await page(gateway, "/readyz"))[0] == 503
        await world.stub(node).RegisterBranch(registration("r", "late"))
        assert (await close).closed
        assert await process.wait() == 0
    finally:
        if process.returncode is None:
            process.kill()
        await process.communicate()


@pytest.mark.parametrize(
    ("settings", "problem"),
    [
        ({"endpoints": None}, "endpoints: "),
        ({"endpoints": "nowhere"}, "must be host:port"),
        ({"endpoints": "127.0.0.1:7700"}, "is the gateway itself"),
        ({"grpc_address": "192.0.2.1:7700"}, "insecure=true"),
        ({"grpc_tls_cert": "gateway.pem"}, "set all or none"),
    ],
)
def test_wrong_settings_are_named(settings, problem):
    with pytest.raises(ConfigError, match=problem):
        GatewayConfig.load(None, {"endpoints": "127.0.0.1:7600", **settings})


async def test_a_gateway_refuses_waits_beyond_its_memory(world, monkeypatch):
    monkeypatch.setattr("rendezvous_raft.cluster.server.gateway.process.free_bytes", lambda: 80_000)
    monkeypatch.setattr("rendezvous_raft.cluster.server.gateway.process.LEFT_MIN", 0)
    stub = world.stub(await world.gateway(await world.node()))
    branch = await stub.RegisterBranch(registration())
    wait = pb.WaitRequestRequest(request_id=branch.request_id, timeout={"seconds": 1})
    for _ in range(2):
        codes = await asyncio.gather(*(stub.WaitRequest(wait).code() for _ in range(2)))
        assert sorted(code.name for code in codes) == ["OK", "RESOURCE_EXHAUSTED"]
