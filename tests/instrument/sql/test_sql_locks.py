"""A read of a replica takes a checkpoint after its request has got a lock, and only then."""

from __future__ import annotations

import pytest
from sql_rig import READ, long, using

from rendezvous_raft.context import serving, workload
from rendezvous_raft.instrument.request.incoming import new_request
from rendezvous_raft.instrument.sql.language.statements import describe

pytestmark = [pytest.mark.slow, pytest.mark.timeout(180)]


@using(
    [
        "psycopg",
        *map(long, ("pymysql", "psycopg2", "asyncpg", "psycopg_async", "postgresql+psycopg")),
    ]
)
def test_only_a_read_of_a_replica_after_a_lock_takes_a_checkpoint(rig, without_positions):
    rig.instrument(standalone=True)
    primary, replica = rig.connect(), rig.connect("us")
    named = "GET_LOCK('row', 1)" if rig.servers.is_mysql else "pg_try_advisory_lock(1)"
    with serving(new_request()):  # The process learns which server is the primary.
        primary.execute(READ)
    for text, checkpoints in {READ: 0, f"SELECT {named}": 1, f"{READ} FOR UPDATE": 1}.items():
        before = rig.servers.markers()
        with serving(new_request()):
            primary.execute(text)
            primary.execute(READ)
            assert rig.servers.markers() == before
            replica.execute(READ)
        assert len(rig.servers.markers() - before) == checkpoints, text


@using(["psycopg"])
def test_a_process_that_listens_is_no_script(rig, monkeypatch):
    monkeypatch.setattr(workload, "_is_server", False)
    rig.instrument(standalone=True)
    with serving(new_request()):
        rig.connect().execute("SELECT 1 AS listen")
        assert not workload.is_server()
        rig.connect().execute("LISTEN orders")
    assert workload.is_server()


@pytest.mark.parametrize(
    ("text", "is_mysql", "takes_lock"),
    [
        ("SELECT pg_catalog.pg_advisory_xact_lock_shared(%s, %s)", False, True),
        ('SELECT "pg_try_advisory_xact_lock"($1) AS got', False, True),
        ("BEGIN; LOCK rows IN EXCLUSIVE MODE", False, True),
        ("SELECT id FROM rows FOR NO KEY UPDATE OF rows SKIP LOCKED", False, True),
        ("WITH s AS (SELECT id FROM rows FOR KEY SHARE) DELETE FROM rows", False, True),
        ("DO get_lock('row', 10)", True, True),
        ("SELECT id FROM rows LOCK IN SHARE MODE", True, True),
        ("LOCK TABLES rows WRITE", True, True),
        ("SELECT pg_advisory_unlock(1)", False, False),
        ("SELECT 'FOR UPDATE', \"lock\" FROM rows -- pg_advisory_lock(1)", False, False),
        ("UNLOCK TABLES", True, False),
    ],
)
def test_each_spelling_of_a_lock_is_known(text, is_mysql, takes_lock):
    assert describe(text, is_mysql=is_mysql).takes_lock == takes_lock
