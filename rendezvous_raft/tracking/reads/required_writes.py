"""Says which writes of one request a read must see.

The request's context names the markers of the writes that its sender knew of. A standalone process
has only that list. With a cluster, a node adds the writes that the context lacks, and the monitors
confirm the writes that the reader cannot check for itself.

For example, a service calls A and B in parallel. A writes, and then B reads. B's context cannot
name that write, so B asks its node for the request's branches, and checks for A's marker too.

A context can say that its request has *unnamed* writes, for which it lists no marker. The
invariant: if neither a node nor a checkpoint covers those writes, `RequiredWrites.uncertainty`
returns an error. The read, for which `requirements.py` builds these objects, then has no
*evidence*: no proof that the server has the writes.

Further terms:

- A *checkpoint* is a marker without data on the primary. A replica that shows a checkpoint has all
  earlier commits.
- A marker's *origin* identifies the database that took the write.
- A *revision* is a version of the cluster's state.
- A `Session` is what this process knows about one request. Among its unacknowledged branches,
  `LOST` stands for an unreadable context, and `UNCONFIRMED` for ids that did not fit.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from copy import copy
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any

from rendezvous_raft.base.system import clock
from rendezvous_raft.client.evidence import Reason, reason_of
from rendezvous_raft.context import FIRST_REVISION, LOST, UNCONFIRMED, Session, use_session
from rendezvous_raft.context.lineage import ANY_SERVICE, CUT_OFF, UNREPORTED
from rendezvous_raft.context.value import is_placeholder
from rendezvous_raft.errors import (
    DeadlineExceeded,
    InvalidArgument,
    RendezvousError,
    RequestExpired,
    RequestNotFound,
    Unavailable,
    UnknownName,
    VisibilityUnknown,
)
from rendezvous_raft.protocol.call_limits import REQUIRED_BRANCHES_MAX
from rendezvous_raft.protocol.ids import branch_prefix
from rendezvous_raft.protocol.markers import BESIDE, COUNTED, WITHDRAWN
from rendezvous_raft.tracking.backoff import Backoff
from rendezvous_raft.tracking.call_deadlines import end_of_wait_s, within_deadline
from rendezvous_raft.tracking.checkpoints.checkpoint_queue import Checkpoint, CheckpointQueue
from rendezvous_raft.tracking.checkpoints.required_checkpoints import CheckpointCause
from rendezvous_raft.tracking.checkpoints.ticket import Ticket
from rendezvous_raft.tracking.cluster_outages import ANSWER_S, NO_ANSWER, ClusterOutages
from rendezvous_raft.tracking.gaps import EvidenceGap
from rendezvous_raft.tracking.primary_liveness import run_until
from rendezvous_raft.tracking.read_source import (
    AbsenceReason,
    NoCheckpoint,
    RuleSettings,
    Source,
)
from rendezvous_raft.tracking.reads.known_origins import KnownOrigins
from rendezvous_raft.tracking.reads.waits import WaitBeforeRead, accepting_absence
from rendezvous_raft.tracking.sync_async import resolved
from rendezvous_raft.tracking.writes.write import recent_writes
from rendezvous_raft.types import Verdict

if TYPE_CHECKING:
    from rendezvous_raft.client import AsyncClient, Client
    from rendezvous_raft.client.descriptions import BranchDescription

POLL_TIMEOUT_S = 0.001
"""The timeout of a wait that only asks for the state. With a longer timeout, a read whose server
has the writes would stall until the monitors report them."""
ASK_AGAIN_S = 0.25
"""How often a blocked read asks the node again. The write may have been rolled back, and the read
would otherwise wait for it until its timeout."""


@dataclass(slots=True)
class NodeAnswer:
    """What a node has said about the branches of one service in one request."""

    revision: int = 0
    unacknowledged: frozenset[str] = frozenset()
    """The unacknowledged branches of the context at that time, other than its markers."""
    markers: dict[str, str] = field(default_factory=dict)
    """The origin of each write whose marker is in the same database as its data, by branch id."""
    others: dict[str, bool] = field(default_factory=dict)
    """For each other branch, such as one from an SDK call, whether a monitor closes the branch."""
    closed: set[str] = field(default_factory=set)
    """The branches that block no wait."""
    ended: set[str] = field(default_factory=set)
    """Those of them that somebody has closed in this region, so that their writes are over."""
    withdrawn: set[str] = field(default_factory=set)
    """The branches whose writes were rolled back."""
    needs_wait: bool = False
    """Whether the cluster has dropped the request, so that only a wait can tell what is missing."""


@dataclass(slots=True)
class NodeAnswers:
    """What the reads of a request remember of the cluster."""

    answers: dict[tuple[object, str], NodeAnswer] = field(default_factory=dict)
    """By request and service."""
    outage: RendezvousError | None = None
    """The error of a call that has used up its time. Later reads get this error without waiting.
    It is a copy that nobody raises: a traceback would tie the application's objects to the session.
    """
    backoff: Backoff = field(default_factory=Backoff)
    """While this back-off is active, reads get the error in `outage` without calling a node."""


class ClusterAccess:
    """A client of the cluster, and what all reads that use the client remember."""

    def __init__(self, client: Client | AsyncClient, *, is_async: bool) -> None:
        self.client: Any = client
        self.is_async = is_async
        self.outage = ClusterOutages()
        self.known_services: set[str] = set()
        """The service names that a node has accepted. Only a wait reports a mistyped name."""


class RequiredWrites:
    """The writes of one request that one read needs.

    Args:
        session: The current request, or an earlier one whose writes the current request needs too.
        rule: The rule of the read.
        cluster: The access to the cluster, or None in a standalone process.
        node_answers: What nodes have told the current request.
    """

    cause: CheckpointCause | None = None
    """Why the read needs a checkpoint, if that stands for these writes."""
    ticket: Ticket | None = None
    """Set if the budget may make the read do without these writes."""
    grace_until_s = -math.inf
    """Until then, the read waits for a marker that it has just committed, whatever its limit."""
    error: RendezvousError | None = None
    """Why no node can help."""
    _answer: NodeAnswer | None = None
    _again_s = 0.0
    """The earliest time at which `ask` calls the node again."""

    def __init__(
        self,
        session: Session,
        rule: RuleSettings,
        cluster: ClusterAccess | None,
        node_answers: NodeAnswers,
    ) -> None:
        self.session, self._rule, self._node_answers = session, rule, node_answers
        # No cluster knows the session of code outside of requests (`is_lasting`).
        self._cluster = None if session.is_lasting else cluster
        self._prefix = prefix = branch_prefix(rule.service)
        named = session.writes.markers
        self._named = {one: named[one] for one in named if one[: one.rfind("-") + 1] == prefix}
        """The context's markers for the rule's service, each with its origin."""
        unnamed = session.writes.unnamed
        self._has_unnamed = bool(unnamed) and not {prefix, *_ANY}.isdisjoint(unnamed)
        self._unacknowledged = (
            frozenset(session.writes.unacknowledged).difference(named) if unnamed else _NONE
        )
        """The context's unacknowledged branches, other than its markers."""
        self.is_complete = not self._has_unnamed or self._lists_all_writes(unnamed)
        """Whether the context names all writes that it knows of."""

    async def add_other_names(self, source: Source, origins: KnownOrigins) -> None:
        """Adds the markers of the read's database whose writers call it by another name."""
        markers = self.session.writes.markers
        others = {one: markers[one] for one in markers.keys() - self._named.keys() if markers[one]}
        if others:
            self._named |= await origins.select(others, source, self._rule)

    def _lists_all_writes(self, unnamed: Sequence[str]) -> bool:
        """Returns whether the context has the id of each write, although some have no marker."""
        # A standalone reader's checkpoint covers `UNREPORTED` (`ReadNeeds.note_gaps_in`).
        if self._cluster is None and {self._prefix, ANY_SERVICE, CUT_OFF}.isdisjoint(unnamed):
            return True
        # Until a registration is acknowledged, the context lists the id of every write.
        return (
            self.session.writes.min_revision <= FIRST_REVISION
            and _ANY.isdisjoint(unnamed)
            and not any(map(is_placeholder, self._unacknowledged))
        )

    @property
    def needs_repair(self) -> bool:
        """Whether a full or lost context hides writes that only a checkpoint can cover.

        It cannot cover writes that may be uncommitted. Shims and contexts without a lineage do not
        say whether theirs are. A lost or damaged one also adds `ANY_SERVICE`, but allows that.
        """
        writes = self.session.writes
        if not self._has_unnamed or writes.received_open or self._prefix in writes.unnamed:
            return False
        is_cut = CUT_OFF in writes.unnamed and ANY_SERVICE not in writes.unnamed
        no_node_knows = self._cluster is None or UNCONFIRMED in self._unacknowledged
        return LOST in self._unacknowledged or (
            no_node_knows and (is_cut or self.session.needs.is_damaged)
        )

    def note_repair(self) -> None:
        """Notes that a checkpoint or the primary itself covers the writes without a name."""
        self._cluster, self.is_complete, self.error = None, True, None
        self._unacknowledged -= {LOST}

    def wanted(self, *, in_snapshot: bool) -> dict[str, str | None]:
        """Returns the origin of each branch to check for. None: the write may have no marker.

        Args:
            in_snapshot: Whether a closed branch may still be missing, because a snapshot is older.
        """
        answer = self._answer
        wanted: dict[str, str | None] = {}
        if answer is not None:
            for branch_id, is_monitored in answer.others.items():
                if branch_id not in answer.closed or (in_snapshot and is_monitored):
                    wanted[branch_id] = None
            wanted.update(answer.markers)
        elif self._has_unnamed:
            wanted = {one: "" for one in self._unacknowledged if one.startswith(self._prefix)}
        wanted.update(self._named)
        withdrawn = answer.withdrawn if answer else _NONE
        return {
            branch_id: origin
            for branch_id, origin in wanted.items()
            if branch_id not in withdrawn and recent_writes.is_needed(branch_id, self.session)
        }

    def blockers(self, absent: Mapping[str, AbsenceReason]) -> list[str]:
        """Returns the absent branches for which the read must keep waiting.

        A closed branch blocks the read only if the read's own server is known to lag.
        """
        return [
            one
            for one, absence in absent.items()
            if absence is not AbsenceReason.PROBABLY_FOREIGN
            and (absence is AbsenceReason.LAGGING or not self.is_closed(one))
        ]

    def monitors_can_confirm(self, absent: Mapping[str, AbsenceReason]) -> bool:
        """Returns False without a node, or if the read's own server is known to lag."""
        return self.has_node and AbsenceReason.LAGGING not in absent.values()

    def is_closed(self, branch_id: str) -> bool:
        """Returns whether the monitors of this region have found a write."""
        return self._answer is not None and branch_id in self._answer.closed

    def has_marker(self, branch_id: str) -> bool:
        """Returns False for a branch that the application closes itself."""
        return self._answer is None or self._answer.others.get(branch_id, True)

    @property
    def has_node(self) -> bool:
        """Whether there is a cluster, and no call to it has failed for this read."""
        return self._cluster is not None and self.error is None

    @property
    def needs_wait(self) -> bool:
        """Whether the read must wait at the node, even if its server has all known markers."""
        return self._answer is not None and self._answer.needs_wait and self.has_node

    def may_have_more(self, *, is_on_primary: bool) -> bool:
        """Returns whether the request may have writes that its context does not name.

        Any service that has received the context may have written. That does not matter if the
        request began here, and reads the primary that has taken its writes.
        """
        if self._has_unnamed:
            return True
        is_own = is_on_primary and self.session.writes.begun_here() is not None
        # `is_private` says that nobody else knows the request's id.
        return not (self.session.writes.is_private or is_own)

    def uncertainty(self) -> RendezvousError | None:
        """Returns why a read has no evidence, even if its server has all that is `wanted`."""
        if LOST in self._unacknowledged:
            return VisibilityUnknown(
                "the writes of this request are not known: a call, a message or a response arrived"
                " without a readable rendezvous-context. Check its sender, and the proxies in"
                " between",
                details={"evidence": Reason.CONTEXT_LOST.value},
            )
        if self._cluster is None and not self.is_complete:
            return VisibilityUnknown(
                f"the request may have written to {self._rule.service!r}, but its context does not"
                " name the write, and a standalone process cannot ask a cluster. An earlier"
                " service uses shims or drops markers, or the context had no space for all markers"
            )
        return self.error

    def gap_of(self, error: RendezvousError) -> EvidenceGap:
        """Returns the gap that the result of `uncertainty` or `wait_for_monitors` stands for."""
        if error is self.error and self.lacks_only_node:
            return EvidenceGap.NO_NODE
        if reason_of(error) is None:
            return EvidenceGap.REFUSED
        is_cut = self._cluster is None and CUT_OFF in self.session.writes.unnamed
        return EvidenceGap.OVERFLOW if is_cut else EvidenceGap.UNKNOWN

    def names(self, branch_ids: Iterable[str]) -> bool:
        """Returns whether all these branches are markers of the context."""
        return all(one in self._named for one in branch_ids)

    def has_committed(self, branch_ids: Iterable[str]) -> bool:
        """Returns whether the context names all these markers, and reports no open transaction."""
        return self.names(branch_ids) and not self.session.writes.others_open

    def has_ended(self, branch_id: str) -> bool:
        """Returns whether the cluster says that a write's branch is closed."""
        return self._answer is not None and branch_id in self._answer.ended

    @property
    def has_asked(self) -> bool:
        """Whether the read has got an answer or an error from a node."""
        return self._answer is not None or self.error is not None

    @property
    def is_refused(self) -> bool:
        """Whether the node has refused the names of the rule."""
        return isinstance(self.error, UnknownName | InvalidArgument)

    @property
    def lacks_only_node(self) -> bool:
        """Whether the context names all writes that it knows of, and no node has answered."""
        return self.error is not None and self.is_complete and not self.is_refused

    # The cluster

    async def ask(self, left_s: float, *, is_blocked: bool) -> None:
        """Learns the branches of the service from a node, unless a recent answer has them.

        `left_s` is the time that the read may still wait. `is_blocked` means that the read is
        already waiting for a write, and so does not reuse the answer that an earlier read got.
        """
        session, key = self.session, (self.session.handling, self._rule.service)
        if not self.has_node or LOST in self._unacknowledged or clock.monotonic() < self._again_s:
            return
        known = self._answer = self._node_answers.answers.get(key)
        # An earlier answer holds until the request learns of a write that its markers do not name:
        # through a newer revision, or a further unacknowledged branch. A request without a revision
        # cannot tell, and always asks.
        is_current = (
            known
            and session.writes.min_revision
            and session.writes.others_revision <= known.revision
            and self._unacknowledged <= known.unacknowledged
        )
        if is_current and not is_blocked:
            return
        self._again_s = clock.monotonic() + ASK_AGAIN_S
        assert self._cluster is not None  # noqa: S101 - for the type checker
        outage = self._cluster.outage
        timeout_s = max(left_s, ANSWER_S)
        if self._can_do_without():
            timeout_s = within_deadline(outage.patience_s(session))
        # A node that is cut off would hide the writes of parallel services. If it refuses, a
        # checkpoint covers them. For anything else, that node is better than none.
        answer = self._answer = await self._call(
            partial(self._describe, refuse_if_cut_off=self.is_complete and not is_blocked),
            timeout_s,
        )
        if answer is None:
            return
        outage.end(session)
        if known is not None:
            answer.closed |= known.closed
        is_unchecked = self._rule.service not in self._cluster.known_services
        # The branches in `others` may have no marker, so the read may wait for an open one.
        will_wait = is_blocked or answer.needs_wait or not answer.closed.issuperset(answer.others)
        if not will_wait and (self._has_unnamed or is_unchecked):
            # Only a wait reports an evicted request or a mistyped service.
            await self.wait(POLL_TIMEOUT_S, continues=True)
        if self.error is None:
            self._node_answers.answers[key] = answer

    async def wait(self, timeout_s: float, *, continues: bool) -> None:
        """Waits until the monitors have closed all branches of the service, or the time is over.

        `continues` tells the node's metrics that the read keeps waiting if this call times out.
        """
        answer = self._answer
        waited_for = {*self._named, *((*answer.others, *answer.markers) if answer else ())}
        if await self._call(self._wait, timeout_s, continues=continues) and answer is not None:
            answer.closed |= waited_for
            answer.needs_wait = False

    async def wait_for_monitors(self, left_s: float) -> RendezvousError | None:
        """Waits at the node, for a read that cannot check markers. Returns the error, if any."""
        session, key = self.session, (self.session.handling, f"closed {self._rule.service}")
        if not (self._named or self.may_have_more(is_on_primary=False)):
            return None
        known, listed = (
            self._node_answers.answers.get(key),
            frozenset(session.writes.unacknowledged),
        )
        if (
            known
            and 0 < session.writes.min_revision <= known.revision
            and listed <= known.unacknowledged
        ):
            return None  # An earlier wait has covered these writes, and they stay visible.
        self.is_complete = False  # Without a marker check, only the node can give evidence.
        timeout_s = max(left_s, min(self._rule.timeout, POLL_TIMEOUT_S))
        wait, shared = (
            partial(self._call, self._granted, timeout_s, continues=False),
            self._node_answers,
        )
        is_async = self._cluster is not None and self._cluster.is_async
        try:
            revision = await run_until(end_of_wait_s(timeout_s), wait, is_async=is_async)
        except TimeoutError:  # The call continues, and notes the outage for other requests.
            shared.outage = Unavailable("no node has answered before the caller's deadline")
            shared.backoff.note_timeout()
            return copy(shared.outage)
        if revision is not None:
            shared.answers[key] = NodeAnswer(revision, listed)
        return self.error

    async def _call(self, function: Any, timeout_s: float, **options: Any) -> Any:
        """Returns the result of a call to the node, or notes its error and returns None."""
        cluster, shared, began_s = self._cluster, self._node_answers, clock.monotonic()
        assert cluster is not None  # noqa: S101 - for the type checker
        if shared.backoff.is_active:
            self.error = copy(shared.outage)
        elif self._can_do_without() and cluster.outage.is_known(self.session):
            self.error = Unavailable(NO_ANSWER)
        try:
            if self.error is None:
                return await function(cluster, timeout_s, **options)
        except RendezvousError as error:
            self.error = error
            if await cluster.outage.note_failure(cluster.client, self.session, error, began_s):
                shared.outage = copy(error)
                shared.backoff.note_timeout()
        self._answer = None
        return None

    def _can_do_without(self) -> bool:
        """Returns whether the read goes ahead even if no node answers."""
        has_other_evidence = self.is_complete and self._rule.trust_connection
        return has_other_evidence or self._rule.on_timeout == "proceed"

    async def _wait(self, cluster: ClusterAccess, timeout_s: float, *, continues: bool) -> bool:
        """Returns whether the monitors have closed the service's branches in time."""
        try:
            await self._granted(cluster, timeout_s, continues=continues)
            is_granted = True
        except DeadlineExceeded as error:
            if error.details.get("evidence") != Reason.TIMEOUT.value:  # No node has answered.
                raise
            is_granted = False
        cluster.known_services.add(self._rule.service)
        return is_granted

    async def _granted(self, cluster: ClusterAccess, timeout_s: float, *, continues: bool) -> int:
        """Waits for the service's branches to close, and returns the revision, or raises."""
        gate = WaitBeforeRead((self._rule.service,), region=self._region(cluster))
        with use_session(self.session), accepting_absence():
            if result := await resolved(gate.ask(cluster.client, timeout_s, continues=continues)):
                return int(result.revision)
        return 0

    def _region(self, cluster: ClusterAccess) -> str:
        """Returns the client's region. Empty: the rule lacks it, so the read may go to any."""
        return str(cluster.client.region) if cluster.client.region in self._rule.regions else ""

    async def _describe(
        self, cluster: ClusterAccess, timeout_s: float, *, refuse_if_cut_off: bool
    ) -> NodeAnswer:
        """Returns all branches of the service. The result of a wait lists only ten open ones."""
        from rendezvous_raft.client.descriptions import ScopeDescription  # noqa: PLC0415 - slow

        client, service, region = cluster.client, self._rule.service, self._region(cluster)
        required = sorted(self._unacknowledged) if self._has_unnamed else []
        answer = NodeAnswer(self.session.writes.min_revision, self._unacknowledged)
        branches: list[BranchDescription] = []
        unregistered, token = required[REQUIRED_BRANCHES_MAX:], ""
        try:
            while True:
                with use_session(self.session):
                    page = await resolved(
                        client.describe_request(
                            scope=ScopeDescription((service,), region),
                            required_branches=() if token else required[:REQUIRED_BRANCHES_MAX],
                            page_token=token,
                            timeout=timeout_s,
                            refuse_if_cut_off=refuse_if_cut_off,
                            lean=True,
                        )
                    )
                branches += (one for one in page.branches if one.service == service)
                unregistered += page.missing_branches
                answer.revision = answer.revision if token else page.revision
                if not (token := page.next_page_token):
                    break
        except (RequestExpired, RequestNotFound) as error:
            # Without an acknowledged write, the first registration may still be in flight.
            is_early = isinstance(error, RequestNotFound) and answer.revision <= FIRST_REVISION
            is_settled = is_early or error.details.get("settled") == "true"
            answer.needs_wait, unregistered = self._has_unnamed and not is_settled, required
            answer.revision = self.session.writes.others_revision
        answer.others = {one: one.startswith(self._prefix) for one in unregistered}
        _add_branches(branches, region, answer)
        return answer


