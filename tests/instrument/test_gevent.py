"""The client and the context in a process that gevent or eventlet has patched."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.timeout(180)]

PATCHES = {
    "gevent": "import gevent as green, gevent.monkey; gevent.monkey.patch_all()",
    "gevent, real threads": (
        "import gevent as green, gevent.monkey; gevent.monkey.patch_all(thread=False)"
    ),
    "eventlet": "import eventlet as green; green.monkey_patch()",
}
CLIENT = """
from rendezvous_raft import Client
from rendezvous_raft.client import background
from rendezvous_raft.propagation.calls import wait_until
client = Client.from_env()
"""
USE = "client.register_request()\n"
WAITS = """
import time
def result(greenlet):
    return greenlet.get() if hasattr(greenlet, "get") else greenlet.wait()

branch = client.register_branch("shop", regions=["us"], request_id="r", monitored=False)
# More waits than the pool of real threads has room for.
waits = [green.spawn(client.wait_request, "r", timeout=60) for _ in range(90)]
killed = green.spawn(client.wait_request, "r", timeout=60)
while len(client.describe_request("r").waiters) <= len(waits):
    time.sleep(0.01)
killed.kill()
client.close_branch(branch.branch_id, "us")
print({result(one).timed_out for one in waits})

done = []
green.spawn(done.append, True)
print(wait_until(lambda: bool(done), 60))  # It also starts the scheduler of the background.

from rendezvous_raft.shims.tracking import WriteTracker
import contextlib
def write(number):
    tracker = WriteTracker(client, "shop", regions=["us"])
    with client.request("writes"), contextlib.suppress(KeyError), tracker.track(bool):
        if number % 2:
            raise KeyError("rejected")
[result(one) for one in [green.spawn(write, number) for number in range(80)]]
client.close()
"""
SPAWNS = {
    "gevent": """
import gevent.pool, gevent.threadpool
gevent.spawn(note).get()
gevent.spawn_later(0, note).get()
gevent.spawn(lambda: gevent.spawn(note).get()).get()
gevent.pool.Pool(2).map(note, [1])
gevent.threadpool.ThreadPool(1).spawn(func=note).get()
""",
    "eventlet": """
green.spawn(note).wait()
green.spawn_after(0, note).wait()
pool = green.GreenPool()
list(pool.imap(note, [1]))
pool.spawn(note).wait()
pool.spawn_n(note)
pool.waitall()
""",
}
REQUEST = """
import concurrent.futures, contextvars
from rendezvous_raft import RendezvousContext, current_context, use_context
own, seen = contextvars.ContextVar("own", default="unset"), []
own.set("set")
def note(*_):
    seen.append((current_context() and current_context().request_id, own.get()))
executor = concurrent.futures.ThreadPoolExecutor(1)
with use_context(RendezvousContext("r1")):
    exec({spawns!r})
    executor.submit(note).result()
print(len(seen), set(seen))
executor.submit(note).result()
print(seen[-1])

from rendezvous_raft.tracking.blocks import is_suppressed, suppress
seen.clear()
def note(*_):
    seen.append(is_suppressed())
executor = concurrent.futures.ThreadPoolExecutor(1)
with use_context(RendezvousContext("r1")):
    with suppress():
        exec({spawns!r})
        executor.submit(note).result()
    assert set(seen) == {{True}}, seen
    assert not executor.submit(is_suppressed).result()
"""


def output(directory, program, **variables):
    rules = "standalone = true\n[[propagate]]\nclients = ['threads']\n"
    (directory / "rendezvous-rules.toml").write_text(rules)
    environment = os.environ | variables
    command = [sys.executable, "-c", program]
    return subprocess.check_output(command, cwd=directory, env=environment, text=True, timeout=90)


@pytest.mark.parametrize(
    ("library", "order"),
    [
        ("gevent", "import first"),
        pytest.param("gevent", "patch first", marks=pytest.mark.long),
        pytest.param("gevent", "call first", marks=pytest.mark.long),
        pytest.param("gevent, real threads", "import first", marks=pytest.mark.long),
        pytest.param("eventlet", "import first", marks=pytest.mark.long),
        pytest.param("eventlet", "patch first", marks=pytest.mark.long),
        pytest.param("eventlet", "call first", marks=pytest.mark.long),
    ],
)
def test_a_wait_lets_other_greenlets_run(library, order, rendezvous_server, tmp_path):
    patch = PATCHES[library] + "\n"
    start = {"patch first": patch + CLIENT, "import first": CLIENT + patch}
    program = start.get(order, CLIENT + USE + patch) + WAITS
    seen = output(tmp_path, program, RENDEZVOUS_ENDPOINTS=rendezvous_server.address)
    assert seen == "{False}\nTrue\n"
    assert len(rendezvous_server.open_branches("shop")) == 40


ONE_WAIT = """
branch = client.register_branch("shop", regions=["us"], request_id="r", monitored=False)
wait = green.spawn(client.wait_request, "r", timeout=60)
while not client.describe_request("r").waiters:
    green.sleep(0.01)
