"""The incidents and the set-ups, and the code that runs a row and prints it."""

from __future__ import annotations

import asyncio
import math
from types import SimpleNamespace
from typing import NamedTuple

import pytest
from outcome_application import Application, SetUp
from outcome_servers import ANSWER_S, Incident
from outcome_work import SPECIAL_WORK, WORK

from chaos.benches.virtual_time import advance, run_virtual
from rendezvous_raft.system import clock
from rendezvous_raft.tracking import read_wait

END_S = 100
"""When the long incidents end, so that the last two pieces of a stream show the recovery."""
OUTCOMES = ("fresh", "counted", "silent", "failed")


def lag(lag_s):
    return lambda committed_s: min(committed_s + lag_s, max(END_S, committed_s) + 0.01)


def stall(*periods):
    return lambda committed_s: next(
        (end_s for start_s, end_s in periods if start_s <= committed_s < end_s), committed_s + 0.01
    )


def answers_in(answer_s):
    return lambda now_s: answer_s if now_s < END_S else ANSWER_S


INCIDENTS = {
    "none": Incident("none; the replica lags by 10 ms"),
    "short_lag": Incident("the replica lags by 1.2 s", lag(1.2)),
    "steady_lag": Incident("the replica lags by a steady 4 s", lag(4)),
    "one_stall": Incident("the replica stands still once, for 3.4 s", stall((0, 3.4))),
    "stuck_replica": Incident("the replica is stuck", stall((0, END_S))),
    "slow_primary": Incident(
        "the primary takes 0.8 s for each answer, and the replica lags by 0.5 s",
        lag(0.5),
        primary_s=answers_in(0.8),
    ),
    "silent_primary": Incident(
        "the primary does not answer Rendezvous, and the replica lags by 0.5 s",
        lag(0.5),
        primary_s=answers_in(math.inf),
    ),
    "lost_write": Incident("failovers lose every tenth write", accident="lost"),
    "killed_writer": Incident("every tenth writer dies before its commit", accident="killed"),
    "no_cluster": Incident("no node answers", node_s=answers_in(math.inf)),
}

GENERATED = SetUp("generated rules")
FALLBACK = SetUp("generated rules, fallback, cluster", can_fall_back=True, has_cluster=True)
RAISE = SetUp('"raise", cluster', raises=True, has_cluster=True)
RAISE_FALLBACK = SetUp('"raise", fallback', raises=True, can_fall_back=True)
SET_UPS = (GENERATED, FALLBACK, RAISE, RAISE_FALLBACK)
"""Any two of the three choices occur in all their combinations."""


class Row(NamedTuple):
    """A kind of work in an incident."""

    work: str
    incident: Incident
    set_up: SetUp


def rows(incident, set_ups, work):
    """Returns all combinations. Only a task that can fail is delivered again."""
    return [
        Row(one, incident, set_up)
        for set_up in set_ups
        for one in work
        if set_up.raises or "deliveries" not in one
    ]


_WAITING = ["page that reads its write", "page 2.5 s after the write", "task each second"]
_QUEUES = [one for one in SPECIAL_WORK if one.startswith("task")]
_BYSTANDERS = [one for one in SPECIAL_WORK if one.startswith("bystander")]
TABLES = {
    name: rows(one, [FALLBACK, RAISE] if name == "no_cluster" else SET_UPS, WORK)
    for name, one in INCIDENTS.items()
} | {
    "special_work": [
        *rows(INCIDENTS["none"], [GENERATED, FALLBACK], ["read of a parallel write"]),
        *rows(INCIDENTS["short_lag"], [GENERATED], ["task after a long import", "starting server"]),
        *rows(INCIDENTS["short_lag"], [FALLBACK], ["page with 10 queries", "call that reads S3"]),
        *rows(INCIDENTS["steady_lag"], [GENERATED], _QUEUES + _BYSTANDERS),
        *rows(INCIDENTS["stuck_replica"], [GENERATED], [*SPECIAL_WORK][:7]),
        *rows(INCIDENTS["stuck_replica"], [GENERATED], _QUEUES),
        *rows(INCIDENTS["slow_primary"], [FALLBACK], ["call with a 5 s timeout"]),
        *rows(INCIDENTS["lost_write"], [GENERATED, FALLBACK], ["4 pages, 1 s apart"]),
    ],
    "special_incidents": [
        *rows(Incident("the replica lags by 20 s", lag(20)), [GENERATED], _WAITING),
        *rows(Incident("the replica lags by 80 s", lag(80)), [GENERATED], _WAITING),
        *rows(
            Incident("the replica stands still twice, for 3.4 s", stall((0, 3.4), (10, 13.4))),
            [GENERATED],
            _WAITING,
        ),
    ],
}
"""The rows of each file."""


def run(row):
    """Runs a row in virtual time, and returns its application."""

    async def steps():
        with pytest.MonkeyPatch.context() as patch:
            _follow(asyncio.get_running_loop(), patch)
            application = Application(row.incident, row.set_up)
            await (WORK | SPECIAL_WORK)[row.work](application)
            return application

    return run_virtual(steps())


def _follow(loop, patch):
    """Makes the SDK follow the clock of the event loop, and check for markers less often.

    With its real pauses of 7 ms, the table would take minutes. So a read may notice its write up to
    0.25 s later than in production.
    """
    patch.setattr(clock, "monotonic", loop.time)
    patch.setattr(clock, "monotonic_ns", lambda: round(loop.time() * 1e9))
    patch.setattr(clock, "time_ns", lambda: 17 * 10**17 + clock.monotonic_ns())
    # As on a real clock, even the shortest pause takes time.
    patch.setattr(clock, "sleep_async", lambda seconds: advance(max(seconds, 1e-6)))
    patch.setattr(read_wait, "time", SimpleNamespace(sleep=clock.sleep_async))
    patch.setattr(read_wait, "PAUSE_S_MIN", 0.05)
    patch.setattr(read_wait, "PAUSE_SHARE", 1.0)
    patch.setattr(read_wait, "STEADY_PAUSE_S", 0.25)


def table(results):
    """Returns the text for rows and their applications. Each incident and set-up has a heading."""
    lines, last = [], Row("", None, None)
    for row, application in results.items():
        if row.incident != last.incident:
            lines += ["", f"incident: {row.incident.description}"]
        if row[1:] != last[1:]:
            lines += ["", _line(row.set_up.description, [*OUTCOMES, "delay", "primary", "replica"])]
        figures = [application.outcomes[one] for one in OUTCOMES]
        database, delay = application.database, f"{application.longest_s:.1f} s"
        figures += [delay, database.primary_statements, database.replica_statements]
        lines += [_line(f"  {row.work}", figures)]
        last = row
    return "\n".join(lines).lstrip() + "\n"


def _line(name, cells):
    return f"{name:38}" + "".join(f"{one:>8}" for one in cells)
