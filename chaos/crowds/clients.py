"""The crowds: each kind of thing that a node or a gateway holds for its clients."""

from __future__ import annotations

import asyncio
import socket
import ssl
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from google.protobuf import json_format

from chaos.crowds.http2 import Connection, Receive, connect
from rendezvous_raft._proto.rendezvous.v1 import metadata_service_pb2 as pb
from rendezvous_raft._proto.rendezvous.v1 import types_pb2 as types

SERVICE = "posts"
REGIONS = tuple(f"r{number}" for number in range(128))
"""As many as a branch may have. Each region may have 64 subscribers."""
API = "/rendezvous.v1.MetadataService/"
HEALTH = "/grpc.health.v1.Health/"
SENDERS = 4
"""Clients that add to a crowd at the same time."""
LAG = 500
"""The revisions by which the context of a lagging wait is ahead of the node."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Post:
    """What the waits of a crowd wait for."""

    request_id: str
    revision: int
    times_out_at: float | None
    """The monotonic time at which all waits time out. None: as late as possible."""
    is_patient: bool
    """Whether the waits stay on a node that is cut off."""


Wait = Callable[[Post, int], pb.WaitRequestRequest]


def for_post(post: Post, _number: int) -> pb.WaitRequestRequest:
    """Returns the wait of a reader whose context has the post's revision."""
    wait = pb.WaitRequestRequest(
        request_id=post.request_id,
        scope=types.Scope(services=[SERVICE], region=REGIONS[0]),
        min_revision=post.revision,
        cut_off_patience_ms=2**32 - 1 if post.is_patient else 0,
    )
    if post.times_out_at is not None:
        wait.timeout.FromMilliseconds(max(1, round((post.times_out_at - time.monotonic()) * 1e3)))
    return wait


def for_own_request(post: Post, number: int) -> pb.WaitRequestRequest:
    """Returns a wait that shares nothing with the others. Its request is not registered yet."""
    wait = for_post(post, number)
    wait.request_id += f"-{number}"
    wait.await_registration.seconds = 300
    return wait


def ahead_of_node(post: Post, number: int) -> pb.WaitRequestRequest:
    """Returns a wait for a revision that the node has not reached."""
    wait = for_post(post, number)
    wait.min_revision += LAG
    return wait


def without_context(post: Post, number: int) -> pb.WaitRequestRequest:
    """Returns a wait for which the node must ask the leader."""
    wait = for_post(post, number)
    wait.min_revision = 0
    return wait


class Crowd:
    """Clients of one kind. Each *reacts* once: it gets an answer or a message, or its call ends."""

    group = 1_000
    """The clients that a sender adds before it waits for the server to hold them."""

    def __init__(self, address: str, tls: ssl.SSLContext | None, post: Post, wait: Wait) -> None:
        self.post = post
        self.reacted = self.ended = self.failed = 0
        self.last_reaction_at = 0.0
        self._address, self._tls, self._wait = address, tls, wait
        self._drops: list[Callable[[], None]] = []

    async def fill(self, size: int) -> None:
        """Blocks until the server has taken in so many clients."""
        starts = iter(range(0, size, self.group))

        async def send() -> None:
            for start in starts:
                await self._add(range(start, min(size, start + self.group)))

        await asyncio.gather(*(send() for _ in range(SENDERS)))

    def drop(self) -> None:
        """Closes all sockets at once."""
        while self._drops:
            self._drops.pop()()

    async def _add(self, numbers: range) -> None:
        raise NotImplementedError

    async def _connect(self) -> Connection:
        connection = Connection(await asyncio.to_thread(connect, self._address, self._tls))
        self._drops.append(connection.drop)
        return connection

    def _react(self, *, has_ended: bool, has_failed: bool = False) -> None:
        self.reacted += 1
        self.ended += has_ended
        self.failed += has_failed
        self.last_reaction_at = time.monotonic()

    def _reacting_once(self, *, is_stream: bool, held: asyncio.Event | None = None) -> Receive:
        """Returns the receiver of one call. With `held`, its first message only sets that event."""
        has_reacted = False

        def receive(message: bytes | None) -> None:
            nonlocal has_reacted
            is_first = held is not None and not held.is_set()
            if held is not None:
                held.set()
            if not has_reacted and (message is None or not is_first):
                has_reacted = True
                self._react(has_ended=message is None or not is_stream, has_failed=message is None)

        return receive


_LAST_OF_GROUP = pb.WaitRequestRequest(
    request_id="none", look_once=True, consistency=types.CONSISTENCY_LOCAL
)
"""The server answers this wait at once, so its answer shows that the earlier ones have arrived."""


