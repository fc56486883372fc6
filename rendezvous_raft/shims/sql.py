"""Writes to PostgreSQL, MySQL or MariaDB together with a branch: one transaction, one marker.

| driver | `SqlShim` | `AsyncSqlShim` |
|---|---|---|
| psycopg 3 | `Connection` | `AsyncConnection` |
| psycopg2 | `connection` | |
| asyncpg | | `Connection`, also from a pool |
| PyMySQL, asyncmy | `Connection` | `Connection` |
| SQLAlchemy 2 | `Connection`, `Session` | `AsyncConnection`, `AsyncSession` |
| Django | `django.db.connection` | |

The marker is a row in the table `rendezvous_branches`. It commits together with the data, so a
replica shows both or neither (V9). `rendezvous monitor schema` creates the table.

Monitors of the original Rendezvous look for the branch in a column of the data, which only the
application can write. With one of their layouts, the shim creates branch ids in their format.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncGenerator, Generator, Sequence
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, contextmanager
from functools import partial
from typing import Any

from rendezvous_raft.base.sql_drivers import (
    MISSING_TABLE,
    MISSING_TABLES,
    ROLLED_BACK_BY_MYSQL,
    UNKNOWN_TO_POSTGRES,
    error_code,
    of_this_thread,
    packages_of,
    unwrapped,
)
from rendezvous_raft.client import AsyncClient, Client
from rendezvous_raft.context import entered_session
from rendezvous_raft.protocol.markers import COMPAT_OVERWRITE_WARNING, MARKER_TABLE, Layout
from rendezvous_raft.protocol.off_switch import is_disabled
from rendezvous_raft.shims.tracking import AsyncWriteTracker, WriteTracker

_INSERT = f"INSERT INTO {MARKER_TABLE} (branch_id) VALUES "  # noqa: S608 - a constant
# Writing a branch again has no effect (V10).
INSERT_INTO_POSTGRES = _INSERT + "({}) ON CONFLICT DO NOTHING"
INSERT_INTO_MYSQL = _INSERT + "({}) ON DUPLICATE KEY UPDATE branch_id = branch_id"

MYSQL_IN_TRANSACTION = 1
"""Bit of a connection's `server_status`."""

UNKNOWN = "The transaction may be committed. To repeat it, call tagged(connection, branch_id={!r})."

_log = logging.getLogger(__name__)


