"""Sends a query of Django to the primary while its replica is late. See `primary.py`.

The hook is in the cursor, so it serves routers, `using()` and raw SQL alike. The cursor of the
application stays the same object, and only the cursor of the driver within it changes.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import AsyncExitStack
from dataclasses import dataclass
from functools import partial
from typing import Any

from django.db import DEFAULT_DB_ALIAS, connections
from django.db.backends.utils import CursorWrapper

from rendezvous_raft.instrument.patcher import Hook
from rendezvous_raft.instrument.sql import primary
from rendezvous_raft.instrument.sql.instrumentors import SqlInstrumentor, link_to
from rendezvous_raft.instrument.sql.link import Link
from rendezvous_raft.tracking.flavors import run_now

_OWN = "_rendezvous_own_cursor"
"""The attribute of a cursor that has moved, with the cursor of its own connection."""


def hooks() -> Iterable[tuple[Any, str, Hook]]:
    """Yields the hooks."""
    yield CursorWrapper, "_execute", _execute
    for name in ("_executemany", "callproc"):
        yield CursorWrapper, name, _at_home


def _execute(owner: SqlInstrumentor, original: Hook, cursor: Any, sql: Any, *rest: Any) -> Any:
    if _OWN in vars(cursor):
        _return(cursor)
    database = cursor.db
    may_move = primary.may_move(owner, database.connection) and isinstance(sql, str)
    if (
        may_move
        and not database.needs_rollback
        and (link := link_to(database.connection, owner.libraries))
    ):
        candidates = partial(_candidates, owner, cursor)
        # Django keeps its connections, so the stack has nothing to close.
        if moved := run_now(primary.choose(owner, link, sql, candidates, AsyncExitStack())):
            setattr(cursor, _OWN, cursor.cursor)
            cursor.cursor = moved.cursor
            with moved.db.wrap_database_errors:  # so that Django checks that connection after one
                return original(cursor, sql, *rest)
    return original(cursor, sql, *rest)


def _at_home(_: object, original: Hook, cursor: Any, /, *arguments: Any, **options: Any) -> Any:
    if _OWN in vars(cursor):
        _return(cursor)
    return original(cursor, *arguments, **options)


def _return(cursor: Any) -> None:
    moved, cursor.cursor = cursor.cursor, vars(cursor).pop(_OWN)
    moved.close()


def _candidates(owner: SqlInstrumentor, cursor: Any) -> Iterator[primary.Candidate]:
    own = cursor.db
    for alias in sorted(connections, key=lambda alias: alias != DEFAULT_DB_ALIAS):
        settings = connections.settings[alias]
        if alias != own.alias and settings["ENGINE"] == own.settings_dict["ENGINE"]:
            yield primary.Candidate(alias, partial(_Trial, owner, connections[alias], cursor))


@dataclass(slots=True)
class _Trial:
    """A cursor of another database. If the read moves there, the block never ends."""

    owner: SqlInstrumentor
    database: Any
    like: Any
    cursor: Any = None

    async def __aenter__(self) -> tuple[Link, Any]:
        database = self.database
        if database.needs_rollback:
            raise LookupError("its transaction is broken")
        # Backends for tenants choose the schema when they make a cursor, so that comes first.
        is_chunked = getattr(self.like.cursor, "name", None)
        self.cursor = database.chunked_cursor() if is_chunked else database.cursor()
        link = link_to(database.connection, self.owner.libraries)
        assert link is not None  # noqa: S101 - it has the same ENGINE
        return link, self.cursor

    async def __aexit__(self, *_: object) -> None:
        self.cursor.close()
