"""The Raft log in memory, written through to the durable log.

The first element is the *base*: the last entry before those in memory. It is committed, and it only
serves to compare terms. The journal also knows

- how much of the log is on stable storage, because a leader counts itself only up to there;
- the membership that each entry put in force. The last one in the log applies at once, committed or
  not (thesis 4.1);
- its lineage, and how much of it was ever known to be committed.
"""

from __future__ import annotations

import sys
from collections import deque

from rendezvous_raft.cluster.replication.raft.log.durable_log import DurableLog, LogEntry, Recovered
from rendezvous_raft.cluster.replication.raft.log.lineage import (
    TERMS_MAX,
    Lineage,
    Tenure,
)
from rendezvous_raft.cluster.replication.raft.log.payloads import (
    MEMBERSHIP,
    NO_OP,
    Check,
    Leader,
    decode_membership,
    note_in,
)
from rendezvous_raft.protocol.membership import Membership


class Journal:
    """The log of one member.

    Args:
        store: keeps the log on disk.
        recovered: what `store` found there at the start.
        membership: the one in force at the base.

    Raises:
        MembershipError: an entry contains a membership that this version cannot read.
    """

    def __init__(self, store: DurableLog, recovered: Recovered, membership: Membership) -> None:
        self.term = recovered.term
        """The current term, as stored."""
        self.voted_for = recovered.voted_for
        """The vote in the current term, as stored."""
        self.bytes_added = 0
        """Bytes of all entries that were in this log since the start."""
        self._store = store
        base = (NO_OP, recovered.base_index, recovered.base_term)
        self._entries: list[LogEntry] = [base, *recovered.entries]
        self._unsynced: deque[tuple[int, int]] = deque()
        """Position in the store and index of each entry that may not be on disk yet."""
        self._durable_index = self._entries[-1][1]
        self._memberships = [(recovered.base_index, membership)]
        """The index of each membership entry with its membership; the first is that of the base."""
        self._tenures = list(
            recovered.lineage or [Tenure(recovered.base_term, recovered.base_index)]
        )
        self.check_index = 0
        """The index of the `Check` that was added last."""
        self.stored_commit_index = min(recovered.commit_index, self._durable_index)
        """The commit index that the next process would find."""
        for payload, index, term in recovered.entries:
            self.bytes_added += len(payload)
            self._note(payload, index, term)

    # Reading

    @property
    def base_index(self) -> int:
        """The index of the base; entries after it can be sent."""
        return self._entries[0][1]

    def last_index(self) -> int:
        """Returns the index of the last entry."""
        return self._entries[-1][1]

    def last_term(self) -> int:
        """Returns the term of the last entry."""
        return self._entries[-1][2]

    def payload_at(self, index: int) -> bytes:
        """Returns the payload of an entry after the base."""
        return self._entries[index - self._entries[0][1]][0]

    def term_at(self, index: int) -> int | None:
        """Returns the term of an entry, or None if the log in memory does not have it."""
        offset = index - self._entries[0][1]
        if 0 <= offset < len(self._entries):
            return self._entries[offset][2]
        return None

    def entries_from(
        self, index: int, *, count_max: int = sys.maxsize, bytes_max: int = sys.maxsize
    ) -> list[LogEntry]:
        """Returns entries from `index` on, after the base.

        The list ends with the entry that reaches `bytes_max`, so it is empty only at the log's end.
        """
        offset = index - self._entries[0][1]
        entries = self._entries[offset : offset + count_max]
        size = 0
        for taken, (payload, _, _) in enumerate(entries, start=1):
            size += len(payload)
            if size >= bytes_max:
                return entries[:taken]
        return entries

    def first_index_of_term(self, index: int) -> int:
        """Returns the first index with the same term as the entry at `index` (F18)."""
        offset = index - self._entries[0][1]
        term = self._entries[offset][2]
        while offset > 0 and self._entries[offset - 1][2] == term:
            offset -= 1
        return self._entries[offset][1]

    def base_for(self, index: int, bytes_max: int) -> int:
        """Returns the lowest base that keeps at most `bytes_max` of entries up to `index`."""
        offset = index - self._entries[0][1]
        while offset > 0 and bytes_max >= len(self._entries[offset][0]):
            bytes_max -= len(self._entries[offset][0])
            offset -= 1
        return self._entries[offset][1]

    # The membership

    @property
    def membership(self) -> Membership:
        """The membership in force: the last one in the log."""
        return self._memberships[-1][1]

    @property
    def membership_index(self) -> int:
        """The index of the entry with the membership in force, or of the base."""
        return self._memberships[-1][0]

    def membership_at(self, index: int) -> Membership:
        """Returns the membership that was in force at `index`, which is not before the base."""
        return next(found for at, found in reversed(self._memberships) if at <= index)

    # The history

    def lineage(self, up_to: int = sys.maxsize) -> Lineage:
        """Returns the lineage of the log up to an index."""
        return tuple(one for one in self._tenures if one.first_index <= up_to)[-TERMS_MAX:]

    def store_commit_index(self, index: int) -> None:
        """Stores how much of the durable log is committed.

        The term must be durable first. Otherwise the next process could follow the leader of an
        earlier term, which need not have these entries.
        """
        if index > self.stored_commit_index and self.is_term_durable:
            index = min(index, self.durable_index())
            if index > self.stored_commit_index:
                self.stored_commit_index = index
                self._store.store_commit_index(index)

    def _note(self, payload: bytes, index: int, term: int) -> None:
        """Keeps track of the memberships, the lineage and the checks."""
        note = note_in(payload)
        if term > self._tenures[-1].term:
            self._tenures.append(Tenure(term, index, note.run if isinstance(note, Leader) else 0))
        if payload[:1] == MEMBERSHIP:
            self._memberships.append((index, decode_membership(payload[1:])))
        elif isinstance(note, Check):
            self.check_index = index

    # The disk

    @property
    def takes_entries(self) -> bool:
        """Whether the disk had room at the last attempt."""
        return self._store.read_only is None

    @property
    def is_term_durable(self) -> bool:
        """Whether the current term and the vote are on stable storage."""
        return self._store.synced >= self._store.term_position

    @property
    def last_sync_s(self) -> float:
        """How long the last sync took."""
        return self._store.last_round_s

    def has_room(self) -> bool:
        """Tests whether the disk has room for another log segment."""
        return self.takes_entries and self._store.has_room()

    def durable_index(self) -> int:
        """Returns the index of the last entry that is on stable storage."""
        synced = self._store.synced
        while self._unsynced and self._unsynced[0][0] <= synced:
            self._durable_index = self._unsynced.popleft()[1]
        return self._durable_index

    # Changes

    def append(self, payload: bytes, index: int, term: int) -> None:
        """Appends an entry.

        Raises:
            DiskFull: nothing was changed.
        """
        self._store.append(payload, index, term)
        self._entries.append((payload, index, term))
        self._unsynced.append((self._store.position, index))
        self.bytes_added += len(payload)
        self._note(payload, index, term)

    def truncate_from(self, index: int) -> None:
        """Removes the entries from `index` on, because they conflict with the leader's log.

        Raises:
            DiskFull: nothing was changed.
        """
        self.durable_index()
        self._store.truncate_from(index)
        del self._entries[index - self._entries[0][1] :]
        self._durable_index = min(self._durable_index, index - 1)
        while self._unsynced and self._unsynced[-1][1] >= index:
            self._unsynced.pop()
        while self._memberships[-1][0] >= index:
            self._memberships.pop()
        while self._tenures[-1].first_index >= index:
            self._tenures.pop()

    def drop_before(self, index: int) -> None:
        """Makes `index` the base. A durable snapshot contains everything up to it."""
        del self._entries[: index - self._entries[0][1]]
        base = (index, self.membership_at(index))
        self._memberships = [base, *(each for each in self._memberships if each[0] > index)]
        later = [one for one in self._tenures if one.first_index > index]
        self._tenures = [*self.lineage(index), *later]

    def restart_at(
        self, index: int, term: int, membership: Membership, lineage: Lineage = ()
    ) -> None:
        """Empties the log after a snapshot up to `index` was installed."""
        self._entries = [(NO_OP, index, term)]
        self._memberships = [(index, membership)]
        self._tenures = list(lineage or [Tenure(term, index)])
        self._unsynced.clear()
        self._durable_index = index

    def set_term(self, term: int, voted_for: str | None) -> None:
        """Stores the term and the vote. The outbox holds back messages until both are durable."""
        self.term, self.voted_for = term, voted_for
        self._store.set_term(term, voted_for)
