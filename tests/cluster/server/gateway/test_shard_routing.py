"""Every call reaches the shard of its request: from the SDK, through a node, through a gateway."""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import aclosing

import pytest
from google.protobuf.duration_pb2 import Duration
from routing_world import failure_of, id_in, metric, registration, waits_at
from support.waiting import until

from rendezvous_raft import (
    AsyncClient,
    BranchNotFound,
    Client,
    CloseSpec,
    InvalidArgument,
    OutcomeUnknown,
    Status,
    SubscriptionEventKind,
    Unavailable,
    VisibilityUnknown,
    current_context,
    use_context,
)
from rendezvous_raft._proto.rendezvous.v1 import metadata_service_pb2 as pb
from rendezvous_raft.client._policy import CallKind
from rendezvous_raft.client.relay import OneRound
from rendezvous_raft.client.shard_admin import ShardAdmin
from rendezvous_raft.errors import WrongShard
from rendezvous_raft.instrument.request import incoming
from rendezvous_raft.protocol.shard_map import is_generated, shard_of
from rendezvous_raft.types import identity_text

NAMES = ("home", "s2", "s3")


def identity(server):
    return identity_text(server.node.cluster_identity)


def shards_of_new_requests(client, count=200):
    return Counter(shard_of(client.request().request_id) for _ in range(count))


async def post(client, request_id=None, **options):
    """Returns the context of a new request with one branch, and the id of that branch."""
    with client.request(request_id):
        branch = await client.register_branch("posts", regions=["eu"], **options)
        return current_context(), branch.branch_id


@pytest.mark.parametrize("pipeline", [True, False])
async def test_the_sdk_spreads_requests_and_calls_their_shards_itself(world, pipeline):
    nodes = await world.shards("s2", "s3")
    client = world.sdk(nodes[0], pipeline=pipeline)
    await post(client)  # its answer brings the map
    assert shards_of_new_requests(client).keys() == set(NAMES)
    for name, node in zip(NAMES, nodes, strict=True):
        context, branch_id = await post(client, id_in(name))
        assert context.cluster_identity == identity(node)
        with use_context(context):
            assert (await client.wait_request(timeout=0)).timed_out
            await client.close_branch(branch_id, "eu", request_id=context.request_id)
            assert not (await client.wait_request()).timed_out
            assert len((await client.describe_request()).branches) == 1
    assert [await metric(node, "forwarded_calls_total") for node in nodes] == [0, 0, 0]
    await world.admin.drain("s2")
    await post(client, "at-home")
    assert shards_of_new_requests(client).keys() == {"home", "s3"}


@pytest.mark.parametrize("pipeline", [True, False])
async def test_the_synchronous_client_and_instrumented_code_spread_requests(world, pipeline):
    home, _ = await world.shards("s2")
    with Client(home.grpc_address, pipeline=pipeline) as client:
        incoming.use_shards_of(client)
        world.stack.callback(incoming._routers.clear)
        await asyncio.to_thread(client.register_request)
        assert shards_of_new_requests(client).keys() == {"home", "s2"}
        assert {shard_of(incoming.new_request().request_id) for _ in range(99)} == {"home", "s2"}


async def test_a_blocking_client_that_only_reads_soon_calls_the_shard_itself(world):
    home, s2 = await world.shards("s2")
    context, _ = await post(world.sdk(s2), id_in("s2"))
    with Client(home.grpc_address, region="eu") as reader, use_context(context):
        for _ in range(5):
            assert (await asyncio.to_thread(reader.check_request)).status is Status.OPEN
    assert await metric(home, "forwarded_calls_total") == 1


async def test_every_node_and_a_gateway_answer_for_every_shard(world):
    nodes = await world.shards("s2", "s3")
    for entry in (*nodes, await world.gateway(nodes[0])):
        stub = world.stub(entry)
        for name, owner in zip(NAMES, nodes, strict=True):
            asked = {"request_id": id_in(name)}
            branch = await stub.RegisterBranch(registration(asked["request_id"]))
            assert branch.cluster_identity == owner.node.cluster_identity
            asked |= {"min_revision": branch.revision, "cluster_identity": branch.cluster_identity}
            watch = stub.WatchRequest(pb.WatchRequestRequest(**asked))
            assert (await watch.read()).description.branches_open == 1
            watch.cancel()
            wait = stub.WaitRequest(pb.WaitRequestRequest(**asked))
            await until(lambda owner=owner: waits_at(owner) == 1)
            # The other shards do not keep the answer back while they await the registration.
            close = pb.CloseBranchRequest(
                close=pb.CloseSpec(branch_id=branch.branch_id, region="eu"),
                await_registration=Duration(seconds=25),
            )
            closed = await stub.CloseBranch(close, timeout=20)
            assert (closed.closed, closed.cluster_identity) == (True, branch.cluster_identity)
            assert (await wait).prevented_inconsistency


