"""Makes a data directory the first member of a new cluster that begins with a saved state.

The state comes from the directory of a stopped node (`rendezvous cluster recover`) or from a backup
(`rendezvous snapshot restore`). Terms, indexes and revisions mean nothing outside their cluster, so
the new one gets another identity. This node is its only voter. The other members are listed
without a data directory, and join when they start with an empty one.

The new files replace the old ones in these steps:

1. Write the state to `snapshot.tmp`, then the metadata to `metadata.next`. Until here, a start of
   the node uses the old files and removes the new ones.
2. Move the old `metadata` aside. From here on a node refuses to start (`Unfinished`), and running
   the command again continues with the next step.
3. Move all other old files aside.
4. Give the snapshot its final name, and then the metadata.
"""

from __future__ import annotations

import random
from collections.abc import Sequence
from contextlib import closing
from dataclasses import dataclass, replace
from itertools import chain
from pathlib import Path
from typing import Any

from rendezvous_raft.cluster.replication.entries import read_entry
from rendezvous_raft.cluster.replication.machines import AnyKind
from rendezvous_raft.cluster.replication.raft.log.directory import BASE, entries_after
from rendezvous_raft.cluster.replication.raft.log.durable_log import SEGMENT_BYTES
from rendezvous_raft.cluster.replication.raft.log.files import (
    FileLayer,
    ReadOnlyFiles,
    RealFiles,
    StorageError,
)
from rendezvous_raft.cluster.replication.raft.log.metadata import (
    FILE_NAME,
    NEXT_NAME,
    Birth,
    Metadata,
    MetadataFile,
    Owner,
    check_machine,
    new_directory_number,
)
from rendezvous_raft.cluster.replication.raft.log.payloads import (
    COMMANDS,
    MEMBERSHIP,
    decode_membership,
    membership_in_row,
    membership_row,
)
from rendezvous_raft.cluster.replication.raft.log.recovery import LogEntry, read_log
from rendezvous_raft.cluster.replication.raft.log.segments import LogDirectory
from rendezvous_raft.cluster.replication.raft.log.snapshots import (
    WRITING_NAME,
    SnapshotDamaged,
    SnapshotStore,
    SnapshotWriter,
    check_commands,
    encode_snapshot,
    find_snapshots,
    read_chunks,
    read_header,
    rows_of,
)
from rendezvous_raft.cluster.replication.raft.tools.inspect import NoDataDirectory
from rendezvous_raft.cluster.replication.raft.tools.rejoin import REPLACED_PREFIX, movable
from rendezvous_raft.cluster.replication.raft.tools.verify import Verdict, verify_directory
from rendezvous_raft.protocol.membership import MemberConfig, Membership
from rendezvous_raft.types import NodeName, Standing


class DirectoryDamaged(StorageError):
    """Files of a stopped node are damaged, so its state cannot be read."""

    def __init__(self, verdict: Verdict) -> None:
        super().__init__("; ".join(one.problem for one in verdict.problems if one.refused))
        self.verdict = verdict


@dataclass(frozen=True, slots=True)
class SavedState:
    """The state of a cluster after one log entry."""

    cluster_id: str
    identity: int
    """The identity of that cluster; 0 if a version before identities wrote the files."""
    index: int
    """The last log entry in the state."""
    term: int
    """The term of that entry."""
    kind: AnyKind
    machine: Any
    """The state, a machine of that kind."""
    membership: Membership
    """The members at that entry; empty if the log does not name any yet."""


@dataclass(frozen=True, slots=True)
class NewCluster:
    """A directory that is the first member of a new cluster."""

    identity: int
    incarnation: int
    """The new number of the directory."""
    index: int
    term: int
    kept: Path | None
    """Where the old files are now; None if there were none."""


# Reading a state


