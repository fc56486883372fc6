"""Sends posts to the social network, and records what its writers and readers did.

The network is the demo in `lab/social`. Its services write each *step* of a post, such as its
publication or its read, to a *trace*, from which this module learns what their reader has found.
"""

from __future__ import annotations

import asyncio
import itertools
import random
import time
from collections import Counter
from contextlib import suppress

import asyncpg

from chaos.running.history import History, Outcome, Read, Written
from rendezvous_raft.client import AsyncClient
from rendezvous_raft.context import RendezvousContext, use_context
from rendezvous_raft.errors import RendezvousError, RequestExpired, RequestNotFound
from rendezvous_raft.lab.social.network import SocialNetwork
from rendezvous_raft.lab.social.services import STORAGE
from rendezvous_raft.lab.social.trace import Step
from rendezvous_raft.lab.stores.geo import GeoStoreError
from rendezvous_raft.shims.sql import AsyncSqlShim
from rendezvous_raft.types import Status

STORE = "postgres"
POSTS_PER_S = 10.0
DRAFT_AGES_S = (0.1, 0.2, 0.3)
"""The pause between the two writes of each request in a round of `keep_writing`."""
ROUND_PAUSE_S = 0.2
WAIT_S = 10.0
SCOPES = (STORAGE, "")
"""Readers take turns in waiting for one service and for all."""
DRAIN_S = 30.0
TRACE_POLL_S = 0.05
FINAL_WAIT_S = 20.0
"""The timeout of a final read, which `read_back` makes for each post after the faults."""
SHORT_WAIT_S = 1.0
"""The timeout of a final read that is expected to fail: either the replica lacks the post, or
another final read has already timed out. A broken run then ends soon."""
FINAL_WAITS_AT_ONCE = 200
DATASTORE_ERRORS = (
    OSError,
    asyncpg.PostgresError,
    asyncpg.InterfaceError,
    asyncpg.InternalClientError,
    GeoStoreError,
)