async def test_a_gateway_spreads_requests_and_keeps_its_clients(world):
    nodes = await world.shards("s2")
    gateway = await world.gateway(nodes[0])
    await until(lambda: gateway.ready().ok)
    stub, client = world.stub(gateway), world.sdk(gateway)
    answers = await asyncio.gather(*(stub.RegisterBranch(registration()) for _ in range(40)))
    assert {shard_of(one.request_id) for one in answers} == {"home", "s2"}
    assert all(is_generated(one.branch_id) for one in answers)
    await post(client)
    assert shards_of_new_requests(client).keys() == {"home", "s2"}
    before = await metric(gateway, "gateway_calls_total", '"s2"')
    await post(client, id_in("s2"))
    assert await metric(gateway, "gateway_calls_total", '"s2"') == before + 1
    assert await metric(nodes[0], "forwarded_calls_total") == 0


async def test_no_answer_gives_a_context_the_identity_of_another_shard(world):
    home, s2 = await world.shards("s2")
    client = world.sdk(home)
    other, branch_id = await post(client, id_in("home"))
    with client.request(id_in("s2")):
        await client.cluster_status()
        await client.list_requests()
        await client.check_request(other.request_id)
        await client.close_branch(branch_id, "eu")
        await client.register_branch("posts", request_id=other.request_id)
        assert (current_context().cluster_identity, current_context().min_revision) == ("", 0)
        await client.register_branch("posts", regions=["eu"], branch_id="b")
        assert current_context().cluster_identity == identity(s2)
        assert len([one async for one in client.iter_requests()]) == 2
    await s2.close()
    single = await world.node()  # like a node that has not got its first map yet
    for node in (home, single):
        _, _, metadata = await failure_of(
            world.stub(node).RegisterBranch(registration(id_in("s2")))
        )
        assert not {"rendezvous-cluster-identity", "rendezvous-revision"} & metadata.keys()


async def test_a_close_is_not_found_only_if_every_shard_says_so(world):
    nodes = await world.shards("s2", "s3")
    client = world.sdk(nodes[0])
    closes = [CloseSpec((await post(client, id_in(name)))[1], "eu") for name in NAMES]
    answer = await client.close_branches([*closes[:2], CloseSpec("unknown", "eu")])
    assert [one.closed for one in answer.results] == [True, True, False]
    assert isinstance(answer.results[2].failure, BranchNotFound)
    assert (answer.revision, answer.cluster_identity) == (0, "")
    await nodes[2].close()
    for entry in nodes[:2]:
        answer = await world.sdk(entry).close_branches(closes[1:])
        assert answer.results[0].already_closed
        assert isinstance(answer.results[1].failure, Unavailable)


async def is_open(client, context):
    return (await client.wait_request(context.request_id, timeout=0)).timed_out


async def test_a_close_without_a_request_never_closes_two_with_the_same_branch_id(world):
    nodes = await world.shards("s2", "s3")
    client = world.sdk(nodes[0])
    duplicates = [(await post(client, id_in(name), branch_id="b"))[0] for name in ("home", "s3")]
    for entry in (*nodes, await world.gateway(nodes[0])):
        close = pb.CloseBranchRequest(close={"branch_id": "b", "region": "eu"})
        _, message, metadata = await failure_of(world.stub(entry).CloseBranch(close))
        assert "2 requests use the branch id b (in home, s3)" in message
        assert metadata["rendezvous-retryable"] == "false"
    ids = [(await post(client, id_in("s2"), branch_id=one))[1] for one in ("c", None)]
    answer = await client.close_branches([CloseSpec(one, "eu") for one in ("b", *ids, "?!")])
    assert [one.closed for one in answer.results] == [False, True, True, False]
    assert [await is_open(client, one) for one in duplicates] == [True, True]
    await client.close_branch("b", "eu", request_id=duplicates[1].request_id)
    with pytest.raises(InvalidArgument, match="must name one"):  # it may be a retry of that close
        await client.close_branch("b", "eu")
    assert [await is_open(client, one) for one in duplicates] == [True, False]


