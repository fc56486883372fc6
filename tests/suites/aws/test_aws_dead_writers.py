"""A reader gets the write of a writer that died before its registration. moto stands in for AWS."""

from __future__ import annotations

import asyncio

import boto3
import pytest

from rendezvous_raft import RendezvousContext, Unavailable, current_context, use_context
from rendezvous_raft.monitor.probes.aws import connect
from rendezvous_raft.monitor.probes.dynamodb import create_index
from rendezvous_raft.monitor.runner import MonitorProcess
from rendezvous_raft.monitor.settings import MonitorConfig
from rendezvous_raft.shims.dynamodb import DynamoDbShim
from rendezvous_raft.shims.s3 import S3Shim

pytestmark = pytest.mark.slow


async def write_item(client, place, endpoint):
    table = boto3.resource("dynamodb", **place).create_table(
        TableName="posts",
        KeySchema=[{"AttributeName": "id", "KeyType": "HASH"}],
        AttributeDefinitions=[{"AttributeName": "id", "AttributeType": "S"}],
        BillingMode="PAY_PER_REQUEST",
    )
    calls = connect("dynamodb", endpoint)
    await create_index(calls)
    await calls.close()
    return DynamoDbShim(client, table, "posts", regions=["us"]).write({"id": "a"})


async def write_object(client, place, _):
    store = boto3.client("s3", **place)
    store.create_bucket(Bucket="posts")
    return S3Shim(client, store, "posts", "posts", regions=["us"]).write("a", b"")


@pytest.mark.parametrize(("kind", "write"), [("dynamodb", write_item), ("s3", write_object)])
@pytest.mark.usefixtures("registers_in_threads")
async def test_a_monitor_finds_the_write_by_its_id(
    kind, write, moto_place, rendezvous_server, monkeypatch
):
    def die(*_, **__):
        raise Unavailable("the registration never leaves the writer")

    endpoint = f"{kind}://posts?region=us-east-1&url={moto_place['endpoint_url']}"
    writer = rendezvous_server.client("us")
    monkeypatch.setattr(writer, "register_branch", die)
    with writer.request():
        branch_id = await write(writer, moto_place, endpoint)
        headers = current_context().to_headers()
    assert branch_id in str(headers)
    assert not rendezvous_server.open_branches()

    watch = {"service": "posts", "region": "us", "probe": {"kind": kind, "endpoints": [endpoint]}}
    process = MonitorProcess(
        MonitorConfig(http_address=None, watch=[watch]),
        connect=lambda _, region: rendezvous_server.async_client(region),
    )
    running = asyncio.create_task(process.run())
    try:
        with use_context(RendezvousContext.from_headers(headers)):
            reader = rendezvous_server.async_client("us")
            await reader.wait_request(service="posts", timeout=30, on_timeout="raise")
    finally:
        process.stop()
        await running
