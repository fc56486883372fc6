"""Primary connections give way to the application's, and reach a distant primary.

Drivers, servers and PgBouncer are real. A relay that delays packets stands in for the distance.
"""
# ruff: noqa: S608

from __future__ import annotations

import asyncio
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from contextvars import Context, copy_context
from itertools import count
from pathlib import Path
from types import SimpleNamespace
from urllib.parse import urlsplit

import psycopg
import pytest
from sql_applications import DJANGO, ORIGIN, Application, request
from sql_rig import BOTH, BUMP, INSERT, READ, ROWS, Proxy, address_of, long, using
from support.generated_rules import fix_backoffs
from support.waiting import until_sync

from rendezvous_raft.devcluster.delay_link import DelayLink
from rendezvous_raft.devcluster.topology import free_ports
from rendezvous_raft.instrument import fresh
from rendezvous_raft.instrument.sql.connection import login_factories
from rendezvous_raft.instrument.sql.fallback import read as fallback_read
from rendezvous_raft.instrument.sql.pool import policy as pool_policy
from rendezvous_raft.instrument.sql.pool import refused_logins
from rendezvous_raft.lab.stores.sql import _without_root
from rendezvous_raft.tracking import backoff, primary_liveness
from rendezvous_raft.tracking.checkpoints import checkpoint_queue as checkpoints
from rendezvous_raft.tracking.reads import wait_budget
from rendezvous_raft.tracking.sync_async import run_now

pytestmark = [pytest.mark.slow, pytest.mark.timeout(240)]

LIMIT = 10
MAPPERS = [DJANGO, "postgresql+asyncpg", "mysql+pymysql"]
_numbers = count()


class Account:
    """An ordinary user who may have `LIMIT` connections."""

    def __init__(self, rig):
        self._rig, self.name = rig, (name := f"small{next(_numbers)}")
        if rig.servers.is_mysql:
            rig.sql(f"CREATE USER {name} WITH MAX_USER_CONNECTIONS {LIMIT}")
            rig.sql(f"GRANT ALL ON app.* TO {name}")
        else:
            rig.sql(f"CREATE USER {name} CONNECTION LIMIT {LIMIT} IN ROLE app")
        rig.sql(ORIGIN, INSERT)
        rig.servers.replicate()
        urls = rig.servers.urls.values()
        self.primary, self.replica = (one.replace("//app@", f"//{name}@") for one in urls)

    def connections(self):
        source = "pg_stat_activity WHERE usename"
        if self._rig.servers.is_mysql:
            source = "information_schema.processlist WHERE user"
        return len(self._rig.sql(f"SELECT 1 FROM {source} = '{self.name}'"))

    def connect(self, number):
        return [self._rig.connect(url=self.primary) for _ in range(number)]


@pytest.fixture
def account(rig, monkeypatch):
    Application(rig, monkeypatch)  # forgets the engines of earlier tests
    return Account(rig)


@pytest.fixture
def patient(monkeypatch):
    """Keeps idle connections open, and lets no time limit depend on the machine's load."""
    for name in ("IDLE_S", "LOGIN_WAIT_S"):
        monkeypatch.setattr(pool_policy, name, 240.0)
    monkeypatch.setattr(fallback_read, "ATTEMPT_S_MIN", 60.0)
    monkeypatch.setattr(checkpoints, "ANSWER_S", 60.0)
    monkeypatch.setattr(pool_policy, "RETRIES_AT_S", [n / 10 for n in range(1, 200)])


def instrument(rig, **changes):
    rule = {"when_late": "primary", "on_timeout": "proceed", "timeout": 0.05, "is_in_driver": True}
    rule |= {"pairs": [rig.servers.pair], "primary": rig.servers.pair[0]}
    rig.instrument(standalone=True, **rule | changes)


@using(
    [
        *(*BOTH, "psycopg_async", "psycopg2", "asyncpg", "mysqlclient"),
        *("postgresql+asyncpg", "postgresql+psycopg2", "mysql+pymysql"),
    ],
    always="mysqlclient",
)
def test_the_application_gets_every_connection_of_its_limit(rig, account, patient, monkeypatch):
    # Between two calls, an asyncio driver's loop stands still, so `TURN_S` is its idle time.
    for name in ("QUICK_CHECK_S", "TURN_S"):
        monkeypatch.setattr(pool_policy, name, 240.0)
    instrument(rig, is_in_driver=False)
    account.connect(1)
    with request(), fresh():
        rig.connect(url=account.replica).execute(READ)
    assert account.connections() > 1
    assert [one.execute(READ) for one in account.connect(LIMIT - 1)] == [ROWS] * (LIMIT - 1)


