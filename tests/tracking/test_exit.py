"""The exit of a process sends its registrations and closes, or says that it could not."""

from __future__ import annotations

import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow

WRITE = """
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
PATCHES = {
    "threads": "",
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
    assert len(rendezvous_server.open_branches("posts")) == 30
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
    errors = errors_of(PATCHES[library] + WRITE + patient + "write()", "127.0.0.1:1")
    assert "40 branches are not registered" in errors
