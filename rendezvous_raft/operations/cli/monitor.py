"""`rendezvous monitor`: runs a monitor, with settings from a file or from flags."""

from __future__ import annotations

import dataclasses
import os
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

import click

from rendezvous_raft.base.settings.datastores import DATASTORES, installed_datastores
from rendezvous_raft.base.settings.loader import ConfigError
from rendezvous_raft.monitor.inspection import Finding
from rendezvous_raft.monitor.runner import run_monitor
from rendezvous_raft.monitor.settings import MonitorConfig, WatchConfig, load_monitor_config
from rendezvous_raft.operations.admin.probing import audit_markers, find_branch
from rendezvous_raft.operations.cli.invocation import fail, session_of, shared_options
from rendezvous_raft.operations.cli.invocation import run as run_work
from rendezvous_raft.operations.cli.marker_table import clean, release, schema
from rendezvous_raft.operations.cli.options import CALL_TIMEOUT_S, DURATION, timeout_option
from rendezvous_raft.operations.cli.output import (
    Table,
    duration_text,
    lines_with_problems,
    table_lines,
)
from rendezvous_raft.operations.cli.parameters import examples
from rendezvous_raft.operations.cli.session import ExitCode, Session
from rendezvous_raft.operations.cli.settings import (
    SettingsCommand,
    load,
    log_options,
    print_settings,
    setting_option,
    show_config_option,
)

_T = TypeVar("_T")


@click.group()
def monitor() -> None:
    """Run or troubleshoot a monitor, which closes branches when their data is visible."""


monitor.add_command(schema)
monitor.add_command(clean)
monitor.add_command(release)

RUN_EPILOG = examples(
    "rendezvous monitor run --service post-storage --region us \\",
    "    --datastore redis --endpoint redis://127.0.0.1:6379",
)


@monitor.command(
    epilog=RUN_EPILOG,
    cls=SettingsCommand,
    settings="rendezvous_raft.monitor.settings:MonitorConfig",
)
@click.option(
    "-c",
    "--config",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="Settings file (TOML), for one or more services and regions.",
)
@setting_option("--service", metavar="NAME", help="Service whose branches to watch.")
@setting_option(
    "--region",
    metavar="NAME",
    help="Region to watch. Alone with --config: use only the entries of this region.",
)
@setting_option(
    "--tag", "tags", multiple=True, metavar="TAG", help="Only branches with this tag. Repeatable."
)
@setting_option(
    "--group",
    metavar="NAME",
    help="Share the branches with other monitors of this group. If one stops, the others take over"
    " its part.  [default: handle all branches]",
)
@setting_option(
    "--datastore",
    type=click.Choice(list(installed_datastores())),
    help="Kind of datastore to check. `mysql` includes MariaDB. `embedded` is the store of the"
    " demo.",
)
@setting_option(
    "--endpoint",
    "datastore_endpoints",
    multiple=True,
    metavar="URL",
    help="URL of each replica that serves reads in the region, such as redis://HOST:PORT,"
    " postgresql://USER:PASSWORD@HOST/DATABASE, mongodb://HOST/DATABASE.COLLECTION,"
    " dynamodb://TABLE?region=REGION or s3://BUCKET?region=REGION. Repeatable, also for each table,"
    " bucket or collection of the service.",
)
@setting_option(
    "--path",
    type=click.Path(dir_okay=False, path_type=Path),
    help="With --datastore embedded: SQLite file of the region.",
)
@setting_option(
    "--set",
    "probe_settings",
    multiple=True,
    metavar="NAME=VALUE",
    help="Any other setting of the `probe` table in a settings file, such as primary=true for"
    " postgres, mysql and redis, or strict=true for redis. Repeatable.",
)
@setting_option(
    "--http-address", metavar="HOST:PORT", help="Serve readiness, status and metrics here."
)
@log_options
@show_config_option
@shared_options
@click.pass_context
def run(
    ctx: click.Context,
    /,
    *,
    config: Path | None,
    http_address: str | None,
    log_level: str | None,
    log_format: str | None,
    show_config: bool,
    **flags: object,
) -> None:
    """Run a monitor until it receives SIGTERM or SIGINT (Ctrl-C).

    The monitor looks in the datastore for the data of open branches, and closes each branch in its
    region once its data is visible there.

    Give --config, or --service, --region and --datastore. --endpoints are the Rendezvous nodes, not
    the datastore.
    """
    session = session_of(ctx)
    more = {"http_address": http_address, "log_level": log_level, "log_format": log_format}
    settings = load_settings(session, config, flags, more)
    if show_config:
        print_settings(session, settings)
        return
    with usable_settings(session):
        ctx.exit(run_monitor(settings))