class SqlShim:
    """Runs transactions that write data, and tracks each one as a branch. Threads can share it.

    Args:
        rendezvous: The client that registers the branches.
        service: The name of the service, which readers wait for.
        regions: Regions that get the data, besides those of the service's monitors.
        tag: Name of the operation within the service.
        layout: With `compat-main` or `compat-words23`, monitors of the original Rendezvous can also
            find the writes, in MySQL and MariaDB. Store the branch id, which `tagged` yields, in
            the column `rv_bid` (`compat-main`) or `rdv_bid` of each row that you write.

    Example:
        ```python
        orders = SqlShim(rendezvous, "orders", regions=["eu", "us"])
        with rendezvous.request(), orders.tagged(connection):
            connection.execute("INSERT INTO orders (item) VALUES ('a book')")
        ```
    """

    def __init__(
        self,
        rendezvous: Client,
        service: str,
        *,
        regions: Sequence[str] = (),
        tag: str = "",
        layout: str = Layout.DEFAULT,
    ) -> None:
        self._tracker = WriteTracker(rendezvous, service, regions=regions, tag=tag, layout=layout)
        _warn_of(self._tracker)

    @contextmanager
    def tagged(self, connection: Any, *, branch_id: str | None = None) -> Generator[str]:
        """Runs the block in a transaction, adds the marker, and commits. Yields the branch id.

        It works with and without autocommit, except for psycopg2 and SQLAlchemy. If the driver has
        already begun a transaction, for example because of an earlier SELECT, that becomes part of
        it: everything is committed or rolled back together. Do not commit or roll back inside the
        block. With Django, it is an `atomic()` block, which may be within another one. Outside of a
        request, it is a transaction without a marker, and yields an empty id.

        | the block ends | then |
        |---|---|
        | normally | the transaction is committed, and monitors close the branch |
        | with an error, or the server refuses the COMMIT | it is rolled back, the branch closed |
        | the connection is lost during the COMMIT | the branch stays open: the data may exist |

        Args:
            connection: A connection or session, see the top of this module.
            branch_id: None: a new id. Give the same id to repeat a transaction that may be
                committed. The error of the first attempt names it. If the repetition fails too, for
                example because the data exists, the branch stays open until monitors find the data.

        Raises:
            TypeError: The connection belongs to no supported driver. Nothing was written.
            ValueError: The connection is in a transaction that only its owner may end: that of
                another `tagged` block, of `connection.transaction()` or after BEGIN. Or SQLAlchemy
                or psycopg2 commits each statement by itself. Nothing was written.
            RendezvousError: See `WriteTracker.track`.
        """
        transaction = SqlTransaction(connection)
        if transaction.is_django:
            from rendezvous_raft.shims.sql_django import tagged_atomic  # noqa: PLC0415 - optional

            connection = unwrapped(of_this_thread(connection))
            with tagged_atomic(self._tracker, transaction, connection, branch_id) as tracked_id:
                yield tracked_id
            return
        with transaction.reserve(), ExitStack() as branches:
            track = partial(self._tracker.track, transaction.is_rejected)
            tracked_id = ""
            if entered_session() is not None and not is_disabled():
                tracked_id = branches.enter_context(track(branch_id=branch_id))
                branches.enter_context(transaction.explain(tracked_id))
            owner = transaction.begin()
            try:
                yield tracked_id
                if tracked_id:
                    transaction.add_marker(tracked_id)
                # Each further database that a SQLAlchemy session has written gets its own branch.
                while transaction.unmarked:
                    transaction.add_marker(branches.enter_context(track()))
                transaction.is_committing = True
                owner.commit()
            except BaseException:
                with transaction.rolling_back():
                    owner.rollback()
                raise


class AsyncSqlShim:
    """Runs transactions from asyncio, and tracks each one as a branch. See `SqlShim`."""

    def __init__(
        self,
        rendezvous: AsyncClient,
        service: str,
        *,
        regions: Sequence[str] = (),
        tag: str = "",
        layout: str = Layout.DEFAULT,
    ) -> None:
        self._tracker = AsyncWriteTracker(
            rendezvous, service, regions=regions, tag=tag, layout=layout
        )
        _warn_of(self._tracker)

    @asynccontextmanager
    async def tagged(self, connection: Any, *, branch_id: str | None = None) -> AsyncGenerator[str]:
        """See `SqlShim.tagged`."""
        transaction = _AsyncTransaction(connection)
        with transaction.reserve():
            async with AsyncExitStack() as branches:
                track = partial(self._tracker.track, transaction.is_rejected)
                tracked_id = ""
                if entered_session() is not None and not is_disabled():
                    tracked_id = await branches.enter_async_context(track(branch_id=branch_id))
                    branches.enter_context(transaction.explain(tracked_id))
                owner = await transaction.begin()
                try:
                    yield tracked_id
                    if tracked_id:
                        await transaction.add_marker(tracked_id)
                    while transaction.unmarked:
                        await transaction.add_marker(await branches.enter_async_context(track()))
                    transaction.is_committing = True
                    await owner.commit()
                except BaseException:
                    with transaction.rolling_back():
                        await owner.rollback()
                    raise


