"""The exit of a process sends its registrations and closes, or says that it could not."""

from __future__ import annotations

import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow

WRITE_WITH_DEFAULT_PATIENCE = """
import atexit, contextlib, sys, threading
def write():
    from rendezvous_raft import Client
    from rendezvous_raft.shims.tracking import WriteTracker
    client = Client(sys.argv[1])
    tracker = WriteTracker(client, "posts", regions=["eu"])
    for number in range(40):
        with client.request(), contextlib.suppress(KeyError), tracker.track(bool):
            if number % 4 == 0:
                raise KeyError("rejected")
"""
WRITE = WRITE_WITH_DEFAULT_PATIENCE.replace(
    "def write():",
    """def write():
    from rendezvous_raft.client import background
    background.SILENCE_S = background.EXIT_SILENCE_S = background.FINISH_S_MAX = 120""",
)
"""The exit takes a few seconds of silence for an outage, and a busy machine can cause those."""
NO_LATE_THREADS = """
import threading
def start(thread, start=threading.Thread.start):
    if threading._SHUTTING_DOWN:
        raise RuntimeError("can't create new thread at interpreter shutdown")
    start(thread)
threading.Thread.start = start
"""
"""A stand-in for Python 3.12.0."""
PATCHES = {
    "threads": "",
    "no threads at the exit": NO_LATE_THREADS,
    "gevent": "import gevent.monkey; gevent.monkey.patch_all()",
    "gevent, real threads": "import gevent.monkey; gevent.monkey.patch_all(thread=False)",
    "eventlet": "import eventlet; eventlet.monkey_patch()",
}


def errors_of(program, address):
    command = [sys.executable, "-W", "ignore", "-c", program, address]
    return subprocess.run(command, check=True, capture_output=True, text=True).stderr


@pytest.mark.parametrize("library", PATCHES)
def test_the_exit_sends_everything(library, rendezvous_server):
    errors = errors_of(PATCHES[library] + WRITE + "write()", rendezvous_server.address)
    assert len(rendezvous_server.open_branches("posts")) == 30, errors
    assert "Traceback" not in errors
    assert "The process exits" not in errors


@pytest.mark.parametrize("earlier", [0, 1])
def test_an_exit_handler_may_write(earlier, rendezvous_server):
    errors_of(WRITE + "atexit.register(write)\n" + "write()" * earlier, rendezvous_server.address)
    assert len(rendezvous_server.open_branches("posts")) == 30 * (1 + earlier)


@pytest.mark.parametrize("library", ["threads", "gevent"])
def test_the_exit_counts_what_an_outage_has_kept(library):
    # If the exit waited for the end of the outage, the test would time out.
    patient = "from rendezvous_raft.client import background; background.FINISH_S_MAX = 3600\n"
    program = PATCHES[library] + WRITE_WITH_DEFAULT_PATIENCE + patient + "write()"
    errors = errors_of(program, "127.0.0.1:1")
    assert "40 branches are not registered" in errors


@pytest.mark.parametrize(
    "ending",
    [
        "atexit.register(write)",
        "threading.Thread(target=lambda: (threading.main_thread().join(), write())).start()",
    ],
)
def test_the_first_write_may_come_when_no_thread_can_start(ending, rendezvous_server):
    program = NO_LATE_THREADS + "import rendezvous_raft.shims.tracking" + WRITE + ending
    assert "Traceback" not in errors_of(program, rendezvous_server.address)
    assert len(rendezvous_server.open_branches("posts")) == 30


DAEMON = """
import atexit, sys, threading
from rendezvous_raft import Client
from rendezvous_raft.client import transport
transport.EXIT_BEGINS_S = 60  # the machine may be busy
client = Client(sys.argv[1])
client.register_request("r")
options = {"required_branches": ["missing"]}
waiter = threading.Thread(target=client.wait_request, args=["r"], kwargs=options, daemon=True)
waiter.start()
while not client.describe_request("r").waiters:
    waiter.join(0.01)
atexit.register(waiter.join, 0.3)  # a slow exit
"""


@pytest.mark.parametrize("ending", ["", "client.close()"])
def test_the_exit_is_quiet_while_a_daemon_thread_waits(ending, rendezvous_server):
    assert errors_of(DAEMON + ending, rendezvous_server.address) == ""


FROZEN = """
import asyncio, freezegun, time_machine
from rendezvous_raft import AsyncClient, Client, errors
for freeze in (freezegun.freeze_time, lambda day: time_machine.travel(day, tick=False)):
    with freeze("2001-02-03"):
        write()
        for pipeline in (True, False):
            with Client(sys.argv[1], pipeline=pipeline) as client:
                assert client.wait_request("r", required_branches=["b"], timeout=0).timed_out
        with contextlib.suppress(errors.Unavailable):
            asyncio.run(AsyncClient("127.0.0.1:1").check_request("r", timeout=0.3))
freezegun.freeze_time("2001-02-03").start()
write()
"""


def test_calls_and_the_exit_work_under_a_frozen_clock(rendezvous_server):
    assert "Traceback" not in errors_of(WRITE + FROZEN, rendezvous_server.address)
    assert len(rendezvous_server.open_branches("posts")) == 90
