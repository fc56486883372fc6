"""`rendezvous init`: writes the rules for a replicated database, and the monitors' settings."""
# ruff: noqa: PLC0415 - only the settings for a cluster need the extra `monitor`

from __future__ import annotations

import click

from rendezvous_raft.admin.standalone import set_up
from rendezvous_raft.cli.output import Table
from rendezvous_raft.cli.session import (
    examples,
    reported,
    session_of,
    shared_options,
)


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
    "--fresh",
    is_flag=True,
    help="Let each request see all that was committed before it began, whoever wrote it. That costs"
    " a round trip to the primary.",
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
    fresh: bool,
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
            done = set_up(
                urls, service=service, patterns=patterns, apply_schema=apply_schema, fresh=fresh
            )
        else:
            from rendezvous_raft.admin.monitors import set_up_cluster
            from rendezvous_raft.cli.monitor import usable_settings

            with usable_settings(session):
                done = set_up_cluster(
                    session, urls, service, patterns, apply_schema=apply_schema, fresh=fresh
                )
    rows = tuple(done.changes.items())
    text = [f"{name}: {change}" for name, change in rows]
    session.print_answer(done.changes, Table(("file", "change"), rows), text=text)
    for note in done.notes:
        session.note(note)
