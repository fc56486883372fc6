"""Hooks psycopg 3, sync and async, so that its writes get markers and its reads wait for them.

The instrumentor (`owner`) installs the hooks once the application has imported the driver. For each
hooked method, a small function such as `_query` or `_end` returns a `_Plan` of what the method will
send. `_call` or `_call_async` then runs the method within a `Call`, which waits before a read and
adds the marker to a write.

A `Link` gives all drivers one interface. Rendezvous uses it to send its own *internal statements*,
such as the INSERT of a marker, and to open *primary connections*, on which reads run while their
replica lags.

The statements of a pipeline fail together, so no internal statement may join them. Markers wait
until the application synchronizes the pipeline. Marker checks run only before the first statement
of a pipeline, and before the first one after each synchronization.
"""
# ruff: noqa: SLF001 - the library has no public way to do this

from __future__ import annotations

import logging
from collections.abc import AsyncGenerator, Generator, Hashable, Iterable
from contextlib import aclosing, asynccontextmanager, contextmanager, nullcontext, suppress
from copy import copy
from dataclasses import dataclass
from functools import partial
from itertools import repeat
from typing import Any
from weakref import WeakKeyDictionary

import psycopg
from psycopg import conninfo, errors, generators, pq, sql

from rendezvous_raft.base.sql_drivers import unwrapped
from rendezvous_raft.context import current_session
from rendezvous_raft.instrument.encryption import Encryption
from rendezvous_raft.instrument.patching.patcher import Hook, takes_any_call
from rendezvous_raft.instrument.sql.adapters import psycopg_results
from rendezvous_raft.instrument.sql.adapters.libpq import LIBPQ_STATUS, LibpqLink
from rendezvous_raft.instrument.sql.call import Call
from rendezvous_raft.instrument.sql.connection import tls_options
from rendezvous_raft.instrument.sql.connection.driver_interface import (
    Address,
    Clone,
    Link,
    Status,
    as_text,
    redirected,
)
from rendezvous_raft.instrument.sql.fallback.cursor import may_fall_back_by_name
from rendezvous_raft.instrument.sql.fallback.read import Send
from rendezvous_raft.instrument.sql.instrumentors import SqlInstrumentor
from rendezvous_raft.instrument.sql.language import statements
from rendezvous_raft.instrument.sql.language.catalog import Rows
from rendezvous_raft.instrument.sql.language.statements import Statement
from rendezvous_raft.instrument.sql.pool.refused_logins import log_in, named_in
from rendezvous_raft.tracking.sync_async import resolved, run_now

_IDLE = int(pq.TransactionStatus.IDLE)
_ENDS_WITH_SYNC = "_rendezvous_ends_with_sync"
"""An attribute that says whether a pipeline's last result was that of a synchronization. A fetch
empties the pipeline too, but leaves its implicit transaction open."""

_notices: WeakKeyDictionary[Any, list[errors.Diagnostic]] = WeakKeyDictionary()
"""What each primary connection has received in its last read, which may still fail."""


