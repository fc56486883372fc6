"""Gives a cursor of psycopg2 the result of a query that has fallen back to the primary.

The driver's cursor is written in C, and can neither change its connection nor take a result. So the
cursor gets another class until its next statement, in which `_OnPrimary` stands directly above the
driver's own class. For example, a `DictCursor` keeps all its methods. Where they would call the
driver to execute or to fetch, they reach `_OnPrimary`.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary, WeakValueDictionary

from psycopg2 import extensions, sql

from rendezvous_raft.instrument.sql.connection.driver_interface import Link, as_text
from rendezvous_raft.instrument.sql.fallback.cursor import QueryResult, converted, fetch_stream
from rendezvous_raft.instrument.sql.language import statements
from rendezvous_raft.instrument.sql.language.statements import Kind
from rendezvous_raft.instrument.sql.pool.session_settings import ResultMayDiffer

_OPTIONS = ("tzinfo_factory", "string_types", "binary_types")
"""The attributes of a cursor that affect the values in its rows."""
_RESULTS = ("description", "lastrowid", "query", "rowcount", "statusmessage")
_OWN_STATEMENTS = "the class of the cursor sends statements of its own"

_primaries: WeakKeyDictionary[Any, Link] = WeakKeyDictionary()
"""For each cursor, the connection that is to run its query."""
_results: WeakKeyDictionary[Any, QueryResult] = WeakKeyDictionary()
_subclasses: WeakValueDictionary[int, type] = WeakValueDictionary()
"""The classes with `_OnPrimary`, by the `id` of the class that they extend."""


def send(cursor: Any, execute: Callable[[], Any], primary: Link) -> QueryResult:
    """Calls a cursor's `execute`, with its query and its rows redirected to the primary."""
    restore(cursor)
    kind: Any = type(cursor)
    if (subclass := _subclasses.get(id(kind))) is None:
        # `psycopg2.py` marks its classes with attributes that a subclass has to repeat.
        members = {name: one for name, one in vars(kind).items() if name.startswith("_rendezvous")}
        members |= {"__module__": kind.__module__, "__slots__": ()}
        subclass = _subclasses[id(kind)] = type(kind)(kind.__name__, (kind, _OnPrimary), members)
    cursor.__class__, _primaries[cursor] = subclass, primary
    try:
        returned = execute()
    except BaseException:
        restore(cursor)
        raise
    finally:
        _primaries.pop(cursor, None)
    if cursor not in _results:
        raise ResultMayDiffer(_OWN_STATEMENTS)
    return QueryResult(returned=returned)


def restore(cursor: Any) -> None:
    """Drops the primary's result of a cursor, if it has one."""
    if isinstance(cursor, _OnPrimary):
        cursor.__class__ = type(cursor).__bases__[0]
        _results.pop(cursor, None)


class _OnPrimary(extensions.cursor):  # type: ignore[misc]
    """Does what the driver's cursor does, with one query on the primary."""

    __slots__ = ()

    def execute(self, query: Any, vars: Any = None) -> None:  # noqa: A002 - the driver's name
        primary = _primaries.pop(self, None)
        text = query.as_string(self) if isinstance(query, sql.Composable) else as_text(query)
        if primary is None or statements.skim(text, is_mysql=False).only_kind is not Kind.QUERY:
            raise ResultMayDiffer(_OWN_STATEMENTS)
        with extensions.cursor(primary.connection, self.name) as other:
            if self.name:  # The driver knows nothing of the primary connection's transaction.
                other.withhold = True
            for name in _OPTIONS:
                setattr(other, name, getattr(self, name))
            other.execute(query, vars)
            rows = converted(
                partial(fetch_stream, other.fetchmany) if self.name else other.fetchall
            )
            _results[self] = QueryResult(rows, {name: getattr(other, name) for name in _RESULTS})

    def __getattribute__(self, name: str) -> Any:
        if (name in _RESULTS or name == "rownumber") and (result := _results.get(self)):
            return result.attributes.get(name, result.rownumber)
        return super().__getattribute__(name)

    def fetchone(self) -> Any:
        return next(iter(_fetch(self, 1)), None)

    def fetchmany(self, size: int | None = None) -> list[Any]:
        return _fetch(self, self.arraysize if size is None else size)

    def fetchall(self) -> list[Any]:
        return _fetch(self, -1)

    def __next__(self) -> Any:
        return next(iter(_fetch(self, 1)))

    def scroll(self, value: int, mode: str = "relative") -> None:
        if self.closed or mode not in {"relative", "absolute"}:
            super().scroll(value, mode)  # It raises the driver's error.
        try:
            _results[self].scroll(value, mode)
        except IndexError:
            raise self.connection.ProgrammingError("scroll destination out of bounds") from None


def _fetch(cursor: Any, size: int) -> list[Any]:
    """Returns a cursor's next rows as the driver builds them. A negative size means all rows."""
    if cursor.closed or (result := _results.get(cursor)) is None:
        return list(extensions.cursor.fetchall(cursor))  # It raises the driver's error.
    rows = (result.fetchall() if size < 0 else result.fetchmany(size)) if size else []
    if cursor.row_factory is not None:
        for number, values in enumerate(rows):
            rows[number] = row = cursor.row_factory(cursor)
            for column, value in enumerate(values):
                row[column] = value
    return rows
