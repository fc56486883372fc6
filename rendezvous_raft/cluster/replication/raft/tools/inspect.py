"""Describes the log and the snapshots of a member, without changing any file."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Mapping
from contextlib import closing, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgpack

from rendezvous_raft.cluster.replication.entries import read_entry
from rendezvous_raft.cluster.replication.machines import METADATA_STORE, AnyKind, CodecError, Row
from rendezvous_raft.cluster.replication.raft.log.blocks import FORMAT_VERSION
from rendezvous_raft.cluster.replication.raft.log.directory import has_metadata, is_of_a_node
from rendezvous_raft.cluster.replication.raft.log.durable_end import DurableEnd
from rendezvous_raft.cluster.replication.raft.log.durable_log import SEGMENT_BYTES
from rendezvous_raft.cluster.replication.raft.log.files import (
    FileLayer,
    OpenFile,
    ReadOnlyFiles,
    StorageError,
)
from rendezvous_raft.cluster.replication.raft.log.metadata import (
    FILE_NAME,
    NEXT_NAME,
    Metadata,
    MetadataFile,
    Owner,
    check_machine,
)
from rendezvous_raft.cluster.replication.raft.log.payloads import (
    COMMANDS,
    MEMBERSHIP,
    NO_OP,
    MembershipError,
    decode_membership,
    membership_in_row,
)
from rendezvous_raft.cluster.replication.raft.log.recovery import read_log, read_segment
from rendezvous_raft.cluster.replication.raft.log.segments import (
    HEADER_BYTES,
    Kind,
    LogDirectory,
    frames,
    owner_of_segment,
    segment_numbers,
    segment_path,
)
from rendezvous_raft.cluster.replication.raft.log.snapshots import (
    SnapshotDamaged,
    read_chunks,
    read_header,
    rows_of,
)
from rendezvous_raft.protocol.membership import MemberConfig

_READ_BYTES = 1024 * 1024


class NoDataDirectory(StorageError):
    """The directory does not contain the files of a node."""


@dataclass(frozen=True, slots=True)
class Position:
    """A position in the log."""

    segment: int
    offset: int


@dataclass(frozen=True, slots=True)
class TermSpan:
    """Consecutive entries of one term."""

    term: int
    first_index: int
    last_index: int


@dataclass(frozen=True, slots=True)
class Cut:
    """A frame that removes conflicting entries, from an index on."""

    offset: int
    from_index: int


@dataclass(frozen=True, slots=True)
class SegmentReport:
    """The contents of one file of the log."""

    path: Path
    number: int
    size_bytes: int
    used_bytes: int
    """Up to the end of the last valid frame."""
    begins_new_log: bool
    """Whether a new log begins here, so that all earlier segments are void."""
    entries: int
    first_index: int | None
    last_index: int | None
    terms: tuple[TermSpan, ...]
    cuts: tuple[Cut, ...]
    marks: int
    vouched: Position | None
    """The position in its last mark: everything before it was on disk."""
    problem: str | None
    """Why it could not be read; None if it could."""


@dataclass(frozen=True, slots=True)
class CommandReport:
    """A command in a readable form."""

    kind: str
    fields: Mapping[str, object]


@dataclass(frozen=True, slots=True)
class EntryReport:
    """An entry of the log in a readable form."""

    index: int
    term: int
    segment: int
    offset: int
    size_bytes: int
    kind: str
    """`commands`, `no-op`, `membership`, `other`, or `damaged` if it cannot be decoded."""
    origin: str
    """The run of the node that proposed it, in hexadecimal; empty unless `kind` is `commands`."""
    sequence: int | None
    commands: tuple[CommandReport, ...]
    problem: str | None = None


@dataclass(frozen=True, slots=True)
class LogReport:
    """The contents of a log."""

    directory: Path
    cluster_id: str
    node_name: str
    term: int | None
    """The stored term; None if the metadata cannot be read."""
    voted_for: str | None
    segments: tuple[SegmentReport, ...]
    first_index: int | None
    last_index: int | None
    end: Position | None
    """The position after the last valid entry."""
    durable: Position | None
    """The position up to which a mark, or the metadata, says that everything was on disk."""
    cut: str | None
    """A message about the torn tail that a start would cut; None if there is none."""
    problem: str | None
    """Why a start would refuse the log; None if it would not."""
    entries: tuple[EntryReport, ...] = ()


def inspect_log(
    directory: Path, kind: AnyKind, *, entries: range | None = None, files: FileLayer | None = None
) -> LogReport:
    """Describes a log, as far as it can be read. Blocks.

    Args:
        directory: the data directory of a member.
        kind: its state machine.
        entries: the indexes of the entries to decode; none by default.
        files: the file system; the real one by default, opened for reading only.

    Raises:
        NoDataDirectory: the directory does not contain the files of a node.
        StorageError: the owner of the files cannot be determined.
    """
    files = files or ReadOnlyFiles()
    names = names_in(directory, files)
    metadata, problem = None, None
    try:
        has_metadata(directory, names)
        metadata = MetadataFile(files, directory).read_of_any()
    except StorageError as error:
        problem = str(error)
    owner = metadata.owner if metadata else owner_in_log(directory, files)
    if owner is None:
        raise StorageError(problem)
    check_machine(owner.machine, kind.name, directory)
    log_dir = LogDirectory(files, directory, owner, SEGMENT_BYTES)
    numbers = segment_numbers(names)
    reading = None
    try:
        reading = read_log(log_dir, newest_synced(log_dir, metadata, numbers))
    except StorageError as error:
        problem = problem or str(error)
    log = reading if reading is not None and reading.scanned else None
    return LogReport(
        directory=directory,
        cluster_id=owner.cluster_id,
        node_name=owner.node_name,
        term=metadata.term if metadata else None,
        voted_for=metadata.voted_for if metadata else None,
        segments=tuple(_segment(log_dir, number) for number in numbers),
        first_index=log.contents.first_index if log else None,
        last_index=log.contents.next_index - 1 if log else None,
        end=Position(*log.frames_end) if log else None,
        durable=Position(*log.vouched) if log else None,
        cut=log.contents.cut if log else None,
        problem=problem,
        entries=tuple(read_entries(log_dir, kind, numbers, entries)) if entries is not None else (),
    )


def _segment(log_dir: LogDirectory, number: int) -> SegmentReport:
    path = segment_path(log_dir.path, number)
    spans: list[TermSpan] = []
    cuts: list[Cut] = []
    marks, vouched, count = 0, None, 0
    used, size, new_log, problem = 0, 0, False, None
    try:
        one = read_segment(log_dir, number)
    except StorageError as error:
        problem = str(error)
    else:
        used, size, new_log = HEADER_BYTES, one.header.size_bytes, not one.header.after
        for frame in frames(one.content, one.seed):
            if frame.kind == Kind.MARK:
                marks, vouched = marks + 1, Position(frame.index, frame.term)
            elif frame.kind == Kind.CUT:
                cuts.append(Cut(used, frame.index))
            else:
                count += 1
                _add_to_spans(spans, frame.index, frame.term)
            used = frame.end
    return SegmentReport(
        path,
        number,
        size,
        used,
        new_log,
        entries=count,
        first_index=min((span.first_index for span in spans), default=None),
        last_index=max((span.last_index for span in spans), default=None),
        terms=tuple(spans),
        cuts=tuple(cuts),
        marks=marks,
        vouched=vouched,
        problem=problem,
    )


def _add_to_spans(spans: list[TermSpan], index: int, term: int) -> None:
    last = spans[-1] if spans else None
    if last is not None and (last.term, last.last_index) == (term, index - 1):
        spans[-1] = TermSpan(term, last.first_index, index)
    else:
        spans.append(TermSpan(term, index, index))


def read_entries(
    log_dir: LogDirectory, kind: AnyKind, numbers: list[int], wanted: range | None = None
) -> Iterator[EntryReport]:
    """Yields the valid entries of the segments, decoded as far as possible.

    Args:
        log_dir: where the log is.
        kind: its state machine.
        numbers: the numbers of the segments.
        wanted: the indexes to decode; None for all.
    """
    found: dict[int, EntryReport] = {}
    for number in numbers:
        try:
            one = read_segment(log_dir, number)
        except StorageError:
            continue  # its `SegmentReport` contains the reason
        if not one.header.after:
            found.clear()
        start = HEADER_BYTES
        for frame in frames(one.content, one.seed):
            if frame.kind == Kind.CUT:
                found = {index: found[index] for index in found if index < frame.index}
            elif frame.kind == Kind.ENTRY and (wanted is None or frame.index in wanted):
                found[frame.index] = _entry(
                    kind, frame.index, frame.term, frame.payload, segment=number, offset=start
                )
            start = frame.end
    yield from found.values()


def _entry(
    machine: AnyKind, index: int, term: int, payload: bytes, *, segment: int, offset: int
) -> EntryReport:
    kind, origin, sequence, problem = "other", "", None, None
    commands: tuple[CommandReport, ...] = ()
    if payload[:1] == NO_OP:
        kind = "no-op"
    elif payload[:1] == COMMANDS:
        try:
            decoded = read_entry(payload[1:], machine.decode_command)
        except CodecError as error:
            kind, problem = "damaged", str(error)
        else:
            kind, origin, sequence = "commands", decoded.origin.hex(), decoded.sequence
            commands = tuple(
                CommandReport(type(one).__name__, machine.describe(one)) for one in decoded.commands
            )
    elif payload[:1] == MEMBERSHIP:
        try:
            members = decode_membership(payload[1:]).members
        except MembershipError as error:
            kind, problem = "damaged", str(error)
        else:
            kind, commands = "membership", (CommandReport("Membership", {"members": members}),)
    return EntryReport(
        index, term, segment, offset, len(payload), kind, origin, sequence, commands, problem
    )


def can_be_decoded(kind: AnyKind, payload: bytes) -> bool:
    """Returns whether this version can apply the entry."""
    try:
        if payload[:1] == COMMANDS:
            read_entry(payload[1:], kind.decode_command)
        elif payload[:1] == MEMBERSHIP:
            decode_membership(payload[1:])
    except (CodecError, MembershipError):
        return False
    return True


def names_in(directory: Path, files: FileLayer) -> list[str]:
    """Returns the file names in the directory of a node. Raises `NoDataDirectory`."""
    try:
        names = files.listdir(directory)
    except (FileNotFoundError, NotADirectoryError) as error:
        raise NoDataDirectory(f"{directory}: {error.strerror}") from error
    if not is_of_a_node(names):
        raise NoDataDirectory(f"{directory}: contains no files of a node")
    return names


def newest_synced(log_dir: LogDirectory, metadata: Metadata | None, numbers: list[int]) -> int:
    """Returns the newest segment that was certainly synced, even if the metadata is damaged."""
    if metadata is not None:
        return metadata.newest_segment
    end = DurableEnd(log_dir).read()
    if end is not None and end.segment in numbers:
        return end.segment
    return numbers[0] if numbers else 0


def owner_in_log(directory: Path, files: FileLayer) -> Owner | None:
    """Returns the owner of the log from its segments, for a directory with damaged metadata."""
    for number in segment_numbers(files.listdir(directory)):
        path = segment_path(directory, number)
        file = files.open(path)
        try:
            return owner_of_segment(file.read_at(0, HEADER_BYTES), path)
        except StorageError:
            continue
        finally:
            file.close()
    return None


def machine_at(path: Path, files: FileLayer | None = None) -> str:
    """Returns the kind of state machine that a data directory or a snapshot file names.

    If no file can be read, it is the metadata store. The tool that runs next reports the damage.
    """
    files = files or ReadOnlyFiles()
    with suppress(OSError), closing(files.open(path)) as file:
        return read_header(file, path).machine
    for name in (FILE_NAME, NEXT_NAME):
        with suppress(OSError):
            return MetadataFile(files, path, name).read_of_any().owner.machine
    with suppress(OSError):
        if owner := owner_in_log(path, files):
            return owner.machine
    return METADATA_STORE


# Snapshots


@dataclass(frozen=True, slots=True)
class RowsOfKind:
    """The rows of one kind in a snapshot."""

    kind: str
    rows: int
    size_bytes: int


@dataclass(frozen=True, slots=True)
class SnapshotReport:
    """The contents of a snapshot that was completely verified, including its digest."""

    path: Path
    size_bytes: int
    cluster_id: str
    identity: int
    """The identity of the cluster; 0 if a version before identities wrote the file."""
    index: int
    term: int
    file_version: int
    state_version: int
    revision: int
    time_ms: int
    """The cluster time in milliseconds."""
    chunks: int
    members: tuple[MemberConfig, ...]
    """The members of the cluster at that point of the log."""
    kinds: tuple[RowsOfKind, ...]
    digest: str
    """The digest of all rows, as stored in the snapshot."""
    state_digest: str
    """The result of `rendezvous cluster digest` for a node at this revision."""
    sha256: str
    """The result of `sha256sum` for the file."""
    requests: tuple[Any, ...]


def inspect_snapshot(
    path: Path, kind: AnyKind, *, requests: bool = False, files: FileLayer | None = None
) -> SnapshotReport:
    """Describes a snapshot file with any name. Blocks.

    Args:
        path: the file.
        kind: its state machine.
        requests: whether to list the requests in it.
        files: the file system; the real one by default, opened for reading only.

    Raises:
        SnapshotDamaged: the file is damaged.
        StorageError: another version wrote the file.
    """
    file = (files or ReadOnlyFiles()).open(path)
    kinds: dict[str, RowsOfKind] = {}
    last_row: Row = []
    chunks = 0

    def counted() -> Iterator[Row]:
        nonlocal chunks, last_row
        for chunk in read_chunks(file, header, path):
            chunks += 1
            for row in rows_of(chunk, path):
                name = str(row[0]) if row else ""
                before = kinds.get(name, RowsOfKind(name, 0, 0))
                size = before.size_bytes + len(msgpack.packb(row))
                kinds[name] = RowsOfKind(name, before.rows + 1, size)
                last_row = row
                yield row

    try:
        header = read_header(file, path)
        check_machine(header.machine, kind.name, path)
        rows = counted()
        membership = membership_in_row(next(rows, None))
        machine = kind.load(rows)
        size, sha256 = file.size(), _sha256(file)
    except ValueError as error:
        raise SnapshotDamaged(path, 0, str(error)) from error
    finally:
        file.close()
    summary = kind.summarize(machine, last_row, requests=requests)
    return SnapshotReport(
        path=path,
        size_bytes=size,
        cluster_id=header.cluster_id,
        identity=header.identity,
        index=header.index,
        term=header.term,
        file_version=FORMAT_VERSION,
        state_version=summary.format_version,
        revision=machine.revision,
        time_ms=summary.time_ms,
        chunks=chunks,
        members=membership.members,
        kinds=tuple(kinds.values()),
        digest=summary.digest,
        state_digest=summary.state_digest,
        sha256=sha256,
        requests=summary.requests,
    )


def _sha256(file: OpenFile) -> str:
    digest = hashlib.sha256()
    for offset in range(0, file.size(), _READ_BYTES):
        digest.update(file.read_at(offset, _READ_BYTES))
    return digest.hexdigest()
