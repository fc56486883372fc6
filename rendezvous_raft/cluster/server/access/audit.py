"""The audit log: one line of JSON for each administrative or refused call.

It also has a line for each branch that somebody other than its monitor has ended.

The event loop only queues a line; a thread writes the file. Anybody can cause refusals at will, so
their lines are limited for each caller and in total. Administrative calls never count against
these limits.
"""

from __future__ import annotations

import json
import os
import queue
import threading
import time
from collections import Counter
from collections.abc import Callable, Mapping
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Literal, TypeAlias

if TYPE_CHECKING:
    from structlog.typing import FilteringBoundLogger

    from rendezvous_raft.cluster.server.access.roles import Caller

Decision: TypeAlias = Literal["allowed", "refused", "would_refuse"]

INTERVAL_S = 10.0
LINES_PER_CALLER_MAX = 20
"""Limited lines of one caller in one interval."""
LINES_MAX = 200
"""Limited lines of all callers in one interval."""
ENDS_PER_CALLER_MAX = 1_000
"""Lines about the branches that one caller has ended in one interval: one full call."""
LINES_QUEUED_MAX = 10_000
"""Lines that wait for the disk. Limited lines may fill half of the queue."""
TEXT_CHARS_MAX = 512
CLOSE_S_MAX = 2.0
"""How long a node that shuts down waits for the queued lines."""


