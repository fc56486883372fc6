"""Defines `Link`, the one interface through which this package uses all SQL drivers.

Each driver's adapter has a subclass. The hooks use a link to send *internal statements*: those that
Rendezvous adds, such as the INSERT of a marker.

A link wraps either a connection of the application, or a *primary connection*, which Rendezvous has
opened. A primary connection runs *fallback reads*, whose replica lags. It also commits
*checkpoints*: markers without data, which prove that a replica has every earlier commit.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, field
from enum import Enum, auto
from functools import lru_cache, partial
from typing import Any, NamedTuple

from rendezvous_raft.base.proofs.names import Namer
from rendezvous_raft.base.sql_drivers import error_code
from rendezvous_raft.instrument.encryption import Encryption
from rendezvous_raft.instrument.rule import Rule
from rendezvous_raft.instrument.sql.connection import tls_options
from rendezvous_raft.instrument.sql.language.catalog import Catalog, DatabaseFacts, Rows
from rendezvous_raft.instrument.sql.language.dialects import SAVEPOINT, Dialect
from rendezvous_raft.instrument.sql.language.statements import Kind, Statement
from rendezvous_raft.tracking.read_source import SeenMarkers
from rendezvous_raft.tracking.sync_async import resolved

CONNECT_S_MAX = 5
"""The driver's timeout for a login to a primary. The read may give up earlier. Without this limit,
each login to an unreachable server would keep a thread and a socket."""
NO_TRANSACTION = {"25P01", 1305}
"""The errors of PostgreSQL and MySQL for a savepoint outside of a transaction."""
_ENDS = {Kind.COMMIT, Kind.ROLLBACK}
_BINARY = bytes, bytearray, memoryview


class Status(Enum):
    """What a driver knows of the transaction of its connection."""

    IDLE = auto()
    BUSY = auto()
    """Results are outstanding, so another statement would disturb them."""
    OPEN = auto()
    FAILED = auto()
    """The transaction can only be rolled back."""
    LOST = auto()
    READY = auto()
    """Idle or open: the driver does not say."""

    __hash__ = object.__hash__  # `Enum.__hash__` is Python code, which slows set lookups.


class Address(NamedTuple):
    """The server and database of a connection, and the user who has logged in."""

    host: str
    port: int
    database: str
    role: str
    """What else the server's answers depend on: the user, the options, and `in_hot_standby`."""

    @property
    @lru_cache(maxsize=1_024)  # noqa: B019 - bounded. Each statement asks several times.
    def server(self) -> str:
        """`host:port/database`."""
        return f"{self.host}:{self.port}/{self.database}"

    @property
    def host_and_port(self) -> tuple[str, int]:
        """The address without its database and role."""
        return self.host, self.port

    @property
    def place(self) -> str:
        """`host:port`, with one name for the local machine. Connection limits apply per place."""
        is_local = self.host in {"", "127.0.0.1", "::1"} or self.host[0] == "/"
        return f"{'localhost' if is_local else self.host.lower()}:{self.port}"

    @property
    @lru_cache(maxsize=1_024)  # noqa: B019 - as above
    def user(self) -> str:
        """The name with which a connection has logged in."""
        return self.role.partition(" ")[0]


class Destination(Address):
    """The address for one login that must not use its own TLS options."""

    encryption: Encryption


Reopen = Callable[[], AbstractAsyncContextManager["Link"]]
"""Opens another connection to the same server, and closes it after the block."""
Clone = Callable[[Address | None], AbstractAsyncContextManager["Link"]]
"""Like `Reopen`, but connects to a given address. None stands for the original address."""


@dataclass(slots=True)
class WriteTarget:
    """What a `Write` needs to know about the server that takes it."""

    rules: Sequence[Rule]
    facts: DatabaseFacts
    identity: str
    """The server's `SeenMarkers.identity`."""
    origin: str
    """Identifies the data that this primary shares with its replicas."""
    locator: bytes
    ulid: Callable[[str], str]
    """Gets the id of a request, and returns the ULID for its next branch."""

    def is_current(self, link: Link, peer: PeerState, catalog: Catalog) -> bool:
        """Returns whether `write_target.find` would give the same answer. Asks no server."""
        seen = peer.seen
        is_same = self.facts is catalog.known_facts and self.identity == seen.identity
        return is_same and not (seen.is_pooled or link.may_reconnect())


