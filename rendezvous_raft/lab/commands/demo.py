"""`rendezvous demo`: shows inconsistent reads without Rendezvous, and none with it."""

from __future__ import annotations

import json
from collections.abc import Callable
from importlib.util import find_spec
from pathlib import Path

import click
import uvloop

from rendezvous_raft.base.observability.logs import configure_logs
from rendezvous_raft.base.system.installation import install_command, installed_versions
from rendezvous_raft.lab.commands.trials import (
    latencies_of,
    load_options,
    region_options,
    run_in_directory,
)
from rendezvous_raft.lab.demo import run_demo
from rendezvous_raft.lab.demo_report import (
    DemoReport,
    DemoSettings,
    plot_demo,
    report_fields,
)
from rendezvous_raft.lab.traces import RunSummary
from rendezvous_raft.lab.trial import DATASTORES
from rendezvous_raft.operations.admin.figures import Distribution
from rendezvous_raft.operations.cli.dev import EVENT_TEXTS
from rendezvous_raft.operations.cli.invocation import output_options, session_of
from rendezvous_raft.operations.cli.output import OutputFormat, Table
from rendezvous_raft.operations.cli.parameters import examples
from rendezvous_raft.operations.cli.session import ExitCode, Session

P99_PER_MEDIAN = 2.5
"""Default of --lag-p99-ms for the embedded store, as a multiple of the median."""
DEFAULT_RATE_PER_S = 100.0
"""Two slow cores must carry the three nodes, the datastore, the monitors and the load."""
DEFAULT_PLOT = Path("rendezvous-demo.png")


HELP = """Show the inconsistent reads that Rendezvous prevents.

A writer in one region writes posts to a geo-replicated datastore and notifies a reader in another
region. The notification is faster than the replication, so the reader does not find the post. The
demo does this twice: first without Rendezvous, then with it. In the second run, each reader first
waits on the Rendezvous node of its own region until the post has arrived. A few seconds of
light load warm up the cluster first.

Half-way through the second run, the demo kills the leader's process with SIGKILL. The other nodes
elect a new leader, while the writer keeps posting. The demo then asks those nodes for the
registrations that the cluster has acknowledged, and counts each missing one as a lost write.

Everything runs on this machine, with emulated delays between regions: the nodes, the datastore, and
a queue in place of a message broker.

\b
Times in the result:
  consistency window  from the notification to the arrival of the post, if
                      the notification arrived first
  replication lag     from the acknowledged write to the arrival of the post
                      in the reader's region
  extra wait          how long the reader still waited after both post and
                      notification had arrived
  failover            from the kill until the cluster has acknowledged a
                      new write
  delay of timers     how late timers fire on this machine. Above 10 ms, it
                      is too busy for meaningful times, and the demo says so

The replication lag is an input of the demo, and it determines the share of inconsistent reads
without Rendezvous.

Exit status 0: the first run had inconsistent reads, the second run had none, and there were no
lost writes, timeouts or errors. Otherwise the exit status is 1.
"""
DEMO_EPILOG = examples(
    "rendezvous demo",
    "rendezvous demo --posts 200 --lag-median-ms 500 --json result.json",
)


@click.command(help=HELP, epilog=DEMO_EPILOG)
@region_options
@load_options(rate=DEFAULT_RATE_PER_S, runs=2)
@click.option(
    "--datastore",
    type=click.Choice(DATASTORES),
    default="embedded",
    show_default=True,
    help="embedded: an SQLite file per region. dynamodb: the emulator moto. The others: a real"
    " server and its replica; they need redis-server, PostgreSQL, MariaDB, mongod or SeaweedFS.",
)
@click.option(
    "--lag-p99-ms",
    type=click.FloatRange(0, 120_000, min_open=True),
    metavar="MS",
    help="99th percentile of the replication lag in milliseconds.  [default: 2.5 times the median;"
    " with a real server, the median]",
)
@click.option(
    "--json",
    "json_path",
    type=click.Path(dir_okay=False, writable=True, path_type=Path),
    help="Write the settings, the results and the times of each post to this file.",
)
@click.option(
    "--plot",
    "plot_path",
    type=click.Path(dir_okay=False, writable=True, path_type=Path),
    default=DEFAULT_PLOT,
    show_default=True,
    help="Write a plot of the results to this PNG file.",
)
@click.option("--no-rendezvous", is_flag=True, help="Only do the run without Rendezvous.")
@click.option("--no-kill", is_flag=True, help="Do not kill the leader.")
@output_options
@click.pass_context
def demo(
    ctx: click.Context,
    /,
    *,
    regions: tuple[str, ...],
    rtt_ms: str,
    posts: int,
    rate: float,
    datastore: str,
    lag_median_ms: float,
    lag_p99_ms: float | None,
    seed: int,
    json_path: Path | None,
    plot_path: Path,
    no_rendezvous: bool,
    no_kill: bool = False,
) -> None:
    """Runs the demo and prints, saves and plots the results. Users see `HELP`."""
    session = session_of(ctx)
    if lag_p99_ms is None:
        lag_p99_ms = lag_median_ms * (P99_PER_MEDIAN if datastore == "embedded" else 1.0)
    if lag_p99_ms < lag_median_ms:
        raise click.BadParameter(
            f"must be at least the median, {lag_median_ms:g} ms", param_hint="--lag-p99-ms"
        )
    settings = DemoSettings(
        regions=regions,
        latencies=latencies_of(rtt_ms, regions),
        posts=posts,
        rate_per_s=rate,
        datastore=datastore,
        lag_median_ms=lag_median_ms,
        lag_p99_ms=lag_p99_ms,
        seed=seed,
        with_rendezvous=not no_rendezvous,
        kills_leader=not no_kill,
    )
    # The monitors run in this process, and would warn of every retry that the kill causes.
    configure_logs(level="warning" if no_kill else "error", style="console")
    report = run_in_directory(
        session,
        lambda directory, progress: run_demo(settings, directory=directory, progress=progress),
        next_step="fix this error, or use --datastore embedded, which needs no other program",
        # This loop also carries the monitors and all links, which would have their own machines.
        loop_factory=uvloop.new_event_loop,
    )
    _publish(session, report, json_path=json_path, plot_path=plot_path)
    for problem in report.problems:
        click.echo(f"failed: {problem}", err=True)
    session.note(_conclusion(report))
    if report.problems:
        ctx.exit(ExitCode.FAILED)


