"""The instrumentation of SQL, with real drivers and servers."""
# ruff: noqa: S608

from __future__ import annotations

import asyncio
import io
import json
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from pkgutil import resolve_name
from urllib.parse import urlsplit

import psycopg
import psycopg2.extras
import pytest
import sqlalchemy
from alembic.autogenerate import compare_metadata
from alembic.migration import MigrationContext
from hypothesis import HealthCheck, Phase, example, given, settings
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from psycopg2.extensions import AsIs
from sql_programs import MIXED, programs, run, tour
from sql_rig import (
    BOTH,
    BUMP,
    DRIVERS,
    INSERT,
    MYSQL,
    POSTGRES,
    READ,
    ROWS,
    Proxy,
    Rig,
    is_held,
    long,
    using,
    with_oracle,
)
from sqlalchemy.orm import Session
from support.retained import assert_retries_keep_no_request

from rendezvous_raft import (
    DeadlineExceeded,
    VisibilityUnknown,
    bind_context,
    current_context,
    use_context,
)
from rendezvous_raft.instrument import checkpoint_async
from rendezvous_raft.instrument.sql.instrumentors import link_to
from rendezvous_raft.shims.sql import SqlShim
from rendezvous_raft.tracking.read_source import StaleSnapshot

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


@pytest.mark.parametrize("autocommit", [False, True])
@pytest.mark.parametrize("driver", with_oracle(DRIVERS, always="mysqlclient"))
def test_calls_do_the_same_and_no_read_is_stale(servers, driver, autocommit):
    @settings(
        max_examples=int(os.environ.get("SQL_EXAMPLES", "5")),
        deadline=None,
        derandomize="SQL_EXAMPLES" not in os.environ,
        phases=[Phase.generate],
        suppress_health_check=list(HealthCheck),
    )
    @given(programs(driver))
    @example(MIXED)
    def compare(program):
        seen = []
        for is_instrumented in (False, True):
            with Rig(pair, driver) as rig:
                seen.append(
                    run(rig, program, autocommit=autocommit, is_instrumented=is_instrumented)
                )
        for plain, instrumented in zip(*seen, strict=True):
            assert instrumented == plain

    pair = servers(driver)
    compare()


@pytest.mark.parametrize("autocommit", [long(False), True])
@pytest.mark.parametrize("driver", [*with_oracle(BOTH), long("asyncpg")])
def test_a_session_keeps_all_its_state(servers, driver, autocommit):
    seen = []
    for is_instrumented in (False, True):
        with Rig(servers(driver), driver) as rig:
            seen.append(
                run(
                    rig,
                    tour(driver),
                    autocommit=autocommit,
                    is_instrumented=is_instrumented,
                    forgets=True,
                )
            )
    differences = [
        f"{[call for call, *_ in seen[0][max(at - 5, 0) : at]]}: {instrumented} is not {plain}"
        for at, (plain, instrumented) in enumerate(zip(*seen, strict=True))
        if instrumented != plain
    ]
    assert not differences, "\n".join(differences)


def assert_tracked(rig, count):
    """Checks that so many branches are open, and that exactly they have markers."""
    assert set(rig.node.open_branches()) == rig.servers.markers()
    assert len(rig.node.open_branches()) == count


@using(DRIVERS, always="mysqlclient")
def test_a_read_needs_no_monitor_if_its_server_has_the_write(rig):
    rig.instrument()
    writer, reader = rig.connect(autocommit=False), rig.connect("us", autocommit=False)
    with rig.client.request():
        writer.execute(INSERT)
        assert writer.execute(READ) == ROWS
        with use_context(current_context()):  # a message that leaves before the commit
            assert is_held(reader)
            assert writer.execute(READ) == ROWS
        message = current_context()
    writer.end("commit")  # after the request
    with use_context(message):
        assert writer.execute(READ) == ROWS
        assert is_held(reader)
        rig.servers.replicate()
        assert reader.execute(READ) == ROWS
    assert_tracked(rig, 1)


