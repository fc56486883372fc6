"""Verifies all files of a stopped member, without changing any.

It runs the same checks as a start of the node, up to the point where a start would begin to repair.
The result is therefore what the node itself would say.

Do not verify a copy that was made while the node was running. Its files are from different moments
and may look damaged. Use a snapshot of the file system, or stop the node first.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from rendezvous_raft.cluster.replication.machines import AnyKind, Machine
from rendezvous_raft.cluster.replication.raft.log.directory import (
    BASE,
    LOCK_NAME,
    Unfinished,
    entries_after,
    has_metadata,
)
from rendezvous_raft.cluster.replication.raft.log.durable_log import SEGMENT_BYTES
from rendezvous_raft.cluster.replication.raft.log.files import (
    DamagedError,
    FileLayer,
    ReadOnlyFiles,
    StorageError,
)
from rendezvous_raft.cluster.replication.raft.log.metadata import (
    FILE_NAME,
    Metadata,
    MetadataFile,
    Owner,
    check_machine,
)
from rendezvous_raft.cluster.replication.raft.log.payloads import membership_in_row
from rendezvous_raft.cluster.replication.raft.log.recovery import Reading, read_log
from rendezvous_raft.cluster.replication.raft.log.segments import (
    LogDirectory,
    segment_numbers,
    segment_path,
)
from rendezvous_raft.cluster.replication.raft.log.snapshots import (
    SnapshotDamaged,
    SnapshotFile,
    check_commands,
    check_header,
    find_snapshots,
    read_chunks,
    read_header,
    rows_of,
)
from rendezvous_raft.cluster.replication.raft.tools.inspect import (
    can_be_decoded,
    names_in,
    newest_synced,
    owner_in_log,
    read_entries,
)

REJOIN = (
    "run `rendezvous server rejoin`: the node then gets its data from the other members, and the"
    " old files are kept. A node without other members needs its backup"
)
OTHER_VERSION = "use the version of Rendezvous that wrote the file"
RUN_AGAIN = "run the interrupted command again; it completes the replacement"
STARTS_ANYWAY = "nothing: the node starts without this file, and removes it after its next snapshot"


@dataclass(frozen=True, slots=True)
class Problem:
    """Damage in a file, or a file of another version."""

    path: Path
    offset: int | None
    """Where in the file; None if the problem concerns the whole file."""
    problem: str
    next_step: str
    refused: bool = True
    """Whether a node refuses to start."""


@dataclass(frozen=True, slots=True)
class Verdict:
    """The result for a directory."""

    directory: Path
    cluster_id: str | None
    node_name: str | None
    term: int | None
    voted_for: str | None
    segments: int
    """Number of log files, including those that a start would remove."""
    first_index: int | None
    """The first entry after the newest snapshot; None if the log cannot be read."""
    last_index: int | None
    snapshots: int
    snapshot_index: int | None
    """The index of the newest snapshot; None if there is none."""
    revision: int | None
    """The revision of the state in the newest snapshot."""
    problems: tuple[Problem, ...]
    notes: tuple[str, ...]
    """What a start would clean up. These are not problems."""

    @property
    def is_sound(self) -> bool:
        """Whether there are no problems."""
        return not self.problems


def is_in_use(directory: Path, files: FileLayer | None = None) -> bool:
    """Returns whether a running node uses the directory. Takes its lock for a moment."""
    try:
        (files or ReadOnlyFiles()).lock(directory / LOCK_NAME).close()
    except BlockingIOError:
        return True
    except FileNotFoundError:
        return False
    return False


def verify_directory(directory: Path, kind: AnyKind, files: FileLayer | None = None) -> Verdict:
    """Reads and checks everything in the directory of a member, as a start would. Blocks.

    Raises:
        NoDataDirectory: the directory does not contain the files of a node.
        StorageError: it belongs to another kind of state machine.
    """
    return _Verification(directory, kind, files or ReadOnlyFiles()).run()


class _Verification:
    def __init__(self, directory: Path, kind: AnyKind, files: FileLayer) -> None:
        self._kind = kind
        self._directory = directory
        self._files = files
        self._names = names_in(directory, files)
        self._problems: list[Problem] = []
        self._notes: list[str] = []
        self._identity = 0

    def run(self) -> Verdict:
        metadata = self._metadata()
        self._identity = metadata.identity if metadata else 0
        owner = metadata.owner if metadata else owner_in_log(self._directory, self._files)
        if owner is not None:
            check_machine(owner.machine, self._kind.name, self._directory)
        base, revision, snapshots = self._snapshots(owner)
        reading = entries = None
        if owner is not None:
            log_dir = LogDirectory(self._files, self._directory, owner, SEGMENT_BYTES)
            newest = newest_synced(log_dir, metadata, segment_numbers(self._names))
            reading = self._log(log_dir, newest)
            if reading is not None and reading.scanned:
                entries = self._connect(log_dir, reading, base or BASE)
        return Verdict(
            directory=self._directory,
            cluster_id=owner.cluster_id if owner else None,
            node_name=owner.node_name if owner else None,
            term=metadata.term if metadata else None,
            voted_for=metadata.voted_for if metadata else None,
            segments=len(segment_numbers(self._names)),
            first_index=entries[0] if entries else None,
            last_index=entries[1] if entries else None,
            snapshots=snapshots,
            snapshot_index=base[0] if base else None,
            revision=revision,
            problems=tuple(self._problems),
            notes=tuple(self._notes),
        )

    def _refused(self, error: StorageError, path: Path, next_step: str | None = None) -> None:
        self._problems.append(
            Problem(
                error.path if isinstance(error, DamagedError) else path,
                error.offset if isinstance(error, DamagedError) else None,
                str(error),
                next_step or next_step_for(error),
                refused=next_step is None,
            )
        )

    def _metadata(self) -> Metadata | None:
        path = self._directory / FILE_NAME
        try:
            has_metadata(self._directory, self._names)
            return MetadataFile(self._files, self._directory).read_of_any()
        except StorageError as error:
            self._refused(error, path)
        return None

    def _snapshots(self, owner: Owner | None) -> tuple[tuple[int, int] | None, int | None, int]:
        """Returns index, term and revision of the newest snapshot, and how many there are."""
        found = sorted(
            find_snapshots(self._files, self._directory), key=lambda snapshot: snapshot.index
        )
        newest, revision = (found[-1] if found else None), None
        for one in found:
            next_step = None if one is newest else STARTS_ANYWAY
            try:
                revision = self._load(one, owner).revision
            except StorageError as error:
                self._refused(error, one.path, next_step)
            except ValueError as error:
                self._refused(SnapshotDamaged(one.path, 0, str(error)), one.path, next_step)
        if newest is None:
            return None, None, 0
        return (newest.index, newest.term), revision, len(found)

    def _load(self, one: SnapshotFile, owner: Owner | None) -> Machine:
        file = self._files.open(one.path)
        try:
            header = read_header(file, one.path)
            check_machine(header.machine, self._kind.name, one.path)
            check_header(
                header, one, owner.cluster_id if owner else header.cluster_id, self._identity
            )
            chunks = read_chunks(file, header, one.path)
            rows = (row for chunk in chunks for row in rows_of(chunk, one.path))
            membership_in_row(next(rows, None))
            machine: Machine = self._kind.load(rows)
            check_commands(self._kind, machine, one.path)
            return machine
        finally:
            file.close()

    def _log(self, log_dir: LogDirectory, newest_segment: int) -> Reading | None:
        try:
            reading = read_log(log_dir, newest_segment)
        except StorageError as error:
            self._refused(error, log_dir.path)
            return None
        if reading.contents.cut is not None:
            self._notes.append(reading.contents.cut)
        return reading

    def _connect(
        self, log_dir: LogDirectory, reading: Reading, base: tuple[int, int]
    ) -> tuple[int, int]:
        """Returns the first and last index after a start, and notes problems between them."""
        contents = reading.contents
        try:
            entries = entries_after(log_dir.path, contents, *base)
        except StorageError as error:
            self._refused(error, log_dir.path)
            return contents.first_index, contents.next_index - 1
        if entries is None:
            self._notes.append(
                f"the log, which ends at entry {contents.next_index - 1}, is not used: the snapshot"
                f" at entry {base[0]} replaced it"
            )
            return base[0] + 1, base[0]
        if not all(can_be_decoded(self._kind, payload) for payload, _, _ in entries):
            for entry in read_entries(
                log_dir, self._kind, [one.segment.number for one in reading.scanned]
            ):
                if entry.problem is not None and entry.index > base[0]:
                    path = segment_path(log_dir.path, entry.segment)
                    problem = f"{path}: entry {entry.index}: {entry.problem}"
                    self._problems.append(Problem(path, entry.offset, problem, OTHER_VERSION))
        return base[0] + 1, contents.next_index - 1


def next_step_for(error: StorageError) -> str:
    """Returns what an operator should do about an unusable file."""
    if isinstance(error, Unfinished):
        return RUN_AGAIN
    return REJOIN if isinstance(error, DamagedError) else OTHER_VERSION
