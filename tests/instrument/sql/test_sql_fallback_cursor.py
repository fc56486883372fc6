"""`fetch` runs a query on the primary with any cursor that the application can have."""

from __future__ import annotations

from types import SimpleNamespace

from rendezvous_raft.instrument.sql.fallback.cursor import fetch


class ReadOnlyWrapper:
    """A stand-in for the class in which SQLAlchemy 2.0 wraps an async cursor of psycopg."""

    __slots__ = ("_cursor",)

    def __init__(self, rows):
        self._cursor = SimpleNamespace(row_factory=tuple, fetchall=lambda: rows, close=lambda: None)

    def __getattr__(self, name):
        return getattr(self._cursor, name)


def test_a_cursor_whose_options_cannot_be_set_falls_back():
    result = fetch(ReadOnlyWrapper([(1,)]), ReadOnlyWrapper([]), lambda _cursor: None)

    assert result.fetchall() == [(1,)]
