"""What the children of a script inherit. A named marker stands in for a write."""

from __future__ import annotations

import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow

SCRIPT = """
import gc, multiprocessing, os, subprocess, threading, weakref
from concurrent.futures import ProcessPoolExecutor
from rendezvous_raft.context import current_session, use_session
from rendezvous_raft.instrument import fresh
from rendezvous_raft.instrument.request import incoming
from rendezvous_raft.instrument.outside_requests import OutsideInstrumentor

def write(name):
    current_session().writes.name_marker(name, "origin", is_registered=False)
    return name

def knows(name):
    return name in current_session().writes.markers

def is_fresh():
    return current_session().fresh_block is not None

multiprocessing.set_start_method("fork")
OutsideInstrumentor(()).instrument()
"""


def output_of(code):
    return subprocess.check_output([sys.executable, "-c", SCRIPT + code], text=True).split()


def test_a_pool_sees_the_writes_of_the_generator_that_feeds_it():
    code = """
with multiprocessing.Pool(1) as pool, ProcessPoolExecutor(1) as executor:
    for number, method in enumerate((pool.imap, pool.imap_unordered, pool.map, executor.map)):
        print(*method(knows, (write(f"shop-{number}{one}") for one in "ab")))
"""
    assert output_of(code) == ["True"] * 8


def test_a_child_says_that_a_write_of_another_service_may_be_uncommitted():
    code = """
from rendezvous_raft import RendezvousContext
from rendezvous_raft.context.lineage import Lineage

def may_be_open():
    return current_session().context.lineage.uncommitted is not None

with ProcessPoolExecutor(1) as executor:
    for uncommitted in None, ():
        lineage = Lineage((("shop-1", "origin"),), uncommitted=uncommitted)
        current_session().learn(RendezvousContext("r", lineage=lineage))
        print(executor.submit(may_be_open).result())
"""
    assert output_of(code) == ["False", "True"]


def test_the_tasks_of_a_child_take_a_checkpoint():
    code = """
def is_incomplete():
    return current_session().context.lineage.needs_checkpoint

with ProcessPoolExecutor(1) as executor:
    print(executor.submit(is_incomplete).result())
"""
    assert output_of(code) == ["True"]


def test_only_the_functions_of_a_fresh_block_are_fresh():
    code = """
with ProcessPoolExecutor(1) as executor:
    with fresh():
        print(executor.submit(is_fresh).result())
    print(executor.submit(is_fresh).result())
"""
    assert output_of(code) == ["True", "False"]


def test_a_child_gets_the_variables_that_python_does_not_know_of():
    code = """
os.environ.update(RENDEZVOUS_AUTO="1", REMOVED="there")
os.putenv("ADDED", "a=b")
os.unsetenv("REMOVED")
write("shop-1")
subprocess.run("echo $ADDED ${REMOVED-gone} ${RENDEZVOUS_PARENT_MARKERS#*!}", shell=True)
"""
    assert output_of(code) == ["a=b", "gone", "shop-1"]


def test_a_request_with_very_many_writes_can_start_a_child():
    code = """
with use_session(incoming.new_request()):
    for number in range(5_000):
        write(f"shop-{number:026}")
    command = "echo ${RENDEZVOUS_PARENT_MARKERS:+started}"
    subprocess.run(command, shell=True, env={"RENDEZVOUS_AUTO": "1"})
"""
    assert output_of(code) == ["started"]


def test_the_thread_of_a_request_is_freed_without_a_collection():
    code = """
gc.disable()
with use_session(incoming.new_request()):
    thread = threading.Thread()
    thread.start()
    thread.join()
thread = weakref.ref(thread)
print(thread())
"""
    assert output_of(code) == ["None"]
