"""SQL without a cluster, with real drivers and servers: each read checks its own connection.

`rig.connect()` reaches the primary, and `rig.connect("us")` its replica, which lags until the test
calls `rig.servers.replicate()`. A read `is_held` if it waits for a write until its timeout.

A *note* is a row of the marker table that is not a marker. The *origin* note names the data of a
primary, and a *horizon* note stands for all markers up to a time (`protocol/horizon.py`).
"""
# ruff: noqa: S608

from __future__ import annotations

import json
import subprocess
import sys
import time
from collections import Counter
from pathlib import Path

import pytest
from sql_rig import (
    BOTH,
    BUMP,
    DRIVERS,
    INSERT,
    MYSQL,
    READ,
    ROWS,
    SplittingProxy,
    is_held,
    using,
)

from rendezvous_raft import RendezvousContext, VisibilityUnknown, current_context, use_context
from rendezvous_raft.client.evidence import reads_without_evidence
from rendezvous_raft.context import use_session
from rendezvous_raft.context.lineage import Lineage
from rendezvous_raft.instrument import moved_reads
from rendezvous_raft.instrument.request.incoming import new_request
from rendezvous_raft.instrument.sql.language import dialects
from rendezvous_raft.monitor.probes.mysql import MysqlServer
from rendezvous_raft.monitor.probes.postgres import PostgresServer
from rendezvous_raft.protocol import horizon
from rendezvous_raft.protocol.markers import MYSQL_SCHEMA, POSTGRES_SCHEMA
from rendezvous_raft.tracking.writes.write import recent_writes

pytestmark = pytest.mark.slow


def request():
    return use_session(new_request())


def elsewhere(text):
    """Receives a context as another process does, which knows nothing of its writes."""
    recent_writes.__init__()
    return use_context(RendezvousContext.decode(text))


def sent():
    """Returns the current context as the text that a message would carry."""
    return current_context().encode()


def replicate_origin(rig):
    """Stores the note of the first write. In MySQL, nothing else ties a replica to its primary."""
    rig.sql(f"INSERT INTO rendezvous_branches (branch_id) VALUES ('{horizon.ORIGIN}{1:026}')")
    rig.servers.replicate()


@using(["psycopg", "psycopg2"])
@pytest.mark.parametrize("text", ["{}; BEGIN", "BEGIN; COMMIT; {}; BEGIN", "BEGIN; {}"])
def test_a_marker_check_keeps_a_setting_that_came_with_the_begin(rig, text):
    rig.instrument(standalone=True)
    reader = rig.connect("us")
    with request():
        rig.connect().execute(INSERT)
        rig.servers.replicate()
        reader.execute(text.format("SET application_name = 'blue'"))
        assert reader.execute("SELECT current_setting('application_name') FROM items") == [
            ("blue",)
        ]


@using(DRIVERS)
def test_a_message_waits_for_its_write_without_a_node(rig):
    rig.instrument(standalone=True)
    reader = rig.connect("us")
    with request():
        rig.connect().execute(INSERT)
        message = sent()
    with elsewhere(message):
        assert is_held(reader)
        assert rig.connect().execute(READ) == ROWS
        rig.servers.replicate()
        assert reader.execute(READ) == ROWS
    assert not rig.node.calls


@using(BOTH)
def test_a_context_does_not_grow_with_the_writes(rig):
    rig.instrument(standalone=True)
    with request():
        for _ in range(3):
            rig.connect().execute(BUMP)
        message = sent()
    assert len(RendezvousContext.decode(message).lineage.markers) == 1
    for _ in range(10):  # a chain of services, each with a connection of its own
        with elsewhere(message):
            rig.connect().execute(BUMP)
            message = sent()
    assert len(RendezvousContext.decode(message).lineage.markers) <= 3


@pytest.mark.parametrize("end", ["rollback", "close"])
@using([*BOTH, "asyncpg"])
def test_a_rollback_releases_a_message_that_has_left(rig, end):
    rig.instrument(standalone=True, timeout=60)
    writer = rig.connect(autocommit=False)

    async def close_on_its_loop():
        await writer.raw.close()

    with request():
        writer.execute(INSERT)
        message = sent()
        if end == "rollback":
            writer.end("rollback")
        else:
            rig.done(close_on_its_loop()) if rig.driver == "asyncpg" else writer.close()
    with elsewhere(message):
        assert rig.connect().execute(READ) == []


