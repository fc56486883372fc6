"""`rendezvous monitor schema|clean`: creates what datastores need for markers; deletes old ones.

Both commands change the primary. Monitors only read.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, TypeVar

import click

from rendezvous_raft.admin.monitors import finish
from rendezvous_raft.admin.trial import Trial
from rendezvous_raft.cli.options import DurationType
from rendezvous_raft.cli.output import Table
from rendezvous_raft.cli.session import (
    ExitCode,
    Session,
    examples,
    fail,
    output_options,
    reported,
    session_of,
)
from rendezvous_raft.monitor.primaries import DATABASES, clean_table, definitions, prepare_aws
from rendezvous_raft.protocol.markers import (
    MARKER_TABLE,
    MARKER_TTL_S,
    Layout,
)
from rendezvous_raft.settings.servers import Server
from rendezvous_raft.settings.urls import normalize_url

SQL_KINDS = [kind for kind, one in DATABASES.items() if one.has_tables]
AGE_MIN_S = 3_600.0
"""Even a restart of a monitor or a replica could outlast younger markers."""

_Command = TypeVar("_Command", bound=Callable[..., Any])


def _url(session: Session, text: str) -> str:
    """Returns the URL of --endpoint. Ends the command like a driver that refuses it."""
    try:
        return normalize_url(text)
    except ValueError as error:
        raise fail(
            session,
            f"--endpoint is not the URL of a datastore: {error}",
            next_step="correct it and run the command again",
            exit_code=ExitCode.FAILED,
            effect="nothing was changed",
        ) from None


def _datastore(kinds: Iterable[str]) -> Callable[[_Command], _Command]:
    return click.option(
        "--datastore",
        type=click.Choice(list(kinds)),
        required=True,
        help="Kind of datastore. `mysql` includes MariaDB.",
    )


@click.command(
    epilog=examples(
        "rendezvous monitor schema --datastore postgres | psql shop",
        "rendezvous monitor schema --datastore postgres --apply \\",
        "    --endpoint postgresql://admin@10.0.1.20/shop",
        more="The second command can be repeated.",
    )
)
@_datastore(definitions())
@click.option(
    "--apply",
    "is_applied",
    is_flag=True,
    help="Create it at --endpoint.  [default: only print the statements or the definition]",
)
@click.option(
    "--endpoint",
    metavar="URL",
    help="The primary, with the database of your data and a user who may create"
    " tables or indexes. For s3 and dynamodb, the bucket or table as for `monitor run`.",
)
@click.option(
    "--layout",
    type=click.Choice([layout.value for layout in Layout]),
    help="For dynamodb: create the index for monitors of the original Rendezvous, from its branch"
    " `main` or `words23`.",
)
@output_options
@click.pass_context
def schema(
    ctx: click.Context,
    /,
    *,
    datastore: str,
    is_applied: bool,
    endpoint: str | None,
    layout: str | None,
) -> None:
    """Create what a datastore needs to connect writes with their branches.

    postgres and mysql: a table. It must be in the same schema as your data, so that it is
    replicated together with it. mongodb: an index. s3: versioning, and a lifecycle rule that
    deletes old markers; apply it to the bucket of each region. dynamodb: an index, which only
    `monitor audit` and writers without the SDK need.
    """
    session = session_of(ctx)
    if layout and datastore != "dynamodb":
        raise click.UsageError("--layout is only for dynamodb; leave it out")
    if is_applied != bool(endpoint):
        raise click.UsageError("to create it, give both --apply and --endpoint URL")
    url, chosen = _url(session, endpoint or ""), Layout(layout or Layout.DEFAULT)
    if not endpoint:
        click.echo(definitions(chosen)[datastore])
        return
    with reported(session):
        if datastore in DATABASES:
            trial = Trial(datastore, Server(kind=datastore, url=url), for_cluster=True)
            for warning in trial.prepare():
                session.note(warning)
        else:
            finish(prepare_aws(datastore, url, chosen))
    if datastore in SQL_KINDS:
        _print(session, "table", MARKER_TABLE)
    else:
        _print(session, "datastore", datastore)


@click.command(
    epilog=examples(
        "rendezvous monitor clean --datastore mysql --endpoint mysql://admin@10.0.1.20/shop",
        more="Run this every hour, for example with cron. It deletes 1,000 rows at a time.",
    )
)
@_datastore(SQL_KINDS)
@click.option("--endpoint", metavar="URL", required=True, help="The primary.")
@click.option(
    "--older-than",
    type=DurationType(seconds_max=3_650 * 86_400),
    default=MARKER_TTL_S,
    help="Age of the rows to delete. If a monitor or a replica is behind by more, readers of"
    " these writes time out.  [default: 15 days]",
)
@output_options
@click.pass_context
def clean(ctx: click.Context, /, *, datastore: str, endpoint: str, older_than: float) -> None:
    """Delete old rows from the table that `schema` creates."""
    session = session_of(ctx)
    if older_than < AGE_MIN_S:
        raise click.UsageError("--older-than must be at least 1h: branches may still be open")
    if older_than < MARKER_TTL_S:
        session.note(
            "a branch can be open for 14 days; if its marker is deleted before a monitor has seen"
            " it, its readers time out. Leave out --older-than to keep markers long enough"
        )

    primary = Server(kind=datastore, url=_url(session, endpoint))
    with reported(session):
        _print(session, "deleted", finish(clean_table(primary, older_than)))


def _print(session: Session, name: str, value: str | int) -> None:
    session.print_answer({name: value}, Table((name,), ((str(value),),)))
