"""The datastore of `rendezvous dev`: one server per region, which speaks the Redis protocol.

The first region takes the writes. The others apply them after a fixed delay, in the same order, and
each MULTI/EXEC as one. That is how Redis replicates, and why a marker that is written with its data
never arrives before the data. Everything is in memory, and lost when the process ends.

There are only the commands that a first program needs. An unknown command gets an error that lists
them.

fakeredis cannot replace this module. Its server (2.42) has no replication, no read-only replica and
no MONITOR, and the delayed replica is the purpose of this store. A real Redis is no Python package,
so `rendezvous dev` could not rely on it.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from fnmatch import fnmatchcase

from rendezvous_raft.base.system.listening import close_server
from rendezvous_raft.devcluster.topology import LOOPBACK

ARGUMENTS_MAX = 10_000
"""Arguments of one command."""
ARGUMENT_BYTES_MAX = 16 * 1024 * 1024
"""Size of a key or value."""


class _Refused(Exception):
    """A command has failed. The message goes to the client, its first word is the code."""


class _Malformed(Exception):
    """A client does not speak the protocol. Its connection is closed."""


class _Simple(str):
    """A status such as OK, which the protocol tells apart from a value."""

    __slots__ = ()


class _Streams(dict[bytes, object]):
    """The answer to XREAD. Version 2 of the protocol has its own form for it."""


_OK = _Simple("OK")
_QUEUED = _Simple("QUEUED")


class DevStore:
    """A key-value store with a server in each region. Belongs to one event loop.

    Args:
        regions: Names of the regions. The first one takes the writes.
        delay_s: Time after which a write is visible in the other regions.

    Example:
        store = DevStore(("eu", "us"), delay_s=1.0)
        await store.start({"eu": 7605, "us": 7615})
        url = store.urls["us"]
    """

    def __init__(self, regions: Sequence[str], *, delay_s: float) -> None:
        first, *others = regions
        self._replicas = [_Region(name, primary=first) for name in others]
        self._primary = _Region(first, on_write=self._replicate)
        self._delay_s = delay_s
        self._in_flight: deque[_Changes] = deque()

    @property
    def urls(self) -> dict[str, str]:
        """The URL of each region's server, as Redis clients take it. Empty before the start."""
        servers = (self._primary, *self._replicas)
        return {
            server.name: f"redis://{LOOPBACK}:{server.port}" for server in servers if server.port
        }

    async def start(self, ports: Mapping[str, int]) -> None:
        """Starts to listen on loopback. A region without a port, or with port 0, gets a free one.

        Raises:
            OSError: A port is in use. Call `stop`.
        """
        for server in (self._primary, *self._replicas):
            await server.start(ports.get(server.name, 0))

    async def stop(self) -> None:
        """Closes all connections. Can be called twice."""
        for server in (self._primary, *self._replicas):
            await server.stop()

    def _replicate(self, changes: _Changes) -> None:
        """Applies changes to the other regions after the delay."""
        self._in_flight.append(changes)
        asyncio.get_running_loop().call_later(self._delay_s, self._apply_oldest)

    def _apply_oldest(self) -> None:
        # Timers that are due at the same time fire in any order, so each takes the oldest changes.
        changes = self._in_flight.popleft()
        for replica in self._replicas:
            replica.apply(changes)


@dataclass(frozen=True, slots=True)
class _Value:
    data: bytes
    expires_at_s: float = math.inf
    """On the clock of `time.monotonic()`."""
    entries: tuple[_Entry, ...] = ()
    """The entries of a stream, which has no other data."""


_Entry = tuple[int, list[bytes]]
"""The number of an entry in a stream, and its fields and values in turn."""
_Changes = dict[bytes, _Value | None]
"""The new value of each changed key. None: the key was deleted."""


@dataclass(slots=True)
class _Session:
    """The state of one connection."""

    protocol: int = 2
    """Version of the protocol. Clients choose 3 with HELLO."""
    queue: list[list[bytes]] | None = None
    """The commands since MULTI. None outside of a transaction."""
    is_doomed: bool = False
    """Whether a command since MULTI was invalid, so that EXEC must fail."""


