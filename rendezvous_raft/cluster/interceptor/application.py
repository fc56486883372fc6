"""The local copy of the application: its processes, its port and its working directory."""

from __future__ import annotations

import asyncio
import errno
import os
import random
import re
import shutil
import signal
import socket
import subprocess
import time
from collections.abc import Sequence
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import IO

from rendezvous_raft.base.settings.addresses import Address
from rendezvous_raft.cluster.interceptor.settings import ReplicaConfig
from rendezvous_raft.cluster.interceptor.workers import Workers

POLL_S = 0.02
STOP_S = 5.0
"""Time between SIGTERM and SIGKILL at a graceful shutdown."""
CANNOT_START = "the application cannot start"
"""Begins the messages at which `--dev` gives up."""
_GUARD = ("/bin/sh", "-c", "trap '' HUP INT TERM; read line; kill -s KILL 0")
"""Kills its process group when its input ends, which it does when the interceptor dies."""
FILES_MAX = 1_000
"""Files that `Application.files` looks at. It runs on the event loop."""
_PRIVATE_PORTS = range(61_000, 65_536)
"""By default, Linux gives these ports to no outgoing connection, and to no server that asks for any
free port. So they stay free while an application starts."""
_PLACEHOLDER = re.compile(r"\{(\{(?:port|directory)\})\}|(?<!\$)\{(port|directory)\}")
_SCRIPTS = frozenset(
    (".py", ".pyz", ".js", ".mjs", ".cjs", ".ts", ".rb", ".pl", ".php", ".sh", ".jar")
)


class Broken(Exception):
    """Nobody knows the state of the application. The interceptor recovers it."""


class Stuck(Exception):
    """The replica stays out of service until an operator acts."""


def located(command: Sequence[str]) -> list[str]:
    """Returns a command whose program and scripts are also found from another directory.

    Other files stay relative: the copies must not share them.
    """
    found = list(command)
    for place, word in enumerate(command):
        is_code = Path(word).suffix in _SCRIPTS or (not place and "/" in word)
        if is_code and os.path.isfile(word):  # noqa: PTH113 - never raises, for any text
            found[place] = str(Path(word).absolute())
    return found


def filled(command: Sequence[str], *, port: int, directory: Path) -> list[str]:
    """Replaces `{port}` and `{directory}`. `{{port}}` gives `{port}`, and `${port}` stays."""
    values = {"port": str(port), "directory": str(directory)}
    return [_PLACEHOLDER.sub(lambda found: found[1] or values[found[2]], word) for word in command]


def reserve_port() -> socket.socket:
    """Returns a UDP socket on a port that is free for TCP.

    While it is open, no other interceptor chooses that port. Otherwise one could deliver its
    requests to the application of another. Nothing can hold the TCP port until the application
    listens there, because an application without `SO_REUSEADDR` would then find it in use.

    Raises:
        OSError: No port is free.
    """
    for port in random.SystemRandom().sample(_PRIVATE_PORTS, len(_PRIVATE_PORTS)):
        with socket.socket() as probe:
            reservation = socket.socket(type=socket.SOCK_DGRAM)
            try:
                reservation.bind(("127.0.0.1", port))
                probe.bind(("127.0.0.1", port))
            except OSError:
                reservation.close()
            else:
                return reservation
    first, last = _PRIVATE_PORTS[0], _PRIVATE_PORTS[-1]
    raise OSError(errno.EADDRINUSE, f"no port from {first} to {last} is free on 127.0.0.1")


