"""Runs each test of a library inside a request, and notes its outcome in the file `OUTCOMES`.

For SQLAlchemy, this module is a plugin of pytest. `django_suite.py` uses it for Django.
"""

from __future__ import annotations

import json
import os
import uuid
from contextlib import contextmanager
from pathlib import Path

import pytest


def note(test, **facts):
    with Path(os.environ["OUTCOMES"]).open("a", encoding="utf-8") as file:
        file.write(json.dumps({"test": test, **facts}) + "\n")


@contextmanager
def request_for(test):
    """Runs the block in a request. A plain run does not even import Rendezvous."""
    if "RENDEZVOUS_AUTO" not in os.environ:
        yield
        return
    import rendezvous_raft as rv

    with rv.use_context(rv.RendezvousContext.decode(f"1;r={uuid.uuid4()};m=")):
        yield
        note(test, has_marker="!" in rv.current_context().encode())


@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_call(item):
    with request_for(item.nodeid):
        yield


def pytest_runtest_logreport(report):
    if report.when == "call" or not report.passed:
        note(report.nodeid, outcome=report.outcome, error=report.longreprtext)
