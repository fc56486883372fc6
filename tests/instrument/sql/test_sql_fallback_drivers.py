"""The reads of a bare driver fall back, and return what a replica that has caught up would.

`rig.connect("us")` leads to a replica that gets no new writes.
"""

from __future__ import annotations

import asyncio
import json
from importlib import import_module

import asyncpg
import psycopg
import psycopg2.extras
import pytest
from sql_applications import request
from sql_rig import INSERT, MYSQL, POSTGRES, READ, ROWS, keep_idle_connections, using
from sqlalchemy.ext.asyncio import create_async_engine
from support.generated_rules import generated

from rendezvous_raft.base.system import clock
from rendezvous_raft.context import Session, current_session, use_session
from rendezvous_raft.instrument.sql.fallback import cursor as fallback_cursor
from rendezvous_raft.tracking.reads.reader import Reader

pytestmark = pytest.mark.slow

TWO = "INSERT INTO items VALUES (1, 0), (2, 0)"


def start(rig, **changes):
    rule = generated() | {"timeout": 0.3, "pairs": rig.servers.needed_pairs} | changes
    return rig.instrument(standalone=True, **rule)


def compare(rig, observe, *, on_replica=0):
    """Returns what `observe()` sees while the replica lags. It must see the same afterwards.

    `on_replica` is the number of its queries that fail on the primary, and so run on the replica.
    """
    with request() as counts:
        rig.connect().execute(TWO)
        lagging = observe()
    assert counts["moved"]
    assert counts["guessed"] == on_replica
    rig.servers.replicate()
    with request() as counts:
        assert observe() == lagging
    assert not counts
    return lagging


def outcome(rig, call, *arguments):
    try:
        return rig.done(call(*arguments))
    except Exception as error:  # noqa: BLE001 - it is compared
        return type(error), str(error)


def walk(rig, cursor, parameters=(0,)):
    """Returns all that a cursor shows while it runs a query, and after it has closed."""
    returned = rig.done(
        cursor.execute("SELECT id, n FROM items WHERE n = %s ORDER BY id", parameters)
    )
    seen = [returned is cursor or returned, type(cursor).__name__, cursor.rowcount]
    for step in cursor.fetchone, lambda: cursor.fetchmany(5), cursor.fetchall, cursor.fetchone:
        seen += repr(outcome(rig, step)), cursor.rownumber, str(cursor.description)
    seen.append(getattr(cursor, "statusmessage", None))
    for wrong in ("SELECT nothing FROM items", None), ("SELECT %s, %s FROM items", (1,)):
        seen.append(outcome(rig, cursor.execute, *wrong))
    rig.done(cursor.execute("SELECT 7 AS n"))
    seen.append(repr(rig.done(cursor.fetchall())))
    rig.done(cursor.execute(READ))
    rig.done(cursor.close())
    return seen


@using(POSTGRES + MYSQL)
@pytest.mark.parametrize("autocommit", [True, False])
def test_a_request_reads_its_write(rig, autocommit):
    start(rig)
    writer, reader = rig.connect(), rig.connect("us", autocommit=autocommit)
    with request() as counts:
        writer.execute(INSERT)
        assert reader.execute(READ) == reader.execute(READ) == ROWS
        if not autocommit:
            reader.end("commit")
    assert counts["moved"]
    assert not counts["guessed"]
    with request():
        assert reader.execute(READ) == [], "it needs no write"


@using(["psycopg", "asyncpg", "pymysql"])
@pytest.mark.parametrize("knows", ["rule", "idle connection"])
def test_a_process_that_has_never_written_finds_the_primary(rig, knows):
    writing = start(rig)
    with request():
        rig.connect().execute(INSERT)
        context = current_session().context
    writing.uninstrument()
    start(rig, **{"primary": rig.servers.pair[0]} if knows == "rule" else {})
    if knows != "rule":
        rig.connect()
    with use_session(Session(context)):
        assert rig.connect("us").execute(READ) == ROWS


@using(POSTGRES)
def test_the_primary_shows_only_what_the_readers_role_and_settings_allow(rig):
    rig.sql(
        "CREATE TABLE notes AS SELECT unnest(ARRAY['red', 'blue']) AS tenant",
        "ALTER TABLE notes ENABLE ROW LEVEL SECURITY; GRANT SELECT ON notes TO staff",
        "CREATE POLICY own ON notes USING (tenant = current_setting('app.tenant', true))",
        "GRANT SELECT ON rendezvous_branches TO staff",
    )
    rig.callback(rig.sql, "DROP TABLE notes")
    rig.servers.replicate()
    start(rig)
    reader = rig.connect("us")

    def observe():
        seen = []
        for tenant, role in ("red", "staff"), ("blue", "staff"), ("blue", "none"):
            reader.execute(f"SET app.tenant = '{tenant}'; SET ROLE {role}")
            seen.append(reader.execute("SELECT tenant, current_user::text FROM notes"))
            seen.append(outcome(rig, reader.execute, READ)[0])
        return seen

    seen = compare(rig, observe, on_replica=2)
    assert seen[::2] == [[("red", "staff")], [("blue", "staff")], [("blue", "app")]]
    assert seen[1].__name__.startswith("InsufficientPrivilege")


