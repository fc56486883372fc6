"""Keeps the event loop from blocking on standard output and standard error.

A write to a pipe, a terminal or a socket blocks when its buffer is full, for example because the
log shipper hangs. A process therefore loses lines instead: they wait in a bounded queue for a
thread that writes them. The lines that found the queue full, or that could not be written, are
counted. Once the output accepts lines again, the log says how many are missing.
"""

from __future__ import annotations

import atexit
import io
import os
import select
import sys
import threading
from queue import SimpleQueue
from typing import TYPE_CHECKING

import structlog

if TYPE_CHECKING:
    from typing_extensions import Buffer

WRITES_QUEUED_MAX = 1_000
"""Most writes that wait for one output. Each is a line of the log, or a traceback."""
EXIT_WAIT_S = 2.0
"""How long a process that ends waits for one output to accept the queued lines."""

_log = structlog.get_logger("rendezvous")


class QueuedOutput(io.BufferedIOBase):
    """A file that queues what is written to it. `write` never blocks and never fails."""

    def __init__(self, name: str, descriptor: int) -> None:
        self.name = name
        self._descriptor = descriptor
        # `put` of other queues takes a lock that is not reentrant. Python may log while it holds
        # the lock, when it frees an object, and would then wait for itself.
        self._queue: SimpleQueue[bytes | threading.Event]
        self._queue = SimpleQueue()  # tidy: allow unbounded-queues: `write` limits its length
        self.dropped = 0
        """Number of writes that were lost."""
        threading.Thread(target=self._write_queued, name="output", daemon=True).start()

    def writable(self) -> bool:
        """Returns True."""
        return True

    def fileno(self) -> int:
        """Returns the descriptor of the output. Writing to it directly may block."""
        return self._descriptor

    def isatty(self) -> bool:
        """Returns whether the output is a terminal."""
        return os.isatty(self._descriptor)

    def write(self, data: Buffer, /) -> int:
        """Queues the data, or drops it if the queue is full. Returns its length."""
        copy = bytes(data)
        if self._queue.qsize() < WRITES_QUEUED_MAX:
            self._queue.put(copy)
        else:
            self.dropped += 1
        return len(copy)

    def wait_written(self, timeout_s: float = EXIT_WAIT_S) -> bool:
        """Blocks until everything before is written. Returns False if that takes too long."""
        written = threading.Event()
        self._queue.put(written)
        return written.wait(timeout_s)

    def _write_queued(self) -> None:
        reported, works = 0, True
        while True:
            entry = self._queue.get()
            if isinstance(entry, bytes):
                works = self._write_all(entry)
                self.dropped += not works
            if works and self.dropped > reported and self._queue.empty():
                missing, reported = self.dropped - reported, self.dropped
                _log.warning("log_lines_dropped", count=missing)
                if isinstance(entry, threading.Event):
                    self._queue.put(entry)  # behind the line that this may have queued
                    continue
            if isinstance(entry, threading.Event):
                entry.set()

    def _write_all(self, data: bytes) -> bool:
        """Blocks until the output has accepted the data. Returns False if it never will."""
        while data:
            try:
                data = data[os.write(self._descriptor, data) :]
            except BlockingIOError:  # another process made the open file non-blocking
                select.select((), (self._descriptor,), ())
            except OSError:  # its reader is gone, or the disk is full
                return False
        return True


_outputs: list[QueuedOutput] = []


def queue_output() -> None:
    """Queues everything that this process prints or logs from now on.

    Call it once, before the event loop starts. It replaces `sys.stdout` and `sys.stderr`, so that
    it also covers warnings and uncaught exceptions. When the process ends, it waits at most
    `EXIT_WAIT_S` for each of the two.
    """
    # gRPC's C core writes to standard error from its own threads, which would block. A client
    # could make it write a line for each TLS handshake.
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")
    for name in ("stdout", "stderr"):
        stream = getattr(sys, name)
        if stream is None:  # The process was started without it. No other file may get its number.
            stream = os.fdopen(os.open(os.devnull, os.O_WRONLY), "w", closefd=False)
        stream.flush()
        output = QueuedOutput(stream.name, stream.fileno())
        _outputs.append(output)
        atexit.register(output.wait_written)
        queued = io.TextIOWrapper(
            output, encoding=stream.encoding, errors=stream.errors, line_buffering=True
        )
        setattr(sys, name, queued)


def lines_dropped() -> int:
    """Returns how many lines this process could not write."""
    return sum(output.dropped for output in _outputs)
