"""Limits the memory that background queues take in an application's process.

During an outage, work waits long after its request has ended. Whatever that work refers to stays in
memory: context variables hold the request of a web framework with its body, and an exception holds
the local variables of all its callers. So a queued record has only what it must send, and reaches
its session through a `WeakSession`. The size of a record is then known, and the queue reserves that
many bytes from `budget`.
"""

from __future__ import annotations

import _thread
from collections.abc import Collection
from weakref import ref

from rendezvous_raft.base.system import process
from rendezvous_raft.context import Session

BYTES_MAX = 28_000_000
"""What all queues of a process hold together. With the calls in flight, that stays below 32 MB."""
SHARE_MAX = 8
"""A queue holds at most this multiple of the bytes that are still free. So the queue of a server
that is down leaves room for the others."""
ZONES_MAX = 64
"""How many zones of a request keep their `WeakSession`. Beyond that, `WeakSession.of` forgets them
all, so the writes of one zone may be split among more calls."""
FULL = "not sent: the background queues of this process are full"


class QueueBudget:
    """Shares `BYTES_MAX` among the queues of a process, and counts their bytes. Thread-safe."""

    def __init__(self) -> None:
        # Reentrant for the garbage collector. Nothing blocks under it, so it suits greenlets too.
        self._lock = _thread.RLock()
        self._by_queue: dict[object, int] = {}
        self.taken_bytes = 0

    def take(self, queue: object, size_bytes: int) -> bool:
        """Reserves bytes for a record. After False, the caller drops the record and counts it."""
        with self._lock:
            own_bytes = self._by_queue.get(queue, 0) + size_bytes
            if own_bytes > SHARE_MAX * (BYTES_MAX - self.taken_bytes - size_bytes):
                return False
            self._by_queue[queue] = own_bytes
            self.taken_bytes += size_bytes
            return True

    def give_back(self, queue: object, size_bytes: int) -> None:
        """Frees bytes that `take` has reserved."""
        with self._lock:
            if own_bytes := self._by_queue.pop(queue, 0):
                self.taken_bytes -= size_bytes
                if own_bytes > size_bytes:
                    self._by_queue[queue] = own_bytes - size_bytes


class WeakSession:
    """Names a request and a zone, and reaches their session while anybody else can still read it.

    The weak reference points to a part that all sessions of the request share, because a zone
    may end before its request.
    """

    __slots__ = ("_needs", "request_id", "zone")

    def __init__(self, session: Session) -> None:
        self.request_id, self.zone = session.request_id, session.zone
        self._needs = ref(session.needs)

    @staticmethod
    def of(session: Session) -> WeakSession:
        """Returns the same object for all writes of a request in one zone."""
        known = session.writes.weak_sessions
        if known is None or len(known) > ZONES_MAX:
            known = session.writes.weak_sessions = {}
        weak: WeakSession | None = known.get(session.zone)
        if weak is None:
            weak = known[session.zone] = WeakSession(session)
        return weak

    @staticmethod
    def all_of(session: Session) -> Collection[WeakSession]:
        """Returns the weak sessions of all zones of a request."""
        return tuple((session.writes.weak_sessions or {}).values())

    def alive(self) -> Session | None:
        """Returns a session of the request, or None if nobody has one any more."""
        needs = self._needs()
        return None if needs is None else Session.sharing(needs, self.zone, None)

    def restored(self) -> Session:
        """Does what `alive` does, but returns a blank session in place of None."""
        return self.alive() or Session.blank(self.request_id, self.zone, is_new=False)


budget = process.per_process(QueueBudget)
