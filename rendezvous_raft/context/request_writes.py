"""`RequestWrites`: the writes that a request has made, or has learned of from contexts.

The request knows of a write in one or more of these ways:

- A *marker* is stored beside the data, and a reader checks for it on its own connection.
- A *branch* is registered with a cluster. The context lists it as *unacknowledged* until the
  cluster has answered.
- From then on, the *revision* covers the branch. A revision is a version of the cluster's state.
- An *unnamed* write has no known marker, so a reader must ask the cluster about it.

For example, a request with a cluster saves an order. The order's id joins `markers` and
`unacknowledged`. When the cluster answers, the id leaves the latter, and `min_revision` grows.

The invariant is that no write gets lost between these forms. If a context cannot list a write, it
says so, with a placeholder among its branches or with an entry in `Lineage.unnamed`.

A dictionary whose values are None serves as a set that keeps its order.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Iterable, Sequence
from itertools import islice
from typing import Any

from rendezvous_raft.context.handling import Handling, Priority
from rendezvous_raft.context.lineage import ANY_SERVICE, UNREPORTED, Lineage, Marker, service_of
from rendezvous_raft.context.value import (
    FIRST_REVISION,
    LOST,
    REVISION_MAX,
    UNCONFIRMED,
    RendezvousContext,
    foreign_branch,
    is_placeholder,
    too_much,
)
from rendezvous_raft.errors import LimitExceeded
from rendezvous_raft.protocol.call_limits import BRANCHES_PER_REQUEST_MAX

REPLACED_MAX = 16
"""The most replaced markers that a context lists."""
PENDING_MAX = 16
"""The most pieces of unfinished work that a request watches. One of them is enough."""
_UNACKNOWLEDGED_MAX = BRANCHES_PER_REQUEST_MAX
_NO_BRANCHES: frozenset[str] = frozenset()

hurry_hooks: list[Callable[[], None]] = []
"""Call these before you wait for registrations in the background, which may be delayed."""
onlookers: set[object] = set()
"""The objects, such as test servers, that need every write registered. Any turns `defer` off."""


class RequestWrites:
    """The markers, branches and revision of one request in this process. Thread-safe."""

    __slots__ = (
        "_begun", "_callers_open", "_deferred", "_locks", "_markers", "_own", "_registrations",
        "_replaced", "_unnamed", "_unneeded", "_unsent", "_unsure", "changes", "claims",
        "cluster_identity", "exports", "handling", "has_unknown", "has_writes", "is_down", "is_new",
        "is_private", "later", "min_revision", "open", "others_revision", "pending",
        "received_open", "request_id", "summarise", "summarised", "summary", "weak_sessions",
    )  # fmt: skip

    def __init__(  # noqa: PLR0915 - one statement for each field
        self, request_id: str, handling: Handling, *, is_new: bool, is_private: bool = False
    ) -> None:
        self.request_id, self.handling = request_id, handling
        self._locks: dict[int, threading.RLock] = {}
        self.is_new = is_new
        """Whether the request has begun in this process, and so knows all its writes."""
        self.is_private = is_private
        """Whether nobody else can know the id of the request."""
        self.has_writes = False
        """Whether the request may have written since it arrived, here or in a called service."""
        self.has_unknown = False
        """Whether the request has caused, or may still cause, writes that its response cannot name.
        The response then tells the caller or the user's next page to take a checkpoint."""
        self.pending: tuple[Callable[[], object], ...] = ()
        """Each says whether some work of the request may still write. See `note_pending`."""
        self.changes = 0
        """A number that grows whenever the reads of the request may need more than before."""
        self.exports = 0
        """How often the context was taken. If this has grown, a newer marker may have left."""
        self.claims: tuple[str, ...] | None = None
        """The writes that an unverified caller has named (`claims.py`). None: there is none."""
        self.weak_sessions: dict[str | None, Any] | None = None
        """The `WeakSession` of each zone, for queued registrations (`client/queue_budget.py`)."""

        # Markers
        self._markers: dict[str, str] = {}
        """For the id of each marker, its *origin*: the database that took the write."""
        self.later: set[str] | None = None
        """The markers that were written after the latest moment in `ReadNeeds`, if it has one."""
        self._unnamed: dict[str, None] = {}  # `<service>-`, or a sign such as `ANY_SERVICE`
        self._replaced: tuple[str, ...] = ()  # markers that a later marker covers
        self._unneeded: dict[str, None] = {}
        """Markers that the request has dropped while their registration is still in flight."""
        self._unsent: dict[str, None] = {}
        """The markers that the request has named since its context was last taken."""
        self.open: dict[str, None] = {}  # the markers of its open transactions in this process
        self._callers_open: tuple[str, ...] = ()  # markers that a waiting caller has not committed
        self.received_open = False  # whether a received marker may be uncommitted
        self._unsure: tuple[str, ...] = ()  # own markers whose statement may still be running

        # Branches
        self._registrations: dict[str, int] = {}
        """For each unacknowledged branch, the number of calls that may have registered it. The
        branch does not exist only if all of them have definitely failed."""
        self._own: dict[str, None] = {}
        """The unacknowledged branches that this process registers."""
        self._begun: dict[str, None] | None = {}
        """All branches that this process has begun, in order. None: the request knows of more."""
        self._deferred: dict[str, Callable[[], None]] | None = {} if is_private else None
        """The function that registers each marker whose registration is put off until somebody may
        ask the cluster. None: markers are registered at once."""
        self.is_down: Callable[[], bool] | None = None
        """Says whether the registrations of the request get no answer."""
        self.summarise: Callable[[Any, Sequence[str]], str] | None = None
        """Gets a session and branches, and returns a new branch that stands for them."""
        self.summary = ""
        """The branch that stands for others which did not fit into a context."""
        self.summarised = _NO_BRANCHES
        """The branches for which `summary` stands."""

        # The revision
        self.min_revision = 0
        """The highest revision that the request has seen."""
        self.others_revision = 0
        """The highest revision that may cover writes which the markers do not name."""
        self.cluster_identity = ""
        """The cluster to which the revisions belong. Empty: not known."""

    @property
    def lock(self) -> threading.RLock:
        """This process's lock. A thread of the parent may have held the parent's during a fork.

        It is reentrant, because the garbage collector may end an abandoned block under it.
        """
        locks, process_id = self._locks, os.getpid()
        return locks.get(process_id) or locks.setdefault(process_id, threading.RLock())

    @property
    def is_blank(self) -> bool:
        """Whether the request cannot have writes: it has made none, and told nobody its id."""
        has_writes = self.has_writes or self._registrations or self._markers
        return self.is_private and not (has_writes or self._unnamed)

    def note_shared(self) -> None:
        """Notes that others may write for the request, although its context has not left."""
        self.is_private = False
        self.note_change()
        self.register_deferred()

    def note_pending(self, may_write: Callable[[], object]) -> None:
        """Adds work that may write after the response, such as a thread or an ORM's session."""
        self.pending = (*(one for one in self.pending[-PENDING_MAX:] if one()), may_write)

    def note_change(self) -> None:
        """Notes that reads need more, for example because a job has ended."""
        with self.lock:
            self.changes += 1

    # Markers: writes that a reader checks for on its own connection

    @property
    def markers(self) -> dict[str, str]:
        """The origin of each marker that the request names, oldest first."""
        return self._markers.copy()

    @property
    def unnamed(self) -> tuple[str, ...]:
        """The prefixes of the ids of writes that no marker covers. See `Lineage.unnamed`."""
        return tuple(self._unnamed)

    def name_marker(
        self, branch_id: str, origin: str, *, is_registered: bool, is_open: bool = False
    ) -> None:
        """Notes a write whose marker readers can check for.

        The branch counts as unacknowledged even if nobody registers it. So it reaches explicit
        waits, for which a monitor then looks for the marker.
        """
        if self.handling.quiet_s is not None:
            self._note_late_write()
        with self.lock:
            self._markers[branch_id] = origin
            if self.later is not None:
                self.later = {branch_id, *self.later.intersection(self._markers)}
            self.changes += 1
            self._unsent[branch_id] = None
            self._registrations[branch_id] = 1
            self.has_writes = True
            if is_open:
                self.open[branch_id] = None
            if is_registered:
                self._own[branch_id] = None
            if self.is_new and not self.min_revision:
                # With a revision, the reader's own node can answer. Otherwise it asks the leader.
                self.min_revision = FIRST_REVISION

    def note_end_of_write(self, branch_id: str, *, is_sure: bool = True) -> None:
        """Notes that the transaction of a marker is over, so that reads need the marker.

        Unless that `is_sure`, contexts say that the write may still commit.
        """
        with self.lock:
            self.changes += 1
            self.open.pop(branch_id, None)
            if self._unsure or not is_sure:
                others = (one for one in self._unsure if one in self._markers)
                kept = tuple(one for one in others if one != branch_id)
                self._unsure = kept if is_sure else (*kept, branch_id)

    def drop_markers(self, branch_ids: Iterable[str], *, keeps_branches: bool = False) -> None:
        """Forgets markers that a later one covers, or whose write was rolled back.

        Args:
            branch_ids: Their ids. Those that the request does not name are ignored.
            keeps_branches: Whether explicit waits still need them, such as a wait for a tag.
        """
        with self.lock:
            for branch_id in branch_ids:
                self._unsent.pop(branch_id, None)
                if self._deferred:
                    self._deferred.pop(branch_id, None)
                if self._markers.pop(branch_id, None) is not None and not keeps_branches:
                    self._registrations.pop(branch_id, None)
                    if branch_id in self._own:
                        del self._own[branch_id]
                        self._unneeded[branch_id] = None

    def note_replaced(self, branch_ids: Iterable[str]) -> None:
        """Notes markers that others may still name, although the request names a later one."""
        with self.lock:
            self._replaced = (*self._replaced, *branch_ids)[-REPLACED_MAX:]

    def is_unsent(self, branch_id: str) -> bool:
        """Returns whether the request names a marker that no other context can name."""
        return branch_id in self._unsent

    @property
    def callers_open(self) -> tuple[str, ...]:
        """The markers of transactions that stay open until this process has answered the call."""
        return () if self.handling.has_ended else self._callers_open

    @property
    def others_open(self) -> bool:
        """Whether markers may be uncommitted, apart from this process's open transactions."""
        if self.received_open or not self._unsure:
            return self.received_open
        return any(one in self._markers for one in self._unsure)

    # Branches: writes that a cluster knows

    @property
    def unacknowledged(self) -> tuple[str, ...]:
        """Branches whose registration is not confirmed, oldest first.

        The caller is about to name them to a node, so deferred registrations begin.
        """
        self.register_deferred()
        with self.lock:
            return tuple(self._registrations)

    def begin(self, branch_ids: Iterable[str]) -> None:
        """Notes that a call which registers these branches is about to be sent.

        Raises:
            LimitExceeded: The request has too many unacknowledged branches. Nothing was changed.
        """
        branch_ids = tuple(branch_ids)
        if self._deferred is not None:
            self.register_deferred()
        with self.lock:
            registrations, begun = self._registrations, self._begun
            # Skip the branches of markers, which `name_marker` has noted already.
            if self._markers or self._unneeded:
                branch_ids = tuple(
                    one
                    for one in branch_ids
                    if one not in self._markers and one not in self._unneeded
                )
            # A registration with an unknown outcome stays until a retry or a wait confirms it, so
            # the number needs a limit.
            if len(registrations) + len(branch_ids) > _UNACKNOWLEDGED_MAX:
                new = set(branch_ids).difference(registrations)
                if new and (count := len(registrations) + len(new)) > _UNACKNOWLEDGED_MAX:
                    raise too_much("branches_per_request_max", count, _UNACKNOWLEDGED_MAX)
            for branch_id in branch_ids:
                if branch_id not in registrations:
                    self._own[branch_id] = None
                registrations[branch_id] = registrations.get(branch_id, 0) + 1
                self._unnamed[service_of(branch_id)] = None
                if begun is not None:
                    begun[branch_id] = None
            self.changes += len(branch_ids)
            # This bounds the memory. Without `_begun`, `begun_here` no longer claims to know all.
            if begun is not None and len(begun) > _UNACKNOWLEDGED_MAX:
                self._begun = None
            self.has_writes = True
            if self.is_new and not self.min_revision:
                # With a revision, the reader's own node can answer. Otherwise it asks the leader.
                self.min_revision = FIRST_REVISION

    def begin_write(self, branch_id: str) -> None:
        """Calls `begin` for a write that must not fail. Past the limit, it notes `UNCONFIRMED`."""
        if self.handling.quiet_s is not None and branch_id not in self._markers:
            self._note_late_write()
        self.register_deferred()  # It calls the client, so it must run outside the lock.
        with self.lock:
            try:
                self.begin([branch_id])
            except LimitExceeded:
                self._registrations[UNCONFIRMED] = 1
                self._unnamed[ANY_SERVICE] = None
                self._begun = None

    def acknowledge(
        self, branch_ids: Iterable[str], *, revision: int, cluster_identity: str = ""
    ) -> None:
        """Notes that the branches are registered as of `revision`.

        If another cluster than that of the context has registered them, waits in the context's own
        cluster never end.
        """
        # Both changes need one lock. A context taken in between would have neither the branch nor
        # the revision that covers it.
        with self.lock:
            before, are_own_markers = self.others_revision, True
            is_same_cluster = self._fold(revision, cluster_identity)
            for branch_id in branch_ids:
                # `_unneeded` has the markers that were dropped during their registration. Its
                # values are None, so False means that the branch was not among them.
                was_dropped = self._unneeded.pop(branch_id, False) is None
                are_own_markers &= was_dropped or (
                    branch_id in self._markers and branch_id in self._own
                )
                self._registrations.pop(branch_id, None)
                self._own.pop(branch_id, None)
            if are_own_markers:  # Then the new revision covers no write that the markers lack.
                self.others_revision = before
            if not is_same_cluster:
                self._registrations.setdefault(foreign_branch(cluster_identity), 1)

    def withdraw(self, branch_ids: Iterable[str]) -> None:
        """Notes that a call definitely did not register its branches.

        A branch stays if another call may have registered it.
        """
        with self.lock:
            registrations = self._registrations
            for branch_id in branch_ids:
                if branch_id in self._markers:
                    continue  # The marker's write exists, even without a registration.
                if registrations.get(branch_id, 0) > 1:
                    registrations[branch_id] -= 1
                else:
                    registrations.pop(branch_id, None)
                    self._own.pop(branch_id, None)

    def note_unregistered(self, branch_id: str) -> None:
        """Notes that this process has given up the registration of a branch."""
        with self.lock:
            self._unneeded.pop(branch_id, None)
            if branch_id in self._markers:
                self._own.pop(branch_id, None)

    def begun_here(self, first: int = 0) -> list[str] | None:
        """Returns the branches that this process has begun, from a position on.

        Returns None if the request began elsewhere, or has learned of the writes of others.
        """
        with self.lock:
            if not self.is_new or self._begun is None:
                return None
            return list(islice(self._begun, first, None))

    @property
    def is_registering(self) -> bool:
        """Whether a registration that this process has begun is not confirmed.

        The caller is about to wait for that, so deferred registrations begin.
        """
        self.register_deferred()
        return bool(self._own)

    def defer(self, branch_id: str, register: Callable[[], None]) -> bool:
        """Puts the registration of a marker off until somebody may ask a cluster for the request.

        That is when its context is taken, or when this process names the request to a node. A
        marker that the request drops before that is never registered.

        Returns:
            False if somebody may ask already. The caller must then register the marker itself.
        """
        with self.lock:
            if self._deferred is None or onlookers:
                return False
            self._deferred[branch_id] = register
            self._own.pop(branch_id, None)
            return True

    def register_deferred(self) -> None:
        """Starts the registrations that `defer` has put off, and defers no others. Never blocks."""
        if self._deferred is None:
            return
        with self.lock:
            deferred, self._deferred = self._deferred, None
            if not deferred:
                return
            self._own.update(dict.fromkeys(deferred))
        for register in deferred.values():
            register()

    @property
    def is_cluster_down(self) -> bool:
        """Whether a wait for its registrations would be in vain."""
        return self.is_down is not None and self.is_down()

    @property
    def is_summarised(self) -> bool:
        """Whether a summary has left in place of branches that are still not confirmed."""
        with self.lock:
            return not self.summarised.isdisjoint(self._registrations)

    # The revision

    def fold(self, revision: int, cluster_identity: str = "") -> None:
        """Raises the revision of the request.

        A lower revision has no effect, nor has one of another cluster. An empty `cluster_identity`
        means that the cluster is not known.
        """
        with self.lock:
            self._fold(revision, cluster_identity)

    def forget_revision(self) -> None:
        """Makes waits ask the leader, because others have written without returning a context."""
        with self.lock:
            self.min_revision, self.is_new, self.has_writes = 0, False, True
            self._unnamed[UNREPORTED] = None
            self.changes += 1

    # Contexts that arrive and leave

    def start_from(self, context: RendezvousContext, *, is_call: bool) -> None:
        """Takes over the context with which the request has arrived.

        The sender of a call waits for the response, and so keeps its transactions open.
        """
        self.min_revision = self.others_revision = context.min_revision
        self.cluster_identity = context.cluster_identity
        self._registrations = dict.fromkeys(context.unacknowledged, 1)
        self._learn_markers(context)
        if is_call and context.lineage and context.lineage.uncommitted:
            self._callers_open = context.lineage.uncommitted

    def learn(self, answer: RendezvousContext) -> None:
        """Adds what another service has written, as the context in its response says."""
        branch_ids = answer.unacknowledged
        with self.lock:
            self.has_writes = True
            self._begun = None
            self._learn_markers(answer)
            self.changes += 1
            if not self._fold(answer.min_revision, answer.cluster_identity):
                branch_ids += (foreign_branch(answer.cluster_identity),)
            registrations = self._registrations
            if branch_ids and len(registrations) + len(branch_ids) > _UNACKNOWLEDGED_MAX:
                branch_ids = (UNCONFIRMED,)
            for branch_id in branch_ids:
                registrations.setdefault(branch_id, 1)

    def note_loss(self, *, in_response: bool) -> None:
        """Notes that a context of the request was lost, so that no wait of it is granted."""
        with self.lock:
            self.has_writes |= in_response
            self._registrations[LOST] = 1
            self.changes += 1
            self._unnamed[ANY_SERVICE] = None
            self._begun = None

    def export(
        self,
        zone: str | None,
        earlier: Sequence[Marker] = (),
        requests: tuple[str, ...] = (),
        *,
        earlier_open: bool = False,
        is_fresh: bool = False,
        priority: Priority | None = None,
    ) -> RendezvousContext:
        """Returns a context with these writes, and notes that they have left.

        Args:
            zone: The zone of the session that sends the context.
            earlier: The markers of the user's earlier requests, from a cookie.
            requests: Those requests, in the form of `Lineage.earlier_requests`.
            earlier_open: Whether one of those markers may be uncommitted.
            is_fresh: Whether the context leaves a `fresh()` block, so its receiver is fresh too.
            priority: That of the receiver's checkpoint. None: the context is complete.
        """
        with self.lock:
            self.exports += 1
            self.changes += 1
            self._unsent.clear()
            lineage = None
            # Code that no request bounds may have learned of a write at any time.
            later = None if is_fresh or self.handling.quiet_s == 0 else self.later
            has_lists = self._markers or earlier or requests or self.claims
            if has_lists or priority is not None or self._would_mislead_readers():
                is_open = self.open or earlier_open or self.others_open
                lineage = Lineage(
                    tuple(self._markers.items()),
                    tuple(self._unnamed),
                    tuple(earlier),
                    self._replaced,
                    (*self.callers_open, *self.open) if is_open else None,
                    requests,
                    claims=self.claims or (),
                    needs_checkpoint=priority is not None,
                    are_markers_later=priority is not None
                    and bool(later and later.issuperset(self._markers)),
                    priority=None if priority is Priority.FIRM else priority,
                    caller=self.handling.caller,
                )
            return RendezvousContext(
                self.request_id,
                zone,
                self.min_revision,
                tuple(self._registrations),
                self.cluster_identity,
                lineage,
            )

    def _fold(self, revision: int, cluster_identity: str) -> bool:
        """Raises the revisions. Ignores a revision of another cluster, and then returns False."""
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

    def _learn_markers(self, context: RendezvousContext) -> None:
        """Adds the markers of a received context, and notes the writes that it does not name."""
        lineage = context.lineage
        if lineage is None:
            if context.min_revision > FIRST_REVISION:  # The revision may cover any write.
                self._unnamed[ANY_SERVICE] = None
        else:
            self._markers.update(lineage.markers)
            self.received_open |= lineage.uncommitted is not None
            if lineage.unnamed:
                self._unnamed.update(dict.fromkeys(lineage.unnamed))
            if lineage.claims:
                self.claims = tuple(dict.fromkeys((*(self.claims or ()), *lineage.claims)))
            if lineage.replaced:
                self.drop_markers(lineage.replaced)
                new = (one for one in lineage.replaced if one not in self._replaced)
                self._replaced = (*self._replaced, *new)[-REPLACED_MAX:]
        # A branch without a marker is an unnamed write. A *placeholder*, such as `LOST`, stands for
        # branches whose ids the context lacks.
        for branch_id in context.unacknowledged:
            if branch_id in self._markers:
                continue
            if not is_placeholder(branch_id):
                self._unnamed[service_of(branch_id)] = None
            elif lineage is None:  # A lineage would name the writes behind the placeholder.
                self._unnamed[ANY_SERVICE] = None

    def _would_mislead_readers(self) -> bool:
        """Returns whether a context without a lineage would say too much or too little.

        Without a lineage, a reader assumes writes of any service if the revision is above the
        first. Otherwise it assumes only the writes among the unacknowledged branches.
        """
        if UNREPORTED in self._unnamed:
            return True
        if self.min_revision > FIRST_REVISION:
            return not self._unnamed
        return ANY_SERVICE in self._unnamed and not self._registrations

    def _note_late_write(self) -> None:
        from rendezvous_raft.context import late  # noqa: PLC0415 - the SDK rarely needs it

        late.note_write(self.request_id, self.handling, is_announced=self.has_unknown)
