"""A node refuses an SDK that names a release before the previous one, and no other caller."""

from __future__ import annotations

import grpc
import pytest
from front_end import failure_of

from rendezvous_raft import AsyncClient
from rendezvous_raft._proto.rendezvous.v1 import admin_service_pb2 as admin_pb
from rendezvous_raft._proto.rendezvous.v1 import metadata_service_pb2 as pb
from rendezvous_raft.errors import Unavailable
from rendezvous_raft.protocol import compatibility
from rendezvous_raft.protocol.compatibility import PREVIOUS_RELEASE, RELEASE


def channel_of(front, agent):
    options = [("grpc.primary_user_agent", agent)]
    return grpc.aio.insecure_channel(str(front.server.grpc_address), options)


@pytest.mark.parametrize(
    "agent",
    [
        "",  # the SDKs up to 0.10.0, and stubs for Python
        "grpc-go/1.64.0",
        "grpc-java-netty/1.68.1",
        "grpc-node-js/1.14.0",
        "grpcurl/v1.9.1 grpc-go/1.61.0",
        "tonic/0.9.2",
        "my-rendezvous-raft/0.1.0",
        "rendezvous-raft/dev",
        f"rendezvous-raft/{PREVIOUS_RELEASE}",
        "rendezvous-raft/1.0.0",
    ],
)
async def test_a_caller_is_served_unless_it_says_that_it_is_too_old(front, agent):
    """A Python channel with the user agent of each client stands in for it."""
    async with channel_of(front, agent) as channel:
        status = await type(front.admin)(channel).GetClusterStatus(
            admin_pb.GetClusterStatusRequest()
        )
    assert status.name == "n1"


async def test_the_refusal_names_the_upgrade_step_and_changes_nothing(front):
    async with channel_of(front, "rendezvous-raft/0.9.0") as channel:
        stub = type(front.stub)(channel)
        calls = (
            stub.RegisterRequest(pb.RegisterRequestRequest(request_id="r")),
            stub.Subscribe(pb.SubscribeRequest(service="s", region="eu")).read(),
            # grpc.aio loses the status if a write races with the end of its call.
            stub.Execute().read(),
        )
        for call in calls:
            failure = await failure_of(call)
            assert failure.code() is grpc.StatusCode.UNAVAILABLE
            assert f"Upgrade the application or monitor to {RELEASE}" in failure.details()
    assert not front.node.calls


@pytest.mark.usefixtures("patient_attempts")
async def test_a_later_node_recognises_this_sdk(front, monkeypatch):
    monkeypatch.setattr(compatibility, "PREVIOUS_RELEASE", "99.0.0")
    async with AsyncClient(str(front.server.grpc_address)) as client:
        with pytest.raises(Unavailable, match=f"the caller runs Rendezvous {RELEASE}"):
            await client.cluster_status(timeout=0.3)
