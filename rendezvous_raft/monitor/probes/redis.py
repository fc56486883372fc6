"""Probes Redis for marker keys.

A writer sets the marker of its branch in the same MULTI/EXEC as the data (B1). A replica applies a
MULTI/EXEC atomically, so a reader that sees the marker also sees the data (V9). An
instrumented writer raises a counter after its data instead (`protocol/counters.py`).
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncGenerator, Sequence
from functools import lru_cache, partial
from itertools import chain
from typing import Any, cast

import redis.asyncio
from redis.asyncio.retry import Retry
from redis.backoff import NoBackoff
from redis.exceptions import RedisError, ResponseError

from rendezvous_raft.base.proofs.redis_role import Role
from rendezvous_raft.base.settings.urls import redis_error_text, unreadable_files
from rendezvous_raft.monitor.driver_options import redis_tls_arguments
from rendezvous_raft.monitor.ports import (
    Marker,
    PendingBranch,
    ProbeError,
    ProbeMisconfigured,
    ProbeResult,
)
from rendezvous_raft.monitor.probes.endpoint import Endpoint, ask_all, finish_all
from rendezvous_raft.monitor.probes.intersection import intersect
from rendezvous_raft.monitor.probes.redis_stream import FEED_BATCH_MAX, feed_pause_s, read_entries
from rendezvous_raft.protocol import counters
from rendezvous_raft.protocol.markers import (
    COMPAT_TTL_WARNING,
    MARKER_PREFIX,
    Layout,
    stream_key,
)
from rendezvous_raft.types import BranchId, Service

BATCH_MAX = 500
ANSWER_TIMEOUT_S = 2.0
"""Timeout for connecting and for an answer. Shorter than the monitor's own timeout for a probe."""
SCAN_BATCH = 1_000
FEED_BLOCK_MS = 1_000
"""How long one XREAD waits for new entries. Shorter than `ANSWER_TIMEOUT_S`."""
_WITHOUT_BRANCH = counters.COUNTER.encode(), counters.NOTE.encode()


