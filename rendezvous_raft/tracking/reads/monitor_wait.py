"""The wait of a read that cannot check for markers, as in S3 and DynamoDB.

Such a read waits at its node until the monitors have closed the branches of its requests.
"""

from __future__ import annotations

from rendezvous_raft.base.system.tracing import Cause
from rendezvous_raft.tracking.checkpoints.checkpoint_queue import GRACE_S
from rendezvous_raft.tracking.checkpoints.required_checkpoints import (
    CheckpointCause,
    required_checkpoint,
)
from rendezvous_raft.tracking.checkpoints.ticket import FREE_S
from rendezvous_raft.tracking.reads import unprotected
from rendezvous_raft.tracking.reads.required_writes import CheckpointWrites
from rendezvous_raft.tracking.reads.requirements import Requirements
from rendezvous_raft.tracking.reads.verdicts import Problem, Verdict, cause_of


async def wait_for_monitors(needs: Requirements) -> Verdict:
    """Waits at the node until the branches are closed, or the read's time is over."""
    session, rule, limits, problems = needs.session, needs.rule, needs.limits, []
    earlier = session.needs.earlier
    for required in (one for one in needs.writes if not needs.is_passed_on(one.session)):
        key = required.session, rule.service, ""
        # `awaited` lists the failed waits for a cookie's writes, which are not repeated.
        given_up = earlier.awaited if earlier and limits.is_cookie(required) else set()
        left_s = limits.left_s(required)
        if key not in given_up and (error := await required.wait_for_monitors(left_s)):
            problems.append(Problem.of(required, required.gap_of(error), error, limits))
            given_up.add(key)
    # This read cannot check for a checkpoint. A request reports each of its moments once. Its
    # datastore has no fresh reads at all, so a complete context has nothing to report.
    requirement = required_checkpoint(session, rule, needs.start.required(rule), in_snapshot=True)
    if requirement and requirement.cause is CheckpointCause.NEWS:
        requirement = None
    if requirement and (session.fresh_block or needs.shared.reported_s < requirement.since_s):
        needs.shared.reported_s, cause = requirement.since_s, requirement.cause
        if not cause.is_doubt:
            missing = CheckpointWrites(session, rule, cause)
            problems.append(Problem.of(missing, *missing.failure_on(rule.service), limits))
        elif cause.reason and not problems:
            unprotected.count(cause.reason, rule.service)
    # A call to a node always takes some time, so only a longer one counts as a wait.
    waited_s = limits.waited_s()
    if waited_s > FREE_S:
        limits.charge(needs.writes, has_evidence=not problems)
    verdict = Verdict(rule.service, problems, bool(needs.writes), waited_s >= GRACE_S, Cause.LAG)
    if problems:
        first = problems[0]
        verdict.cause = cause_of(first.gap, first.error)
        if verdict.cause is Cause.LAG and limits.is_cut_short(first.required):
            verdict.cause = Cause.DEADLINE
        verdict.is_guess = verdict.cause is Cause.LAG
    return verdict
