"""Runs a node or a monitor as a child process: starts it, waits until it is ready, stops it.

Whoever answers on the address of a child is not necessarily the child: another process can have its
port. So a child counts as ready only when the process that answers is the child itself.

If the parent is killed, the kernel kills the child too: the child asks for that at its start
(`--die-with-parent`, see `cli/server.py`).
"""

from __future__ import annotations

import asyncio
import json
import os
import signal
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

import aiohttp

from rendezvous_raft.devcluster.child_process import ChildProcess

POLL_INTERVAL_S = 0.05
"""Pause between two readiness checks of a node that is starting."""
ANSWER_TIMEOUT_S = 1.0


class NodeFailed(Exception):
    """A node exited or did not become ready. The message includes its last log lines."""

    def __init__(self, message: str, *, log_tail: str) -> None:
        super().__init__(f"{message}\n{log_tail}" if log_tail else message)
        self.log_tail = log_tail


class NodeProcess(ChildProcess):
    """A child process that serves `/readyz` and `/statusz` at `http_address`."""

    def __init__(
        self,
        *,
        name: str,
        command: Sequence[str],
        http_address: str,
        log_path: Path,
        environment: Mapping[str, str] | None = None,
    ) -> None:
        super().__init__(name=name, command=command, log_path=log_path, environment=environment)
        self.http_address = http_address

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

    def _started(self, pid: object) -> bool:
        """Returns whether a process is the child, or was started by it, for example by `strace`."""
        if not isinstance(pid, int):
            return False
        try:
            return os.getsid(pid) == self.pid  # each child has its own session
        except ProcessLookupError:
            return False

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
        async with (
            asyncio.timeout(ANSWER_TIMEOUT_S),
            aiohttp.request("GET", f"http://{address}{path}", allow_redirects=False) as answer,
        ):
            return answer.status, (await answer.text("utf-8", errors="replace")).strip()
    except TimeoutError:
        raise TimeoutError(f"no answer within {ANSWER_TIMEOUT_S:g} s") from None
    except aiohttp.ClientConnectorError as error:
        raise error.os_error from None
    except aiohttp.ClientError as error:
        raise ValueError(f"no complete answer in HTTP: {error}") from None
