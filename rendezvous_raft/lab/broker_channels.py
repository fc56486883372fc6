"""Channels through message brokers: one broker in each region, and a delayed link between them.

The client libraries belong to the extra `demo`.
"""

from __future__ import annotations

import asyncio
import json
from abc import abstractmethod
from contextlib import suppress
from pathlib import Path

import aio_pika
import stompman
from aio_pika.abc import AbstractIncomingMessage
from aio_pika.exceptions import CONNECTION_EXCEPTIONS

from rendezvous_raft.devcluster.delay_link import DelayLink
from rendezvous_raft.devcluster.topology import LOOPBACK, free_ports
from rendezvous_raft.lab.channels import STREAM, ChannelError, Notification, ServerChannel
from rendezvous_raft.lab.stores.geo import POSTS_MAX, GeoStoreError
from rendezvous_raft.lab.stores.process import find_program
from rendezvous_raft.propagation import context_fields, context_headers

LINK_TIMEOUT_S = 30.0
LINK_POLL_INTERVAL_S = 0.05
SEND_TIMEOUT_S = 10.0
RABBITMQ_DIRECTORY = "/usr/lib/rabbitmq/bin"
"""Where Debian has the server itself. The program on the PATH switches to another user first."""
ACTIVEMQ_HOME = Path("/usr/share/activemq")
HEARTBEAT_MS = 10_000


class BrokerChannel(ServerChannel):
    """Base class: queues the messages that a broker pushes to the reader."""

    def __init__(self, directory: Path, *, one_way_s: float) -> None:
        super().__init__(directory, one_way_s=one_way_s)
        self._arrived: asyncio.Queue[Notification] = asyncio.Queue(POSTS_MAX)

    @abstractmethod
    async def publish(self, message: str) -> None:
        """See `Channel.publish`."""

    async def receive(self) -> list[Notification]:
        """See `Channel.receive`."""
        return [await self._arrived.get()]

    async def _wait_linked(self) -> None:
        """Blocks until a message has arrived in the other region."""
        try:
            async with asyncio.timeout(LINK_TIMEOUT_S):
                while True:
                    with suppress(ChannelError):  # the link is not ready
                        await self.publish("first")
                        break
                    await asyncio.sleep(LINK_POLL_INTERVAL_S)
                await self.receive()
        except TimeoutError:
            raise GeoStoreError(
                f"the brokers delivered no message to each other within {LINK_TIMEOUT_S:g} s"
            ) from None


class RabbitMqChannel(BrokerChannel):
    """Publishes to an exchange, which the broker in the reader's region federates."""

    urls: tuple[str, ...]
    """The writer's broker and the reader's, once they run."""
    link: DelayLink
    """What the federation uses."""

    async def hand_over(self, queue_name: str) -> None:
        """Lets a new queue of the reader's broker get all messages, in place of `receive`."""
        queue = await self._queue.channel.declare_queue(queue_name, durable=True)
        await queue.bind(STREAM, "")  # first: without any binding, the federation drops messages
        await self._queue.unbind(STREAM, "")

    async def publish(self, message: str) -> None:
        """See `Channel.publish`. It also fails if the other broker is not connected yet."""
        content = aio_pika.Message(message.encode(), headers=dict(context_headers()))
        try:
            await self._exchange.publish(content, routing_key="", timeout=SEND_TIMEOUT_S)
        except CONNECTION_EXCEPTIONS as error:
            raise ChannelError(f"RabbitMQ may not have the notification: {error!r}") from error

    async def _start(self) -> None:
        names_port, *ports = free_ports(5)
        # Without epmd, the name server of Erlang, the first broker starts one that outlives it.
        command = (find_program("epmd", "rabbitmq-server"), "-address", LOOPBACK)
        await self._run("names", [*command, "-port", str(names_port)], names_port)
        self.link = await self._link_to(ports[0])
        self.urls = tuple(f"amqp://{LOOPBACK}:{port}" for port in (ports[0], ports[2]))
        upstream = f"amqp://{self.link.address}"
        await asyncio.gather(  # each of them needs some seconds
            self._start_broker("writer", *ports[:2], names_port=names_port),
            self._start_broker("reader", *ports[2:], names_port=names_port, upstream=upstream),
        )

        writer, reader = [await self._open(url) for url in self.urls]
        self._exchange = await writer.declare_exchange(STREAM, aio_pika.ExchangeType.FANOUT)
        self._queue = await reader.declare_queue(exclusive=True)
        await reader.declare_exchange(STREAM, aio_pika.ExchangeType.FANOUT)
        await self._queue.bind(STREAM, "")
        await self._queue.consume(self._deliver, no_ack=True)
        await self._wait_linked()

    async def _start_broker(
        self, name: str, port: int, erlang_port: int, *, names_port: int, upstream: str = ""
    ) -> None:
        """Starts a broker. It federates the exchange of the broker at `upstream`, if given."""
        directory = self._directory / name
        directory.mkdir(mode=0o700)
        settings = f"listeners.tcp.1 = {LOOPBACK}:{port}\n"
        if upstream:
            definitions = directory / "definitions.json"
            definitions.write_text(json.dumps(_federate(upstream)), encoding="utf-8")
            settings += f"load_definitions = {definitions}\n"
        (directory / "rabbitmq.conf").write_text(settings, encoding="utf-8")
        program = find_program("rabbitmq-server", "rabbitmq-server", first_in=RABBITMQ_DIRECTORY)
        await self._run(
            name,
            [program, "-noinput"],
            port,
            HOME=str(directory),
            ERL_EPMD_ADDRESS=LOOPBACK,
            ERL_EPMD_PORT=str(names_port),
            RABBITMQ_ALLOW_INPUT="1",  # makes the script `exec` the server
            RABBITMQ_CONF_ENV_FILE="/dev/null",
            RABBITMQ_CONFIG_FILE=str(directory / "rabbitmq.conf"),
            RABBITMQ_DIST_PORT=str(erlang_port),
            RABBITMQ_ENABLED_PLUGINS="rabbitmq_federation",
            RABBITMQ_ENABLED_PLUGINS_FILE=str(directory / "plugins"),
            RABBITMQ_GENERATED_CONFIG_DIR=str(directory / "generated"),
            RABBITMQ_LOG_BASE=str(directory / "log"),
            RABBITMQ_LOGS="-",
            RABBITMQ_MNESIA_BASE=str(directory / "data"),
            RABBITMQ_NODENAME=f"{name}@localhost",
            RABBITMQ_SCHEMA_DIR=str(directory / "schema"),
            RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS="-kernel inet_dist_use_interface {127,0,0,1}",
        )

    async def _open(self, url: str) -> aio_pika.abc.AbstractChannel:
        connection = await aio_pika.connect(url)
        self._stack.push_async_callback(connection.close)
        return await connection.channel(on_return_raises=True)

    async def _deliver(self, message: AbstractIncomingMessage) -> None:
        self._arrived.put_nowait(Notification(message.body.decode(), message.headers))


