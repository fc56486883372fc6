"""A fallback read differs only in its server. Drivers and servers are real."""
# ruff: noqa: S608

from __future__ import annotations

import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextvars import Context, copy_context
from urllib.parse import urlsplit

import django
import psycopg
import pymysql
import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st
from sql_applications import DJANGO, ORIGIN, Application, copy_of, request
from sql_rig import (
    BUMP,
    DRIVERS,
    INSERT,
    READ,
    ROWS,
    SQLALCHEMY,
    Proxy,
    Servers,
    keep_idle_connections,
    using,
)
from support.generated_rules import fix_backoffs
from support.process_state import replace_constant
from support.slow_primary import hurry
from support.spans import SERVER, traced
from support.waiting import until_sync

from rendezvous_raft.base.proofs import sql_replication
from rendezvous_raft.context import current_session, use_session
from rendezvous_raft.context.handling import Priority
from rendezvous_raft.instrument.request.incoming import new_request
from rendezvous_raft.instrument.sql.adapters import django_databases as django_adapter
from rendezvous_raft.instrument.sql.fallback import attempt as fallback_attempt
from rendezvous_raft.instrument.sql.fallback import cursor as fallback_cursor
from rendezvous_raft.instrument.sql.fallback import read as fallback_read
from rendezvous_raft.instrument.sql.fallback import slow_query_checks
from rendezvous_raft.instrument.sql.language import catalog
from rendezvous_raft.instrument.sql.pool import policy as pool_policy
from rendezvous_raft.instrument.sql.pool import primary_connection, primary_pool, session_settings
from rendezvous_raft.tracking.reads import read_wait
from rendezvous_raft.tracking.sync_async import run_now
from rendezvous_raft.tracking.writes.write import recent_writes

pytestmark = [pytest.mark.slow, pytest.mark.timeout(240)]

ENGINES = [one for one in SQLALCHEMY if not one.endswith(("pg8000", "asyncmy"))]

POSTGRES = {
    "schema": [
        "CREATE TABLE secrets AS SELECT 'hash' AS hash",
        "CREATE ROLE visitor; CREATE ROLE reports LOGIN IN ROLE visitor; GRANT visitor TO app",
        "ALTER ROLE reports SET statement_timeout = '90s'",
        "CREATE TABLE notes AS SELECT unnest(ARRAY['red', 'blue']) AS tenant",
        "ALTER TABLE notes ENABLE ROW LEVEL SECURITY",
        "CREATE POLICY own ON notes USING (tenant = current_setting('app.tenant', true))",
        """CREATE FUNCTION enter(text) RETURNS text STABLE
        RETURN set_config('app.' || 'tenant', $1, false)""",
        "CREATE SCHEMA archive CREATE VIEW items AS SELECT id, -n AS n FROM public.items",
        "GRANT USAGE ON SCHEMA archive TO visitor",
        "GRANT SELECT ON items, archive.items, notes, rendezvous_branches TO visitor",
        "ALTER SYSTEM SET IntervalStyle = 'iso_8601'",  # only on the primary
        "SELECT pg_reload_conf()",
    ],
    "options": [{}, {"search_path": "archive,public"}, {"app.tenant": "red", "work_mem": "77kB"}],
    "settings": [
        "SET ROLE visitor",
        "SET LOCAL ROLE visitor",
        "SET search_path = archive, public",
        "SET TIME ZONE 'Asia/Tokyo'",
        "SET LOCAL statement_timeout = '80s'",
        "SET app.tenant = 'blue'",
        "SELECT set_config('app.mood', 'it''s \\ ü', true)",
        "SELECT enter('red')",
        "RESET ALL",
    ],
    "queries": [
        "SELECT n, current_user::text, current_setting('statement_timeout') FROM items",
        "SELECT n, tenant, current_setting('app.mood', true) FROM items LEFT JOIN notes ON true",
        "SELECT to_timestamp(n), to_timestamp(n)::text, (n * interval '1 day')::text FROM items",
        "SELECT jsonb_build_array(n), md5('')::uuid, current_setting('work_mem') FROM items",
        "SELECT n / 0 FROM items",
        "SELECT hash FROM secrets",
    ],
}
MYSQL = {
    "schema": [
        "CREATE TABLE secrets (hash text)",
        "CREATE USER reports@'127.0.0.1'",
        "GRANT SELECT ON items TO reports@'127.0.0.1'",
        "GRANT SELECT ON rendezvous_branches TO reports@'127.0.0.1'",
        "SET GLOBAL div_precision_increment = 7",  # only on the primary
    ],
    "options": [{}, {"init_command": "SET lc_time_names = 'de_DE'"}, {"sql_mode": "ANSI"}],
    "settings": [
        "SET time_zone = '+09:00'",
        "SET sql_mode = ''",
        "SET collation_connection = utf8mb4_bin",
        "SET group_concat_max_len = 5",
    ],
    "queries": [
        "SELECT n, CURRENT_USER(), 'a@b' = 'A@b', '1' || '0', n / 3 FROM items",
        "SELECT FROM_UNIXTIME(n), MONTHNAME('2026-03-01') FROM items",
        "SELECT GROUP_CONCAT(n, 'a long text') FROM items",
        "SELECT misspelt FROM items",
        "SELECT hash FROM secrets",
    ],
}


@pytest.fixture
def application(rig, monkeypatch):
    """Returns a function that makes an `Application`. The rule is like that of `init`."""
    if not rig.sql("SELECT 1 FROM information_schema.tables WHERE table_name = 'secrets'"):
        rig.sql(*(MYSQL if rig.servers.is_mysql else POSTGRES)["schema"])
        if rig.servers.is_mysql and "MariaDB" not in rig.sql("SELECT version()")[0][0]:
            rig.sql("GRANT REPLICATION CLIENT ON *.* TO app, reports@'127.0.0.1'")
    rig.sql(ORIGIN, INSERT)
    rig.servers.replicate()
    monkeypatch.setattr(fallback_read, "ATTEMPT_S_MIN", 30.0)
    rule = {"when_late": "primary", "on_timeout": "proceed", "timeout": 0.3}
    rig.instrument(standalone=True, is_in_driver=True, **rule)
    return lambda: rig.enter_context(Application(rig, monkeypatch))


