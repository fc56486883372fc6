"""Writes posts in one region, reads them in another, and records both."""

from __future__ import annotations

import asyncio
import itertools
import time
from collections import Counter
from collections.abc import Sequence

import redis.asyncio

from chaos.running.history import Outcome, Read, Written
from chaos.running.stage import Stage
from chaos.workloads.scaling.parts import POSTS_PER_S, REGIONS, SERVICE
from rendezvous_raft import AsyncClient, RendezvousContext, use_context
from rendezvous_raft.errors import RendezvousError
from rendezvous_raft.protocol.markers import marker_key
from rendezvous_raft.protocol.shard_map import shard_of

TIMEOUT_S = 30.0
LATE_S_MAX = 5.0
"""The run fails if the posts fall further behind their schedule, because the scaler would then see
another load than the checks expect."""
STORE = "redis"


class Posts:
    """The load. Posts take turns among the clients, and another client reads each."""

    def __init__(
        self, stage: Stage, clients: Sequence[AsyncClient], stores: Sequence[redis.asyncio.Redis]
    ) -> None:
        self._stage, self._clients = stage, clients
        self._primary, self._replica = stores
        self._written: dict[str, RendezvousContext] = {}
        self.level = 1
        """The multiple of `POSTS_PER_S` that is being sent."""
        self.is_ending = False
        self.by_shard: Counter[str] = Counter()
        """The number of acknowledged registrations in each shard."""

    async def run(self) -> None:
        """Posts on schedule until `is_ending`, and then waits for the posts in flight."""
        due_s = time.monotonic()
        async with asyncio.TaskGroup() as posts:
            for number in itertools.takewhile(lambda _: not self.is_ending, itertools.count()):
                posts.create_task(self._post(number))
                due_s += 1 / (POSTS_PER_S * self.level)
                if (left_s := due_s - time.monotonic()) > 0:
                    await asyncio.sleep(left_s)
                elif left_s < -LATE_S_MAX:
                    raise RuntimeError("this machine is too busy to send the load on schedule")

    async def read_back(self) -> None:
        """Reads every post again. Most have moved to the home shard since their registration."""
        keys = iter(self._written)

        async def read(client: AsyncClient) -> None:
            for key in keys:
                await self._read(client, key, final=True)

        await asyncio.gather(*map(read, [*self._clients] * 8))

    async def _post(self, number: int) -> None:
        writer, reader = (self._clients[(number + n) % len(self._clients)] for n in (0, 1))
        key, called_s = f"post-{number}", time.monotonic()
        with writer.request() as request:
            try:
                branch = await writer.register_branch(SERVICE, regions=REGIONS)
            except RendezvousError as error:
                self._stage.ledger.error(error.code)
                return
            self._written[key] = request.context
        self.by_shard[shard_of(branch.request_id)] += 1
        await self._primary.mset({key: "text", marker_key(branch.branch_id): ""})
        written = Written(store=STORE, key=key, called_s=called_s, outcome=Outcome.ACKNOWLEDGED)
        self._stage.history.record(written)
        await self._read(reader, key, final=False)

    async def _read(self, client: AsyncClient, key: str, *, final: bool) -> None:
        """Waits and reads. At the end, `copies` also counts the branches that the cluster has."""
        context, called_s = self._written[key], time.monotonic()
        granted, detail = True, context.request_id
        with use_context(context):
            try:
                await client.wait_request(service=SERVICE, timeout=TIMEOUT_S, on_timeout="raise")
            except RendezvousError as error:
                self._stage.ledger.error(error.code)
                granted, detail = False, f"{detail}: {error}"
            copies = int(await self._replica.get(key) is not None)
            if final and granted:
                copies *= len((await client.describe_request(context.request_id)).branches)
        self._stage.history.record(
            Read(
                store=STORE,
                key=key,
                region=REGIONS[1],
                called_s=called_s,
                granted=granted,
                copies=copies,
                final=final,
                detail=detail,
            )
        )
