"""What the benchmark concludes from its measurements, and what it writes."""

from __future__ import annotations

import csv
import json
from dataclasses import replace
from pathlib import Path

import pytest
import yaml

from rendezvous_raft.client.descriptions import RequestDescription
from rendezvous_raft.devcluster.topology import RegionLatencies
from rendezvous_raft.lab.post_notification import (
    BenchmarkSettings,
    CombinationReport,
    Fault,
    Overwrites,
    SweepStep,
    describe_stale,
)
from rendezvous_raft.lab.post_notification_plots import draw_plots
from rendezvous_raft.lab.post_notification_report import (
    BenchmarkDirectory,
    load_rounds,
    pool,
    result_fields,
    save,
    storage_overhead,
)
from rendezvous_raft.lab.traces import PostTrace, RunReport, find_threshold, summarize
from rendezvous_raft.lab.trial import Mode
from rendezvous_raft.lab.workload import Load
from rendezvous_raft.testing import TestServer

SETTINGS = BenchmarkSettings(
    regions=("eu", "us", "ap"),
    latencies=RegionLatencies(),
    datastore="redis",
    channel="queue",
    lag_median_ms=200,
    lag_p99_ms=200,
    seed=1,
    load=Load(posts=2, rate_per_s=10, seed=1),
)
ORIGINAL_COLUMNS = [
    "consistent_read",
    "reader_received_at",
    "notification_to_reader_spent_ms",
    "write_post_spent_ms",
    "rendezvous_call_writer_spent_ms",
    "rendezvous_call_reader_spent_ms",
    "rendezvous_prevented_inconsistency",
    "client_latency_ms",
    "client_visibility_latency_ms",
    "writer_latency_ms",
    "writer_visibility_latency_ms",
]


def run_report(mode: Mode, *, consistent: bool) -> RunReport:
    waited = mode.waits
    trace = PostTrace(
        post_id=f"{mode.value}-0",
        sent_at_s=9.99,
        write_started_at_s=10.0,
        written_at_s=10.01,
        published_at_s=10.02,
        replied_at_s=10.03,
        notified_at_s=10.06,
        released_at_s=10.215 if waited else 10.06,
        read_at_s=10.22 if waited else 10.07,
        visible_at_s=10.21,
        consistent=consistent,
        prevented=waited,
        registration_s=0.1 if waited else 0.0,
    )
    sizes = {"stored_bytes": 315.0, "message_bytes": 90.0}
    if not waited:
        sizes = {"stored_bytes": 300.0, "message_bytes": 60.0}
    summary = summarize([trace, trace], waited=waited, **sizes)
    return RunReport(summary, (trace, trace))


def combination(*, consistent: bool = True) -> CombinationReport:
    runs = {
        Mode.BASELINE: run_report(Mode.BASELINE, consistent=False),
        Mode.STANDALONE: run_report(Mode.STANDALONE, consistent=True),
        Mode.RENDEZVOUS: run_report(Mode.RENDEZVOUS, consistent=consistent),
    }
    return CombinationReport(settings=SETTINGS, runs=runs, overwrites=Overwrites(reads=4))


@pytest.fixture
def directory(tmp_path: Path) -> BenchmarkDirectory:
    return BenchmarkDirectory.create(tmp_path, {})


def saved(directory: BenchmarkDirectory, *reports: CombinationReport) -> list[CombinationReport]:
    """Saves each report as a round, and returns what is read from the files."""
    for report in reports:
        save(report, directory.create_round(versions={"python": "3"}))
    return load_rounds(directory, SETTINGS)


def test_a_good_combination_has_no_problems() -> None:
    assert combination().problems == ()


def test_a_stale_read_after_a_granted_wait_is_a_problem() -> None:
    (problem,) = combination(consistent=False).problems
    assert "2 reads were inconsistent although their wait had succeeded" in problem


@pytest.mark.parametrize(
    ("changes", "problem"),
    [
        ({"failure": "redis-server is not installed"}, "redis-server is not installed"),
        ({"overwrites": Overwrites(reads=4, stale=1)}, "1 reads of overwritten keys were stale"),
        ({"overwrites": Overwrites(errors=("lost",))}, "1 overwriting requests failed"),
        ({"branches_left": 3}, "3 branches were still open"),
    ],
)
def test_every_other_failure_is_a_problem_too(changes: dict[str, object], problem: str) -> None:
    (found,) = replace(combination(), **changes).problems  # type: ignore[arg-type]
    assert problem in found


