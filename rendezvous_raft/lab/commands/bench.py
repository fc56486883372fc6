"""`rendezvous bench`: measures what Rendezvous adds to real datastores.

The benchmarks of the cluster itself are in `cluster.py`.
"""

from __future__ import annotations

import functools
import itertools
import shutil
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import click
from click.core import ParameterSource

from rendezvous_raft.base.observability.logs import configure_logs
from rendezvous_raft.base.system.installation import install_command, installed_versions
from rendezvous_raft.lab.channels import CHANNELS
from rendezvous_raft.lab.commands import cluster as bench_cluster
from rendezvous_raft.lab.commands.trials import (
    latencies_of,
    load_options,
    region_options,
    run_in_directory,
)
from rendezvous_raft.lab.demo_report import find_warnings
from rendezvous_raft.lab.interpreter import describe_interpreter
from rendezvous_raft.lab.post_notification import (
    BenchmarkSettings,
    CombinationReport,
    Fault,
    find_obstacle,
    measure,
)
from rendezvous_raft.lab.post_notification_plots import draw_plots
from rendezvous_raft.lab.post_notification_report import (
    SYSTEMS,
    BenchmarkDirectory,
    caption,
    label,
    load_rounds,
    pool,
    result_fields,
    save,
    save_results,
    why_missing,
)
from rendezvous_raft.lab.run_files import CHANNEL_ALIASES, DATASTORE_ALIASES
from rendezvous_raft.lab.stores.geo import POSTS_MAX
from rendezvous_raft.lab.traces import RunSummary
from rendezvous_raft.lab.trial import LINKED_DATASTORES, Mode, Progress
from rendezvous_raft.lab.workload import Load
from rendezvous_raft.operations.cli.invocation import confirm, fail, output_options, session_of
from rendezvous_raft.operations.cli.output import OutputFormat, Table
from rendezvous_raft.operations.cli.parameters import examples
from rendezvous_raft.operations.cli.session import ExitCode, Session

BODY_BYTES_MAX = 16 * 2**20
RUNS = 10
"""Upper bound for the runs of one combination. They share a datastore, which limits their posts."""
DEFAULT_OUTPUT = Path("rendezvous-bench")
ORIGINAL_DATASTORES = ("redis", "mysql", "s3", "dynamodb")
ORIGINAL_CHANNELS = ("sns", "mq", "dynamodb-stream")
REGION_ALIASES = {"sg": "ap"}
ORIGINAL_BODY_BYTES = {
    **dict.fromkeys(LINKED_DATASTORES, 1_000_000),
    "dynamodb": 350_000,
    "redis": 2_870_000,
}
"""Size of a post in the original benchmark. In Redis, it stores the text that Python prints for
1,000,000 random bytes."""


@click.group(commands=bench_cluster.COMMANDS)
def bench() -> None:
    """Measure a cluster, and what it adds to real datastores."""


class AliasChoice(click.Choice[str]):
    """A choice that also accepts the names of the original benchmark."""

    def __init__(self, choices: Sequence[str], aliases: Mapping[str, str]) -> None:
        super().__init__(choices)
        self._aliases = aliases

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> str:
        """Replaces an alias, and checks the value."""
        return super().convert(self._aliases.get(str(value).lower(), value), param, ctx)


def _region(_ctx: click.Context, _param: click.Parameter, name: str | None) -> str | None:
    return REGION_ALIASES.get(name, name) if name else None