@pytest.mark.parametrize("level", ["REPEATABLE READ", "READ COMMITTED"])
@using(DRIVERS)
def test_only_an_old_snapshot_raises(rig, level):
    rig.instrument()
    reader = rig.connect("us", autocommit=False)
    reader.execute(f"SET TRANSACTION ISOLATION LEVEL {level}")
    reader.execute(READ)
    with rig.client.request():
        rig.connect().execute(INSERT)
        rig.catch_up()
        if level == "REPEATABLE READ":
            with pytest.raises(StaleSnapshot):
                reader.execute(READ)
            reader.end("rollback")
        assert reader.execute(READ) == ROWS


@using(POSTGRES + MYSQL)
def test_a_marker_check_that_finds_nothing_does_not_fix_the_snapshot(rig):
    rig.instrument()
    reader = rig.connect("us")
    with rig.client.request():
        rig.connect().execute(INSERT)
        reader.execute("BEGIN" if rig.servers.is_mysql else "BEGIN ISOLATION LEVEL REPEATABLE READ")
        assert is_held(reader)
        rig.servers.replicate()
        assert reader.execute(READ) == ROWS
    rig.sql(BUMP)
    rig.servers.replicate()
    assert reader.execute(READ) == ROWS  # it is still at REPEATABLE READ


@using(BOTH)
def test_a_replica_that_no_monitor_watches_is_waited_for(rig):
    rig.instrument()
    with rig.client.request():
        rig.connect().execute(BUMP)  # the first write stores the id of the data
    rig.catch_up()
    with rig.client.request():
        rig.connect().execute(INSERT)
        rig.close_branches(rig.servers.markers())
        with pytest.raises(DeadlineExceeded, match="add it to their endpoints"):
            rig.connect("us").execute(READ)


@pytest.mark.parametrize("autocommit", [False, True])
@using(DRIVERS)
def test_a_marker_that_fails_spares_the_call_and_is_retried(rig, autocommit, caplog):
    rig.instrument()
    writer = rig.connect(autocommit=autocommit)
    rig.sql("ALTER TABLE rendezvous_branches RENAME TO away")
    try:
        with rig.client.request():
            writer.execute(INSERT)
            writer.end("commit")
            assert rig.sql(READ) == ROWS
            assert is_held(rig.connect("us"))
        assert_retries_keep_no_request()
    finally:
        writer.close()
        rig.sql("ALTER TABLE away RENAME TO rendezvous_branches")
    assert "rendezvous monitor schema" in caplog.text
    while not rig.servers.markers():
        rig.done(asyncio.sleep(0))
    assert_tracked(rig, 1)


@using(DRIVERS)
def test_a_checkpoint_covers_what_a_repeated_request_has_found(rig):
    rig.instrument()
    writer, reader = rig.connect(autocommit=False), rig.connect("us")
    for attempt in range(2):
        with rig.client.request():
            if writer.execute(READ):
                assert attempt
                rig.done(checkpoint_async(writer.raw))
            else:
                writer.execute(INSERT)
                writer.end("commit")
            assert is_held(reader)
    assert_tracked(rig, 2)


@using(BOTH)
def test_a_commit_belongs_to_its_request_although_others_have_written(rig):
    """So it is with a consumer that commits after a batch of messages."""
    rig.instrument()
    writer = rig.connect(autocommit=False)
    with rig.client.request():
        writer.execute(INSERT)
    with rig.client.request():
        writer.end("commit")
        assert is_held(rig.connect("us"))
    assert_tracked(rig, 2)


@using(DRIVERS)
def test_a_connection_that_closes_without_a_commit_leaves_no_branch(rig):
    rig.instrument()
    with rig.client.request():
        writer = rig.connect(autocommit=False)
        writer.execute(INSERT)
        assert rig.node.open_branches()
        writer.close()
    assert_tracked(rig, 0)


@pytest.mark.parametrize("call", [("end", "commit"), ("execute", "SELECT bump()")])
@using(POSTGRES[:3] + MYSQL + ["postgresql+psycopg", "postgresql+pg8000", "mysql+asyncmy"])
def test_a_lost_connection_raises_what_it_would_anyway(rig, call):
    errors = []
    for is_instrumented in (False, True):
        if is_instrumented:
            rig.instrument()
        writer = rig.connect(autocommit=False)
        with rig.client.request():
            writer.execute(INSERT)
            if rig.servers.is_mysql:
                rig.sql(f"KILL {writer.execute('SELECT CONNECTION_ID()')[0][0]}")
            else:
                pid = writer.execute("SELECT pg_backend_pid()")[0][0]
                rig.sql(f"SELECT pg_terminate_backend({pid}, 9000)")
            with pytest.raises(Exception, match=r"(?i)connection|network|server") as caught:
                getattr(writer, call[0])(call[1])
            errors.append(caught.type)
    assert errors[0] is errors[1]
    assert not rig.sql(READ)