async def test_a_request_that_has_expired_does_not_hide_the_stale_reads(
    rendezvous_server: TestServer,
) -> None:
    with rendezvous_server.client().request("known"):
        rendezvous_server.client().register_branch("posts", regions=["eu"])
    run = run_report(Mode.RENDEZVOUS, consistent=False)
    traces = [replace(run.traces[0], post_id=post_id) for post_id in ("expired", "known")]
    missing, known = await describe_stale(
        replace(run, traces=tuple(traces)), rendezvous_server.address
    )
    assert str(missing).startswith("expired: ")
    assert isinstance(known, RequestDescription)


def test_the_delay_that_makes_the_baseline_consistent_is_predicted_and_found() -> None:
    rounds = ((1.0, 1.0, 0.0, 0.0), (1.0, 0.8, 0.0, 0.0), (1.0, 1.0, 0.7, 0.0))
    steps = [SweepStep(place * 100, share) for one in rounds for place, share in enumerate(one)]
    report = replace(combination(), sweep=tuple(steps))
    assert report.predicted_ms == pytest.approx(160)  # 200 ms of lag, 40 ms of notification
    assert report.threshold_ms == 150  # from the medians of the rounds
    assert report.follows_prediction
    always = tuple(SweepStep(place * 100, 1.0) for place in range(4))
    assert not replace(combination(), sweep=always).follows_prediction
    never = tuple(SweepStep(place * 100, 0.0) for place in range(4))
    assert replace(combination(), sweep=never).threshold_ms == 0


@pytest.mark.parametrize("shares", [(), (1.0,), (1.0, 0.9, 0.8), (0.0, 0.0)])
def test_a_share_that_never_falls_below_half_has_no_threshold(shares: tuple[float, ...]) -> None:
    assert find_threshold(list(enumerate(shares))) is None


def test_files_have_the_columns_of_the_original_and_nothing_made_up(
    directory: BenchmarkDirectory,
) -> None:
    saved(directory, combination())
    rows = {}
    for mode in ("baseline", "rendezvous"):
        path = directory.path / "round-1" / "redis-queue" / mode / "traces.csv"
        with path.open(newline="") as file:
            rows[mode] = list(csv.DictReader(file, delimiter=";"))
    first, second = rows["baseline"][0], rows["rendezvous"][0]
    assert list(first)[:12] == ["", *ORIGINAL_COLUMNS]  # the original's scripts expect an index
    assert (first["consistent_read"], second["consistent_read"]) == ("0", "1")
    assert second["write_post_spent_ms"] == "10.0"
    assert second["notification_to_reader_spent_ms"] == "40.0"
    assert second["client_latency_ms"] == "40.0"
    assert second["client_visibility_latency_ms"] == "230.0"
    assert second["writer_latency_ms"] == "30.0"
    assert second["writer_visibility_latency_ms"] == "220.0"
    assert second["rendezvous_call_writer_spent_ms"] == "100.0"
    assert second["added_ms"] == "5.0"
    assert first["rendezvous_call_writer_spent_ms"] == first["added_ms"] == ""


def test_tags_have_the_names_and_values_of_the_original(directory: BenchmarkDirectory) -> None:
    saved(directory, combination())
    run = directory.path / "round-1" / "redis-queue" / "rendezvous"
    tags = yaml.safe_load((run / "tags.yml").read_text())
    assert (tags["POST_STORAGE"], tags["NOTIFICATION_STORAGE"]) == ("cache", "queue")
    assert (tags["RENDEZVOUS_ENABLED"], tags["ANTIPODE_ENABLED"]) == (True, False)
    assert (tags["WRITER_REGION"], tags["READER_REGION"], tags["DELAY"]) == ("eu", "us", 0)
    assert (tags["%_INCONSISTENCIES"], tags["%_PREVENTED_INCONSISTENCIES"]) == (0, 1)
    assert tags["NUM_RESULTS"] == "2/2"
    assert tags["THROUGHPUT_ON_CLIENT"] == pytest.approx(2 / 0.04)
    sizes = {name: tag for name, tag in tags.items() if name.endswith("_SIZE_BYTES")}
    assert sizes == {
        "TOTAL_POST_STORAGE_SIZE_BYTES": 630,
        "AVG_POST_STORAGE_SIZE_BYTES": 315,
        "TOTAL_NOTIFICATION_SIZE_BYTES": 180,
        "AVG_NOTIFICATION_SIZE_BYTES": 90,
    }
    rows = [line.split() for line in (run / "traces.info").read_text().splitlines()]
    quantiles = ["25%", "50%", "75%", "90%", "99%"]
    assert [row[0] for row in rows[1:]] == ["count", "mean", "std", "min", *quantiles, "max"]
    median = dict(zip(rows[0], rows[6][1:], strict=True))
    assert median["writer_visibility_latency_ms"] == "220.00"


