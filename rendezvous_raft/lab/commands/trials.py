"""What `rendezvous demo` and `rendezvous bench` share: options, progress, and how they stop."""

from __future__ import annotations

import asyncio
import signal
import sys
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, Self, TypeVar

import click

from rendezvous_raft.base.system.signals import on_signals
from rendezvous_raft.devcluster.directories import temporary_directory
from rendezvous_raft.devcluster.node_process import NodeFailed
from rendezvous_raft.devcluster.topology import RegionLatencies
from rendezvous_raft.errors import RendezvousError
from rendezvous_raft.lab.stores.geo import POSTS_MAX, GeoStoreError
from rendezvous_raft.lab.trial import Progress
from rendezvous_raft.operations.cli.dev import parse_latencies, parse_names
from rendezvous_raft.operations.cli.invocation import fail
from rendezvous_raft.operations.cli.session import ExitCode, Session

DEFAULT_RTT_MS = {"eu-us": 80.0, "eu-ap": 160.0, "us-ap": 140.0}
OTHER_RTT_MS = 80.0

_Command = TypeVar("_Command", bound=Callable[..., Any])
_Result = TypeVar("_Result")


def region_options(command: _Command) -> _Command:
    """Adds `--regions` and `--rtt-ms`. Pass their values to `latencies_of`."""
    command = click.option(
        "--rtt-ms",
        default="",
        metavar="A-B=MS,…",
        help="Emulated round-trip times between regions in milliseconds."
        "  [default: eu-us=80,eu-ap=160,us-ap=140, others 80]",
    )(command)
    return click.option(
        "--regions",
        default="eu,us,ap",
        show_default=True,
        callback=parse_names,
        metavar="NAME,…",
        help="The writer's region, the reader's region, and at least one more. Each has a node.",
    )(command)


