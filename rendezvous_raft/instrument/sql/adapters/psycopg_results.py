"""Gives a cursor of psycopg the result of a query that has fallen back to the primary.

A copy of the cursor sends the query, and so adapts the parameters in the same way. The cursor
itself makes the rows from libpq's result, with its own loaders and row factory.

A server-side cursor would ask its own server for the rows. So it gets another class until its next
statement, which has the methods of a client-side cursor.
"""
# ruff: noqa: SLF001 - the library has no public way to do this

from __future__ import annotations

import copy
from collections.abc import Callable
from contextlib import closing
from functools import cache
from typing import Any

import psycopg
from psycopg import adapt, rows, sql

from rendezvous_raft.instrument.sql.connection.driver_interface import Link
from rendezvous_raft.instrument.sql.fallback.cursor import QueryResult, fetch_stream
from rendezvous_raft.tracking.sync_async import resolved

_FETCHING = ("fetchone", "fetchmany", "fetchall", "__iter__", "__next__", "scroll", "close")


class _Fetched:
    """Marks the class of a server-side cursor that has all its rows."""

    __slots__ = ()


async def send(
    cursor: Any, execute: Callable[..., Any], arguments: Any, options: Any, primary: Link
) -> QueryResult:
    """Calls the driver's `execute` on the primary. Returns the query and libpq's results."""
    other = copy.copy(cursor)
    other._conn, other._pgconn = primary.connection, primary.connection.pgconn
    other._last_query, other._row_factory = None, rows.tuple_row
    if not isinstance(cursor, psycopg.ServerCursor):
        await resolved(execute(other, *arguments, **options))
        return QueryResult(returned=(other._query, other._results))
    fetching = psycopg.Cursor(primary.connection)

    def fetch_many(size: int) -> range:
        fetch = sql.SQL("FETCH {} FROM {}").format(sql.Literal(size), sql.Identifier(cursor.name))
        return range(fetching.execute(fetch, binary=bool(cursor.format), prepare=False).rowcount)

    with closing(other):
        execute(other, *arguments, **options)
        fetch_stream(fetch_many)
        return QueryResult(returned=(other._query, fetching._results))


def adopt(cursor: Any, result: QueryResult) -> Any:
    """Makes the cursor return the rows of `send`, and returns the cursor."""
    if isinstance(cursor, psycopg.ServerCursor):
        kind: Any = type(cursor)
        cursor.__class__ = _with_rows(kind)
    cursor._reset()
    cursor._last_query, cursor._tx = None, adapt.Transformer(cursor)
    cursor._query, cursor._results = result.returned
    cursor._select_current_result(0)
    return cursor


def restore(cursor: Any) -> None:
    """Lets a server-side cursor get its rows from its own server again."""
    if isinstance(cursor, _Fetched):
        cursor.__class__ = type(cursor).__bases__[0]


@cache
def _with_rows(kind: Any) -> type:
    client_side = psycopg.Cursor
    members = {one: getattr(client_side, one) for one in _FETCHING if hasattr(client_side, one)}
    members |= {"__module__": kind.__module__, "__slots__": ()}
    subclass: type = type(kind)(kind.__name__, (kind, _Fetched), members)
    return subclass
