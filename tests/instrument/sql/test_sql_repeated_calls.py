"""Later statements of a transaction skip most steps of a `Call`, and keep every guarantee."""

from __future__ import annotations

import pytest
from sql_rig import BOTH, BUMP, INSERT, READ, ROWS, is_held, using

from rendezvous_raft import current_context
from rendezvous_raft.context import use_session
from rendezvous_raft.instrument import StaleSnapshot
from rendezvous_raft.instrument.request.incoming import new_request
from rendezvous_raft.instrument.sql import call

pytestmark = pytest.mark.slow
ONE_OF_EACH_KIND = [*BOTH, "psycopg2", "asyncpg", "postgresql+psycopg"]


def request():
    return use_session(new_request())


def reading(rig, region, level):
    """Returns a connection whose transaction has read several times."""
    reader = rig.connect(region, autocommit=False)
    reader.execute(f"SET TRANSACTION ISOLATION LEVEL {level}")
    for _ in range(3):
        reader.execute(READ)
    return reader


@using(ONE_OF_EACH_KIND)
def test_only_the_first_statements_of_a_transaction_are_examined(rig, monkeypatch):
    rig.instrument(standalone=True)
    with request():
        rig.connect().execute(INSERT)
        connection = reading(rig, "eu", "READ COMMITTED")
        for text in (BUMP, READ):
            connection.execute(text)
        with monkeypatch.context() as patch:
            patch.setattr(call, "SqlMarkerCheck", None)
            for text in (BUMP, READ) * 2:
                connection.execute(text)
        connection.end("commit")
        assert is_held(rig.connect("us"))


@using(ONE_OF_EACH_KIND)
def test_a_later_read_waits_for_a_write_during_its_transaction(rig):
    rig.instrument(standalone=True)
    with request():
        reader = reading(rig, "us", "READ COMMITTED")
        rig.connect().execute(INSERT)
        assert is_held(reader)
        rig.servers.replicate()
        assert reader.execute(READ) == ROWS


@using(BOTH)
def test_a_snapshot_that_began_with_all_writes_is_examined_once(rig, monkeypatch):
    rig.instrument(standalone=True)
    with request():
        rig.connect().execute(INSERT)
        rig.servers.replicate()
        reader = rig.connect("us", autocommit=False)
        reader.execute("SET TRANSACTION ISOLATION LEVEL READ COMMITTED")
        reader.execute(READ), reader.execute(READ), reader.end("commit")
        reader.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
        reader.execute(READ)
        with monkeypatch.context() as patch:
            patch.setattr(call, "SqlMarkerCheck", None)
            assert reader.execute(READ) == ROWS
        rig.connect().execute(BUMP)
        rig.servers.replicate()
        with pytest.raises(StaleSnapshot):
            reader.execute(READ)


@using(BOTH)
def test_each_later_read_of_an_old_snapshot_raises(rig):
    rig.instrument(standalone=True)
    with request():
        reader = reading(rig, "eu", "REPEATABLE READ")
        rig.connect().execute(INSERT)
        for _ in range(3):
            with pytest.raises(StaleSnapshot):
                reader.execute(READ)


@using(BOTH)
def test_each_request_that_writes_in_a_transaction_gets_a_marker(rig):
    rig.instrument(standalone=True)
    writer = rig.connect(autocommit=False)
    for _ in range(2):
        with request():
            for _ in range(3):
                writer.execute(BUMP)
    writer.end("commit")
    assert len(rig.servers.markers()) == 2


@using(BOTH)
def test_a_later_change_that_loses_its_connection_withdraws_the_marker(rig):
    rig.instrument(standalone=True)
    writer, is_mysql = rig.connect(autocommit=False), rig.servers.is_mysql
    with request():
        ((backend,),) = writer.execute(
            f"SELECT {'connection_id' if is_mysql else 'pg_backend_pid'}()"
        )
        writer.execute(INSERT)
        writer.execute(BUMP)
        assert current_context().lineage.markers
        kill = "KILL {}" if is_mysql else "SELECT pg_terminate_backend({}, 60000)"
        rig.servers.unseen(kill.format(backend))
        with pytest.raises(writer.raw.OperationalError):
            writer.execute(BUMP)
        assert current_context().lineage is None
