"""A process loses lines when its output is stuck, and never waits for it."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from rendezvous_raft.base.observability.output import WRITES_QUEUED_MAX, QueuedOutput
from rendezvous_raft.devcluster.topology import free_ports

SECONDS = 30.0
"""Timeout of every wait."""
MORE_THAN_A_PIPE_HOLDS = b"x" * (2 << 20) + b"\n"


def test_lines_that_find_the_queue_full_are_counted_and_reported() -> None:
    reader, writer = os.pipe()
    with os.fdopen(reader, "rb") as read, os.fdopen(writer, "wb"), capture_logs() as logs:
        output = QueuedOutput("test", writer)
        output.write(MORE_THAN_A_PIPE_HOLDS)
        total = WRITES_QUEUED_MAX + 10
        for _ in range(total):
            output.write(b"line\n")
        assert not output.wait_written(timeout_s=0)
        assert output.dropped >= 10 - 1  # the thread may have taken the first one already
        received = [read.readline()]
        received += [read.readline() for _ in range(total - output.dropped)]
        assert output.wait_written(SECONDS)
        assert received == [MORE_THAN_A_PIPE_HOLDS, *[b"line\n"] * (total - output.dropped)]
        assert logs == [
            {"event": "log_lines_dropped", "count": output.dropped, "log_level": "warning"}
        ]


def test_lines_for_a_closed_pipe_are_counted() -> None:
    reader, writer = os.pipe()
    os.close(reader)
    with os.fdopen(writer, "wb"), capture_logs() as logs:
        output = QueuedOutput("test", writer)
        for _ in range(3):
            output.write(b"line\n")
        assert output.wait_written(SECONDS)
    assert output.dropped == 3
    assert logs == []


def test_several_can_wait_at_the_same_time() -> None:
    reader, writer = os.pipe()
    with os.fdopen(reader, "rb") as read, os.fdopen(writer, "wb"):
        output = QueuedOutput("test", writer)
        output.write(MORE_THAN_A_PIPE_HOLDS)
        assert not output.wait_written(timeout_s=0)
        assert not output.wait_written(timeout_s=0)
        assert read.readline() == MORE_THAN_A_PIPE_HOLDS
        assert output.wait_written(SECONDS)


def test_an_open_file_that_does_not_block_gets_all_lines() -> None:
    """Another process that has the same terminal or pipe may have changed its mode."""
    reader, writer = os.pipe()
    os.set_blocking(writer, False)
    with os.fdopen(reader, "rb") as read, os.fdopen(writer, "wb"):
        output = QueuedOutput("test", writer)
        output.write(MORE_THAN_A_PIPE_HOLDS)
        assert read.readline() == MORE_THAN_A_PIPE_HOLDS
    assert output.dropped == 0


FAILING = """
import sys, threading, warnings
from rendezvous_raft.base.observability.output import queue_output
queue_output()
print("printed")
warnings.warn("warned")
class Fragile:
    def __del__(self):
        raise ValueError("freed")
Fragile()
sys.exit(3) if len(sys.argv) > 1 else 1 / 0
"""


@pytest.mark.slow
@pytest.mark.parametrize("status", [1, 3])
def test_the_last_lines_before_an_exit_are_written(status: int) -> None:
    command = [sys.executable, "-c", FAILING, *["exit"] * (status == 3)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=SECONDS, check=False)
    assert done.returncode == status
    assert done.stdout == "printed\n"
    expected = ["UserWarning: warned", "ValueError: freed", *["ZeroDivisionError"] * (status == 1)]
    assert [text for text in expected if text not in done.stderr] == []


@contextmanager
def unread_pipe() -> Iterator[int]:
    """Yields the end for writing of a pipe that is full."""
    reader, writer = os.pipe()
    with os.fdopen(reader, "rb"), os.fdopen(writer, "wb"):
        os.set_blocking(writer, False)
        for size in (4096, 1):
            try:
                while True:
                    os.write(writer, b"x" * size)
            except BlockingIOError:
                pass
        os.set_blocking(writer, True)
        yield writer


@contextmanager
def closed_pipe() -> Iterator[int]:
    """Yields the end for writing of a pipe that nobody can read."""
    reader, writer = os.pipe()
    os.close(reader)
    with os.fdopen(writer, "wb"):
        yield writer


@contextmanager
def no_output() -> Iterator[None]:
    """Stands for a process that is started without standard output and standard error."""
    yield None


CLOSING = ("sh", "-c", 'exec "$0" "$@" >&- 2>&-')
SERVER = "server run --log-format console --grpc-address 127.0.0.1:0"
MONITOR = (
    "--endpoints 127.0.0.1:1 monitor run --service s --region eu --datastore embedded --path x"
)


@pytest.mark.slow
@pytest.mark.real_start
@pytest.mark.parametrize("command", [SERVER, MONITOR], ids=["server", "monitor"])
@pytest.mark.parametrize("pipe", [unread_pipe, closed_pipe, no_output])
def test_a_process_serves_and_ends_although_nobody_reads_its_output(
    command: str, pipe: Callable[[], AbstractContextManager[int | None]], tmp_path: Path
) -> None:
    (port,) = free_ports(1)
    words = [*command.split(), "--http-address", f"127.0.0.1:{port}"]
    with pipe() as output:
        process = subprocess.Popen(
            [*(CLOSING if output is None else ()), sys.executable, "-m", "rendezvous_raft", *words],
            stdout=output,
            stderr=output,
            cwd=tmp_path,
        )
        try:
            assert "rendezvous_log_lines_dropped_total" in page_of(process, port)
            process.send_signal(signal.SIGTERM)
            assert process.wait(SECONDS) == 0
        finally:
            process.kill()
            process.wait()


def page_of(process: subprocess.Popen[bytes], port: int) -> str:
    """Returns the metrics of a process as soon as it serves them, or "" if it ends before."""
    while True:
        try:
            with urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics", timeout=5) as page:
                return page.read().decode()
        except OSError:
            with suppress(subprocess.TimeoutExpired):
                process.wait(0.05)
                return ""
