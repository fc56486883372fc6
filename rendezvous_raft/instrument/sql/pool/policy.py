"""Decides which connections to a primary a process may have. It has no I/O and no clock.

Rendezvous opens these connections for reads that fall back, and for *checkpoints*: markers without
data that show when a replica has caught up. Each connection takes a *place* under the server's
connection limit, which the application may need. The *usage* says how many places are taken.

A process can close only its own connections, and processes do not know of each other. So each one
asks the server how full it is (`connection_budget.py`), and follows the same rules:

1. The fuller the server is, the fewer connections a process may have (`fits`).
2. A read reuses an idle connection, opens one if rule 1 allows that, or waits (`choose`).
3. An idle connection closes after `IDLE_S`, or `GAP_S` on a nearly full server (`must_close`). One
   for checkpoints stays while the server has ample room, and the application is connected too.
4. If the server refuses a login of the application, the process closes its connections there. It
   repeats the login for at most `LOGIN_WAIT_S`, if Rendezvous may be the cause (`retry_pause_s`).
   Every process that finds the server full opens nothing there for that long (`must_stay_away`).

The invariant is that rule 3 is faster than rule 4. For example, process A has an idle connection to
a small server, and a burst of requests in process B fills that server. A asks the server within
`QUICK_CHECK_S`, finds it full, closes the connection, and stays away. B's last attempt succeeds.

`primary_pool.py` and `refused_logins.py` carry the decisions out.
"""

from __future__ import annotations

import enum
import math
from collections.abc import Callable, Collection, Hashable, Sequence
from dataclasses import dataclass, field
from typing import TypeVar

from rendezvous_raft.instrument.sql.pool.connection_budget import ConnectionBudget

# Each share counts all clients of the server, against the limit that is closest to being reached.
AMPLE_SHARE_MAX = 0.5
"""Up to this usage, the server is *ample*, and a process may have `CONNECTIONS_MAX` connections.
The remaining places are mainly for the application."""
FEW_SHARE_MAX = 0.7
"""Up to this usage, a process may have `FEW_CONNECTIONS`. Above it, the server is *tight*, and only
processes that have no connection yet may open one."""
FALLBACK_SHARE_MAX = 0.8
"""Up to this usage, a process may have one connection for fallbacks. Above it, reads wait for their
replica."""
CHECKPOINT_SHARE_MAX = 0.9
"""Up to this usage, a process may have one connection for checkpoints. This limit is the highest,
because waiting is no substitute for a checkpoint."""
CONNECTIONS_MAX = 100
"""The most connections to one server. Each one takes a file descriptor of the application."""
FEW_CONNECTIONS = 8
"""The most connections to a server that is not ample. This also limits concurrent logins, because a
login takes a place before it learns the usage."""
REPLACING_SHARE = 0.25
"""A process with this share of the limit closes an idle connection for each new one. A loop over
the databases of many tenants would otherwise fill their server."""
BURST_CONNECTIONS = 32
"""One burst of requests can fill a server that has fewer places left than this."""

LIFE_S = 60.0
"""How long a connection is used. A new one picks up changes of the grants and the configuration."""
IDLE_S = 4.0
"""How long an idle connection stays open. A login costs the primary as much as ten requests, but
PostgreSQL's DROP DATABASE fails if another connection stays for 5 s."""
GAP_S = 0.1
"""How long an idle connection keeps its transaction, and its place on a tight server. The queries
of one page can then share both, and the locks and the place are still freed soon."""
TURN_S = 1.0
"""Replaces `IDLE_S` if the process cannot check the usage, and `LIFE_S` behind a pooler in session
mode. It is short, because the application may be waiting for the place unnoticed."""
DISTANT_LOGINS = 5
"""`IDLE_S` and `TURN_S` last at least as long as this many logins. Requests would otherwise use up
their time on logins to a distant primary."""
SHARING_S = 0.1
"""How long a read waits for a busy connection before it opens another, unless the server is known
to be ample. A burst of quick reads then takes only one connection."""
STALLED_S = 0.5
"""A login or a usage check that takes longer than this no longer holds other reads back."""
CHECK_S = 1.5
"""How often a process asks for the usage, so that rules 1 and 3 notice a growing load."""
QUICK_CHECK_S = 0.2
"""Replaces `CHECK_S` if one burst can fill the server. It must be shorter than the time until the
last retry of a refused login."""
RETRIES_AT_S = (0.05, 0.45)
"""When a login is repeated, counted from its first refusal. The server has freed the connections of
this process by the first moment, and those of other processes by the second."""
LOGIN_WAIT_S = 0.5
"""No retry begins later than this, because a waiting login holds a thread that others need."""


