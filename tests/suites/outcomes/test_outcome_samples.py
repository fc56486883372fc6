"""Some rows of the tables, on a real PostgreSQL with a standby, and on real frameworks and queues.

`outcome_shop.py` runs under `rendezvous run`, with the rules that `rendezvous init` writes. Each
sample must have the same kinds of outcome as its row. The test moves the clock of Rendezvous, and
only after the reads have reacted to its last step, so the speed of the host does not matter.
"""

from __future__ import annotations

import http.client
import math
import os
import signal
import socket
import subprocess
import sys
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import psycopg
import pytest
from anyio.from_thread import start_blocking_portal
from support.browsers import PAGE_HEADERS
from support.generated_rules import generated
from support.ordinary_stores import PostgresStore
from support.waiting import until_sync

from rendezvous_raft.tracking.checkpoints.ticket import FREE_S

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("outcome_samples")]

HERE = Path(__file__).parent
HOST = "127.0.0.1"
RENDEZVOUS = [sys.executable, "-m", "rendezvous_raft"]
CELERY = "celery -q -A outcome_shop:tasks worker -c 1 --without-mingle --without-gossip"
RQ = "rq.cli worker --config outcome_shop"
POOL_SIZE = 5
LIMIT_S = generated()["timeout"]
QUEUE_DELAY_S = 3 * LIMIT_S
"""Replaces the minute for which a queue waits. Pages already stop waiting after two limits."""


def kinds_in_table(incident, work):
    """Returns the outcomes that occur in a row with the generated rules and no fallback."""
    blocks = (HERE / "tables" / f"{incident}.txt").read_text().split("\n\n")
    (block,) = [one for one in blocks if one.startswith("generated rules  ")]
    heading, *rows = block.splitlines()
    (figures,) = [one.split(work)[1].split() for one in rows if one.startswith(f"  {work}  ")]
    columns = zip(heading.split()[2:7], figures[:5], strict=True)
    return {name for name, figure in columns if int(figure)}


class Shop:
    """Starts the application, sends it requests, and controls its replica and its clock.

    A read is known by the key of the row that it looks for.
    """

    def __init__(self, stack, directory, store, variables):
        self._stack, self._directory, self._store = stack, directory, store
        self._variables, self._processes, self._responses = variables, [], []
        self._now_s = math.ceil(time.monotonic()) + 1_000  # after all that a starting process reads
        self.advance(0)
        self._callers = stack.enter_context(ThreadPoolExecutor(2 * POOL_SIZE))
        with socket.create_server((HOST, 0)) as listener:
            self._port, fd = listener.getsockname()[1], listener.fileno()
            self.start(f"uvicorn --fd {fd} outcome_shop:web", pass_fds=[fd])

    def start(self, module, **options):
        command = [*RENDEZVOUS, "run", sys.executable, "-m", *module.split()]
        process = subprocess.Popen(
            command, cwd=self._directory, env=self._variables, process_group=0, **options
        )
        self._processes.append(self._stack.enter_context(process))
        self._stack.callback(_kill_group, process)

    def request(self, action, key=None):
        """Starts a request without a cookie, and returns the key of its read."""
        key = key or uuid.uuid4().hex
        self._responses.append(self._callers.submit(self._get, f"/{action}/{key}"))
        return key

    def complete(self, action):
        """Like `request`, but waits for the response."""
        key = self.request(action)
        self._responses[-1].result()
        return key

    def advance(self, seconds):
        self._now_s += seconds
        (draft := self._directory / "clock.draft").write_text(str(self._now_s))
        draft.replace(self._directory / "clock")

    def keeps_waiting(self, key):
        """Returns whether a read decides to wait, given all that has happened so far."""
        enough = self._pauses(key) + 2  # The next pause may follow from an earlier decision.
        self._watch(lambda: self._outcome(key) or self._pauses(key) >= enough, "a read to decide")
        return not self._outcome(key)

    def outwaits_ordinary_lag(self, key):
        """Like `keeps_waiting`, but first gives a checkpoint the time that a healthy one takes."""
        if self.keeps_waiting(key):
            self.advance(1.1 * FREE_S)
        return self.keeps_waiting(key)

    def outcomes(self, *keys):
        self._watch(lambda: all(map(self._outcome, keys)), "the reads to end")
        return [self._outcome(one) for one in keys]

    def add_old_row(self):
        """Returns the key of a row that the replica has."""
        key = uuid.uuid4().hex
        self._sql("eu", "INSERT INTO posts VALUES (%s, '') RETURNING id", key)
        self._watch(lambda: self._sql("us", "SELECT 1 FROM posts WHERE id = %s", key), "the row")
        return key

    def pause_replica(self):
        self._sql("us", "SELECT pg_wal_replay_pause()")
        is_paused = "SELECT pg_get_wal_replay_pause_state() = 'paused'"
        self._watch(lambda: self._sql("us", is_paused) == (True,), "the replica to pause")

    def resume_replica(self):
        self._sql("us", "SELECT pg_wal_replay_resume()")

    def _get(self, path):
        with closing(http.client.HTTPConnection(HOST, self._port, timeout=150)) as connection:
            connection.request("GET", path, headers=PAGE_HEADERS)
            assert connection.getresponse().status == 200

    def _sql(self, region, statement, *values):
        with psycopg.connect(self._store.admin_url(region)) as connection:
            return connection.execute(statement, values).fetchone()

    def _pauses(self, key):
        path = self._directory / f"{key}.pauses"
        return path.stat().st_size if path.exists() else 0

    def _outcome(self, key):
        path = self._directory / f"{key}.outcome"
        return path.read_text() if path.exists() else None

    def _watch(self, condition, what):
        def check():
            assert all(one.poll() is None for one in self._processes), "a process has ended"
            for response in filter(lambda one: one.done(), self._responses):
                response.result()
            return condition()

        until_sync(check, what)


