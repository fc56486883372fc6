"""Reports the servers that Redis Sentinel chooses and that no rule covers.

A rule can list addresses, but under Sentinel the application does not choose them. The group's
other servers are recognised (`related_servers.py`), but not once all listed servers are gone. A
write can then get no marker, and a read can skip its marker check.

An application may also use Sentinel for data that it leaves unprotected on purpose, such as a task
queue on a primary. The instrumentor passes the calls to `check`, but only these calls to an
uncovered server increment `rendezvous_reads_without_evidence_total` and cause a warning:

- a read through `slave_for` whose keys and database number match a rule;
- any call, once a rule has covered another server of the same *group*, which is a primary and its
  replicas under one Sentinel service name.
"""

from __future__ import annotations

from collections.abc import Sequence
from fnmatch import fnmatchcase
from typing import Any
from weakref import WeakKeyDictionary

from rendezvous_raft.base.system import Logger, once
from rendezvous_raft.client import evidence
from rendezvous_raft.instrument.ordered import OrderedInstrumentor
from rendezvous_raft.instrument.redis.borrowed_connection import BorrowedConnection
from rendezvous_raft.instrument.redis.commands import Command, effects_of, keys_of
from rendezvous_raft.tracking.reads import unprotected

_UNCOVERED = (
    "Sentinel has chosen %s for %r, but no rule covers that server, so reads may be stale. To cover"
    ' every server that Sentinel can choose, set `servers = ["*/%d"]` in the rule'
)

_log = Logger(__name__)


class SentinelCoverage:
    """Compares the servers that Sentinel chooses with the rules, without any command to Redis."""

    def __init__(self, instrumentor: OrderedInstrumentor) -> None:
        self._instrumentor = instrumentor
        self._covered: WeakKeyDictionary[Any, set[tuple[str, int]]] = WeakKeyDictionary()
        """For each `Sentinel` client, the groups and databases in which a rule has applied."""

    def check(self, pool: Any, connection: BorrowedConnection, commands: Sequence[Command]) -> None:
        """Reports a call if Sentinel has connected it to a server that no rule covers."""
        sentinel = getattr(pool, "sentinel_manager", None)
        if sentinel is None or not connection.is_connected:  # Connecting chooses the server.
            return
        server, database = connection.server, connection.database
        group, covered = (pool.service_name, database), self._covered.setdefault(sentinel, set())
        if self._instrumentor.rules_of(server):
            covered.add(group)
        elif group in covered or (not pool.is_master and self._reads_rule_data(commands, database)):
            unprotected.count_in_trace(evidence.Reason.UNWATCHED_SERVER, pool.service_name)
            if once.is_first(_UNCOVERED, server, hourly=True):
                _log.warning(_UNCOVERED, server, pool.service_name, database)

    def _reads_rule_data(self, commands: Sequence[Command], database: int) -> bool:
        """Returns whether a rule would protect these reads if it listed the server's address."""
        rules = self._instrumentor.active_rules
        # A command such as SCAN may read any key, so every rule could apply to it.
        if not effects_of(commands).reads_any:
            rules = self._instrumentor.matching(keys_of(commands, written=False))
        # Each entry of `servers` may end with a pattern for the database's number, after a slash.
        patterns = (one.partition("/")[2] or "*" for rule in rules for one in rule.servers)
        return any(fnmatchcase(str(database), one) for one in patterns)
