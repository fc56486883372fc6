"""The session of code that belongs to no request, such as a script or a scheduler.

A `Session` is what a process knows about one request, above all its markers.
`instrument/outside_requests.py` gives code without a request a `ScriptSession`. Such code can run
for weeks, so its session must neither grow nor keep an error forever:

- The session holds only markers. They expire, and their number is limited.
- If the limit has dropped a marker, or a response may have omitted one, the session's contexts say
  that they are incomplete. Their receivers then wait for a *checkpoint*, a new marker on the
  primary that stands for all earlier commits.
- The session never talks to a cluster, like a standalone process.
- Each context that it sends begins a new request, so the receivers do not wait for each other.
- Its reads may need anybody's writes, and never fail. Each replica read waits for a checkpoint, or
  increments `rendezvous_reads_without_evidence_total`.

For example, a nightly job saves an invoice and sends a task. The task gets a new request id and the
invoice's marker, so its worker waits for the invoice. Ten minutes later, the marker expires.
"""

from __future__ import annotations

import math
import os
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from itertools import islice

from rendezvous_raft.client.evidence import Reason
from rendezvous_raft.context import FIRST_REVISION, UNCONFIRMED, RendezvousContext, Session
from rendezvous_raft.context.lineage import ANY_SERVICE, CUT_OFF, UNREPORTED, Lineage
from rendezvous_raft.system import clock
from rendezvous_raft.tracking.read_source import MARKERS_PER_CHECK_MAX
from rendezvous_raft.tracking.script_budget import ScriptBudget

LIFETIME_S = 600.0
"""How long a session keeps a marker at least. Markers must expire, because a write that a failover
has lost would otherwise delay the script's reads forever."""
SWEEP_S = 10.0
"""How often a session drops expired markers. Otherwise each call would visit all markers."""


@dataclass(slots=True)
class _LostResponse:
    """When a response last omitted writes. A session shares this with its `fresh()` blocks."""

    at_s: float = -math.inf


