"""Remembers that no node answers, so that not every request waits to find that out.

After a call has timed out, the requests that can do without the cluster skip it for 3 s. Then the
next request tries again, with a short timeout. An answer ends the outage. Reads and other waits
consult `ClusterOutages` before they call a node. Each *shard*, a Raft group that stores a part of
the requests, has its own outages.

The invariant: a bad context cannot make a healthy cluster look unavailable. For example, a forged
context names a *revision*, a version of the cluster's state, that the cluster has not reached. The
node waits for that revision, and the call times out. So the process asks again without the context,
and notes an outage only if that call fails too.

A `Session` is what this process knows about one request. `resolved` awaits a call's result only if
the call is asynchronous.
"""

from __future__ import annotations

import mmap
import zlib
from typing import Any

from rendezvous_raft.base.system import clock
from rendezvous_raft.client.evidence import Reason, reason_of
from rendezvous_raft.context import FIRST_REVISION, Session, use_session
from rendezvous_raft.errors import LimitExceeded, RendezvousError
from rendezvous_raft.protocol.shard_map import shard_of
from rendezvous_raft.tracking import backoff
from rendezvous_raft.tracking.call_deadlines import within_deadline
from rendezvous_raft.tracking.sync_async import resolved

ANSWER_S = 1.0
"""How long a request waits for a node that it can do without. The limit keeps an outage of the
cluster from stalling reads that a replica can serve."""
RETRY_S = 0.2
"""The timeout of a retry during an outage. With `ANSWER_S` for every retry, a busy worker would
spend a third of the outage waiting, instead of a tenth."""
THOROUGH_S = 30.0
"""How often a retry gets the whole `ANSWER_S`. A node that is over `RETRY_S` away needs that."""
_USED_SHARE = 0.25
"""A call that fails after this share of `patience_s` is treated as a timeout.

A client gives up early if its next retry would begin after the deadline. That can happen after only
a third of the timeout, so this share is a little below a third.
"""
SHARDS_MAX = 256
"""Shards that `ClusterOutages` tells apart, by a hash of their name. This bounds the memory."""
NO_ANSWER = "no node answers: a recent call has used up its time"


class ClusterOutages:
    """The outages of the shards of one cluster.

    A worker may fork for each job. So the outages are kept in memory that forked processes share.
    """

    def __init__(self) -> None:
        # Anonymous shared memory, with two floats of 8 bytes for each shard.
        times = memoryview(mmap.mmap(-1, 2 * 8 * SHARDS_MAX)).cast("d")
        self._until_s, self._thorough_s = times[:SHARDS_MAX], times[SHARDS_MAX:]
        """For each shard, until when requests skip it, and until when retries get `RETRY_S`."""

    def is_known(self, session: Session) -> bool:
        """Returns whether the request's shard has a known outage, so the request may skip it."""
        return clock.monotonic() < self._until_s[_slot(session)]

    def patience_s(self, session: Session) -> float:
        """Returns the timeout for a call that a request can do without."""
        return RETRY_S if clock.monotonic() < self._thorough_s[_slot(session)] else ANSWER_S

    def begin(self, session: Session) -> None:
        """Notes that the shard of a request does not answer."""
        slot, now_s = _slot(session), clock.monotonic()
        self._until_s[slot] = now_s + backoff.PAUSE_S_MAX
        if now_s >= self._thorough_s[slot]:
            self._thorough_s[slot] = now_s + THOROUGH_S

    def end(self, session: Session) -> None:
        """Notes that the shard of a request has answered."""
        slot = _slot(session)
        self._until_s[slot] = self._thorough_s[slot] = 0.0

    async def note_failure(
        self, client: Any, session: Session, error: RendezvousError, began_s: float
    ) -> bool:
        """Notes a failed call, which may begin an outage. Returns whether the call timed out."""
        is_quick = clock.monotonic() - began_s < self.patience_s(session) * _USED_SHARE
        if is_quick or not _is_unanswered(error):
            return False
        # The context may have caused the timeout if it names a revision or a particular cluster, or
        # has writes that only a node can list (`unnamed`).
        if (
            session.writes.min_revision > FIRST_REVISION
            or session.writes.cluster_identity
            or session.writes.unnamed
        ):
            await self.check(client, session)
        else:
            self.begin(session)
        return True

    async def check(self, client: Any, session: Session) -> None:
        """Asks the request's shard without the context, and begins or ends the outage.

        This call gets at most half of `ANSWER_S`, because the request has already waited once.
        """
        timeout_s = within_deadline(min(self.patience_s(session), ANSWER_S / 2))
        try:
            with use_session(None):
                await resolved(client.check_request(session.request_id, timeout=timeout_s))
        except RendezvousError as error:
            if _is_unanswered(error):
                self.begin(session)
                return
        self.end(session)


def _slot(session: Session) -> int:
    return zlib.crc32(shard_of(session.request_id).encode()) % SHARDS_MAX


def _is_unanswered(error: RendezvousError) -> bool:
    """Returns False for an error that a node has sent, such as a timeout because of lag."""
    return reason_of(error) is Reason.UNAVAILABLE and not isinstance(error, LimitExceeded)