class PsycopgLink(LibpqLink):
    """Wraps a `Connection` or an `AsyncConnection` of psycopg."""

    is_synchronized = False
    """Whether the call has emptied the pipeline."""
    _parameters: Any = None
    """libpq's parameters, once `cloner` or `encryption` has fetched them, which is slow."""

    def __init__(self, connection: Any) -> None:
        self.connection = connection
        self.is_async = isinstance(connection, psycopg.AsyncConnection)

    def status(self) -> Status:
        """Returns libpq's status. A pipeline is busy, except directly after a synchronization."""
        status: Status = LIBPQ_STATUS[self.connection.pgconn.transaction_status]
        pipeline = self.connection._pipeline
        if not (pipeline and pipeline.level) or status is Status.LOST:
            return status
        is_before_first = self.is_preparing and getattr(pipeline, _ENDS_WITH_SYNC, True)
        is_free = not pipeline.result_queue and (self.is_synchronized or is_before_first)
        return status if is_free else Status.BUSY

    def has_pipeline(self) -> bool:
        """Returns whether the application is within `connection.pipeline()`."""
        pipeline = self.connection._pipeline
        return bool(pipeline and pipeline.level)

    def has_autocommit(self) -> bool:
        """Returns the connection's `autocommit` attribute."""
        return bool(self.connection.autocommit)

    def fileno(self) -> int:
        """Returns the descriptor of libpq's socket."""
        return int(self.connection.pgconn.socket)

    def isolation(self) -> str:
        """Returns the connection's `isolation_level`, if the driver sends the BEGIN itself."""
        level = self.connection.isolation_level
        applies = self.connection._num_transactions or not self.has_autocommit()
        return level.name if level and applies else ""

    async def run(self, text: str, *, is_name: bool = False) -> Rows:
        """Runs an internal statement directly on libpq, so that the driver sends no BEGIN."""
        if self.is_async:
            async with self.connection.lock:
                return list(await self.connection.wait(self._exchange(text, is_name=is_name)))
        with self.connection.lock:
            return list(self.connection.wait(self._exchange(text, is_name=is_name)))

    async def run_prepared(self, name: str) -> Rows:
        """Sends only the name. Parsing an EXECUTE would cost the server more than a small query."""
        return await self.run(name, is_name=True)

    async def begin(self) -> None:
        """Sends the BEGIN that the driver would send, with its isolation level and access mode."""
        await self.run(self.connection._get_tx_start_command().decode())

    def cloner(self) -> Clone:
        """Returns a function that connects with libpq's parameters of this connection."""
        pgconn = self.connection.pgconn
        kind: Any = psycopg.AsyncConnection if self.is_async else psycopg.Connection
        given = self._parameters = self._parameters or pgconn.info
        password = pgconn.password
        encoding = self.connection.info.parameter_status("client_encoding")

        @asynccontextmanager
        async def clone(address: Address | None) -> AsyncGenerator[Link]:
            chosen = (one for one in given if one.val is not None)
            parameters = {as_text(one.keyword): as_text(one.val) for one in chosen}
            parameters = redirected(parameters | {"password": as_text(password) or None}, address)
            if address is not None:
                parameters["client_encoding"] = encoding
            connection = await resolved(kind.connect(**parameters, autocommit=True))
            try:
                yield PsycopgLink(unwrapped(connection))
            finally:
                await resolved(connection.close())

        return clone

    def encryption(self) -> Encryption:
        """Returns libpq's options, with those from the environment and from a service file."""
        given = self._parameters = self._parameters or self.connection.pgconn.info
        return tls_options.of_libpq({x.keyword.decode(): as_text(x.val) for x in given if x.val})

    def may_be_encrypted(self) -> bool:
        """Returns whether the connection uses TLS or GSSAPI."""
        pgconn = self.connection.pgconn
        with suppress(AttributeError, psycopg.NotSupportedError):  # an older psycopg or libpq
            return bool(pgconn.ssl_in_use or pgconn.used_gssapi)
        return False

    async def use_autocommit(self) -> None:
        """Commits any setup statements of a new primary connection, and turns autocommit on."""
        await self.end("COMMIT")
        if self.is_async:
            await self.connection.set_autocommit(True)
        else:
            self.connection.autocommit = True

    def options(self) -> Hashable:
        """Returns the driver, whether it is async, and the client encoding."""
        return super().options(), self.connection.info.parameter_status("client_encoding")

    async def copy_conversions(self, primary: Link) -> None:
        """Copies the adapters and factories to a primary connection, which keeps its notices."""
        kept = _notices[primary.connection] = []
        # A notice is valid only during its callback, but a copy stays valid.
        primary.connection._notice_handlers = [lambda notice: kept.append(copy(notice))]
        for name in ("cursor_factory", "server_cursor_factory", "row_factory"):
            setattr(primary.connection, name, getattr(self.connection, name))
        primary.connection._adapters = self.connection.adapters
        threshold = self.connection.prepare_threshold
        primary.connection.prepare_threshold = threshold if primary.may_prepare else None

    async def adopt_diagnostics(self, primary: Link) -> None:
        """Hands the notices of a fallback read to this connection's handlers."""
        for notice in _notices.pop(primary.connection, ()):
            for handler in self.connection._notice_handlers:
                try:
                    handler(notice)
                except Exception:  # The driver also logs this, and goes on.
                    logging.getLogger("psycopg").exception("error processing notice callback")

    def _exchange(self, text: str, *, is_name: bool) -> Generator[Any, Any, Rows]:
        """Sends a text, or a prepared statement's name, outside of any pipeline.

        The result is a generator for psycopg's `wait`.
        """
        pgconn, encoding = self.connection.pgconn, "utf-8"
        if self.connection.closed or pgconn.parameter_status(b"client_encoding") != b"UTF8":
            encoding = "ascii"
            with suppress(psycopg.NotSupportedError):  # Python has no codec for it
                encoding = self.connection.info.encoding
        if has_pipeline := pgconn.pipeline_status:
            pgconn.exit_pipeline_mode()
        try:
            if is_name:
                pgconn.send_query_prepared(text.encode(encoding), None)
            else:
                pgconn.send_query(text.encode(encoding))
            results = yield from generators.execute(pgconn)
        finally:
            if has_pipeline and not self.connection.closed:
                pgconn.enter_pipeline_mode()
        for result in results:
            if result.status == pq.ExecStatus.FATAL_ERROR:
                raise errors.error_from_result(result, encoding=encoding)
        last, found = results[-1], []
        for row in range(last.ntuples):
            values = map(last.get_value, repeat(row), range(last.nfields))
            found.append(list(map(as_text, values, repeat(encoding))))
        return found


