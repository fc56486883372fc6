"""Prints an answer in one of four formats: table, plain columns, JSON, or JSON lines."""

from __future__ import annotations

import dataclasses
import enum
import json
import re
import shutil
import sys
import textwrap
from collections.abc import Iterable, Sequence
from typing import TextIO

from rendezvous_raft.base.system.manual import cited_files
from rendezvous_raft.operations.admin.json_values import to_json

COLUMNS = 80
"""Longest line of text for people, unless a single name is longer."""
GAP = "  "
"""Between two columns of a table."""
_COMMAND = re.compile(r"`[^`]+`")
_STYLE = re.compile(r"\x1b\[[;?0-9]*[a-zA-Z]")
_NO_BREAK = "\N{NO-BREAK SPACE}"


class OutputFormat(enum.Enum):
    """The values of `--output`."""

    TABLE = "table"
    """Tables or text for people."""
    JSON = "json"
    """One indented JSON value."""
    JSONL = "jsonl"
    """One JSON value per line."""
    PLAIN = "plain"
    """Tab-separated columns."""


FORMATS = [form.value for form in OutputFormat]


def default_format(stream: TextIO | None = None) -> OutputFormat:
    """Returns TABLE if the stream (by default standard output) is a terminal, otherwise PLAIN."""
    stream = stream or sys.stdout
    return OutputFormat.TABLE if stream.isatty() else OutputFormat.PLAIN


@dataclasses.dataclass(frozen=True, slots=True)
class Table:
    """Rows of text under headings, with an optional title.

    A table of two columns with an empty second heading is a list of names and their values.
    """

    headings: tuple[str, ...]
    rows: tuple[tuple[str, ...], ...]
    title: str = ""

    def only(self, *headings: str) -> Table:
        """Returns a table with some of the columns."""
        places = [self.headings.index(heading) for heading in headings]
        rows = tuple(tuple(row[place] for place in places) for row in self.rows)
        return Table(headings, rows, self.title)


def print_answer(
    form: OutputFormat,
    *,
    answer: object,
    tables: Sequence[Table],
    lines: Sequence[object] | None = None,
    text: Sequence[str] | None = None,
    color: bool | None = None,
) -> None:
    """Prints an answer on standard output. See `Session.print_answer`.

    Args:
        form: The output format.
        answer: The complete answer, for JSON.
        tables: The answer as tables, for people and pipes.
        lines: The values for JSON lines. None prints the answer as the only line.
        text: Lines to print for people instead of the tables.
        color: False for no colors, None to decide by the terminal.
    """
    match form:
        case OutputFormat.JSON:
            echo(json.dumps(to_json(answer), indent=2, ensure_ascii=False))
        case OutputFormat.JSONL:
            for line in [answer] if lines is None else lines:
                print_json_line(line)
        case OutputFormat.PLAIN:
            for table in tables:
                for row in (table.headings, *table.rows):
                    print_columns(row)
        case OutputFormat.TABLE if text is not None:
            print_text(text, color=color)
        case OutputFormat.TABLE:
            for index, table in enumerate(tables):
                print_text([*[""] * (index > 0), *table_lines(table)], color=color)


def echo(text: str, *, err: bool = False, color: bool | None = None) -> None:
    """Prints a line at once. It keeps its styles only on a terminal, unless `color` decides."""
    stream = sys.stderr if err else sys.stdout
    if stream is not None:  # The process has started with a closed descriptor.
        is_styled = stream.isatty() if color is None else color
        stream.write(f"{text if is_styled else _STYLE.sub('', text)}\n")
        stream.flush()


def print_text(lines: Iterable[str], *, color: bool | None, err: bool = False) -> None:
    """Prints lines for people. Styles are removed if the output is not a terminal."""
    for line in lines:
        echo(line.rstrip(), color=color, err=err)


def print_json_line(value: object, *, err: bool = False) -> None:
    """Prints one value as one line of JSON, and flushes so that a pipe gets it at once."""
    echo(json.dumps(to_json(value), ensure_ascii=False), err=err)


