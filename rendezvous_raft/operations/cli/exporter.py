"""The process beside the application that serves the metrics of `rendezvous run --metrics`.

The application still replaces `rendezvous run`, so it keeps its process id, its signals and its
exit status. The exporter is neither its child nor in its session, and has none of its descriptors.
The application never waits for the exporter: they share only the files of `shared_counts.py`.

The exporter ends when the application's first process has ended, and its *lifeline* is closed. That
is a pipe which the application inherits. A daemon or a new master of gunicorn keeps the pipe open,
whereas a program that `subprocess` starts does not get it, and so cannot keep the port busy.
"""

from __future__ import annotations

import fcntl
import gc
import os
import platform
import secrets
import select
import shutil
import signal
import socket
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from socketserver import ThreadingTCPServer
from typing import Any

from rendezvous_raft.base.system import COUNTS_VARIABLE, shared_counts

RETRY_S = 1.0
"""How often the exporter tries a port that was taken, as by the server that is being replaced."""
POLL_S = 0.2
"""How often it looks for the application's process, on a system that does not report the end."""
SILENCE_S_MAX = 10.0
"""How long a client may stay silent."""
CLIENTS_MAX = 32
"""How many connections it serves at once. Each takes a thread."""
_PREFIX = "rendezvous-metrics-"
_LIFELINE_MIN = 100
"""Shell scripts and socket activation use the low descriptors by their numbers."""


def start_exporter(host: str, port: int) -> dict[str, str]:
    """Starts the exporter, and returns the variables for the application.

    A failure only prints a warning, because the application must start anyway.
    """
    try:
        directory, lock = _create_directory()
        # A server may change its user. So everybody may write there, but the name is secret.
        (counts := directory / secrets.token_hex(16)).mkdir()
        counts.chmod(0o777)
        directory.chmod(0o711)
        exporter = _Exporter(host, port, counts)
        if error := exporter.listen():
            _warn(
                f"cannot serve the metrics on port {port} of {host}: {error.strerror or error}."
                " The application starts anyway, and its metrics appear once that address is free."
                " Give each server its own port with --metrics"
            )
        exporter.detach(lock)
    except OSError as error:
        _warn(f"cannot serve the metrics: {error}. The application starts anyway")
        return {}
    return {COUNTS_VARIABLE: str(counts)}


def _warn(text: str) -> None:
    with suppress(OSError):
        os.write(2, f"rendezvous run: {text}\n".encode(errors="replace"))


def _create_directory() -> tuple[Path, int]:
    """Returns a new directory, and a lock that tells exporters and systemd not to remove it."""
    # A container with a read-only root still has /dev/shm.
    places = [*filter(None, [os.environ.get("TMPDIR")]), "/tmp", "/dev/shm"]  # noqa: S108
    for place in places:
        with suppress(OSError):
            directory = Path(tempfile.mkdtemp(prefix=_PREFIX, dir=place)).absolute()
            lock = os.open(directory, os.O_RDONLY)
            fcntl.flock(lock, fcntl.LOCK_EX)
            _remove_abandoned(directory.parent)
            return directory, lock
    raise OSError(f"none of {', '.join(places)} is writable; set TMPDIR to a writable directory")


def _remove_abandoned(place: Path) -> None:
    """Removes the directories of this user's exporters that were killed."""
    for directory in place.glob(f"{_PREFIX}*"):
        with suppress(OSError):
            lock = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
            try:
                # An empty directory may be so new that its exporter has yet to lock it.
                if os.fstat(lock).st_uid == os.geteuid() and any(directory.iterdir()):
                    fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                    shutil.rmtree(directory)
            finally:
                os.close(lock)


