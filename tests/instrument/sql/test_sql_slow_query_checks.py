"""When a slow fallback query is checked and given up. Server, clock and watchdog are stand-ins."""

from __future__ import annotations

from contextlib import nullcontext
from contextvars import Context
from dataclasses import replace
from itertools import pairwise
from math import inf
from types import SimpleNamespace

import pytest

from rendezvous_raft.instrument.sql.connection.driver_interface import Address
from rendezvous_raft.instrument.sql.fallback import slow_query_checks
from rendezvous_raft.instrument.sql.pool.primary_connection import PrimaryConnection, TimeLimit


class WorkingServer:
    """Answers each check: the query is running, and waits for no lock."""

    dialect = SimpleNamespace(is_mysql=False)

    async def run(self, _text):
        return [("0",)]

    end = run


@pytest.mark.parametrize(
    ("usage", "is_pooled", "pause_s", "answer_s"),
    [("1/100", False, 10, 2), ("1/100", True, 10, 10), ("1/20", False, 1.5, 2)],
    ids=["direct", "pooler", "few connections left"],
)
def test_checks_become_rare_but_notice_a_dead_primary_when_the_manual_says(
    monkeypatch, usage, is_pooled, pause_s, answer_s
):
    checks_s, limit = [0.0], TimeLimit(0.0, 0.0, 0.0)
    monkeypatch.setattr(slow_query_checks, "clock", SimpleNamespace(monotonic=lambda: checks_s[-1]))
    monkeypatch.setattr(PrimaryConnection, "within", lambda *_: nullcontext(limit))
    monkeypatch.setattr(slow_query_checks, "process", SimpleNamespace(start_thread=call_directly))
    primary = PrimaryConnection(Address("db", 5432, "shop", ""), None, is_pooled=is_pooled)
    primary.link, primary.reopen = WorkingServer(), lambda: nullcontext(WorkingServer())
    primary.budget.note_usage(usage, 0.0)

    with slow_query_checks.ProgressChecks(primary, deadline_s=5, step_s=1).running():
        for _ in range(5):
            due_s, check = limit.alarm
            assert limit.deadline_s == due_s + answer_s
            checks_s.append(due_s)
            check()

    assert [later - earlier for earlier, later in pairwise(checks_s[2:])] == [pause_s] * 3


@pytest.mark.parametrize(("is_blocked", "end_s"), [("0", inf), ("1", 0.6)])
def test_only_a_query_that_is_known_to_run_outlasts_the_end_of_its_fallback(
    monkeypatch, is_blocked, end_s
):
    async def ask(_checks):
        return [(is_blocked,)]

    monkeypatch.setattr(slow_query_checks, "clock", SimpleNamespace(monotonic=lambda: 0.0))
    monkeypatch.setattr(slow_query_checks, "process", SimpleNamespace(start_thread=call_directly))
    monkeypatch.setattr(slow_query_checks.ProgressChecks, "_ask", ask)
    limit = TimeLimit(0.0, 0.0, 0.0)
    monkeypatch.setattr(
        PrimaryConnection, "within", lambda _, __, end_s: nullcontext(replace(limit, end_s=end_s))
    )
    primary = PrimaryConnection(Address("db", 5432, "shop", ""), None)
    checks = slow_query_checks.ProgressChecks(primary, deadline_s=0.6, step_s=1, end_s=0.6)
    with checks.running():
        due_s, check = checks._limit.alarm
        assert (due_s, checks._limit.end_s) == (0.3, 0.6)
        check()
    assert checks._limit.end_s == end_s


def call_directly(_name, function, *arguments, real):
    Context().run(function, *arguments)
