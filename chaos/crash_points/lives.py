"""Runs a `DurableLog` through crashes and checks what each start recovers.

A `Life` is one run of a process on the files of a member. Its model stores the log, the term and
the vote after every change. After a crash, the next life must recover one of these states, and none
that is older than the last completed sync.

    life = Life(MemoryFiles())
    life.open()
    life.append(b"x")
    await life.sync()
    life.next_life(life.files.power_loss(rng)).open()  # fails if `x` is missing
"""

from __future__ import annotations

import asyncio
import random
from asyncio import _get_running_loop, _set_running_loop
from collections.abc import Awaitable, Callable, Iterable
from concurrent.futures import Executor, Future
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from chaos.crash_points.memory_files import Crash, MemoryFiles
from rendezvous_raft.cluster.core import commands as c
from rendezvous_raft.cluster.core import snapshot as core_snapshot
from rendezvous_raft.cluster.core.machine import StateMachine
from rendezvous_raft.cluster.core.snapshot import Row
from rendezvous_raft.cluster.replication.raft.log.durable_log import (
    DiskFull,
    DurableLog,
    LogEntry,
    Owner,
    Recovered,
)
from rendezvous_raft.cluster.replication.raft.log.files import FileLayer
from rendezvous_raft.cluster.replication.raft.log.payloads import membership_row
from rendezvous_raft.cluster.replication.raft.log.snapshots import SnapshotFile, encode_snapshot
from rendezvous_raft.protocol.membership import MemberConfig, Membership
from rendezvous_raft.types import BranchId, CommandId, NodeName, Region, RequestId, Service

DIRECTORY = Path("/var/node")
"""Directory of the member's files in memory."""
OWNER = Owner("cluster-a", "n1")
SEGMENT_BYTES = 32 * 1024
TURNS_MAX = 10_000
REST_TURNS = 60
_NOT_A_COMMAND = b"\xff"
"""First byte of payloads that are not commands."""
Term = tuple[int, str | None]
"""A term and the vote in it."""


class _FutureOfAThread(Future[Any]):
    """Reports its result to the event loop in the next iteration, as the future of a thread does.

    Python 3.14 passes a result on at once if the loop's own thread reports it. A task would then
    run through all its calls of the executor, and no other task could run between them.
    """

    def add_done_callback(self, fn: Callable[[Future[Any]], object]) -> None:
        """Calls `fn` as if from a thread without an event loop."""
        loop = _get_running_loop()
        _set_running_loop(None)
        try:
            super().add_done_callback(fn)
        finally:
            _set_running_loop(loop)


