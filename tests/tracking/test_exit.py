"""The exit of a process sends its registrations and closes, or says that it could not.

These are the unusual exits. `instrument/sql/test_process_life.py` has the usual ones.
"""

from __future__ import annotations

import socket
import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow
LONG = pytest.mark.long

WRITE = """
import atexit, contextlib, sys, threading
def write():
    from rendezvous_raft import Client
    from rendezvous_raft.client import background
    # The exit takes a few seconds of silence for an outage, and a busy machine can cause those.
    background.SILENCE_S = background.EXIT_SILENCE_S = background.FINISH_S_MAX = 120
    background.process.EXIT_S_MAX = 120
    from rendezvous_raft.shims.tracking import WriteTracker
    client = Client(sys.argv[1])
    tracker = WriteTracker(client, "posts", regions=["eu"])
    for number in range(40):
        with client.request(), contextlib.suppress(KeyError), tracker.track(bool):
            if number % 4 == 0:
                raise KeyError("rejected")
"""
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
    "no threads at the exit": NO_LATE_THREADS,
    "gevent": "import gevent.monkey; gevent.monkey.patch_all()",
    "gevent, real threads": "import gevent.monkey; gevent.monkey.patch_all(thread=False)",
    "eventlet": "import eventlet; eventlet.monkey_patch()",
}


def errors_of(program, address):
    command = [sys.executable, "-W", "ignore", "-c", program, address]
    return subprocess.run(command, check=True, capture_output=True, text=True).stderr


@pytest.mark.parametrize("library", ["no threads at the exit", "gevent, real threads"])
def test_the_exit_sends_everything(library, rendezvous_server):
    errors = errors_of(PATCHES[library] + WRITE + "write()", rendezvous_server.address)
    assert len(rendezvous_server.open_branches("posts")) == 30, errors
    assert "Traceback" not in errors
    assert "The process exits" not in errors


@pytest.mark.parametrize("earlier", [0, 1])
def test_an_exit_handler_may_write(earlier, rendezvous_server):
    errors_of(WRITE + "atexit.register(write)\n" + "write()" * earlier, rendezvous_server.address)
    assert len(rendezvous_server.open_branches("posts")) == 30 * (1 + earlier)


DESTRUCTOR = """
import contextlib, sys
from rendezvous_raft import Client
from rendezvous_raft.client import background
from rendezvous_raft.shims.tracking import WriteTracker
background.FINISH_S_MAX = background.process.EXIT_S_MAX = 3600  # A needless wait fails the test.
client = Client(sys.argv[1])
tracker = WriteTracker(client, "posts", regions=["eu"])
class Owner:
    def __del__(self):
        for is_rejected in (False, True, False):
            with client.request(), contextlib.suppress(KeyError), tracker.track(bool):
                if is_rejected:
                    raise KeyError("rejected")
        client.close()
        print("written", file=sys.stderr)
owner = Owner()
"""
CONNECT = "client.register_request()\n"
PATIENT = "background.SILENCE_S = background.EXIT_SILENCE_S = 120\n"


def test_a_destructor_registers_its_writes_at_the_exit(rendezvous_server):
    assert errors_of(DESTRUCTOR + PATIENT + CONNECT, rendezvous_server.address) == "written\n"
    assert len(rendezvous_server.open_branches("posts")) == 2


@pytest.mark.parametrize(
    "program",
    [
        pytest.param(DESTRUCTOR, id="no connection"),
        pytest.param(PATCHES["gevent"] + DESTRUCTOR + CONNECT, id="gevent"),
        pytest.param(PATCHES["eventlet"] + DESTRUCTOR + CONNECT, id="eventlet", marks=LONG),
    ],
)
def test_a_destructor_that_cannot_reach_the_cluster_writes_and_says_so(program, rendezvous_server):
    errors = errors_of(program, rendezvous_server.address)
    assert errors.count("was not registered") == 3, errors
    assert errors.endswith("written\n")


def test_a_destructor_does_not_wait_for_a_silent_cluster():
    attempt = "with contextlib.suppress(Exception): client.register_request(timeout=0.1)"
    with socket.create_server(("127.0.0.1", 0)) as silent:
        errors = errors_of(DESTRUCTOR + attempt, f"127.0.0.1:{silent.getsockname()[1]}")
    assert "not registered" in errors
    assert errors.endswith("written\n")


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