@using(["postgresql+psycopg", "postgresql+psycopg2"])
def test_idle_connections_plan_their_usage_check_once(rig, account, patient):
    instrument(rig, is_in_driver=False)
    account.connect(1)
    rig.servers.unseen(BUMP)
    with request(), fresh():
        rig.connect(url=account.replica).execute(READ)
    # The server shows the text of the PREPARE if a driver runs the statement by its name.
    checks = (
        "SELECT pid || ' ' || substring(query FROM 'rendezvous_[0-9]+'), query_start::text"
        f" FROM pg_stat_activity WHERE usename = '{account.name}'"
        " AND query ~ '^(PREPARE|EXECUTE) rendezvous_[0-9]' AND query !~ 'txid_current_snapshot'"
    )
    runs = set()

    def repeated_statements():
        runs.update(map(tuple, rig.sql(checks)))
        return sum(count > 1 for count in Counter(name for name, _ in runs).values())

    until_sync(lambda: repeated_statements() == 2)  # for the checkpoint and for the fallback


OTHER_PROCESS = """
import sys, sqlalchemy
from rendezvous_raft.instrument import fresh
from rendezvous_raft.instrument.sql import *
from rendezvous_raft.instrument.sql.fallback import read as fallback_read
from rendezvous_raft.instrument.sql.pool import policy as pool_policy
from rendezvous_raft.tracking.checkpoints import checkpoint_queue as checkpoints

pool_policy.IDLE_S = fallback_read.ATTEMPT_S_MIN = checkpoints.ANSWER_S = 240.0
rule = SqlRule(service="shop", regions=["us"], when_late=sys.argv[3], pairs=[sys.argv[4:]],
               primary=sys.argv[4], on_timeout="proceed", timeout=0.05)
kind = MysqlInstrumentor if "mysql" in sys.argv[1] else PostgresInstrumentor
kind([rule], standalone=True).instrument()
engines = [sqlalchemy.create_engine(url, isolation_level="AUTOCOMMIT") for url in sys.argv[1:3]]
with fresh(), engines[1].connect() as reader:
    print(reader.exec_driver_sql("SELECT n FROM items").scalar(), flush=True)
sys.stdin.read()
"""


@pytest.mark.parametrize("falls_back", [True, False], ids=["fallback", "only a checkpoint"])
@using(["postgresql+psycopg", "mysql+pymysql"])
def test_another_process_frees_its_connections_too(rig, account, patient, monkeypatch, falls_back):
    def resume_other(*arguments, **facts):
        other.send_signal(signal.SIGCONT)
        return pool_policy.retry_pause_s(*arguments, **facts)

    when_late = "primary" if falls_back else "wait"
    urls = [rig.driver + url[url.index(":") :] for url in (account.primary, account.replica)]
    rig.servers.unseen(BUMP)
    command = [sys.executable, "-c", OTHER_PROCESS, *urls, when_late, *rig.servers.pair]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as other:
        assert other.stdout.readline() == (b"1\n" if falls_back else b"0\n")
        assert account.connections() == 1 + falls_back, "the checkpoint has a separate connection"
        instrument(rig, when_late=when_late)
        # Pause the other process until a refusal, or it may free its connections in time.
        monkeypatch.setattr(refused_logins, "retry_pause_s", resume_other)
        other.send_signal(signal.SIGSTOP)
        try:
            assert len(account.connect(LIMIT)) == account.connections()
        finally:
            other.send_signal(signal.SIGCONT)


class FreshReader:
    """Reads a lagging replica, and counts the logins of Rendezvous to either server."""

    def __init__(self, rig, account, monkeypatch):
        self._proxies = [rig.enter_context(Proxy(at)) for at in (account.primary, account.replica)]
        self.primary, replica = (one.url for one in self._proxies)
        pair = [address_of(self.primary), address_of(replica)]
        instrument(rig, pairs=[pair], primary=pair[0], servers=pair)
        app = rig.enter_context(Application(rig, monkeypatch))
        self._unused, self._reader = app.add(self.primary), app.add(replica)
        self._reader(READ)
        rig.servers.unseen(BUMP)
        fix_backoffs(monkeypatch, 0)

    def read(self):
        before = sum(one.connections for one in self._proxies)
        with request() as counts, fresh():
            self._reader(READ)
        return counts, sum(one.connections for one in self._proxies) - before