@using([*POSTGRES, *MYSQL])
def test_a_transaction_costs_one_round_trip_and_a_read_none(rig):
    proxy = rig.enter_context(Proxy(rig.servers.urls["eu"]))
    uses = {
        "read": (True, [READ], None),
        "reads in a transaction": (False, [READ, READ], "commit"),
        "rollback": (False, [BUMP], "rollback"),
        "write and read": (True, [BUMP, READ], None),
        "transaction": (False, [READ, BUMP, BUMP, READ], "commit"),
    }

    def count(autocommit, texts, verb):
        connection = rig.connect(autocommit=autocommit, url=proxy.url)
        for _ in range(2):  # the first request also asks the server about itself
            before = proxy.round_trips
            with rig.client.request():
                for text in texts:
                    connection.execute(text)
                if verb:
                    connection.end(verb)
        return proxy.round_trips - before

    plain = {name: count(*use) for name, use in uses.items()}
    rig.instrument()
    assert [count(*use) - plain[name] for name, use in uses.items()] == [0, 0, 0, 1, 1]


@using([*POSTGRES, *MYSQL, "postgresql+pg8000"])
def test_a_replica_at_the_address_of_the_primary_does_not_pass_for_it(rig):
    """So it is with `target_session_attrs`, and behind a proxy that routes by the user."""
    proxy = rig.enter_context(Proxy(rig.servers.urls["eu"]))
    url = proxy.url
    if rig.driver not in POSTGRES:  # the others learn it from their handshake
        rig.sql("CREATE USER reader", "GRANT SELECT ON items TO reader")
        rig.callback(rig.sql, "REVOKE SELECT ON items FROM reader", "DROP USER reader")
        rig.servers.replicate()
        url = url.replace(f"//{urlsplit(url).username}@", "//reader@")
    rig.instrument()
    writer, near = rig.connect(url=proxy.url), rig.connect(url=url)
    proxy.target = rig.servers.urls["us"]
    far = rig.connect(url=url)
    with rig.client.request():
        writer.execute(INSERT)
        assert is_held(far)
        assert writer.execute(READ) == ROWS
        rig.catch_up()
        assert far.execute(READ) == near.execute(READ) == ROWS


@using(["pymysql"])
def test_a_connection_that_connects_again_loses_its_isolation_level(rig):
    rig.instrument()
    reader = rig.connect("us", autocommit=False)
    reader.execute("SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED")
    reader.raw.close()
    reader.raw.connect()
    reader.execute(READ)
    with rig.client.request():
        rig.connect().execute(INSERT)
        rig.catch_up()
        with pytest.raises(StaleSnapshot):
            reader.execute(READ)


@using(BOTH)
def test_tenants_share_one_marker_table(rig):
    rig.sql("CREATE SCHEMA tenant", "CREATE TABLE tenant.items (id int, n int)")
    rig.instrument()
    writer = rig.connect()
    writer.execute("USE tenant" if rig.servers.is_mysql else "SET search_path = tenant")
    with rig.client.request():
        writer.execute(INSERT)
    assert rig.sql("SELECT * FROM tenant.items") == ROWS
    assert_tracked(rig, 1)


@using(BOTH)
def test_patterns_leave_out_only_what_cannot_reach_their_tables(rig):
    rig.sql(
        "CREATE TABLE owners (id int PRIMARY KEY)",
        "CREATE TABLE pets (id int, FOREIGN KEY (id) REFERENCES owners (id) ON DELETE CASCADE)",
        "CREATE VIEW zoo AS SELECT * FROM pets",
    )
    rig.servers.replicate()
    rig.instrument(patterns=["pets"])
    writer, reader = rig.connect(), rig.connect("us")
    with rig.client.request():
        writer.execute(INSERT)
        assert_tracked(rig, 0)
        for text in ("DELETE FROM owners", "DELETE FROM zoo", "SELECT bump()", "DELETE FROM pets"):
            writer.execute(text)
        assert_tracked(rig, 4)
        held = [one for one in ("owners", "pets", "zoo") if is_held(reader, f"SELECT * FROM {one}")]
        assert held == ["pets", "zoo"]