def read_backup(path: Path, kind: AnyKind, files: FileLayer | None = None) -> SavedState:
    """Reads and verifies a snapshot file with any name. Blocks.

    Raises:
        SnapshotDamaged: the file is damaged or incomplete.
        StorageError: another version wrote the file.
    """
    with closing((files or ReadOnlyFiles()).open(path)) as file:
        header = read_header(file, path)
        check_machine(header.machine, kind.name, path)
        rows = (row for chunk in read_chunks(file, header, path) for row in rows_of(chunk, path))
        try:
            membership = membership_in_row(next(rows, None))
            machine = kind.load(rows)
        except ValueError as error:
            raise SnapshotDamaged(path, 0, str(error)) from error
    check_commands(kind, machine, path)
    return SavedState(
        header.cluster_id, header.identity, header.index, header.term, kind, machine, membership
    )


def read_directory(
    directory: Path, owner: Owner, kind: AnyKind, files: FileLayer | None = None
) -> SavedState:
    """Returns the state of a stopped node, with every entry of its log. Changes no file. Blocks.

    Nobody can say any more which of the last entries were committed, so all of them count.

    Raises:
        DirectoryDamaged: damaged files; their newest state cannot be read.
        NoDataDirectory: the directory contains no data.
        StorageError: the files belong to another node or version.
    """
    files = files or ReadOnlyFiles()
    verdict = verify_directory(directory, kind, files)
    if any(problem.refused for problem in verdict.problems):
        raise DirectoryDamaged(verdict)
    metadata = MetadataFile(files, directory).read(owner)
    snapshots = sorted(find_snapshots(files, directory), key=lambda each: each.index)
    if snapshots:
        saved = read_backup(snapshots[-1].path, kind, files)
    else:
        saved = SavedState(
            owner.cluster_id, metadata.identity, *BASE, kind, kind.empty(), Membership(())
        )
    log = read_log(LogDirectory(files, directory, owner, SEGMENT_BYTES), metadata.newest_segment)
    entries = entries_after(directory, log.contents, saved.index, saved.term) or []
    if not entries and saved.index == BASE[0]:
        raise NoDataDirectory(f"{directory}: contains no data, only an empty log")
    return replace(_with_entries(saved, entries), identity=metadata.identity)


def _with_entries(saved: SavedState, entries: Sequence[LogEntry]) -> SavedState:
    membership, index, term = saved.membership, saved.index, saved.term
    for payload, index, term in entries:  # noqa: B007 (the last entry's are returned)
        if payload[:1] == COMMANDS:
            entry = read_entry(payload[1:], saved.kind.decode_command)
            saved.kind.apply(saved.machine, entry.commands)
        elif payload[:1] == MEMBERSHIP:
            membership = decode_membership(payload[1:])
    return replace(saved, index=index, term=term, membership=membership)


# Beginning the new cluster


def members_after(
    saved: SavedState, name: str, configured: Sequence[MemberConfig]
) -> list[MemberConfig]:
    """Returns the members of a recovered cluster: those of the old one, where they are now.

    Args:
        saved: the state of the old cluster.
        name: the node that is recovered. It becomes a member even if it was removed before.
        configured: the members in its settings, including itself. Their regions and addresses
            override those in the log.
    """
    if not saved.membership.members:
        return list(configured)
    settings = {member.name: member for member in configured}
    former = [
        replace(settings.get(member.name, member), standing=member.standing)
        for member in saved.membership.members
    ]
    return former if saved.membership.find(name) else [*former, settings[NodeName(name)]]


