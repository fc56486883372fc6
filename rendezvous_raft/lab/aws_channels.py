"""Channels through services of AWS. The server is moto, an emulator.

moto delivers to all regions at once. So the calls of the writer pass a link that delays them.

moto needs some milliseconds of CPU time for each call. On a busy machine, or at more than about 50
posts per second, its notifications are late.
"""

from __future__ import annotations

import asyncio
import time
from abc import abstractmethod
from pathlib import Path
from typing import Any

from botocore.exceptions import BotoCoreError, ClientError

from rendezvous_raft.devcluster.topology import LOOPBACK, free_ports
from rendezvous_raft.lab.channels import (
    READ_TIMEOUT_MS,
    STREAM,
    ChannelError,
    Notification,
    ServerChannel,
)
from rendezvous_raft.lab.stores.dynamodb import AWS_REGIONS, ItemStream, connect
from rendezvous_raft.lab.stores.process import find_program
from rendezvous_raft.propagation import context_fields, message_attributes

MESSAGES_MAX = 10
"""Most messages that SQS returns in one answer."""
POLL_INTERVAL_S = 0.015
"""Pause after the stream was empty. More frequent reads would slow down the writes in moto."""
MESSAGE = "message"


class AwsChannel(ServerChannel):
    """Base class: runs the blocking methods of a subclass in threads."""

    def __init__(self, directory: Path, *, one_way_s: float) -> None:
        super().__init__(directory, one_way_s=one_way_s)
        self._receiving: asyncio.Task[list[Notification]] | None = None

    async def stop(self) -> None:
        """See `Channel.stop`."""
        await super().stop()
        if self._receiving is not None:
            await asyncio.gather(self._receiving, return_exceptions=True)

    async def publish(self, message: str) -> None:
        """See `Channel.publish`."""
        try:
            await asyncio.to_thread(self._publish, message)
        except (BotoCoreError, ClientError) as error:
            raise ChannelError(f"the notification may not have been sent: {error}") from error

    async def receive(self) -> list[Notification]:
        """See `Channel.receive`."""
        # The thread continues after a cancellation. The next call returns what it receives.
        if self._receiving is None:
            self._receiving = asyncio.create_task(asyncio.to_thread(self._receive))
        try:
            messages = await asyncio.shield(self._receiving)
        except (BotoCoreError, ClientError) as error:
            self._receiving = None
            raise ChannelError(f"notifications cannot be received: {error}") from error
        self._receiving = None
        return messages

    async def _start(self) -> None:
        (port,) = free_ports(1)
        command = [find_program("moto_server", "moto"), "-H", LOOPBACK, "-p", str(port)]
        await self._run("moto", command, port)
        link = await self._link_to(port)
        await asyncio.to_thread(self._connect, f"{LOOPBACK}:{port}", link.address)

    @abstractmethod
    def _connect(self, address: str, delayed_address: str) -> None:
        """Creates the topics, queues or tables of the channel, and its clients."""

    @abstractmethod
    def _publish(self, message: str) -> None: ...

    @abstractmethod
    def _receive(self) -> list[Notification]:
        """Returns the next messages, or none after a pause."""


class SnsChannel(AwsChannel):
    """Publishes to a topic of SNS, and receives from a queue of SQS that subscribes to it."""

    def _connect(self, address: str, delayed_address: str) -> None:
        writer, reader = AWS_REGIONS
        topics = connect("sns", writer, address)
        self._topic = topics.create_topic(Name=STREAM)["TopicArn"]
        self._reader = connect("sqs", reader, address)
        self._queue_url = self._reader.create_queue(QueueName=STREAM)["QueueUrl"]
        topics.subscribe(
            TopicArn=self._topic,
            Protocol="sqs",
            Endpoint=f"arn:aws:sqs:{reader}:123456789012:{STREAM}",
            Attributes={"RawMessageDelivery": "true"},
        )
        self._writer = connect("sns", writer, delayed_address)

    def _publish(self, message: str) -> None:
        self._writer.publish(
            TopicArn=self._topic, Message=message, MessageAttributes=message_attributes()
        )

    def _receive(self) -> list[Notification]:
        answer = self._reader.receive_message(
            QueueUrl=self._queue_url,
            MaxNumberOfMessages=MESSAGES_MAX,
            WaitTimeSeconds=READ_TIMEOUT_MS // 1_000,
            MessageAttributeNames=["All"],
        )
        messages = answer.get("Messages", [])
        if messages:
            received = [
                {"Id": str(number), "ReceiptHandle": message["ReceiptHandle"]}
                for number, message in enumerate(messages)
            ]
            self._reader.delete_message_batch(QueueUrl=self._queue_url, Entries=received)
        return [Notification(message["Body"], message) for message in messages]


class DynamoDbStreamChannel(AwsChannel):
    """Writes items to a table, and reads the stream of the table."""

    def _connect(self, address: str, delayed_address: str) -> None:
        region = AWS_REGIONS[0]
        created = connect("dynamodb", region, address).create_table(
            TableName=STREAM,
            KeySchema=[{"AttributeName": MESSAGE, "KeyType": "HASH"}],
            AttributeDefinitions=[{"AttributeName": MESSAGE, "AttributeType": "S"}],
            BillingMode="PAY_PER_REQUEST",
            StreamSpecification={"StreamEnabled": True, "StreamViewType": "NEW_IMAGE"},
        )
        stream = connect("dynamodbstreams", region, address)
        self._stream = ItemStream(stream, created["TableDescription"]["LatestStreamArn"])
        self._writer = connect("dynamodb", region, delayed_address)

    def _publish(self, message: str) -> None:
        fields = {MESSAGE: message, **context_fields()}
        item = {name: {"S": value} for name, value in fields.items()}
        self._writer.put_item(TableName=STREAM, Item=item)

    def _receive(self) -> list[Notification]:
        items: list[dict[str, Any]] = self._stream.read()
        if not items:
            time.sleep(POLL_INTERVAL_S)
        return [Notification(item[MESSAGE]["S"], item) for item in items]
