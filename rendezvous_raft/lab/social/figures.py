"""Computes the tables and plots of the social-network benchmark from the steps of its posts."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

from rendezvous_raft.lab.report import Panel, Report, Row, ratio
from rendezvous_raft.lab.social.services import COMPOSE, STORAGE, TIMELINE
from rendezvous_raft.lab.social.trace import Step
from rendezvous_raft.operations.admin.figures import percentile

BASELINE, NCC, RENDEZVOUS, KILLED = "baseline", "ncc", "rendezvous", "node killed"
STEPS = ("request", "write", "publish", "arrival", "deliver")
"""What happens to every post. `arrival` spans the two polls between which the standby got it."""
WAIT = f"{TIMELINE} wait"
CALLS = (f"{COMPOSE} register", f"{COMPOSE} close", f"{STORAGE} close", WAIT, f"{TIMELINE} close")
PUBLISHED_PERCENT = 7.0
"""The average overhead in latency that the authors of the original Rendezvous report."""
CARRIED_SHARE = 0.95
BACKLOG_MS_MAX = 100.0
COLUMNS = (
    *("line", "rate", "per_s", "carried", "response_p90_ms", "window_p90_ms"),
    *("stale", "prevented", "timed_out", "errors"),
)


@dataclass(slots=True)
class Run:
    """One line of the benchmark at one rate."""

    line: str
    rate: int
    posts: int
    wait_for: str
    """See `Post`."""
    steps: dict[str, dict[str, Step]] = field(default_factory=lambda: defaultdict(dict))
    """By the name of the step, and then by post. Of a repeated step, the first."""
    errors: list[str] = field(default_factory=list)
    stale_after_grant: list[Step] = field(default_factory=list)
    stored_bytes: int = 0

    def add(self, name: str, post_id: str, began_s: float, ended_s: float) -> None:
        """Adds a step that the benchmark itself has timed."""
        self.add_step({"step": name, "post": post_id, "began_s": began_s, "ended_s": ended_s})

    def add_step(self, step: Step) -> None:
        """Adds a step of the trace."""
        self.steps[step["step"]].setdefault(step["post"], step)
        if "error" in step:
            self.errors.append(f"{step['post']}: {step['step']}: {step['error']}")
        if step.get("timed_out") is False and step.get("found") is False:
            self.stale_after_grant.append(step)

    def missing_steps(self) -> list[str]:
        """Returns the steps that some post lacks, although its request has succeeded."""
        names = STEPS if self.line == BASELINE else (*STEPS, *CALLS)
        return [name for name in names if self.steps["request"].keys() - self.steps[name].keys()]

    def complete_posts(self) -> list[dict[str, Step]]:
        """Returns the `STEPS` of each post that has all of them without an error."""
        posts = (
            {name: self.steps[name].get(post_id, {"error": "missing"}) for name in STEPS}
            for post_id in self.steps["request"]
        )
        return [post for post in posts if not any("error" in step for step in post.values())]


def summarize(runs: Sequence[Run], *, lag_s: float, one_way_s: float) -> Report:
    """Returns the report. Each rate needs a run of the baseline."""
    report = Report(
        "A social network of three services (not DeathStarBench itself)",
        "Real PostgreSQL, RabbitMQ and Redis. Regions are processes with one clock, joined by"
        f" proxies. The replication takes {lag_s * 1_000:g} ms and a message"
        f" {one_way_s * 1_000:g} ms: the stale reads of the baseline follow from these inputs."
        f" The reader waits for {runs[0].wait_for or 'all services'}."
        " A point that the machine has not carried measures the machine.",
        COLUMNS,
    )
    report.rows = [_row(run, one_way_s) for run in runs]
    baselines = {row["rate"]: row for row in report.rows if row["line"] == BASELINE}
    waiting = [row for row in report.rows if row["line"] in {RENDEZVOUS, KILLED}]
    carried = [row["rate"] for row in waiting if row["line"] == RENDEZVOUS and row["carried"]]
    peak = max(carried, default=min(baselines))
    at_peak = [row for row in report.rows if row["rate"] == peak]
    calls = _calls(next(run for run in runs if (run.line, run.rate) == (RENDEZVOUS, peak)))
    storage = _storage(runs)
    report.tables = {
        "added_latency": [_added(row, baselines[row["rate"]], lag_s) for row in waiting],
        "storage_per_post": storage,
        "cost_of_each_call": calls,
    }
    marked = [{**row, "mark": "" if row["carried"] else "not carried"} for row in report.rows]
    report.panels = [
        Panel("Throughput and latency", marked, "response_p90_ms", "{line}", "per_s", "mark"),
        Panel(f"Consistency window at {peak}/s", at_peak, "window_p90_ms", "{line}"),
        Panel("Storage overhead", storage, "overhead_%", "{what}"),
        Panel(f"Cost of each call at {peak}/s", calls, "p90_ms", "{call}"),
    ]
    for run, row in zip(runs, report.rows, strict=True):
        report.problems += [f"{run.line}, {run.rate}/s: {text}" for text in _problems(run, row)]
    return report


def _row(run: Run, one_way_s: float) -> Row:
    posts = run.complete_posts()

    def between(first: str, start: str, second: str, end: str) -> list[float]:
        return [post[second][end] - post[first][start] for post in posts]

    response_s = between("request", "began_s", "request", "ended_s")
    queue_s = between("publish", "began_s", "deliver", "began_s")
    timeline_s = between("request", "began_s", "deliver", "ended_s")
    due_s = [post["request"]["began_s"] for post in posts]
    last_s = max((post["request"]["ended_s"] for post in posts), default=math.nan)
    per_s = len(posts) / max(last_s - min(due_s, default=0), run.posts / run.rate) if posts else 0.0
    backlog_ms = max(_ms(response_s, 0.9), _ms(queue_s, 0.9) - one_way_s * 1_000)
    deliveries = [post["deliver"] for post in posts]
    return {
        "line": run.line,
        "rate": run.rate,
        "posts": run.posts,
        "per_s": per_s,
        "carried": per_s >= CARRIED_SHARE * run.rate and backlog_ms <= BACKLOG_MS_MAX,
        "response_mean_ms": _ms(response_s),
        "response_p90_ms": _ms(response_s, 0.9),
        "window_p90_ms": _ms(between("write", "ended_s", "deliver", "read_at_s"), 0.9),
        "write_p90_ms": _ms(between("write", "began_s", "write", "ended_s"), 0.9),
        "queue_p90_ms": _ms(queue_s, 0.9),
        "timeline_mean_ms": _ms(timeline_s),
        "timeline_p90_ms": _ms(timeline_s, 0.9),
        "written_mean_ms": _ms(between("request", "began_s", "write", "ended_s")),
        "stale": sum(not step["found"] for step in deliveries),
        "stale_after_grant": run.stale_after_grant,
        "prevented": sum(step.get("prevented", 0) for step in deliveries),
        "timed_out": 0 if run.line == NCC else sum(s.get("timed_out", 0) for s in deliveries),
        "errors": len(run.errors),
        **(_extra_wait(posts) if run.line in {RENDEZVOUS, KILLED} else {}),
    }


def _extra_wait(posts: Iterable[dict[str, Step]]) -> Row:
    """Returns how long readers still waited when both the post and the message had arrived."""
    extra_s = []
    for post in posts:
        arrived_s = (post["arrival"]["began_s"] + post["arrival"]["ended_s"]) / 2
        extra_s.append(post["deliver"]["read_at_s"] - max(arrived_s, post["deliver"]["began_s"]))
    quantiles = {"mean": None, "p50": 0.5, "p99": 0.99, "max": 1.0}
    return {f"extra_wait_{name}_ms": _ms(extra_s, at) for name, at in quantiles.items()}


def _added(row: Row, baseline: Row, lag_s: float) -> Row:
    """Adds what the write takes longer than in the baseline to the extra wait of the reader."""
    writer_ms = row["written_mean_ms"] - baseline["written_mean_ms"]
    added_ms = writer_ms + row["extra_wait_mean_ms"]
    return {
        "line": row["line"],
        "rate": row["rate"],
        "carried": row["carried"] and baseline["carried"],
        "lag_ms": lag_s * 1_000,
        "writer_ms": writer_ms,
        "reader_ms": row["extra_wait_mean_ms"],
        "reader_p99_ms": row["extra_wait_p99_ms"],
        "added_%": 100 * ratio(added_ms, row["timeline_mean_ms"] - added_ms),
        "original_%": PUBLISHED_PERCENT,
        "response_%": 100 * (ratio(row["response_mean_ms"], baseline["response_mean_ms"]) - 1),
    }


def _storage(runs: Sequence[Run]) -> list[Row]:
    """Returns the bytes for each post, over all rates: PostgreSQL grows by whole pages."""

    def sizes(line: str) -> tuple[float, float]:
        own = [run for run in runs if run.line == line]
        messages = [step["bytes"] for run in own for step in run.steps["publish"].values()]
        writes = sum(len(run.steps["write"]) for run in own)
        stored = sum(run.stored_bytes for run in own)
        return ratio(stored, writes), ratio(sum(messages), len(messages))

    names = ("tables and indexes", "message")
    return [
        {"what": what, "bytes_without": a, "bytes_with": b, "overhead_%": 100 * (ratio(b, a) - 1)}
        for what, a, b in zip(names, sizes(BASELINE), sizes(RENDEZVOUS), strict=True)
    ]


def _calls(run: Run) -> list[Row]:
    """Returns the duration of each call. The write includes the start of its registration."""
    names = {**{name: name for name in CALLS}, "write": f"{STORAGE} write and register"}
    seconds = {
        name: [step["ended_s"] - step["began_s"] for step in run.steps[name].values()]
        for name in names
    }
    total_s = sum(map(sum, seconds.values()))
    return [
        {
            "call": title,
            "rate": run.rate,
            "blocks_the_request": name in {WAIT, "write"},
            "p90_ms": _ms(seconds[name], 0.9),
            "share_%": 100 * ratio(sum(seconds[name]), total_s),
        }
        for name, title in names.items()
    ]


def _problems(run: Run, row: Row) -> Iterable[str]:
    if stale := run.stale_after_grant:
        yield f"{len(stale)} reads were stale after a granted wait, the first: {stale[0]['post']}"
    if row["timed_out"]:
        yield f"{row['timed_out']} waits timed out"
    if run.errors:
        yield f"{len(run.errors)} errors, the first: {run.errors[0]}"
    elif run.line == BASELINE and row["carried"] and not row["stale"]:
        yield "no read was stale, so there was nothing to prevent; raise --lag-median-ms"


def _ms(seconds: Sequence[float], fraction: float | None = None) -> float:
    """Returns a percentile or the mean in milliseconds. Not a number for an empty series."""
    if fraction is None or not seconds:
        return 1_000 * ratio(sum(seconds), len(seconds))
    return 1_000 * percentile(sorted(seconds), fraction)