def _kill_group(process):
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)


@pytest.fixture(scope="module")
def store(tmp_path_factory):
    """The link between the servers needs an event loop that keeps running."""
    servers = PostgresStore(tmp_path_factory.mktemp("postgres"), one_way_s=0)
    with start_blocking_portal() as portal, portal.wrap_async_context_manager(servers):
        yield servers


@pytest.fixture(scope="module")
def rules(tmp_path_factory, store):
    directory = tmp_path_factory.mktemp("rules")
    command = [*RENDEZVOUS, "init", "--standalone", store.url("eu")]
    subprocess.run(command, cwd=directory, check=True)
    return directory / "rendezvous-rules.toml"


@pytest.fixture
def shop(tmp_path, store, rules, redis_server):
    variables = {
        **os.environ,
        "PYTHONPATH": os.pathsep.join(filter(None, [str(HERE), os.environ.get("PYTHONPATH")])),
        "RENDEZVOUS_AUTO_RULES": str(rules),
        "SHOP_PRIMARY": store.url("eu"),
        "SHOP_REPLICA": store.url("us"),
        "SHOP_BROKER": redis_server.admin_url,
        "SHOP_QUEUE": uuid.uuid4().hex,
        "SHOP_POOL_SIZE": str(POOL_SIZE),
        "SHOP_QUEUE_DELAY_S": str(QUEUE_DELAY_S),
    }
    with ExitStack() as stack:
        shop = Shop(stack, tmp_path, store, variables)
        stack.callback(shop.resume_replica)
        yield shop


def fill_pool_until_first_timeout(shop):
    """Fills the pool with pages, and lets the first reach its limit. Returns their reads."""
    first = shop.request("page")
    assert shop.keeps_waiting(first)
    shop.advance(LIMIT_S - 1)
    later = [shop.request("page") for _ in range(POOL_SIZE - 1)]
    assert all(map(shop.keeps_waiting, [first, *later]))
    shop.advance(1)
    assert shop.outcomes(first) == ["counted"]
    return [first, *later]


def test_one_stall_costs_a_celery_queue_only_its_first_task(shop):
    shop.start(CELERY)
    shop.pause_replica()
    tasks = [shop.complete("celery") for _ in range(4)]
    assert shop.keeps_waiting(tasks[0])
    shop.advance(LIMIT_S)
    assert shop.keeps_waiting(tasks[1])
    shop.resume_replica()

    outcomes = shop.outcomes(*tasks)
    assert outcomes == ["counted", "fresh", "fresh", "fresh"]
    assert set(outcomes) == kinds_in_table("one_stall", "task from a queue")


def test_a_background_task_of_fastapi_outwaits_the_timeout_of_its_caller(shop):
    shop.pause_replica()
    task = shop.complete("call")
    assert shop.keeps_waiting(task)
    for _ in range(3):  # The second step ends between a wait's share of the timeout and its end.
        shop.advance(0.4)
        assert shop.keeps_waiting(task)
    shop.resume_replica()

    outcomes = shop.outcomes(task)
    assert outcomes == ["fresh"]
    assert set(outcomes) <= kinds_in_table("short_lag", "work after the response")


def test_pages_that_wait_in_one_stall_outlast_the_timeout_of_the_first(shop):
    shop.pause_replica()
    pages = fill_pool_until_first_timeout(shop)
    shop.advance(0.4)
    assert all(map(shop.keeps_waiting, pages[1:]))
    shop.resume_replica()

    outcomes = shop.outcomes(*pages)
    assert outcomes == ["counted", "fresh", "fresh", "fresh", "fresh"]
    assert set(outcomes) == kinds_in_table("one_stall", "page that reads its write")


def test_a_visitor_gets_a_connection_while_pages_wait_for_a_stuck_replica(shop):
    old_row = shop.add_old_row()
    shop.pause_replica()
    pages = fill_pool_until_first_timeout(shop)
    pages.append(shop.request("page"))
    shop.keeps_waiting(pages[-1])  # It has taken the connection of the first page.

    visit = shop.request("visit", old_row)
    assert shop.keeps_waiting(visit), "it has a connection, and waits for its checkpoint"
    assert any(map(shop.keeps_waiting, pages))
    shop.advance(LIMIT_S + 1.1 * FREE_S)
    outcomes = shop.outcomes(visit)
    assert outcomes == ["own"]
    assert set(outcomes) == kinds_in_table("stuck_replica", "bystander, shares the pool")
    assert set(shop.outcomes(*pages)) == {"counted"}


def test_a_forking_rq_worker_stops_waiting_for_a_stuck_replica(shop):
    shop.start(RQ)
    shop.pause_replica()
    jobs = [shop.complete("rq") for _ in range(5)]
    for job in jobs[:3]:
        assert shop.keeps_waiting(job)
        shop.advance(LIMIT_S)
    assert not any(map(shop.outwaits_ordinary_lag, jobs[3:]))
    shop.resume_replica()
    shop.add_old_row()  # The replica has caught up.
    jobs.append(shop.complete("rq"))

    outcomes = shop.outcomes(*jobs)
    assert outcomes == [*["counted"] * 5, "fresh"]
    assert set(outcomes) == kinds_in_table("stuck_replica", "task from a queue")
