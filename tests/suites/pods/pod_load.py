"""The load, which runs in a pod: writes a post, waits for it, and reads it from the replica.

It prints one line for each post. With the argument `missing`, it prints those of the posts on its
input that the cluster does not know.
"""

from __future__ import annotations

import itertools
import os
import sys
import threading
import time
import uuid

from redis import Redis

from rendezvous_raft import Client, RendezvousError, RequestNotFound
from rendezvous_raft.shims.redis import RedisShim

WRITERS, PAUSE_S = 3, 0.2


def report(*words):
    sys.stdout.write(" ".join(map(str, words)) + "\n")


def write_and_read():
    """Reports the outcome, the post, its seconds, and whether the wait was needed."""
    client, replica = Client.from_env(), Redis.from_url(os.environ["REPLICA_URL"])
    # No monitor closes the region `far`, so no request expires before the test looks for it.
    primary = Redis.from_url(os.environ["PRIMARY_URL"])
    posts = RedisShim(client, primary, "posts", regions=["local", "far"])
    for _ in itertools.count():
        post, started_s, was_late = uuid.uuid4().hex, time.monotonic(), False
        try:
            with client.request(post):
                posts.write(post, "hello")
                was_late = not replica.exists(post)
                client.wait_request(service="posts", timeout=20, on_timeout="raise")
                outcome = "fresh" if replica.exists(post) else "stale"
        except RendezvousError as error:
            outcome = type(error).__name__
        report("post", outcome, post, round(time.monotonic() - started_s, 2), was_late)
        threading.Event().wait(PAUSE_S)


def report_missing():
    with Client.from_env() as client:
        for post in sys.stdin.read().split():
            try:
                client.describe_request(post)
            except RequestNotFound:
                report(post)


if sys.argv[1:] == ["missing"]:
    report_missing()
else:
    for _ in range(WRITERS):
        threading.Thread(target=write_and_read).start()