class RedisProbe:
    """Asks every replica for the markers, and combines the answers (V2).

    Connects on first use, and again after a failure.

    Args:
        urls: URLs with `redis://` or `rediss://`, one for each replica that serves reads in the
            region. Never give a load balancer or the primary of another region.
        strict: Whether to refuse a server that may evict markers. Otherwise `check` returns a
            warning (B3).
        layout: Whether there are writers of the original. Their markers have the same keys, but
            `check` returns a warning.
        prefix: What the keys of markers begin with.
        primary: Whether an endpoint may be a primary. None: `check` warns of one (B14).
    """

    replicates_in_order = True
    """See `OrderedProbe`."""

    def __init__(
        self,
        urls: Sequence[str],
        *,
        strict: bool = False,
        layout: Layout = Layout.DEFAULT,
        prefix: str = MARKER_PREFIX,
        primary: bool | None = True,
    ) -> None:
        if not urls:
            raise ProbeMisconfigured("a Redis probe needs at least one endpoint")
        self._strict = strict
        self.primary = primary
        self._layout = layout
        self._prefix = prefix
        self.places = tuple(_endpoint(url, prefix) for url in urls)
        """The servers behind each URL."""

    @property
    def datastore(self) -> str:
        """`redis`."""
        return "redis"

    @property
    def batch_max(self) -> int:
        """Largest number of keys in one MGET."""
        return BATCH_MAX

    @property
    def endpoints(self) -> tuple[str, ...]:
        """`host:port` of each replica, or the path of its socket."""
        return tuple(endpoint.name for endpoint in self.places)

    async def check(self) -> tuple[str, ...]:
        """Checks the role of each server, and the settings that could lose markers.

        Raises:
            ProbeMisconfigured: A server is a Redis Cluster (B4), may evict keys despite `strict`,
                or is a primary although `primary` is False. See also `Endpoint.servers`.
            ProbeError: An endpoint does not answer.
        """
        servers = await finish_all(endpoint.servers() for endpoint in self.places)
        found = await finish_all(map(self._check_server, chain.from_iterable(servers)))
        if not self.primary:
            found += await finish_all(map(self._check_role, chain.from_iterable(servers)))
        warnings = [warning for warning in dict.fromkeys(found) if warning]
        if self._layout.is_compat:
            warnings.append(COMPAT_TTL_WARNING)
        return tuple(warnings)

    async def find_many(self, pending: Sequence[PendingBranch]) -> ProbeResult:
        """Sends one MGET to every endpoint, concurrently."""
        branch_ids = [str(branch.branch_id) for branch in pending]
        return intersect(pending, await ask_all(self.places, branch_ids))

    async def follow(
        self, endpoint: str, service: Service
    ) -> AsyncGenerator[Sequence[BranchId], None]:
        """Reads the stream of the service in one replica, from its oldest entry (B2).

        The shims add an entry in the same MULTI/EXEC as the data. Other writers may not.
        """
        place = next(one for one in self.places if one.name == endpoint)
        source = (await place.servers())[0]
        stream = stream_key(service, self._prefix)
        # The layers of a client above its connection add much to the cost of an answer.
        pool: Any = source.client.connection_pool
        connection = pool.make_connection()
        connection.socket_timeout = None  # it would start a task for each command
        now = asyncio.get_running_loop().time
        last_id, options = b"0-0", ["COUNT", FEED_BATCH_MAX]
        try:
            while True:
                asked_at = now()
                async with asyncio.timeout(ANSWER_TIMEOUT_S):
                    await connection.send_command("XREAD", *options, "STREAMS", stream, last_id)
                    entries, branches = await read_entries(connection)
                pause_s = feed_pause_s(len(entries), waited_s=now() - asked_at)
                yield await place.confirm(source, branches)
                options[2:] = "BLOCK", FEED_BLOCK_MS
                last_id = entries[-1] if entries else last_id
                if pause_s:
                    await asyncio.sleep(pause_s)
        except (RedisError, OSError, TimeoutError) as error:
            raise _fault(f"{endpoint}: XREAD {stream}", error) from error
        finally:
            await connection.disconnect(nowait=True)

    async def list_markers(self) -> AsyncGenerator[Sequence[Marker], None]:
        """Scans the keys of the first endpoint. Needs the permission to run SCAN."""
        endpoint = (await self.places[0].servers())[0]
        pattern = _literal(self._prefix) + "*"
        cursor, keys = -1, list[Any]()
        while cursor:
            try:
                cursor, keys = await endpoint.client.scan(
                    max(cursor, 0), pattern, SCAN_BATCH, "string"
                )
                values = await endpoint.client.mget(keys) if keys else []
            except (RedisError, OSError, TimeoutError) as error:
                raise _fault(f"{endpoint.name}: SCAN", error) from error
            start = len(self._prefix.encode())
            keys = cast("list[bytes]", keys)
            yield [
                _marker(key[start:], value)
                for key, value in zip(keys, values, strict=True)
                if value is not None and not key[start:].startswith(_WITHOUT_BRANCH)
            ]

    async def close(self) -> None:
        """Closes the connections."""
        await finish_all(endpoint.close() for endpoint in self.places)

    async def _check_role(self, server: RedisServer) -> str | None:
        try:
            replication = await server.client.info("replication")
        except (RedisError, OSError, TimeoutError) as error:
            raise _fault(server.name, error, server.url) from error
        if replication.get("role") != "master":
            return None
        warning = (
            f"{server.name} is a primary, which has each write before its replicas, so reads of a"
            " replica may be stale. List this region's replicas in probe.endpoints. If this region"
            " reads the primary, set probe.primary = true"
        )
        if self.primary is False:
            raise ProbeMisconfigured(warning)
        return warning

    async def _check_server(self, endpoint: RedisServer) -> str | None:
        try:
            cluster = await endpoint.client.info("cluster")
            memory = await endpoint.client.info("memory")
        except (RedisError, OSError, TimeoutError) as error:
            raise _fault(endpoint.name, error, endpoint.url) from error
        if cluster.get("cluster_enabled"):
            raise ProbeMisconfigured(
                f"{endpoint.name} is a Redis Cluster, which may store a marker and its data on"
                " different nodes; use a server without cluster mode"
            )
        policy = str(memory.get("maxmemory_policy", "noeviction"))
        if policy == "noeviction":
            return None
        warning = (
            f"{endpoint.name}: maxmemory-policy {policy} may evict markers; set it to noeviction"
        )
        if self._strict:
            raise ProbeMisconfigured(warning)
        return warning