@using(["psycopg", "psycopg_async"])
def test_psycopg_keeps_its_cursors_row_factories_and_loaders(rig):
    class Tagged(psycopg.adapt.Loader):
        def load(self, data):
            return "loaded", bytes(data)

    start(rig)
    reader, prefix = rig.connect("us").raw, "Async" * ("async" in rig.driver)

    def observe():
        tagged = reader.cursor(row_factory=psycopg.rows.dict_row)
        tagged.adapters.register_loader("int4", Tagged)
        others = reader.cursor(binary=True), getattr(psycopg, f"{prefix}ClientCursor")(reader)
        return [walk(rig, one) for one in (tagged, *others)]

    assert "{'id': ('loaded', b'1')" in compare(rig, observe, on_replica=3)[0][3]


@using(["psycopg", "psycopg2"])
def test_the_driver_has_a_transaction_afterwards(rig):
    start(rig)
    reader = rig.connect("us", autocommit=False)

    def observe():
        seen = reader.execute(READ), reader.raw.info.transaction_status
        reader.end("rollback")
        return seen

    assert compare(rig, observe)[1] == psycopg.pq.TransactionStatus.INTRANS


@using(["psycopg2"])
def test_psycopg2_keeps_its_cursors_and_typecasters(rig):
    class Counting(psycopg2.extensions.cursor):
        calls = 0

        def execute(self, query, values=None):
            self.calls += 1
            return super().execute(f"/* traced */ {query}", values)

        def fetchone(self):
            return self.calls, super().fetchone()

    start(rig)
    reader, extras = rig.connect("us").raw, psycopg2.extras
    kinds = [None, Counting, extras.DictCursor, extras.RealDictCursor, extras.NamedTupleCursor]
    tagged = psycopg2.extensions.new_type((23,), "TAGGED", lambda text, _: f"<{text}>")

    def observe():
        seen = [walk(rig, reader.cursor(cursor_factory=one)) for one in kinds]
        for kind in kinds:
            with reader.cursor(cursor_factory=kind) as cursor:
                psycopg2.extensions.register_type(tagged, cursor)
                cursor.execute(READ)
                seen += repr(list(cursor)), cursor.query, cursor.connection is reader
                seen.append(type(cursor) == (kind or psycopg2.extensions.cursor))  # noqa: E721
                seen += (outcome(rig, cursor.scroll, step) for step in (-1, 5))
                seen.append(repr(cursor.fetchall()))
            seen.append(outcome(rig, cursor.fetchall))
        return seen

    assert "[('<1>', '<0>'), ('<2>', '<0>')]" in compare(rig, observe, on_replica=5)


@using(["asyncpg"])
def test_asyncpg_keeps_its_records_and_codecs_in_a_pool(rig):
    class Row(asyncpg.Record):
        pass

    async def open_pool():
        async def prepare(one):
            await one.set_type_codec(
                "json", encoder=json.dumps, decoder=json.loads, schema="pg_catalog"
            )

        url = rig.servers.urls["us"]
        return await asyncpg.create_pool(url, init=prepare, record_class=Row, min_size=1)

    async def observe():
        text = "SELECT id, json_build_array(n) FROM items WHERE n = $1 ORDER BY id"
        seen = [await one(text, 0) for one in (pool.fetch, pool.fetchrow, pool.execute)]
        seen += await pool.fetchval(text, 0, column=1), type(seen[1])
        async with pool.acquire() as connection, connection.transaction():
            prepared = await connection.prepare(text)
            seen += await prepared.fetch(0), await prepared.fetchval(0), prepared.get_statusmsg()
        return seen

    start(rig)
    pool = rig.done(open_pool())
    rig.callback(lambda: rig.done(pool.close()))
    assert compare(rig, lambda: rig.done(observe()))[2:5] == ["SELECT 2", [0], Row]


