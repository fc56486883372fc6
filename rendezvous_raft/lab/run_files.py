"""The files of one run of the post-notification benchmark, in the format of the original one.

| file | contents |
|---|---|
| `traces.csv` | a row for each post |
| `traces.info` | the distribution of each column |
| `tags.yml` | the figures of the run |

Columns and tags begin with those of the original. Additional ones follow.
"""

from __future__ import annotations

import csv
import json
import statistics
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path

from rendezvous_raft.lab.post_notification import BenchmarkSettings
from rendezvous_raft.lab.traces import PostTrace, RunReport
from rendezvous_raft.lab.trial import Mode
from rendezvous_raft.operations.admin.figures import percentile

DATASTORE_ALIASES = {"cache": "redis", "dynamo": "dynamodb"}
CHANNEL_ALIASES = {"dynamo": "dynamodb-stream"}
"""Our names for those of the original benchmark."""
QUANTILES = (0.25, 0.5, 0.75, 0.9, 0.99)

COLUMNS: Mapping[str, Callable[[PostTrace], object]] = {
    "consistent_read": lambda post: int(post.consistent),
    "reader_received_at": lambda post: round(post.notified_at_s, 6),
    "notification_to_reader_spent_ms": lambda post: _ms(post.notified_at_s - post.published_at_s),
    "write_post_spent_ms": lambda post: _ms(post.written_at_s - post.write_started_at_s),
    "rendezvous_call_writer_spent_ms": lambda post: _ms(post.registration_s),
    "rendezvous_call_reader_spent_ms": lambda post: _ms(post.released_at_s - post.notified_at_s),
    "rendezvous_prevented_inconsistency": lambda post: int(post.prevented),
    "client_latency_ms": lambda post: _ms(post.replied_at_s - post.sent_at_s),
    "client_visibility_latency_ms": lambda post: _ms(post.read_at_s - post.sent_at_s),
    "writer_latency_ms": lambda post: _ms(post.replied_at_s - post.write_started_at_s),
    "writer_visibility_latency_ms": lambda post: _ms(post.end_to_end_s),
    "post_id": lambda post: post.post_id,
    "timed_out": lambda post: int(post.timed_out),
    "replication_lag_ms": lambda post: _ms(post.replication_lag_s),
    "added_ms": lambda post: _ms(post.added_s),
    "client_sent_at": lambda post: round(post.sent_at_s, 6),
    "writer_start_at": lambda post: round(post.write_started_at_s, 6),
    "post_written_at": lambda post: round(post.written_at_s, 6),
    "notification_written_at": lambda post: round(post.published_at_s, 6),
    "reply_at": lambda post: round(post.replied_at_s, 6),
    "reader_released_at": lambda post: round(post.released_at_s, 6),
    "post_read_at": lambda post: round(post.read_at_s, 6),
    "post_visible_at": lambda post: round(post.visible_at_s, 6),
}
_WAIT_COLUMNS = {"rendezvous_prevented_inconsistency", "timed_out", "added_ms"}
_EMPTY_COLUMNS = {
    Mode.BASELINE: {
        *("rendezvous_call_writer_spent_ms", "rendezvous_call_reader_spent_ms", *_WAIT_COLUMNS)
    },
    Mode.STANDALONE: {"rendezvous_call_writer_spent_ms"},
    Mode.CALLS_ONLY: _WAIT_COLUMNS,
    Mode.RENDEZVOUS: set[str](),
}
"""Columns that have no meaning in a mode."""


def _ms(seconds: float) -> float:
    return round(seconds * 1_000, 3)


def save_run(run: RunReport, mode: Mode, settings: BenchmarkSettings, directory: Path) -> None:
    """Creates the directory of a run, and writes its files.

    Raises:
        OSError: A file cannot be written.
    """
    directory.mkdir()
    columns = {
        name: ["" if name in _EMPTY_COLUMNS[mode] else value(post) for post in run.traces]
        for name, value in COLUMNS.items()
    }
    with (directory / "traces.csv").open("w", newline="", encoding="utf-8") as file:
        rows = csv.writer(file, delimiter=";")
        rows.writerow(["", *columns])
        rows.writerows(
            [number, *row] for number, row in enumerate(zip(*columns.values(), strict=True))
        )
    (directory / "traces.info").write_text(_describe(columns), encoding="utf-8")
    tags = (f"{json.dumps(name)}: {json.dumps(tag)}\n" for name, tag in _tags(run, mode, settings))
    (directory / "tags.yml").write_text("".join(tags), encoding="utf-8")