_OPTIONS = (
    click.option(
        "-ps",
        "--post-storage",
        "datastores",
        type=AliasChoice(LINKED_DATASTORES, DATASTORE_ALIASES),
        multiple=True,
        help=f"Datastore for the posts. Repeatable.  [default: {', '.join(ORIGINAL_DATASTORES)}]",
    ),
    click.option(
        "-ns",
        "--notification-storage",
        "channels",
        type=AliasChoice(CHANNELS, CHANNEL_ALIASES),
        multiple=True,
        help="Channel for the notifications. Repeatable. `queue` is a stand-in in this process."
        f"  [default: {', '.join(ORIGINAL_CHANNELS)}]",
    ),
    click.option(
        "--all",
        "all_combinations",
        is_flag=True,
        help="Measure every datastore with every channel except `queue`.",
    ),
    click.option("-w", "--writer", callback=_region, metavar="NAME", help="The writer's region."),
    click.option("-r", "--reader", callback=_region, metavar="NAME", help="The reader's region."),
    region_options,
    load_options(rate=50.0, runs=RUNS),
    click.option(
        "--body-bytes",
        type=click.IntRange(0, BODY_BYTES_MAX),
        default=10_000,
        show_default=True,
        metavar="N",
        help="Size of a post.",
    ),
    click.option(
        "--payload",
        type=click.Choice(("original",)),
        help="Write posts as large as those of the original benchmark: 1 MB, but 0.35 MB in"
        " DynamoDB and 2.9 MB in Redis. Also lower the --rate.",
    ),
    click.option(
        "-d",
        "--delay",
        "--delay-ms",
        "delay_ms",
        type=click.FloatRange(0, 60_000),
        default=0.0,
        show_default=True,
        metavar="MS",
        help="Time that the writer waits before it publishes the notification.",
    ),
    click.option(
        "-rv",
        "--rendezvous",
        is_flag=True,
        expose_value=False,
        help="Accepted, but not needed: there is always a run with the cluster.",
    ),
    click.option(
        "--standalone/--no-standalone",
        "-ant",
        default=True,
        show_default=True,
        help="Add a run with instrumented drivers and no cluster, which is Antipode's design. S3"
        " and DynamoDB need a cluster, and have no such run.",
    ),
    click.option(
        "-ncc",
        "--calls-only",
        is_flag=True,
        help="Add a run that makes all calls to the cluster, but does not wait for the post.",
    ),
    click.option(
        "--sweep",
        is_flag=True,
        help="Add runs without Rendezvous that delay the notifications up to twice the lag.",
    ),
    click.option(
        "--fault",
        type=click.Choice([fault.value for fault in Fault]),
        help="In the middle of the run with the cluster, kill the reader's monitor, the"
        " writer's node or the reader's datastore, and restart it. Or cut off the writer's region"
        " for 5 s.",
    ),
)

_directory_option = click.option(
    "--output-dir",
    type=click.Path(file_okay=False, path_type=Path),
    default=DEFAULT_OUTPUT,
    show_default=True,
    help="Each benchmark gets a numbered directory in this one. Later commands use the latest.",
)


def _combinations(
    *,
    datastores: Sequence[str],
    channels: Sequence[str],
    all_combinations: bool,
    writer: str | None,
    reader: str | None,
    regions: Sequence[str],
    rtt_ms: str,
    posts: int,
    rate: float,
    lag_median_ms: float,
    seed: int,
    body_bytes: int,
    payload: str | None,
    delay_ms: float,
    calls_only: bool,
    sweep: bool,
    fault: str | None,
    standalone: bool = True,  # earlier versions have saved options without it
) -> list[BenchmarkSettings]:
    """Returns what to measure, one combination after the other.

    Raises:
        click.BadParameter: The value of an option is invalid.
    """
    regions = _with_roles(regions, writer=writer, reader=reader)
    every_channel = [name for name in CHANNELS if name != "queue"]
    chosen = (
        dict.fromkeys(datastores)
        or (LINKED_DATASTORES if all_combinations else ORIGINAL_DATASTORES),
        dict.fromkeys(channels) or (every_channel if all_combinations else ORIGINAL_CHANNELS),
    )
    load = Load(posts=posts, rate_per_s=rate, seed=seed, delay_s=delay_ms / 1_000)
    latencies = latencies_of(rtt_ms, tuple(regions))
    own, *others = regions
    if fault == Fault.REGION.value and not all(latencies.rtt_ms(own, other) for other in others):
        raise click.BadParameter(
            f"--fault region cuts the emulated links of {own}, and there is none for 0 ms",
            param_hint="--rtt-ms",
        )
    sizes = ORIGINAL_BODY_BYTES if payload else dict.fromkeys(LINKED_DATASTORES, body_bytes)
    is_chosen = {Mode.STANDALONE: standalone, Mode.CALLS_ONLY: calls_only}
    settings = BenchmarkSettings(
        regions=tuple(regions),
        latencies=latencies,
        datastore="",
        lag_median_ms=lag_median_ms,
        lag_p99_ms=lag_median_ms,
        seed=seed,
        load=load,
        modes=tuple(mode for mode in Mode if is_chosen.get(mode, True)),
        sweep=sweep,
        fault=Fault(fault) if fault else None,
    )
    return [
        replace(
            settings,
            datastore=datastore,
            channel=channel,
            load=replace(load, body_bytes=sizes[datastore]),
        )
        for datastore, channel in itertools.product(*chosen)
    ]


