"""Finds the worker processes of a server such as gunicorn, and notices when one ends.

The state is in the process that accepts the connections. Its master keeps the port and forks an
empty one, so no client can see the loss. Linux shows it in `/proc`; elsewhere no worker is found.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path

from rendezvous_raft.base.settings.addresses import Address

PROBES = 3
"""A server that forks for each of these connections has no worker."""
PROBE_PAUSE_S = 0.02
_PROC = Path("/proc")
_ESTABLISHED, _DEFERRED = "01", "03"
"""States in `/proc/net/tcp`. With `TCP_DEFER_ACCEPT`, the second lasts until bytes arrive."""


class Workers:
    """The process that accepts connections, and its siblings with the same command line."""

    def __init__(self) -> None:
        self._master = 0
        self._kind = b""
        self._births: dict[int, bytes | None] = {}
        """By process id. The time of the start tells a process from a later one with its id."""

    @property
    def pids(self) -> list[int]:
        """The process ids. There are none if the command itself accepts the connections."""
        return list(self._births)

    async def find(self, root: int, address: Address, may_wait: Callable[[], bool]) -> None:
        """Opens a connection without a request, and looks which descendant of `root` accepts it."""
        for _ in range(PROBES):
            earlier = _family(root)
            with suppress(OSError):
                pid = await _acceptor(root, address, may_wait)
                if pid in {None, root}:
                    return
                if pid in earlier:
                    self._master, self._kind = int(_stat(pid)[1]), _kind(pid)
                    self._births = {pid: _birth(pid)}
                    self.add_siblings()
                    return

    def add_siblings(self) -> None:
        """Also watches the workers that the master has started meanwhile."""
        for pid in _children(self._master) if self._master else ():
            if pid not in self._births and _kind(pid) == self._kind:
                self._births[pid] = _birth(pid)

    def ended(self) -> list[int]:
        """Returns the workers that have ended."""
        return [pid for pid, birth in self._births.items() if not birth or _birth(pid) != birth]

    def forget_ended(self) -> None:
        """Watches the successors of the workers that have ended."""
        for pid in self.ended():
            del self._births[pid]
        self.add_siblings()


async def _acceptor(root: int, address: Address, may_wait: Callable[[], bool]) -> int | None:
    _, writer = await asyncio.open_connection(address.host, address.port)
    with closing(writer):
        ports = address.port, writer.get_extra_info("sockname")[1]
        while may_wait():
            await asyncio.sleep(PROBE_PAUSE_S)
            state, inode = await asyncio.to_thread(_server_side, *ports)
            if state == _DEFERRED:
                writer.write(b"\r")  # begins an empty line, which may precede a request
            elif state != _ESTABLISHED:
                break
            elif inode != "0":  # a connection gets its inode when it is accepted
                return await asyncio.to_thread(_holder, root, f"socket:[{inode}]")
    return None


def _server_side(server_port: int, client_port: int) -> tuple[str, str]:
    """Returns state and inode of the server's end of a connection, or empty texts."""
    ends = re.compile(rf":{server_port:04X} \w+:{client_port:04X} (0[13]) (?:\S+ +){{5}}(\d+)")
    for table in ("tcp", "tcp6"):
        with suppress(OSError):
            if found := ends.search((_PROC / "net" / table).read_text()):
                return found[1], found[2]
    return "", ""


def _holder(root: int, target: str) -> int | None:
    """Returns the youngest generation's process that has a file open."""
    for pid in reversed(_family(root)):
        for descriptor in _entries(_PROC / str(pid) / "fd"):
            with suppress(OSError):
                if str(descriptor.readlink()) == target:
                    return pid
    return None


def _family(root: int) -> list[int]:
    """Returns a process and its descendants, parents first."""
    return [root, *(pid for child in _children(root) for pid in _family(child))]


def _children(pid: int) -> list[int]:
    threads = _entries(_PROC / str(pid) / "task")
    return [int(word) for thread in threads for word in _read(thread / "children").split()]


def _kind(pid: int) -> bytes:
    """Returns the command line without the numbers in which workers differ."""
    return re.sub(rb"\d+", b"", _read(_PROC / str(pid) / "cmdline"))


def _birth(pid: int) -> bytes | None:
    """Returns when a process has started, or None if it has ended."""
    with suppress(OSError):
        fields = _stat(pid)
        return None if fields[0] in b"ZX" else fields[19]
    return None


def _stat(pid: int) -> list[bytes]:
    """Returns the fields of `/proc/PID/stat` from the state on. Raises `OSError`."""
    return (_PROC / str(pid) / "stat").read_bytes().rpartition(b")")[2].split()


def _entries(directory: Path) -> list[Path]:
    with suppress(OSError):
        return list(directory.iterdir())
    return []


def _read(file: Path) -> bytes:
    with suppress(OSError):
        return file.read_bytes()
    return b""
