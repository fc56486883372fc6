"""`rendezvous monitor schema|clean|release`: the commands that change the markers on a primary."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from types import SimpleNamespace
from typing import Any, TypeVar

import click

from rendezvous_raft.base.settings.servers import Server
from rendezvous_raft.base.settings.urls import normalize_url
from rendezvous_raft.monitor.primaries import (
    DATABASES,
    clean_table,
    connected,
    definitions,
    prepare_aws,
)
from rendezvous_raft.operations.admin.monitors import failing_cleanly, finish
from rendezvous_raft.operations.admin.trial import Trial
from rendezvous_raft.operations.cli.invocation import fail, output_options, reported, session_of
from rendezvous_raft.operations.cli.options import DurationType
from rendezvous_raft.operations.cli.output import Table
from rendezvous_raft.operations.cli.parameters import examples
from rendezvous_raft.operations.cli.session import ExitCode, Session
from rendezvous_raft.protocol.call_limits import ID_ALPHABET, ID_BYTES_MAX
from rendezvous_raft.protocol.markers import (
    MARKER_PREFIX,
    MARKER_TABLE,
    MARKER_TTL_S,
    Layout,
)
from rendezvous_raft.protocol.shard_map import is_generated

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


@click.command(
    epilog=examples(
        "rendezvous monitor release shop-01KDE5R2AB007XK3M9QZ2WDH4T \\",
        "    --datastore postgres --endpoint postgresql://app@10.0.1.20/shop",
        more="For DynamoDB and S3, use `rendezvous branch close BRANCH --all-regions`.",
    )
)
@click.argument("branch_ids", metavar="BRANCH…", nargs=-1, required=True)
@_datastore(DATABASES)
@click.option("--endpoint", metavar="URL", required=True, help="The primary.")
@click.option("--schema", default="", metavar="NAME", help="The rule's `schema`, if it has one.")
@click.option(
    "--prefix", default=MARKER_PREFIX, metavar="TEXT", help="The `prefix` of a Redis rule."
)
@output_options
@click.pass_context
def release(
    ctx: click.Context,
    /,
    *,
    branch_ids: tuple[str, ...],
    datastore: str,
    endpoint: str,
    **rule: str,
) -> None:
    """End all waits for writes that will never arrive, with or without a cluster.

    The command commits the marker of each write on the primary, without data. Readers and monitors
    then find that marker. First make sure that the write's transaction has ended: if it commits
    later, its readers may miss the data.
    """
    session = session_of(ctx)
    for branch_id in branch_ids:
        if not re.fullmatch(f"{ID_ALPHABET}{{1,{ID_BYTES_MAX}}}", branch_id):
            raise click.UsageError(f"{branch_id!r:.200} is not the id of a branch")
        if not is_generated(branch_id):
            session.note(f"{branch_id} is no id of the SDK; check that you have copied all of it")
    primary = Server(kind=datastore, url=_url(session, endpoint))
    with (
        reported(session),
        failing_cleanly(),
        connected(primary, SimpleNamespace(**rule)) as server,
    ):
        added = {one: server.release(one) for one in dict.fromkeys(branch_ids)}
    rows = tuple((one, "added" if added[one] else "already there") for one in added)
    answer = {"released": [one for one in added if added[one]]}
    session.print_answer(answer, Table(("branch", "marker"), rows))


def _print(session: Session, name: str, value: str | int) -> None:
    session.print_answer({name: value}, Table((name,), ((str(value),),)))
