"""Three services of a social network, which show how to use zones and dependencies.

    writer's region                                     reader's region
    compose-post ─┬─ HTTP ──► post-storage ──► PostgreSQL ~~► standby ◄─ reads ─┐
    (root zone)   │           (zone 0)                                          │
                  └─ RabbitMQ ~~~~~~~~~~~~~~~~~~~~~~~~~~~~~~► write-home-timeline ──► Redis
                                                              (zone 1)

Both parts of a request run in parallel, so the message can overtake the post. Each service has a
branch for its own work, open in its own region. The post has one more, which monitors close.

Only one call to Rendezvous ever blocks a request: the wait before the read. `docs/zones.md` shows
the patterns. Everything about `trace` serves the measurements.
"""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Awaitable, Iterable
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from typing import Any, ClassVar

import aio_pika
import aiohttp
import asyncpg
from redis.asyncio import Redis

from rendezvous_raft.client import AsyncClient
from rendezvous_raft.client.arguments import BranchSpec, CloseSpec
from rendezvous_raft.context import FIRST_REVISION, RendezvousContext, use_context
from rendezvous_raft.errors import RendezvousError
from rendezvous_raft.lab.social.trace import Trace
from rendezvous_raft.propagation import find_context
from rendezvous_raft.shims.sql import AsyncSqlShim

COMPOSE, STORAGE, TIMELINE = "compose-post", "post-storage", "write-home-timeline"
ROOT_ZONE, STORAGE_ZONE, TIMELINE_ZONE = "", "0", "1"
FOLLOWERS = 5
BACKGROUND_S = 30.0
"""How long a call to Rendezvous may take if no request waits for it."""
GATHER_S = 0.2
"""Calls that nobody waits for gather this long. They then share a message and a log entry."""
CLOSES_MAX = 500
RETRY_S = 10.0
"""How long compose-post repeats a call to post-storage."""
RETRY_PAUSE_S = 0.25


@dataclass(frozen=True, kw_only=True)
class Post:
    """What a user sends to compose-post."""

    post_id: str
    author: int
    text: str = ""
    """The message to write-home-timeline leaves it out."""
    wait_s: float | None
    """How long the reader waits for the post. None: the request does not use Rendezvous."""
    wait_for: str = STORAGE
    """The service that the reader waits for. Empty: all services."""


def work_id(service: str, request_id: str) -> str:
    """Returns the id of the branch for the work of a service. Every service can compute it."""
    return f"{service}.work-{request_id}"


def write_id(request_id: str) -> str:
    """Returns the id of the branch for the post. Monitors find `<service>-<ULID>` fastest."""
    return f"{STORAGE}-{request_id}"


class Service:
    """Makes the calls to Rendezvous that no request has to wait for."""

    name: ClassVar[str]

    def __init__(self, rendezvous: AsyncClient, trace: Trace) -> None:
        self._rendezvous = rendezvous
        self._trace = trace
        self._tasks: set[asyncio.Task[None]] = set()
        self._finished: dict[str, str] = {}
        """The request of each post whose branch of this service is about to be closed."""
        self._is_gathering = False

    def _in_background(self, step: str, post_ids: Iterable[str], call: Awaitable[None]) -> None:
        async def run() -> None:
            with suppress(RendezvousError), ExitStack() as steps:  # the trace has the error
                for post_id in post_ids:
                    steps.enter_context(self._trace.step(f"{self.name} {step}", post_id))
                await call

        task = asyncio.create_task(run())
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def _finish(self, post: Post, request_id: str) -> None:
        """Closes the branch of this service soon. Nobody reads after it, so closes can gather."""
        self._finished[post.post_id] = request_id
        self._gather()

    def _gather(self) -> None:
        if not self._is_gathering:
            self._is_gathering = True
            asyncio.get_running_loop().call_later(GATHER_S, self._send_gathered)

    def _send_gathered(self) -> None:
        self._is_gathering = False
        finished, self._finished = list(self._finished.items()), {}
        for first in range(0, len(finished), CLOSES_MAX):
            batch = dict(finished[first : first + CLOSES_MAX])
            self._in_background("close", batch, self._close(batch.values()))

    async def _close(self, request_ids: Iterable[str]) -> None:
        """A close can overtake the registration of its branch, so the node waits for that."""
        closes = [
            CloseSpec(work_id(self.name, one), self._rendezvous.region) for one in request_ids
        ]
        closed = await self._rendezvous.close_branches(
            closes, await_registration=BACKGROUND_S, may_delay=True
        )
        for result in closed.results:
            if result.failure:
                raise result.failure


