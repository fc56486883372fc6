"""Counts and logs what `rendezvous run --observe` finds, with the place in the application's code.

In this mode no read waits or falls back. The instrumentation only calls `note`, which records
whether the read was stale, and increments `rendezvous_observed_total`.

An application has many processes, and some end without running their exit handlers. So each process
sends its findings at once through a named pipe to `rendezvous run`, which prints the summary.
"""

from __future__ import annotations

import json
import os
import re
import sys
import threading
from collections import Counter
from collections.abc import Mapping
from contextlib import suppress
from contextvars import ContextVar
from enum import StrEnum

from rendezvous_raft.base.settings import inputs
from rendezvous_raft.base.system import EventCounts, Logger, process
from rendezvous_raft.base.system.callers import place_in_application
from rendezvous_raft.context import current_session

VARIABLE = "RENDEZVOUS_OBSERVE"
PIPE_VARIABLE = "RENDEZVOUS_OBSERVE_PIPE"
PLACES_MAX = 1_000
"""The most places that a process counts separately, which bounds its memory."""
NAME_LENGTH_MAX = 60
"""The longest name of a route, task or table. A finding must fit into one atomic pipe write."""
ROUTES_MAX = 20
"""The most routes that are counted separately for one line of code and one table.

Paths such as `/users/ann` would otherwise use up `PLACES_MAX`, and hide other stale reads.
"""


class Finding(StrEnum):
    """What was found about a call."""

    FRESH = "fresh"
    """The server of a read had all writes of the request."""
    STALE = "stale"
    """The server of a read lacked a write of the request."""
    UNKNOWN = "unknown"
    """Rendezvous could not tell whether the server of a read had the request's writes."""
    UNPROTECTED = "unprotected"
    """A replica was read outside of a request, and the read would get no checkpoint."""
    CHECKPOINT = "checkpoint"
    """A read would take a checkpoint, to see the writes that no context names."""
    SAME_CHECKPOINT = "same_checkpoint"
    """A read would use the checkpoint of an earlier read of its request."""
    REFUSED = "refused"
    """A write that cannot be tracked would have raised `NotSupported`."""
    UNTRACKED = "untracked"
    """A write cannot be tracked, so no read waits for it. It also succeeds without `--observe`."""
    UNCOVERED = "uncovered"
    """A process has imported a driver that is not instrumented."""


class Level(StrEnum):
    """What a read is known to have seen. Without `--observe`, Rendezvous would raise its level."""

    FRESH = "fresh"
    OWN_WRITES = "own writes"
    NONE = "none"


Key = tuple[str, str, str]
"""A finding, a service and a place. A `Level` stands in the place, under `_LEVEL`."""

_LEVEL = "level"

_TITLES = {
    Finding.STALE: "Stale reads, whose server lacked a write of their request",
    Finding.UNKNOWN: "Reads without evidence either way",
    Finding.UNPROTECTED: "Reads of replicas outside of a request, which get no checkpoint",
    Finding.REFUSED: "Writes that cannot be tracked, and are refused without --observe",
    Finding.UNTRACKED: "Writes that get no marker, whose reads may have been stale",
    Finding.UNCOVERED: "Imports of drivers that are not covered, whose reads may have been stale",
    Finding.CHECKPOINT: "Checkpoints that would be taken, usually one for each request",
}
_PRICE = (
    "Without --observe, {reads} reads would need {checkpoints} checkpoints, each a round trip to"
    " the primary. These reads may have been stale. While a replica lags, most reads skip the"
    " checkpoint to spare the primary, and see only their caller's own writes. To opt out, use"
    " suppress() or `fresh = false`."
)
_UNLOGGED = Finding.FRESH, Finding.CHECKPOINT, Finding.SAME_CHECKPOINT, Finding.UNCOVERED
_ID_IN_PATH = re.compile(r"(?<=/)(?!v\d(?:/|$))(?:[^/]*[\d@][^/]*|[^/]{32,})")
"""Matches a path segment that looks like an id or an email address, but no version such as `v2`."""
_data: ContextVar[str] = ContextVar("rendezvous_observed_data", default="")
_routes: dict[tuple[str, str], set[str]] = {}  # by the place and the data that it reads
_log = Logger(__name__)
_observed = EventCounts("rendezvous_observed", "Calls that --observe has seen.", "finding")
_counts: Counter[Key] = Counter()
_unsent = process.per_process(Counter[Key])
_lock = process.per_process(threading.RLock)


def is_on() -> bool:
    """Returns whether this process only observes."""
    return VARIABLE in os.environ and inputs.is_switched_on(VARIABLE, os.environ)


def name_data(name: str) -> None:
    """Names the table, collection or keys of the caller's next findings."""
    _data.set(name)


def place_for_later() -> str:
    """Returns the caller's place, route and table, so that another thread can `note` a finding."""
    return _described(place_in_application(), _data.get())