@using([DJANGO, *ENGINES])
def test_a_fallback_read_equals_the_same_read_of_a_replica_that_has_caught_up(rig, application):
    kind, (writes, reads) = MYSQL if rig.servers.is_mysql else POSTGRES, rig.servers.urls.values()

    @settings(max_examples=6, deadline=None, suppress_health_check=list(HealthCheck), database=None)
    @given(
        user=st.sampled_from(["", "reports"]),
        options=st.sampled_from(kind["options"]),
        autocommit=st.booleans(),
        others=st.lists(st.sampled_from([writes, reads, writes + "_missing"]), max_size=2),
        texts=st.lists(st.sampled_from(kind["settings"] + kind["queries"]), max_size=8),
    )
    @example("reports", kind["options"][2], True, [reads], kind["queries"])
    @example("", {}, False, [], kind["settings"][:8] + kind["queries"])
    @example("", {}, True, [], [kind["queries"][-2], kind["settings"][0]])
    def compare(user, options, autocommit, others, texts):
        def read(app):
            run, seen = app.add(reads, user=user, options=options, autocommit=autocommit), []
            for text in (READ, *texts, *kind["queries"][:2]):
                seen.append((text, run(text)))
                if seen[-1][1][0] == "error" and not autocommit:
                    break  # the application has to roll back
            return seen

        with application() as app, rig.servers.paused():
            engines = [app.add(one) for one in others]
            writer = app.add(writes, autocommit=False)
            rig.sql("DELETE FROM posts")
            with request() as counts:
                writer(BUMP), writer("COMMIT"), writer("BEGIN")
                with use_session(new_request()):
                    writer("INSERT INTO posts VALUES ('open', '')")
                on_primary = read(app)
            writer("COMMIT")
            del engines
        assert rig.sql("SELECT id FROM posts") == [("open",)], "the open transaction has survived"
        failed = sum(seen[0] == "error" for _, seen in on_primary)
        assert counts["moved"] >= sum(" FROM " in text for text, _ in on_primary) - failed
        assert counts["guessed"] <= texts.count("SELECT enter('red')") + failed, "only these return"
        rig.servers.replicate()
        with application() as app:
            assert on_primary == read(app)

    compare()


@pytest.mark.parametrize("autocommit", [True, False])
@using(ENGINES)
def test_a_rule_for_sqlalchemy_falls_back_like_one_for_the_driver(rig, monkeypatch, autocommit):
    rig.sql(ORIGIN, INSERT)
    rig.servers.replicate()
    monkeypatch.setattr(fallback_read, "ATTEMPT_S_MIN", 30.0)
    rule = {"when_late": "primary", "timeout": 30, "pairs": rig.servers.needed_pairs}
    rig.instrument(standalone=True, **rule)
    with Application(rig, monkeypatch) as app, traced() as trace:
        writes, reads = rig.servers.urls.values()
        writer, reader = app.add(writes), app.add(reads, autocommit=autocommit)
        with request() as counts:
            writer(BUMP), trace.take()
            lagging = [reader(READ) for _ in range(3)]
            assert trace.take() == [("fallback",)] * 3
        rig.servers.replicate()
        assert (lagging[-1], counts) == (reader(READ), {"moved": 3})


@using([DJANGO, *ENGINES])
def test_a_fallback_gets_one_span_whether_it_succeeds_or_fails(rig, application):
    writer, reader = map(application().add, rig.servers.urls.values())
    system = "mysql" if rig.servers.is_mysql else "postgresql"
    replica = system, "127.0.0.1", urlsplit(rig.servers.urls["us"]).port
    with traced() as trace, request():
        writer(BUMP)
        trace.take()
        assert reader(READ)[0] == [(1, 1)]
        assert trace.take(*SERVER, "rendezvous.fallback_failed") == [("fallback", *replica, None)]
        assert reader("SELECT (SELECT 1 FROM items UNION SELECT 2) FROM items")[0] == "error"
        assert trace.take(*SERVER, "rendezvous.fallback_failed") == [("unproven", *replica, True)]
        if not rig.servers.is_mysql:  # This query changes a setting, and must run on the replica.
            reader("SELECT enter('red') FROM items")
            assert trace.take(*SERVER, "rendezvous.fallback_failed") == [
                ("unproven", *replica, True)
            ]


@using(DRIVERS)
def test_the_wait_of_each_driver_gets_one_span_that_names_the_replica(rig):
    rig.instrument(standalone=True, on_timeout="proceed")
    writer, reader = rig.connect(), rig.connect("us")
    system = "mysql" if rig.servers.is_mysql else "postgresql"
    replica = system, "127.0.0.1", urlsplit(rig.servers.urls["us"]).port
    with traced() as trace, request():
        writer.execute(INSERT)
        assert reader.execute(READ) == []
        assert trace.take(*SERVER, "rendezvous.cause") == [("unproven", *replica, "lag")]


@pytest.fixture
def timeless(monkeypatch):
    """Lets nothing expire, so that counts do not depend on the speed of the machine."""
    monkeypatch.setattr(sql_replication, "SHARED_S", 240.0)
    monkeypatch.setattr(read_wait, "LAGGING_S", 240.0)
    monkeypatch.setattr(fallback_attempt, "TRANSACTION_S_MAX", 240.0)
    monkeypatch.setattr(pool_policy, "GAP_S", 240.0)
    keep_idle_connections(monkeypatch)
    monkeypatch.setattr(primary_pool.shared_pool(), "_begin_upkeep", lambda _: None)
    replace_constant(monkeypatch, session_settings, "idle_in_transaction_session_timeout", {})


def as_if_pooled(monkeypatch):
    """A stand-in for a pooler before the primary: the handshake has another id."""
    real = primary_connection.PrimaryConnection.note_backend
    monkeypatch.setattr(
        primary_connection.PrimaryConnection,
        "note_backend",
        lambda connection, _: real(connection, "0"),
    )


def note_progress_checks(monkeypatch):
    """Returns a list that grows with each progress check on a slow query."""
    checks, real = [], slow_query_checks.ProgressChecks.start
    monkeypatch.setattr(
        slow_query_checks.ProgressChecks, "start", lambda one: (checks.append(1), real(one))
    )
    return checks


