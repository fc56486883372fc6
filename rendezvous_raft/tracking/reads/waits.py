"""Waits at a node before a read, for code that does not call `wait_request` itself.

The handler for serverless functions and the instrumentation use this module. A read runs once it
has *evidence*: the node's report that the request's writes are visible. Without evidence, the
application's policy either raises the error, or lets the read run and counts it in
`rendezvous_reads_without_evidence_total`.
"""

from __future__ import annotations

from collections.abc import Awaitable, Generator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING

from rendezvous_raft.client import evidence
from rendezvous_raft.context import entered_session
from rendezvous_raft.errors import (
    InvalidArgument,
    RendezvousError,
    RequestExpired,
    RequestNotFound,
    VisibilityUnknown,
)
from rendezvous_raft.protocol.policies import Fresh, OnMissing, OnTimeout, check_policy

if TYPE_CHECKING:
    from rendezvous_raft.client import AsyncClient, Client
    from rendezvous_raft.client.results import WaitResult


@dataclass(frozen=True, slots=True)
class WaitBeforeRead:
    """The settings of a wait at a node, and the policy for a wait that brings no evidence.

    Args:
        services: The services whose writes must be visible.
        on_timeout: What to do without evidence: `"raise"`, or `"proceed"` with a warning.
        on_missing: What to do outside of a request. See `Client.wait_request`.
        region: The region in which they must be visible. None: that of the client. Empty: all.

    Raises:
        InvalidArgument: An argument has another type or value.
    """

    services: Sequence[str]
    on_timeout: OnTimeout = "raise"
    on_missing: OnMissing = "raise"
    region: str | None = None

    def __post_init__(self) -> None:
        if isinstance(self.services, str):
            raise InvalidArgument.for_field("services", "must be a list of names, not one string")
        check_policy("on_timeout", self.on_timeout)
        check_policy("on_missing", self.on_missing)

    def ask(
        self,
        client: Client | AsyncClient,
        timeout_s: float,
        *,
        continues: bool = False,
        fresh: Fresh = False,
    ) -> WaitResult | Awaitable[WaitResult] | None:
        """Waits until the writes are visible in `region`. Use it within `accepting_absence`.

        Returns None if the request cannot have writes. `continues` tells the node's metrics that
        the caller keeps waiting if this call times out. For `fresh`, see `Client.wait_request`.

        Raises:
            RendezvousError: There is no evidence. Find some, or call `without_evidence`.
        """
        if _is_blank():
            return None
        return client.wait_request(
            services=self.services,
            region=self.region,
            timeout=timeout_s,
            on_timeout="raise",
            on_missing=self.on_missing,
            continues=continues,
            fresh=fresh,
        )

    def without_evidence(self, error: RendezvousError) -> None:
        """Raises the error, or counts a read that the policy allows. See `evidence.decide`."""
        evidence.decide(error, self.on_timeout)


def _is_blank() -> bool:
    """Returns whether the current request cannot have writes, so that no node need be asked."""
    if (session := entered_session()) is None or not session.writes.is_blank:
        return False
    if session.handling.is_queued and session.needs.since_s is not None:
        evidence.count(evidence.Reason.NO_CONTEXT)  # No node knows the writes of the sender.
    return True


@contextmanager
def accepting_absence() -> Generator[None]:
    """Ignores the error for an unknown or expired request, if it cannot have open writes."""
    session = entered_session()
    names_writes = session is not None and bool(session.writes.unacknowledged)
    try:
        yield
    except (RequestNotFound, RequestExpired) as error:
        # A request that has seen a state of the cluster (`min_revision`) may have written, so
        # "not found" alone does not prove that its writes are visible.
        is_unused = isinstance(error, RequestNotFound) and not (
            session and session.writes.min_revision
        )
        is_settled = is_unused or error.details.get("settled") == "true"
        if names_writes or not is_settled:
            raise VisibilityUnknown(
                f"{error}, and the cluster does not know whether its writes are visible"
            ) from error
