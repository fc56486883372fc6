"""Every port refuses a long list or a large head before it works on each part of it."""

from __future__ import annotations

import asyncio
import cProfile
from contextlib import closing, contextmanager, suppress

import aiohttp
import grpc
import pytest
from aiohttp import web
from google.protobuf.message_factory import GetMessageClass

from rendezvous_raft._proto.compat import main_pb2, words23_pb2
from rendezvous_raft._proto.rendezvous.v1 import admin_service_pb2, admin_service_pb2_grpc
from rendezvous_raft.base.observability.status_port import serving
from rendezvous_raft.base.settings.addresses import Address
from rendezvous_raft.cluster.server.api import admin_service, metadata_service
from rendezvous_raft.cluster.server.api.json_api import METHODS
from rendezvous_raft.protocol import maintenance
from rendezvous_raft.protocol.hooks import HEAD_BYTES_MAX

LENGTH = 20_000
NEEDED = {"request_id", "rid", "bid", "service", "region", "name"}


def list_paths(descriptor):
    """Yields the fields that lead to each list of a message."""
    empty = GetMessageClass(descriptor)()
    for field in descriptor.fields:
        if hasattr(getattr(empty, field.name), "append"):
            yield (field,)
        if field.message_type and not field.message_type.GetOptions().map_entry:
            yield from ((field, *path) for path in list_paths(field.message_type))


def with_long_list(descriptor, path):
    """Yields requests that are plausible apart from one list, of equal or of distinct values."""
    last = path[-1]
    lists = [[1] * LENGTH]
    if last.message_type:
        lists = [[GetMessageClass(last.message_type)()] * LENGTH]
    elif last.type == last.TYPE_STRING:
        lists = [["a"] * LENGTH + ["\n"], map(str, range(LENGTH))]
    for values in lists:
        request = part = GetMessageClass(descriptor)()
        for field in path:
            part = part.add() if hasattr(part, "add") else part
            for name in NEEDED.intersection(part.DESCRIPTOR.fields_by_name):
                setattr(part, name, "a")
            part = getattr(part, field.name)
        part.extend(values)
        yield request


@contextmanager
def noting_loops(found, label):
    """Notes the label if any function runs once for each value. A count does not depend on load."""
    with cProfile.Profile() as profile:
        yield
    if max(entry.callcount for entry in profile.getstats()) >= LENGTH:
        found.add(label)


async def lists_that_cause_work(address, service, path=None):
    """Sends each method a request with a long list, once for every list in its message.

    Returns the names of the lists for which some function ran once for each value.
    """
    found, count = set(), 0
    async with grpc.aio.insecure_channel(address) as channel:
        for method in service.methods:
            send = channel.stream_stream(f"/{path or service.full_name}/{method.name}")
            for fields in list_paths(method.input_type):
                for request in with_long_list(method.input_type, fields):
                    call, count = send(iter([request.SerializeToString()])), count + 1
                    label = ".".join(one.name for one in (method, *fields))
                    with noting_loops(found, label), suppress(grpc.aio.AioRpcError):
                        await call.read()
                    call.cancel()
                    assert await call.code() != grpc.StatusCode.UNIMPLEMENTED
    assert count
    return found


@pytest.mark.slow
@pytest.mark.parametrize("process", ["node", "shard", "gateway"])
async def test_no_list_of_a_grpc_call_is_walked_before_it_is_counted(world, process):
    node = (await world.shards("s2"))[0] if process == "shard" else await world.node()
    address = (await world.gateway(node) if process == "gateway" else node).grpc_address
    for service in (admin_service, metadata_service):
        assert not await lists_that_cause_work(address, service.DESCRIPTOR)


@pytest.mark.parametrize(("wire", "module"), [("main", main_pb2), ("words23", words23_pb2)])
async def test_no_list_of_a_compat_call_is_walked_before_it_is_counted(world, wire, module):
    setting = f"compat_{wire}_address"
    node = await world.node(**{setting: "127.0.0.1:0"})
    (service,) = module.DESCRIPTOR.services_by_name.values()
    address = node.compat_addresses[setting]
    assert not await lists_that_cause_work(address, service, "rendezvous.ClientService")


async def test_no_list_in_json_is_converted_before_it_is_counted(world):
    node, count = await world.node(), 0
    async with aiohttp.ClientSession(f"http://{node.http_address}") as http:
        for route, method in METHODS.items():
            for *outer, last in list_paths(method.input_type):
                body = {last.name: [{} if last.message_type else "a"] * 2 * LENGTH}
                for field in reversed(outer):
                    body = {field.name: body}
                async with http.post(route, json=body) as response:
                    assert "values; one call takes at most" in (await response.json())["message"]
                count += 1
    assert count > 5


@pytest.mark.parametrize("size_bytes", [3_000, 17_000, 60_000, 70_000])
async def test_an_oversized_context_gets_a_status_that_a_proxy_can_ignore(world, size_bytes):
    async def fresh(_request):
        return web.Response()  # a stand-in for the monitor's hook, which reads no context

    node, application = await world.node(), web.Application()
    application.router.add_get("/v1/fresh", fresh)
    headers, fits = {"rendezvous-context": "1;r=" + "a" * size_bytes}, size_bytes < 65_536
    async with (
        serving(application, Address("127.0.0.1", 0)) as port,
        aiohttp.ClientSession() as http,
    ):
        for url, status in [
            (f"{node.http_address}/livez", 200 if fits else 400),
            (f"{node.http_address}/v1/wait", 503),
            (f"127.0.0.1:{port}/v1/fresh", 200 if fits else 503),
        ]:
            await (await http.get(f"http://{url}")).read()  # a proxy uses its connections again
            async with http.get(f"http://{url}", headers=headers) as response:
                assert response.status == status, url


async def test_a_head_that_does_not_end_is_refused(world):
    address = Address.parse((await world.node()).http_address)
    reader, writer = await asyncio.open_connection(address.host, address.port)
    head = b"GET /livez HTTP/1.1\r\n" + b"A: %b\r\n" % (b"a" * 10_000) * 30
    with closing(writer):
        writer.write(head[: HEAD_BYTES_MAX + 1])
        assert b"headers have more than" in await reader.read()


async def test_a_digest_may_outlast_other_calls_but_the_wait_for_its_revision_may_not(
    world, monkeypatch
):
    node = await world.node(limits={"call_timeout_ms_max": 1})
    monkeypatch.setattr(maintenance.Pacer, "step", lambda _pacer: True)
    monkeypatch.setattr(maintenance, "REST_S", 0.01)  # a stand-in for a large state
    async with grpc.aio.insecure_channel(node.grpc_address) as channel:
        get_digest = admin_service_pb2_grpc.AdminServiceStub(channel).GetDigest
        assert (await get_digest(admin_service_pb2.GetDigestRequest())).digest
        with pytest.raises(grpc.aio.AioRpcError, match="did not reach this node"):
            await get_digest(admin_service_pb2.GetDigestRequest(min_revision=10**9))
