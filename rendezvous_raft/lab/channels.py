"""Channels that carry notifications from the writer's region to the reader's.

| channel | what it is | what carries the context |
|---|---|---|
| `queue` | a queue in this process, a stand-in for a message broker | headers |
| `redis-stream` | a stream in Redis, which a replica in the other region follows | a field |
| `rabbitmq` | two brokers of RabbitMQ. One federates an exchange of the other | a header |
| `mq` | two brokers of ActiveMQ with a bridge. The clients speak STOMP | a header |
| `sns` | a topic of SNS with a queue of SQS in the other region, in an emulator | an attribute |
| `dynamodb-stream` | the stream of a table in DynamoDB, in an emulator | an attribute of the item |

Each channel carries the context where applications put it. So a run with Rendezvous also shows that
the servers deliver the context.
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Protocol

from redis.exceptions import RedisError

from rendezvous_raft.devcluster.delay_link import DelayLink
from rendezvous_raft.devcluster.topology import LOOPBACK
from rendezvous_raft.lab.stores.geo import POSTS_MAX
from rendezvous_raft.lab.stores.process import StoreProcess, accepts_connections
from rendezvous_raft.lab.stores.redis import RedisStore, connect
from rendezvous_raft.propagation import context_fields, context_headers

CHANNELS = ("queue", "redis-stream", "rabbitmq", "mq", "sns", "dynamodb-stream")
STREAM = "notifications"
STREAM_ENTRIES_MAX = 100_000
READ_TIMEOUT_MS = 1_000
"""How long the reader blocks for one answer. Shorter than the client's timeout."""


class ChannelError(Exception):
    """A notification may not have been published, or the channel failed."""


@dataclass(frozen=True, slots=True)
class Notification:
    """A message as it arrived in the reader's region."""

    message: str
    carrier: Mapping[str, object]
    """The headers, fields or attributes in which `find_context` finds the context."""


class Channel(Protocol):
    """Delivers every message at least once, in any order."""

    async def start(self) -> None:
        """Starts the channel and blocks until it can be used.

        Raises:
            GeoStoreError: It could not be started. Nothing is left running.
        """
        ...

    async def stop(self) -> None:
        """Stops everything that `start` started. Can be called twice."""
        ...

    async def publish(self, message: str) -> None:
        """Publishes a message with the current context in the writer's region.

        Raises:
            ChannelError: The message may not have been published.
        """
        ...

    async def receive(self) -> list[Notification]:
        """Blocks until messages arrive in the reader's region, and returns them.

        A call that is cancelled loses no message.

        Raises:
            ChannelError: The channel failed. Call it again after a pause.
        """
        ...


class QueueChannel:
    """Delays each message in this process."""

    def __init__(self, one_way_s: float) -> None:
        self._one_way_s = one_way_s
        self._arrived: asyncio.Queue[Notification] = asyncio.Queue(POSTS_MAX)

    async def start(self) -> None:
        """Does nothing."""

    async def stop(self) -> None:
        """Does nothing."""

    async def publish(self, message: str) -> None:
        """Delivers the message after the delay."""
        loop = asyncio.get_running_loop()
        notification = Notification(message, context_headers())
        loop.call_later(self._one_way_s, self._arrived.put_nowait, notification)

    async def receive(self) -> list[Notification]:
        """Returns the next message."""
        return [await self._arrived.get()]


class ServerChannel(ABC):
    """Base class of the channels that start servers.

    Args:
        directory: An existing, empty directory. The caller removes it.
        one_way_s: How long a message takes from region to region.
    """

    def __init__(self, directory: Path, *, one_way_s: float) -> None:
        self._directory = directory
        self._one_way_s = one_way_s
        self._stack = AsyncExitStack()

    async def start(self) -> None:
        """See `Channel.start`."""
        try:
            await self._start()
        except BaseException:
            await self.stop()
            raise

    async def stop(self) -> None:
        """See `Channel.stop`."""
        await self._stack.aclose()

    async def _link_to(self, port: int) -> DelayLink:
        """Starts the link between the regions."""
        link = DelayLink(target_host=LOOPBACK, target_port=port, one_way_s=self._one_way_s)
        return await self._stack.enter_async_context(link)

    async def _run(self, name: str, command: Sequence[str], port: int, **environment: str) -> None:
        """Starts a server, and blocks until it accepts connections to the port."""
        server = StoreProcess(command, self._directory / name, environment=environment)
        self._stack.push_async_callback(server.kill)  # nobody needs its data
        await server.start(partial(accepts_connections, port))

    @abstractmethod
    async def _start(self) -> None: ...


class RedisStreamChannel(ServerChannel):
    """Writes to a stream of a primary, and reads the stream from its replica."""

    def __init__(self, directory: Path, *, one_way_s: float, regions: tuple[str, str]) -> None:
        super().__init__(directory, one_way_s=one_way_s)
        self._servers = RedisStore(
            directory, one_way_s=one_way_s, writer_region=regions[0], replica_region=regions[1]
        )
        self._writer: Any = None
        self._reader: Any = None
        self._last_id = "0"

    async def publish(self, message: str) -> None:
        """See `Channel.publish`."""
        entry = {"message": message, **context_fields()}
        try:
            await self._writer.xadd(STREAM, entry, maxlen=STREAM_ENTRIES_MAX, approximate=True)
        except (RedisError, OSError) as error:
            raise ChannelError(f"the stream may not have the notification: {error!r}") from error

    async def receive(self) -> list[Notification]:
        """See `Channel.receive`."""
        try:
            answer = await self._reader.xread({STREAM: self._last_id}, block=READ_TIMEOUT_MS)
        except (RedisError, OSError) as error:
            raise ChannelError(f"the replica of the stream does not answer: {error!r}") from error
        messages = []
        for _, entries in answer.items() if isinstance(answer, dict) else answer or ():
            for entry_id, fields in entries:
                self._last_id = entry_id
                messages.append(Notification(fields.pop(b"message").decode(), fields))
        return messages

    async def _start(self) -> None:
        await self._stack.enter_async_context(self._servers)
        clients = [connect(self._servers.server(region).port) for region in self._servers.regions]
        for client in clients:
            self._stack.push_async_callback(client.aclose)
        self._writer, self._reader = clients