def _publish(
    session: Session, report: DemoReport, *, json_path: Path | None, plot_path: Path
) -> None:
    versions = installed_versions()
    for event in report.events:
        if report.failover is None or event.node != report.failover.killed_node:
            session.note(f"node {event.node} {EVENT_TEXTS[event.change]} ({event.detail})")
    session.print_answer(
        report_fields(report, versions=versions, raw=False), comparison_table(report)
    )
    for warning in report.warnings:
        click.echo(f"warning: {warning} Run the demo again on a quiet machine.", err=True)
    if session.format is OutputFormat.TABLE and report.with_rendezvous is not None:
        session.note(f"The leader was in region {report.leader_region}.")
        if failover := report.failover:
            session.note(
                f"Half-way, the demo killed the leader {failover.killed_node} with SIGKILL,"
                f" and {failover.new_leader} took over."
            )
    if json_path is not None:
        text = json.dumps(report_fields(report, versions=versions), indent=1)
        json_path.write_text(text + "\n", encoding="utf-8")
        session.note(f"Results and times of each post: {json_path}")
    if find_spec("matplotlib") is None:
        session.note(f"No plot, because matplotlib is not installed:\n{install_command('demo')}")
        return
    plot_demo(report, plot_path)
    session.note(f"Plot: {plot_path}")


def _conclusion(report: DemoReport) -> str:
    """Returns the result in one sentence."""
    first = report.without_rendezvous.summary
    text = f"{first.inconsistent:,} of {first.posts:,} reads were stale without Rendezvous"
    if report.with_rendezvous is not None:
        second = report.with_rendezvous.summary
        text += f", and {second.inconsistent:,} of {second.posts:,} with it"
    if failover := report.failover:
        text += (
            f"; the cluster replaced its killed leader in {failover.failover_ms:,.0f} ms"
            f" and lost {len(failover.lost_writes):,} of {failover.checked_writes:,} writes"
        )
    return f"{'The demo failed for the reasons above' if report.problems else 'Result'}: {text}."


def comparison_table(report: DemoReport) -> Table:
    """Returns a table with one row per measure and one column per run."""
    runs = [report.without_rendezvous.summary]
    headings = ["measure", "without Rendezvous"]
    if report.with_rendezvous is not None:
        runs.append(report.with_rendezvous.summary)
        headings.append("with Rendezvous")
    rows = tuple((label, *(cell(run) for run in runs)) for label, cell in _MEASURES)
    if failover := report.failover:
        rows += (
            ("failover after a kill of the leader", "", f"{failover.failover_ms:.0f} ms"),
            ("lost writes", "", f"{len(failover.lost_writes)} of {failover.checked_writes}"),
            ("stale reads after the kill", "", f"{failover.stale_reads} of {failover.reads}"),
        )
    settings = report.settings
    title = (
        f"{settings.datastore} store, written in {settings.writer_region}, "
        f"read in {settings.reader_region}, seed {settings.seed}"
    )
    return Table(tuple(headings), rows, title=title)


_MEASURES: tuple[tuple[str, Callable[[RunSummary], str]], ...] = (
    ("posts", lambda run: f"{run.posts} at {run.rate_per_s:.0f}/s"),
    (
        "inconsistent reads",
        lambda run: f"{run.inconsistent} ({run.inconsistent_share * 100:.1f} %)",
    ),
    ("prevented inconsistent reads", lambda run: str(run.prevented)),
    ("timeouts", lambda run: str(run.timed_out)),
    ("errors", lambda run: str(len(run.errors))),
    ("consistency window p50/p95/p99", lambda run: _p50_p95_p99(run.consistency_window_ms)),
    ("replication lag p50/p95/p99", lambda run: _p50_p95_p99(run.replication_lag_ms)),
    ("extra wait p50/mean/p99", lambda run: _p50_mean_p99(run.added_ms)),
    ("registration, during the write p50/p95/p99", lambda run: _p50_p95_p99(run.registration_ms)),
    ("delay of timers on this machine p50/p95/p99", lambda run: _p50_p95_p99(run.timer_delay_ms)),
)


def _p50_p95_p99(distribution: Distribution | None) -> str:
    if distribution is None:
        return ""
    return f"{distribution.p50:.1f} / {distribution.p95:.1f} / {distribution.p99:.1f} ms"


def _p50_mean_p99(distribution: Distribution | None) -> str:
    if distribution is None:
        return ""
    return f"{distribution.p50:.1f} / {distribution.mean:.1f} / {distribution.p99:.1f} ms"
