"""A load balancer between a client and its nodes."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from rendezvous_raft.base.system.listening import close_server


class Balancer:
    """Forwards TCP connections to its targets in turn, and can forget them as a NAT does."""

    def __init__(self, *targets: str) -> None:
        self.address = ""
        self.opened = 0
        self.forwarding: set[asyncio.StreamWriter] = set()
        """Both ends of each connection that still works."""
        self.closed = asyncio.Event()
        """Set when a client has closed a connection."""
        self.targets = targets
        """Where new connections go. Without any, they are closed."""
        self._server: asyncio.Server | None = None
        self._tasks: set[asyncio.Task[None]] = set()
        self._writers: set[asyncio.StreamWriter] = set()

    async def start(self) -> None:
        self._server = await asyncio.start_server(self._accept, "127.0.0.1", 0)
        host, port = self._server.sockets[0].getsockname()
        self.address = f"{host}:{port}"

    def forget(self) -> None:
        """Drops whatever arrives on the open connections from now on."""
        self.forwarding.clear()

    async def stop(self) -> None:
        assert self._server is not None
        await close_server(self._server)
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        for writer in self._writers:
            writer.close()

    async def _accept(self, near: asyncio.StreamReader, back: asyncio.StreamWriter) -> None:
        self.opened += 1
        if not self.targets:
            back.close()
            return
        host, _, port = self.targets[(self.opened - 1) % len(self.targets)].rpartition(":")
        far, forth = await asyncio.open_connection(host, int(port))
        self._writers |= {back, forth}
        self.forwarding |= {back, forth}
        for source, target in ((near, forth), (far, back)):
            self._tasks.add(asyncio.create_task(self._pump(source, target)))

    async def _pump(self, source: asyncio.StreamReader, target: asyncio.StreamWriter) -> None:
        with suppress(OSError):
            while data := await source.read(65536):
                if target in self.forwarding:
                    target.write(data)
        self.closed.set()