class CheckpointWrites(RequiredWrites):
    """All writes before a checkpoint. The checkpoint's marker stands for them, without any node.

    Until `use` is called, the checkpoint counts as failed.
    """

    cause: CheckpointCause
    queue: CheckpointQueue | None = None
    follows_locks = False
    """Whether the read has taken no checkpoint because of `Source.follows_locks`."""
    checkpoint = Checkpoint(0.0, 0.0, failure=NoCheckpoint("this read cannot check for markers"))

    def __init__(self, session: Session, rule: RuleSettings, cause: CheckpointCause) -> None:
        self.session, self._rule, self.cause = session, rule, cause
        self._cluster, self._named = None, {}
        self._has_unnamed, self._unacknowledged, self.is_complete = False, _NONE, True

    def use(self, checkpoint: Checkpoint, queue: CheckpointQueue) -> None:
        """Sets the checkpoint, which may have failed, and the queue that it came from."""
        self.checkpoint, self.queue = checkpoint, queue
        self._named = {checkpoint.branch_id: ""} if checkpoint.branch_id else {}

    def use_records(self, records: Sequence[str]) -> None:
        """Requires the records of a caller's writes in place of a checkpoint."""
        self.grace_until_s = now_s = clock.monotonic()
        self.checkpoint = Checkpoint(now_s, now_s, records[0])
        self._named = dict.fromkeys(records, "")

    def failure_on(self, server: str) -> tuple[EvidenceGap, RendezvousError]:
        """Returns the gap and the error of a read whose checkpoint has failed."""
        text = f"no checkpoint shows that {server} is up to date"
        if self.follows_locks:
            return EvidenceGap.OWN_LOCKS, EvidenceGap.OWN_LOCKS.error(text)
        gap = EvidenceGap.NO_CHECKPOINT
        return gap, gap.error(f"{text}: {self.checkpoint.failure}")

    def wanted(self, *, in_snapshot: bool) -> dict[str, str | None]:  # noqa: ARG002
        """Returns the checkpoint, which nobody can have rolled back."""
        return {**self._named}

    def has_committed(self, branch_ids: Iterable[str]) -> bool:
        """Returns whether this is the checkpoint, whatever transactions the request has open."""
        return self.names(branch_ids)


