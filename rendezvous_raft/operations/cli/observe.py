"""Stays beside the application of `rendezvous run --observe`, and prints the summary at its end."""

from __future__ import annotations

import ctypes
import os
import secrets
import shutil
import signal
import sys
import tempfile
import threading
from collections import Counter
from contextlib import suppress
from pathlib import Path
from typing import NoReturn

from rendezvous_raft.tracking.reads import observations

_NAMES = ("ALRM", "HUP", "INT", "QUIT", "TERM", "TTIN", "TTOU", "USR1", "USR2", "WINCH")
_FORWARDED = frozenset(signal.Signals[f"SIG{name}"] for name in _NAMES)
_WATCHED = _FORWARDED | {signal.SIGCHLD}
_END = b"end\n"
_PR_SET_PDEATHSIG = 1


def fork_observed() -> dict[str, str]:
    """Returns in a new process, with the variables for the application.

    The calling process passes its signals on, prints the summary, and ends as the new one has.
    """
    # A server may change its user. So everybody may write to the pipe, but its name is secret.
    directory = Path(tempfile.mkdtemp(prefix="rendezvous-observe-"))
    path = directory / secrets.token_hex(16)
    os.mkfifo(path)
    path.chmod(0o622)
    directory.chmod(0o711)
    pipe = os.open(path, os.O_RDWR)  # as a writer too, so that it never reads an end of file
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, _WATCHED)
    if child := os.fork():
        _supervise(child, pipe, directory)
    signal.pthread_sigmask(signal.SIG_SETMASK, mask)
    if sys.platform.startswith("linux"):  # SIGKILL cannot be passed on
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, int(signal.SIGKILL), 0, 0, 0)
    return {observations.VARIABLE: "1", observations.PIPE_VARIABLE: str(path)}


def _supervise(child: int, pipe: int, directory: Path) -> NoReturn:
    counts: Counter[observations.Key] = Counter()

    def collect() -> None:
        for line in iter(os.fdopen(pipe, "rb", closefd=False).readline, _END):
            observations.add_line(counts, line)

    collector = threading.Thread(target=collect)
    collector.start()
    signal.signal(signal.SIGCHLD, lambda *_: None)  # some systems discard an ignored signal
    while not (ended := os.waitpid(child, os.WNOHANG))[0]:
        if (number := _next_signal()) in _FORWARDED:
            os.kill(child, number)
    shutil.rmtree(directory, ignore_errors=True)
    os.write(pipe, _END)
    collector.join()
    with suppress(OSError):
        sys.stderr.write(observations.summary(counts))
        sys.stderr.flush()
    if (status := os.waitstatus_to_exitcode(ended[1])) < 0:
        with suppress(OSError):  # SIGKILL has no handler
            signal.signal(-status, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [-status])
        signal.raise_signal(-status)
    os._exit(status)


def _next_signal() -> int:
    """Returns the next signal. 0: it came from the terminal, so the application has it too."""
    if not hasattr(signal, "sigwaitinfo"):  # macOS does not say who has sent a signal
        number = signal.sigwait(_WATCHED)
        return 0 if number == signal.SIGINT and os.isatty(0) else number
    received = signal.sigwaitinfo(_WATCHED)
    is_from_kernel = received.si_code > 0
    return 0 if is_from_kernel and received.si_signo != signal.SIGHUP else received.si_signo
