"""`rendezvous run --observe`, with a real Redis and a replica that has lost its primary."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import subprocess
import sys
from contextlib import AsyncExitStack

import pytest
from redis import Redis
from support.waiting import until

from rendezvous_raft.lab.stores.redis import RedisServer

pytestmark = pytest.mark.slow

RULES = """
[[redis]]
service = "shop"
regions = ["eu"]
timeout = 3600

[[receive]]
start_requests = true
cookie = true
cookie_secret = "only for this test"
cookie_timeout = 3600
"""
SHOP = """\
import os, sys, flask, redis
primary, replica = (redis.Redis("127.0.0.1", int(port)) for port in sys.argv[1:])
app = flask.Flask("shop")
app.testing = True

@app.post("/<key>")
def place(key):
    primary.set(key, "placed")
    primary.get(key)
    return repr(replica.get(key))

@app.get("/<key>")
def show(key):
    return repr(replica.get(key))

browser = app.test_client()
browser.environ_base |= {"HTTP_SEC_FETCH_DEST": "document", "HTTP_SEC_FETCH_SITE": "same-origin"}
print(app.test_client().get("/0").text, *(browser.post(f"/{key}").text for key in range(3)))
if child := os.fork():
    os.waitpid(child, 0)
    sys.exit(7)
print(browser.get("/0").text, flush=True)
os._exit(0)
"""
SUMMARY = """\
Rendezvous observed 4 stale reads among 7 after a write.
The levels of all reads, without protection: fresh 3, own writes 0, none 5.
Without --observe, 2 reads would need 2 checkpoints, each a round trip to the primary. These reads \
may have been stale. While a replica lags, most reads skip the checkpoint to spare the primary, \
and see only their caller's own writes. To opt out, use suppress() or `fresh = false`.
Stale reads, whose server lacked a write of their request:
       3  shop  shop.py:10 in place  route /*
       1  shop  shop.py:14 in show  route /*
Checkpoints that would be taken, usually one for each request:
       2  shop  shop.py:14 in show  route /*
"""
RUN = [sys.executable, "-m", "rendezvous_raft", "run", "--observe"]


@pytest.fixture
def directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    monkeypatch.setenv("PYTHONUNBUFFERED", "1")
    (tmp_path / "rendezvous-rules.toml").write_text(RULES, encoding="utf-8")
    return tmp_path


async def test_stale_reads_of_all_processes_go_ahead_and_are_summed_up(directory, redis_server):
    (directory / "shop.py").write_text(SHOP, encoding="utf-8")
    async with AsyncExitStack() as stack:
        servers = [RedisServer(directory / name) for name in ("primary", "replica")]
        for name, server in zip(("primary", "replica"), servers, strict=True):
            (directory / name).mkdir()
            await server.start()
            stack.push_async_callback(server.stop)
        nowhere = stack.enter_context(socket.socket())
        nowhere.bind(("127.0.0.1", 0))
        with Redis("127.0.0.1", servers[1].port) as replica:
            replica.replicaof("127.0.0.1", servers[0].port)
            await until(
                lambda: replica.info("replication")["master_link_status"] == "up", timeout_s=None
            )
            replica.replicaof(*nowhere.getsockname())
        command = [*RUN, sys.executable, "shop.py", *(str(one.port) for one in servers)]
        variables = {**os.environ, "RENDEZVOUS_STANDALONE": "true"}
        done = await asyncio.to_thread(
            subprocess.run, command, env=variables, capture_output=True, text=True, timeout=50
        )
    assert (done.returncode, done.stdout.split()) == (7, ["None"] * 5), done.stderr
    assert done.stderr.endswith(SUMMARY)
    assert done.stderr.count("a read is stale at shop.py:10 in place") == 1
    assert not list(directory.glob("rendezvous-observe-*"))


def test_signals_reach_the_application_and_its_end_is_passed_on(directory, request):
    # Under `nohup`, the shell would inherit an ignored SIGHUP, which it cannot trap.
    handler = signal.signal(signal.SIGHUP, signal.SIG_DFL)
    request.addfinalizer(lambda: signal.signal(signal.SIGHUP, handler))
    script = "trap 'echo reloaded' HUP; echo ready; while :; do sleep 0.05; done"
    options = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
    with subprocess.Popen([*RUN, "sh", "-c", script], **options) as run:
        assert run.stdout.readline() == "ready\n"
        run.send_signal(signal.SIGHUP)
        assert run.stdout.readline() == "reloaded\n"
        run.terminate()
        assert "observed 0 stale reads among 0" in run.communicate()[1]
    assert run.returncode == -signal.SIGTERM