def _federate(upstream: str) -> dict[str, object]:
    """Returns the definitions of a broker that federates the exchange of another one.

    With definitions, RabbitMQ does not create its standard user and virtual host.
    """
    user = {"name": "guest", "password": "guest", "tags": "administrator"}
    rights = {"user": "guest", "vhost": "/", "configure": ".*", "write": ".*", "read": ".*"}
    source = {"component": "federation-upstream", "name": "writer", "vhost": "/"}
    policy = {"name": "federate", "vhost": "/", "pattern": f"^{STREAM}$", "apply-to": "exchanges"}
    return {
        "vhosts": [{"name": "/"}],
        "users": [user],
        "permissions": [rights],
        "parameters": [{**source, "value": {"uri": upstream, "reconnect-delay": 1}}],
        "policies": [{**policy, "definition": {"federation-upstream-set": "all"}}],
    }


class ActiveMqChannel(BrokerChannel):
    """Sends to a queue in the writer's region. A bridge forwards its messages to the reader's."""

    async def publish(self, message: str) -> None:
        """See `Channel.publish`."""
        try:
            await self._writer.send(
                message.encode(), STREAM, headers=context_fields(), receipt_timeout=SEND_TIMEOUT_S
            )
        except stompman.Error as error:
            raise ChannelError(f"ActiveMQ may not have the notification: {error}") from error

    async def _start(self) -> None:
        bridge_port, *ports = free_ports(3)
        link = await self._link_to(bridge_port)
        stomp = [f"stomp://{LOOPBACK}:{port}" for port in ports]
        await self._start_broker("reader", f"tcp://{LOOPBACK}:{bridge_port},{stomp[1]}", ports[1])
        bridge = f"network:static:(tcp://{link.address})"
        await self._start_broker("writer", f"{stomp[0]},{bridge}", ports[0])

        self._writer, reader = [await self._connect(port) for port in ports]
        subscription = await reader.subscribe_with_manual_ack(
            STREAM, self._deliver, ack="auto", receipt_timeout=SEND_TIMEOUT_S
        )
        self._stack.push_async_callback(subscription.unsubscribe)
        await self._wait_linked()

    async def _start_broker(self, name: str, connectors: str, port: int) -> None:
        """Starts a broker that keeps messages in its memory."""
        program = ACTIVEMQ_HOME / "bin/activemq.jar"
        if not program.exists():
            raise GeoStoreError("ActiveMQ is not installed; install the package activemq")
        options = ("-Xmx256m", "-XX:+UseSerialGC", f"-Dactivemq.home={ACTIVEMQ_HOME}")
        command = (find_program("java", "default-jre-headless"), *options, "-jar", str(program))
        broker = f"broker:({connectors})/{name}?persistent=false&useJmx=false"
        await self._run(name, [*command, "start", broker], port)

    async def _connect(self, port: int) -> stompman.Client:
        server = stompman.ConnectionParameters(LOOPBACK, port, login="", passcode="")
        heartbeat = stompman.Heartbeat(HEARTBEAT_MS, HEARTBEAT_MS)
        client = stompman.Client([server], heartbeat=heartbeat)
        return await self._stack.enter_async_context(client)

    async def _deliver(self, message: stompman.MessageFrame) -> None:
        self._arrived.put_nowait(Notification(message.body.decode(), message.headers))