class _Region:
    """The server of one region: its keys, its commands, and its connections."""

    def __init__(
        self,
        name: str,
        *,
        primary: str = "",
        on_write: Callable[[_Changes], None] | None = None,
    ) -> None:
        self.name = name
        self.port = 0
        self._primary = primary
        self._on_write = on_write
        self._values: dict[bytes, _Value] = {}
        self._changes: _Changes = {}
        self._changed = asyncio.Event()
        """Set by the next change, which then replaces it."""
        self._server: asyncio.Server | None = None
        self._connections: dict[asyncio.Task[None], asyncio.StreamWriter] = {}

    async def start(self, port: int) -> None:
        self._server = await asyncio.start_server(self._serve, LOOPBACK, port)
        self.port = self._server.sockets[0].getsockname()[1]

    async def stop(self) -> None:
        server, self._server = self._server, None
        if server is None:
            return
        await close_server(server)
        for writer in self._connections.values():
            writer.transport.abort()
        self._changed.set()
        await asyncio.gather(*self._connections)
        await server.wait_closed()

    def apply(self, changes: _Changes) -> None:
        """Applies the changes of one write or transaction."""
        for key, value in changes.items():
            if value is None:
                self._values.pop(key, None)
            else:
                self._values[key] = value
        self._changed.set()
        self._changed = asyncio.Event()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Answers the commands of one connection until it ends."""
        task = asyncio.current_task()
        if task is not None:
            self._connections[task] = writer
            task.add_done_callback(self._connections.pop)
        session = _Session()
        try:
            # `stop` may have run between the new connection and the start of this task.
            while self._server is not None and (command := await _read_command(reader)):
                answer = self._execute(session, command)
                if answer is None and command[0].upper() == b"XREAD" and b"BLOCK" in command:
                    answer = await self._wait_for_entries(session, command)
                writer.write(_encode(answer, session.protocol))
                await writer.drain()
        except _Malformed as error:
            writer.write(_encode(_Refused(f"ERR Protocol error: {error}"), session.protocol))
        except (OSError, EOFError, ValueError):
            pass  # the client is gone, or its line is endless
        finally:
            writer.close()

    async def _wait_for_entries(self, session: _Session, command: list[bytes]) -> object:
        """Blocks until XREAD has an answer, or its time has passed."""
        block_ms = _number(command[command.index(b"BLOCK") + 1])
        answer = None
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(block_ms / 1_000 or None):
                while answer is None and self._server is not None:
                    await self._changed.wait()
                    answer = self._execute(session, command)
        return answer

    def _execute(self, session: _Session, command: list[bytes]) -> object:
        """Returns the answer to a command. Errors are answers too."""
        name = command[0].upper().decode(errors="replace")
        try:
            match name:
                case "HELLO":
                    return self._hello(session, command[1:])
                case "MULTI" if session.queue is None:
                    session.queue, session.is_doomed = [], False
                    return _OK
                case "DISCARD" | "EXEC" if session.queue is not None:
                    queue, session.queue = session.queue, None
                    if name == "DISCARD":
                        return _OK
                    if session.is_doomed:
                        raise _Refused(
                            "EXECABORT Transaction discarded because of previous errors."
                        )
                    return self._run(queue)
                case "MULTI" | "DISCARD" | "EXEC":
                    raise _Refused(f"ERR {name} without MULTI, or MULTI within MULTI")
            self._check(name, command)
            if session.queue is not None:
                session.queue.append(command)
                return _QUEUED
            (answer,) = self._run([command])
        except _Refused as error:
            session.is_doomed = True
            return error
        return answer

    def _check(self, name: str, command: list[bytes]) -> None:
        """Refuses an unknown command, a wrong number of arguments, and a write in a replica."""
        known = _COMMANDS.get(name)
        if known is None:
            names = ", ".join((*_COMMANDS, "MULTI", "EXEC", "DISCARD"))
            raise _Refused(
                f"ERR unknown command '{name}': the store of `rendezvous dev` only has {names}."
                " For others, run your own Redis and `rendezvous monitor run`"
            )
        if len(command) <= known.arguments_min:
            raise _Refused(f"ERR wrong number of arguments for '{name}' command")
        if known.writes and self._on_write is None:
            raise _Refused(
                f"READONLY Region {self.name} is a read-only replica. Write in {self._primary}"
            )

    def _run(self, commands: list[list[bytes]]) -> list[object]:
        """Runs commands without interruption, and replicates all their changes as one."""
        answers: list[object] = []
        for command in commands:
            try:
                answer = _COMMANDS[command[0].upper().decode()].run(self, command[1:])
            except _Refused as error:
                answer = error
            answers.append(answer)
        changes, self._changes = self._changes, {}
        if changes and self._on_write is not None:
            self._on_write(changes)
        return answers

    def _hello(self, session: _Session, arguments: list[bytes]) -> dict[str, object]:
        if arguments and arguments[0] not in {b"2", b"3"}:
            raise _Refused("NOPROTO unsupported protocol version")
        session.protocol = int(arguments[0]) if arguments else session.protocol
        return {
            "server": "redis",
            "version": "7.0.0",
            "proto": session.protocol,
            "id": 1,
            "mode": "standalone",
            "role": "replica" if self._on_write is None else "master",
            "modules": [],
        }

    def _value(self, key: bytes) -> _Value | None:
        value = self._values.get(key)
        return None if value is None or value.expires_at_s <= time.monotonic() else value

    def _change(self, key: bytes, value: _Value | None) -> None:
        self._changes[key] = value
        self.apply({key: value})

    # The commands, in alphabetical order. Each returns its answer.

    def delete(self, keys: list[bytes]) -> int:
        found = [key for key in dict.fromkeys(keys) if self._value(key) is not None]
        for key in found:
            self._change(key, None)
        return len(found)

    def exists(self, keys: list[bytes]) -> int:
        return sum(self._value(key) is not None for key in keys)

    def expire(self, arguments: list[bytes]) -> int:
        key, seconds = arguments[0], _number(arguments[1])
        value = self._value(key)
        if value is not None:
            self._change(key, _Value(value.data, time.monotonic() + seconds))
        return int(value is not None)

    def get(self, arguments: list[bytes]) -> bytes | None:
        value = self._value(arguments[0])
        return None if value is None else value.data

    def info(self, _arguments: list[bytes]) -> bytes:
        role = "slave" if self._on_write is None else "master"
        lines = (f"role:{role}", "cluster_enabled:0", "maxmemory_policy:noeviction", "")
        return "\r\n".join(lines).encode()

    def keys(self, arguments: list[bytes]) -> list[object]:
        return [
            key
            for key in self._values
            if self._value(key) is not None and fnmatchcase(key, arguments[0])
        ]

    def mget(self, keys: list[bytes]) -> list[object]:
        return [self.get([key]) for key in keys]

    def mset(self, arguments: list[bytes]) -> str:
        if len(arguments) % 2:
            raise _Refused("ERR wrong number of arguments for 'MSET' command")
        for key, data in zip(arguments[::2], arguments[1::2], strict=True):
            self._change(key, _Value(data))
        return _OK

    def ping(self, arguments: list[bytes]) -> object:
        return arguments[0] if arguments else _Simple("PONG")

    def select(self, arguments: list[bytes]) -> str:
        if arguments[0] != b"0":
            raise _Refused("ERR DB index is out of range: there is only database 0")
        return _OK

    def set(self, arguments: list[bytes]) -> str | None:
        """SET key value [NX | XX] [EX seconds | PX milliseconds]."""
        key, data, *options = arguments
        expires_at_s = math.inf
        words = iter(option.upper() for option in options)
        for word in words:
            if word in {b"NX", b"XX"}:
                if (self._value(key) is None) != (word == b"NX"):
                    return None
            elif word in {b"EX", b"PX"}:
                unit_s = 1.0 if word == b"EX" else 0.001
                expires_at_s = time.monotonic() + unit_s * _number(next(words, b""))
            else:
                raise _Refused("ERR syntax error: SET only has the options EX, PX, NX and XX")
        self._change(key, _Value(data, expires_at_s))
        return _OK

    def xadd(self, arguments: list[bytes]) -> bytes:
        """XADD key [MAXLEN [~] count] * field value [field value …]."""
        key, *words = arguments
        length_max = ARGUMENTS_MAX
        if words[0].upper() == b"MAXLEN":
            words = [word for word in words[1:3] if word not in {b"~", b"="}] + words[3:]
            length_max = _number(words.pop(0))
        if words[:1] != [b"*"] or len(words) % 2 == 0:
            raise _Refused("ERR syntax error: XADD only has the option MAXLEN and the id *")
        stream = self._value(key) or _Value(b"")
        number = stream.entries[-1][0] + 1 if stream.entries else time.time_ns() // 1_000_000
        entries = (*stream.entries, (number, words[1:]))[-length_max:]
        self._change(key, _Value(b"", entries=entries))
        return b"%d-0" % number

    def xread(self, arguments: list[bytes]) -> _Streams | None:
        """XREAD [COUNT count] [BLOCK milliseconds] STREAMS key id."""
        *options, word, key, last_id = arguments
        if word.upper() != b"STREAMS":
            raise _Refused("ERR syntax error: XREAD only reads one stream")
        count = _number(options[options.index(b"COUNT") + 1]) if b"COUNT" in options else None
        stream = self._value(key)
        last = _number(last_id.partition(b"-")[0])
        found = [entry for entry in stream.entries if entry[0] > last] if stream else []
        if not found:
            return None
        return _Streams({key: [[b"%d-0" % number, fields] for number, fields in found[:count]]})


@dataclass(frozen=True, slots=True)
class _Command:
    run: Callable[[_Region, list[bytes]], object]
    arguments_min: int = 0
    writes: bool = field(default=False, kw_only=True)


_COMMANDS = {
    "CLIENT": _Command(lambda _region, _arguments: _OK, 1),  # names and versions of clients
    "DEL": _Command(_Region.delete, 1, writes=True),
    "EXISTS": _Command(_Region.exists, 1),
    "EXPIRE": _Command(_Region.expire, 2, writes=True),
    "GET": _Command(_Region.get, 1),
    "INFO": _Command(_Region.info),
    "KEYS": _Command(_Region.keys, 1),
    "MGET": _Command(_Region.mget, 1),
    "MSET": _Command(_Region.mset, 2, writes=True),
    "PING": _Command(_Region.ping),
    "SELECT": _Command(_Region.select, 1),
    "SET": _Command(_Region.set, 2, writes=True),
    "XADD": _Command(_Region.xadd, 4, writes=True),
    "XREAD": _Command(_Region.xread, 3),
}


def _number(text: bytes) -> int:
    try:
        return int(text)
    except ValueError:
        raise _Refused("ERR value is not an integer or out of range") from None


# The protocol: https://redis.io/docs/latest/develop/reference/protocol-spec/


async def _read_command(reader: asyncio.StreamReader) -> list[bytes]:
    """Returns a command and its arguments, an empty list at the end of the connection.

    Raises:
        _Malformed: This is not a command, or it exceeds a limit.
    """
    line = await reader.readline()
    if not line:
        return []
    if not line.startswith(b"*"):
        words = line.split()  # what people type into a terminal
        return words or [b"PING"]
    arguments = []
    for _ in range(_count(line[1:], ARGUMENTS_MAX)):
        header = await reader.readline()
        if not header.startswith(b"$"):
            raise _Malformed("expected '$'")
        size = _count(header[1:], ARGUMENT_BYTES_MAX)
        arguments.append((await reader.readexactly(size + 2))[:size])
    return arguments or [b"PING"]


def _count(text: bytes, highest: int) -> int:
    try:
        count = int(text)
    except ValueError:
        raise _Malformed("expected a number") from None
    if not 0 <= count <= highest:
        raise _Malformed(f"{count} is not between 0 and {highest}")
    return count


def _encode(answer: object, protocol: int) -> bytes:
    """Returns an answer in the form of the protocol."""
    match answer:
        case None:
            return b"$-1\r\n" if protocol == 2 else b"_\r\n"
        case _Refused():
            return f"-{answer}\r\n".encode()
        case _Simple():
            return f"+{answer}\r\n".encode()
        case int():
            return b":%d\r\n" % answer
        case str() | bytes():
            data = answer.encode() if isinstance(answer, str) else answer
            return b"$%d\r\n%b\r\n" % (len(data), data)
        case list():
            return b"*%d\r\n" % len(answer) + b"".join(_encode(item, protocol) for item in answer)
        case _Streams() if protocol == 2:
            return _encode([list(pair) for pair in answer.items()], protocol)
        case dict():
            head = b"*%d\r\n" % (2 * len(answer)) if protocol == 2 else b"%%%d\r\n" % len(answer)
            pairs = (item for pair in answer.items() for item in pair)
            return head + b"".join(_encode(item, protocol) for item in pairs)
        case _:
            raise TypeError(f"the protocol has no {type(answer).__name__}")
