"""What operators, and clients without the SDK, see of a node that sheds load."""

from __future__ import annotations

import json
import re
from dataclasses import replace

import aiohttp
import grpc.aio
import pytest
from routing_world import failure_of, page
from support.waiting import until

from rendezvous_raft._proto.compat import main_pb2, words23_pb2
from rendezvous_raft._proto.rendezvous.v1 import metadata_service_pb2 as pb
from rendezvous_raft.cluster.node.rate_limits import STEP_S
from rendezvous_raft.errors import Overloaded

BRANCH = {"service": "batch", "regions": ["eu"]}


@pytest.fixture
async def node(world):
    """A node whose memory the service `batch` has nearly filled."""
    node = await world.node(
        limits={"state_bytes_max": 850_000},
        compat_main_address="127.0.0.1:0",
        compat_words23_address="127.0.0.1:0",
    )
    stub, now_s = world.stub(node), node.node.clock.monotonic_s
    await stub.RegisterBranches(pb.RegisterBranchesRequest(branches=[BRANCH] * 1_000))
    weighed_s = now_s() + STEP_S
    await until(lambda: now_s() > weighed_s, "the next step of the admission control")
    _, message, _ = await failure_of(stub.RegisterBranch(pb.RegisterBranchRequest(branch=BRANCH)))
    assert "batch is among its heaviest" in message
    return node


@pytest.mark.usefixtures("patient_attempts")
async def test_a_shed_call_leaves_no_frames_of_the_sdk_to_the_garbage_collector(world, node):
    with pytest.raises(Overloaded) as refused:
        await world.sdk(node).register_branch("batch", request_id="r", regions=["eu"], timeout=1.9)
    assert refused.value.retry_after == 1
    frames = {entry.name for entry in refused.traceback}
    assert "register_branch" in frames
    assert not frames & {"send", "retry", "after"}


async def test_the_status_names_the_service_and_the_node_stays_ready(world, node):
    status = await world.sdk(node).cluster_status()
    assert (status.shed_services, status.ready) == ({"batch": "memory"}, True)
    assert hash(status) == hash(replace(status))
    assert json.loads((await page(node, "/statusz"))[1])["shed_services"] == {"batch": "memory"}
    (warning,) = json.loads((await page(node, "/console/cluster"))[1])["warnings"]
    assert warning.endswith("refuses registrations of batch")
    counter = r'^rendezvous_registrations_shed_total{.*cause="memory".*service="batch".*} 1\.0$'
    assert re.search(counter, (await page(node, "/metrics"))[1], re.MULTILINE)
    assert [(await page(node, path))[0] for path in ("/readyz", "/livez")] == [200, 200]


@pytest.mark.usefixtures("patient_attempts")
@pytest.mark.parametrize("through_gateway", [False, True])
async def test_json_and_grpc_clients_get_the_pause(world, node, through_gateway):
    process = await world.gateway(node) if through_gateway else node
    url = f"http://{process.http_address}/v1/RegisterBranch"
    async with aiohttp.request("POST", url, json={"branch": BRANCH}) as response:
        assert (response.status, response.headers["Retry-After"]) == (503, "1")
        assert (await response.json())["details"]["retry_after_ms"] == "1000"
    async with aiohttp.request("POST", url, json={"unknown": 1}) as response:
        assert (response.status, response.headers.get("Retry-After")) == (400, None)
    call = world.stub(process).RegisterBranch(pb.RegisterBranchRequest(branch=BRANCH))
    _, _, trailers = await failure_of(call)
    assert trailers["rendezvous-retryable"] == "true"
    assert trailers["rendezvous-detail-retry_after_ms"] == "1000"
    assert trailers["grpc-retry-pushback-ms"] == "1000"


@pytest.mark.parametrize("wire", ["main", "words23"])
async def test_a_compat_port_refuses_with_the_status_that_its_clients_retry(node, wire):
    messages = {"main": main_pb2, "words23": words23_pb2}[wire]
    request = messages.RegisterBranchMessage(rid="r", service="batch").SerializeToString()
    address = node.compat_addresses[f"compat_{wire}_address"]
    async with grpc.aio.insecure_channel(address) as channel:
        call = channel.unary_unary("/rendezvous.ClientService/RegisterBranch")(request)
        code, _, trailers = await failure_of(call)
    assert code is grpc.StatusCode.UNAVAILABLE
    assert trailers["rendezvous-detail-retry_after_ms"] == "1000"
