"""A process uses no connection, lock or queue of its parent, whichever fork hooks have run.

The forks are real, and so are the threads that hold the parent's locks. They run in a separate
program, because a thread that an earlier test has left could hang the child.
"""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from rendezvous_raft.base.system import process
from rendezvous_raft.client import Client, background
from rendezvous_raft.shims.tracking import WriteTracker

PROGRAM = """
import os, signal, sys, threading, traceback
from contextlib import ExitStack

from support.process_state import fork_with

from rendezvous_raft.client import _pipeline, background, evidence, queue_budget, reports
from rendezvous_raft.client import transport
from rendezvous_raft.context import RendezvousContext, Session
from rendezvous_raft.instrument.sql.connection.driver_interface import Address
from rendezvous_raft.instrument.sql.pool import primary_connection
from rendezvous_raft.instrument.sql.pool.primary_pool import Wanted, shared_pool
from rendezvous_raft.protocol.ids import IdFactory
from rendezvous_raft.base.system import process
from rendezvous_raft.tls import client_files
from rendezvous_raft.tracking.writes import marker_retries
from rendezvous_raft.tracking.reads import observations
from rendezvous_raft.tracking.writes import registrar
from rendezvous_raft.tracking.script_session import ScriptSession

ids, wanted = IdFactory(now_ms=lambda: 1), Wanted(Address("db", 5432, "shop", ""))
request = Session(RendezvousContext(ids.request_id()))
script = ScriptSession(ids.request_id, {"shop-committed": ""}, bool)
script.writes.name_marker("shop-open", "", is_registered=False, is_open=True)
idle = shared_pool().take(wanted)
idle.idle_since_s = 0.0
queue_budget.budget().take("queue", 1)
background.unfinished().pending["branch"] = "client"


def queues():
    return (
        _pipeline._pipelines(), transport._health_checks(), reports._reports(), registrar._queues(),
        observations._unsent(), evidence._totals(), process.timer.start(), background.thread.start()
    )


def locks():
    return (
        shared_pool()._lock, primary_connection._watchdog()._lock, marker_retries.retries()._lock,
        queue_budget.budget()._lock, observations._lock(), request.writes.lock,
        script.writes.lock,
    )


def locks_that_hooks_wait_for():
    return process.counter_lock(), client_files._reloading()


def hold(held, is_held, is_over):
    with ExitStack() as stack:
        for lock in held:
            stack.enter_context(lock)
        is_held.set()
        is_over.wait()


def check_child():
    for lock in (*locks(), *locks_that_hooks_wait_for()):
        assert lock.acquire(blocking=False), lock
        lock.release()
    assert not set(map(id, queues())) & set(map(id, queues_of_parent))
    assert shared_pool().take(wanted) is not idle
    assert (background.running(), queue_budget.budget().taken_bytes) == ([], 0)
    script.writes.name_marker("shop-own", "", is_registered=False, is_open=True)
    assert list(script.writes.markers) == ["shop-committed", "shop-own"]


sys.setswitchinterval(1_000)  # No thread asks for the GIL during a fork.
queues_of_parent = queues()
for hooks in ("none", "child's", "all"):
    held = locks() + (() if hooks == "all" else locks_that_hooks_wait_for())
    is_held, is_over = threading.Event(), threading.Event()
    (holder := threading.Thread(target=hold, args=(held, is_held, is_over))).start()
    is_held.wait()
    child = fork_with(hooks)
    os.write(1, f"{ids.request_id()}\\n".encode())
    if not child:
        signal.alarm(120)  # ends a child that hangs
        try:
            check_child()
        except BaseException:
            traceback.print_exc()
        os._exit(0)
    is_over.set()
    holder.join()
    assert os.waitpid(child, 0)[1] == 0
assert shared_pool().take(wanted) is idle and "shop-open" in script.writes.markers
os._exit(0)
"""


def test_a_child_gets_its_own_connections_locks_queues_and_ids():
    command = [sys.executable, "-W", "ignore", "-c", PROGRAM]

    done = subprocess.run(
        command, cwd=Path(__file__).parents[2], capture_output=True, text=True, check=False
    )

    assert (done.returncode, done.stderr) == (0, ""), done.stderr
    assert len(set(done.stdout.split())) == 6


@pytest.mark.parametrize(
    ("master", "worker", "expected_s"),
    [("this", 0, 1.0), ("none", 0, 1.0), ("none", 1, 0.05), ("other", 1, 0.05), ("other", 0, 0.05)],
    ids=["master", "before the forks", "worker without a master", "worker", "mule or spooler"],
)
def test_our_threads_rarely_wake_where_uwsgi_forks(monkeypatch, master, worker, expected_s):
    master_id = {"this": os.getpid(), "none": 0, "other": os.getpid() + 1}[master]
    stand_in = SimpleNamespace(masterpid=lambda: master_id, worker_id=lambda: worker)
    monkeypatch.setitem(sys.modules, "uwsgi", stand_in)

    assert process.safe_pause_s(0.05) == expected_s


def test_a_write_in_uwsgis_master_leaves_no_call_in_progress(monkeypatch, rendezvous_server):
    monkeypatch.setattr(background, "SILENCE_S", 120)  # A busy machine is no outage.
    monkeypatch.setitem(sys.modules, "uwsgi", SimpleNamespace(masterpid=os.getpid, worker_id=int))
    with Client(rendezvous_server.address) as client, client.request():
        for count in (1, 2, 3):
            with WriteTracker(client, "posts", regions=["eu"]).track(lambda _: False):
                assert background.running(client) == []
            assert len(rendezvous_server.open_branches()) == count
        assert not any(one.pipeline for one in client._transport._here().open)
