"""Opens the data directory of a member, and combines its metadata, snapshot and log.

The metadata file is always written first. If other files exist without it, the directory is
damaged, not new: its vote is lost.

If the log contains the last entry of the newest snapshot, the entries after it are valid. Otherwise
the snapshot had replaced the log before the crash, and a new log begins after it (paper, figure 13,
rules 6 and 7).
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from rendezvous_raft.cluster.replication.raft.log.durable_end import DurableEnd
from rendezvous_raft.cluster.replication.raft.log.files import (
    Closeable,
    DamagedError,
    DirectoryInUse,
    FileLayer,
    StorageError,
    disk_full_as_refusal,
    is_full,
)
from rendezvous_raft.cluster.replication.raft.log.lineage import (
    Lineage,
)
from rendezvous_raft.cluster.replication.raft.log.metadata import (
    FILE_NAME,
    NEXT_NAME,
    UNNAMED,
    Birth,
    Metadata,
    MetadataFile,
    Owner,
)
from rendezvous_raft.cluster.replication.raft.log.recovery import Contents, LogEntry, recover
from rendezvous_raft.cluster.replication.raft.log.segments import (
    PROBE_NAME,
    LogDirectory,
    segment_numbers,
)
from rendezvous_raft.cluster.replication.raft.log.snapshots import (
    SUFFIX,
    SnapshotFile,
    SnapshotStore,
)
from rendezvous_raft.cluster.replication.raft.log.wal import Wal

LOCK_NAME = "lock"
BASE = (1, 0)
"""Index and term of the common base of all logs."""


class Unfinished(StorageError):
    """A command was interrupted while it replaced the files. Running it again completes it."""


@dataclass(frozen=True, slots=True)
class Recovered:
    """What a member knew when its previous process ended."""

    term: int
    voted_for: str | None
    base_index: int
    base_term: int
    entries: list[LogEntry]
    """All entries after the base, without gaps."""
    snapshot: SnapshotFile | None
    """The state at the base; None for the empty state."""
    birth: Birth = UNNAMED
    """Identifies the directory."""
    cut: str | None = None
    """A message about the torn tail that was cut from the log, if there was one."""
    lineage: Lineage = ()
    """The lineage up to the base, if the snapshot has one."""
    commit_index: int = 0
    """An entry that the member knew to be committed; 0 if the files name none."""


@dataclass(frozen=True, slots=True)
class Opened:
    """The parts of a `DurableLog`."""

    log_dir: LogDirectory
    lock: Closeable
    wal: Wal
    metadata_file: MetadataFile
    metadata: Metadata
    snapshots: SnapshotStore
    full: str | None
    """Why the log accepts no entries, such as a full disk. None if it has room."""


def open_directory(
    directory: Path, owner: Owner, files: FileLayer, segment_bytes: int, birth: Birth
) -> tuple[Opened, Recovered]:
    """Opens the files of a member, or creates them. See `DurableLog.open`."""
    log_dir = LogDirectory(files, directory, owner, segment_bytes)
    with disk_full_as_refusal(str(directory)):
        lock = lock_directory(directory, files)
    try:
        with disk_full_as_refusal(str(directory)):
            return _open_locked(log_dir, lock, birth)
    except BaseException:
        lock.close()
        raise


def lock_directory(directory: Path, files: FileLayer) -> Closeable:
    """Locks a data directory until the result is closed. Creates it if it does not exist.

    Raises:
        DirectoryInUse: another process uses it.
    """
    files.mkdir(directory)
    files.fsync_dir(directory.parent)
    try:
        return files.lock(directory / LOCK_NAME)
    except BlockingIOError as error:
        raise DirectoryInUse(f"{directory}: another process uses this directory") from error


def _open_locked(log_dir: LogDirectory, lock: Closeable, birth: Birth) -> tuple[Opened, Recovered]:
    # File names may not be durable yet. Nothing may depend on them before they are.
    log_dir.files.fsync_dir(log_dir.path)
    log_dir.files.unlink(log_dir.path / PROBE_NAME)  # it may occupy the space that the start needs
    metadata_file = MetadataFile(log_dir.files, log_dir.path)
    metadata = _read_or_begin(metadata_file, log_dir, birth)
    snapshots = SnapshotStore(
        log_dir.files,
        log_dir.path,
        log_dir.owner.cluster_id,
        metadata.identity,
        log_dir.owner.machine,
    )
    snapshots.recover()
    if not metadata.identity and snapshots.newest is not None and snapshots.newest.index == BASE[0]:
        # A crash interrupted `DurableLog.found`. The directory is still a new one.
        log_dir.files.unlink(snapshots.newest.path)
        snapshots.forget(snapshots.newest)
    newest = snapshots.newest
    base_index, base_term = BASE if newest is None else (newest.index, newest.term)
    lineage = () if newest is None else snapshots.lineage_of(newest)
    commit_index = DurableEnd(log_dir).read_commit_index()
    wal, contents = recover(log_dir, metadata.newest_segment, base_index + 1)
    try:
        wal.durable_end.commit_index = commit_index
        entries = entries_after(log_dir.path, contents, base_index, base_term)
        void = contents.void
        if entries is None:
            void += wal.restart(base_index + 1)
        _sync(log_dir, wal)
        full = _keep_reserve(metadata_file)
        # An entry can reach the disk before its term does. No vote of that term was sent then,
        # because votes wait for the metadata.
        term = max([metadata.term, base_term, *(term for _, _, term in (entries or ())[-1:])])
        voted_for = metadata.voted_for if term == metadata.term else None
        newest_segment = wal.newest_segment
        metadata = replace(metadata, term=term, voted_for=voted_for, newest_segment=newest_segment)
        metadata_file.write(metadata)
        for path in void:
            log_dir.files.unlink(path)
        snapshots.clean()
    except BaseException:
        wal.close()
        raise
    opened = Opened(log_dir, lock, wal, metadata_file, metadata, snapshots, full)
    recovered = Recovered(
        term=term,
        voted_for=voted_for,
        base_index=base_index,
        base_term=base_term,
        entries=entries or [],
        snapshot=newest,
        birth=metadata.birth,
        cut=contents.cut,
        lineage=lineage,
        commit_index=commit_index,
    )
    return opened, recovered


def _read_or_begin(metadata_file: MetadataFile, log_dir: LogDirectory, birth: Birth) -> Metadata:
    if has_metadata(log_dir.path, log_dir.files.listdir(log_dir.path)):
        log_dir.files.unlink(log_dir.path / NEXT_NAME)  # the replacement did not begin
        return metadata_file.read(log_dir.owner)
    metadata = Metadata(log_dir.owner, birth=birth)
    metadata_file.write(metadata)
    return metadata


def has_metadata(directory: Path, names: Sequence[str]) -> bool:
    """Returns whether there is metadata.

    Raises:
        Unfinished: a command was interrupted while it replaced the files.
        DamagedError: there are only other files.
    """
    if FILE_NAME in names:
        return True
    if NEXT_NAME in names:
        raise Unfinished(
            f"{directory}: `rendezvous cluster recover` or `snapshot restore` was interrupted while"
            " it replaced the files; run it again to complete it"
        )
    if is_of_a_node(names):
        raise DamagedError(directory / FILE_NAME, 0, "the file is missing")
    return False


def is_of_a_node(names: Sequence[str]) -> bool:
    """Returns whether a member has used the directory with these file names."""
    return (
        FILE_NAME in names
        or NEXT_NAME in names
        or bool(segment_numbers(names))
        or any(name.endswith(SUFFIX) for name in names)
    )


def entries_after(
    directory: Path, contents: Contents, base_index: int, base_term: int
) -> list[LogEntry] | None:
    """Returns the log's entries after the base, or None if the snapshot replaced the log.

    Raises:
        DamagedError: entries between the base and the log are missing.
    """
    if contents.first_index > base_index + 1:
        problem = f"entries {base_index + 1} to {contents.first_index - 1} are missing"
        raise DamagedError(directory, 0, problem)
    if contents.next_index <= base_index:
        return None
    skipped = base_index + 1 - contents.first_index
    if skipped and contents.entries[skipped - 1][2] != base_term:
        return None
    return contents.entries[skipped:]


def _sync(log_dir: LogDirectory, wal: Wal) -> None:
    unsynced = wal.take_unsynced()
    for file in unsynced.files:
        file.fdatasync()
    for file in unsynced.files[:-1]:
        file.close()
    if unsynced.new_names:
        log_dir.files.fsync_dir(log_dir.path)
    wal.mark(unsynced.spot)


def _keep_reserve(metadata_file: MetadataFile) -> str | None:
    try:
        metadata_file.keep_reserve()
    except OSError as error:
        if not is_full(error):
            raise
        return str(error)
    return None
