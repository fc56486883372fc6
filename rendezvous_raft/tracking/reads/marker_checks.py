"""Checks which markers a read's connection lacks, and finds out why each one is missing.

`read_wait.py` creates one `MarkerChecks` for each read and rule. The read's `Source` sends the
queries, and `suppress` keeps the instrumentation from tracking them.

A missing marker does not always mean lag. For example, a request writes to shard 1, and then reads
a replica of shard 2. That replica will never get the marker, and the read need not wait. The
marker's *origin*, which identifies the database that took the write, reveals this case.

A marker may also have been deleted. The *horizon* is a time that writers store before they delete
older markers. A server that shows the horizon has the writes of those markers.

The invariant: a marker stops blocking a read only if the server has shown it, has committed its
write for this process, has a horizon that covers it, or holds other data. A failed check proves
nothing, and raises no error in the application.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import suppress as ignore

from rendezvous_raft.base.system import Logger, clock, once
from rendezvous_raft.context import Session
from rendezvous_raft.protocol import horizon
from rendezvous_raft.protocol.markers import MARKER_TTL_S_MIN
from rendezvous_raft.tracking.blocks import suppress, suppressed
from rendezvous_raft.tracking.gaps import EvidenceGap
from rendezvous_raft.tracking.read_source import (
    MARKERS_PER_CHECK_MAX,
    AbsenceReason,
    MissingTable,
    RuleSettings,
    SeenMarkers,
    Source,
)
from rendezvous_raft.tracking.sync_async import resolved
from rendezvous_raft.tracking.writes.write import recent_writes

EXPLAINED_S = 0.1
"""How long a waiting read assumes that lag still explains a missing marker. Asking why after every
check would at least double the read's queries."""

_log = Logger(__name__)


