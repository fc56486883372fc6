"""Snapshots of the state: when a member takes one, and how one reaches a follower.

A snapshot replaces the log before it. A follower that needs older entries receives the file in
chunks, and then replaces its own state and log with it.

A member reads its newest snapshot again periodically, and whenever it begins to send one. It
replaces a damaged file by a new snapshot of the state in memory.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Callable, Coroutine
from dataclasses import dataclass
from itertools import chain
from typing import Any, NamedTuple

from rendezvous_raft import errors
from rendezvous_raft.cluster.replication.backup import back_up, encode_state
from rendezvous_raft.cluster.replication.observer import EngineObserver
from rendezvous_raft.cluster.replication.raft.links import wire
from rendezvous_raft.cluster.replication.raft.log.durable_log import DurableLog
from rendezvous_raft.cluster.replication.raft.log.files import DiskFull
from rendezvous_raft.cluster.replication.raft.log.payloads import membership_in_row
from rendezvous_raft.cluster.replication.raft.log.snapshots import (
    SnapshotDamaged,
    SnapshotFile,
    SnapshotInstall,
    check_commands,
)
from rendezvous_raft.cluster.replication.raft.rules.journal import Journal
from rendezvous_raft.cluster.replication.raft.rules.raft import Raft
from rendezvous_raft.cluster.replication.raft.status import Condition
from rendezvous_raft.cluster.replication.raft.turns import halt_on_error
from rendezvous_raft.cluster.replication.replica import Replica
from rendezvous_raft.protocol.consensus import (
    ROWS_AT_ONCE,
    Clock,
    SnapshotInfo,
    SnapshotPart,
    rest,
)
from rendezvous_raft.protocol.membership import Membership
from rendezvous_raft.types import NodeName

RETRY_S = 10.0
"""How long a member waits after a snapshot that it could not write."""
READ_RETRY_S = 1.0
"""How long it waits after a received snapshot that it could not open."""
WASTED_BYTES_PER_S = 1024 * 1024
"""The average rate at which a follower accepts transfers that keep failing on its full disk."""
FULL_PAUSE_S_MAX = 60
"""The longest pause after such a failure. It bounds the delay once the disk has room again."""
VERIFY_PAUSE_S = 0.02
"""The pause after each chunk of a periodic verification, which limits it to 3 MB per second."""
SMALL_SNAPSHOT_BYTES = 1024 * 1024
"""A smaller snapshot costs so little that `entries_max` alone makes the next one due."""
ENTRY_OVERHEAD_BYTES = 128
"""Stands for the memory and the replay time that an entry takes besides its payload."""
STAGGER = 0.3
"""By up to this share, members differ in how much log they collect before a large snapshot."""


@dataclass(frozen=True, slots=True)
class SnapshotPolicy:
    """When to take snapshots, and how much to keep for followers that are behind.

    A snapshot is due after `entries_max` entries, or after `log_bytes_max` bytes of entries, but
    only once the log has half the size of the last snapshot. So a node writes at most about twice
    as much for snapshots as for its log. The replay after a restart is bounded too: by these two
    limits for a small state, and in proportion to the snapshot for a large one.
    """

    entries_max: int = 20_000
    entries_kept: int = 2_000
    """Entries before a snapshot that stay in memory for followers that are slightly behind, but at
    most `log_bytes_max` bytes of them."""
    chunk_bytes: int = 256 * 1024
    log_bytes_max: int = 32 * 1024 * 1024
    catch_up_bytes_max: int = 4 * log_bytes_max
    """Bytes of entries before a snapshot that stay in memory for followers that are receiving an
    older snapshot, or the entries after it."""
    rows_at_once: int = ROWS_AT_ONCE
    """The most rows of the state in one chunk of the file."""
    verify_interval_s: float = 60.0
    """The pause between two verifications of the newest snapshot."""
    check_interval_s: float = 15.0
    """The pause between two comparisons of the members' states (`state_checks.py`)."""

    def is_due(self, *, entries: int, log_bytes: int, snapshot_bytes: int, rank: float) -> bool:
        """Returns whether the log since the last snapshot is long enough for the next one.

        `rank` is from 0 to 1 and differs between the members. It keeps them from taking their large
        snapshots at the same time, which would slow down a whole quorum.
        """
        if entries <= 0 or (entries < self.entries_max and log_bytes < self.log_bytes_max):
            return False
        if snapshot_bytes < SMALL_SNAPSHOT_BYTES:
            return entries >= self.entries_max or log_bytes >= snapshot_bytes // 2
        by_limits = max(entries / self.entries_max, log_bytes / self.log_bytes_max)
        by_size = 2 * (log_bytes + entries * ENTRY_OVERHEAD_BYTES) / snapshot_bytes
        return min(by_limits, by_size) >= 1 + STAGGER * rank


