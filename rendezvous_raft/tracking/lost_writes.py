"""Lets a read release a write that will never arrive. `protocol/lost_writes.py` has the rule.

For example, a worker dies within a transaction, and its task is delivered again. The task's request
still lists that write, so the next read misses the marker. After a few seconds, the read asks the
primary, which lacks the marker too, and no longer has the writer's session. The read commits the
marker there, finds it on its own server a moment later, and goes ahead. So do all other readers.

Only the process whose marker was the first counts and logs the loss.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from rendezvous_raft.protocol.lost_writes import RELEASED, RELEASED_AT_ONCE_MAX
from rendezvous_raft.system import Logger, clock, once
from rendezvous_raft.system.counters import optional_counter
from rendezvous_raft.tracking import checkpoints
from rendezvous_raft.tracking.backoff import Backoff
from rendezvous_raft.tracking.blocks import suppress
from rendezvous_raft.tracking.call_deadlines import asking_primary
from rendezvous_raft.tracking.read_source import MissingWrite, RuleSettings, Source

OVERDUE_S_MIN, OVERDUE_S_MAX = 2.0, 3.0
"""A read suspects a loss once its write is as old as its time limit, within these bounds. An
earlier question would load the primary during ordinary lag."""
PATIENCE_S = 1.0
"""How long a read waits first, if it can. An id is also old after a long transaction or a long
queue, although the lag is ordinary."""
AGAIN_S = 1.0
"""How often a process asks whether an open transaction has ended, however many reads wait."""
NOT_RELEASED = (
    "The write %s may be lost, but its readers keep waiting, because its marker cannot be written"
    " to the primary: %s. See `rendezvous monitor release`"
)

_log = Logger(__name__)


class Releases:
    """Releases the lost writes that the reads of one server meet, for one read at a time."""

    def __init__(self) -> None:
        self._is_busy = False
        self._backoff = Backoff(first_s=AGAIN_S)
        self._tried_s: dict[str, float] = {}
        """When each write was last examined, for `AGAIN_S`."""

    def due(self, branch_ids: Iterable[str]) -> list[str]:
        """Returns those of the writes that `release` may examine now."""
        if self._is_busy or self._backoff.is_active:
            return []
        before_s = clock.monotonic() - AGAIN_S
        return [one for one in branch_ids if self._tried_s.get(one, before_s) <= before_s]

    async def release(
        self, source: Source, rule: RuleSettings, writes: Sequence[MissingWrite]
    ) -> bool:
        """Commits the markers of those writes that have ended. Returns whether there was one."""
        if source.checkpoint_writer is None or self._is_busy or not writes:
            return False
        timeout_s, began_s = checkpoints.ANSWER_S + rule.primary_after, clock.monotonic()
        self._is_busy, some = True, writes[:RELEASED_AT_ONCE_MAX]
        try:
            with suppress(), asking_primary(proceeds=True):
                released = await source.checkpoint_writer().release(rule, some, timeout_s)
        except Exception as error:  # noqa: BLE001 - drivers have no common class of errors
            self._backoff.note_failure(clock.monotonic() - began_s)
            if once.is_first(NOT_RELEASED, rule.service, hourly=True):
                _log.warning(NOT_RELEASED, writes[0].branch_id, error)
            return False
        finally:
            self._is_busy = False
        self._backoff.note_success()
        recent = {one: at_s for one, at_s in self._tried_s.items() if at_s > began_s - AGAIN_S}
        self._tried_s = recent | {one.branch_id: clock.monotonic() for one in some}
        for branch_id in released:
            _report(rule.service, branch_id)
        return bool(released)


def _report(service: str, branch_id: str) -> None:
    _log.error("%s", RELEASED.format(branch_id=branch_id))
    if counter := optional_counter(
        "rendezvous_lost_writes", "Writes that never arrived, and were released.", "service"
    ):
        counter.labels(service).inc()
