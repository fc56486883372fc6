"""etcd as a yardstick: three members on this machine, and a small client for its gRPC API."""

from __future__ import annotations

import asyncio
import math
import struct
import tempfile
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from functools import cache, partial
from pathlib import Path
from typing import Any, NamedTuple

import grpc
from google.protobuf import descriptor_pb2, message_factory

from rendezvous_raft.devcluster.delay_link import DelayLink
from rendezvous_raft.devcluster.topology import LOOPBACK, RegionLatencies, free_ports
from rendezvous_raft.lab.local_cluster import (
    NO_DISTANCE,
    NODE_REGIONS,
    PATIENCE_S,
    metrics_of,
    own_channel,
    total,
    until,
)
from rendezvous_raft.lab.stores.process import (
    StoreProcess,
    accepts_connections,
    find_program,
)
from rendezvous_raft.operations.admin.load import Tally

OPERATIONS_MAX = 1_000
"""Operations in one transaction."""
HEARTBEAT_MS_MIN = 100
"""The default of etcd."""
MONITOR_PAUSE_S = 0.005
"""Between two batches of a monitor for etcd. A monitor of Rendezvous pauses as long."""
CATCH_UP_PAUSE_S = 0.002
"""Between two reads of a member that lacks the caller's revision. etcd has no call that waits."""
Operation = dict[str, Any]
_NO_PUTS, _NO_DELETES = 0, 1
"""The filters of a watch."""

# The fields of etcd's rpc.proto that the benchmarks use: name, number and type. A list repeats.
_MESSAGES: dict[str, list[tuple[str, int, str | list[str]]]] = {
    "Pair": [("key", 1, "bytes"), ("value", 2, "bytes")],
    "Keys": [
        *(("key", 1, "bytes"), ("range_end", 2, "bytes")),
        *(("serializable", 7, "bool"), ("count_only", 9, "bool")),
    ],
    "Found": [("kvs", 2, ["Key"]), ("count", 4, "int64")],
    "Key": [("key", 1, "bytes")],
    "Operation": [("range", 1, "Keys"), ("put", 2, "Pair"), ("delete", 3, "Keys")],
    "Result": [("range", 1, "Found")],
    "Transaction": [("success", 2, ["Operation"])],
    "Results": [("header", 1, "Header"), ("responses", 3, ["Result"])],
    "Filter": [
        *(("key", 1, "bytes"), ("range_end", 2, "bytes")),
        *(("start_revision", 3, "int64"), ("filters", 5, ["int32"])),
    ],
    "Watch": [("create_request", 1, "Filter"), ("cancel_request", 2, "Cancel")],
    "Cancel": [("watch_id", 1, "int64")],
    "Event": [("kv", 2, "Key")],
    "Events": [("watch_id", 2, "int64"), ("events", 11, ["Event"])],
    "Empty": [],
    "Header": [("member_id", 2, "uint64"), ("revision", 3, "int64")],
    "Status": [("header", 1, "Header"), ("leader", 4, "uint64")],
    "Successor": [("member_id", 1, "uint64")],
}


@asynccontextmanager
async def etcd_cluster(directory: Path, *, kept_s: int = 0) -> AsyncIterator[dict[str, int]]:
    """Runs three new members. Yields the process id for each address, the leader's first."""
    async with etcd_members(directory, NO_DISTANCE, kept_s=kept_s) as members:
        await members.let_first_lead()
        yield members.pids


