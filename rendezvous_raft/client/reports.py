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
from dataclasses import dataclass
from functools import partial
from typing import TypeAlias
from weakref import WeakKeyDictionary

from rendezvous_raft.base.system import clock, process
from rendezvous_raft.client import background, evidence
from rendezvous_raft.client.queue_budget import FULL, budget
from rendezvous_raft.context import Session, entered_session
from rendezvous_raft.errors import Overloaded, Unavailable
from rendezvous_raft.protocol.window import Window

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
_reports = process.per_process(WeakKeyDictionary[object, "_ReportQueue"])


def report(client: object, branches: int, work: Report) -> Future[None]:
    """Runs a report in a thread. `branches` is how many branches it waits for. Never blocks.

    If the report or its pause raises a temporary error, it starts over when the cluster is back.
    A report that exceeds the queue budget, or gets no thread, is counted as a dropped branch.
    """
    offer_summaries(client)
    size_bytes = REPORT_BYTES + BRANCH_ID_BYTES * branches
    done: Future[None] = Future()
    if not budget().take(report, size_bytes):
        evidence.count_dropped("queue_full", 1)
        done.set_exception(Overloaded(FULL))
        return done

    def forget(ended: Future[None]) -> None:
        if ended.exception() is not None:
            evidence.count_dropped("failed", 1)
        budget().give_back(report, size_bytes)
        background.unfinished().unreported.pop(ended, None)

    background.unfinished().unreported[done] = client
    done.add_done_callback(forget)
    queue = _reports().get(client) or _reports().setdefault(client, _ReportQueue())
    queue.add(_Report(client, work, done))
    return done


def offer_summaries(client: object, session: Session | None = None) -> None:
    """Lets a request, by default the current one, shorten a full context with a summary."""
    if (session := session or entered_session()) is not None:
        session.writes.summarise = types.MethodType(_summarise, client)


def _summarise(client: object, session: Session, branch_ids: Sequence[str]) -> str:
    from rendezvous_raft.client import _summary  # noqa: PLC0415 - rarely needed

    def call(method: str, *arguments: object, **options: object) -> object:
        result = getattr(client, method)(*arguments, **options)
        return asyncio.run(result) if asyncio.iscoroutine(result) else result

    background.hurry()
    summary = _summary.new_id(session.writes.unacknowledged)
    report(client, len(branch_ids), partial(_summary.register, call, session, summary, branch_ids))
    return summary


class _Yielded(Exception):
    """Ends the turn of a report, because it may depend on a queued report that needs a thread."""


@dataclass(eq=False, slots=True)
class _Report:
    """A report from its start to its end, which may take several turns in a thread."""

    client: object
    work: Report
    done: Future[None]
    yields_until_s: float | None = None  # See `YIELDING_S`.


class _ReportQueue:
    """The reports of one client. During an outage they wait here, without threads. Thread-safe."""

    def __init__(self) -> None:
        self._window, self._lock = Window(REPORTING_MAX), threading.RLock()
        self._waiting: deque[_Report] = deque()  # `budget` limits it
        self._unanswered: dict[_Report, float] = {}
        """The start time of each running report that has had no answer yet. Only these reports
        count against the window."""
        self._threads = 0

    def add(self, report: _Report) -> None:
        """Puts a report at the front of the queue, because its caller may be waiting for it."""
        self._waiting.appendleft(report)
        self._start_reports()

    def _start_reports(self) -> None:
        """Gives threads to the waiting reports, as far as the limits allow."""
        while (report := self._admit_next()) is not None:
            thread = background.run_in_thread(report.client, partial(self._run, report))
            if thread.done() and (error := thread.exception()):  # it has not started
                self._leave(report)
                report.done.set_exception(error)

    def _admit_next(self) -> _Report | None:
        """Takes the next report if the window, the thread limit and the budget have room for it."""
        with self._lock:
            now_s = clock.monotonic()
            is_due = self._waiting and self._window.room(len(self._unanswered), now_s)
            if not is_due or self._threads >= REPORTING_MAX:
                return None
            # The first thread takes nothing from the budget, so one report can always run.
            if self._threads and not budget().take(self, THREAD_BYTES):
                return None
            report = self._waiting.popleft()
            self._unanswered[report] = now_s
            self._threads += 1
            return report

    def _run(self, report: _Report) -> None:
        try:
            report.work(partial(self._pause, report))
        except _Yielded:
            self._leave(report)
            self._waiting.append(report)
        except BaseException as error:  # noqa: BLE001 - the future has it
            if evidence.is_temporary(error):
                self._put_back(report)
            else:
                self._leave(report)
                report.done.set_exception(error)
        else:
            self._note_answer(report)
            self._leave(report)
            report.done.set_result(None)
        self._start_reports()

    def _pause(self, report: _Report, pause_s: float) -> None:
        """Sleeps between two attempts of a report. Raises if the report must free its thread."""
        if background.is_down(report.client):
            raise Unavailable("the registrations of this client wait for the cluster")
        self._note_answer(report)
        self._start_reports()
        time.sleep(pause_s)
        if self._waiting:
            report.yields_until_s = report.yields_until_s or clock.monotonic() + YIELDING_S
            if clock.monotonic() < report.yields_until_s:
                raise _Yielded

    def _note_answer(self, report: _Report) -> None:
        with self._lock:
            if (sent_s := self._unanswered.pop(report, None)) is not None:
                self._window.answered(clock.monotonic(), sent_s=sent_s)

    def _leave(self, report: _Report) -> None:
        """Frees a report's thread and its place in the window."""
        with self._lock:
            self._unanswered.pop(report, None)
            self._threads -= 1
            if self._threads:
                budget().give_back(self, THREAD_BYTES)

    def _put_back(self, report: _Report) -> None:
        """Queues a report again after a temporary error, and closes the window for a pause."""
        with self._lock, suppress(RuntimeError):  # no thread can start, so the next report resumes
            report.yields_until_s = None
            self._leave(report)
            self._waiting.append(report)
            if self._window.failed(clock.monotonic(), chance=random.SystemRandom().random()):
                background.thread.call_at(self._window.opens_s, self._start_reports)
