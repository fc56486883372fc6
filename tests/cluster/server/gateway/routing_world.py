"""Real nodes and gateways in this process, on loopback ports."""

from __future__ import annotations

import re

import aiohttp
import grpc
import pytest
from support.cluster import activate_commands, start_server

from rendezvous_raft import AsyncClient
from rendezvous_raft._proto.rendezvous.v1 import metadata_service_pb2 as pb
from rendezvous_raft._proto.rendezvous.v1.metadata_service_pb2_grpc import MetadataServiceStub
from rendezvous_raft.base.settings.node import NodeConfig
from rendezvous_raft.client.shard_admin import ShardAdmin
from rendezvous_raft.cluster.server.gateway.process import Gateway
from rendezvous_raft.cluster.server.gateway.settings import GatewayConfig
from rendezvous_raft.protocol.ids import IdFactory
from rendezvous_raft.protocol.shard_map import request_id_in

ANY_PORTS = {"grpc_address": "127.0.0.1:0", "http_address": "127.0.0.1:0"}


async def failure_of(call):
    """Returns the status, the message and the trailing metadata of a call that fails."""
    with pytest.raises(grpc.aio.AioRpcError) as raised:
        await call
    error = raised.value
    return error.code(), error.details(), dict(tuple(error.trailing_metadata()))


async def page(process, path, **headers):
    url = f"http://{process.http_address}{path}"
    async with aiohttp.ClientSession() as http, http.get(url, headers=headers) as response:
        return response.status, await response.text()


async def metric(process, name, having=""):
    """Returns the sum of the samples whose labels contain a text."""
    _, text = await page(process, "/metrics")
    samples = re.findall(rf"^rendezvous_{name}(\{{.*\}})? (\S+)$", text, re.MULTILINE)
    return sum(float(value) for labels, value in samples if having in labels)


def registration(request_id="", branch_id=""):
    branch = pb.BranchSpec(branch_id=branch_id, service="posts", regions=["eu"])
    return pb.RegisterBranchRequest(request_id=request_id, branch=branch)


def id_in(shard):
    return request_id_in(shard, IdFactory().request_id())


def waits_at(server):
    return server.node.statistics().waits_in_progress


class World:
    def __init__(self, stack):
        self.stack = stack

    async def node(self, **settings):
        server = await start_server(
            self.stack, NodeConfig(**ANY_PORTS | settings, drain_timeout_s=0)
        )
        await activate_commands(server.node)
        return server

    async def shards(self, *names):
        """Returns the only node of the home shard, and of each of these."""
        home = await self.node()
        return [home, *[await self.add(home, name) for name in names]]

    async def add(self, home, name):
        node, self.admin = await self.node(), ShardAdmin(AsyncClient, home.grpc_address)
        await self.admin.add(name, node.grpc_address)
        return node

    async def gateway(self, *nodes):
        endpoints = tuple(node.grpc_address for node in nodes)
        gateway = Gateway(GatewayConfig(endpoints=endpoints, **ANY_PORTS))
        await gateway.start()
        self.stack.push_async_callback(gateway.close, at_once=True)
        return gateway

    def stub(self, process):
        """Returns a client without the SDK, as Go or Java has one."""
        channel = grpc.aio.insecure_channel(process.grpc_address)
        self.stack.push_async_callback(channel.close)
        return MetadataServiceStub(channel)

    def sdk(self, process, **options):
        client = AsyncClient(process.grpc_address, region="eu", **options)
        self.stack.push_async_callback(client.close)
        return client