@using(BOTH)
def test_a_rule_leaves_other_databases_alone(rig):
    rig.instrument(servers=["*:*/other"])
    rig.instrument(patterns=["elsewhere"])
    with rig.client.request():
        rig.connect().execute("SELECT bump()")
    assert_tracked(rig, 0)


@using(BOTH)
def test_a_routine_that_is_called_on_a_replica_writes_no_marker(rig):
    body = "DETERMINISTIC RETURN 1" if rig.servers.is_mysql else "RETURN 1"
    rig.sql(f"CREATE FUNCTION uno() RETURNS int {body}")
    rig.servers.replicate()
    rig.instrument()
    with rig.client.request():
        assert rig.connect("us").execute("SELECT uno()") == [(1,)]
    assert not rig.servers.markers("us")
    assert_tracked(rig, 0)


@using([*MYSQL, "mysql+pymysql"], always="mysqlclient")
def test_mysql_remembers_the_statement_and_not_its_marker(rig):
    questions = ["SELECT ROW_COUNT(), 'ROW_COUNT()'", "SHOW WARNINGS", "SELECT @@warning_count"]

    def ask():
        rig.sql("DELETE FROM items")
        with rig.client.request():
            connection = rig.connect()
            connection.execute("INSERT IGNORE INTO items VALUES (1, 0), (1, 0), (2, 0)")
            return [connection.execute(question) for question in questions * 2]

    plain = ask()
    rig.instrument()
    assert ask() == plain
    assert_tracked(rig, 1)


@using([*POSTGRES, *MYSQL, "mysql+asyncmy"])
def test_a_procedure_that_does_not_commit_is_part_of_the_transaction(rig):
    body = BUMP if rig.servers.is_mysql else f"LANGUAGE sql AS $${BUMP}$$"
    rig.sql("DROP PROCEDURE IF EXISTS nudge", f"CREATE PROCEDURE nudge() {body}")
    rig.instrument()
    writer = rig.connect(autocommit=False)
    with rig.client.request():
        writer.execute("CALL nudge()")
        assert not is_held(rig.connect("us"))
        writer.end("rollback")
    assert_tracked(rig, 0)


@using(MYSQL)
def test_a_marker_follows_locked_tables(rig, caplog):
    rig.instrument(fresh=False)  # A checkpoint after the lock would add a marker.
    writer = rig.connect()
    with rig.client.request():
        writer.execute("LOCK TABLES items WRITE")
        writer.execute(INSERT)
        with pytest.raises(VisibilityUnknown, match="lacks the write"):
            rig.connect("us").execute(READ)
        writer.execute("UNLOCK TABLES")
    assert_tracked(rig, 1)
    assert not caplog.text


@pytest.mark.parametrize("verb", ["commit", "rollback"])
@using([*POSTGRES[:3], "postgresql+psycopg", "postgresql+psycopg2", "mysql+pymysql"])
def test_a_two_phase_commit_has_a_marker_only_if_it_commits(rig, verb):
    rig.instrument()
    writer = rig.connect(autocommit=False)
    with rig.client.request():
        if "+" in rig.driver:
            owner, prefix = writer.raw.begin_twophase(), ""
        else:
            owner, prefix = writer.raw, "tpc_"
            rig.done(owner.tpc_begin("one"))
        writer.execute(INSERT)
        rig.done(getattr(owner, prefix + "prepare")())
        rig.done(getattr(owner, prefix + verb)())
    assert_tracked(rig, len(rig.sql(READ)))
    assert bool(rig.sql(READ)) is (verb == "commit")


@using(POSTGRES[:2])
def test_blocks_copies_and_pipelines_of_psycopg(rig):
    rig.instrument()
    raw, done = rig.connect().raw, rig.done
    with rig.client.request():
        with rig.block(raw.transaction()), rig.block(raw.transaction()):
            done(raw.execute(INSERT))
        with rig.block(raw.transaction(force_rollback=True)):
            done(raw.execute(BUMP))
        with rig.block(raw.cursor().copy("COPY items FROM STDIN")) as transfer:
            done(transfer.write_row((2, 0)))
        assert_tracked(rig, 2)
        with rig.block(raw.pipeline()) as pipeline:
            done(raw.execute(BUMP))
            done(pipeline.sync())
            assert_tracked(rig, 3)
            with rig.block(raw.transaction()):
                done(raw.execute(BUMP))
        assert_tracked(rig, 4)
        rows = rig.connect("us").raw.cursor().stream(READ)
        with pytest.raises(DeadlineExceeded):
            done(anext(rows) if "async" in rig.driver else next(rows))