@using(MYSQL)
@pytest.mark.parametrize("autocommit", [True, False])
def test_mysql_keeps_its_cursors_and_warnings(rig, autocommit):
    start(rig)
    reader = rig.connect("us", autocommit=autocommit)
    cursors = import_module("pymysql.cursors" if rig.driver == "pymysql" else "MySQLdb.cursors")

    def observe():
        kinds = cursors.Cursor, cursors.DictCursor, cursors.SSCursor, cursors.SSDictCursor
        seen = [walk(rig, reader.raw.cursor(one)) for one in kinds]
        seen += reader.raw.cursor().execute("SELECT 1 / n FROM items"), reader.raw.affected_rows()
        seen += reader.raw.show_warnings(), reader.execute("SHOW WARNINGS")
        reader.end("rollback")
        return seen

    assert "Division by 0" in str(compare(rig, observe, on_replica=4)[-1])


@using(MYSQL)
def test_a_long_stream_stays_on_its_replica(rig, monkeypatch):
    monkeypatch.setattr(fallback_cursor, "STREAMED_ROWS_MAX", 0)
    start(rig)
    cursors = import_module("pymysql.cursors" if rig.driver == "pymysql" else "MySQLdb.cursors")
    with request() as counts, rig.connect("us").raw.cursor(cursors.SSCursor) as cursor:
        rig.connect().execute(TWO)
        cursor.execute(READ)
        assert not cursor.fetchall()
    assert counts["guessed"] == 1


@using(["psycopg", "psycopg2"])
@pytest.mark.parametrize("autocommit", [True, False])
def test_the_cursor_of_an_iterator_of_django_falls_back_and_no_other_named_one(rig, autocommit):
    start(rig)
    reader = rig.connect("us", autocommit=autocommit).raw

    def observe():
        with reader.cursor("_django_curs_1_sync_1", withhold=autocommit) as cursor:
            cursor.execute("SELECT id, n FROM items WHERE n = %s ORDER BY id", (0,))
            seen = cursor.fetchmany(1), list(cursor), cursor.description[0].name
        reader.rollback()
        return seen, cursor.closed

    with request(), reader.cursor("own", withhold=autocommit) as cursor:
        rig.connect().execute("DELETE FROM items")
        cursor.execute(READ)
        reader.cursor().execute("MOVE own")
    assert compare(rig, observe) == (([(1, 0)], [(2, 0)], "id"), True)


OPENERS = """
CREATE FUNCTION open_items(result refcursor) RETURNS refcursor STABLE LANGUAGE plpgsql
AS 'BEGIN OPEN result FOR SELECT 7; RETURN result; END';
CREATE FUNCTION open_quietly() RETURNS text STABLE LANGUAGE sql
AS $$SELECT open_items('result')::text$$;
CREATE FUNCTION first_id() RETURNS int STABLE LANGUAGE plpgsql AS $$
DECLARE own CURSOR FOR SELECT id FROM items; first int;
BEGIN OPEN own; FETCH own INTO first; CLOSE own; RETURN first; END$$"""


@using(POSTGRES)
def test_a_function_that_leaves_a_cursor_open_runs_on_the_connection_that_fetches(rig):
    rig.sql(OPENERS)
    rig.callback(rig.sql, "DROP FUNCTION open_items, open_quietly, first_id")
    rig.servers.replicate()
    start(rig)
    reader = rig.connect("us", autocommit=False)
    with request():
        rig.connect().execute(INSERT)
        assert reader.execute("SELECT first_id()") == [(1,)], "this one closes its cursor"
        for call in "open_items('result')", "open_quietly()":
            reader.execute(f"SELECT {call}")
            assert reader.execute("FETCH ALL IN result") in ([(7,)], "FETCH 1")
            reader.end("rollback")


@using([*MYSQL, "mysql+pymysql"])
@pytest.mark.parametrize("autocommit", [True, False])
def test_a_query_that_needs_an_index_of_the_replica_runs_there(rig, autocommit):
    rig.sql("SET sql_log_bin = 0", "CREATE INDEX extra ON items (n)", region="us")
    rig.callback(rig.sql, "DROP INDEX extra ON items", region="us")
    start(rig)
    reader = rig.connect("us", autocommit=autocommit)
    with request() as counts:
        rig.connect().execute(INSERT)
        assert reader.execute("SELECT id FROM items FORCE INDEX (extra)") == []
        reader.end("rollback")
    assert counts == {"guessed": 1}


@using(POSTGRES)
def test_a_failed_query_costs_the_primary_no_further_login(rig, monkeypatch):
    keep_idle_connections(monkeypatch)
    start(rig)
    reader, backend = rig.connect("us"), "SELECT pg_backend_pid() FROM items"
    with request() as counts:
        rig.connect().execute(INSERT)
        before = reader.execute(backend)
        assert reader.execute("SELECT 1 / n FROM items") == [], "the replica has no such row"
        assert reader.execute(backend) == before
    assert counts == {"moved": 2, "guessed": 1}


