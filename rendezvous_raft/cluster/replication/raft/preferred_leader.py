"""Moves the leadership to the regions that the setting `preferred_leader_regions` names.

Elections know nothing of the preference. A leader hands over later, to a voter in a better region
that has been able to lead for a while. Each follower judges what only it can see, and sends the
result with its acknowledgements. DESIGN.md explains under "The preferred leader" why the leadership
does not move back and forth.
"""

from __future__ import annotations

import asyncio
import math
import zlib
from collections.abc import Awaitable, Callable, Sequence
from typing import Protocol

from rendezvous_raft import errors
from rendezvous_raft.cluster.replication.raft.rules.progress import Mode
from rendezvous_raft.cluster.replication.raft.rules.raft import Raft
from rendezvous_raft.cluster.replication.raft.turns import halt_on_error
from rendezvous_raft.types import NodeName, Standing

DELAY_S_MAX = 1800.0
"""The delay for a member doubles with each of its failures, up to this."""
PROVEN_S = 600.0
"""A member that leads for so long has no failures any more. A shorter leadership is a failure."""
ROOM_CHECK_S = 5.0
"""How often a follower that may soon lead tests its disk. The test allocates a file."""

Transfer = Callable[[NodeName, float], Awaitable[None]]
"""Hands the leadership to a member, before a deadline in monotonic seconds."""


class Logger(Protocol):
    """Writes the node's log."""

    def info(self, event: str, **fields: object) -> object:
        """Logs a normal event."""
        ...

    def warning(self, event: str, **fields: object) -> object:
        """Logs an event that needs an operator's attention."""
        ...