class StreamWaits(Crowd):
    """Waits on `Execute` streams, as the SDK sends them. A few streams have all of them."""

    group = 999

    def __init__(self, address: str, tls: ssl.SSLContext | None, post: Post, wait: Wait) -> None:
        super().__init__(address, tls, post, wait)
        self._free: list[tuple[Connection, int, asyncio.Event, set[int]]] = []

    async def _add(self, numbers: range) -> None:
        if not self._free:
            connection, held, pending = await self._connect(), asyncio.Event(), set[int]()
            stream = connection.call(API + "Execute", None, partial(self._receive, held, pending))
            self._free.append((connection, stream, held, pending))
        connection, stream, held, pending = sender = self._free.pop()
        batch = pb.ExecuteRequest()
        for number in numbers:
            batch.items.add(sequence=number + 1, wait_request=self._wait(self.post, number))
            pending.add(number + 1)
        batch.items.add(sequence=0, wait_request=_LAST_OF_GROUP)
        held.clear()
        connection.send(stream, batch.SerializeToString())
        await held.wait()
        self._free.append(sender)

    def _receive(self, held: asyncio.Event, pending: set[int], message: bytes | None) -> None:
        if message is None:
            held.set()
            for _ in pending:
                self._react(has_ended=True, has_failed=True)
            return
        for result in pb.ExecuteResponse.FromString(message).results:
            if result.sequence:
                pending.remove(result.sequence)
                self._react(has_ended=True, has_failed=result.HasField("failure"))
            else:
                held.set()


class UnaryWaits(Crowd):
    """Waits that each have a gRPC call."""

    async def _add(self, numbers: range) -> None:
        connection, held = await self._connect(), asyncio.Event()
        for number in numbers:
            wait = self._wait(self.post, number).SerializeToString()
            connection.call(API + "WaitRequest", wait, self._reacting_once(is_stream=False))
        last = _LAST_OF_GROUP.SerializeToString()
        connection.call(API + "WaitRequest", last, lambda _message: held.set())
        await held.wait()


class HttpWaits(Crowd):
    """Waits of the JSON API, each on its own connection."""

    group = 175

    async def _add(self, numbers: range) -> None:
        for number in numbers:
            self._post(self._wait(self.post, number), self._answered)
        held = asyncio.Event()
        self._post(_LAST_OF_GROUP, lambda _answer: held.set())
        await held.wait()

    def _answered(self, answer: bytes) -> None:
        self._react(has_ended=True, has_failed=not answer.startswith(b"HTTP/1.1 200"))

    def _post(self, wait: pb.WaitRequestRequest, answered: Callable[[bytes], None]) -> None:
        loop, body = asyncio.get_running_loop(), json_format.MessageToJson(wait)
        host, _, port = self._address.rpartition(":")
        link = socket.create_connection((host, int(port)))
        link.sendall(
            f"POST /v1/WaitRequest HTTP/1.1\r\nHost: {host}\r\nContent-Type: application/json\r\n"
            f"Content-Length: {len(body)}\r\n\r\n{body}".encode()
        )

        def end() -> None:
            if link.fileno() >= 0:
                loop.remove_reader(link)
                answer = b""
                with link, suppress(OSError):
                    answer = link.recv(65_536)
                answered(answer)

        link.setblocking(False)
        loop.add_reader(link, end)
        self._drops.append(end)


class Subscribers(Crowd):
    """Subscriptions to the regions of the post's branch. Each has read its list."""

    group = 250

    async def _add(self, numbers: range) -> None:
        connection, events = await self._connect(), [asyncio.Event() for _ in numbers]
        for number, held in zip(numbers, events, strict=True):
            path, request = self._request(number)
            connection.call(path, request, self._reacting_once(is_stream=True, held=held))
        for held in events:
            await held.wait()

    def _request(self, number: int) -> tuple[str, bytes]:
        region = REGIONS[number % len(REGIONS)]
        request = pb.SubscribeRequest(service=SERVICE, region=region, batches=True)
        return API + "Subscribe", request.SerializeToString()


class HealthWatches(Subscribers):
    """The streams that gRPC's client-side health checking keeps open."""

    def _request(self, number: int) -> tuple[str, bytes]:
        return HEALTH + "Watch", b""


class Connections(Crowd):
    """Connections that each have an idle `Execute` stream."""

    group = 1

    async def _add(self, numbers: range) -> None:
        connection, held = await self._connect(), asyncio.Event()
        stream = connection.call(
            API + "Execute", None, self._reacting_once(is_stream=True, held=held)
        )
        batch = pb.ExecuteRequest(items=[pb.ExecuteItem(wait_request=_LAST_OF_GROUP)])
        connection.send(stream, batch.SerializeToString())
        await held.wait()