class InlineExecutor(Executor):
    """Runs each call at once, without a thread, so that a run can be repeated exactly."""

    def submit(self, fn: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        """See `Executor`."""
        future = _FutureOfAThread()
        self.complete(future, lambda: fn(*args, **kwargs))
        return future

    @staticmethod
    def complete(future: Future[Any], call: Callable[[], Any]) -> None:
        """Runs the call and stores its result or exception in the future."""
        try:
            future.set_result(call())
        except BaseException as error:  # noqa: BLE001 (like a real executor)
            future.set_exception(error)


def open_log(
    files: FileLayer,
    *,
    owner: Owner = OWNER,
    segment_bytes: int = SEGMENT_BYTES,
    directory: Path = DIRECTORY,
    executor: Executor | None = None,
) -> tuple[DurableLog, Recovered]:
    """Opens a log. Its syncs run at once unless `executor` is given."""
    return DurableLog.open(
        directory,
        owner,
        files=files,
        segment_bytes=segment_bytes,
        executor=executor or InlineExecutor(),
    )


MEMBERSHIP = Membership((MemberConfig(NodeName("n1"), Region("eu"), "127.0.0.1:7602"),))
"""The membership in every snapshot."""


def seeded_rng(seed: int) -> random.Random:
    """Returns a random generator that always yields the same values for a seed."""
    return random.Random(seed)  # noqa: S311 (not for secrets)


def rows_at(index: int) -> list[Row]:
    """Returns the rows of a small state that is different for each index."""
    machine = StateMachine()
    for number in range(index % 7 + 1):
        request_id, command_id = RequestId(f"r{index}-{number}"), CommandId(b"%012d" % number)
        branch = c.NewBranch(BranchId(f"b{index}-{number}"), Service("s"), locator=b"x" * 40)
        machine.apply(c.RegisterBranches(command_id, request_id, (branch,), index))
    return [membership_row(MEMBERSHIP), *core_snapshot.rows(machine.state)]


@dataclass(frozen=True)
class LogView:
    """The content of a log: index and term before its first entry, and its entries."""

    base: tuple[int, int] = (1, 0)
    entries: tuple[LogEntry, ...] = ()

    @property
    def last_index(self) -> int:
        """Returns the index of the last entry, or of the base if there is none."""
        return self.entries[-1][1] if self.entries else self.base[0]

    def term_at(self, index: int) -> int:
        """Returns the term of an entry or of the base."""
        return self.base[1] if index == self.base[0] else self.entries[index - self.base[0] - 1][2]

    def matches(self, recovered: Recovered) -> bool:
        """Returns whether `recovered` is this log, possibly with its beginning in a snapshot."""
        base = recovered.base_index
        if not self.base[0] <= base <= self.last_index:
            return False
        rest = self.entries[base - self.base[0] :]
        return self.term_at(base) == recovered.base_term and list(rest) == recovered.entries


@dataclass
class Model:
    """Every state that a member has stored, and which of them a crash may leave."""

    logs: list[LogView] = field(default_factory=lambda: [LogView()])
    terms: list[Term] = field(default_factory=lambda: [(0, None)])
    synced: int = 0
    """Position in both lists of the newest state that is known to be synced."""
    snapshot_index: int = 1

    @property
    def log(self) -> LogView:
        """Returns the newest log."""
        return self.logs[-1]

    @property
    def term(self) -> int:
        """Returns the newest term."""
        return self.terms[-1][0]

    def fork(self) -> Model:
        """Returns a copy, to try several crashes from the same state."""
        return replace(self, logs=list(self.logs), terms=list(self.terms))

    def step(self, *, log: LogView | None = None, term: Term | None = None) -> None:
        """Adds the state after a change."""
        self.logs.append(log or self.logs[-1])
        self.terms.append(term or self.terms[-1])

    def undo(self) -> None:
        """Removes the last state, because the disk was full and refused the change."""
        self.logs.pop()
        self.terms.pop()

    def check(self, recovered: Recovered) -> LogView:
        """Returns the state that was recovered.

        Raises:
            AssertionError: no crash could have left what was recovered.
        """
        candidates = self.logs[self.synced :]
        found = [log for log in candidates if log.matches(recovered)]
        if not found:
            raise AssertionError(
                f"recovered base {recovered.base_index}/{recovered.base_term} and "
                f"{_summary(recovered.entries)}, cut: {recovered.cut}; possible: "
                f"{[(log.base, _summary(log.entries)) for log in candidates]}"
            )
        term = (recovered.term, recovered.voted_for)
        raised = max([recovered.base_term, *(entry[2] for entry in recovered.entries)])
        if term not in self.terms[self.synced :] and term != (raised, None):
            raise AssertionError(
                f"recovered {term}, possible {self.terms[self.synced :]} or {(raised, None)}"
            )
        if term[0] < self.terms[self.synced][0]:
            raise AssertionError(f"the term went back from {self.terms[self.synced]} to {term}")
        return found[-1]


def _summary(entries: Iterable[LogEntry]) -> list[tuple[int, int, int]]:
    return [(len(payload), index, term) for payload, index, term in entries]


class Life:
    """One run of a process that uses a `DurableLog` and records each change in the model.

    Args:
        files: the file system in memory.
        model: what earlier runs stored.
        disk: a real file system to use instead of `files`.
        directory: the directory of the log.
        executor: runs the syncs; by default they run at once.
    """

    def __init__(
        self,
        files: MemoryFiles,
        model: Model | None = None,
        *,
        disk: FileLayer | None = None,
        directory: Path = DIRECTORY,
        executor: Executor | None = None,
    ) -> None:
        self.files = files
        self._disk: FileLayer = disk or files
        self.directory = directory
        self.executor = executor
        self.model = model or Model()
        self.failure: BaseException | None = None
        self.log: DurableLog
        self.recovered: Recovered
        self._step_at_position: dict[int, int] = {}

    def open(self) -> Recovered:
        """Starts the process. Raises `AssertionError` if the recovered state is impossible."""
        self.log, self.recovered = open_log(
            self._disk, directory=self.directory, executor=self.executor
        )
        # Keep the entries before a snapshot: they count again if the snapshot is lost.
        view = self.model.check(self.recovered)
        self._check_snapshot()
        self.model.step(log=view, term=(self.recovered.term, self.recovered.voted_for))
        # Everything that open() returns is on stable storage.
        self.model.synced = len(self.model.logs) - 1
        self.model.snapshot_index = self.recovered.base_index
        self.log.start(self._on_synced, self._on_failed)
        return self.recovered

    def _check_snapshot(self) -> None:
        snapshot = self.recovered.snapshot
        if snapshot is not None:
            found = list(self.log.load_snapshot(snapshot))
            if found != rows_at(snapshot.index):
                raise AssertionError(f"the snapshot at {snapshot.index} has wrong rows: {found}")

    def _on_synced(self) -> None:
        self.model.synced = max(
            self.model.synced, self._step_at_position.get(self.log.synced, self.model.synced)
        )

    def _on_failed(self, error: BaseException) -> None:
        self.failure = error

    def _step(self, *, log: LogView | None = None, term: Term | None = None) -> None:
        """Records a change in advance, because a crash during the change may leave it done."""
        self.model.step(log=log, term=term)
        self._step_at_position[self.log.position + 1] = len(self.model.logs) - 1

    def append(self, payload: bytes, term: int | None = None) -> None:
        """Appends an entry, in the current term by default."""
        view = self.model.log
        entry = (payload, view.last_index + 1, self.model.term if term is None else term)
        self._step(log=replace(view, entries=(*view.entries, entry)))
        try:
            self.log.append(*entry)
        except DiskFull:
            self.model.undo()
            raise

    def truncate_from(self, index: int) -> None:
        """Removes the entries from `index` on."""
        view = self.model.log
        self._step(log=replace(view, entries=view.entries[: index - view.base[0] - 1]))
        try:
            self.log.truncate_from(index)
        except DiskFull:
            self.model.undo()
            raise

    def set_term(self, term: int, voted_for: str | None) -> None:
        """Stores a term and the vote in it."""
        self._step(term=(term, voted_for))
        self.log.set_term(term, voted_for)

    async def save_snapshot(self, index: int) -> SnapshotFile:
        """Saves a snapshot at an entry and drops the log before it."""
        chunks = list(encode_snapshot(rows_at(index)))
        term = self.model.log.term_at(index)
        snapshot = await self.log.save_snapshot(index, term, chunks)
        self.model.snapshot_index = index
        return snapshot

    async def install(self, index: int, term: int) -> SnapshotFile:
        """Installs a snapshot of another member in place of the log."""
        source = MemoryFiles()
        other, _ = open_log(source, owner=Owner("cluster-a", "n2"))
        made = await other.save_snapshot(index, term, list(encode_snapshot(rows_at(index))))
        content = other.read_snapshot_chunk(made, 0, made.size_bytes)
        install = self.log.begin_install(index, term)
        try:
            for offset in range(0, len(content), 100):
                install.write(offset, content[offset : offset + 100])
        except DiskFull:
            install.abort()
            raise
        self.model.step(log=LogView((index, term)))
        self._step_at_position[self.log.position + 1] = len(self.model.logs) - 1
        self.model.snapshot_index = index
        return await install.finish()

    async def sync(self) -> None:
        """Waits until every change is synced. Raises the error of a sync that failed."""
        await turns_until(lambda: self.failure or self.log.synced >= self.log.position)
        if self.failure is not None:
            raise self.failure

    async def rest(self, turns: int = REST_TURNS) -> None:
        """Runs the event loop for some iterations, so that background tasks make progress."""
        for _ in range(turns):
            await asyncio.sleep(0)
        if self.failure is not None:
            raise self.failure

    async def close(self) -> None:
        """Closes the log in the regular way."""
        await self.log.close()

    def next_life(self, files: MemoryFiles) -> Life:
        """Returns a new process on `files`, which must find what this one stored."""
        return Life(files, self.model.fork())


async def turns_until(condition: Callable[[], object]) -> None:
    """Runs the event loop until a condition holds. Raises `AssertionError` if it never does."""
    for _ in range(TURNS_MAX):
        if condition():
            return
        await asyncio.sleep(0)
    raise AssertionError(f"the condition does not hold after {TURNS_MAX} iterations")


async def settle() -> None:
    """Runs the event loop until the tasks of a crashed process have ended."""
    for _ in range(REST_TURNS):
        await asyncio.sleep(0)


async def crashes(script: Awaitable[object]) -> bool:
    """Runs a script and returns whether it crashed."""
    try:
        await script
    except Crash:
        return True
    finally:
        await settle()
    return False


def payloads(rng: random.Random, count: int) -> Iterable[bytes]:
    """Yields random payloads. Some share a block, some fill blocks, some fill whole segments."""
    for _ in range(count):
        size = rng.choice((0, 1, 30, 500, 3000, 9000))
        yield (_NOT_A_COMMAND + rng.randbytes(size - 1)) if size else b""


def rng_for(*parts: object) -> random.Random:
    """Returns a random generator of its own for the given values, the same in every process."""
    return random.Random(" ".join(map(str, parts)))  # noqa: S311 (not for secrets)
