"""The results of the post-notification benchmark, as files.

| file | contents |
|---|---|
| `options.json` | what to measure |
| `round-1/round.json` | the software and the machine of a round |
| `round-1/redis-sns/report.json` | one combination of a round, without the single posts |
| `round-1/redis-sns/baseline/` | one run, see `run_files.py` |
| `results.json` | the figures of all rounds together |
"""

from __future__ import annotations

import dataclasses
import itertools
import json
import os
import platform
import statistics
import time
from collections.abc import Iterable, Mapping, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, TypeVar

from rendezvous_raft.devcluster.cluster import NodeChange, NodeEvent
from rendezvous_raft.lab.interpreter import describe_interpreter
from rendezvous_raft.lab.post_notification import (
    BenchmarkSettings,
    CombinationReport,
    Overwrites,
    SweepStep,
)
from rendezvous_raft.lab.run_files import load_traces, save_run
from rendezvous_raft.lab.traces import PostTrace, RunReport, RunSummary, summarize
from rendezvous_raft.lab.trial import Mode
from rendezvous_raft.operations.admin.figures import Distribution

_T = TypeVar("_T")

JSON_FORMAT_VERSION = 2
STAND_INS = {
    "queue": "stand-in",
    **dict.fromkeys(("sns", "dynamodb-stream", "dynamodb"), "emulator"),
}
"""Datastores and channels that are imitated, and how."""
SYSTEMS = {
    Mode.BASELINE: "no protection",
    Mode.STANDALONE: "standalone",
    Mode.RENDEZVOUS: "cluster",
}
"""What tables and plots compare, in their order."""


def label(name: str) -> str:
    """Returns the name of a datastore or channel, and says if it is a stand-in."""
    return f"{name} ({STAND_INS[name]})" if name in STAND_INS else name


class BenchmarkDirectory:
    """The files of one benchmark: its options, its rounds and its results."""

    def __init__(self, path: Path) -> None:
        self.path = path

    @classmethod
    def create(cls, parent: Path, options: Mapping[str, object]) -> BenchmarkDirectory:
        """Creates the next numbered directory in `parent`, and saves the options.

        Raises:
            OSError: A file cannot be written.
        """
        number = max((int(path.name) for path in _numbered(parent)), default=0) + 1
        path = parent / str(number)
        path.mkdir(parents=True)
        _write_json(path / "options.json", {"format": JSON_FORMAT_VERSION, **options})
        return cls(path)

    @classmethod
    def find(cls, path: Path) -> BenchmarkDirectory | None:
        """Returns the benchmark in `path`, or else the latest one below it, or else None."""
        candidates = [path, *sorted(_numbered(path), key=lambda found: -int(found.name))]
        return next((cls(one) for one in candidates if (one / "options.json").exists()), None)

    @property
    def options(self) -> dict[str, Any]:
        """The options that `create` has saved.

        Raises:
            OSError: They cannot be read, or another version of Rendezvous saved them.
        """
        text = (self.path / "options.json").read_text("utf-8")
        try:
            options: dict[str, Any] = json.loads(text)
        except ValueError:
            options = {}
        if options.pop("format", None) != JSON_FORMAT_VERSION:
            raise OSError(f"{self.path} is damaged, or from another version of Rendezvous")
        return options

    @property
    def rounds(self) -> list[Path]:
        """The directories of all rounds, the oldest first."""
        found = self.path.glob("round-*/round.json")
        return sorted((file.parent for file in found), key=lambda path: int(path.name[6:]))

    @property
    def results(self) -> list[Path]:
        """The files that were computed from the rounds."""
        return [*self.path.glob("results.json"), *self.path.glob("*.png")]

    def create_round(self, *, versions: Mapping[str, str]) -> Path:
        """Creates the directory of a new round."""
        last = self.rounds[-1].name[6:] if self.rounds else "0"
        path = self.path / f"round-{int(last) + 1}"
        path.mkdir()
        fields = {
            "began_at": datetime.now(UTC).isoformat(timespec="seconds"),
            "versions": dict(versions),
            "machine": {
                "system": platform.platform(),
                "interpreter": describe_interpreter(),
                "cores": os.cpu_count(),
                "load_average": list(os.getloadavg()),
                "clocks": "all regions are on one machine and share its clock",
            },
        }
        _write_json(path / "round.json", fields)
        return path


def _numbered(parent: Path) -> Iterable[Path]:
    return (path for path in parent.glob("*") if path.name.isdecimal())


def _write_json(path: Path, fields: object) -> None:
    path.write_text(json.dumps(fields, indent=1, default=str) + "\n", encoding="utf-8")


def why_missing(report: CombinationReport) -> str:
    """Returns what tables and plots show in place of a standalone run that a report lacks."""
    return "needs a cluster" if report.settings.needs_cluster else "not measured"


