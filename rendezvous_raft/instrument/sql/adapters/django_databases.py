"""Opens Rendezvous's connections to primaries in the way in which Django does.

The module turns each entry of `DATABASES` into a factory, and notes which entry has opened each of
the application's connections. The driver's hooks do everything else for Django's queries. A `Link`
wraps a connection in the interface that all drivers share.

`MapperFactory` is the base class of such factories for ORMs. `owner` is the SQL instrumentor that
has installed the hook.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Any

from django.core.exceptions import ImproperlyConfigured
from django.db import DEFAULT_DB_ALIAS, connections
from django.db.backends.utils import CursorWrapper

from rendezvous_raft.instrument.patching.patcher import Hook, takes_any_call
from rendezvous_raft.instrument.sql.connection.driver_interface import (
    Address,
    Link,
    encrypted_for,
    redirected,
)
from rendezvous_raft.instrument.sql.connection.login_factories import (
    DRIVERS,
    MapperFactory,
    made_by,
    time_limits,
)
from rendezvous_raft.instrument.sql.instrumentors import SqlInstrumentor, link_to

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

    def hides_options(self) -> bool:
        steps = self._kind.get_connection_params, self._kind.get_new_connection
        has_own_login = not all(one.__module__.startswith("django.") for one in steps)
        return has_own_login or super().hides_options()

    async def connect(self, address: Address | None) -> Link | None:
        options = time_limits(self._kind.Database.__name__) | self.settings["OPTIONS"]
        options.pop("pool", None)
        settings = dict(self.settings)
        if address is not None:
            settings |= {"HOST": address.host, "PORT": address.port, "NAME": address.database}
            for name in ("host", "port", "unix_socket", "database", "db"):
                options.pop(name, None)
            # `redirected` also overrides libpq's other options that choose a server.
            options = (encrypted_for if self.is_mysql else redirected)(options, address)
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
    database = cursor.db
    if database.vendor in _VENDORS and database.connection not in made_by:
        _note_factory(owner, database)
    return original(cursor, sql, params, *rest)