@pytest.mark.parametrize(
    ("rig", "is_pooled"),
    [
        *((one, False) for one in (DJANGO, *ENGINES)),
        *((one, True) for one in (DJANGO, "postgresql+psycopg2", "mysql+pymysql")),
    ],
    indirect=["rig"],
)
def test_a_request_falls_back_once(rig, application, timeless, monkeypatch, is_pooled):
    to_primary, to_replica = (rig.enter_context(Proxy(url)) for url in rig.servers.urls.values())
    app, is_mysql = application(), rig.servers.is_mysql
    writer, reader = app.add(to_primary.url), app.add(to_replica.url, autocommit=False)
    if is_pooled:
        as_if_pooled(monkeypatch)
    monkeypatch.setattr("rendezvous_raft.context.session.PAUSE_S", 3_600.0)

    def added_round_trips(reads):
        with request() as counts:
            current_session().needs.make_fresh(Priority.PAGE)  # as the hook of any server does
            writer(BUMP)
            to_primary.round_trips = to_replica.round_trips = 0
            for _ in range(reads):
                assert reader(READ, **{"is_bare": True} if is_mysql else {})[0] != ROWS
        assert counts == {"moved": reads}
        return to_primary.round_trips - reads, to_replica.round_trips

    added_round_trips(10)
    (few, checks), (many, more_checks) = added_round_trips(2), added_round_trips(30)
    # This database of PostgreSQL has a function that sets, so each request resets settings.
    direct = 0 if is_mysql else 1 if "psycopg" in rig.driver else 2
    assert many == few == ((3 if is_mysql else 4) if is_pooled else direct)
    assert more_checks <= checks


@using([DJANGO, "postgresql+psycopg2"])
def test_a_fallback_makes_no_later_write_cost_more(rig, application, timeless, monkeypatch):
    proxy, app = rig.enter_context(Proxy(rig.servers.urls["eu"])), application()
    writer, reader = app.add(proxy.url), app.add(rig.servers.urls["us"])
    with request() as counts:
        # The primary's answers expire at once, so the fallback is the first to ask for them again.
        with monkeypatch.context() as patch:
            patch.setattr(catalog, "FRESH_S", 0.0)
            writer(BUMP)
        recent_writes.__init__()  # As if another process had written.
        assert reader(READ)[0] != ROWS
    assert counts == {"moved": 1}
    for _ in range(2):  # The first write also asks the server about itself.
        with request():
            proxy.round_trips = 0
            writer(BUMP)
    assert proxy.round_trips == 2, "one for the write, and one for its marker"


@using(["mysql+pymysql"])
def test_a_request_that_needs_a_new_connection_to_mysql_adds_five_statements(
    rig, application, timeless, monkeypatch
):
    proxy, app = rig.enter_context(Proxy(rig.servers.urls["eu"], sent := [])), application()
    plain = {"ssl_disabled": True}
    writer, reader = (app.add(url, options=plain) for url in (proxy.url, rig.servers.urls["us"]))
    monkeypatch.setattr(sql_replication, "SHARED_S", 0.0)
    reader("SET time_zone = '+09:00', max_join_size = 1000000, sql_big_selects = 1")
    for _ in range(2):  # The first request finds out which settings differ.
        primary_pool.shared_pool().close_idle()
        with request() as counts:
            writer(BUMP), sent.clear()
            assert reader(READ, is_bare=True)[0] != ROWS
        assert counts == {"moved": 1}
    queries = [one[5:].decode() for one in sent if one[3:5] == b"\0\3"]  # COM_QUERY
    of_driver = "SET NAMES", "SET AUTOCOMMIT"
    assert len([one for one in queries if not one.startswith((READ, *of_driver))]) <= 5, queries


@using(["postgresql+psycopg2"])
def test_a_request_that_needs_a_new_connection_to_postgres_adds_three_statements(
    rig, application, timeless, monkeypatch
):
    """They admit the connection, copy the settings, and check that the server is the primary."""
    proxy, app = rig.enter_context(Proxy(rig.servers.urls["eu"], sent := [])), application()
    writer, reader = app.add(proxy.url), app.add(rig.servers.urls["us"])
    monkeypatch.setattr(sql_replication, "SHARED_S", 0.0)
    for _ in range(2):  # The first request also looks for the primary.
        primary_pool.shared_pool().close_idle()
        with request() as counts:
            writer(BUMP), sent.clear()
            assert reader(READ)[0] != ROWS
        assert counts == {"moved": 1}
    queries = [one[5:].decode() for one in sent if one.startswith(b"Q")]
    assert len([one for one in queries if READ not in one]) <= 3, queries


@pytest.mark.parametrize("is_pooled", [False, True])
@using(["mysql+pymysql"])
def test_a_primary_connection_of_mysql_is_read_only_and_sees_each_new_commit(
    rig, application, timeless, monkeypatch, is_pooled
):
    writer, reader = map(application().add, rig.servers.urls.values())
    if is_pooled:
        as_if_pooled(monkeypatch)
    used, real = set(), primary_pool.PrimaryPool.give_back
    monkeypatch.setattr(
        primary_pool.PrimaryPool, "give_back", lambda pool, one: used.add(one) or real(pool, one)
    )
    with request() as counts:
        writer(BUMP)
        assert reader(READ)[0] == [(1, 1)]
        rig.servers.unseen(BUMP)
        assert reader(READ)[0] == [(1, 2)]
    assert counts == {"moved": 2}
    (connection,) = used
    with pytest.raises(pymysql.Error, match="READ ONLY"):
        run_now(connection.link.run(BUMP))


@using(["mysql+pymysql"])
def test_an_idle_primary_connection_of_mysql_keeps_no_lock_behind_a_proxy(
    rig, application, monkeypatch
):
    as_if_pooled(monkeypatch)
    keep_idle_connections(monkeypatch)
    writer, reader = map(application().add, rig.servers.urls.values())
    with request() as counts:
        writer(BUMP), reader(READ)
        rig.sql("LOCK TABLE items WRITE", "UNLOCK TABLES")
        assert reader(READ)[0] == [(1, 1)]
    assert counts == {"moved": 2}


