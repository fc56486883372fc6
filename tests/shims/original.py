"""A stand-in for the monitors of the original Rendezvous.

It makes the same calls as they do, and each test looks up the marker in the datastore as they do.
It has none of their code.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import grpc.aio
from support.waiting import until

from rendezvous_raft import Client
from rendezvous_raft._proto.compat import main_pb2, words23_pb2
from rendezvous_raft.base.settings.node import NodeConfig
from rendezvous_raft.cluster.server.build import build_server
from rendezvous_raft.protocol.markers import Layout

LAYOUTS = (Layout.COMPAT_MAIN, Layout.COMPAT_WORDS23)
REGION = "eu"
_FORMATS: dict[Layout, Any] = {
    Layout.COMPAT_MAIN: (
        *("compat_main_address", "Subscribe"),
        *(main_pb2.SubscribeMessage, main_pb2.SubscribeResponse, main_pb2.CloseBranchMessage),
    ),
    Layout.COMPAT_WORDS23: (
        *("compat_words23_address", "SubscribeBranches"),
        *(words23_pb2.SubscribeBranchesMessage, words23_pb2.SubscribeBranchesResponse),
        words23_pb2.CloseBranchMessage,
    ),
}


async def close_as_original(
    layout: Layout, service: str, write: Callable[[Client], str], find: Callable[[str], object]
) -> str:
    """Writes with a shim, and lets a monitor of the original close the branch at a real node.

    Args:
        layout: The branch of the original.
        service: The service of the shim.
        write: Writes with a shim for the region `eu`, and returns the branch id.
        find: Looks up the marker of a bid. Its result is true if the data is there.

    Returns:
        The branch id. A wait for the service has returned.
    """
    setting, method, question, answer, close = _FORMATS[layout]
    local = "127.0.0.1:0"
    ports = dict.fromkeys(("grpc_address", "http_address", setting), local)
    server = await build_server(NodeConfig(name="n1", region=REGION, **ports))
    await server.start()
    try:
        async with grpc.aio.insecure_channel(server.compat_addresses[setting]) as channel:
            service_name = "/rendezvous.ClientService/"
            subscribe = channel.unary_stream(
                service_name + method, question.SerializeToString, answer.FromString
            )
            close_branch = channel.unary_unary(
                service_name + "CloseBranch", close.SerializeToString, lambda _: None
            )
            client = Client(server.grpc_address, region=REGION)
            with client.request():
                branch_id = await asyncio.to_thread(write, client)
                stream = subscribe(question(service=service, region=REGION))
                bid = (await anext(aiter(stream))).bid
                await until(lambda: asyncio.to_thread(find, bid), timeout_s=None)
                await close_branch(close(bid=bid, region=REGION))
                stream.cancel()
                result = await asyncio.to_thread(client.wait_request, service=service, timeout=10)
                assert not result.timed_out
            await asyncio.to_thread(client.close)
    finally:
        await server.close(drain_timeout_s=5)
    return branch_id