def _fault(where: str, error: Exception, url: str = "") -> ProbeError:
    # The text of a timeout can be empty, and newer drivers leave the text out of `repr`.
    text = redis_error_text(error) or type(error).__name__
    return ProbeError(f"{where}: {text}{unreadable_files(url)}")


def _literal(prefix: str) -> str:
    """Returns a pattern that only matches this text."""
    return re.sub(r"([\\*?\[\]^-])", r"\\\1", prefix)


def _marker(branch_id: Any, value: Any) -> Marker:
    """Returns a marker. Its value is the time, but writers without a shim may store anything."""
    written_at_s = int(value) / 1_000 if value.isdigit() and len(value) == 13 else None
    return Marker(BranchId(branch_id.decode(errors="replace")), written_at_s)


def _endpoint(url: str, prefix: str) -> Endpoint[RedisServer]:
    server = RedisServer(url, prefix)
    return Endpoint(server.name, server.host, partial(RedisServer, url, prefix))


class RedisServer:
    """The server at one address. See `endpoint.Server`."""

    def __init__(self, url: str, prefix: str = MARKER_PREFIX, address: str = "") -> None:
        try:
            self.client = redis.asyncio.Redis.from_url(
                url,
                socket_timeout=ANSWER_TIMEOUT_S,
                socket_connect_timeout=ANSWER_TIMEOUT_S,
                # The monitor has its own back-off and must see every failure.
                retry=Retry(NoBackoff(), 0),
                max_connections=4,
                **redis_tls_arguments(url),
            )
        except ValueError as error:
            raise ProbeMisconfigured(f"not a Redis URL: {error}") from error
        pool: Any = self.client.connection_pool
        settings = pool.connection_kwargs
        try:
            pool.connection_class(**settings)  # it does not connect
        except TypeError as error:
            option = str(error).rpartition(" ")[2]
            raise ProbeMisconfigured(f"the URL has the unknown option {option}") from None
        self.url = url
        self.host: str = "" if "path" in settings else settings.get("host", "localhost")
        self.name: str = settings.get("path", f"{self.host}:{settings.get('port', 6379)}")
        self._prefix = prefix
        if address and address != self.host:
            pool.connection_class = _connection_to(pool.connection_class, address)

    async def role(self) -> Role:
        """Returns what the server says about its replication. Empty if it refuses INFO."""
        client: Any = self.client
        try:  # As one word, the command keeps redis-py from parsing the answer.
            return Role.of(await client.execute_command("INFO replication"))
        except ResponseError:
            return Role()
        except (RedisError, OSError, TimeoutError) as error:
            raise _fault(self.name, error, self.url) from error

    async def identify(self) -> str:
        """See `Server.identify`."""
        try:
            return str((await self.client.info("server")).get("run_id"))
        except ResponseError:
            return ""  # `check` reports that INFO is forbidden
        except (RedisError, OSError, TimeoutError) as error:
            raise _fault(self.name, error, self.url) from error

    async def find(self, branch_ids: list[str]) -> frozenset[BranchId]:
        """See `Server.find`."""
        try:
            # With several keys, EXISTS returns only how many of them exist, but not which.
            keys = counters.keys_to_read(branch_ids, self._prefix)
            found = cast("list[bytes | None]", await self.client.mget(keys))
        except (RedisError, OSError, TimeoutError) as error:
            raise _fault(self.name, error, self.url) from error
        values = dict(zip(keys, found, strict=True))
        return frozenset(map(BranchId, counters.visible(branch_ids, self._prefix, values)))

    async def close(self) -> None:
        """See `Server.close`."""
        await self.client.aclose()


@lru_cache
def _connection_to(kind: Any, address: str) -> type:
    """Returns a class of connections to one address, which verify the name of the host with TLS."""

    def arguments(connection: Any) -> dict[str, Any]:
        usual = kind._connection_arguments(connection)  # noqa: SLF001 - there is no public way
        name = {"server_hostname": usual["host"]} if usual.get("ssl") else {}
        return {**usual, **name, "host": address}

    return type(kind.__name__, (kind,), {"_connection_arguments": arguments})
