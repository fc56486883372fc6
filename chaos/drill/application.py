"""Sets up `shop.py` as the README says: with `rendezvous init`, `rendezvous run`, real servers."""

from __future__ import annotations

import asyncio
import sys
import tomllib
from collections.abc import Mapping
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

import aiohttp
from redis.asyncio import Redis

from chaos.drill.prometheus import ENDS_WITH_DRILL
from chaos.running.browsers import PAGE_HEADERS
from chaos.running.nodes import READY_TIMEOUT_S
from chaos.running.stage import Void, evidence
from rendezvous_raft.devcluster.child_process import ChildProcess
from rendezvous_raft.devcluster.directories import temporary_directory
from rendezvous_raft.devcluster.node_process import fetch_page
from rendezvous_raft.devcluster.topology import LOOPBACK, free_ports
from rendezvous_raft.lab.stores.redis import RedisServer

if TYPE_CHECKING:
    from rendezvous_raft.lab.stores.sql import PostgresStore

JOB = "shop"
"""The application's job in Prometheus."""
RENDEZVOUS = (*ENDS_WITH_DRILL, sys.executable, "-m", "rendezvous_raft")
NO_REDIS = (
    "the incidents with an application need Redis; install it with `apt install redis-server`"
)


class Application:
    """The shop with its primary and replica. Closing `stack` stops all three."""

    address: str
    metrics_address: str
    _primary: RedisServer
    _replica: RedisServer
    postgres: PostgresStore

    def __init__(self, directory: Path, stack: AsyncExitStack) -> None:
        self._directory = directory
        self._stack = stack

    async def start(self, endpoints: str, *, has_postgres: bool) -> None:
        """Blocks until the shop answers. Without the endpoints of a cluster, it is standalone."""
        urls = await (self._start_postgres() if has_postgres else self._start_redis_pair())
        variables = {"PYTHONPATH": str(Path(__file__).parents[2])}
        if endpoints:
            variables["RENDEZVOUS_ENDPOINTS"] = endpoints
        init = await self._start(variables, "init", *([] if endpoints else ["--standalone"]), *urls)
        if await asyncio.wait_for(init.wait_exit(), READY_TIMEOUT_S):
            raise Void(f"`rendezvous init` failed: {init.log_tail()}")
        self.address, self.metrics_address = (f"{LOOPBACK}:{port}" for port in free_ports(2))
        variables["RENDEZVOUS_METRICS"] = self.metrics_address
        shop = await self._start(
            variables, "run", sys.executable, "-m", "chaos.drill.shop", self.address, *urls
        )

        async def answers() -> bool:
            if not shop.running:
                raise Void(f"the application exited: {shop.log_tail()}")
            with suppress(OSError, ValueError):  # it is still starting
                return (await fetch_page(self.address, "/health"))[0] == 200
            return False

        await evidence(answers, "the application did not answer", timeout_s=READY_TIMEOUT_S)

    def watch(self) -> dict[str, Any]:
        """Returns the monitor's `watch` table, which `init` has written for a cluster."""
        text = (self._directory / "rendezvous-monitor.toml").read_text("utf-8")
        return dict(tomllib.loads(text)["watch"][0])

    def browser(self) -> aiohttp.ClientSession:
        """Returns a new user's session, which keeps cookies and follows redirects."""
        return aiohttp.ClientSession(
            f"http://{self.address}",
            headers=PAGE_HEADERS,
            cookie_jar=aiohttp.CookieJar(unsafe=True),  # accepts cookies of IP addresses
            timeout=aiohttp.ClientTimeout(total=30),
            raise_for_status=True,
        )

    async def stall_replica(self) -> None:
        """Gives the replica a wrong password for its primary. The replica keeps serving reads."""
        async with Redis.from_url(self._replica.url) as client:
            await client.config_set("masterauth", "rotated")
            await client.client_kill_filter(_type="master")

    async def fail_over(self) -> None:
        """Promotes the stalled replica, which loses the writes that it lacks.

        As with a managed Redis, it takes over the primary's address, and gets a new replica.
        """
        promoted, failed = self._replica, self._primary
        await failed.kill()
        async with Redis.from_url(promoted.url) as client:
            await client.replicaof("no", "one")
            await client.config_set("port", failed.port)
        promoted.port, failed.port = failed.port, promoted.port
        self._primary, self._replica = promoted, failed
        await self._replica.start()
        async with Redis.from_url(self._replica.url) as client:
            await client.replicaof(LOOPBACK, self._primary.port)
        await self._replica.wait_info("replication", "master_link_status", "up")

    async def _start_postgres(self) -> tuple[str, ...]:
        # The quick tests import this module, and have no SQL drivers.
        from rendezvous_raft.lab.stores.sql import PostgresStore  # noqa: PLC0415

        directory = self._stack.enter_context(temporary_directory("rendezvous-chaos-"))
        self.postgres = await self._stack.enter_async_context(PostgresStore(directory, one_way_s=0))
        return tuple(map(self.postgres.url, self.postgres.regions))

    async def _start_redis_pair(self) -> tuple[str, ...]:
        self._primary = await self._start_redis("primary", "--repl-diskless-sync-delay", "0")
        self._replica = await self._start_redis(
            "replica", "--replicaof", LOOPBACK, str(self._primary.port)
        )
        await self._replica.wait_info("replication", "master_link_status", "up")
        return self._primary.url, self._replica.url

    async def _start_redis(self, name: str, *options: str) -> RedisServer:
        (self._directory / name).mkdir()
        server = RedisServer(self._directory / name, options=options)
        self._stack.push_async_callback(server.kill)
        await server.start()
        return server

    async def _start(
        self, variables: Mapping[str, str], name: str, *arguments: str
    ) -> ChildProcess:
        process = ChildProcess(
            name=name,
            command=(*RENDEZVOUS, name, *arguments),
            log_path=self._directory / f"{name}.log",
            environment=variables,
            directory=self._directory,
        )
        self._stack.push_async_callback(process.stop, grace_s=0)
        await process.start()
        return process