class _AnyTransaction:
    """What the transactions of all drivers have in common."""

    drivers: tuple[str, ...] = ()
    foreign_method = ""
    """A method that only connections for the other shim have."""
    _reserved: set[int] = set()  # noqa: RUF012 - shared on purpose
    """Identities of the connections that are in a `tagged` block."""

    def __init__(self, connection: Any) -> None:
        connection = of_this_thread(connection)
        self._connection = connection
        self._listeners = ExitStack()
        self._writers: Any = None
        self._marked: list[Any] = []
        """The connections of SQLAlchemy that have a marker."""
        self.unmarked: list[Any] = []
        """The connections of SQLAlchemy that have written, but have no marker yet. Each database
        has its own replication delay, so each needs its own branch."""
        self.is_committing = False
        """Whether the COMMIT was sent. Any earlier error means that nothing was written."""
        self.is_committed = False
        """Whether the COMMIT took effect. The application's hooks after a commit may still fail."""
        connection = unwrapped(connection)  # a proxy has the methods of both kinds of drivers
        modules = packages_of(connection)
        self._driver = next((driver for driver in self.drivers if driver in modules), "")
        self.is_django = self._driver == "django"
        # Engines and pools have neither method.
        is_connection = hasattr(connection, "rollback") or hasattr(connection, "is_in_transaction")
        if not (self._driver and is_connection) or hasattr(connection, self.foreign_method):
            kind = f"{type(connection).__module__}.{type(connection).__qualname__}"
            raise TypeError(
                f"{kind} is not supported here: SqlShim needs a connection of psycopg, psycopg2,"
                " pymysql, sqlalchemy or django, AsyncSqlShim one of psycopg, asyncpg, asyncmy or"
                " sqlalchemy.asyncio"
            )

    @contextmanager
    def reserve(self) -> Generator[None]:
        """Refuses a second block on the same connection, whose end would commit the first."""
        key = id(unwrapped(self._connection))
        if key in self._reserved:
            raise ValueError("the connection is in another tagged() block; use another connection")
        self._reserved.add(key)
        try:
            yield
        finally:
            self._reserved.remove(key)
            self._listeners.close()

    @contextmanager
    def rolling_back(self) -> Generator[None]:
        """Only logs an error of the rollback, so that the application gets the original error."""
        if self.is_committing:
            # A connection of SQLAlchemy that has committed has no transaction any more. The error
            # then came from a later step, such as a hook or another database's COMMIT.
            self.is_committed = any(one.get_transaction() is None for one in self._marked)
        try:
            yield
        except Exception as error:  # noqa: BLE001 - drivers have no common class of errors
            _log.info("the server rolls back, because the connection is lost: %s", error)

    def is_rejected(self, error: BaseException) -> bool:
        """Tells whether the transaction has definitely not been committed."""
        if not self.is_committing:
            return True
        if self.is_committed:
            return False
        # The COMMIT itself has failed. PostgreSQL's error codes are texts, and MySQL's are numbers.
        code = error_code(error)
        if isinstance(code, str):
            return not code.startswith(UNKNOWN_TO_POSTGRES)
        return code in ROLLED_BACK_BY_MYSQL

    @contextmanager
    def explain(self, branch_id: str) -> Generator[None]:
        """Adds notes to an error that say what to do next."""
        try:
            yield
        except Exception as error:
            if error_code(error) in MISSING_TABLES and MARKER_TABLE in str(error):
                error.add_note(MISSING_TABLE)
            if not (self.is_committed or self.is_rejected(error)):
                error.add_note(UNKNOWN.format(branch_id))
            raise

    def _watch_sqlalchemy(self, target: Any) -> None:
        from rendezvous_raft.shims.sql_sessions import Writers  # noqa: PLC0415 - optional

        self._writers = Writers(target, self._listeners)

    def _mark_sqlalchemy(self, target: Any, branch_id: str) -> None:
        """Inserts a marker on the next connection that has written."""
        from sqlalchemy import text  # noqa: PLC0415 - the application has it

        if self._writers is None:
            self._watch_sqlalchemy(target)
        connection, *self.unmarked = self.unmarked or self._writers.find()
        is_postgres = connection.dialect.name == "postgresql"
        insert = INSERT_INTO_POSTGRES if is_postgres else INSERT_INTO_MYSQL
        connection.execute(text(insert.format(":branch_id")), {"branch_id": branch_id})
        self._marked.append(connection)

    def _must_begin(self) -> bool:
        """Returns whether the connection is not in a transaction yet.

        Raises:
            ValueError: The connection is in a transaction that only the application may end.
        """
        connection = self._connection
        is_idle: bool
        match self._driver:
            case "psycopg" | "psycopg2":
                is_idle = connection.info.transaction_status == 0  # libpq's PQTRANS_IDLE
                # commit() refuses to end a `with connection.transaction()`.
                may_end = not (connection.autocommit or getattr(connection, "_num_transactions", 0))
            case "asyncpg":
                is_idle, may_end = not connection.is_in_transaction(), False
            case _:
                is_idle, may_end = not connection.server_status & MYSQL_IN_TRANSACTION, True
        if not (is_idle or may_end):
            raise ValueError(
                "end the transaction of this connection first: tagged() begins its own"
            )
        return is_idle


