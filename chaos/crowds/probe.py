"""Runs a node or a gateway that measures its turns: `python -m chaos.crowds.probe FILE ARG...`.

The arguments are those of `rendezvous`. The process and the sweep both map FILE into memory.
"""

from __future__ import annotations

import asyncio
import ctypes
import mmap
import os
import sys
import time
from dataclasses import replace
from pathlib import Path
from typing import Any

import uvloop

from rendezvous_raft.__main__ import main
from rendezvous_raft.cluster.replication.raft import snapshot_transfer
from rendezvous_raft.cluster.replication.raft.rules.raft import Raft
from rendezvous_raft.operations.cli.server import die_with

TICK_S = 0.005
"""Shorter turns add up between two ticks, so a reading is at most this much too high."""


class Turns(ctypes.Structure):
    """The longest time between two ticks of the event loop. The sweep sets both to zero."""

    cpu_s: float
    """CPU time of the loop's thread, which other programs hardly change."""
    wall_s: float
    is_deaf: bool
    """Set by the sweep: the node drops the Raft messages that it receives."""

    _fields_ = (
        ("cpu_s", ctypes.c_double),
        ("wall_s", ctypes.c_double),
        ("is_deaf", ctypes.c_bool),
    )


def turns_in(path: Path) -> Turns:
    """Returns the readings in a file."""
    with path.open("a+b") as file:
        file.truncate(ctypes.sizeof(Turns))
        return Turns.from_buffer(mmap.mmap(file.fileno(), 0))


def _run() -> None:
    die_with(os.getppid())
    turns, loop = turns_in(Path(sys.argv.pop(1))), uvloop.new_event_loop()

    def tick(cpu_before_s: float, wall_before_s: float) -> None:
        cpu_s, wall_s = time.thread_time(), time.monotonic()
        turns.cpu_s = max(turns.cpu_s, cpu_s - cpu_before_s)
        turns.wall_s = max(turns.wall_s, wall_s - wall_before_s)
        loop.call_later(TICK_S, tick, cpu_s, wall_s)

    def ticking_loop() -> asyncio.AbstractEventLoop:
        loop.call_soon(tick, time.thread_time(), time.monotonic())
        return loop

    def receive_unless_deaf(*arguments: Any) -> None:
        if not turns.is_deaf:
            receive(*arguments)

    receive = Raft.receive
    setattr(Raft, "receive", receive_unless_deaf)  # noqa: B010 (type checkers refuse an assignment)
    setattr(uvloop, "new_event_loop", ticking_loop)  # noqa: B010
    # A follower that has missed any entry before a snapshot must install that snapshot.
    snapshot_transfer.DEFAULT_POLICY = replace(snapshot_transfer.DEFAULT_POLICY, entries_kept=0)
    main()


if __name__ == "__main__":
    _run()
