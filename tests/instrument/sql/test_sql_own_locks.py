"""A read does not wait while its caller holds a table lock that could then block the query.

`rig.connect("us")` leads to a replica that gets no new writes, and so no locks either.
"""

from __future__ import annotations

from contextlib import contextmanager

import pytest
from sql_applications import request
from sql_rig import INSERT, READ, ROWS, long, using
from support.generated_rules import Costs, generated

from rendezvous_raft.context import use_session
from rendezvous_raft.instrument import fresh
from rendezvous_raft.instrument.request.incoming import new_request
from rendezvous_raft.instrument.sql.language.statements import describe
from rendezvous_raft.tracking.script_session import ScriptSession

pytestmark = pytest.mark.slow

COUNT = "SELECT count(*) FROM items"
LOCKS = [
    "ALTER TABLE items ADD note text",
    "TRUNCATE items",
    "LOCK items",
    "DO $$BEGIN TRUNCATE items; END$$",
    "SELECT empty_items()",
    "INSERT INTO purges VALUES (empty_items())",
    "INSERT INTO purges DEFAULT VALUES",
    "SELECT * FROM purging",
]
SCHEMA = """
CREATE FUNCTION empty_items() RETURNS int LANGUAGE sql AS 'TRUNCATE items; SELECT 1';
CREATE TABLE purges (n int DEFAULT empty_items());
CREATE VIEW purging AS SELECT empty_items();
GRANT ALL ON purges, purging TO PUBLIC"""


@pytest.fixture
def costs(monkeypatch, caplog):
    return Costs(monkeypatch, caplog)


def start(rig):
    rig.instrument(standalone=True, **generated() | {"pairs": rig.servers.needed_pairs})
    return rig.connect(), rig.connect(autocommit=False), rig.connect("us")


def script(_writer):
    return use_session(ScriptSession(lambda: "script", {}, bool, bool))


@contextmanager
def after_write(writer):
    with use_session(new_request()):
        writer.execute("DELETE FROM posts")
        yield


@contextmanager
def fresh_block(_writer):
    with use_session(new_request()), fresh():
        yield


@pytest.mark.parametrize("work", [script, after_write, fresh_block])
@using(["psycopg", "asyncpg", *map(long, ("psycopg2", "psycopg_async", "postgresql+psycopg"))])
def test_a_caller_that_locks_a_table_reads_its_replica_at_once(rig, costs, work):
    rig.sql(SCHEMA)
    rig.callback(rig.sql, "DROP TABLE purges; DROP FUNCTION empty_items CASCADE")
    writer, locker, reader = start(rig)
    for number, lock in enumerate(LOCKS, 1):
        with work(writer):
            locker.execute(lock)
            markers = rig.servers.markers()
            assert reader.execute(COUNT) == [(0,)]
            assert rig.servers.markers() == markers, f"a checkpoint follows {lock}"
            locker.end("rollback")
        assert (costs.pauses, costs.counted) == (0, {"own_transaction": number}), lock


@using(["psycopg"])
def test_reads_are_fresh_beside_a_weaker_lock_and_after_the_transaction(rig):
    writer, locker, reader = start(rig)
    with request() as counts:
        writer.execute(INSERT)
        locker.execute("LOCK items IN SHARE ROW EXCLUSIVE MODE")
        assert reader.execute(READ) == ROWS
        locker.execute("LOCK items")
        locker.end("commit")
        assert reader.execute(READ) == ROWS
    assert counts == {"moved": 2}


@using(["psycopg", "asyncpg"])
def test_reads_are_fresh_beside_statements_that_only_might_have_locked_a_table(rig):
    writer, locker, reader = start(rig)
    with request():
        writer.execute(INSERT)
        for text in ("DO $$BEGIN END$$", "CREATE TEMP TABLE own (n int)", "CREATE TABLE new ()"):
            locker.execute(text)
            assert reader.execute(READ) == ROWS, text
        locker.end("rollback")


@using(["pymysql"])
def test_a_caller_that_locks_tables_in_mysql_waits_for_no_marker_that_follows(rig, costs):
    writer, _, reader = start(rig)
    with request() as counts:
        writer.execute("LOCK TABLES items WRITE")
        writer.execute(INSERT)
        assert reader.execute(READ) == []
        assert (costs.pauses, costs.counted) == (0, {"own_transaction": 1})
        writer.execute("UNLOCK TABLES")
        assert reader.execute(READ) == ROWS
    assert counts["moved"] == 1


@pytest.mark.parametrize(
    ("text", "is_mysql", "locks_table"),
    [
        ("lock table a, b in access exclusive mode nowait", False, True),
        ("LOCK a IN SHARE MODE; LOCK b", False, True),
        ("DROP INDEX by_day", False, True),
        ("REFRESH MATERIALIZED VIEW totals", False, True),
        ("REINDEX TABLE a", False, True),
        ("CALL archive()", False, True),
        ("LOCK TABLES a READ, b WRITE", True, True),
        ("LOCK a IN EXCLUSIVE MODE", False, False),
        ("LOCK a IN ACCESS SHARE MODE", False, False),
        ("CREATE TEMP TABLE a (n int)", False, False),
        ("SELECT 'ALTER TABLE' FROM a FOR UPDATE", False, False),
        ("LOCK TABLES a READ", True, False),
        ("ALTER TABLE a ADD n int", True, False),
    ],
)
def test_each_statement_that_blocks_the_readers_of_a_table_is_known(text, is_mysql, locks_table):
    assert describe(text, is_mysql=is_mysql).locks_table == locks_table
