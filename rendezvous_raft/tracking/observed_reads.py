"""Judges a read for `rendezvous run --observe`, without delaying that read.

`Reader.wait` calls `observe` in place of a wait. `observations.py` counts and logs the findings.
"""

from __future__ import annotations

from rendezvous_raft.client import evidence
from rendezvous_raft.client.evidence import Reason
from rendezvous_raft.context import Session
from rendezvous_raft.context.claims import claimed_markers
from rendezvous_raft.protocol.ids import branch_prefix
from rendezvous_raft.system import tracing
from rendezvous_raft.system.callers import place_in_application
from rendezvous_raft.tracking import missing_evidence, observations
from rendezvous_raft.tracking.marker_checks import MarkerChecks
from rendezvous_raft.tracking.observations import Finding
from rendezvous_raft.tracking.read_source import AbsenceReason, RuleSettings, Source
from rendezvous_raft.tracking.required_checkpoints import CheckpointCause, required_checkpoint
from rendezvous_raft.tracking.required_writes import (
    ClusterAccess,
    NodeAnswers,
    RequiredWrites,
    requests_of,
)
from rendezvous_raft.tracking.sync_async import run_now


async def observe(
    session: Session, rule: RuleSettings, source: Source | None, cluster: ClusterAccess | None
) -> None:
    """Checks once for the context's markers, and records whether the read is stale.

    Without a `source`, the datastore has no markers, and the synchronous `cluster` answers instead.
    """
    requests, answers = requests_of(session), session.reads.node_answers
    if source is None:
        if cluster is not None:
            _observe_at_node(cluster, requests, rule)
        return
    # Collect the markers that the read needs for all its requests, and check for them once.
    all_required = [RequiredWrites(one, rule, None, answers) for one in requests]
    wanted = {k: v for one in all_required for k, v in one.wanted(in_snapshot=False).items()}
    wanted |= dict.fromkeys(claimed_markers(session, branch_prefix(rule.service)) or (), "")
    checks = MarkerChecks(session, rule, source)
    absent = await checks.absent(wanted)
    # An *uncertainty* is an error that says why the read may need more than these markers.
    uncertainty = next(filter(None, (one.uncertainty() for one in all_required)), None)
    checkpoint = required_checkpoint(session, rule)
    if uncertainty is None and checkpoint and checkpoint.cause is CheckpointCause.FRESH:
        uncertainty = missing_evidence.no_checkpoint(source.server, "an observer writes none")
    may_lag = AbsenceReason.LAGGING, AbsenceReason.UNCLEAR
    if lagging := [one for one in absent if absent[one] in may_lag]:
        cause, finding = f"{source.server} lacks the write {lagging[0]}", Finding.STALE
    elif await checks.misses_own_transaction():
        cause, finding = missing_evidence.OWN_TRANSACTION, Finding.STALE
    elif absent or uncertainty:
        error = uncertainty or f"{source.server} cannot show the write {next(iter(absent))}"
        cause, finding = str(error).removeprefix("nothing was read: "), Finding.UNKNOWN
    else:
        if wanted:  # A read that needs no write gives no finding.
            observations.note(Finding.FRESH, rule.service)
        return
    observations.note(finding, rule.service, place_in_application(), cause)


def _observe_at_node(cluster: ClusterAccess, requests: list[Session], rule: RuleSettings) -> None:
    """Asks in the background whether the monitors have closed the branches that a read needs."""
    from rendezvous_raft.client import background  # noqa: PLC0415 - loads gRPC

    def ask() -> None:
        for request in requests:
            required = RequiredWrites(request, rule, cluster, NodeAnswers())
            with tracing.delay(tracing.READ):  # Nobody waits, so the call to the node gets no span.
                error = run_now(required.wait_for_monitors(0.0))
            if error:
                is_lagging = evidence.reason_of(error) is Reason.TIMEOUT
                finding = Finding.STALE if is_lagging else Finding.UNKNOWN
                observations.note(finding, rule.service, place, str(error))
                return
        observations.note(Finding.FRESH, rule.service)

    place = observations.place_for_later()
    background.run_in_thread(cluster.client, ask)
