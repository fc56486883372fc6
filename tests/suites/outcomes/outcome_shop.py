"""The application of `test_outcome_samples.py`: FastAPI, a Celery worker and an RQ worker.

It reads through a pool of psycopg connections at REPEATABLE READ, which cannot fall back. Each read
has a key, and reports to the test through files in the working directory:

| file | content |
|---|---|
| `KEY.pauses` | one byte for each pause between two marker checks |
| `KEY.outcome` | the column of the tables in which the read belongs |

Rendezvous takes its time from the file `clock`, which only the test changes. So a pause of the host
uses up no read's time limit.
"""

from __future__ import annotations

import os
import threading
from contextlib import closing
from pathlib import Path

import celery
import fastapi
import httpx
import psycopg
import redis
import rq
from sqlalchemy import QueuePool

from rendezvous_raft.base.system import clock
from rendezvous_raft.client import evidence
from rendezvous_raft.tracking.checkpoints import checkpoint_queue as checkpoints
from rendezvous_raft.tracking.reads import read_wait, stuck_replicas

PATIENCE_S = 150
REDIS_URL, QUEUES = os.environ["SHOP_BROKER"], [os.environ["SHOP_QUEUE"]]
"""`rq worker --config` reads these two names."""

web = fastapi.FastAPI()
tasks = celery.Celery("shop", broker=REDIS_URL)
tasks.conf.task_default_queue = QUEUES[0]
pool = QueuePool(
    lambda: psycopg.connect(
        os.environ["SHOP_REPLICA"], options=r"-cdefault_transaction_isolation=repeatable\ read"
    ),
    pool_size=int(os.environ["SHOP_POOL_SIZE"]),
    max_overflow=0,
    timeout=PATIENCE_S,
)
_current = threading.local()


def write(key):
    with psycopg.connect(os.environ["SHOP_PRIMARY"]) as connection:
        connection.execute("INSERT INTO posts VALUES (%s, '')", [key])


@web.get("/visit/{key}")
def read(key: str):
    _current.key, _current.counted, outcome = key, "", "failed"
    try:
        with closing(pool.connect()) as connection:
            row = connection.execute("SELECT 1 FROM posts WHERE id = %s", [key]).fetchone()
        outcome = _current.counted or ("fresh" if row else "silent")
    finally:
        (draft := Path(f"{key}.draft")).write_text(outcome, encoding="utf-8")
        draft.rename(f"{key}.outcome")


read_in_celery = tasks.task(read, name="read")


@web.get("/page/{key}")
def page(key: str):
    write(key)
    read(key)


@web.get("/celery/{key}")
def send_to_celery(key: str):
    write(key)
    read_in_celery.delay(key)


@web.get("/rq/{key}")
def send_to_rq(key: str):
    write(key)
    with redis.Redis.from_url(REDIS_URL) as broker:
        rq.Queue(QUEUES[0], broker).enqueue(read, key)


@web.get("/call/{key}")
def call(key: str, request: fastapi.Request):
    """States a timeout of 1 s, as Envoy does. That of httpx would follow the host's clock."""
    write(key)
    url = str(request.url_for("accept", key=key))
    headers = {"x-envoy-expected-rq-timeout-ms": "1000"}
    plain = {"trust_env": False, "verify": False}  # no TLS, and the CAs load slowly
    httpx.get(url, headers=headers, timeout=PATIENCE_S, **plain).raise_for_status()


@web.get("/accept/{key}")
def accept(key: str, background: fastapi.BackgroundTasks):
    background.add_task(read, key)


def _report_to_the_test():
    pause, increment = read_wait.ReadWait._pause, evidence.count_silently

    def note_pause(*arguments):
        with Path(f"{_current.key}.pauses").open("ab") as file:
            file.write(b".")
        return pause(*arguments)

    def note_count(reason):
        # The metric does not say which of several reads it means.
        _current.counted = "own" if reason is evidence.Reason.OWN_WRITES else "counted"
        increment(reason)

    read_wait.ReadWait._pause, evidence.count_silently = note_pause, note_count


def _follow_the_test():
    clock.monotonic = lambda: float(Path("clock").read_bytes())
    clock.monotonic_ns = lambda: round(clock.monotonic() * 1e9)
    checkpoints.ANSWER_S = PATIENCE_S  # The driver measures this limit with the clock of the host.
    stuck_replicas.RECENT_S = float(os.environ["SHOP_QUEUE_DELAY_S"])


_report_to_the_test()
_follow_the_test()