def _with_roles(regions: Sequence[str], *, writer: str | None, reader: str | None) -> Sequence[str]:
    """Returns as many regions as were given, the writer's and the reader's first."""
    writer = writer or next(name for name in regions if name != reader)
    reader = reader or next((name for name in regions if name != writer), writer)
    if writer == reader:
        raise click.BadParameter("writer and reader need different regions", param_hint="--reader")
    others = [name for name in regions if name not in {writer, reader}]
    return (writer, reader, *others[: len(regions) - 2])


HELP = """Compare no protection, standalone and the cluster.

A writer in one region writes posts to a datastore and publishes a notification for each. A reader
in another region reads the post once. Without protection it reads at once. Standalone, the
instrumented read waits until its own connection shows the marker of the post. With the cluster, the
reader first waits at a node.

All servers, nodes and monitors are child processes on this machine, with emulated delays between
regions. So the replication lag is an input. Together with the speed of the notifications, it
determines the share of missed reads without Rendezvous.

Without a command, it measures one round and shows the results, like `run-all`. The other commands
do this step by step, like those of the original benchmark.

\b
Columns of the result:
  missed  reads that found no post: without protection, standalone, and with
          the cluster. Any of the last two is a failure
  lag     from the acknowledged write to the arrival of the post in the
          reader's region, median
  added   how long the reader still waited after both post and notification
          had arrived, mean and 99th percentile. Standalone, it includes the
          read

Exit status 0: no read after a wait was stale, nothing timed out or failed, and all branches were
closed in the end. Otherwise the exit status is 1.
"""
EPILOG = examples(
    "rendezvous bench post-notification -ps redis -ns redis-stream",
    "rendezvous bench post-notification -ps redis -ns queue --posts 200 --sweep",
    "rendezvous bench post-notification -ps postgres -ns sns --fault node",
)

_Command = Callable[..., None]


def _measuring(command: _Command) -> _Command:
    """Adds the options that say what to measure. The command gets them as one argument."""

    @functools.wraps(command)
    def with_options(*, output_dir: Path, **options: object) -> None:
        command(options, output_dir)

    for option in reversed((*_OPTIONS, _directory_option, output_options)):
        with_options = option(with_options)
    return with_options


@bench.group("post-notification", help=HELP, epilog=EPILOG, invoke_without_command=True)
@_measuring
@click.pass_context
def post_notification(ctx: click.Context, options: Mapping[str, Any], output_dir: Path, /) -> None:
    """Runs `run-all` if there is no command. Users see `HELP`."""
    if ctx.invoked_subcommand is None:
        _run_all(ctx, options, output_dir)
        return
    for name in ctx.params:
        if ctx.get_parameter_source(name) is ParameterSource.COMMANDLINE:
            raise click.UsageError(f"put the options after '{ctx.invoked_subcommand}'", ctx)


@post_notification.command(
    "run-all", epilog=examples("rendezvous bench post-notification run-all -ps redis -ns sns")
)
@_measuring
@click.pass_context
def run_all(ctx: click.Context, options: Mapping[str, Any], output_dir: Path, /) -> None:
    """Measure one round of a new benchmark, and show the results."""
    _run_all(ctx, options, output_dir)


def _run_all(ctx: click.Context, options: Mapping[str, Any], output_dir: Path) -> None:
    session = session_of(ctx)
    combinations = _combinations(**options)
    with _explaining(session):
        directory = BenchmarkDirectory.create(output_dir, options)
        _measure(session, directory, combinations)
        _gather(ctx, directory, tag="")


