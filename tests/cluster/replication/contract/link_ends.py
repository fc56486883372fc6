"""Ends of links for tests: members that remember what came in, and strangers that write bytes."""

from __future__ import annotations

import asyncio
import random
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from keyring import Keyring
from support.waiting import until

from rendezvous_raft.cluster.replication.raft.links.handshakes import Handshake, encode_handshake
from rendezvous_raft.cluster.replication.raft.links.messages import FrameReader, encode_frame
from rendezvous_raft.cluster.replication.raft.links.tcp import TcpLinks
from rendezvous_raft.cluster.replication.raft.log.metadata import Birth

HELLO = encode_handshake(Handshake("b", "127.0.0.1:1", Birth(7)), cluster_id="c", receiver="a")
READ = {"type": "read", "term": 1, "read_id": 1}


class Synced:
    """A log that is always on disk."""

    position = term_position = synced = term = 0


class Hospitable:
    """A policy that welcomes every caller at once."""

    def __init__(self, handshake: Handshake) -> None:
        self.handshake = handshake
        self.heard: list[Handshake] = []

    def handshake_for(self, receiver: str, directory: int = 0) -> Handshake:
        return self.handshake

    def check_caller(self, caller: Handshake) -> int | None:
        self.heard.append(caller)
        return 0

    def answered(self, peer: Handshake) -> bytes | None:
        self.heard.append(peer)
        return None

    def invited(self, membership: bytes) -> None:
        raise AssertionError("nobody invites a member")


class Member:
    """The real links of one node, with lists of the messages and connections they report."""

    def __init__(self, name: str, ports: dict[str, int], **changed: Any) -> None:
        self.received: list[tuple[str, dict[str, Any]]] = []
        self.connected: list[str] = []
        self.callers: list[tuple[str, Birth]] = []
        self.lost: list[str] = []
        self.refused: list[tuple[str, str]] = []
        options = {"cluster_id": "c", **changed}
        self.links = TcpLinks(
            name=name,
            listen=f"127.0.0.1:{ports[name]}",
            positions=Synced(),
            on_message=lambda peer, message: self.received.append((peer, message)),
            on_connected=self.connected.append,
            on_handshake=lambda handshake: self.callers.append((handshake.name, handshake.birth)),
            on_lost=self.lost.append,
            rng=random.Random(1),
            observer=self,
            **options,
        )
        address = f"127.0.0.1:{ports[name]}"
        self.policy = Hospitable(Handshake(name, address, Birth(ports[name])))
        self.links.set_peers({k: (f"127.0.0.1:{p}",) for k, p in ports.items() if k != name})

    async def open(self) -> None:
        await self.links.open()
        self.links.set_handshake_policy(self.policy)

    def peer_refused(self, peer: str, reason: str) -> None:
        self.refused.append((peer, reason))

    def why(self, peer: str) -> str:
        """Returns the reasons for which connections from or to a peer were refused."""
        return "; ".join(reason for name, reason in self.refused if name.startswith(peer))

    def send(self, receiver: str, **fields: object) -> None:
        self.links.send(receiver, {**READ, **fields})


@asynccontextmanager
async def opened(*members: Member) -> AsyncIterator[None]:
    try:
        for member in members:
            await member.open()
        yield
    finally:
        for member in members:
            await member.links.close()


@asynccontextmanager
async def linked(
    keyring: Keyring, ports: dict[str, int], **changed: Any
) -> AsyncIterator[tuple[Member, Member]]:
    """Members a and b with links both ways."""
    a = Member("a", ports, tls=keyring.link_tls("a"), **changed)
    b = Member("b", ports, tls=keyring.link_tls("b"), **changed)
    async with opened(a, b):
        await until(lambda: a.connected == ["b"] and b.connected == ["a"], "links")
        yield a, b


class Stranger:
    """Somebody who connects to `a` and writes bytes."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader = reader
        self.writer = writer

    @classmethod
    async def connect(
        cls, ports: dict[str, int], context: ssl.SSLContext | None = None
    ) -> Stranger:
        return cls(*await asyncio.open_connection("127.0.0.1", ports["a"], ssl=context))

    async def say(self, *messages: dict[str, Any]) -> None:
        for message in messages:
            self.writer.write(encode_frame(message))
        await self.writer.drain()

    async def hear(self) -> dict[str, Any]:
        (message,) = FrameReader().feed(await self.reader.read(1_000))
        return message

    async def is_cut_off(self) -> bool:
        """Waits until the connection ends."""
        try:
            return await self.reader.read() == b""
        except (ConnectionResetError, ssl.SSLError):
            return True
        finally:
            self.writer.close()