@dataclass(eq=False, slots=True, kw_only=True)
class Slot:
    """What the policy knows about one connection of Rendezvous to a primary."""

    kind: Hashable = None
    """What a read must have in common with the connection's first read, to use it too."""
    budget: ConnectionBudget = field(default_factory=ConnectionBudget)
    is_for_checkpoints: bool = False
    """Whether it commits checkpoints. All other connections run the application's queries."""
    created_s: float = 0.0
    is_admitted: bool = False
    """Whether it has logged in, and has passed rule 1 with the usage that the server reported."""
    is_unwanted: bool = False
    """Whether it has to close after its current read."""
    is_in_upkeep: bool = False
    """Whether the pool is using it for a rollback or a usage check."""
    idle_since_s: float | None = None
    is_accompanied: Callable[[], bool] = lambda: False
    """Returns whether the application has its own connection to that database. DROP DATABASE then
    fails anyway, so an idle connection can stay, and spare a quiet API a login for each request."""

    @property
    def is_idle(self) -> bool:
        """Whether a read can take it."""
        return self.idle_since_s is not None

    def is_like(self, other: Slot) -> bool:
        """Returns whether both connections can serve the same reads."""
        return self.budget is other.budget and self.kind == other.kind


SlotT = TypeVar("SlotT", bound=Slot)


class PoolChoice(enum.Enum):
    """What a read does if no idle connection suits it."""

    OPEN = enum.auto()
    WAIT = enum.auto()
    GIVE_UP = enum.auto()


def fits(slot: Slot, others: Collection[Slot]) -> bool:
    """Returns whether a process may have a connection beside its others to the same server."""
    budget, has_few = slot.budget, len(others) < FEW_CONNECTIONS
    is_first = _is_first(slot, others)
    if budget.is_pooled and (has_few or is_first):
        return True  # The usage includes the pooler's idle connections, which a fallback reuses.
    if is_first:
        share_max = CHECKPOINT_SHARE_MAX if slot.is_for_checkpoints else FALLBACK_SHARE_MAX
    else:
        share_max = FEW_SHARE_MAX if has_few else AMPLE_SHARE_MAX
    return budget.share <= share_max


def surplus(budget: ConnectionBudget, slots: Sequence[SlotT]) -> list[SlotT]:
    """Returns the connections that do not fit a new usage. The most recently used ones stay."""
    kept: list[SlotT] = []
    for one in sorted(slots, key=last_use_s, reverse=True):
        # The usage is that of one user and database, so it judges only their connections.
        if not one.is_unwanted and (one.budget is not budget or fits(one, kept)):
            kept.append(one)
    return [one for one in slots if one not in kept]


def choose(
    new: SlotT, slots: Sequence[SlotT], *, now_s: float, waited_s: float, is_paused: bool
) -> tuple[PoolChoice, SlotT | None]:
    """Returns whether a read opens a connection, and which idle connection closes in exchange.

    Args:
        new: The connection that the read would open.
        slots: All connections of the process to that server.
        now_s: The time.
        waited_s: How long the read has been waiting for a connection.
        is_paused: Whether the server was full, or has refused a connection, a moment ago.
    """
    alike = [one for one in slots if one.is_like(new)]
    if is_paused:
        return PoolChoice.WAIT if alike else PoolChoice.GIVE_UP, None
    is_known_ample = is_ample(new.budget, now_s) and any(one.is_admitted for one in alike)
    should_share = alike and not is_known_ample and waited_s < SHARING_S
    is_free_soon = any(one.is_in_upkeep for one in alike) and waited_s < STALLED_S
    if should_share or is_free_soon:
        return PoolChoice.WAIT, None
    may_add = _may_add(new, slots, now_s)
    # Replace an idle connection of another kind if the process may add none, or has enough.
    # "Enough" is `REPLACING_SHARE` of the server's limit, or `FEW_CONNECTIONS` if none is known.
    limit = min((one.budget.limit for one in slots), default=math.inf)
    enough = FEW_CONNECTIONS if limit == math.inf else max(REPLACING_SHARE * limit, 2)
    idle = [one for one in spare_for(new, slots) if not may_add or len(slots) >= enough]
    replaced = min(idle, key=last_use_s, default=None)
    return PoolChoice.OPEN if may_add or idle else PoolChoice.WAIT, replaced


def spare_for(new: SlotT, slots: Sequence[SlotT]) -> list[SlotT]:
    """Returns the idle connections that have the purpose of a new one, but cannot do its work."""
    others = [one for one in slots if one.is_for_checkpoints == new.is_for_checkpoints]
    return [one for one in others if one.is_idle and not one.is_like(new)]


