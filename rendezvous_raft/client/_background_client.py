"""Lets calls continue in the background without a thread or an event loop for each.

The background client of a `Client` or an `AsyncClient` shares its connections, retry policy and
hooks, and runs the methods of `AsyncClient`. Only its transport differs, which needs no asyncio.
"""

from __future__ import annotations

import time
from typing import cast

from rendezvous_raft.client import background
from rendezvous_raft.client._async_client import AsyncClient
from rendezvous_raft.client._calls import AnswerT, Call, ResultT
from rendezvous_raft.client._connections import Connections
from rendezvous_raft.client._pipeline import Item
from rendezvous_raft.client._policy import Attempt
from rendezvous_raft.client._sync_client import Client
from rendezvous_raft.client._transport import AsyncTransport, Transport, has_green_threads
from rendezvous_raft.client.background import current_task, suspend


def background_client(client: Client | AsyncClient, *, may_delay: bool) -> AsyncClient | None:
    """Returns a client for the coroutines of `background.run`. It does not refer to `client`.

    Returns None for a subclass, whose methods must be called, and with green threads.

    Args:
        client: The client of the application.
        may_delay: Whether nobody waits for the writes, so that they may be delayed.
    """
    if type(client) not in {Client, AsyncClient} or has_green_threads():
        return None
    twin, parts = object.__new__(AsyncClient), vars(client)
    vars(twin).update(
        parts, _transport=_BackgroundTransport(parts["_transport"], may_delay=may_delay)
    )
    return twin


def gathering_s(twin: AsyncClient) -> float:
    """Returns how long the writes of a background client may gather before it sends them."""
    return cast("_BackgroundTransport", vars(twin)["_transport"]).gathering_s()


class _BackgroundTransport(AsyncTransport):
    """Sends calls on the connections of a client."""

    def __init__(self, shared: Transport, *, may_delay: bool) -> None:
        self._shared = shared
        self._may_delay = may_delay
        self.router = shared.router
        self._files = shared._files  # noqa: SLF001 - the same class
        self._shares_streams = shared._shares_streams  # noqa: SLF001 - the same class

    @property
    def closed(self) -> bool:  # type: ignore[override]
        """Whether the client is closed."""
        return self._shared.closed

    def _here(self) -> Connections:
        return self._shared._here()  # noqa: SLF001 - the same class

    def gathering_s(self) -> float:
        return self._here().node_delay_s / 2 if self._may_delay else 0.0

    async def send(self, call: Call[AnswerT, ResultT], attempt: Attempt) -> AnswerT:
        """See `AsyncTransport.send`."""
        thread, resume = background.thread, current_task().resume
        if pipeline := self._pipeline_for(call.method, attempt.endpoint):
            item = Item(call, attempt, resume, thread)
            item.may_delay = self._may_delay
            pipeline.submit(item)
            pipeline.flush_soon(thread)
            await suspend()
            if (answer := item.answer()) is not None:
                return answer
        with self._alone(call, attempt) as (stub, timeout_s):
            sent = stub.future(call.request, timeout=timeout_s)
            sent.add_done_callback(lambda _: thread.call_soon_threadsafe(resume))
            await suspend()
            response = sent.result()
        self._note_shards(call, attempt, sent)
        return response

    async def pause(self, seconds: float) -> None:
        """Waits before the next attempt of a call."""
        background.thread.call_at(time.monotonic() + seconds, current_task().resume)
        await suspend()