@pytest.mark.parametrize(
    ("text", "streams", "checks"),
    [(READ, True, 0), ("SELECT n FROM items WHERE n > 0 OR enter('red') = ''", False, 1)],
    ids=["streams", "may change a setting"],
)
@using([DJANGO])
def test_queries_that_need_a_transaction_share_one(
    rig, application, timeless, text, streams, checks
):
    proxy, app = rig.enter_context(Proxy(rig.servers.urls["eu"], sent := [])), application()
    writer, reader = app.add(proxy.url), app.add(rig.servers.urls["us"])

    def added_statements(reads):
        with request() as counts:
            writer(BUMP), sent.clear()
            for _ in range(reads):
                assert reader(text, streams=streams)[0] != ROWS
        assert counts == {"moved": reads}
        return sum(not (b"FROM items" in one or b"_django_curs_" in one) for one in sent)

    added_statements(1)
    # ROLLBACK for the last request, RESET with the settings, BEGIN. The process has the marker.
    assert added_statements(2) == 3 + checks * (1 + 2)
    assert added_statements(20) == 3 + checks * (1 + 20)


@using([DJANGO])
def test_a_stream_keeps_no_lock_and_no_old_time(rig, application, monkeypatch):
    keep_idle_connections(monkeypatch)
    replace_constant(monkeypatch, session_settings, "idle_in_transaction_session_timeout", {})
    rig.sql("CREATE VIEW timed AS SELECT now() AS at FROM items")
    rig.callback(rig.sql, "DROP VIEW timed")
    rig.servers.replicate()
    writer, reader = map(application().add, rig.servers.urls.values())
    with request() as counts:
        writer(BUMP), reader(READ, streams=True)
        ((written_at,),) = writer(f"{BUMP} RETURNING now()")[0]
        assert reader("SELECT at FROM timed", streams=True)[0][0][0] > written_at
        rig.sql("BEGIN; LOCK TABLE items; COMMIT")
    assert counts == {"moved": 2}


@pytest.mark.parametrize("is_pooled", [False, True])
@using([DJANGO, "postgresql+asyncpg"])
def test_each_fallback_read_has_the_current_settings(
    rig, application, timeless, monkeypatch, is_pooled
):
    writer, reader = map(application().add, rig.servers.urls.values())
    query = "SELECT current_setting('work_mem'), current_setting('transaction_read_only'), user"
    steps = ["SET work_mem = 77", "BEGIN", "SET LOCAL ROLE visitor", "SET LOCAL work_mem = 88"]
    if is_pooled:
        as_if_pooled(monkeypatch)

    def read():
        texts = *steps, "COMMIT", "RESET ALL"
        return [(reader(one), reader(f"{query} FROM items"))[1][0] for one in texts]

    plain = read()
    with request() as counts:
        writer(BUMP)
        assert read() == plain
    assert counts == {"moved": 6}


@using([DJANGO, "postgresql+psycopg2"])
def test_tenants_who_share_a_connection_do_not_fill_it_with_prepared_statements(
    rig, application, timeless
):
    proxy, app = rig.enter_context(Proxy(rig.servers.urls["eu"], sent := [])), application()
    writer, reader = app.add(proxy.url), app.add(rig.servers.urls["us"])
    for tenant in "aaabbcad":
        with request() as counts:
            writer(BUMP), reader(f"SET app.tenant = '{tenant}'")
            assert reader("SELECT current_setting('app.tenant') FROM items")[0] == [(tenant,)]
        assert counts == {"moved": 1}
    assert sum(b"PREPARE" in one for one in sent) == 1


DOORS = """CREATE SCHEMA doors; GRANT USAGE ON SCHEMA doors TO visitor;
SET search_path = doors, public;
CREATE VIEW entrance AS SELECT enter('red');
CREATE VIEW "Porch" AS SELECT * FROM entrance;
CREATE VIEW hatch AS SELECT set_config('app.tenant', 'red', false);
CREATE TABLE guarded AS SELECT 1 AS n; ALTER TABLE guarded ENABLE ROW LEVEL SECURITY;
CREATE POLICY own ON guarded USING (enter('red') > '');
CREATE FUNCTION knock(items) RETURNS text STABLE LANGUAGE sql AS 'TABLE doors."Porch"';
CREATE FUNCTION run(text) RETURNS int STABLE LANGUAGE plpgsql AS 'BEGIN EXECUTE $1; RETURN 1; END';
GRANT SELECT ON ALL TABLES IN SCHEMA doors TO visitor; RESET search_path"""
TENANTS = "SELECT tenant FROM notes"


@pytest.mark.parametrize("has_operator", [False, True])
@using([DJANGO])
def test_what_a_query_sets_indirectly_holds_as_on_the_replica(
    rig, application, timeless, has_operator
):
    rig.sql(DOORS)
    rig.callback(rig.sql, "DROP SCHEMA doors CASCADE")
    texts = [f"SELECT * FROM {one}" for one in ("entrance", '"Porch"', "hatch", "guarded")]
    texts += ["SELECT items.knock FROM items", "SELECT run('TABLE hatch') FROM items"]
    if has_operator:
        rig.sql("CREATE OPERATOR doors.!!! (FUNCTION = enter, RIGHTARG = text)")
        texts = ["SELECT !!! 'red' FROM items"]
    rig.servers.replicate()
    app, (writes, reads) = application(), rig.servers.urls.values()
    writer, reader, seen = app.add(writes), app.add(reads, user="reports"), {}
    reader("SET search_path = public, doors; SET app.tenant = 'blue'")
    with rig.servers.paused():
        for text in texts:
            with request() as counts:
                writer(BUMP), reader(text)
                entered = reader(TENANTS)[0]
                reader("SET app.tenant = 'blue'")
                seen[text] = entered + reader(TENANTS)[0]
            assert counts == {"moved": 2, "guessed": 1}
    assert seen == {text: [("red",), ("blue",)] for text in texts}


@using([DJANGO])
def test_what_an_unknown_function_sets_reaches_no_other_request(
    rig, application, timeless, monkeypatch
):
    async def before_a_migration(_):
        """A stand-in for what the process has read before `enter` was created."""
        return {"app.tenant"}, frozenset()

    monkeypatch.setattr(session_settings, "_read_schema", before_a_migration)
    app, (writes, reads) = application(), rig.servers.urls.values()
    writer, reader = app.add(writes), app.add(reads, user="reports")
    with rig.servers.paused():
        for text in ("SELECT enter('red') FROM items", TENANTS) * 2:
            with request() as counts:
                writer(BUMP), reader("SET app.tenant = 'blue'")
                rows = reader(text)[0]
    assert (rows, counts) == ([("blue",)], {"moved": 1})


