"""A stand-in for a global table of DynamoDB in two "regions", for tests and benchmarks.

The server is moto, which answers like DynamoDB but does not replicate. A copier of our own reads
the stream of the writer's table through a delayed link, and writes the items to the other region.
The order of the writes to an item is kept, as in a global table. Conflicts, throttling and the
latencies of AWS are not emulated.

moto needs some milliseconds of CPU time for each call. So the copier writes many items at a time,
and the ground truth comes from the copier instead of a poller.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import boto3
from boto3.dynamodb.types import Binary
from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError

from rendezvous_raft.devcluster.topology import LOOPBACK, free_ports
from rendezvous_raft.lab.stores.geo import GeoStoreError
from rendezvous_raft.lab.stores.process import StoreProcess, find_program
from rendezvous_raft.lab.stores.reusable import ReusableStore, listed
from rendezvous_raft.monitor.ports import Probe
from rendezvous_raft.monitor.probes.aws import THREADS_MAX, AwsCalls
from rendezvous_raft.monitor.probes.dynamodb import DynamoDbProbe
from rendezvous_raft.protocol.markers import (
    DYNAMODB_BRANCH,
    DYNAMODB_BRANCHES,
    dynamodb_index,
    encode_dynamodb_item,
)
from rendezvous_raft.shims.dynamodb import mark, write_marked

AWS_REGIONS = ("eu-west-1", "us-east-1")
COPY_INTERVAL_S = 0.005
COPY_MAX = 25
"""Most items that DynamoDB writes in one call."""
KEY = "id"
BODY = "body"


class DynamoDbStore(ReusableStore):
    """Tables in two regions of a moto server, and the copier between them."""

    name = "dynamodb"

    def __init__(self, directory: Path, **options: Any) -> None:
        super().__init__(directory, **options)
        # The copier asks for new items through the link. On average, half a round trip passes until
        # it asks, and the answer needs the other half.
        self._one_way_s /= 2
        self._port = 0
        self._aws_regions = dict(zip(self.regions, AWS_REGIONS, strict=True))
        self._tables: dict[str, Any] = {}
        self._copying: asyncio.Task[None] | None = None
        self._copied: set[str] = set()
        """Keys of the items that the other region has."""

    def table(self, region: str) -> Any:
        """Returns the current table of boto3 in a region."""
        return self._tables[region]

    async def read(self, region: str, post_id: str) -> bytes | None:
        """Returns what a consistent read in the region finds now, None if there is no post."""
        get = partial(self._tables[region].get_item, Key={KEY: post_id}, ConsistentRead=True)
        try:
            answer = await asyncio.to_thread(get)
        except (BotoCoreError, ClientError) as error:
            raise GeoStoreError(f"region {region!r} does not answer: {error}") from error
        return bytes(answer["Item"][BODY].value) if "Item" in answer else None

    def make_probe(self, region: str) -> Probe:
        """Returns a probe that asks only the table of the region."""
        client = connect("dynamodb", self._aws_regions[region], self.address(region))
        return DynamoDbProbe(AwsCalls(client, "dynamodb", self.space))

    def probe_settings(self, region: str) -> Mapping[str, object]:
        """See `GeoStore.probe_settings`."""
        url = f"http://{self.address(region)}"
        endpoint = f"dynamodb://{self.space}?region={self._aws_regions[region]}&url={url}"
        return {"kind": "dynamodb", "endpoints": [endpoint]}

    @property
    def probe_environment(self) -> Mapping[str, str]:
        """Credentials, which moto does not check."""
        return {"AWS_ACCESS_KEY_ID": "nobody", "AWS_SECRET_ACCESS_KEY": "nothing"}

    def locator(self, post_id: str) -> bytes:
        """Returns the table and the key of the item."""
        return encode_dynamodb_item(self.space, {KEY: {"S": post_id}})

    async def stored_bytes(self) -> int:
        """Returns the size of all items, and of their entries in the index of markers.

        DynamoDB counts the names and values of the attributes, and 100 bytes for an index entry.
        """
        try:
            return await asyncio.to_thread(self._measure)
        except (BotoCoreError, ClientError) as error:
            raise GeoStoreError(f"the table cannot be measured: {error}") from error

    def _measure(self) -> int:
        table, total = self._tables[self.writer_region], 0
        options: dict[str, Any] = {}
        while True:
            page = table.scan(**options)
            for item in page["Items"]:
                total += sum(len(name) + _size(value) for name, value in item.items())
                if DYNAMODB_BRANCH in item:
                    indexed = (KEY, DYNAMODB_BRANCH, DYNAMODB_BRANCHES)
                    total += 100 + sum(len(name) + _size(item[name]) for name in indexed)
            if "LastEvaluatedKey" not in page:
                return total
            options = {"ExclusiveStartKey": page["LastEvaluatedKey"]}

    async def _start(self) -> None:
        (self._port,) = free_ports(1)
        program = find_program("moto_server", "moto")
        server = StoreProcess(
            [program, "-H", LOOPBACK, "-p", str(self._port)], self._directory / "moto"
        )
        self._stack.push_async_callback(server.kill)
        await server.start(self._answers)
        await self._link_to(self._port)
        for region in self.regions:
            await self._open_gate(region, self._port)
        self._stack.push_async_callback(self._stop_copying)

    async def _create_space(self) -> None:
        await self._stop_copying()
        self._copied.clear()
        for region in self.regions:
            options = _options(self._aws_regions[region], self.address(region))
            database = boto3.resource("dynamodb", **options)
            self._tables[region] = await asyncio.to_thread(_create_table, database, self.space)
        self._copying = asyncio.create_task(self._copy(), name="copier")

    async def _find_posts(self, post_ids: list[str]) -> list[str]:
        if self.is_killed(self.regions[1]):
            raise GeoStoreError("the other region does not answer")
        return [post_id for post_id in post_ids if post_id in self._copied]

    async def _write(self, post_id: str, body: bytes, branch_id: str | None) -> None:
        table = self._tables[self.writer_region]
        item = {KEY: post_id, BODY: body}

        def put(branches: list[str], options: dict[str, Any]) -> None:
            table.put_item(Item=mark(item, branches), **options)

        try:
            if branch_id is None:
                await asyncio.to_thread(table.put_item, Item=item)
            else:
                marked = partial(write_marked, put, listed(branch_id), make_room=list, options={})
                await asyncio.to_thread(marked)
        except (BotoCoreError, ClientError) as error:
            raise GeoStoreError(f"the post may not have been written: {error}") from error

    async def _answers(self) -> bool:
        client = connect("dynamodb", AWS_REGIONS[0], f"{LOOPBACK}:{self._port}")
        with suppress(BotoCoreError):
            await asyncio.to_thread(client.list_tables)
            return True
        return False

    async def _copy(self) -> None:
        """Copies each write from the writer's region to the other one."""
        source = connect("dynamodbstreams", AWS_REGIONS[0], self.link.address)
        target = connect("dynamodb", AWS_REGIONS[1], f"{LOOPBACK}:{self._port}")
        arn = self._tables[self.writer_region].latest_stream_arn
        stream = await asyncio.to_thread(ItemStream, source, arn)
        while True:
            # DynamoDB refuses to write an item twice with one call. The last version is enough.
            items = {item[KEY]["S"]: item for item in await asyncio.to_thread(stream.read)}
            remaining = iter(items.values())
            while some := list(itertools.islice(remaining, COPY_MAX)):
                puts = [{"PutRequest": {"Item": item}} for item in some]
                write = partial(target.batch_write_item, RequestItems={self.space: puts})
                await asyncio.to_thread(write)
            self._copied |= items.keys()
            await asyncio.sleep(COPY_INTERVAL_S)

    async def _stop_copying(self) -> None:
        if self._copying is not None:
            self.link.heal()  # a call in a thread must end
            self._copying.cancel()
            await asyncio.gather(self._copying, return_exceptions=True)


