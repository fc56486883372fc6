"""The whole path of a post: with the cluster, standalone, unprotected, and built on etcd.

A writer stores a post in a Redis primary and notifies a reader. The reader waits until the post is
visible, reads it from the replica, and tells the writer. Each part is a process.

Standalone, redis-py is instrumented, and the read waits on its own connection. Without protection,
the reader reads at once, so some of its reads may be stale.

With etcd, the writer puts a key for each region. A monitor in each region watches these keys, looks
into Redis, and deletes them in batches. The reader waits until the key of its region is gone.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import tempfile
import time
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import astuple, dataclass
from functools import partial
from pathlib import Path
from typing import Any, Literal

import redis
import redis.asyncio

from rendezvous_raft.client import AsyncClient, Client
from rendezvous_raft.context import RendezvousContext, use_context, use_session
from rendezvous_raft.devcluster.cluster import MonitorSettings
from rendezvous_raft.devcluster.shards import running_shards
from rendezvous_raft.devcluster.topology import LOOPBACK
from rendezvous_raft.instrument.redis import RedisInstrumentor, RedisRule
from rendezvous_raft.instrument.request.incoming import new_request
from rendezvous_raft.lab.etcd import MONITOR_PAUSE_S, OPERATIONS_MAX, EtcdClient, etcd_cluster
from rendezvous_raft.lab.local_cluster import (
    PATIENCE_S,
    REGIONS,
    SERVICE,
    cpu_seconds,
    local_cluster,
    metrics_of,
    total,
    until,
)
from rendezvous_raft.lab.report import Panel, Report, ratio
from rendezvous_raft.lab.stores.redis import RedisServer, connect
from rendezvous_raft.operations.admin.load import LoadProcess, Tally, drive, load_process
from rendezvous_raft.shims.redis import AsyncRedisShim, RedisShim
from rendezvous_raft.tls.client_files import ClientTlsFiles
from rendezvous_raft.tls.identity import ClientRole

BODY = b"p" * 200
CONNECTIONS = 64
"""Connections of a process to Redis, and threads of a synchronous application."""
WARM_UP = {"rate": 50, "seconds": 1.0}
NODES = ("leader", "follower us", "follower ap")
Headers = Mapping[str, str]
Authorization = Literal["off", "enforce"] | None
"""The setting of nodes with TLS. None: plain text."""


class StaleRead(Exception):
    """The replica did not have a post although the wait for it had succeeded."""


_STALE = f"{StaleRead.__name__} in the reader"


class _Application:
    """The writer or the reader. Subclasses coordinate the two."""

    def __init__(
        self,
        *,
        endpoint: str,
        region: str,
        redis_port: int,
        batching: bool,
        tls: Sequence[str] = (),
    ) -> None:
        self._endpoint, self._region, self._batching = endpoint, region, batching
        self._redis_port = redis_port
        self._tls = ClientTlsFiles(*tls)
        self._store = redis.asyncio.Redis(host=LOOPBACK, port=redis_port)
        self._connection = asyncio.Semaphore(CONNECTIONS)
        self._tasks: set[asyncio.Task[Any]] = set()
        self._numbers = itertools.count()
        self._prepare()

    def _prepare(self) -> None:
        raise NotImplementedError

    async def _write(self, key: str) -> Headers:
        raise NotImplementedError

    async def _read(self, key: str, headers: Headers) -> object:
        raise NotImplementedError

    async def listen(self) -> int:
        """Reads the post of each notification from now on. Returns the port for them."""

        async def read(key: str, headers: Headers, replies: asyncio.StreamWriter) -> None:
            try:
                error = "" if await self._read(key, headers) == BODY else StaleRead.__name__
            except Exception as failure:  # noqa: BLE001 - the writer counts it
                error = type(failure).__name__
            replies.write(json.dumps([key, error]).encode() + b"\n")

        async def receive(lines: asyncio.StreamReader, replies: asyncio.StreamWriter) -> None:
            async for line in lines:
                key, headers = json.loads(line)
                self._start(read(key, headers, replies))
            replies.close()

        self._server = await asyncio.start_server(receive, LOOPBACK, 0)
        return int(self._server.sockets[0].getsockname()[1])

    async def post(self, reader_port: int, load: Mapping[str, Any]) -> Tally:
        """Writes posts. A post is complete when the reader has read it."""
        replies, notifications = await asyncio.open_connection(LOOPBACK, reader_port)
        unread: dict[str, asyncio.Future[str]] = {}
        failures: list[str] = []

        async def receive() -> None:
            async for line in replies:
                key, error = json.loads(line)
                if not (reply := unread.pop(key)).done():
                    reply.set_result(error)

        async def post() -> None:
            key = f"post:{next(self._numbers)}"
            reply = unread[key] = asyncio.get_running_loop().create_future()
            notifications.write(json.dumps([key, await self._write(key)]).encode() + b"\n")
            if error := await reply:
                failures.append(error)

        self._start(receive())
        async with asyncio.timeout(load["seconds"] + 3 * PATIENCE_S):
            tally = await drive(post, **load)
        notifications.close()
        tally.errors |= {f"{name} in the reader": failures.count(name) for name in set(failures)}
        return tally

    async def _set(self, key: str) -> None:
        async with self._connection:
            await self._store.set(key, BODY)

    async def _get(self, key: str) -> object:
        async with self._connection:
            return await self._store.get(key)

    def _start(self, work: Coroutine[Any, Any, object]) -> None:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)


class UnprotectedApplication(_Application):
    """Uses only redis-py."""

    def _prepare(self) -> None:
        """Does nothing."""

    async def _write(self, key: str) -> Headers:
        await self._set(key)
        return {}

    async def _read(self, key: str, headers: Headers) -> object:  # noqa: ARG002
        return await self._get(key)


class StandaloneApplication(_Application):
    """Uses instrumented redis-py, and no cluster."""

    def _prepare(self) -> None:
        rule = RedisRule(service=SERVICE, timeout=PATIENCE_S, on_timeout="raise")
        RedisInstrumentor([rule], standalone=True).instrument()

    async def _write(self, key: str) -> Headers:
        session = new_request()
        with use_session(session):
            await self._set(key)
        return session.context.to_headers()

    async def _read(self, key: str, headers: Headers) -> object:
        with use_context(RendezvousContext.from_headers(headers)):
            return await self._get(key)


class AsyncApplication(_Application):
    """Uses `AsyncClient` and `AsyncRedisShim`."""

    def _prepare(self) -> None:
        self._client = AsyncClient(self._endpoint, region=self._region, credentials=self._tls)
        self._shim = AsyncRedisShim(self._client, self._store, SERVICE, regions=REGIONS)

    async def _write(self, key: str) -> Headers:
        with self._client.request() as request:
            async with self._connection:
                await self._shim.write(key, BODY)
            return request.context.to_headers()

    async def _read(self, key: str, headers: Headers) -> object:
        with use_context(RendezvousContext.from_headers(headers)):
            await self._client.wait_request(service=SERVICE, timeout=PATIENCE_S, on_timeout="raise")
        return await self._get(key)


class ThreadedApplication(_Application):
    """Uses `Client` and `RedisShim` in a pool of threads."""

    def _prepare(self) -> None:
        self._client = Client(self._endpoint, region=self._region, credentials=self._tls)
        self._blocking_store = redis.Redis(host=LOOPBACK, port=self._redis_port)
        self._shim = RedisShim(self._client, self._blocking_store, SERVICE, regions=REGIONS)
        self._pool = ThreadPoolExecutor(CONNECTIONS)

    async def _write(self, key: str) -> Headers:
        def write() -> Headers:
            with self._client.request() as request:
                self._shim.write(key, BODY)
                return request.context.to_headers()

        return await asyncio.wrap_future(self._pool.submit(write))

    async def _read(self, key: str, headers: Headers) -> object:
        def read() -> object:
            with use_context(RendezvousContext.from_headers(headers)):
                self._client.wait_request(service=SERVICE, timeout=PATIENCE_S, on_timeout="raise")
            return self._blocking_store.get(key)

        return await asyncio.wrap_future(self._pool.submit(read))


class EtcdApplication(_Application):
    """Uses keys in etcd as branches. It can also be the monitor of its region."""

    def _prepare(self) -> None:
        self._etcd = EtcdClient(self._endpoint, batching=self._batching)
        self._deleted: dict[bytes, asyncio.Event] = {}

    async def listen(self) -> int:
        """Also watches for the deletes that release the reader."""

        async def release() -> None:
            async for names in self._etcd.watch(self._region, deletes=True):
                for name in self._deleted.keys() & names:
                    self._deleted[name].set()

        self._start(release())
        return await super().listen()

    async def monitor(self) -> None:
        """Deletes the keys of the posts that are visible in this region, from now on."""
        pending: dict[bytes, bytes] = {}
        arrived = asyncio.Event()

        async def collect() -> None:
            async for names in self._etcd.watch(self._region, deletes=False):
                pending.update((name, name.partition(b"/")[2]) for name in names)
                arrived.set()

        async def close() -> None:
            while await arrived.wait():
                arrived.clear()
                while names := list(itertools.islice(pending, OPERATIONS_MAX // 2)):
                    posts = await self._store.mget([pending[name] for name in names])
                    if visible := list(itertools.compress(names, posts)):
                        self._start(self._etcd.execute([{"delete": {"key": n}} for n in visible]))
                    for name in visible:
                        del pending[name]
                    await asyncio.sleep(MONITOR_PAUSE_S)

        self._start(collect())
        self._start(close())

    async def _write(self, key: str) -> Headers:
        puts = [{"put": {"key": f"{region}/{key}".encode()}} for region in REGIONS]
        await asyncio.gather(self._set(key), self._etcd.execute(puts))
        return {}

    async def _read(self, key: str, headers: Headers) -> object:  # noqa: ARG002
        name = f"{self._region}/{key}".encode()
        deleted = self._deleted[name] = asyncio.Event()
        async with asyncio.timeout(PATIENCE_S):
            answer = await self._etcd.execute([{"range": {"key": name, "count_only": True}}])
            if answer.results[0].range.count:
                await deleted.wait()
        del self._deleted[name]
        return await self._get(key)


SYSTEMS: Mapping[str, type[_Application]] = {
    "rendezvous": AsyncApplication,
    "threads": ThreadedApplication,
    "etcd": EtcdApplication,
    "etcd-batched": EtcdApplication,
    "standalone": StandaloneApplication,
    "unprotected": UnprotectedApplication,
}
WITHOUT_CLUSTER = ("standalone", "unprotected")
_COMPARED = {
    "rendezvous": ("etcd", "etcd-batched"),
    "threads": ("etcd", "etcd-batched"),
    "standalone": ("etcd", "etcd-batched", "rendezvous", "unprotected"),
}
"""The pairs of systems for which the report has a ratio."""


@dataclass(frozen=True, slots=True)
class _Coordinator:
    """A running cluster with its monitors."""

    endpoints: Sequence[str]
    pids: Mapping[str, int]
    counters: Callable[[], Awaitable[dict[str, float]]]
    is_settled: Callable[[int], Awaitable[bool]]
    """Whether so many posts have been registered, and closed in both regions."""
    tls: Sequence[str] = ()
    """The fields of `ClientTlsFiles` for an application."""


_NO_CLUSTER = _Coordinator(
    endpoints=("", ""),
    pids={},
    counters=lambda: asyncio.sleep(
        0, dict.fromkeys(("entries", "elections", "unary_calls", "fsyncs"), 0.0)
    ),
    is_settled=lambda _posts: asyncio.sleep(0, result=True),
)


async def measure_path(
    directory: Path,
    announce: Callable[[str], None],
    *,
    systems: Sequence[str],
    loads: Mapping[str, Mapping[str, float]],
    authorization: Authorization = None,
    shards: Sequence[int] = (1,),
) -> Report:
    """Measures each system with each load. A load has a name, and the arguments of `drive`.

    The cluster runs once with each number of `shards`.
    """
    security = ""
    if authorization is not None:
        security = f" Nodes use mutual TLS, with authorization = {authorization}."
    report = Report(
        "The whole path of a post",
        "Writer, reader and two Redis servers are processes on one machine. A cluster adds three"
        " nodes and two monitors. CPU time, log entries and unary calls are per post, and of all"
        " processes." + security,
        (
            *("system", "load", "per_s", "stale", "p50_ms", "p99_ms", "cpu_ms"),
            *("entries", "unary_calls"),
        ),
    )
    if max(shards) > 1:
        report.setup += " Each shard has three nodes. Shares: of the commands, by leader."
        report.columns = (*report.columns[:-1], "shards", "shares")
    for system, count in itertools.product(systems, shards):
        if system in WITHOUT_CLUSTER and count != shards[0]:
            continue
        announce(system)
        async with contextlib.AsyncExitStack() as stack:
            own = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=directory)))
            await _measure_system(
                stack, own, report, system, loads, authorization=authorization, shards=count
            )
    for ours, theirs in itertools.product(report.rows, repeat=2):
        is_pair = theirs["system"] in _COMPARED.get(ours["system"], ()) and max(shards) == 1
        if is_pair and ours["load"] == theirs["load"]:
            name = f"{ours['system']} to {theirs['system']}, {ours['load']}"
            if "rate" in loads[ours["load"]]:
                report.ratios[f"{name}, by CPU time"] = ratio(theirs["cpu_ms"], ours["cpu_ms"])
            else:
                report.ratios[name] = ratio(ours["per_s"], theirs["per_s"])
    rows = sorted(report.rows, key=lambda row: list(loads).index(row["load"]))
    titles = {"per_s": "posts", "p50_ms": "from write to read", "cpu_ms": "cost of a post"}
    label = "{system}, {load}" + ", shards: {shards}" * (max(shards) > 1)
    report.panels = [Panel(title, rows, y, label) for y, title in titles.items()]
    return report


async def _measure_system(
    stack: contextlib.AsyncExitStack,
    directory: Path,
    report: Report,
    system: str,
    loads: Mapping[str, Mapping[str, float]],
    *,
    authorization: Authorization,
    shards: int,
) -> None:
    servers, redis_pids = await _start_redis(stack, directory)

    async def application(
        place: int, endpoints: Sequence[str], tls: Sequence[str] = ()
    ) -> LoadProcess:
        where = {"endpoint": endpoints[place], "region": REGIONS[place], "tls": tls}
        batching, port = system == "etcd-batched", servers[place].port
        process = load_process(SYSTEMS[system], **where, redis_port=port, batching=batching)
        return await stack.enter_async_context(process)

    if system in WITHOUT_CLUSTER:
        cluster, shards = _NO_CLUSTER, 0
    elif SYSTEMS[system] is EtcdApplication:
        cluster = await _start_etcd(stack, directory, application)
    else:
        cluster = await _start_rendezvous(stack, directory, servers, authorization, shards)
    writer, reader = [await application(place, cluster.endpoints, cluster.tls) for place in (0, 1)]
    pids = {"writer": writer.pid, "reader": reader.pid, **cluster.pids, **redis_pids}
    port, posts = await reader.call("listen"), 0
    for name, load in {"warm-up": WARM_UP, **loads}.items():
        before = await cluster.counters()
        cpu_s = {part: cpu_seconds(pid) for part, pid in pids.items()}
        tally = Tally(**await writer.call("post", reader_port=port, load=load))
        posts, read_at_s = posts + len(tally.latencies_ms), time.monotonic()
        # Work that a system postpones belongs to the load.
        await until(partial(cluster.is_settled, posts), f"{system} did not close all posts")
        tally.seconds += time.monotonic() - read_at_s
        cpu_ms = {
            part: tally.each(cpu_seconds(pid) - cpu_s[part]) * 1e3 for part, pid in pids.items()
        }
        counted = {key: now - before[key] for key, now in (await cluster.counters()).items()}
        stale = tally.errors.get(_STALE, 0)
        if system == "unprotected":  # it promises nothing
            tally.errors.pop(_STALE, None)
        report.problems += (f"{system}, {name}: {problem}" for problem in tally.problems)
        commands = [counted.pop(key) for key in list(counted) if key.startswith("commands")]
        shares = " ".join(f"{ratio(count, sum(commands)):.0%}" for count in commands)
        if name in loads:
            report.rows.append(
                {
                    "system": system,
                    "load": name,
                    "shards": shards,
                    "shares": shares,
                    "stale": stale,
                    **tally.figures,
                }
                | {"cpu_ms": sum(cpu_ms.values()), "cpu_ms_by_process": cpu_ms}
                | {"elections": int(counted.pop("elections"))}
                | {key: tally.each(count) for key, count in counted.items()}
            )


async def _start_redis(
    stack: contextlib.AsyncExitStack, directory: Path
) -> tuple[list[RedisServer], dict[str, int]]:
    """Starts a primary and its replica. Returns them, and their process ids."""
    servers: list[RedisServer] = []
    pids = {}
    for region in REGIONS:
        follow = ("--replicaof", LOOPBACK, str(servers[0].port)) if servers else ()
        servers.append(server := RedisServer(directory / region, options=follow))
        stack.push_async_callback(server.kill)
        await server.start()
        async with connect(server.port) as client:
            pids[f"redis {region}"] = (await client.info("server"))["process_id"]
    async with connect(servers[0].port) as primary, connect(servers[1].port) as replica:
        await servers[1].wait_info("replication", "master_link_status", "up")
        await primary.set("replicated", 1)
        await until(lambda: replica.get("replicated"), "Redis did not replicate")
    return servers, pids


async def _start_rendezvous(
    stack: contextlib.AsyncExitStack,
    directory: Path,
    servers: Sequence[RedisServer],
    authorization: Authorization,
    shard_count: int,
) -> _Coordinator:
    monitors = [
        MonitorSettings(
            service=SERVICE, region=region, probe={"kind": "redis", "endpoints": [server.url]}
        )
        for region, server in zip(REGIONS, servers, strict=True)
    ]
    starting = local_cluster(directory, *monitors, authorization=authorization)
    cluster = await stack.enter_async_context(starting)
    further = running_shards(cluster, shard_count, report=lambda _event: None)
    shards = await stack.enter_async_context(further)
    clients = [
        AsyncClient(shard.nodes[0].grpc_address, credentials=cluster.tls_files())
        for shard in shards.values()
    ]
    for client in clients:
        await stack.enter_async_context(client)

    async def counters() -> dict[str, float]:
        firsts = [await metrics_of([shard.nodes[0].http_address]) for shard in shards.values()]
        pages = await metrics_of(n.http_address for shard in shards.values() for n in shard.nodes)
        unary = r'method="(?!Execute|Subscribe|GetClusterStatus)'
        return {
            "entries": total("\n".join(firsts), "rendezvous_raft_commit_index"),
            "elections": total("\n".join(firsts), "rendezvous_raft_term"),
            "unary_calls": total(pages, "rendezvous_grpc_server_started_total", unary),
            "fsyncs": total(pages, "rendezvous_wal_sync_duration_seconds_count"),
        } | {f"commands {n}": total(page, "rendezvous_revision") for n, page in enumerate(firsts)}

    async def is_settled(posts: int) -> bool:
        found = [await client.cluster_status() for client in clients]
        return sum(s.requests for s in found) >= posts and not any(s.branches_open for s in found)

    names = dict(zip(NODES, (node.name for node in cluster.nodes), strict=True))
    names |= {f"monitor {monitor.region}": monitor.name for monitor in monitors}
    pids = {part: cluster.process(name).pid for part, name in names.items()}
    for shard in list(shards.values())[1:]:
        pids |= {node.name: shard.process(node.name).pid for node in shard.nodes}
    endpoints = [node.grpc_address for node in cluster.nodes]
    tls = astuple(cluster.tls_files(ClientRole.CLIENT))
    return _Coordinator(endpoints, pids, counters, is_settled, tls)


async def _start_etcd(
    stack: contextlib.AsyncExitStack,
    directory: Path,
    application: Callable[[int, Sequence[str]], Awaitable[LoadProcess]],
) -> _Coordinator:
    members = await stack.enter_async_context(etcd_cluster(directory))
    endpoints, pids = list(members), dict(zip(NODES, members.values(), strict=True))
    client = EtcdClient(endpoints[0])
    stack.push_async_callback(client.channel.close, None)
    for place, region in enumerate(REGIONS):
        monitor = await application(place, endpoints)
        await monitor.call("monitor")
        pids[f"monitor {region}"] = monitor.pid

    async def counters() -> dict[str, float]:
        pages = [await metrics_of([address]) for address in endpoints]
        return {
            "entries": total(pages[0], "etcd_server_proposals_committed_total"),
            "elections": total(pages[0], "etcd_server_leader_changes_seen_total"),
            "unary_calls": total("\n".join(pages), "grpc_server_started_total", '"Txn"'),
            "fsyncs": total("\n".join(pages), "etcd_disk_wal_fsync_duration_seconds_count"),
        }

    return _Coordinator(endpoints, pids, counters, lambda _posts: client.is_empty())
