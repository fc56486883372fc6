"""`rendezvous snapshot` and `rendezvous cluster recover`: backups, and new clusters from old data.

`save` and `take` ask a running node. The other commands work on files, without a running node, and
need the packages that a node needs.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import click

from rendezvous_raft.operations.admin.backups import backup_files, save_backup, stream_backup
from rendezvous_raft.operations.cli.invocation import (
    confirm,
    fail,
    output_options,
    reported,
    run,
    session_of,
    shared_options,
)
from rendezvous_raft.operations.cli.offline import inspect_snapshot
from rendezvous_raft.operations.cli.output import Table
from rendezvous_raft.operations.cli.parameters import examples
from rendezvous_raft.operations.cli.session import ExitCode, Session
from rendezvous_raft.operations.cli.settings import config_option, load

if TYPE_CHECKING:
    from rendezvous_raft.base.settings.node import NodeConfig
    from rendezvous_raft.cluster.replication.raft.tools.new_cluster import SavedState
    from rendezvous_raft.operations.admin.data_directory import DataDirectory, NewCluster

TAKE_TIMEOUT_S = 30.0
"""Time for a node to write a snapshot to its own disk."""
_WARNING = """\
Other members: {others}
- Writes that only they had will be lost.
- If one of them has a last entry with a higher term, or with the same term and a higher index,
  recover that one instead. Compare with --dry-run.
- Stop all of them first, and do not start them with their old data again. A majority of them would
  continue the old cluster beside the new one.