class Users:
    """Posts and reads as users would. A fault looks at these records to see what it has caused."""

    def __init__(self, network: SocialNetwork, history: History, traffic: asyncio.Event) -> None:
        self._traffic = traffic
        self.network = network
        self._history = history
        self.writes: list[Written] = []
        """The posts whose request has ended, in the order of their ends."""
        self.deliveries: list[Step] = []
        """The messages whose post the reader has looked for, the oldest first."""
        self.published_at_s: dict[str, float] = {}
        self.times_delivered: Counter[str] = Counter()
        self.in_flight: set[asyncio.Task[None]] = set()
        self._contexts: dict[str, str] = {}
        self._posts = 0
        self._is_stuck = False
        """Whether a final read has timed out although the replica had the post."""
        self._arrived: set[str] = set()

    async def keep_posting(self, rng: random.Random) -> None:
        """Posts at random times until it is cancelled."""
        while True:
            await self._traffic.wait()
            self.post()
            await asyncio.sleep(rng.expovariate(POSTS_PER_S))

    async def keep_recording(self) -> None:
        """Copies the reads from the trace of the services to the history until it is cancelled."""
        while True:
            self._record()
            await asyncio.sleep(TRACE_POLL_S)

    async def keep_writing(self, writer: AsyncClient, reader: AsyncClient) -> None:
        """Writes posts without the services, and reads each at once, until it is cancelled.

        The service compose-post puts the branch of each post into its message. The readers here
        get no such message, so they test whether the context alone is enough.
        """
        shim = AsyncSqlShim(writer, STORAGE, regions=self.network.store.regions)

        async def write_and_read(post_id: str, pause_s: float) -> None:
            called_s, outcome = time.monotonic(), Outcome.UNKNOWN
            with suppress(*DATASTORE_ERRORS):
                try:
                    context = await self._write(writer, shim, post_id, pause_s)
                    self._contexts[post_id], outcome = context, Outcome.ACKNOWLEDGED
                finally:
                    self._history.record(
                        Written(store=STORE, key=post_id, called_s=called_s, outcome=outcome)
                    )
                await self._read(reader, post_id, context, WAIT_S, final=False)

        for number in itertools.count(1):
            await self._traffic.wait()
            async with asyncio.TaskGroup() as group:
                for pause_s in DRAFT_AGES_S:
                    group.create_task(write_and_read(f"direct-{number}-{pause_s}", pause_s))
            await asyncio.sleep(ROUND_PAUSE_S)

    async def _write(
        self, client: AsyncClient, shim: AsyncSqlShim, post_id: str, pause_s: float
    ) -> str:
        """Writes a draft and then the post in a new request, and returns its context.

        The two writes test a slow cluster, in which the second registration waits for the first.
        """
        store = self.network.store
        primary = await asyncpg.connect(store.url(store.writer_region))
        try:
            with client.request() as request:
                async with shim.tagged(primary):
                    await primary.execute(store.write_post, f"draft-{post_id}", b"")
                await asyncio.sleep(pause_s)
                async with shim.tagged(primary):
                    await primary.execute(store.write_post, post_id, b"")
                return request.context.encode()
        finally:
            primary.terminate()

    def post(self) -> asyncio.Task[None]:
        """Starts the request of one post."""
        self._posts += 1
        request = asyncio.create_task(self._post(self._posts))
        self.in_flight.add(request)
        request.add_done_callback(self.in_flight.discard)
        return request

    def acknowledged_since(self, since_s: float) -> list[Written]:
        """Returns the acknowledged posts that were sent after a time."""
        return [
            write
            for write in self.writes
            if write.called_s > since_s and write.outcome is Outcome.ACKNOWLEDGED
        ]

    async def arrived(self, post_ids: list[str]) -> set[str]:
        """Returns those of the posts that the server of the reader has."""
        store = self.network.store
        server = store.connect(self.network.reader_region)
        try:
            return {post_id for (post_id,) in await server.run(store.find_posts, post_ids)}
        finally:
            await server.close()

    async def drain(self) -> None:
        """Blocks until all requests have ended, and the standby and the reader have caught up."""
        await asyncio.gather(*self.in_flight)
        async with asyncio.timeout(2 * DRAIN_S):
            await self.network.store.write("last", b"", None)
            await self.network.store.wait_visible(self.network.reader_region, "last")
        with suppress(TimeoutError):  # The final reads cover the posts that are left.
            async with asyncio.timeout(DRAIN_S):
                while self.published_at_s.keys() - self.times_delivered:  # noqa: ASYNC110 - polls
                    await asyncio.sleep(TRACE_POLL_S)

    async def read_back(self, client: AsyncClient) -> None:
        """Repeats the wait and the read of every post, as if its message came again."""
        self._record()
        arrived = self._arrived = await self.arrived(list(self._contexts))
        contexts = iter(list(self._contexts.items()))

        async def read_some() -> None:
            for post_id, context in contexts:
                should_succeed = post_id in arrived and not self._is_stuck
                timeout_s = FINAL_WAIT_S if should_succeed else SHORT_WAIT_S
                granted = await self._read(client, post_id, context, timeout_s, final=True)
                self._is_stuck |= should_succeed and not granted

        await asyncio.gather(*(read_some() for _ in range(FINAL_WAITS_AT_ONCE)))

    async def _read(
        self, client: AsyncClient, post_id: str, context: str, timeout_s: float, *, final: bool
    ) -> bool:
        """Waits for a post and looks for it. Returns whether the wait was granted."""
        region, called_s = self.network.reader_region, time.monotonic()
        try:
            with use_context(RendezvousContext.decode(context)):
                await client.wait_request(timeout=timeout_s, on_timeout="raise")
                if final and post_id in self._arrived:
                    await _wait_for_closes(client, timeout_s)
        except (RendezvousError, TimeoutError) as error:
            granted, detail = False, f"{context}: {error!r}"
        else:
            granted, detail = True, context
        found = await self.network.store.read(region, post_id) is not None
        self._history.record(
            Read(
                store=STORE,
                key=post_id,
                region=region,
                called_s=called_s,
                granted=granted,
                copies=int(found),
                final=final,
                detail=detail,
            )
        )
        return granted

    async def _post(self, number: int) -> None:
        post_id, called_s, outcome = f"post-{number}", time.monotonic(), Outcome.UNKNOWN
        try:
            with suppress(OSError):
                await self.network.post(post_id, number, WAIT_S, SCOPES[number % len(SCOPES)])
                outcome = Outcome.ACKNOWLEDGED
        finally:
            self.writes.append(
                Written(store=STORE, key=post_id, called_s=called_s, outcome=outcome)
            )
            self._history.record(self.writes[-1])

    def _record(self) -> None:
        """Takes the new steps from the services' trace, and adds the reads to the history."""
        for step in self.network.trace.read_new():
            post_id = step["post"]
            if step["step"] == "context":
                self._contexts[post_id] = step["context"]
            elif step["step"] == "publish" and "error" not in step:
                self.published_at_s[post_id] = step["ended_s"]
            elif "found" in step:
                self.deliveries.append(step)
                self.times_delivered[post_id] += 1
                self._history.record(
                    Read(
                        at_s=step["read_at_s"],
                        store=STORE,
                        key=post_id,
                        region=self.network.reader_region,
                        called_s=step["began_s"],
                        granted=step.get("timed_out") is False,
                        copies=int(step["found"]),
                        detail=self._contexts[post_id],
                    )
                )


async def _wait_for_closes(client: AsyncClient, timeout_s: float) -> None:
    """Blocks until the closes are committed. A release can grant a wait whose close is lost."""
    with suppress(RequestExpired, RequestNotFound):  # Such a request has nothing to close.
        async with asyncio.timeout(timeout_s):
            while (await client.check_request()).status is Status.OPEN:  # noqa: ASYNC110 - polls
                await asyncio.sleep(ROUND_PAUSE_S)
