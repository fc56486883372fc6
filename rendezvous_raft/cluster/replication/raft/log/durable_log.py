"""Everything that a Raft member stores: term and vote, log, snapshots.

All methods are called on the event loop. A change is written to the kernel's cache at once, and it
gets a number, its `position`. At the end of the loop iteration, a worker thread starts to sync.
Changes in the meantime wait for the next sync. When a sync has finished, `synced` is the position
at which it started. The outbox holds back a message until `synced` has reached the position of what
the message states.

A sync makes durable, in this order: the files of the log, their names, the metadata. The metadata
may only name segments that exist.

After a failed sync, the state of the disk is unknown. `synced` then never increases again, and the
node halts. If the disk is full, new entries raise `DiskFull`, and nothing changes. A shortage of
descriptors or kernel memory counts as a full disk.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Sequence
from concurrent.futures import Executor
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from rendezvous_raft.cluster.replication.machines import Row
from rendezvous_raft.cluster.replication.raft.log.directory import (
    BASE,
    Opened,
    Recovered,
    open_directory,
)
from rendezvous_raft.cluster.replication.raft.log.files import (
    DamagedError,
    DiskFull,
    FileLayer,
    StorageError,
    disk_full_as_refusal,
    is_full,
)
from rendezvous_raft.cluster.replication.raft.log.lineage import (
    Lineage,
)
from rendezvous_raft.cluster.replication.raft.log.metadata import UNNAMED, Birth, Metadata, Owner
from rendezvous_raft.cluster.replication.raft.log.recovery import LogEntry
from rendezvous_raft.cluster.replication.raft.log.snapshots import (
    INSTALLING_NAME,
    SnapshotDamaged,
    SnapshotFile,
    SnapshotFrame,
    SnapshotGone,
    SnapshotInstall,
    SnapshotWriter,
)
from rendezvous_raft.cluster.replication.raft.log.sync_worker import SyncWorker
from rendezvous_raft.cluster.replication.raft.log.wal import SpareSegment, Unsynced

__all__ = [
    "Birth",
    "DamagedError",
    "DiskFull",
    "DurableLog",
    "LogEntry",
    "Owner",
    "Recovered",
    "SnapshotDamaged",
    "SnapshotFile",
    "SnapshotGone",
    "SnapshotInstall",
    "StorageError",
]

SEGMENT_BYTES = 64 * 1024 * 1024
SNAPSHOT_SLICE_BYTES = 1024 * 1024
"""How much of a snapshot the worker writes between two syncs of the log."""
SYNC_RETRY_S = 0.1
"""Pause before a sync is repeated that found no room for the metadata."""
COMMIT_SYNC_S = 1.0
"""How long a commit index stays in the kernel's cache before it is synced."""
COMMIT_SYNC_ROUNDS = 50
"""On a slow disk, it stays as long as so many syncs take, to leave the disk to the log."""
COMMIT_SYNC_S_MAX = 30.0


@dataclass(frozen=True, slots=True)
class _Round:
    """The changes that one sync makes durable."""

    position: int
    log: Unsynced
    metadata: Metadata
    void: Sequence[Path]
    """Files of a replaced log. They are removed after the new one is durable."""


