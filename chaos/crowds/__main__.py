"""Runs the sweep of crowds, and prints its table. Exits with 1 if a crowd breaks a promise."""

from __future__ import annotations

import argparse
import asyncio
import logging
import resource
import sys
import tempfile
from dataclasses import replace
from pathlib import Path

from chaos.crowds import clients as c
from chaos.crowds.sweep import EVENTS, Reading, Row, Sweep, Void

TURN_S_MAX = 0.1
IDLE_SHARE_MAX = 0.02
"""Of the event loop. Two readings of an empty node differ by about half as much."""

_STREAM_ENDS = ("quorum", "disconnect", "shutdown")
_WAIT_ENDS = ("close", "timeout", *_STREAM_ENDS)
_SUBSCRIBER_EVENTS = ("snapshot", "close", *_STREAM_ENDS)
ROWS = (
    # The limits of a member with 4 GiB in docs/planning.md; with 40,000 waits, those of 1 GiB.
    # Each sender needs one more wait.
    Row("node", "sdk-waits", 99_990, c.StreamWaits, _WAIT_ENDS, ("snapshot",)),
    Row("node", "unary-waits", 30_000, c.UnaryWaits, _WAIT_ENDS, ("snapshot",)),
    Row("node", "http-waits", 700, c.HttpWaits, _WAIT_ENDS, ("snapshot",)),
    Row(
        "node",
        "separate-waits",
        99_990,
        c.StreamWaits,
        ("shutdown",),
        ("snapshot",),
        c.for_own_request,
    ),
    Row("node", "lagging-waits", 40_000, c.StreamWaits, ("close", "timeout"), (), c.ahead_of_node),
    Row("node", "leaderless-waits", 40_000, c.StreamWaits, ("leader",), (), c.without_context),
    Row("node", "subscribers", 8_192, c.Subscribers, _SUBSCRIBER_EVENTS),
    Row("node", "health-watches", 9_000, c.HealthWatches, _STREAM_ENDS, ("snapshot",)),
    Row("node", "connections", 9_000, c.Connections, ("disconnect", "shutdown"), ("quorum",)),
    # The limits of a gateway with 512 MiB.
    Row("gateway", "sdk-waits", 25_000, c.StreamWaits, _WAIT_ENDS),
    Row("gateway", "unary-waits", 8_000, c.UnaryWaits, _WAIT_ENDS),
    Row("gateway", "http-waits", 700, c.HttpWaits, _WAIT_ENDS),
    Row("gateway", "subscribers", 500, c.Subscribers, _SUBSCRIBER_EVENTS),
    Row("gateway", "health-watches", 1_500, c.HealthWatches, ("disconnect", "shutdown")),
    Row("gateway", "connections", 1_500, c.Connections, ("disconnect", "shutdown")),
)
_HEAD = (
    "| process | crowd | size | event | longest turn, CPU | wall | last client | idle CPU, loop |"
    " all threads | memory | fault |\n" + "|---" * 11 + "|"
)


def main() -> int:
    """Runs the rows that the command line chooses."""
    parser = argparse.ArgumentParser(prog="python -m chaos.crowds", description=__doc__)
    names = list(dict.fromkeys(row.name for row in ROWS))
    parser.add_argument("--process", choices=("node", "gateway"), help="default: both")
    parser.add_argument("--crowds", nargs="+", choices=names, default=names)
    parser.add_argument("--events", nargs="+", choices=EVENTS, default=EVENTS)
    parser.add_argument(
        "--scale", type=float, default=1.0, help="multiplies the size of each crowd"
    )
    parser.add_argument(
        "--rtt-ms",
        type=float,
        default=0,
        help="use Raft's timers for this round trip, not for a LAN",
    )
    options = parser.parse_args()
    if options.scale <= 0:
        parser.error("--scale must be above 0")
    chosen = [
        (replace(row, size=max(1, round(row.size * options.scale))), events)
        for row in ROWS
        if row.name in options.crowds and options.process in {None, row.process}
        if (
            events := [
                e for e in EVENTS if e in options.events and e in row.concerns + row.survives
            ]
        )
    ]
    if not chosen:
        parser.error("none of these events concerns one of these crowds")
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    logging.disable(logging.WARNING)  # the SDK would warn that the posts have no monitor
    print(_HEAD, flush=True)
    faults = sum(_sweep(row, events, options.rtt_ms) for row, events in chosen)
    print(f"\nfaults: {faults}")
    return 1 if faults else 0


def _sweep(row: Row, events: list[str], rtt_ms: float) -> int:
    """Prints the lines of one crowd, and returns the number of those with a fault."""
    faults: list[str] = []

    def line(*cells: str) -> None:
        faults.append(cells[-1])
        print("|", " | ".join((row.process, row.name, f"{row.size:,}", *cells)), "|", flush=True)

    def report(one: Reading) -> None:
        line(
            one.event,
            *(_cell(s, 1_000, "{:,.0f} ms") for s in (one.turn_cpu_s, one.turn_wall_s)),
            _cell(one.last_s, 1, "{:.1f} s"),
            *(_cell(share, 100, "{:.0f} %") for share in (one.loop_idle_share, one.idle_share)),
            _cell(one.memory_mb, 1, "{:,.0f} MiB"),
            faults_of(one),
        )

    with tempfile.TemporaryDirectory(prefix="crowds-") as directory:
        try:
            asyncio.run(Sweep(row, Path(directory), rtt_ms).run(events, report))
        except Void as void:
            line(*[""] * 7, f"void: {void}")
    return sum(map(bool, faults))


def faults_of(reading: Reading) -> str:
    """Returns the promises that a reading breaks. Wall time is not judged, because it varies."""
    faults = {
        "long turn": reading.turn_cpu_s > TURN_S_MAX,
        "election": reading.elections > 0,
        "idle CPU": (reading.loop_idle_share or 0) > IDLE_SHARE_MAX,
    }
    return ", ".join(name for name, is_found in faults.items() if is_found)


def _cell(number: float | None, factor: int, form: str) -> str:
    return "" if number is None else form.format(number * factor)


if __name__ == "__main__":
    sys.exit(main())