DEFAULT_POLICY = SnapshotPolicy()


class _Source(NamedTuple):
    """Where the snapshot comes from that a follower receives."""

    leader: NodeName
    term: int
    size_bytes: int


class Snapshots:
    """The snapshots of one member. `attach` completes the construction."""

    def __init__(
        self,
        store: DurableLog,
        replica: Replica[Any, Any, Any],
        clock: Clock,
        observer: EngineObserver,
        policy: SnapshotPolicy,
        condition: Condition,
    ) -> None:
        self.newest: SnapshotFile | None = None
        self._policy = policy
        self._store = store
        self._replica = replica
        self._kind = replica.kind
        self._clock = clock
        self._observer = observer
        self._bytes_covered = 0
        """How many of the bytes ever added to the journal the newest snapshot covers."""
        self._journal: Journal
        self._raft: Raft
        self._installed: Callable[[], None]
        self._refuse: Callable[[NodeName, str], None]
        self._taking: asyncio.Task[None] | None = None
        self._retry_at_s = 0.0
        self._rank = 0.0
        """The share of the members whose names sorted before this one at its last snapshot."""
        self._one_at_a_time = asyncio.Lock()
        self._install: SnapshotInstall | None = None
        self._source: _Source | None = None
        self._ignores_chunks_until_s = float("-inf")
        self._install_task: asyncio.Task[None] | None = None
        self._closing = asyncio.Event()
        self._condition = condition
        condition.damaged_snapshot = None  # opening the directory has verified it
        self._damaged: SnapshotFile | None = None
        """A damaged file that has not been replaced yet."""
        self._suspects: dict[SnapshotFile, None] = {}
        """Files to verify at once, because followers need them."""
        self._verifying: asyncio.Task[None] | None = None
        self._verify_at_s = clock.monotonic_s() + policy.verify_interval_s

    def attach(
        self,
        journal: Journal,
        raft: Raft,
        installed: Callable[[], None],
        refuse: Callable[[NodeName, str], None],
    ) -> None:
        """Sets the parts that need the restored state.

        Args:
            journal: the log.
            raft: the Raft rules.
            installed: called after a snapshot replaced the state. Readers may wait for an index in
                it, and no later entry would release them.
            refuse: closes the connection of a peer that sent a damaged snapshot.
        """
        self._journal = journal
        self._raft = raft
        self._installed = installed
        self._refuse = refuse

    async def close(self) -> None:
        """Waits until nothing is written any more."""
        self._closing.set()
        tasks = [task for task in (self._taking, self._install_task, self._verifying) if task]
        await asyncio.gather(*tasks, return_exceptions=True)

    # Loading

    def restore(self, file: SnapshotFile) -> Membership:
        """Loads the state of a snapshot at the start of a node. Blocks the loop.

        Returns:
            The membership that was in force at its last entry.

        Raises:
            StorageError, ValueError: the file is damaged, or of a later
                version; the state did not change.
        """
        rows = self._store.load_snapshot(file)
        membership = membership_in_row(next(rows, None))
        self.replace_state(file, self._kind.load(rows))
        return membership

    def replace_state(self, file: SnapshotFile, machine: Any) -> None:
        """Replaces the state by the one that was read from `file`.

        Raises:
            StorageError: this version does not know all commands of that state; it did not change.
        """
        check_commands(self._kind, machine, file.path)
        self.newest = file
        self._replica.replace(machine)

    # Taking

    def take_if_due(self) -> None:
        """Starts to take a snapshot if the log has grown long, or a file is damaged."""
        if not self._is_due() or self._retry_at_s > self._clock.monotonic_s():
            return
        if self._taking is None or self._taking.done():
            self._taking = asyncio.get_running_loop().create_task(self._take_or_retry_later())

    def _is_due(self) -> bool:
        if self._damaged is not None:
            return not self._raft.installing
        covered, size = (self.newest.index, self.newest.size_bytes) if self.newest else (1, 0)
        return self._policy.is_due(
            entries=self._raft.last_applied - covered,
            log_bytes=self._journal.bytes_added - self._bytes_covered,
            snapshot_bytes=size,
            rank=self._rank,
        )

    async def _take_or_retry_later(self) -> None:
        try:
            await self.take()
        except OSError:
            # The log stays longer, but no data is lost. There may be room at the next attempt.
            self._retry_at_s = self._clock.monotonic_s() + RETRY_S
        except Exception as error:  # noqa: BLE001 (F12)
            problem = f"{type(error).__name__}: {error}"
            self._raft.host.halt(f"a snapshot could not be taken: {problem}")

    async def take(self) -> SnapshotInfo:
        """Writes a snapshot of the current state, then drops the log before it.

        Commands are applied in the meantime: the state is encoded in slices, and the log's worker
        thread writes and syncs the file.

        Raises:
            Unavailable: nothing has been applied yet.
            DiskFull: there is no room; nothing was changed.
        """
        async with self._one_at_a_time:
            started_s = self._clock.monotonic_s()
            machine, index = self._replica.machine, self._raft.last_applied
            log_bytes = self._journal.bytes_added
            revision, term = machine.revision, self._journal.term_at(index)
            if term is None:
                raise errors.Unavailable("nothing has been applied yet; no snapshot was taken")
            if (sound := self.newest_sound) is not None and sound.index >= index:
                await self._discard_damaged()
                return SnapshotInfo(revision, sound.index, sound.size_bytes)
            membership, lineage = self._journal.membership_at(index), self._journal.lineage(index)
            names = membership.names()
            self._rank = sum(name < self._raft.name for name in names) / len(names)
            encoded = encode_state(self._kind, machine, membership, self._policy.rows_at_once)
            chunks = [chunk async for chunk in encoded]
            in_transfer = self._raft.snapshots_in_transfer()
            file = await self._store.save_snapshot(index, term, chunks, in_transfer, lineage)
            if self.newest is None or file.index >= self.newest.index:
                self.newest, self._bytes_covered = file, log_bytes
            self._trim_log_before(index)
            await self._discard_damaged()
            seconds = self._clock.monotonic_s() - started_s
            self._observer.snapshot_done(seconds, file.size_bytes)
            return SnapshotInfo(revision, index, file.size_bytes)

    def save(self) -> AsyncGenerator[SnapshotPart]:
        """Yields a snapshot file of the current state for a client. See `Replicator`."""
        index = self._raft.last_applied
        term = self._journal.term_at(index)
        if term is None:
            raise errors.Unavailable("nothing has been applied yet; there is nothing to save")
        frame = self._store.snapshot_frame(index, term)
        return back_up(self._kind, self._replica.machine, self._journal.membership_at(index), frame)

    def _trim_log_before(self, index: int) -> None:
        """Drops entries before a snapshot from memory, except those that followers may need."""
        policy, journal = self._policy, self._journal
        if index <= journal.base_index:
            return  # another member's snapshot was installed in the meantime
        first = max(index - policy.entries_kept, journal.base_for(index, policy.log_bytes_max))
        needed_after = self._raft.needed_after()
        if needed_after < first:
            # Otherwise a follower would need the next snapshot after each one it received.
            kept = max(needed_after, journal.base_for(index, policy.catch_up_bytes_max))
            first = min(first, kept)
        self._raft.compact_log(first)

    # Damage

    @property
    def newest_sound(self) -> SnapshotFile | None:
        """The newest snapshot, unless it is known to be damaged."""
        return None if self.newest is self._damaged else self.newest

    def verify_if_due(self) -> None:
        """Starts to read a snapshot that a follower needs, or that was not read for a while."""
        if self._verifying is not None or self._damaged is not None:
            return
        if self._suspects or self._clock.monotonic_s() >= self._verify_at_s:
            file = next(iter(self._suspects), self.newest)
            if file is not None:
                self._verifying = asyncio.get_running_loop().create_task(self._verify(file))

    async def _verify(self, file: SnapshotFile) -> None:
        with halt_on_error(self._raft.host.halt):
            problem = await self._store.find_damage(file, self._pause_verifying)
            if problem is not None:
                self._damaged = self.newest if file == self.newest else file
                self._condition.damaged_snapshot = problem
                self._condition.damaged_snapshots += 1
                self._raft.abandon_snapshot(file)
                self._raft.host.wake()
        self._suspects.pop(file, None)
        self._verify_at_s = self._clock.monotonic_s() + self._policy.verify_interval_s
        self._verifying = None

    async def _pause_verifying(self) -> bool:
        if not self._suspects:
            await asyncio.sleep(VERIFY_PAUSE_S)
        return not self._closing.is_set()

    async def _discard_damaged(self) -> None:
        """Removes the damaged file once there is a sound one."""
        if self._damaged is not None and self.newest_sound is not None:
            damaged, self._damaged = self._damaged, None
            self._condition.damaged_snapshot = None
            await self._store.discard_snapshot(damaged)

    # Sending

    def chunk(self, file: SnapshotFile, offset: int) -> wire.Chunk | None:
        """Returns a chunk of a snapshot as message fields, or None if it cannot be read now."""
        try:
            data = self._store.read_snapshot_chunk(file, offset, self._policy.chunk_bytes)
        except DiskFull:
            return None
        except OSError:
            data = b""  # the verification finds out whether the file is obsolete or damaged
        if not offset or not data:
            # A follower that has received a damaged file asks for the first chunk again.
            self._suspects[file] = None
        if not data:
            return None
        return {
            "index": file.index,
            "snapshot_term": file.term,
            "offset": offset,
            "size": file.size_bytes,
            "data": data,
        }

    # Receiving

    def receive(self, leader: NodeName, message: wire.InstallSnapshot) -> None:
        """Stores a chunk from the leader. After the last one, the snapshot replaces the state."""
        index, term = message["index"], message["snapshot_term"]
        here = self._store.received_snapshot(index)
        if here is not None:
            index, term = here.index, here.term
        if self._raft.commit_if_in_log(leader, index=index, term=term):
            return
        if here is not None:
            self._start_install(leader, self._store.resume_install(here))
        elif self._clock.monotonic_s() >= self._ignores_chunks_until_s:
            self._receive_chunk(leader, message)

    def _receive_chunk(self, leader: NodeName, message: wire.InstallSnapshot) -> None:
        offset = message["offset"]
        install = self._install_for(_Source(leader, message["term"], message["size"]), message)
        if install is None:
            self._raft.reply_snapshot(leader)
            return
        if install.received != offset:
            # A repeated chunk. Starting over would let two series of chunks reset each other.
            self._raft.reply_snapshot(leader, offset=install.received)
            return
        try:
            install.write(offset, message["data"])
        except DiskFull:
            # The leader repeats the chunk, and then starts from the beginning.
            install.abort()
            self._install = None
            self._pause_transfer(wasted_bytes=offset)
            return
        received = offset + len(message["data"])
        if received < message["size"]:
            self._raft.reply_snapshot(leader, offset=received)
        else:
            self._install = None
            self._start_install(leader, install.finish())

    def _pause_transfer(self, *, wasted_bytes: int) -> None:
        """Leaves chunks unanswered for a while, so that futile transfers do not fill the link."""
        pause_s = min(wasted_bytes // WASTED_BYTES_PER_S, FULL_PAUSE_S_MAX)
        self._ignores_chunks_until_s = self._clock.monotonic_s() + pause_s

    def _install_for(
        self, source: _Source, message: wire.InstallSnapshot
    ) -> SnapshotInstall | None:
        """Returns the file that a chunk belongs to, or None if the transfer must start over."""
        index = message["index"]
        install = self._install
        if install is not None and (install.index, self._source) == (index, source):
            return install
        if message["offset"]:
            return None
        if install is not None:
            install.abort()
        try:
            self._install = self._store.begin_install(index, message["snapshot_term"])
        except DiskFull:
            self._install = None
        self._source = source
        return self._install

    def _start_install(self, leader: NodeName, finish: Coroutine[Any, Any, SnapshotFile]) -> None:
        self._raft.begin_install()
        self._install_task = asyncio.get_running_loop().create_task(
            self._finish_install(leader, finish)
        )

    async def _finish_install(
        self, leader: NodeName, finish: Coroutine[Any, Any, SnapshotFile]
    ) -> None:
        try:
            try:
                file = await finish
            except DiskFull:
                self._raft.abort_install()  # the leader repeats the transfer until there is room
                self._pause_transfer(wasted_bytes=self._source.size_bytes if self._source else 0)
                return
            except SnapshotDamaged as error:
                # Nothing has changed here. The leader's file may be damaged, or not a snapshot.
                self._raft.abort_install()
                self._refuse(leader, f"the snapshot that it sent is damaged: {error}")
                return
            # The log on disk begins after the snapshot already, so the state must follow.
            while not await self._replace_log_and_state(leader, file):
                if self._closing.is_set():
                    return
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(self._closing.wait(), READ_RETRY_S)
        except Exception as error:  # noqa: BLE001 (F12)
            self._raft.host.halt(f"a snapshot from {leader} could not be installed: {error}")

    async def _replace_log_and_state(self, leader: NodeName, file: SnapshotFile) -> bool:
        """Replaces the state by the snapshot, and the log by an empty one after it.

        The file is read in slices. Until the last one, clients see the previous state.

        Returns:
            False if the file could not be opened because of a shortage; nothing was changed.
        """
        chunks, loading = self._store.load_in_chunks(file), self._kind.loading()
        try:
            lineage = self._store.lineage_of(file)
            first = next(chunks, [])
        except DiskFull:
            return False
        membership = membership_in_row(first[0] if first else None)
        for rows in chain((first[1:],), chunks):
            for row in rows:
                loading.add(row)
            await rest()
        self.replace_state(file, loading.finish())
        self._bytes_covered = self._journal.bytes_added
        self._raft.finish_install(
            leader, index=file.index, term=file.term, membership=membership, lineage=lineage
        )
        self._installed()
        self._raft.host.wake()
        return True
