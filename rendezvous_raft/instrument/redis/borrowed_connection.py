"""Sends Rendezvous's commands on the application's Redis connection, without disturbing it.

A marker must follow its write on the same connection, and a marker check must ask the server that
will answer the read. So `instrumentor.py` borrows the application's connection for both.

Redis matches answers to commands only by their order. The answer to every added command must
therefore be read before the application reads its next one, or else the connection must be closed.
For example, if a task is cancelled while the `OK` for a marker is in flight, `receive` disconnects.
Otherwise the application's next `GET` would return that `OK`.

The coroutines serve both synchronous and asyncio connections. `resolved` awaits a result only if it
is awaitable. On a synchronous connection nothing suspends, so `run_now` can run the coroutine
without an event loop.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Any
from weakref import WeakKeyDictionary

import redis

from rendezvous_raft.instrument.redis.commands import Command, name_of, text, words_of
from rendezvous_raft.tracking.sync_async import resolved, run_now

_IN_DATABASE = "redis.call('SELECT', ARGV[1]) return redis.call(unpack(ARGV, 2))"
"""A Lua script that runs one command in another database, and returns the command's answer.

The SELECT of a script ends with the script, so the connection keeps its database.
"""
_OCCUPYING = frozenset(
    {"MONITOR", "MULTI", "PSUBSCRIBE", "PSYNC", "QUIT", "SSUBSCRIBE", "SUBSCRIBE", "SYNC"}
)
"""The commands after which the server no longer answers an added command normally."""
_MODAL = _OCCUPYING | {"AUTH", "CLIENT", "DISCARD", "EXEC", "HELLO", "RESET", "SELECT"}
"""The commands that can change a `ConnectionMode`."""


class ConnectionOccupied(redis.RedisError, RuntimeError):
    """The connection cannot take an added command, for example within MULTI.

    As a `RuntimeError`, it tells the waiting read that another marker check would fail too.
    """


@dataclass(frozen=True, slots=True)
class ConnectionMode:
    """What earlier commands have done to a connection."""

    has_selected: bool = False
    """Whether the connection may use another database than the one in its settings."""
    is_occupied: bool = False
    """Whether the server would queue an added command, or not answer it."""
    is_customized: bool = False
    """Whether the connection may have another user or protocol than its settings say, or the server
    tracks its reads for a cache. A read on another connection would then differ."""


DEFAULT_MODE = ConnectionMode()
"""The mode of a new connection."""
_modes: WeakKeyDictionary[Any, tuple[object, ConnectionMode]] = WeakKeyDictionary()
"""The socket and mode of each connection. The socket is None if it was not open yet."""


def track_mode(
    connection: Any, commands: Iterable[Command]
) -> tuple[ConnectionMode, ConnectionMode]:
    """Notes commands that are about to be sent. Returns the mode before them and after them."""
    socket, before = (
        _modes.get(connection, (None, DEFAULT_MODE)) if _modes else (None, DEFAULT_MODE)
    )
    if socket is not None and socket is not socket_of(connection):
        before = DEFAULT_MODE  # The connection has reconnected, which resets its mode.
    after = before
    for command in commands:
        if (name := name_of(command)) not in _MODAL:
            continue
        is_occupied, is_customized = after.is_occupied, after.is_customized
        if name in {"AUTH", "HELLO"}:
            is_customized = True
        elif name == "CLIENT":
            # CLIENT REPLY OFF or SKIP suppresses answers, and CLIENT REPLY ON restores them.
            options = [text(word).upper() for word in words_of(command)[1:3]]
            is_occupied = options[1:] != ["ON"] if options[:1] == ["REPLY"] else is_occupied
            is_customized |= options[:1] == ["TRACKING"]
        elif name != "SELECT":
            # After RESET, the server speaks RESP2, whatever the parser of the connection expects.
            protocol = str(getattr(_without_cache(connection), "protocol", 2))
            is_occupied = name in _OCCUPYING or (name == "RESET" and protocol == "3")
        has_selected = after.has_selected or name in {"RESET", "SELECT"}
        after = ConnectionMode(has_selected, is_occupied, is_customized)
    if after is not DEFAULT_MODE:
        _modes[connection] = socket_of(connection), after
    return before, after


class BorrowedConnection:
    """Sends Rendezvous's commands on a connection, during one call of the application.

    The commands bypass redis-py's client-side cache, its decoding and its command retries.
    """

    def __init__(self, connection: Any, mode: ConnectionMode = DEFAULT_MODE) -> None:
        self.connection = plain = _without_cache(connection)
        self.mode = mode
        self.database = int(getattr(plain, "db", 0) or 0)
        self.address: str = (
            getattr(plain, "path", "")
            or f"{getattr(plain, 'host', '')}:{getattr(plain, 'port', '')}"
        )
        self.server = f"{self.address}/{self.database}"
        self.loss: BaseException | None = None
        """The error with which the connection broke during an added command."""

    @property
    def socket(self) -> object:
        """The current socket, or None. After a reconnect, the server may be another one."""
        return socket_of(self.connection)

    @property
    def is_connected(self) -> bool:
        """Whether the connection has a socket."""
        return self.socket is not None

    def addressed(self, command: Command, database: int | None) -> Command:
        """Returns a command that runs in `database`, or for None in the configured database."""
        database = self.database if database is None else database
        if database == self.database and not self.mode.has_selected:
            return command
        # The 0 is EVAL's number of keys, so all further words become the script's `ARGV`.
        return ("EVAL", _IN_DATABASE, 0, database, *command)

    async def ask(self, command: Command) -> Any:
        """Returns the undecoded answer to a command, or raises its error."""
        await self.send([command])
        (answer,) = await self.receive(1)
        if isinstance(answer, Exception):
            raise answer
        return answer

    async def ask_all(self, commands: Sequence[Command], database: int | None) -> list[Any]:
        """Runs commands in a database, in one round trip. Returns their answers or errors."""
        await self.send([self.addressed(one, database) for one in commands])
        return await self.receive(len(commands))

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
        """Returns the next answers, undecoded. The answer to a refused command is its error."""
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
        """Disconnects, so that the application never reads the answer to an added command."""
        await resolved(self.connection.disconnect())


class _ConnectionProxy:
    """Passes on to a connection whatever it does not define."""

    _connection: Any

    def __getattr__(self, name: str) -> Any:
        return getattr(self._connection, name)


class CommandAppender(_ConnectionProxy):
    """Stands in for a connection, and appends markers to the packet of the application's write.

    If `is_sent`, the caller must receive the markers' answers after redis-py has read its own.
    """

    def __init__(self, connection: Any, commands: Sequence[Command]) -> None:
        self._connection, self.read_response = connection, connection.read_response
        self._packed = _pack(commands)
        self.is_sent = False

    @staticmethod
    def fits(connection: Any) -> bool:
        """Returns whether commands can be added, which needs redis-py's plain `send_command`."""
        name = getattr(connection.send_command, "__qualname__", "")
        return name == "AbstractConnection.send_command"

    def send_command(self, *words: Any, **options: Any) -> Any:
        """Sends one command of the application, and then the added commands."""
        packed = self._connection.pack_command(*words)
        return self.send_packed_command(packed, check_health=options.get("check_health", True))

    def send_packed_command(self, pieces: Iterable[bytes], **options: Any) -> Any:
        """Sends the application's encoded commands, and then the added commands."""
        *first, last = pieces
        self.is_sent = True
        return self._connection.send_packed_command([*first, bytes(last) + self._packed], **options)


