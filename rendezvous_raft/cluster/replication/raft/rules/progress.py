"""How far a follower's log is: what its leader knows and sends, and what the follower knows."""

from __future__ import annotations

import enum
from dataclasses import dataclass, field

from rendezvous_raft.cluster.replication.raft.log.snapshots import SnapshotFile
from rendezvous_raft.cluster.replication.raft.rules.chunk_window import ChunkWindow

NEVER_S = float("-inf")
FIRST_INDEX = 2
"""The first entry that can be sent. Entry 1 is the common base of all logs."""
LATE_S_MIN = 2.0
"""A member is late if it trails by this time, and by an election timeout. Shorter delays are common
under load, and moving the member's callers would add to that load."""


@dataclass(slots=True)
class Delay:
    """Measures in time how far one log index trails another. Entries differ too much to count them.

    It marks the leading index, and times how long the trailing index takes to reach the mark. A
    late index stays late until it reaches a mark in time, so a steady delay gives a steady answer.
    """

    is_late: bool = False
    _mark: int = 0
    _marked_s: float = NEVER_S

    def measure(self, *, reached: int, target: int, now_s: float, timeout_s: float) -> None:
        """Updates `is_late` from the current indexes. `timeout_s` is the election timeout."""
        is_overdue = now_s - self._marked_s > max(timeout_s, LATE_S_MIN)
        if reached >= self._mark:
            self.is_late &= is_overdue and reached < target
            self._mark, self._marked_s = target, now_s
        elif is_overdue:
            self.is_late = True


class Mode(enum.Enum):
    """How the leader sends to a follower."""

    PROBE = "probe"
    """The leader does not know where the logs agree, so it sends one message at a time."""
    STREAM = "stream"
    """The logs agree: the leader sends entries without waiting for answers."""
    SNAPSHOT = "snapshot"
    """The follower needs entries that the leader no longer has, so it gets a snapshot in chunks."""


