"""Kills the leader during a run, times the failover, and looks for lost writes."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

from rendezvous_raft.client import AsyncClient
from rendezvous_raft.devcluster.cluster import DevCluster
from rendezvous_raft.lab.local_cluster import until
from rendezvous_raft.lab.traces import PostTrace, RunReport
from rendezvous_raft.lab.trial import Mode, Trial
from rendezvous_raft.lab.workload import Load
from rendezvous_raft.protocol.limits import NodeLimits
from rendezvous_raft.types import Consistency

CALL_TIMEOUT_S = 120.0
"""Allows for several elections between distant regions."""
AUDIT_AFTER_S_MAX = 60.0
"""A long run is audited this long after the failover, before the writes around the kill expire."""
AUDITED_AGE_S_MAX = NodeLimits().settled_ttl_ms / 1_000 / 2
"""An older request may have expired by the end of the audit, so its absence proves nothing."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Failover:
    """What a SIGKILL of the leader has caused."""

    killed_node: str
    new_leader: str
    killed_at_s: float
    failover_ms: float
    """From the kill until the cluster acknowledged a write that was sent after the kill."""
    checked_writes: int
    """Acknowledged registrations that the audit has looked for in the surviving nodes."""
    lost_writes: tuple[str, ...]
    """The posts among them whose registration is missing."""
    reads: int
    """Reads that ended after the kill."""
    stale_reads: int
    """Those among them that missed their post."""


async def run_with_failover(
    trial: Trial, name: str, load: Load, *, earlier: Iterable[PostTrace] = ()
) -> tuple[RunReport, Failover]:
    """Runs the protected workload, and kills the leader half-way. The node stays down.

    Args:
        trial: A trial with a cluster.
        name: The name of the run.
        load: The load of the run.
        earlier: Posts of earlier runs, whose registrations must survive too.

    Raises:
        RendezvousError, TimeoutError: The cluster has no leader, before or after the kill.
    """
    cluster = trial.cluster
    if cluster is None:
        raise TypeError("a failover needs a trial with a cluster")
    async with AsyncClient(cluster.endpoints, timeout=CALL_TIMEOUT_S) as client:
        await client.cluster_status()  # connects, so that the kill is not late
        half_way: asyncio.Future[None] = asyncio.get_running_loop().create_future()

        def note_write(number: int) -> None:
            if number == load.posts // 2:
                half_way.set_result(None)

        running = asyncio.create_task(trial.run(name, Mode.RENDEZVOUS, load, on_write=note_write))
        try:
            either: list[asyncio.Future[Any]] = [running, half_way]
            await asyncio.wait(either, return_when=asyncio.FIRST_COMPLETED)
            killed_node = await _find_leader(client)
            killed_at_s, failover_s = await _kill(cluster, killed_node, client)
            new_leader = await _find_leader(client)
            await asyncio.wait([running], timeout=AUDIT_AFTER_S_MAX)
            audited_at_s = time.monotonic()
            requests = client.iter_requests(page_size=1_000, consistency=Consistency.LINEARIZABLE)
            stored = {request.request_id async for request in requests if request.branches}
            run = await running
        finally:
            running.cancel()
            await asyncio.wait([running])
    expected = acknowledged_posts((*earlier, *run.traces), audited_at_s)
    later = [trace for trace in run.traces if trace.read_at_s > killed_at_s]
    return run, Failover(
        killed_node=killed_node,
        new_leader=new_leader,
        killed_at_s=killed_at_s,
        failover_ms=failover_s * 1_000,
        checked_writes=len(expected),
        lost_writes=tuple(sorted(expected - stored)),
        reads=len(later),
        stale_reads=sum(not trace.consistent for trace in later),
    )


def acknowledged_posts(traces: Iterable[PostTrace], at_s: float) -> set[str]:
    """Returns the posts whose registration the cluster must have at a given time."""
    return {
        trace.post_id
        for trace in traces
        if at_s - AUDITED_AGE_S_MAX <= trace.write_started_at_s <= at_s - trace.registration_s
    }


async def _find_leader(client: AsyncClient) -> str:
    leader = ""

    async def is_known() -> bool:
        nonlocal leader
        leader = (await client.cluster_status()).leader
        return bool(leader)

    await until(is_known, "the cluster elected no leader")
    return leader


async def _kill(cluster: DevCluster, node: str, client: AsyncClient) -> tuple[float, float]:
    """Kills a node. Returns when, and the seconds until the next write was acknowledged."""
    killed_at_s = time.monotonic()
    cluster.process(node).kill()
    await client.register_request()
    return killed_at_s, time.monotonic() - killed_at_s
