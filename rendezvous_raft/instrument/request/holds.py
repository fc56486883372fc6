"""Delays a response or an outgoing call until the request's writes are visible in all regions.

After such a *hold*, every reader sees the writes, even one that gets no context: another user, the
receiver of a webhook, or whoever opens a mail. For example, a view commits an order and calls a
webhook. The call leaves when the monitors have closed the order's branch in every region.

A hold never fails the request, and never waits for the request's own open transaction. If it ends
before the writes are known to be visible, it increments `rendezvous_reads_without_evidence_total`.

Applications call `hold()`. For rules with `hold = true`, the middleware and the patched HTTP
clients create a `Hold`. A `Session` is the state of a request. Its *earlier requests* are those
whose writes it must see too, such as the user's previous requests in a cookie.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase
from typing import TYPE_CHECKING

from rendezvous_raft.base.system import clock, once, tracing
from rendezvous_raft.client import evidence
from rendezvous_raft.context import RendezvousContext, Session, current_session
from rendezvous_raft.context.claims import claims_of
from rendezvous_raft.context.lineage import CUT_OFF, IN_FLIGHT, UNREPORTED
from rendezvous_raft.context.session import EarlierRequests
from rendezvous_raft.errors import InvalidArgument, RendezvousError
from rendezvous_raft.instrument.request import cluster_client
from rendezvous_raft.instrument.rule import needs_cluster
from rendezvous_raft.instrument.rule_types.holds import TIMEOUT_S, WHY_CLUSTER
from rendezvous_raft.protocol.off_switch import is_disabled
from rendezvous_raft.protocol.policies import check_seconds
from rendezvous_raft.tracking.blocks import is_tracked
from rendezvous_raft.tracking.reads import observations
from rendezvous_raft.tracking.reads.wait_budget import WaitBudget, read_state_of
from rendezvous_raft.tracking.sync_async import run_now
from rendezvous_raft.tracking.writes.write import recent_writes

if TYPE_CHECKING:
    from rendezvous_raft.client.descriptions import BranchDescription

NEEDS_CLUSTER = needs_cluster(WHY_CLUSTER)
NO_REQUEST = "hold() was called outside of a request. In a thread, use bind_context"
UNCOMMITTED = "its own transaction is still open. Commit before the response, the call or hold()"
_INCOMPLETE = "the cookie or the context does not name all recent requests of the user"
_CAUSES: dict[evidence.Reason | None, tracing.Cause] = {
    evidence.Reason.TIMEOUT: tracing.Cause.LAG,
    evidence.Reason.UNAVAILABLE: tracing.Cause.CLUSTER,
}


def hold(timeout: float = TIMEOUT_S) -> bool:
    """Blocks until the writes of the current request are visible in all regions.

    Call it after the commit, and before you tell somebody who gets no context, for example by mail
    or on a websocket. It needs a cluster.

    Args:
        timeout: How many seconds all holds of the request may wait in total.

    Returns:
        False if the writes may not be visible: the time is over, no node answers, a transaction of
        the request is still open, or there is no current request.
    """
    return _of_request(timeout).wait()


async def hold_async(timeout: float = TIMEOUT_S) -> bool:  # noqa: ASYNC109 - it does not raise
    """Does the same as `hold`, without blocking the event loop."""
    return await _of_request(timeout).wait_async()


def _of_request(timeout: float) -> Hold:
    given: object = timeout
    if not isinstance(given, int | float):
        raise InvalidArgument.for_field("timeout", "must be a number of seconds")
    return Hold(current_session(), check_seconds("timeout", max(timeout, 0)))


@dataclass(frozen=True, slots=True)
class HeldPaths:
    """Selects what a rule holds: responses by their path, or outgoing calls by their host."""

    patterns: Sequence[str]
    timeout_s: float

    def matches(self, name: str) -> bool:
        """Returns whether a path or a host matches one of the patterns."""
        return any(fnmatchcase(name, pattern) for pattern in self.patterns)


class Hold:
    """The hold of one response or call.

    A repeated wait returns at once if the request has not changed since the previous wait.

    Args:
        session: The request.
        timeout_s: How long all holds of the request may wait in total.
        is_response: Whether the hold is for the response to a call that has just arrived. The hold
            then ignores the caller's writes, because the caller may keep their transaction open
            until it gets the response.
    """

    def __init__(
        self, session: Session | None, timeout_s: float, *, is_response: bool = False
    ) -> None:
        # `is_lasting` marks the session of code outside of requests, which no cluster knows.
        session = None if session and session.is_lasting else session
        self._session, self._timeout_s, self._is_response = session, timeout_s, is_response
        self._inherited: frozenset[str] = frozenset()
        if session and is_response:
            claimed = (one.removeprefix(IN_FLIGHT) for one in claims_of(session))
            self._inherited = frozenset((*session.writes.markers, *claimed))
        self._changes = -1
        self._is_visible = True

    def wait(self) -> bool:
        """Blocks until the writes are visible in all regions. Returns False if they may not be."""
        return run_now(self._wait(is_async=False))

    async def wait_async(self) -> bool:
        """Does the same as `wait`, without blocking the event loop."""
        return await self._wait(is_async=True)

    async def _wait(self, *, is_async: bool) -> bool:
        """Waits for the rest of the request's timeout, and reports a failure.

        It does not wait if the request cannot have writes (`is_blank`), or under `rendezvous run
        --observe`.
        """
        if is_disabled():
            return True
        if (session := self._session) is None:
            evidence.count(evidence.Reason.HOLD, NO_REQUEST if once.is_first(NO_REQUEST) else "")
            return False
        is_blank = session.writes.is_blank and session.needs.earlier is None
        is_idle = not session.writes.has_writes if self._is_response else is_blank
        is_unchanged = session.writes.changes == self._changes
        if is_idle or is_unchanged or observations.is_on():
            return self._is_visible
        with tracing.delay(tracing.HOLD) as delay:
            delay.describe((), "", session.request_id)
            is_visible = await self._wait_within_budget(session, is_async=is_async)
            delay.note(tracing.Outcome.VISIBLE if is_visible else tracing.Outcome.UNPROVEN)
        return is_visible

    async def _wait_within_budget(self, session: Session, *, is_async: bool) -> bool:
        self._changes, shared = session.writes.changes, read_state_of(session)
        budget, began_s = shared.other_budgets.setdefault("", WaitBudget()), clock.monotonic()
        deadline_s = budget.end_s(session, self._timeout_s, began_s, proceeds=True)
        try:
            problem = await self._find_problem(session, deadline_s, is_async=is_async)
        except RendezvousError as error:
            problem = str(error)
            if cause := _CAUSES.get(evidence.reason_of(error)):
                tracing.current().note_cause(cause)
        finally:
            budget.charge(began_s, clock.monotonic())
        if problem:
            budget.explain_failure(self._timeout_s, deadline_s)
        # A streamed response waits several times, and only its first failure is counted.
        if problem and self._is_visible:
            warning = f"a hold has ended without evidence: {problem}"
            evidence.count(evidence.Reason.HOLD, "" if shared.has_warned else warning)
            shared.has_warned = True
        self._is_visible &= not problem
        return not problem

    async def _find_problem(self, session: Session, deadline_s: float, *, is_async: bool) -> str:
        """Waits for the branches to close. Returns why writes may not be visible, or ""."""
        if cluster_client.is_standalone():
            return f"hold() {NEEDS_CLUSTER}"
        named = {*session.writes.markers, *session.writes.unacknowledged} - self._inherited
        uncommitted = {one for one in named if recent_writes.is_open(one, session)}

        def selects(branch: BranchDescription) -> bool:
            """Returns whether to wait for a branch, and collects the uncommitted branches."""
            if recent_writes.is_open(branch.branch_id, session) or is_tracked(branch.service):
                uncommitted.add(branch.branch_id)
                return False
            is_own = branch.branch_id not in self._inherited
            return (
                branch.monitored and is_own and recent_writes.is_needed(branch.branch_id, session)
            )

        waiter = cluster_client.close_waiter(is_async=is_async)
        if not session.writes.is_blank:
            left_s, with_claims = deadline_s - clock.monotonic(), not self._is_response
            await waiter.wait(
                session, named - uncommitted, selects, left_s, with_claims=with_claims
            )
        # A page that follows a redirect may announce what the request before it has written.
        if (earlier := session.needs.earlier) is not None and not self._is_response:
            for one in _requests_in(earlier, session.request_id):
                named = {*one.writes.markers, *one.writes.unacknowledged}
                await waiter.wait(one, named, selects, deadline_s - clock.monotonic())
            if earlier.is_cut or UNREPORTED in (earlier.passed_on or ()):
                return _INCOMPLETE
        return UNCOMMITTED if uncommitted else ""


def _requests_in(earlier: EarlierRequests, own_id: str) -> list[Session]:
    """Returns the earlier requests under the ids by which a node knows their branches."""
    if earlier.passed_on is None:
        return [one for one in earlier.sessions if one.request_id != own_id]
    # Another service has received the cookie, and passed each request on as `request!branch!...`.
    # `CUT_OFF` and `UNREPORTED` only say that this list is incomplete.
    requests = [one.split("!") for one in earlier.passed_on if one not in (CUT_OFF, UNREPORTED)]
    listed = {branch_id for request in requests for branch_id in request}
    # That list is optional, unlike the markers. Monitors look up those that nobody has registered.
    unlisted = [
        one for cookie in earlier.sessions for one in cookie.writes.markers if one not in listed
    ]
    if unlisted:
        requests.append([own_id, *unlisted])
    return [
        Session(RendezvousContext(request_id, unacknowledged=tuple(branch_ids)))
        for request_id, *branch_ids in requests
    ]
