"""Parses the output of `strace -f -ttt -yy`.

strace splits a call if another thread makes one at the same time: `name(… <unfinished ...>` at its
start and `<... name resumed>…` at its end. The times are those at which strace saw the call. If one
call ends before another starts in the trace, this was also the order in the process.
"""

from __future__ import annotations

import codecs
import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

_LINE = re.compile(r"(?P<thread>\d+) +(?P<time>\d+\.\d+) (?P<rest>.*)")
_RESUMED = re.compile(r"<\.\.\. (\w+) resumed>(.*)")
_STRING = re.compile(r'"((?:[^"\\]|\\.)*)"(\.\.\.)?')
_DESCRIPTOR = re.compile(r"\w+\((\d+)<((?:->|[^<>])*)>")
_RESULT = re.compile(r"= (-?\d+|\?)[^=]*$")


@dataclass(frozen=True, slots=True)
class Call:
    """One completed system call."""

    name: str
    descriptor: int
    target: str
    """The path or `TCP:[local->remote]` of the descriptor; empty without one."""
    arguments: str
    content: bytes
    """All string arguments, joined."""
    complete: bool
    """Whether strace recorded the strings in full."""
    result: int
    begun: tuple[float, int]
    """Time and line number. Compare times between traces, and both within one trace."""
    ended: tuple[float, int]


def calls(trace: Path) -> Iterator[Call]:
    """Yields the calls of a trace in the order in which they ended."""
    begun: dict[str, tuple[tuple[float, int], str]] = {}
    with trace.open(encoding="latin-1") as lines:
        for number, line in enumerate(lines):
            match = _LINE.fullmatch(line.rstrip("\n"))
            if match is None:
                continue
            thread, rest = match["thread"], match["rest"]
            moment = (float(match["time"]), number)
            if rest.endswith("<unfinished ...>"):
                begun[thread] = (moment, rest.removesuffix("<unfinished ...>"))
                continue
            first = moment
            if resumed := _RESUMED.fullmatch(rest):
                if thread not in begun:
                    continue
                first, beginning = begun.pop(thread)
                rest = beginning + resumed[2]
            call = _parsed(rest, first, moment)
            if call is not None:
                yield call


def _parsed(text: str, begun: tuple[float, int], ended: tuple[float, int]) -> Call | None:
    name, bracket, arguments = text.partition("(")
    result = _RESULT.search(text)
    if not bracket or result is None or result[1] == "?":
        return None  # an exit or a signal
    descriptor = _DESCRIPTOR.match(text)
    strings = _STRING.findall(arguments)
    return Call(
        name,
        int(descriptor[1]) if descriptor else -1,
        descriptor[2] if descriptor else "",
        arguments,
        b"".join(codecs.escape_decode(string.encode("latin-1"))[0] for string, _ in strings),
        complete=not any(cut for _, cut in strings),
        result=int(result[1]),
        begun=begun,
        ended=ended,
    )