class MarkerChecks:
    """The marker checks of one read. The connection's `SeenMarkers` keeps their results.

    In the methods, `wanted` maps branch ids to their origins. The origin is None for a write that
    may have no marker in this database.
    """

    def __init__(self, session: Session, rule: RuleSettings, source: Source) -> None:
        self._session, self.rule, self.source = session, rule, source
        # A connection that remembers no markers of its own uses the request's for that server.
        self.seen = source.seen_markers or session.reads.seen_by_server.setdefault(
            source.server, SeenMarkers(source.server)
        )
        self.seen.serve(session)
        snapshot = source.snapshot
        self.in_snapshot = snapshot is not None and snapshot.is_taken
        """Whether the read's transaction already has a snapshot, and so sees no later commits."""
        found_earlier = self.seen.found if rule.trust_connection else set()
        self.found = snapshot.covered if snapshot and self.in_snapshot else found_earlier
        """The markers that this read need not check for again."""
        self.failure: Exception | None = None
        """Why the last check has failed."""
        self.may_recover = False
        """Whether that check was the first in a row to fail, and has only lost its connection."""
        self.checkpoints: set[str] = set()
        """The ids of checkpoints, the markers without data that stand for all earlier commits. A
        missing checkpoint is always treated as lag. If the process has written it to another
        shard's primary by mistake, the read must not pass as up to date."""
        self.has_checked_others = False
        """Whether the read has called `check_others`."""
        self._has_lost: bool | None = None
        self._lagging_until_s: dict[str, float] = {}

    def is_on_primary(self, branch_ids: Iterable[str]) -> bool:
        """Returns whether this server has taken one of the writes from this process."""
        identity = self.seen.identity if self.rule.trust_connection else ""
        return bool(identity) and identity in map(recent_writes.server_of, branch_ids)

    def unknown(self, wanted: Mapping[str, str | None]) -> list[str]:
        """Returns the branches whose markers the connection still has to check for."""
        rest = [one for one in wanted if one not in self.found and one not in self.seen.foreign]
        return self._not_committed_here(rest) if rest and self.seen.is_direct else rest

    async def absent(self, wanted: Mapping[str, str | None]) -> dict[str, AbsenceReason]:
        """Returns the branches that the connection lacks, each with the reason."""
        missing = self.unknown(wanted)
        if not missing or not (self.rule.trust_connection or self.in_snapshot):
            return dict.fromkeys(missing, AbsenceReason.UNCHECKED)
        had_failed, self.failure = bool(self.failure), None
        token = suppressed.set(True)  # This is `with suppress()`, but faster.
        try:
            for first in range(0, len(missing), MARKERS_PER_CHECK_MAX):
                some = missing[first : first + MARKERS_PER_CHECK_MAX]
                self.found.update(await resolved(self.source.check_markers(self.rule, some)))
            missing = [one for one in missing if one not in self.found]
            if not missing:
                return {}
            absent = dict.fromkeys(filter(self._is_lagging, missing), AbsenceReason.LAGGING)
            if others := {one: wanted[one] for one in missing if one not in absent}:
                absent |= await self._explain(others)
        except Exception as error:  # noqa: BLE001 - any driver
            self.failure = error
            self.may_recover = isinstance(error, ConnectionError) and not had_failed
            absent = dict.fromkeys(self._not_committed_here(missing), AbsenceReason.UNCHECKED)
            is_news = absent and not isinstance(error, RuntimeError | MissingTable)
            if is_news and once.is_first(EvidenceGap.CHECK_FAILED, self.source.server, hourly=True):
                _log.warning("Cannot check for markers on %s: %s", self.source.server, error)
        finally:
            suppressed.reset(token)
        return absent

    async def check_others(self, branch_ids: Iterable[str]) -> bool:
        """Checks for other requests' markers, and adds them to `found`. False: the check failed."""
        missing = [one for one in branch_ids if one not in self.found]
        self.has_checked_others = True
        with ignore(Exception), suppress():  # tidy: allow swallowing: the next check reports it
            self.found.update(await resolved(self.source.check_markers(self.rule, missing)))
            return True
        return False

    async def misses_own_transaction(self) -> bool:
        """Returns whether this is a replica of data that the request has not committed yet."""
        pending, source = recent_writes.pending(self._session, self.rule.service), self.source
        if not pending or not await resolved(source.is_replica()):
            return False
        for branch_id, write in pending:
            if source.server not in write.is_missed_on:  # It may be a replica of another shard.
                wanted = {branch_id: self._session.writes.markers.get(branch_id, "")}
                write.is_missed_on[source.server] = bool(await self.absent(wanted))
                self.failure = None  # A failed check here says nothing about the other writes.
        return any(write.is_missed_on[source.server] for _, write in pending)

    async def hold(self, wanted: Iterable[str]) -> dict[str, AbsenceReason]:
        """Makes a connection pooler run the read on a server that has the markers found so far.

        Returns an empty dictionary on success. Otherwise it returns those markers as absent.
        """
        hold, shown = self.source.hold, [one for one in wanted if one in self.found]
        try:
            if hold is None or not shown or await hold(self.rule, shown):
                return {}
        except Exception as error:  # noqa: BLE001 - any driver
            self.failure = error
            return dict.fromkeys(shown, AbsenceReason.UNCHECKED)
        self.found.clear()
        return dict.fromkeys(shown, AbsenceReason.LAGGING)

    async def has_lost(self, branch_ids: Iterable[str]) -> bool:
        """Returns whether replication is unlikely to bring these markers. A read asks once."""
        if self._has_lost is None:
            self._has_lost, ask = self.seen.is_primary, self.source.has_lost
            if ask is not None and not self._has_lost:
                with ignore(Exception), suppress():  # tidy: allow swallowing: the read then waits
                    self._has_lost = await ask(self.rule, list(branch_ids)[:MARKERS_PER_CHECK_MAX])
        return self._has_lost

    def gap_without_check(self) -> EvidenceGap:
        """Returns why the connection has said nothing about a write."""
        if isinstance(self.failure, RuntimeError) or not self.rule.trust_connection:
            return EvidenceGap.CANNOT_CHECK
        keeps_failing = self.failure and not self.may_recover
        return EvidenceGap.CHECK_FAILED if keeps_failing else EvidenceGap.UNCONFIRMED

    def _not_committed_here(self, branch_ids: list[str]) -> list[str]:
        if not ((identity := self.seen.identity) and self.rule.trust_connection):
            return branch_ids
        return [one for one in branch_ids if not recent_writes.is_committed(one, identity)]

    def _is_lagging(self, branch_id: str) -> bool:
        """Returns whether a missing marker needs no explanation, because the read has to wait."""
        until_s = self._lagging_until_s.get(branch_id, 0.0)
        return branch_id in self.checkpoints or clock.monotonic() < until_s

    async def _explain(self, missing: Mapping[str, str | None]) -> dict[str, AbsenceReason]:
        """Returns why markers are missing. Leaves out those that the read need not wait for."""
        source, origins = self.source, {one: text or "" for one, text in missing.items()}
        absent = dict(await source.explain(self.rule, origins)) if source.explain else {}
        if len(absent) < len(origins):
            here = await resolved(source.origin()) if source.origin else ""
            absent = {one: _compare(text, here) for one, text in origins.items()} | absent
        expired = horizon.as_digits(int((clock.time() - MARKER_TTL_S_MIN) * 1_000))
        blocking: dict[str, AbsenceReason] = {}
        for branch_id, absence in absent.items():
            # This process may have committed the data on this server without its marker.
            has_data = recent_writes.lacks_marker(branch_id, self.seen.identity)
            if has_data or absence is AbsenceReason.DELETED:
                self.found.add(branch_id)
            elif absence is AbsenceReason.DELETED_OR_FOREIGN:
                self.found.add(branch_id)
                self.seen.foreign.add(branch_id)
            elif missing[branch_id] is None:  # The write may have no marker in this database.
                blocking[branch_id] = AbsenceReason.UNCHECKED
            elif absence is AbsenceReason.FOREIGN:
                self.seen.foreign.add(branch_id)
            elif absence is AbsenceReason.PROBABLY_FOREIGN:
                blocking[branch_id] = absence
            elif horizon.covered([branch_id], expired):  # It may have expired without a horizon.
                blocking[branch_id] = AbsenceReason.UNCLEAR
            else:
                blocking[branch_id] = absence
                if absence is AbsenceReason.LAGGING:
                    self._lagging_until_s[branch_id] = clock.monotonic() + EXPLAINED_S
        return blocking


def _compare(origin: str, here: str) -> AbsenceReason:
    """Returns why a marker is missing, from its origin and the server's (`servers/database`)."""
    if origin and origin == here:
        return AbsenceReason.LAGGING
    is_neighbour = origin and here and origin.partition("/")[0] == here.partition("/")[0]
    return AbsenceReason.FOREIGN if is_neighbour else AbsenceReason.UNCLEAR
