"""A revoked or expired certificate ends what is open, and no write looks failed because of it."""

from __future__ import annotations

import asyncio
import time
from types import SimpleNamespace

import grpc
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc
from support.waiting import until
from test_close_rights import Lag, parked

from rendezvous_raft import RendezvousError, Unauthenticated
from rendezvous_raft._proto.compat import main_pb2
from rendezvous_raft._proto.rendezvous.v1 import metadata_service_pb2 as pb
from rendezvous_raft.cluster.server.access import control


async def code_at_end(call):
    with pytest.raises(grpc.aio.AioRpcError) as caught:  # noqa: PT012
        while await call.read() is not grpc.aio.EOF:
            pass
    return caught.value.code()


@pytest.mark.parametrize(("cause", "mode"), [("revoked", "off"), ("expired", "enforce")])
async def test_open_calls_end_and_later_calls_are_refused(secured, monkeypatch, cause, mode):
    monkeypatch.setattr(control, "REVIEW_INTERVAL_S", 0.01)
    await secured.start(authorization=mode)
    channel, stub = secured.channel("operator"), secured.stub("operator")
    app = await secured.sdk("operator")
    await app.register_branch("posts", regions=["eu"], request_id="r")
    compat = secured.channel("operator", secured.server.compat_addresses["compat_main_address"])
    streams = [
        stub.Subscribe(pb.SubscribeRequest(service="posts", region="eu")),
        stub.WatchRequest(pb.WatchRequestRequest(request_id="r")),
        health_pb2_grpc.HealthStub(channel).Watch(health_pb2.HealthCheckRequest()),
        compat.unary_stream("/rendezvous.ClientService/Subscribe")(
            main_pb2.SubscribeMessage(service="posts", region="eu").SerializeToString()
        ),
        stub.Execute(),
    ]
    item = pb.ExecuteItem(check_request=pb.CheckRequestRequest(request_id="r"))
    await streams[-1].write(pb.ExecuteRequest(items=[item]))
    for stream in streams:
        await stream.read()
    alone = await secured.sdk("operator", pipeline=False)
    waits = [await parked(secured, one.wait_request("r", timeout=50)) for one in (app, alone)]
    bystander = await parked(secured, (await secured.sdk("client")).wait_request("r", timeout=50))

    if cause == "revoked":
        authority = secured.authority
        authority.revoke([authority.serial_of(secured.issued["operator"].certificate)])
    else:
        monkeypatch.setattr(control, "time", SimpleNamespace(time=lambda: time.time() + 2 * 86_400))

    assert {await code_at_end(stream) for stream in streams} == {grpc.StatusCode.UNAUTHENTICATED}
    for call in (*waits, app.register_request("later"), alone.register_request("later")):
        with pytest.raises(Unauthenticated, match=f"operator with .* is {cause}"):
            await call
    assert "later" not in secured.state.requests
    assert not secured.node.statistics().subscribers
    if cause == "revoked":
        assert not bystander.done()
        assert secured.node.statistics().waits_in_progress == 1
    bystander.cancel()
    await asyncio.gather(bystander, return_exceptions=True)
    assert cause in (await secured.audit_lines())[0]["reason"]


async def test_a_unary_write_in_progress_does_not_look_failed(secured):
    await secured.start()
    app = await secured.sdk("client", pipeline=False)
    lag = Lag(secured.node.replicator)
    write = asyncio.create_task(app.register_request("r"))
    await until(lambda: secured.node.statistics().proposals_in_flight)
    await secured.revoke("client")
    with pytest.raises(RendezvousError, match="revoked") as caught:
        await write
    assert not caught.value.definite
    lag.end()
    await until(lambda: "r" in secured.state.requests)


async def test_each_begun_item_of_execute_gets_a_true_result(secured):
    await secured.start()
    close = pb.CloseBranchRequest(close=pb.CloseSpec(branch_id="b", region="eu"))
    close.await_registration.FromSeconds(20)
    items = [
        pb.ExecuteItem(sequence=1, close_branch=close),
        pb.ExecuteItem(sequence=2, register_request=pb.RegisterRequestRequest(request_id="r")),
    ]
    lag, stream = Lag(secured.node.replicator), secured.stub("operator").Execute()
    await stream.write(pb.ExecuteRequest(items=items))
    await until(lambda: secured.node.statistics().proposals_in_flight)
    await secured.revoke("operator")
    (blocked,) = (await stream.read()).results
    assert (blocked.sequence, blocked.failure.code, blocked.failure.definite) == (
        1,
        "unknown",
        False,
    )
    lag.end()
    assert (await stream.read()).results[0].register_request.created
    assert await code_at_end(stream) is grpc.StatusCode.UNAUTHENTICATED


async def test_a_damaged_list_leaves_the_last_one_in_force(secured):
    await secured.start()
    await secured.revoke("client")
    secured.authority.revocation_file.write_text("damaged")
    await secured.server.access.review()
    with pytest.raises(Unauthenticated):
        await (await secured.sdk("client")).register_request("r")
    assert (await (await secured.sdk("client-2")).register_request("r")).created
    assert "tls_revocations_unusable 1.0" in await secured.metrics()


@pytest.mark.parametrize("setting", ["grpc_tls_crl", "audit_log"])
async def test_a_node_does_not_start_without_its_files(secured, setting):
    with pytest.raises(OSError, match=f"^{setting}: .*missing"):
        await secured.start(**{setting: secured.directory / "missing" / "file"})
