"""Waits until selected branches of a request are closed in all regions.

Two features need this: a hold, which delays a response until its writes have replicated, and
`awaited`, which waits for a background job. `wait_request` alone cannot serve them. It selects
whole services, and fails for a service that the request has not used.

So only `describe_request`, which lists the open branches, decides that the wait is over.
`wait_request` serves as a pause between two descriptions, and ends early if the branches close.

For example, a request has committed one write to `shop`, and keeps a second transaction open. A
hold selects only the first branch. Every `wait_request` for `shop` times out because of the second
branch. The hold ends with the first description that no longer lists the first branch.

A `Session` is what this process knows about one request. `resolved` awaits a call's result only if
the call is asynchronous.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from rendezvous_raft.base.system import clock
from rendezvous_raft.client.claim_waits import await_claims
from rendezvous_raft.client.evidence import Reason
from rendezvous_raft.context import FIRST_REVISION, LOST, UNCONFIRMED, Session, use_session
from rendezvous_raft.context.claims import claimed_branches
from rendezvous_raft.context.lineage import ANY_SERVICE
from rendezvous_raft.errors import (
    DeadlineExceeded,
    RendezvousError,
    RequestExpired,
    RequestNotFound,
    UnknownName,
    VisibilityUnknown,
)
from rendezvous_raft.protocol import horizon
from rendezvous_raft.protocol.call_limits import REQUIRED_BRANCHES_MAX
from rendezvous_raft.tracking.cluster_outages import ANSWER_S, NO_ANSWER, ClusterOutages
from rendezvous_raft.tracking.sync_async import resolved
from rendezvous_raft.types import Status, Verdict

if TYPE_CHECKING:
    from rendezvous_raft.client import AsyncClient, Client
    from rendezvous_raft.client.descriptions import BranchDescription

PAUSE_S_MAX = 1.0
"""The longest pause between two descriptions. It limits how long a close can go unnoticed."""
PAUSE_S_MIN = 0.02
"""The first pause, if branches that are not selected may keep `wait_request` from ending early.

