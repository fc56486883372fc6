"""The demo's Redis datastore: a server and its replica in another "region", behind a delayed link.

A write sets the post and the marker of its branch in one MULTI/EXEC, which the replica also applies
as one (docs/monitor-rules.txt V9, B1). The Redis integration of a service should do the same.
"""

from __future__ import annotations

import asyncio
import math
import os
import shutil
import signal
import time
from collections.abc import AsyncGenerator, Mapping, Sequence
from pathlib import Path

import redis.asyncio
from redis.asyncio.retry import Retry
from redis.backoff import NoBackoff
from redis.exceptions import RedisError

from rendezvous_raft.devcluster.topology import LOOPBACK, free_ports
from rendezvous_raft.lab.stores.geo import GeoStoreError, VisibilityPoller
from rendezvous_raft.lab.stores.process import StoreProcess
from rendezvous_raft.lab.stores.replicated import ReplicatedStore
from rendezvous_raft.monitor.ports import Probe
from rendezvous_raft.monitor.probes.redis import RedisProbe
from rendezvous_raft.shims.redis import add_marker

PROGRAM = "redis-server"
READY_TIMEOUT_S = 10.0
READY_POLL_INTERVAL_S = 0.02
PORT_ATTEMPTS_MAX = 5
CONNECTIONS_MAX = 2_000
"""Readers of one client at the same time. Further ones get an error."""
ANSWER_TIMEOUT_S = 5.0
SCAN_BATCH = 500


def post_key(post_id: str) -> str:
    """Returns the Redis key of a post."""
    return f"post:{post_id}"


