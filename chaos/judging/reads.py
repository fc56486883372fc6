"""Judges the reads of an application by the data that they found.

Nothing here trusts the cluster or a monitor. These are the violations:

- stale read: a wait was granted, and the datastore of the reader did not have the data;
- lost: the data of an acknowledged write is missing at the end;
- duplicated: a datastore has the data of one write twice;
- false failure: a datastore has the data of a write that was refused;
- stuck wait: at the end the data is there, but the wait for it is not granted.

A *final* read comes after all faults have ended. `copies` is how often a read has found its data.

A datastore with asynchronous replication loses its latest writes in a failover. These do not count
as lost, but no wait for them may be granted.
"""

from __future__ import annotations

from collections.abc import Sequence

from chaos.judging.ledger import Violations
from chaos.judging.waits import utc
from chaos.running.history import WEBSITE, Event, Outcome, Read, Written

FAILOVER_LOSS_S = 30.0
"""A failover may lose writes that were acknowledged this long before it. No replica lags more."""


class Reads:
    """Judges each read of a history, and counts those that could have been wrong.

    `failovers` has the start and end of each fault in which a datastore may lose writes.
    `wall_offset_s` is the wall clock minus the monotonic clock. `of_website` chooses between the
    writes of that workload and all others.
    """

    def __init__(
        self,
        events: Sequence[Event],
        failovers: Sequence[tuple[float, float]],
        wall_offset_s: float,
        *,
        of_website: bool = False,
    ) -> None:
        writes = (e for e in events if isinstance(e, Written))
        self._writes = {(e.store, e.key): e for e in writes if (e.store == WEBSITE) == of_website}
        self._arrived = {(e.store, e.key) for e in events if isinstance(e, Read) and e.copies}
        self._failovers = failovers
        self._offset_s = wall_offset_s
        self.violations = Violations()
        self.unread = {k for k, w in self._writes.items() if w.outcome is Outcome.ACKNOWLEDGED}
        """The acknowledged writes without a final read."""
        self.granted = 0
        """Number of reads under load that followed a granted wait for data that was written."""
        self.acknowledged = 0
        """Number of final reads of acknowledged writes."""
        self.arrived = 0
        """Number of final reads that found their data."""
        self.lost_in_failover = 0

    def judge(self, read: Read) -> None:
        """Counts a read and its violations. Raises `KeyError` if its write is not recorded."""
        name = read.store, read.key
        write = self._writes[name]
        acknowledged = write.outcome is Outcome.ACKNOWLEDGED
        # A wait for a write that never happened may be granted.
        if read.granted and (acknowledged or name in self._arrived):
            self.granted += not read.final
            if not read.copies:
                self._add("stale read", read, "the wait was granted, but the data was missing")
        if read.copies > 1:
            self._add("duplicated", read, f"the data was there {read.copies} times")
        if read.copies and write.outcome is Outcome.FAILED:
            self._add("false failure", read, "the write was refused, but the data was there")
        if not read.final:
            return
        self.unread.discard(name)
        self.acknowledged += acknowledged
        if read.copies:
            self.arrived += 1
            if not read.granted:
                self._add("stuck wait", read, "the data was there, but the wait was not granted")
        elif acknowledged:
            if self._may_be_lost_in_failover(write):
                self.lost_in_failover += 1
            else:
                self._add("lost", read, "the write was acknowledged, but the data was missing")

    def _may_be_lost_in_failover(self, write: Written) -> bool:
        return any(
            began_s - FAILOVER_LOSS_S <= write.at_s and write.called_s <= ended_s
            for began_s, ended_s in self._failovers
        )

    def _add(self, kind: str, read: Read, reason: str) -> None:
        written, called, ended = (
            utc(at_s + self._offset_s)
            for at_s in (self._writes[read.store, read.key].called_s, read.called_s, read.at_s)
        )
        self.violations.add(
            kind,
            f"{read.key} in {read.store} of {read.region}: {reason}; write at {written}, wait at "
            f"{called}, read at {ended}" + (f" ({read.detail})" if read.detail else ""),
        )
