from __future__ import annotations

import asyncio
import json
import os
import platform
import signal
from pathlib import Path

import pytest
from support.command_line import Invoke

from rendezvous_raft.lab.channels import CHANNELS
from rendezvous_raft.lab.commands import bench as bench_command
from rendezvous_raft.lab.post_notification import BenchmarkSettings, CombinationReport, Fault
from rendezvous_raft.lab.traces import PostTrace, RunReport, summarize
from rendezvous_raft.lab.trial import LINKED_DATASTORES, Mode, Progress
from rendezvous_raft.operations.cli.session import ExitCode

BENCH = "bench post-notification"


def run_report(*, waited: bool, consistent: bool) -> RunReport:
    trace = PostTrace(
        post_id="p",
        sent_at_s=10.0,
        write_started_at_s=10.0,
        written_at_s=10.0,
        published_at_s=10.0,
        replied_at_s=10.001,
        notified_at_s=10.04,
        released_at_s=10.205,
        read_at_s=10.21,
        visible_at_s=10.2,
        consistent=consistent,
    )
    return RunReport(summarize([trace], waited=waited), (trace,))


@pytest.fixture
def measured(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> list[BenchmarkSettings]:
    """What the command measured. Every combination succeeds, except with the queue."""
    monkeypatch.chdir(tmp_path)
    seen: list[BenchmarkSettings] = []

    async def measure(
        settings: BenchmarkSettings, *, directory: Path, progress: Progress
    ) -> CombinationReport:
        assert directory.is_dir()
        seen.append(settings)
        runs = {
            Mode.BASELINE: run_report(waited=False, consistent=False),
            Mode.RENDEZVOUS: run_report(waited=True, consistent=settings.channel != "queue"),
        }
        if Mode.STANDALONE in settings.modes and not settings.needs_cluster:
            runs[Mode.STANDALONE] = run_report(waited=True, consistent=settings.channel != "queue")
        return CombinationReport(settings=settings, runs=runs)

    async def find_obstacle(
        settings: BenchmarkSettings, *, directory: Path, progress: Progress
    ) -> str:
        assert directory.is_dir()
        return "weed is not installed" if settings.datastore == "s3" else ""

    monkeypatch.setattr(bench_command, "measure", measure)
    monkeypatch.setattr(bench_command, "find_obstacle", find_obstacle)
    return seen


@pytest.mark.slow
def test_a_good_run_exits_0_with_table_plots_and_files(
    invoke: Invoke, measured: list[BenchmarkSettings], tmp_path: Path
) -> None:
    outcome = invoke(f"{BENCH} -ps redis -ns redis-stream --posts 1 --fault node")
    assert outcome.exit_code == ExitCode.OK, outcome.output
    added = "5.0, p99 5.0 ms"
    row = ("redis-stream", "1 of 1", "0 of 1", "0 of 1", "0", "0", "200.0 ms", added, added)
    assert "\t".join(row) in outcome.stdout
    (settings,) = measured
    assert (settings.datastore, settings.channel) == ("redis", "redis-stream")
    assert settings.modes == (Mode.BASELINE, Mode.STANDALONE, Mode.RENDEZVOUS)
    assert settings.fault is Fault.NODE
    results = json.loads((tmp_path / "rendezvous-bench" / "1" / "results.json").read_text())
    assert results["ok"] is True
    assert (tmp_path / "rendezvous-bench" / "1" / "consistency_window.png").exists()


def test_a_stale_read_fails_the_command_but_not_the_other_combinations(
    invoke: Invoke, measured: list[BenchmarkSettings]
) -> None:
    outcome = invoke(f"{BENCH} run-all -ps redis -ns queue -ns redis-stream -ncc")
    assert outcome.exit_code == ExitCode.FAILED
    assert "redis\tqueue (stand-in)\t1 of 1\t1 of 1" in outcome.stdout
    assert "failed: redis with queue: with Rendezvous: 1 reads were inconsistent" in outcome.stderr
    assert "failed: redis with queue: standalone: 1 reads were inconsistent" in outcome.stderr
    assert [settings.channel for settings in measured] == ["queue", "redis-stream"]
    assert Mode.CALLS_ONLY in measured[0].modes
    assert f"Measured on Python {platform.python_version()}, built with" in outcome.stderr


def test_the_default_is_what_the_original_measures(
    invoke: Invoke, measured: list[BenchmarkSettings]
) -> None:
    assert invoke(BENCH).exit_code == ExitCode.OK
    assert {one.datastore for one in measured} == {"redis", "mysql", "s3", "dynamodb"}
    assert {one.channel for one in measured} == {"sns", "mq", "dynamodb-stream"}
    measured.clear()
    assert invoke(f"{BENCH} --all").exit_code == ExitCode.OK
    assert {one.datastore for one in measured} == set(LINKED_DATASTORES)
    assert {one.channel for one in measured} == set(CHANNELS) - {"queue"}


def test_a_datastore_that_needs_a_cluster_says_so(invoke, measured, monkeypatch):
    monkeypatch.setattr(bench_command, "draw_plots", lambda *_, **__: [])  # they take seconds
    outcome = invoke(f"{BENCH} -ps s3 -ps redis -ns mq --no-standalone")
    assert outcome.exit_code == ExitCode.OK, outcome.output
    assert "s3\tmq\t1 of 1\tneeds a cluster\t0 of 1" in outcome.stdout
    assert "redis\tmq\t1 of 1\tnot measured\t0 of 1" in outcome.stdout


def test_options_that_were_saved_without_the_standalone_flag_still_run(invoke, measured, tmp_path):
    invoke(f"{BENCH} build -ps redis -ns sns")
    path = tmp_path / "rendezvous-bench" / "1" / "options.json"
    options = json.loads(path.read_text())
    del options["standalone"]
    path.write_text(json.dumps(options))
    assert invoke(f"{BENCH} run").exit_code == ExitCode.OK
    assert Mode.STANDALONE in measured[0].modes


def test_a_region_without_links_cannot_be_cut_off(
    invoke: Invoke, measured: list[BenchmarkSettings]
) -> None:
    outcome = invoke(f"{BENCH} --fault region --rtt-ms eu-ap=0")
    assert outcome.exit_code == ExitCode.USAGE
    assert "there is none for 0 ms" in outcome.stderr
    assert not measured


def test_notes_for_the_original_still_apply(
    invoke: Invoke, measured: list[BenchmarkSettings], tmp_path: Path
) -> None:
    build = "build --post-storage cache --notification-storage sns --writer us --reader sg -rv -d 9"
    for command in (build, "run -r 5", "run --requests 6", "gather -t debug"):
        outcome = invoke(f"{BENCH} {command}")
        assert outcome.exit_code == ExitCode.OK, outcome.output
    assert "redis\tsns (emulator)\t2 of 2\t0 of 2" in outcome.stdout  # both rounds
    assert [one.load.posts for one in measured] == [5, 6]
    assert measured[0].regions == ("us", "ap", "eu")
    assert measured[0].load.delay_s == 0.009
    directory = tmp_path / "rendezvous-bench" / "1"
    assert json.loads((directory / "results.json").read_text())["tag"] == "debug"

    refused = invoke(f"{BENCH} clean")
    assert refused.exit_code == ExitCode.FAILED
    assert "add --yes" in refused.stderr
    assert invoke(f"{BENCH} clean", answer="y\n").exit_code == ExitCode.OK
    assert [path.name for path in directory.iterdir()] == ["options.json"]
    assert invoke(f"{BENCH} gather").exit_code == ExitCode.USAGE
    assert invoke(f"{BENCH} clean --strong").exit_code == ExitCode.OK  # nothing to lose
    assert not directory.exists()
    assert "create one with" in invoke(f"{BENCH} run").stderr


def test_a_benchmark_of_another_version_is_refused(
    invoke: Invoke, measured: list[BenchmarkSettings], tmp_path: Path
) -> None:
    invoke(f"{BENCH} build -ps redis -ns sns")
    (tmp_path / "rendezvous-bench" / "1" / "options.json").write_text('{"format": 0}')
    outcome = invoke(f"{BENCH} run")
    assert outcome.exit_code == ExitCode.FAILED
    assert "from another version" in outcome.stderr
    assert measured == []


def test_nothing_is_built_if_something_is_missing(
    invoke: Invoke, measured: list[BenchmarkSettings], tmp_path: Path
) -> None:
    outcome = invoke(f"{BENCH} build -ps redis -ps s3 -ns queue")
    assert outcome.exit_code == ExitCode.FAILED
    assert "weed is not installed" in outcome.stderr
    assert list(tmp_path.iterdir()) == []


def test_posts_can_be_as_large_as_in_the_original(
    invoke: Invoke, measured: list[BenchmarkSettings]
) -> None:
    invoke(f"{BENCH} -ps s3 -ps dynamo -ps cache -ns redis-stream --payload original")
    assert [one.load.body_bytes for one in measured] == [1_000_000, 350_000, 2_870_000]


@pytest.mark.parametrize(
    ("faulty", "message"),
    [
        ("-w eu -r eu", "different regions"),
        ("--posts 5 run", "put the options after 'run'"),
        ("-ps paper", "is not one of"),
    ],
)
def test_faulty_options_measure_nothing(
    invoke: Invoke, measured: list[BenchmarkSettings], tmp_path: Path, faulty: str, message: str
) -> None:
    outcome = invoke(f"{BENCH} {faulty}")
    assert outcome.exit_code == ExitCode.USAGE
    assert message in outcome.stderr
    assert measured == list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(("number", "exit_code"), [(signal.SIGINT, 130), (signal.SIGTERM, 143)])
def test_a_signal_keeps_what_was_measured(
    invoke: Invoke,
    measured: list[BenchmarkSettings],
    monkeypatch: pytest.MonkeyPatch,
    number: signal.Signals,
    exit_code: int,
) -> None:
    complete = bench_command.measure
    stopped = []

    async def measure(
        settings: BenchmarkSettings, *, directory: Path, progress: Progress
    ) -> CombinationReport:
        if not measured:
            return await complete(settings, directory=directory, progress=progress)
        os.kill(os.getpid(), number)
        os.kill(os.getpid(), number)  # `timeout` sends it twice
        try:
            await asyncio.Event().wait()
        finally:
            stopped.append(settings)
            raise ConnectionError("a server was gone before its client")
        raise AssertionError

    monkeypatch.setattr(bench_command, "measure", measure)
    outcome = invoke(f"{BENCH} -ps redis -ns redis-stream -ns sns")
    assert outcome.exit_code == exit_code
    assert f"Stopped by {number.name}" in outcome.stderr
    assert "1 of 2 combinations are saved in rendezvous-bench/1/round-1" in outcome.stderr
    assert "Traceback" not in outcome.stderr
    assert len(stopped) == 1
    gathered = invoke(f"{BENCH} gather")
    assert gathered.exit_code == ExitCode.OK
    assert gathered.stdout.count("redis\t") == 1