class RedisStore(ReplicatedStore):
    """A `GeoStore` of two redis-server processes whose files are in `directory`.

    Args:
        directory: An existing, empty directory. The caller removes it.
        one_way_s: Delay of the link between the servers in seconds, in each direction.
        jitter_s: Upper bound of a random extra delay per chunk.
        writer_region: Region of the primary.
        replica_region: Region of the replica.
        regions: Both regions at once, as the other stores take them.

    Example:
        async with RedisStore(directory, one_way_s=0.045) as store:
            await store.write("p1", b"hello", "post-storage-1")
            await store.wait_visible("us", "p1")
    """

    name = "redis"

    def __init__(
        self,
        directory: Path,
        *,
        one_way_s: float,
        jitter_s: float = 0.0,
        writer_region: str = "eu",
        replica_region: str = "us",
        regions: tuple[str, str] | None = None,
    ) -> None:
        self._directory = directory
        regions = regions or (writer_region, replica_region)
        super().__init__(one_way_s=one_way_s, jitter_s=jitter_s, regions=regions)
        self._servers: dict[str, RedisServer] = {}
        self._clients: dict[str, redis.asyncio.Redis] = {}
        self._poller: VisibilityPoller | None = None
        self._complete_since_s: dict[str, float] = {}
        """When a restarted server had its data again, by region. Infinity until then."""

    def server(self, region: str) -> RedisServer:
        """Returns the server of a region, for example to pause or kill it."""
        if region not in self._servers:
            raise GeoStoreError(f"no server is running in region {region!r}")
        return self._servers[region]

    async def kill(self, region: str) -> None:
        """Kills the server of a region."""
        await self.server(region).kill()

    async def _start(self) -> None:
        writer, replica = self.regions
        primary = await self._start_server(writer, ())
        link = await self._link_to(primary.port)
        # Without the last option, a replica that was restarted answers before it has any data.
        follow = (
            *("--replicaof", f"{LOOPBACK} {link.port}"),
            *("--replica-serve-stale-data", "no"),
        )
        follower = await self._start_server(replica, follow)
        await follower.wait_info("replication", "master_link_status", "up")
        self._poller = VisibilityPoller(self._find_posts, replica, self._truth)
        self._poller.start()
        self._stack.push_async_callback(self._poller.stop)

    async def stop(self) -> None:
        """Stops the servers and the link. Can be called twice."""
        await super().stop()
        self._servers.clear()
        self._clients.clear()
        self._poller = None

    async def _write(self, post_id: str, body: bytes, branch_id: str | None) -> None:
        """Writes a post and its marker to the primary in one MULTI/EXEC.

        Raises:
            GeoStoreError: The post may not have been written. Writing it again is harmless.
        """
        client = self._client(self.writer_region)
        if self._poller is None:
            raise GeoStoreError("the store is not running")
        self._poller.ensure_room()
        try:
            async with client.pipeline(transaction=True) as both:
                both.set(post_key(post_id), body)
                if branch_id is not None:
                    add_marker(both, branch_id, "post-storage")
                await both.execute()
        except (RedisError, OSError) as error:
            raise GeoStoreError(f"the post may not have been written: {error!r}") from error
        self._poller.look_for(post_id)

    async def read(self, region: str, post_id: str) -> bytes | None:
        """Returns the post from the server of the region, None if it is not there."""
        asked_at_s = time.monotonic()
        try:
            body = await self._client(region).get(post_key(post_id))
        except (RedisError, OSError) as error:
            raise GeoStoreError(f"region {region!r} does not answer: {error!r}") from error
        if asked_at_s < self._complete_since_s.get(region, 0):  # connecting can take a while
            raise GeoStoreError(f"the server of region {region!r} had not copied the data yet")
        return body.encode() if isinstance(body, str) else body

    async def wait_visible(self, region: str, post_id: str) -> float:
        """Blocks until the post is visible and returns when that was."""
        return await self._truth.wait_visible(region, post_id)

    def make_probe(self, region: str) -> Probe:
        """Returns a probe that asks only the region's own server, never the other one."""
        return RedisProbe([self.server(region).url])

    def probe_settings(self, region: str) -> Mapping[str, object]:
        """See `GeoStore.probe_settings`."""
        return {"kind": "redis", "endpoints": [self.server(region).url]}

    async def restart(self, region: str) -> None:
        """Starts a server that was killed, and blocks until a replica has copied the data.

        `read` ignores earlier answers of such a replica. Redis 7.0 says for some milliseconds that
        it has no keys, although its link is up and `replica-serve-stale-data` is off.
        """
        self._complete_since_s[region] = math.inf
        await self.server(region).start()
        if region != self.writer_region:
            await self.server(region).wait_info("replication", "master_link_status", "up")
            while not await self._client(region).dbsize():  # noqa: ASYNC110 - only polling tells
                await asyncio.sleep(READY_POLL_INTERVAL_S)
        self._complete_since_s[region] = time.monotonic()

    async def stored_bytes(self) -> int:
        """Returns the memory that all keys of the primary use, by `MEMORY USAGE`."""
        client = self._client(self.writer_region)
        total = 0
        try:
            async for keys in _scan(client):
                async with client.pipeline(transaction=False) as questions:
                    for key in keys:
                        questions.memory_usage(key, samples=0)
                    total += sum(size or 0 for size in await questions.execute())
        except (RedisError, OSError) as error:
            raise GeoStoreError(f"the primary does not answer: {error!r}") from error
        return total

    async def _find_posts(self, post_ids: list[str]) -> list[str]:
        """Returns those of the posts that the replica has."""
        try:
            async with self._client(self.regions[1]).pipeline(transaction=False) as questions:
                for post_id in post_ids:
                    questions.exists(post_key(post_id))
                answers = await questions.execute()
        except (RedisError, OSError) as error:
            raise GeoStoreError(f"the replica does not answer: {error!r}") from error
        return [post_id for post_id, present in zip(post_ids, answers, strict=True) if present]

    async def _start_server(self, region: str, options: tuple[str, ...]) -> RedisServer:
        directory = self._directory / f"redis-{len(self._servers)}"
        directory.mkdir(mode=0o700, exist_ok=True)
        server = RedisServer(directory, options=options)
        self._stack.push_async_callback(server.stop)
        await server.start()
        client = connect(server.port)
        self._stack.push_async_callback(client.aclose)
        self._servers[region] = server
        self._clients[region] = client
        return server

    def _client(self, region: str) -> redis.asyncio.Redis:
        if region not in self._clients:
            raise GeoStoreError(f"no server is running in region {region!r}")
        return self._clients[region]


