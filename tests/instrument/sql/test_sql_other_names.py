"""A rule of `init` protects its data under any name, and leaves other databases alone.

`rig.connect("us")` leads to a replica that gets no new writes.
"""

from __future__ import annotations

import pytest
import sql_rig
from sql_applications import request
from sql_rig import BOTH, INSERT, READ, ROWS, long, mysql_options, using
from support.generated_rules import generated

pytestmark = pytest.mark.slow


def start(rig, servers, *, standalone=True):
    rule = generated() | {"timeout": 0.1, "servers": servers, "pairs": rig.servers.needed_pairs}
    rig.instrument(standalone=standalone, is_in_driver=True, **rule)


@pytest.mark.parametrize("standalone", [True, False])
@using([*BOTH, long("asyncpg"), long("postgresql+psycopg"), long("mysql+pymysql")])
def test_a_database_with_the_marker_table_is_protected_under_any_name(rig, standalone):
    start(rig, ["*/development"], standalone=standalone)
    with request() as counts:
        rig.connect().execute(INSERT)
        assert rig.connect("us", autocommit=False).execute(READ) == ROWS
    assert counts == {"moved": 1}
    assert not rig.node.open_branches(), "no monitor may watch that database"


@using(BOTH)
def test_a_rule_with_a_host_covers_only_what_it_names(rig):
    start(rig, ["*:*/development"])
    with request():
        rig.connect().execute(INSERT)
    assert not rig.servers.markers()


@using(["psycopg"])
def test_a_database_without_the_table_gets_no_marker(rig, caplog):
    rig.sql("CREATE DATABASE tenant OWNER app")
    rig.callback(rig.sql, "DROP DATABASE tenant")
    start(rig, ["*/development"])
    other = rig.connect(url=rig.servers.urls["eu"].rpartition("/")[0] + "/tenant")
    with request() as counts:
        for text in "CREATE TABLE items (id int, n int)", INSERT:
            other.execute(text)
        assert other.execute(READ) == ROWS
    assert (counts, rig.servers.markers(), caplog.messages) == ({}, set(), [])


def in_tenant(rig, region="eu", **options):
    """Returns a MySQL connection to a database that has no marker table."""
    connection = rig.connect(region, **options)
    connection.execute("USE tenant")
    return connection


def add_tenant(rig):
    rig.sql("CREATE DATABASE tenant", "CREATE TABLE tenant.notes (app int)")
    rig.callback(rig.sql, "DROP DATABASE tenant")
    rig.servers.replicate()


@pytest.mark.parametrize("name", ["app", "development"])
@pytest.mark.parametrize("table", ["app.items", "`app` . `items`"])
@using(["pymysql", "mysqlclient", long("mysql+pymysql")])
def test_a_table_is_protected_from_another_default_database(rig, name, table):
    add_tenant(rig)
    start(rig, [f"*/{name}"])
    writer, reader = in_tenant(rig), in_tenant(rig, "us")
    with request() as counts:
        writer.execute(f"INSERT INTO {table} VALUES (1, 0)")  # noqa: S608
        assert reader.execute(f"SELECT id, n FROM {table}") == ROWS  # noqa: S608
    assert counts == {"moved": 1}


@pytest.mark.parametrize(
    ("definition", "write"),
    [
        (
            "TRIGGER tenant.t AFTER INSERT ON tenant.notes FOR EACH ROW INSERT app.items SET id=1",
            "INSERT INTO notes VALUES (1)",
        ),
        ("VIEW tenant.things AS SELECT * FROM app.items", "INSERT INTO things VALUES (1, 0)"),
        ("PROCEDURE tenant.fill() INSERT INTO app.items VALUES (1, 0)", "CALL fill()"),
    ],
    ids=["trigger", "view", "procedure"],
)
@using(["pymysql"])
def test_a_write_that_names_no_protected_table_may_still_reach_one(rig, definition, write):
    add_tenant(rig)
    rig.sql(f"CREATE {definition}")
    rig.servers.replicate()
    start(rig, ["*/app"])
    with request() as counts:
        in_tenant(rig).execute(write)
        assert rig.connect("us").execute("SELECT id FROM items") == [(1,)]
    assert counts == {"moved": 1}


@using(["pymysql"])
def test_a_transaction_that_reaches_into_the_protected_database_gets_its_marker(rig):
    add_tenant(rig)
    start(rig, ["*/app"])
    writer = in_tenant(rig, autocommit=False)
    with request() as counts:
        for text in ("INSERT INTO notes VALUES (1)", "INSERT INTO app.items VALUES (1, 0)"):
            writer.execute(text)
        writer.end("commit")
        assert rig.connect("us").execute(READ) == ROWS
    assert counts == {"moved": 1}


@using(["pymysql"])
def test_a_connection_without_a_database_is_protected(rig, monkeypatch):
    monkeypatch.setattr(
        sql_rig, "mysql_options", lambda url: mysql_options(url) | {"database": None}
    )
    start(rig, ["*/app"])
    with request() as counts:
        rig.connect().execute("INSERT INTO app.items VALUES (1, 0)")
        assert rig.connect("us").execute("SELECT id, n FROM app.items") == ROWS
    assert counts == {"moved": 1}
