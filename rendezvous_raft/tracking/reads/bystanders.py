"""Says whether a read may keep waiting for an overdue replica without stalling other requests.

A waiting read holds a connection of the application's pool, and often a thread of its server. A
*bystander* is a call that needs them, and has no reason to wait. No driver says how large its pool
is, and no server how many threads it has. But if eight reads have once waited for a replica at the
same time, the process has at least eight of each. That number is the *capacity*.

The invariant: the waiting reads and the other open calls together leave one place of the capacity
free. The free place is for calls that the process cannot see, such as those in the backlog of a
server whose threads are all busy.

For example, eight pages wait during a stall, and the first one times out. The other seven keep
waiting. When a visitor's call arrives, one of the seven goes ahead, and is counted. A server with a
single thread has a capacity of one, so none of its pages waits.

Threads share these objects without a lock. A race can only let one read more wait until its next
marker check, or make one more go ahead and be counted.
"""

from __future__ import annotations

from rendezvous_raft.base.system import process
from rendezvous_raft.context import Session, workload

_all_waiting = process.per_process(set[object])
"""The waiting reads of all replicas, because they may share the threads of one server."""


class WaitingReads:
    """The reads of this process that wait for one replica."""

    def __init__(self) -> None:
        self._capacity = 0
        self._may_yield: dict[object, bool] = {}
        """For each read, whether it can go ahead without evidence. The oldest is first."""

    def add(self, read: object, session: Session, *, may_yield: bool) -> None:
        """Notes that a read waits, unless that is known."""
        self._may_yield[read] = may_yield
        self._capacity = max(self._capacity, len(self._may_yield))
        _all_waiting().add(read)
        workload.open_calls.discard(session.handling)

    def remove(self, read: object) -> None:
        """Notes that a read's wait is over."""
        _all_waiting().discard(read)  # first, so that no other read yields in this one's place
        self._may_yield.pop(read, None)

    def must_yield(
        self, read: object, *, is_task: bool, is_on_event_loop: bool, newest_first: bool
    ) -> bool:
        """Returns whether a read has to give up its place.

        Args:
            read: One of the waiting reads.
            is_task: Whether the read belongs to a task, a message or a script. It holds no thread
                of a server, so no place has to stay free until a call is open.
            is_on_event_loop: Whether the read's server accepts calls during the wait. One read may
                then wait even with a capacity of one, until a call is open.
            newest_first: Whether the reads that began last yield first. Otherwise the oldest do.
        """
        reads = self._may_yield.copy()
        calls, waiting = len(workload.open_calls), len(_all_waiting())
        excess = waiting + calls + 1 - self._capacity
        if excess <= 0 or (not calls and (is_task or (is_on_event_loop and waiting == 1))):
            return False
        order = [one for one, may_yield in reads.items() if may_yield]
        return read in (order[-excess:] if newest_first else order[:excess])
