"""`rendezvous bench social`: sends requests on schedule, and collects what happened to each."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from rendezvous_raft.devcluster.cluster import ClusterSettings, DevCluster
from rendezvous_raft.devcluster.topology import RegionLatencies
from rendezvous_raft.lab.local_cluster import move_leader, until
from rendezvous_raft.lab.report import Report
from rendezvous_raft.lab.social.figures import BASELINE, KILLED, NCC, RENDEZVOUS, Run, summarize
from rendezvous_raft.lab.social.network import READY_TIMEOUT_S, SocialNetwork
from rendezvous_raft.lab.stores.geo import GeoStoreError
from rendezvous_raft.monitor.pacing import raise_if_cancelled
from rendezvous_raft.monitor.ports import ProbeError
from rendezvous_raft.protocol.markers import MARKER_TABLE

WAIT_S = 60.0
WAIT_S_BY_LINE = {BASELINE: None, NCC: 0.0, RENDEZVOUS: WAIT_S, KILLED: WAIT_S}
WARM_UP_POSTS = 10
ARRIVAL_POLL_INTERVAL_S = 0.004
"""Half of it is the largest error in the time of an arrival, as long as this process keeps up."""
TRACE_POLL_INTERVAL_S = 0.1


async def measure_social(
    directory: Path,
    phase: Callable[[str], None],
    *,
    rates: Sequence[int],
    seconds: float,
    lag_s: float,
    regions: tuple[str, ...],
    latencies: RegionLatencies,
    ncc: bool,
    wait_for: str,
) -> Report:
    """Measures each line at each rate. The first region has the writers, the second the reader."""
    phase("starting")
    settings = ClusterSettings(
        node_count=len(regions),
        regions=regions,
        data_dir=directory / "cluster",
        latencies=latencies,
        ready_timeout_s=READY_TIMEOUT_S,
    )
    one_way_s = latencies.one_way_s(*regions[:2])
    runs: list[Run] = []
    async with DevCluster(settings, report=lambda _event: None) as cluster:
        endpoints = {
            region: [
                n.grpc_address for n in sorted(cluster.nodes, key=lambda n: n.region != region)
            ]
            for region in regions[:2]
        }
        async with SocialNetwork(directory, endpoints, lag_s=lag_s, one_way_s=one_way_s) as network:
            for rate in rates:
                for line in (line for line in WAIT_S_BY_LINE if ncc or line != NCC):
                    phase(f"{line}, {rate}/s")
                    run = Run(line, rate, round(rate * seconds), wait_for)
                    await _measure(cluster, network, run)
                    runs.append(run)
            phase("stopping")
    return summarize(runs, lag_s=lag_s, one_way_s=one_way_s)


async def _measure(cluster: DevCluster, network: SocialNetwork, run: Run) -> None:
    """Runs one line at one rate, with the leader in the writer's region."""
    if (await move_leader(cluster, network.writer_region)).region != network.writer_region:
        run.errors.append("the leader could not be moved to the writer's region")
    warm_up = Run(RENDEZVOUS, run.rate, WARM_UP_POSTS, run.wait_for)
    await _Load(network, warm_up, f"before {run.line}").run()
    run.errors += warm_up.errors
    run.stale_after_grant += warm_up.stale_after_grant
    leader = cluster.process(cluster.nodes[0].name)
    empty_bytes = await _stored_bytes(network, "TRUNCATE")
    await _Load(network, run, run.line).run(leader.kill if run.line == KILLED else lambda: None)
    # Under load, PostgreSQL adds pages in advance.
    run.stored_bytes = await _stored_bytes(network, "VACUUM FULL") - empty_bytes
    if run.line == KILLED:
        await leader.wait_exit()
        await leader.start()
        await leader.wait_until_ready(time.monotonic() + READY_TIMEOUT_S)


async def _stored_bytes(network: SocialNetwork, command: str) -> int:
    """Runs a command on the posts and the markers, and returns their size."""
    primary = network.store.connect(network.writer_region)
    try:
        await primary.run(f"{command} posts, {MARKER_TABLE}")
    except ProbeError as error:
        raise GeoStoreError(f"the primary does not answer: {error}") from error
    finally:
        await primary.close()
    return await network.store.stored_bytes()


class _Load:
    """Fills a `Run`. It asks the standby itself when each post arrives."""

    def __init__(self, network: SocialNetwork, run: Run, name: str) -> None:
        self._network = network
        self._run = run
        self._name = f"{name}-{run.rate}"
        self._absent_at_s: dict[str, float] = {}
        """Until when the standby is known to lack each post that has not arrived yet."""
        self._request_ids: list[str] = []

    async def run(self, half_way: Callable[[], None] = lambda: None) -> None:
        run = self._run
        watching = asyncio.create_task(self._watch_arrivals())
        try:
            async with asyncio.TaskGroup() as requests:
                began_s = time.monotonic()
                for number in range(run.posts):
                    due_s = began_s + number / run.rate
                    await asyncio.sleep(due_s - time.monotonic())
                    if number == run.posts // 2:
                        half_way()
                    requests.create_task(self._post(number, due_s))
            await self._collect(watching)
        finally:
            watching.cancel()
            await asyncio.gather(watching, return_exceptions=True)

    async def _post(self, number: int, due_s: float) -> None:
        post_id, run = f"{self._name}-{number}", self._run
        self._absent_at_s[post_id] = time.monotonic() + self._network.lag_s
        try:
            request_id = await self._network.post(
                post_id, number, WAIT_S_BY_LINE[run.line], run.wait_for
            )
        except OSError as error:
            self._absent_at_s.pop(post_id, None)
            run.errors.append(f"{post_id}: {error!r}")
        else:
            run.add("request", post_id, due_s, time.monotonic())
            self._request_ids += filter(None, [request_id])

    async def _watch_arrivals(self) -> None:
        store = self._network.store
        standby = store.connect(self._network.reader_region)
        try:
            while True:
                raise_if_cancelled()
                # Asking for a post that the link still holds would only cost CPU time.
                now_s = time.monotonic()
                due_s = min(self._absent_at_s.values(), default=now_s + self._network.lag_s)
                await asyncio.sleep(max(due_s - now_s, 0) + ARRIVAL_POLL_INTERVAL_S)
                asked_at_s = time.monotonic()
                missing = [one for one, at_s in self._absent_at_s.items() if at_s <= asked_at_s]
                for (post_id,) in await standby.run(store.find_posts, missing):
                    absent_at_s = self._absent_at_s.pop(post_id, asked_at_s)
                    self._run.add("arrival", post_id, absent_at_s, asked_at_s)
                self._absent_at_s |= {
                    one: asked_at_s for one in missing if one in self._absent_at_s
                }
        except ProbeError as error:
            raise GeoStoreError(f"the standby does not answer: {error}") from error
        finally:
            await standby.close()

    async def _collect(self, watching: asyncio.Task[None]) -> None:
        """Reads the trace until every request has ended in all services."""
        deadline_s = time.monotonic() + 2 * WAIT_S
        while missing := self._run.missing_steps():
            if watching.done():
                watching.result()
            if time.monotonic() > deadline_s:
                self._run.errors.append(f"these steps did not end for every post: {missing}")
                return
            await asyncio.sleep(TRACE_POLL_INTERVAL_S)
            for step in self._network.trace.read_new():
                if step["post"].startswith(f"{self._name}-"):
                    self._run.add_step(step)

        async def has_settled() -> bool:
            return not await self._network.unfinished(self._request_ids[-1])

        if self._request_ids:
            await until(has_settled, "the last request did not settle")