def test_the_standalone_run_has_the_tags_of_antipode(directory):
    saved(directory, combination())
    run = directory.path / "round-1" / "redis-queue" / "standalone"
    tags = yaml.safe_load((run / "tags.yml").read_text())
    assert (tags["RENDEZVOUS_ENABLED"], tags["ANTIPODE_ENABLED"]) == (False, True)


def test_rounds_without_a_standalone_run_are_pooled_with_later_ones(directory):
    runs = {mode: run for mode, run in combination().runs.items() if mode is not Mode.STANDALONE}
    pooled = pool(saved(directory, replace(combination(), runs=runs), combination()))
    assert [run.summary.posts for run in pooled.runs.values()] == [4, 2, 4]
    assert pooled.runs[Mode.STANDALONE].summary.added_ms.count == 2


def test_what_was_saved_is_read_again(directory: BenchmarkDirectory) -> None:
    report = replace(
        combination(), sweep=(SweepStep(0, 1.0),), killed_at_s=(10.1,), leader_region="eu"
    )
    (found,) = saved(directory, report)
    assert replace(found, runs={}, killed_at_s=()) == replace(report, runs={}, killed_at_s=())
    for mode, run in report.runs.items():
        assert found.runs[mode].summary == run.summary
        assert found.runs[mode].traces[0].added_s == pytest.approx(run.traces[0].added_s, abs=1e-5)
    first = found.runs[Mode.RENDEZVOUS].traces[0]
    assert found.killed_at_s[0] - first.write_started_at_s == pytest.approx(0.1, abs=1e-5)


def test_all_rounds_count(directory: BenchmarkDirectory) -> None:
    failed = CombinationReport(settings=SETTINGS, failure="redis-server is not installed")
    good, stale = combination(), combination(consistent=False)
    pooled = pool(saved(directory, good, failed, stale))
    second = pooled.runs[Mode.RENDEZVOUS].summary
    assert (second.posts, second.inconsistent) == (4, 2)
    assert pooled.overwrites.reads == 8
    assert "2 reads were inconsistent" in pooled.problems[0]
    assert pool([failed]).problems == ("redis-server is not installed",)


def test_the_results_name_stand_ins_and_the_storage_overhead(directory: BenchmarkDirectory) -> None:
    reports = [pool(saved(directory, combination()))]
    fields = json.loads(json.dumps(result_fields(directory, reports, tag="")))
    assert fields["ok"] is True
    assert fields["rounds"][0]["versions"] == {"python": "3"}
    (found,) = fields["combinations"]
    assert found["stand_ins"] == {"queue": "stand-in"}
    assert found["runs"]["rendezvous"]["added_ms"]["count"] == 2
    assert storage_overhead(reports[0]) == {"posts": 0.05, "notifications": 0.5}


@pytest.mark.slow
def test_there_is_a_plot_for_each_question_with_data(tmp_path: Path) -> None:
    failed = CombinationReport(settings=SETTINGS, failure="redis-server is not installed")
    simple = {path.name for path in draw_plots([combination(), failed], tmp_path, caption="")}
    assert len(simple) == 5
    broken = replace(
        combination(),
        settings=replace(SETTINGS, fault=Fault.NODE),
        sweep=(SweepStep(0, 1.0), SweepStep(100, 0.0)),
        killed_at_s=(10.1,),
    )
    more = draw_plots([broken], tmp_path, caption="")
    assert {path.name for path in more} - simple == {
        "delay_vs_inconsistencies.png",
        "waits_around_fault.png",
    }
    assert all(path.read_bytes().startswith(b"\x89PNG") for path in more)
    assert draw_plots([failed], tmp_path, caption="") == []
