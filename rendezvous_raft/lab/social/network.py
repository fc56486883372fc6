"""Runs the social network on this machine: its servers, services and monitors."""

from __future__ import annotations

import json
import os
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import AsyncExitStack
from dataclasses import asdict
from pathlib import Path
from typing import Self
from urllib.parse import urlsplit

import aiohttp

from rendezvous_raft.devcluster.cluster import MONITOR, monitor_command
from rendezvous_raft.devcluster.node_process import NodeProcess
from rendezvous_raft.devcluster.topology import LOOPBACK, free_ports, monitor_toml
from rendezvous_raft.lab.broker_channels import RabbitMqChannel
from rendezvous_raft.lab.channels import STREAM
from rendezvous_raft.lab.social import process
from rendezvous_raft.lab.social.services import COMPOSE, STORAGE, TIMELINE, Post
from rendezvous_raft.lab.social.trace import Trace
from rendezvous_raft.lab.stores.redis import RedisServer
from rendezvous_raft.lab.stores.sql import PostgresStore

READY_TIMEOUT_S = 120.0
RESPONSE_TIMEOUT_S = 60.0
STOP_GRACE_S = 1.0
USERS = 1_000
TEXT = "x" * 1_000


class SocialNetwork:
    """Starts everything but the cluster, and stops it at the end. Belongs to one event loop.

    Args:
        directory: An existing, empty directory. The caller removes it.
        endpoints: The addresses of the nodes, nearest first, for the writer's region and then for
            the reader's.
        lag_s: How long the replication of PostgreSQL takes.
        one_way_s: How long a message takes from broker to broker.
        logs: An existing directory for the trace and the logs of `processes`. None: `directory`.
    """

    def __init__(
        self,
        directory: Path,
        endpoints: Mapping[str, Sequence[str]],
        *,
        lag_s: float,
        one_way_s: float,
        logs: Path | None = None,
    ) -> None:
        self._directory = logs or directory
        self._endpoints = endpoints
        self.lag_s = lag_s
        self.writer_region, self.reader_region = endpoints
        for name in ("postgres", "rabbitmq", "redis"):
            (directory / name).mkdir(mode=0o700)
        regions = (self.writer_region, self.reader_region)
        self.store = PostgresStore(directory / "postgres", one_way_s=lag_s, regions=regions)
        self.brokers = RabbitMqChannel(directory / "rabbitmq", one_way_s=one_way_s)
        self._redis = RedisServer(directory / "redis")
        self.processes: dict[str, NodeProcess] = {}
        """The services by their names, and `monitor-REGION` for both regions."""
        self._stack = AsyncExitStack()

    async def __aenter__(self) -> Self:
        """Blocks until everything is ready.

        Raises:
            GeoStoreError: A server did not start.
            NodeFailed: A service or a monitor did not start.
        """
        async with AsyncExitStack() as stack:
            for server in (self._redis, self.store, self.brokers):
                stack.push_async_callback(server.stop)
                await server.start()
            await self.brokers.hand_over(TIMELINE)
            self.trace = Trace(self._directory / "trace.jsonl")
            stack.callback(self.trace.close)
            self._plan_services()
            self._plan_monitors()
            for child in self.processes.values():
                stack.push_async_callback(child.stop, grace_s=STOP_GRACE_S)
                await child.start()
            for child in self.processes.values():
                await child.wait_until_ready(time.monotonic() + READY_TIMEOUT_S)
            self._http = await stack.enter_async_context(
                aiohttp.ClientSession(
                    connector=aiohttp.TCPConnector(limit=500),
                    timeout=aiohttp.ClientTimeout(RESPONSE_TIMEOUT_S),
                    raise_for_status=True,
                )
            )
            self._stack = stack.pop_all()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._stack.aclose()

    async def post(self, post_id: str, number: int, wait_s: float | None, wait_for: str) -> str:
        """Sends a post as one of the users. Returns the id of its request. See `Post`.

        Raises:
            OSError: The post may not be stored or announced.
        """
        post = Post(
            post_id=post_id, author=number % USERS, text=TEXT, wait_s=wait_s, wait_for=wait_for
        )
        return await self._call("POST", "/posts", asdict(post))

    async def unfinished(self, request_id: str) -> list[str]:
        """See `ComposePost.unfinished`."""
        path = f"/requests/{request_id}/unfinished"
        return list(json.loads(await self._call("GET", path)))

    async def _call(self, method: str, path: str, body: object = None) -> str:
        url = f"http://{self.processes[COMPOSE].http_address}{path}"
        try:
            async with self._http.request(method, url, json=body) as response:
                return await response.text()
        except aiohttp.ClientError as error:
            raise OSError(f"{COMPOSE}: {error}") from error

    def _plan_services(self) -> None:
        writer, reader = self.writer_region, self.reader_region
        ports = dict(zip((COMPOSE, STORAGE, TIMELINE), free_ports(3), strict=True))
        # The driver finds the primary among both servers, also after a failover.
        hosts = ",".join(
            urlsplit(self.store.url(one)).netloc.split("@")[1] for one in self.store.regions
        )
        primary = f"postgresql://postgres@{hosts}/postgres?target_session_attrs=primary"
        for service, port in ports.items():
            is_reader = service == TIMELINE
            region = reader if is_reader else writer
            settings = process.Settings(
                service=service,
                parent_pid=os.getpid(),
                address=f"{LOOPBACK}:{port}",
                region=region,
                reader_region=reader,
                endpoints=list(self._endpoints[region]),
                trace=str(self._directory / "trace.jsonl"),
                storage=f"http://{LOOPBACK}:{ports[STORAGE]}",
                postgres=self.store.url(reader) if is_reader else primary,
                rabbitmq=self.brokers.urls[is_reader],
                exchange=STREAM,
                redis=self._redis.url,
            )
            command = (sys.executable, "-m", process.__name__, json.dumps(asdict(settings)))
            self._plan(service, command, settings.address)

    def _plan_monitors(self) -> None:
        for region, endpoints in self._endpoints.items():
            name, address = f"{MONITOR}-{region}", f"{LOOPBACK}:{free_ports(1)[0]}"
            # Without `primary`, because a failover changes the roles.
            probe = {"kind": "postgres", "endpoints": [self.store.url(region)]}
            text = monitor_toml(
                endpoints=list(endpoints),
                http_address=address,
                services=[STORAGE],
                probes={region: probe},
            )
            path = self._directory / f"{name}.toml"
            path.write_text(text, encoding="utf-8")
            self._plan(name, monitor_command(path), address)

    def _plan(self, name: str, command: Sequence[str], address: str) -> None:
        log = self._directory / f"{name}.log"
        self.processes[name] = NodeProcess(
            name=name, command=command, http_address=address, log_path=log
        )