@asynccontextmanager
async def etcd_members(
    directory: Path, latencies: RegionLatencies, *, kept_s: int = 0
) -> AsyncIterator[EtcdMembers]:
    """Runs a new member in each of `NODE_REGIONS`. They compact after `kept_s`, unless it is 0."""
    program, ports, peer_ports = find_program("etcd", "etcd-server"), free_ports(3), free_ports(3)
    heartbeat_ms = max(HEARTBEAT_MS_MIN, math.ceil(latencies.rtt_ms_max))
    timers = (f"--heartbeat-interval={heartbeat_ms}", f"--election-timeout={10 * heartbeat_ms}")
    peers: dict[str, str] = {}
    processes: dict[int, StoreProcess] = {}
    async with AsyncExitStack() as stack:
        own = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=directory)))
        for port, (name, ms) in zip(peer_ports, sending_delays_ms(latencies).items(), strict=True):
            peers[name] = f"http://{LOOPBACK}:{port}"
            if ms:
                link = DelayLink(target_host=LOOPBACK, target_port=port, one_way_s=ms / 1_000)
                peers[name] = f"http://{(await stack.enter_async_context(link)).address}"
        for name, port, peer_port in zip(peers, ports, peer_ports, strict=True):
            url = f"http://{LOOPBACK}:{port}"
            command = (
                *(program, f"--name={name}", f"--max-txn-ops={OPERATIONS_MAX}"),
                *("--pre-vote", *timers, f"--auto-compaction-retention={kept_s}s"),
                *(f"--listen-client-urls={url}", f"--advertise-client-urls={url}"),
                f"--listen-peer-urls=http://{LOOPBACK}:{peer_port}",
                f"--initial-advertise-peer-urls={peers[name]}",
                "--initial-cluster=" + ",".join(map("=".join, peers.items())),
            )
            member = processes[port] = StoreProcess(command, own / name)
            stack.push_async_callback(member.kill)
            await member.start(partial(accepts_connections, port))
        yield EtcdMembers(processes)


def sending_delays_ms(latencies: RegionLatencies) -> dict[str, float]:
    """Returns a delay for each region, so that the delays of two add up to their round trip.

    All peers dial a member of etcd at the same address, so two members cannot have a link to
    themselves. But a member sends its Raft messages on the connections that its peers have dialled.
    One link in front of each member therefore delays all that this member sends.

    Raises:
        ValueError: One round trip is longer than the two others together.
    """
    delays = {}
    for region in NODE_REGIONS:
        one, other = (name for name in NODE_REGIONS if name != region)
        via_ms = latencies.rtt_ms(one, region) + latencies.rtt_ms(region, other)
        delays[region] = round(via_ms - latencies.rtt_ms(one, other), 6) / 2
        if delays[region] < 0:
            raise ValueError(
                f"{one}-{other} may be at most {via_ms:g} ms, the sum of the other round trips"
            )
    return delays


class EtcdMembers:
    """Running members, by their ports for clients."""

    def __init__(self, processes: dict[int, StoreProcess]) -> None:
        self._processes = processes
        self._ids: list[int] = []

    @property
    def pids(self) -> dict[str, int]:
        """The process id of each member, by its address for clients."""
        return {f"{LOOPBACK}:{port}": process.pid for port, process in self._processes.items()}

    async def leader(self) -> int:
        """Blocks until the members agree on a leader, and returns its place."""
        leaders: set[int] = set()

        async def agree() -> bool:
            nonlocal leaders
            answers = [await _maintain(one, "Status", _message("Empty")()) for one in self.pids]
            self._ids = [answer.header.member_id for answer in answers]
            leaders = {answer.leader for answer in answers}
            return len(leaders) == 1 and all(leaders)

        await until(agree, "etcd did not elect a leader")
        return self._ids.index(leaders.pop())

    async def let_first_lead(self) -> None:
        """Moves the leadership to the first member."""

        async def leads() -> bool:
            if place := await self.leader():
                successor = _message("Successor")(member_id=self._ids[0])
                await _maintain(list(self.pids)[place], "MoveLeader", successor)
            return place == 0

        await until(leads, "the first member of etcd did not become the leader")

    async def restart_first(self) -> None:
        """Kills the first member if it still exists, and starts it again."""
        port, process = next(iter(self._processes.items()))
        await process.kill()
        await process.start(partial(accepts_connections, port))