class ComposePost(Service):
    """Begins a request, and starts its two parts."""

    name = COMPOSE

    def __init__(
        self,
        rendezvous: AsyncClient,
        trace: Trace,
        *,
        reader_region: str,
        storage: aiohttp.ClientSession,
        exchange: aio_pika.abc.AbstractExchange,
    ) -> None:
        super().__init__(rendezvous, trace)
        self._reader_region = reader_region
        self._storage = storage
        self._exchange = exchange
        self._begun: dict[str, str] = {}
        """The request of each post whose branches are about to be registered."""

    async def compose(self, post: Post) -> str:
        """Stores a post and announces it. Returns the id of the request, if it has one."""
        if post.wait_s is None:
            await _both(self._store(post, {}), self._publish(post, {}))
            return ""
        request_id = self._rendezvous.request().request_id
        # Each part gets its own zone. The message also names the branch that post-storage is about
        # to register: a reader that comes first must not conclude that there is nothing to wait
        # for. With a revision, the reader's own node can answer.
        to_storage = RendezvousContext(request_id, STORAGE_ZONE)
        to_timeline = RendezvousContext(
            request_id, TIMELINE_ZONE, FIRST_REVISION, unacknowledged=(write_id(request_id),)
        )
        self._trace.note("context", post.post_id, context=to_timeline.encode())
        self._begun[post.post_id] = request_id
        self._gather()
        try:
            await _both(
                self._store(post, to_storage.to_headers()),
                self._publish(post, to_timeline.to_headers()),
            )
        finally:
            self._finish(post, request_id)
        return request_id

    async def unfinished(self, request_id: str) -> list[str]:
        """Returns the services that a request has led to, and that still have an open branch."""
        found = await self._rendezvous.fetch_dependencies(request_id, service=COMPOSE)
        return sorted((*found.direct, *found.indirect))

    def _send_gathered(self) -> None:
        begun, self._begun = self._begun, {}
        for post_id, request_id in begun.items():
            self._in_background("register", [post_id], self._register(request_id))
        super()._send_gathered()

    async def _register(self, request_id: str) -> None:
        """Registers the work of all three services. Their parent makes two depend on this one."""

        def work(service: str, region: str, zone: str, parent: str = "") -> BranchSpec:
            branch_id = work_id(service, request_id)
            return BranchSpec(
                service, [region], branch_id, zone=zone, parent_branch_id=parent, monitored=False
            )

        here, parent = self._rendezvous.region, work_id(COMPOSE, request_id)
        branches = [
            work(COMPOSE, here, ROOT_ZONE),
            work(STORAGE, here, STORAGE_ZONE, parent),
            work(TIMELINE, self._reader_region, TIMELINE_ZONE, parent),
        ]
        await self._rendezvous.register_branches(
            branches, request_id=request_id, timeout=BACKGROUND_S
        )

    async def _store(self, post: Post, headers: dict[str, str]) -> None:
        """Calls post-storage. A repetition is harmless, because it has the same ids."""
        async with asyncio.timeout(RETRY_S):
            while True:
                with suppress(aiohttp.ClientError):
                    async with self._storage.post("/posts", json=vars(post), headers=headers):
                        return
                await asyncio.sleep(RETRY_PAUSE_S)

    async def _publish(self, post: Post, headers: dict[str, str]) -> None:
        body = json.dumps({name: value for name, value in vars(post).items() if name != "text"})
        size = len(body) + sum(len(name) + len(value) for name, value in headers.items())
        with self._trace.step("publish", post.post_id, bytes=size):
            await self._exchange.publish(aio_pika.Message(body.encode(), headers={**headers}), "")


