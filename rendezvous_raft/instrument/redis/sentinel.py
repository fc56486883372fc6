"""Reports the servers that Redis Sentinel chooses and that no rule covers.

A rule can list addresses, but under Sentinel the application does not choose them. After a failover
or a replaced machine, a write can get no marker, and a read can skip its marker check.

An application may also use Sentinel for data that it leaves unprotected on purpose, such as a task
queue. So a call is counted only once a rule has covered another server of the same group. Until
then, only a replica causes a warning.
"""

from __future__ import annotations

from collections.abc import Iterable
from fnmatch import fnmatchcase
from typing import Any
from weakref import WeakKeyDictionary

from rendezvous_raft.client import evidence
from rendezvous_raft.instrument.ordered import OrderedInstrumentor
from rendezvous_raft.instrument.redis.borrowed_connection import BorrowedConnection
from rendezvous_raft.instrument.rule import Rule
from rendezvous_raft.system import Logger
from rendezvous_raft.tracking.missing_evidence import reported

_UNCOVERED = (
    "Sentinel has chosen %s for %r, but no rule covers that server, so reads may be stale. To cover"
    ' every server that Sentinel can choose, set `servers = ["*/%d"]` in the rule'
)

_log = Logger(__name__)


class SentinelCoverage:
    """Compares the servers that Sentinel chooses with an instrumentor's rules. Sends nothing."""

    def __init__(self, instrumentor: OrderedInstrumentor) -> None:
        self._instrumentor = instrumentor
        self._covered: WeakKeyDictionary[Any, set[tuple[str, int]]] = WeakKeyDictionary()
        """For each `Sentinel` client, the groups and databases in which a rule has applied."""

    def check(self, pool: Any, connection: BorrowedConnection) -> None:
        """Reports a call that is about to use an uncovered server, if Sentinel has chosen it."""
        sentinel = getattr(pool, "sentinel_manager", None)
        if sentinel is None or not connection.is_connected:  # Connecting chooses the server.
            return
        server, database = connection.server, connection.database
        group, covered = (pool.service_name, database), self._covered.setdefault(sentinel, set())
        if self._instrumentor.rules_of(server):
            covered.add(group)
            return
        if group in covered:
            evidence.count(evidence.Reason.UNWATCHED_SERVER)
        elif pool.is_master or not _names_database(self._instrumentor.rules, database):
            return
        if reported.add((_UNCOVERED, server)):
            _log.warning(_UNCOVERED, server, pool.service_name, database)


def _names_database(rules: Iterable[Rule], database: int) -> bool:
    """Returns whether a rule covers the database with this number on any server."""
    patterns = (one.partition("/")[2] or "*" for rule in rules for one in rule.servers)
    return any(fnmatchcase(str(database), one) for one in patterns)