class RedisServer:
    """A redis-server process on loopback, without persistence. Belongs to one event loop.

    Args:
        directory: An existing directory for the log of the server.
        options: Additional command-line options.
    """

    def __init__(self, directory: Path, *, options: Sequence[str] = ()) -> None:
        self._directory = directory
        self._options = tuple(options)
        self._process: StoreProcess | None = None
        self.port = 0
        """Known after `start`. A restart uses the same port."""

    @property
    def url(self) -> str:
        """URL for clients."""
        return f"redis://{LOOPBACK}:{self.port}"

    async def start(self) -> None:
        """Starts the server and blocks until it answers.

        Raises:
            GeoStoreError: It did not start. The message includes the end of its log.
        """
        if self.port:
            await self._start_once(self.port)
            return
        for attempt in range(1, PORT_ATTEMPTS_MAX + 1):
            try:
                await self._start_once(free_ports(1)[0])
            except GeoStoreError as error:
                self.port = 0
                if "in use" not in str(error) or attempt == PORT_ATTEMPTS_MAX:
                    raise
            else:
                return

    async def stop(self) -> None:
        """Stops the process with SIGTERM, or with SIGKILL if that takes too long."""
        process, self._process = self._process, None
        if process is not None:
            await process.stop()

    async def kill(self) -> None:
        """Kills the process at once, like a crash. After the next `start` it is empty."""
        process, self._process = self._process, None
        if process is not None:
            await process.kill()

    def pause(self) -> None:
        """Freezes the process: connections stay open, but nothing answers."""
        os.kill(self._running().pid, signal.SIGSTOP)

    def resume(self) -> None:
        """Resumes a frozen process."""
        os.kill(self._running().pid, signal.SIGCONT)

    async def wait_info(self, section: str, name: str, value: str) -> None:
        """Blocks until the command `INFO section` reports `value` for `name`.

        Raises:
            GeoStoreError: That did not happen within `READY_TIMEOUT_S`.
        """
        await self._running().wait(lambda: self._reports(section, name, value), READY_TIMEOUT_S)

    async def _reports(self, section: str, name: str, value: object) -> bool:
        try:
            async with connect(self.port) as client:
                return str((await client.info(section)).get(name)) == str(value)
        except (RedisError, OSError):
            return False

    async def _start_once(self, port: int) -> None:
        self.port = port
        process = StoreProcess([find_program(), *self._arguments(port)], self._directory)
        # Compare process ids, because another server may have taken the port in the meantime.
        await process.start(lambda: self._reports("server", "process_id", process.pid))
        self._process = process

    def _arguments(self, port: int) -> list[str]:
        options = [
            *("--port", str(port), "--bind", LOOPBACK),
            *("--save", "", "--appendonly", "no"),
            *("--repl-diskless-sync", "yes", "--repl-diskless-sync-delay", "0"),
            *("--repl-ping-replica-period", "1", "--repl-backlog-size", "64mb"),
            *("--client-output-buffer-limit", "replica 0 0 0"),
        ]
        return [*options, *self._options]

    def _running(self) -> StoreProcess:
        if self._process is None:
            raise GeoStoreError(f"{PROGRAM} is not running")
        return self._process


async def _scan(client: redis.asyncio.Redis) -> AsyncGenerator[list[bytes | str]]:
    """Yields all keys in batches. Keys that change meanwhile can appear twice."""
    cursor = 0
    while True:
        cursor, keys = await client.scan(cursor, count=SCAN_BATCH)
        yield keys
        if not cursor:
            return


def find_program() -> str:
    """Returns the path of redis-server.

    Raises:
        GeoStoreError: It is not installed.
    """
    program = shutil.which(PROGRAM)
    if program is None:
        raise GeoStoreError(f"{PROGRAM} is not installed; install your system's package for it")
    return program


def connect(port: int) -> redis.asyncio.Redis:
    """Returns a client of a local server. It connects on first use and never retries."""
    return redis.asyncio.Redis(
        host=LOOPBACK,
        port=port,
        socket_timeout=ANSWER_TIMEOUT_S,
        socket_connect_timeout=ANSWER_TIMEOUT_S,
        retry=Retry(NoBackoff(), 0),
        max_connections=CONNECTIONS_MAX,
    )
