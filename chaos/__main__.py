"""Runs attacks on real node processes; `python -m chaos COMMAND --help` describes each."""

from __future__ import annotations

import argparse
import asyncio
import json
import logging
import os
import secrets
import shlex
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Coroutine, Iterable, Iterator
from contextlib import suppress
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any, TypeVar, get_args

from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeElapsedColumn

from chaos.commands import check, hostile, kill, replicas
from chaos.commands.attacks import ATTACKS
from chaos.commands.check import EXIT_CODES
from chaos.faults import CLUSTER_FAULTS
from chaos.running import harness, network, packets, scenario
from rendezvous_raft.base.settings.inputs import parse_duration, parse_list
from rendezvous_raft.devcluster.topology import RegionLatencies

LINE_EVERY = 20
"""Number of kills between two progress lines when stderr is not a terminal."""
USAGE = 2
DURATION_S_MAX = 7 * 86_400
RUNS = harness.ROOT / "build" / "chaos"
SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
VERDICTS = "Exit status: 0 if the run passed, 1 if it failed, 3 if it proves too little."
ResultT = TypeVar("ResultT")


def parse_arguments(arguments: list[str] | None = None) -> argparse.Namespace:
    """Parses the command line."""
    parser = argparse.ArgumentParser(prog="python -m chaos", description=__doc__)
    commands = parser.add_subparsers(dest="command", required=True)
    text = "cause faults under load, judge the answers and write a report"
    run = commands.add_parser("run", help=text, description=text, epilog=VERDICTS)
    _add_run_arguments(run)
    text = "show the scenarios and the faults"
    commands.add_parser("list", help=text, description=text)
    text = "judge the history of a run again, and write its report"
    command = commands.add_parser("check", help=text, description=text, epilog=VERDICTS)
    command.add_argument("directory", type=Path, metavar="DIR", help="the directory of the run")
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
    options = parser.parse_args(arguments)
    if options.command == "run":
        _choose_incidents(run, options)
    return options


def _choose_incidents(run: argparse.ArgumentParser, options: argparse.Namespace) -> None:
    try:
        options.incidents = options.scenario[1].incident_names(options.only)
    except ValueError as error:
        run.error(str(error))
    accepted = {"scenario", "only", "data_dir", "seed"}  # a drill makes no random choices
    for name, default in (
        vars(run.parse_args(["--scenario=drill"])).items() if options.incidents else ()
    ):
        if name not in accepted and getattr(options, name) != default:
            run.error(f"--{name.replace('_', '-')} does not apply to a drill")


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


def _add_run_arguments(command: argparse.ArgumentParser) -> None:
    command.add_argument(
        "--scenario",
        type=_scenario,
        default="standard",
        metavar="NAME|FILE",
        help="a name that `list` shows, or a TOML file [standard]",
    )
    command.add_argument(
        "--only",
        type=parse_list,
        default=(),
        metavar="NAME,...",
        help="with --scenario drill: the incidents to run [all]",
    )
    command.add_argument("--nodes", type=int, choices=(3, 5), default=3, help="cluster size [3]")
    command.add_argument(
        "--rtt-ms",
        type=_latencies,
        default="",
        metavar="A-B=MS,...",
        help="round trips between the nodes of regions, such as eu-us=80,eu-ap=160,us-ap=200 [0]",
    )
    command.add_argument(
        "--duration", type=_duration, default="10m", help="time in which faults begin [10m]"
    )
    command.add_argument("--seed", type=int, help="seed of the faults and the load [random]")
    command.add_argument(
        "--data-dir",
        type=_new_directory,
        metavar="DIR",
        help="new directory for the history, the logs and the report [one in build/chaos]",
    )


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