_OF_RUN = {"group", "http_address", "log_level", "log_format", "show_config"}
_WATCH_OPTIONS = [option for option in run.params if option.name not in _OF_RUN]
"""The options that say what to watch, and where the nodes are."""

PROBE_EPILOG = examples(
    "rendezvous monitor probe post-1 -c monitor.toml",
    "rendezvous monitor probe post-1 --service post-storage --region us \\",
    "    --datastore redis --endpoint redis://127.0.0.1:6379",
    more="Exit status 0: the data is visible in the region. Otherwise the exit status is 1.",
)


@monitor.command(params=[*_WATCH_OPTIONS], epilog=PROBE_EPILOG)
@click.argument("branch_id", metavar="BRANCH_ID")
@click.pass_context
def probe(ctx: click.Context, /, *, branch_id: str, config: Path | None, **flags: object) -> None:
    """Check which replicas have a branch's data, using a monitor's settings.

    The command prints for each endpoint whether the branch is visible there. It does not close the
    branch. For DynamoDB, it asks the nodes which item the branch has written. For other datastores,
    it does not connect to a node.
    """
    session = session_of(ctx)
    settings = load_settings(session, config, flags)
    results = _inspect_watches(
        session,
        settings,
        lambda watch: find_branch(
            settings, watch, branch_id, timeout_s=CALL_TIMEOUT_S, note=session.note
        ),
    )
    found = [one for _, rows in results for one in rows]
    table = _table_of(found, "service", "region", "datastore", "endpoint", "result", "problem")
    session.print_answer(found, table, lines=found, text=lines_with_problems(table))
    if not all(is_visible for is_visible, _ in results):
        ctx.exit(ExitCode.FAILED)


AUDIT_HELP = """Compare the open branches with the markers in the datastore.

The command names each replica that applies no changes, such as one whose replay is paused.

Writers store a marker with their data, so that monitors find it. The result says for each
branch what is wrong:

\b
  open, no marker    The write has not arrived, or it never happened.
  open, has marker   A monitor should have closed the branch. Is it running?
  marker only        Usual: a marker stays for days after its branch was
                     closed. But if the branch was never registered, no
                     reader has waited for the write.

Markers do not name their service, so the last kind includes those of all services that share
the datastore. The latest ones are printed, unless anything else is wrong. JSON always has them.
"""
AUDIT_EPILOG = examples(
    "rendezvous monitor audit -c monitor.toml",
    "rendezvous monitor audit -c monitor.toml --older-than 10m -o json",
    more="Exit status 0: no branch has been open for longer than --older-than. Otherwise, or if the"
    " datastore does not answer or a replica has stalled, the exit status is 1.",
)


@monitor.command(params=[*_WATCH_OPTIONS], help=AUDIT_HELP, epilog=AUDIT_EPILOG)
@click.option(
    "--older-than",
    type=DURATION,
    default=60.0,
    help="Ignore branches and markers that are younger.  [default: 1m]",
)
@click.option(
    "--limit",
    type=click.IntRange(1, 100_000),
    default=20,
    show_default=True,
    help="Most branches of each kind to print for a service and region.",
)
@click.option(
    "--markers-max",
    type=click.IntRange(1),
    default=1_000_000,
    show_default=True,
    help="Stop after this number of markers. Reading them takes time, and AWS charges for it.",
)
@timeout_option
@click.pass_context
def audit(
    ctx: click.Context,
    /,
    *,
    config: Path | None,
    older_than: float,
    limit: int,
    markers_max: int,
    timeout: float,
    **flags: object,
) -> None:
    """Compares the open branches with the markers. Users see `AUDIT_HELP`."""
    session = session_of(ctx)
    settings = load_settings(session, config, flags)
    inspect = partial(
        audit_markers,
        settings,
        older_than_s=older_than,
        limit=limit,
        markers_max=markers_max,
        timeout_s=timeout,
        note=session.note,
    )
    audits = _inspect_watches(session, settings, inspect)
    counts = _table_of(audits, *_AUDIT_COUNTS)
    has_failed = any(one["late"] or one["problem"] for one in audits)
    branches = [
        {**one, **branch, "age": duration_text(branch["age_s"]) if branch["age_s"] else ""}
        for one in audits
        for branch in one["branches"]
        if not (has_failed and branch["finding"] is Finding.MARKER_ONLY)
    ]
    details = _table_of(branches, "service", "region", "finding", "age", "branch_id")
    text = [*lines_with_problems(counts), *[""] * bool(branches)]
    session.print_answer(
        audits,
        counts,
        details,
        lines=audits,
        text=[*text, *(table_lines(details) if branches else ())],
    )
    if has_failed:
        ctx.exit(ExitCode.FAILED)