def must_close(slot: Slot, now_s: float, *, can_check: bool = True) -> bool:
    """Returns whether a connection closes now, or after its read if it is busy.

    `can_check` is False if it cannot ask for the usage, because its event loop has stopped.
    """
    budget = slot.budget
    several_logins_s = DISTANT_LOGINS * budget.login_s
    life_s = max(TURN_S, several_logins_s) if may_queue(budget, now_s) else LIFE_S
    is_tight = budget.is_visible and budget.share > FEW_SHARE_MAX
    can_watch_usage = budget.is_visible and can_check
    idle_s = GAP_S if is_tight else max(IDLE_S if can_watch_usage else TURN_S, several_logins_s)
    if slot.is_unwanted or now_s >= slot.created_s + life_s:
        return True
    if now_s < last_use_s(slot) + idle_s:
        return False
    return not (can_check and _has_room(budget) and slot.is_accompanied())


def rest_s(slot: Slot, now_s: float) -> float:
    """Returns how long a connection needs no decision, unless its server's usage changes.

    A new connection gets no rest, because its event loop may end with its request.
    """
    budget, is_new = slot.budget, now_s < slot.created_s + CHECK_S
    if is_new or slot.is_unwanted or slot.is_in_upkeep or not _has_room(budget):
        return 0.0
    end_s = min(budget.checked_s + CHECK_S, slot.created_s + LIFE_S)
    if now_s < (idle_end_s := last_use_s(slot) + IDLE_S):
        end_s = min(end_s, idle_end_s)
    return end_s - now_s


def is_check_due(budget: ConnectionBudget, now_s: float) -> bool:
    """Returns whether a process that has connections must ask their server for its usage."""
    interval_s = QUICK_CHECK_S if may_fill(budget) else CHECK_S
    return budget.is_visible and now_s >= budget.checked_s + interval_s


def retry_pause_s(
    retries: int, waited_s: float, *, has_released: bool, others_may_hold: bool, blocks_loop: bool
) -> float | None:
    """Returns the pause before the next attempt of a refused login. None: the login fails.

    Args:
        retries: How often the login has been repeated.
        waited_s: The time since its first refusal.
        has_released: Whether this process has just closed connections to the server.
        others_may_hold: Whether Rendezvous may have connections there in other processes.
        blocks_loop: Whether a pause would freeze an event loop.
    """
    if retries >= len(RETRIES_AT_S) or waited_s >= LOGIN_WAIT_S:
        return None
    if blocks_loop:
        return 0.0 if has_released else None
    return max(RETRIES_AT_S[retries] - waited_s, 0.0) if has_released or others_may_hold else None


def must_stay_away(budget: ConnectionBudget, now_s: float) -> bool:
    """Returns whether another process may be about to repeat a login that the server has refused.

    Even a connection that only asks for the usage could then take that login's place.
    """
    return not budget.is_pooled and now_s < budget.full_s + LOGIN_WAIT_S


def may_fill(budget: ConnectionBudget) -> bool:
    """Returns whether one burst of requests can take all connections that a server has left."""
    return budget.is_visible and (1 - budget.share) * budget.limit < BURST_CONNECTIONS


def may_queue(budget: ConnectionBudget, now_s: float) -> bool:
    """Returns whether a pooler may be in session mode, where an idle connection blocks others."""
    return budget.is_pooled and now_s >= budget.multiplexed_s + LIFE_S


def is_ample(budget: ConnectionBudget, now_s: float) -> bool:
    """Returns whether concurrent requests get a connection each, and need not share one."""
    return not may_queue(budget, now_s) if budget.is_pooled else budget.share <= AMPLE_SHARE_MAX


def last_use_s(slot: Slot) -> float:
    """Returns when a connection's last read has ended, or infinity while it is busy."""
    return math.inf if slot.idle_since_s is None else slot.idle_since_s


def _has_room(budget: ConnectionBudget) -> bool:
    """Returns whether the server has shown so much room that no login waits for a place soon."""
    return budget.is_visible and budget.share <= AMPLE_SHARE_MAX and not may_fill(budget)


def _is_first(slot: Slot, others: Collection[Slot]) -> bool:
    """Returns whether no other connection has the same purpose: checkpoints or fallbacks."""
    return all(one.is_for_checkpoints != slot.is_for_checkpoints for one in others)


def _may_add(new: Slot, slots: Collection[Slot], now_s: float) -> bool:
    """Returns whether a login is worth trying. Without a recent usage, only a login can tell."""
    # Count the logins in progress. On an ample server, those that have stalled do not count.
    since_s = now_s - STALLED_S if is_ample(new.budget, now_s) else -math.inf
    logins = sum(not one.is_admitted and one.created_s > since_s for one in slots)
    is_usage_outdated = now_s >= new.budget.checked_s + 2 * CHECK_S
    may_fit = is_usage_outdated or fits(new, slots)
    is_within_limits = len(slots) < CONNECTIONS_MAX and logins < FEW_CONNECTIONS
    return _is_first(new, slots) or (may_fit and is_within_limits)
