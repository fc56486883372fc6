from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path

import pytest
from support.command_line import Invoke

from rendezvous_raft.lab.commands import demo as demo_command
from rendezvous_raft.lab.commands.trials import ProgressBar
from rendezvous_raft.lab.demo_report import DemoReport, DemoSettings
from rendezvous_raft.lab.stores.geo import GeoStoreError
from rendezvous_raft.lab.traces import PostTrace, RunReport, summarize
from rendezvous_raft.lab.trial import Progress
from rendezvous_raft.operations.cli.session import ExitCode

PNG = b"\x89PNG\r\n"
Perform = Callable[..., None]


def run_report(
    *, waited: bool, consistent: bool, timed_out: bool = False, timer_delay_s: float = 0.001
) -> RunReport:
    traces = tuple(
        PostTrace(
            post_id=f"p{number}",
            sent_at_s=100.0 + number,
            write_started_at_s=100.0 + number,
            written_at_s=100.01 + number,
            published_at_s=100.01 + number,
            replied_at_s=100.01 + number,
            notified_at_s=100.05 + number,
            released_at_s=100.21 + number,
            read_at_s=100.22 + number,
            visible_at_s=100.2 + number,
            consistent=consistent,
            prevented=waited,
            timed_out=timed_out,
        )
        for number in range(4)
    )
    return RunReport(summarize(traces, waited=waited, timer_delays_s=[timer_delay_s]), traces)