def note(finding: Finding, service: str, place: str = "", cause: str = "") -> None:
    """Counts a finding. Logs the 1st, the 10th, the 100th and so on at each place. Never blocks."""
    is_read = finding not in {Finding.REFUSED, Finding.UNTRACKED, Finding.UNCOVERED}
    with _lock():
        place = place and _described(place, _data.get() if is_read else "")
        key = finding.value, service, place
        if key not in _counts and len(_counts) >= PLACES_MAX:
            key = finding.value, service, "other places"
        _counts[key] = count = _counts[key] + 1
        _unsent()[key] += 1
        _observed.add(finding.value)
        _send()
    is_power_of_ten = str(count).rstrip("0") == "1"
    if is_power_of_ten and finding not in _UNLOGGED:
        verb = "would be" if finding is Finding.REFUSED else "is"
        what, detail = f"{'read' if is_read else 'write'} {verb} {finding}", cause and f": {cause}"
        _log.warning("Rendezvous observes: a %s at %s (%d so far)%s", what, place, count, detail)


def note_level(level: Level) -> None:
    """Counts the level of a read, for the summary. Never blocks."""
    with _lock():
        _unsent()[_LEVEL, "", level.value] += 1
        _send()


def add_line(counts: Counter[Key], line: bytes) -> None:
    """Adds one line from the pipe to the counts. Ignores a damaged line."""
    with suppress(TypeError, ValueError):
        finding, service, place, count = json.loads(line)
        counts[str(finding), str(service), str(place)] += int(count)


def summary(counts: Mapping[Key, int]) -> str:
    """Returns the findings as text, with the most frequent places first."""
    totals: Counter[str] = Counter()
    for (finding, _, _), count in counts.items():
        totals[finding] += count
    reads = totals[Finding.FRESH] + totals[Finding.STALE] + totals[Finding.UNKNOWN]
    lines = [
        f"Rendezvous observed {totals[Finding.STALE]} stale reads among {reads} after a write."
    ]
    if totals[_LEVEL]:
        levels = ", ".join(f"{one} {counts.get((_LEVEL, '', one.value), 0)}" for one in Level)
        lines.append(f"The levels of all reads, without protection: {levels}.")
    if unjudged := totals[Finding.UNKNOWN] + totals[Finding.UNPROTECTED]:
        lines.append(f"It could not judge {unjudged} reads, which may have been stale too.")
    if checkpoints := totals[Finding.CHECKPOINT]:
        waiting = checkpoints + totals[Finding.SAME_CHECKPOINT]
        lines.append(_PRICE.format(reads=waiting, checkpoints=checkpoints))
    elif not reads:
        lines.append(
            "Check `servers` and `start_requests` in the rules, and run `rendezvous doctor`."
        )
    for finding, title in _TITLES.items():
        if totals[finding]:
            lines.append(f"{title}:")
            rows = sorted((-n, key[1], key[2]) for key, n in counts.items() if key[0] == finding)
            lines += (f"{-n:8}  {service and f'{service}  '}{place}" for n, service, place in rows)
    return "".join(f"{line}\n" for line in lines)


def _described(place: str, data: str) -> str:
    """Returns a place with the route or task of the current request, and the data that it reads."""
    session, work = current_session(), ""
    if session is not None and session.handling.task:
        work = f"task {session.handling.task[-NAME_LENGTH_MAX:]}"
    elif session is not None and session.handling.paths:
        # A client chooses the path, so the first slice bounds the work of the regular expression.
        work = "route " + _ID_IN_PATH.sub("*", session.handling.paths[0][:1_000])[:NAME_LENGTH_MAX]
        if len(_routes) >= PLACES_MAX:
            _routes.clear()
        if len(known := _routes.setdefault((place, data), set())) < ROUTES_MAX:
            known.add(work)
        work = work if work in known else "other routes"
    text = "  ".join(filter(None, (place, work, data and f"reads {data[:NAME_LENGTH_MAX]}")))
    # The path comes from a client, and must not put control characters into the log.
    return "".join(one if one.isprintable() else "?" for one in text)


def _send() -> None:
    """Sends the unsent counts to `rendezvous run`. If the pipe is full, the next call does."""
    if not (path := os.environ.get(PIPE_VARIABLE)):
        return
    # The pipe does not stay open: a daemon closes all descriptors, and reuses their numbers.
    with suppress(OSError):
        pipe = os.open(path, os.O_WRONLY | os.O_NONBLOCK)
        try:
            for key, count in list(_unsent().items()):
                os.write(pipe, json.dumps([*key, count], ensure_ascii=True).encode() + b"\n")
                del _unsent()[key]
        finally:
            os.close(pipe)


def _print_unsent() -> None:
    """Prints the summary of a process that `rendezvous run` has not started, or has outlived."""
    with _lock():
        _send()
        if unsent := _unsent():
            sys.stderr.write(summary(unsent))


process.the_exit.add(process.ExitStep.LOG, _print_unsent)
