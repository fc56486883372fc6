"""Checkpoints that write nothing, with real drivers and servers. Others write past the hooks."""
# ruff: noqa: S608

from __future__ import annotations

import os
import signal
from urllib.parse import urlsplit

import psycopg
import pytest
from sql_rig import BOTH, BUMP, INSERT, READ, ROWS, Servers, is_held, long, using
from support.generated_rules import Costs
from support.waiting import until_sync

from rendezvous_raft.base.proofs.sql_replication import StandbyProof
from rendezvous_raft.base.proofs.wal_positions import LISTED_MAX
from rendezvous_raft.instrument import fresh, suppress
from rendezvous_raft.instrument.sql import checkpoint_writer
from rendezvous_raft.tracking.checkpoints import checkpoint_queue

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

RECEIVER = "SELECT pid FROM pg_stat_wal_receiver WHERE status = 'streaming'"


@pytest.fixture(autouse=True)
def costs(monkeypatch, caplog):
    """Also gives a busy machine time, and leaves each search to the evidence and not to a timer."""
    monkeypatch.setattr(checkpoint_queue, "ANSWER_S", 60.0)
    monkeypatch.setattr(checkpoint_writer, "CHOICE_S", 300.0)
    return Costs(monkeypatch, caplog)


def protect(rig, servers=None, **rule):
    """Returns a connection to the replica. The process knows the primary only from its rule."""
    servers = servers or rig.servers
    rig.instrument(standalone=True, primary=servers.pair[0], pairs=[servers.pair], **rule)
    return rig.connect(url=servers.urls["us"])


def other_client(rig, database=None):
    """Returns a function that runs statements on the primary of PostgreSQL, past the hooks."""
    url = rig.servers.admin_urls["eu"]
    with suppress():
        connection = psycopg.connect(url, **{"dbname": database} if database else {})
    rig.callback(connection.close)

    def run(text):
        assert not connection.pgconn.exec_(text.encode()).error_message

    return run


@using(["psycopg", "asyncpg", long("psycopg2"), "pymysql"])
def test_an_idle_database_gets_no_rows_while_its_neighbour_writes(rig, costs):
    read = fresh()(protect(rig, timeout=60).execute)
    if rig.servers.is_mysql:
        rig.sql("CREATE DATABASE neighbour", "CREATE TABLE neighbour.busy (n int)")
        rig.callback(rig.sql, "DROP DATABASE neighbour")
        write, table = rig.servers.unseen, "neighbour.busy"
    else:
        write, table = other_client(rig, "template1"), "busy"
        write("CREATE TABLE busy (n int)")
        rig.callback(write, "DROP TABLE busy")
    rig.servers.replicate()
    with rig.servers.replicating():
        for number in range(10):
            assert read(READ) == []
            write(f"INSERT INTO {table} VALUES ({number})")
    assert (rig.servers.markers(), costs.counted) == (set(), {})


@using(BOTH)
def test_a_position_holds_a_read_exactly_while_the_replica_lacks_a_commit(rig):
    reader = protect(rig)
    assert not fresh()(is_held)(reader)
    rig.servers.unseen(INSERT)
    assert fresh()(is_held)(reader)
    rig.servers.replicate()
    assert fresh()(reader.execute)(READ) == ROWS
    assert not rig.servers.markers()


@pytest.mark.parametrize("later_commits", [1, 2 * LISTED_MAX])
@pytest.mark.parametrize("is_synchronous", [True, False])
@using(["psycopg"])
def test_a_late_commit_of_an_old_transaction_is_not_missed(rig, later_commits, is_synchronous):
    reader, old = protect(rig), other_client(rig)
    old(f"SET synchronous_commit = {is_synchronous}; BEGIN; {INSERT}")
    for _ in range(later_commits):
        rig.servers.unseen("SELECT txid_current()")
    rig.servers.replicate()
    assert fresh()(reader.execute)(READ) == []
    old("COMMIT")
    assert fresh()(is_held)(reader)
    rig.servers.replicate()
    assert fresh()(reader.execute)(READ) == ROWS
    assert not rig.servers.markers()