async def test_an_expired_duplicate_counts_after_the_last_shard_has_retired(world):
    home, s2 = await world.shards("s2")
    client, state = world.sdk(home), s2.node.replicator.machine.state
    context, _ = await post(client, "at-home", branch_id="b")
    state.expired_branches.add(["b"], state.time_ms)
    await world.admin.retire("s2")
    with pytest.raises(InvalidArgument, match="must name one"):
        await client.close_branch("b", "eu")
    assert await is_open(client, context)


async def test_a_close_of_a_chosen_id_needs_the_answer_of_every_shard(world):
    home, s2, s3 = await world.shards("s2", "s3")
    client = world.sdk(home)
    context, _ = await post(client, id_in("s2"), branch_id="b")
    await s3.close()
    for entry in (home, s2):  # the second one falls back to the home shard
        (result,) = (await world.sdk(entry).close_branches([CloseSpec("b", "eu")])).results
        assert isinstance(result.failure, Unavailable)
        assert "the shard s3 cannot say" in result.failure.message
    assert await is_open(client, context)
    assert (await client.close_branch("b", "eu", request_id=context.request_id)).closed


async def test_a_close_before_the_registration_releases_no_wait_in_another_shard(world):
    home, s2 = await world.shards("s2")
    client = world.sdk(home)
    closing = asyncio.create_task(client.close_branch("b", "eu", await_registration=25))
    await until(lambda: metric(home, "forwarded_calls_total"))
    for name in ("home", "s2"):
        waited = await client.wait_request(id_in(name), required_branches=["b"], timeout=0)
        assert waited.timed_out
    context, _ = await post(client, id_in("s2"), branch_id="b")
    closed = await closing
    assert (closed.closed, closed.cluster_identity) == (True, identity(s2))
    assert not await is_open(client, context)


@pytest.mark.usefixtures("patient_attempts")
async def test_a_gateway_and_a_node_say_the_same_about_missing_shards(world):
    home, s2 = await world.shards("s2")
    lost, _ = await post(world.sdk(home), id_in("s2"))
    await s2.close()
    await ShardAdmin(AsyncClient, home.grpc_address, timeout_s=0.5).retire("s2", force=True)
    gateway = await world.gateway(home)
    await until(lambda: gateway.ready().ok)
    for entry in (home, gateway):
        with use_context(lost), pytest.raises(VisibilityUnknown) as raised:
            await world.sdk(entry).wait_request()
        assert raised.value.details["cause"] == "shard_lost"
        unknown = pb.WaitRequestRequest(request_id=id_in("s9"))
        _, _, metadata = await failure_of(world.stub(entry).WaitRequest(unknown, timeout=300))
        assert metadata["rendezvous-code"] == WrongShard.code


def test_a_gateway_reports_a_hand_over_before_its_caller_gives_up():
    retries, ends_s = OneRound(["a:1"], awaits_hand_over=True), [0.0]

    def refuse_all():
        attempt, error = retries.first(CallKind.READ, 0, 3, None), WrongShard("")
        while True:
            attempt = retries.after(attempt, error, CallKind.READ, now=ends_s[-1], deadline=3)
            ends_s.append(ends_s[-1] + attempt.pause_s)

    with pytest.raises(WrongShard):
        refuse_all()
    assert 1 < ends_s[-1] < 2.5


async def test_a_node_with_a_stale_map_overlooks_no_shard(world, monkeypatch):
    home, s2 = await world.shards("s2")
    other = await world.add(home, "s3")

    async def lost(*_arguments, **_options):
        pass

    for node in (s2, other):
        monkeypatch.setattr(node.node.shards, "copy_map", lost)
    await world.add(home, "s4")
    context, branch_id = await post(world.sdk(home), id_in("s4"))
    assert (await world.sdk(s2).list_requests()).requests[0].request_id == context.request_id
    assert (await world.sdk(other).close_branch(branch_id, "eu")).closed
    for name in ("s2", "s4"):
        await post(world.sdk(home), id_in(name), branch_id="b")
    with pytest.raises(InvalidArgument, match="in s2, s4"):
        await world.sdk(s2).close_branch("b", "eu")


