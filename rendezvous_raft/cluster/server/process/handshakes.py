"""Lets a gRPC server begin only as many TLS handshakes as the process can finish soon.

gRPC accepts every connection at once, and shakes hands on its own threads. In a reconnect storm,
all handshakes then advance together, so that most time out and begin again. Under a CPU quota, the
threads also starve the event loop, which sends Raft's heartbeats.

So each handshake takes a *place*. When none is left, gRPC stops accepting. A few more connections
wait in the kernel's queue, where no timeout of ours runs. The kernel ignores the rest at no cost,
and their TCP tries again. Places return with the CPU time that the process leaves unused, whatever
the handshakes do. A silent connection therefore holds no place.

gRPC cannot pause a listener. To pause it, this module points gRPC's descriptor at a *decoy*: a
listening socket to which nobody connects. That is safe only while gRPC keeps the descriptor open,
so `PacedServer.stop` restores it first.
"""

from __future__ import annotations

import asyncio
import math
import os
import select
import socket
import sys
import threading
import time
from collections.abc import Iterable
from contextlib import suppress

from rendezvous_raft.cluster.server.process.control_groups import cpu_quota

HANDSHAKE_CPU_S = 0.0025
"""What a new connection with its first call costs on a slow core."""
BURST_S = 0.25
"""The places are enough for so much work, and so is the kernel's queue. A longer queue would hold
connections that the SDK gives up, which it does after 3 s."""
PLACES_MIN = 8
SHARE_MIN = 0.6
"""The share of its CPU time that a saturated process still gives to handshakes."""
SPARE_GAIN = 3
"""Unused CPU time counts so many times, because silent connections and fast cores cost less."""
CORES_MAX = 2
"""A node cannot use more: its event loop runs on one core, and also serves each first call."""
REFILL_INTERVAL_S = 0.1
"""The usual period of a CPU quota. The timer runs only while places are taken."""


class HandshakePace:
    """Counts the places of one port, and pauses its listeners while none is left. Thread-safe."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._lock = threading.Lock()
        self._listeners: dict[int, socket.socket] = {}
        """Our copy of each listener, by gRPC's descriptor. Empty: nothing is paced."""
        self._decoy: socket.socket
        self._is_paused = self._is_refilling = False
        self._places, self._taken = PLACES_MIN, 0.0
        self._cores, self._cores_read_at = 0.0, -math.inf

    def take_over(self, descriptors: Iterable[int]) -> None:
        """Begins to pace gRPC's listeners, unless gRPC would not notice the end of a pause."""
        if _can_resume():
            self._decoy = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
            self._decoy.bind("")  # Linux chooses a name, and creates no file
            self._decoy.listen(0)
            # `socket.dup` would make the shared socket blocking, and hang gRPC in `accept`.
            self._listeners = {one: socket.socket(fileno=os.dup(one)) for one in descriptors}
            for listener in self._listeners.values():
                listener.listen(PLACES_MIN)  # what waits for a slow start is stale by then

    def start(self) -> None:
        """Lengthens the kernel's queue, because gRPC is about to accept."""
        with self._lock:
            if self._listeners:
                self._read_cores()

    def handshake_begins(self) -> None:
        """Takes a place. Never blocks for long, because gRPC's threads also carry the calls."""
        with self._lock:
            if not self._listeners:
                return
            self._read_cores()
            self._taken += 1
            self._pause_or_resume()
            if not self._is_refilling:
                self._is_refilling = True
                with suppress(RuntimeError):  # the loop was closed
                    self._loop.call_soon_threadsafe(self._refill_later)

    def limit_usage(self) -> dict[str, float]:
        """Returns the share of the places that is taken, if the port is paced."""
        return {"grpc_handshakes_max": self._taken / self._places} if self._listeners else {}

    def close(self) -> None:
        """Gives gRPC its listeners back for good."""
        with self._lock:
            self._taken = 0
            if self._listeners:
                self._pause_or_resume()
                for one in (self._decoy, *self._listeners.values()):
                    one.close()
                self._listeners = {}

    def _refill_later(self) -> None:
        self._loop.call_later(REFILL_INTERVAL_S, self._refill, time.process_time())

    def _refill(self, cpu_before_s: float) -> None:
        """Returns places. An event loop that runs late gets no more for the longer interval."""
        with self._lock:
            available_s = self._cores * REFILL_INTERVAL_S
            spare_s = max(0.0, available_s - (time.process_time() - cpu_before_s))
            returned = (SHARE_MIN * available_s + SPARE_GAIN * spare_s) / HANDSHAKE_CPU_S
            self._taken = max(0.0, self._taken - returned)
            self._pause_or_resume()
            self._is_refilling = self._taken > 0
            if self._is_refilling:
                self._refill_later()

    def _read_cores(self) -> None:
        """Follows the CPU quota, which can change while the process runs."""
        if time.monotonic() > self._cores_read_at + 1:
            self._cores_read_at = time.monotonic()
            self._cores = min(CORES_MAX, len(os.sched_getaffinity(0)), cpu_quota())
            self._places = max(PLACES_MIN, round(BURST_S * self._cores / HANDSHAKE_CPU_S))
            for listener in self._listeners.values():
                listener.listen(self._places)

    def _pause_or_resume(self) -> None:
        is_full = self._taken >= self._places
        if is_full == self._is_paused:
            return
        self._is_paused = is_full
        for descriptor, listener in self._listeners.items():
            os.dup2((self._decoy if is_full else listener).fileno(), descriptor, inheritable=False)
            if not is_full:
                # gRPC looks only when the queue changes. This call leaves a listener as it is, but
                # wakes those who poll it.
                listener.shutdown(socket.SHUT_WR)


def _can_resume() -> bool:
    """Returns whether `shutdown` wakes gRPC. A sandbox that only imitates Linux may not do that."""
    if sys.platform == "linux" and os.getenv("GRPC_POLL_STRATEGY", "all") in {"all", "epoll1"}:
        with (
            suppress(OSError),
            socket.create_server(("127.0.0.1", 0)) as listener,
            socket.create_connection(listener.getsockname(), timeout=1),
            select.epoll() as poller,
        ):
            poller.register(listener, select.EPOLLIN | select.EPOLLET)
            poller.poll(1)
            listener.shutdown(socket.SHUT_WR)
            return bool(poller.poll(0))
    return False
