"""Messages carry the context through real brokers, without code in sender and receiver."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from queue import Queue
from typing import Any

import aio_pika
import pytest
import stomp
from aio_pika.abc import AbstractIncomingMessage

from rendezvous_raft import RendezvousContext, current_context, use_context
from rendezvous_raft.context import CONTEXT_HEADER, CONTEXT_HEADER_JMS, LOST, fold_revision
from rendezvous_raft.devcluster.topology import LOOPBACK, free_ports
from rendezvous_raft.instrument.propagate import ContextInstrumentor, Propagation
from rendezvous_raft.instrument.receive import ReceiverInstrumentor
from rendezvous_raft.lab.broker_channels import ActiveMqChannel, BrokerChannel, RabbitMqChannel
from rendezvous_raft.lab.stores.geo import GeoStoreError
from rendezvous_raft.lab.stores.process import find_program

pytestmark = pytest.mark.slow

CONTEXT = RendezvousContext("r1", min_revision=7)


@pytest.fixture(autouse=True)
def _instrumented() -> Iterator[None]:
    sender = ContextInstrumentor([Propagation(clients=["aio-pika", "stomp.py"])]).instrument()
    receiver = ReceiverInstrumentor().instrument()
    yield
    receiver.uninstrument()
    sender.uninstrument()


class OneRabbitMq(RabbitMqChannel):
    """A single broker."""

    async def _start(self) -> None:
        names_port, self.port, erlang_port = free_ports(3)
        program = find_program("epmd", "rabbitmq-server")
        names = [program, "-address", LOOPBACK, "-port", str(names_port)]
        await self._run("names", names, names_port)
        await self._start_broker("broker", self.port, erlang_port, names_port=names_port)


class OneActiveMq(ActiveMqChannel):
    """A single broker."""

    async def _start(self) -> None:
        (self.port,) = free_ports(1)
        await self._start_broker("broker", f"stomp://{LOOPBACK}:{self.port}", self.port)


@asynccontextmanager
async def running(broker: BrokerChannel) -> AsyncIterator[Any]:
    try:
        await broker.start()
    except GeoStoreError as error:
        if "is not installed" not in str(error):
            raise
        pytest.skip(str(error))
    try:
        yield broker
    finally:
        await broker.stop()


async def test_a_message_of_rabbitmq_belongs_to_the_request_of_its_sender(tmp_path: Any) -> None:
    found: asyncio.Queue[tuple[bytes, RendezvousContext | None]] = asyncio.Queue(10)

    async def receive(message: AbstractIncomingMessage) -> None:
        async with message.process():
            fold_revision(9)
        found.put_nowait((message.body, current_context()))

    async with running(OneRabbitMq(tmp_path, one_way_s=0)) as broker:
        # The tasks of the connection keep this request. Its messages must not.
        with use_context(RendezvousContext("of-the-connection")):
            connection = await aio_pika.connect_robust(f"amqp://{LOOPBACK}:{broker.port}")
        async with connection, await connection.channel() as channel:
            queue = await channel.declare_queue("posts")

            async def publish(
                body: bytes, context: RendezvousContext | None, **headers: Any
            ) -> None:
                message = aio_pika.Message(body, headers={"kind": "post", **headers})
                with use_context(context):
                    await channel.default_exchange.publish(message, "posts")
                assert message.headers == {"kind": "post", **headers}

            consumer = await queue.consume(receive)
            await publish(b"within a request", CONTEXT)
            await publish(b"without", None)
            await publish(b"malformed", None, **{CONTEXT_HEADER: "malformed"})
            contexts = dict([await found.get() for _ in range(3)])
            assert contexts.pop(b"malformed").unacknowledged == (LOST,)
            assert contexts == {
                b"within a request": RendezvousContext("r1", min_revision=9),
                b"without": None,
            }
            await queue.cancel(consumer)

            await publish(b"for a loop", CONTEXT)
            async with queue.iterator() as messages:
                message = await anext(messages)
                async with message.process():
                    assert current_context() == CONTEXT
                assert current_context() is None


async def test_a_message_of_activemq_belongs_to_the_request_of_its_sender(tmp_path: Any) -> None:
    found: Queue[tuple[str, RendezvousContext | None]] = Queue(10)

    class Listener(stomp.ConnectionListener):  # type: ignore[misc]
        def on_message(self, frame: Any) -> None:
            found.put((frame.body, current_context()))

    def send_and_receive(kind: Any, port: int) -> None:
        connection = kind([(LOOPBACK, port)])
        connection.set_listener("", Listener())
        connection.connect(wait=True)
        connection.subscribe("/queue/posts", id="1")
        with use_context(CONTEXT):
            connection.send("/queue/posts", "within a request")
        connection.send("/queue/posts", "without")
        connection.send("/queue/posts", "malformed", headers={CONTEXT_HEADER_JMS: "malformed"})
        assert [found.get(timeout=30) for _ in range(2)] == [
            ("within a request", CONTEXT),
            ("without", None),
        ]
        assert found.get(timeout=30)[1].unacknowledged == (LOST,)
        connection.disconnect()

    async with running(OneActiveMq(tmp_path, one_way_s=0)) as broker:
        for kind in (stomp.Connection10, stomp.Connection11, stomp.Connection12):
            await asyncio.to_thread(send_and_receive, kind, broker.port)