class ItemStream:
    """Reads the stream of a table from its beginning. The calls block.

    Args:
        client: A client of boto3 for `dynamodbstreams`.
        arn: The name of the stream. Like all streams of moto, it has one shard.
    """

    def __init__(self, client: Any, arn: str) -> None:
        self._client = client
        (shard,) = client.describe_stream(StreamArn=arn)["StreamDescription"]["Shards"]
        start = client.get_shard_iterator(
            StreamArn=arn, ShardId=shard["ShardId"], ShardIteratorType="TRIM_HORIZON"
        )
        self._position = start["ShardIterator"]

    def read(self) -> list[dict[str, Any]]:
        """Returns the items that were written since the last call, in order."""
        answer = self._client.get_records(ShardIterator=self._position)
        self._position = answer["NextShardIterator"]
        return [record["dynamodb"]["NewImage"] for record in answer["Records"]]


def _size(value: Any) -> int:
    if isinstance(value, list):
        return 3 + sum(1 + _size(part) for part in value)
    return len(value.value if isinstance(value, Binary) else value)


def _options(aws_region: str, address: str) -> dict[str, Any]:
    return {
        "endpoint_url": f"http://{address}",
        "region_name": aws_region,
        "aws_access_key_id": "nobody",
        "aws_secret_access_key": "nothing",
        "config": Config(retries={"total_max_attempts": 1}, max_pool_connections=THREADS_MAX),
    }


def connect(service: str, aws_region: str, address: str) -> Any:
    """Returns a client of boto3 for a service that moto emulates."""
    return boto3.client(service, **_options(aws_region, address))


def _create_table(database: Any, name: str) -> Any:
    return database.create_table(
        TableName=name,
        KeySchema=[{"AttributeName": KEY, "KeyType": "HASH"}],
        AttributeDefinitions=[
            {"AttributeName": KEY, "AttributeType": "S"},
            {"AttributeName": DYNAMODB_BRANCH, "AttributeType": "S"},
        ],
        GlobalSecondaryIndexes=[dynamodb_index()],
        BillingMode="PAY_PER_REQUEST",
        StreamSpecification={"StreamEnabled": True, "StreamViewType": "NEW_IMAGE"},
    )