@using([DJANGO])
def test_what_a_view_sets_reaches_no_other_request(rig, application, timeless):
    rig.sql("CREATE VIEW entrance AS SELECT enter('red')")
    rig.callback(rig.sql, "DROP VIEW entrance")
    rig.servers.replicate()
    app, (writes, reads) = application(), rig.servers.urls.values()
    writer = app.add(writes)
    for text in ("SELECT * FROM entrance", "SELECT current_setting('app.tenant') FROM items"):
        reader = app.add(reads)  # The application's own connection keeps what the view sets.
        reader("SET ROLE NONE; SET app.tenant = 'blue'")
        with request() as counts:
            writer(BUMP)
            rows = reader(text)[0]
    assert (rows, counts) == ([("blue",)], {"moved": 1})


@using([DJANGO, "postgresql+psycopg2"])
def test_an_idle_primary_connection_frees_the_connection_of_a_pooler(rig, application, monkeypatch):
    as_if_pooled(monkeypatch)
    keep_idle_connections(monkeypatch)
    writer, reader = map(application().add, rig.servers.urls.values())
    with request():
        writer(BUMP)
        ((pid,),) = reader("SELECT pg_backend_pid() FROM items")[0]
        state = f"SELECT state, query FROM pg_stat_activity WHERE pid = {pid}"
        until_sync(lambda: rig.sql(state) == [("idle", "ROLLBACK")])


@using([DJANGO, "postgresql+asyncpg", "mysql+pymysql"])
def test_a_primary_connection_that_was_lost_while_idle_is_replaced(rig, application, timeless):
    writer, reader = map(application().add, rig.servers.urls.values())
    own, end = "pg_backend_pid", "SELECT pg_terminate_backend({}, 60000)"
    if rig.servers.is_mysql:
        own, end = "CONNECTION_ID", "KILL {}"
    with request() as counts:
        writer(BUMP)
        rig.sql(end.format(reader(f"SELECT {own}() FROM items")[0][0][0]))
        assert reader(READ)[0] == [(1, 1)]
    assert counts == {"moved": 2}


@using([DJANGO, "postgresql+asyncpg", "mysql+pymysql"])
def test_a_fallback_query_lasts_while_the_primary_works_on_it(
    rig, application, timeless, monkeypatch
):
    writer, reader = map(application().add, rig.servers.urls.values())
    slow, checks = (
        "SLEEP" if rig.servers.is_mysql else "pg_sleep",
        note_progress_checks(monkeypatch),
    )
    with request() as counts:
        writer(BUMP), reader(READ)
        monkeypatch.setattr(fallback_read, "ATTEMPT_S_MIN", 0.3)
        monkeypatch.setattr(slow_query_checks, "ANSWER_STEPS", 100)
        assert reader(f"SELECT n, {slow}(1.5) FROM items")[0][0][0] == 1
    assert counts == {"moved": 2}
    assert 1 <= len(checks) <= 4


@pytest.mark.parametrize("share", [0.5, 0.0], ids=["ample", "crowded"])
@using(["postgresql+psycopg2"])
def test_concurrent_reads_all_fall_back(rig, application, timeless, monkeypatch, share):
    app, (writes, reads) = application(), rig.servers.urls.values()
    monkeypatch.setattr(pool_policy, "FEW_CONNECTIONS", 2)
    monkeypatch.setattr(pool_policy, "AMPLE_SHARE_MAX", share)
    monkeypatch.setattr(fallback_attempt, "QUEUE_S", 240.0)
    writer, readers = app.add(writes), [app.add(reads) for _ in range(6)]
    waiting = "SELECT 1 FROM pg_locks WHERE NOT granted"
    with request() as counts, ThreadPoolExecutor(6) as pool:
        writer(BUMP), readers[0](READ)
        writer(BUMP)  # This marker saves the reads a checkpoint, and the connection for it.
        with psycopg.connect(writes) as holder:
            Context().run(holder.execute, "LOCK TABLE items")  # It is not the request's own lock.
            results = [pool.submit(copy_context().run, one, READ) for one in readers]
            until_sync(lambda: len(rig.sql(waiting)) == (6 if share else 2))
        assert [one.result()[0] for one in results] == [[(1, 2)]] * 6
    assert counts == {"moved": 7}


@pytest.mark.parametrize("silent_from", [b"", b"_connections", READ.encode()])
@using([DJANGO, *ENGINES])
def test_a_silent_primary_costs_a_request_one_attempt(rig, application, monkeypatch, silent_from):
    proxy, app = rig.enter_context(Proxy(rig.servers.urls["eu"], sent := [])), application()
    plain = {"ssl_disabled": True} if "pymysql" in rig.driver else {}
    writer, reader = (app.add(url, options=plain) for url in (proxy.url, rig.servers.urls["us"]))
    monkeypatch.setattr(fallback_read, "ATTEMPT_S_MIN", 0.3)
    checks = note_progress_checks(monkeypatch)
    with request() as counts:
        writer(BUMP)
        proxy.silent_from = silent_from
        assert [reader(READ)[0] for _ in range(3)] == [ROWS] * 3
    proxy.silent_from = None
    assert counts["guessed"] >= 3
    assert proxy.connections <= 2 + len(checks)
    assert sum(READ.encode() in one for one in sent) <= 1


@pytest.mark.parametrize("step", ["login", "statement"])
@using([DJANGO, "postgresql+asyncpg", "mysql+pymysql"])
def test_a_fallback_that_never_finishes_fails_no_call(rig, application, monkeypatch, caplog, step):
    proxy, app = rig.enter_context(Proxy(rig.servers.urls["eu"])), application()
    plain = {"ssl_disabled": True} if "pymysql" in rig.driver else {}
    writer, reader = (app.add(url, options=plain) for url in (proxy.url, rig.servers.urls["us"]))
    if step != "login":
        with request():
            writer(BUMP), reader(READ)
    with request() as counts, monkeypatch.context() as patch:
        writer(BUMP)
        proxy.silent_from = b""
        hurry(patch)
        assert reader(READ)[0] == ROWS
    proxy.silent_from = None
    assert counts["guessed"] == 1
    assert "it has not answered within the time that the request had left" in caplog.text
    if step != "login":
        with request():
            writer(BUMP)
            assert reader(READ)[0] != ROWS, "the hurried call has paused no other's fallback"