@dataclass(slots=True)
class Progress:
    """One follower, as its leader sees it.

    Invariant: the follower has every entry up to `match_index` on disk, equal to the leader's, and
    `match_index < next_index`. While one leader leads, `match_index` never decreases. A reply can
    therefore never make the leader send an acknowledged entry again (F1).
    """

    next_index: int
    """The first entry that the leader sends next."""
    match_index: int = 0
    """The last entry that the follower acknowledged to this leader; 0 if none."""
    mode: Mode = Mode.PROBE
    trusts_probe: bool = False
    """Whether entries follow the next probe without waiting for its answer."""
    unanswered_since_s: float | None = None
    """When the leader sent its last probe or chunks; None if it awaits no answer."""
    unanswered_round: int = 0
    """The heartbeat round in which it sent that probe or chunk."""
    acked_round: int = 0
    """The highest heartbeat round that the follower has answered."""
    heard_s: float = 0.0
    """When the last reply of the current term arrived."""
    commit_sent: int = 0
    """The highest commit index that the leader has sent to the follower."""
    durable_sent: int = 0
    """The highest index that the leader has announced on this connection as on its own disk."""
    may_commit: int = 0
    """The same over all connections: the follower may have committed up to here by itself."""
    full_at: int = 0
    """Where the follower's log ended in `acked_round`, if its disk was full. Otherwise 0."""
    pairs: bool = False
    """Whether the follower has said on this connection that it commits by such announcements."""
    snapshot: SnapshotFile | None = None
    """The snapshot in transfer. It stays the same until the follower has all of it, even if the
    leader takes newer ones in the meantime."""
    snapshot_offset: int = 0
    """How many bytes of the snapshot the follower has."""
    window: ChunkWindow = field(default_factory=ChunkWindow)
    """The chunks in flight, which begin at `snapshot_offset`."""
    catching_up_s: float = NEVER_S
    """While a snapshot and the entries after it bring the follower up to date: when it last
    received something new."""
    round_target: int = 0
    """For a member without a vote: the end of the leader's log when the current catch-up round
    began (thesis 4.2.1); 0 before the first round."""
    round_began_s: float = 0.0
    preference: int = 0
    """The checksum of the follower's `preferred_leader_regions`; 0 if it has none."""
    can_lead: bool = False
    """Whether a follower with that setting says that it could take over."""
    checked: int = 0
    """The index of the last state check that the follower has begun (`state_checks.py`)."""
    digest: int = 0
    """Its digest for that check; 0 while it computes."""
    delay: Delay = field(default_factory=Delay)
    """How far `match_index` trails the leader's commit index."""

    def voted(self, last_index: int) -> None:
        """Records where the follower's log ended when it elected this leader.

        The logs nearly always agree up to there. Waiting for a probe to confirm that would add a
        round trip to the failover, and a rejection still corrects a wrong guess.
        """
        self.next_index, self.trusts_probe = last_index + 1, True

    def sent(self, next_index: int) -> None:
        """Records that the entries before `next_index` have left."""
        if self.trusts_probe:
            self.mode, self.unanswered_since_s, self.trusts_probe = Mode.STREAM, None, False
        if self.mode is Mode.STREAM:
            self.next_index = next_index

    def restart(self, last_index: int) -> None:
        """Begins to probe again, because messages in flight may have been lost."""
        self.mode, self.unanswered_since_s = Mode.PROBE, None
        self.pairs, self.trusts_probe, self.durable_sent = False, False, 0
        sent_from = max(self.match_index + 1, FIRST_INDEX)
        self.next_index = sent_from if self.match_index else last_index + 1

    def awaits_answer(self, *, now_s: float, pause_s: float) -> bool:
        """Returns whether it is too early to repeat the last probe or chunk.

        Time alone cannot tell a lost message from a slow link, which copies would fill. A link
        keeps the order, so the answer to a later heartbeat shows that the message has left it.
        """
        if self.unanswered_since_s is None:
            return False
        in_flight = self.acked_round <= self.unanswered_round
        return in_flight or now_s - self.unanswered_since_s < pause_s

    def rejected(self, hint: int) -> None:
        """Moves back to where the follower's log may agree (paper 5.3; F1, F18)."""
        self.mode, self.unanswered_since_s = Mode.PROBE, None
        self.next_index = max(self.match_index + 1, hint, FIRST_INDEX)

    def answers_last_append(self, prev_index: int) -> bool:
        """Returns whether a rejection is about the newest message, not about an earlier one."""
        if self.mode is Mode.PROBE:
            return prev_index + 1 == self.next_index
        return self.mode is Mode.STREAM and prev_index > self.match_index

    def matched(self, index: int, *, commit_index: int, now_s: float) -> None:
        """Records that the follower has every entry up to `index` on disk."""
        # Acknowledgements of entries from before a transfer must not each start it again.
        if self.mode is not Mode.SNAPSHOT or index >= self.next_index:
            self.mode, self.unanswered_since_s = Mode.STREAM, None
        if self.snapshot is not None and self.snapshot.index <= index:
            self.snapshot = None
        if self.snapshot is None and index >= commit_index:
            self.catching_up_s = NEVER_S
        elif self.catching_up_s > NEVER_S and index > self.match_index:
            self.catching_up_s = now_s
        self.match_index = max(self.match_index, index)
        self.next_index = max(self.next_index, self.match_index + 1)

    def installed(self, index: int, *, commit_index: int, now_s: float) -> None:
        """Records that a snapshot up to `index` replaced the follower's log."""
        self.mode = Mode.STREAM
        self.window.reset()
        self.matched(index, commit_index=commit_index, now_s=now_s)
        # Entries that were sent before the install are gone with the old log.
        self.next_index = self.match_index + 1

    def snapshot_received(self, offset: int, *, now_s: float) -> None:
        """Records that the follower has the first `offset` bytes of the snapshot in transfer."""
        if not offset or self.snapshot is None or offset > self.snapshot.size_bytes:
            # It has nothing of this snapshot, so it can get the newest one.
            self.snapshot, offset = None, 0
            self.window.reset()
        elif offset > self.snapshot_offset:
            self.catching_up_s = now_s
        self.snapshot_offset = offset


@dataclass(slots=True)
class Lag:
    """How far a follower is behind, as it sees itself."""

    leader_commit_index: int = 0
    """The highest commit index that a leader has sent. The follower's log may end before it."""
    catching_up: bool = True
    """Whether it has yet to reach that index after a start, a gap in its log, or a chunk of a
    snapshot. One entry can be large, so no count of entries says this."""
    is_unheard: bool = False
    """Whether the leader says that the follower has been silent for an election timeout."""
    receives_late: bool = False
    """Whether the leader says that entries reach the follower late. On a slow link, the commit
    index arrives as late as the entries, so the follower cannot see that delay itself."""
    applying: Delay = field(default_factory=lambda: Delay(is_late=True))
    """How far the state trails what is known to be committed."""

    def heard(self, commit_index: int) -> None:
        """Records that a leader has committed up to this index."""
        self.leader_commit_index = max(self.leader_commit_index, commit_index)
