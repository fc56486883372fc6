"""Behind a gateway, a caller has its own role: no more, and no less."""

from __future__ import annotations

import asyncio
from contextlib import aclosing
from functools import partial

import grpc
import pytest
from support.waiting import until

from rendezvous_raft import AsyncClient, PermissionDenied, Unauthenticated
from rendezvous_raft._proto.rendezvous.v1 import admin_service_pb2 as admin
from rendezvous_raft._proto.rendezvous.v1 import metadata_service_pb2 as pb
from rendezvous_raft._proto.rendezvous.v1.admin_service_pb2_grpc import AdminServiceStub
from rendezvous_raft._proto.rendezvous.v1.metadata_service_pb2_grpc import MetadataServiceStub
from rendezvous_raft.client.shard_admin import ShardAdmin
from rendezvous_raft.cluster.server.api.authorization import CALLER_KEY
from rendezvous_raft.cluster.server.gateway.process import Gateway
from rendezvous_raft.cluster.server.gateway.settings import GatewayConfig
from rendezvous_raft.protocol.ids import IdFactory
from rendezvous_raft.protocol.shard_map import request_id_in

REQUEST = pb.RegisterRequestRequest(request_id="r")


async def start_gateway(secured, certificate="gateway", **settings):
    config = GatewayConfig(
        endpoints=(secured.server.grpc_address,),
        grpc_address="127.0.0.1:0",
        http_address="127.0.0.1:0",
        grpc_tls_cert=secured.issued[certificate].certificate,
        grpc_tls_key=secured.issued[certificate].key,
        grpc_tls_client_ca=secured.authority.file,
        **settings,
    )
    gateway = Gateway(config)
    await gateway.start()
    secured._stack.push_async_callback(gateway.close, at_once=True)
    return gateway


async def sdk(secured, gateway, name, **options):
    client = AsyncClient(gateway.grpc_address, credentials=secured.credentials(name), **options)
    return await secured._stack.enter_async_context(client)


def in_the_name_of(secured, name):
    return [(CALLER_KEY, secured.issued[name].certificate.read_bytes())]


async def assert_denied(call):
    with pytest.raises(grpc.aio.AioRpcError) as raised:
        await call
    assert raised.value.code() is grpc.StatusCode.PERMISSION_DENIED


@pytest.mark.parametrize("pipeline", [True, False])
async def test_each_caller_keeps_its_role(secured, pipeline):
    gateway = await start_gateway(await secured.start())
    client, monitor, other, viewer = [
        await sdk(secured, gateway, name, pipeline=pipeline)
        for name in ("client", "monitor", "other-service", "viewer")
    ]
    await client.register_branch("posts", regions=["eu"], request_id="r", branch_id="b")
    with pytest.raises(PermissionDenied, match="viewer has the role viewer, and calls through"):
        await viewer.register_request("s")
    for caller in (client, other):
        with pytest.raises(PermissionDenied):
            await caller.close_branch("b", "eu")
        with pytest.raises(PermissionDenied):
            await anext(caller.subscribe("posts", "eu"))
        with pytest.raises(PermissionDenied):
            await caller.list_requests()
    async with aclosing(monitor.subscribe("posts", "eu")) as events:
        assert (await anext(events)).branch_id == "b"
    assert (await monitor.close_branch("b", "eu")).closed
    assert len((await viewer.list_requests()).requests) == 1
    await until(lambda: gateway.ready().ok)
    refused = {line["identity"] for line in await secured.audit_lines()}
    assert refused == {"viewer", "client", "other-service"}


async def test_only_a_gateway_or_a_member_names_a_caller_and_never_to_administer(secured):
    gateway = await start_gateway(await secured.start())
    operator = in_the_name_of(secured, "operator")
    through = MetadataServiceStub(secured.channel("viewer", gateway.grpc_address))
    await assert_denied(through.RegisterRequest(REQUEST, metadata=operator))
    await assert_denied(secured.stub("viewer").RegisterRequest(REQUEST, metadata=operator))
    for name in ("gateway", "member"):
        stub = secured.stub(name)
        await assert_denied(stub.RegisterRequest(REQUEST))
        assert (await stub.RegisterRequest(REQUEST, metadata=operator)).request_id == "r"
        snapshot = AdminServiceStub(secured.channel(name)).TakeSnapshot
        await assert_denied(snapshot(admin.TakeSnapshotRequest(), metadata=operator))


@pytest.mark.parametrize("revoked", ["client", "gateway"])
async def test_a_revocation_ends_a_wait_behind_a_gateway(secured, revoked):
    client = await sdk(secured, await start_gateway(await secured.start()), "client")
    await client.register_branch("posts", regions=["eu"], request_id="r")
    wait = asyncio.create_task(client.wait_request("r"))
    await until(lambda: secured.node.statistics().waits_in_progress == 1)
    await secured.revoke(revoked)
    with pytest.raises(Unauthenticated, match=f"certificate of {revoked} "):
        await wait


async def test_a_node_forwards_to_another_shard_in_the_name_of_the_caller(secured):
    shard = (await secured.start(audit_log=None)).server
    home = (await secured.start(authorization="off", grpc_tls_crl=None, audit_log=None)).server
    connect = partial(AsyncClient, credentials=secured.credentials("operator"))
    await ShardAdmin(connect, home.grpc_address).add("s2", shard.grpc_address)
    request = pb.RegisterRequestRequest(request_id=request_id_in("s2", IdFactory().request_id()))
    await assert_denied(secured.stub("viewer").RegisterRequest(request))
    operator = in_the_name_of(secured, "operator")
    await assert_denied(secured.stub("viewer").RegisterRequest(request, metadata=operator))
    assert (await secured.stub("client").RegisterRequest(request)).created
    assert not (await secured.stub("gateway").RegisterRequest(request, metadata=operator)).created


async def test_a_gateway_does_not_start_with_rights_of_its_own(secured):
    with pytest.raises(OSError, match="lacks the role gateway"):
        await start_gateway(await secured.start(), "operator")
