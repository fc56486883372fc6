"""Lets a test assert the deadlines that a client computes for a wait, however slow the host is."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from rendezvous_raft.base.system import clock
from rendezvous_raft.client._calls import Call

GRACE_S = 60.0
"""gRPC measures a deadline with the real clock, so an attempt gets this much more real time."""


@contextmanager
def attempts_of_waits(*, first_expires: bool = False) -> Iterator[list[tuple[str, float]]]:
    """Stops the client's clock. Yields the endpoint and the timeout of each attempt of a wait.

    With `first_expires`, the clock runs during the first attempt, until the deadline of that
    attempt, which gets no `GRACE_S`.
    """
    real, prepare, attempts = clock.monotonic, Call.prepare, []
    stops_at, offset_s = real(), 0.0

    def prepare_and_record(call, attempt, now):
        nonlocal stops_at, offset_s
        timeout_s = prepare(call, attempt, now)
        if call.wait_s is None:
            return timeout_s
        attempts.append((attempt.endpoint, timeout_s))
        if first_expires and len(attempts) == 1:
            offset_s = real() - now
            stops_at = now + timeout_s
            return timeout_s
        return timeout_s + GRACE_S

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(clock, "monotonic", lambda: min(real() - offset_s, stops_at))
        patch.setattr(Call, "prepare", prepare_and_record)
        yield attempts