class PostStorage(Service):
    """Writes posts to the primary of PostgreSQL."""

    name = STORAGE

    def __init__(
        self, rendezvous: AsyncClient, trace: Trace, *, reader_region: str, primary: asyncpg.Pool
    ) -> None:
        super().__init__(rendezvous, trace)
        self._primary = primary
        self._shim = AsyncSqlShim(rendezvous, STORAGE, regions=[rendezvous.region, reader_region])

    async def store(self, post: Post, context: RendezvousContext | None) -> None:
        """Writes the post and its marker. The shim registers the branch in the context's zone."""
        branch_id = write_id(context.request_id) if context else None
        with use_context(context), self._trace.step("write", post.post_id):
            async with (
                self._primary.acquire() as database,
                self._shim.tagged(database, branch_id=branch_id),
            ):
                insert = "INSERT INTO posts VALUES ($1, $2) ON CONFLICT DO NOTHING"
                await database.execute(insert, post.post_id, post.text.encode())
        if context:
            self._finish(post, context.request_id)


class WriteHomeTimeline(Service):
    """Reads each announced post from the standby, and adds it to the timelines of followers."""

    name = TIMELINE

    def __init__(
        self, rendezvous: AsyncClient, trace: Trace, *, standby: asyncpg.Pool, timelines: Redis
    ) -> None:
        super().__init__(rendezvous, trace)
        self._standby = standby
        self._timelines = timelines

    async def receive(self, message: aio_pika.abc.AbstractIncomingMessage) -> None:
        """Handles a message. RabbitMQ delivers it again if this fails, or the process dies."""
        post, context = Post(**json.loads(message.body)), find_context(message.headers)
        async with message.process(requeue=True):
            try:
                await self._deliver(post, context)
            except Exception:
                await asyncio.sleep(RETRY_PAUSE_S)
                raise
        if context:
            self._finish(post, context.request_id)

    async def _deliver(self, post: Post, context: RendezvousContext | None) -> None:
        with use_context(context), self._trace.step("deliver", post.post_id) as facts:
            if context:
                await self._wait(post, facts)
            # It reads even after a failed wait, so that the trace shows what a read finds then.
            facts["read_at_s"] = time.monotonic()
            select = "SELECT body FROM posts WHERE id = $1"
            facts["found"] = await self._standby.fetchval(select, post.post_id) is not None
            if facts["found"]:
                await self._add_to_timelines(post)

    async def _wait(self, post: Post, facts: dict[str, Any]) -> None:
        """Blocks until the post is visible in this region, or the timeout has passed."""
        with suppress(RendezvousError), self._trace.step(f"{TIMELINE} wait", post.post_id):
            # The branch of this service stays open here until it has finished. A wait for all
            # services would wait for itself, if that branch were not in the zone of its context.
            result = await self._rendezvous.wait_request(service=post.wait_for, timeout=post.wait_s)
            facts.update(timed_out=result.timed_out, prevented=result.prevented_inconsistency)

    async def _add_to_timelines(self, post: Post) -> None:
        async with self._timelines.pipeline() as commands:
            for follower in range(post.author + 1, post.author + 1 + FOLLOWERS):
                commands.zadd(f"timeline:{follower}", {post.post_id: time.time()}, nx=True)
            await commands.execute()


async def _both(first: Awaitable[None], second: Awaitable[None]) -> None:
    """Runs two parts to their ends, and then raises the first error."""
    for outcome in await asyncio.gather(first, second, return_exceptions=True):
        if outcome is not None:
            raise outcome
