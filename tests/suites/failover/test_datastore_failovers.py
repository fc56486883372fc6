"""An application with the rules of `init`, on datastores that choose their own primary.

A *group* is a real Sentinel, Patroni or Galera set-up. `group.hold()` stops its replication, and
`group.release()` resumes it. A `Shop` is the application, in its own process. `shop.counted` has
its reads without evidence, by their reason.
"""

from __future__ import annotations

import itertools
import json
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path

import pytest
from failover_groups import GaleraGroup, MultiPrimaryGroup, PatroniGroup, Processes, SentinelGroup
from support.command_line import invoke
from support.waiting import until_sync

from rendezvous_raft.instrument.warnings import unsupported_libraries
from rendezvous_raft.monitor.primaries import DATABASES
from rendezvous_raft.operations.admin.rehearsal import report

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

RULES = Path("rendezvous-rules.toml")
RECOVERY_S = 5
"""Protection must be back this long after a fault has ended."""
numbers = itertools.count(1)


@pytest.fixture
def processes(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    # Each library costs `doctor` a process. The application covers SQLAlchemy.
    monkeypatch.setattr(report, "MAPPERS", ("django",))
    monkeypatch.setattr(DATABASES["postgres"], "drivers", {"psycopg": "psycopg"})
    monkeypatch.setattr(unsupported_libraries, "DRIVERS", {})  # Other tests need some of them.
    with Processes(tmp_path) as processes:
        yield processes


def command(*words):
    result = invoke("", *words)
    assert result.exit_code == 0, result.output
    return result.output


def init(*words):
    """Generates the rules. Only their timeout changes, so that a busy machine is no fault."""
    RULES.unlink(missing_ok=True)
    command("init", "--standalone", "--apply-schema", *words)
    RULES.write_text(RULES.read_text().replace("\ntimeout = 3\n", "\ntimeout = 60\n"))


def doctor(*urls):
    return command("doctor", "--timeout", "60", *urls)


class Shop:
    """A process of `failover_shop.py`."""

    def __init__(self, processes, *arguments):
        name, program = f"shop-{next(numbers)}", Path(__file__).with_name("failover_shop.py")
        run = sys.executable, "-m", "rendezvous_raft", "run", sys.executable, program, *arguments
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        self._process, self._log = processes.start(name, *run, **pipes), Path(f"{name}.log")
        self.visit("new-browser")  # It has read its rules.

    @property
    def log(self):
        return self._log.read_text()

    def visit(self, page, number=0, on_wait=None):
        """Requests a page. Returns whether a read has found the order, or the driver's error.

        `on_wait` is called once, when a read begins to wait for its replica.
        """
        print(f"/{page}/{number}", file=self._process.stdin, flush=True)
        while (line := self._process.stdout.readline()) == "waiting\n":
            if on_wait:
                on_wait()
                on_wait = None
        assert line, self.log
        self.counted = (result := json.loads(line))["counted"]
        return result["found"]

    def read_during_lag(self, group, write, read, *, falls_back=False):
        """Visits a page that writes, and returns whether the page `read` then finds the order.

        The replicas stay behind until the read waits, or throughout if the read must fall back.
        """
        group.hold()
        self.visit("new-browser")
        number = next(numbers)
        assert self.visit(write, number) is None
        assert self.visit("plain", number) is False, "without Rendezvous, the read is stale"
        found = self.visit(read, number, None if falls_back else group.release)
        group.release()
        return found

    def assert_protected(self, group, **options):
        """Checks a browser's read of its own write, and a fresh read of a stranger's write."""
        before = self.counted
        for pages in [("add", "has"), ("stranger", "fresh")] * 2:
            assert self.read_during_lag(group, *pages, **options) is True, (pages, self.log)
        assert self.counted == before, self.log


def fail_over(change, shops):
    """Changes the primary under traffic. Any error but a driver's ends a shop, and the test."""

    def has_no_errors():
        # A browser could wait for its whole timeout for a write that the failover has lost.
        pages = ("new-browser", "add", "new-browser", "fresh")
        results = [shop.visit(page, next(numbers)) for shop in shops for page in pages]
        return not any(results)

    with ThreadPoolExecutor(1) as pool:
        changed = pool.submit(change)
        while wait([changed], timeout=0.2).not_done:
            has_no_errors()
        changed.result()
    until_sync(has_no_errors, "the drivers have connected again")
    recovered_s = time.monotonic() + RECOVERY_S
    until_sync(lambda: time.monotonic() >= recovered_s)


@pytest.mark.long(reason="waits for two real failovers of Sentinel")
def test_protection_returns_after_each_failover_of_sentinel(processes):
    group = SentinelGroup(processes)
    init(*group.urls[:2])
    assert "warning" not in doctor(*group.urls[:2])
    shops = [Shop(processes, one, *group.sentinels) for one in ("redis", "redis.asyncio")]
    for shop in shops:
        shop.assert_protected(group)
        assert not shop.log
    for change in (group.switch_over, group.kill_primary):
        fail_over(change, shops)
        for shop in shops:
            shop.visit("reconnect")  # Its connection for reads may lead to the new primary.
            shop.assert_protected(group)


def test_the_primary_alone_covers_each_replica_that_sentinel_chooses(processes):
    group = SentinelGroup(processes)
    init(group.urls[0])
    assert "warning" not in doctor(*group.urls)
    shop = Shop(processes, "redis", *group.sentinels)
    for _ in range(2):  # The client takes turns between the two replicas.
        shop.visit("reconnect")
        shop.assert_protected(group)
    assert not shop.log


def test_a_replica_that_sentinel_chooses_and_an_exact_rule_omits_is_reported(processes):
    group = SentinelGroup(processes)
    init(*group.urls[:2])
    RULES.write_text(RULES.read_text() + "related_servers = false\n")
    omitted, remedy = group.urls[2].removeprefix("redis://"), 'servers = ["*/0"]'
    assert f"Sentinel can choose {omitted}, which" in doctor(*group.urls[:2])
    for library in ("redis", "redis.asyncio"):
        shop, results = Shop(processes, library, *group.sentinels), []
        for _ in range(4):
            shop.visit("reconnect")
            results.append(shop.read_during_lag(group, "add", "has"))
        # The client takes turns between the two replicas, and the rule covers only one.
        assert results.count(False) == 2
        assert shop.counted == {"unwatched_server": 2}
        assert shop.log.count(omitted) == shop.log.count(remedy) == 1


def test_only_replica_reads_are_counted_in_a_sentinel_group_that_no_rule_covers(processes):
    group = SentinelGroup(processes)
    init(group.urls[0], "--server", "127.0.0.1:1/0")
    shop = Shop(processes, "redis", *group.sentinels)
    shop.visit("add")
    assert "Sentinel" not in shop.log
    assert shop.counted == {}
    shop.visit("has")
    assert "Sentinel has chosen" in shop.log
    assert shop.counted == {"unwatched_server": 1}


@pytest.mark.long(reason="needs Patroni, which .ci/run does not install")
def test_protection_returns_after_each_failover_of_patroni(processes):
    group, shops = PatroniGroup(processes), []
    for urls in (group.urls, group.multi_host_urls):
        init(*urls)
        assert "warning" not in doctor(*urls)
        shops.append(shop := Shop(processes, "sqlalchemy", *urls))
        shop.assert_protected(group, falls_back=True)
        assert not shop.log
    for change in (group.switch_over, group.kill_primary):
        fail_over(change, shops)
        for shop in shops:
            shop.visit("reconnect")  # Its connection for reads may lead to the new leader.
            shop.assert_protected(group, falls_back=True)


@pytest.mark.long(reason="needs Galera, which .ci/run does not install")
def test_reads_of_a_galera_node_see_the_writes_on_another(processes):
    group = GaleraGroup(processes)
    init(*group.urls)
    assert "gets its checkpoint" in doctor(*group.urls)
    shop = Shop(processes, "sqlalchemy", *group.urls)
    group.hold()
    group.run(0, "INSERT INTO shop.orders VALUES (0)")
    assert shop.visit("script", 0, group.release) is True
    shop.assert_protected(group)
    assert (shop.counted, shop.log) == ({}, "")

    group.run(1, "SET GLOBAL read_only = ON")
    init(*group.urls)
    Shop(processes, "sqlalchemy", *group.urls).assert_protected(group, falls_back=True)


@pytest.mark.long(reason="needs Oracle's MySQL, which .ci/run does not install")
def test_multi_primary_group_replication_is_reported_until_its_reads_wait(processes):
    group, remedy = MultiPrimaryGroup(processes), "group_replication_consistency = BEFORE"
    urls = group.urls[0], group.urls[0].replace("127.0.0.1", "localhost")
    init(*urls)
    assert remedy in doctor(*urls)
    (shop := Shop(processes, "sqlalchemy", *urls)).visit("fresh")
    assert (shop.counted, remedy in shop.log) == ({"no_checkpoint": 1}, True)

    group.run(0, "SET GLOBAL group_replication_consistency = 'BEFORE'")
    (shop := Shop(processes, "sqlalchemy", *urls)).visit("fresh")
    assert (shop.counted, shop.log) == ({}, "")


MIGRATION = """
import pymysql, sys, urllib.parse
from rendezvous_raft.client.evidence import reads_without_evidence
from rendezvous_raft.tracking.checkpoints import checkpoint_queue as checkpoints
from rendezvous_raft.tracking.reads import read_limits
checkpoints.ANSWER_S = read_limits.PATIENCE_S = 60.0
port = urllib.parse.urlsplit(sys.argv[1]).port
connection = pymysql.connect(host="127.0.0.1", port=port, user="app", database="shop")
run = connection.cursor().execute
run("ALTER TABLE orders ADD note text")
for number in range(3):
    run("INSERT INTO orders (id) VALUES (%s)", [number])
    print(run("SELECT * FROM orders"), run("SELECT * FROM orders FOR UPDATE"))
    connection.commit()
# Each of the three writes has a marker, and each of the four transactions has a checkpoint.
print(run("SELECT * FROM rendezvous_branches") >= 7, reads_without_evidence())
"""
MIGRATED = "1 1\n2 2\n3 3\nTrue {}\n"


@pytest.mark.long(reason="needs Galera, which .ci/run does not install")
def test_each_transaction_of_a_migration_on_galera_gets_a_checkpoint(processes):
    """Its snapshot could otherwise lack the commits of another node."""
    url = (group := GaleraGroup(processes)).urls[0]
    init(url)
    run = sys.executable, "-m", "rendezvous_raft", "run", sys.executable, "-c", MIGRATION, url
    done = subprocess.run(run, capture_output=True, text=True, check=False)
    assert (done.stdout, done.stderr) == (MIGRATED, "")

    # A web server that migrates while it starts must not warn.
    group.run(0, "TRUNCATE shop.orders", "ALTER TABLE shop.orders DROP note")
    group.run(0, "DELETE FROM shop.rendezvous_branches")
    run = *run[:-2], "import gunicorn.arbiter" + MIGRATION, url
    done = subprocess.run(run, capture_output=True, text=True, check=False)
    assert (done.stdout, done.stderr) == (MIGRATED, "")