class AuditFile:
    """Appends lines to a file in a thread. A full file becomes `NAME.1`, which it replaces.

    Args:
        path: the file. It is opened for each write, so other tools may rotate it too.
        bytes_max: the size of a full file.
        failed: receives the reason, in the thread, for each line that could not be written.

    Raises:
        OSError: the file cannot be opened.
    """

    def __init__(self, path: Path, *, bytes_max: int, failed: Callable[[str], None]) -> None:
        self._path = path
        self._bytes_max = bytes_max
        self._failed = failed
        self._queue: queue.Queue[bytes | None] = queue.Queue(LINES_QUEUED_MAX + 1)
        self._thread: threading.Thread | None = None
        try:
            self._append(b"")
        except OSError as error:
            raise OSError(f"audit_log: cannot write {path}: {error.strerror or error}") from error

    def put(self, line: bytes, *, is_limited: bool) -> bool:
        """Queues a line. Returns False if the queue has no room for it. Never blocks."""
        if self._queue.qsize() >= (LINES_QUEUED_MAX // 2 if is_limited else LINES_QUEUED_MAX):
            return False
        if self._thread is None:
            self._thread = threading.Thread(target=self._write_queued, name="audit", daemon=True)
            self._thread.start()
        self._queue.put_nowait(line)
        return True

    def close(self) -> None:
        """Blocks until the queued lines are written, for at most `CLOSE_S_MAX`."""
        thread, self._thread = self._thread, None
        if thread is not None:
            self._queue.put_nowait(None)
            thread.join(CLOSE_S_MAX)

    def _write_queued(self) -> None:
        while (line := self._queue.get()) is not None:
            try:
                self._append(line)
            except OSError as error:
                self._failed(f"{self._path}: {error.strerror or error}")

    def _append(self, line: bytes) -> None:
        if (
            line
            and self._path.is_file()
            and self._path.stat().st_size + len(line) > self._bytes_max
        ):
            self._path.replace(f"{self._path}.1")
        # Without O_NONBLOCK, a named pipe that nobody reads would keep the node from starting.
        flags = os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_NONBLOCK
        descriptor = os.open(self._path, flags, 0o600)
        try:
            size = os.fstat(descriptor).st_size
            if os.write(descriptor, line) < len(line):
                os.ftruncate(descriptor, size)  # half a line would spoil the next one
                raise OSError("the disk is full")
        finally:
            os.close(descriptor)


class AuditLog:
    """Decides which lines appear, and what they say. Use it only on the event loop.

    Args:
        node: the name of this node.
        file: receives the lines. None: the log of the node does, as the event `audit`.
        logger: the log of the node.
        dropped: counts a line that is left out.
    """

    def __init__(
        self,
        *,
        node: str,
        file: AuditFile | None,
        logger: FilteringBoundLogger,
        dropped: Callable[[], None],
    ) -> None:
        self._node = node
        self._file = file
        self._logger = logger
        self._dropped = dropped
        self._began_s = time.monotonic()
        self._lines: Counter[str] = Counter()
        """Limited lines of this interval, by caller."""
        self._ends: Counter[str] = Counter()
        """The same for ended branches. Refusals must not use up their room."""
        self._left_out = 0

    def record(
        self,
        caller: Caller,
        action: str,
        decision: Decision,
        *,
        outcome: str,
        peer: str = "",
        reason: str = "",
        targets: Callable[[], Mapping[str, str]] = dict,
        is_limited: bool = True,
    ) -> None:
        """Writes a line, unless the limits leave it out. Only then does it not call `targets`."""
        if is_limited:
            if not self.has_room(caller.name):
                self._leave_out()
                return
            self._lines[caller.name] += 1
        texts = {
            **_who(caller, peer),
            "rpc": action,
            "decision": decision,
            "outcome": outcome,
            "reason": reason,
        }
        fields = {**_shortened(texts), "targets": _shortened(targets())}
        if not self._write("audit", fields, is_limited=is_limited):
            self._leave_out()

    def branch_ended(
        self, caller: Caller, action: str, targets: Mapping[str, str], *, peer: str, outcome: str
    ) -> None:
        """Writes a line about a branch that somebody other than its monitor has closed."""
        self._ends[caller.name] += 1
        texts = {**_who(caller, peer), "rpc": action, "decision": "allowed", "outcome": outcome}
        fields = {**_shortened(texts), "targets": _shortened(targets)}
        has_room = self._ends[caller.name] <= ENDS_PER_CALLER_MAX
        if has_room and self._file is None:
            self._logger.info("branch_ended", **fields)
        elif not (has_room and self._write("branch_ended", fields, is_limited=True)):
            self._leave_out()

    def tick(self) -> None:
        """Begins the next interval if it is due."""
        if time.monotonic() - self._began_s >= INTERVAL_S:
            self.end_interval()

    def end_interval(self) -> None:
        """Renews the limits, and says how many lines are missing."""
        self._began_s = time.monotonic()
        self._lines.clear()
        self._ends.clear()
        if self._left_out and self._write("audit_lines_left_out", {"count": self._left_out}):
            self._left_out = 0

    def close(self) -> None:
        """Blocks until the lines are written. Call it in a thread, after the last line."""
        if self._file is not None:
            self._file.close()

    def has_room(self, name: str) -> bool:
        """Returns whether the limits allow another line of this caller."""
        return self._lines[name] < LINES_PER_CALLER_MAX and self._lines.total() < LINES_MAX

    def _leave_out(self) -> None:
        self._left_out += 1
        self._dropped()

    def _write(self, event: str, fields: Mapping[str, object], *, is_limited: bool = False) -> bool:
        if self._file is not None:
            at = datetime.now(UTC).isoformat(timespec="milliseconds")
            line = json.dumps({"event": event, "at": at, "node": self._node, **fields})
            return self._file.put(f"{line}\n".encode(), is_limited=is_limited)
        # The log of the node limits each place in the code separately, so these are two.
        if is_limited:
            self._logger.warning(event, **fields)
        else:
            self._logger.info(event, **fields)
        return True


def _who(caller: Caller, peer: str) -> dict[str, str]:
    return {
        "identity": caller.name,
        "role": ",".join(caller.roles),
        "serial": caller.identity.serial if caller.identity else "",
        "peer": peer,
    }


def _shortened(texts: Mapping[str, str]) -> dict[str, str]:
    """Cuts the texts, and escapes what a terminal or a reader of lines would interpret."""
    cut = ((name, text[:TEXT_CHARS_MAX]) for name, text in texts.items())
    return {name: text if text.isprintable() else ascii(text)[1:-1] for name, text in cut}