@dataclass(eq=False, slots=True, weakref_slot=True)
class PeerState:
    """What is known about the server session of a connection. It lasts as long as the socket."""

    seen: SeenMarkers = field(default_factory=lambda: SeenMarkers(is_direct=False, lasts=True))
    """The markers that this connection has seen, so that later reads need not check for them."""
    found_in: object = None
    """The `TransactionState.snapshot` of the transaction that has found the markers in `seen`. A
    pooler may send the next transaction to another server, which may lack them."""
    variables: frozenset[str] = frozenset()
    """The names of the custom variables that the application has set, such as `app.tenant`."""
    reopen: Reopen | None = None
    """Opens a connection for a marker that readers still need after this connection has closed."""
    namer: Namer | None = None
    """Makes the ids of the connection's writes."""
    write_target: WriteTarget | None = None
    """Where the connection's last write has gone, if the next one may rely on that."""
    settings_version: int = 0
    """Grows with each call that may have changed a setting or the role. A fallback read then has to
    copy the settings again."""
    _may_revert: bool = True
    """Whether the end of the transaction may undo a setting, as it does after SET LOCAL."""

    def note_call(self, statement: Statement | None) -> None:
        """Increments `settings_version` if a call may have changed a setting.

        That includes any query of a table, because a view or a policy may run a function.
        """
        kind = statement.only_kind if statement else None
        if statement is None or kind in _ENDS:
            if self._may_revert:
                self.settings_version += 1
            if statement is not None:  # The transaction has ended.
                self._may_revert = False
        elif kind is not Kind.BEGIN and (statement.reads or not statement.is_plain_query):
            self.settings_version += 1
            self._may_revert = True


