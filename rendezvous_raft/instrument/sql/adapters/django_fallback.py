"""Lets a query of Django fall back to the primary while its replica lags.

The hook is in Django's cursor, so it serves routers, `using()` and raw SQL alike. It passes each
query to a `FallbackRead`, which returns the primary's rows, or None if the replica is to run the
query. After a fallback, the application keeps its cursor object, but a `FallbackCursor` with the
primary's rows replaces the driver's cursor inside it.

The module also turns each entry of `DATABASES` into a factory, with which Rendezvous opens its
connections to primaries. A `Link` wraps a connection in the interface that all drivers share.

`MapperFactory` is the base class of such factories for ORMs. `owner` is the SQL instrumentor that
has installed the hook.
"""

from __future__ import annotations

import copy
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import partial
from typing import Any

from django.core.exceptions import ImproperlyConfigured
from django.db import DEFAULT_DB_ALIAS, connections
from django.db.backends.utils import CursorWrapper

from rendezvous_raft.context import current_session
from rendezvous_raft.instrument.patching.patcher import Hook, takes_any_call
from rendezvous_raft.instrument.sql.connection import two_phase
from rendezvous_raft.instrument.sql.connection.driver_interface import Address, Link, redirected
from rendezvous_raft.instrument.sql.connection.login_factories import (
    DRIVERS,
    MapperFactory,
    made_by,
    time_limits,
)
from rendezvous_raft.instrument.sql.fallback.cursor import FallbackCursor, QueryResult, fetch
from rendezvous_raft.instrument.sql.fallback.driver_calls import has_tried
from rendezvous_raft.instrument.sql.fallback.read import FallbackRead, may_fall_back
from rendezvous_raft.instrument.sql.instrumentors import SqlInstrumentor, link_to
from rendezvous_raft.tracking.sync_async import run_now

_VENDORS = {"mysql", "postgresql"}
_factories: dict[str, tuple[object, _Database | None]] = {}
"""For each alias: the settings of the database, and the factory that was made from them."""


def hooks() -> Iterable[tuple[Any, str, Hook]]:
    """Yields the hook for the method through which Django executes single statements."""
    yield CursorWrapper, "_execute", _execute


def factories() -> Iterator[MapperFactory]:
    """Yields a factory for each SQL database. `default` is first, as the most likely primary."""
    for alias in sorted(connections, key=lambda alias: alias != DEFAULT_DB_ALIAS):
        if (factory := _factory_of(alias)) is not None:
            yield factory


class _Database(MapperFactory):
    """Opens connections with the settings of one database of Django.

    It creates a new `DatabaseWrapper` for each connection, because a wrapper belongs to a thread.
    """

    def __init__(self, database: Any) -> None:
        super().__init__(is_mysql=database.vendor == "mysql", is_async=False)
        # The class is the `DatabaseWrapper` of the database's backend.
        self._kind, self._alias = database.__class__, database.alias
        self.settings = database.settings_dict
        # A backend that overrides `close` or `_close` may take its connections from a pool.
        # Rendezvous would never return them to that pool, so it does not use such a backend.
        close_methods = (getattr(self._kind, name) for name in ("close", "_close"))
        self.is_usable = all(one.__module__.startswith("django.") for one in close_methods)

    def options(self) -> dict[str, Any]:
        names = {"host": "HOST", "port": "PORT", "db": "NAME", "user": "USER"}
        given = {one: self.settings[name] for one, name in names.items() if self.settings[name]}
        return {**self.settings["OPTIONS"], **given}

    async def connect(self, address: Address | None) -> Link | None:
        options = time_limits(self._kind.Database.__name__) | self.settings["OPTIONS"]
        options.pop("pool", None)
        settings = dict(self.settings)
        if address is not None:
            settings |= {"HOST": address.host, "PORT": address.port, "NAME": address.database}
            for name in ("host", "port", "unix_socket", "database", "db"):
                options.pop(name, None)
            # `redirected` also overrides libpq's other options that choose a server.
            options = options if self.is_mysql else redirected(options, address)
        database = self._kind(settings | {"OPTIONS": options}, self._alias)
        connection = database.get_new_connection(database.get_connection_params())
        if (link := link_to(connection, DRIVERS)) is None:
            connection.close()
        return link


def _factory_of(alias: str) -> _Database | None:
    settings = connections.settings[alias]
    if alias not in _factories or _factories[alias][0] is not settings:
        factory = None
        with suppress(ImproperlyConfigured):  # the driver of another database may be missing
            if connections[alias].vendor in _VENDORS:
                factory = _Database(connections[alias])
        _factories[alias] = settings, factory
    return _factories[alias][1]


def _note_factory(owner: SqlInstrumentor, database: Any) -> None:
    """Records which entry of `DATABASES` opened a connection, so that its login can be reused."""
    with suppress(Exception):  # tidy: allow swallowing: it must not fail the application's call
        if link := link_to(database.connection, owner.libraries):
            known = _factory_of(database.alias) if database.alias in connections else None
            if known is None or known.settings is not database.settings_dict:
                known = _Database(database)  # The application has made this wrapper itself.
            # The factory enters the connection in `made_by`, which maps connections to factories.
            # The server is then remembered as a possible primary.
            known.note(link)
            owner.primaries.note(link)


@takes_any_call
def _execute(
    owner: SqlInstrumentor, original: Hook, cursor: Any, sql: Any, params: Any, *rest: Any
) -> Any:
    # If the previous query fell back, the driver's cursor (`own`) has to be restored.
    if type(cursor.cursor) is FallbackCursor:
        cursor.cursor = cursor.cursor.own
    database = cursor.db
    tracked = owner.known(database.connection)
    if tracked and tracked.peer.seen.has_all(current_session()) and not two_phase.pending:
        return original(cursor, sql, params, *rest)
    if database.vendor in _VENDORS and database.connection not in made_by:
        _note_factory(owner, database)
    if (
        may_fall_back(owner, database.connection, sql)
        and _suits_fallback(cursor, sql)
        and (link := link_to(database.connection, owner.libraries))
    ):
        fallback = FallbackRead(owner, link, sql)
        streams = bool(getattr(cursor.cursor, "name", None))
        with database.wrap_database_errors:
            result = run_now(fallback.run(partial(_send, cursor, sql, params), streams=streams))
        if result is not None:
            cursor.cursor = FallbackCursor(cursor.cursor, result)
            # `...` means that the driver's `execute` has returned its own cursor.
            return cursor.cursor if result.returned is ... else result.returned
        token = has_tried.set(True)  # This is `with already_tried()`, but faster.
        try:
            return original(cursor, sql, params, *rest)
        finally:
            has_tried.reset(token)
    return original(cursor, sql, params, *rest)


def _suits_fallback(cursor: Any, sql: Any) -> bool:
    """Returns whether a statement is text, and would go straight to a working driver's cursor."""
    # If one `CursorWrapper` wraps another, the hook runs again for the inner one.
    is_outer_wrapper = isinstance(cursor.cursor, CursorWrapper)
    must_fail = cursor.db.needs_rollback or getattr(cursor.cursor, "closed", False)
    return isinstance(sql, str) and not (is_outer_wrapper or must_fail)


def _send(cursor: Any, sql: str, params: Any, primary: Link) -> QueryResult:
    """Runs the query on a primary connection, with the kind of cursor that Django would use."""
    arguments = (sql,) if params is None else (sql, params)
    database = copy.copy(cursor.db)
    database.connection = primary.connection
    primary_cursor = database.create_cursor(getattr(cursor.cursor, "name", None))
    return fetch(primary, primary_cursor, cursor.cursor, lambda one: one.execute(*arguments))
