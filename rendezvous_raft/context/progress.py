"""The fields of a request in this process, and how they correspond to those of a context."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Sequence
from typing import Any

from rendezvous_raft.context.lineage import (
    ANY_SERVICE,
    CUT_OFF,
    UNREPORTED,
    Lineage,
    Marker,
    service_of,
)
from rendezvous_raft.context.value import (
    FIRST_REVISION,
    LOST,
    REVISION_MAX,
    RendezvousContext,
    is_placeholder,
)
from rendezvous_raft.system import clock

REPLACED_MAX = 16
"""Replaced markers that a context lists."""
_NO_BRANCHES: frozenset[str] = frozenset()


class Progress:
    """What this process knows about a request. The lock protects the fields."""

    __slots__ = (
        "__weakref__",
        "began_s",
        "begun",
        "callers_open",
        "changes",
        "cluster_identity",
        "deferred",
        "earlier",
        "exports",
        "has_ended",
        "has_writes",
        "is_damaged",
        "is_down",
        "is_new",
        "is_private",
        "lock",
        "lost_s",
        "markers",
        "min_revision",
        "open",
        "others_open",
        "others_revision",
        "own",
        "owner",
        "paths",
        "proceeds",
        "reads",
        "registrations",
        "replaced",
        "summarise",
        "summarised",
        "summary",
        "task",
        "unnamed",
        "unneeded",
        "unsent",
        "weak_sessions",
    )

    def __init__(self, *, is_new: bool) -> None:
        # Reentrant: the garbage collector may end an abandoned block while this thread has it.
        self.lock = threading.RLock()
        self.min_revision = 0
        self.cluster_identity = ""
        self.registrations: dict[str, int] = {}
        """For each unacknowledged branch, the number of calls that may have registered it. The
        branch does not exist only if all of them have definitely failed."""
        self.is_new = is_new
        """Whether the request begins here, so that the context names all of its writes."""
        self.is_private = False
        """Whether nobody else can know the id of the request."""
        self.deferred: dict[str, Callable[[], None]] | None = None
        """What registers each marker, as long as nobody can ask a cluster. See `Session.defer`."""
        self.has_writes = self.has_ended = False
        self.begun: dict[str, None] | None = {}
        """All branches that this process has begun, in order. None: the request knows of more."""
        self.own: dict[str, None] = {}
        """The unacknowledged branches that this process registers."""
        self.earlier: Any = None
        self.summarise: Callable[[Any, Sequence[str]], str] | None = None
        self.summary = ""
        """The latest branch that stands for others. See `client/_summary.py`."""
        self.summarised = _NO_BRANCHES
        """The branches for which it stands."""
        self.markers: dict[str, str] = {}
        """The origin of each marker that the request names. See `Lineage`."""
        self.unnamed: dict[str, None] = {}
        self.replaced: tuple[str, ...] = ()
        self.unneeded: dict[str, None] = {}
        """Markers that the request has dropped while their registration is still in flight."""
        self.unsent: dict[str, None] = {}
        """The markers that the request has named since its context was last taken."""
        self.open: dict[str, None] = {}
        """The markers of the request's open transactions in this process."""
        self.callers_open: tuple[str, ...] = ()
        self.others_open = False
        self.is_down: Callable[[], bool] | None = None
        self.others_revision = 0
        """The highest revision that did not come from the registration of its own markers."""
        self.exports = self.changes = 0
        self.proceeds = False
        self.paths: tuple[str, ...] = ()
        self.task = ""
        self.began_s = clock.monotonic()
        self.lost_s: float | None = None
        """When the request last received a context that was full or unreadable."""
        self.is_damaged = False
        self.reads: Any = None
        self.owner: Callable[[], Any] | None = None
        """A weak reference to the `CallOwner` of its HTTP request, for nested applications."""
        self.weak_sessions: dict[str | None, Any] | None = None
        """What stands for each zone in the queues of the background. See
        `client/queue_budget.py`."""

    def fold(self, revision: int, cluster_identity: str) -> bool:
        """Returns False if the revision belongs to another cluster than the context."""
        if not self.cluster_identity:
            self.cluster_identity = cluster_identity
        elif cluster_identity not in ("", self.cluster_identity):
            return False
        # Every answer passes here, and `min` and `max` are slow in Python 3.11.
        if revision > REVISION_MAX:  # noqa: PLR1730
            revision = REVISION_MAX
        if revision > self.min_revision:  # noqa: PLR1730
            self.min_revision = revision
        if revision > self.others_revision:  # noqa: PLR1730
            self.others_revision = revision
        return True

    def drop_markers(self, branch_ids: Iterable[str], *, keeps_branches: bool = False) -> None:
        """See `Session.drop_markers`."""
        with self.lock:
            for branch_id in branch_ids:
                self.unsent.pop(branch_id, None)
                if self.deferred:
                    self.deferred.pop(branch_id, None)
                if self.markers.pop(branch_id, None) is not None and not keeps_branches:
                    self.registrations.pop(branch_id, None)
                    if self.own.pop(branch_id, False) is None:
                        self.unneeded[branch_id] = None

    def learn_markers(self, context: RendezvousContext) -> None:
        """Adds the markers of a received context, and notes the writes that it does not name."""
        lineage = context.lineage
        if LOST in context.unacknowledged or (lineage and lineage.is_damaged):
            self.lost_s, self.is_damaged = clock.monotonic(), True
        elif lineage and CUT_OFF in lineage.unnamed:
            self.lost_s = clock.monotonic()
        if lineage is None:
            if context.min_revision > FIRST_REVISION:
                self.unnamed[ANY_SERVICE] = None
        else:
            self.markers.update(lineage.markers)
            if lineage.uncommitted is not None:
                self.others_open = True
            if lineage.unnamed:
                self.unnamed.update(dict.fromkeys(lineage.unnamed))
            if lineage.replaced:
                self.drop_markers(lineage.replaced)
                new = (one for one in lineage.replaced if one not in self.replaced)
                self.replaced = (*self.replaced, *new)[-REPLACED_MAX:]
        for branch_id in context.unacknowledged:
            if branch_id in self.markers:
                continue
            if not is_placeholder(branch_id):
                self.unnamed[service_of(branch_id)] = None
            elif lineage is None:  # a lineage covers what a placeholder stands for
                self.unnamed[ANY_SERVICE] = None

    def lineage(
        self, earlier: Sequence[Marker], requests: tuple[str, ...], *, others_open: bool
    ) -> Lineage | None:
        """Returns None where readers would conclude the same from the other fields."""
        has_only_read = self.min_revision > FIRST_REVISION and not self.unnamed
        has_no_sign = self.min_revision <= FIRST_REVISION and not self.registrations
        is_hidden = UNREPORTED in self.unnamed or (has_no_sign and ANY_SERVICE in self.unnamed)
        if not (self.markers or earlier or requests or has_only_read or is_hidden):
            return None
        markers = tuple(self.markers.items())
        callers_open = () if self.has_ended else self.callers_open
        uncommitted = (*callers_open, *self.open) if self.open or others_open else None
        return Lineage(
            markers,
            tuple(self.unnamed),
            tuple(earlier),
            self.replaced,
            uncommitted,
            requests,
        )
