"""The result of a read that has fallen back to the primary, and a DB-API cursor that serves it.

A fallback read fetches its whole result at once. So the primary connection is free again when the
call returns, and a primary that fails cannot leave the application with half of the rows.

The adapters for drivers put a `QueryResult` into the application's own cursor. A `[[sqlalchemy]]`
rule has no hook in the driver. It uses `fetch`, and gives SQLAlchemy a `FallbackCursor`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from dataclasses import dataclass, field
from typing import Any

from rendezvous_raft.base.sql_drivers import error_code, unwrapped
from rendezvous_raft.instrument.sql.pool.session_settings import ResultMayDiffer

STREAMED_ROWS_MAX = 10_000
"""The most rows that a fallback fetches for a streaming cursor. The application streams to save
memory, so a read with more rows waits for the replica."""
_OPTIONS = (
    *("row_factory", "tzinfo_factory", "format", "_adapters"),
    *("_inputsizes", "_invalidate_schema_cache_asof"),  # of SQLAlchemy for asyncpg
)
"""What the application or its library may have set on a cursor."""
_RESULTS = (
    *("description", "rowcount", "lastrowid", "statusmessage", "pgresult", "warning_count"),
    *("query", "_query", "_executed"),  # the statement, for logs
)
"""The attributes that describe a result, which `fetch` copies from the primary's cursor."""
_STATEMENTS = ("executemany", "callproc", "copy", "stream")
"""The beginnings of the names of methods that replace a cursor's result."""
_PARAMETER_ERRORS = {"DataError", "LookupError", "ProgrammingError", "TypeError", "ValueError"}
"""The errors with which drivers refuse a query's parameters. They are compared by name, because
each driver defines its own DB-API classes."""


@dataclass(slots=True)
class QueryResult:
    """The result of a query on the primary, with the DB-API's methods for reading it."""

    rows: Any = ()
    """A list or a tuple, as the driver has it."""
    attributes: dict[str, Any] = field(default_factory=dict)
    returned: Any = None
    """What the driver's `execute` has returned. `Ellipsis` means that it has returned its
    cursor."""
    rownumber: int = 0
    arraysize: int = 1
    error: Exception | None = None
    """The error that has taken the place of the rows."""
    is_closed: bool = False

    def fetchone(self) -> Any:
        """Returns the next row, or None."""
        return next(iter(self.fetchmany(1)), None)

    def fetchmany(self, size: int | None = None) -> Any:
        """Returns the next rows, by default `arraysize` of them."""
        first = self.rownumber
        rows = self.rows[first : first + (size or self.arraysize)]
        self.rownumber += len(rows)
        return rows

    def fetchall(self) -> Any:
        """Returns the remaining rows."""
        return self.fetchmany(len(self.rows))

    def scroll(self, value: int, mode: str = "relative") -> None:
        """Goes to another row. Raises `IndexError` if there is no such row."""
        position = value + (self.rownumber if mode == "relative" else 0)
        if not 0 <= position < len(self.rows):
            raise IndexError("position out of bound")
        self.rownumber = position

    def nextset(self) -> None:
        """Returns None, because only single statements fall back."""


def fetch(cursor: Any, like: Any, execute: Callable[[Any], Any]) -> QueryResult:
    """Runs a query with a new cursor of the primary, and returns the whole result.

    The cursor first gets the options of the application's cursor, `like`. `ResultMayDiffer` tells
    the caller to read the replica instead.
    """
    kind = type(unwrapped(like)).__name__
    if type(unwrapped(cursor)).__name__ != kind:
        raise ResultMayDiffer(f"the connection makes cursors of the class {kind}")
    for name in _OPTIONS:
        # A bound method belongs to the application's cursor or connection, and is not copied.
        if (value := getattr(like, name, None)) is not None and not hasattr(value, "__self__"):
            # SQLAlchemy 2.0 wraps psycopg's async cursor in a class that only lets options be read.
            # The application's cursor has the same class, so nobody has set them there either.
            with suppress(AttributeError):
                setattr(cursor, name, value)
    with closing(cursor):
        returned, rows = execute(cursor), converted(cursor.fetchall)
        attributes = {name: getattr(cursor, name) for name in _RESULTS if hasattr(cursor, name)}
    return QueryResult(rows, attributes, ... if returned is cursor else returned)


def converted(fetch_rows: Callable[[], Any]) -> Any:
    """Fetches rows that the application would only fetch after its call.

    A value that the driver cannot convert must not make that call fail. So the query then runs on
    the replica, and the application gets the error when it fetches the row.
    """
    try:
        return fetch_rows()
    except Exception as error:
        if is_about_parameters(error):
            raise ResultMayDiffer(f"a row has failed there with {type(error).__name__}") from None
        raise


def may_fall_back_by_name(name: str | None) -> bool:
    """Returns whether a cursor of PostgreSQL with this name may have its rows from the primary.

    An application may use the name of a server-side cursor in FETCH or MOVE, on its own connection.
    Only Django's `iterator()` is known not to.
    """
    return name is None or name.startswith("_django_curs_")


def fetch_stream(fetch_many: Callable[[int], Any]) -> Any:
    """Returns all rows of a streamed result. Raises `ResultMayDiffer` if there are too many."""
    rows = fetch_many(STREAMED_ROWS_MAX + 1)
    if len(rows) > STREAMED_ROWS_MAX:
        raise ResultMayDiffer(f"a streamed result has more than {STREAMED_ROWS_MAX:,} rows")
    return rows


def is_about_parameters(error: Exception) -> bool:
    """Returns whether a driver has refused a query's parameters, as it would on any server."""
    classes = {one.__name__ for one in type(error).__mro__}
    return error_code(error) is None and bool(classes & _PARAMETER_ERRORS)


class FallbackCursor:
    """Serves the result of a fallback read. Everything else goes to the application's cursor.

    Args:
        own: The application's cursor.
        execute: Runs a statement in place of `own.execute`, and may return a `QueryResult`.
    """

    __slots__ = ("__weakref__", "_execute", "_result", "own")

    def __init__(self, own: Any, execute: Callable[..., Any]) -> None:
        self.own, self._execute = own, execute
        self._result: QueryResult | None = None

    def __getattr__(self, name: str) -> Any:
        if name.startswith(_STATEMENTS):
            self._result = None
        elif (result := self._result) is not None:
            if name in result.attributes:
                return result.attributes[name]
            if name in {"fetchone", "fetchmany", "fetchall", "scroll", "nextset", "rownumber"}:
                result.arraysize = self.own.arraysize
                return getattr(self.own if result.is_closed else result, name)
        return getattr(self.own, name)

    def __setattr__(self, name: str, value: Any) -> None:
        if name in self.__slots__:
            object.__setattr__(self, name, value)
        else:
            setattr(self.own, name, value)

    def __iter__(self) -> Iterator[Any]:
        return iter(self.own) if self._result is None else self

    def __next__(self) -> Any:
        return next(iter(self.fetchmany(1)))

    def execute(self, *arguments: Any, **options: Any) -> Any:
        """Runs a statement."""
        self._result = None
        if not isinstance(result := self._execute(*arguments, **options), QueryResult):
            return result
        self._result = result
        return self if result.returned is ... else result.returned

    def close(self) -> None:
        """Frees the rows."""
        if self._result is not None:
            self._result.rows, self._result.is_closed = (), True
        self.own.close()