class DurableLog:
    """The storage of one member, in one directory."""

    def __init__(self, opened: Opened, executor: Executor | None) -> None:
        self._log_dir = opened.log_dir
        self._files = opened.log_dir.files
        self._lock = opened.lock
        self._wal = opened.wal
        self._metadata_file = opened.metadata_file
        self._metadata = opened.metadata
        self._stored = opened.metadata
        self._snapshots = opened.snapshots
        self._worker = SyncWorker(executor)
        self._spare = SpareSegment(self._log_dir, self._wal, self._worker)
        self.position = 0
        """Increases with every change."""
        self.term_position = 0
        """The position of the last change of term or vote."""
        self.synced = 0
        """The highest position that is certainly on disk."""
        self.read_only: str | None = opened.full
        """Why the log accepts no entries, such as a full disk. None if it has room."""
        self.sync_seconds = 0.0
        """Duration of the last sync."""
        self.last_round_s = 0.0
        """The same, with the time that the sync waited for the worker."""
        self._round_began_s = 0.0
        self._waiting_since_s: float | None = None
        """When the oldest change was made that no sync has taken yet."""
        self._syncing_since_s: float | None = None
        """When the oldest change of the running sync was made."""
        self._loop: asyncio.AbstractEventLoop | None = None
        self._on_synced: Callable[[], None]
        self._scheduled = False
        self._round_done: asyncio.Event | None = None
        self._repetition: asyncio.TimerHandle | None = None
        self._void: list[Path] = []
        self._commit_sync: asyncio.TimerHandle | None = None

    @classmethod
    def open(
        cls,
        directory: Path,
        owner: Owner,
        *,
        files: FileLayer,
        segment_bytes: int = SEGMENT_BYTES,
        executor: Executor | None = None,
        birth: Birth = UNNAMED,
    ) -> tuple[DurableLog, Recovered]:
        """Opens the files of a member, or creates them. Blocks.

        Everything that it returns is on disk.

        Args:
            directory: a directory for this member alone; created if it does not exist.
            owner: the expected owner.
            files: the file system.
            segment_bytes: size of a new file of the log, a multiple of 4096.
            executor: runs the syncs; a thread of its own by default. For tests.
            birth: identifies the directory, if it is new.

        Raises:
            DamagedError: synced data is damaged or missing.
            StorageError: the files belong to another process, node or version.
        """
        opened, recovered = open_directory(directory, owner, files, segment_bytes, birth)
        return cls(opened, executor), recovered

    def start(
        self, on_synced: Callable[[], None], on_failed: Callable[[BaseException], None]
    ) -> None:
        """Starts to sync. Both callbacks run on the event loop.

        Args:
            on_synced: `synced` has increased.
            on_failed: a sync or a write failed; the node must halt.
        """
        self._loop = asyncio.get_running_loop()
        self._on_synced = on_synced
        self._worker.start(on_failed)
        self._spare.prepare()
        if self.position:
            self._schedule_round()

    @property
    def log_size_bytes(self) -> int:
        """The size of the log's files."""
        return self._wal.size_bytes

    @property
    def pending_s(self) -> float:
        """For how long the oldest change that is not on disk has waited; 0 if there is none."""
        since_s = self._syncing_since_s
        return 0.0 if since_s is None else self._now_s() - since_s

    def _now_s(self) -> float:
        return 0.0 if self._loop is None else self._loop.time()

    @property
    def term(self) -> int:
        """The newest stored term. It is on disk when `synced` has reached `term_position`."""
        return self._metadata.term

    @property
    def metadata(self) -> Metadata:
        """What the directory says about itself, whether it is on disk yet or not."""
        return self._metadata

    def initialize(self, identity: int, birth: Birth, first: Iterable[bytes]) -> SnapshotFile:
        """Makes a new directory that of a member. Blocks. Call it before `start`.

        A crash in between leaves a new directory.

        Args:
            identity: the identity of the cluster.
            birth: the number of the directory, and whether it is one of the initial members.
            first: the state before the first log entry, as chunks of `encode_snapshot`. It contains
                the members, so that the settings never decide again who they are.

        Raises:
            DiskFull: nothing was changed.
        """
        self._snapshots.identity = identity
        with disk_full_as_refusal("the first snapshot"):
            writer = SnapshotWriter(self._snapshots, *BASE)
            try:
                writer.write(first)
                snapshot = writer.finish()
            except BaseException:
                writer.abort()
                raise
        self._snapshots.add(snapshot)
        self.amend(identity=identity, birth=birth, is_member=True)
        return snapshot

    def amend(self, **facts: Any) -> None:
        """Changes fields of the metadata other than term and vote.

        Before `start` it blocks until they are on disk. Afterwards they are on disk when `synced`
        has reached `position`.

        Raises:
            DiskFull: nothing was changed. Only before `start`.
        """
        metadata = replace(self._metadata, **facts)
        if self._loop is None:
            with disk_full_as_refusal("the metadata cannot be stored"):
                self._metadata_file.write(metadata)
            self._stored = metadata
        self._metadata = metadata
        self._snapshots.identity = metadata.identity
        if self._loop is not None:
            self._changed()

    # Changes

    def append(self, payload: bytes, index: int, term: int) -> None:
        """Appends the next entry. Does not block.

        Raises:
            DiskFull: nothing was changed.
        """
        if self.read_only is not None:
            raise DiskFull(self.read_only)
        try:
            self._wal.append(payload, index, term)
        except OSError as error:
            raise self._refusal(error) from error
        self._changed()

    def truncate_from(self, index: int) -> None:
        """Removes the entries from `index` on, because they conflict with the leader's log.

        Raises:
            DiskFull: nothing was changed.
        """
        try:
            self._wal.truncate_from(index)
        except OSError as error:
            raise self._refusal(error) from error
        self._changed()

    def set_term(self, term: int, voted_for: str | None) -> None:
        """Stores the term and the vote. This works even if the disk is full."""
        self._metadata = replace(self._metadata, term=term, voted_for=voted_for)
        self._changed()
        self.term_position = self.position

    def store_commit_index(self, index: int) -> None:
        """Stores that a durable entry is committed. Only a power loss soon after can undo that."""
        try:
            self._wal.store_commit_index(index)
        except OSError as error:
            self._worker.fail(error)
        if self._commit_sync is None and self._loop is not None:
            delay_s = max(COMMIT_SYNC_S, COMMIT_SYNC_ROUNDS * self.last_round_s)
            self._commit_sync = self._loop.call_later(
                min(delay_s, COMMIT_SYNC_S_MAX), self._sync_commit_index
            )

    def _sync_commit_index(self) -> None:
        self._commit_sync = None
        if not self._worker.failed:
            self._worker.submit(self._wal.durable_end.sync, self._commit_index_synced)

    def _commit_index_synced(self, done: asyncio.Future[None]) -> None:
        error = None if done.cancelled() else done.exception()
        if error is not None and not (isinstance(error, OSError) and is_full(error)):
            self._worker.fail(error)

    def try_recover(self) -> bool:
        """Accepts entries again if the disk has room. Returns whether it has. Does not sync."""
        if self.read_only is None or self._round_done is not None:
            return self.read_only is None
        if not self._succeed(self._metadata_file.keep_reserve, self._log_dir.check_space):
            return False
        self.read_only = None
        self._spare.retry()
        return True

    def has_room(self) -> bool:
        """Tests whether the disk has room for another segment. Does not sync."""
        return self._succeed(self._log_dir.check_space)

    def _succeed(self, *steps: Callable[[], None]) -> bool:
        """Returns whether the disk had room for all steps."""
        try:
            for step in steps:
                step()
        except OSError as error:
            if is_full(error):
                return False
            self._worker.fail(error)
            raise
        return True

    # Snapshots

    async def save_snapshot(
        self,
        index: int,
        term: int,
        chunks: Sequence[bytes],
        in_use: Collection[SnapshotFile] = (),
        lineage: Lineage = (),
    ) -> SnapshotFile:
        """Writes a snapshot, then drops the log before it. Blocks until the snapshot is durable.

        The file is written in slices, with syncs of the log between them. Only one snapshot can be
        written at a time.

        Args:
            index: the index of the last entry in the state.
            term: the term of that entry.
            chunks: the result of `encode_snapshot`.
            in_use: older snapshots that must stay, because followers are receiving them.
            lineage: the lineage up to `index`.

        Raises:
            DiskFull: nothing was changed.
        """
        with disk_full_as_refusal("a snapshot"):
            writer = await self._worker.run(SnapshotWriter, self._snapshots, index, term, lineage)
            try:
                for part in _slices(chunks):
                    await self._worker.run(writer.write, part)
                snapshot = await self._worker.run(writer.finish)
            except BaseException:
                await self._worker.run(writer.abort)
                raise
        self._snapshots.add(snapshot)
        dropped = self._wal.drop_before(index + 1, self._stored.newest_segment)
        await self._worker.run(self._remove, [*dropped, *self._snapshots.take_obsolete(in_use)])
        return snapshot

    async def find_damage(
        self, snapshot: SnapshotFile, pause: Callable[[], Awaitable[bool]]
    ) -> str | None:
        """Reads a snapshot, and returns what is wrong with it. None if it is sound or obsolete.

        `pause` runs after each chunk, and returns whether to continue.
        """
        steps = self._snapshots.verify(snapshot)

        def step() -> bool | OSError:
            try:
                return _advance(steps)
            except OSError as error:  # an unreadable snapshot says nothing about the log
                return error

        while (found := await self._worker.run(step)) is True:
            if not await pause():
                return None
        if isinstance(found, bool | DiskFull) or is_full(found) or snapshot not in self._snapshots:
            return None
        return str(found) if isinstance(found, StorageError) else f"{snapshot.path}: {found}"

    async def discard_snapshot(self, snapshot: SnapshotFile) -> None:
        """Removes a damaged snapshot, unless it is the newest one."""
        if snapshot in self._snapshots and snapshot != self._snapshots.newest:
            self._snapshots.forget(snapshot)
            await self._worker.run(self._remove, [snapshot.path])

    def lineage_of(self, snapshot: SnapshotFile) -> Lineage:
        """Returns the lineage up to a snapshot. Raises as `load_snapshot` does."""
        return self._snapshots.lineage_of(snapshot)

    def snapshot_frame(self, index: int, term: int) -> SnapshotFrame:
        """Returns what makes the bytes of a snapshot file that does not stay in the directory."""
        return self._snapshots.frame(index, term)

    def load_snapshot(self, snapshot: SnapshotFile) -> Iterator[Row]:
        """Yields the rows of a snapshot, which are verified only when the iterator has ended.

        Raises:
            SnapshotDamaged: the file is damaged.
            DiskFull: it cannot be read now; see `is_full`.
        """
        return self._snapshots.rows(snapshot)

    def load_in_chunks(self, snapshot: SnapshotFile) -> Iterator[list[Row]]:
        """Yields the rows of `load_snapshot` in the chunks in which they were written."""
        return self._snapshots.rows_in_chunks(snapshot)

    def read_snapshot_chunk(self, snapshot: SnapshotFile, offset: int, size: int) -> bytes:
        """Returns a part of the file, to be sent to a follower; empty at the end of the file.

        Raises:
            SnapshotGone: newer ones have taken its log_dir.
            DiskFull: it cannot be read now; see `is_full`.
        """
        return self._snapshots.read(snapshot, offset, size)

    def begin_install(self, index: int, term: int) -> SnapshotInstall:
        """Starts to receive a snapshot from the leader. Only one can be received at a time.

        Raises:
            DiskFull: nothing was changed.
        """
        newest = self._snapshots.newest
        if newest is not None and newest.index >= index:
            raise ValueError(f"there is already a snapshot at entry {newest.index}")
        path = self._log_dir.path / INSTALLING_NAME
        with disk_full_as_refusal("a snapshot from the leader"):
            file = self._files.create(path)
        return SnapshotInstall(
            file,
            index=index,
            term=term,
            finish=self._finish_install,
            abort=lambda: self._remove([path]),
        )

    async def _finish_install(self, install: SnapshotInstall) -> SnapshotFile:
        store, index, term, size = self._snapshots, install.index, install.term, install.received
        steps = store.verify_temporary(index, term, size)
        path = self._log_dir.path / INSTALLING_NAME
        with disk_full_as_refusal("a snapshot from the leader"):
            try:
                while await self._worker.run(_advance, steps):
                    """One chunk per call, with syncs of the log between them."""
                await self._worker.run(install.file.fdatasync)
                install.file.close()
                snapshot = await self._worker.run(store.publish, path, index, term, size)
            except BaseException:
                await self._worker.run(install.abort)
                raise
        store.add(snapshot)
        return await self.resume_install(snapshot)

    def received_snapshot(self, index: int) -> SnapshotFile | None:
        """Returns a received snapshot at or after `index` that has not replaced the log yet.

        This happens if the disk was full when the new log should begin.
        """
        newest = self._snapshots.newest
        return newest if newest is not None and newest.index >= index else None

    async def resume_install(self, snapshot: SnapshotFile) -> SnapshotFile:
        """Begins an empty log after a received snapshot.

        After a crash before this step, recovery finds that the log ends before the snapshot, and
        also begins a new one.

        Raises:
            DiskFull: nothing was changed.
        """
        try:
            self._void += self._wal.restart(snapshot.index + 1)
        except OSError as error:
            raise self._refusal(error) from error
        self._void += self._snapshots.take_obsolete()
        self._changed()
        return snapshot

    # Closing

    async def close(self) -> None:
        """Syncs the last changes, unless the disk failed, and closes the files."""
        if self._commit_sync is not None:
            self._commit_sync.cancel()
        await self._spare.close()
        try:
            while self._loop is not None and not self._worker.failed and self._is_behind():
                self._begin_round()
                if self._round_done is not None:
                    await self._round_done.wait()
            if not self._worker.failed:
                # Also sync the last mark, so that the next start can verify the whole log.
                for file in self._wal.take_unsynced().files:
                    await self._worker.run(file.fdatasync)
                await self._worker.run(self._wal.durable_end.sync)
        finally:
            if self._repetition is not None:
                self._repetition.cancel()
            self._worker.failed = True
            self._worker.close()
            self._wal.close()
            self._lock.close()

    def _is_behind(self) -> bool:
        return self._round_done is not None or self.synced < self.position

    def _refusal(self, error: OSError) -> StorageError:
        """Returns the error for a change that could not be written."""
        if is_full(error):
            self.read_only = str(error)
            return DiskFull(self.read_only)
        self._worker.fail(error)
        return StorageError(f"the log cannot be written: {error}")

    # Syncing

    def _changed(self) -> None:
        self.position += 1
        if self._waiting_since_s is None and self._loop is not None:
            self._waiting_since_s = self._loop.time()
        self._schedule_round()

    def _schedule_round(self) -> None:
        """Starts a sync at the end of this loop iteration, or after the one that is running."""
        if self._loop is not None and self._round_done is None and not self._scheduled:
            self._scheduled = True
            self._loop.call_soon(self._begin_round)

    def _begin_round(self) -> None:
        self._scheduled = False
        if self._worker.failed or self._round_done is not None:
            return
        if self._metadata.newest_segment != self._wal.newest_segment:
            self._metadata = replace(self._metadata, newest_segment=self._wal.newest_segment)
        log, void = self._wal.take_unsynced(), tuple(self._void)
        self._void.clear()
        work = _Round(self.position, log, self._metadata, void)
        self._round_done = asyncio.Event()
        self._round_began_s = self._now_s()
        self._syncing_since_s, self._waiting_since_s = self._waiting_since_s, None
        self._run_round(work)

    def _run_round(self, work: _Round) -> None:
        self._worker.submit(lambda: self._sync(work), lambda done: self._end_round(work, done))

    def _repeat_round(self, work: _Round, error: DiskFull) -> None:
        """Syncs the same changes again, because there was no room for the metadata.

        Until it succeeds, `synced` stays as it is, and so the messages that need it wait.
        """
        self.read_only = str(error)
        loop = asyncio.get_running_loop()
        self._repetition = loop.call_later(SYNC_RETRY_S, self._run_round, work)

    def _sync(self, work: _Round) -> float:
        """Runs in the worker thread. The metadata comes last, because it names segments."""
        started_s = time.perf_counter()
        for file in work.log.files:
            file.fdatasync()
        if work.log.new_names:
            self._files.fsync_dir(self._log_dir.path)
        if work.metadata != self._stored:
            with disk_full_as_refusal("the term and the vote cannot be stored"):
                self._metadata_file.write(work.metadata)
            self._stored = work.metadata
        return time.perf_counter() - started_s

    def _end_round(self, work: _Round, done: asyncio.Future[float]) -> None:
        error = None if done.cancelled() else done.exception()
        if isinstance(error, DiskFull) and not self._worker.failed:
            self._repeat_round(work, error)
            return
        if self._round_done is not None:
            self._round_done.set()
            self._round_done = None
        try:
            self.sync_seconds = done.result()
            for file in work.log.files[:-1]:
                file.close()
            self._wal.mark(work.log.spot)
        except BaseException as failure:  # noqa: BLE001 (the state of the disk is unknown)
            self._worker.fail(failure)
        if self._worker.failed:
            return
        self.synced = work.position
        self._syncing_since_s, self.last_round_s = None, self._now_s() - self._round_began_s
        if not self._metadata_file.has_reserve and self.read_only is None:
            self.read_only = "the last free space was needed to store the term"
        if work.void:
            self._worker.watch(self._worker.run(self._remove, work.void))
        self._spare.prepare()
        self._on_synced()
        if self.synced < self.position:
            self._schedule_round()  # after the answers that this sync has made possible

    def _remove(self, paths: Sequence[Path]) -> None:
        """Removes files that are no longer needed.

        Some file systems need space for this. What stays is removed by the next start.
        """
        for path in paths:
            try:
                self._files.unlink(path)
            except OSError as error:
                if not is_full(error):
                    raise


def _slices(chunks: Iterable[bytes]) -> Iterator[list[bytes]]:
    """Groups chunks into slices of `SNAPSHOT_SLICE_BYTES`."""
    part: list[bytes] = []
    for chunk in chunks:
        part.append(chunk)
        if sum(map(len, part)) >= SNAPSHOT_SLICE_BYTES:
            yield part
            part = []
    yield part


def _advance(steps: Iterator[None]) -> bool:
    """Runs one step. Returns whether there may be another one."""
    for _ in steps:
        return True
    return False
