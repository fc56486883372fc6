"""A forked child is what the test has asked for, and an unusual start is a real one."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from support.fork_template import TEMPLATES, Templates

from rendezvous_raft.devcluster import cluster

pytestmark = [
    pytest.mark.slow,
    pytest.mark.real_start,
    pytest.mark.skipif(sys.platform != "linux", reason="needs Linux"),
    pytest.mark.xdist_group("templates"),
]

TELL = """
import json, os, sys
print(json.dumps({
    "is_forked": "rendezvous_raft" in sys.modules,
    "order": hash("a"),
    "seen": [
        sys.argv, sys.stdin.read(), os.getcwd(), os.environ.get("COLOR"), os.getppid(),
        os.getsid(0) == os.getpid(), os.getpgrp() == os.getpid(), os.listdir("/proc/self/fd"),
    ],
}))
sys.exit("the end")
"""


@pytest.fixture(scope="module")
def templates():
    with Templates() as templates:
        templates.variables.pop("PYTHONHASHSEED", None)
        yield templates


@pytest.fixture(autouse=True)
def _tell_stands_in_for_a_monitor(monkeypatch):
    monkeypatch.setattr(cluster, "monitor_command", lambda _: (sys.executable, "-c", TELL))
    monkeypatch.delenv("PYTHONHASHSEED", raising=False)


def told(*prefix, program=TELL, **options):
    command = [*prefix, sys.executable, "-c", program, "an argument"]
    done = subprocess.run(
        command, input="hello", capture_output=True, text=True, check=False, **options
    )
    assert (done.returncode, done.stderr) == (1, "the end\n")
    return json.loads(done.stdout)


@pytest.mark.parametrize("options", [{}, {"start_new_session": True}, {"process_group": 0}])
def test_a_forked_child_sees_what_a_real_one_sees(templates, options, tmp_path):
    real = told("env", "COLOR=red", cwd=tmp_path, **options)
    with templates.in_use():
        forked = told("env", "COLOR=red", cwd=tmp_path, **options)
    assert (real["is_forked"], forked["is_forked"]) == (False, True)
    assert forked["seen"] == real["seen"]


def test_consecutive_children_order_their_sets_differently(templates):
    with templates.in_use():
        assert len({told()["order"] for _ in range(TEMPLATES)}) == TEMPLATES


def test_a_signal_reaches_the_child(templates):
    command = [sys.executable, "-c", TELL]
    with templates.in_use(), subprocess.Popen(command, stdin=subprocess.PIPE) as child:
        child.terminate()
    assert child.returncode == -signal.SIGTERM


def test_dev_forks_its_nodes_and_adopts_them(templates):
    flags = "--nodes", "1", "--no-store", "--base-port", "0", "--json"
    command = [sys.executable, "-m", "rendezvous_raft", "dev", *flags]
    with templates.in_use(), subprocess.Popen(command, stdout=subprocess.PIPE) as dev:
        try:
            (node,) = json.loads(dev.stdout.readline())["nodes"]
            assert "fork_template" in Path(f"/proc/{node['pid']}/cmdline").read_text()
            assert f"PPid:\t{dev.pid}\n" in Path(f"/proc/{node['pid']}/status").read_text()
        finally:
            dev.terminate()
    assert dev.returncode == 0


def test_what_a_fork_cannot_follow_gets_a_real_start(templates):
    with templates.in_use():
        assert not told(env=os.environ | {"PYTHONPATH": "elsewhere"})["is_forked"]
        assert not told(umask=0o077)["is_forked"]
        assert not told("nice")["is_forked"]
        assert not told(program=TELL + "# another program")["is_forked"]