@post_notification.command(
    epilog=examples("rendezvous bench post-notification build -ps cache -ns sns -w eu -r us -rv")
)
@_measuring
@click.pass_context
def build(ctx: click.Context, options: Mapping[str, Any], output_dir: Path, /) -> None:
    """Save the options of a new benchmark, if everything that it needs is installed.

    Starts each datastore and each channel once to find out, and stops them again.
    """
    session = session_of(ctx)
    combinations = _combinations(**options)
    datastores = list(dict.fromkeys(one.datastore for one in combinations))
    channels = list(dict.fromkeys(one.channel for one in combinations))
    pairs = [
        (datastores[number % len(datastores)], channels[number % len(channels)])
        for number in range(max(len(datastores), len(channels)))
    ]

    async def check(directory: Path, progress: Progress) -> list[str]:
        found = []
        for number, (datastore, channel) in enumerate(pairs):
            own = directory / str(number)
            own.mkdir(mode=0o700)
            settings = replace(combinations[0], datastore=datastore, channel=channel)
            found.append(await find_obstacle(settings, directory=own, progress=progress))
        return [obstacle for obstacle in found if obstacle]

    obstacles = run_in_directory(session, check, next_step="free disk space for temporary files")
    if obstacles:
        raise fail(
            session,
            "; ".join(dict.fromkeys(obstacles)),
            next_step="install what is missing, or choose others with -ps and -ns",
            exit_code=ExitCode.FAILED,
        )
    with _explaining(session):
        directory = BenchmarkDirectory.create(output_dir, options)
    session.note(f"Saved in {directory.path}. Next: rendezvous bench post-notification run")


