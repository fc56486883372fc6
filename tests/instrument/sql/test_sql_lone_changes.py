"""A connection's further writes with autocommit skip most steps, and keep every guarantee."""

from __future__ import annotations

import pytest
from sql_rig import BOTH, BUMP, DRIVERS, INSERT, MYSQL, READ, Proxy, is_held, using
from support.waiting import until_sync

from rendezvous_raft import current_context
from rendezvous_raft.base.proofs.names import writer_of
from rendezvous_raft.context import use_session
from rendezvous_raft.instrument import confirm_writes, failed_markers
from rendezvous_raft.instrument.request.incoming import new_request
from rendezvous_raft.shims.tracking import WriteTracker

pytestmark = pytest.mark.slow


def request():
    return use_session(new_request())


def seasoned(rig, **options):
    """Returns a connection that has written several times. The table has the row (1, 3)."""
    writer = rig.connect(**options)
    with request():
        for text in (INSERT, BUMP, BUMP, BUMP):
            writer.execute(text)
    rig.servers.replicate()
    return writer


def named():
    lineage = current_context().lineage
    return {branch_id for branch_id, _ in lineage.markers} if lineage else set()


@using(DRIVERS)
def test_each_write_holds_the_read_until_it_has_arrived(rig):
    rig.instrument(standalone=True)
    writer, reader = seasoned(rig), rig.connect("us")
    with request():
        for count in (4, 5, 6):
            before = rig.servers.markers()
            writer.execute(BUMP)
            assert named() == rig.servers.markers() - before != set()
            assert is_held(reader)
            rig.servers.replicate()
            assert reader.execute(READ) == [(1, count)]


@using(BOTH)
def test_a_write_costs_one_further_round_trip(rig):
    rig.instrument(standalone=True)
    proxy = rig.enter_context(Proxy(rig.servers.urls["eu"]))
    writer = seasoned(rig, url=proxy.url)
    with request():
        before = proxy.round_trips
        writer.execute("UPDATE items SET n = 7")
        assert proxy.round_trips == before + 2


@using(BOTH)
def test_each_id_names_the_server_and_the_session(rig):
    rig.instrument(standalone=True)
    function = "connection_id" if rig.servers.is_mysql else "pg_backend_pid"
    for writer in (seasoned(rig), rig.connect()):
        with request():
            for _ in range(3):
                writer.execute(BUMP)
            (name,) = map(writer_of, named())
            assert name.server
            assert writer.execute(f"SELECT {function}()") == [(name.session,)]


@using([*BOTH, "psycopg2"])
def test_a_refused_write_holds_no_read(rig):
    rig.instrument(standalone=True)
    writer = seasoned(rig)
    with request():
        with pytest.raises(writer.raw.IntegrityError):
            writer.execute(INSERT)
        assert rig.connect("us").execute(READ) == [(1, 3)]


@using([*BOTH, "psycopg2", "asyncpg"])
@pytest.mark.parametrize(("verb", "count"), [("COMMIT", 4), ("ROLLBACK", 3)])
def test_a_write_after_begin_ends_with_its_transaction(rig, verb, count):
    rig.instrument(standalone=True)
    writer, before = seasoned(rig), rig.servers.markers()
    with request():
        writer.execute(verb)  # There is nothing to end yet.
        writer.execute("BEGIN")
        writer.execute(BUMP)
        assert rig.servers.markers() == before
        writer.execute(verb)
        assert is_held(rig.connect("us")) == (verb == "COMMIT")
    assert rig.sql(READ) == [(1, count)]


@using(BOTH)
def test_a_batch_that_fails_halfway_keeps_its_marker(rig):
    rig.instrument(standalone=True)
    writer = seasoned(rig)
    with request():
        with pytest.raises(writer.raw.IntegrityError):
            writer.raw.cursor().executemany("UPDATE items SET id = %s", [(2,), (None,)])
        assert is_held(rig.connect("us")) or rig.sql(READ) == [(1, 3)]


@using(["psycopg", "psycopg2"])
def test_a_write_that_makes_its_session_read_only_holds_the_read(rig):
    rig.instrument(standalone=True)
    read_only = "length(set_config('default_transaction_read_only', 'on', false))"
    # After the first write, the process believes that this user cannot insert markers.
    for writer in (seasoned(rig), rig.connect()):
        with request():
            writer.execute(f"UPDATE items SET n = n + {read_only}")  # noqa: S608
            assert is_held(rig.connect("us"))


@using(MYSQL)
def test_a_write_under_a_table_lock_gets_its_marker_afterwards(rig):
    rig.instrument(standalone=True)
    writer, before = seasoned(rig), rig.servers.markers()
    with request():
        for text in ("LOCK TABLES items WRITE", BUMP, "UNLOCK TABLES"):
            writer.execute(text)
        assert named() == rig.servers.markers() - before != set()


@using(BOTH)
def test_a_write_succeeds_while_the_marker_table_is_gone(rig):
    rig.instrument(standalone=True)
    writer, failed = seasoned(rig), failed_markers().get("shop", 0)
    with request():
        rig.servers.unseen("ALTER TABLE rendezvous_branches RENAME TO gone")
        try:
            assert [writer.execute(BUMP) for _ in range(2)] == [1, 1]
        finally:
            rig.servers.unseen("ALTER TABLE gone RENAME TO rendezvous_branches")
        assert failed_markers()["shop"] == failed + 2
        assert is_held(rig.connect("us"))
        until_sync(lambda: set() != named() <= rig.servers.markers(), timeout_s=None)


@using(BOTH)
def test_a_cluster_learns_of_a_write_once_also_within_the_block_of_a_shim(rig):
    rig.instrument()
    writer = seasoned(rig)
    with rig.client.request():
        with confirm_writes():
            writer.execute(BUMP)
        assert set(rig.node.open_branches()) == named() != set()
        before = rig.servers.markers()
        with WriteTracker(rig.client, "shop", regions=["us"]).track(lambda _: False):
            writer.execute(BUMP)
        assert rig.servers.markers() == before