def _name(settings: BenchmarkSettings) -> str:
    return f"{settings.datastore}-{settings.channel}"


def save(report: CombinationReport, round_path: Path) -> None:
    """Writes the results of one combination into the directory of a round.

    Raises:
        OSError: A file cannot be written.
    """
    directory = round_path / _name(report.settings)
    directory.mkdir()
    clock_s = time.time() - time.monotonic()
    for mode, run in report.runs.items():
        dated = RunReport(run.summary, tuple(_shift(post, clock_s) for post in run.traces))
        save_run(dated, mode, report.settings, directory / mode.value)
    fields = _report_fields(report)
    fields["killed_at_s"] = [at_s + clock_s for at_s in report.killed_at_s]
    _write_json(directory / "report.json", fields)


def _shift(post: PostTrace, by_s: float) -> PostTrace:
    """Returns the trace with all times moved by `by_s`."""
    times = {
        field.name: getattr(post, field.name) + by_s
        for field in dataclasses.fields(post)
        if field.name.endswith("_at_s")
    }
    return dataclasses.replace(post, **times)


def load_rounds(
    directory: BenchmarkDirectory, settings: BenchmarkSettings
) -> list[CombinationReport]:
    """Returns the saved reports of one combination, one per round.

    Raises:
        OSError: A file cannot be read.
    """
    paths = [path / _name(settings) for path in directory.rounds]
    return [_load(path, settings) for path in paths if (path / "report.json").exists()]


def _load(directory: Path, settings: BenchmarkSettings) -> CombinationReport:
    fields = json.loads((directory / "report.json").read_text("utf-8"))
    return CombinationReport(
        settings=settings,
        failure=fields["failure"],
        runs={
            Mode(name): RunReport(RunSummary(**_typed(summary)), load_traces(directory / name))
            for name, summary in fields["runs"].items()
        },
        overwrites=Overwrites(**_typed(fields["overwrites"])),
        sweep=tuple(SweepStep(**step) for step in fields["sweep"]),
        killed_at_s=tuple(fields["killed_at_s"]),
        branches_left=fields["branches_left"],
        stale=tuple(fields["stale_requests"]),
        leader_region=fields["leader_region"],
        events=tuple(
            NodeEvent(**{**event, "change": NodeChange(event["change"])})
            for event in fields["events"]
        ),
    )


def _typed(fields: Mapping[str, Any]) -> dict[str, Any]:
    """Converts values from JSON to the types of our classes."""
    values = dict(fields)
    for name, value in fields.items():
        if isinstance(value, dict):
            values[name] = Distribution(**value)
        elif isinstance(value, list):
            values[name] = tuple(value)
    return values


def pool(rounds: Sequence[CombinationReport]) -> CombinationReport:
    """Combines the reports of all rounds into one.

    Rounds that could not run are left out, unless none could.
    """
    measured = [one for one in rounds if one.runs]
    if not measured:
        return rounds[-1]
    return dataclasses.replace(
        measured[-1],
        runs={
            mode: _pool_runs(mode, runs)
            for mode in Mode
            if (runs := [one.runs[mode] for one in measured if mode in one.runs])
        },
        overwrites=Overwrites(
            reads=sum(one.overwrites.reads for one in measured),
            stale=sum(one.overwrites.stale for one in measured),
            errors=_joined(one.overwrites.errors for one in measured),
        ),
        sweep=_joined(one.sweep for one in measured),
        killed_at_s=_joined(one.killed_at_s for one in measured),
        branches_left=max(one.branches_left for one in measured),
        stale=_joined(one.stale for one in measured),
        events=_joined(one.events for one in measured),
    )


def _pool_runs(mode: Mode, runs: Sequence[RunReport]) -> RunReport:
    traces = _joined(run.traces for run in runs)
    summaries = [run.summary for run in runs]
    summary = summarize(
        traces,
        errors=_joined(one.errors for one in summaries),
        waited=mode.waits,
        message_bytes=_mean(one.message_bytes for one in summaries),
        stored_bytes=_mean(one.stored_bytes for one in summaries),
    )
    delays = [one.timer_delay_ms for one in summaries if one.timer_delay_ms]
    return RunReport(
        dataclasses.replace(
            summary,
            rate_per_s=statistics.fmean(one.rate_per_s for one in summaries),
            timer_delay_ms=max(delays, key=lambda delay: delay.p95, default=None),
        ),
        traces,
    )


def _joined(parts: Iterable[Iterable[_T]]) -> tuple[_T, ...]:
    return tuple(itertools.chain.from_iterable(parts))


def _mean(values: Iterable[float | None]) -> float | None:
    known = [value for value in values if value is not None]
    return statistics.fmean(known) if known else None


