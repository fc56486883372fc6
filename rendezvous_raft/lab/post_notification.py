"""The post-notification benchmark: several datastores and channels, with and without Rendezvous.

A combination is one datastore with one channel. Each is a separate `Trial`, whose servers, nodes
and monitors are child processes. Its runs are:

1. one run for each mode: no protection, standalone if the datastore allows it, and the cluster;
2. pairs of requests that overwrite the same key, standalone and with the cluster;
3. if asked, runs without Rendezvous that delay the notifications more and more.

Then every branch must close, even if a server, a node or a monitor was killed during the run with
the cluster, or a region was cut off.
"""

from __future__ import annotations

import asyncio
import dataclasses
import enum
import statistics
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from rendezvous_raft.base.system.installation import install_command
from rendezvous_raft.client import AsyncClient
from rendezvous_raft.devcluster.cluster import DevCluster, NodeEvent
from rendezvous_raft.devcluster.node_process import NodeFailed, fetch_status
from rendezvous_raft.errors import RendezvousError
from rendezvous_raft.lab.stores.geo import GeoStoreError, LinkedStore
from rendezvous_raft.lab.traces import (
    RunReport,
    find_problems,
    find_protection_problems,
    find_threshold,
)
from rendezvous_raft.lab.trial import STANDALONE_DATASTORES, Mode, Progress, Trial, TrialSettings
from rendezvous_raft.lab.workload import SERVICE, Coordination, Load, Request

OVERWRITES_SHARE = 10
"""One pair of overwriting requests for this many posts."""
SWEEP_STEPS = 15
PREDICTION_TOLERANCE = 0.2
"""How far the threshold of the sweep may be from the prediction, as a share of the lag."""
SWEEP_POSTS_SHARE = 10
"""Each step of the sweep has this fraction of the posts."""
CLOSE_TIMEOUT_S = 60.0
CLOSE_POLL_INTERVAL_S = 0.1
STORE_OUTAGE_S = 1.0
"""Time between the crash of a datastore's server and its restart."""
REGION_OUTAGE_S = 5.0
"""How long a region is cut off. The other regions elect a leader in the meantime."""
STALE_MAX = 10
"""Stale reads whose request is described in the report."""


class Fault(enum.Enum):
    """What fails in the middle of the run with the cluster."""

    MONITOR = "monitor"
    """The monitor in the reader's region."""
    NODE = "node"
    """The node in the writer's region, which is usually the leader."""
    STORE = "store"
    """The datastore's server in the reader's region."""
    REGION = "region"
    """The links of the writer's region, which usually has the leader: those between nodes, and the
    replication of the datastore. Clients still reach all nodes, and notifications still arrive."""


@dataclass(frozen=True, slots=True, kw_only=True)
class BenchmarkSettings(TrialSettings):
    """What to measure with one datastore and one channel."""

    load: Load
    modes: tuple[Mode, ...] = (Mode.BASELINE, Mode.RENDEZVOUS)
    fault: Fault | None = None
    sweep: bool = False
    """Whether to delay the notifications more and more."""

    @property
    def needs_cluster(self) -> bool:
        """Whether the datastore cannot be protected standalone."""
        return self.datastore not in STANDALONE_DATASTORES


@dataclass(frozen=True, slots=True)
class Overwrites:
    """What readers found whose post was overwritten by a second request."""

    reads: int = 0
    stale: int = 0
    """Reads that found an older version than their notification was about."""
    errors: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class SweepStep:
    """One run without Rendezvous whose writer waits before each notification."""

    delay_ms: float
    inconsistent_share: float


