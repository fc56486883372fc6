"""Queues and runs reports: messages to the cluster that must follow other registrations.

A *report* announces the end of a job, or registers a summary (`_summary.py`). It asks the cluster
repeatedly whether the other branches are registered, so it runs in a thread. During an outage, the
report gives up its thread and waits in a queue.

A *window* (`protocol/window.py`) limits how many reports may wait for their first answer at once.
So the queued reports restart gradually after an outage.
"""

from __future__ import annotations

import asyncio
import random
import threading
import time
import types
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from typing import TypeAlias
from weakref import WeakKeyDictionary

from rendezvous_raft.client import background, evidence
from rendezvous_raft.client.queue_budget import FULL, budget
from rendezvous_raft.context import Session, entered_session
from rendezvous_raft.errors import Overloaded, Unavailable
from rendezvous_raft.protocol.window import Window
from rendezvous_raft.system import clock, process

THREAD_BYTES = 100_000
"""The memory of a thread that makes calls."""
REPORTING_MAX = 128
"""The most threads for the reports of one client. More threads would use up the queue budget, which
the waiting reports need too."""
YIELDING_S = 90.0
"""For this long, a report gives its thread to waiting reports after each pause. Afterwards the
report keeps its thread until it succeeds or gives up."""
REPORT_BYTES = 6_000
"""The memory of a report that waits for a thread, with its session."""
BRANCH_ID_BYTES = 400
"""What each unconfirmed branch adds to that session."""

Report: TypeAlias = Callable[[Callable[[float], None]], None]
"""Tells the cluster something as soon as other branches are registered, such as the end of a job.
It gets a function that pauses between two of its attempts. See `report`."""
_reports: WeakKeyDictionary[object, _Reports] = WeakKeyDictionary()
process.after_fork(_reports.clear)  # the parent does this work


def report(client: object, branches: int, work: Report) -> Future[None]:
    """Runs a report in a thread. `branches` is how many branches it waits for. Never blocks.

    If the report or its pause raises a temporary error, it starts over when the cluster is back.
    A report that exceeds the queue budget, or gets no thread, is counted as a dropped branch.
    """
    offer_summaries(client)
    size_bytes = REPORT_BYTES + BRANCH_ID_BYTES * branches
    done: Future[None] = Future()
    if not budget.take(report, size_bytes):
        evidence.count_dropped("queue_full", 1)
        done.set_exception(Overloaded(FULL))
        return done

    def forget(ended: Future[None]) -> None:
        if ended.exception() is not None:
            evidence.count_dropped("failed", 1)
        budget.give_back(report, size_bytes)
        background.unreported.pop(ended, None)

    background.unreported[done] = client
    done.add_done_callback(forget)
    (_reports.get(client) or _reports.setdefault(client, _Reports())).add(client, work, done)
    return done


def offer_summaries(client: object, session: Session | None = None) -> None:
    """Lets a request, by default the current one, send its context with any number of calls."""
    if (session := session or entered_session()) is not None:
        session.summarise_with(types.MethodType(_summarise, client))


def _summarise(client: object, session: Session, branch_ids: Sequence[str]) -> str:
    from rendezvous_raft.client import _summary  # noqa: PLC0415 - rarely needed

    def call(method: str, *arguments: object, **options: object) -> object:
        result = getattr(client, method)(*arguments, **options)
        return asyncio.run(result) if asyncio.iscoroutine(result) else result

    background.hurry()
    summary = _summary.new_id(session.unacknowledged)
    report(client, len(branch_ids), partial(_summary.register, call, session, summary, branch_ids))
    return summary


class _Yielded(Exception):
    """Ends the turn of a report, because it may depend on a queued report that needs a thread."""


class _Reports:
    """The reports of one client. During an outage they wait here, without threads. Thread-safe."""

    def __init__(self) -> None:
        self._window, self._lock = Window(REPORTING_MAX), threading.RLock()
        self._waiting: deque[tuple[Report, Future[None]]] = deque()  # `budget` limits it
        self._unanswered: dict[Future[None], float] = {}
        """The start time of each running report that has had no answer yet. Only these reports
        count against the window."""
        self._first_pause_s: WeakKeyDictionary[Future[None], float] = WeakKeyDictionary()
        self._workers = 0

    def add(self, client: object, work: Report, done: Future[None]) -> None:
        """Puts a report at the front of the queue, because its caller may be waiting for it."""
        self._waiting.appendleft((work, done))
        self._resume(client)

    def _resume(self, client: object) -> None:
        """Starts queued reports while the window, the thread limit and the budget allow it."""
        while True:
            with self._lock:
                now_s = clock.monotonic()
                if not (self._waiting and self._window.room(len(self._unanswered), now_s)):
                    return
                if self._workers >= REPORTING_MAX:
                    return
                # The first thread takes nothing from the budget, so one report can always run.
                if self._workers and not budget.take(self, THREAD_BYTES):
                    return
                work, done = self._waiting.popleft()
                self._unanswered[done] = now_s
                self._workers += 1
            worker = background.run_in_thread(client, partial(self._run, client, work, done))
            if worker.done() and (error := worker.exception()):  # it has not started
                self._leave(done)
                done.set_exception(error)

    def _run(self, client: object, work: Report, done: Future[None]) -> None:
        try:
            work(partial(self._pause, client, done))
        except _Yielded:
            self._leave(done)
            self._waiting.append((work, done))
        except BaseException as error:  # noqa: BLE001 - the future has it
            if evidence.is_temporary(error):
                self._put_back(client, work, done)
            else:
                self._leave(done)
                done.set_exception(error)
        else:
            self._note_answer(done)
            self._leave(done)
            done.set_result(None)
        self._resume(client)

    def _pause(self, client: object, done: Future[None], pause_s: float) -> None:
        """Sleeps between two attempts of a report. Raises if the report must free its thread."""
        if background.is_down(client):
            raise Unavailable("the registrations of this client wait for the cluster")
        self._note_answer(done)
        self._resume(client)
        time.sleep(pause_s)
        now_s = clock.monotonic()
        if self._waiting:
            yields_until_s = self._first_pause_s.setdefault(done, now_s) + YIELDING_S
            if now_s < yields_until_s:
                raise _Yielded

    def _note_answer(self, done: Future[None]) -> None:
        with self._lock:
            if (sent_s := self._unanswered.pop(done, None)) is not None:
                self._window.answered(clock.monotonic(), sent_s=sent_s)

    def _leave(self, done: Future[None]) -> None:
        """Frees a report's thread and its place in the window."""
        with self._lock:
            self._unanswered.pop(done, None)
            self._workers -= 1
            if self._workers:
                budget.give_back(self, THREAD_BYTES)

    def _put_back(self, client: object, work: Report, done: Future[None]) -> None:
        """Queues a report again after a temporary error, and closes the window for a pause."""
        with self._lock, suppress(RuntimeError):  # no thread can start, so the next report resumes
            self._first_pause_s.pop(done, None)
            self._leave(done)
            self._waiting.append((work, done))
            if self._window.failed(clock.monotonic(), chance=random.SystemRandom().random()):
                background.thread.call_at(self._window.opens_s, self._resume, client)
