"""The process of one service: connects it to its servers, and serves its HTTP routes."""

from __future__ import annotations

import asyncio
import gc
import json
import os
import sys
from dataclasses import dataclass
from pathlib import Path

import aio_pika
import aiohttp
import asyncpg
import uvloop
from aiohttp import web
from redis.asyncio import BlockingConnectionPool, Redis

from rendezvous_raft.client import AsyncClient
from rendezvous_raft.context import RendezvousContext
from rendezvous_raft.lab.social import services
from rendezvous_raft.lab.social.services import COMPOSE, STORAGE, TIMELINE, Post
from rendezvous_raft.lab.social.trace import Trace

DATABASE_CONNECTIONS = 8
PARENT_POLL_INTERVAL_S = 0.5


@dataclass(frozen=True, slots=True, kw_only=True)
class Settings:
    """Where a service finds the others. Its only argument has these fields as JSON."""

    service: str
    parent_pid: int
    address: str
    region: str
    reader_region: str
    endpoints: list[str]
    trace: str
    storage: str
    postgres: str
    rabbitmq: str
    exchange: str
    redis: str


async def _compose_post(at: Settings, client: AsyncClient, trace: Trace) -> list[web.RouteDef]:
    channel = await (await aio_pika.connect(at.rabbitmq)).channel()
    service = services.ComposePost(
        client,
        trace,
        reader_region=at.reader_region,
        storage=aiohttp.ClientSession(at.storage, raise_for_status=True),
        exchange=await channel.get_exchange(at.exchange),
    )

    async def compose(request: web.Request) -> web.Response:
        return web.Response(text=await service.compose(Post(**await request.json())))

    async def unfinished(request: web.Request) -> web.Response:
        return web.json_response(await service.unfinished(request.match_info["id"]))

    return [web.post("/posts", compose), web.get("/requests/{id}/unfinished", unfinished)]


async def _post_storage(at: Settings, client: AsyncClient, trace: Trace) -> list[web.RouteDef]:
    primary = await _pool(at.postgres)
    service = services.PostStorage(client, trace, reader_region=at.reader_region, primary=primary)

    async def store(request: web.Request) -> web.Response:
        context = RendezvousContext.from_headers(request.headers)
        await service.store(Post(**await request.json()), context)
        return web.Response()

    return [web.post("/posts", store)]


async def _home_timeline(at: Settings, client: AsyncClient, trace: Trace) -> list[web.RouteDef]:
    # After an outage, many messages arrive at once. They take turns on a few connections.
    timelines = Redis.from_pool(BlockingConnectionPool.from_url(at.redis))
    standby = await _pool(at.postgres)
    service = services.WriteHomeTimeline(client, trace, standby=standby, timelines=timelines)
    channel = await (await aio_pika.connect(at.rabbitmq)).channel()
    await (await channel.get_queue(TIMELINE)).consume(service.receive)
    return []


async def _pool(url: str) -> asyncpg.Pool:
    """Returns a pool that connects on demand, so that a service starts while PostgreSQL is down."""

    async def keep_session(_connection: object) -> None:
        """Saves a round trip: the services change no settings of a session."""

    return await asyncpg.create_pool(
        url, min_size=0, max_size=DATABASE_CONNECTIONS, reset=keep_session
    )


async def serve(at: Settings) -> None:
    """Runs a service until the process that started it has ended."""
    connect = {COMPOSE: _compose_post, STORAGE: _post_storage, TIMELINE: _home_timeline}
    client = AsyncClient(at.endpoints, region=at.region)
    routes = await connect[at.service](at, client, Trace(Path(at.trace)))

    async def status(_request: web.Request) -> web.Response:
        return web.json_response({"name": at.service, "pid": os.getpid()})

    application = web.Application()
    application.add_routes([*routes, web.get("/readyz", status), web.get("/statusz", status)])
    runner = web.AppRunner(application, access_log=None)
    await runner.setup()
    host, _, port = at.address.rpartition(":")
    gc.freeze()  # a collection that visits all modules would stop the service for a while
    await web.TCPSite(runner, host, int(port)).start()
    while os.getppid() == at.parent_pid:  # noqa: ASYNC110 - only polling tells on every system
        await asyncio.sleep(PARENT_POLL_INTERVAL_S)


if __name__ == "__main__":
    uvloop.run(serve(Settings(**json.loads(sys.argv[1]))))
