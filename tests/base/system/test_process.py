"""The order and the time limit of the exit. `test_process_life.py` tests it with real work."""

from __future__ import annotations

import subprocess
import sys

import pytest

START = """
import atexit, threading
from rendezvous_raft.base.system import process
from rendezvous_raft.base.system.process import ExitStep, the_exit
"""
REVERSED_STEPS = """
the_exit.add(ExitStep.LOG, lambda: print("log"))
the_exit.add(ExitStep.DISCONNECT, lambda: 1 / 0)
the_exit.add(ExitStep.SEND, lambda: print("send"))
"""
SLOW_STEPS = """
now_s = 0
process.clock.monotonic = lambda: now_s
def wait():
    global now_s
    with the_exit.waiting() as deadline_s:
        print(round(deadline_s - now_s))
        now_s += 12
    now_s += 100  # The application's own handlers take none of the time.
for step in ExitStep:
    the_exit.add(step, wait)
"""
WITHOUT_FLAG = """
def check():
    del threading._SHUTTING_DOWN
    print(process.is_exiting())
atexit.register(check)
del threading._SHUTTING_DOWN
print(process.is_exiting())
"""


@pytest.mark.parametrize(
    ("program", "expected"),
    [(REVERSED_STEPS, "send log"), (SLOW_STEPS, "30 18 6"), (WITHOUT_FLAG, "False True")],
    ids=["order despite a failure", "one time limit", "without Python's private flag"],
)
def test_the_exit(program, expected):
    command = [sys.executable, "-c", START + program]
    done = subprocess.run(command, capture_output=True, text=True, check=True)
    assert done.stdout.split() == expected.split()


SHORT_PAUSES = """
import itertools, threading
from rendezvous_raft.base.system import clock, process

ticks, is_done, scheduler = itertools.count(), threading.Event(), process.Scheduler("test")
clock.monotonic = lambda: next(ticks) * 1e-9

def step(left):
    if left:
        scheduler.call_at(clock.monotonic() + 1.5e-9, step, left - 1)
    else:
        is_done.set()

scheduler.call_soon(step, 3_000)
assert is_done.wait(120), "the thread sleeps although a call is due"
"""


def test_a_scheduler_wakes_even_if_its_pause_is_over_before_it_begins():
    subprocess.run([sys.executable, "-c", SHORT_PAUSES], check=True)
