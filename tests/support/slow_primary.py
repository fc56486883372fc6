"""A caller in a hurry, and a primary that keeps answering without ever finishing."""

from __future__ import annotations

from types import SimpleNamespace

from rendezvous_raft.base.system import clock
from rendezvous_raft.context import current_session, deadline
from rendezvous_raft.tracking import primary_liveness


def hurry(monkeypatch, left_s=0.3):
    """Gives the current request's caller this much time, however slowly the test runs.

    Every server also seems to send packets all the time, so only that deadline ends a step.
    """
    now_s = clock.monotonic()
    monkeypatch.setattr(deadline, "clock", SimpleNamespace(monotonic=lambda: now_s))
    deadline.note_timeout(current_session(), left_s)
    monkeypatch.setattr(primary_liveness, "EXTENSION_S_MAX", 600.0)
    monkeypatch.setattr(primary_liveness, "last_answer_s", lambda _: clock.monotonic())
