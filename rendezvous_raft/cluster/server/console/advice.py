"""Says who will close an open branch, and what an operator can do (docs/explain.md)."""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from rendezvous_raft.cluster.node.names import HINT_LIKENESS_MIN, nearest

View = dict[str, Any]
"""What `views.py` returns, after it has been through JSON."""
HEALTHY_OPEN_S = 5.0
"""A branch may be open for so long before its lag turns yellow and it gets advice."""


@dataclass(frozen=True, slots=True)
class Circumstances:
    """What the console knows about the shard of a branch."""

    places: Sequence[View]
    silent: Sequence[str]
    """The nodes whose subscribers are not known."""
    outage: str
    """Why the shard can close no branch. Empty: it can."""
    monitor_file: str
    """The path of the monitors' settings file. Empty: it is not known."""


def advise(branch: View, part: View, known: Circumstances, now_ms: int) -> View:
    """Returns who will close a branch in a region, with advice and its command.

    A young branch that somebody will close is healthy, and gets no advice.
    """
    region, service, count = part["region"], branch["service"], part["subscribers"]
    where = ["--region", region] if region else []
    command = _command(["branch", "close"], branch["branch_id"], where or ["--all-regions"])
    is_alarm = False
    if known.outage:  # A node that is cut off has no subscribers, so their number means nothing.
        is_alarm, closer = True, f"Nobody can close it: {known.outage}"
        advice = "Repair the nodes first. Running monitors then reconnect by themselves. Check:"
        if known.silent:
            silent = ", ".join(known.silent)
            advice = f"No answer from {silent}: down, or cut off from this node. {advice}"
        command = "rendezvous cluster status"
    elif not branch["monitored"] or branch["kind"] == "regionless":
        closer = "unmonitored: its writer closes it"
        advice = "No monitor looks for it. If its writer has failed, close it:"
    # The count includes those who only observe, such as `rendezvous watch`.
    elif monitors := min(count, count_monitors(known.places, service, region)):
        closer = f"{monitors} monitor{'' if monitors == 1 else 's'}"
        advice = "If it stays open, the monitor does not find the data, or has other tags. Check"
        advice += ":" if known.monitor_file else ", with the monitor's settings file after -c:"
        options = ["-c", known.monitor_file or "monitor.toml", *where]
        command = _command(["monitor", "probe"], branch["branch_id"], options)
    else:
        is_alarm, closer = not count, "no monitor seen" if count else "NO MONITOR will close it"
        advice = (
            "Start a monitor for this service and region, or compare its names and tags with the"
            f" branch's{_similar_name(known.places, service, region) or '.'}"
            " If the data will never arrive, close the branch:"
        )
        if is_alarm and known.silent:
            closer = f"NO MONITOR; no answer from {', '.join(known.silent)}"
            advice = f"A monitor may be connected there. If none is running: {advice}"
    if not is_alarm and now_ms - branch["registered_at_ms"] < 1000 * HEALTHY_OPEN_S:
        advice = command = ""
    return {"closer": closer, "is_alarm": is_alarm, "advice": advice, "command": command}


def count_monitors(places: Sequence[View], service: str, region: str) -> int:
    """Returns the number of monitors of a service in a region, or for `""` in all regions."""
    return sum(
        place["monitors"]
        for place in places
        if place["service"] == service and region in {place["region"], ""}
    )


def _command(words: Sequence[str], branch_id: str, options: Sequence[str]) -> str:
    """Returns a command for a shell. An id that looks like an option must follow `--`."""
    rest = [*options, "--", branch_id] if branch_id.startswith("-") else [branch_id, *options]
    return shlex.join(["rendezvous", *words, *rest])


def _similar_name(places: Sequence[View], service: str, region: str) -> str:
    """Returns the end of a sentence that offers a monitor's name. Quotes show its spaces."""
    watched = [(one["service"], one["region"]) for one in places if one["monitors"]]
    if regions := {one for name, one in watched if name == service}:
        similar = nearest(region, sorted(regions - {region}), likeness_min=HINT_LIKENESS_MIN)
    else:
        similar = nearest(service, (name for name, _ in watched), likeness_min=HINT_LIKENESS_MIN)
    return similar and f"; did you mean {shlex.quote(similar)}?"
