"""Crashes a member at every file operation, damages its files, and checks the next start.

Crash points: a fixed workload writes the files of one member. The run simulates a crash before each
of its file operations: a killed process, a half-finished write, and power losses. The next start
must find everything that was acknowledged. So must the start after a second crash during recovery.

Damage: random bit flips, truncation, lost sectors, zeros and missing files. The next start must
either work without loss, or refuse and name the damaged file.

Exit status: 0 if every check passed, 1 if one failed (the output has a command that repeats it), 2
for a usage error.
"""

from __future__ import annotations

import argparse
import asyncio
import collections
import secrets
import sys
import time
from collections.abc import Sequence

from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeRemainingColumn
from rich.table import Table

from chaos.crash_points.damages import DamageJudge
from chaos.crash_points.lives import rng_for
from chaos.crash_points.points import POINTS_AT_ONCE, Failure, Judge, record, sample

SAMPLE = 100
FAILURES_SHOWN = 10


def arguments() -> argparse.Namespace:
    """Parses the command line."""
    parser = argparse.ArgumentParser(
        prog="scripts/crash_points",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    amount = parser.add_mutually_exclusive_group()
    amount.add_argument("--all", action="store_true", help="check every crash point")
    amount.add_argument(
        "--sample",
        type=int,
        metavar="N",
        help=f"check one point of each kind and N others [{SAMPLE}]",
    )
    amount.add_argument(
        "--point",
        type=int,
        action="append",
        metavar="N",
        help="check crash point N; may be repeated",
    )
    order = parser.add_mutually_exclusive_group()
    order.add_argument(
        "--inline", action="store_true", help="only the run in which each sync finishes at once"
    )
    order.add_argument(
        "--lagging", action="store_true", help="only the run in which writes happen during a sync"
    )
    parser.add_argument(
        "--power-losses", type=int, default=3, metavar="N", help="power losses at each point [3]"
    )
    parser.add_argument(
        "--every-second", action="store_true", help="crash each recovery at every file operation"
    )
    parser.add_argument("--damages", type=int, metavar="N", help="check N random damages")
    parser.add_argument("--damage", type=int, metavar="N", help="check damage number N")
    parser.add_argument("--seed", type=int, help="repeats a run; the output names the seed")
    return parser.parse_args()


async def run(options: argparse.Namespace, console: Console) -> list[Failure]:
    """Runs the checks that the options select, and prints a summary of each."""
    failures: list[Failure] = []
    asked_for_points = options.all or options.point or options.sample is not None
    if asked_for_points or (options.damages is None and options.damage is None):
        if not options.lagging:
            failures += await judge_points(options, console, lagging=False)
        if not options.inline:
            failures += await judge_points(options, console, lagging=True)
    if options.damages is not None or options.damage is not None:
        failures += await judge_damages(options, console)
    return failures


async def judge_points(
    options: argparse.Namespace, console: Console, *, lagging: bool
) -> list[Failure]:
    """Checks the selected crash points, with syncs either at once or between writes."""
    try:
        _, calls = await record((), lagging=lagging)
    except Exception as error:  # noqa: BLE001 (the workload's own restarts are checks too)
        return [Failure("the workload did not run to its end", "--sample 0", error)]
    numbers = chosen(options, calls, f"{options.seed} {lagging}")
    judge = Judge(
        options.seed,
        power_losses=options.power_losses,
        every_second=options.every_second,
        lagging=lagging,
    )
    order = "between writes" if lagging else "at once"
    with progress(console) as bar:
        task = bar.add_task(f"crash points, syncs {order}", total=len(numbers))
        for start in range(0, len(numbers), POINTS_AT_ONCE):
            points, _ = await record(numbers[start : start + POINTS_AT_ONCE], lagging=lagging)
            for point in points:
                await judge.judge(point)
                bar.advance(task)
    title = f"crash points, syncs {order}: {len(numbers)} of {len(calls)}"
    crashes = ", ".join(f"{count} {way}" for way, count in sorted(judge.crashes.items()))
    table = Table("crash before", "checked", title=title, title_justify="left")
    for kind, count in sorted(judge.points.items()):
        table.add_row(kind, str(count))
    console.print(table)
    console.print(
        f"{sum(judge.crashes.values())} crashes ({crashes}), each followed by a power loss; "
        f"{judge.second_crashes} second crashes during recovery; "
        f"{judge.cuts} incomplete writes cut from the log; "
        f"{judge.refused_starts} starts refused until the disk had space; "
        f"{len(judge.failures)} failures",
        soft_wrap=True,
    )
    return judge.failures


def chosen(options: argparse.Namespace, calls: Sequence[str], seed: str) -> Sequence[int]:
    """Returns the numbers of the crash points to check."""
    if options.all:
        return range(len(calls))
    if options.point:
        return sorted(number for number in options.point if number < len(calls))
    count = SAMPLE if options.sample is None else options.sample
    return sample(calls, count, rng_for(seed))


async def judge_damages(options: argparse.Namespace, console: Console) -> list[Failure]:
    """Checks the selected random damages."""
    one = options.damage is not None
    numbers: Sequence[int] = [options.damage] if one else range(options.damages)
    judge = DamageJudge(options.seed)
    with progress(console) as bar:
        task = bar.add_task("damages", total=len(numbers))
        for number in numbers:
            await judge.judge(number)
            bar.advance(task)
    table = Table("file", "damage", "refused", "harmless", title="damages", title_justify="left")
    sums: collections.Counter[str] = collections.Counter()
    for (file, damage, end), count in judge.ends.items():
        sums[end] += count
        del file, damage
    for file, damage in sorted({(file, damage) for file, damage, _ in judge.ends}):
        counts = (judge.ends[file, damage, end] for end in ("refused", "harmless"))
        table.add_row(file, damage, *map(str, counts))
    console.print(table)
    console.print(
        f"{len(numbers)} damages: {sums['refused']} refused with the name of the file, "
        f"{sums['harmless']} harmless, {len(judge.failures)} failures"
    )
    return judge.failures


def progress(console: Console) -> Progress:
    """Creates a progress bar, which is drawn on terminals only."""
    columns = (TextColumn("{task.description}"), BarColumn(), MofNCompleteColumn())
    return Progress(
        *columns, TimeRemainingColumn(), console=console, disable=not console.is_terminal
    )


def main() -> int:
    """Runs the command and returns its exit status."""
    options = arguments()
    options.seed = secrets.randbits(32) if options.seed is None else options.seed
    console = Console()
    console.print(f"seed: {options.seed}")
    started_s = time.process_time()
    failures = asyncio.run(run(options, console))
    console.print(f"{time.process_time() - started_s:.1f} s of CPU time")
    for failure in failures[:FAILURES_SHOWN]:
        console.print(f"FAILED {failure.point}: {failure.error!r}", markup=False, soft_wrap=True)
        console.print(f"  repeat with: scripts/crash_points {failure.replay}", soft_wrap=True)
    if len(failures) > FAILURES_SHOWN:
        console.print(f"… and {len(failures) - FAILURES_SHOWN} more")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