@post_notification.command(epilog=examples("rendezvous bench post-notification run -r 1000"))
@click.option(
    "-r",
    "--requests",
    "posts",
    type=click.IntRange(1, POSTS_MAX // RUNS),
    metavar="N",
    help="Number of posts in each run.  [default: the --posts of `build`]",
)
@_directory_option
@output_options
@click.pass_context
def run(ctx: click.Context, /, *, posts: int | None, output_dir: Path) -> None:
    """Measure one more round with the options of `build`."""
    session = session_of(ctx)
    with _explaining(session):
        directory = _find(output_dir)
        options = {**directory.options, **({"posts": posts} if posts else {})}
        reports = _measure(session, directory, _combinations(**options))
    session.note(f"Saved in {directory.path}. Next: rendezvous bench post-notification gather")
    _end(ctx, reports)


@post_notification.command(epilog=examples("rendezvous bench post-notification gather -t first"))
@click.option("-t", "--tag", default="", metavar="TEXT", help="A name for the results.")
@_directory_option
@output_options
@click.pass_context
def gather(ctx: click.Context, /, *, tag: str, output_dir: Path) -> None:
    """Print and plot the results of all rounds."""
    with _explaining(session_of(ctx)):
        _gather(ctx, _find(output_dir), tag=tag)


@post_notification.command(epilog=examples("rendezvous bench post-notification clean --strong"))
@click.option("-s", "--strong", is_flag=True, help="Remove the options of `build` too.")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@_directory_option
@output_options
@click.pass_context
def clean(ctx: click.Context, /, *, strong: bool, yes: bool, output_dir: Path) -> None:
    """Remove the rounds and results of the last benchmark.

    There are no servers to remove: each command stops its own.
    """
    session = session_of(ctx)
    with _explaining(session):
        directory = _find(output_dir)
        found = [*directory.rounds, *directory.results]
        if found and not yes:
            confirm(session, f"Remove {len(directory.rounds)} rounds from {directory.path}?")
        for path in [directory.path] if strong else found:
            shutil.rmtree(path) if path.is_dir() else path.unlink()
    session.note(f"{directory.path} has been {'removed' if strong else 'emptied'}.")


@contextmanager
def _explaining(session: Session) -> Iterator[None]:
    """Ends the command with a message if a file of the benchmark cannot be read or written."""
    try:
        yield
    except OSError as error:
        raise fail(
            session,
            str(error),
            next_step="choose another --output-dir",
            exit_code=ExitCode.FAILED,
            effect="files of the benchmark may be incomplete",
        ) from None


def _find(output_dir: Path) -> BenchmarkDirectory:
    directory = BenchmarkDirectory.find(output_dir)
    if directory is None:
        raise click.UsageError(
            f"{output_dir} has no benchmark; create one with 'rendezvous bench post-notification"
            " build'"
        )
    return directory


def _measure(
    session: Session, directory: BenchmarkDirectory, combinations: Sequence[BenchmarkSettings]
) -> list[CombinationReport]:
    """Measures a new round, and saves each combination as soon as it is complete."""
    configure_logs(level="error", style="console")
    round_path = directory.create_round(versions=installed_versions())
    reports: list[CombinationReport] = []

    async def measure_all(temporary: Path, progress: Progress) -> None:
        for number, settings in enumerate(combinations):
            own = temporary / str(number)
            own.mkdir(mode=0o700)
            report = await measure(settings, directory=own, progress=progress)
            save(report, round_path)
            reports.append(report)

    def saved() -> str:
        if not reports:
            return "No results were saved."
        return (
            f"{len(reports)} of {len(combinations)} combinations are saved in {round_path}."
            " To see them: rendezvous bench post-notification gather"
        )

    next_step = "free disk space, or choose another --output-dir"
    run_in_directory(session, measure_all, next_step=next_step, saved=saved)
    session.note(f"Measured on {describe_interpreter()}.")
    return reports


def _gather(ctx: click.Context, directory: BenchmarkDirectory, *, tag: str) -> None:
    """Computes the results of all rounds, and prints, saves and plots them."""
    session = session_of(ctx)
    rounds = [load_rounds(directory, one) for one in _combinations(**directory.options)]
    reports = [pool(found) for found in rounds if found]
    if not reports:
        raise click.UsageError(
            f"{directory.path} has no results yet; measure with 'rendezvous bench"
            " post-notification run'"
        )
    runs = [run.summary for report in reports for run in report.runs.values()]
    warnings = (*find_warnings(runs), *filter(None, map(_unpredicted, reports)))
    fields = {**result_fields(directory, reports, tag=tag), "warnings": warnings}
    save_results(directory, fields)
    session.print_answer(fields, result_table(reports))
    if session.format is OutputFormat.TABLE:
        session.note("The missed reads without Rendezvous follow from the configured delays.")
    for warning in warnings:
        click.echo(f"warning: {warning}", err=True)
    if find_spec("matplotlib") is None:
        session.note(f"No plots, because matplotlib is not installed:\n{install_command('demo')}")
    else:
        below = " ".join((caption(directory, reports, tag=tag), *warnings))
        draw_plots(reports, directory.path, caption=below)
    session.note(f"All results: {directory.path}")
    _end(ctx, reports)


def _unpredicted(report: CombinationReport) -> str:
    """Returns a warning if the sweep did not find what the configured delays predict."""
    if report.follows_prediction:
        return ""
    found = report.threshold_ms
    return (
        f"{_title(report)}: reads without Rendezvous should begin to succeed when notifications"
        f" are {report.predicted_ms:.0f} ms late, but"
        f" {'never did' if found is None else f'did at {found:.0f} ms'}."
    )


def _title(report: CombinationReport) -> str:
    return f"{report.settings.datastore} with {report.settings.channel}"


def _end(ctx: click.Context, reports: Sequence[CombinationReport]) -> None:
    """Prints why combinations failed, and ends the command with status 1 if one did."""
    for report in reports:
        for problem in report.problems:
            click.echo(f"failed: {_title(report)}: {problem}", err=True)
    if any(report.problems for report in reports):
        ctx.exit(ExitCode.FAILED)


def result_table(reports: Sequence[CombinationReport]) -> Table:
    """Returns a table with one row per combination."""
    headings = (
        *("datastore", "notifications", "missed without", "missed standalone", "missed cluster"),
        *("timed out", "errors", "lag", "added standalone", "added cluster"),
    )
    return Table(headings, tuple(_row(report) for report in reports))


def _row(report: CombinationReport) -> tuple[str, ...]:
    names = (label(report.settings.datastore), label(report.settings.channel))
    if not report.runs:
        return (*names, *[""] * 8)
    runs = {mode: run.summary for mode, run in report.runs.items() if mode in SYSTEMS}
    lag = runs[Mode.RENDEZVOUS].replication_lag_ms
    return (
        *names,
        *(_missed(runs[mode]) if mode in runs else why_missing(report) for mode in SYSTEMS),
        str(sum(run.timed_out for run in runs.values())),
        str(sum(len(run.errors) for run in runs.values())),
        f"{lag.p50:.1f} ms" if lag else "",
        _added(runs.get(Mode.STANDALONE)),
        _added(runs[Mode.RENDEZVOUS]),
    )


def _missed(summary: RunSummary) -> str:
    return f"{summary.inconsistent} of {summary.posts}"


def _added(summary: RunSummary | None) -> str:
    added = summary.added_ms if summary else None
    return f"{added.mean:.1f}, p99 {added.p99:.1f} ms" if added else ""
