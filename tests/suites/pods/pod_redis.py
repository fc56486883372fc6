"""Runs a Redis primary and a replica that lags, in the network of the machines, until SIGTERM."""

from __future__ import annotations

import asyncio
import signal
import sys

from rendezvous_raft.devcluster.delay_link import DelayLink

LAG_S = 0.2


async def main(host, password):
    stopped = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stopped.set)
    shared = ["redis-server", "--bind", host, "--save", "", "--repl-diskless-sync-delay", "0"]
    shared += ["--requirepass", password, "--masterauth", password]
    async with DelayLink(target_host=host, target_port=6379, one_way_s=LAG_S) as link:
        replica = ["--port", "6380", "--replicaof", *link.address.split(":")]
        servers = [await asyncio.create_subprocess_exec(*shared, *own) for own in ([], replica)]
        await stopped.wait()
        for server in servers:
            server.kill()
            await server.wait()


asyncio.run(main(*sys.argv[1:]))
