"""Transactions at MySQL's default isolation level, which keep one snapshot.

`rig.connect("us")` leads to a replica that gets no new writes.
"""

from __future__ import annotations

import gc
from contextlib import contextmanager

import pytest
import sqlalchemy
from sql_rig import INSERT, long, using
from support.generated_rules import Costs, generated
from support.waiting import until_sync

from rendezvous_raft.context import Session, use_session
from rendezvous_raft.instrument import fresh, moved_reads, suppress
from rendezvous_raft.instrument.request.incoming import new_request
from rendezvous_raft.instrument.sql.fallback import transaction
from rendezvous_raft.instrument.sql.pool.primary_pool import shared_pool
from rendezvous_raft.tracking.reads import read_wait

pytestmark = pytest.mark.slow

IDS = "SELECT id FROM items ORDER BY id"
COUNT = "SELECT count(*) FROM items"
ENGINES = ["mysql+pymysql", "mysql+mysqldb"]
engines = using(ENGINES)
every_driver = using([*ENGINES, long("pymysql"), "mysqlclient"])


@pytest.fixture
def costs(monkeypatch, caplog):
    return Costs(monkeypatch, caplog)


def start(rig, **changes):
    """Returns a writer, and a reader with the defaults of its library and of the server."""
    rule = generated() | {"timeout": 0.1, "pairs": rig.servers.needed_pairs} | changes
    rig.instrument(**{"standalone": True, "is_in_driver": True} | rule)
    return rig.connect(), rig.connect("us", autocommit=False)


@contextmanager
def after_write(writer, number=1):
    with use_session(request := new_request()):
        writer.execute(f"INSERT INTO items VALUES ({number:d}, 0)")  # noqa: S608
        yield request


def snapshots(rig):
    """Returns the ids of the connections that have a transaction on the primary."""
    # The server renews this table only after nobody has read it for 0.1 s.
    query = "SELECT trx_mysql_thread_id FROM information_schema.innodb_trx WHERE trx_is_read_only"
    return [backend for (backend,) in rig.sql("DO SLEEP(0.11)", query)]


@every_driver
def test_a_request_and_the_next_one_read_their_write(rig, costs):
    writer, reader = start(rig)
    for number in 1, 2:
        with after_write(writer, number) as request:
            assert reader.execute(COUNT) == [(number,)]
            reader.end("rollback")
        with use_session(Session(request.context)):
            assert reader.execute(COUNT) == [(number,)]
            reader.end("commit")
    with use_session(new_request()):
        assert reader.execute(COUNT) == [(0,)], "it needs no write"
    assert not costs.counted


@engines
def test_all_queries_of_the_transaction_share_one_snapshot(rig, costs):
    writer, reader = start(rig)
    with after_write(writer):
        assert reader.execute(IDS) == [(1,)]
        rig.sql("INSERT INTO items VALUES (2, 0)")
        with reader.raw.begin_nested():
            assert reader.execute(COUNT) == [(1,)]
        assert reader.execute("SELECT 1") == [(1,)]
        streamed = sqlalchemy.text(IDS).execution_options(stream_results=True)
        assert reader.raw.scalars(streamed).all() == [1]
        cursor = reader.raw.connection.cursor()
        assert (cursor.execute(IDS), list(cursor)) == (1, [(1,)])
        with suppress():
            assert reader.execute(IDS) == [(1,)]
        assert not costs.counted
        for wrong in "SELECT nothing FROM items", "SELECT 1 FROM nothing":
            with pytest.raises(sqlalchemy.exc.DBAPIError, match="nothing"):
                reader.execute(wrong)
        assert reader.execute(IDS) == [(1,)]


@every_driver
def test_concurrent_transactions_have_their_own_snapshots(rig):
    writer, first = start(rig)
    second, single = rig.connect("us", autocommit=False), rig.connect("us")
    with after_write(writer):
        assert first.execute(COUNT) == [(1,)]
        rig.sql("INSERT INTO items VALUES (2, 0)")
        second.execute("START TRANSACTION READ ONLY")
        assert second.execute(COUNT) == [(2,)]
        rig.sql("INSERT INTO items VALUES (3, 0)")
        assert [one.execute(COUNT) for one in (single, second, first)] == [[(3,)], [(2,)], [(1,)]]
        first.end("rollback")
        second.end("rollback")
        rig.sql("INSERT INTO items VALUES (4, 0)")
        assert [one.execute(COUNT) for one in (single, first)] == [[(4,)], [(4,)]]


