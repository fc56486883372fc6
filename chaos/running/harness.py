"""Runs a scenario: starts a cluster and workloads, causes faults, and records what happens.

The phases are: start, faults with quiet times in between, draining the load, and the final reads.
The harness judges nothing. It writes the history, from which `check.py` takes the verdict.

Each fault belongs to a *lane*. The faults of one lane follow each other, and those of different
lanes overlap. The lane `ALONE` has the *long* faults, which overlap with nothing.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import random
import sys
import time
import traceback
from collections.abc import Callable, Iterator, Sequence
from contextlib import AsyncExitStack, nullcontext
from dataclasses import dataclass, field
from pathlib import Path

from chaos.judging.ledger import Ledger
from chaos.metering.meter import Meter
from chaos.running import history
from chaos.running.hooks import hooks_of
from chaos.running.nodes import READY_TIMEOUT_S, Nodes, NotRecovered
from chaos.running.packets import PacketCluster
from chaos.running.scenario import Scenario
from chaos.running.stage import ALONE, NODES, Fault, Stage, Turn, Void, Workload
from chaos.workloads.load import spot_check
from rendezvous_raft.devcluster.cluster import ClusterSettings, DevCluster, node_command
from rendezvous_raft.devcluster.delay_link import DelayLink
from rendezvous_raft.devcluster.node_process import NodeFailed
from rendezvous_raft.devcluster.topology import DevNode, RegionLatencies
from rendezvous_raft.errors import RendezvousError

REGIONS = ("eu", "us", "ap")
SPOT_CHECK_REQUESTS = 30
CONCURRENT_READS = 8
REQUEST_TTL_MS = 20 * 86_400_000
"""No request expires before the final reads, unless the longest jump of a clock fools a node."""
STALL_S = 0.5
"""If a short timer takes longer than this, the proxies are slow enough to cause elections."""
READING_EVERY_S = 2.0
ROOT = Path(__file__).parents[2]


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """The settings of one run."""

    name: str
    scenario: Scenario
    seed: int
    directory: Path
    nodes: int = 3
    latencies: RegionLatencies = field(default_factory=RegionLatencies)
    duration_s: float
    """No fault begins after this time."""
    repeat_with: str = ""
    """The command line that repeats the run."""
    command: Callable[[DevNode, Path], Sequence[str]] | None = None
    """Returns the command of a node. With it, the run has no proxies, hooks or readings."""


@dataclass(slots=True)
class Run:
    """One run of a plan. `progress` gets a line after each fault and each further step."""

    plan: Plan
    workloads: list[Workload]
    progress: Callable[[str], None]
    stage: Stage | None = None
    """None: the cluster did not start."""
    started: bool = False
    """Whether the load began."""
    proved: list[str] = field(default_factory=list)
    """The kind of each fault that took effect."""
    checked_while_running: int = 0
    checked_at_the_end: int = 0
    digests: int = 0
    """Number of nodes whose state digests were compared."""
    broken: str = ""
    """How the product failed to recover."""
    aborted: str = ""
    """Why the run stopped for another reason."""
    _numbers: Iterator[int] = field(default_factory=lambda: itertools.count(1))

    async def run(self) -> None:
        """Runs the plan. Ends all that it has started, also if it is cancelled."""
        with history.History(self.plan.directory, "harness") as records:
            try:
                async with AsyncExitStack() as stack:
                    stack.callback(asyncio.create_task(record_stalls(records)).cancel)
                    self.stage = await self._start(stack, records)
                    await self._attack(self.stage)
            except asyncio.CancelledError:
                self.aborted = "the run was interrupted"
                raise
            except Exception as error:  # noqa: BLE001 (the report names it)
                self.aborted = "".join(traceback.format_exception_only(_first(error))).strip()
                text = "".join(traceback.format_exception(error))
                (self.plan.directory / "error.log").write_text(text, encoding="utf-8")
            finally:
                records.record(history.Finished(broken=self.broken, aborted=self.aborted))

    async def _start(self, stack: AsyncExitStack, records: history.History) -> Stage:
        plan = self.plan
        settings = ClusterSettings(
            node_count=plan.nodes,
            regions=REGIONS,
            data_dir=plan.directory,
            latencies=plan.latencies,
            all_links=plan.command is None,
            ready_timeout_s=READY_TIMEOUT_S,
        )
        command, network = plan.command or _hooked, plan.scenario.network
        if network == "proxies":
            cluster = DevCluster(settings, report=lambda _event: None, command=command)
        else:
            cluster = PacketCluster(settings, command, self._rng("packets"), ipv6=network == "ipv6")
        await stack.enter_async_context(cluster)
        links, hooks = {}, {}
        for node in () if plan.command else cluster.nodes:
            if network == "proxies":
                host, _, port = node.grpc_address.rpartition(":")
                link = DelayLink(target_host=host, target_port=int(port), one_way_s=0)
                links[node.name] = await stack.enter_async_context(link)
            hooks[node.name] = hooks_of(plan.directory / node.name / "node.toml")
        nodes = Nodes(cluster, links)
        stack.push_async_callback(nodes.close)
        ledger = Ledger(records.record)
        stage = Stage(
            nodes=nodes,
            directory=plan.directory,
            history=records,
            ledger=ledger,
            hooks=hooks,
            meter=Meter(cluster),
        )
        await nodes.caught_up()
        for number, workload in enumerate(self.workloads):
            stack.push_async_callback(workload.close)
            await workload.start(stage, self._rng(f"workload {number}"))
        records.record(
            history.Started(
                scenario=plan.name,
                seed=plan.seed,
                nodes=plan.nodes,
                workloads=plan.scenario.workloads,
                command=plan.repeat_with,
                rtt_ms_max=plan.latencies.rtt_ms_max,
            )
        )
        self.started = True
        return stage

    async def _attack(self, stage: Stage) -> None:
        try:
            readings = stage.meter.recording(stage.history.record, every_s=READING_EVERY_S)
            async with nullcontext() if self.plan.command else readings:
                await self._cause_faults(stage)
                self.progress("draining the load")
                await stage.nodes.caught_up()
                async with asyncio.TaskGroup() as group:
                    for workload in self.workloads:
                        group.create_task(workload.drain())
            stage.history.record(history.Healed())
            await self._read_back(stage)
            for workload in self.workloads:
                await workload.read_back()
        except* (NotRecovered, NodeFailed, RendezvousError) as failed:
            self.broken = str(_first(failed))

    def _rng(self, purpose: str) -> random.Random:
        """Returns a generator for one purpose, so that timing does not change what others draw."""
        return random.Random(f"{self.plan.seed} {purpose}")  # noqa: S311 (replayable)

    # Faults

    async def _cause_faults(self, stage: Stage) -> None:
        scenario, rng = self.plan.scenario, self._rng("spot checks")
        faults = scenario.faults_of(self.workloads)
        lanes = {
            lane: deal([one for one in faults if one.lane == lane], scenario, self._rng(lane))
            for lane in dict.fromkeys(fault.lane for fault in faults)
        }
        end_s = time.monotonic() + self.plan.duration_s
        while time.monotonic() < end_s and (lanes or scenario.repeat):
            for _ in range(scenario.long_faults):
                if ALONE in lanes and time.monotonic() < end_s:
                    # That time has passed already, so the lane causes one fault at most.
                    await self._run_lane(stage, lanes, ALONE, until_s=0)
            until_s = min(end_s, time.monotonic() + scenario.stretch_s)
            async with asyncio.TaskGroup() as group:
                for lane in [lane for lane in lanes if lane != ALONE]:
                    group.create_task(self._run_lane(stage, lanes, lane, until_s))
            await stage.nodes.caught_up()
            requests = list(stage.ledger.by_request)
            sample = rng.sample(requests, min(SPOT_CHECK_REQUESTS, len(requests)))
            self.checked_while_running += await spot_check(stage.nodes, stage.ledger, sample)
            quiet_s = scenario.quiet_s if faults else scenario.stretch_s
            await asyncio.sleep(min(quiet_s, end_s - time.monotonic()))

    async def _run_lane(
        self, stage: Stage, lanes: dict[str, Deck], lane: str, until_s: float
    ) -> None:
        """Causes one fault after another until a time. Removes a lane that has no more."""
        for fault, rng in lanes[lane]:
            await asyncio.sleep(rng.uniform(*self.plan.scenario.pause_s))
            await self._cause(stage, fault, rng)
            if time.monotonic() >= until_s:
                return
        del lanes[lane]

    async def _cause(self, stage: Stage, fault: Fault, rng: random.Random) -> None:
        number, targets = next(self._numbers), list[str]()

        def begin(target: str) -> None:
            targets.append(target)
            if fault.lane != ALONE:
                stage.short_faults.add(number)
            stage.history.record(
                history.FaultBegan(
                    number=number,
                    kind=fault.name,
                    target=target,
                    loses_data=fault.loses_data,
                    is_long=fault.lane == ALONE,
                    keeps_majority=fault.keeps_majority,
                )
            )

        hold_s = rng.uniform(*self.plan.scenario.hold_s)
        turn = Turn(stage=stage, number=number, rng=rng, hold_s=hold_s, begin=begin)
        proof = note = ""
        try:
            proof = await fault.cause(turn)
        except Void as void:
            note = str(void)
        # A fault that has not called `begin` still needs a start in the history.
        if not targets:
            begin("")
        if fault.lane in {NODES, ALONE}:
            await stage.nodes.caught_up()
        stage.history.record(history.FaultEnded(number=number, proof=proof, note=note))
        stage.short_faults.discard(number)
        if proof:
            self.proved.append(fault.name)
        self.progress(f"{fault.name}: {proof or f'void, {note}'}")

    # The final reads

    async def _read_back(self, stage: Stage) -> None:
        nodes, ledger = stage.nodes, stage.ledger

        async def read(node: str, requests: Iterator[str]) -> None:
            for request_id in requests:
                seen = await nodes.branches(node, request_id, ledger.revision)
                self.checked_at_the_end += ledger.judge(node, request_id, seen)

        for node in nodes.names:
            self.progress(f"checking {len(ledger.by_request)} requests on {node}")
            requests = iter(list(ledger.by_request))
            async with asyncio.TaskGroup() as group:
                for _ in range(CONCURRENT_READS):
                    group.create_task(read(node, requests))
        digests = await nodes.digests(ledger.revision)
        self.digests = len(digests)
        if len({digest for _, digest in digests}) != 1:
            ledger.violation("diverged", f"digests {digests}")


Deck = Iterator[tuple[Fault, random.Random]]


def deal(faults: list[Fault], scenario: Scenario, rng: random.Random) -> Deck:
    """Yields faults, each with a generator for its choices. All come once before any repeats."""
    # A short run has time for only a few long faults, and their order says which.
    is_shuffled = scenario.order == "shuffled" and all(fault.lane != ALONE for fault in faults)
    for _ in itertools.count() if scenario.repeat else range(1):
        for fault in rng.sample(faults, len(faults)) if is_shuffled else faults:
            yield fault, random.Random(rng.getrandbits(64))  # noqa: S311 (replayable)


async def record_stalls(records: history.History) -> None:
    """Records when the event loop is slow, until it is cancelled."""
    while True:
        began_s = time.monotonic()
        await asyncio.sleep(STALL_S / 5)
        if time.monotonic() - began_s > STALL_S:
            records.record(history.Stalled(began_s=began_s))


def _hooked(node: DevNode, config_path: Path) -> Sequence[str]:
    """Returns the command of a node with the hooks of `hooks.py`."""
    limits = dict.fromkeys(("settled_ttl_ms", "open_ttl_ms", "overdue_ttl_ms"), REQUEST_TTL_MS)
    _python, _option, _module, *arguments = node_command(node, config_path)
    variables = (f"RENDEZVOUS_LIMITS={json.dumps(limits)}", f"PYTHONPATH={ROOT}")
    return ("env", *variables, sys.executable, "-m", "chaos.running.hooks", *arguments)


def _first(error: BaseException) -> BaseException:
    """Returns the first error that is no group."""
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return error
