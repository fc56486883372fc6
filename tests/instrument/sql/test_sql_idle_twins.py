"""Our connections to a primary close soon after one late read, and last while the lag does."""

from __future__ import annotations

import _thread
from types import SimpleNamespace

import pytest

from rendezvous_raft.instrument.arrivals import new_request
from rendezvous_raft.instrument.sql import twins
from rendezvous_raft.instrument.sql.link import Address, Status

PRIMARY = Address("db", 5432, "shop", "")


@pytest.fixture
def sweeps(monkeypatch):
    """Collects what the test's thread would start in other threads, so that the test can run it."""
    started, own, start = [], _thread.get_ident(), _thread.start_new_thread

    def collect(run, arguments):
        return started.append(run) if _thread.get_ident() == own else start(run, arguments)

    monkeypatch.setattr(_thread, "start_new_thread", collect)
    monkeypatch.setattr(twins, "SWEEP_S", 0.0)
    monkeypatch.setattr(twins, "CHECK_S", float("inf"))
    return started


@pytest.mark.parametrize(
    ("reads_at_s", "opened_at_s", "closed_at_s"),
    [
        ([0], [0], 1),
        (range(0, 31, 3), [0, 3], 40),
        ([0, 3, 6, 30], [0, 3, 30], 31),
    ],
)
def test_the_idle_time_grows_with_the_need(
    monkeypatch, sweeps, reads_at_s, opened_at_s, closed_at_s
):
    pool, opened, open_at_s = twins.Twins(), [], []
    monkeypatch.setattr(twins, "clock", SimpleNamespace(monotonic=lambda: now_s))
    for now_s in range(50):
        if now_s in reads_at_s:
            twin = pool.take(PRIMARY, None, is_async=False)
            if twin.is_new:
                twin.link = SimpleNamespace(status=lambda: Status.IDLE)  # stands in for a driver
                opened.append(now_s)
            pool.give_back(twin)
        if sweeps:
            sweeps.pop()()
        if sweeps:  # the sweep repeats itself while a twin is open
            open_at_s.append(now_s)

    assert opened == opened_at_s
    assert open_at_s[-1] + 1 == closed_at_s


@pytest.mark.parametrize("has_ended", [False, True])
def test_a_twin_waits_for_its_request_only_while_that_runs(monkeypatch, sweeps, has_ended):
    pool, request = twins.Twins(), new_request()
    monkeypatch.setattr(twins, "clock", SimpleNamespace(monotonic=lambda: 0.0))
    twin = pool.take(PRIMARY, None, is_async=False)
    twin.link = SimpleNamespace(status=lambda: Status.IDLE)  # stands in for a driver
    twin.state, twin.user, twin.request = "first", lambda: "one reader", lambda: request
    pool.give_back(twin)
    if has_ended:
        request.end()

    taken = pool.take(PRIMARY, None, is_async=False, state="second", user="another reader")

    assert (taken is twin) is has_ended
