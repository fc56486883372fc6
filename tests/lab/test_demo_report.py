from __future__ import annotations

import statistics
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rendezvous_raft.devcluster.topology import RegionLatencies
from rendezvous_raft.lab.demo import warm_up_load
from rendezvous_raft.lab.demo_report import DemoReport, DemoSettings, headline
from rendezvous_raft.lab.failover import acknowledged_posts
from rendezvous_raft.lab.stores.geo import POSTS_MAX
from rendezvous_raft.lab.traces import PostTrace, RunReport, cumulative, find_problems, summarize
from rendezvous_raft.lab.workload import Load
from rendezvous_raft.operations.admin.figures import Distribution, percentile

SERIES = st.lists(st.floats(-1e6, 1e6), min_size=1, max_size=60)


def trace(**changes: object) -> PostTrace:
    """A post written at 10.0, notified at 10.1, visible at 10.3, released at 10.31."""
    fields: dict[str, object] = {
        "post_id": "p",
        "sent_at_s": 9.98,
        "write_started_at_s": 9.99,
        "written_at_s": 10.0,
        "published_at_s": 10.0,
        "replied_at_s": 10.01,
        "notified_at_s": 10.1,
        "released_at_s": 10.31,
        "read_at_s": 10.32,
        "visible_at_s": 10.3,
        "consistent": True,
    }
    return PostTrace(**{**fields, **changes})  # type: ignore[arg-type]


def test_neither_an_expired_nor_an_unacknowledged_write_can_count_as_lost() -> None:
    posts = [
        trace(post_id="expired", write_started_at_s=390.0, registration_s=0.1),
        trace(post_id="acknowledged", write_started_at_s=900.0, registration_s=0.1),
        trace(post_id="in flight", write_started_at_s=999.0, registration_s=2.0),
    ]
    assert acknowledged_posts(posts, 1_000.0) == {"acknowledged"}


def test_percentiles_interpolate() -> None:
    assert percentile([1, 2, 3, 4], 0.5) == 2.5
    assert percentile([1, 2, 3, 4], 0) == 1
    assert percentile([1, 2, 3, 4], 1) == 4
    assert percentile([7], 0.99) == 7
    assert percentile(range(101), 0.95) == 95


@pytest.mark.parametrize(("series", "fraction"), [([], 0.5), ([1.0], 1.1), ([1.0], -0.1)])
def test_percentiles_refuse_nonsense(series: list[float], fraction: float) -> None:
    with pytest.raises(ValueError):
        percentile(series, fraction)


@given(SERIES, st.floats(0, 1))
def test_a_percentile_is_within_the_series_and_monotonic(
    series: list[float], fraction: float
) -> None:
    ordered = sorted(series)
    value = percentile(ordered, fraction)
    slack = 1e-9 * max(1.0, abs(ordered[0]), abs(ordered[-1]))
    assert ordered[0] - slack <= value <= ordered[-1] + slack
    assert percentile(ordered, fraction / 2) <= value + slack


@given(st.lists(st.floats(-1e6, 1e6), min_size=2, max_size=60))
def test_the_median_agrees_with_the_standard_library(series: list[float]) -> None:
    assert percentile(sorted(series), 0.5) == pytest.approx(statistics.median(series), abs=1e-6)


def test_a_distribution_keeps_negative_values() -> None:
    distribution = Distribution.of([5.0, -3.0, 1.0])
    assert distribution is not None
    assert distribution.count == 3
    assert distribution.lowest == -3.0
    assert distribution.highest == 5.0
    assert distribution.mean == pytest.approx(1.0)
    assert distribution.p50 == 1.0
    assert Distribution.of([]) is None


@given(SERIES)
def test_the_cumulative_share_rises_to_one(series: list[float]) -> None:
    values, shares = cumulative(series)
    assert values == sorted(series)
    assert shares[-1] == 1.0
    assert shares == sorted(shares)


def test_moments_of_a_post() -> None:
    post = trace()
    assert post.replication_lag_s == pytest.approx(0.3)
    assert post.window_s == pytest.approx(0.2)
    assert post.added_s == pytest.approx(0.01)


def test_added_latency_is_compared_with_the_rest_of_the_way() -> None:
    summary = summarize([trace(), trace(released_at_s=10.29)], waited=True)
    assert summary.end_to_end_ms is not None
    assert summary.end_to_end_ms.p50 == pytest.approx(330)
    assert summary.added_share == pytest.approx(0 / 660)  # +10 ms and -10 ms
    assert summary.released_early == 1


def test_added_latency_counts_from_the_later_of_notification_and_data() -> None:
    assert trace(visible_at_s=10.05, released_at_s=10.13).added_s == pytest.approx(0.03)
    assert trace(released_at_s=10.29).added_s == pytest.approx(-0.01)  # never floored


