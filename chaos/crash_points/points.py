"""Crashes a member at every file operation of a workload and checks the next start.

The workload (`workload.py`) runs once. Before each file operation, the disk and the list of
acknowledged changes are copied. Each copy then crashes in several ways:

- *kill*: the process ends, and all its writes are there;
- *torn*: the process ends in the middle of the last write;
- *power*: a random part of the unsynced writes is lost.

The next start must find everything that was acknowledged, keep working, and survive another power
loss. Its recovery is crashed too (the *second crash*), and the start after that must find the same
data. `Judge.failures` lists the crashes that failed a check, with the arguments that repeat each.
"""

from __future__ import annotations

import asyncio
import collections
import random
import threading
from collections import deque
from collections.abc import Callable, Collection, Iterator, Sequence
from concurrent.futures import Executor, Future
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from chaos.crash_points.lives import (
    DIRECTORY,
    InlineExecutor,
    Life,
    Model,
    rng_for,
    seeded_rng,
    settle,
)
from chaos.crash_points.memory_files import Crash, MemoryFiles
from chaos.crash_points.workload import WORKLOAD, Phase, exercise
from rendezvous_raft.cluster.replication.raft.log.durable_log import DiskFull
from rendezvous_raft.cluster.replication.raft.tools.inspect import NoDataDirectory
from rendezvous_raft.cluster.replication.raft.tools.verify import verify_directory
from rendezvous_raft.cluster.replication.store import STORE

POINTS_AT_ONCE = 40
"""Number of disk copies that are in memory at a time."""


@dataclass(frozen=True, slots=True)
class Point:
    """The disk and the model before one file operation."""

    number: int
    """Number of the operation in the workload, counted from 0."""
    phase: str
    call: str
    before: str | None
    """The previous file operation of the same phase."""
    files: MemoryFiles
    model: Model

    @property
    def kind(self) -> str:
        """Returns the kind of the operation and of its file."""
        return kind_of(self.call)


@dataclass(frozen=True, slots=True)
class Failure:
    """A crash after which a check failed."""

    point: str
    replay: str
    """Arguments with which `scripts/crash_points` repeats it."""
    error: BaseException


@dataclass(slots=True)
class Judge:
    """Checks crash points and counts the results.

    Args:
        seed: of the power losses and of the random choices.
        power_losses: number of power losses at each point.
        every_second: crash the recovery at each of its file operations instead of at a random one.
        lagging: the syncs of the workload run between its writes.
    """

    seed: int
    power_losses: int = 3
    every_second: bool = False
    lagging: bool = False
    points: collections.Counter[str] = field(default_factory=collections.Counter)
    """Number of crash points that were checked, by kind of operation."""
    crashes: collections.Counter[str] = field(default_factory=collections.Counter)
    """Number of crashes, by kind."""
    second_crashes: int = 0
    cuts: int = 0
    """Number of recoveries that cut an incomplete write from the end of the log."""
    refused_starts: int = 0
    """Number of starts that were refused on a full disk and worked once there was space."""
    failures: list[Failure] = field(default_factory=list)

    async def judge(self, point: Point) -> None:
        """Checks every kind of crash at a point.

        Records problems in `failures` and never raises.
        """
        self.points[point.kind] += 1
        for way, files in self._crashes(point):
            self.crashes[way.split()[0]] += 1
            try:
                await self._judge_crash(point, way, files)
            except Exception as error:  # noqa: BLE001 (any exception is a failure)
                place = f"before call {point.number} ({point.call}, in {point.phase!r}), {way}"
                replay = f"--point {point.number} --seed {self.seed}"
                replay += " --lagging" if self.lagging else " --inline"
                replay += f" --power-losses {self.power_losses}"
                replay += " --every-second" if self.every_second else ""
                self.failures.append(Failure(place, replay, error))

    def _crashes(self, point: Point) -> Iterator[tuple[str, MemoryFiles]]:
        yield "kill", point.files.kill()
        if point.before is not None and point.before.startswith("write "):
            torn = point.files.kill()
            path = DIRECTORY / point.before.split()[1]
            torn.tear_last_write(path, seeded_rng(self.seed + point.number))
            yield "torn", torn
        for loss in range(self.power_losses):
            yield f"power {loss}", point.files.power_loss(rng_for(self.seed, point.number, loss))

    async def _judge_crash(self, point: Point, way: str, files: MemoryFiles) -> None:
        rng = rng_for(self.seed, point.number, way, "second")
        check_verdict(files)
        life = Life(files.kill(), point.model.fork())
        seconds = capture(life)
        self._open(life)
        life.files.before_call.clear()
        self.cuts += life.recovered.cut is not None
        await exercise(life)
        life.next_life(life.files.power_loss(rng)).open()
        await settle()
        worlds = list(seconds)
        chosen = worlds if self.every_second else [rng.choice(worlds)]
        for world in chosen:
            self.second_crashes += 1
            for after in (world.kill(), world.power_loss(rng)):
                self._open(Life(after, point.model.fork()))

    def _open(self, life: Life) -> None:
        """Starts the member. If the disk is too full for a start, frees space and tries again."""
        try:
            life.open()
        except DiskFull:
            self.refused_starts += 1
            life.files.room_bytes = None
            life.open()