Later pauses grow, so that a long wait does not flood the node with calls.
"""


class CloseWaiter:
    """Waits for closes through one client. During a known outage, its waits fail at once."""

    def __init__(self, client: Client | AsyncClient) -> None:
        self.client: Any = client
        self.outage = ClusterOutages()

    async def wait(
        self,
        session: Session,
        named: Iterable[str],
        selects: Callable[[BranchDescription], bool],
        timeout_s: float,
        *,
        with_claims: bool = True,
    ) -> None:
        """Returns when no selected branch is open. With a `Client`, it never suspends.

        Args:
            session: The request. The wait raises its revision, so that later calls see a state of
                the cluster in which the branches are closed.
            named: The ids of branches that must be registered before the wait can end.
            selects: Returns whether to wait for an open branch.
            timeout_s: How long to wait. The node is asked at least once.
            with_claims: Whether the branches that an unverified caller has claimed get time to be
                registered too.

        Raises:
            RendezvousError: A branch is still open, or its state is not known.
        """
        # `LOST` and `UNCONFIRMED` stand for writes whose ids the context does not have. If these
        # may belong to any service, no description is known to be complete.
        if ANY_SERVICE in session.writes.unnamed and {LOST, UNCONFIRMED} & set(
            session.writes.unacknowledged
        ):
            raise VisibilityUnknown("a context of this request was lost, or had no room")
        if self.outage.is_known(session):
            raise VisibilityUnknown(NO_ANSWER, details={"evidence": Reason.UNAVAILABLE.value})
        began_s = clock.monotonic()
        try:
            with use_session(session):
                if with_claims and (claimed := claimed_branches(session)):
                    waiting = await_claims(self.client, session, max(timeout_s, 0))
                    if not await resolved(waiting):
                        raise _timed_out([], claimed)
                required = sorted(set(named) - {UNCONFIRMED})
                await self._wait_until_closed(session, required, selects, began_s + timeout_s)
        except RendezvousError as error:
            await self.outage.note_failure(self.client, session, error, began_s)
            raise

    async def _wait_until_closed(
        self,
        session: Session,
        required: list[str],
        selects: Callable[[BranchDescription], bool],
        deadline_s: float,
    ) -> None:
        """Describes the request and pauses in turn. `required` must be registered by the end."""
        began_s = clock.monotonic()
        while True:
            # A call takes a limited number of ids. `required` keeps those not yet seen registered.
            batch = required[:REQUIRED_BRANCHES_MAX]
            timeout_s = max(deadline_s - clock.monotonic(), ANSWER_S)
            branches, missing = await self._describe(session, batch, timeout_s)
            required = missing + required[len(batch) :]
            selected = [one for one in branches if selects(one)]
            if not (selected or missing):
                if required:
                    continue
                return
            if (left_s := deadline_s - clock.monotonic()) <= 0:
                raise _timed_out(selected, missing)
            services = {one.service for one in selected}
            # If all open branches of these services are selected, their close ends the pause.
            is_exact = not missing and len(selected) == sum(b.service in services for b in branches)
            # A generated branch id begins with its service and a hyphen.
            services.update(horizon.split(one)[0][:-1] for one in missing)
            pause_s = PAUSE_S_MAX if is_exact else PAUSE_S_MIN + (clock.monotonic() - began_s) / 2
            # The next description shows whatever this wait has missed.
            with suppress(DeadlineExceeded, RequestNotFound, UnknownName):
                await resolved(
                    self.client.wait_request(
                        services=sorted(services - {""}),
                        region="",
                        required_branches=missing,
                        timeout=min(left_s, pause_s, PAUSE_S_MAX),
                        on_timeout="raise",
                        continues=True,
                        fresh=False,
                    )
                )
                required = required[len(missing) :]

    async def _describe(
        self, session: Session, required: list[str], timeout_s: float
    ) -> tuple[list[BranchDescription], list[str]]:
        """Returns the request's open branches, and the required ids that are not registered."""
        from rendezvous_raft.client.descriptions import ScopeDescription  # noqa: PLC0415 - slow

        branches: list[BranchDescription] = []
        missing: list[str] = []
        # A registration may be acknowledged while an older answer is on its way.
        unacknowledged, revision, token = (
            session.writes.unacknowledged,
            session.writes.min_revision,
            "",
        )
        try:
            while True:
                page = await resolved(
                    self.client.describe_request(
                        scope=ScopeDescription(),
                        required_branches=() if token else required,
                        open_only=True,
                        page_token=token,
                        timeout=timeout_s,
                    )
                )
                # The verdict `HOLDS` means that the branch blocks a wait.
                branches += (one for one in page.branches if one.verdict in (Verdict.HOLDS, None))
                missing += page.missing_branches
                session.writes.fold(
                    page.revision, page.cluster_identity
                )  # raises the session's revision
                if not (token := page.next_page_token):
                    return branches, missing
        except (RequestExpired, RequestNotFound) as error:
            # "settled" means that the cluster has dropped no open branch of the request.
            if error.details.get("settled") == "true":
                return [], [one for one in required if one in unacknowledged]
            # Without an acknowledged write, the first registration may still be in flight.
            if isinstance(error, RequestNotFound) and revision <= FIRST_REVISION:
                return [], required
            raise VisibilityUnknown(f"{error}, so its branches are not known") from error


def _timed_out(selected: list[BranchDescription], missing: list[str]) -> DeadlineExceeded:
    """Returns an error that names the first open branch, or else the first unregistered one."""
    if selected:
        branch = selected[0]
        regions = [one.region for one in branch.regions if one.region and one.status is Status.OPEN]
        text = f"{branch.branch_id} is still open{' in ' if regions else ''}{', '.join(regions)}"
    else:
        text = f"{missing[0]} is not registered"
    return DeadlineExceeded(f"the branch {text}", details={"evidence": Reason.TIMEOUT.value})
