"""Lets a read release a write that will never arrive. `proofs/lost_writes.py` has the rule.

For example, a worker dies within a transaction, and its task is delivered again. The task's request
still lists that write, so the next read misses the marker. After a few seconds, the read asks the
primary, which lacks the marker too, and no longer has the writer's session. The read commits the
marker there, finds it on its own server a moment later, and goes ahead. So do all other readers.

A failover usually loses many writes. So one question covers all reads that wait for the server.
Only the process whose marker was the first counts and logs the loss.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial
from itertools import chain, islice

from rendezvous_raft.base.proofs.lost_writes import (
    LOST,
    RELEASED_AT_ONCE_MAX,
    MissingWrite,
    reporting_once,
)
from rendezvous_raft.base.system import EventCounts, Logger, clock, once
from rendezvous_raft.tracking.backoff import Backoff
from rendezvous_raft.tracking.blocks import suppress
from rendezvous_raft.tracking.call_deadlines import asking_primary
from rendezvous_raft.tracking.checkpoints import checkpoint_queue
from rendezvous_raft.tracking.read_source import RuleSettings, Source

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
_lost = EventCounts(
    "rendezvous_lost_writes", "Writes that never arrived, and were released.", "service"
)


class Releases:
    """Releases the lost writes that the reads of one server meet. One read asks for all."""

    def __init__(self, service: str) -> None:
        self.is_busy = False
        """Whether a read is asking the primary."""
        self.suspects: dict[object, Sequence[MissingWrite]] = {}
        """For each waiting read, the writes that it has missed for a while."""
        self._backoff = Backoff(first_s=AGAIN_S)
        self._tried_s: dict[str, float] = {}
        """When each write was last examined, for `AGAIN_S`."""
        self._released_s: dict[str, float] = {}
        """When each of the suspects was released."""
        self._report = reporting_once(partial(_report, service))

    def due(self, branch_ids: Iterable[str]) -> list[str]:
        """Returns those of the writes that `release` may examine now."""
        if self._backoff.is_active:
            return []
        before_s = clock.monotonic() - AGAIN_S
        return [one for one in branch_ids if self._tried_s.get(one, before_s) <= before_s]

    def released_since(self, since_s: float, branch_ids: Iterable[str]) -> set[str]:
        """Returns those of the writes that any read has released since then."""
        return {one for one in branch_ids if self._released_s.get(one, -math.inf) >= since_s}

    async def release(
        self,
        read: object,
        source: Source,
        rule: RuleSettings,
        lacking_on_primary: Callable[[list[str]], Awaitable[list[str]]],
    ) -> None:
        """Commits the markers of the suspects that are proven lost, those of `read` first.

        `lacking_on_primary` is the cheaper question, which rules out writes that only lag.
        """
        waiting = chain(self.suspects.get(read, ()), *list(self.suspects.values()))
        writes = {one.branch_id: one for one in waiting}
        asked = list(islice(self.due(writes), RELEASED_AT_ONCE_MAX))
        timeout_s, began_s = checkpoint_queue.ANSWER_S + rule.primary_after, clock.monotonic()
        released: Iterable[str] = ()
        self.is_busy = True
        try:
            lacking = [writes[one] for one in await lacking_on_primary(asked)]
            if lacking and source.checkpoint_writer is not None:
                with suppress(), asking_primary(proceeds=True):
                    writer = source.checkpoint_writer()
                    released = await writer.release(rule, lacking, self._report, timeout_s)
        except Exception as error:  # noqa: BLE001 - drivers have no common class of errors
            self._backoff.note_failure(clock.monotonic() - began_s)
            if once.is_first(NOT_RELEASED, rule.service, hourly=True):
                _log.warning(NOT_RELEASED, asked[0], error)
        else:
            self._backoff.note_success()
            now_s = clock.monotonic()
            recent = {one: at_s for one, at_s in self._tried_s.items() if at_s > began_s - AGAIN_S}
            self._tried_s = recent | dict.fromkeys(asked, now_s)
            awaited = {one: at_s for one, at_s in self._released_s.items() if one in writes}
            self._released_s = awaited | dict.fromkeys(released, now_s)
        finally:
            self.is_busy = False


def _report(service: str, branch_id: str) -> None:
    _log.error("%s", LOST.format(branch_id=branch_id))
    _lost.add(service)
