"""What the reads of a process share about each server: its checkpoints, budget and progress."""

from __future__ import annotations

import os
from functools import lru_cache

from rendezvous_raft.tracking.checkpoints.checkpoint_queue import CheckpointQueue
from rendezvous_raft.tracking.checkpoints.freshness_budget import FreshnessBudget
from rendezvous_raft.tracking.read_source import CheckpointWriter, RuleSettings, Source
from rendezvous_raft.tracking.reads.known_origins import KnownOrigins
from rendezvous_raft.tracking.reads.stuck_replicas import ReplicaProgress

SERVERS_MAX = 1_000
"""The servers that a `ServerMemory` keeps. This bounds the memory if addresses keep changing."""


class ServerMemory:
    """Keeps one object of each kind for each server and rule.

    The keys include the process id. A forked process must not wait for a checkpoint, or for an
    answer of the primary, that its parent has in flight.
    """

    def __init__(self) -> None:
        self._queues = lru_cache(SERVERS_MAX)(lambda *_key: CheckpointQueue())
        self._budgets = lru_cache(SERVERS_MAX)(lambda *_key: FreshnessBudget())
        self._origins = lru_cache(SERVERS_MAX)(lambda *_key: KnownOrigins())
        self._progress = lru_cache(SERVERS_MAX)(lambda _pid, _rule, *own: ReplicaProgress(*own))

    def queue_of(self, writer: CheckpointWriter, rule: RuleSettings) -> CheckpointQueue:
        """Returns the queue for the checkpoints of a writer."""
        return self._queues(os.getpid(), writer.key, id(rule))

    def budget_of(self, source: Source) -> FreshnessBudget:
        """Returns the budget for unasked checkpoints, which all databases of a host share."""
        return self._budgets(os.getpid(), source.server.rpartition("/")[0] or source.server)

    def origins_of(self, server: str, rule: RuleSettings) -> KnownOrigins:
        """Returns which origins a server has called its own."""
        return self._origins(server, id(rule))

    def progress_of(self, source: Source, rule: RuleSettings) -> ReplicaProgress:
        """Returns what is known about the lag of a read's server."""
        return self._progress(os.getpid(), id(rule), source.server, rule.service, rule.timeout)