class Application:
    """Starts and stops the command, or with `app_address` only waits for the application.

    The command, its children and the snapshot commands share a process group with `_GUARD`.
    """

    def __init__(self, config: ReplicaConfig, command: Sequence[str]) -> None:
        self.is_child = config.app_address is None
        self.address = Address.parse(config.app_address or "127.0.0.1:0")
        self.workers = Workers()
        self._config = config
        self._command = located(command)
        self._guard: subprocess.Popen[bytes] | None = None
        self._process: subprocess.Popen[bytes] | None = None
        self._reservation: socket.socket | None = None

    @property
    def pid(self) -> int | None:
        """The process id of the command, while it runs."""
        return self._process.pid if self._process else None

    def ending(self) -> str | None:
        """Returns how the command has ended, or None if it has not."""
        for process in (self._process, self._guard):
            if process is not None and (code := process.poll()) is not None:
                return f"exited with status {code}" if code >= 0 else f"got signal {-code}"
        return None

    def files(self) -> dict[str, tuple[int, int]]:
        """Returns size and time of the files in the working directory, except for logs."""
        found, directory = {}, self._config.app_dir
        paths = (Path(parent, name) for parent, _, names in os.walk(directory) for name in names)
        for path in islice(paths, FILES_MAX):
            with suppress(OSError):
                if path.suffix not in {".log", ".pyc"}:
                    status = path.lstat()
                    found[str(path.relative_to(directory))] = (status.st_size, status.st_mtime_ns)
        return found

    def empty_directory(self, *, with_template: bool) -> None:
        """Deletes the files of the stopped application. Blocks."""
        directory = self._config.app_dir
        if directory.exists():
            directory.chmod(0o700)
            for parent, names, _ in os.walk(directory):
                for inner in (Path(parent, name) for name in names):
                    if not inner.is_symlink():
                        inner.chmod(0o700)  # a read-only directory would keep its files
            shutil.rmtree(directory)
        if with_template and self._config.app_template:
            shutil.copytree(self._config.app_template, directory, symlinks=True)
        directory.mkdir(exist_ok=True)
        directory.chmod(0o700)

    async def start(self) -> None:
        """Starts the command, and blocks until it accepts connections. Raises `Broken`."""
        self._config.app_dir.mkdir(exist_ok=True)
        self._guard = subprocess.Popen(  # noqa: ASYNC220, S603 - uvloop knows no process groups
            _GUARD, stdin=subprocess.PIPE, process_group=0
        )
        candidates = [self.address]
        if self.is_child:
            port = self._config.app_port
            if not port:
                try:
                    self._reservation = reserve_port()
                except OSError as error:
                    raise Broken(f"{CANNOT_START}: {error.strerror}; set app_port") from None
                port = self._reservation.getsockname()[1]
            self.address = Address("127.0.0.1", port)
            candidates = [self.address]
            if await self.is_listening():
                raise Broken(f"{CANNOT_START}: another process listens on {self.address}")
            candidates.append(Address("::1", port))  # where some runtimes put `localhost`
            command = filled(self._command, port=port, directory=self._config.app_dir)
            try:
                self._process = self._spawn(command, None, None)
            except OSError as error:
                raise Broken(f"{CANNOT_START}: {error}") from None
        timeout_s = self._config.app_start_timeout_s
        deadline_s = time.monotonic() + timeout_s

        def may_wait() -> bool:
            return time.monotonic() < deadline_s and not self.ending()

        while time.monotonic() < deadline_s:
            if ending := self.ending():
                raise Broken(f"{CANNOT_START}: it {ending} in {self._config.app_dir}")
            for address in candidates:
                if await self.is_listening(address):
                    self.address = address
                    if self._process:
                        await self.workers.find(self._process.pid, address, may_wait)
                    if ending := self.ending():
                        raise Broken(f"{CANNOT_START}: it {ending} in {self._config.app_dir}")
                    return
            await asyncio.sleep(POLL_S)
        raise Broken(
            f"{CANNOT_START}: nothing listens on {self.address} after {timeout_s:g} s. It must use"
            " {port} or the variable PORT; see also the settings app_port and app_start_timeout_s"
        )

    async def is_listening(self, address: Address | None = None) -> bool:
        """Returns whether a connection is accepted."""
        address = address or self.address
        try:
            async with asyncio.timeout(STOP_S):
                transport, _ = await asyncio.get_running_loop().create_connection(
                    asyncio.Protocol, address.host, address.port
                )
        except OSError:
            return False
        transport.close()
        return True

    async def run(
        self, setting: str, *, source: IO[bytes] | None = None, target: IO[bytes] | None = None
    ) -> None:
        """Runs the shell command of a setting beside the application. Raises `Broken`."""
        process = self._spawn(("/bin/sh", "-c", getattr(self._config, setting)), source, target)
        try:
            if not await _ended(process, self._config.app_start_timeout_s):
                raise Broken(f"{setting} did not end within app_start_timeout_s")
        finally:
            process.kill()
            process.wait()
        if process.returncode:
            raise Broken(f"{setting} ended with status {process.returncode}")

    async def stop(self, *, grace_s: float = 0.0) -> None:
        """Ends the whole process group. With a grace period, SIGTERM comes first."""
        if self._guard is None:
            return
        try:
            if grace_s and self._process:
                self._signal(self._guard.pid, signal.SIGTERM)
                await _ended(self._process, grace_s)
        finally:
            self._signal(self._guard.pid, signal.SIGKILL)
            if self._process:
                self._process.kill()  # it may have left the group
        if self._process:
            await _ended(self._process, STOP_S)
        self._guard.communicate()
        if self._reservation:
            self._reservation.close()
        self._guard = self._process = self._reservation = None
        self.workers = Workers()

    def _spawn(
        self, command: Sequence[str], source: IO[bytes] | None, target: IO[bytes] | None
    ) -> subprocess.Popen[bytes]:
        directory = self._config.app_dir
        return subprocess.Popen(  # noqa: S603 - the user's own command
            command,
            cwd=directory,
            env={**os.environ, "PORT": str(self.address.port), "PWD": str(directory)},
            stdin=source or subprocess.DEVNULL,
            stdout=target,
            process_group=self._guard.pid if self._guard else None,
        )

    @staticmethod
    def _signal(group: int, number: signal.Signals) -> None:
        with suppress(ProcessLookupError, PermissionError):  # macOS refuses a group of zombies
            os.killpg(group, number)


async def _ended(process: subprocess.Popen[bytes], timeout_s: float) -> bool:
    deadline_s = time.monotonic() + timeout_s
    while process.poll() is None and time.monotonic() < deadline_s:  # noqa: ASYNC110
        await asyncio.sleep(POLL_S)
    return process.returncode is not None
