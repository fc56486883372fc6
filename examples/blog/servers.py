"""Runs the servers of the tutorial until Ctrl-C, and writes their addresses to `servers.env`.

They are a PostgreSQL primary, a replica that is 200 ms behind, and Redis as the broker. This file
is no part of the application. The variable `LAG` sets another lag, in seconds.
"""

from __future__ import annotations

import asyncio
import os
import signal
import tempfile
from contextlib import AsyncExitStack
from pathlib import Path

from rendezvous_raft.devcluster.topology import free_ports
from rendezvous_raft.lab.stores.redis import RedisStore
from rendezvous_raft.lab.stores.sql import PostgresStore


def write_settings(database: PostgresStore, broker: RedisStore) -> None:
    """Writes the variables that each terminal needs."""
    (port,) = free_ports(1)
    variables = {
        "PRIMARY_URL": database.url("eu"),
        "REPLICA_URL": database.url("us"),
        "BROKER_URL": broker.probe_settings("eu")["endpoints"][0],
        "BLOG_ADDRESS": f"127.0.0.1:{port}",
        "DJANGO_SETTINGS_MODULE": "blog.settings",
    }
    lines = (f"export {name}={value}\n" for name, value in variables.items())
    Path("servers.env").write_text("".join(lines), encoding="utf-8")


async def main() -> None:
    """Starts the servers, and removes them with their data at the end."""
    stopping = asyncio.Event()
    for number in (signal.SIGINT, signal.SIGTERM):
        asyncio.get_running_loop().add_signal_handler(number, stopping.set)
    async with AsyncExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        database, broker = (
            PostgresStore(directory, one_way_s=float(os.environ.get("LAG", "0.2"))),
            RedisStore(directory, one_way_s=0),
        )
        for server in (database, broker):
            await server.start()
            stack.push_async_callback(server.stop)
        write_settings(database, broker)
        print("ready; in each other terminal, run: . ./servers.env", flush=True)
        await stopping.wait()


if __name__ == "__main__":
    asyncio.run(main())