@dataclass(frozen=True, slots=True, kw_only=True)
class CombinationReport:
    """The results of one datastore with one channel."""

    settings: BenchmarkSettings
    failure: str = ""
    """Why the combination could not run. Then there are no other results."""
    runs: dict[Mode, RunReport] = dataclasses.field(default_factory=dict)
    overwrites: Overwrites = Overwrites()
    sweep: tuple[SweepStep, ...] = ()
    """One step for each delay and round."""
    killed_at_s: tuple[float, ...] = ()
    """When the fault of the settings happened, in each round."""
    branches_left: int = 0
    """Branches that were still open a minute after the last run."""
    stale: tuple[object, ...] = ()
    """What the cluster knows of the requests whose reads were stale."""
    leader_region: str = ""
    events: tuple[NodeEvent, ...] = ()

    @property
    def predicted_ms(self) -> float | None:
        """The delay of notifications at which the baseline should become consistent."""
        summary = self.runs[Mode.BASELINE].summary if self.runs else None
        if not summary or not summary.replication_lag_ms or not summary.notification_ms:
            return None
        return max(0.0, summary.replication_lag_ms.p50 - summary.notification_ms.p50)

    @property
    def sweep_shares(self) -> Mapping[float, Sequence[float]]:
        """The inconsistent shares of all rounds, for each delay of the sweep."""
        shares: dict[float, list[float]] = {}
        for step in self.sweep:
            shares.setdefault(step.delay_ms, []).append(step.inconsistent_share)
        return shares

    @property
    def threshold_ms(self) -> float | None:
        """The delay at which half of the baseline's reads became consistent.

        0 if they were consistent without a delay, None if they never became so.
        """
        medians = [(delay, statistics.median(all_)) for delay, all_ in self.sweep_shares.items()]
        return 0.0 if medians and medians[0][1] < 0.5 else find_threshold(medians)

    @property
    def follows_prediction(self) -> bool:
        """Whether the sweep found the predicted threshold. True without a sweep.

        Otherwise the datastore or the channel does not behave as configured.
        """
        if not self.sweep or self.predicted_ms is None:
            return True
        found = self.threshold_ms
        tolerance_ms = PREDICTION_TOLERANCE * max(self.settings.lag_median_ms, self.predicted_ms)
        return found is not None and abs(found - self.predicted_ms) <= tolerance_ms

    @property
    def problems(self) -> tuple[str, ...]:
        """Why the combination failed. Empty if it showed what Rendezvous promises."""
        if self.failure:
            return (self.failure,)
        problems = list(
            find_problems(self.runs[Mode.BASELINE].summary, self.runs[Mode.RENDEZVOUS].summary)
        )
        if standalone := self.runs.get(Mode.STANDALONE):
            problems += find_protection_problems(standalone.summary, "standalone")
        if self.overwrites.stale:
            problems.append(f"{self.overwrites.stale} reads of overwritten keys were stale")
        if self.overwrites.errors:
            problems.append(
                f"{len(self.overwrites.errors)} overwriting requests failed, the first:"
                f" {self.overwrites.errors[0]}"
            )
        if self.branches_left:
            problems.append(
                f"{self.branches_left} branches were still open after {CLOSE_TIMEOUT_S:g} s"
            )
        return tuple(problems)


async def measure(
    settings: BenchmarkSettings, *, directory: Path, progress: Progress
) -> CombinationReport:
    """Measures one combination. If it fails, the report says why.

    Args:
        settings: What to measure.
        directory: An empty directory for all files. The caller removes it.
        progress: Shows the progress.
    """
    events: list[NodeEvent] = []
    settings = dataclasses.replace(settings, restart=settings.fault is not None)
    try:
        async with Trial(settings, directory, progress=progress, report=events.append) as trial:
            report = await _Measurement(settings, trial, progress).run()
    except FAILURES as error:
        return CombinationReport(settings=settings, failure=_explain(error))
    return dataclasses.replace(report, events=tuple(events))


async def find_obstacle(settings: BenchmarkSettings, *, directory: Path, progress: Progress) -> str:
    """Starts and stops the datastore and the channel of a combination, without a cluster.

    Returns why they cannot be used on this machine, or an empty string. See `measure` for the
    arguments.
    """
    alone = dataclasses.replace(settings, with_rendezvous=False)
    try:
        async with Trial(alone, directory, progress=progress, report=lambda _: None):
            return ""
    except FAILURES as error:
        return _explain(error)


