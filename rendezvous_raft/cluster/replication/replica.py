"""The local replica of the state: applies log entries and wakes whoever waits for them.

All engines share it, so that an entry means the same in each of them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from itertools import chain
from typing import Generic

from rendezvous_raft import errors
from rendezvous_raft.cluster.replication.entries import Entry, read_entry
from rendezvous_raft.cluster.replication.group_commit import GroupCommit
from rendezvous_raft.cluster.replication.machines import CommandT, MachineKind, MachineT, ResultT
from rendezvous_raft.protocol.consensus import Clock
from rendezvous_raft.protocol.slices import Sleepers
from rendezvous_raft.types import Revision

CHECKED_BYTES_MAX = 1024 * 1024
"""How many bytes of checked entries stay decoded until they are applied."""


class Replica(Generic[MachineT, CommandT, ResultT]):
    """The state machine of this node.

    Args:
        machine: its kind.
        origin: identifies this run of this node in the entries that it proposed.
        clock: the time.
    """

    def __init__(
        self, *, machine: MachineKind[MachineT, CommandT, ResultT], origin: bytes, clock: Clock
    ) -> None:
        self.kind = machine
        self.machine = machine.empty()
        """The state to which entries are applied."""
        self.visible = self.machine
        """The state that callers read. It differs from `machine` only during a replay."""
        self._origin = origin
        self._sleepers = Sleepers(clock)
        self._listener: Callable[[Sequence[ResultT]], None] = lambda _batch: None
        self._state_replaced: Callable[[], None] = lambda: None
        self._revision_waiters: dict[Revision, dict[asyncio.Future[bool], None]] = {}
        self._checked: dict[bytes, Entry[CommandT]] = {}
        self._checked_bytes = 0

    def set_listener(
        self, listener: Callable[[Sequence[ResultT]], None], state_replaced: Callable[[], None]
    ) -> None:
        """See `Replicator.set_listener`."""
        self._listener = listener
        self._state_replaced = state_replaced

    def check_entry(self, encoded: bytes) -> None:
        """Raises `CodecError` unless this version can apply an entry that another node made."""
        if self._checked_bytes > CHECKED_BYTES_MAX:  # some of these entries may never commit
            self._checked, self._checked_bytes = {}, 0
        if encoded not in self._checked:
            self._checked[encoded] = read_entry(encoded, self.kind.decode_command)
            self._checked_bytes += len(encoded)

    def apply_entry(self, encoded: bytes, commits: GroupCommit | None) -> int:
        """Applies a committed entry and answers its clients. Returns its number of commands.

        Raises:
            CodecError: a later version wrote the entry. The engine must halt.
        """
        if self._checked and encoded in self._checked:
            entry = self._checked.pop(encoded)
            self._checked_bytes -= len(encoded)
        else:
            entry = read_entry(encoded, self.kind.decode_command)
        answers = self.kind.apply(self.machine, entry.commands)
        self._publish(answers)
        if commits is not None and entry.origin == self._origin:
            commits.applied(entry.sequence, answers)
        self._wake_waiters()
        return len(answers)

    def replace(self, machine: MachineT) -> None:
        """Replaces the state by that of a snapshot.

        A node that rejoins its cluster loads an older snapshot, and replays its log. Callers keep
        the newer state until the replay reaches it. In the older state, a blocked wait would not
        find its open branch, and would be granted.
        """
        self.machine = machine
        self._show_if_caught_up()
        self._wake_waiters()

    def _publish(self, answers: Sequence[ResultT]) -> None:
        if self.visible is self.machine:
            self._listener(answers)
        else:
            self._show_if_caught_up()

    def _show_if_caught_up(self) -> None:
        if self.machine.revision >= self.visible.revision:
            self.visible = self.machine
            self._state_replaced()

    async def wait_applied(self, revision: Revision, deadline_s: float) -> None:
        """See `Replicator.wait_applied`."""
        if self.visible.revision >= revision:
            return
        future: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        self._revision_waiters.setdefault(revision, {})[future] = None
        try:
            await self._sleepers.sleep(future, deadline_s)
        finally:
            if (futures := self._revision_waiters.get(revision)) is not None:
                futures.pop(future, None)
                if not futures:
                    del self._revision_waiters[revision]
        if self.visible.revision < revision:
            raise errors.DeadlineExceeded(
                f"revision {revision} did not reach this node in time; it has revision"
                f" {self.visible.revision}, and nothing was changed",
                revision=self.visible.revision,
            )

    def _wake_waiters(self) -> None:
        if not self._revision_waiters:
            return
        revision = self.visible.revision
        if reached := [one for one in self._revision_waiters if one <= revision]:
            self._sleepers.wake(chain(*map(self._revision_waiters.pop, reached)))
