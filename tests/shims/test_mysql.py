"""MariaDB and MySQL: the markers, the probe and the shims, against real servers."""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import asynccontextmanager, closing
from typing import Any
from urllib.parse import urlsplit

import asyncmy
import pymysql
import pytest
import pytest_asyncio
from contract import SERVICE, FeedContract, MarkerContract, find, run_store, wait_until_found
from instrumented_sql import InstrumentationContract, Post
from original import LAYOUTS, close_as_original
from sql_servers import SqlProbeContract, add_marker, answers_of_feed, empty, until_reported
from sqlalchemy import Engine, NullPool, bindparam, create_engine, text, update
from sqlalchemy import insert as sqlalchemy_insert
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session
from support.ordinary_stores import MysqlStore, OracleMysqlStore
from support.waiting import until
from transactions import (
    Driver,
    TransactionContract,
    as_async,
    insert,
    markers,
    run,
    sqlalchemy,
    sqlalchemy_async,
)

from rendezvous_raft import Client
from rendezvous_raft.lab.stores.sql import SqlStore
from rendezvous_raft.monitor.ports import ListingProbe, ProbeError
from rendezvous_raft.monitor.probes.mysql import mysql_probe
from rendezvous_raft.monitor.settings import MysqlProbeConfig
from rendezvous_raft.protocol.markers import Layout
from rendezvous_raft.shims.sql import SqlShim
from rendezvous_raft.testing import TestServer

pytestmark = [
    pytest.mark.slow,
    pytest.mark.asyncio(loop_scope="module"),
    pytest.mark.timeout(180),  # the first test starts the servers, which alone may take a minute
]


