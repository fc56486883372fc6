"""Judges the directory of a chaos run, and writes report.html and report.json into it."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path

from chaos.judging import verdict
from chaos.reporting import report, timeline
from chaos.running import history

EXIT_CODES = {"pass": 0, "fail": 1, "invalid": 3}
NO_HISTORY = 2
DESCRIPTIONS_PRINTED = 10


def main(directory: Path) -> int:
    """Judges a run, writes its reports, prints a summary and returns the exit status."""
    try:
        events, defects = history.read(directory)
        judged = verdict.judge(events, defects)
        series = timeline.measure(events, judged.run.at_s, judged.seconds)
        curves = timeline.cost_curves(events, judged.run.at_s)
        values = asdict(judged) | {"series": [asdict(one) for one in series]}
        values["curves"] = {title: [asdict(one) for one in curves[title]] for title in curves}
        page = report.page(judged, series, curves)
        (directory / "report.json").write_text(json.dumps(values, indent=1) + "\n", "utf-8")
        (directory / "report.html").write_text(page, "utf-8", "replace")
    except OSError as error:
        print(f"error: {error}", file=sys.stderr)
        return NO_HISTORY
    with suppress(OSError):  # the terminal or the pipe is gone
        print(
            *_summary(judged, series), f"report: {directory / 'report.html'}", sep="\n", flush=True
        )
    return EXIT_CODES[judged.verdict]


def _summary(judged: verdict.Judgement, series: Sequence[timeline.Series]) -> Iterator[str]:
    yield f"{judged.verdict}: {report.reason(judged)}"
    yield from report.facts(judged)
    for check in judged.checks:
        yield (
            f"{check.workload}: {check.promise}: "
            f"{check.violations} violations in {check.judged} {check.cases}"
        )
    for one in series:
        yield f"{one.name}: {report.figures(one)}"
    yield from judged.descriptions[:DESCRIPTIONS_PRINTED]