class ScriptSession(Session):
    """Lets code outside of a request see its own writes, and pass them on.

    Args:
        new_id: Returns the id of a new request.
        markers: The branch ids that the code inherits, each with the id of its database.
        serves_others: Returns whether the code may work for requests that it does not know.
        has_served: Returns whether its process is known to have taken a call or a message.
    """

    is_lasting = True
    """Marks a script session. The name is part of the public interface of `Session`."""
    unprotected = Reason.NO_REQUEST
    """The reason under which the metric counts this session's unprotected reads."""

    def __init__(
        self,
        new_id: Callable[[], str],
        markers: Mapping[str, str],
        serves_others: Callable[[], bool],
        has_served: Callable[[], bool] = lambda: True,
    ) -> None:
        super().__init__(RendezvousContext(new_id()), is_new=True)
        # Nobody else knows this session's id (`is_private`), and its reads fail open (`proceeds`).
        self._progress.is_private = self.proceeds = True
        self._progress.process_id = os.getpid()
        self._new_id, self._serves_others, self._has_served = new_id, serves_others, has_served
        self._budgets: dict[str, ScriptBudget] = {}
        self._lost_response = _LostResponse()
        self._expiries_s: dict[str, float] = {}
        self._sweep_s = -math.inf
        self.inherit(markers)

    @property
    def budgets(self) -> dict[str, ScriptBudget]:
        """The budget for checkpoints, by replica."""
        self._notice_fork()
        return self._budgets

    @budgets.setter
    def budgets(self, shared: dict[str, ScriptBudget]) -> None:
        self._budgets = shared

    @property
    def is_script(self) -> bool:
        """Whether this is a script, and not a server that may handle unrecognized requests."""
        return not self._serves_others()

    @property
    def is_starting(self) -> bool:
        """Whether reads are startup reads: outside `fresh()`, and before the first request."""
        return self.fresh_block is None and not self._has_served()

    @property
    def markers(self) -> dict[str, str]:
        """The origin of each marker, oldest first."""
        self._notice_fork()
        return super().markers

    @property
    def context(self) -> RendezvousContext:
        """The context of a new request, which follows the writes so far."""
        self._notice_fork()
        own = self.context_for_cookie()
        unacknowledged, lineage = own.unacknowledged, own.lineage
        if self.lacks_markers:
            # These placeholders say that ids are missing, both to a node and to a marker check.
            unacknowledged = (UNCONFIRMED,)
            lineage = replace(lineage or Lineage(), unnamed=(CUT_OFF,))
        if self.lacks_response:
            # As after a full cookie, the receiver takes a checkpoint, and none of its reads fails.
            # `learn` ignores this field, so a response that repeats it does not prolong the loss.
            lineage = replace(lineage or Lineage(), earlier_requests=(CUT_OFF,))
        revision = FIRST_REVISION if lineage else 0
        return RendezvousContext(self._new_id(), None, revision, unacknowledged, "", lineage)

    @property
    def lacks_markers(self) -> bool:
        """Whether the size limit has dropped a marker that would not have expired yet."""
        lost_s = self._progress.lost_s
        return lost_s is not None and clock.monotonic() < lost_s + LIFETIME_S

    @property
    def lacks_response(self) -> bool:
        """Whether a response may have omitted a marker that would not have expired yet."""
        return clock.monotonic() < self._lost_response.at_s + LIFETIME_S

    def note_uncommitted(self) -> None:
        """Notes that an inherited marker may belong to another process's open transaction."""
        self._progress.others_open = True

    def note_overflow(self) -> None:
        """Notes that a size limit has dropped a marker, here or in the parent process."""
        self._progress.lost_s = clock.monotonic()

    def repair_since_s(self, prefix: str) -> None:
        """Returns None, because `startup_reads.py` chooses the checkpoints for this session."""

    def swept(self) -> ScriptSession:
        """Returns this session, without the markers that have expired."""
        if (now_s := clock.monotonic()) >= self._sweep_s:
            self._sweep_s, progress = now_s + SWEEP_S, self._progress
            with progress.lock:
                self._expiries_s = expiries_s = {
                    one: self._expiries_s.get(one, now_s + LIFETIME_S)
                    for one in self.markers
                    if one not in progress.open
                }
                self.drop_markers(one for one in expiries_s if expiries_s[one] <= now_s)
                progress.others_open &= bool(progress.markers)
        return self

    def inherit(self, markers: Mapping[str, str]) -> None:
        """Adds the markers of a parent process, a request or a response."""
        for branch_id, origin in markers.items():
            self.name_marker(branch_id, origin, is_registered=False)

    def name_marker(
        self, branch_id: str, origin: str, *, is_registered: bool, is_open: bool = False
    ) -> None:
        """Adds a marker. Drops the oldest one if a single check could not cover them all."""
        self._notice_fork()
        with self._progress.lock:
            super().name_marker(branch_id, origin, is_registered=is_registered, is_open=is_open)
            if len(self._progress.markers) > MARKERS_PER_CHECK_MAX:
                self.drop_markers(list(islice(self._progress.markers, 1)))
                self.note_overflow()

    def learn(self, answer: RendezvousContext) -> None:
        """Adds the markers in a response or a result, whichever request it belongs to."""
        other = Session(answer)
        self.inherit(other.markers)
        self.drop_markers((answer.lineage or Lineage()).replaced)
        self._progress.others_open |= other.others_open
        if not {ANY_SERVICE, CUT_OFF, UNREPORTED}.isdisjoint(other.unnamed):
            self.note_loss(in_response=True)

    def note_loss(self, *, in_response: bool = False, may_repair: bool = True) -> None:
        """Makes later reads, tasks and calls cover the writes that a response has omitted."""
        del may_repair  # A checkpoint is the only way for such code to cover those writes.
        if in_response:
            self._lost_response.at_s = now_s = clock.monotonic()
            if self.fresh_block is not None:  # The block's checkpoint is older than those writes.
                self.fresh_block.began_s = now_s
                self.note_change()

    def end(self) -> None:
        """Does nothing: the session ends with its process or thread."""

    def _notice_fork(self) -> None:
        """In a forked child, drops the parent's open transactions and budgets, once."""
        progress = self._progress
        if progress.process_id != os.getpid():
            with progress.lock:
                if progress.process_id != os.getpid():
                    self.drop_markers(list(progress.open))
                    progress.open.clear()
                    self._budgets.clear()
                    progress.process_id = os.getpid()


def committed_markers(sessions: Iterable[Session]) -> dict[str, str]:
    """Returns the markers of sessions, without those of their open transactions. Takes no lock."""
    return {
        branch_id: origin
        for session in sessions
        for branch_id, origin in session.markers.items()
        if branch_id not in session._progress.open  # noqa: SLF001 - a base class of this module
    }
