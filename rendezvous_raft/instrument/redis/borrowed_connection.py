"""Sends our commands on a connection of the application, without disturbing it.

The coroutines serve both kinds of connections of redis-py. See `tracking/sync_async.py`.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any
from weakref import WeakKeyDictionary

import redis

from rendezvous_raft.instrument.redis.commands import Command, name_of, text, words_of
from rendezvous_raft.tracking.sync_async import resolved, run_now

_IN_DATABASE = "redis.call('SELECT', ARGV[1]) return redis.call(unpack(ARGV, 2))"
"""The SELECT of a script ends with the script, so the connection keeps its database."""
_OCCUPYING = frozenset(
    {"MONITOR", "MULTI", "PSUBSCRIBE", "PSYNC", "QUIT", "SSUBSCRIBE", "SUBSCRIBE", "SYNC"}
)
_MODAL = _OCCUPYING | {"CLIENT", "DISCARD", "EXEC", "RESET", "SELECT"}


class ConnectionOccupied(redis.RedisError, RuntimeError):
    """The connection cannot take a command of ours. See `Source.look` for the second base."""


@dataclass(frozen=True, slots=True)
class ConnectionMode:
    """What earlier commands have done to a connection."""

    has_selected: bool = False
    """It may use another database than the one of its settings."""
    is_occupied: bool = False
    """The server would queue a command of ours, or not answer it."""


FRESH = ConnectionMode()
_modes: WeakKeyDictionary[Any, tuple[object, ConnectionMode]] = WeakKeyDictionary()
"""The mode of each connection, and the socket to which it applies. None: the next socket."""


def track_mode(
    connection: Any, commands: Iterable[Command]
) -> tuple[ConnectionMode, ConnectionMode]:
    """Notes commands that are about to be sent. Returns the mode before them and after them."""
    socket, before = _modes.get(connection, (None, FRESH)) if _modes else (None, FRESH)
    if socket is not None and socket is not _socket(connection):
        before = FRESH
    after = before
    for command in commands:
        if (name := name_of(command)) not in _MODAL:
            continue
        is_occupied = after.is_occupied
        if name == "CLIENT":
            options = [text(word).upper() for word in words_of(command)[1:3]]
            is_occupied = options[1:] != ["ON"] if options[:1] == ["REPLY"] else is_occupied
        elif name != "SELECT":
            # After RESET, the server speaks RESP2, whatever the parser of the connection expects.
            protocol = str(getattr(_without_cache(connection), "protocol", 2))
            is_occupied = name in _OCCUPYING or (name == "RESET" and protocol == "3")
        after = ConnectionMode(after.has_selected or name in {"RESET", "SELECT"}, is_occupied)
    if after is not FRESH:
        _modes[connection] = _socket(connection), after
    return before, after


class BorrowedConnection:
    """Our use of a connection."""

    def __init__(self, connection: Any, mode: ConnectionMode = FRESH) -> None:
        self.connection = plain = _without_cache(connection)
        self.mode = mode
        self.database = int(getattr(plain, "db", 0) or 0)
        path, host, port = (getattr(plain, name, "") for name in ("path", "host", "port"))
        self.address: str = path or f"{host}:{port}"
        self.server = f"{self.address}/{self.database}"
        self.loss: BaseException | None = None
        """The error with which the connection broke during a command of ours."""

    @property
    def socket(self) -> object:
        """Stands for the connection until it is lost."""
        return _socket(self.connection)

    @property
    def is_connected(self) -> bool:
        """Whether the connection has a socket."""
        return self.socket is not None

    def addressed(self, command: Command, database: int | None) -> Command:
        """Returns a command that runs in a database. None: that of the connection's settings."""
        database = self.database if database is None else database
        if database == self.database and not self.mode.has_selected:
            return command
        return ("EVAL", _IN_DATABASE, 0, database, *command)

    async def ask(self, command: Command) -> Any:
        """Returns the undecoded answer to a command, or raises its error."""
        await self.send([command])
        (answer,) = await self.receive(1)
        if isinstance(answer, Exception):
            raise answer
        return answer

    async def send(self, commands: Sequence[Command]) -> None:
        """Sends commands. The caller must receive their answers."""
        if self.mode.is_occupied:
            raise ConnectionOccupied("the connection is within MULTI, or gets no answers")
        try:
            await resolved(self.connection.send_packed_command([_pack(commands)]))
        except Exception as error:
            self.loss = error
            raise

    async def receive(self, count: int) -> list[Any]:
        """Returns the next answers. That of a refused command is its error."""
        answers: list[Any] = []
        for _ in range(count):
            try:
                answers.append(await resolved(self.connection.read_response(disable_decoding=True)))
            except redis.ResponseError as error:
                answers.append(error)
            except BaseException as error:
                self.loss = error
                await self.close()
                raise
        return answers

    async def close(self) -> None:
        """Disconnects, so that the application never takes an answer of ours for its own."""
        await resolved(self.connection.disconnect())


