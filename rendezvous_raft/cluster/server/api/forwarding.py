"""Passes calls on to nodes, in the name of their callers. Gateways and `routing.py` use it.

The calls of one caller share one `Execute` stream to a node. The metadata of that stream has the
caller's certificate, so the node applies the caller's role and quotas, and not those of this
process.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Sequence
from contextlib import aclosing
from functools import lru_cache, partial
from typing import TYPE_CHECKING, Any

from rendezvous_raft._proto.rendezvous.v1 import types_pb2 as types
from rendezvous_raft.client.relay import MAP_KEY, IdFactory, Relay
from rendezvous_raft.cluster.node.admission import CALL_BYTES
from rendezvous_raft.cluster.server.api.authorization import CALLER_KEY
from rendezvous_raft.cluster.server.api.fields import check_batch
from rendezvous_raft.errors import Draining, InvalidArgument, Overloaded, Unavailable
from rendezvous_raft.protocol.shard_map import HOME

if TYPE_CHECKING:
    from rendezvous_raft.client.relay import Metadata, Router
    from rendezvous_raft.cluster.server.api.drain import DrainSignal
    from rendezvous_raft.cluster.server.api.rpcs import Call, Context
    from rendezvous_raft.protocol.shard_map import ShardMap
    from rendezvous_raft.tls.client_files import ClientTlsFiles

CALLERS_MAX = 256
"""Certificates that keep their connections to the nodes. The one that was idle longest goes."""
DEADLINE_MARGIN_S = 0.05
"""Lets a caller cancel its call first, so that a short deadline does not count against a node."""
TRAILER_BYTES_MAX = 4_096
"""A larger map travels without its endpoints. Clients may drop trailers of more than 8 KiB."""
MAP_TIMEOUT_S = 2.0
"""How long a node waits for the map of the home shard, or for the uses of branch ids."""
FORWARDED_WAIT_BYTES = 12_000
"""The estimated memory of a forwarded wait, with its task and its call to the node."""

_ids = IdFactory()


class Forwarder:
    """Sends calls to the nodes. Use it only on the event loop.

    Args:
        router: knows the nodes.
        credentials: the TLS files of this process. None: plain text.
        caller_of: returns the certificate of the caller. Empty: it has none.
        drain: ends the calls that block.
        count: counts a call to the shard with this name.
        metadata: is sent with all calls.
        wait_bytes_max: the memory for the waits in progress.
    """

    def __init__(
        self,
        router: Router,
        *,
        credentials: ClientTlsFiles | None,
        caller_of: Callable[[Context], bytes],
        drain: DrainSignal,
        count: Callable[[str], None],
        metadata: tuple[tuple[str, str], ...] = (),
        wait_bytes_max: float = math.inf,
    ) -> None:
        self.router = router
        self._count = count
        self._metadata = metadata
        self._credentials = credentials
        self._caller_of = caller_of
        self._drain = drain
        self._wait_bytes, self._wait_bytes_max = 0, wait_bytes_max
        self._relays: OrderedDict[bytes, Relay] = OrderedDict()
        self._latest: tuple[Context, Relay] | None = None
        """Spares the items of an `Execute` stream the look-up."""

    def limit_usage(self) -> dict[str, float]:
        """Returns the used share of the memory for forwarded waits."""
        return {"waiters_max": self._wait_bytes / max(self._wait_bytes_max, 1)}

    async def unary(self, name: str, request: Any, call: Call, shard: str | None = None) -> Any:
        """Returns the response to a call. By default, the request decides the shard."""
        check_batch(request)
        if name.startswith("Register"):
            choose_ids(name, request, call, self.router)
        shard = self._counted(request, shard)
        timeout_s = call.deadline_s - time.monotonic() + DEADLINE_MARGIN_S
        relay = self._relay(call.context)
        send = partial(
            relay.send, name, request, shard, timeout_s=timeout_s, may_delay=call.may_delay
        )
        return await (self._wait(send, call) if name == "WaitRequest" else send())

    async def stream(self, name: str, request: Any, call: Call, shard: str | None = None) -> None:
        """Sends the messages of a node to the caller, until one of the two ends the stream."""
        relay, shard = self._relay(call.context), self._counted(request, shard)

        async def copy() -> None:
            async with aclosing(relay.receive(name, request, shard)) as messages:
                async for message in messages:
                    await call.write(message)

        await self._until_drained(copy)

    async def close(self) -> None:
        """Closes the connections."""
        self._latest = None
        while self._relays:
            await self._relays.popitem()[1].close()

    def _counted(self, request: Any, shard: str | None) -> str:
        shard = self.router.shard_for(request) if shard is None else shard
        self._count(shard if self.router.map.get(shard) else HOME)
        return shard

    def _relay(self, context: Context) -> Relay:
        if self._latest is not None and self._latest[0] is context:
            return self._latest[1]
        caller = self._caller_of(context)
        relay = self._relays.get(caller)
        if relay is None:
            metadata: Metadata = ((CALLER_KEY, caller), *self._metadata)
            try:
                relay = Relay(self.router, credentials=self._credentials, metadata=metadata)
            except InvalidArgument as error:  # not the fault of the caller
                raise Unavailable(f"the call cannot be forwarded: {error}") from None
            self._relays[caller] = relay
            if len(self._relays) > CALLERS_MAX:
                self._relays.popitem(last=False)  # its connections end with its last call
        self._relays.move_to_end(caller)
        self._latest = (context, relay)
        return relay

    async def _wait(self, send: Callable[[], Awaitable[Any]], call: Call) -> Any:
        """Forwards a wait if this process has the memory for it. The node may have much more."""
        size_bytes = FORWARDED_WAIT_BYTES + CALL_BYTES * (call.sequence is None)
        if self._wait_bytes + size_bytes > self._wait_bytes_max:
            raise Overloaded(
                "the forwarded waits fill the memory that this process has for them; nothing was"
                " changed. Retry later. Check that the monitors are running, or add memory",
                details={"limit": "waiters_max"},
            )
        self._wait_bytes += size_bytes
        try:
            return await self._until_drained(send)
        finally:
            self._wait_bytes -= size_bytes

    async def _until_drained(self, read: Callable[[], Awaitable[Any]]) -> Any:
        """Ends a read when this process shuts down, so that its caller asks another one."""
        if not self._drain.given:
            timeout = asyncio.timeout(None)
            end = partial(timeout.reschedule, 0)
            self._drain.add_listener(end)
            try:
                async with timeout:
                    return await read()
            except TimeoutError:
                pass
            finally:
                self._drain.remove_listener(end)
        raise Draining("this endpoint is shutting down; repeat the call at another one")


def choose_ids(name: str, request: Any, call: Call, router: Router) -> None:
    """Fills in the ids that a registration lacks, as a node would. Every attempt then has them."""
    ids = call.ids(name)

    def is_free() -> bool:
        # An idempotency key must give the same id under every map, so its request lives at home.
        return bool(router.map.version) and call.idempotency_key() is None

    if not request.request_id:
        request.request_id = router.place(_ids.request_id()) if is_free() else ids.request_id()
    branches = getattr(request, "branches", ())
    if name == "RegisterBranch" and request.HasField("branch"):
        branches = [request.branch]
    for index, branch in enumerate(branches):
        if not branch.branch_id:
            service = branch.service
            branch.branch_id = (
                _ids.branch_id(service) if is_free() else ids.branch_id(service, index)
            )


def send_map(
    name: str,
    call: Call,
    shard_map: ShardMap,
    *,
    with_endpoints: bool = True,
    is_misrouted: bool = False,
) -> None:
    """Adds the map to the answer of a unary write, or of a wait or check for another shard."""
    is_misrouted_read = is_misrouted and name in {"WaitRequest", "CheckRequest"}
    if shard_map.version and (name.startswith(("Register", "Close")) or is_misrouted_read):
        message = map_message(shard_map, with_endpoints=with_endpoints)
        if message.ByteSize() > TRAILER_BYTES_MAX:
            message = map_message(shard_map, with_endpoints=False)
        call.context.set_trailing_metadata(((MAP_KEY, message.SerializeToString()),))


@lru_cache(maxsize=4)
def map_message(shard_map: ShardMap, *, with_endpoints: bool = True) -> types.ShardMap:
    """Returns a map for clients. Without endpoints, they send all calls to their own endpoints."""
    message = types.ShardMap(**shard_map.message_fields())
    for shard in () if with_endpoints else message.shards:
        shard.ClearField("endpoints")
    return message


async def cancel_all(tasks: Sequence[asyncio.Task[Any]]) -> None:
    """Cancels tasks, and waits until they have ended."""
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