def _describe(columns: Mapping[str, Sequence[object]]) -> str:
    """Returns a table with the distribution of each column that has numbers."""
    table = [["", "count", "mean", "std", "min", *(f"{q:.0%}" for q in QUANTILES), "max"]]
    for name, values in columns.items():
        numbers = sorted(value for value in values if isinstance(value, int | float))
        if numbers:
            quantiles = (percentile(numbers, quantile) for quantile in QUANTILES)
            deviation = statistics.stdev(numbers) if len(numbers) > 1 else 0.0
            figures = (
                *(statistics.fmean(numbers), deviation, numbers[0]),
                *(*quantiles, numbers[-1]),
            )
            table.append([name, str(len(numbers)), *(f"{figure:.2f}" for figure in figures)])
    widths = [max(map(len, column)) for column in table]
    rows = zip(*table, strict=True)
    return "".join(
        "  ".join(cell.rjust(width) for cell, width in zip(row, widths, strict=True)) + "\n"
        for row in rows
    )


def _tags(run: RunReport, mode: Mode, settings: BenchmarkSettings) -> Iterable[tuple[str, object]]:
    traces, summary, load = run.traces, run.summary, settings.load
    count = len(traces)
    span_s = max((post.replied_at_s for post in traces), default=0.0) - min(
        (post.sent_at_s for post in traces), default=0.0
    )
    yield "POST_STORAGE", _original(settings.datastore, DATASTORE_ALIASES)
    yield "NOTIFICATION_STORAGE", _original(settings.channel, CHANNEL_ALIASES)
    yield "ANTIPODE_ENABLED", mode is Mode.STANDALONE
    yield "RENDEZVOUS_ENABLED", mode in {Mode.CALLS_ONLY, Mode.RENDEZVOUS}
    yield "DELAY", round(load.delay_s * 1_000)
    yield "READER_REGION", settings.reader_region
    yield "WRITER_REGION", settings.writer_region
    yield "NUM_RESULTS", f"{count}/{load.posts}"
    if count:
        yield "%_INCONSISTENCIES", summary.inconsistent / count
        yield "THROUGHPUT_ON_CLIENT", count / span_s
    for name, average in (
        ("POST_STORAGE", summary.stored_bytes),
        ("NOTIFICATION", summary.message_bytes),
    ):
        if average is not None:
            yield f"TOTAL_{name}_SIZE_BYTES", round(average * count)
            yield f"AVG_{name}_SIZE_BYTES", average
    if mode.waits and count:
        yield "%_PREVENTED_INCONSISTENCIES", summary.prevented / count
    yield "MODE", mode.value
    yield "TIMEOUTS", summary.timed_out
    yield "ERRORS", len(summary.errors)
    yield "REPLICATION_DELAY_MS", settings.lag_median_ms


def _original(name: str, aliases: Mapping[str, str]) -> str:
    return next((original for original, ours in aliases.items() if ours == name), name)


def load_traces(directory: Path) -> tuple[PostTrace, ...]:
    """Returns the posts of a saved run.

    Raises:
        OSError: The file cannot be read.
    """
    with (directory / "traces.csv").open(newline="", encoding="utf-8") as file:
        return tuple(
            PostTrace(
                post_id=row["post_id"],
                sent_at_s=float(row["client_sent_at"]),
                write_started_at_s=float(row["writer_start_at"]),
                written_at_s=float(row["post_written_at"]),
                published_at_s=float(row["notification_written_at"]),
                replied_at_s=float(row["reply_at"]),
                notified_at_s=float(row["reader_received_at"]),
                released_at_s=float(row["reader_released_at"]),
                read_at_s=float(row["post_read_at"]),
                visible_at_s=float(row["post_visible_at"]),
                consistent=row["consistent_read"] == "1",
                prevented=row["rendezvous_prevented_inconsistency"] == "1",
                timed_out=row["timed_out"] == "1",
                registration_s=float(row["rendezvous_call_writer_spent_ms"] or 0) / 1_000,
            )
            for row in csv.DictReader(file, delimiter=";")
        )
