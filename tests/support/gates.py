"""Waits at a node and applies the policy, as the handler for serverless functions does."""

from __future__ import annotations

from rendezvous_raft import RendezvousError
from rendezvous_raft.tracking.reads.waits import accepting_absence
from rendezvous_raft.tracking.sync_async import resolved


async def pass_gate(gate, client, timeout_s):
    """With a blocking client, `run_now` can run this."""
    try:
        with accepting_absence():
            return await resolved(gate.ask(client, timeout_s))
    except RendezvousError as error:
        gate.without_evidence(error)
        return None