@pytest.mark.parametrize("autocommit", [False, True])
@using(POSTGRES[:2])
def test_a_read_in_a_pipeline_has_evidence(rig, autocommit):
    def read(raw):
        return done(done(raw.execute(READ)).fetchall())

    rig.instrument()
    done = rig.done
    writer, replica = (rig.connect(one, autocommit=autocommit).raw for one in ("eu", "us"))
    with rig.client.request():
        rig.connect().execute(INSERT)
        with rig.block(writer.pipeline()):
            done(writer.execute(BUMP))
            assert read(writer) == [(1, 1)]
            done(writer.commit())
            with rig.block(writer.transaction()):
                done(writer.execute(BUMP))
            assert read(writer) == [(1, 2)]
        with rig.block(replica.pipeline()):
            with pytest.raises(DeadlineExceeded):
                read(replica)
            rig.servers.replicate()
            assert read(replica) == [(1, 2)]


@using(["psycopg"])
def test_no_internal_statement_commits_a_pipeline_whose_rows_were_fetched(rig):
    rig.instrument()
    raw = rig.connect().raw
    with raw.pipeline() as pipeline:
        raw.execute(f"{INSERT} RETURNING 1").fetchall()
        with rig.client.request():
            raw.execute(BUMP)
        with pytest.raises(psycopg.DataError):
            raw.execute("SELECT 1 / 0").fetchall()
        pipeline.sync()
    assert not rig.sql(READ)


@using(["psycopg"])
def test_a_marker_needs_no_codec_for_the_client_encoding(rig):
    rig.instrument()
    raw = rig.connect(autocommit=False).raw
    with rig.client.request():
        raw.execute(INSERT)
        raw.pgconn.exec_(b"SET client_encoding TO euc_tw")
        raw.commit()
        assert_tracked(rig, 1)


@using(["psycopg2"])
def test_the_factories_and_blocks_of_psycopg2(rig):
    rig.instrument()
    factory = psycopg2.extras.RealDictConnection
    raw = psycopg2.connect(rig.servers.urls["eu"], connection_factory=factory)
    raw.autocommit = True
    with rig.client.request():
        with raw:
            psycopg2.extras.execute_values(raw.cursor(), "INSERT INTO items VALUES %s", ROWS)
            raw.cursor().callproc("bump")
        cursor = raw.cursor()
        cursor.copy_from(io.StringIO("2\t0\n"), "items")
        cursor.execute(READ)
        assert cursor.fetchone() == {"id": 1, "n": 1}
    raw.close()
    assert_tracked(rig, 2)
    assert {type(raw), type(cursor)} == {factory, psycopg2.extras.RealDictCursor}


@using(["psycopg2"])
def test_parameters_of_psycopg2_can_be_sql(rig):
    rig.instrument(patterns=["items"])
    writer, reader = (rig.connect(region).raw.cursor() for region in ("eu", "us"))
    with rig.client.request():
        writer.execute("%s", [AsIs(INSERT)])
        writer.execute("UPDATE %(table)s SET n = %(n)s", {"table": AsIs("items"), "n": 1})
        with pytest.raises(DeadlineExceeded):
            reader.execute("SELECT * FROM %s", vars=(AsIs("items"),))
    assert_tracked(rig, 2)


@using(["psycopg2", "postgresql+psycopg2"])
def test_a_marker_check_leaves_a_named_cursor_valid(rig):
    rig.instrument()
    raw = rig.connect("us", autocommit=False).raw
    with rig.client.request():
        rig.connect().execute(INSERT)
        rig.servers.replicate()
        if "+" in rig.driver:
            rows = raw.execution_options(stream_results=True).exec_driver_sql(READ)
        else:
            (rows := raw.cursor("named")).execute(READ)
        assert rows.fetchall() == ROWS