def link_to(connection: Any) -> Link | None:
    """Returns the link to a connection."""
    return PsycopgLink(connection) if isinstance(connection, psycopg.BaseConnection) else None


def hooks() -> Iterable[tuple[Any, str, Hook]]:
    """Yields hooks for the methods that send a statement, end a transaction, connect or close."""
    yield psycopg.Pipeline.__base__, "_process_results", _note_results
    yield psycopg.BaseConnection, "__init__", _open
    # `psycopg.connect` is an alias of the original `Connection.connect`, so it needs its own hook.
    yield psycopg, "connect", partial(_connect, psycopg.Connection)
    yield psycopg.Cursor, "execute", _execute
    yield psycopg.AsyncCursor, "execute", _execute_async
    yield psycopg.ServerCursor, "execute", _execute_named
    yield psycopg.AsyncServerCursor, "execute", partial(_call_async, partial(_query, is_lazy=True))
    # `a` is the letter that tells `__aenter__` from `__enter__`. It is empty without asyncio.
    for prefix, a, call, stream, copy_, close in (
        ("", "", _call, _stream, _copy, _close),
        ("Async", "a", _call_async, _stream_async, _copy_async, _close_async),
    ):
        connection, cursor, block, pipeline = (
            getattr(psycopg, prefix + name)
            for name in ("Connection", "Cursor", "Transaction", "Pipeline")
        )
        yield cursor, "executemany", partial(call, partial(_query, is_many=True))
        yield cursor, "stream", stream
        yield cursor, "copy", copy_
        for name in _ENDS:
            yield connection, name, partial(call, partial(_end, name))
        yield connection, "connect", partial(_connect, connection)
        yield connection, "close", close
        yield block, f"__{a}enter__", partial(call, _enter_block)
        yield block, f"__{a}exit__", partial(call, _exit_block)
        yield pipeline, "sync", partial(call, _synchronize)
        yield pipeline, f"__{a}exit__", partial(call, _synchronize)


_ENDS = {
    "commit": statements.COMMIT,
    "rollback": statements.ROLLBACK,
    "tpc_prepare": statements.PREPARE,
    "tpc_commit": statements.COMMIT,
    "tpc_rollback": statements.ROLLBACK,
}


@dataclass(slots=True)
class _Plan:
    """What a method of the driver is about to do."""

    connection: Any
    statement: Statement | str | None
    send: Send | None = None
    """Runs the method on a primary connection, if its query can fall back."""
    is_many: bool = False
    """Whether the method repeats the statement, as `executemany` does."""
    is_lazy: bool = False
    """Whether the application fetches the rows later, from a server-side cursor."""
    synchronizes: bool = False
    """Whether the method synchronizes the pipeline, if there is one."""
    is_exit: bool = False
    """Whether the method is the exit of a transaction block, which has to run even if inserting the
    marker raises."""


def _query(cursor: Any, arguments: Any, options: Any, **details: bool) -> _Plan | None:
    query = arguments[0] if arguments else options.get("query", options.get("statement"))
    connection = cursor.connection
    try:
        text = query if isinstance(query, str) else _text_of(query, cursor)
    except Exception:  # noqa: BLE001 - the driver reports it
        return _Plan(connection, statements.UNKNOWN)
    return None if cursor.closed or query is None else _Plan(connection, text, None, **details)


def _execution(original: Hook, cursor: Any, arguments: Any, options: Any) -> _Plan | None:
    """Plans a cursor's `execute`, which is the only method that can fall back."""
    if plan := _query(cursor, arguments, options):
        plan.send = partial(psycopg_results.send, cursor, original, arguments, options)
        plan.is_lazy = isinstance(cursor, psycopg.ServerCursor)
    return plan


def _text_of(query: Any, cursor: Any) -> str:
    if isinstance(query, sql.Composable):
        query = query.as_bytes(cursor)
    elif hasattr(query, "interpolations"):  # a template string
        query = sql.as_bytes(query, cursor)
    return as_text(query, cursor.connection.info.encoding)


