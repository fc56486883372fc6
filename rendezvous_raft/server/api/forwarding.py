"""Passes calls on to nodes, in the name of their callers. Gateways do so with every call.

The calls of one caller share one `Execute` stream to a node. The metadata of that stream has the
caller's certificate, so the node applies the caller's role and quotas, and not those of this
process.
"""

from __future__ import annotations

import asyncio
import time
from collections import OrderedDict
from collections.abc import Awaitable, Callable
from contextlib import aclosing
from functools import partial
from typing import TYPE_CHECKING, Any

from rendezvous_raft.client.relay import Relay
from rendezvous_raft.errors import Draining, InvalidArgument, Unavailable
from rendezvous_raft.server.api.authorization import CALLER_KEY

if TYPE_CHECKING:
    from rendezvous_raft.client.relay import OneRound
    from rendezvous_raft.server.api.drain import DrainSignal
    from rendezvous_raft.server.api.rpcs import Call, Context
    from rendezvous_raft.tls.client_files import ClientTlsFiles

CALLERS_MAX = 256
"""Certificates that keep their connections to the nodes. The one that was idle longest goes."""
DEADLINE_MARGIN_S = 0.05
"""Lets a caller cancel its call first, so that a short deadline does not count against a node."""


class Forwarder:
    """Sends calls to the nodes. Use it only on the event loop.

    Args:
        retries: knows the nodes.
        credentials: the TLS files of this process. None: plain text.
        caller_of: returns the certificate of the caller. Empty: it has none.
        drain: ends the calls that block.
    """

    def __init__(
        self,
        retries: OneRound,
        *,
        credentials: ClientTlsFiles | None,
        caller_of: Callable[[Context], bytes],
        drain: DrainSignal,
    ) -> None:
        self._retries = retries
        self._credentials = credentials
        self._caller_of = caller_of
        self._drain = drain
        self._relays: OrderedDict[bytes, Relay] = OrderedDict()
        self._latest: tuple[Context, Relay] | None = None
        """Spares the items of an `Execute` stream the look-up."""

    async def unary(self, name: str, request: Any, call: Call) -> Any:
        """Returns the response of a node to a call of the method with this name."""
        if name.startswith("Register"):
            choose_ids(name, request, call)
        timeout_s = call.deadline_s - time.monotonic() + DEADLINE_MARGIN_S
        relay = self._relay(call.context)
        send = partial(relay.send, name, request, timeout_s=timeout_s, may_delay=call.may_delay)
        return await (self._until_drained(send) if name == "WaitRequest" else send())

    async def stream(self, name: str, request: Any, call: Call) -> None:
        """Sends the messages of a node to the caller, until one of the two ends the stream."""

        async def copy() -> None:
            async with aclosing(self._relay(call.context).receive(name, request)) as messages:
                async for message in messages:
                    await call.write(message)

        await self._until_drained(copy)

    async def close(self) -> None:
        """Closes the connections."""
        self._latest = None
        while self._relays:
            await self._relays.popitem()[1].close()

    def _relay(self, context: Context) -> Relay:
        if self._latest is not None and self._latest[0] is context:
            return self._latest[1]
        caller = self._caller_of(context)
        relay = self._relays.get(caller)
        if relay is None:
            metadata = ((CALLER_KEY, caller),)
            try:
                relay = Relay(self._retries, credentials=self._credentials, metadata=metadata)
            except InvalidArgument as error:  # not the fault of the caller
                raise Unavailable(f"the call cannot be forwarded: {error}") from None
            self._relays[caller] = relay
            if len(self._relays) > CALLERS_MAX:
                self._relays.popitem(last=False)  # its connections end with its last call
        self._relays.move_to_end(caller)
        self._latest = (context, relay)
        return relay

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


def choose_ids(name: str, request: Any, call: Call) -> None:
    """Fills in the ids that a registration lacks, as a node would. Every attempt then has them."""
    ids = call.ids(name)
    if not request.request_id:
        request.request_id = ids.request_id()
    branches = getattr(request, "branches", ())
    if name == "RegisterBranch" and request.HasField("branch"):
        branches = [request.branch]
    for index, branch in enumerate(branches):
        if not branch.branch_id:
            branch.branch_id = ids.branch_id(branch.service, index)
