"""`rendezvous doctor`: checks the rules, and sends a marker along the path of a write."""
# ruff: noqa: PLC0415 - only the checks of a cluster need the extra `monitor`

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import click
from click.core import ParameterSource

from rendezvous_raft.admin.findings import Finding, as_lines
from rendezvous_raft.admin.rules import is_standalone
from rendezvous_raft.admin.servers import parse_servers
from rendezvous_raft.admin.standalone import diagnose
from rendezvous_raft.cli.options import DURATION
from rendezvous_raft.cli.output import Table
from rendezvous_raft.cli.session import (
    ExitCode,
    Session,
    examples,
    fail,
    run,
    session_of,
    shared_options,
)
from rendezvous_raft.instrument.automatic import RULES_FILE, RULES_VARIABLE
from rendezvous_raft.settings.datastores import MONITOR_FILE

_FILE = click.Path(dir_okay=False, path_type=Path)


@click.command(
    epilog=examples(
        'rendezvous doctor "$PRIMARY_URL" "$REPLICA_URL"',
        "rendezvous doctor",
        'rendezvous doctor -c monitor.toml --primary "shop=$DATABASE_URL" --region us',
        more="Exit status 0: no check has failed. Otherwise the exit status is 1.",
    )
)
@click.argument("urls", nargs=-1, metavar="[PRIMARY_URL [REPLICA_URL...]]")
@click.option(
    "-c",
    "--config",
    type=_FILE,
    default=MONITOR_FILE,
    show_default=True,
    help="Monitors' settings.",
)
@click.option(
    "--rules",
    type=_FILE,
    envvar=RULES_VARIABLE,
    help=f"Rules of the application.  [default: {RULES_FILE}, if it exists]",
)
@click.option(
    "--primary",
    "primaries",
    multiple=True,
    metavar="[SERVICE=]URL",
    help="Where to write the marker, as the user of the application. Repeatable."
    "  [default: primary_url in the monitors' settings]",
)
@click.option(
    "--region", envvar="RENDEZVOUS_REGION", metavar="NAME", help="Region of the application."
)
@click.option(
    "--timeout",
    type=DURATION,
    default=10.0,
    help="Time for the cluster, for each replica, and for each monitor.  [default: 10s]",
)
@shared_options
@click.pass_context
def doctor(
    ctx: click.Context,
    /,
    *,
    urls: tuple[str, ...],
    config: Path,
    rules: Path | None,
    primaries: tuple[str, ...],
    region: str | None,
    timeout: float,
) -> None:
    """Send a marker along the path of a write, and name what is missing.

    Standalone rules name no servers, so give the URLs of the primary and its replicas, with the
    user of the application. The command checks the rules, the table and the rights, and finds a
    marker on every replica.

    With a cluster, the URLs are in the monitors' settings. For each service, the command registers
    a branch, writes its marker on the primary, finds the marker on every replica, and waits until
    the monitors close the branch. It changes no other data. For DynamoDB and S3, whose markers are
    on the data, it only checks access and names.
    """
    session = session_of(ctx)
    file = rules or Path(RULES_FILE)
    has_config = ctx.get_parameter_source("config") is not ParameterSource.DEFAULT
    if not has_config and is_standalone(file, default=bool(urls)):
        findings = _check_standalone(session, file, (*primaries, *urls), timeout)
    elif urls:
        raise click.UsageError(
            f"only standalone rules take URLs; with a cluster, they are in {config} or --primary"
        )
    elif not config.exists():
        raise click.UsageError(f"there is no {config}; run `rendezvous init`, or give --config")
    else:
        from rendezvous_raft.admin.doctor import compare_settings, try_routes
        from rendezvous_raft.cli.monitor import load_settings, usable_settings

        settings = load_settings(session, config, {})
        try:
            findings, routes = compare_settings(rules, settings.watch, primaries, region)
        except ValueError as error:
            raise click.UsageError(str(error)) from None
        with usable_settings(session):
            findings += run(session, lambda: try_routes(settings, routes, timeout), writes=False)
    rows = tuple((one.result, one.subject, one.detail, one.next) for one in findings)
    table = Table(("result", "subject", "detail", "next"), rows)
    session.print_answer(findings, table, lines=findings, text=list(as_lines(findings)))
    if any(one.result == "failed" for one in findings):
        ctx.exit(ExitCode.FAILED)


def _check_standalone(
    session: Session, rules: Path, urls: Sequence[str], timeout_s: float
) -> list[Finding]:
    try:
        servers = parse_servers(urls) if urls else []
    except ValueError as error:
        raise fail(
            session,
            str(error),
            next_step="correct that, and run the command again",
            exit_code=ExitCode.USAGE,
        ) from None
    return diagnose(rules, servers, timeout_s)