def _end(name: str, connection: Any, arguments: Any, options: Any) -> _Plan | None:
    """Plans a method of `_ENDS`. The driver's `_tpc` is None, or (xid, is prepared)."""
    statement, two_phase = _ENDS[name], connection._tpc
    xid = next(iter((*arguments, *options.values())), None)
    ends_own_two_phase = name.startswith("tpc") and xid is None
    # The driver refuses these methods within a transaction block. It also refuses a method that
    # does not fit the connection's state, such as `commit()` during a two-phase transaction.
    if connection._num_transactions or bool(two_phase) != ends_own_two_phase:
        return None
    is_prepared = xid is not None or (two_phase and two_phase[1])
    if is_prepared:
        statement = statements.second_phase(statement, xid)
    return _Plan(connection, statement, synchronizes=not connection.autocommit)


def _enter_block(block: Any, *_: Any) -> _Plan:
    """Plans the start of `connection.transaction()`. A savepoint counts as a `SETTING`."""
    is_outer = block.pgconn.transaction_status == pq.TransactionStatus.IDLE
    is_plain = is_outer and not block.savepoint_name
    return _Plan(block.connection, statements.BEGIN if is_plain else statements.SETTING)


def _exit_block(block: Any, arguments: Any, _: Any) -> _Plan:
    """Plans the end of `connection.transaction()`. A savepoint counts as a `SETTING`."""
    error = arguments[1]
    statement = statements.ROLLBACK if error or block.force_rollback else statements.COMMIT
    if not block._outer_transaction:
        statement = statements.SETTING
    return _Plan(block.connection, statement, is_exit=True)


def _synchronize(pipeline: Any, *_: Any) -> _Plan | None:
    return _Plan(pipeline._conn, None, synchronizes=True)


def _note_results(_: object, original: Hook, pipeline: Any, queued: Any, results: Any) -> None:
    is_sync = bool(results) and results[-1].status == pq.ExecStatus.PIPELINE_SYNC
    setattr(pipeline, _ENDS_WITH_SYNC, is_sync)
    original(pipeline, queued, results)


def _begin(owner: SqlInstrumentor, plan: _Plan | None) -> tuple[Call, PsycopgLink, _Plan] | None:
    """Returns the `Call` for a plan, or None if the method runs without one."""
    if plan is None or plan.connection.closed:
        return None
    link = PsycopgLink(plan.connection)
    call = Call(owner, link, plan.statement, plan.send, is_many=plan.is_many, is_lazy=plan.is_lazy)
    # executemany() synchronizes its own pipeline, while its `Call` already holds the lock.
    if plan.statement is None and call.tracked.lock.locked():
        return None
    return call, link, plan


@takes_any_call
def _execute(
    owner: SqlInstrumentor, original: Hook, cursor: Any, /, *arguments: Any, **options: Any
) -> Any:
    """Hooks the synchronous `execute`. A routine query with autocommit needs not even a `Call`."""
    connection, text = cursor.connection, arguments[0] if arguments else None
    if type(text) is str and statements.begins_with_change(text):
        return _call(_query, owner, original, cursor, *arguments, **options)
    if _needs_no_call(owner, connection, text):
        return original(cursor, *arguments, **options)
    return _call(partial(_execution, original), owner, original, cursor, *arguments, **options)


def _execute_named(
    owner: SqlInstrumentor, original: Hook, cursor: Any, /, *arguments: Any, **options: Any
) -> Any:
    """Hooks the `execute` of a server-side cursor. Only its first query can fall back."""
    psycopg_results.restore(cursor)
    can_fall_back = may_fall_back_by_name(cursor.name) and cursor.pgresult is None
    plan_of = partial(_execution, original) if can_fall_back else partial(_query, is_lazy=True)
    return _call(plan_of, owner, original, cursor, *arguments, **options)


def _needs_no_call(owner: SqlInstrumentor, connection: Any, text: object) -> object:
    return (
        type(text) is str
        and connection.pgconn.transaction_status == _IDLE
        and connection.autocommit
        and not connection._pipeline
        and (tracked := owner.known(connection))
        and not tracked.state.is_open
        and (session := current_session())
        and tracked.is_routine(owner, session, statements.describe(text, is_mysql=False))
    )


async def _execute_async(
    owner: SqlInstrumentor, original: Hook, cursor: Any, /, *arguments: Any, **options: Any
) -> Any:
    plan_of = partial(_execution, original)
    return await _call_async(plan_of, owner, original, cursor, *arguments, **options)