client.close_branch(branch.branch_id, "us")
print(wait.get().timed_out)
"""
WITHOUT_NAME = """
import sys, types, grpc
from grpc._cython import cygrpc
# grpcio keeps the real module, and the client finds this stand-in for that of another release.
names = ("g_gevent_activated", "g_gevent_pool", "g_gevent_threadpool")
kept = {{name: getattr(cygrpc, name) for name in names if name != {name!r}}}
sys.modules[cygrpc.__name__] = None if {name!r} == "cygrpc" else types.SimpleNamespace(**kept)
import logging
logging.basicConfig(stream=sys.stdout, format="%(message)s")
"""
NO_EFFECT = "none is missing, but they have no effect"


@pytest.mark.parametrize(
    "name",
    [
        "g_gevent_activated",
        pytest.param("g_gevent_threadpool", marks=pytest.mark.long),
        pytest.param("g_gevent_pool", marks=pytest.mark.long),
        pytest.param("cygrpc", marks=pytest.mark.long),
        pytest.param(NO_EFFECT, marks=pytest.mark.long),
    ],
)
def test_waits_let_others_run_without_a_name_of_grpcio(name, rendezvous_server, tmp_path):
    program = PATCHES["gevent"] + WITHOUT_NAME.format(name=name) + CLIENT + ONE_WAIT
    seen = output(tmp_path, program, RENDEZVOUS_ENDPOINTS=rendezvous_server.address)
    warning, timed_out = seen.splitlines()
    assert "may hang at its exit" in warning
    assert timed_out == "False"


WITHOUT_CACHE = """
import logging, sys, types
logging.basicConfig(stream=sys.stdout, format="%(message)s")
sys.modules["eventlet.green.threading"] = types.SimpleNamespace()  # stands in for another release
"""


@pytest.mark.parametrize(
    "change", [WITHOUT_CACHE, WITHOUT_NAME.format(name=NO_EFFECT)], ids=["eventlet", "grpcio"]
)
def test_calls_work_under_eventlet_without_a_private_name(change, rendezvous_server, tmp_path):
    program = PATCHES["eventlet"] + CLIENT + change + USE * 2
    seen = output(tmp_path, program, RENDEZVOUS_ENDPOINTS=rendezvous_server.address)
    (warning,) = seen.splitlines()
    assert "blocks all greenlets" in warning


GREEN_LOCKS = """
import threading
from eventlet.semaphore import Semaphore
users, acquire = set(), Semaphore.acquire
def noting(*arguments, **options):
    users.add(threading.get_native_id())
    return acquire(*arguments, **options)
Semaphore.acquire = noting
"""


def test_no_real_thread_takes_a_lock_of_eventlet(rendezvous_server, tmp_path):
    """If two real threads meet at such a lock, one of them never wakes."""
    program = PATCHES["eventlet"] + GREEN_LOCKS + CLIENT + WAITS + "print(len(users))"
    seen = output(tmp_path, program, RENDEZVOUS_ENDPOINTS=rendezvous_server.address)
    assert seen == "{False}\nTrue\n1\n"


@pytest.mark.parametrize("library", SPAWNS)
def test_a_greenlet_gets_the_request_and_no_other_variable(library, tmp_path):
    program = PATCHES[library] + REQUEST.format(spawns=SPAWNS[library])
    seen = output(tmp_path, program, RENDEZVOUS_AUTO="1")
    assert seen == "6 {('r1', 'unset')}\n(None, 'unset')\n"
