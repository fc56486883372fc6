"""A Django application with background work of every kind, for `test_process_life.py`.

Its arguments are a scenario, the cluster's address, and the URLs of the primary and the replica.
"""
# ruff: noqa: T201

from __future__ import annotations

import contextlib
import os
import signal
import sys
import threading
from urllib.parse import urlsplit

import django
from django.conf import settings
from django.db import connections, transaction

from rendezvous_raft import Client, RendezvousError, current_context, use_context
from rendezvous_raft.base.system import process
from rendezvous_raft.client import background, evidence
from rendezvous_raft.instrument import Work, fresh
from rendezvous_raft.instrument.sql import PostgresInstrumentor, SqlRule
from rendezvous_raft.instrument.sql.fallback import read
from rendezvous_raft.tracking.checkpoints import checkpoint_queue as checkpoints

SCENARIO, CLUSTER, PRIMARY, REPLICA = sys.argv[1:]

# An exit that waits for something that cannot end fails the test by its timeout.
background.FINISH_S_MAX = process.EXIT_S_MAX = 3_600
# A busy machine must not look like an outage.
read.ATTEMPT_S_MIN = checkpoints.ANSWER_S = 60
if SCENARIO != "silent cluster":
    background.SILENCE_S = background.EXIT_SILENCE_S = 120


def database(url, user="app"):
    parts = urlsplit(url)
    place = {"HOST": parts.hostname, "PORT": parts.port, "NAME": parts.path[1:], "USER": user}
    return {"ENGINE": "django.db.backends.postgresql", **place}


def run(alias, text, *values):
    with connections[alias].cursor() as cursor:
        cursor.execute(text, values)
        return cursor.description and cursor.fetchall()


def write(name):
    """Leaves one branch open, and lets the background close those of a rollback."""
    with client.request(f"{name}-rollback"), transaction.atomic():
        run("default", "INSERT INTO posts VALUES (%s, '')", f"{name}-rollback")
        current_context()  # Others may now know the branch, so the cluster has to know it too.
        transaction.set_rollback(True)
    with client.request(name):
        run("default", "INSERT INTO posts VALUES (%s, '')", name)


def read_from_primary(name):
    """Falls back to the primary, because the replica receives nothing."""
    with client.request(f"{name}-read"):
        run("default", "INSERT INTO posts VALUES (%s, '')", f"{name}-read")
        assert run("replica", "SELECT 1 FROM posts WHERE id = %s", f"{name}-read")


def read_fresh(name):
    """Commits a checkpoint on the primary, and then falls back."""
    with client.request(f"{name}-fresh"), fresh():
        return run("replica", "SELECT 1 FROM posts WHERE id = %s", f"{name}-read")


def fail_marker(name):
    """Starts retries that never end, because this user may not write markers."""
    with client.request(f"{name}-unmarked"):
        run("unmarked", "INSERT INTO posts VALUES (%s, '')", f"{name}-unmarked")


def do_job(name):
    """Announces a job, and reports its end."""
    with client.request(f"{name}-job"), indexing.expected():
        sent = current_context()
    with use_context(sent), indexing.performed():
        pass


def work(name):
    read_from_primary(name)
    assert read_fresh(name)
    fail_marker(name)
    do_job(name)
    evidence.count(evidence.Reason.COOKIE)
    write(name)  # last, so that its registration is pending


def in_daemon(function, *arguments, **options):
    def call():
        with contextlib.suppress(RendezvousError):  # It may fail before a slow exit ends.
            function(*arguments, **options)

    threading.Thread(target=call, daemon=True).start()


def fork(name):
    connections.close_all()  # as every server does before it forks
    if not (child := os.fork()):
        signal.alarm(120)  # ends a child that hangs
        work(name)
        threading.Event().wait(1.5)  # Meanwhile, the copies of the parent's greenlets wake up.
        sys.exit()
    assert os.waitpid(child, 0)[1] == 0


def await_silence():
    print("ready", flush=True)
    sys.stdin.readline()


unmarked = database(PRIMARY, "unmarked")
databases = {"default": database(PRIMARY), "replica": database(REPLICA), "unmarked": unmarked}
settings.configure(DATABASES=databases, LOGGING_CONFIG=None)
django.setup()
os.environ |= {"RENDEZVOUS_ENDPOINTS": CLUSTER, "RENDEZVOUS_REGION": "us"}
client, indexing = Client(CLUSTER, region="us", timeout=60), Work("index")
rule = SqlRule(service="shop", regions=["us"], when_late="primary", timeout=60)
PostgresInstrumentor([rule], client=client).instrument()

work("first")
if SCENARIO == "fork":
    fork("child")
    work("last")
elif SCENARIO == "exit":
    client.register_request("idle")
    in_daemon(client.wait_request, "idle", required_branches=["missing"], timeout=300)
    next(events := client.subscribe("shop", "us", observe_only=True))
    work("last")
elif SCENARIO == "silent cluster":
    background.finish(client)
    await_silence()
    write("last")
elif SCENARIO == "silent primary":
    write("last")
    await_silence()
    in_daemon(read_fresh, "last")
    threading.Event().wait(0.5)  # The read reaches the primary, unless the machine is busy.
print("done")