@pytest.mark.parametrize("free", [1, 0], ids=["took the last connection", "was refused"])
@using(MAPPERS)
def test_a_process_leaves_a_full_primary_to_the_retries_of_other_processes(
    rig, account, patient, monkeypatch, free
):
    first, *others = account.connect(LIMIT - free)
    reader = FreshReader(rig, account, monkeypatch)
    assert reader.read() == ({"guessed": 1}, 1)
    first.close()
    assert reader.read() == ({"guessed": 1}, 0)

    for one in others:
        one.close()
    monkeypatch.setattr(pool_policy, "LOGIN_WAIT_S", 0.5)
    until_sync(lambda: reader.read()[0] == {"moved": 1})


@using(["postgresql+psycopg", "mysql+pymysql"])
def test_no_read_takes_the_connection_that_a_refused_login_waits_for(
    rig, account, patient, monkeypatch
):
    def read_during_the_pause(_seconds):
        others.pop().close()
        until_sync(lambda: account.connections() < LIMIT)
        reads.append(Context().run(reader.read))

    others, reads = account.connect(LIMIT), []
    reader = FreshReader(rig, account, monkeypatch)
    monkeypatch.setattr(refused_logins, "time", SimpleNamespace(sleep=read_during_the_pause))
    assert rig.connect(url=reader.primary).execute(READ) == [(1, 1)]
    assert reads == [({"guessed": 1}, 0)]


@using([DJANGO])
def test_a_slow_fallback_gives_its_connection_to_a_login(rig, account, patient, monkeypatch):
    instrument(rig)
    app = rig.enter_context(Application(rig, monkeypatch))
    writer = app.add(account.primary)

    def report():
        with Application(rig, monkeypatch) as own:
            return own.add(account.replica)("SELECT n, pg_sleep(40 * n) FROM items")[0][0][0]

    with request() as counts, ThreadPoolExecutor(1) as pool:
        writer(BUMP)
        result = pool.submit(copy_context().run, report)
        until_sync(lambda: rig.sql("SELECT 1 FROM pg_stat_activity WHERE wait_event = 'PgSleep'"))
        account.connect(LIMIT - 1)
        assert result.result() == 0
    assert counts["guessed"] == 1


@using(BOTH)
def test_a_server_that_is_full_for_other_reasons_delays_only_one_login(rig, account, monkeypatch):
    monkeypatch.setattr(pool_policy, "LOGIN_WAIT_S", 240.0)
    monkeypatch.setattr(backoff, "PAUSE_S_MAX", 240.0)
    proxy = rig.enter_context(Proxy(account.primary))
    first, *_ = account.connect(LIMIT)

    def refusal(url=proxy.url):
        before = proxy.connections
        with pytest.raises(Exception, match=r"connections|nobody") as caught:
            rig.connect(url=url)
        return repr(caught.value), proxy.connections - before

    plain, _ = refusal()
    instrument(rig)
    assert refusal(proxy.url.replace(account.name, "nobody"))[1] == 1
    assert [refusal(), refusal()] == [(plain, 3), (plain, 1)]

    # An overloaded server accepts some logins, and the others must still fail at once.
    first.close()
    until_sync(lambda: account.connections() < LIMIT)
    rig.connect(url=proxy.url)
    assert refusal() == (plain, 1)

    # After the overload, fallbacks in other processes may be what fills the server.
    later_s = backoff.clock.monotonic() + 241
    monkeypatch.setattr(backoff, "clock", SimpleNamespace(monotonic=lambda: later_s))
    assert refusal() == (plain, 3)


@pytest.mark.parametrize("reason", ["replica", "other server", "event loop"])
@using(["psycopg"])
def test_a_login_fails_at_once_if_waiting_is_useless_or_freezes_a_loop(rig, account, reason):
    proxy = rig.enter_context(Proxy(account.primary))
    account.connect(LIMIT)
    changes = {
        "replica": {"pairs": [[rig.servers.pair[0], address_of(proxy.url)]]},
        "other server": {"servers": rig.servers.pair},
    }
    instrument(rig, **changes.get(reason, {}))

    async def view():
        psycopg.connect(proxy.url)

    with pytest.raises(psycopg.OperationalError, match="too many connections"):
        (asyncio.run if reason == "event loop" else run_now)(view())
    assert proxy.connections == 1


