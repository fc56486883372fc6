"""How failed markers are retried, and what that may cost. Threads and clock are stand-ins."""

from __future__ import annotations

import asyncio
import weakref
from contextvars import ContextVar, copy_context
from types import SimpleNamespace

import pytest

from rendezvous_raft.base.system.process import per_process
from rendezvous_raft.client import evidence, queue_budget
from rendezvous_raft.tracking.writes import marker_retries


@pytest.fixture
def threads(world, monkeypatch):
    """The threads that have started. A test calls their targets itself."""

    def start(_name, target):
        started.append(SimpleNamespace(target=target))

    started = []
    stand_in = SimpleNamespace(start_thread=start, pause=world.sleep, stop_if_inherited=bool)
    monkeypatch.setattr(marker_retries, "process", stand_in)
    monkeypatch.setattr(marker_retries, "budget", per_process(queue_budget.QueueBudget))
    return started


@pytest.mark.parametrize("is_cancelled", [False, True])
async def test_markers_use_the_queue_budget_and_losses_are_counted(monkeypatch, is_cancelled):
    monkeypatch.setattr(queue_budget, "BYTES_MAX", 3 * marker_retries.RETRY_BYTES)
    budget = queue_budget.QueueBudget()
    monkeypatch.setattr(marker_retries, "budget", lambda: budget)
    queue, before = marker_retries.MarkerRetries(), evidence.dropped_branches().get("marker", 0)

    def view():
        ContextVar("request").set(body := {"of the application"})
        queue.add(("db", asyncio.get_running_loop()), "b", None, bool)
        return weakref.ref(body)

    tasks = asyncio.all_tasks()
    bodies = [copy_context().run(view) for _ in range(5)]
    assert not any(body() for body in bodies)
    (task,) = asyncio.all_tasks() - tasks
    if is_cancelled:
        task.cancel()
    await asyncio.wait([task])
    assert evidence.dropped_branches()["marker"] - before == (5 if is_cancelled else 3)
    assert budget.taken_bytes == 0


def test_each_server_has_one_thread(threads, caplog):
    queue, written = marker_retries.MarkerRetries(), []
    for server, name in "xa", "yb", "xc":
        queue.add((server, None), name, OSError("denied"), lambda name=name: written.append(name))
    assert len(threads) == 2
    assert caplog.messages == [
        marker_retries.MARKER_FAILED % (*one, "denied") for one in ("ax", "by")
    ]
    threads[0].target()
    assert written == ["a", "c"]
    queue.add(("x", None), "d", None, bool)
    assert (len(threads), len(caplog.messages)) == (3, 2)


def test_markers_that_fail_take_turns(threads):
    def retry(name):
        attempts.append(name)
        if attempts.count(name) == 1:
            raise OSError

    queue, attempts = marker_retries.MarkerRetries(), []
    for name in "abcd":
        queue.add(("db", None), name, None, lambda name=name: retry(name))
    threads[0].target()
    assert "".join(attempts) == "abcdabcd"
    assert marker_retries.budget().taken_bytes == 0


@pytest.mark.parametrize(("failed_after_s", "attempts"), [(3_599.5, 2), (3_600, 1)])
def test_a_marker_is_retried_for_an_hour(threads, world, failed_after_s, attempts):
    def retry():
        attempts_s.append(world.now_s)
        if len(attempts_s) == 1:
            world.now_s = began_s + failed_after_s
            raise OSError

    began_s, attempts_s = world.now_s, []
    marker_retries.MarkerRetries().add(("db", None), "a", None, retry)
    threads[0].target()
    assert len(attempts_s) == attempts


def test_each_server_logs_only_the_first_marker_that_it_loses(threads, monkeypatch, caplog):
    def retry():
        raise OSError("denied")

    monkeypatch.setattr(marker_retries, "RETRY_S", 0)
    queue = marker_retries.MarkerRetries()
    for server, name in "xa", "xb", "yc":
        queue.add((server, None), name, None, retry)
    for thread in threads:
        thread.target()
    assert caplog.messages == [marker_retries.MARKER_LOST % (name, "denied") for name in "ac"]


def test_a_marker_is_lost_if_no_thread_can_start(threads, monkeypatch, caplog):
    def refuse(*_):
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(marker_retries.process, "start_thread", refuse)
    queue, before = marker_retries.MarkerRetries(), evidence.dropped_branches().get("marker", 0)
    for name in "ab":
        queue.add(("db", None), name, None, bool)
    cause = "its event loop or thread has ended"
    assert caplog.messages == [marker_retries.MARKER_LOST % (name, cause) for name in "ab"]
    assert (
        evidence.dropped_branches()["marker"] - before,
        marker_retries.budget().taken_bytes,
    ) == (
        2,
        0,
    )
