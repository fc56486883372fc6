"""Judges a read for `rendezvous run --observe`, without delaying that read.

`Reader.wait` calls `observe` in place of a wait. `observations.py` counts and logs the findings.
"""

from __future__ import annotations

from collections.abc import Sequence

from rendezvous_raft.base.system import clock, tracing
from rendezvous_raft.base.system.callers import place_in_application
from rendezvous_raft.client import evidence
from rendezvous_raft.client.evidence import Reason
from rendezvous_raft.context import Session
from rendezvous_raft.context.claims import claimed_markers
from rendezvous_raft.context.handling import Priority
from rendezvous_raft.protocol.ids import branch_prefix
from rendezvous_raft.tracking.checkpoints.required_checkpoints import required_checkpoint, stand_ins
from rendezvous_raft.tracking.read_source import AbsenceReason, RuleSettings, Source
from rendezvous_raft.tracking.reads import observations, unprotected
from rendezvous_raft.tracking.reads.marker_checks import MarkerChecks
from rendezvous_raft.tracking.reads.observations import Finding, Level
from rendezvous_raft.tracking.reads.required_writes import (
    ClusterAccess,
    NodeAnswers,
    RequiredWrites,
    requests_of,
)
from rendezvous_raft.tracking.reads.server_memory import ServerMemory
from rendezvous_raft.tracking.reads.unbound_reads import ReadStart
from rendezvous_raft.tracking.reads.wait_budget import read_state_of
from rendezvous_raft.tracking.sync_async import resolved, run_now


async def observe(
    session: Session,
    rules: Sequence[RuleSettings],
    source: Source | None,
    start: ReadStart,
    cluster: ClusterAccess | None,
    memory: ServerMemory,
) -> None:
    """Records whether a read is stale, and whether it would take a checkpoint.

    Without a `source`, the datastore has no markers, and the synchronous `cluster` answers instead.
    """
    await start.examine(rules)
    session.handling.active_s = clock.monotonic()
    levels: set[Level] = set()
    for rule in rules:
        if source is not None:
            levels.add(await _check_markers(session, rule, source, memory))
            levels.add(await _note_checkpoint(session, rule, source, start))
        elif cluster is not None:
            _observe_at_node(cluster, requests_of(session), rule)
    if levels:
        observations.note_level(max(levels, key=list(Level).index))


async def _check_markers(
    session: Session, rule: RuleSettings, source: Source, memory: ServerMemory
) -> Level:
    """Records whether a read has its own writes. Returns the highest level that this allows."""
    requests, answers = requests_of(session), read_state_of(session).node_answers
    # Collect the markers that the read needs for all its requests, and check for them once.
    all_required = [RequiredWrites(one, rule, None, answers) for one in requests]
    for required in all_required:
        await required.add_other_names(source, memory.origins_of(source.server, rule))
    wanted = {k: v for one in all_required for k, v in one.wanted(in_snapshot=False).items()}
    wanted |= dict.fromkeys(claimed_markers(session, branch_prefix(rule.service)) or (), "")
    checks = MarkerChecks(session, rule, source)
    absent = await checks.absent(wanted)
    # An *uncertainty* is an error that says why the read may need more than these markers.
    uncertainty = next(filter(None, (one.uncertainty() for one in all_required)), None)
    may_lag, remark = (AbsenceReason.LAGGING, AbsenceReason.UNCLEAR), ""
    if lagging := [one for one in absent if absent[one] in may_lag]:
        cause, finding = f"{source.server} lacks the write {lagging[0]}", Finding.STALE
    elif await checks.misses_own_transaction():
        cause, finding = unprotected.UNCOMMITTED, Finding.STALE
        remark = "  before its own commit"
    elif absent or uncertainty:
        error = uncertainty or f"{source.server} cannot show the write {next(iter(absent))}"
        cause, finding = str(error).removeprefix("nothing was read: "), Finding.UNKNOWN
    else:
        if wanted:  # A read that needs no write gives no finding.
            observations.note(Finding.FRESH, rule.service)
        return Level.FRESH
    observations.note(finding, rule.service, place_in_application() + remark, cause)
    return Level.NONE


async def _note_checkpoint(
    session: Session, rule: RuleSettings, source: Source, start: ReadStart
) -> Level:
    """Records whether the read would take or reuse a checkpoint. Returns its level without one."""
    if (required := required_checkpoint(session, rule, start.required(rule))) is None:
        if start.is_too_late:
            cause = "it runs outside of any request, and would get no checkpoint"
            observations.note(Finding.UNPROTECTED, rule.service, place_in_application(), cause)
            return Level.NONE
        may_lack_others = rule.fresh is False and await resolved(source.may_lag(rule))
        return Level.OWN_WRITES if may_lack_others else Level.FRESH
    if stand_ins(session, rule, required) or not await resolved(source.may_lag(rule)):
        return Level.FRESH
    observed_s = read_state_of(session).observed_s
    if observed_s.get(rule.service) == required.since_s:
        observations.note(Finding.SAME_CHECKPOINT, rule.service)
    else:
        observed_s[rule.service] = required.since_s
        observations.note(Finding.CHECKPOINT, rule.service, place_in_application())
    # Only the primary's records name the writes of an API client without the token.
    has_unnamed = session.handling.caller and session.priority is not Priority.PAGE
    return Level.NONE if has_unnamed else Level.OWN_WRITES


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
