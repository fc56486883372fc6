"""`rendezvous snapshot` and `rendezvous cluster recover`: backups, and new clusters from old data.

`save` and `take` ask a running node. The other commands work on files, without a running node, and
need the packages that a node needs.
"""

from __future__ import annotations

import hashlib
import os
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import aclosing, closing, contextmanager
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import click

from rendezvous_raft.admin.failures import reason_at
from rendezvous_raft.admin.members import shards_at, target_for
from rendezvous_raft.cli.offline import inspect_snapshot
from rendezvous_raft.cli.output import Table
from rendezvous_raft.cli.session import (
    ExitCode,
    Session,
    confirm,
    examples,
    fail,
    output_options,
    run,
    session_of,
    shared_options,
)
from rendezvous_raft.cli.settings import config_option
from rendezvous_raft.errors import NoLeader, RendezvousError, Unavailable
from rendezvous_raft.protocol.membership import MemberConfig
from rendezvous_raft.protocol.shard_map import HOME
from rendezvous_raft.system import syncing
from rendezvous_raft.types import NodeName, Region

if TYPE_CHECKING:
    from typing import BinaryIO

    from rendezvous_raft.replication.machines import AnyKind
    from rendezvous_raft.replication.raft.log.metadata import Owner
    from rendezvous_raft.replication.raft.tools.new_cluster import SavedState
    from rendezvous_raft.settings.node import NodeConfig

TAKE_TIMEOUT_S = 30.0
"""Time for a node to write a snapshot to its own disk."""
PROGRESS_INTERVAL_S = 2.0
"""Time between two messages about the progress of a backup."""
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
@click.argument("file", type=click.Path(dir_okay=False, path_type=Path))
@click.option("--force", is_flag=True, help="Replace FILE if it exists.")
@click.option(
    "--local",
    is_flag=True,
    help="Save what one node has, even if it misses the newest writes. Works without a leader.",
)
@shared_options
@click.pass_context
def save(ctx: click.Context, /, *, file: Path, force: bool, local: bool) -> None:
    """Save a backup of the running cluster to FILE.

    The backup contains every write that was acknowledged before the command began. FILE appears
    only when it is complete and on disk. `sha256sum FILE` prints the digest that this command
    prints. With shards, FILE has the home shard, and FILE.NAME each other one.
    """
    session = session_of(ctx)
    _refuse_existing(session, file, force=force)
    shards = run(session, lambda: shards_at(session), writes=False)
    if not shards:
        _print_fields(session, _save(session, file, force=force, local=local))
        return
    files = {one.name: file if one.name == HOME else Path(f"{file}.{one.name}") for one in shards}
    for own in files.values():
        _refuse_existing(session, own, force=force)
    saved = []
    # The home shard comes last, so that it has what a shard hands over in the meantime.
    for shard in reversed(shards):
        try:
            fields = _save(target_for(session, shard), files[shard.name], force=force, local=local)
        except click.exceptions.Exit as end:  # it has printed the error
            if end.exit_code == ExitCode.INTERRUPTED:
                raise
        else:
            saved.append({"shard": shard.name, **fields})
            del files[shard.name]
    columns = ("shard", "file", "revision", "size_bytes", "sha256")
    rows = tuple(tuple(str(one[key]) for key in columns) for one in saved)
    session.print_answer(
        {"shards": saved, "complete": not files}, Table(columns, rows), lines=saved
    )
    if files:
        raise fail(
            session,
            f"the backup lacks these shards: {', '.join(files)}",
            next_step="correct the errors above, and run the command again with --force",
            exit_code=ExitCode.FAILED,
            effect=f"{len(saved)} of {len(shards)} shards were saved",
        )


def _refuse_existing(session: Session, file: Path, *, force: bool) -> None:
    if file.exists() and not force:
        raise fail(
            session,
            f"{file} exists",
            next_step="choose another name, or replace the file with --force",
            exit_code=ExitCode.USAGE,
        )


def _save(session: Session, file: Path, *, force: bool, local: bool) -> dict[str, object]:
    """Saves the backup of one cluster, and returns what it contains."""
    try:
        with _temporary_beside(file) as (part, temporary):
            fields = run(session, lambda: _receive(session, part, local=local), writes=False)
            part.flush()
            syncing.sync(part.fileno())
            _refuse_existing(session, file, force=force)
            temporary.rename(file)
        _sync_names(file.parent)
    except OSError as error:
        raise fail(
            session,
            f"{file} cannot be written: {error}",
            next_step="choose a directory with enough space that you may write to",
            exit_code=ExitCode.FAILED,
            effect="the backup was not saved",
        ) from None
    return {"file": str(file), **fields}


@contextmanager
def _temporary_beside(file: Path) -> Iterator[tuple[BinaryIO, Path]]:
    """Creates a file that only its owner can read. Removes it unless it was renamed."""
    descriptor, name = tempfile.mkstemp(dir=file.parent, prefix=f"{file.name}.", suffix=".part")
    try:
        with os.fdopen(descriptor, "wb") as part:
            yield part, Path(name)
    finally:
        Path(name).unlink(missing_ok=True)