@pytest.mark.parametrize("is_stopped", [True, False], ids=["stopped", "locked user"])
@using([DJANGO, "postgresql+asyncpg", "mysql+pymysql", "mysql+mysqldb"])
def test_a_stopped_primary_is_no_refused_login(rig, application, caplog, is_stopped):
    proxy, app = rig.enter_context(Proxy(rig.servers.urls["eu"])), application()
    writer, reader = map(app.add, (proxy.url, rig.servers.urls["us"]))
    lock, unlock = "NOLOGIN", "LOGIN"
    if rig.servers.is_mysql:
        lock, unlock = "ACCOUNT LOCK", "ACCOUNT UNLOCK"
    with request():
        writer(BUMP)
        if is_stopped:
            proxy.close()
        else:
            rig.sql(f"ALTER USER app {lock}")
            rig.callback(rig.sql, f"ALTER USER app {unlock}")
        assert reader(READ)[0] == ROWS
    writer(READ)  # This discards a broken connection, which could not be closed cleanly.
    warnings = [one for one in caplog.messages if "cannot fall back" in one]
    assert {"must be able to log in" in one for one in warnings} == {not is_stopped}, warnings


@using([DJANGO, "postgresql+asyncpg"])
def test_a_lock_on_the_primary_is_no_deadlock(rig, application, monkeypatch):
    app = application()
    writer, reader = map(app.add, rig.servers.urls.values())
    monkeypatch.setattr(fallback_read, "ATTEMPT_S_MIN", 0.3)
    with request():
        writer(BUMP)
        rig.callback(rig.servers.unseen, "ROLLBACK")
        rig.servers.unseen("BEGIN; LOCK TABLE items")
        assert reader(READ)[0] == ROWS
        until_sync(lambda: not rig.sql("SELECT 1 FROM pg_locks WHERE NOT granted"))


@using([DJANGO, "postgresql+asyncpg", "mysql+pymysql"])
def test_a_statement_timeout_that_only_the_primary_reaches_fails_no_read(rig, application, caplog):
    writer, reader = map(application().add, rig.servers.urls.values())
    limit, lock = "statement_timeout = 2000", "LOCK TABLE items"
    if rig.servers.is_mysql:
        is_mariadb = "MariaDB" in rig.sql("SELECT version()")[0][0]
        limit = "max_statement_time = 2" if is_mariadb else "max_execution_time = 2000"
        lock += " WRITE"
    assert reader(f"SET {limit}")[0] != "error"
    with request() as counts:
        writer(BUMP)
        rig.callback(rig.servers.unseen, "UNLOCK TABLES" if rig.servers.is_mysql else "ROLLBACK")
        rig.servers.unseen("BEGIN"), rig.servers.unseen(lock)
        assert reader(READ)[0] == ROWS
    assert counts == {"guessed": 1}
    assert "the query has failed there" in caplog.text


@using([DJANGO, "postgresql+psycopg2", "postgresql+psycopg_async", "mysql+pymysql"])
def test_bad_parameters_fail_without_a_wait_or_a_warning(rig, application, caplog):
    writer, reader = map(application().add, rig.servers.urls.values())

    def read():
        text = "SELECT %s, %s FROM items"
        return [reader(text, values=one) for one in [(1,), (1, "\ud800")]]

    plain = read()
    assert [one[0] for one in plain] == ["error"] * 2
    with request() as counts:
        writer(BUMP)
        assert read() == plain
    assert set(counts) == {"moved"}
    assert "cannot fall back" not in caplog.text


@using([DJANGO])
def test_the_warning_about_a_failed_query_quotes_no_data(rig, application, caplog):
    writer, reader = map(application().add, rig.servers.urls.values())
    with request():
        writer(BUMP)
        assert reader("SELECT ('54321-' || n)::int FROM items")[0] == "error"
    assert "has failed there with InvalidTextRepresentation" in caplog.text
    assert "54321-" not in caplog.text


@using([DJANGO])
def test_a_closed_cursor_refuses_to_fetch_a_fallback_result(rig, application):
    writer, _ = map(application().add, rig.servers.urls.values())
    with request() as counts:
        writer(BUMP)
        with django_adapter.connections["2"].cursor() as cursor:
            cursor.execute(READ)
    assert counts == {"moved": 1}
    with pytest.raises(django.db.Error):
        cursor.fetchall()


@using(["postgresql+psycopg", "postgresql+psycopg2"])
def test_no_read_goes_unencrypted_to_a_primary_whose_settings_forbid_it(rig, application, caplog):
    app, (writes, reads) = application(), rig.servers.urls.values()
    engines = [app.add(one) for one in (f"{writes}?sslmode=require", f"{reads}?sslmode=disable")]
    with request() as counts:
        with psycopg.connect(writes) as writer:
            writer.execute(BUMP)
        assert engines[1](READ)[0] == ROWS
    assert counts == {"guessed": 1}
    assert "SSL was required" in caplog.text


@using([DJANGO])
def test_a_read_tries_no_other_server_while_it_knows_the_primary(rig, application, monkeypatch):
    other, app = rig.enter_context(Proxy(rig.servers.urls["us"])), application()
    _, writer, reader = map(app.add, [other.url, *rig.servers.urls.values()])
    monkeypatch.setattr(sql_replication, "PROOF_S", 240.0)
    monkeypatch.setattr(fallback_attempt, "QUEUE_S", 0.0)
    with request() as counts:
        writer(BUMP), reader(READ)
        writer(BUMP)  # This marker saves the next read a checkpoint.
        take, port = primary_pool.shared_pool().take, urlsplit(other.url).port
        monkeypatch.setattr(  # a stand-in for other requests that use all primary connections
            primary_pool.shared_pool(),
            "take",
            lambda wanted, waited_s: (
                take(wanted, waited_s) if wanted.address.port == port else None
            ),
        )
        reader(READ)
    assert counts == {"moved": 1, "guessed": 1}
    assert other.connections == 0