@pytest.mark.parametrize("autocommit", [False, True])
@using([*POSTGRES, "postgresql+asyncpg"])
def test_behind_a_pooler_the_check_shares_the_transaction_of_the_read(rig, autocommit, monkeypatch):
    rig.instrument()
    reader = rig.connect("us", autocommit=autocommit)
    raw = (
        reader.raw.sync_connection.connection.driver_connection if "+" in rig.driver else reader.raw
    )
    # This stands in for a pooler, whose handshake has an id that is not that of the backend.
    monkeypatch.setattr(type(link_to(raw, POSTGRES)), "backend", lambda _: -1)
    locks = "SELECT count(*) FROM pg_locks WHERE relation = 'rendezvous_branches'::regclass"
    with rig.client.request():
        rig.connect().execute(INSERT)
        rig.servers.replicate()
        # The BEGIN of the application has chosen the server already.
        is_pinned = rig.driver == "asyncpg" and not autocommit
        assert reader.execute(locks) == [(0 if is_pinned else 1,)]
    if not autocommit:
        reader.end("commit")
    assert rig.sql(locks, region="us") == [(0,)]


@using(["asyncpg"])
def test_a_connection_that_ends_during_its_commit_leaves_the_branch_open(rig):
    rig.instrument()
    writer = rig.connect(autocommit=False)
    rig.sql(
        "CREATE TABLE noisy (id int)",
        "CREATE FUNCTION tell() RETURNS trigger LANGUAGE plpgsql"
        " AS $$BEGIN RAISE NOTICE 'now'; LOCK posts; RETURN NULL; END$$",
        "CREATE CONSTRAINT TRIGGER t AFTER INSERT ON noisy INITIALLY DEFERRED"
        " FOR EACH ROW EXECUTE FUNCTION tell()",
    )
    (holder := rig.connect(autocommit=False)).execute(
        "SELECT * FROM posts"
    )  # holds the COMMIT back
    writer.raw.add_log_listener(lambda connection, _: connection.terminate())
    with rig.client.request():
        writer.execute("INSERT INTO noisy VALUES (1)")
        with pytest.raises(Exception, match="closed"):
            writer.end("commit")
    assert rig.node.open_branches()
    holder.close()
    rig.sql("DROP TABLE noisy")  # waits for the end of the COMMIT


@using(["asyncpg"])
def test_prepared_statements_copies_and_cursors_of_asyncpg(rig):
    async def use(writer, reader):
        await (await writer.prepare(INSERT, name="")).fetch()
        await writer.copy_records_to_table("items", records=[(2, 0)])
        with pytest.raises(DeadlineExceeded):  # its table may be new
            await reader.prepare("SELECT id FROM newer")
        with pytest.raises(DeadlineExceeded):
            await (await reader.prepare(READ)).fetch()
        async with reader.transaction(isolation="repeatable_read"):
            with pytest.raises(DeadlineExceeded):
                await reader.prepare(READ)
            with pytest.raises(DeadlineExceeded):
                await reader.cursor(READ)
            rig.servers.replicate()
            return [row["id"] async for row in reader.cursor(READ)]

    rig.instrument()
    with rig.client.request():
        assert rig.done(use(rig.connect().raw, rig.connect("us").raw)) == [1, 2]
    assert_tracked(rig, 2)


@using(["psycopg", "psycopg2"])
def test_threads_can_share_a_connection(rig):
    rig.instrument()
    writer = rig.connect()
    with rig.client.request(), ThreadPoolExecutor(4) as threads:
        list(threads.map(bind_context(writer.execute), [BUMP] * 40))
    assert_tracked(rig, 40)


TRACERS = {"psycopg": "Psycopg", "psycopg2": "Psycopg2", "pymysql": "PyMySQL", "asyncpg": "AsyncPG"}


@pytest.mark.parametrize("order", [1, -1])
@using(list(TRACERS))
def test_opentelemetry_sees_the_statements_of_the_application(rig, order):
    spans, provider = InMemorySpanExporter(), TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(spans))
    place = f"opentelemetry.instrumentation.{rig.driver}:{TRACERS[rig.driver]}Instrumentor"

    def trace():
        tracer = resolve_name(place)()
        tracer.instrument(tracer_provider=provider, skip_dep_check=True)
        rig.callback(tracer.uninstrument)

    for instrument in (trace, rig.instrument)[::order]:
        instrument()
    with rig.client.request():
        writer = rig.connect()
        writer.execute(INSERT)
        rig.done(checkpoint_async(writer.raw))
        assert [span.name for span in spans.get_finished_spans()] == ["INSERT"]
        assert is_held(rig.connect("us"))
    assert_tracked(rig, 2)


