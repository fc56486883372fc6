"""PostgreSQL: the markers, the probe and the shims, against real servers."""

from __future__ import annotations

import os
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, closing
from threading import Barrier
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch
from urllib.parse import urlsplit

import asyncpg
import django.db
import psycopg
import psycopg2
import pytest
import pytest_asyncio
from contract import FeedContract, MarkerContract, run_store
from django.conf import settings
from django.db.backends.base.base import BaseDatabaseWrapper
from instrumented_sql import InstrumentationContract
from sql_servers import SqlProbeContract, add_marker, answers_of_feed, empty, until_reported
from sqlalchemy import create_engine, event, text
from sqlalchemy.exc import IntegrityError
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import (
    DeclarativeBase,
    Mapped,
    Session,
    mapped_column,
    scoped_session,
    sessionmaker,
)
from support.ordinary_stores import PostgresStore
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

from rendezvous_raft.lab.stores.sql import SqlStore
from rendezvous_raft.monitor.probes.postgres import postgres_probe
from rendezvous_raft.shims.sql import SqlShim
from rendezvous_raft.testing import TestServer

pytestmark = [
    pytest.mark.slow,
    pytest.mark.asyncio(loop_scope="module"),
    pytest.mark.timeout(180),  # the first test starts the servers, which alone may take a minute
]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def servers(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[SqlStore]:
    directory = tmp_path_factory.mktemp("store")
    async for store in run_store(PostgresStore(directory, one_way_s=0.02)):
        yield store


@pytest_asyncio.fixture(loop_scope="module")
async def store(servers: SqlStore) -> SqlStore:
    return await empty(servers)


class TestMarkers(FeedContract, MarkerContract):
    pass


class TestProbe(SqlProbeContract):
    probe_of = staticmethod(postgres_probe)
    create_unsafe_table = "CREATE UNLOGGED TABLE unsafe (id int)"
    make_unsafe = "ALTER TABLE rendezvous_branches SET UNLOGGED"
    show_limit = "SELECT setting FROM pg_settings WHERE name = 'statement_timeout'"

    async def test_a_quiet_standby_waits_for_commits_and_misses_none(self, store, monkeypatch):
        monkeypatch.setattr("rendezvous_raft.monitor.probes.postgres.WAIT_STEPS", 10**9)
        first, second, third, standby = servers = [*map(store.connect, ("eu", "eu", "eu", "us"))]
        sleeping = "SELECT FROM pg_stat_activity WHERE wait_event = 'PgSleep'"
        async with answers_of_feed(store, monkeypatch) as answers:
            await until(lambda: standby.run(sleeping), timeout_s=None)
            for name, server in ("first", first), ("second", second):
                await server.run("BEGIN")
                await add_marker(server, name)
            await add_marker(third, "third")
            await until_reported(answers, "third")
            # This commit changes neither end of the standby's snapshot.
            await second.run("COMMIT")
            await until_reported(answers, "second")
            await first.run("COMMIT")
            await until_reported(answers, "first")
            await until(lambda: standby.run(sleeping), timeout_s=None)
            await add_marker(first, "during a wait")
            await until_reported(answers, "during a wait")
            await until(lambda: standby.run(sleeping), timeout_s=None)
            await standby.run(sleeping.replace("SELECT", "SELECT pg_terminate_backend(pid)"))
            await add_marker(first, "reconnected")
            await until_reported(answers, "reconnected")
        for server in servers:
            await server.close()

    async def test_a_feed_works_without_plpgsql(self, store, monkeypatch):
        server = store.connect("eu")
        await server.run("REVOKE USAGE ON LANGUAGE plpgsql FROM PUBLIC")
        try:
            await store.write("revoked", b"", None)
            await store.wait_visible("us", "revoked")
            async with answers_of_feed(store, monkeypatch) as answers:
                for name in "first", "second":
                    await add_marker(server, name)
                    await until_reported(answers, name)
        finally:
            await server.run("GRANT USAGE ON LANGUAGE plpgsql TO PUBLIC")
            await server.close()


@asynccontextmanager
async def open_psycopg_async(url: str) -> AsyncGenerator[Any]:
    async with await psycopg.AsyncConnection.connect(url) as connection:
        yield connection


@asynccontextmanager
async def open_psycopg2(url: str) -> AsyncGenerator[Any]:
    with closing(psycopg2.connect(url)) as connection:
        yield connection


@asynccontextmanager
async def open_asyncpg(url: str) -> AsyncGenerator[Any]:
    connection = await asyncpg.connect(url)
    yield connection
    await connection.close()


@asynccontextmanager
async def open_pool(url: str) -> AsyncGenerator[Any]:
    async with asyncpg.create_pool(url, min_size=1) as pool, pool.acquire() as connection:
        yield connection


@asynccontextmanager
async def open_django(url: str) -> AsyncGenerator[Any]:
    if not settings.configured:
        databases = {"default": {"ENGINE": "django.db.backends.postgresql"}}
        settings.configure(DATABASES=databases, LOGGING_CONFIG=None)
        django.setup()
    parts = urlsplit(url)
    address = {"HOST": parts.hostname, "PORT": parts.port, "USER": "app", "NAME": "postgres"}
    django.db.connection.settings_dict.update(address)
    with patch.dict(os.environ, DJANGO_ALLOW_ASYNC_UNSAFE="1"):  # only the test is asynchronous
        try:
            yield django.db.connection
        finally:
            django.db.connection.close()


PSYCOPG = Driver(lambda url: as_async(psycopg.connect(url)))
ASYNCPG = Driver(open_asyncpg, is_async=True, begins_by_itself=False)
DJANGO = Driver(open_django, begins_by_itself=False)
PSYCOPG2 = Driver(open_psycopg2)
SQLALCHEMY_2_0 = Driver(sqlalchemy("postgresql+psycopg2"))  # its default
DRIVERS = {
    "psycopg": PSYCOPG,
    "psycopg autocommit": Driver(
        lambda url: as_async(psycopg.connect(url, autocommit=True)), begins_by_itself=False
    ),
    "psycopg2": PSYCOPG2,
    "psycopg async": Driver(open_psycopg_async, is_async=True),
    "asyncpg": ASYNCPG,
    "django": DJANGO,
    "asyncpg pool": Driver(open_pool, is_async=True, begins_by_itself=False),
    "sqlalchemy": Driver(sqlalchemy("postgresql+psycopg")),
    "sqlalchemy psycopg2": SQLALCHEMY_2_0,
    "sqlalchemy session": Driver(sqlalchemy("postgresql+psycopg", Session)),
    "sqlalchemy async": Driver(sqlalchemy_async("postgresql+asyncpg"), is_async=True),
    "sqlalchemy async session": Driver(
        sqlalchemy_async("postgresql+asyncpg", AsyncSession), is_async=True
    ),
}


class TestTransactions(TransactionContract):
    @pytest.fixture(params=DRIVERS)
    def driver(self, request: pytest.FixtureRequest) -> Driver:
        return DRIVERS[request.param]


class TestInstrumentation(InstrumentationContract):
    driver = "postgresql+psycopg"
    async_driver = "postgresql+asyncpg"


@pytest.mark.parametrize(
    "driver", [PSYCOPG, PSYCOPG2, SQLALCHEMY_2_0], ids=["psycopg", "psycopg2", "sqlalchemy"]
)
async def test_nobody_waits_for_a_transaction_whose_commit_is_refused(
    driver: Driver, store: SqlStore, rendezvous_server: TestServer
) -> None:
    await run(store, "CREATE TABLE IF NOT EXISTS u (n int UNIQUE DEFERRABLE INITIALLY DEFERRED)")
    async with driver.open(store.url("eu")) as connection:
        with rendezvous_server.client("eu").request():
            with pytest.raises(Exception, match="duplicate key"):
                async with driver.tagged(rendezvous_server, connection):
                    await driver.execute(connection, "INSERT INTO u VALUES (1), (1)")
            assert not await markers(store)
            assert not rendezvous_server.open_branches("orders")


END_AT_COMMIT = """
CREATE TABLE IF NOT EXISTS fatal (n int);
CREATE OR REPLACE FUNCTION die() RETURNS trigger LANGUAGE plpgsql AS $$
  BEGIN PERFORM pg_terminate_backend(pg_backend_pid()); RETURN NULL; END $$;
DROP TRIGGER IF EXISTS die ON fatal;
CREATE CONSTRAINT TRIGGER die AFTER INSERT ON fatal
  DEFERRABLE INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION die();
"""


@pytest.mark.parametrize(
    "driver", [PSYCOPG, PSYCOPG2, ASYNCPG], ids=["psycopg", "psycopg2", "asyncpg"]
)
async def test_a_branch_stays_open_if_the_connection_is_lost_during_the_commit(
    driver: Driver, store: SqlStore, rendezvous_server: TestServer
) -> None:
    with psycopg.connect(store.admin_url("eu"), autocommit=True) as connection:
        connection.execute(END_AT_COMMIT)
    with rendezvous_server.client("eu").request(), pytest.raises(Exception) as caught:
        async with (
            driver.open(store.url("eu")) as connection,
            driver.tagged(rendezvous_server, connection) as branch_id,
        ):
            await driver.execute(connection, "INSERT INTO fatal VALUES (1)")
    assert rendezvous_server.open_branches("orders", "eu") == [branch_id]
    assert branch_id in caught.value.__notes__[0]


@pytest.mark.parametrize("driver", [PSYCOPG, ASYNCPG], ids=["psycopg", "asyncpg"])
async def test_a_transaction_of_the_application_is_refused(
    driver: Driver, store: SqlStore, rendezvous_server: TestServer
) -> None:
    async with driver.open(store.url("eu")) as connection:
        transaction = connection.transaction()
        with rendezvous_server.client("eu").request():
            async with transaction if driver.is_async else as_async(transaction):
                await driver.execute(connection, insert(1))
                with pytest.raises(ValueError, match="end the transaction"):
                    async with driver.tagged(rendezvous_server, connection):
                        pytest.fail("the block must not run")
    assert await store.read("eu", "p1")
    assert not rendezvous_server.open_branches("orders")


async def test_objects_are_written_before_the_commit(
    store: SqlStore, rendezvous_server: TestServer
) -> None:
    class Base(DeclarativeBase):
        pass

    class Post(Base):
        __tablename__ = "posts"
        id: Mapped[str] = mapped_column(primary_key=True)
        body: Mapped[bytes]

    engine = create_engine(store.url("eu").replace("postgresql", "postgresql+psycopg"))
    client = rendezvous_server.client("eu")
    shim = SqlShim(client, "orders", regions=["eu"])
    with client.request():
        with Session(engine) as session, shim.tagged(session) as branch_id:
            session.add(Post(id="p1", body=b"data"))
        assert await markers(store) == {branch_id}
        with pytest.raises(IntegrityError), Session(engine) as session, shim.tagged(session):
            session.add(Post(id="p1", body=b"other"))
        # Frameworks often begin the transaction of a session and commit at the end.
        with Session(engine) as session, session.begin(), shim.tagged(session) as second:
            session.add(Post(id="p2", body=b"data"))
        assert await markers(store) == {branch_id, second}
        assert sorted(rendezvous_server.open_branches("orders")) == sorted([branch_id, second])
    engine.dispose()


async def test_autocommit_of_psycopg2_is_refused(
    store: SqlStore, rendezvous_server: TestServer
) -> None:
    async with PSYCOPG2.open(store.url("eu")) as connection:
        connection.autocommit = True
        refused = pytest.raises(ValueError, match="autocommit = False")
        with rendezvous_server.client("eu").request(), refused:
            async with PSYCOPG2.tagged(rendezvous_server, connection):
                pytest.fail("the block must not run")
    assert not rendezvous_server.open_branches("orders")


async def test_autocommit_of_sqlalchemy_is_refused(
    store: SqlStore, rendezvous_server: TestServer
) -> None:
    url = store.url("eu").replace("postgresql", "postgresql+psycopg")
    engine = create_engine(url, isolation_level="AUTOCOMMIT")
    client = rendezvous_server.client("eu")
    with (
        engine.connect() as connection,
        client.request(),
        pytest.raises(ValueError, match="AUTOCOMMIT"),
        SqlShim(client, "orders", regions=["eu"]).tagged(connection),
    ):
        pytest.fail("the block must not run")
    engine.dispose()


async def test_tagged_works_and_warns_once_if_django_renames_its_commit(
    store, rendezvous_server, monkeypatch, caplog
):
    async with DJANGO.open(store.url("eu")) as connection:
        monkeypatch.delattr(BaseDatabaseWrapper, "_commit")
        monkeypatch.setattr(BaseDatabaseWrapper, "commit", lambda self: self.connection.commit())
        branch_ids = set()
        for number in (1, 2):
            with rendezvous_server.client("eu").request():
                async with DJANGO.tagged(rendezvous_server, connection) as branch_id:
                    await DJANGO.execute(connection, insert(number))
            branch_ids.add(branch_id)
    assert await markers(store) == set(rendezvous_server.open_branches("orders")) == branch_ids
    assert caplog.text.count("This version of Django") == 1


async def test_tagged_works_and_warns_once_if_sqlalchemy_hides_its_connections(
    store, rendezvous_server, caplog
):
    class Changed(Session):
        def get_transaction(self):
            """Stands in for a release whose transaction has no `_connections`."""
            return super().get_transaction() and SimpleNamespace()

    engine = create_engine(store.url("eu").replace("postgresql", "postgresql+psycopg"))
    client, branch_ids = rendezvous_server.client("eu"), set()
    shim = SqlShim(client, "orders", regions=["eu"])
    for number in (1, 2):
        with client.request(), Changed(engine) as session, session.begin():
            session.connection().exec_driver_sql(insert(number))
            with shim.tagged(session) as branch_id:
                branch_ids.add(branch_id)
    engine.dispose()
    assert await markers(store) == branch_ids
    assert caplog.text.count("This version of SQLAlchemy") == 1


async def test_a_tagged_block_of_django_is_an_atomic_block(
    store: SqlStore, rendezvous_server: TestServer
) -> None:
    async with DJANGO.open(store.url("eu")) as connection:
        with rendezvous_server.client("eu").request():
            with django.db.transaction.atomic():
                async with DJANGO.tagged(rendezvous_server, connection):
                    await DJANGO.execute(connection, insert(1))
                assert rendezvous_server.open_branches("orders")
                django.db.transaction.set_rollback(True)
            async with DJANGO.tagged(rendezvous_server, connection):
                await DJANGO.execute(connection, insert(1))
                django.db.transaction.set_rollback(True)
            with pytest.raises(django.db.IntegrityError):  # noqa: PT012
                async with DJANGO.tagged(rendezvous_server, connection):
                    await DJANGO.execute(connection, insert(1))
                    await DJANGO.execute(connection, insert(1))
            with django.db.transaction.atomic():  # as with ATOMIC_REQUESTS
                async with DJANGO.tagged(rendezvous_server, connection) as branch_id:
                    await DJANGO.execute(connection, insert(1))
    assert await markers(store) == {branch_id}
    assert rendezvous_server.open_branches("orders") == [branch_id]


def call_after_commit(connection: Any, function: Callable[[], None]) -> None:
    """Lets Django or SQLAlchemy call a function when the transaction is committed."""
    if isinstance(connection, AsyncSession):
        connection = connection.sync_session
    if isinstance(connection, Session):
        event.listen(connection, "after_commit", lambda _: function())
    else:
        django.db.transaction.on_commit(function)


@pytest.mark.parametrize("driver", ["django", "sqlalchemy session", "sqlalchemy async session"])
async def test_an_error_after_the_commit_does_not_close_the_branch(
    driver: str, store: SqlStore, rendezvous_server: TestServer
) -> None:
    def fail() -> None:
        with psycopg.connect(store.url("eu")) as other:
            other.execute(insert(1))

    async with DRIVERS[driver].open(store.url("eu")) as connection:
        request = rendezvous_server.client("eu").request()
        with request, pytest.raises(psycopg.errors.UniqueViolation) as caught:  # noqa: PT012
            async with DRIVERS[driver].tagged(rendezvous_server, connection) as branch_id:
                await DRIVERS[driver].execute(connection, insert(1))
                call_after_commit(connection, fail)
    assert await markers(store) == {branch_id}
    assert rendezvous_server.open_branches("orders", "eu") == [branch_id]
    assert not hasattr(caught.value, "__notes__")  # a repetition would write it twice


async def test_threads_can_share_a_scoped_session(
    store: SqlStore, rendezvous_server: TestServer
) -> None:
    engine = create_engine(store.url("eu").replace("postgresql", "postgresql+psycopg"))
    session = scoped_session(sessionmaker(engine))
    client = rendezvous_server.client("eu")
    shim = SqlShim(client, "orders", regions=["eu"])
    together = Barrier(2)

    def write(number: int) -> str:
        with client.request(), shim.tagged(session) as branch_id:
            session.execute(text(insert(number)))
            together.wait()
        session.remove()
        return branch_id

    with ThreadPoolExecutor(2) as threads:
        written = set(threads.map(write, range(2)))
    assert await markers(store) == written
    engine.dispose()


async def test_a_missing_table_is_explained(store: SqlStore, rendezvous_server: TestServer) -> None:
    async with PSYCOPG.open(store.url("eu")) as connection:
        connection.execute("SET search_path TO pg_temp")
        with rendezvous_server.client("eu").request():
            with pytest.raises(psycopg.errors.UndefinedTable) as caught:
                async with PSYCOPG.tagged(rendezvous_server, connection):
                    pass
            assert "rendezvous monitor schema" in caught.value.__notes__[0]
            assert not rendezvous_server.open_branches("orders")