class SqlTransaction(_AnyTransaction):
    """A transaction of a synchronous driver."""

    drivers = ("psycopg", "psycopg2", "pymysql", "sqlalchemy", "django")
    foreign_method = "__aenter__"

    def begin(self) -> Any:
        """Makes sure that the connection is in a transaction.

        Returns:
            The object whose methods `commit` and `rollback` end the transaction.
        """
        if self._driver == "sqlalchemy":
            self._watch_sqlalchemy(self._connection)
        elif self._driver == "psycopg2" and self._connection.autocommit:
            raise ValueError("set autocommit = False: in this mode, psycopg2 cannot commit")
        elif self._must_begin():
            if self._driver.startswith("psycopg"):
                self._execute(_first_statement(self._connection))
            else:
                self._connection.begin()
        return self._connection

    def add_marker(self, branch_id: str) -> None:
        """Inserts the row that monitors look for."""
        if self._driver == "sqlalchemy":
            self._mark_sqlalchemy(self._connection, branch_id)
            return
        vendor = getattr(self._connection, "vendor", self._driver)  # Django
        is_postgres = vendor == "postgresql" or vendor.startswith("psycopg")
        insert = INSERT_INTO_POSTGRES if is_postgres else INSERT_INTO_MYSQL
        self._execute(insert.format("%s"), (branch_id,))

    def _execute(self, statement: str, values: Sequence[str] = ()) -> None:
        with self._connection.cursor() as cursor:
            cursor.execute(statement, values)


class _AsyncTransaction(_AnyTransaction):
    """A transaction of a driver for asyncio."""

    drivers = ("psycopg", "asyncpg", "asyncmy", "sqlalchemy")
    foreign_method = "__enter__"

    async def begin(self) -> Any:
        """See `SqlTransaction.begin`."""
        if self._driver == "sqlalchemy":
            await self._connection.run_sync(self._watch_sqlalchemy)
        elif self._must_begin():
            if self._driver == "asyncpg":
                transaction = self._connection.transaction()
                await transaction.start()
                return transaction
            if self._driver == "psycopg":
                await self._connection.execute(_first_statement(self._connection))
            else:
                await self._connection.begin()
        return self._connection

    async def add_marker(self, branch_id: str) -> None:
        """See `SqlTransaction.add_marker`."""
        match self._driver:
            case "sqlalchemy":
                await self._connection.run_sync(self._mark_sqlalchemy, branch_id)
            case "asyncpg":
                await self._connection.execute(INSERT_INTO_POSTGRES.format("$1"), branch_id)
            case "psycopg":
                await self._connection.execute(INSERT_INTO_POSTGRES.format("%s"), (branch_id,))
            case _:
                async with self._connection.cursor() as cursor:
                    await cursor.execute(INSERT_INTO_MYSQL.format("%s"), (branch_id,))


def _warn_of(tracker: WriteTracker | AsyncWriteTracker) -> None:
    """Logs what monitors cannot see if the shim has a layout of the original."""
    if tracker.layout.is_compat:
        _log.warning("%s: %s", tracker.service, COMPAT_OVERWRITE_WARNING)


def _first_statement(connection: Any) -> str:
    """Returns a statement after which a connection of psycopg is in a transaction.

    Otherwise, the first `connection.transaction()` in the block would commit, instead of setting a
    savepoint.
    """
    return "BEGIN" if connection.autocommit else "SELECT 1"