@pytest_asyncio.fixture(
    scope="module",
    loop_scope="module",
    params=[
        pytest.param(MysqlStore, id="mariadb"),
        pytest.param(OracleMysqlStore, id="oracle", marks=pytest.mark.long),
    ],
)
async def servers(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> AsyncIterator[SqlStore]:
    directory = tmp_path_factory.mktemp("store")
    async for store in run_store(request.param(directory, one_way_s=0.02)):
        yield store


@pytest_asyncio.fixture(loop_scope="module")
async def store(servers: SqlStore) -> SqlStore:
    return await empty(servers)


class TestMarkers(FeedContract, MarkerContract):
    pass


class TestProbe(SqlProbeContract):
    probe_of = staticmethod(mysql_probe)
    create_unsafe_table = "CREATE TABLE unsafe (id int) ENGINE=MyISAM"
    make_unsafe = "ALTER TABLE rendezvous_branches ENGINE=MyISAM"
    show_limit = "SELECT /*M! @@max_statement_time * 1000 */ /*!80000 @@max_execution_time */"

    async def test_a_feed_answers_only_for_new_rows_and_misses_none(self, store, monkeypatch):
        monkeypatch.setattr("rendezvous_raft.monitor.probes.mysql.FEED_WAIT_S", 3_600)
        primary, replica = map(store.connect, store.regions)

        async def count_queries():
            return int((await replica.run("SHOW GLOBAL STATUS LIKE 'Com_select'"))[0][1])

        async def let_it_repeat():
            enough = await count_queries() + 5

            async def has_repeated():
                return await count_queries() >= enough

            await until(has_repeated, timeout_s=None)

        written = {"first": 50, "newer": 60, "late": 10, "newest": 70}
        async with answers_of_feed(store, monkeypatch) as answers:
            for name, millisecond in written.items():
                await let_it_repeat()
                await add_marker(primary, name, millisecond)
                await until_reported(answers, name)
        assert answers == [[f"{SERVICE}-{name}"] for name in written]
        await primary.close()
        await replica.close()


def address(url: str) -> dict[str, Any]:
    """Returns the arguments that both drivers take."""
    parts = urlsplit(url)
    return {"host": parts.hostname, "port": parts.port, "user": "app", "database": parts.path[1:]}


@asynccontextmanager
async def open_asyncmy(url: str) -> AsyncGenerator[Any]:
    async with asyncmy.connect(**address(url)) as connection:
        yield connection


PYMYSQL = Driver(lambda url: as_async(pymysql.connect(**address(url))))
DRIVERS = {
    "pymysql": PYMYSQL,
    "pymysql autocommit": Driver(
        lambda url: as_async(pymysql.connect(**address(url), autocommit=True)),
        begins_by_itself=False,
    ),
    "asyncmy": Driver(open_asyncmy, is_async=True),
    "sqlalchemy": Driver(sqlalchemy("mysql+pymysql")),
    "sqlalchemy session": Driver(sqlalchemy("mysql+pymysql", Session)),
    "sqlalchemy async": Driver(sqlalchemy_async("mysql+asyncmy"), is_async=True),
    "sqlalchemy async session": Driver(
        sqlalchemy_async("mysql+asyncmy", AsyncSession), is_async=True
    ),
}


class TestTransactions(TransactionContract):
    @pytest.fixture(params=DRIVERS)
    def driver(self, request: pytest.FixtureRequest) -> Driver:
        return DRIVERS[request.param]


class TestInstrumentation(InstrumentationContract):
    driver = "mysql+pymysql"
    async_driver = "mysql+asyncmy"

    async def test_rows_before_a_failed_one_are_tracked(
        self, store: SqlStore, engine: Engine, rendezvous_server: TestServer
    ) -> None:
        with engine.begin() as connection:
            connection.execute(sqlalchemy_insert(Post), [{"id": "p1", "body": b""}])
        changes: list[dict[str, Any]] = [{"old": "p1", "new": "p2"}, {"old": "p2", "new": None}]
        statement = update(Post).where(Post.id == bindparam("old")).values(id=bindparam("new"))
        with rendezvous_server.client().request(), engine.connect() as connection:
            with pytest.raises(DBAPIError):
                connection.execute(statement, changes)
            connection.commit()
        assert await store.read("eu", "p2") is not None
        assert await markers(store) == set(rendezvous_server.open_branches("posts", "us")) != set()

    async def test_the_write_of_a_hidden_trigger_is_tracked(self, store, engine, rendezvous_server):
        await run(store, "CREATE USER blind")
        await run(store, "GRANT SELECT, INSERT, UPDATE, DELETE ON app.* TO blind")
        await run(store, "CREATE TABLE drafts (id int)")
        await run(store, f"CREATE TRIGGER publish AFTER INSERT ON drafts FOR EACH ROW {insert(1)}")
        blind = create_engine(engine.url.set(username="blind"), poolclass=NullPool)
        with rendezvous_server.client().request(), blind.begin() as connection:
            connection.execute(text("INSERT INTO drafts VALUES (1)"))
        assert await store.read("eu", "p1")
        assert await markers(store) == set(rendezvous_server.open_branches("posts", "us")) != set()


async def test_a_branch_stays_open_if_the_connection_is_lost_during_the_commit(
    store: SqlStore, rendezvous_server: TestServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with PYMYSQL.open(store.url("eu")) as connection:
        commit = connection.commit

        def lose_connection() -> None:
            with pymysql.connect(**address(store.url("eu"))) as other:
                other.kill(connection.thread_id())
            commit()

        monkeypatch.setattr(connection, "commit", lose_connection)
        with rendezvous_server.client("eu").request(), pytest.raises(pymysql.Error) as caught:
            async with PYMYSQL.tagged(rendezvous_server, connection) as branch_id:
                await PYMYSQL.execute(connection, insert(1))
    assert rendezvous_server.open_branches("orders", "eu") == [branch_id]
    assert branch_id in caught.value.__notes__[0]


async def test_a_missing_table_is_explained(store: SqlStore, rendezvous_server: TestServer) -> None:
    await run(store, "CREATE DATABASE IF NOT EXISTS empty_one")
    await run(store, "GRANT SELECT, INSERT, UPDATE, DELETE ON empty_one.* TO app")
    async with PYMYSQL.open(store.url("eu")) as connection:
        connection.select_db("empty_one")
        with rendezvous_server.client("eu").request():
            with pytest.raises(pymysql.Error) as caught:
                async with PYMYSQL.tagged(rendezvous_server, connection):
                    pass
            assert "rendezvous monitor schema" in caught.value.__notes__[0]
            assert not rendezvous_server.open_branches("orders")


@pytest.mark.parametrize("layout", LAYOUTS)
async def test_monitors_of_the_original_find_the_writes(
    store: SqlStore, layout: Layout, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("WARNING")  # other tests set another level
    column = layout.bid_name
    table = f"original-{column}"
    server = store.connect("eu")
    await server.run(
        f"CREATE TABLE `{table}` (k varchar(10) PRIMARY KEY, {column} varchar(255) NOT NULL)"
    )
    await server.run(f"GRANT SELECT ({column}) ON `{table}` TO monitor")
    await server.close()
    look_up = f"SELECT COUNT(*) FROM `{table}` WHERE {column} = %s"  # noqa: S608 - a constant

    def write(client: Client) -> str:
        orders = SqlShim(client, "orders", regions=["eu"], layout=layout)
        with (
            closing(pymysql.connect(**address(store.url("eu")))) as connection,
            orders.tagged(connection) as branch_id,
            connection.cursor() as cursor,
        ):
            cursor.execute(f"INSERT INTO `{table}` VALUES ('k', %s)", [branch_id])  # noqa: S608
        return branch_id

    def find_row(bid: str) -> int:
        with pymysql.connect(**address(store.url("eu"))) as connection, connection.cursor() as rows:
            rows.execute(look_up, [bid])
            return int(rows.fetchone()[0])

    branch_id = await close_as_original(layout, "orders", write, find_row)
    assert "the branch that wrote it last" in caplog.text
    for own in (layout, Layout.DEFAULT):
        probe = mysql_probe([store.url("eu", "monitor")], layout=own, compat_table=table)
        assert await find(probe, [branch_id]) == {branch_id}
        await probe.close()


async def test_a_monitor_finds_the_rows_of_the_original_rendezvous(store: SqlStore) -> None:
    primary, replica = store.regions
    place: Any = {"endpoints": (store.url(replica, "monitor"),), "layout": Layout.COMPAT_MAIN}
    probe = MysqlProbeConfig(**place, table="blobs`100%").build()
    assert isinstance(probe, ListingProbe)
    writer = store.connect(primary)
    await writer.run(
        "CREATE TABLE `blobs``100%` (k varchar(10) PRIMARY KEY, b longblob,"
        " rv_bid varchar(255) NOT NULL, KEY (rv_bid))"
    )
    await writer.run("GRANT SELECT (rv_bid) ON `blobs``100%` TO monitor")
    await store.write("created", b"", None)
    await store.wait_visible(replica, "created")
    store.link.cut()
    await writer.run("INSERT INTO `blobs``100%` VALUES ('k', 'data', 'rv_eu_1:r')")
    await writer.close()
    assert not await find(probe, ["rv_eu_1:r"])
    store.link.heal()
    await wait_until_found(probe, ["rv_eu_1:r"])
    (warning,) = await probe.check()
    assert "the branch that wrote it last" in warning
    listed = [marker async for markers in probe.list_markers() for marker in markers]
    assert [(one.branch_id, one.written_at_s) for one in listed] == [("rv_eu_1:r", None)]
    await probe.close()

    probe = MysqlProbeConfig(**place).build()
    with pytest.raises(ProbeError, match="blobs-rendezvous"):
        await probe.check()
    await probe.close()