_AUDIT_COUNTS = ("service", "region", "datastore", "open", "late", "markers", "problem")


def _table_of(rows: Sequence[Mapping[str, object]], *columns: str) -> Table:
    """Returns some fields of each row. An unknown value becomes an empty cell."""
    cells = ((row[column] for column in columns) for row in rows)
    texts = (tuple("" if cell is None else str(cell) for cell in row) for row in cells)
    return Table(columns, tuple(texts))


def _inspect_watches(
    session: Session, settings: MonitorConfig, inspect: Callable[[WatchConfig], Awaitable[_T]]
) -> list[_T]:
    """Looks into the datastores of all watches, one after the other."""

    async def work() -> list[_T]:
        return [await inspect(watch) for watch in settings.watch]

    with usable_settings(session):
        return run_work(session, work, writes=False)


@contextmanager
def usable_settings(session: Session) -> Iterator[None]:
    """Ends the command if the probe of a datastore cannot be created."""
    try:
        yield
    except ConfigError as error:
        if error.__cause__ is not None:
            # A driver is not installed. The entry point says which extra has it.
            raise error.__cause__ from None
        raise fail(
            session,
            f"invalid settings: {error}",
            next_step="correct the endpoints of the datastore",
            exit_code=ExitCode.USAGE,
        ) from None


def load_settings(
    session: Session,
    config: Path | None,
    flags: dict[str, object],
    more: Mapping[str, object] | None = None,
) -> MonitorConfig:
    """Returns the settings from the file, the environment and the flags.

    Raises:
        click.UsageError: Neither a file nor the flags say what to watch.
    """
    selects = config is not None and [name for name in flags if flags[name]] == ["region"]
    watch = None if selects else _single_watch(flags)
    if not (config or watch or os.environ.get("RENDEZVOUS_WATCH")):
        raise click.UsageError("give --config FILE, or --service, --region and --datastore")
    shared = {**dataclasses.asdict(session.tls), "endpoints": session.endpoint_list}
    overrides = {
        "watch": None if watch is None else [watch],
        **(more or {}),
        **{field: value for field, value in shared.items() if field in session.flags},
    }
    settings = load(session, load_monitor_config, config, overrides)
    if not selects:
        return settings
    if selected := tuple(one for one in settings.watch if one.region == flags["region"]):
        return settings.model_copy(update={"watch": selected})
    regions = ", ".join(dict.fromkeys(one.region for one in settings.watch))
    raise click.BadParameter(f"{config} has only {regions}", param_hint="--region")


def _single_watch(flags: Mapping[str, Any]) -> dict[str, object] | None:
    """Returns the `watch` table that the flags describe, None if no flag is given.

    Raises:
        click.UsageError: A flag is missing or does not fit the datastore.
    """
    given = {name for name, value in flags.items() if value}
    if not given:
        return None
    missing = {"service", "region", "datastore"} - given
    if missing:
        raise click.UsageError("also give " + ", ".join(f"--{name}" for name in sorted(missing)))
    probe_settings = [text.partition("=") for text in flags["probe_settings"]]
    if not all(is_pair for _, is_pair, _ in probe_settings):
        raise click.UsageError("--set needs NAME=VALUE, for example --set primary=true")
    has_file = flags["datastore"] == "embedded"
    is_wrong = ("path" in given) != has_file or ("datastore_endpoints" in given) == has_file
    if is_wrong and flags["datastore"] in DATASTORES:
        raise click.UsageError(
            "--datastore embedded needs --path FILE, all others need --endpoint URL"
        )
    place = {"path": flags["path"], "endpoints": flags["datastore_endpoints"]}
    return {
        "service": flags["service"],
        "region": flags["region"],
        "tags": flags["tags"],
        "group": flags.get("group") or "",
        "probe": {
            "kind": flags["datastore"],
            **{name: value for name, value in place.items() if value},
            **{name: value for name, _, value in probe_settings},
        },
    }
