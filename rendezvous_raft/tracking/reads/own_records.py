"""Finds the writes of an API client, for a read that gets no checkpoint.

Such a client keeps no cookie, so each of its writes leaves a *record* beside its marker
(`propagation/callers.py`). A replica that has the caller's newest records has all of its writes.

For example, a replica lags, and fifty clients read. The primary has no record of them, so they stay
on the replica. One client has just created an order, so its read falls back.
"""

from __future__ import annotations

from rendezvous_raft.base.system import clock, tracing
from rendezvous_raft.tracking.blocks import while_suppressed
from rendezvous_raft.tracking.call_deadlines import asking_primary
from rendezvous_raft.tracking.checkpoints import checkpoint_queue
from rendezvous_raft.tracking.checkpoints.freshness_budget import RECORDS_RESERVE_S
from rendezvous_raft.tracking.checkpoints.ticket import Ticket
from rendezvous_raft.tracking.read_source import CheckpointWriter, RuleSettings


async def find_records(
    writer: CheckpointWriter, rule: RuleSettings, caller: str, ticket: Ticket
) -> list[str] | None:
    """Returns the markers that cover a caller's writes. None: the primary has not said."""
    budget, began_s, found = ticket.budget, clock.monotonic(), None
    if budget.records_backoff.is_active or budget.asking.left_s(began_s) < RECORDS_RESERVE_S:
        return None
    tracing.count_primary_call(rule.service, "question")
    try:
        with asking_primary(proceeds=True, limit_s=ticket.asking_end_s() - began_s):
            asked = writer.find_records(rule, caller, checkpoint_queue.ANSWER_S)
            found = list(await while_suppressed(asked))
    except Exception:  # noqa: BLE001 - drivers have no common class of errors
        budget.records_backoff.note_failure()
    else:
        budget.records_backoff.note_success()
    ticket.charge_asking(began_s, clock.monotonic(), has_failed=found is None)
    return found