class Link(ABC):
    """Wraps one connection of a driver. With a synchronous driver, its coroutines never suspend.

    The hooks create a new link for each call. `TrackedConnection` has the state between calls.
    """

    dialect: Dialect
    is_async = False
    is_preparing = False
    """Whether the application's statement is about to follow the internal statements."""
    has_own_errors = True
    """Whether `run` raises errors of the classes that the application expects."""
    runs_prepared = False
    """Whether `run` returns the rows of an EXECUTE, also after other statements."""
    may_prepare = False
    """Whether a primary connection may keep prepared statements. The connection must not go through
    a pooler, and must still have its first settings."""
    prepared: tuple[object, Any] | None = None
    """On a primary connection of asyncpg: SQLAlchemy's dialect, and its cache of statements."""

    def __init__(self, connection: Any) -> None:
        self.connection = connection

    @abstractmethod
    def address(self) -> Address:
        """Returns what the connection was opened with."""

    @abstractmethod
    def status(self) -> Status:
        """Returns the status, without asking the server."""

    @abstractmethod
    def has_autocommit(self) -> bool:
        """Returns whether a statement outside of a transaction commits by itself."""

    @abstractmethod
    async def run(self, text: str) -> Rows:
        """Executes statements, unseen by the application's cursors, row factories and tracers.

        Without autocommit, this may begin a transaction.
        """

    async def run_prepared(self, name: str) -> Rows:
        """Executes a statement that `run` has prepared with PREPARE."""
        return await self.run(f"EXECUTE {name}")

    @abstractmethod
    def cloner(self) -> Clone:
        """Returns a function that repeats the call that has opened this connection.

        The function takes another address, or None. It also works after this connection is closed.
        """

    def encryption(self) -> Encryption | None:
        """Returns the TLS options with which the connection was opened, if they are known."""
        return None

    def may_be_encrypted(self) -> bool:
        """Returns False if the connection is plain, and `encryption` would be slow."""
        return True

    def reopener(self) -> Reopen:
        """Returns a function that connects to the same server with the same arguments.

        Most callers need `login_factories.reopener`, which also renews an expired password, and
        keeps the server's TLS options.
        """
        return partial(self.cloner(), None)

    def of_driver(self) -> Link:
        """Returns the link to the driver's connection, if this link wraps one of SQLAlchemy."""
        return self

    async def use_autocommit(self) -> None:  # noqa: B027 - MySQL does it with a statement
        """Turns autocommit on for a connection that Rendezvous has just opened."""

    async def close(self) -> None:
        """Closes a connection that Rendezvous has opened. It never suspends."""
        await resolved(self.connection.close())

    def startup(self) -> Hashable:
        """Returns the driver and the options that only a login can set, for comparisons."""
        return self.options()

    def options(self) -> Hashable:
        """Returns the options that must be equal for two readers to share a primary connection."""
        return type(self), self.is_async

    async def copy_conversions(self, primary: Link) -> None:  # noqa: B027 - it is optional
        """Makes a primary connection convert parameters and rows as this connection does."""

    async def adopt_diagnostics(self, primary: Link) -> None:  # noqa: B027 - it is optional
        """Takes over the warnings of a fallback read, as if this connection had run the query."""

    def fileno(self) -> int:
        """Returns the descriptor of the socket."""
        return int(self.connection.fileno())

    def peer(self) -> PeerState:
        """Returns the `PeerState` of a connection that is new to the hooks."""
        return PeerState()

    def isolation(self) -> str:
        """Returns the isolation level that the driver asks for, or "" for the server's default."""
        return ""

    def backend(self) -> int | None:
        """Returns the connection id from the handshake. A pooler sends an id that it made up."""
        return None

    def may_reconnect(self) -> bool:
        """Returns whether the driver may open a new session within a call, unseen by the hooks."""
        return False

    def shows_all_calls(self) -> bool:
        """Returns whether every statement of the application passes through the hooks."""
        return True

    def has_pipeline(self) -> bool:
        """Returns whether a statement leaves the connection busy until a later call."""
        return False

    def was_used(self) -> bool:
        """Returns whether a connection that is new to the hooks may have a snapshot."""
        return self.status() is Status.OPEN

    def note_write(self) -> None:  # noqa: B027 - only MySQL cares
        """Notes that the statement of the application may write."""

    async def begin(self) -> None:
        """Begins a transaction, as the next statement would without autocommit."""
        await self.run("BEGIN" if self.has_autocommit() else "SELECT ''")

    async def end(self, verb: str) -> None:
        """Ends a transaction that `run` or `begin` may have begun, with COMMIT or ROLLBACK."""
        if self.status() not in {Status.IDLE, Status.LOST}:
            await self.run(verb)

    async def ask_is_open(self) -> bool:
        """Asks the server whether a transaction may be open."""
        try:
            if self.has_autocommit():
                await self.run(SAVEPOINT)
                await self.run(f"RELEASE {SAVEPOINT}")
        except Exception as error:  # noqa: BLE001 - drivers have no common class of errors
            return error_code(error) not in NO_TRANSACTION
        return True


def redirected(parameters: Mapping[str, Any], address: Address | None) -> dict[str, Any]:
    """Returns libpq's connection parameters, changed to lead to `address` if that is given."""
    if address is None:
        return dict(parameters)
    place = {"host": address.host, "port": address.port, "dbname": address.database}
    choice = {"hostaddr": "", "target_session_attrs": "any", "connect_timeout": CONNECT_S_MAX}
    return encrypted_for({**parameters, **place, **choice}, address)


def encrypted_for(arguments: dict[str, Any], address: Address) -> dict[str, Any]:
    """Returns the arguments of a driver's `connect`, with the TLS options of a `Destination`."""
    if isinstance(address, Destination):
        return tls_options.with_options(arguments, address.encryption)
    return arguments


def as_text(value: object, encoding: str = "utf-8") -> str:
    """Returns a statement or a column as text, whichever type the driver has for it."""
    if type(value) is str:
        return value
    if isinstance(value, _BINARY):
        return bytes(value).decode(encoding, "surrogateescape")
    return str(value)


def as_rows(rows: Iterable[Iterable[object]] | None) -> Rows:
    """Returns rows with text in all columns."""
    return [[as_text(value) for value in row] for row in rows or ()]