def load_options(*, rate: float, runs: int) -> Callable[[_Command], _Command]:
    """Returns a decorator that adds `--posts`, `--rate`, `--lag-median-ms` and `--seed`.

    Args:
        rate: Default of `--rate`.
        runs: How many runs share the datastore, which limits the posts of each.
    """
    options = (
        click.option(
            "--posts",
            type=click.IntRange(1, POSTS_MAX // runs),
            default=1000,
            show_default=True,
            metavar="N",
            help="Number of posts in each run.",
        ),
        click.option(
            "--rate",
            type=click.FloatRange(0, 10_000, min_open=True),
            default=rate,
            show_default=True,
            metavar="N",
            help="Average number of posts per second.",
        ),
        click.option(
            "--lag-median-ms",
            type=click.FloatRange(0, 60_000, min_open=True),
            default=200.0,
            show_default=True,
            metavar="MS",
            help="Median delay of the datastore's replication in milliseconds.",
        ),
        click.option(
            "--seed",
            type=int,
            default=1,
            show_default=True,
            metavar="N",
            help="Seed of the random load and lags.",
        ),
    )

    def add(command: _Command) -> _Command:
        for option in reversed(options):
            command = option(command)
        return command

    return add


def latencies_of(rtt_ms: str, regions: tuple[str, ...]) -> RegionLatencies:
    """Returns the latencies between the regions, with defaults for pairs that are not named.

    Raises:
        click.BadParameter: The value of an option is invalid.
    """
    if len(regions) < 3:
        raise click.BadParameter("give at least three regions", param_hint="--regions")
    given = {part.partition("=")[0].strip() for part in rtt_ms.split(",")}
    parts = [rtt_ms] if rtt_ms.strip() else []
    for pair, rtt in DEFAULT_RTT_MS.items():
        first, _, second = pair.partition("-")
        known = first in regions and second in regions
        if known and pair not in given and f"{second}-{first}" not in given:
            parts.append(f"{pair}={rtt:g}")
    return parse_latencies(",".join(parts), regions=regions, default_ms=OTHER_RTT_MS)


def run_in_directory(
    session: Session,
    work: Callable[[Path, Progress], Awaitable[_Result]],
    *,
    next_step: str,
    saved: Callable[[], str] = lambda: "No results were saved.",
    loop_factory: Callable[[], asyncio.AbstractEventLoop] | None = None,
) -> _Result:
    """Runs `work` in a temporary directory, with a progress bar on a terminal.

    Args:
        session: The session of the command.
        work: Gets the directory and the progress. A signal cancels it, and it must then stop
            everything that it started.
        next_step: What the user can do after an error.
        saved: Says which results exist when a signal has stopped the work.
        loop_factory: Makes the event loop; that of asyncio by default.

    Raises:
        click.exceptions.Exit: It failed, or a signal stopped it. The user sees why. After a signal,
            the exit status is 128 plus its number, as in a shell.
    """
    shows_progress = sys.stderr.isatty() and not session.quiet
    progress = ProgressBar(color=session.color) if shows_progress else NoProgress()
    with temporary_directory("rendezvous-trial-") as directory, progress:
        try:
            with asyncio.Runner(loop_factory=loop_factory) as runner:
                return runner.run(_run_until_signal(work(directory, progress)))
        except (GeoStoreError, NodeFailed, RendezvousError, OSError) as error:
            progress.stop()
            raise fail(
                session,
                str(error),
                next_step=next_step,
                exit_code=ExitCode.FAILED,
                effect="everything that the command started has been stopped",
            ) from None
        except _Stopped as stopped:
            progress.stop()
            name = stopped.signal.name
            click.echo(f"Stopped by {name}, with all servers and nodes. {saved()}", err=True)
            raise click.exceptions.Exit(128 + stopped.signal) from None


class _Stopped(Exception):
    """A signal stopped the work."""

    def __init__(self, signal_: signal.Signals) -> None:
        super().__init__(signal_.name)
        self.signal = signal_


async def _run_until_signal(work: Awaitable[_Result]) -> _Result:
    """Returns the result of the work. Leaves nothing running.

    Raises:
        _Stopped: A signal arrived first.
    """
    loop = asyncio.get_running_loop()
    running = asyncio.ensure_future(work)
    received: list[signal.Signals] = []

    def stop(signal_: signal.Signals) -> None:
        if not received:
            # From now on, tasks fail because their servers and connections are gone.
            loop.set_exception_handler(lambda _loop, _context: None)
            running.cancel()
        received.append(signal_)

    with on_signals(stop):
        await asyncio.wait((running,))
    if received:
        if not running.cancelled():
            running.exception()  # otherwise asyncio prints it, because nobody has asked for it
        raise _Stopped(received[0])
    return running.result()


class NoProgress:
    """Shows no progress."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def phase(self, title: str, steps: int) -> None:
        """Does nothing."""

    def step(self) -> None:
        """Does nothing."""

    def stop(self) -> None:
        """Does nothing."""


class ProgressBar(NoProgress):
    """Shows one line per phase on standard error, with a bar if the length is known."""

    def __init__(self, *, color: bool | None) -> None:
        from rich import progress  # noqa: PLC0415 - only a terminal needs it
        from rich.console import Console  # noqa: PLC0415

        console = Console(file=sys.stderr, no_color=True if color is False else None)
        self._progress = progress.Progress(
            progress.TextColumn("{task.description}"),
            progress.BarColumn(),
            progress.MofNCompleteColumn(),
            progress.TimeElapsedColumn(),
            console=console,
        )
        self._current: progress.TaskID | None = None

    def __enter__(self) -> Self:
        self._progress.start()
        return self

    def phase(self, title: str, steps: int) -> None:
        """Completes the current line and begins a new one."""
        self._complete()
        self._current = self._progress.add_task(title, total=steps or None)

    def step(self) -> None:
        """Moves the bar by one step."""
        if self._current is not None:
            self._progress.advance(self._current)

    def stop(self) -> None:
        """Completes the current line. All lines stay on the terminal."""
        self._complete()
        self._progress.stop()

    def _complete(self) -> None:
        if self._current is not None:
            self._progress.stop_task(self._current)
            self._current = None
