"""Runs the members of `rendezvous replicate` in the test's process, around real applications.

The client here speaks HTTP over a plain socket, so that no library changes a byte.
"""

from __future__ import annotations

import asyncio
import contextlib
import shutil
import sys
from dataclasses import dataclass
from pathlib import Path

from support.waiting import until

from rendezvous_raft.base.settings.addresses import Address
from rendezvous_raft.cluster.interceptor.interceptor import build_replica
from rendezvous_raft.cluster.interceptor.settings import ReplicaConfig
from rendezvous_raft.devcluster.topology import free_ports

APP = (sys.executable, "-S", str(Path(__file__).with_name("plain_app.py")))


@dataclass
class Reply:
    head: bytes
    body: bytes

    @property
    def status(self):
        return int(self.head.split()[1])

    def header(self, name):
        lines = (line.partition(": ") for line in self.head.decode("latin-1").split("\r\n"))
        return next((value for found, _, value in lines if found == name), None)


async def send(address, message):
    """Sends the bytes of one request on a new connection, and returns the reply."""
    address = Address.parse(address)
    reader, writer = await asyncio.open_connection(address.host, address.port)
    with contextlib.closing(writer):
        writer.write(message)
        head = (await reader.readuntil(b"\r\n\r\n")).removesuffix(b"\r\n")
        reply = Reply(head, b"")
        if not message.startswith(b"HEAD") and reply.status != 304:
            reply.body = await reader.readexactly(int(reply.header("Content-Length") or 0))
        return reply


async def call(address, line, body=b"", **headers):
    more = "".join(f"{name.replace('_', '-')}: {value}\r\n" for name, value in headers.items())
    head = f"{line} HTTP/1.1\r\nHost: app\r\nContent-Length: {len(body)}\r\n{more}\r\n"
    return await send(address, head.encode() + body)


class Replica:
    """One member, together with the application that it starts with `command`."""

    def __init__(self, config, command):
        self.config, self.command, self.server = config, command, None
        self.address = config.listen_address

    async def start(self):
        self.server = await build_replica(self.config, self.command)
        await self.server.start()

    async def stop(self):
        server, self.server = self.server, None
        if server:
            await server.close(drain_timeout_s=1)

    async def restart(self, *, emptied=False):
        await self.stop()
        if emptied:
            shutil.rmtree(self.config.directory)
        await self.start()

    async def call(self, line, body=b"", **headers):
        return await call(self.address, line, body, **headers)

    async def metric(self, name):
        page = await call(self.server.http_address, "GET /metrics")
        lines = (line.rpartition(" ") for line in page.body.decode().splitlines())
        return next(float(n) for found, _, n in lines if found == f"rendezvous_replicate_{name}")

    def fault(self, text):
        """Makes the application misbehave. `plain_app.py` has the possible texts."""
        (self.config.directory.parent / "fault").write_text(text)

    @property
    def state(self):
        return self.server.node.details()["application"]

    @property
    def problem(self):
        return self.state["problem"] or ""

    @property
    def lines(self):
        """The lines that the application has stored."""
        file = self.config.app_dir / "lines"
        return file.read_bytes().splitlines() if file.exists() else []

    async def serves(self):
        """Blocks until the replica reports no problem with its application."""
        await until(lambda: not self.problem)


@contextlib.asynccontextmanager
async def running(directory, count=3, command=APP, **settings):
    """Starts a cluster of replicas, and yields them once all their applications serve."""
    async with contextlib.AsyncExitStack() as stack:

        def free():
            return f"127.0.0.1:{free_ports(1)[0]}"

        members = [
            {"name": f"r{number}", "region": "here"}
            | {f"{kind}_address": free() for kind in ("raft", "grpc", "http")}
            for number in range(count)
        ]
        replicas = []
        for member in members:
            config = ReplicaConfig(
                name=member["name"],
                members=members,
                data_dir=directory / member["name"] / "data",
                listen_address=free(),
                **settings,
            )
            config.directory.parent.mkdir()
            replicas.append(Replica(config, command))
            stack.push_async_callback(replicas[-1].stop)
            await replicas[-1].start()
        for replica in replicas:
            await replica.serves()
        yield replicas