FAILURES = (GeoStoreError, NodeFailed, RendezvousError, OSError, ModuleNotFoundError)


def _explain(error: Exception) -> str:
    if isinstance(error, ModuleNotFoundError):
        return f"{error.name} is missing; install the drivers: {install_command('all')}"
    return str(error) or f"{type(error).__name__} while starting or running the servers"


class _Measurement:
    """The runs of one combination."""

    def __init__(self, settings: BenchmarkSettings, trial: Trial, progress: Progress) -> None:
        if trial.cluster is None or not isinstance(trial.store, LinkedStore):
            raise TypeError("the benchmark needs a cluster and a datastore of two servers")
        self._settings = settings
        self._trial = trial
        self._cluster: DevCluster = trial.cluster
        self._store: LinkedStore = trial.store
        self._progress = progress
        self._posts_done = 0
        self._killed_at_s: tuple[float, ...] = ()
        self._breaking: asyncio.Task[None] | None = None

    async def run(self) -> CombinationReport:
        settings = self._settings
        modes = [m for m in settings.modes if not (m is Mode.STANDALONE and settings.needs_cluster)]
        runs = {mode: await self._run_mode(mode) for mode in modes}
        if self._breaking is not None:
            await self._breaking
        self._progress.phase("overwritten keys", 0)
        overwrites = await self._overwrite(modes, max(1, settings.load.posts // OVERWRITES_SHARE))
        self._progress.phase("closing branches", 0)
        return CombinationReport(
            settings=settings,
            runs=runs,
            overwrites=overwrites,
            branches_left=await self._wait_all_closed(),
            stale=await describe_stale(runs[Mode.RENDEZVOUS], self._cluster.endpoints),
            sweep=await self._sweep(runs[Mode.BASELINE]) if settings.sweep else (),
            killed_at_s=self._killed_at_s,
            leader_region=self._trial.leader_region,
        )

    async def _run_mode(self, mode: Mode) -> RunReport:
        load = self._settings.load
        self._progress.phase(mode.value, load.posts)
        before = await self._store.stored_bytes()
        on_post = self._break_in_the_middle if mode is Mode.RENDEZVOUS else _ignore
        run = await self._trial.run(mode.value, mode, load, on_post=on_post)
        stored = (await self._store.stored_bytes() - before) / load.posts
        return dataclasses.replace(
            run, summary=dataclasses.replace(run.summary, stored_bytes=stored)
        )

    def _break_in_the_middle(self) -> None:
        """Causes the fault after half of the posts."""
        self._posts_done += 1
        if self._settings.fault and self._posts_done == max(1, self._settings.load.posts // 2):
            self._killed_at_s = (time.monotonic(),)
            self._breaking = asyncio.create_task(self._break(self._settings.fault))

    async def _break(self, fault: Fault) -> None:
        region = self._settings.reader_region
        writers_node = next(
            node.name for node in self._cluster.nodes if node.region == self._settings.writer_region
        )
        match fault:
            case Fault.MONITOR:
                self._cluster.process(f"monitor-{region}").kill()  # the cluster restarts it
            case Fault.NODE:
                self._cluster.process(writers_node).kill()  # the cluster restarts it
            case Fault.STORE:
                await self._store.kill(region)
                await asyncio.sleep(STORE_OUTAGE_S)
                await self._store.restart(region)
            case Fault.REGION:
                links = [link for ends, link in self._cluster.links.items() if writers_node in ends]
                for link in (*links, self._store.link):
                    link.cut()
                await asyncio.sleep(REGION_OUTAGE_S)
                for link in (*links, self._store.link):
                    link.heal()

    async def _overwrite(self, modes: Sequence[Mode], pairs: int) -> Overwrites:
        """Lets pairs of requests write the same key in turn, in each mode that waits."""
        results: list[Sequence[bool] | BaseException] = []
        for mode in (one for one in modes if one.waits):
            async with self._trial.coordinate(mode) as coordination:
                keys = (f"overwritten-{mode.value}-{number:06d}" for number in range(pairs))
                results += await asyncio.gather(
                    *(self._overwrite_key(coordination, key) for key in keys),
                    return_exceptions=True,
                )
        errors = []
        reads: list[bool] = []
        for result in results:
            if isinstance(result, GeoStoreError | RendezvousError):
                errors.append(f"{type(result).__name__}: {result}")
            elif isinstance(result, BaseException):
                raise result
            else:
                reads += result
        return Overwrites(len(reads), reads.count(False), tuple(errors))

    async def _overwrite_key(self, coordination: Coordination, key: str) -> Sequence[bool]:
        """Returns for each of two requests whether its reader found its version or a newer one."""
        store, region = self._store, self._settings.reader_region
        versions = (b"first", b"second")
        requests = []
        for number, body in enumerate(versions):
            branch_id = f"{SERVICE}-{key}-{number}"
            request = coordination.register(f"{key}-{number}", branch_id, store.locator(key))
            assert request is not None  # noqa: S101 - for the type checker
            await coordination.write(store, key, body, branch_id, request)
            requests.append(request)

        async def read(number: int, request: Request) -> bool:
            found = await coordination.read(store, region, key, request.context)
            await request.acknowledged_after_s()
            if found.wait.timed_out:
                raise GeoStoreError(f"the wait for version {number + 1} of {key} timed out")
            return found.body in versions[number:]

        return await asyncio.gather(*(read(number, one) for number, one in enumerate(requests)))

    async def _wait_all_closed(self) -> int:
        """Waits until no node knows an open branch, and returns how many are left."""
        deadline_s = time.monotonic() + CLOSE_TIMEOUT_S
        while True:
            left = [await _open_branches(node.http_address) for node in self._cluster.nodes]
            if not any(left) or time.monotonic() > deadline_s:
                return max(left)
            await asyncio.sleep(CLOSE_POLL_INTERVAL_S)

    async def _sweep(self, baseline: RunReport) -> tuple[SweepStep, ...]:
        """Measures the baseline with delays from 0 to twice the replication lag."""
        load, lag_ms = self._settings.load, self._settings.lag_median_ms
        if baseline.summary.replication_lag_ms:
            # Some datastores need several one-way delays for a post. A multiple of the configured
            # delay keeps the steps of all rounds the same.
            lag_ms *= max(1, round(baseline.summary.replication_lag_ms.p50 / lag_ms))
        posts = max(1, load.posts // SWEEP_POSTS_SHARE)
        self._progress.phase("delayed notifications", posts * SWEEP_STEPS)
        steps = []
        for number in range(SWEEP_STEPS):
            delay_ms = 2 * lag_ms * number / (SWEEP_STEPS - 1)
            delayed = dataclasses.replace(load, posts=posts, delay_s=delay_ms / 1_000)
            run = await self._trial.run(f"delay-{number}", Mode.BASELINE, delayed)
            steps.append(SweepStep(delay_ms, run.summary.inconsistent_share))
        return tuple(steps)


async def describe_stale(run: RunReport, endpoints: str) -> tuple[object, ...]:
    """Asks the cluster about requests whose reader missed the post after its wait.

    If it cannot describe one of them, for example because that has expired, the error takes the
    place of the description.
    """
    stale = [one.post_id for one in run.traces if not one.consistent and not one.timed_out]
    if not stale:
        return ()
    found: list[object] = []
    async with AsyncClient(endpoints.split(",")) as client:
        for request_id in stale[:STALE_MAX]:
            try:
                found.append(await client.describe_request(request_id))
            except RendezvousError as error:
                found.append(f"{request_id}: {error}")
    return tuple(found)


def _ignore() -> None:
    """Does nothing after a post."""


async def _open_branches(http_address: str) -> int:
    """Returns the open branches that a node knows, and 1 if it does not answer."""
    counts = (await fetch_status(http_address)).get("counts")
    return int(counts["branches_open"]) if isinstance(counts, dict) else 1