async def test_a_list_covers_all_shards(world):
    nodes = await world.shards("s2", "s3")
    client = world.sdk(nodes[1])
    ids = [id_in(name) for name in ("home", "home", "home", "s3", "s3")]
    for request_id in ids:
        await client.register_request(request_id)
    assert [one.request_id async for one in client.iter_requests(page_size=2)] == ids
    assert [one.request_id for one in (await client.list_requests(shard="s3")).requests] == ids[3:]
    with pytest.raises(InvalidArgument, match="no shard is named 's4'"):
        await client.list_requests(shard="s4")


async def test_a_subscription_merges_all_shards_and_ends_when_one_joins(world):
    home = await world.node()
    client = world.sdk(home)
    async with aclosing(client.subscribe("posts", observe_only=True)) as events:
        assert (await anext(events)).kind is SubscriptionEventKind.SYNCED
        await world.add(home, "s2")
        with pytest.raises(Unavailable, match="joined or retired"):
            await anext(events)
    listed = {(await post(client, id_in(name)))[1] for name in ("home", "s2")}
    async with aclosing(client.subscribe("posts")) as events:
        assert {(await anext(events)).branch_id for _ in listed} == listed
        assert (await anext(events)).kind is SubscriptionEventKind.SYNCED
        _, branch_id = await post(client, id_in("s2"))
        assert (await anext(events)).branch_id == branch_id


@pytest.mark.slow
async def test_a_subscription_is_never_synced_without_a_shard(world, monkeypatch):
    monkeypatch.setattr("rendezvous_raft.cluster.server.api.routing.BROKEN_S", 1.0)
    home, s2 = await world.shards("s2")
    client = world.sdk(home)
    _, branch_id = await post(client, "at-home")
    await s2.close()
    async with aclosing(client.subscribe("posts")) as events:
        assert (await anext(events)).branch_id == branch_id
        with pytest.raises(Unavailable):
            await anext(events)


@pytest.mark.usefixtures("patient_attempts")
@pytest.mark.parametrize("through_gateway", [False, True])
async def test_other_shards_continue_while_the_home_shard_is_down(world, through_gateway):
    home, *_ = await world.shards("s2", "s3")
    entry = home
    if through_gateway:
        entry = await world.gateway(home)
        await until(lambda: entry.ready().ok)
    client = world.sdk(entry)
    await post(client)
    await home.close()
    with pytest.raises((Unavailable, OutcomeUnknown)):
        await client.register_request("at-home", timeout=0.5)
    assert shards_of_new_requests(client).keys() == {"s2", "s3"}
    for _ in range(6):
        context, branch_id = await post(client)
        assert (await client.close_branch(branch_id, "eu")).closed
        with use_context(context):
            assert not (await client.wait_request()).timed_out
    assert len((await client.shard_map()).shards) == 3


@pytest.mark.parametrize("through_gateway", [False, True])
async def test_a_wait_and_a_stale_map_survive_the_retirement_of_their_shard(world, through_gateway):
    home, s2 = await world.shards("s2")
    entry = await world.gateway(home) if through_gateway else home
    client, idle = world.sdk(entry), world.sdk(entry)
    await post(idle)
    context, branch_id = await post(client, id_in("s2"))
    with use_context(context):
        wait = asyncio.create_task(client.wait_request())
        await until(lambda: waits_at(s2) == 1)
        await world.admin.retire("s2")
        await s2.close()
        await until(lambda: waits_at(home) == 1)
        assert (await idle.check_request()).status is Status.OPEN
        await idle.close_branch(branch_id, "eu", request_id=context.request_id)
        result = await wait
    assert (result.timed_out, result.cluster_identity) == (False, context.cluster_identity)
    await idle.shard_map()
    assert shards_of_new_requests(idle).keys() == {"home"}


async def test_a_client_forgets_the_shards_of_a_cluster_that_was_recreated(world):
    home, _ = await world.shards("s2")
    client = world.sdk(home)
    await post(client)
    await home.close()
    await world.node(grpc_address=home.grpc_address)
    await post(client, "at-home", timeout=30)
    assert shards_of_new_requests(client).keys() == {"home"}