class CommandPrepender(_ConnectionProxy):
    """Stands in for a connection, and puts a marker check in front of the application's read.

    It needs a connection that `CommandAppender.fits`.
    """

    def __init__(
        self, borrowed: BorrowedConnection, commands: Sequence[Command], *, is_async: bool
    ) -> None:
        self._connection, self._borrowed, self._commands = borrowed.connection, borrowed, commands
        self._is_async = is_async
        self.answers: list[Any] | None = None
        """The answers to the added commands. None: they have not arrived."""

    def send_command(self, *words: Any, **options: Any) -> Any:
        """Sends the added commands and the read. Leaves only the read's answer for redis-py."""
        first, *rest = self._connection.pack_command(*words)
        pieces = [_pack(self._commands) + first, *rest]
        steps = self._exchange(pieces, options.get("check_health", True))
        return steps if self._is_async else run_now(steps)

    async def _exchange(self, pieces: list[bytes], check_health: object) -> None:
        await resolved(self._connection.send_packed_command(pieces, check_health=check_health))
        self.answers = await self._borrowed.receive(len(self._commands))


def _pack(commands: Sequence[Command]) -> bytes:
    """Encodes commands as UTF-8, whatever encoding the application has chosen."""
    packed = b""
    for command in commands:
        packed += b"*%d\r\n%b" % (len(command), b"".join(map(_pack_word, command)))
    return packed


@lru_cache(maxsize=256, typed=True)  # A marker has only one new word.
def _pack_word(word: object) -> bytes:
    encoded = str(word).encode()
    return b"$%d\r\n%b\r\n" % (len(encoded), encoded)


def _without_cache(connection: Any) -> Any:
    """Returns the real connection behind the wrapper of redis-py's client-side cache."""
    return getattr(connection, "_conn", connection)


def socket_of(connection: Any) -> object:
    """Returns the current socket of a connection, or None."""
    plain = getattr(connection, "_conn", connection)  # as in `_without_cache`
    # A synchronous connection has `_sock`, and one for asyncio has `_writer`.
    return getattr(plain, "_sock", None) or getattr(plain, "_writer", None)
