"""Runs a row of the table in virtual time, and prints rows."""

from __future__ import annotations

import asyncio
import sys
from types import SimpleNamespace

import pytest
from outcome_application import Application
from outcome_crowds import CROWD_WORK
from outcome_rows import Row
from outcome_spans import API
from outcome_work import RARE_WORK, UNNAMED_WORK, WORK

from chaos.benches.virtual_time import advance, run_virtual
from rendezvous_raft.base.system import clock
from rendezvous_raft.context import late, workload
from rendezvous_raft.tracking.checkpoints.checkpoint_queue import CheckpointQueue
from rendezvous_raft.tracking.reads import read_wait

OUTCOMES = ("fresh", "own", "counted", "silent", "failed")
COSTS = ("delay", "moved", "primary", "replica", "node")


def run(row):
    """Runs a row in virtual time, and returns its application."""

    async def steps():
        with pytest.MonkeyPatch.context() as patch:
            _follow(asyncio.get_running_loop(), patch)
            patch.setitem(sys.modules, "opentelemetry.trace", API)
            late.forget()
            workload.forget()
            application = Application(row.incident, row.set_up)
            await (WORK | UNNAMED_WORK | RARE_WORK | CROWD_WORK)[row.work](application)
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
    # A synchronous read that waits for another one's checkpoint would block the loop.
    take = CheckpointQueue.take
    patch.setattr(CheckpointQueue, "take", lambda *x, **y: take(*x, **y | {"is_async": True}))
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
            lines += ["", _line(row.set_up.description, [*OUTCOMES, *COSTS], ["causes"])]
        figures = [application.outcomes[one] for one in OUTCOMES]
        database, delay = application.database, f"{application.longest_s:.1f} s"
        figures += [
            delay,
            application.moved_reads,
            database.primary_statements,
            database.replica_statements,
        ]
        figures += [application.node.calls if application.node else ""]
        lines += [_line(f"  {row.work}", figures, sorted(application.causes))]
        last = row
    return "\n".join(lines).lstrip() + "\n"


def _line(name, cells, causes):
    return "  ".join([f"{name:35}" + "".join(f"{one:>8}" for one in cells), *causes]).rstrip()
