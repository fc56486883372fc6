"""Reports the replica reads that Rendezvous cannot protect, so that none is stale unnoticed.

Such a read has no session at all, cannot use a checkpoint, or runs while the request's own
transaction is still open. Each one increments `rendezvous_reads_without_evidence_total`. The first
one at each line of the application's code also logs a warning.
"""

from __future__ import annotations

from collections.abc import Sequence

from rendezvous_raft.base.system import once, tracing
from rendezvous_raft.base.system.callers import place_in_application
from rendezvous_raft.client import evidence
from rendezvous_raft.client.evidence import Reason
from rendezvous_raft.context import claim_missing_context, current_session
from rendezvous_raft.tracking.read_source import RuleSettings
from rendezvous_raft.tracking.reads import observations

PLACES_MAX = 20
"""The most places in the code that get a warning, which bounds the memory and the log.

Reads at further places only increment the metric.
"""
UNCOMMITTED = "no replica has an uncommitted write. Send such reads to the primary"
_CAUSES = {
    Reason.NO_REQUEST: "outside of any request",
    Reason.NO_CONTEXT: "for a call, task or message without a complete context",
    Reason.OWN_TRANSACTION: "from a replica while its own transaction is open",
}
_UNKNOWN = "Rendezvous does not know which writes it needs"
_PAGE = "docs/outside-requests.md"
_PAGES = {Reason.OWN_TRANSACTION: "docs/routing.md"}


def note_read(
    rules: Sequence[RuleSettings], *, is_replica: bool, server: tuple[str, str] | None = None
) -> None:
    """Counts a read without a session, which happens only without `outside_requests`.

    Args:
        rules: The rules for the data that is read.
        is_replica: Whether the server is known to be a replica. Some replicas cannot be told from a
            primary. So if an expected context is missing, the first read counts on any server.
        server: `Source.system` and `Source.server`, for the span.
    """
    if not (rules and current_session() is None and (claim_missing_context() or is_replica)):
        return
    if observations.is_on():
        finding, cause = observations.Finding.UNPROTECTED, f"it runs {_CAUSES[Reason.NO_REQUEST]}"
        observations.note(finding, rules[0].service, place_in_application(), cause)
    else:
        count(Reason.NO_REQUEST, rules[0].service, server=server)


def count(
    reason: Reason, service: str, detail: str = "", *, server: tuple[str, str] | None = None
) -> None:
    """Counts a read, and warns if it is the first one at its place in the application."""
    warning = ""
    if once.is_first(__name__, place := place_in_application(), causes_max=PLACES_MAX):
        warning = (
            f"the code at {place} reads {service!r} {_CAUSES[reason]}, and {detail or _UNKNOWN}."
            f" Further reads there are only counted; see {_PAGES.get(reason, _PAGE)}"
        )
    count_in_trace(reason, service, warning, server=server)


def count_in_trace(
    reason: Reason, service: str, warning: str = "", *, server: tuple[str, str] | None = None
) -> None:
    """Counts a read that does not wait, and gives it a span."""
    with tracing.delay(tracing.READ) as delay:
        if delay.is_traced:
            request_id = session.request_id if (session := current_session()) else ""
            delay.describe([service], tracing.own_region(), request_id)
            if server is not None:
                delay.name_server(*server)
        evidence.count(reason, warning)
