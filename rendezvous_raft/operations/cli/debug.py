"""`rendezvous debug bundle`: collects status, metrics and masked settings of all members."""

from __future__ import annotations

from pathlib import Path

import click

from rendezvous_raft.operations.admin.bundle import (
    FILES,
    Member,
    write_bundle,
)
from rendezvous_raft.operations.cli.invocation import fail, run, session_of, shared_options
from rendezvous_raft.operations.cli.options import DURATION
from rendezvous_raft.operations.cli.output import Table
from rendezvous_raft.operations.cli.parameters import examples
from rendezvous_raft.operations.cli.session import ExitCode


@click.group()
def debug() -> None:
    """Collect facts for a bug report or an incident."""


BUNDLE_EPILOG = examples(
    "rendezvous debug bundle",
    "rendezvous debug bundle incident.tar.gz --timeout 1m",
    more="If something is missing, the command still writes the archive, names what is missing,"
    " and exits with 1. Nodes that enforce roles need a viewer's or an operator's certificate.",
)


@debug.command(epilog=BUNDLE_EPILOG)
@click.argument("file", required=False, type=click.Path(dir_okay=False, path_type=Path))
@click.option(
    "--timeout",
    type=DURATION,
    default="20s",
    show_default=True,
    help="Time for all members together.",
)
@shared_options
@click.pass_context
def bundle(ctx: click.Context, /, *, file: Path | None, timeout: float) -> None:
    """Write status, metrics and masked settings of all members to FILE, a new .tar.gz archive.

    It covers all shards. The archive holds no keys, no passwords and no requests. It does hold
    addresses, paths, and the names of services and regions, so only its owner can read it.
    """
    session = session_of(ctx)
    if timeout <= 0:
        raise click.BadParameter("must be longer than 0", param_hint="--timeout")
    written = run(session, lambda: write_bundle(session, file, timeout), writes=False)
    file, members, summary = written.file, written.members, written.summary
    rows = tuple(map(_row, members))
    table = Table(("member", "address", "collected", "problem"), rows)
    session.print_answer({"file": str(file), **summary}, table)
    if summary["complete"]:
        session.note(f"wrote {file}")
        return
    names = (
        ", ".join(one.title for one in members if one.missing) or "other shards, if there are any"
    )
    unknown = "" if summary["members_known"] else "; no node has named the members of the cluster"
    raise fail(
        session,
        f"the bundle is incomplete: it lacks data of {names}{unknown}",
        next_step="summary.json in the archive has the reason for each missing file",
        exit_code=ExitCode.FAILED,
        effect=f"{file} was written",
    )


def _row(member: Member) -> tuple[str, ...]:
    collected = f"{len(member.files)} of {len(FILES)} files"
    problem = "; ".join(dict.fromkeys(member.missing.values()))
    return (
        member.title if member.shard else member.answer.name,
        member.answer.address,
        collected,
        problem,
    )