@using(MAPPERS)
def test_a_read_waits_while_the_primary_is_full_and_falls_back_afterwards(
    rig, account, patient, monkeypatch, caplog
):
    instrument(rig)
    app = rig.enter_context(Application(rig, monkeypatch))
    writer, reader = app.add(account.primary), app.add(account.replica)
    others = account.connect(LIMIT - 2)

    def visit():
        with request() as counts:
            writer(BUMP), reader(READ)
        return counts

    assert visit() == {"guessed": 1}
    assert "few of its connections are left" in caplog.text
    with request() as counts, fresh():
        reader(READ)
    assert counts == {"guessed": 1}
    until_sync(lambda: account.connections() == LIMIT - 1)
    for one in others:
        one.close()
    monkeypatch.setattr(pool_policy, "LOGIN_WAIT_S", 0.5)
    until_sync(lambda: visit() == {"moved": 1})


@using(["psycopg"])
def test_the_checkpoints_of_many_databases_share_one_budget(rig, account, patient):
    names, held = [f"{account.name}_{number}" for number in range(6)], []
    for name in names:
        rig.sql(f"CREATE DATABASE {name} TEMPLATE template0 STRATEGY FILE_COPY OWNER app")
        with psycopg.connect(rig.servers.urls["eu"], dbname=name) as owner:
            columns = "branch_id text PRIMARY KEY, written_at timestamptz DEFAULT now()"
            owner.execute(f"CREATE TABLE rendezvous_branches ({columns}); CREATE TABLE items ()")
    rig.servers.replicate()
    instrument(rig, timeout=60)
    with rig.servers.replicating(), request() as counts, fresh():
        for name in names:
            with psycopg.connect(account.replica, dbname=name) as reader:
                reader.execute("TABLE items")
            held.append(account.connections())
    assert not counts
    assert 0 < max(held) <= 4


def pgbouncer(rig, url, settings):
    """Starts PgBouncer before a server, and returns its URL."""
    if not (program := shutil.which("pgbouncer", path=os.environ["PATH"] + ":/usr/sbin")):
        pytest.skip("PgBouncer is not installed; scripts/install_servers installs it")
    directory, parts = Path(rig.enter_context(tempfile.TemporaryDirectory())), urlsplit(url)
    directory.chmod(0o755)
    (port,) = free_ports(1)
    (directory / "pool.ini").write_text(
        f"[databases]\n* = host=127.0.0.1 port={parts.port} user={parts.username}\n[pgbouncer]\n"
        f"listen_addr = 127.0.0.1\nlisten_port = {port}\nunix_socket_dir =\nauth_type = any\n"
        f"query_wait_timeout = 20\n{settings}\n"
    )
    process = subprocess.Popen([*_without_root(), program, "pool.ini"], cwd=directory)
    rig.callback(rig.enter_context(process).kill)
    url = url.replace(str(parts.port), str(port))
    until_sync(lambda: psycopg.pq.PGconn.ping(url.encode()) == psycopg.pq.Ping.OK)
    return url


@pytest.mark.parametrize("is_other_process", [False, True])
@using([DJANGO])
def test_a_session_pooler_serves_the_application_in_spite_of_a_fallback_connection(
    rig, account, patient, monkeypatch, is_other_process
):
    url = pgbouncer(rig, account.primary, "pool_mode = session\ndefault_pool_size = 2")
    if not is_other_process:
        monkeypatch.setattr(pool_policy, "TURN_S", 240.0)
    instrument(rig, pairs=[[address_of(url), rig.servers.pair[1]]])
    writer, reader = map(
        rig.enter_context(Application(rig, monkeypatch)).add, (url, account.replica)
    )
    with request() as counts:
        writer(BUMP), reader(READ)
    assert counts == {"moved": 1}
    if is_other_process:  # a stand-in: no hook sees this login
        rig.callback((unseen := psycopg.pq.PGconn.connect(url.encode())).finish)
        assert unseen.exec_(READ.encode()).ntuples == 1
    else:
        assert rig.connect(url=url).execute(READ) == [(1, 1)]


@using([DJANGO])
def test_the_idle_connections_of_a_pooler_do_not_end_fallback(rig, account, patient, monkeypatch):
    url = pgbouncer(rig, account.primary, f"pool_mode = transaction\ndefault_pool_size = {LIMIT}")
    with ExitStack() as burst:
        for _ in range(LIMIT):
            burst.enter_context(psycopg.connect(url)).execute(READ)
    assert account.connections() == LIMIT
    instrument(rig, pairs=[[address_of(url), rig.servers.pair[1]]])
    app = rig.enter_context(Application(rig, monkeypatch))
    writer, reader = app.add(url), app.add(account.replica)
    with request() as counts:
        writer(BUMP), reader(READ)
    assert counts == {"moved": 1}


