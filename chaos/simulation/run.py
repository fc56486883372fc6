"""Runs many seeds on all cores and adds up their results."""

from __future__ import annotations

import multiprocessing
import os
import signal
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import asdict, dataclass, field

from chaos.simulation.judge import Tally
from chaos.simulation.workload import Outcomes
from chaos.simulation.world import Report, World

SIZES = (3, 5, 3, 7, 3)
"""Cluster sizes for consecutive seeds, unless a size is given. Most clusters have three voters,
because followers commit by themselves only among two or three."""
FAILURES_SHOWN_MAX = 20


@dataclass(frozen=True, slots=True)
class Seed:
    """One simulation to run."""

    seed: int
    nodes: int
    duration_s: float

    @property
    def replay(self) -> str:
        """Returns the command that repeats it."""
        duration = "" if self.duration_s == 30.0 else f" --duration {self.duration_s:g}"
        return f"scripts/simulate --seed {self.seed} --nodes {self.nodes}{duration}"


def seeds_from(first: int, count: int, nodes: int | None, duration_s: float) -> Iterator[Seed]:
    """Yields consecutive seeds. Their cluster sizes alternate unless one is given."""
    for seed in range(first, first + count):
        yield Seed(seed, nodes or SIZES[seed % len(SIZES)], duration_s)


@dataclass(frozen=True, slots=True)
class Failure:
    """A violation, with the command that repeats it."""

    what: str
    replay: str


@dataclass(slots=True)
class Summary:
    """The results of many seeds."""

    seeds: int = 0
    simulated_s: float = 0.0
    cpu_s: float = 0.0
    failures: list[Failure] = field(default_factory=list)
    seeds_by_nodes: dict[int, int] = field(default_factory=dict)
    outcomes: Outcomes = field(default_factory=Outcomes)
    tallies: dict[str, Tally] = field(default_factory=dict)
    faults_started: dict[str, int] = field(default_factory=dict)
    faults_effective: dict[str, int] = field(default_factory=dict)
    counts: dict[str, int] = field(default_factory=dict)
    hashes: dict[int, str] = field(default_factory=dict)
    """Hash of each trace, by seed."""
    run_again: int = 0
    """Number of seeds that ran a second time, with another PYTHONHASHSEED."""

    @property
    def simulated_h(self) -> float:
        """Returns the simulated hours."""
        return self.simulated_s / 3600

    @property
    def speed(self) -> float:
        """Returns the simulated seconds per second of one core."""
        return self.simulated_s / self.cpu_s if self.cpu_s else 0.0

    def add(self, seed: Seed, report: Report, cpu_s: float) -> None:
        """Adds the result of one seed."""
        self.seeds += 1
        self.simulated_s += report.simulated_s
        self.cpu_s += cpu_s
        self.hashes[seed.seed] = report.trace_hash
        self.seeds_by_nodes[seed.nodes] = self.seeds_by_nodes.get(seed.nodes, 0) + 1
        for name, count in asdict(report.outcomes).items():
            setattr(self.outcomes, name, getattr(self.outcomes, name) + count)
        for name, tally in report.tallies.items():
            total = self.tallies.setdefault(name, Tally())
            total.evaluated += tally.evaluated
            total.meaningful += tally.meaningful
        counted = (
            (self.faults_started, report.faults_started),
            (self.faults_effective, report.faults_effective),
            (self.counts, {**report.counts, "entries": report.entries, "events": report.events}),
        )
        for totals, some in counted:
            for name, count in some.items():
                totals[name] = totals.get(name, 0) + count
        self.failures += [Failure(str(v), seed.replay) for v in report.violations]

    def as_json(self) -> dict[str, object]:
        """Returns the summary as values for JSON."""
        return {
            **{name: value for name, value in asdict(self).items() if name != "hashes"},
            "simulated_h": self.simulated_h,
            "speed": self.speed,
            "operations": self.outcomes.operations,
        }


def run_seed(seed: Seed) -> tuple[Seed, Report, float]:
    """Runs one seed. Returns it with its report and the CPU time in seconds."""
    began_s = time.process_time()
    report = World(seed.seed, nodes=seed.nodes, duration_s=seed.duration_s).run()
    return seed, report, time.process_time() - began_s


def run_seeds(
    seeds: Sequence[Seed],
    *,
    workers: int,
    told: Callable[[Summary], None],
    minutes: float | None = None,
) -> Summary:
    """Runs seeds in worker processes and returns the summary. Ctrl-C stops early.

    Args:
        seeds: the seeds to run.
        workers: number of processes.
        told: called with the summary after each seed.
        minutes: stops early after this time; None for no limit.
    """
    summary = Summary()
    end_s = None if minutes is None else time.monotonic() + minutes * 60
    context = multiprocessing.get_context("spawn")
    with context.Pool(workers, initializer=_ignore_interrupts) as pool:
        try:
            for seed, report, cpu_s in pool.imap_unordered(run_seed, seeds, chunksize=4):
                summary.add(seed, report, cpu_s)
                told(summary)
                if end_s is not None and time.monotonic() >= end_s:
                    break
        except KeyboardInterrupt:
            pool.terminate()
    return summary


def _ignore_interrupts() -> None:
    """Lets the main process alone handle Ctrl-C."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)


def run_again(seeds: Sequence[Seed], summary: Summary, *, workers: int) -> None:
    """Runs seeds again with another PYTHONHASHSEED and compares the traces.

    Python reads this variable at its start, so new worker processes are needed.
    """
    before = os.environ.get("PYTHONHASHSEED")
    os.environ["PYTHONHASHSEED"] = "1" if before != "1" else "2"
    try:
        context = multiprocessing.get_context("spawn")
        with context.Pool(workers, initializer=_ignore_interrupts) as pool:
            for seed, report, _ in pool.imap_unordered(run_seed, seeds, chunksize=4):
                summary.run_again += 1
                if report.trace_hash != summary.hashes[seed.seed]:
                    what = f"seed {seed.seed} has another trace with another PYTHONHASHSEED"
                    summary.failures.append(Failure(what, seed.replay))
    finally:
        if before is None:
            del os.environ["PYTHONHASHSEED"]
        else:
            os.environ["PYTHONHASHSEED"] = before
