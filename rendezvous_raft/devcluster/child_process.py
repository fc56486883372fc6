"""Runs a program as a child process that writes to a log file.

Each child runs in its own session. A Ctrl-C at the terminal therefore reaches only the parent,
which then stops its children in order.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
from collections.abc import Mapping, Sequence
from pathlib import Path

LOG_TAIL_LINES = 20
LOG_TAIL_BYTES = 16 * 1024


class ChildProcess:
    """A program that can be started, stopped and started again. Belongs to one event loop.

    Args:
        name: Name of the child, for messages.
        command: Program and arguments.
        log_path: File to append the child's output to.
        environment: Variables in addition to those of this process.
        directory: Its working directory. None: that of this process.
    """

    def __init__(
        self,
        *,
        name: str,
        command: Sequence[str],
        log_path: Path,
        environment: Mapping[str, str] | None = None,
        directory: Path | None = None,
    ) -> None:
        self.name = name
        self._command = tuple(command)
        self._directory = directory
        self._log_path = log_path
        self._environment = dict(environment or {})
        self._process: asyncio.subprocess.Process | None = None
        self._log_start = 0

    @property
    def pid(self) -> int:
        """Process id of the latest child, 0 before the first start."""
        return self._process.pid if self._process else 0

    @property
    def returncode(self) -> int | None:
        """Exit status of the latest child, negative for a signal, None while it runs."""
        return self._process.returncode if self._process else None

    @property
    def running(self) -> bool:
        """Whether the child was started and has not exited."""
        return self._process is not None and self._process.returncode is None

    async def start(self) -> None:
        """Starts the child. Only the current user can read its log file.

        Raises:
            RuntimeError: The child is already running.
            OSError: The program or the log file cannot be opened.
        """
        if self.running:
            raise RuntimeError(f"{self.name} is already running")
        flags = os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC
        log_fd = os.open(self._log_path, flags, 0o600)
        try:
            self._log_start = os.fstat(log_fd).st_size
            self._process = await asyncio.create_subprocess_exec(
                *self._command,
                cwd=self._directory,
                env=_child_environment() | self._environment,
                stdin=asyncio.subprocess.DEVNULL,
                stdout=log_fd,
                stderr=log_fd,
                start_new_session=True,
            )
        finally:
            os.close(log_fd)

    async def wait_exit(self) -> int:
        """Blocks until the child exits and returns its exit status, negative for a signal."""
        if self._process is None:
            raise RuntimeError(f"{self.name} was never started")
        return await self._process.wait()

    async def stop(
        self, *, grace_s: float = 10.0, number: signal.Signals = signal.SIGTERM
    ) -> int | None:
        """Stops the child with a signal, or with SIGKILL after `grace_s`. Returns its exit status.

        Does nothing if the child has exited or was never started (then it returns None). A stop
        that is cancelled still kills the child.
        """
        if self._process is None:
            return None
        try:
            self.send_signal(number)
            with contextlib.suppress(TimeoutError):
                return await asyncio.wait_for(self._process.wait(), grace_s)
        finally:
            self.send_signal(signal.SIGKILL)
        return await self._process.wait()

    def kill(self) -> None:
        """Kills the child at once (SIGKILL), like a crash. Does nothing if it has exited."""
        self.send_signal(signal.SIGKILL)

    def log_tail(self) -> str:
        """Returns the last lines that the latest child wrote."""
        with contextlib.suppress(FileNotFoundError), self._log_path.open("rb") as log:
            size = log.seek(0, os.SEEK_END)
            log.seek(max(self._log_start, size - LOG_TAIL_BYTES))
            lines = log.read().decode("utf-8", errors="replace").splitlines()
            return "\n".join(f"  | {line}" for line in lines[-LOG_TAIL_LINES:])
        return ""

    def send_signal(self, number: signal.Signals) -> None:
        """Sends a signal to the child. Does nothing if it has exited."""
        if self.running and self._process is not None:
            with contextlib.suppress(ProcessLookupError):  # it exited in this moment
                self._process.send_signal(number)


def _child_environment() -> dict[str, str]:
    # In a node, RENDEZVOUS_* variables override the configuration file. Those in our environment
    # are meant for the caller's own commands.
    return {name: text for name, text in os.environ.items() if not name.startswith("RENDEZVOUS_")}