@using(BOTH)
def test_a_horizon_replaces_old_markers_for_readers_and_monitors(rig):
    def marker(age_s, number):
        return f"shop-{horizon.as_digits(int((time.time() - age_s) * 1_000))}{number:016}"

    # All rows were stored two hours ago, but only the ids in `old` are more than an hour old. The
    # id "chosen" contains no time.
    old, young = [marker(7_200, number) for number in range(300)], marker(1_800, 0)
    then = "NOW() - INTERVAL '2' HOUR"
    rows = ", ".join(f"('{one}', {then})" for one in (*old, young, "chosen"))
    rig.sql(f"INSERT INTO rendezvous_branches VALUES {rows}")
    rig.instrument(standalone=True)
    for left in (50, 0):  # each write deletes some
        with request():
            rig.connect().execute(BUMP)
        assert len(rig.servers.markers() & set(old)) == left
    assert rig.servers.markers() >= {young, "chosen"}
    with elsewhere(RendezvousContext("delayed", lineage=Lineage(((old[0], ""),))).encode()):
        assert is_held(rig.connect("us"))
        rig.servers.replicate()
        assert rig.connect("us").execute(READ) == []
    probe = (MysqlServer if rig.servers.is_mysql else PostgresServer)(rig.servers.urls["us"])
    assert rig.done(probe.find([old[0], marker(1_900, 1)])) == {old[0]}
    rig.done(probe.close())


@using(BOTH)
def test_a_horizon_of_a_clock_that_was_ahead_covers_no_new_write(rig):
    note = horizon.HORIZON + horizon.as_digits(int((time.time() + 86_400) * 1_000))
    rig.sql(f"INSERT INTO rendezvous_branches (branch_id) VALUES ('{note}')")
    rig.callback(rig.sql, f"DELETE FROM rendezvous_branches WHERE branch_id = '{note}'")
    replicate_origin(rig)
    rig.instrument(standalone=True)
    with request():
        rig.connect().execute(INSERT)
        assert is_held(rig.connect("us"))


@using(["pymysql"])
def test_the_age_of_a_transaction_does_not_depend_on_the_time_zone(rig):
    rig.connect(autocommit=False).execute(INSERT)
    tidier, answers = rig.connect(url=rig.servers.admin_urls["eu"]), set()
    for zone in ("SYSTEM", "-05:00", "+09:00"):
        tidier.execute(f"SET time_zone = '{zone}'")
        answers.update(*tidier.execute(dialects.MYSQL.oldest_transaction))
    assert len(answers - {""}) == len(answers) == 1


@using(BOTH)
def test_a_released_table_gets_no_horizon(rig):
    """The marker table of an earlier release lacks the comment that allows a horizon."""
    schema = MYSQL_SCHEMA if rig.servers.is_mysql else POSTGRES_SCHEMA
    (comment,) = (one for one in schema if "COMMENT" in one)
    rig.sql(comment.partition("'")[0] + "''")
    rig.callback(rig.sql, comment)
    rig.instrument(standalone=True)
    with request():
        rig.connect().execute(INSERT)
    notes = [row[0] for row in rig.sql("SELECT branch_id FROM rendezvous_branches")]
    assert horizon.origin_ids(notes)
    assert not horizon.latest(notes)


@using(["pymysql"])
def test_each_of_many_tenants_learns_whether_its_table_allows_a_horizon(rig):
    tenants = [f"shop{number}" for number in range(101)]
    for name in tenants:
        rig.sql(f"CREATE DATABASE {name}")
        rig.callback(rig.sql, f"DROP DATABASE {name}")
        rig.sql(f"CREATE TABLE {name}.rendezvous_branches (branch_id char(9)) ENGINE = MEMORY")
    connection = rig.connect(url=rig.servers.admin_urls["eu"])
    for name in tenants:
        connection.execute(f"USE {name}")
        assert name in [row[-1] for row in connection.execute(dialects.MYSQL.facts[0])]


@using(["psycopg"])
def test_another_database_does_not_wait(rig):
    rig.sql("DROP DATABASE IF EXISTS tenant", "CREATE DATABASE tenant OWNER app")
    other = rig.connect(url=rig.servers.urls["eu"].rpartition("/")[0] + "/tenant")
    for statement in (*POSTGRES_SCHEMA, "CREATE TABLE items (id int, n int)"):
        other.execute(statement)
    rig.instrument(standalone=True)
    with request():
        rig.connect().execute(INSERT)
        assert other.execute(READ) == []
        other.execute(BUMP)
        assert len(current_context().lineage.markers) == 2, "neither write covers the other"
        assert is_held(rig.connect("us"))