def _sync_names(directory: Path) -> None:
    descriptor = os.open(directory, os.O_RDONLY)
    try:
        syncing.sync(descriptor)
    finally:
        os.close(descriptor)


async def _receive(session: Session, part: BinaryIO, *, local: bool) -> dict[str, object]:
    """Writes the backup of the first node of --endpoints that can send it."""
    *others, last = session.endpoint_list
    for address in others:
        try:
            return await _receive_from(session, address, part, local=local)
        except RendezvousError as error:
            if not error.retryable:
                raise
            reason = reason_at(address, error)
            session.note(f"{address}: {reason}; trying the next node")
    try:
        return await _receive_from(session, last, part, local=local)
    except NoLeader:
        session.note("without a leader, --local saves what one node has")
        raise


async def _receive_from(
    session: Session, address: str, part: BinaryIO, *, local: bool
) -> dict[str, object]:
    """Writes the backup of one node, and returns what it contains.

    Raises:
        RendezvousError: the node did not send the whole file.
    """
    part.seek(0)
    part.truncate()
    digest, size, noted_s = hashlib.sha256(), 0, time.monotonic()
    async with (
        session.connect(address) as client,
        aclosing(client.save_snapshot(local=local)) as received,
    ):
        async for piece in received:
            part.write(piece.data)
            digest.update(piece.data)
            size += len(piece.data)
            if piece.sha256 and piece.sha256 == digest.hexdigest():
                return {
                    "endpoint": address,
                    "identity": piece.cluster_identity or None,
                    "revision": piece.revision,
                    "size_bytes": size,
                    "sha256": piece.sha256,
                }
            if time.monotonic() - noted_s >= PROGRESS_INTERVAL_S:
                noted_s = time.monotonic()
                session.note(f"{size / 1e6:.0f} MB received")
    raise Unavailable(f"{address} did not send the whole backup, or it was damaged on the way")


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
    from rendezvous_raft.replication.raft.log.directory import is_of_a_node  # noqa: PLC0415
    from rendezvous_raft.replication.raft.tools.new_cluster import read_backup  # noqa: PLC0415

    session = session_of(ctx)
    node, directory, kind = _node_of(session, config, file)
    with _explained(session, "use another backup"):
        saved = read_backup(file, kind)

    def choose() -> tuple[SavedState, Sequence[MemberConfig]]:
        if is_of_a_node([path.name for path in directory.iterdir()]):
            raise fail(
                session,
                f"{directory} contains the data of a node",
                next_step="to replace it by the backup, move the files away first; to start a new"
                " cluster with it, run `rendezvous cluster recover`",
                exit_code=ExitCode.USAGE,
            )
        return saved, _members(node)

    _start_cluster(session, node, directory, kind, choose)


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
    from rendezvous_raft.replication.raft.tools.new_cluster import members_after  # noqa: PLC0415

    session = session_of(ctx)
    node, directory, kind = _node_of(session, config)
    if dry_run or not directory.is_dir():
        _print_fields(session, _contents(node, _survivor(session, node, directory, kind)))
        return

    def choose() -> tuple[SavedState, Sequence[MemberConfig]]:
        saved = _survivor(session, node, directory, kind)
        members = members_after(saved, node.name, _members(node))
        _warn(node, saved, [member.name for member in members if member.name != node.name])
        if not yes:
            confirm(session, "Start a new cluster from this node?")
        return saved, members

    _start_cluster(session, node, directory, kind, choose)


def _warn(node: NodeConfig, saved: SavedState, others: Sequence[str]) -> None:
    """Prints what the node has, and what an operator must know before the decision."""
    identity = _identity(saved.identity)
    lines = [
        f"{node.name} has the data of cluster {identity or node.cluster_id}:",
        f"  last log entry    term {saved.term}, index {saved.index}",
        f"  revision          {saved.machine.revision}",
    ]
    if counts := _counts(saved):
        lines.append(
            "  requests          {requests}, with {branches_open} open branches".format(**counts)
        )
    click.echo("\n".join([*lines, ""]), err=True)
    if others:
        click.echo(_WARNING.format(others=", ".join(others)), err=True)


def _survivor(session: Session, node: NodeConfig, directory: Path, kind: AnyKind) -> SavedState:
    """Returns the state of the stopped node. If it cannot be read, prints why and exits."""
    from rendezvous_raft.replication.raft.tools.inspect import NoDataDirectory  # noqa: PLC0415
    from rendezvous_raft.replication.raft.tools.new_cluster import (  # noqa: PLC0415
        DirectoryDamaged,
        read_directory,
    )

    next_step, exit_code = "check --config, and whether the files need a newer version", 1
    try:
        return read_directory(directory, _owner(node, kind), kind)
    except NoDataDirectory as error:
        message, exit_code = str(error), ExitCode.USAGE
        next_step = "recover a member that has data; this one then joins by itself"
    except DirectoryDamaged as error:
        message = str(error)
        next_step = (
            "recover another member that has data, or start from a backup: move the files away and"
            " run `rendezvous snapshot restore`"
        )
    except OSError as error:
        message = str(error)
    raise fail(session, message, next_step=next_step, exit_code=ExitCode(exit_code))


