"""What a tagged transaction must do with every driver of a SQL database.

A subclass has the fixtures `store` and `driver`: a running datastore, and how to use a driver.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable
from contextlib import AbstractAsyncContextManager, AbstractContextManager, asynccontextmanager
from dataclasses import dataclass
from typing import Any

import pytest
from sqlalchemy import Connection, create_engine, text
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from rendezvous_raft.lab.stores.sql import SqlStore
from rendezvous_raft.monitor.probes.sql import SqlServer
from rendezvous_raft.protocol.horizon import NOTE
from rendezvous_raft.shims.sql import AsyncSqlShim, SqlShim
from rendezvous_raft.testing import TestServer

Open = Callable[[str], AbstractAsyncContextManager[Any]]


@dataclass(frozen=True)
class Driver:
    """One way to connect to a database."""

    open: Open
    """Opens a connection to a URL."""
    is_async: bool = False
    begins_by_itself: bool = True
    """Whether a SELECT leaves the connection in a transaction."""

    def tagged(self, server: TestServer, connection: Any) -> AbstractAsyncContextManager[str]:
        """Begins a tagged block."""
        if self.is_async:
            shim = AsyncSqlShim(server.async_client("eu"), "orders", regions=["eu", "us"])
            return shim.tagged(connection)
        return as_async(SqlShim(server.client("eu"), "orders", regions=["eu"]).tagged(connection))

    async def execute(self, connection: Any, statement: str) -> None:
        """Executes a statement as an application does."""
        module = type(connection).__module__
        if module.startswith("sqlalchemy"):
            result = connection.execute(text(statement))
        elif any(name in module for name in ("mysql", "asyncmy", "django", "psycopg2")):
            result = connection.cursor().execute(statement)
        else:
            result = connection.execute(statement)
        if self.is_async:
            await result


@asynccontextmanager
async def as_async(manager: AbstractContextManager[Any]) -> AsyncGenerator[Any]:
    """Makes an asynchronous context manager of a synchronous one."""
    with manager as value:
        yield value


def sqlalchemy(scheme: str, kind: type[Connection | Session] = Connection) -> Open:
    """Connects with an engine."""

    @asynccontextmanager
    async def open_(url: str) -> AsyncGenerator[Any]:
        engine = create_engine(scheme + url[url.index(":") :])
        with kind(engine) as connection:
            yield connection
        engine.dispose()

    return open_


def sqlalchemy_async(
    scheme: str, kind: type[AsyncConnection | AsyncSession] = AsyncConnection
) -> Open:
    """Connects with an engine for asyncio."""

    @asynccontextmanager
    async def open_(url: str) -> AsyncGenerator[Any]:
        engine = create_async_engine(scheme + url[url.index(":") :])
        async with kind(engine) as connection:
            yield connection
        await engine.dispose()

    return open_


class TransactionContract:
    """The tests that all drivers share."""

    async def test_the_data_and_its_marker_are_committed_together(
        self, store: SqlStore, driver: Driver, rendezvous_server: TestServer
    ) -> None:
        async with driver.open(store.url("eu")) as connection:
            with rendezvous_server.client("eu").request():
                for number in range(2):
                    async with driver.tagged(rendezvous_server, connection) as branch_id:
                        await driver.execute(connection, insert(number))
                        assert not await markers(store)
                    assert await markers(store) == {branch_id}
                    assert await store.read("eu", f"p{number}") == b"data"
                    assert branch_id in rendezvous_server.open_branches("orders", "eu")
                    await remove_markers(store)

    @pytest.mark.usefixtures("turned_off")
    async def test_only_the_data_is_committed_while_rendezvous_is_off(
        self, store: SqlStore, driver: Driver, rendezvous_server: TestServer
    ) -> None:
        async with driver.open(store.url("eu")) as connection:
            with rendezvous_server.client("eu").request():
                async with driver.tagged(rendezvous_server, connection):
                    await driver.execute(connection, insert(1))
        assert await store.read("eu", "p1") == b"data"
        assert not await markers(store)

    async def test_an_error_undoes_everything_and_closes_the_branch(
        self, store: SqlStore, driver: Driver, rendezvous_server: TestServer
    ) -> None:
        async with driver.open(store.url("eu")) as connection:
            with rendezvous_server.client("eu").request():
                with pytest.raises(KeyError):  # noqa: PT012
                    async with driver.tagged(rendezvous_server, connection):
                        await driver.execute(connection, insert(1))
                        raise KeyError
                with pytest.raises(Exception, match="nothing"):  # noqa: PT012
                    async with driver.tagged(rendezvous_server, connection):
                        await driver.execute(connection, insert(2))
                        await driver.execute(connection, "SELECT 1 FROM nothing")
                assert not await markers(store)
                assert not rendezvous_server.open_branches("orders")
                async with driver.tagged(rendezvous_server, connection) as branch_id:
                    await driver.execute(connection, insert(3))
                assert await markers(store) == {branch_id}
        assert not await store.read("eu", "p1")
        assert not await store.read("eu", "p2")

    async def test_a_transaction_that_the_driver_has_begun_is_part_of_it(
        self, store: SqlStore, driver: Driver, rendezvous_server: TestServer
    ) -> None:
        async with driver.open(store.url("eu")) as connection:
            with rendezvous_server.client("eu").request():
                await driver.execute(connection, insert(1))
                assert bool(await store.read("eu", "p1")) is not driver.begins_by_itself
                async with driver.tagged(rendezvous_server, connection) as branch_id:
                    await driver.execute(connection, insert(2))
        assert await markers(store) == {branch_id}
        assert await store.read("eu", "p1")
        assert await store.read("eu", "p2")

    async def test_a_cancelled_transaction_is_undone(
        self, store: SqlStore, driver: Driver, rendezvous_server: TestServer
    ) -> None:
        if not driver.is_async:
            pytest.skip("only tasks can be cancelled")
        async with driver.open(store.url("eu")) as connection:
            rendezvous_request = rendezvous_server.client("eu").request()
            with rendezvous_request, pytest.raises(TimeoutError):  # noqa: PT012
                async with (
                    asyncio.timeout(None) as limit,
                    driver.tagged(rendezvous_server, connection),
                ):
                    await driver.execute(connection, insert(1))
                    limit.reschedule(0)
                    await asyncio.Event().wait()
            while rendezvous_server.open_branches("orders"):
                await asyncio.sleep(0)
        assert not await markers(store)
        assert not await store.read("eu", "p1")

    async def test_outside_of_a_request_it_is_a_plain_transaction(
        self, store: SqlStore, driver: Driver, rendezvous_server: TestServer
    ) -> None:
        async with (
            driver.open(store.url("eu")) as connection,
            driver.tagged(rendezvous_server, connection),
        ):
            await driver.execute(connection, insert(1))
        assert await store.read("eu", "p1")
        assert not await markers(store)

    async def test_blocks_cannot_be_nested(
        self, store: SqlStore, driver: Driver, rendezvous_server: TestServer
    ) -> None:
        async with driver.open(store.url("eu")) as connection:
            with rendezvous_server.client("eu").request():
                async with driver.tagged(rendezvous_server, connection) as branch_id:
                    with pytest.raises(ValueError, match="another connection"):
                        async with driver.tagged(rendezvous_server, connection):
                            pytest.fail("the block must not run")
                    await driver.execute(connection, insert(1))
                assert await markers(store) == {branch_id}
                assert rendezvous_server.open_branches("orders", "eu") == [branch_id]


def insert(number: int) -> str:
    """Returns a statement that inserts a post."""
    return f"INSERT INTO posts VALUES ('p{number}', 'data')"  # noqa: S608 - a number


async def run(store: SqlStore, statement: str) -> list[tuple[Any, ...]]:
    """Executes a statement on the primary, with a connection that the tested driver never saw."""
    server: SqlServer = store.connect("eu")
    try:
        return await server.run(statement)
    finally:
        await server.close()


async def markers(store: SqlStore) -> set[str]:
    """Returns the branches whose markers are committed."""
    rows = await run(store, "SELECT branch_id FROM rendezvous_branches")
    return {row[0] for row in rows if not row[0].startswith(NOTE)}


async def remove_markers(store: SqlStore) -> None:
    """Deletes all markers."""
    await run(store, "DELETE FROM rendezvous_branches")
