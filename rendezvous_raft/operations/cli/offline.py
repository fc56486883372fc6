"""`rendezvous wal` and `snapshot inspect`: inspect a node's files, without a running node.

The commands open files for reading only. They need the packages that a node needs.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import TYPE_CHECKING, TypeVar

import click

from rendezvous_raft.operations.admin.json_values import fields_of, to_json
from rendezvous_raft.operations.cli.invocation import fail, output_options, session_of
from rendezvous_raft.operations.cli.output import Table
from rendezvous_raft.operations.cli.parameters import examples
from rendezvous_raft.operations.cli.session import ExitCode, Session

if TYPE_CHECKING:
    from rendezvous_raft.cluster.replication.raft.tools.inspect import (
        EntryReport,
        LogReport,
        Position,
        SegmentReport,
        SnapshotReport,
    )
    from rendezvous_raft.cluster.replication.raft.tools.verify import Verdict

_T = TypeVar("_T")
_DIRECTORY = click.argument(
    "directory", type=click.Path(exists=True, file_okay=False, path_type=Path)
)


_NEEDS = """\b
These commands need the packages that a node needs. In a checkout:
  pip install '.[server]'
"""


@click.group(epilog=_NEEDS)
def wal() -> None:
    """Inspect and verify a node's files.

    The commands change nothing. Give them the data directory of a stopped node, or a copy.
    """


@wal.command(epilog=examples("rendezvous wal verify /var/lib/rendezvous"))
@_DIRECTORY
@output_options
@click.pass_context
def verify(ctx: click.Context, /, *, directory: Path) -> None:
    """Verify all files in a node's data directory.

    Checks metadata, log and snapshots like a node does when it starts, but repairs nothing. For
    each damaged file, the output shows the offset and what to do.

    Exit status 0: all files are intact. 1: a file is damaged. 2: a running node uses the directory,
    or it does not belong to a node.
    """
    from rendezvous_raft.cluster.replication.raft.tools.verify import (  # noqa: PLC0415
        is_in_use,
        verify_directory,
    )
    from rendezvous_raft.operations.admin.data_directory import kind_at  # noqa: PLC0415

    session = session_of(ctx)
    if _read(session, directory, lambda: is_in_use(directory)):
        raise fail(
            session,
            f"a running node uses {directory}, so its files change while they are read",
            next_step="stop the node, or verify a snapshot of its file system",
            exit_code=ExitCode.USAGE,
        )
    verdict = _read(session, directory, lambda: verify_directory(directory, kind_at(directory)))
    session.print_answer(
        {"sound": verdict.is_sound, **fields_of(verdict)}, *_verdict_tables(verdict)
    )
    if not verdict.is_sound:
        ctx.exit(ExitCode.FAILED)


def _verdict_tables(verdict: Verdict) -> list[Table]:
    rows = (
        ("verdict", "intact" if verdict.is_sound else "damaged"),
        ("node", _text(verdict.node_name)),
        ("cluster", _text(verdict.cluster_id)),
        ("term", _text(verdict.term)),
        ("voted for", _text(verdict.voted_for)),
        ("snapshots", _text(verdict.snapshots)),
        ("newest snapshot up to entry", _text(verdict.snapshot_index)),
        ("revision of that snapshot", _text(verdict.revision)),
        ("log files", _text(verdict.segments)),
        ("log entries after that snapshot", _span(verdict.first_index, verdict.last_index)),
        *(("note", note) for note in verdict.notes),
    )
    tables = [Table(("files", ""), rows, title=str(verdict.directory))]
    if verdict.problems:
        found = tuple(
            (str(one.path), _text(one.offset), one.problem, one.next_step)
            for one in verdict.problems
        )
        tables.append(Table(("file", "offset", "problem", "next"), found, title="problems"))
    return tables


def _entry_range(ctx: click.Context, param: click.Parameter, value: str | None) -> range | None:
    """Parses `FROM..TO`, both included, or a single index."""
    if value is None:
        return None
    match = re.fullmatch(r"(\d+)(?:\.\.(\d+))?", value)
    if match is None or int(match[1]) > int(match[2] or match[1]):
        raise click.BadParameter(
            f"{value!r} is not an index such as 120, or a range such as 120..140",
            ctx=ctx,
            param=param,
        )
    first, last = int(match[1]), int(match[2] or match[1])
    return range(first, last + 1)


INSPECT_EPILOG = examples(
    "rendezvous wal inspect /var/lib/rendezvous",
    "rendezvous wal inspect /var/lib/rendezvous --entries 120..140 -o json",
)


@wal.command("inspect", epilog=INSPECT_EPILOG)
@_DIRECTORY
@click.option(
    "--entries",
    metavar="FROM..TO",
    callback=_entry_range,
    help="Also decode the log entries with these indexes.",
)
@output_options
@click.pass_context
def inspect_wal(ctx: click.Context, /, *, directory: Path, entries: range | None) -> None:
    """Show the log in a node's data directory, file by file.

    Shows for each file its entries and terms, its cuts (where a new leader replaced entries), and
    its marks (how far the log was on stable storage).

    Exit status 1: a node would refuse to start with this log.
    """
    from rendezvous_raft.cluster.replication.raft.tools.inspect import inspect_log  # noqa: PLC0415
    from rendezvous_raft.cluster.replication.raft.tools.verify import is_in_use  # noqa: PLC0415
    from rendezvous_raft.operations.admin.data_directory import kind_at  # noqa: PLC0415

    session = session_of(ctx)
    if _read(session, directory, lambda: is_in_use(directory)):
        session.note(f"a running node uses {directory}; the end of the log may look damaged")
    report = _read(
        session, directory, lambda: inspect_log(directory, kind_at(directory), entries=entries)
    )
    tables = [_log_table(report), _segments_table(report.segments)]
    if entries is not None:
        tables.append(_entries_table(report.entries))
    session.print_answer(report, *tables)
    if report.problem is not None:
        session.note(f"a node would refuse to start with this log: {report.problem}")
        ctx.exit(ExitCode.FAILED)


def _log_table(report: LogReport) -> Table:
    rows = (
        ("node", report.node_name),
        ("cluster", report.cluster_id),
        ("term", _text(report.term)),
        ("voted for", _text(report.voted_for)),
        ("entries", _span(report.first_index, report.last_index)),
        ("ends at", _place(report.end)),
        ("durable up to", _place(report.durable)),
        ("never synced", report.cut or ""),
        ("problem", report.problem or ""),
    )
    return Table(("log", ""), rows, title=str(report.directory))


def _segments_table(segments: Iterable[SegmentReport]) -> Table:
    headings = ("file", "entries", "terms", "used", "size", "marks", "cuts", "problem")
    rows = tuple(
        (
            segment.path.name + (" (begins a new log)" if segment.begins_new_log else ""),
            _span(segment.first_index, segment.last_index),
            " ".join(
                f"{span.term}: {_span(span.first_index, span.last_index)}" for span in segment.terms
            ),
            str(segment.used_bytes),
            str(segment.size_bytes),
            str(segment.marks),
            " ".join(f"from {cut.from_index} at {cut.offset}" for cut in segment.cuts),
            segment.problem or "",
        )
        for segment in segments
    )
    return Table(headings, rows, title="segments")


def _entries_table(entries: Iterable[EntryReport]) -> Table:
    rows: list[tuple[str, ...]] = []
    for entry in entries:
        begin = (str(entry.index), str(entry.term), f"{entry.segment}:{entry.offset}")
        origin = f"{entry.origin} #{entry.sequence}" if entry.origin else ""
        if not entry.commands:
            rows.append((*begin, origin, entry.kind, entry.problem or f"{entry.size_bytes} bytes"))
        for command in entry.commands:
            text = json.dumps(to_json(command.fields), ensure_ascii=False)
            rows.append((*begin, origin, command.kind, text))
    headings = ("index", "term", "at", "origin", "kind", "content")
    return Table(headings, tuple(rows), title="entries")


SNAPSHOT_EPILOG = examples(
    "rendezvous snapshot inspect cluster.backup",
    'rendezvous snapshot inspect "$(ls /var/lib/rendezvous/*.snapshot | tail -1)"',
)


@click.command("inspect", epilog=SNAPSHOT_EPILOG)
@click.argument("file", type=click.Path(exists=True, dir_okay=False, path_type=Path))
@click.option("--requests", is_flag=True, help="Also list the requests in the snapshot.")
@output_options
@click.pass_context
def inspect_snapshot(ctx: click.Context, /, *, file: Path, requests: bool) -> None:
    """Verify a backup, or a snapshot file of a node, and show what it contains.

    Shows its log entry, term, revision and format, the number and size of rows of each kind, and
    its digests.

    Exit status 1: the file is damaged. The message shows the offset and what to do.
    """
    from rendezvous_raft.cluster.replication.raft.tools.inspect import (  # noqa: PLC0415
        inspect_snapshot as inspect_file,
    )
    from rendezvous_raft.operations.admin.data_directory import kind_at  # noqa: PLC0415

    session = session_of(ctx)
    report = _read(
        session,
        file,
        lambda: inspect_file(file, kind_at(file), requests=requests),
        instead="use another backup; or, if this is a file of a node, ",
    )
    tables = [_snapshot_table(report), _rows_table(report)]
    if requests:
        tables.append(_requests_table(report))
    session.print_answer(report, *tables)


def _snapshot_table(report: SnapshotReport) -> Table:
    rows = (
        ("cluster", report.cluster_id),
        ("identity of the cluster", f"{report.identity:016x}" if report.identity else ""),
        ("up to entry", str(report.index)),
        ("of term", str(report.term)),
        ("revision", str(report.revision)),
        ("members", ", ".join(f"{m.name} ({m.standing.value})" for m in report.members)),
        ("cluster time", f"{report.time_ms} ms"),
        ("size", f"{report.size_bytes} bytes in {report.chunks} chunks"),
        ("format", f"file {report.file_version}, state {report.state_version}"),
        ("digest of the snapshot, verified", report.digest),
        ("digest of the state", report.state_digest),
        ("SHA-256 of the file", report.sha256),
    )
    return Table(("snapshot", ""), rows, title=str(report.path))


def _rows_table(report: SnapshotReport) -> Table:
    rows = tuple((one.kind, str(one.rows), str(one.size_bytes)) for one in report.kinds)
    return Table(("kind", "rows", "bytes"), rows, title="rows")


def _requests_table(report: SnapshotReport) -> Table:
    rows = tuple(
        (
            one.request_id,
            str(one.branches),
            str(one.open_branches),
            ",".join(one.services),
            str(one.at_ms),
        )
        for one in report.requests
    )
    return Table(("request", "branches", "open", "services", "at_ms"), rows, title="requests")


def _read(session: Session, path: Path, read: Callable[[], _T], *, instead: str = "") -> _T:
    """Calls `read`. If it fails, prints why and exits with the right status.

    Args:
        session: prints the error.
        path: the file or directory, for the error.
        read: reads it.
        instead: what to do first if a file is damaged, before the advice for a node.

    Raises:
        click.exceptions.Exit: The files cannot be read. The message has been printed.
    """
    from rendezvous_raft.cluster.replication.raft.log.files import StorageError  # noqa: PLC0415
    from rendezvous_raft.cluster.replication.raft.tools.inspect import (  # noqa: PLC0415
        NoDataDirectory,
    )
    from rendezvous_raft.cluster.replication.raft.tools.verify import next_step_for  # noqa: PLC0415

    try:
        return read()
    except NoDataDirectory as error:
        next_step = "give the directory that is `data_dir` in the node's settings"
        raise fail(session, str(error), next_step=next_step, exit_code=ExitCode.USAGE) from None
    except StorageError as error:
        raise fail(
            session,
            str(error),
            next_step=instead + next_step_for(error),
            exit_code=ExitCode.FAILED,
        ) from None
    except OSError as error:
        raise fail(
            session,
            f"{path} cannot be read: {error}",
            next_step="run the command as a user who can read the node's files",
            exit_code=ExitCode.USAGE,
        ) from None


def _span(first: int | None, last: int | None) -> str:
    if first is None or last is None or last < first:
        return "none"
    return str(first) if first == last else f"{first}..{last}"


def _place(place: Position | None) -> str:
    return f"segment {place.segment}, offset {place.offset}" if place else ""


def _text(value: object) -> str:
    return "" if value is None else str(value)