def _start_cluster(
    session: Session,
    node: NodeConfig,
    directory: Path,
    kind: AnyKind,
    choose: Callable[[], tuple[SavedState, Sequence[MemberConfig]]],
) -> None:
    """Makes the node the first member of a new cluster, and prints what to do next.

    If an earlier command was interrupted while it replaced the files, completes that one instead.

    Args:
        session: prints the result.
        node: the settings of the node.
        directory: its data directory.
        kind: its state machine.
        choose: returns the state and the members to begin with. The directory is locked.
    """
    from rendezvous_raft.replication.raft.log.directory import lock_directory  # noqa: PLC0415
    from rendezvous_raft.replication.raft.log.files import RealFiles  # noqa: PLC0415
    from rendezvous_raft.replication.raft.tools.new_cluster import (  # noqa: PLC0415
        begin_cluster,
        complete_replacement,
        read_directory,
    )

    with _explained(session, "stop the node, and check the permissions of its data directory"):
        lock = lock_directory(directory, RealFiles())
    replacing = partial(
        _explained,
        session,
        "run the command again",
        effect="no file was deleted; the node still has its old files, or refuses to start until"
        " the command succeeds",
    )
    previous = None
    with closing(lock):
        with replacing():
            done = complete_replacement(directory, _owner(node, kind))
        if done is None:
            saved, members = choose()
            previous = _identity(saved.identity)
            with replacing():
                done = begin_cluster(directory, _owner(node, kind), saved, members)
        else:
            session.note("an earlier command was interrupted; its work is now complete")
        with replacing():
            started = read_directory(directory, _owner(node, kind), kind)
    kept = None if done.kept is None else str(done.kept)
    fields = {"previous_identity": previous, "old_files": kept}
    _print_fields(session, {**_contents(node, started), **fields})
    session.note(f"next: start {node.name}, the only member with a vote")
    others = [member.name for member in started.membership.members if member.name != node.name]
    if others:
        session.note(
            f"then start {', '.join(others)} with empty data directories; they join by themselves"
        )


@contextmanager
def _explained(
    session: Session, next_step: str, effect: str = "nothing was changed"
) -> Iterator[None]:
    """Turns an error of the file system, or of the files of a node, into a message and an exit."""
    try:
        yield
    except OSError as error:
        raise fail(
            session, str(error), next_step=next_step, exit_code=ExitCode.FAILED, effect=effect
        ) from None


def _node_of(
    session: Session, config: Path | None, backup: Path | None = None
) -> tuple[NodeConfig, Path, AnyKind]:
    """Returns the settings of the node, its data directory and its kind of state machine."""
    from rendezvous_raft.cli.machines import load_member  # noqa: PLC0415 - loads slowly

    node, kind = load_member(session, config, {}, backup)
    if node.data_dir is None:
        raise fail(
            session,
            "the settings have no data_dir",
            next_step="give the node's settings file: --config FILE",
            exit_code=ExitCode.USAGE,
        )
    return node, node.data_dir, kind


def _owner(node: NodeConfig, kind: AnyKind) -> Owner:
    from rendezvous_raft.replication.raft.log.metadata import Owner  # noqa: PLC0415

    return Owner(node.cluster_id, node.name, kind.name)


def _members(node: NodeConfig) -> tuple[MemberConfig, ...]:
    """Returns the members in the settings. A node without `members` is the only one."""
    if node.members:
        return tuple(member.to_member() for member in node.members)
    own = MemberConfig(
        name=NodeName(node.name),
        region=Region(node.region),
        raft_address=str(node.raft_bind),
        grpc_address=str(node.grpc_bind),
        http_address=str(node.http_bind),
    )
    return (own,)


def _contents(node: NodeConfig, saved: SavedState) -> dict[str, object]:
    return {
        "name": node.name,
        "identity": _identity(saved.identity),
        "last_term": saved.term,
        "last_index": saved.index,
        "revision": saved.machine.revision,
        **_counts(saved),
    }


def _counts(saved: SavedState) -> dict[str, int]:
    """Returns the size of a metadata store. Other state machines have no such counts."""
    from rendezvous_raft.replication.store import STORE  # noqa: PLC0415

    if saved.kind is not STORE:
        return {}
    state = saved.machine.state
    return {"requests": len(state.requests), "branches_open": state.branches_open}


def _identity(identity: int) -> str | None:
    return f"{identity:016x}" if identity else None


def _print_fields(session: Session, fields: Mapping[str, object]) -> None:
    rows = tuple(
        (name.replace("_", " "), "" if value is None else str(value))
        for name, value in fields.items()
    )
    session.print_answer(fields, Table(("", ""), rows))