@using(["postgresql+psycopg", "mysql+pymysql"])
def test_alembic_does_not_drop_the_marker_table(rig):
    def dropped():
        # Without the plugin, as in the versions of Alembic that load none.
        plugins = ["alembic.autogenerate.*", "~alembic.autogenerate.rendezvous"]
        options = {"autogenerate_plugins": plugins}
        context = MigrationContext.configure(rig.connect().raw, opts=options)
        changes = compare_metadata(context, sqlalchemy.MetaData())
        return {change[1].name for change in changes if change[0] == "remove_table"}

    plain = dropped()
    rig.instrument()
    assert plain - dropped() == {"rendezvous_branches"}


@pytest.mark.parametrize("is_tagged", [False, True])
@using(["postgresql+psycopg", "mysql+pymysql"])
def test_a_session_marks_the_engine_that_has_written(rig, is_tagged):
    primary, replica = (rig.connect(one, autocommit=False).raw.engine for one in ("eu", "us"))
    items = sqlalchemy.table("items", sqlalchemy.column("id"))

    class Routing(Session):
        def get_bind(self, *_, clause=None, **__):
            return primary if getattr(clause, "is_dml", False) else replica

    rig.instrument()
    with rig.client.request(), Routing() as session:
        shim = SqlShim(rig.client, "shop", regions=["us"])
        with shim.tagged(session) if is_tagged else session.begin():
            session.execute(items.select())
            session.execute(items.insert().values(id=1))
            session.execute(items.select())
        with pytest.raises(DeadlineExceeded):
            session.execute(items.select())
    assert not rig.servers.markers("us")
    assert_tracked(rig, 1)


@using(["psycopg2"])
def test_a_driver_whose_import_is_blocked_is_left_out(rig, monkeypatch):
    monkeypatch.setitem(sys.modules, "psycopg", None)  # so Django takes psycopg2
    rig.instrument()
    with rig.client.request():
        rig.connect().execute(INSERT)
    assert_tracked(rig, 1)


@pytest.mark.parametrize("table", ["postgres", "sqlalchemy"])
def test_a_driver_that_no_rule_covers_is_reported(table, tmp_path):
    (tmp_path / "rendezvous-rules.toml").write_text(
        f'[[{table}]]\nservice = "shop"\nregions = ["us"]\n'
    )
    program = [sys.executable, "-c", "import rendezvous_raft, pg8000"]
    options = {"cwd": tmp_path, "env": os.environ | {"RENDEZVOUS_AUTO": "1"}, "text": True}
    said = subprocess.check_output(program, stderr=subprocess.STDOUT, **options)
    assert ("does not cover pg8000" in said) is (table == "postgres")


@using(["psycopg", "psycopg2", *MYSQL])
def test_django_needs_no_change(rig, tmp_path):
    (tmp_path / "rendezvous-rules.toml").write_text(
        "register_all = true\n"
        f"[[{'mysql' if rig.servers.is_mysql else 'postgres'}]]\n"
        'service = "shop"\nregions = ["us"]\ntimeout = 0.5\n[[receive]]\nstart_requests = true\n'
    )
    launch = f"-m rendezvous_raft run --endpoints {rig.node.address} --region us".split()
    shop = [Path(__file__).with_name("sql_shop.py"), rig.driver, *rig.servers.urls.values()]
    output = subprocess.check_output([sys.executable, *launch, sys.executable, *shop], cwd=tmp_path)
    assert json.loads(output) == {
        "before the commit": 0,
        "on_commit": "DeadlineExceeded",
        "primary": 1,
        "rolled back": 0,
        "autocommit": "DeadlineExceeded",
        "get_or_create again": "DeadlineExceeded",
    }
    assert rig.sql(READ) == [(1, 2)]
    # The other markers are checkpoints.
    assert set(rig.node.open_branches()) <= rig.servers.markers()
    assert len(rig.node.open_branches()) == 4