def result_fields(
    directory: BenchmarkDirectory, reports: Sequence[CombinationReport], *, tag: str
) -> dict[str, object]:
    """Returns the results as plain values for JSON, without the single posts."""
    return {
        "format": JSON_FORMAT_VERSION,
        "ok": not any(report.problems for report in reports),
        "tag": tag,
        "directory": str(directory.path),
        "rounds": [
            {"round": path.name, **json.loads((path / "round.json").read_text("utf-8"))}
            for path in directory.rounds
        ],
        "combinations": [_combination_fields(report) for report in reports],
    }


def _combination_fields(report: CombinationReport) -> dict[str, object]:
    settings = report.settings
    load = settings.load
    names = (settings.datastore, settings.channel)
    return {
        "datastore": settings.datastore,
        "channel": settings.channel,
        "stand_ins": {name: STAND_INS[name] for name in names if name in STAND_INS},
        "needs_cluster": settings.needs_cluster,
        "problems": list(report.problems),
        "settings": {
            "writer_region": settings.writer_region,
            "reader_region": settings.reader_region,
            "rtt_ms": settings.latencies.as_table(),
            "lag_ms": settings.lag_median_ms,
            "posts": load.posts,
            "rate_per_s": load.rate_per_s,
            "delay_ms": load.delay_s * 1_000,
            "body_bytes": load.body_bytes,
            "seed": load.seed,
            "fault": settings.fault.value if settings.fault else None,
        },
        **_report_fields(report),
        "storage_overhead": storage_overhead(report),
        "standalone_storage_overhead": storage_overhead(report, Mode.STANDALONE),
        "sweep_threshold_ms": report.threshold_ms,
        "sweep_predicted_ms": report.predicted_ms,
        "sweep_follows_prediction": report.follows_prediction,
    }


def _report_fields(report: CombinationReport) -> dict[str, object]:
    return {
        "failure": report.failure,
        "runs": {mode.value: dataclasses.asdict(run.summary) for mode, run in report.runs.items()},
        "overwrites": dataclasses.asdict(report.overwrites),
        "branches_left": report.branches_left,
        "sweep": [dataclasses.asdict(step) for step in report.sweep],
        "killed_at_s": list(report.killed_at_s),
        "stale_requests": list(report.stale),
        "leader_region": report.leader_region,
        "events": [
            {**dataclasses.asdict(event), "change": event.change.value} for event in report.events
        ],
    }


def storage_overhead(report: CombinationReport, mode: Mode = Mode.RENDEZVOUS) -> dict[str, float]:
    """Returns how much more a mode stores than the baseline, as shares: 0.05 means 5 % more.

    Leaves out what was not measured.
    """
    if mode not in report.runs:
        return {}
    first, second = report.runs[Mode.BASELINE].summary, report.runs[mode].summary
    sizes = {
        "posts": (first.stored_bytes, second.stored_bytes),
        "notifications": (first.message_bytes, second.message_bytes),
    }
    return {
        name: (with_ - without) / without
        for name, (without, with_) in sizes.items()
        if without and with_ is not None
    }


def save_results(directory: BenchmarkDirectory, fields: Mapping[str, object]) -> None:
    """Writes `results.json`.

    Raises:
        OSError: The file cannot be written.
    """
    _write_json(directory.path / "results.json", fields)


def caption(
    directory: BenchmarkDirectory, reports: Sequence[CombinationReport], *, tag: str
) -> str:
    """Returns what was measured, where and when, for the plots."""
    settings = reports[0].settings
    load = settings.load
    last = json.loads((directory.rounds[-1] / "round.json").read_text("utf-8"))
    machine, versions = last["machine"], last["versions"]
    rtt_ms = settings.latencies.rtt_ms(settings.writer_region, settings.reader_region)
    sizes = sorted({report.settings.load.body_bytes for report in reports})
    posts = [report.runs[Mode.BASELINE].summary.posts for report in reports if report.runs]
    count = len(directory.rounds)
    parts = (
        tag,
        f"{directory.path}, {count} round{'s' * (count > 1)}, the last at {last['began_at']}",
        f"{max(posts, default=0)} posts of {' or '.join(f'{size:,}' for size in sizes)} bytes",
        f"{load.rate_per_s:g} posts/s",
        f"written in {settings.writer_region}, read in {settings.reader_region}",
        f"configured: {rtt_ms:g} ms round trip, {settings.lag_median_ms:g} ms replication delay",
        f"all on one machine with {machine['cores']} cores, load {machine['load_average'][0]:.0f}",
        f"rendezvous-raft {versions.get('rendezvous-raft', 'from source')}",
    )
    return "; ".join(filter(None, parts)) + "."
