"""Decides whether the cluster may delay the writes that nobody waits for (semantics W8).

A background registration, and a close of a monitor that follows a change feed, may wait for the
next log entry. That must not delay a reader. The usual reader is not delayed: the monitor on its
own node releases it early (R6), whatever the log has. Every other blocked call depends on the log,
and so does a reader without a context. Their node asks all members to *hurry*: to commit at once
instead of batching.
"""

from __future__ import annotations

import asyncio
from collections.abc import Hashable, Sequence

from rendezvous_raft.cluster.core.commands import Close
from rendezvous_raft.cluster.core.past import split_branch_id
from rendezvous_raft.cluster.node.calls import Freshness
from rendezvous_raft.cluster.node.conditions import Condition
from rendezvous_raft.cluster.node.ports import HURRY_S, Clock, Replicator
from rendezvous_raft.types import BranchId, Consistency, Region

REPEAT_S = HURRY_S / 3
"""How often a node repeats its request while calls are blocked. One of them may get lost."""
FEED_S = 2.0
"""For so long after a close from a feed, the node expects that monitor to close the next branch."""
FEEDS_MAX = 1_000
"""Pairs of service and region to remember. Clients choose the names."""


class Urgency:
    """Knows which blocked calls of this node depend on the log."""

    def __init__(self, replicator: Replicator, clock: Clock) -> None:
        self._replicator = replicator
        self._clock = clock
        self._feeds: dict[tuple[str, Region], float] = {}
        """Until when a feed counts, by the prefix of its branch ids and its region."""
        self._blocked: dict[Hashable, None] = {}
        self._repetition: asyncio.TimerHandle | None = None

    def note_feed(self, closes: Sequence[Close]) -> None:
        """Notes the closes of a monitor that needs no registration to find a write."""
        prefix, _ = split_branch_id(closes[0].branch_id)
        if prefix and closes[0].region:
            if len(self._feeds) >= FEEDS_MAX:
                self._feeds.clear()
            self._feeds[prefix, closes[0].region] = self._clock.monotonic_s() + FEED_S

    def note_read(self, freshness: Freshness) -> None:
        """Notes a read. One without a context knows only the writes that the log has."""
        if freshness.consistency is Consistency.LINEARIZABLE:
            self.hurry()

    def judge(self, condition: Condition) -> None:
        """Notes a wait that is blocked, unless a feed on this node will release it."""
        blockers = condition.missing or ([condition.held_by] if condition.held_by else [])
        if blockers and all(self._is_left_to_feed(one, condition) for one in blockers):
            self.unblock(condition)
        else:
            self.block(condition)

    def _is_left_to_feed(self, branch_id: BranchId, condition: Condition) -> bool:
        scope, (prefix, _) = condition.scope, split_branch_id(branch_id)
        if self._feeds.get((prefix, scope.region), 0.0) <= self._clock.monotonic_s():
            return False
        if not condition.missing:
            return branch_id not in condition.overlooked
        # The registration could show that the branch is outside of the scope.
        if scope.tag or scope.zone is not None or scope.waiter_service or scope.wait_dependencies:
            return False
        services = self._replicator.machine.state.services_by_prefix.get(prefix, ())
        return not scope.services or any(service in scope.services for service in services)

    def block(self, call: Hashable) -> None:
        """Keeps the cluster in a hurry until `unblock`."""
        self._blocked[call] = None
        self.hurry()

    def unblock(self, call: Hashable) -> None:
        """Notes that a call no longer depends on the log."""
        self._blocked.pop(call, None)

    def hurry(self) -> None:
        """Makes all members commit at once what they have, and what comes in the next seconds."""
        if self._repetition is None:
            self._replicator.hurry()
            self._repetition = asyncio.get_running_loop().call_later(REPEAT_S, self._repeat)

    def _repeat(self) -> None:
        self._repetition = None
        if self._blocked:
            self.hurry()
