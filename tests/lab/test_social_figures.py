"""The figures and verdicts of the social-network benchmark, from steps with known times."""

from __future__ import annotations

import json

import pytest

from rendezvous_raft.lab.social.figures import BASELINE, NCC, RENDEZVOUS, WAIT, Run, summarize
from rendezvous_raft.lab.social.trace import Trace

pytestmark = pytest.mark.slow  # the package imports the drivers of its services


def make_run(line, *, written_s=0.01, read_s=0.05, response_s=0.012, stored_bytes=10_000, **facts):
    """Ten posts in a second. A message takes 50 ms, and a post arrives after 210 ms."""
    run = Run(line, 10, 10, "post-storage", stored_bytes=stored_bytes)
    for number in range(10):
        post, due_s = f"p{number}", number / 10
        run.add("request", post, due_s, due_s + response_s)
        run.add("write", post, due_s, due_s + written_s)
        run.add("arrival", post, due_s + 0.208, due_s + 0.212)
        step = {"post": post, "began_s": due_s, "ended_s": due_s}
        run.add_step({**step, "step": "publish", "bytes": 50 if line == BASELINE else 150})
        times = {"began_s": due_s + 0.05, "read_at_s": due_s + read_s, "ended_s": due_s + read_s}
        run.add_step({**step, "step": "deliver", "found": False, **times, **facts})
    return run


def report_of(*runs):
    return summarize([make_run(BASELINE), *runs], lag_s=0.2, one_way_s=0.04)


def test_added_latency_counts_the_slower_write_and_the_wait_after_the_arrival():
    slower = {"written_s": 0.012, "response_s": 0.015, "read_s": 0.218, "stored_bytes": 12_000}
    report = report_of(make_run(RENDEZVOUS, found=True, timed_out=False, **slower))
    (added,) = report.tables["added_latency"]
    assert (added["writer_ms"], added["reader_ms"]) == pytest.approx((2, 8))
    assert added["lag_ms"] == pytest.approx(200)
    assert (added["added_%"], added["response_%"]) == pytest.approx((100 * 10 / 208, 25))
    assert [row["window_p90_ms"] for row in report.rows] == pytest.approx([40, 206])
    assert [row["overhead_%"] for row in report.tables["storage_per_post"]] == pytest.approx(
        [20, 200]
    )
    assert [(row["stale"], row["carried"]) for row in report.rows] == [(10, True), (0, True)]
    assert report.problems == []


@pytest.mark.parametrize(
    ("facts", "problem"),
    [
        ({"timed_out": False}, "10 reads were stale after a granted wait, the first: p0"),
        ({"timed_out": True}, "10 waits timed out"),
        ({"error": "Broken()"}, "10 errors, the first: p0: deliver: Broken()"),
    ],
)
def test_a_failure_is_a_problem_and_the_report_stays_valid_json(facts, problem):
    report = report_of(make_run(NCC, timed_out=True), make_run(RENDEZVOUS, **facts))
    assert report.problems == [f"rendezvous, 10/s: {problem}"]
    json.dumps(report.fields(), allow_nan=False)


def test_a_stale_read_of_a_repeated_message_counts():
    run = make_run(RENDEZVOUS, found=True, timed_out=False)
    run.add_step({**run.steps["deliver"]["p3"], "found": False})
    assert "the first: p3" in report_of(run).problems[0]


def test_a_point_with_a_backlog_is_marked():
    report = report_of(make_run(RENDEZVOUS, found=True, timed_out=False, response_s=0.5))
    assert [row["mark"] for row in report.panels[0].rows] == ["", "not carried"]
    assert not report.tables["added_latency"][0]["carried"]
    assert WAIT in make_run(RENDEZVOUS).missing_steps()


def test_a_trace_returns_each_complete_line_once(tmp_path):
    trace = Trace(tmp_path / "trace")
    with pytest.raises(KeyError), trace.step("write", "p1"):
        raise KeyError
    with (tmp_path / "trace").open("ab", buffering=0) as other:
        other.write(b'{"step":')
        assert [step["error"] for step in trace.read_new()] == ["KeyError()"]
        other.write(b'"late"}\n')
    assert trace.read_new() == [{"step": "late"}]
    trace.close()