"""
_CONFIG = config_option("Settings file of the node (TOML).")


@click.group()
def snapshot() -> None:
    """Back up a cluster, start a new one from a backup, and inspect snapshot files."""


snapshot.add_command(inspect_snapshot)


# With a running cluster


@snapshot.command(epilog=examples("rendezvous snapshot take --endpoints 127.0.0.1:7610"))
@shared_options
@click.pass_context
def take(ctx: click.Context) -> None:
    """Make the first node of --endpoints write a snapshot to its own disk now.

    Nodes also do this on their own when their log has grown. After a snapshot, the node deletes log
    entries that it no longer needs. For a backup, use `rendezvous snapshot save`.
    """
    session = session_of(ctx)
    address = session.endpoint_list[0]

    async def ask() -> dict[str, object]:
        async with session.connect(address) as client:
            taken = await client.take_snapshot(timeout=TAKE_TIMEOUT_S)
        return {
            "endpoint": address,
            "revision": taken.revision,
            "index": taken.index,
            "size_bytes": taken.size_bytes,
        }

    _print_fields(session, run(session, ask, writes=True))


SAVE_EPILOG = examples(
    "rendezvous snapshot save cluster.backup --endpoints 10.0.1.10:7600,10.0.2.10:7600",
    "rendezvous snapshot inspect cluster.backup",
)


@snapshot.command(epilog=SAVE_EPILOG)
@click.argument("file", type=click.Path(dir_okay=False, allow_dash=True))
@click.option("--force", is_flag=True, help="Replace FILE if it exists.")
@click.option(
    "--local",
    is_flag=True,
    help="Save what one node has, even if it misses the newest writes. Works without a leader.",
)
@shared_options
@click.pass_context
def save(ctx: click.Context, /, *, file: str, force: bool, local: bool) -> None:
    """Save a backup of the running cluster to FILE.

    The backup contains every write that was acknowledged before the command began. FILE appears
    only when it is complete and on disk. `sha256sum FILE` prints the digest that this command
    prints. With shards, FILE has the home shard, and FILE.NAME each other one.

    If FILE is -, the backup goes to standard output, and its description to standard error.
    """
    session = session_of(ctx)
    if file == "-":
        _save_to_output(session, local=local)
        return
    shards = run(session, lambda: backup_files(session, Path(file), force=force), writes=False)
    saved: list[dict[str, object]] = []
    missing: list[str] = []
    for name, nodes, own in shards:
        work = partial(save_backup, nodes, own, force=force, local=local, note=session.note)
        if not name:
            _print_fields(session, run(session, work, writes=False))
            return
        try:
            saved.append({"shard": name, **run(session, work, writes=False)})
        except click.exceptions.Exit as end:  # it has printed the error
            if end.exit_code == ExitCode.INTERRUPTED:
                raise
            missing.insert(0, name)
    columns = ("shard", "file", "revision", "size_bytes", "sha256")
    rows = tuple(tuple(str(one[key]) for key in columns) for one in saved)
    session.print_answer(
        {"shards": saved, "complete": not missing}, Table(columns, rows), lines=saved
    )
    if missing:
        raise fail(
            session,
            f"the backup lacks these shards: {', '.join(missing)}",
            next_step="correct the errors above, and run the command again with --force",
            exit_code=ExitCode.FAILED,
            effect=f"{len(saved)} of {len(shards)} shards were saved",
        )


def _save_to_output(session: Session, *, local: bool) -> None:
    output = sys.stdout.buffer
    if output.isatty():
        raise fail(
            session,
            "a terminal would garble the backup",
            next_step="redirect standard output to a file, and run `kubectl exec` without -t",
            exit_code=ExitCode.USAGE,
        )
    work = partial(stream_backup, session, output, local=local, note=session.note)
    fields = run(session, work, writes=False)
    session.note("revision {revision}, {size_bytes} bytes, sha256 {sha256}".format_map(fields))


# Without a running node


RESTORE_EPILOG = examples(
    "rendezvous snapshot restore cluster.backup --config node.toml",
    "rendezvous server run --config node.toml",
)


@snapshot.command(epilog=RESTORE_EPILOG)
@click.argument("file", type=click.Path(exists=True, dir_okay=False, path_type=Path))
@_CONFIG
@output_options
@click.pass_context
def restore(ctx: click.Context, /, *, file: Path, config: Path | None) -> None:
    """Create the data directory of a node from a backup.

    The node becomes the first member of a new cluster. Run the command on one node only, as the
    user that runs the node, and start that node. All other members in its settings join by
    themselves when they start with an empty data directory.

    FILE can also be a snapshot file from the data directory of a node.
    """
    session = session_of(ctx)
    with reported(session):
        directory = _directory(session, config, file)
        _print_cluster(session, directory.node, directory.restore(file))


RECOVER_EPILOG = examples(
    "rendezvous cluster recover --config node.toml --dry-run    # on each survivor",
    "rendezvous cluster recover --config node.toml              # on the best one",
    "rendezvous server run --config node.toml",
)


@click.command(epilog=RECOVER_EPILOG)
@_CONFIG
@click.option("--dry-run", is_flag=True, help="Only show what the node has. Changes nothing.")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@output_options
@click.pass_context
def recover(ctx: click.Context, /, *, config: Path | None, dry_run: bool, yes: bool) -> None:
    """Start a new cluster from a stopped node, after a majority was lost for good.

    Writes that only the lost members had are lost. If several members still have data, compare them
    with --dry-run. Recover only the one whose last entry has the highest term. If the terms are
    equal, choose the highest index.

    First stop all other old members: a majority of them would continue the old cluster beside the
    new one. Afterwards they join when they start with an empty data directory.

    Run the command as the user that runs the node. The old files stay in a subdirectory `before-…`
    of the data directory.
    """
    session = session_of(ctx)

    def ask(saved: SavedState, others: Sequence[str]) -> None:
        _warn(directory.node, saved, others)
        if not yes:
            confirm(session, "Start a new cluster from this node?")

    with reported(session):
        directory = _directory(session, config)
        if dry_run:
            _print_fields(session, _contents(directory.node, directory.read()))
        else:
            _print_cluster(session, directory.node, directory.recover(ask))


def _directory(session: Session, config: Path | None, backup: Path | None = None) -> DataDirectory:
    from rendezvous_raft.operations.admin.data_directory import (  # noqa: PLC0415
        DataDirectory,
        load_member,
    )

    return DataDirectory(load(session, partial(load_member, backup=backup), config, {}))


def _print_cluster(session: Session, node: NodeConfig, new: NewCluster) -> None:
    """Prints what the first member of a new cluster has, and what to do next."""
    if new.was_interrupted:
        session.note("an earlier command was interrupted; its work is now complete")
    kept = None if new.old_files is None else str(new.old_files)
    fields = {"previous_identity": _identity(new.previous_identity), "old_files": kept}
    _print_fields(session, {**_contents(node, new.state), **fields})
    session.note(f"next: start {node.name}, the only member with a vote")
    others = [member.name for member in new.state.membership.members if member.name != node.name]
    if others:
        session.note(
            f"then start {', '.join(others)} with empty data directories; they join by themselves"
        )


def _contents(node: NodeConfig, saved: SavedState) -> dict[str, object]:
    from rendezvous_raft.operations.admin.data_directory import (  # noqa: PLC0415 - loads slowly
        counts_of,
    )

    return {
        "name": node.name,
        "identity": _identity(saved.identity),
        "last_term": saved.term,
        "last_index": saved.index,
        "revision": saved.machine.revision,
        **counts_of(saved),
    }


def _identity(identity: int) -> str | None:
    return f"{identity:016x}" if identity else None


def _warn(node: NodeConfig, saved: SavedState, others: Sequence[str]) -> None:
    """Prints what the node has, and what an operator must know before the decision."""
    identity = _identity(saved.identity)
    lines = [
        f"{node.name} has the data of cluster {identity or node.cluster_id}:",
        f"  last log entry    term {saved.term}, index {saved.index}",
        f"  revision          {saved.machine.revision}",
    ]
    if "requests" in (counts := _contents(node, saved)):
        lines.append(
            "  requests          {requests}, with {branches_open} open branches".format(**counts)
        )
    click.echo("\n".join([*lines, ""]), err=True)
    if others:
        click.echo(_WARNING.format(others=", ".join(others)), err=True)


def _print_fields(session: Session, fields: Mapping[str, object]) -> None:
    rows = tuple(
        (name.replace("_", " "), "" if value is None else str(value))
        for name, value in fields.items()
    )
    session.print_answer(fields, Table(("", ""), rows))
