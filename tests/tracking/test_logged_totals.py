"""What an application without metrics finds in its log."""

from __future__ import annotations

import re
import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow

START = """
import logging.config, os, sys, threading, time
from rendezvous_raft.client import evidence
from rendezvous_raft.base.system import process
from rendezvous_raft.tracking.reads.reader import Reader
Reader(None, None)
evidence.TOTALS_S = 3_600
def count(warning=""):
    evidence.count(evidence.Reason.COOKIE, warning)
"""
MINUTES = """
evidence.TOTALS_S = 0
for _ in range(2):
    count()
    process.timer.call_at(time.monotonic(), (logged := threading.Event()).set)
    logged.wait()
"""
CONFIGURE = "logging.config.dictConfig({'version': 1, 'loggers': {%s}}); "


@pytest.mark.parametrize(
    ("code", "lines"),
    [
        ("count('late')", ["late"]),
        ("count('late'); count(); count()", ["late", "cookie=3"]),
        (MINUTES, ["cookie=1", "cookie=2"]),
        ("count(); count(); os.wait() if os.fork() else count()", ["cookie=1", "cookie=2"]),
        ("count('late'); " + CONFIGURE % "" + "count()", ["late", "cookie=2"]),
        (CONFIGURE % "'rendezvous_raft': {'level': 'ERROR'}" + "count()", []),
        ("logging.getLogger(evidence.__name__).disabled = True; count()", []),
    ],
    ids=["warned", "exit", "minutes", "fork", "configured", "level", "disabled"],
)
def test_counts_without_a_warning_reach_the_log(code, lines):
    command = [sys.executable, "-c", START + code]
    log = subprocess.run(command, capture_output=True, text=True, check=True).stderr
    assert re.findall(r"\blate\b|cookie=\d+", log) == lines
