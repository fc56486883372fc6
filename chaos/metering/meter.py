"""Reads what a load costs the primary, the application and the cluster.

The chaos harness and the gate of real applications both use this meter. It asks the servers and the
kernel, so it needs nothing inside the application. `costs.py` judges its readings.

A *site* is the measured application together with its PostgreSQL primary and replica.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from chaos.metering.costs import ADDED_STATEMENTS_MAX
from chaos.metering.process_usage import family, memory_mb
from chaos.running.history import Metered
from rendezvous_raft.devcluster.cluster import DevCluster
from rendezvous_raft.devcluster.node_process import fetch_page
from rendezvous_raft.lab.local_cluster import total

if TYPE_CHECKING:  # It needs drivers, and runs without a site do not.
    from chaos.metering.counting_postgres import CountingPostgres

RETURN_FREE_MEMORY = {"MALLOC_MMAP_THRESHOLD_": "65536"}
"""Environment variables for a site. Without them, glibc keeps large free buffers, which look like a
leak."""
CALLS = 'grpc_method="(Register|Close|Wait|Check)'
"""Selects the calls of applications, and not those with which the harness watches the nodes."""


@dataclass(slots=True, kw_only=True)
class Site:
    """An application on PostgreSQL. Its users count each request before they send it.

    `Metered` describes the counts.
    """

    store: CountingPostgres
    pids: Sequence[int]
    """The application's processes. The meter includes their children."""
    users: int
    requests: int = 0
    own_statements: float = 0
    owed_statements: float = 0
    lists_statements: bool = False
    """Whether each reading also counts the statements by their text, with a further query."""

    @property
    def statements_max(self) -> float:
        """The most statements that all requests so far may send to the primary."""
        return self.own_statements + ADDED_STATEMENTS_MAX * self.requests


class Meter:
    """Takes readings of a cluster, of a site, or of both."""

    def __init__(self, cluster: DevCluster | None = None, site: Site | None = None) -> None:
        self.site = site
        self._cluster = cluster
        self._calls_by_pid: dict[int, int] = {}
        """The calls that each process has served. A node that restarts counts from zero."""
        self._term = 0

    async def read(self) -> Metered:
        """Returns the current totals. A silent node keeps those of its last answer."""
        if cluster := self._cluster:
            await asyncio.gather(*(self._ask(cluster, node.name) for node in cluster.nodes))
        reading = Metered(calls=sum(self._calls_by_pid.values()), term=self._term)
        if (site := self.site) is None:
            return reading
        primary, replica = site.store.regions
        replica_statements, _, _ = await site.store.counts(replica)
        by_text = await site.store.statements_by_text(primary) if site.lists_statements else {}
        max_before = site.statements_max
        statements, connections, cpu_s = await site.store.counts(primary)
        # Requests go on while the answer is on its way, and that answer may lack their statements.
        uncounted_max = site.statements_max - max_before
        return replace(
            reading,
            users=site.users,
            owed_statements=site.owed_statements + uncounted_max,
            requests=site.requests,
            own_statements=site.own_statements,
            statements=statements,
            statements_by_text=by_text,
            replica_statements=replica_statements,
            connections=connections,
            cpu_s=cpu_s,
            memory_mb={pid: memory_mb(pid) for one in site.pids for pid in family(one)},
        )

    @asynccontextmanager
    async def recording(
        self, record: Callable[[Metered], None], *, every_s: float
    ) -> AsyncIterator[None]:
        """Records a reading before the block, at intervals during it, and after it."""
        ended = asyncio.Event()

        async def repeat() -> None:
            is_last = False
            while not is_last:
                with suppress(TimeoutError):
                    await asyncio.wait_for(ended.wait(), every_s)
                is_last = ended.is_set()
                record(await self.read())

        record(await self.read())
        task = asyncio.create_task(repeat())
        try:
            yield
            ended.set()
            await task
        finally:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)

    async def _ask(self, cluster: DevCluster, name: str) -> None:
        process = cluster.process(name)
        pid = process.pid
        with suppress(OSError, ValueError):  # the node is down or paused
            _, page = await fetch_page(process.http_address, "/metrics")
            calls = int(total(page, "rendezvous_grpc_server_handled_total", CALLS))
            self._calls_by_pid[pid] = max(calls, self._calls_by_pid.get(pid, 0))
            self._term = max(self._term, int(total(page, "rendezvous_raft_term")))