@using(["asyncpg"])
@pytest.mark.parametrize("begin", ["", "BEGIN"])
def test_asyncpg_waits_to_prepare_only_if_the_replica_lacks_a_name(rig, monkeypatch, begin):
    start(rig, timeout=60)
    writer, reader, pauses = rig.connect(), rig.connect("us").raw, []

    async def catch_up(_seconds):
        pauses.append(rig.servers.replicate())

    monkeypatch.setattr(clock, "sleep_async", catch_up)
    rig.callback(rig.sql, "DROP TABLE IF EXISTS newer")
    with request() as counts:
        writer.execute("CREATE TABLE newer AS SELECT 7 AS n")
        rig.done(reader.execute(begin or "SELECT 1"))
        rig.done(reader.prepare(READ))
        assert not pauses
        assert rig.done(rig.done(reader.prepare("SELECT n FROM newer")).fetchval()) == 7
        rig.done(reader.execute("COMMIT" if begin else "SELECT 1"))
    assert pauses
    assert not counts


@using(["asyncpg"])
def test_the_rows_of_a_prepared_statement_have_the_columns_that_it_names(rig):
    start(rig)
    rig.sql("CREATE TABLE changing AS SELECT 1 AS a, 2 AS b; GRANT ALL ON changing TO PUBLIC")
    rig.callback(rig.sql, "DROP TABLE changing")
    rig.servers.replicate()
    writer, reader = rig.connect(), rig.connect("us").raw
    rig.sql("ALTER TABLE changing DROP a, ADD c int DEFAULT 3")
    with request():
        writer.execute(INSERT)
        prepared = rig.done(reader.prepare("SELECT * FROM changing"))
        names = [one.name for one in prepared.get_attributes()]
        assert list(rig.done(prepared.fetchrow()).keys()) == names


@using(["asyncpg"])
def test_an_event_loop_that_ends_after_a_fallback_reports_no_error(rig, caplog):
    start(rig)
    urls = [rig.servers.urls[one].replace(":", "+asyncpg:", 1) for one in ("eu", "us")]

    async def page():
        primary, replica = map(create_async_engine, urls)
        async with primary.begin() as writer:
            await writer.exec_driver_sql(INSERT)
        async with replica.connect() as reader:
            assert (await reader.exec_driver_sql(READ)).all()
        await primary.dispose()
        await replica.dispose()

    for _ in range(8):  # The loop closes its generators in any order.
        rig.sql("DELETE FROM items")
        with request():
            asyncio.run(page())
    assert not [one for one in caplog.records if one.name == "asyncio"]


@using(["psycopg", "psycopg2"])
def test_each_notice_arrives_once_also_if_its_query_runs_again(rig):
    start(rig)
    rig.sql(
        "CREATE FUNCTION divide(n int) RETURNS int STABLE LANGUAGE plpgsql"
        " AS $$BEGIN RAISE NOTICE 'hello'; RETURN 1 / n; END$$"
    )
    rig.callback(rig.sql, "DROP FUNCTION divide")
    rig.servers.replicate()
    writer, reader, notices = rig.connect(), rig.connect("us"), []
    if rig.driver == "psycopg":
        reader.raw.add_notice_handler(lambda one: notices.append(one.message_primary))
    else:
        reader.raw.notices = notices
    with request():
        writer.execute(INSERT)
        assert reader.execute("SELECT divide(1) FROM items") == [(1,)]
        with pytest.raises(Exception, match="division by zero"):
            reader.execute("SELECT divide(count(*)::int * 0) FROM items")
    assert [one.split()[-1] for one in notices] == ["hello", "hello"]


@using(["psycopg", "pymysql"])
def test_only_the_first_query_of_a_snapshot_seeks_evidence(rig, monkeypatch):
    start(rig, timeout=60)
    writer, reader, waits = rig.connect(), rig.connect("us"), []
    wait = Reader.wait
    monkeypatch.setattr(Reader, "wait", lambda *x, **y: waits.append(1) or wait(*x, **y))
    with request() as counts:
        writer.execute(INSERT)
        rig.servers.replicate()
        reader.execute("BEGIN" + " ISOLATION LEVEL REPEATABLE READ" * (rig.driver == "psycopg"))
        assert [reader.execute(READ) for _ in range(5)] == [ROWS] * 5
        reader.execute("COMMIT")
    assert (len(waits), dict(counts)) == (1, {})
