"""A problem that every request meets appears in the log once."""

from __future__ import annotations

import logging

import pytest

from rendezvous_raft.base.system import Logger, once


def test_each_cause_is_logged_once(caplog, monkeypatch):
    # Other tests configure structlog, whose class of loggers finds the caller in its own way.
    monkeypatch.setattr(logging.Logger.manager, "loggerClass", logging.Logger)
    for server in "abab":
        Logger("rendezvous_raft.warns_once").warn_once("%s lags", server)
    assert caplog.messages == ["a lags", "b lags"]
    assert {one.pathname for one in caplog.records} == {__file__}


def test_a_kind_with_many_causes_floods_no_log_and_silences_no_other_kind():
    assert sum(once.is_first("place", number % 10, causes_max=3) for number in range(50)) == 3
    assert once.is_first("server", 0)


@pytest.mark.parametrize("hourly", [False, True])
def test_only_an_hourly_problem_is_reported_again(monkeypatch, hourly):
    reported = []
    for now_s in (0, 3_599, 3_600, 3_601):
        monkeypatch.setattr(once, "monotonic", lambda now_s=now_s: now_s)
        reported.append(once.is_first("no table", "shop", hourly=hourly))
    assert reported == [True, False, hourly, False]