@engines
def test_a_write_or_a_fresh_block_after_the_snapshot_is_counted(rig, costs):
    writer, reader = start(rig)
    with after_write(writer):
        assert reader.execute(IDS) == [(1,)]
        writer.execute("INSERT INTO items VALUES (2, 0)")
        assert rig.connect("us").execute(COUNT) == [(2,)]
        assert reader.execute(IDS) == [(1,)]
        reader.end("rollback")
    assert costs.counted == {"old_snapshot": 1}
    with use_session(new_request()):
        with fresh():
            assert reader.execute(COUNT) == reader.execute(COUNT) == [(2,)]
        assert costs.counted.total() == 1
        assert snapshots(rig), "the snapshot outlasts the block"
        rig.sql("INSERT INTO items VALUES (3, 0)")
        with fresh():
            assert reader.execute(COUNT) == [(2,)]
    assert costs.counted.total() == 2


@engines
def test_ordinary_lag_keeps_the_transaction_on_its_replica(rig, monkeypatch):
    writer, reader = start(rig, timeout=60)
    before = moved_reads()
    with after_write(writer), monkeypatch.context() as patch:

        def catch_up(_seconds):
            patch.undo()
            rig.servers.replicate()

        patch.setattr(read_wait.time, "sleep", catch_up)
        assert reader.execute(IDS) == [(1,)]
    assert moved_reads() == before


@engines
@pytest.mark.parametrize("first", [COUNT, "SET @tenant = 1"])
def test_a_transaction_that_has_begun_on_the_replica_stays(rig, costs, first):
    writer, reader = start(rig)
    with use_session(new_request()):
        reader.execute(first)
        writer.execute(INSERT)
        assert reader.execute(IDS) == []
    assert costs.counted.total() == 1


@every_driver
@pytest.mark.parametrize(
    ("steps", "afterwards"),
    [
        ([f"{IDS} LOCK IN SHARE MODE"], [(1,)]),
        (["SET time_zone = '+03:00'", IDS], []),
        (["CREATE TEMPORARY TABLE items (id int)", IDS], []),
    ],
    ids=["lock", "setting", "temporary table"],
)
def test_a_statement_that_needs_the_own_connection_runs_there(rig, costs, steps, afterwards):
    writer, reader = start(rig)
    with after_write(writer):
        assert reader.execute(COUNT) == [(1,)]
        rig.sql("INSERT INTO items VALUES (2, 0)")
        assert [reader.execute(one) for one in steps][-1] == []
        assert costs.counted
        assert reader.execute(IDS) == afterwards


@every_driver
def test_a_write_does_what_it_would_without_the_fallback(rig):
    writer, reader = start(rig)
    write = "INSERT INTO items VALUES (7, 0)"
    with after_write(writer):
        assert reader.execute(IDS) == [(1,)]
        with pytest.raises(Exception, match="read-only"):
            reader.execute(write)
        assert reader.execute(IDS) == [(1,)]
        rig.sql("SET GLOBAL read_only = 0", region="us")
        rig.callback(rig.sql, "SET GLOBAL read_only = 1", region="us")
        assert reader.execute(write) == 1
        assert reader.execute(IDS) == [(7,)], "the transaction sees its own write"
        reader.end("rollback")
    assert rig.sql(IDS) == [(1,)]


@every_driver
@pytest.mark.parametrize("cause", ["killed", "full server", "migration"])
def test_a_transaction_that_has_lost_its_snapshot_takes_a_newer_one(rig, costs, cause, monkeypatch):
    if cause == "migration" and rig.servers.kind != "oracle":
        monkeypatch.setattr(transaction, "LOCKED_S", 0.5)
    writer, reader = start(rig)
    with after_write(writer):
        assert reader.execute(COUNT) == [(1,)]
        (backend,) = snapshots(rig)
        if cause == "killed":
            rig.sql(f"KILL {backend}")
        elif cause == "migration":  # It must not have to wait for the transaction.
            rig.sql("SET lock_wait_timeout = 30", "ALTER TABLE items FORCE, ALGORITHM = COPY")
        else:
            shared_pool().vacate(
                {rig.servers.pair[0].replace("127.0.0.1", "localhost")}, interrupts=True
            )
            until_sync(lambda: not snapshots(rig))
            shared_pool().close_idle()
        rig.sql("INSERT INTO items VALUES (2, 0)")
        assert reader.execute(COUNT) == [(2,)]
        rig.sql("INSERT INTO items VALUES (3, 0)")
        assert reader.execute(COUNT) == [(2,)]
    assert any("outside of that snapshot" in one for one in costs.warnings)


@engines
@pytest.mark.parametrize("end", ["commit", "close", "collect", "request"])
def test_the_snapshot_on_the_primary_ends_with_its_transaction_or_request(rig, end):
    writer, reader = start(rig)
    with after_write(writer) as request:
        connection = reader.raw.engine.connect()
        assert connection.scalars(sqlalchemy.text(IDS)).all() == [1]
        assert snapshots(rig)
        if end == "collect":
            del connection
            gc.collect()
        else:
            rig.callback(connection.close)
            if end == "request":
                request.handling.has_ended = True
            else:
                getattr(connection, end)()
        until_sync(lambda: not snapshots(rig))