@pytest.fixture
def asked(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> list[DemoSettings]:
    """What the command asked for; the demonstration succeeds at once."""
    monkeypatch.chdir(tmp_path)
    settings_seen: list[DemoSettings] = []

    async def perform(settings: DemoSettings, *, directory: Path, progress: Progress) -> DemoReport:
        assert directory.is_dir()
        settings_seen.append(settings)
        progress.phase("pretending", 1)
        progress.step()
        second = run_report(waited=True, consistent=True)
        return DemoReport(
            settings,
            run_report(waited=False, consistent=False),
            second if settings.with_rendezvous else None,
            "eu",
            (),
        )

    monkeypatch.setattr(demo_command, "run_demo", perform)
    return settings_seen


def fail_with(
    monkeypatch: pytest.MonkeyPatch, outcome: Callable[[DemoSettings], DemoReport]
) -> None:
    async def perform(settings: DemoSettings, **_: object) -> DemoReport:
        return outcome(settings)

    monkeypatch.setattr(demo_command, "run_demo", perform)


@pytest.mark.slow
def test_a_good_demo_exits_0_with_table_plot_and_numbers(
    invoke: Invoke, asked: list[DemoSettings], tmp_path: Path
) -> None:
    outcome = invoke("demo --posts 4 --seed 9 --json out.json")
    assert outcome.exit_code == ExitCode.OK, outcome.output
    assert "inconsistent reads\t4 (100.0 %)\t0 (0.0 %)" in outcome.stdout
    assert "prevented inconsistent reads\t0\t4" in outcome.stdout
    assert "extra wait p50/mean/p99\t-\t10.0 / 10.0 / 10.0 ms" in outcome.stdout
    assert "warning" not in outcome.stderr
    assert (tmp_path / "rendezvous-demo.png").read_bytes().startswith(PNG)
    numbers = json.loads((tmp_path / "out.json").read_text())
    assert numbers["ok"] is True
    assert numbers["settings"]["seed"] == 9
    assert numbers["versions"]["python"]
    assert numbers["runs"]["with"]["summary"]["prevented"] == 4
    post = numbers["runs"]["without"]["posts"][1]
    assert post["post_id"] == "p1"
    assert post["write_started_at_s"] == 1.0
    assert post["visible_at_s"] == 1.2


def test_defaults_are_the_documented_ones(invoke: Invoke, asked: list[DemoSettings]) -> None:
    invoke("demo")
    (settings,) = asked
    assert settings.regions == ("eu", "us", "ap")
    assert settings.latencies.as_table() == {"eu-us": 80, "ap-eu": 160, "ap-us": 140}
    assert (settings.posts, settings.rate_per_s, settings.datastore) == (1000, 100, "embedded")
    assert (settings.lag_median_ms, settings.lag_p99_ms) == (200, 500)


@pytest.mark.parametrize(
    ("flags", "ending"),
    [("", ", and 0 of 4 with it."), ("-o json", ", and 0 of 4 with it."), ("--no-rendezvous", ".")],
)
def test_the_demo_ends_with_its_result_in_one_sentence(
    invoke: Invoke, asked: list[DemoSettings], flags: str, ending: str
) -> None:
    outcome = invoke(f"demo {flags}")
    sentence = f"Result: 4 of 4 reads were stale without Rendezvous{ending}"
    assert outcome.stderr.splitlines()[-1] == sentence
    assert "Result" not in outcome.stdout, "programs read the columns and the JSON"


def test_the_leader_is_killed_unless_a_flag_spares_it(
    invoke: Invoke, asked: list[DemoSettings]
) -> None:
    invoke("demo")
    invoke("demo --no-kill")
    assert [settings.kills_leader for settings in asked] == [True, False]


def test_distances_given_win_over_the_usual_ones(invoke: Invoke, asked: list[DemoSettings]) -> None:
    invoke("demo --regions eu,us,mars --rtt-ms us-eu=10,eu-mars=4000 --datastore redis")
    (settings,) = asked
    assert settings.latencies.rtt_ms("eu", "us") == 10
    assert settings.latencies.rtt_ms("eu", "mars") == 4000
    assert settings.latencies.rtt_ms("us", "mars") == 80
    assert settings.lag_p99_ms == settings.lag_median_ms


@pytest.mark.slow
def test_only_the_anomaly(invoke: Invoke, asked: list[DemoSettings], tmp_path: Path) -> None:
    outcome = invoke("demo --no-rendezvous --plot only.png -o json")
    assert outcome.exit_code == ExitCode.OK
    shown = json.loads(outcome.stdout)
    assert shown["runs"]["with"] is None
    assert "posts" not in shown["runs"]["without"]  # the raw series are for --json FILE
    assert (tmp_path / "only.png").read_bytes().startswith(PNG)


@pytest.mark.parametrize(
    "faulty",
    [
        "--regions eu,us",
        "--regions eu,eu,us",
        "--rtt-ms eu-mars=1",
        "--rtt-ms eu-us=fast",
        "--posts 0",
        "--rate 0",
        "--lag-median-ms 100 --lag-p99-ms 50",
        "--datastore paper",
    ],
)
def test_faulty_settings_are_usage_errors(
    invoke: Invoke, asked: list[DemoSettings], faulty: str
) -> None:
    assert invoke(f"demo {faulty}").exit_code == ExitCode.USAGE
    assert asked == []


def test_time_outs_fail_the_demo(
    invoke: Invoke, asked: list[DemoSettings], monkeypatch: pytest.MonkeyPatch
) -> None:
    fail_with(
        monkeypatch,
        lambda settings: DemoReport(
            settings,
            run_report(waited=False, consistent=False),
            run_report(waited=True, consistent=True, timed_out=True),
            "eu",
            (),
        ),
    )
    outcome = invoke("demo")
    assert outcome.exit_code == ExitCode.FAILED
    assert "failed: with Rendezvous: 4 waits timed out" in outcome.stderr
    assert outcome.stderr.splitlines()[-1].startswith("The demo failed")


def test_a_busy_machine_is_named_beside_the_result(
    invoke: Invoke, asked: list[DemoSettings], monkeypatch: pytest.MonkeyPatch
) -> None:
    fail_with(
        monkeypatch,
        lambda settings: DemoReport(
            settings,
            run_report(waited=False, consistent=False),
            run_report(waited=True, consistent=True, timer_delay_s=0.06),
            "eu",
            (),
        ),
    )
    outcome = invoke("demo --json out.json")
    assert outcome.exit_code == ExitCode.OK  # the reads were still consistent
    assert "warning: This machine was too busy" in outcome.stderr
    assert "60 ms late" in outcome.stderr
    assert len(json.loads(Path("out.json").read_text())["warnings"]) == 1


def test_a_demo_that_shows_no_anomaly_fails(
    invoke: Invoke, asked: list[DemoSettings], monkeypatch: pytest.MonkeyPatch
) -> None:
    fail_with(
        monkeypatch,
        lambda settings: DemoReport(
            settings,
            run_report(waited=False, consistent=True),
            run_report(waited=True, consistent=True),
            "eu",
            (),
        ),
    )
    outcome = invoke("demo")
    assert outcome.exit_code == ExitCode.FAILED
    assert "nothing to prevent" in outcome.stderr


def test_a_store_that_does_not_start_is_explained(
    invoke: Invoke, asked: list[DemoSettings], monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(_: DemoSettings) -> DemoReport:
        raise GeoStoreError("redis-server is not installed")

    fail_with(monkeypatch, refuse)
    outcome = invoke("demo --datastore redis")
    assert outcome.exit_code == ExitCode.FAILED
    assert outcome.stderr.startswith("error: redis-server is not installed")
    assert "--datastore embedded" in outcome.stderr


def test_the_bar_shows_phases_on_standard_error(capsys: pytest.CaptureFixture[str]) -> None:
    with ProgressBar(color=False) as bar:
        bar.phase("starting", 0)
        bar.phase("with Rendezvous", 2)
        bar.step()
        bar.step()
    shown = capsys.readouterr()
    assert shown.out == ""
    assert "with Rendezvous" in shown.err
    assert "2/2" in shown.err
