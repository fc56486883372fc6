"""The measurements of a run: one trace per post, and the figures that follow from the traces.

All times are seconds of one monotonic clock, because both "regions" are on this machine.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from rendezvous_raft.operations.admin.figures import Distribution


@dataclass(frozen=True, slots=True, kw_only=True)
class PostTrace:
    """When each step of one post happened, in the writer's and in the reader's region."""

    post_id: str
    sent_at_s: float
    """When the post was due, according to the schedule of the load."""
    write_started_at_s: float
    written_at_s: float
    """When the writer's region acknowledged the write."""
    published_at_s: float
    """When the writer gave the notification to the channel."""
    replied_at_s: float
    """When the channel had accepted the notification, so that the writer could reply."""
    notified_at_s: float
    """When the notification arrived in the reader's region."""
    released_at_s: float
    """When the reader read: at once without Rendezvous, after its wait with the cluster.
    Standalone, the wait is part of the read, so this is when the read ended."""
    read_at_s: float
    """When the reader had the answer of the datastore."""
    visible_at_s: float
    """When the post became visible in the reader's region, according to the datastore."""
    consistent: bool
    """Whether the reader's only read found the post."""
    prevented: bool = False
    """Whether the wait blocked the reader before it released it."""
    timed_out: bool = False
    """Whether the wait timed out."""
    registration_s: float = 0.0
    """Time from the start of the registration to its acknowledgement. The registration runs in
    parallel with the write and the notification and delays neither."""

    @property
    def replication_lag_s(self) -> float:
        """Time from the acknowledged write to the post's arrival in the reader's region."""
        return self.visible_at_s - self.written_at_s

    @property
    def window_s(self) -> float:
        """Time from the notification to the post. Positive if an immediate read finds nothing."""
        return self.visible_at_s - self.notified_at_s

    @property
    def end_to_end_s(self) -> float:
        """Time from the start of the write to the end of the read."""
        return self.read_at_s - self.write_started_at_s

    @property
    def added_s(self) -> float:
        """Extra wait after both post and notification had arrived. Can be negative."""
        return self.released_at_s - max(self.notified_at_s, self.visible_at_s)


@dataclass(frozen=True, slots=True, kw_only=True)
class RunSummary:
    """The figures of one run. Distributions are in milliseconds, None if nothing was counted."""

    posts: int
    """Posts of the run, including those that failed."""
    inconsistent: int
    """Reads that did not find the post although its notification had arrived."""
    inconsistent_share: float
    stale_after_grant: int
    """Inconsistent reads after a wait that did not time out: each is a fault of Rendezvous."""
    prevented: int
    timed_out: int
    errors: tuple[str, ...]
    """One sentence per failed post."""
    rate_per_s: float
    """Measured rate of posts."""
    consistency_window_ms: Distribution | None
    """Only posts that were not yet visible when their notification arrived."""
    replication_lag_ms: Distribution | None
    notification_ms: Distribution | None
    """Time from the writer's publication to the reader."""
    end_to_end_ms: Distribution | None
    added_ms: Distribution | None
    added_share: float | None
    """Added latency in relation to the rest of the time from the write to the read."""
    released_early: int | None
    """Waits that ended before the datastore's own poller had seen the post: it looks every
    millisecond. Their reads must be consistent."""
    registration_ms: Distribution | None
    message_bytes: float | None
    """Average size of a notification with its context."""
    stored_bytes: float | None
    """What the datastore stores for a post, on average, with the marker. None if not measured."""
    timer_delay_ms: Distribution | None
    """How late timers fired during the run. All measured times contain such delays."""


