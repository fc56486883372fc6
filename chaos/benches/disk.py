"""A stand-in for a member's data directory, on which each sync is one atomic step."""

from __future__ import annotations

from functools import lru_cache
from typing import NamedTuple

from rendezvous_raft.cluster.replication.raft.log.durable_log import Recovered
from rendezvous_raft.cluster.replication.raft.log.files import DiskFull
from rendezvous_raft.cluster.replication.raft.log.lineage import Lineage, Tenure
from rendezvous_raft.cluster.replication.raft.log.metadata import Birth
from rendezvous_raft.cluster.replication.raft.log.payloads import (
    MEMBERSHIP,
    NO_OP,
    decode_membership,
)
from rendezvous_raft.protocol.membership import Membership

Log = tuple[tuple[bytes, int], ...]
"""The payload and the term of each entry from index 1 on, so `log[:n]` ends with entry n."""

EMPTY_LOG: Log = ((NO_OP, 0),)
"""Entry 1 is the common base of all logs."""

_decode_membership = lru_cache(maxsize=1024)(decode_membership)


class Disk(NamedTuple):
    """The content of a data directory."""

    birth: Birth
    first_membership: Membership
    term: int = 0
    voted_for: str | None = None
    log: Log = EMPTY_LOG
    snapshot_index: int = 1
    """The entries up to here stand for the state in a snapshot. The rules cannot read them."""

    def membership(self, index: int | None = None) -> Membership:
        """Returns the membership that is in force at an index, or at the end of the log."""
        for payload, _ in reversed(self.log[:index]):
            if payload[:1] == MEMBERSHIP:
                return _decode_membership(payload[1:])
        return self.first_membership

    def snapshot_term(self) -> int:
        """Returns the term of the snapshot's last entry."""
        return self.log[self.snapshot_index - 1][1]

    def snapshot_lineage(self) -> Lineage:
        """Returns where each term of the snapshot begins."""
        terms = [term for _, term in self.log[: self.snapshot_index]]
        return tuple(Tenure(term, terms.index(term) + 1) for term in sorted(set(terms)))


class Store:
    """Has the interface of `DurableLog`. The changes of each event become durable in order."""

    last_round_s = 0.0

    def __init__(self, disk: Disk, commit_index: int = 0) -> None:
        self.written = self.durable = disk
        self.commit_index = commit_index
        self.position = self.term_position = self.synced = 0
        """Numbers of writes: the last one, the last of a term or vote, and the last durable one."""
        self.read_only: str | None = None
        self.syncs: tuple[tuple[int, Disk], ...] = ()
        """The position and the content that each unfinished sync will make durable."""
        self.snapshot_sender: str | None = None
        """The leader whose snapshot has replaced the log here, but not yet the log in memory."""

    @property
    def term(self) -> int:
        """See `DurableLog.term`."""
        return self.written.term

    def recovered(self) -> Recovered:
        """Returns what a starting process finds."""
        disk = self.durable
        entries = [(payload, index, term) for index, (payload, term) in enumerate(disk.log, 1)]
        return Recovered(
            term=disk.term,
            voted_for=disk.voted_for,
            base_index=disk.snapshot_index,
            base_term=disk.snapshot_term(),
            entries=entries[disk.snapshot_index :],
            snapshot=None,
            commit_index=self.commit_index,
            lineage=disk.snapshot_lineage(),
        )

    def has_room(self) -> bool:
        """See `DurableLog.has_room`."""
        return self.read_only is None

    def append(self, payload: bytes, index: int, term: int) -> None:
        """See `DurableLog.append`."""
        if self.read_only is not None:
            raise DiskFull(self.read_only)
        if index != len(self.written.log) + 1:
            raise ValueError(f"entry {index} cannot follow entry {len(self.written.log)}")
        self.write(self.written._replace(log=(*self.written.log, (payload, term))))

    def truncate_from(self, index: int) -> None:
        """See `DurableLog.truncate_from`."""
        self.write(self.written._replace(log=self.written.log[: index - 1]))

    def set_term(self, term: int, voted_for: str | None) -> None:
        """See `DurableLog.set_term`."""
        self.write(self.written._replace(term=term, voted_for=voted_for))
        self.term_position = self.position

    def store_commit_index(self, index: int) -> None:
        """See `DurableLog.store_commit_index`."""
        self.commit_index = index

    def write(self, disk: Disk) -> None:
        """Changes the content. A power loss before the end of the next sync undoes the change."""
        self.written, self.position = disk, self.position + 1

    def begin_sync(self) -> None:
        """Begins a sync if something was written since the last sync began."""
        if self.position > (self.syncs[-1][0] if self.syncs else self.synced):
            self.syncs += ((self.position, self.written),)

    def finish_sync(self) -> None:
        """Completes the oldest unfinished sync."""
        (self.synced, self.durable), self.syncs = self.syncs[0], self.syncs[1:]

    def forget_positions(self) -> None:
        """Counts from zero again if all is durable, so that equal contents are one state."""
        if not self.syncs:
            self.position = self.term_position = self.synced = 0