@using(["psycopg"])
def test_an_open_transaction_holds_no_read(rig):
    reader, batch = protect(rig), other_client(rig)
    batch(f"BEGIN; {INSERT}; SAVEPOINT one; {BUMP}")
    rig.servers.replicate()
    batch(BUMP)  # The standby lacks the end of the log, which has no commit.
    assert fresh()(reader.execute)(READ) == []
    assert not rig.servers.markers()


@using(["psycopg"])
def test_a_server_with_asynchronous_commits_gets_a_row_that_flushes_them(rig):
    rig.sql("ALTER ROLE app SET synchronous_commit = off")
    rig.callback(rig.sql, "ALTER ROLE app RESET synchronous_commit")
    assert fresh()(is_held)(protect(rig))
    assert len(rig.servers.markers()) == 1


@using(["psycopg"])
def test_a_standby_that_reconnects_keeps_its_positions(rig, costs):
    read = fresh()(protect(rig, timeout=60).execute)
    with rig.servers.replicating():
        assert read(READ) == []
        (old,) = rig.sql(RECEIVER, region="us")
        rig.sql("SELECT pg_terminate_backend(pid) FROM pg_stat_replication")
        until_sync(lambda: rig.sql(RECEIVER, region="us") not in ([], [old]), timeout_s=None)
        rig.servers.unseen(INSERT)
        until_sync(lambda: rig.sql(READ, region="us"), timeout_s=None)
        assert read(READ) == ROWS
    assert (rig.servers.markers(), costs.counted) == (set(), {})


@using(["psycopg"])
def test_a_standby_that_is_always_behind_gets_rows_only_until_one_has_arrived(rig, monkeypatch):
    # A stand-in for a distant standby of a busy server: no position is ever common to both.
    monkeypatch.setattr(StandbyProof, "feed", None)
    monkeypatch.setattr(checkpoint_writer, "CHOICE_S", 0.0)
    reader = protect(rig)
    for number in range(6):
        if number == 3:
            rig.servers.replicate()
        rig.servers.unseen(f"INSERT INTO items VALUES ({number}, 0)")
        assert fresh()(is_held)(reader)
    assert len(rig.servers.markers()) == 3


@pytest.mark.parametrize("has_noticed", [True, False])
@using(["psycopg"])
def test_the_position_of_a_primary_that_the_standby_has_left_proves_nothing(
    rig, tmp_path, has_noticed
):
    servers = Servers(rig, tmp_path, "")
    servers.replicate()
    reader = protect(rig, servers)
    assert not fresh()(is_held)(reader)
    with servers.replicating():
        servers.unseen(INSERT)
        until_sync(lambda: servers.sql(READ, region="us"), timeout_s=None)
    # A stand-in for a failover: the standby has all commits of this primary, and leaves it.
    os.kill(servers.sql(RECEIVER, region="us")[0][0], signal.SIGTERM)
    until_sync(lambda: not servers.sql(RECEIVER, region="us"), timeout_s=None)
    if has_noticed:
        servers.sql("SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_replication")
    assert fresh()(is_held)(reader)


@using(["pymysql"])
def test_a_mysql_primary_with_a_source_of_its_own_keeps_its_replica(rig, tmp_path, costs):
    if rig.servers.needed_pairs:
        pytest.skip("the statements below are those of MariaDB")
    servers, source = (
        Servers(rig, tmp_path, rig.servers.kind),
        urlsplit(rig.servers.admin_urls["eu"]),
    )
    servers.replicate()
    ((log, offset, *_),) = rig.sql("SHOW MASTER STATUS")
    servers.sql(
        "SET GLOBAL server_id = 77",
        f"CHANGE MASTER TO MASTER_HOST = '127.0.0.1', MASTER_PORT = {source.port}, MASTER_USER ="
        f" '{source.username}', MASTER_LOG_FILE = '{log}', MASTER_LOG_POS = {offset}",
        "START SLAVE",
    )
    until_sync(lambda: servers.sql("SHOW STATUS LIKE 'Slaves_running'")[0][1] == "1")
    servers.sql("STOP SLAVE", "START SLAVE", region="us")
    servers.replicate()
    reader = protect(rig, servers, timeout=60)
    with servers.replicating():
        servers.unseen(INSERT)
        assert fresh()(reader.execute)(READ) == ROWS
    markers = servers.markers()
    assert fresh()(rig.connect(url=servers.urls["eu"]).execute)(READ) == ROWS
    assert (servers.markers(), costs.counted) == (markers, {})