class _ConnectionProxy:
    """Passes on to a connection whatever it does not define."""

    _connection: Any

    def __getattr__(self, name: str) -> Any:
        return getattr(self._connection, name)


class CommandAppender(_ConnectionProxy):
    """Stands in for a connection, and sends our commands right after those of the application."""

    def __init__(self, connection: Any, commands: Sequence[Command]) -> None:
        self._connection = connection
        self._packed = _pack(commands)
        self.is_sent = False

    @staticmethod
    def fits(connection: Any) -> bool:
        """Returns False if the connection does more than send a command, such as caching."""
        name = getattr(connection.send_command, "__qualname__", "")
        return name == "AbstractConnection.send_command"

    def send_command(self, *words: Any, **options: Any) -> Any:
        """See `redis.Connection`."""
        packed = self._connection.pack_command(*words)
        return self.send_packed_command(packed, check_health=options.get("check_health", True))

    def send_packed_command(self, pieces: Iterable[bytes], **options: Any) -> Any:
        """See `redis.Connection`."""
        *first, last = pieces
        self.is_sent = True
        return self._connection.send_packed_command([*first, bytes(last) + self._packed], **options)


class CommandPrepender(_ConnectionProxy):
    """Stands in for a connection, and sends our commands right before one of the application.

    It needs a connection that `CommandAppender.fits`.
    """

    def __init__(
        self, borrowed: BorrowedConnection, commands: Sequence[Command], *, is_async: bool
    ) -> None:
        self._connection, self._borrowed, self._commands = borrowed.connection, borrowed, commands
        self._is_async = is_async
        self.answers: list[Any] | None = None
        """See `BorrowedConnection.receive`. None: they have not arrived."""

    def send_command(self, *words: Any, **options: Any) -> Any:
        """See `redis.Connection`. It also receives our answers."""
        first, *rest = self._connection.pack_command(*words)
        pieces = [_pack(self._commands) + first, *rest]
        steps = self._exchange(pieces, options.get("check_health", True))
        return steps if self._is_async else run_now(steps)

    async def _exchange(self, pieces: list[bytes], check_health: object) -> None:
        await resolved(self._connection.send_packed_command(pieces, check_health=check_health))
        self.answers = await self._borrowed.receive(len(self._commands))


def _pack(commands: Sequence[Command]) -> bytes:
    """Encodes commands as UTF-8, whatever encoding the application has chosen."""
    packed = bytearray()
    for command in commands:
        packed += b"*%d\r\n" % len(command)
        for word in (str(one).encode() for one in command):
            packed += b"$%d\r\n%b\r\n" % (len(word), word)
    return bytes(packed)


def _without_cache(connection: Any) -> Any:
    return getattr(connection, "_conn", connection)


def _socket(connection: Any) -> object:
    plain = _without_cache(connection)
    return getattr(plain, "_sock", None) or getattr(plain, "_writer", None)
