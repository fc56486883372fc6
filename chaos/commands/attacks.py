"""The hostile client: a process that attacks every node with what any caller can send.

`hostile.py` starts it, writes the name of an attack to its standard input, and reads one line of
JSON when the attack is over: the number of answers by status.

Every attack is bounded in calls, connections and time. The client builds few messages and decodes
no answers, so that the nodes do most of the work.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import os
import random
import resource
import sys
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass

import grpc
import msgpack
from google.protobuf.duration_pb2 import Duration
from google.protobuf.message import Message

from rendezvous_raft._proto.rendezvous.v1 import admin_service_pb2 as admin_pb
from rendezvous_raft._proto.rendezvous.v1 import metadata_service_pb2 as pb
from rendezvous_raft._proto.rendezvous.v1 import types_pb2 as types
from rendezvous_raft.cluster.replication.codec import COMMAND_VERSION

ATTACK_S_MAX = 30.0
"""Longest duration of an attack. What is still open then is cut off."""
CALL_TIMEOUT_S = 15.0
HELD_S = 5.0
"""How long an attack keeps its connections, waits and streams open."""
BATCH = 900
"""Branches in one call. With 128 regions each, they make a command just below its size limit."""
REGIONS = [f"{number:x}" for number in range(128)]
SERVICE = "hostile"
NUMBER_MAX = 2**64 - 1
RAFT_TYPES = [
    "pre_vote",
    "pre_vote_reply",
    "vote",
    "vote_reply",
    "timeout_now",
    "append",
    "commit",
    "append_reply",
    "snapshot",
    "snapshot_reply",
    "stale",
    "read",
    "read_reply",
    "forward",
    "forward_refused",
    "parked",
    "join",
    "not_member",
    "presence",
]


@dataclass(frozen=True, slots=True)
class Target:
    """A node under attack. The addresses of its ports are `host:port`."""

    name: str
    grpc: str
    http: str
    raft: str

    @property
    def ports(self) -> tuple[str, str, str]:
        """Returns the address of every port."""
        return self.grpc, self.http, self.raft


class HostileClient:
    """Makes calls and connections, and counts what comes back."""

    def __init__(
        self, targets: list[Target], *, cluster_id: str, cluster_identity: int, seed: int
    ) -> None:
        self.targets = targets
        self.cluster_id = cluster_id
        self.cluster_identity = cluster_identity
        self.rng = random.Random(seed)  # noqa: S311 (replayable)
        self._answers: Counter[str] = Counter()
        self._channels: dict[str, grpc.aio.Channel] = {}
        self._numbers = itertools.count()

    async def run(self, attack: Callable[[HostileClient], Awaitable[None]]) -> Counter[str]:
        """Runs an attack and returns the number of answers by status."""
        self._answers = Counter()
        try:
            async with asyncio.timeout(ATTACK_S_MAX):
                await attack(self)
        except TimeoutError:
            self._answers["cut off"] += 1
        finally:
            channels, self._channels = self._channels, {}
            await asyncio.gather(*(channel.close() for channel in channels.values()))
        return self._answers

    def new_id(self) -> str:
        """Returns an id that was not used before."""
        return f"hostile-{next(self._numbers)}"

    def target(self) -> Target:
        """Returns a random node."""
        return self.rng.choice(self.targets)

    def _channel(self, target: Target) -> grpc.aio.Channel:
        if target.name not in self._channels:
            self._channels[target.name] = grpc.aio.insecure_channel(target.grpc)
        return self._channels[target.name]

    async def call(
        self,
        method: str,
        request: Message,
        *,
        to: Target | None = None,
        key: str = "",
        service: str = "MetadataService",
    ) -> bytes:
        """Calls a node, by default a random one. Returns the encoded answer, empty after an error.

        `key` is an idempotency key.
        """
        path = f"/rendezvous.v1.{service}/{method}"
        send: grpc.aio.UnaryUnaryMultiCallable[bytes, bytes] = self._channel(
            to or self.target()
        ).unary_unary(path)
        metadata = (("rendezvous-idempotency-key", key),) if key else None
        answer = b""
        try:
            answer = await send(
                request.SerializeToString(), timeout=CALL_TIMEOUT_S, metadata=metadata
            )
            self._answers["OK"] += 1
        except grpc.aio.AioRpcError as error:
            self._answers[error.code().name] += 1
        return answer

    async def stream(self, method: str, request: Message, *, to: Target, read: bool) -> None:
        """Keeps a stream open for `HELD_S`, and reads all of its messages or none."""
        open_stream: grpc.aio.UnaryStreamMultiCallable[bytes, bytes] = self._channel(
            to
        ).unary_stream(f"/rendezvous.v1.MetadataService/{method}")
        call = open_stream(request.SerializeToString(), timeout=2 * HELD_S)
        try:
            async with asyncio.timeout(HELD_S):
                if not read:
                    await call.wait_for_connection()
                    await asyncio.sleep(HELD_S)
                async for _ in call:
                    self._answers["message"] += 1
        except TimeoutError:
            self._answers["held"] += 1
        except grpc.aio.AioRpcError as error:
            self._answers[error.code().name] += 1
        finally:
            call.cancel()

    async def connect(self, address: str, data: bytes = b"", *, more: bytes = b"") -> None:
        """Opens a connection, sends data, and reads until the node closes it or `HELD_S` are over.

        Sends `more` after the first answer.
        """
        host, _, port = address.rpartition(":")
        writer = None
        try:
            async with asyncio.timeout(HELD_S):
                reader, writer = await asyncio.open_connection(host, int(port))
                writer.write(data)
                if more:
                    await reader.read(65_536)
                    writer.write(more)
                while await reader.read(65_536):
                    pass
            self._answers["closed"] += 1
        except TimeoutError:
            self._answers["held"] += 1
        except OSError as error:
            self._answers[type(error).__name__] += 1
        finally:
            if writer is not None:
                writer.transport.abort()

    async def register(
        self, request_id: str, count: int, *, regions: Sequence[str] = ()
    ) -> list[str]:
        """Registers branches of one request in batches. Returns their ids."""
        ids = [self.new_id() for _ in range(count)]
        for start in range(0, count, BATCH):
            branches = [
                pb.BranchSpec(branch_id=branch_id, service=SERVICE, regions=regions)
                for branch_id in ids[start : start + BATCH]
            ]
            await self.call(
                "RegisterBranches",
                pb.RegisterBranchesRequest(request_id=request_id, branches=branches),
            )
        return ids

    async def close_branches(self, ids: list[str]) -> None:
        """Closes branches in all of their regions, in batches."""
        for start in range(0, len(ids), BATCH):
            closes = [pb.CloseSpec(branch_id=i, all_regions=True) for i in ids[start:][:BATCH]]
            await self.call("CloseBranches", pb.CloseBranchesRequest(closes=closes))


# The attacks


async def big_calls(client: HostileClient) -> None:
    """Registers and closes branches with as many regions as one call can have."""
    for _ in range(5):
        await client.close_branches(await client.register(client.new_id(), BATCH, regions=REGIONS))


async def full_state(client: HostileClient) -> None:
    """Registers more and more branches that nobody closes, until they expire."""
    for _ in range(20):
        await client.register(client.new_id(), BATCH, regions=REGIONS)


async def mutual_waits(client: HostileClient) -> None:
    """Parks waits of one request that all depend on each other, and releases them."""
    request_id = client.new_id()
    ids = await client.register(request_id, 20)
    scopes = [types.Scope(waiter_service=SERVICE), types.Scope(zone="x", waiter_service=SERVICE)]
    await _waits(client, request_id, scopes, client.close_branches(ids))


async def waits_on_many_branches(client: HostileClient) -> None:
    """Parks waits on a request with 9,000 branches, and changes one of them."""
    request_id = client.new_id()
    ids = await client.register(request_id, 9_000)

    async def change() -> None:
        await client.register(request_id, 1)
        await client.close_branches(ids[:1])

    scopes = [types.Scope(region="unused"), types.Scope(services=["unused"])]
    await _waits(client, request_id, scopes, change())


async def _waits(
    client: HostileClient, request_id: str, scopes: list[types.Scope], then: Awaitable[None]
) -> None:
    """Parks 800 waits, does `then`, and leaves the waits that are still blocked after a while."""
    timeout = Duration(seconds=2 * int(HELD_S))
    requests = [
        pb.WaitRequestRequest(request_id=request_id, scope=scope, timeout=timeout)
        for scope in scopes
    ]
    async with asyncio.TaskGroup() as group:
        for _, request in zip(range(800), itertools.cycle(requests), strict=False):
            group.create_task(client.call("WaitRequest", request))
        await asyncio.sleep(HELD_S)
        await then


async def descriptions(client: HostileClient) -> None:
    """Describes a request with 9,000 branches in every possible way."""
    request_id = client.new_id()
    await client.register(request_id, 9_000, regions=REGIONS[:4])
    for target in client.targets:
        for _ in range(3):
            path = f"GET /requests/{request_id} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n"
            await asyncio.gather(
                client.connect(target.http, path.encode()),
                client.call(
                    "DescribeRequest", pb.DescribeRequestRequest(request_id=request_id), to=target
                ),
                client.call(
                    "CheckRequest",
                    pb.CheckRequestRequest(request_id=request_id, detailed=True),
                    to=target,
                ),
                client.call(
                    "FetchDependencies",
                    pb.FetchDependenciesRequest(request_id=request_id, service=SERVICE),
                    to=target,
                ),
            )


async def watches(client: HostileClient) -> None:
    """Watches a request with 9,000 branches many times while its branches are closed."""
    request_id, target = client.new_id(), client.target()
    ids = await client.register(request_id, 9_000)
    request = pb.WatchRequestRequest(request_id=request_id)
    async with asyncio.TaskGroup() as group:
        for number in range(60):
            group.create_task(client.stream("WatchRequest", request, to=target, read=number > 30))
        for branch_id in ids[:50]:
            await client.close_branches([branch_id])


async def lists(client: HostileClient) -> None:
    """Lists thousands of requests in small pages, and with filters that match none of them."""
    for _ in range(4):
        requests = [pb.RegisterRequestRequest(request_id=client.new_id()) for _ in range(1_000)]
        await asyncio.gather(*(client.call("RegisterRequest", request) for request in requests))
    target, token = client.target(), ""
    for _ in range(400):
        page = pb.ListRequestsRequest(page_size=10, page_token=token)
        answer = await client.call("ListRequests", page, to=target)
        token = pb.ListRequestsResponse.FromString(answer).next_page_token
        if not token:
            break
    nothing = pb.ListRequestsRequest(service="unused", status=types.STATUS_OPEN)
    for _ in range(20):
        await asyncio.gather(*(client.call("ListRequests", nothing) for _ in range(10)))


async def unread_subscriptions(client: HostileClient) -> None:
    """Opens 256 subscriptions to 27,000 branches, closes some of these, and reads nothing."""
    regions, target = REGIONS[:4], client.target()
    for _ in range(3):
        ids = await client.register(client.new_id(), 9_000, regions=regions)
    async with asyncio.TaskGroup() as group:
        for region in regions * 64:
            request = pb.SubscribeRequest(service=SERVICE, region=region)
            group.create_task(client.stream("Subscribe", request, to=target, read=False))
        await asyncio.sleep(HELD_S / 2)
        await client.close_branches(ids)


async def expired_ids(client: HostileClient) -> None:
    """Leaves many ids and idempotency keys that the nodes have to remember."""
    for _ in range(20):
        await client.close_branches(await client.register(client.new_id(), BATCH))
    request = pb.RegisterRequestRequest()
    for _ in range(4):
        keys = [client.new_id() for _ in range(1_000)]
        await asyncio.gather(*(client.call("RegisterRequest", request, key=key) for key in keys))


async def malformed_http(client: HostileClient) -> None:
    """Sends hundreds of requests that are not HTTP, or ask for impossible things."""
    texts = [
        b"\x00\x01\x02\r\n\r\n",
        b"GET / HTTP/9.9\r\n\r\n",
        b"GET /livez HTTP/1.1\r\nno colon\r\n\r\n",
        b"GET /" + b"x" * 20_000 + b" HTTP/1.1\r\n\r\n",
        b"POST /livez HTTP/1.1\r\nContent-Length: -1\r\n\r\n",
        b"POST /livez HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\nnot a length\r\n",
        b"GET /requests/%00%ff HTTP/1.1\r\nConnection: close\r\n\r\n",
        b"GET /readyz?" + b"exclude=x&" * 700 + b" HTTP/1.1\r\nConnection: close\r\n\r\n",
    ]
    for text in texts:
        for target in client.targets:
            await asyncio.gather(*(client.connect(target.http, text) for _ in range(50)))


async def garbage(client: HostileClient) -> None:
    """Sends the beginning of a handshake or random bytes to every port."""
    beginnings = [
        client.rng.randbytes(1_000),
        bytes.fromhex("16030102000100"),  # a TLS handshake of 512 bytes begins
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + b"\x00\x00\x00\x04\x00\x00\x00\x00\x00" * 1_000,
        b"\xff\xff\xff\xff" + bytes(100_000),  # a Raft frame with the highest length
        b"\x00\x0f\xff\xff" + bytes(100_000),  # a Raft frame that never ends
    ]
    for text in beginnings:
        ports = [port for target in client.targets for port in target.ports]
        await asyncio.gather(*(client.connect(port, text) for port in ports * 30))


async def idle_connections(client: HostileClient) -> None:
    """Opens more connections to one kind of port than a node has descriptors, and stays silent.

    Meanwhile, the nodes have to write files.
    """

    async def ask_all(method: str, request: Message) -> None:
        calls = (
            client.call(method, request, to=target, service="AdminService")
            for target in client.targets
        )
        await asyncio.gather(*calls)

    await ask_all("GetClusterStatus", admin_pb.GetClusterStatusRequest())  # connects
    kind = client.rng.randrange(3)
    async with asyncio.TaskGroup() as group:
        for port in [target.ports[kind] for target in client.targets] * 1_100:
            group.create_task(client.connect(port))
        for _ in range(2):
            await asyncio.sleep(HELD_S / 3)
            await ask_all("TakeSnapshot", admin_pb.TakeSnapshotRequest())


async def raft_frames(client: HostileClient) -> None:
    """Sends Raft messages with the highest numbers, as a stranger and in the name of members."""
    names = ["stranger", *(target.name for target in client.targets)]
    handshakes = [_handshake(identity=7), _handshake(identity=client.cluster_identity)]
    calls = []
    for target in client.targets:
        for name, kind, place in itertools.product(names, RAFT_TYPES, handshakes):
            hello = {
                "type": "hello",
                "version": 1,
                "cluster": client.cluster_id,
                "to": target.name,
                "from": name,
                "address": "127.0.0.1:1",
                "incarnation": 7,
                "founding": False,
                "answering": False,
                "commands": COMMAND_VERSION,
                "state_bytes_max": NUMBER_MAX,
                **place,
            }
            message = {**_EXTREMES, "type": kind}
            calls.append((target.raft, _frame(hello), _frame(message)))
    client.rng.shuffle(calls)
    for start in range(0, len(calls), 100):
        await asyncio.gather(
            *(client.connect(port, hello, more=more) for port, hello, more in calls[start:][:100])
        )


def _frame(message: dict[str, object]) -> bytes:
    body: bytes = msgpack.packb(message)
    return len(body).to_bytes(4, "big") + body


def _handshake(*, identity: int) -> dict[str, object]:
    """Returns the part of a handshake that claims a place in a cluster."""
    return {
        "identity": identity,
        "is_member": True,
        "leader_term": NUMBER_MAX,
        "epoch": [1, 1],
        "seat": 0,
        "heard": [0, 0, 0],
        "listed": 0,
        "absent": 0,
        "proposal": 0,
    }


_EXTREMES: dict[str, object] = {
    **dict.fromkeys(
        [
            "term",
            "last_index",
            "last_term",
            "incarnation",
            "round",
            "prev_index",
            "prev_term",
            "commit",
            "match",
            "match_term",
            "hint",
            "index",
            "snapshot_term",
            "offset",
            "size",
            "installed",
            "read_id",
            "sequence",
            "known",
            "epoch",
        ],
        NUMBER_MAX,
    ),
    **dict.fromkeys(("transfer", "ok"), True),
    **dict.fromkeys(("data", "origin", "payload"), b"x"),
    **dict.fromkeys(("raft_address", "grpc_address", "http_address", "address"), "127.0.0.1:1"),
    "name": "stranger",
    "entries": [[b"x", NUMBER_MAX]],
    "request_ids": ["x"],
}
"""The fields of all Raft messages. A node ignores those that a message does not have."""

ATTACKS: dict[str, Callable[[HostileClient], Awaitable[None]]] = {
    attack.__name__.replace("_", "-"): attack
    for attack in (
        big_calls,
        full_state,
        mutual_waits,
        waits_on_many_branches,
        descriptions,
        watches,
        lists,
        unread_subscriptions,
        expired_ids,
        malformed_http,
        garbage,
        idle_connections,
        raft_frames,
    )
}


async def _serve(client: HostileClient) -> None:
    while name := (await asyncio.to_thread(sys.stdin.readline)).strip():
        print(json.dumps(await client.run(ATTACKS[name])), flush=True)


if __name__ == "__main__":
    settings = json.loads(sys.argv[1])
    _, descriptors_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (descriptors_max, descriptors_max))
    os.nice(10)  # the nodes would not share their cores with a client elsewhere
    targets = [Target(**target) for target in settings.pop("targets")]
    asyncio.run(_serve(HostileClient(targets, **settings)))