def _call(
    plan_of: Hook,
    owner: SqlInstrumentor,
    original: Hook,
    target: Any,
    /,
    *arguments: Any,
    **options: Any,
) -> Any:
    if not (begun := _begin(owner, plan_of(target, arguments, options))):
        return original(target, *arguments, **options)
    call, link, plan = begun
    must_exit = plan.is_exit
    try:
        with call.tracked.lock, call as result:
            link.is_synchronized, must_exit = plan.synchronizes, False
            if result is not None:
                return psycopg_results.adopt(target, result)
            return original(target, *arguments, **options)
    except BaseException as error:
        if must_exit:  # The `Call` has failed before the block's own exit could run.
            original(target, type(error), error, None)
        raise


async def _call_async(
    plan_of: Hook,
    owner: SqlInstrumentor,
    original: Hook,
    target: Any,
    /,
    *arguments: Any,
    **options: Any,
) -> Any:
    if not (begun := _begin(owner, plan_of(target, arguments, options))):
        return await original(target, *arguments, **options)
    call, link, plan = begun
    must_exit = plan.is_exit
    try:
        async with call.tracked.lock, call as result:
            link.is_synchronized, must_exit = plan.synchronizes, False
            if result is not None:
                return psycopg_results.adopt(target, result)
            return await original(target, *arguments, **options)
    except BaseException as error:
        if must_exit:  # The `Call` has failed before the block's own exit could run.
            await original(target, type(error), error, None)
        raise


def _around(owner: SqlInstrumentor, cursor: Any, arguments: Any, options: Any) -> tuple[Any, Any]:
    """Returns the lock and the call for a method that lasts while the application iterates."""
    begun = _begin(owner, _query(cursor, arguments, options))
    return (begun[0].tracked.lock, begun[0]) if begun else (nullcontext(), nullcontext())


def _stream(
    owner: SqlInstrumentor, original: Hook, cursor: Any, /, *arguments: Any, **options: Any
) -> Generator[Any]:
    lock, call = _around(owner, cursor, arguments, options)
    with lock, call:
        yield from original(cursor, *arguments, **options)


async def _stream_async(
    owner: SqlInstrumentor, original: Hook, cursor: Any, /, *arguments: Any, **options: Any
) -> AsyncGenerator[Any]:
    lock, call = _around(owner, cursor, arguments, options)
    async with lock, call, aclosing(original(cursor, *arguments, **options)) as rows:
        async for row in rows:
            yield row


@contextmanager
def _copy(
    owner: SqlInstrumentor, original: Hook, cursor: Any, /, *arguments: Any, **options: Any
) -> Generator[Any]:
    lock, call = _around(owner, cursor, arguments, options)
    with lock, call, original(cursor, *arguments, **options) as transfer:
        yield transfer


@asynccontextmanager
async def _copy_async(
    owner: SqlInstrumentor, original: Hook, cursor: Any, /, *arguments: Any, **options: Any
) -> AsyncGenerator[Any]:
    lock, call = _around(owner, cursor, arguments, options)
    async with lock, call, original(cursor, *arguments, **options) as transfer:
        yield transfer


def _connect(
    kind: type, owner: SqlInstrumentor, original: Hook, /, *arguments: Any, **options: Any
) -> Any:
    """Connects. `log_in` retries if Rendezvous's own connections may have filled the server."""

    def parse() -> dict[str, Any]:
        text = next((one for one in arguments if isinstance(one, str)), options.get("conninfo", ""))
        return conninfo.conninfo_to_dict(text) | options

    is_async = kind is psycopg.AsyncConnection
    connect = partial(original, *arguments, **options)
    login = log_in(owner, connect, named_in(parse, is_mysql=False), is_async=is_async)
    return login if is_async else run_now(login)


def _open(
    owner: SqlInstrumentor, original: Hook, connection: Any, /, *arguments: Any, **options: Any
) -> None:
    """Remembers the server of a new connection as a possible primary."""
    original(connection, *arguments, **options)
    owner.primaries.note(PsycopgLink(connection))


def _close(owner: SqlInstrumentor, original: Hook, connection: Any) -> None:
    original(connection)
    if connection.closed:  # `close()` may only have returned the connection to its pool.
        owner.closed(connection)


async def _close_async(owner: SqlInstrumentor, original: Hook, connection: Any) -> None:
    await original(connection)
    if connection.closed:
        owner.closed(connection)