def requests_of(session: Session) -> list[Session]:
    """Returns a request and the earlier requests that it follows, if they may have written."""
    if (earlier := session.needs.earlier) is None:
        return [] if session.writes.is_blank else [session]
    return [one for one in (session, *earlier.sessions) if not one.writes.is_blank]


_ANY = frozenset({ANY_SERVICE, CUT_OFF, UNREPORTED})
"""The entries of `RequestWrites.unnamed` that may stand for writes to any service."""
_NONE: frozenset[str] = frozenset()


def _add_branches(branches: Sequence[BranchDescription], region: str, answer: NodeAnswer) -> None:
    """Adds the branches that a node has described to its answer.

    The prefix of a branch's locator says what the branch is. `BESIDE` and `COUNTED` mean a write
    whose marker the reader can check for, and the origin follows. `WITHDRAWN` means a notice that a
    write was rolled back, and the id of that write's branch follows.
    """
    writers = {one.branch_id: one.writer for one in branches}
    for branch in branches:
        kind, colon, rest = branch.locator.partition(b":")
        text = rest.decode(errors="replace")
        if kind + colon == WITHDRAWN:
            # Any client can register a notice, so ignore one from another writer than the branch's.
            if writers.get(text, "") in ("", branch.writer):
                answer.withdrawn.add(text)
            continue
        is_for_region = not region or any(one.region in (region, "") for one in branch.regions)
        if kind + colon in (BESIDE, COUNTED):
            answer.markers[branch.branch_id] = text
        else:
            answer.others[branch.branch_id] = branch.monitored and is_for_region
        # The verdict `HOLDS` means that the branch blocks a wait. A branch that lacks this region
        # is not taken as closed: its region may be mistyped, which only a wait reports.
        if is_for_region and branch.verdict not in (Verdict.HOLDS, None):
            answer.closed.add(branch.branch_id)
        if is_for_region and branch.verdict in (Verdict.CLOSED, Verdict.OTHER_REGION):
            answer.ended.add(branch.branch_id)