def distant(rig, account):
    """Returns the URLs of a primary that is 300 ms away and asks for a password, and its replica.

    PostgreSQL and Oracle's MySQL use TLS. MariaDB would need a restart for that.
    """
    clause = "IDENTIFIED BY" if rig.servers.is_mysql else "PASSWORD"
    rig.sql(f"ALTER USER {account.name} {clause} 'secret'")
    if rig.servers.kind == "oracle":
        rig.sql(f"ALTER USER {account.name} REQUIRE SSL")
    elif not rig.servers.is_mysql:
        rules = Path(rig.sql("SHOW hba_file")[0][0])
        rules.write_text(f"host all {account.name} all scram-sha-256\n{rules.read_text()}")
        issue = "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=db -keyout server.key -out"
        subprocess.run(
            [*_without_root(), *issue.split(), "server.crt"], cwd=rules.parent, check=True
        )
        rig.sql("ALTER SYSTEM SET ssl = on", "SELECT pg_reload_conf()")
        rig.callback(rig.sql, "ALTER SYSTEM RESET ssl", "SELECT pg_reload_conf()")
        until_sync(lambda: rig.sql("SHOW ssl") == [("on",)])
    rig.servers.replicate()
    link = DelayLink(
        target_host="127.0.0.1", target_port=urlsplit(account.primary).port, one_way_s=0.15
    )
    asyncio.run_coroutine_threadsafe(link.start(), rig.servers._loop).result()
    rig.callback(lambda: asyncio.run_coroutine_threadsafe(link.stop(), rig.servers._loop).result())
    far = account.primary.replace(rig.servers.pair[0], link.address)
    return [url.replace("@", ":secret@") for url in (far, account.replica)]


@using(
    [
        "postgresql+psycopg2",
        *map(
            long,
            [
                "postgresql+asyncpg",
                "postgresql+psycopg_async",
                "mysql+pymysql",
                "mysql+pymysql@oracle",
                "mysql+mysqldb",
            ],
        ),
    ]
)
def test_the_first_fresh_read_falls_back_to_a_distant_primary(rig, account, monkeypatch):
    urls = distant(rig, account)
    pair = list(map(address_of, urls))
    instrument(rig, fresh=True, pairs=[pair], primary=pair[0], servers=pair)
    _unused, reader = map(rig.enter_context(Application(rig, monkeypatch)).add, urls)
    slow = "SLEEP" if rig.servers.is_mysql else "pg_sleep"
    rig.servers.unseen(BUMP)
    with request() as counts:
        assert reader(f"SELECT n, {slow}(3.5 * n) FROM items")[0][0][0] == 1
    assert counts == {"moved": 1}


@pytest.mark.parametrize("is_fresh", [False, True], ids=["fallback", "checkpoint"])
@using(MAPPERS)
def test_a_login_that_ends_late_serves_the_next_request(
    rig, account, patient, monkeypatch, is_fresh
):
    may_connect, opened, real = threading.Event(), [], login_factories.MapperFactory._connect_anew

    async def connect_late(factory, address):
        """A stand-in for a slow service of tokens."""
        if factory.addresses()[0].port == urlsplit(account.primary).port:
            opened.append(address)
            await asyncio.to_thread(may_connect.wait) if factory.is_async else may_connect.wait()
        return await real(factory, address)

    def visit():
        with request() as counts:
            (rig.servers.unseen if is_fresh else writer)(BUMP), reader(READ)
        return counts

    rig.callback(may_connect.set)
    monkeypatch.setattr(login_factories.MapperFactory, "_connect_anew", connect_late)
    monkeypatch.setattr(primary_liveness, "EXTENSION_S_MAX", 0.0)
    fix_backoffs(monkeypatch, 240)
    instrument(rig, **{"fresh": True, "when_late": "wait", "timeout": 60} if is_fresh else {})
    app = rig.enter_context(Application(rig, monkeypatch))
    writer, reader = app.add(account.primary), app.add(account.replica)
    with monkeypatch.context() as hurry:
        for module in (fallback_read, wait_budget):
            hurry.setattr(module, "ATTEMPT_S_MIN", 0.1)
        hurry.setattr(checkpoints, "ANSWER_S", 3.0)  # The login to the replica must not be late.
        assert visit() == {"guessed": 1}
    may_connect.set()
    if is_fresh:
        rig.enter_context(rig.servers.replicating())
    until_sync(lambda: not visit()["guessed"])
    assert len(opened) == 1