def begin_cluster(
    directory: Path,
    owner: Owner,
    saved: SavedState,
    members: Sequence[MemberConfig],
    *,
    files: FileLayer | None = None,
    rng: random.Random | None = None,
) -> NewCluster:
    """Replaces the files of a directory by those of a new cluster's first member. Blocks.

    Nothing is deleted. Hold the lock of the directory (`lock_directory`) during the call, and call
    `complete_replacement` before it.

    Args:
        directory: the data directory of the node, which must not be running.
        owner: this node.
        saved: the state that the cluster begins with.
        members: all members, including this node.
        files: the file system; the real one by default.
        rng: randomness for the new identity; unpredictable by default.

    Raises:
        OSError: a file cannot be written or moved. Run the command again.
    """
    check_machine(saved.kind.name, owner.machine, directory)
    layer, rng = files or RealFiles(), rng or random.SystemRandom()
    identity, number = rng.getrandbits(64) or 1, new_directory_number(rng)
    membership = Membership((), identity).with_members(
        _with_directory(member, owner, number) for member in members
    )
    # Files of an earlier attempt must not be taken for those of this one.
    layer.unlink(directory / NEXT_NAME)
    layer.fsync_dir(directory)
    store = SnapshotStore(layer, directory, owner.cluster_id, identity, owner.machine)
    writer = SnapshotWriter(store, saved.index, saved.term)
    try:
        with closing(saved.kind.capture(saved.machine)) as capture:
            writer.write(encode_snapshot(chain((membership_row(membership),), capture.rows())))
        writer.complete()
    except BaseException:
        writer.abort()  # the node may need the space to start with its old files
        raise
    layer.fsync_dir(directory)
    MetadataFile(layer, directory, NEXT_NAME).write(
        Metadata(
            owner,
            term=saved.term,
            birth=Birth(number, may_bootstrap=False),
            identity=identity,
            is_member=True,
        )
    )
    return _replace_files(directory, owner, layer)


def _with_directory(member: MemberConfig, owner: Owner, number: int) -> MemberConfig:
    """Returns a member of the new cluster. Only this node has a vote."""
    if member.name == owner.node_name:
        return replace(member, standing=Standing.VOTER, incarnation=number)
    votes_later = member.standing is not Standing.NON_VOTER
    standing = Standing.JOINING if votes_later else Standing.NON_VOTER
    return replace(member, standing=standing, incarnation=0)


def complete_replacement(
    directory: Path, owner: Owner, files: FileLayer | None = None
) -> NewCluster | None:
    """Completes `begin_cluster` if it was interrupted while it replaced the files. Blocks.

    Hold the lock of the directory. Returns None if there was nothing to complete.

    Raises:
        StorageError: the new files belong to another node; nothing was changed.
        OSError: a file cannot be moved. Run the command again.
    """
    layer = files or RealFiles()
    names = layer.listdir(directory)
    if FILE_NAME in names or NEXT_NAME not in names:
        return None
    return _replace_files(directory, owner, layer)


def _replace_files(directory: Path, owner: Owner, files: FileLayer) -> NewCluster:
    """Takes steps 2 to 4, or those of them that are left."""
    metadata = MetadataFile(files, directory, NEXT_NAME).read(owner)
    kept = directory / f"{REPLACED_PREFIX}{metadata.identity:016x}"
    store = SnapshotStore(files, directory, owner.cluster_id, metadata.identity, owner.machine)
    names = files.listdir(directory)
    if WRITING_NAME in names:  # otherwise the snapshot already has its name
        if FILE_NAME in names:
            _move((FILE_NAME,), directory, kept, files)
        old = [name for name in movable(names, directory) if name not in (NEXT_NAME, WRITING_NAME)]
        _move(old, directory, kept, files)
        with closing(files.open(directory / WRITING_NAME)) as file:
            header, size = read_header(file, directory / WRITING_NAME), file.size()
        store.publish(directory / WRITING_NAME, header.index, header.term, size)
    store.recover()
    if store.newest is None:
        raise StorageError(f"{directory}: the snapshot of the new cluster is missing")
    files.rename(directory / NEXT_NAME, directory / FILE_NAME)
    files.fsync_dir(directory)
    return NewCluster(
        identity=metadata.identity,
        incarnation=metadata.birth.incarnation,
        index=store.newest.index,
        term=store.newest.term,
        kept=kept if _has_files(kept, files) else None,
    )


def _has_files(directory: Path, files: FileLayer) -> bool:
    try:
        return bool(files.listdir(directory))
    except FileNotFoundError:
        return False


def _move(names: Sequence[str], directory: Path, kept: Path, files: FileLayer) -> None:
    """Moves files aside, durably."""
    if not names:
        return
    files.mkdir(kept)
    files.fsync_dir(directory)
    for name in names:
        files.rename(directory / name, kept / name)
    files.fsync_dir(kept)
    files.fsync_dir(directory)
