"""`rendezvous debug bundle`: collects status, metrics and masked settings of all members."""

from __future__ import annotations

import os
from datetime import UTC, datetime
from pathlib import Path

import click

from rendezvous_raft.admin.bundle import _ROOT, FILES, _collect, _Member, _summary, _write_archive
from rendezvous_raft.cli.options import DURATION
from rendezvous_raft.cli.output import Table
from rendezvous_raft.cli.session import (
    ExitCode,
    examples,
    fail,
    run,
    session_of,
    shared_options,
)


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
    now = datetime.now(UTC)
    file = file or Path(f"{_ROOT}-{now:%Y%m%dT%H%M%SZ}.tar.gz")
    try:
        descriptor = os.open(file, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
        try:
            with os.fdopen(descriptor, "wb") as opened:
                members, is_all = run(session, lambda: _collect(session, timeout), writes=False)
                summary = _summary(members, now, members_known=is_all)
                _write_archive(opened, summary, members)
        except BaseException:
            file.unlink(missing_ok=True)
            raise
    except OSError as error:
        raise fail(
            session,
            f"cannot write {file}: {error.strerror or error}",
            next_step="give the name of a new file, on a disk with free space",
            exit_code=ExitCode.FAILED,
        ) from None
    rows = tuple(map(_row, members))
    table = Table(("member", "address", "collected", "problem"), rows)
    session.print_answer({"file": str(file), **summary}, table)
    if summary["complete"]:
        session.note(f"wrote {file}")
        return
    names = (
        ", ".join(one.title for one in members if one.missing) or "other shards, if there are any"
    )
    unknown = "" if is_all else "; no node has named the members of the cluster"
    raise fail(
        session,
        f"the bundle is incomplete: it lacks data of {names}{unknown}",
        next_step="summary.json in the archive has the reason for each missing file",
        exit_code=ExitCode.FAILED,
        effect=f"{file} was written",
    )


def _row(member: _Member) -> tuple[str, ...]:
    collected = f"{len(member.files)} of {len(FILES)} files"
    problem = "; ".join(dict.fromkeys(member.missing.values()))
    return (
        member.title if member.shard else member.answer.name,
        member.answer.address,
        collected,
        problem,
    )