class _Exporter:
    def __init__(self, host: str, port: int, counts: Path) -> None:
        self._address, self._counts = (host, port), counts
        self._server: _Server | None = None

    def listen(self) -> OSError | None:
        """Opens the port, or returns why it cannot."""
        try:
            self._server = _Server(self._address, self._counts)
        except OSError as error:
            return error
        return None

    def detach(self, lock: int) -> None:
        """Serves in a new process. Only the calling process returns."""
        application, (lifeline, held) = os.getpid(), os.pipe()
        with suppress(OSError):  # The limit of descriptors may be lower.
            fcntl.fcntl(held, fcntl.F_DUPFD, _LIFELINE_MIN)  # Unlike `held`, it outlasts `exec`.
        if child := os.fork():
            with suppress(ChildProcessError):  # The caller ignores SIGCHLD.
                os.waitpid(child, 0)
            return
        try:
            os.setsid()
            # A service manager signals all processes at once, but the server may need time to stop.
            for name in ("HUP", "INT", "QUIT", "TERM", "USR1", "USR2"):
                signal.signal(signal.Signals[f"SIG{name}"], signal.SIG_IGN)
            if not os.fork():
                _keep_only({lock, lifeline, *([self._server.fileno()] if self._server else [])})
                os.chdir("/")
                gc.enable()
                threading.Thread(target=self._serve, daemon=True).start()
                _wait_for_end(application)
                # A daemon is followed by its id too: uWSGI closes all descriptors at a reload.
                while not select.select([lifeline], [], [], POLL_S)[0]:
                    if holders := list(_holders(lifeline)):
                        _wait_for_end(min(holders))  # usually the oldest
                    elif select.select([lifeline], [], [], RETRY_S)[0]:
                        break
                shutil.rmtree(self._counts.parent, ignore_errors=True)
        finally:
            os._exit(0)

    def _serve(self) -> None:
        while self._server is None:
            time.sleep(RETRY_S)
            self.listen()
        self._server.serve_forever(poll_interval=3_600)  # Only the exit stops it.


def _keep_only(kept: set[int]) -> None:
    """Closes the other descriptors, so that no reader of the application's output waits for us."""
    null = os.open(os.devnull, os.O_RDWR)
    for standard in {0, 1, 2} - kept:
        os.dup2(null, standard)
    start = 3
    for end in sorted(one for one in {*kept, os.sysconf("SC_OPEN_MAX")} if one >= start):
        os.closerange(start, end)
        start = end + 1


def _wait_for_end(process_id: int) -> None:
    with suppress(AttributeError, OSError):  # Only Linux has it, and the process may be gone.
        select.select([os.pidfd_open(process_id)], [], [])
        return
    with suppress(ProcessLookupError):
        while True:
            with suppress(PermissionError):  # It has changed its user.
                os.kill(process_id, 0)
            time.sleep(POLL_S)


def _holders(lifeline: int) -> Iterator[int]:
    """Yields the processes that keep the lifeline open, as far as /proc shows them."""
    name = f"pipe:[{os.fstat(lifeline).st_ino}]"
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):  # The process has ended, or is another user's.
            for link in (process / "fd").iterdir():
                with suppress(OSError):
                    if str(link.readlink()) == name and int(process.name) != os.getpid():
                        yield int(process.name)


class _Server(ThreadingTCPServer):
    allow_reuse_address = daemon_threads = True
    request_queue_size = CLIENTS_MAX

    def __init__(self, address: tuple[str, int], counts: Path) -> None:
        self.address_family = socket.AF_INET6 if ":" in address[0] else socket.AF_INET
        self.counts = counts
        super().__init__(address, _Scrape)

    def verify_request(self, request: Any, client_address: Any) -> bool:  # noqa: ARG002
        return threading.active_count() <= CLIENTS_MAX


class _Scrape(BaseHTTPRequestHandler):
    server: _Server
    timeout = SILENCE_S_MAX

    def do_GET(self) -> None:
        if self.path.partition("?")[0] != "/metrics":
            self.send_error(HTTPStatus.NOT_FOUND, explain="The metrics are at /metrics")
            return
        try:
            text = shared_counts.as_text(shared_counts.read_sums(str(self.server.counts)))
        except (OSError, TypeError, ValueError) as error:
            # A partial sum would look like a restart. The error's text may have the secret path.
            cause = getattr(error, "strerror", None) or "a file is damaged"
            self.send_error(
                HTTPStatus.INTERNAL_SERVER_ERROR,
                explain=f"The counts in {self.server.counts.parent} cannot be read: {cause}",
            )
            return
        body = (_python_info() + text).encode(errors="replace")
        self.send_response(HTTPStatus.OK)
        self.send_header("Content-Type", "text/plain; version=0.0.4; charset=utf-8")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: object, **__: object) -> None:
        """Logs nothing, because the exporter has no output."""


def _python_info() -> str:
    """Returns the series of `prometheus_client` by which dashboards find an idle application."""
    labels = dict(zip(("major", "minor", "patchlevel"), map(str, sys.version_info), strict=False))
    labels |= {"implementation": platform.python_implementation()}
    labels |= {"version": platform.python_version()}
    line = shared_counts.sample_line("python_info", sorted(labels.items()), 1.0)
    return f"# HELP python_info Python platform information\n# TYPE python_info gauge\n{line}\n"
