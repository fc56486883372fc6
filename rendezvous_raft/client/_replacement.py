"""Replaces a connection whose node cannot serve, because its address may lead to other nodes too.

A load balancer chooses a node for each connection, and leaves open connections alone. So a client
with one address would stay on a node that is cut off, removed or not ready. When such a node
refuses a call, the client opens a second connection to the same address, a *candidate*, and asks
gRPC's health service there. Later calls use the candidate only if its node is ready.

A name with several addresses needs the same, because gRPC connects to the first address that
accepts. Ordinary connections keep that order, which may put the nearest node first. A candidate
shuffles the addresses.

Otherwise the old connection stays. Its node still answers what it can without a leader, whereas a
balancer without a ready node may accept no connection at all. The next candidate follows after a
growing pause, and only within `SEARCH_S` of a refusal. An outage therefore causes no storm of
connections.

After a switch, the client asks the old node too, and repeats its writes in flight only if that node
is not ready. A ready node refuses calls as well, for example those for a shard without a leader. It
answers the other writes itself, and the candidate may lead to the very same node.
"""

from __future__ import annotations

import math
import secrets
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import grpc

from rendezvous_raft.base.system import clock, process
from rendezvous_raft.base.system.process import timer
from rendezvous_raft.client.background import END_S_MAX

PAUSE_S_MIN = 0.1
"""The pause after the first candidate. Each further pause is twice as long."""
PAUSE_S_MAX = 10.0
"""The longest pause. After so much time without a refusal, the pauses begin anew."""
SEARCH_S = 2.0
"""How long after a refusal further candidates may follow. A node keeps a read for seconds before it
refuses it, so one candidate for each refusal would be too few."""
ANSWER_S = 3.0
"""Time for a candidate to connect and answer."""

_HEALTH_PATH = "/grpc.health.v1.Health/Check"
_SERVING = b"\x08\x01"
"""The encoded `HealthCheckResponse` of a ready node. The SDK does not depend on that package."""


class Pace:
    """Limits the candidates for one connection and its successors. Times are monotonic seconds."""

    def __init__(self) -> None:
        self._pause_s = PAUSE_S_MIN
        self._next_at = -math.inf
        self.refused_at = -math.inf

    @property
    def resumes_at(self) -> float | None:
        """When the next candidate follows one that has failed. None: after the next refusal."""
        return self._next_at if self._next_at < self.refused_at + SEARCH_S else None

    def admits(self, now: float) -> bool:
        """Returns whether a candidate may connect now, and if so, begins the next pause."""
        if now < self._next_at:
            return False
        if now > self._next_at + PAUSE_S_MAX:
            self._pause_s = PAUSE_S_MIN
        self._next_at = now + self._pause_s * secrets.SystemRandom().uniform(0.5, 1.0)
        self._pause_s = min(PAUSE_S_MAX, 2 * self._pause_s)
        return True


def ask_if_ready(channel: grpc.Channel, end: Callable[..., None], **options: Any) -> None:
    """Asks whether the node of a channel is ready, and calls `end(is_ready=…)` in the timer.

    `options` are those of a gRPC call.
    """

    def finish(answer: grpc.Future[bytes]) -> None:
        _asking().discard(answer)
        has_answered = not (answer.cancelled() or answer.exception())
        end(is_ready=has_answered and answer.result() == _SERVING)

    def finish_soon(answer: grpc.Future[bytes]) -> None:
        with suppress(RuntimeError):  # the process is about to exit
            timer.call_soon(finish, answer)

    check: grpc.UnaryUnaryMultiCallable[bytes, bytes]
    try:
        check = channel.unary_unary(_HEALTH_PATH)
        answer = check.future(b"", **options)
    except (RuntimeError, ValueError):  # no thread can start, or the client was closed
        end(is_ready=False)
        return
    _asking().add(answer)
    answer.add_done_callback(finish_soon)


_asking = process.per_process(set["grpc.Future[bytes]"])


def _cancel_questions() -> None:
    """Prepares a fork, which gRPC cannot do safely during a call."""
    deadline = clock.monotonic() + END_S_MAX
    while _asking() and clock.monotonic() < deadline:
        for answer in _asking().copy():
            answer.cancel()
        time.sleep(0.001)


process.before_fork(_cancel_questions)
