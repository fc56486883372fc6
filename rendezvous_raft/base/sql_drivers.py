"""Facts about the SQL drivers that both the shims and the instrumentation need.

The module imports neither a driver nor the client of a cluster.
"""

from __future__ import annotations

from functools import lru_cache
from typing import Any

from rendezvous_raft.protocol.markers import MARKER_TABLE

SQLALCHEMY_DIALECTS = {"postgresql", "mysql", "mariadb"}
MISSING_TABLES = {"42P01", 1146}
"""The errors of PostgreSQL and MySQL for a table that does not exist."""
ROLLED_BACK_BY_MYSQL = {1213, 3101}
"""Errors with which a COMMIT is refused: a deadlock or conflict in Galera or Group Replication."""
UNKNOWN_TO_POSTGRES = ("08", "40003", "57P", "58", "XX")
"""Prefixes of errors that can end a connection after its COMMIT took effect."""
PROXIES_MAX = 8
"""The most proxies of tracers that `unwrapped` removes from one connection."""

MISSING_TABLE = (
    f"The table {MARKER_TABLE} must be in the schema of your data. Create it with: rendezvous"
    " monitor schema --datastore postgres|mysql --endpoint URL --apply"
)


def unwrapped(connection: Any) -> Any:
    """Returns the object within the proxies of tracers, such as OpenTelemetry and ddtrace."""
    for _ in range(PROXIES_MAX):
        if (inner := getattr(connection, "__wrapped__", None)) is None:
            break
        connection = inner
    return connection


def packages_of(connection: object) -> frozenset[str]:
    """Returns the packages that define the class of an object and its base classes."""
    kind: type = type(unwrapped(connection))
    return packages_of_class(kind)


@lru_cache(maxsize=256)
def packages_of_class(kind: type) -> frozenset[str]:
    """Returns the packages that define a class and its base classes."""
    return frozenset(one.__module__.partition(".")[0] for one in kind.__mro__)


def of_this_thread(connection: Any) -> Any:
    """Returns the current thread's object behind a `scoped_session` or Django's `connection`."""
    if hasattr(connection, "registry") and "sqlalchemy" in packages_of(connection):
        return connection.registry()
    if type(unwrapped(connection)).__module__ == "django.utils.connection":
        from django.db import connections  # noqa: PLC0415 - the application has it

        return connections[connection.alias]
    return connection


def error_code(error: BaseException) -> str | int | None:
    """Returns the SQLSTATE of PostgreSQL or the error number of MySQL, None if there is none."""
    # SQLAlchemy and Django wrap the error of the driver.
    error = getattr(error, "orig", None) or error
    if type(error).__module__ == "django.db.utils":
        error = error.__cause__ or error
    number = next(iter(error.args), None)
    if isinstance(number, dict):  # pg8000
        return number.get("C")
    # psycopg2 has another name for the SQLSTATE.
    sqlstate: str | None = getattr(error, "sqlstate", None) or getattr(error, "pgcode", None)
    return number if isinstance(number, int) and not isinstance(error, OSError) else sqlstate