async def _maintain(address: str, method: str, request: Any) -> Any:
    """Calls the service Maintenance. The answer is a `Status`, which is empty after an error."""
    async with EtcdClient(address).channel as channel:
        call: Any = channel.unary_unary(f"/etcdserverpb.Maintenance/{method}")
        try:
            answer = await call(request.SerializeToString(), timeout=PATIENCE_S / 6)
        except grpc.RpcError:
            answer = b""  # the callers ask again until their deadline
    return _message("Status").FromString(answer)


def etcd_call(*, reads: bool, is_local: bool = True) -> tuple[str, bytes]:
    """Returns the path and the message of a Put of 120 bytes, or of a read of its key."""
    if reads:
        method, message = "Range", _message("Keys")(key=b"k" * 36, serializable=is_local)
    else:
        method, message = "Put", _message("Pair")(key=b"k" * 36, value=b"v" * 84)
    return f"/etcdserverpb.KV/{method}", message.SerializeToString()


async def h2load(
    address: str,
    call: tuple[str, bytes],
    directory: Path,
    outstanding: int,
    seconds: float,
    metrics_address: str = "",
) -> Tally:
    """Repeats a unary call of etcd or of a node. h2load is too fast to be the bottleneck."""
    (path, body), pages = call, [metrics_address or address]
    (directory / "call").write_bytes(struct.pack(">BI", 0, len(body)) + body)
    log = directory / "h2load.log"
    log.write_bytes(b"")  # h2load appends
    connections = max(count for count in range(1, 11) if outstanding % count == 0)
    duration_s = max(1, round(seconds))
    handled = (r"\w*grpc_server_handled_total", f'"OK",grpc_method="{path.split("/")[-1]}"')
    before, began_s = total(await metrics_of(pages), *handled), time.monotonic()
    process = await asyncio.create_subprocess_exec(
        find_program("h2load", "nghttp2-client"),
        *(f"-D{duration_s}", f"-c{connections}", f"-m{outstanding // connections}"),
        *("-Hcontent-type: application/grpc", "-Hte: trailers", f"-d{directory / 'call'}"),
        *(f"--log-file={log}", f"http://{address}{path}"),
        stdout=asyncio.subprocess.DEVNULL,
    )
    try:
        status = await process.wait()
    except asyncio.CancelledError:
        process.kill()
        await process.wait()
        raise
    if status or time.monotonic() - began_s < duration_s:
        raise ChildProcessError(f"h2load ended early, with exit status {status}")
    answers = [line.split() for line in log.read_text("ascii").splitlines()]
    latencies_ms = [int(one[2]) / 1_000 for one in answers if one[1] == "200"]
    # HTTP status 200 also carries the errors of gRPC.
    failed = len(latencies_ms) - int(total(await metrics_of(pages), *handled) - before)
    return Tally(duration_s, latencies_ms, {"an error of gRPC": failed} if failed > 0 else {})


class Executed(NamedTuple):
    """The answer to a transaction."""

    revision: int
    """The revision of the member that has answered."""
    results: Sequence[Any]