def capture(life: Life) -> list[MemoryFiles]:
    """Returns a list that gets a copy of the disk before each file operation of a life."""
    worlds: list[MemoryFiles] = []
    life.files.before_call.append(lambda _call: worlds.append(life.files.kill()))
    return worlds


def check_verdict(files: MemoryFiles) -> None:
    """Raises `AssertionError` if `wal verify` reports damage after a mere crash."""
    looked_at = files.kill()
    try:
        verdict = verify_directory(DIRECTORY, STORE, looked_at)
    except NoDataDirectory:
        return
    if not verdict.is_sound:
        raise AssertionError(f"`wal verify` reports damage after a crash: {verdict.problems}")
    if looked_at.calls:
        raise AssertionError(f"`wal verify` changed files: {looked_at.calls}")


async def record(
    wanted: Collection[int], *, lagging: bool, workload: tuple[Phase, ...] = WORKLOAD
) -> tuple[list[Point], list[str]]:
    """Runs the workload once.

    Returns the crash points with the wanted numbers, and the file operations of the whole run.
    """
    points: list[Point] = []
    calls: list[str] = []
    files, model = MemoryFiles(), Model()
    for phase in workload:
        others = asyncio.all_tasks()
        life = Life(files, model)
        if lagging:
            life.executor = LaggingExecutor(files)
        files.before_call.append(_recorder(life, phase.name, wanted, points, calls))
        await phase.script(life)
        # The crash also ends the background work of the process.
        files.before_call.clear()
        seed = phase.loses_power
        files = files.kill() if seed is None else files.power_loss(seeded_rng(seed))
        model = life.model.fork()
        if isinstance(life.executor, LaggingExecutor):
            life.executor.end()
        for task in asyncio.all_tasks() - others:
            task.cancel()
        await settle()
    return points, calls


def _recorder(
    life: Life, phase: str, wanted: Collection[int], points: list[Point], calls: list[str]
) -> Callable[[str], None]:
    before: list[str | None] = [None]

    def before_call(call: str) -> None:
        if len(calls) in wanted:
            copies = (life.files.kill(), life.model.fork())
            points.append(Point(len(calls), phase, call, before[0], *copies))
        calls.append(call)
        before[0] = call

    return before_call


def sample(calls: Sequence[str], count: int, rng: random.Random) -> list[int]:
    """Chooses one operation of each kind and `count` others. Returns their sorted numbers."""
    by_kind: dict[str, list[int]] = {}
    for number, call in enumerate(calls):
        by_kind.setdefault(kind_of(call), []).append(number)
    more = rng.sample(range(len(calls)), min(count, len(calls)))
    return sorted({*map(rng.choice, by_kind.values()), *more})


def kind_of(call: str) -> str:
    """Returns the kind of an operation, such as `write segment` or `rename metadata`."""
    name, _, file = call.partition(" ")
    suffix = Path(file).suffix
    kinds = {".log": "segment", ".snapshot": "snapshot"}
    return f"{name} {kinds.get(suffix, file)}"


class LaggingExecutor(Executor):
    """Runs calls in a thread that makes one file operation per iteration of the event loop.

    A real worker thread syncs while the event loop goes on writing. This executor makes that order
    repeatable: the thread stops before each file operation until the loop has run once, and only
    one of the two runs at any time. Call `end` to simulate the end of the process; the remaining
    work is then dropped.
    """

    def __init__(self, files: MemoryFiles) -> None:
        self._queue: deque[tuple[Future[Any], Callable[[], Any]]] = deque()
        self._worker_may_run = threading.Semaphore(0)
        self._loop_may_run = threading.Semaphore(0)
        self._stepping = False
        self._over = False
        self._thread = threading.Thread(target=self._work, name="lagging-worker", daemon=True)
        self._thread.start()
        # Pause first, so that the other hooks run when the operation really happens.
        files.before_call.insert(0, self._pause)

    def submit(self, fn: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        """See `Executor`. Call it on the event loop."""
        future: Future[Any] = Future()
        self._queue.append((future, lambda: fn(*args, **kwargs)))
        if not self._stepping:
            self._stepping = True
            asyncio.get_running_loop().call_soon(self._step)
        return future

    def end(self) -> None:
        """Ends the thread and drops its remaining work. A second call has no effect."""
        if not self._over:
            self._over = True
            self._worker_may_run.release()
            self._thread.join()

    def _step(self) -> None:
        """Lets the thread run up to its next file operation."""
        if self._over:
            return
        self._worker_may_run.release()
        self._loop_may_run.acquire()
        self._stepping = bool(self._queue)
        if self._stepping:
            asyncio.get_running_loop().call_soon(self._step)

    def _pause(self, _call: str) -> None:
        if threading.current_thread() is self._thread:
            self._loop_may_run.release()
            self._worker_may_run.acquire()
            if self._over:
                raise Crash("the process has ended")

    def _work(self) -> None:
        while True:
            self._worker_may_run.acquire()
            if self._over:
                return
            future, call = self._queue[0]
            if future.set_running_or_notify_cancel():
                InlineExecutor.complete(future, call)
            if self._over:
                return
            self._queue.popleft()
            self._loop_may_run.release()