@using([DJANGO])
def test_the_timeout_of_one_request_keeps_no_other_from_the_primary(rig, application, monkeypatch):
    writes, reads = rig.servers.urls.values()
    writer, slow, quick = map(application().add, [writes, reads, reads])
    fix_backoffs(monkeypatch, 240)
    real = primary_connection.PrimaryConnection.open

    def write_and_read(reader):
        with request() as counts:
            writer(BUMP), reader(READ)
        return counts

    async def time_out(*_):
        """A stand-in for a slow connection, which another request overtakes."""
        monkeypatch.setattr(primary_connection.PrimaryConnection, "open", real)
        Context().run(write_and_read, quick)
        raise TimeoutError

    primary_pool.shared_pool().close_idle()
    monkeypatch.setattr(primary_connection.PrimaryConnection, "open", time_out)
    assert write_and_read(slow) == {"moved": 1, "guessed": 1}
    assert write_and_read(quick) == {"moved": 1}


WITH_GREENLETS = """
import sys, psycopg2
from rendezvous_raft.instrument.sql.pool import policy as pool_policy, primary_pool
from rendezvous_raft.instrument.sql.adapters.psycopg2 import Psycopg2Link

pool_policy.TURN_S = 60.0
link = Psycopg2Link(psycopg2.connect(sys.argv[1]))
primary = primary_pool.shared_pool().take(primary_pool.Wanted(link.address()))
primary.link, primary.budget.is_hidden = link, True
primary_pool.shared_pool().give_back(primary)
link.connection.cursor().execute("SET client_connection_check_interval = 100")
try:
    with primary.within(0.1):
        link.connection.cursor().execute("SELECT pg_sleep(20)")
except psycopg2.Error:
    print(primary.has_expired)
"""


@pytest.mark.parametrize(
    "patch",
    ["import gevent.monkey; gevent.monkey.patch_all()", "import eventlet; eventlet.monkey_patch()"],
)
@using([DJANGO])
def test_with_greenlets_a_blocking_driver_is_interrupted(rig, patch):
    command = [sys.executable, "-c", patch + WITH_GREENLETS, rig.servers.urls["eu"]]
    done = subprocess.run(command, capture_output=True, text=True, check=True)
    assert done.stdout == "True\n"
    assert "Traceback" not in done.stderr


@using([DJANGO, "postgresql+psycopg_async"])
def test_fallback_reads_share_a_connection_that_closes_when_idle(rig, application, monkeypatch):
    monkeypatch.setattr(pool_policy, "IDLE_S", 1.0)
    app, held = application(), "SELECT pid FROM pg_stat_activity WHERE usename = 'reports'"
    writer, reader = (
        app.add(rig.servers.urls["eu"]),
        app.add(rig.servers.urls["us"], user="reports"),
    )
    with rig.servers.paused(), request():
        writer(BUMP)
        backends = {reader("SELECT n, pg_backend_pid() FROM items")[0][0] for _ in range(10)}
    assert {n for n, _ in backends} == {1}
    assert len(backends) < 10
    until_sync(lambda: not rig.sql(held))


@using([DJANGO])
def test_a_read_leaves_the_last_connections_to_the_application(rig, application, caplog):
    rig.sql("ALTER ROLE reports CONNECTION LIMIT 1")
    rig.callback(rig.sql, "ALTER ROLE reports CONNECTION LIMIT -1")
    app = application()
    with rig.servers.paused(), request() as counts:
        app.add(rig.servers.urls["eu"])(BUMP)
        assert app.add(rig.servers.urls["us"], user="reports")(READ)[0] == ROWS
    assert counts == {"guessed": 1}
    assert "few of its connections are left" in caplog.text


@using(["mysql+pymysql"])
def test_a_read_leaves_the_last_connections_of_mysql_to_the_application(
    rig, application, caplog, monkeypatch
):
    ((limit,),) = rig.sql("SELECT @@max_connections")
    monkeypatch.setattr(pool_policy, "FALLBACK_SHARE_MAX", 2 / limit)
    writer, reader = map(application().add, rig.servers.urls.values())
    with request() as counts:
        writer(BUMP)
        assert reader(READ)[0] == ROWS
    assert counts == {"guessed": 1}
    assert "few of its connections are left" in caplog.text


@using([DJANGO])
def test_only_a_short_stream_falls_back(rig, application, monkeypatch):
    monkeypatch.setattr(fallback_cursor, "STREAMED_ROWS_MAX", 3)
    writer, reader = map(application().add, rig.servers.urls.values())
    with request() as counts:
        writer(BUMP)
        assert reader("SELECT n FROM items, generate_series(1, 3)", streams=True)[0] == [(1,)] * 3
        assert reader("SELECT n FROM items, generate_series(1, 4)", streams=True)[0] == [(0,)] * 4
    assert counts["guessed"] == 1


@pytest.mark.parametrize(
    ("rig", "setting", "query"),
    [
        (DJANGO, "SELECT set_config('app' || '.mood', 'calm', false)", READ),
        (DJANGO, "SET SESSION AUTHORIZATION reports", READ),
        (DJANGO, "BEGIN ISOLATION LEVEL REPEATABLE READ", READ),
        (DJANGO, "SELECT 1", "SELECT id, n FROM items WHERE pg_try_advisory_lock(1)"),
        (DJANGO, "SELECT 1", "SELECT id, n FROM items, pg_stat_wal_receiver"),
        ("mysql+pymysql", "SET @tenant = 1", READ),
        ("mysql+pymysql", "SELECT @tenant := 1", READ),
        ("mysql+pymysql", "CREATE TEMPORARY TABLE secrets (n int)", READ),
        ("mysql+pymysql", "DO 1", READ + " LOCK IN SHARE MODE"),
    ],
    indirect=["rig"],
)
def test_a_read_whose_session_cannot_be_copied_stays(rig, application, setting, query):
    urls = rig.servers.admin_urls if "AUTHORIZATION" in setting else rig.servers.urls
    writer, reader = map(application().add, urls.values())
    assert reader(setting)[0] != "error"
    with request() as counts:
        writer(BUMP)
        assert reader(query)[0] == ROWS
    assert counts == {"guessed": 1}


