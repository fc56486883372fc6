"""Finds the connections of SQLAlchemy that need a marker.

A session may have several engines: one for each database, or a primary and its replicas. Only a
connection that has written can vouch for the data. So `sql.py` creates a `Writers` when a `tagged`
block begins, and calls its `find` before the commit.
"""

from __future__ import annotations

from contextlib import ExitStack
from typing import Any

from sqlalchemy import Connection, event, inspect, table
from sqlalchemy.orm import Session

from rendezvous_raft.base.sql_drivers import SQLALCHEMY_DIALECTS
from rendezvous_raft.base.system import Logger
from rendezvous_raft.protocol.markers import MARKER_TABLE

NO_CONNECTIONS = (
    "This version of SQLAlchemy hides the connections of a session, so tagged() may put its marker"
    " into the wrong one of several databases. Begin tagged() before the session's first statement"
)

_NO_WRITES = ("SELECT", "SHOW", "SET", "SAVEPOINT", "RELEASE", "ROLLBACK")
_log = Logger(__name__)


class Writers:
    """Watches a `Session` or a `Connection` during a tagged block.

    Raises:
        ValueError: The database is not supported, or each statement is committed by itself.
    """

    def __init__(self, target: Any, listeners: ExitStack) -> None:
        self._target, self._listeners = target, listeners
        self._has_written: dict[Connection, bool] = {}
        if isinstance(target, Connection):
            _require_support(target)
        elif target.bind and type(target).get_bind is Session.get_bind:
            _require_support(target.connection())
        if isinstance(target, Session):
            for connection in _connections_of(target):
                self._watch(connection)
            self._listen(target, "after_begin", lambda *details: self._watch(details[-1]))

    def find(self) -> list[Connection]:
        """Flushes the session, and returns the connections that need a marker, at least one."""
        if isinstance(self._target, Connection):
            return [self._target]
        self._target.flush()  # errors of the data come before the COMMIT
        # Each step narrows the choice. It costs queries, so it runs only while the choice is open.
        found = list(self._has_written)
        if len(found) > 1 or not any(self._has_written.values()):
            found = [one for one in found if _is_primary(one)]
        if len(found) > 1:
            found = [one for one in found if self._is_writer(one)] or found[:1]
        if len(found) > 1:  # no monitor watches a database without the table
            marked = [one for one in found if inspect(one).has_table(MARKER_TABLE)]
            found = marked or found[:1]
        # Without a write, the session knows where it would send an INSERT.
        insert = table(MARKER_TABLE).insert()
        return found or [_require_support(self._target.connection({"clause": insert}))]

    def _listen(self, target: Any, name: str, listener: Any) -> None:
        event.listen(target, name, listener)
        self._listeners.callback(event.remove, target, name, listener)

    def _watch(self, connection: Connection) -> None:
        def note(_connection: object, _cursor: object, statement: str, *_: object) -> None:
            if not statement.lstrip("( \n").upper().startswith(_NO_WRITES):
                self._has_written[_require_support(connection)] = True

        if connection not in self._has_written and connection.dialect.name in SQLALCHEMY_DIALECTS:
            self._has_written[connection] = False
            self._listen(connection, "before_cursor_execute", note)

    def _is_writer(self, connection: Connection) -> bool:
        if connection.dialect.name == "postgresql":
            query = "SELECT txid_current_if_assigned() IS NOT NULL"
            return bool(connection.exec_driver_sql(query).scalar())
        return self._has_written[connection] or not any(self._has_written.values())


def _connections_of(session: Session) -> set[Connection]:
    """Returns the connections that a session's transaction has used so far."""
    if (begun := session.get_transaction()) is None:
        return set()
    if (used := getattr(begun, "_connections", None)) is None:
        _log.warn_once(NO_CONNECTIONS)
        return set()
    return {connection for connection, *_ in used.values()}


def _is_primary(connection: Connection) -> bool:
    query = "SELECT CONCAT(@@global.read_only) IN ('0', 'OFF')"
    if connection.dialect.name == "postgresql":
        query = "SELECT NOT pg_is_in_recovery()"
    return bool(connection.exec_driver_sql(query).scalar())


def _require_support(connection: Connection) -> Connection:
    dialect = connection.dialect
    if dialect.name not in SQLALCHEMY_DIALECTS:
        raise ValueError(f"tagged() supports PostgreSQL, MySQL and MariaDB, not {dialect.name}")
    has_autocommit = getattr(dialect, "detect_autocommit_setting", None)  # since 2.0.43
    if has_autocommit and has_autocommit(connection.connection.dbapi_connection):
        raise ValueError("the isolation level is AUTOCOMMIT, but tagged() needs a transaction")
    return connection
