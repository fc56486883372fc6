"""Runs attacks on real node processes; `python -m chaos COMMAND --help` describes each."""

from __future__ import annotations

import argparse
import asyncio
import json
import secrets
import shutil
import sys
import tempfile
from collections.abc import Callable
from functools import partial
from itertools import chain
from pathlib import Path

from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeElapsedColumn

from chaos import hostile, kill, replicas
from chaos.attacks import ATTACKS

LINE_EVERY = 20
"""Number of kills between two progress lines when stderr is not a terminal."""
EXIT_CODES = {"pass": 0, "fail": 1, "invalid": 3}


def parse_arguments(arguments: list[str] | None = None) -> argparse.Namespace:
    """Parses the command line."""
    parser = argparse.ArgumentParser(prog="python -m chaos", description=__doc__)
    commands = parser.add_subparsers(dest="command", required=True)
    command = commands.add_parser(
        "kill",
        help="kill real nodes under load and check all writes and waits",
        description=kill.__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        epilog="Exit status: 0 if the run passed, 1 if a write was lost, a wait was wrong or\n"
        "the cluster did not recover, 3 if the run had too little load to prove anything.",
    )
    command.add_argument(
        "--nodes", type=int, default=3, help="cluster size, odd and at least 3 [3]"
    )
    command.add_argument(
        "--kills",
        type=int,
        default=200,
        help="kills of one node; every second one is the leader [200]",
    )
    command.add_argument(
        "--all-kills", type=int, default=20, help="kills of all nodes at once [20]"
    )
    command.add_argument(
        "--rate", type=float, default=300.0, help="operations per second; 0 for no limit [300]"
    )
    _add_common_arguments(command, "victims and pauses")
    command = commands.add_parser(
        "hostile",
        help="let one hostile client attack real nodes, and watch what others notice",
        description=hostile.__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        epilog=f"Exit status: 0 if the run passed, 1 if not.\n\nAttacks: {', '.join(ATTACKS)}",
    )
    command.add_argument(
        "--minutes", type=float, default=60.0, help="shortest duration of the run [60]"
    )
    command.add_argument(
        "--only",
        type=_attacks,
        default=tuple(ATTACKS),
        metavar="NAME,...",
        help="the attacks to run [all]",
    )
    _add_common_arguments(command, "order of the attacks")
    _add_replicate_commands(commands.add_parser)
    return parser.parse_args(arguments)


def _add_replicate_commands(add_parser: Callable[..., argparse.ArgumentParser]) -> None:
    for name, purpose, flag, default in (
        ("kill", "kill replicas of an HTTP service, and compare their files", "--kills", 50),
        ("memory", "watch the memory of such replicas under load", "--requests", 200_000),
    ):
        command = add_parser(
            f"replicate-{name}",
            help=purpose,
            description=replicas.__doc__,
            formatter_class=argparse.RawDescriptionHelpFormatter,
            epilog="Exit status: 0 if the run passed, 1 if not.",
        )
        command.add_argument(flag, type=int, default=default, help=f"how many [{default}]")
        _add_common_arguments(command, "choices of clients and victims")


def _add_common_arguments(command: argparse.ArgumentParser, seeded: str) -> None:
    command.add_argument("--seed", type=int, default=None, help=f"seed of the {seeded} [random]")
    command.add_argument(
        "--json", type=Path, default=None, metavar="FILE", help="write the result to this file"
    )
    command.add_argument(
        "--data-dir",
        type=Path,
        default=None,
        help="keeps the nodes' files and logs in this new directory",
    )


def _attacks(text: str) -> tuple[str, ...]:
    names = tuple(text.split(","))
    unknown = [name for name in names if name not in ATTACKS]
    if unknown:
        raise argparse.ArgumentTypeError(f"no such attack: {', '.join(unknown)}")
    return names


def main() -> int:
    """Runs the attack, prints the report and returns the exit status."""
    options = parse_arguments()
    directory = options.data_dir or Path(tempfile.mkdtemp(prefix="rendezvous-chaos-"))
    seed = secrets.randbits(32) if options.seed is None else options.seed
    if options.command == "kill":
        killed = _kill(
            kill.KillPlan(
                seed=seed,
                data_dir=directory,
                nodes=options.nodes,
                kills=options.kills,
                all_kills=options.all_kills,
                rate=options.rate,
            )
        )
        verdict, lines, values = killed.verdict(), kill.summary(killed), kill.as_values(killed)
    elif options.command.startswith("replicate-"):
        say = partial(print, flush=True)
        outcome = asyncio.run(
            replicas.kill(directory, seed=seed, kills=options.kills, say=say)
            if options.command == "replicate-kill"
            else replicas.memory(directory, seed=seed, requests=options.requests, say=say)
        )
        verdict = "fail" if outcome.problems else "pass"
        facts = (f"{name}: {fact}" for name, fact in outcome.facts.items())
        lines = chain(facts, outcome.problems, [verdict])
        values = {**outcome.facts, "problems": outcome.problems, "verdict": verdict}
    else:
        plan = hostile.HostilePlan(
            seed=seed, data_dir=directory, minutes=options.minutes, attacks=options.only
        )
        attacked = asyncio.run(hostile.run(plan, lambda text: print(text, flush=True)))
        verdict, lines = attacked.verdict(), hostile.summary(attacked)
        values = hostile.as_values(attacked)
    for line in lines:
        print(line)
    if options.json is not None:
        options.json.write_text(json.dumps(values, indent=2) + "\n", encoding="utf-8")
    if options.data_dir is None and verdict == "pass":
        shutil.rmtree(directory)
    else:
        print(f"The files and logs of the nodes are in {directory}")
    return EXIT_CODES[verdict]


def _kill(plan: kill.KillPlan) -> kill.KillResult:
    columns = (
        BarColumn(),
        MofNCompleteColumn(),
        TimeElapsedColumn(),
        TextColumn("{task.fields[now]}"),
    )
    console = Console(stderr=True)
    done = 0
    with Progress(*columns, console=console, disable=not console.is_terminal) as bar:
        task = bar.add_task("kills", total=plan.kills + plan.all_kills, now=f"seed {plan.seed}")

        def progress(text: str) -> None:
            nonlocal done
            bar.update(task, advance="killed" in text, now=text)
            done += "killed" in text
            if not console.is_terminal and "killed" in text and done % LINE_EVERY == 0:
                console.print(f"{done} of {plan.kills + plan.all_kills}: {text}")

        return asyncio.run(kill.run(plan, progress))


if __name__ == "__main__":
    sys.exit(main())