TENANCY = [
    "CREATE FUNCTION tenant() RETURNS int NO SQL RETURN @tenant",
    "CREATE FUNCTION enter() RETURNS int NO SQL RETURN @tenant := 7",
    "CREATE PROCEDURE choose() SET @tenant = 7",
    "CREATE PROCEDURE freeze() SET timestamp = 7",
    "CREATE PROCEDURE shadow() CREATE TEMPORARY TABLE secrets AS SELECT 7 AS hash",
    "CREATE VIEW own AS SELECT tenant() AS tenant FROM items",
    "CREATE VIEW `Außen` AS SELECT tenant FROM items, own",
    "CREATE VIEW entrance AS SELECT enter() FROM items",
    "CREATE VIEW plain AS SELECT id, ABS(n) FROM items",
    "CREATE VIEW nested AS SELECT plain.* FROM plain JOIN items USING (id)",
    "CREATE DATABASE tenant",
    "CREATE VIEW tenant.far AS SELECT * FROM app.own",
    "GRANT SELECT ON own TO reports@'127.0.0.1'",
]
OWN = "SELECT * FROM own"


@pytest.fixture
def tenancy(rig, application):
    if not rig.sql("SHOW TABLES LIKE 'own'"):
        rig.sql(*TENANCY)
        rig.servers.replicate()


@pytest.mark.parametrize(
    ("login", "setting", "query"),
    [
        ({"options": {"init_command": "SET @tenant = 7"}}, "DO 0", OWN),
        ({"options": {"init_command": "SET @tenant = 7"}, "user": "reports"}, "DO 0", OWN),
        ({}, "CALL choose()", "SELECT * FROM `Außen`"),
        ({}, "SELECT enter()", "SELECT * FROM tenant.far"),
        ({}, "SELECT * FROM entrance", OWN),
        ({}, "CALL shadow()", "SELECT MAX(hash) FROM secrets"),
        (
            {"options": {"init_command": "SET timestamp = 7"}},
            "DO 0",
            "SELECT NULLIF(LEAST(UNIX_TIMESTAMP(), 8), 8) FROM items",
        ),
        ({}, "CALL freeze()", "SELECT NULLIF(LEAST(UNIX_TIMESTAMP(), 8), 8) FROM items"),
    ],
)
@using(["mysql+pymysql", "mysql+mysqldb"], always="mysql+mysqldb")
def test_no_read_of_mysql_gets_the_session_of_another_tenant(
    rig, application, tenancy, timeless, login, setting, query
):
    app, (writes, reads) = application(), rig.servers.urls.values()
    writer, tenant = app.add(writes), app.add(reads, **login)
    other = app.add(reads, user=login.get("user", ""))
    with request():
        writer(BUMP)
        assert other(READ)[0] == [(1, 1)]
        assert tenant(setting)[0] != "error"
        tenant("COMMIT")
        assert [one(query)[0] for one in (tenant, other)] == [[(7,)], [(None,)]]


@using(["mysql+pymysql"])
def test_a_view_of_mysql_falls_back_if_no_variable_can_matter(rig, application, tenancy):
    writer, reader = map(application().add, rig.servers.urls.values())
    with request() as counts:
        writer(BUMP), reader(OWN)
    assert counts == {"guessed" if rig.servers.kind == "oracle" else "moved": 1}
    reader("CALL choose()"), reader("COMMIT")
    with request():
        writer(BUMP)
        assert reader("SELECT * FROM nested")[0] == [(1, 2)]


@using(["mysql+pymysql"])
def test_an_account_with_more_rights_on_the_primary_stays(rig, application):
    rig.sql("GRANT SELECT ON secrets TO reports@'127.0.0.1'")
    rig.callback(rig.sql, "REVOKE SELECT ON secrets FROM reports@'127.0.0.1'")
    app = application()
    with request():
        app.add(rig.servers.urls["eu"])(BUMP)
        assert app.add(rig.servers.urls["us"], user="reports")("SELECT * FROM secrets")[2] == 1142


@using(["postgresql+psycopg2", "mysql+pymysql"])
def test_a_copy_and_its_replica_never_get_the_rows_of_the_original(rig, application, tmp_path):
    if rig.servers.is_mysql:
        other = Servers(rig, tmp_path, rig.servers.kind)
        other.sql(*MYSQL["schema"], ORIGIN, INSERT)
        other.replicate()
        urls = list(other.urls.values())
    else:
        urls = [copy := copy_of(rig, rig.servers.urls["eu"], follows=False)]
        urls.append(copy_of(rig, copy, follows=True))
    app = application()
    writer, admin = app.add(rig.servers.urls["eu"]), urlsplit(rig.servers.admin_urls["eu"]).username
    for reader in [app.add(url, user=user) for url in urls for user in (admin, "reports")]:
        if not rig.servers.is_mysql:
            rig.sql("SELECT pg_switch_wal()", "CHECKPOINT")  # the original is ahead in every way
        with request():
            writer(BUMP)
            assert reader(READ)[0] == ROWS


@using(["mysql+pymysql"])
def test_a_detached_replica_never_gets_the_rows_of_its_former_primary(rig, application, tmp_path):
    servers = Servers(rig, tmp_path, rig.servers.kind)
    servers.sql(*MYSQL["schema"], ORIGIN, INSERT)
    servers.replicate()
    servers.sql("STOP REPLICA", "RESET REPLICA ALL", region="us")
    app = application()
    for user in ("root", "reports"):
        with request():
            app.add(servers.urls["eu"])(BUMP)
            assert app.add(servers.urls["us"], user=user)(READ)[0] == ROWS


@using(["mysql+pymysql"])
@pytest.mark.parametrize("is_in_driver", [True, False], ids=["driver's hooks", "SQLAlchemy's"])
def test_a_fallback_read_leaves_its_warnings_on_the_connection(rig, monkeypatch, is_in_driver):
    rig.sql(ORIGIN, INSERT)
    rig.servers.replicate()
    monkeypatch.setattr(fallback_read, "ATTEMPT_S_MIN", 30.0)
    rule = {"when_late": "primary", "timeout": 30, "pairs": rig.servers.needed_pairs}
    rig.instrument(standalone=True, is_in_driver=is_in_driver, **rule)
    with Application(rig, monkeypatch) as app, rig.servers.paused():
        writer, reader = map(app.add, rig.servers.urls.values())
        with request() as counts:
            writer(BUMP)
            *_, (_, warnings) = reader("SELECT n + '1x' FROM items LIMIT 1")
    assert counts == {"moved": 1}
    assert [code for _, code, _ in warnings] == [1292]
