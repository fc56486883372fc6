"""Runs the programs and commands of docs/format.md, with PostgreSQL, Redis and real clusters.

Only addresses and paths differ from the page: machines are addresses on loopback, and processes
start without systemd.
"""

from __future__ import annotations

import json
import os
import random
import re
import shlex
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import psycopg
import pytest
from anyio.from_thread import start_blocking_portal
from support.ordinary_stores import PostgresStore
from support.waiting import until_sync

pytestmark = [
    pytest.mark.slow,
    pytest.mark.long(reason="installs packages with npm"),
    pytest.mark.timeout(600),
]

PAGE = (Path(__file__).parents[3] / "docs" / "format.md").read_text()
BLOCKS = re.findall(r"(?ms)^```\w+\n(.*?)^```", PAGE)


def command(part):
    """Returns the only command of the page that has this part."""
    lines = "".join(BLOCKS).replace("\\\n", "").splitlines()
    (found,) = [one for one in lines if part in one]
    return found


class Terminal:
    """Runs shell commands in the directory with the page's programs."""

    def __init__(self, stack, directory, variables):
        self._stack, self.directory = stack, directory
        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        self._options = {"cwd": directory, "env": {**os.environ, **variables, "PATH": path}}
        self._options |= {"stdout": subprocess.PIPE, "text": True}

    def run(self, line):
        return subprocess.run(["sh", "-c", line], check=True, **self._options).stdout

    def start(self, line):
        """Starts a command that runs until the test ends, and returns its output."""
        process = subprocess.Popen(["env", *shlex.split(line)], **self._options)
        self._stack.enter_context(process)
        self._stack.callback(process.terminate)
        return process.stdout


@pytest.fixture
def store(tmp_path_factory):
    servers = PostgresStore(tmp_path_factory.mktemp("postgres"), one_way_s=0)
    with start_blocking_portal() as portal, portal.wrap_async_context_manager(servers):
        with psycopg.connect(servers.admin_url("eu")) as primary:
            primary.execute("CREATE TABLE orders (id text)")
        yield servers


@pytest.fixture
def terminal(tmp_path, store, redis_server):
    for block in BLOCKS:
        if name := re.match(r"(?:#|//) (\S+)\n", block):
            (tmp_path / name[1]).write_text(block)
    variables = {"PRIMARY_URL": store.admin_url("eu"), "REPLICA_URL": store.admin_url("us")}
    with ExitStack() as stack:
        terminal = Terminal(stack, tmp_path, variables | {"QUEUE_URL": redis_server.admin_url})
        terminal.run(command("rendezvous init"))
        terminal.run(command("npm install") + " --prefix .")
        yield terminal


def check_orders(terminal, store, worker, prefix):
    """The worker finds an order, and says so if it cannot. `prefix` connects the shop."""

    def place(order):
        terminal.run(f"{prefix} {command('python shop.py').removesuffix('1')} {order}")
        return worker.readline().strip()

    # The monitors may still be connecting.
    until_sync(lambda: place(1) == "order 1: found, level fresh", "a fresh read")
    with psycopg.connect(store.admin_url("us"), autocommit=True) as replica:
        replica.execute("SELECT pg_wal_replay_pause()")
        state = "SELECT pg_get_wal_replay_pause_state()"
        until_sync(lambda: replica.execute(state).fetchone() == ("paused",))
        assert place(2) == "order 2: missing, level none"


def test_the_example_runs_with_a_development_cluster(terminal, store):
    ready = terminal.start(command("rendezvous dev") + " --base-port 0 --json").readline()
    eu, us = json.loads(ready)["nodes"]
    worker = terminal.start(command("WAIT_URL=http:").replace("127.0.0.1:7611", us["http"]))
    check_orders(terminal, store, worker, f"RENDEZVOUS_ENDPOINTS={eu['grpc']}")
    answer = terminal.run(command("curl").replace("127.0.0.1:7611", us["http"]))
    assert "rendezvous-level: none" in answer.lower()


@pytest.mark.skipif(sys.platform != "linux", reason="needs several addresses on loopback")
def test_the_example_runs_with_a_created_cluster(terminal, store):
    network = f"127.{random.SystemRandom().randrange(1, 255)}."
    terminal.run(command("cluster create").replace("10.0.", network))
    for settings in (terminal.directory / "cluster").glob("*/settings.toml"):
        machine = settings.parent
        text = settings.read_text().replace("/etc/rendezvous/tls", str(machine))
        settings.write_text(text.replace("/var/lib/rendezvous", str(machine / "data")))
        kind = "monitor" if "[[watch]]" in text else "server"
        terminal.start(f"rendezvous {kind} run --config {settings}")
    terminal.run("cluster/operator/env rendezvous check health --wait 5m")
    worker = terminal.start(command("WAIT_URL=https:").replace("10.0.", network))
    check_orders(terminal, store, worker, "cluster/shop/env")
