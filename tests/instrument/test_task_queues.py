"""Every way in which a queue sends, repeats or replaces a task. `queues/ways.py` explains them.

Senders and real workers run under `rendezvous run`. The replica is a real Redis that is cut off
from its primary. A second rule covers the broker, so that the queues' own calls are at risk too.
"""

from __future__ import annotations

import asyncio
import json
import os
import signal
import socket
import subprocess
import sys
from contextlib import ExitStack, contextmanager
from importlib.util import find_spec
from pathlib import Path

import pytest
from redis import Redis
from support.parts import one_in_ci

from rendezvous_raft.lab.stores.redis import RedisServer

pytestmark = [pytest.mark.slow, pytest.mark.timeout(240)]

APPLICATIONS = Path(__file__).with_name("queues")
RULES = """
[[redis]]
service = "orders"
regions = ["us"]
servers = ["127.0.0.1:{0}", "127.0.0.1:{1}"]
timeout = {timeout_s}

[[redis]]
service = "broker"
regions = ["us"]
servers = ["127.0.0.1:{2}"]
timeout = 30

[[receive]]
on_missing = "raise"

[[propagate]]
clients = ["celery", "rq", "dramatiq", "huey", "arq", "django-tasks"]
"""
WORKERS = {
    "celery": "-m celery -q -A on_celery worker -c 1 --without-mingle --without-gossip",
    "rq": "-m rq.cli worker -q -w rq.SimpleWorker --with-scheduler -u {broker}"
    " --exception-handler on_rq.handle",
    "dramatiq": "-m dramatiq on_dramatiq -p 1 -t 1",
    "huey": "-m huey.bin.huey_consumer on_huey.queue -q",
    "arq": "-m arq on_arq.Settings",
    "django": "on_django.py work",
}
WAYS = {"celery": 29, "rq": 27, "dramatiq": 20, "huey": 23, "arq": 12, "django": 13}


@pytest.fixture
async def ports(tmp_path):
    """Of the primary, its paused replica and the broker."""
    servers = [RedisServer(tmp_path / name) for name in ("primary", "replica", "broker")]
    with socket.socket() as nowhere:
        nowhere.bind(("127.0.0.1", 0))
        try:
            for name, server in zip(("primary", "replica", "broker"), servers, strict=True):
                (tmp_path / name).mkdir()
                await server.start()
            with Redis("127.0.0.1", servers[1].port) as replica:
                replica.replicaof("127.0.0.1", servers[0].port)
                await servers[1].wait_info("replication", "master_link_status", "up")
                replica.replicaof(*nowhere.getsockname())
            with Redis("127.0.0.1", servers[0].port) as primary:
                primary.set("lag", "")  # From here on, the replica reaches no checkpoint.
            yield [one.port for one in servers]
        finally:
            for server in servers:
                await server.stop()


@contextmanager
def started(arguments, environment, log, *, is_plain=False, **options):
    runner = [] if is_plain else [sys.executable, "-m", "rendezvous_raft", "run"]
    command = [*runner, sys.executable, *arguments]
    with (
        log.open("wb") as errors,
        subprocess.Popen(
            command, cwd=APPLICATIONS, env=environment, stderr=errors, process_group=0, **options
        ) as process,
    ):
        try:
            yield process
        finally:
            if process.poll() is None:  # A graceful shutdown can take a minute.
                os.killpg(process.pid, signal.SIGKILL)


async def try_ways(queue, ports, folder, *, timeout_s=0.02, **variables):
    """Returns how many ways were tried, and those with an unexpected outcome."""
    if queue == "arq" and not find_spec("arq"):
        pytest.skip("arq is not installed: pip install --no-deps arq")
    (rules := folder / "rules.toml").write_text(RULES.format(*ports, timeout_s=timeout_s))
    urls = [f"redis://127.0.0.1:{port}" for port in ports]
    environment = {
        **os.environ,
        **dict(zip(("PRIMARY", "REPLICA", "BROKER"), urls, strict=True)),
        "PYTHONPATH": str(Path(__file__).parents[1]),  # for `support`
        "NOTES": str(folder),
        "RENDEZVOUS_AUTO_RULES": str(rules),
        "RENDEZVOUS_STANDALONE": "true",
        "dramatiq_worker_timeout": "50",
        **variables,
    }
    worker = WORKERS[queue].format(broker=urls[2]).split()
    logs = folder / "worker.log", folder / "sender.log"
    with ExitStack() as stack:
        is_plain = "PLAIN_WORKER" in variables
        stack.enter_context(started(worker, environment, logs[0], is_plain=is_plain))
        sender = stack.enter_context(
            started([f"on_{queue}.py"], environment, logs[1], stdout=subprocess.PIPE)
        )
        output, _ = await asyncio.to_thread(sender.communicate, timeout=200)
    errors = "\n".join(log.read_text() for log in logs)
    sys.stderr.write(errors)
    assert sender.returncode == 0
    assert "does not instrument" not in errors
    assert errors.count("does not cover") == (queue == "django" and not is_plain)
    ways = json.loads(output)
    return len(ways), {name: seen for name, (expected, seen) in ways.items() if seen != expected}


@pytest.mark.parametrize(
    "queue",  # Celery takes long to notice a killed task. `test_instrument_queues.py` has it too.
    [pytest.param(one, marks=[pytest.mark.long] * (one == "celery")) for one in WORKERS],
)
async def test_the_context_follows_every_task(queue, ports, tmp_path):
    assert await try_ways(queue, ports, tmp_path) == (WAYS[queue], {})


@one_in_ci("queue", WORKERS, "huey")
async def test_it_does_so_with_a_cluster(queue, ports, tmp_path, rendezvous_server):
    cluster = {
        "RENDEZVOUS_STANDALONE": "false",
        "RENDEZVOUS_ENDPOINTS": rendezvous_server.address,
        "RENDEZVOUS_REGION": "us",
    }
    assert await try_ways(queue, ports, tmp_path, timeout_s=1, **cluster) == (WAYS[queue], {})


@one_in_ci("queue", WORKERS, "huey")
async def test_a_worker_without_rendezvous_runs_the_tasks(queue, ports, tmp_path):
    count, unexpected = await try_ways(queue, ports, tmp_path, PLAIN_WORKER="true")
    assert count > 0
    assert unexpected == {}
