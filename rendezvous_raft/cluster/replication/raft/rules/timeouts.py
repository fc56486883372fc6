"""How long a member waits for others: the configured timers, adapted to disks and failed terms.

The timers cover the network. But every vote and acknowledgement also waits for a disk, and a
cluster that can commit on slow disks must be able to elect on them. A member takes its own last
sync as an estimate for all disks. If that is too short, each term without a commit adds time.
"""

from __future__ import annotations

import random

from rendezvous_raft.cluster.replication.raft.rules.journal import Journal
from rendezvous_raft.protocol.limits import RaftTimers

STEP_SHARE = 0.3
"""A request and its answer get this share of the shortest election timeout. Between regions, that
is one and a half of the longest round trips."""
SYNCS_PER_ANSWER = 4
"""An answer can wait for a sync in progress, then for one of the log and two of the metadata."""
BACKOFF_MAX = 4
"""Terms without a commit multiply the election timeout by at most this."""


class Timeouts:
    """The timeouts of one member, in seconds."""

    def __init__(self, timers: RaftTimers, log: Journal, rng: random.Random) -> None:
        self._timers = timers
        self._log = log
        self._rng = rng
        self._first_term = log.term

    def silence_s(self) -> float:
        """Returns how long a follower waits for its leader.

        Heartbeats wait for no disk, and crossing candidates settle by a rule. So this stays near
        the minimum.
        """
        timers = self._timers
        spread_s = min(timers.heartbeat_s, timers.election_max_s - timers.election_min_s)
        return timers.election_min_s + spread_s * self._rng.random()

    def after_disconnect_s(self) -> float:
        """Returns how long a follower waits after its leader has closed the connection."""
        return self._timers.heartbeat_s / 8 * self._rng.random()

    def next_attempt_s(self) -> float:
        """Returns how long a member without a leader waits. It is random over the whole range."""
        timeout_s = self._rng.uniform(self._timers.election_min_s, self._timers.election_max_s)
        return self._backoff() * timeout_s + self._disk_s()

    def step_s(self) -> float:
        """Returns the time for one request and its answer during an election."""
        return STEP_SHARE * self._timers.election_min_s + self._disk_s()

    def quorum_check_s(self) -> float:
        """Returns how long a leader stays without answers from a majority."""
        return self._backoff() * self._timers.election_max_s + self._disk_s()

    def hanging_disk_s(self) -> float:
        """Returns how long entries may wait for this disk before the member cannot lead."""
        return 2 * self._timers.election_max_s + self._disk_s()

    def _disk_s(self) -> float:
        # The limit keeps one long stall from delaying the next election as long.
        return SYNCS_PER_ANSWER * min(self._log.last_sync_s, self._timers.election_max_s)

    def _backoff(self) -> int:
        """Returns how many terms this process has seen since the last commit, at least 1."""
        log = self._log
        committed_term = log.term_at(max(log.stored_commit_index, log.base_index)) or 0
        return max(1, min(log.term - max(committed_term, self._first_term), BACKOFF_MAX))