def test_a_summary_adds_up() -> None:
    traces = [
        trace(),
        trace(visible_at_s=10.05),  # there before its notification: no window
        trace(consistent=False, write_started_at_s=10.99),
    ]
    summary = summarize(traces, errors=["post 4: lost"], waited=False)
    assert summary.posts == 4
    assert summary.inconsistent == 1
    assert summary.inconsistent_share == 0.25
    assert summary.stale_after_grant == 0  # nothing was granted: nobody waited
    assert summary.rate_per_s == pytest.approx(2.0)
    assert summary.consistency_window_ms is not None
    assert summary.consistency_window_ms.count == 2
    assert summary.consistency_window_ms.p50 == pytest.approx(200)
    assert summary.added_ms is None
    assert summary.replication_lag_ms is not None
    assert summary.replication_lag_ms.count == 3


def test_an_empty_run_has_a_summary() -> None:
    summary = summarize([], waited=True)
    assert summary.posts == 0
    assert summary.added_ms is None
    assert summary.rate_per_s == 0


def test_the_headline_has_the_shares_and_the_price() -> None:
    traces = [trace(consistent=False), trace()]
    first = RunReport(summarize(traces, waited=False), tuple(traces))
    second = RunReport(summarize(traces[1:], waited=True), tuple(traces[1:]))
    settings = DemoSettings(
        regions=("eu", "us", "ap"),
        latencies=RegionLatencies(),
        posts=2,
        rate_per_s=1,
        datastore="embedded",
        lag_median_ms=1,
        lag_p99_ms=1,
        seed=1,
    )
    report = DemoReport(settings, first, second, "eu", ())
    assert headline(report) == "Missed reads: 50 % → 0 %, 10 ms added"
    assert headline(replace(report, with_rendezvous=None)) == "Missed reads: 50 %"


def test_a_stale_read_of_the_warm_up_fails_the_demo() -> None:
    first = RunReport(summarize([trace(consistent=False)], waited=False), ())
    good = RunReport(summarize([trace()], waited=True), ())
    stale = RunReport(summarize([trace(consistent=False)], waited=True), ())
    assert DemoReport(None, first, good, "eu", (), good).problems == ()
    (problem,) = DemoReport(None, first, good, "eu", (), stale).problems
    assert problem.startswith("warm-up with Rendezvous: 1 reads were inconsistent")


@pytest.mark.parametrize(
    ("posts", "rate", "expected"),
    [(1_000, 200, 125), (1_000, 2, 5), (20, 200, 5), (POSTS_MAX // 2, 200, 0)],
)
def test_the_warm_up_is_short_and_fits_into_the_store(posts, rate, expected) -> None:
    assert warm_up_load(Load(posts=posts, rate_per_s=rate, seed=1)).posts == expected


def test_a_good_demo_has_no_problems() -> None:
    first = summarize([trace(consistent=False), trace()], waited=False)
    second = summarize([trace(prevented=True), trace()], waited=True)
    assert second.prevented == 1
    assert find_problems(first, second) == ()
    assert find_problems(first, None) == ()


def test_a_stale_read_after_a_grant_is_a_failure() -> None:
    first = summarize([trace(consistent=False)], waited=False)
    second = summarize([trace(consistent=False), trace()], waited=True)
    assert "1 reads were inconsistent although" in find_problems(first, second)[0]


def test_a_time_out_is_a_failure_even_when_the_read_was_lucky() -> None:
    first = summarize([trace(consistent=False)], waited=False)
    second = summarize([trace(timed_out=True)], waited=True)
    assert second.stale_after_grant == 0
    assert find_problems(first, second) == ("with Rendezvous: 1 waits timed out",)


def test_a_stale_read_after_a_time_out_counts_as_a_time_out_and_as_inconsistent() -> None:
    second = summarize([trace(timed_out=True, consistent=False)], waited=True)
    assert (second.timed_out, second.inconsistent, second.stale_after_grant) == (1, 1, 0)


def test_a_baseline_that_shows_nothing_is_a_failure() -> None:
    first = summarize([trace()], waited=False)
    assert "nothing to prevent" in find_problems(first, summarize([trace()], waited=True))[0]


def test_posts_that_failed_are_a_failure_of_either_run() -> None:
    first = summarize([trace(consistent=False)], errors=["a"], waited=False)
    second = summarize([trace()], errors=["b", "c"], waited=True)
    problems = find_problems(first, second)
    assert "1 posts failed, the first: a" in problems[0]
    assert "2 posts failed, the first: b" in problems[1]