@using(["psycopg"])
def test_a_proxy_that_splits_one_connection_gives_no_stale_read(rig):
    proxy = rig.enter_context(SplittingProxy(*map(rig.servers.urls.get, ("eu", "us"))))
    rig.instrument(standalone=True)
    both = rig.connect(url=proxy.url)
    with request():
        both.execute(INSERT)
        assert is_held(both)
        rig.servers.replicate()
        assert both.execute(READ) == ROWS


@using(["psycopg"])
def test_a_snapshot_after_settings_waits_on_another_connection(rig):
    rig.instrument(standalone=True)
    reader = rig.connect("us", autocommit=False)
    with request():
        rig.connect().execute(INSERT)
        for is_lagging in (True, False):
            reader.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
            assert is_held(reader) is is_lagging
            reader.end("rollback")
            rig.servers.replicate()


@using(BOTH)
def test_a_context_that_hides_writes_is_no_evidence(rig):
    rig.instrument(standalone=True)
    with request():
        rig.connect().execute(INSERT)
        released = sent().partition(";m=")[0]  # an older SDK drops the other fields
    with elsewhere(released):
        assert is_held(rig.connect("us"))
    with elsewhere("1;r=registered;v=7"), pytest.raises(VisibilityUnknown, match="standalone"):
        rig.connect("us").execute(READ)


@using(["psycopg"])
def test_a_request_has_one_budget_for_all_its_reads(rig, monkeypatch):
    pauses = []
    sleep = time.sleep
    monkeypatch.setattr(time, "sleep", lambda pause_s: (pauses.append(pause_s), sleep(pause_s)))
    rig.instrument(standalone=True, timeout=0.3, on_timeout="proceed")
    reader, before = rig.connect("us"), Counter(reads_without_evidence())
    with request():
        rig.connect().execute(INSERT)
        for _ in range(10):
            assert reader.execute(READ) == []
    assert sum(pauses) <= 0.3
    assert Counter(reads_without_evidence()) - before == {"timeout": 10}


@pytest.mark.parametrize("is_in_driver", [False, True])
@using(["postgresql+psycopg2", "postgresql+asyncpg", "mysql+pymysql"])
def test_sqlalchemy_reads_the_primary_while_its_replica_lags(rig, is_in_driver):
    replicate_origin(rig)
    rig.instrument(
        standalone=True,
        when_late="primary",
        is_in_driver=is_in_driver,
        pairs=rig.servers.needed_pairs,
    )
    autocommit = rig.servers.is_mysql  # its transactions keep their snapshot
    writer, reader = rig.connect(), rig.connect("us", autocommit=autocommit)
    before = moved_reads().get("shop", 0)
    with request():
        writer.execute(INSERT)
        message = sent()
        assert reader.execute(READ) == reader.execute(READ) == ROWS
        assert is_held(reader, READ + " FOR UPDATE")
    with request():
        assert reader.execute(READ) == []
    rig.servers.replicate()
    with elsewhere(message):
        assert reader.execute(READ) == ROWS
    assert moved_reads()["shop"] == before + 2


@using(["postgresql+psycopg"])
def test_an_engine_makes_its_first_connection_after_a_write(rig):
    rig.instrument(standalone=True, when_late="primary", is_in_driver=True)
    with request():
        rig.connect().execute(INSERT)
        assert rig.connect("us").execute(READ) == ROWS


@using(["psycopg", "psycopg2", *MYSQL], always="mysqlclient")
def test_django_reads_the_primary_and_never_loads_grpc(rig, tmp_path):
    replicate_origin(rig)
    (tmp_path / "rendezvous-rules.toml").write_text(
        f"standalone = true\n[[{'mysql' if rig.servers.is_mysql else 'postgres'}]]\n"
        f"pairs = {rig.servers.needed_pairs}\n"
        'service = "shop"\nwhen_late = "primary"\n[[receive]]\nstart_requests = true\n'
        'cookie = true\ncookie_fallback_secret = "only for this test"\n'
    )
    site = [Path(__file__).with_name("sql_site.py"), rig.driver, *rig.servers.urls.values()]
    command = [sys.executable, "-m", "rendezvous_raft", "run", sys.executable, *site]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, check=True, text=True)
    assert "Traceback" not in done.stderr
    assert json.loads(done.stdout) == {
        "writer": {"router": 1, "using": 1, "iterator": 1, "cursor": 1},
        "after the redirect": {"router": 1, "using": 1, "iterator": 1, "cursor": 1},
        "visitor": {"router": 1, "using": 1, "iterator": 1, "cursor": 1},
        "has gRPC": False,
    }