class PreferredLeader:
    """The preference of one node, as a leader and as a follower.

    Args:
        regions: where the leader should be, the best region first.
        delay_s: how long a voter must be able to lead, without a break, before it takes over.
        is_draining: returns whether this node is shutting down.
        logger: receives each transfer, and each reason against one.
    """

    def __init__(
        self,
        regions: Sequence[str],
        *,
        delay_s: float,
        is_draining: Callable[[], bool],
        logger: Logger,
    ) -> None:
        self.regions = tuple(regions)
        self._delay_s = delay_s
        self._is_draining = is_draining
        self._logger = logger
        self._checksum = zlib.crc32("\n".join(regions).encode()) or 1
        self._mistake: str | None = None
        """Which of the regions have no voter."""
        self._obstacles: list[str] = []
        """What keeps the leadership from moving to a better region, as far as this node sees."""
        self._logged: set[str] = set()
        """The obstacles that the log has for this term."""
        self._office = (0, False)
        """The term, and whether this node leads in it."""
        self._poll_due_s = self._mark_due_s = self._room_due_s = -math.inf
        self._marks = (0, 0)
        """Two recent log indexes, the older first. Whoever lacks the older one is behind."""
        self._has_room = True
        self._able_since_s: dict[NodeName, float] = {}
        self._delays_s: dict[NodeName, float] = {}
        """The longer delays of members that have failed."""
        self._leader: NodeName | None = None
        self._leader_since_s = 0.0
        self._moving: asyncio.Task[NodeName | None] | None = None

    @property
    def notes(self) -> tuple[str, ...]:
        """What is wrong with the setting, and why the leader is not in a better region."""
        return (*([self._mistake] if self._mistake else []), *self._obstacles)

    def poll(self, raft: Raft, transfer: Transfer) -> None:
        """Starts a transfer if one is due. It is called in every turn, and mostly does nothing."""
        now_s = raft.clock()
        if raft.leader is not None and raft.leader != self._leader:
            self._judge_last_leader(raft, raft.leader)
        if (raft.term, raft.is_leader) != self._office:
            self._office = (raft.term, raft.is_leader)
            self._obstacles, self._logged, self._able_since_s = [], set(), {}
            # A new leader knows nothing about its followers until they have answered.
            self._poll_due_s = now_s + (raft.timers.election_min_s if raft.is_leader else 0.0)
        if now_s < self._poll_due_s or self._is_moving():
            return
        self._poll_due_s = now_s + raft.timers.heartbeat_s / 2
        if now_s >= self._mark_due_s:
            self._mark_due_s = now_s + raft.timers.election_min_s / 2
            newest = raft.log.last_index() if raft.is_leader else raft.commit_index
            self._marks = (self._marks[1], newest)
        self._check_regions(raft)
        self._obstacles = self._lead(raft, transfer) if raft.is_leader else self._follow(raft)
        for obstacle in self._obstacles:
            if obstacle not in self._logged:
                self._logged.add(obstacle)
                self._logger.info("preferred_leader_waits", reason=obstacle)

    def best_successor(self, raft: Raft) -> NodeName | None:
        """Returns the voter in the best preferred region that can lead now, if there is one."""
        if not raft.is_leader:
            return None
        preferred = (v for v in raft.voters if self._rank(raft, v) < len(self.regions))
        return min(
            (voter for voter in preferred if not self._why_not(raft, voter)),
            key=lambda v: (self._rank(raft, v), self._delay_for(v), -raft.progress[v].match_index),
            default=None,
        )

    async def finish(self) -> NodeName | None:
        """Blocks until a transfer in progress has ended. Returns who took over in it, if any."""
        moving = self._moving
        if moving is None or moving.done():
            return None
        await asyncio.wait((moving,))
        return None if moving.cancelled() else moving.result()

    def stop(self) -> None:
        """Abandons a transfer in progress, because the node stops taking part in Raft."""
        self._obstacles = []
        if self._moving is not None:
            self._moving.cancel()

    def _is_moving(self) -> bool:
        return self._moving is not None and not self._moving.done()

    def _rank(self, raft: Raft, name: NodeName) -> int:
        """Returns the place of a member's region in the list. All other regions share the last."""
        member = raft.membership.find(name)
        if member is None or member.region not in self.regions:
            return len(self.regions)
        return self.regions.index(member.region)

    def _check_regions(self, raft: Raft) -> None:
        known = {m.region for m in raft.membership.members if m.standing is not Standing.NON_VOTER}
        mistake = None
        if unknown := [region for region in self.regions if region not in known]:
            mistake = (
                f"preferred_leader_regions names {', '.join(map(repr, unknown))}, where no member"
                f" votes; the voters are in {', '.join(sorted(known))}"
            )
        if mistake not in (None, self._mistake):
            self._logger.warning("preferred_region_has_no_voter", reason=mistake)
        self._mistake = mistake

    # Backoff

    def _delay_for(self, name: NodeName) -> float:
        return self._delays_s.get(name, self._delay_s)

    def _back_off(self, name: NodeName) -> None:
        self._delays_s[name] = min(2 * self._delay_for(name), DELAY_S_MAX)
        self._able_since_s.pop(name, None)

    def _judge_last_leader(self, raft: Raft, leader: NodeName) -> None:
        """Backs off from a member that led only briefly, unless it made way for a better one.

        Followers do this too, because one of them is the next leader.
        """
        last, led_s = self._leader, raft.clock() - self._leader_since_s
        self._leader, self._leader_since_s = leader, raft.clock()
        if last is None:
            return
        if led_s >= PROVEN_S or self._rank(raft, leader) < self._rank(raft, last):
            self._delays_s.pop(last, None)
        else:
            self._back_off(last)

    # The follower

    def _follow(self, raft: Raft) -> list[str]:
        """Decides what this follower tells its leader. Returns why it cannot take over."""
        is_next = (
            raft.is_voter
            and raft.leader is not None
            and self._rank(raft, raft.name) < self._rank(raft, raft.leader)
        )
        if is_next and raft.clock() >= self._room_due_s:
            self._room_due_s, self._has_room = raft.clock() + ROOM_CHECK_S, raft.log.has_room()
        reason = None
        if self._is_draining():
            reason = "is shutting down"
        elif not raft.log.takes_entries or (is_next and not self._has_room):
            reason = "has no room on its disk"
        elif raft.installing or raft.lag.catching_up or raft.last_applied < self._marks[0]:
            reason = "has not applied the log yet"
        elif 1 + sum(map(raft.is_reachable, raft.voters)) < raft.quorum:
            reason = "cannot reach a majority of the voters"
        raft.report_candidacy(preference=self._checksum, can_lead=reason is None)
        return [f"{raft.name} {reason}"] if is_next and reason else []

    # The leader

    def _lead(self, raft: Raft, transfer: Transfer) -> list[str]:
        """Hands over to a better voter whose delay has passed. Returns why it does not."""
        raft.report_candidacy(preference=self._checksum, can_lead=False)
        own_rank, now_s = self._rank(raft, raft.name), raft.clock()
        better = {v: self._why_not(raft, v) for v in raft.voters if self._rank(raft, v) < own_rank}
        if better and raft.chosen_term == raft.term:
            undo = "run `rendezvous cluster transfer-leader` without a name"
            return [f"an operator chose {raft.name} as the leader; to end that, {undo}"]
        self._able_since_s = {
            voter: self._able_since_s.get(voter, now_s) for voter in better if not better[voter]
        }
        left_s = {v: since + self._delay_for(v) - now_s for v, since in self._able_since_s.items()}
        # A short wait for the best region saves a second transfer.
        successor = min(
            left_s,
            key=lambda v: (left_s[v] > self._delay_s, self._rank(raft, v), left_s[v]),
            default=None,
        )
        # A leader with a full disk has a stricter rule: `Raft._offer_leadership`.
        may_leave = raft.why_no_change() is None and raft.log.takes_entries
        if successor is not None and left_s[successor] <= 0 and may_leave:
            self._moving = asyncio.get_running_loop().create_task(
                self._move(raft, successor, transfer)
            )
        return [
            f"{voter} {reason}"
            if reason
            else f"{voter} can take over after {self._delay_for(voter):g} s without a fault"
            for voter, reason in better.items()
        ]

    def _why_not(self, raft: Raft, voter: NodeName) -> str | None:
        """Returns why a voter should not take over from this leader now, or None if it can."""
        progress = raft.progress[voter]
        is_silent = raft.clock() - progress.heard_s > raft.timers.election_min_s
        if is_silent or not progress.acked_round or not raft.is_reachable(voter):
            return f"does not answer {raft.name}"
        if progress.preference != self._checksum:
            return f"does not have the same preferred_leader_regions as {raft.name}"
        if progress.mode is not Mode.STREAM or progress.match_index < self._marks[0]:
            return f"is behind {raft.name}"
        return None if progress.can_lead else "says that it cannot lead now"

    async def _move(self, raft: Raft, successor: NodeName, transfer: Transfer) -> NodeName | None:
        """Returns the successor if it took over. Writes wait for one election timeout at most."""
        with halt_on_error(raft.host.halt):
            if raft.why_no_change() is not None:
                return None  # an operator's order came in the same loop iteration
            try:
                await transfer(successor, raft.clock() + raft.timers.election_max_s)
            except errors.RendezvousError as error:
                self._back_off(successor)
                self._logger.warning(
                    "preferred_leader_failed",
                    reason=error.message,
                    delay_s=self._delay_for(successor),
                )
            else:
                self._logger.info("preferred_leader_took_over", successor=successor)
                return successor
        return None