def print_columns(cells: Iterable[str]) -> None:
    """Prints one tab-separated row. An empty cell is `-`."""
    echo("\t".join(_one_line(cell) or "-" for cell in cells))


def table_lines(table: Table) -> list[str]:
    """Returns a table for people: its rows in aligned columns.

    If a row does not fit into the terminal, each cell gets its own line instead, after its heading.
    No id or address is broken into pieces, so all of them can be read and copied.
    """
    from click import style  # noqa: PLC0415 - only tables need the extra `cli`
    from rich.cells import cell_len  # noqa: PLC0415

    title = [style(table.title, bold=True)] if table.title else []
    if table.headings[1:] == ("",):
        return [*title, *_pair_lines(table.rows)]
    rows = [table.headings, *(tuple(map(_one_line, row)) for row in table.rows)]
    widths = [max(map(cell_len, column)) for column in zip(*rows, strict=True)]
    if sum(widths) + len(GAP) * (len(widths) - 1) <= shutil.get_terminal_size().columns:
        headings, *others = (
            GAP.join(
                cell + " " * (width - cell_len(cell))
                for cell, width in zip(row, widths, strict=True)
            ).rstrip()
            for row in rows
        )
        return [*title, style(headings, bold=True), *others]
    records = [_pair_lines(zip(table.headings, row, strict=True)) for row in table.rows]
    return [*title, *(line for record in records for line in ("", *record))][not title :]


def lines_with_problems(table: Table, *shown: str) -> list[str]:
    """Returns a table for people, with the texts of its last column, `problem`, below it.

    `shown` are the headings of the columns to show. By default, all are shown.
    """
    below = [
        line
        for name, *_, problem in table.rows
        if problem
        for line in wrapped(f"{name}: {problem}".removeprefix(": "), GAP, first_indent="")
    ]
    columns = table.only(*(shown or table.headings[:-1]))
    return [*table_lines(columns), *[""] * bool(below), *below]


def _pair_lines(pairs: Iterable[Sequence[str]]) -> list[str]:
    """Returns lines of a name and its value. Leaves out pairs without a value."""
    from click import style  # noqa: PLC0415 - only tables need the extra `cli`

    known = [(name, _one_line(value)) for name, value in pairs if value]
    indent = " " * (max((len(name) for name, _ in known), default=0) + len(GAP))
    lines: list[str] = []
    for name, value in known:
        first, *others = wrapped(value, indent)
        lines += [style(name, bold=True) + first[len(name) :], *others]
    return lines


def _one_line(cell: str) -> str:
    # A tab or newline inside a cell would shift the columns for the reader.
    return cell.replace("\t", " ").replace("\n", " ")


def wrapped(text: str, indent: str = "", *, first_indent: str | None = None) -> list[str]:
    """Returns the text in lines of at most 80 columns, without breaking a name or a `command`."""
    lines = textwrap.wrap(
        _COMMAND.sub(lambda command: command[0].replace(" ", _NO_BREAK), text),
        COLUMNS,
        initial_indent=indent if first_indent is None else first_indent,
        subsequent_indent=indent,
        break_long_words=False,
        break_on_hyphens=False,
    )
    return [line.replace(_NO_BREAK, " ") for line in lines]


def with_cited_files(epilog: str, description: str = "") -> str:
    """Ends the last part of a help text with the paths of the pages that the help cites."""
    paths = [path for path in cited_files(f"{description} {epilog}") if path not in epilog]
    # After a line with only \b, click does not wrap the paths.
    return "\n  ".join([f"{epilog}\n\n\b\nInstalled manual:", *paths]) if paths else epilog


def duration_text(seconds: float) -> str:
    """Returns a duration for people: `412 ms`, `1.9 s`, `3 min`, `2.5 h`, `14 d`."""
    if abs(seconds) < 1:
        return f"{seconds * 1_000:.0f} ms"
    if abs(seconds) < 120:
        return f"{seconds:.1f} s"
    hours = seconds / 3_600
    if abs(hours) < 2:
        return f"{seconds / 60:.0f} min"
    if abs(hours) < 48:
        return f"{round(hours, 1):g} h"
    return f"{round(hours / 24, 1):g} d"