class EtcdClient:
    """Calls one member. With `batching`, concurrent callers share a transaction."""

    def __init__(self, address: str, *, batching: bool = False) -> None:
        self.channel = own_channel(address)
        self._open_watch = self._method("stream_stream", "Watch/Watch", "Watch", "Events")
        self._key_watches: Any = None
        self._transaction = self._method("unary_unary", "KV/Txn", "Transaction", "Results")
        self._batching = batching
        self._waiting: list[tuple[Sequence[Operation], asyncio.Future[Executed]]] = []
        self._sending: asyncio.Task[None] | None = None

    async def execute(self, operations: Sequence[Operation]) -> Executed:
        """Runs operations in one transaction, and returns their results."""
        if not self._batching:
            return await self._send(operations)
        results: asyncio.Future[Executed] = asyncio.get_running_loop().create_future()
        self._waiting.append((operations, results))
        if self._sending is None or self._sending.done():
            self._sending = asyncio.create_task(self._send_waiting())
        return await results

    async def keys_in(self, folder: str, min_revision: int) -> tuple[list[bytes], int]:
        """Returns the keys below `folder/` and their revision, without asking the leader."""
        read = [{"range": {**_below(folder), "serializable": True}}]
        while (answer := await self.execute(read)).revision < min_revision:  # noqa: ASYNC110
            await asyncio.sleep(CATCH_UP_PAUSE_S)
        return [pair.key for pair in answer.results[0].range.kvs], answer.revision

    async def wait_deleted(self, key: bytes, *, after: int) -> None:
        """Blocks until a key is deleted after a revision. The calls share a stream, one by one."""
        call = self._key_watches = self._key_watches or self._open_watch()
        request = {"key": key, "start_revision": after + 1, "filters": [_NO_PUTS]}
        await call.write(_message("Watch")(create_request=request))
        answer = await call.read()
        while not any(event.kv.key == key for event in answer.events):
            answer = await call.read()
        await call.write(_message("Watch")(cancel_request={"watch_id": answer.watch_id}))

    async def is_empty(self) -> bool:
        """Returns whether etcd has no keys."""
        call = self._method("unary_unary", "KV/Range", "Keys", "Found")
        everything = _message("Keys")(key=b"\0", range_end=b"\0", count_only=True)
        return not (await call(everything, timeout=PATIENCE_S)).count

    async def watch(self, folder: str, *, deletes: bool) -> AsyncIterator[list[bytes]]:
        """Yields batches of the keys below `folder/` that are put, or those that are deleted."""
        call, left_out = self._open_watch(), _NO_PUTS if deletes else _NO_DELETES
        request = {**_below(folder), "start_revision": 1, "filters": [left_out]}
        await call.write(_message("Watch")(create_request=request))
        async for answer in call:
            yield [event.kv.key for event in answer.events]

    async def _send(self, operations: Sequence[Operation]) -> Executed:
        request = _message("Transaction")(success=operations)
        answer = await self._transaction(request, timeout=PATIENCE_S)
        return Executed(answer.header.revision, answer.responses)

    async def _send_waiting(self) -> None:
        """Sends one transaction at a time. If one fails, its callers time out."""
        while batch := self._waiting[: OPERATIONS_MAX // 2]:  # a caller has at most two
            del self._waiting[: len(batch)]
            revision, results = await self._send([one for some, _ in batch for one in some])
            place = 0
            for operations, future in batch:
                if not future.done():
                    future.set_result(Executed(revision, results[place : place + len(operations)]))
                place += len(operations)

    def _method(self, kind: str, name: str, request: str, answer: str) -> Any:
        return getattr(self.channel, kind)(
            f"/etcdserverpb.{name}",
            _message(request).SerializeToString,
            _message(answer).FromString,
        )


def _below(folder: str) -> dict[str, bytes]:
    return {"key": f"{folder}/".encode(), "range_end": f"{folder}0".encode()}


def _message(name: str) -> Any:
    return _message_classes()[name]


@cache
def _message_classes() -> dict[str, Any]:
    def describe(name: str, number: int, kind: str | list[str]) -> dict[str, Any]:
        label, one = ("REPEATED", kind[0]) if isinstance(kind, list) else ("OPTIONAL", kind)
        typed = {"type_name": f".{one}"} if one in _MESSAGES else {"type": f"TYPE_{one.upper()}"}
        return {"name": name, "number": number, "label": f"LABEL_{label}", **typed}

    file = descriptor_pb2.FileDescriptorProto(name="etcd_subset.proto", syntax="proto3")
    for name, fields in _MESSAGES.items():
        file.message_type.add(name=name, field=[describe(*one) for one in fields])
    return dict(message_factory.GetMessages([file]))
