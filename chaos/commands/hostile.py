"""Lets one hostile client attack real nodes, and judges what the other clients notice.

Three nodes serve a modest load of writes, waits, checks and subscriptions, whose answers are
checked as by `python -m chaos kill`. One more process repeats the attacks of `attacks.py` in random
order.

The run fails if a node ends, halts or takes part in an election; if an ordinary call fails, is
answered wrongly, or 1 % of a kind take a second or longer; and if the memory, the descriptors or
the logs of a node grow all the time. The report names the attack that had begun last. It may be
innocent, because the requests of an attack expire two minutes after it.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import os
import random
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from statistics import fmean, median
from typing import Any, TypeVar

from chaos.commands.attacks import ATTACK_S_MAX, ATTACKS, Target
from chaos.judging.ledger import Ledger
from chaos.judging.waits import LATE_S, Answer, Answers
from chaos.reporting.timeline import quantile
from chaos.running.nodes import Nodes, NotRecovered
from chaos.workloads.load import CALL_TIMEOUT_S, KEEPER, REGIONS, run_load, spot_check
from rendezvous_raft.client import AsyncClient
from rendezvous_raft.client.results import (
    CloseBranchResult,
    RegisterBranchResult,
    RegisterRequestResult,
)
from rendezvous_raft.devcluster.cluster import (
    ClusterSettings,
    DevCluster,
    NodeEvent,
    node_command,
)
from rendezvous_raft.devcluster.node_process import NodeFailed
from rendezvous_raft.devcluster.topology import DevNode
from rendezvous_raft.errors import DeadlineExceeded, RendezvousError
from rendezvous_raft.types import SubscriptionEventKind

WRITERS_PER_NODE = 2
READERS_PER_NODE = 1
WRITES_PER_S = 20.0
"""Writes of the writers. The readers make about twice as many calls, so that the load leaves most
of two cores to the nodes."""
REQUEST_TTL_S = 120
"""Idle requests expire after this time, instead of an hour, so that the state stops growing within
minutes."""
TOMBSTONE_TTL_S = 300
"""Ids of expired requests are remembered for this time, instead of a day, for the same reason."""
DESCRIPTORS = 1_024
"""What a shell gives a process."""
PAUSE_S = 2.0
"""Time between two attacks."""
CALL_EVERY_S = 0.3
"""Average time between two calls of one client."""
POLL_S = 1.0
REPORT_S = 30.0
CHECKED_REQUESTS = 10
"""Recent requests that are compared on all nodes every 30 s."""
CALL_S_MAX = 1.0
"""Limit of the 99th percentile of each kind of call."""
GROWTH_MAX = 0.1
"""Highest growth from the second to the last quarter of the run."""
LOG_LINES_MAX = 600
"""Log lines of one node in a minute."""
GROWTH_MINUTES_MIN = 20.0
"""In a shorter run, the state has not reached its final size in the second quarter."""
ResultT = TypeVar("ResultT")


@dataclass(frozen=True, slots=True, kw_only=True)
class HostilePlan:
    """The settings of one run."""

    seed: int
    data_dir: Path
    minutes: float = 60.0
    """The run ends when every attack has run equally often after this time."""
    attacks: tuple[str, ...] = tuple(ATTACKS)


@dataclass(frozen=True, slots=True)
class Sample:
    """What the kernel and the log say about one node at one time."""

    minute: float
    node: str
    memory_mib: int
    """Highest resident memory since the previous sample."""
    descriptors: int
    log_lines: int
    """Lines since the start."""


class TimedLedger(Ledger):
    """Records, in addition, how long calls took and which attack had begun last."""

    def __init__(self) -> None:
        super().__init__()
        self.attack = "the start"
        self.calls: list[tuple[str, str, float]] = []
        """Kind, attack and seconds of each call."""

    def took(self, kind: str, seconds: float) -> None:
        """Records a call that succeeded, and those that would have waited behind it.

        A client makes one call after another, so a pause of the cluster delays only one of its
        calls. Without the pause, it would have made another one every `CALL_EVERY_S`.
        """
        for missed in range(1 + int(seconds / CALL_EVERY_S)):
            self.calls.append((kind, self.attack, seconds - missed * CALL_EVERY_S))

    def error(self, code: str) -> None:
        """Counts an error together with the attack."""
        super().error(f"{code} during {self.attack}")


class TimedAnswers(Answers):
    """Records, in addition, how long waits and checks took."""

    def __init__(self, ledger: TimedLedger) -> None:
        super().__init__(ledger)
        self._timed = ledger

    def judge(self, answer: Answer) -> float:
        """Judges an answer; see `Answers`."""
        seconds = super().judge(answer)
        if answer.nothing_open is not None:
            self._timed.took("check" if answer.deadline_s is None else "wait", seconds)
        return seconds


class TimedClient(AsyncClient):
    """Records how long writes took."""

    def __init__(self, endpoints: Sequence[str], ledger: TimedLedger) -> None:
        super().__init__(endpoints, region=REGIONS[0], timeout=CALL_TIMEOUT_S)
        self._ledger = ledger

    async def register_request(self, *args: Any, **options: Any) -> RegisterRequestResult:
        """Registers a request; see `AsyncClient`."""
        return await self._timed("register", super().register_request(*args, **options))

    async def register_branch(self, *args: Any, **options: Any) -> RegisterBranchResult:
        """Registers a branch; see `AsyncClient`."""
        return await self._timed("register", super().register_branch(*args, **options))

    async def close_branch(self, *args: Any, **options: Any) -> CloseBranchResult:
        """Closes a branch; see `AsyncClient`."""
        return await self._timed("close", super().close_branch(*args, **options))

    async def _timed(self, kind: str, call: Awaitable[ResultT]) -> ResultT:
        called_s = time.monotonic()
        result = await call
        self._ledger.took(kind, time.monotonic() - called_s)
        return result


@dataclass(slots=True)
class HostileResult:
    """The measurements of one run."""

    plan: HostilePlan
    ledger: TimedLedger = field(default_factory=TimedLedger)
    incidents: dict[str, list[float]] = field(default_factory=dict)
    """What happened to the nodes, and in which minutes."""
    attacks: dict[str, Counter[str]] = field(default_factory=dict)
    """The answers that the hostile client got, by attack and status."""
    cpu_s: dict[str, float] = field(default_factory=lambda: defaultdict(float))
    """CPU time of the busiest node, by attack. Other programs on the machine do not change it."""
    samples: list[Sample] = field(default_factory=list)
    checked: int = 0
    """Number of operations that were compared with what the nodes store."""
    started_s: float = field(default_factory=time.monotonic)

    @property
    def minute(self) -> float:
        """Returns the minutes since the start."""
        return (time.monotonic() - self.started_s) / 60

    def happened(self, text: str) -> None:
        """Records an incident together with the attack."""
        self.incidents.setdefault(f"{text} during {self.ledger.attack}", []).append(self.minute)

    def faults(self) -> list[str]:
        """Returns one line for each criterion that failed."""
        ledger = self.ledger
        found = [
            f"{len(minutes)} x {text}, first in minute {minutes[0]:.1f}"
            for text, minutes in self.incidents.items()
        ]
        found += [f"{n} x {error}" for error, n in sorted(ledger.errors.items())]
        found += [f"{n} x {kind}" for kind, n in ledger.violations.counts.items()]
        for kind in sorted({kind for kind, _, _ in ledger.calls}):
            by_attack: dict[str, list[float]] = {}
            for other, attack, seconds in ledger.calls:
                if other == kind:
                    by_attack.setdefault(attack, []).append(seconds)
            p99_s = quantile(list(itertools.chain(*by_attack.values())), 0.99)
            if p99_s >= CALL_S_MAX:
                worst = max(by_attack, key=lambda attack: quantile(by_attack[attack], 0.99))
                found.append(f"1 % of {kind} took {p99_s:.2f} s or longer, most during {worst}")
        for node in dict.fromkeys(sample.node for sample in self.samples):
            found += self._growth([sample for sample in self.samples if sample.node == node])
        return found

    def _growth(self, samples: list[Sample]) -> Iterator[str]:
        node = samples[0].node
        for before, after in itertools.pairwise(samples):
            lines = (after.log_lines - before.log_lines) / (after.minute - before.minute)
            if lines > LOG_LINES_MAX:
                yield f"{node} wrote {lines:.0f} log lines a minute in minute {after.minute:.0f}"
        if samples[-1].minute >= GROWTH_MINUTES_MIN:
            quarter = len(samples) // 4
            # All quarters have the same attacks, so the mean is steady. The few samples during a
            # flood of connections would still decide the mean of the descriptors.
            for name, average in (("memory_mib", fmean), ("descriptors", median)):
                values = [getattr(sample, name) for sample in samples]
                early, late = average(values[quarter : 2 * quarter]), average(values[-quarter:])
                if late > early * (1 + GROWTH_MAX):
                    yield f"{name} of {node} grew from {early:.0f} to {late:.0f}"

    def verdict(self) -> str:
        """Returns `pass` or `fail`."""
        return "fail" if self.faults() else "pass"


async def run(plan: HostilePlan, progress: Callable[[str], None]) -> HostileResult:
    """Starts a cluster, attacks it for the time of the plan and returns the result.

    Calls `progress` with one line every 30 s.
    """
    result = HostileResult(plan)

    def report(event: NodeEvent) -> None:
        result.happened(f"{event.node}: {event.change.value} ({event.detail})")

    settings = ClusterSettings(
        node_count=3, regions=("eu", "us", "ap"), data_dir=plan.data_dir, restart=True
    )
    async with DevCluster(settings, report=report, command=_command) as cluster:
        nodes = Nodes(cluster)
        try:
            await _Siege(cluster, nodes, result, progress).run()
        except* (NotRecovered, NodeFailed, RendezvousError, OSError) as failed:
            for error in failed.exceptions:
                result.happened(f"{type(error).__name__}: {error}")
        finally:
            await nodes.close()
    return result


def _command(node: DevNode, config_path: Path) -> Sequence[str]:
    """Returns the command of a node with the descriptors of a shell, whose state stops growing."""
    limits = {
        "settled_ttl_ms": 1_000 * REQUEST_TTL_S,
        "open_ttl_ms": 1_000 * REQUEST_TTL_S,
        "tombstone_ttl_ms": 1_000 * TOMBSTONE_TTL_S,
    }
    return (
        "env",
        f"RENDEZVOUS_LIMITS={json.dumps(limits)}",
        "prlimit",
        f"--nofile={DESCRIPTORS}:{DESCRIPTORS}",
        *node_command(node, config_path),
    )


class _Siege:
    """Attacks a running cluster, and measures it in the meantime."""

    def __init__(
        self,
        cluster: DevCluster,
        nodes: Nodes,
        result: HostileResult,
        progress: Callable[[str], None],
    ) -> None:
        self._cluster = cluster
        self._nodes = nodes
        self._result = result
        self._ledger = result.ledger
        self._plan = result.plan
        self._progress = progress
        self._rng = random.Random(result.plan.seed)  # noqa: S311 (replayable)
        self._delivered: dict[str, set[str]] = {name: set() for name in nodes.names}
        """The branches that the subscription at each node has received."""

    async def run(self) -> None:
        """Runs load, attacks and measurements, and compares the states of the nodes at the end."""
        load = run_load(
            self._nodes,
            TimedAnswers(self._ledger),
            self._client,
            self._rng,
            writers=WRITERS_PER_NODE,
            readers=READERS_PER_NODE,
            rate=WRITES_PER_S,
        )
        async with load:
            await self._nodes.caught_up()
            async with asyncio.TaskGroup() as group:
                background = [
                    group.create_task(self._watch()),
                    group.create_task(self._report()),
                    *(group.create_task(self._subscribe(name)) for name in self._nodes.names),
                ]
                await self._attack()
                self._take_samples()
                await self._check_recent_requests()
                self._check_deliveries()
                for task in background:
                    task.cancel()
        digests = await self._nodes.digests(self._ledger.revision)
        if len({digest for _, digest in digests}) != 1:
            self._ledger.violations.add("diverged", f"digests {digests}")

    def _client(self, names: Sequence[str]) -> AsyncClient:
        return TimedClient([self._nodes.addresses[name] for name in names], self._ledger)

    # The hostile client

    async def _attack(self) -> None:
        """Runs each attack once, in random order, and again until the time is over."""
        identity = (await self._nodes.statuses())[0].cluster_identity
        settings = {
            "targets": [
                asdict(Target(n.name, n.grpc_address, n.http_address, n.raft_address))
                for n in self._cluster.nodes
            ],
            "cluster_id": (self._plan.data_dir / "cluster_id").read_text(encoding="ascii").strip(),
            "cluster_identity": int(identity, 16),
            "seed": self._plan.seed,
        }
        client = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "chaos.commands.attacks", json.dumps(settings)),
            cwd=Path(__file__).parents[2],
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
        )
        try:
            while not self._result.attacks or self._result.minute < self._plan.minutes:
                for name in self._rng.sample(self._plan.attacks, len(self._plan.attacks)):
                    self._ledger.attack = name
                    before_s = self._cpu_s()
                    answers = await self._order(client, name)
                    self._result.attacks.setdefault(name, Counter()).update(answers)
                    await asyncio.sleep(PAUSE_S)
                    used_s = map(float.__sub__, self._cpu_s(), before_s)
                    self._result.cpu_s[name] += max(used_s)
        finally:
            client.kill()
            await client.wait()

    async def _order(self, client: asyncio.subprocess.Process, name: str) -> dict[str, int]:
        """Orders an attack and waits until it is over."""
        if client.stdin is None or client.stdout is None:
            raise RuntimeError("the hostile client has no pipes")
        client.stdin.write(f"{name}\n".encode())
        async with asyncio.timeout(2 * ATTACK_S_MAX):
            line = await client.stdout.readline()
        if not line:
            raise ConnectionError("the hostile client has ended")
        answers: dict[str, int] = json.loads(line)
        return answers

    # Measurements

    async def _watch(self) -> None:
        """Records elections and halts when they happen."""
        term = (await self._nodes.leader())[1]
        known: dict[str, str] = {}
        while True:
            for status in await self._nodes.statuses():
                if status.term > term:
                    self._result.happened("election")
                    term = status.term
                problem = status.halted or status.read_only
                if problem != known.get(status.name, ""):
                    known[status.name] = problem
                    self._result.happened(f"{status.name}: {problem or 'works again'}")
            await asyncio.sleep(POLL_S)

    async def _subscribe(self, node: str) -> None:
        """Receives the branches that readers leave open, and measures how late they arrive."""
        delivered, resume = self._delivered[node], 0
        async with self._client([node]) as client:
            while True:
                try:
                    async for event in client.subscribe(KEEPER, resume_revision=resume):
                        resume = event.revision
                        if event.kind is SubscriptionEventKind.OPEN:
                            sent_s = self._ledger.branches[event.branch_id].registration.sent_s
                            if event.branch_id not in delivered:
                                self._ledger.took("delivery", time.monotonic() - sent_s)
                            delivered.add(event.branch_id)
                except DeadlineExceeded:
                    continue  # a stream ends after an hour
                except RendezvousError as error:
                    self._ledger.error(error.code)
                    await asyncio.sleep(POLL_S)

    def _check_deliveries(self) -> None:
        for branch in self._ledger.branches.values():
            if branch.service == KEEPER:
                due_s = branch.registration.acknowledged_s + LATE_S
                for node, delivered in self._delivered.items():
                    if due_s < time.monotonic() and branch.branch_id not in delivered:
                        self._ledger.violations.add(
                            "undelivered", f"{branch.branch_id} to the subscription at {node}"
                        )

    async def _report(self) -> None:
        """Takes samples, checks recent requests and reports the progress every 30 s."""
        reported = 0
        while True:
            self._take_samples()
            calls, reported = self._ledger.calls[reported:], len(self._ledger.calls)
            latest = self._result.samples[-len(self._nodes.names) :]
            p99_s = quantile([seconds for _, _, seconds in calls], 0.99)
            self._progress(
                f"minute {self._result.minute:.1f}: {len(calls)} calls, p99 {1000 * p99_s:.0f} ms, "
                f"memory {'/'.join(str(sample.memory_mib) for sample in latest)} MiB, "
                f"{sum(map(len, self._result.incidents.values()))} incidents, "
                f"load {os.getloadavg()[0]:.0f}, {self._ledger.attack}"
            )
            await self._check_recent_requests()
            await asyncio.sleep(REPORT_S)

    async def _check_recent_requests(self) -> None:
        """Compares requests that cannot have expired yet on all nodes."""

        def is_recent(request_id: str) -> bool:
            first = self._ledger.branches[self._ledger.by_request[request_id][0]]
            return time.monotonic() - first.registration.sent_s < REQUEST_TTL_S / 2

        recent = itertools.takewhile(is_recent, reversed(self._ledger.by_request))
        requests = list(itertools.islice(recent, CHECKED_REQUESTS))
        self._result.checked += await spot_check(self._nodes, self._ledger, requests)

    def _cpu_s(self) -> list[float]:
        """Returns the CPU time that each node has used, 0 for a node that has ended."""
        used_s = []
        for node in self._nodes.names:
            path = Path(f"/proc/{self._cluster.process(node).pid}/stat")
            text = path.read_text(encoding="ascii") if path.exists() else ") " + 13 * "0 "
            ticks = text.rpartition(")")[2].split()[11:13]  # in user and in kernel mode
            used_s.append(sum(map(int, ticks)) / os.sysconf("SC_CLK_TCK"))
        return used_s

    def _take_samples(self) -> None:
        for node in self._nodes.names:
            process = Path(f"/proc/{self._cluster.process(node).pid}")
            try:
                status = (process / "status").read_text(encoding="ascii")
                (process / "clear_refs").write_text("5")  # begins to measure a new maximum
                descriptors = sum(1 for _ in (process / "fd").iterdir())
            except FileNotFoundError:  # the node has just ended
                continue
            memory_kib = int(status.partition("VmHWM:")[2].split()[0])
            with (self._plan.data_dir / node / "node.log").open("rb") as log:
                lines = sum(1 for _ in log)
            self._result.samples.append(
                Sample(self._result.minute, node, memory_kib // 1024, descriptors, lines)
            )


# The report


def summary(result: HostileResult) -> Iterator[str]:
    """Yields the lines of the report, beginning with the verdict."""
    plan, ledger = result.plan, result.ledger
    faults = result.faults()
    yield f"fail: {len(faults)} faults" if faults else "pass: no attack harmed the other clients"
    yield from faults
    yield (
        f"seed {plan.seed}, {result.minute:.0f} minutes, {len(ledger.calls)} calls, "
        f"{result.checked} operations compared on 3 nodes"
    )
    for name, times in _times(ledger).items():
        yield f"{name}: {', '.join(f'{key} {value:.0f}' for key, value in times.items())}"
    for attack, answers in result.attacks.items():
        cpu_s = result.cpu_s[attack]
        yield f"{attack}: {cpu_s:.1f} s of CPU time in the busiest node, answers {dict(answers)}"
    for node in dict.fromkeys(sample.node for sample in result.samples):
        samples = [sample for sample in result.samples if sample.node == node]
        yield f"{node}: memory in MiB {_series([s.memory_mib for s in samples])}"
        yield f"{node}: descriptors {_series([s.descriptors for s in samples])}"
        yield f"{node}: log lines {_series([s.log_lines for s in samples])}"
    yield from ledger.violations.descriptions


def _times(ledger: TimedLedger) -> dict[str, dict[str, float]]:
    """Returns the number and the times of the calls of each kind, and during each attack."""
    groups: dict[str, list[float]] = {}
    for kind, attack, seconds in ledger.calls:
        for name in (kind, f"during {attack}"):
            groups.setdefault(name, []).append(1000 * seconds)
    return {
        name: {
            "calls": len(times_ms),
            "p50_ms": quantile(times_ms, 0.5),
            "p99_ms": quantile(times_ms, 0.99),
            "longest_ms": max(times_ms),
        }
        for name, times_ms in groups.items()
    }


def _series(values: Sequence[int]) -> str:
    """Returns about 20 of the values."""
    return " ".join(str(value) for value in values[:: len(values) // 20 + 1])


def as_values(result: HostileResult) -> dict[str, Any]:
    """Returns the result as values for JSON."""
    return {
        "verdict": result.verdict(),
        "faults": result.faults(),
        "seed": result.plan.seed,
        "minutes": result.plan.minutes,
        "incidents": result.incidents,
        "times": _times(result.ledger),
        "attacks": result.attacks,
        "cpu_s": result.cpu_s,
        "errors": result.ledger.errors,
        "violations": result.ledger.violations.descriptions,
        "samples": [asdict(sample) for sample in result.samples],
    }
