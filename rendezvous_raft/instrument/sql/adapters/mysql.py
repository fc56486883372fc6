"""What the adapters for PyMySQL and mysqlclient share.

A `Link` gives all drivers one interface. Rendezvous uses it to send its own *internal statements*,
such as the INSERT of a marker, and to open *primary connections*, on which reads run while their
replica lags.

An internal statement overwrites MySQL's *diagnostics*: `ROW_COUNT()`, `FOUND_ROWS()` and the
warnings. So each connection has a `Diagnostics` object, which saves those values first. If the
application then asks for a value, its statement is rewritten to return the saved one.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Hashable, Iterable, Mapping
from dataclasses import replace
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

from rendezvous_raft.instrument.patching.patcher import Hook
from rendezvous_raft.instrument.sql.call import outermost
from rendezvous_raft.instrument.sql.connection.driver_interface import (
    Address,
    Link,
    as_text,
    encrypted_for,
)
from rendezvous_raft.instrument.sql.instrumentors import SqlInstrumentor
from rendezvous_raft.instrument.sql.language import statements
from rendezvous_raft.instrument.sql.language.catalog import Rows
from rendezvous_raft.instrument.sql.language.dialects import MYSQL
from rendezvous_raft.instrument.sql.language.mysql_diagnostics import Diagnostics, LastResult

diagnostics_of: WeakKeyDictionary[Any, Diagnostics] = WeakKeyDictionary()


class MysqlLink(Link):
    """The base of the links for PyMySQL and mysqlclient."""

    dialect = MYSQL

    @abstractmethod
    def last_result(self) -> LastResult:
        """Returns what the driver knows of the last statement."""

    @abstractmethod
    async def send(self, text: str) -> Rows:
        """Runs an internal statement without saving the diagnostics first."""

    async def run(self, text: str) -> Rows:
        """Saves the diagnostics of the application's last statement, and runs an internal one."""
        await self.diagnostics().save(self.send)
        return await self.send(text)

    def has_autocommit(self) -> bool:
        """Returns the autocommit flag of the server's last answer."""
        return bool(self.connection.open and self.connection.get_autocommit())

    def backend(self) -> int:
        """Returns the connection id from the handshake."""
        return int(self.connection.thread_id())

    def options(self) -> Hashable:
        """Returns the driver and the encoding."""
        return super().options(), self.connection.encoding

    async def adopt_diagnostics(self, primary: Link) -> None:
        """Takes over the warnings and row counts of a fallback read from its primary connection."""
        assert isinstance(primary, MysqlLink)  # noqa: S101 - it has the same driver
        await primary.diagnostics().save(primary.send)
        diagnostics_of[self.connection] = diagnostics_of.pop(primary.connection)

    def note_write(self) -> None:
        """Notes that the application's statement may write.

        A write uses a table, even if the text shows only a function. MariaDB then clears its
        warnings, so the saved warnings must be cleared too.
        """
        self.diagnostics().may_write = True

    def with_diagnostics(self, query: Any, text: str | None = None) -> Any:
        """Records the application's next statement, and returns the statement to send.

        The result is `query` itself, unless `query` asks for diagnostics that were overwritten.

        Args:
            query: The statement, as text or bytes. It is empty for a method such as `commit()`.
            text: The decoded statement, if the caller already has it.
        """
        if not self.connection.open:
            return query
        text = as_text(query, self.connection.encoding) if text is None else text
        if (answer := self.diagnostics().answer(text)) is text:
            return query
        is_text = isinstance(query, str)
        return answer if is_text else answer.encode(self.connection.encoding, "surrogateescape")

    def diagnostics(self) -> Diagnostics:
        """Returns the connection's diagnostics, updated with the driver's last result."""
        if (known := diagnostics_of.get(self.connection)) is None:
            is_mariadb = "MariaDB" in self.connection.get_server_info()
            known = diagnostics_of[self.connection] = Diagnostics(is_mariadb=is_mariadb)
        # `unseen` is the statement whose result is not recorded yet, or None. It is empty after a
        # method such as `commit()`, which has no rows and no warnings.
        if known.unseen is not None and self.connection.open:
            known.note(self.last_result() if known.unseen else LastResult(0, has_conditions=False))
        return known


def place_of(address: Address) -> dict[str, Any]:
    """Returns the drivers' `host`, `port` and `unix_socket`. The last is empty for TCP."""
    is_socket = address.host.startswith("/")
    host = "localhost" if is_socket or not address.host else address.host
    return {"host": host, "port": address.port, "unix_socket": address.host if is_socket else ""}


def redirected_mysql(options: Mapping[str, Any], address: Address) -> dict[str, Any]:
    """Returns the arguments of either driver's `connect` for another address."""
    changed = {**options, **place_of(address)}
    changed["db" if "db" in options else "database"] = address.database
    if not changed["unix_socket"]:
        del changed["unix_socket"]
    return encrypted_for(changed, address)


def connection_hooks(kind: type, link: type[MysqlLink]) -> Iterable[tuple[Any, str, Hook]]:
    """Yields the hooks for the methods that the connections of both drivers have.

    `kind` is the driver's connection class. `outermost` surrounds a call of the driver: it waits
    before a read, and adds the marker to a write.
    """

    def send(
        name: str,
        owner: SqlInstrumentor,
        original: Hook,
        connection: Any,
        /,
        *arguments: Any,
        **options: Any,
    ) -> Any:
        # Each login sets autocommit. Before the first statement, there is no write to commit.
        if name == "autocommit" and owner.known(connection) is None:
            return original(connection, *arguments, **options)
        statement = _COMMANDS[name]
        if name == "select_db":
            database = as_text(next(iter((*arguments, *options.values())), ""))
            # The method has the effect of the statement `USE database`.
            statement = replace(statement, words=frozenset({"use"}), subject=database)
        own = link(connection)
        with outermost(owner, own, statement):
            # This only records that a command replaces the last statement's diagnostics.
            own.with_diagnostics("")
            return original(connection, *arguments, **options)

    for name in _COMMANDS:
        yield kind, name, partial(send, name)
    yield kind, "show_warnings", _show_warnings


_COMMANDS = {
    "begin": statements.BEGIN,
    "commit": statements.COMMIT,
    "rollback": statements.ROLLBACK,
    "autocommit": statements.SETTING,
    "select_db": statements.SETTING,
}


def _show_warnings(_: object, original: Hook, connection: Any) -> Any:
    """Returns the saved warnings if an internal statement has overwritten those of the server."""
    known = diagnostics_of.get(connection)
    if known is None or not known.is_displaced or known.conditions is None:
        return original(connection)
    return tuple((level, int(code), message) for level, code, message in known.conditions)
