"""Runs the server of a datastore as a child process, for tests and benchmarks.

The child writes to a log file. On Linux, the kernel kills it when this process dies.
"""

from __future__ import annotations

import asyncio
import os
import shutil
import signal
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from pathlib import Path

from rendezvous_raft.devcluster.child_process import ChildProcess
from rendezvous_raft.devcluster.topology import LOOPBACK
from rendezvous_raft.lab.stores.geo import GeoStoreError

READY_TIMEOUT_S = 240.0
"""RabbitMQ needs more than a minute on a busy machine. A server that exits is noticed at once."""
READY_POLL_INTERVAL_S = 0.02


def find_program(name: str, package: str, *, first_in: str = "") -> str:
    """Returns the path of a program.

    Args:
        name: The name of the program.
        package: The package that installs it, for the error.
        first_in: A directory to search before those on the PATH.

    Raises:
        GeoStoreError: It is not installed. The message names the package.
    """
    path = os.environ.get("PATH", os.defpath)
    program = shutil.which(name, path=f"{first_in}{os.pathsep}{path}" if first_in else path)
    if program is None:
        raise GeoStoreError(f"{name} is not installed; install the package {package}")
    return program


class StoreProcess:
    """A server with its own directory. Belongs to one event loop.

    Args:
        command: Program and arguments.
        directory: The directory of the server. It is created if it does not exist.
        stop_signal: Makes the server stop without waiting for its clients.
        environment: Environment variables to add to those of this process.
    """

    def __init__(
        self,
        command: Sequence[str],
        directory: Path,
        *,
        stop_signal: signal.Signals = signal.SIGTERM,
        environment: Mapping[str, str] | None = None,
    ) -> None:
        self._stop_signal = stop_signal
        self._directory = directory
        setpriv = shutil.which("setpriv")
        limits = [] if setpriv is None else [setpriv, "--pdeathsig", "KILL", "--"]
        self._child = ChildProcess(
            name=command[0],
            command=[*limits, *command],
            log_path=directory / "server.log",
            environment=environment,
            directory=directory,
        )

    @property
    def pid(self) -> int:
        """The process id of the server."""
        if not self._child.pid:
            raise GeoStoreError(f"{self._child.name} was never started")
        return self._child.pid

    async def start(self, is_ready: Callable[[], Awaitable[bool]]) -> None:
        """Starts the server, and blocks until `is_ready` returns True.

        Raises:
            GeoStoreError: It did not start. The message has the end of its log.
        """
        self._directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        await self._child.start()
        try:
            await self.wait(is_ready)
        except BaseException:
            await self.stop()
            raise

    async def stop(self) -> None:
        """Stops the server with its signal, or with SIGKILL if that takes too long."""
        self._child.send_signal(signal.SIGCONT)
        await self._child.stop(number=self._stop_signal)

    async def kill(self) -> None:
        """Kills the server at once, like a crash, and waits until its children have noticed.

        PostgreSQL refuses to start while a backend of the killed server holds the shared memory.
        """
        self._child.send_signal(signal.SIGSTOP)  # so that it starts no further child
        children = _children_of(self.pid) if self._child.running else []
        await self._child.stop(number=signal.SIGKILL)
        deadline = time.monotonic() + READY_TIMEOUT_S
        while any(map(_parent_of, children)) and time.monotonic() < deadline:  # noqa: ASYNC110
            await asyncio.sleep(READY_POLL_INTERVAL_S)

    async def wait(
        self, is_ready: Callable[[], Awaitable[bool]], timeout_s: float = READY_TIMEOUT_S
    ) -> None:
        """Blocks until `is_ready` returns True. Raises the error of `start`."""
        deadline = time.monotonic() + timeout_s
        while self._child.running and time.monotonic() < deadline:
            if await is_ready():
                return
            await asyncio.sleep(READY_POLL_INTERVAL_S)
        raise GeoStoreError(f"{self._child.name} did not start:\n{self.log_tail()}")

    def log_tail(self) -> str:
        """Returns the last lines that the server has written to its log."""
        return self._child.log_tail()


def _children_of(pid: int) -> list[Path]:
    """Returns the directories of the children in /proc. Empty on a system without /proc."""
    return [process for process in Path("/proc").glob("[0-9]*") if _parent_of(process) == pid]


def _parent_of(process: Path) -> int | None:
    """Returns the pid of the parent, or None if the process has ended."""
    try:
        state, parent, *_ = (process / "stat").read_bytes().rpartition(b")")[2].split()
    except (OSError, ValueError):
        return None
    return None if state == b"Z" else int(parent)


async def accepts_connections(port: int) -> bool:
    """Returns whether a server on this machine accepts connections to a port."""
    try:
        _, writer = await asyncio.open_connection(LOOPBACK, port)
    except OSError:
        return False
    writer.close()
    return True
