"""`rendezvous init`: writes the rules for a replicated database, and the monitors' settings."""
# ruff: noqa: PLC0415 - only the settings for a cluster need the extra `monitor`

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from pathlib import Path

import click

from rendezvous_raft.admin.failures import Cause, OperationFailed
from rendezvous_raft.admin.rules import plan_rules
from rendezvous_raft.admin.servers import parse_servers
from rendezvous_raft.admin.standalone import SetUp, add_to, set_up
from rendezvous_raft.cli.output import Table
from rendezvous_raft.cli.session import (
    Session,
    examples,
    reported,
    session_of,
    shared_options,
)
from rendezvous_raft.instrument.automatic import RULES_FILE
from rendezvous_raft.settings.datastores import MONITOR_FILE


@click.command(
    epilog=examples(
        "rendezvous init --standalone --apply-schema postgresql://app@db/shop",
        "rendezvous init postgresql://app@db/shop postgresql://app@replica/shop --apply-schema",
        "rendezvous init eu=redis://10.0.1.21 us=redis://10.0.2.21 --service sessions",
        more="Run it once for each database. It adds to files that exist, and replaces nothing.",
    )
)
@click.argument("primary", metavar="[REGION=]PRIMARY_URL")
@click.argument("replicas", nargs=-1, metavar="[[REGION=]REPLICA_URL...]")
@click.option(
    "--standalone",
    is_flag=True,
    help="Use no cluster, and write only the rules. The URL of the primary is enough.",
)
@click.option("--service", metavar="NAME", help="Name of the service.  [default: the database's]")
@click.option(
    "--server",
    "patterns",
    multiple=True,
    metavar="HOST:PORT/DATABASE",
    help="The servers as the application addresses them, with * and ?. Repeatable.  [default: any"
    " server with a database of this name; for Redis with replicas, the URLs]",
)
@click.option(
    "--apply-schema",
    is_flag=True,
    help="Also create the table or index of the markers on the primary. Without this, the command"
    " connects to nothing.",
)
@click.option(
    "--cookie",
    is_flag=True,
    expose_value=False,
    help="Has no effect: new rules turn on the browser cookie.",
)
@shared_options
@click.pass_context
def init(
    ctx: click.Context,
    /,
    *,
    primary: str,
    replicas: tuple[str, ...],
    service: str | None,
    patterns: tuple[str, ...],
    apply_schema: bool,
    standalone: bool,
) -> None:
    """Write the rules for a database and its replicas, and the settings of their monitors.

    The database is PostgreSQL, MySQL, MariaDB, Redis or MongoDB. For a cluster, give every replica
    that the application reads. A replica without a region is in that of the primary, by default
    `local`.

    The files are rendezvous-rules.toml and, unless with --standalone, rendezvous-monitor.toml, in
    the current directory.
    """
    session = session_of(ctx)
    if not standalone and not replicas:
        raise click.UsageError("a cluster needs each REPLICA_URL; to use none, add --standalone")
    urls = (primary, *replicas)
    with reported(session):
        if standalone:
            done = set_up(urls, service=service, patterns=patterns, apply_schema=apply_schema)
        else:
            done = _set_up_cluster(session, urls, service, patterns, apply_schema=apply_schema)
    rows = tuple(done.changes.items())
    text = [f"{name}: {change}" for name, change in rows]
    session.print_answer(done.changes, Table(("file", "change"), rows), text=text)
    for note in done.notes:
        session.note(note)


def _set_up_cluster(
    session: Session,
    urls: Sequence[str],
    service: str | None,
    patterns: Sequence[str],
    *,
    apply_schema: bool,
) -> SetUp:
    from pydantic import ValidationError

    from rendezvous_raft.admin.monitors import check_endpoints, plan_monitors
    from rendezvous_raft.cli.marker_table import PRIMARIES, finish
    from rendezvous_raft.cli.monitor import usable_settings
    from rendezvous_raft.settings.loader import describe_faults

    rules, monitors = Path(RULES_FILE), Path(MONITOR_FILE)
    files = {name: file for name, file in dataclasses.asdict(session.tls).items() if file}
    connection = {"endpoints": list(session.endpoint_list), **files}
    try:
        servers = parse_servers(urls)
        plan = plan_rules(rules, servers, standalone=False, service=service, patterns=patterns)
        config, watches = plan_monitors(monitors, plan.service, servers, connection)
    except ValueError as error:
        faults = describe_faults(error) if isinstance(error, ValidationError) else [str(error)]
        raise OperationFailed("; ".join(faults), cause=Cause.USAGE) from None
    with usable_settings(session):
        finish(session, check_endpoints(config))
    primary, notes = PRIMARIES[servers[0].kind](servers[0].url), list(plan.notes)
    if apply_schema and (warning := finish(session, primary.prepare())):
        notes.append(warning)
    changes = {
        MONITOR_FILE: add_to(monitors, watches, mode=0o600),  # it has passwords
        RULES_FILE: add_to(rules, plan.addition),
    }
    if watches and monitors.stat().st_mode & 0o004:
        notes.append(f"everybody can read the passwords in {monitors}; run: chmod o-r {monitors}")
    steps = [f"Keep {monitors} out of version control. Next:"]
    if primary.definition() and not apply_schema:
        steps.append("  # the markers need a place: run this command again with --apply-schema")
    steps += [
        f"  rendezvous dev --monitors {monitors}  # keep it running",
        "  rendezvous doctor",
        "  rendezvous run python app.py",
    ]
    return SetUp(changes, (*notes, "\n".join(steps)))
