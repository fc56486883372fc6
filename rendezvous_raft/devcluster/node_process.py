"""Runs a node or a monitor as a child process: starts it, waits until it is ready, stops it.

Whoever answers on the address of a child is not necessarily the child: another process can have its
port. So a child counts as ready only when the process that answers is the child itself.

Each child runs in its own session. A Ctrl-C at the terminal therefore reaches only the parent,
which then stops its children in order. If the parent is killed, the kernel kills the child too: the
child asks for that at its start (`--die-with-parent`, see `cli/server.py`).
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import signal
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

from rendezvous_raft.system.pages import get_page

POLL_INTERVAL_S = 0.05
"""Pause between two readiness checks of a node that is starting."""
LOG_TAIL_LINES = 20
LOG_TAIL_BYTES = 16 * 1024
ANSWER_TIMEOUT_S = 1.0


class NodeFailed(Exception):
    """A node exited or did not become ready. The message includes its last log lines."""

    def __init__(self, message: str, *, log_tail: str) -> None:
        super().__init__(f"{message}\n{log_tail}" if log_tail else message)
        self.log_tail = log_tail


class NodeProcess:
    """A child process that serves `/readyz` and `/statusz`. Belongs to one event loop.

    Args:
        name: Name of the node, for messages.
        command: Program and arguments.
        http_address: `host:port` where the child will serve HTTP.
        log_path: File to append the child's output to.
        environment: Variables in addition to those of this process.
    """

    def __init__(
        self,
        *,
        name: str,
        command: Sequence[str],
        http_address: str,
        log_path: Path,
        environment: Mapping[str, str] | None = None,
    ) -> None:
        self.name = name
        self._command = tuple(command)
        self.http_address = http_address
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
                env=_child_environment() | self._environment,
                stdin=asyncio.subprocess.DEVNULL,
                stdout=log_fd,
                stderr=log_fd,
                start_new_session=True,
            )
        finally:
            os.close(log_fd)

    async def wait_until_ready(self, deadline_s: float) -> None:
        """Blocks until `/readyz` of this child reports that it is ready.

        Args:
            deadline_s: When to give up, on the clock of `time.monotonic()`.

        Raises:
            NodeFailed: The child exited, or the deadline passed.
        """
        reason = "it was never checked"
        while time.monotonic() < deadline_s:
            if not self.running:
                raise self._failure(f"{self.name} exited during its start ({self._ending()})")
            ready, reason = await fetch_readiness(self.http_address)
            if ready:
                pid = (await fetch_status(self.http_address)).get("pid")
                if self._started(pid):
                    return
                # The child is about to find out that it cannot listen there, and to exit.
                reason = f"process {pid}, which is another one, answers on {self.http_address}"
            await asyncio.sleep(POLL_INTERVAL_S)
        raise self._failure(f"{self.name} did not become ready in time: {reason}")

    async def wait_exit(self) -> int:
        """Blocks until the child exits and returns its exit status, negative for a signal."""
        if self._process is None:
            raise RuntimeError(f"{self.name} was never started")
        return await self._process.wait()

    async def stop(self, *, grace_s: float = 10.0) -> int | None:
        """Stops the child with SIGTERM, or with SIGKILL after `grace_s`. Returns its exit status.

        Does nothing if the child has exited or was never started (then it returns None). A stop
        that is cancelled still kills the child.
        """
        if self._process is None:
            return None
        try:
            self._signal(signal.SIGTERM)
            with contextlib.suppress(TimeoutError):
                return await asyncio.wait_for(self._process.wait(), grace_s)
        finally:
            self._signal(signal.SIGKILL)
        return await self._process.wait()

    def kill(self) -> None:
        """Kills the child at once (SIGKILL), like a crash. Does nothing if it has exited."""
        self._signal(signal.SIGKILL)

    def log_tail(self) -> str:
        """Returns the last lines that the latest child wrote."""
        with contextlib.suppress(FileNotFoundError), self._log_path.open("rb") as log:
            size = log.seek(0, os.SEEK_END)
            log.seek(max(self._log_start, size - LOG_TAIL_BYTES))
            lines = log.read().decode("utf-8", errors="replace").splitlines()
            return "\n".join(f"  | {line}" for line in lines[-LOG_TAIL_LINES:])
        return ""

    def _started(self, pid: object) -> bool:
        """Returns whether a process is the child, or was started by it, for example by `strace`."""
        if not isinstance(pid, int):
            return False
        try:
            return os.getsid(pid) == self.pid  # each child has its own session
        except ProcessLookupError:
            return False

    def _signal(self, number: signal.Signals) -> None:
        if self.running and self._process is not None:
            with contextlib.suppress(ProcessLookupError):  # it exited in this moment
                self._process.send_signal(number)

    def _ending(self) -> str:
        return "never started" if self.returncode is None else describe_exit(self.returncode)

    def _failure(self, message: str) -> NodeFailed:
        return NodeFailed(f"{message}; log: {self._log_path}", log_tail=self.log_tail())


def describe_exit(returncode: int) -> str:
    """Returns an exit status in words: `exit status 3`, `killed by SIGKILL`."""
    if returncode >= 0:
        return f"exit status {returncode}"
    try:
        return f"killed by {signal.Signals(-returncode).name}"
    except ValueError:
        return f"killed by signal {-returncode}"


def _child_environment() -> dict[str, str]:
    # In a node, RENDEZVOUS_* variables override the configuration file. Those in our environment
    # are meant for the caller's own commands.
    return {name: text for name, text in os.environ.items() if not name.startswith("RENDEZVOUS_")}


async def fetch_readiness(http_address: str) -> tuple[bool, str]:
    """Returns whether `/readyz` answers with status 200, and the text of the answer or the error.

    Never raises for a node that is down, slow or sends something else than HTTP.
    """
    try:
        status, text = await fetch_page(http_address, "/readyz")
    except (OSError, ValueError) as error:
        return False, str(error)
    return status == 200, text


async def fetch_status(http_address: str) -> dict[str, object]:
    """Returns the fields of `/statusz`. Empty if no node or monitor answers."""
    try:
        _, text = await fetch_page(http_address, "/statusz")
        fields = json.loads(text)
    except (OSError, ValueError):
        return {}
    return fields if isinstance(fields, dict) else {}


async def fetch_page(address: str, path: str) -> tuple[int, str]:
    """Returns status and text of a page.

    Raises:
        OSError: Nobody answers in time.
        ValueError: The answer is not HTTP.
    """
    try:
        async with asyncio.timeout(ANSWER_TIMEOUT_S):
            status, body = await get_page(address, path)
    except TimeoutError:
        raise TimeoutError(f"no answer within {ANSWER_TIMEOUT_S:g} s") from None
    return status, body.decode("utf-8", errors="replace").strip()