def _scenario(text: str) -> tuple[str, scenario.Scenario]:
    try:
        chosen = scenario.load(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None
    if chosen.network != "proxies" and (problem := network.problem()):
        raise argparse.ArgumentTypeError(problem)
    return text, chosen


def _latencies(text: str) -> tuple[str, RegionLatencies]:
    try:
        return text, RegionLatencies.parse(text, regions=harness.REGIONS)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None


def _duration(text: str) -> float:
    try:
        seconds = parse_duration(text, unit="s")
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None
    if not 0 < seconds <= DURATION_S_MAX:
        raise argparse.ArgumentTypeError("must be more than 0 and at most 7 days")
    return seconds


def _new_directory(text: str) -> Path:
    path = Path(text).resolve()
    if path.exists() and (not path.is_dir() or any(path.iterdir())):
        raise argparse.ArgumentTypeError(f"{text} exists; name a new or empty directory")
    return path


def main() -> int:
    """Runs the command and returns the exit status."""
    options = parse_arguments()
    if options.command == "check":
        return check.main(options.directory)
    if options.command == "list":
        try:
            print("\n".join(_listing()))
        except ValueError as error:
            print(f"error: {error}", file=sys.stderr)
            return USAGE
        return 0
    # The load closes its branches itself, and the SDK would warn of that in each client.
    logging.getLogger("rendezvous_raft.client.mistakes").setLevel(logging.ERROR)
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")  # it logs each connection that breaks
    seed = secrets.randbits(32) if options.seed is None else options.seed
    try:
        return _run(options, seed) if options.command == "run" else _attack(options, seed)
    except OSError as error:
        print(f"error: {error}", file=sys.stderr)
        return USAGE


def _listing() -> Iterator[str]:
    yield "Scenarios:"
    for name in scenario.names():
        yield f"  {name:23} {scenario.load(name).summary}"
    groups = {"the cluster": CLUSTER_FAULTS, "real packets": packets.FAULTS} | {
        f"the workload {name}": scenario.Scenario(workloads=(name,)).new_workloads()[0].faults
        for name in get_args(scenario.Name)
    }
    for title, faults in groups.items():
        if faults:
            yield f"\nFaults of {title}:"
            yield from (f"  {fault.name:23} {fault.summary}" for fault in faults)
    from chaos.drill.incidents import INCIDENTS  # noqa: PLC0415 (needs PyYAML and redis)

    yield "\nIncidents of the drill:"
    yield from (f"  {one.name:23} {one.summary}" for one in INCIDENTS.values())


def _run(options: argparse.Namespace, seed: int) -> int:
    name, chosen = options.scenario
    distances, latencies = options.rtt_ms
    directory = options.data_dir or RUNS / f"{time.strftime('%Y%m%d-%H%M%S')}-{os.getpid()}"
    plan = harness.Plan(
        name=name,
        scenario=chosen,
        seed=seed,
        directory=directory,
        nodes=options.nodes,
        latencies=latencies,
        duration_s=options.duration,
        repeat_with=f"scripts/chaos --scenario {shlex.quote(name)} --nodes {options.nodes} "
        f"--duration {options.duration:g}s --seed {seed}"
        + (f" --rtt-ms {shlex.quote(distances)}" if distances else ""),
    )
    started_s = time.monotonic()

    def progress(text: str) -> None:
        with suppress(OSError):  # the terminal is gone, and SIGHUP ends the run
            print(f"{time.monotonic() - started_s:6.1f} s  {text}", file=sys.stderr, flush=True)

    if options.incidents:
        return _drill(options.incidents, directory, progress)
    progress(f"starting {plan.nodes} nodes in {directory}, seed {seed}")
    run, signal_status = harness.Run(plan, chosen.new_workloads(), progress), 0
    try:
        _until_signalled(run.run())
    except Signalled as signalled:
        signal_status = signalled.status
    status = EXIT_CODES["invalid"]
    try:
        if run.started:
            status = check.main(directory)
        else:
            print(f"invalid: the run did not start: {run.aborted}\nlogs: {directory}")
    finally:
        if status != EXIT_CODES["fail"]:  # the nodes' files are large, and only explain a failure
            for state in directory.glob("n*/state*"):
                shutil.rmtree(state)
    return signal_status or status


def _drill(names: list[str], directory: Path, progress: Callable[[str], None]) -> int:
    from chaos.drill.run import Drill  # noqa: PLC0415 (needs PyYAML and redis)

    drill, signal_status = Drill(names, directory, progress), 0
    logging.getLogger("rendezvous_raft").setLevel(logging.ERROR)  # the report has the failed calls
    progress(f"starting a cluster for each incident in {directory}; most run for two minutes")
    try:
        _until_signalled(drill.run())
    except Signalled as signalled:
        signal_status = signalled.status
    verdict, summary = drill.report()
    with suppress(OSError):  # the terminal or the pipe is gone
        print(summary, flush=True)
    return signal_status or EXIT_CODES[verdict]


class Signalled(Exception):
    """A signal has ended the run."""

    def __init__(self, number: int) -> None:
        super().__init__(number)
        self.status = 128 + number


def _until_signalled(work: Coroutine[object, object, ResultT]) -> ResultT:
    """Runs a coroutine. The first signal cancels it, and further ones let it clean up.

    Raises:
        Signalled: a signal arrived.
    """
    received: list[int] = []
    with asyncio.Runner() as runner:
        loop = runner.get_loop()
        task = loop.create_task(work)

        def cancel(number: int) -> None:
            if not received:
                task.cancel()
            received.append(number)

        for number in SIGNALS:
            loop.add_signal_handler(number, cancel, number)
        with suppress(asyncio.CancelledError):
            loop.run_until_complete(task)
    if not received:
        return task.result()
    for number in SIGNALS:  # the caller still has files to delete
        signal.signal(number, signal.SIG_IGN)
    raise Signalled(received[0])


def _attack(options: argparse.Namespace, seed: int) -> int:
    directory = options.data_dir or Path(tempfile.mkdtemp(prefix="rendezvous-chaos-"))
    try:
        verdict, lines, values = _attack_in(directory, options, seed)
    except Signalled as signalled:
        if options.data_dir is None:
            shutil.rmtree(directory)
        return signalled.status
    for line in lines:
        print(line)
    if options.json is not None:
        options.json.write_text(json.dumps(values, indent=2) + "\n", encoding="utf-8")
    if options.data_dir is None and verdict == "pass":
        shutil.rmtree(directory)
    else:
        print(f"The files and logs of the nodes are in {directory}")
    return EXIT_CODES[verdict]


def _attack_in(
    directory: Path, options: argparse.Namespace, seed: int
) -> tuple[str, Iterable[str], dict[str, Any]]:
    """Runs `kill` or `hostile`. Returns the verdict, and the report as lines and as values."""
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
        return killed.verdict(), kill.summary(killed), kill.as_values(killed)
    if options.command.startswith("replicate-"):
        say = partial(print, flush=True)
        outcome = _until_signalled(
            replicas.kill(directory, seed=seed, kills=options.kills, say=say)
            if options.command == "replicate-kill"
            else replicas.memory(directory, seed=seed, requests=options.requests, say=say)
        )
        verdict = "fail" if outcome.problems else "pass"
        facts = (f"{name}: {fact}" for name, fact in outcome.facts.items())
        values = {**outcome.facts, "problems": outcome.problems, "verdict": verdict}
        return verdict, chain(facts, outcome.problems, [verdict]), values
    plan = hostile.HostilePlan(
        seed=seed, data_dir=directory, minutes=options.minutes, attacks=options.only
    )
    attacked = _until_signalled(hostile.run(plan, lambda text: print(text, flush=True)))
    return attacked.verdict(), hostile.summary(attacked), hostile.as_values(attacked)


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

        return _until_signalled(kill.run(plan, progress))


if __name__ == "__main__":
    sys.exit(main())
