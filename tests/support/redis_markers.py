"""Finds markers of either kind in Redis, as a monitor does."""

from __future__ import annotations

from rendezvous_raft.protocol import counters
from rendezvous_raft.protocol.markers import MARKER_PREFIX


def marked(store, branch_ids, prefix=MARKER_PREFIX):
    """Returns how many of the branches a synchronous client sees."""
    keys = counters.keys_to_read(branch_ids, prefix)
    values = [one.encode() if isinstance(one, str) else one for one in store.mget(keys)]
    return len(counters.visible(branch_ids, prefix, dict(zip(keys, values, strict=True))))