def summarize(
    traces: Sequence[PostTrace],
    *,
    errors: Sequence[str] = (),
    waited: bool,
    timer_delays_s: Iterable[float] = (),
    message_bytes: float | None = None,
    stored_bytes: float | None = None,
) -> RunSummary:
    """Computes the figures of a run.

    Args:
        traces: The posts that were read.
        errors: One sentence for each post that failed.
        waited: Whether readers waited for Rendezvous. Otherwise there is no added latency.
        timer_delays_s: How late timers fired during the run.
        message_bytes: See `RunSummary`.
        stored_bytes: See `RunSummary`.
    """
    inconsistent = [trace for trace in traces if not trace.consistent]
    posts = len(traces) + len(errors)
    starts = [trace.write_started_at_s for trace in traces]
    span_s = max(starts) - min(starts) if starts else 0.0
    added_s = math.fsum(trace.added_s for trace in traces)
    other_s = math.fsum(trace.end_to_end_s for trace in traces) - added_s
    return RunSummary(
        posts=posts,
        inconsistent=len(inconsistent),
        inconsistent_share=len(inconsistent) / posts if posts else 0.0,
        stale_after_grant=sum(waited and not trace.timed_out for trace in inconsistent),
        prevented=sum(trace.prevented for trace in traces),
        timed_out=sum(trace.timed_out for trace in traces),
        errors=tuple(errors),
        rate_per_s=(len(starts) - 1) / span_s if span_s > 0 else 0.0,
        consistency_window_ms=Distribution.of(
            trace.window_s * 1_000 for trace in traces if trace.window_s > 0
        ),
        replication_lag_ms=Distribution.of(trace.replication_lag_s * 1_000 for trace in traces),
        notification_ms=Distribution.of(
            (trace.notified_at_s - trace.published_at_s) * 1_000 for trace in traces
        ),
        end_to_end_ms=Distribution.of(trace.end_to_end_s * 1_000 for trace in traces),
        added_ms=Distribution.of(trace.added_s * 1_000 for trace in traces) if waited else None,
        added_share=added_s / other_s if waited and other_s > 0 else None,
        released_early=(
            sum(trace.released_at_s < trace.visible_at_s for trace in traces) if waited else None
        ),
        registration_ms=(
            Distribution.of(trace.registration_s * 1_000 for trace in traces) if waited else None
        ),
        message_bytes=message_bytes,
        stored_bytes=stored_bytes,
        timer_delay_ms=Distribution.of(delay_s * 1_000 for delay_s in timer_delays_s),
    )


@dataclass(frozen=True, slots=True)
class RunReport:
    """One run: its figures, and the traces that they were computed from."""

    summary: RunSummary
    traces: tuple[PostTrace, ...]


def cumulative(values: Iterable[float]) -> tuple[list[float], list[float]]:
    """Returns the values in ascending order, and for each the share of values at or below it."""
    ordered = sorted(values)
    return ordered, [(rank + 1) / len(ordered) for rank in range(len(ordered))]


def find_problems(first: RunSummary, second: RunSummary | None) -> tuple[str, ...]:
    """Returns why two runs do not show what Rendezvous promises. Empty if it did.

    Args:
        first: The run without Rendezvous.
        second: The run with Rendezvous, None if there was none.
    """
    problems = []
    if not first.inconsistent:
        problems.append(
            "without Rendezvous: no read was inconsistent, so there was nothing to prevent; "
            "choose a --lag-median-ms above the one-way delay of the notification"
        )
    problems += _failed_posts(first, "without Rendezvous")
    if second is not None:
        problems += find_protection_problems(second, "with Rendezvous")
    return tuple(problems)


def find_protection_problems(summary: RunSummary, label: str) -> list[str]:
    """Returns what went wrong in a run whose readers waited. Each sentence begins with `label`."""
    problems = []
    if summary.stale_after_grant:
        problems.append(
            f"{label}: {summary.stale_after_grant} reads were inconsistent"
            " although their wait had succeeded"
        )
    if summary.timed_out:
        problems.append(f"{label}: {summary.timed_out} waits timed out")
    if not summary.posts:
        problems.append(f"{label}: no post was written")
    return problems + _failed_posts(summary, label)


def _failed_posts(summary: RunSummary, label: str) -> list[str]:
    if not summary.errors:
        return []
    return [f"{label}: {len(summary.errors)} posts failed, the first: {summary.errors[0]}"]


def find_threshold(points: Sequence[tuple[float, float]]) -> float | None:
    """Returns where a falling share crosses one half, interpolated. None if it never does.

    Args:
        points: Positions in ascending order, each with the share there.
    """
    for (left, higher), (right, lower) in itertools.pairwise(points):
        if higher >= 0.5 > lower:
            return left + (right - left) * (higher - 0.5) / (higher - lower)
    return None
