"""Forks the nodes, monitors and client commands of the slow tests from a loaded process.

Such a program spends most of its CPU time on imports. So with `--part=slow`, this plugin replaces
the function with which `subprocess` and `asyncio` start a child. A *template*, which has imported
the package, then forks the child (`fork_template.py`). The process is the test's own child,
with the pipes, variables, directory and session that it asked for. But `/proc` shows the command
line and the variables of the template.

A program starts for real in all other cases:

- The test has the mark `real_start`, because it is about imports or the start of a process.
- The test is `long`, or runs without `--part=slow`, as in `scripts/test PATH`.
- The command is another one, such as `run` or `dev`, or a child of the test starts it.
- The start differs from the template's in a way that a fork cannot follow: see `_conditions`.
- The system is not Linux, so the test cannot adopt the child of another process.
"""

from __future__ import annotations

import ctypes
import json
import os
import resource
import socket
import subprocess
import sys
import threading
from collections import deque
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from rendezvous_raft.__main__ import EXTRAS, _split

TEMPLATES = 3
"""A fork keeps the order of sets. The templates take turns, so three nodes have three orders."""
_COMMANDS = {"server", "monitor", "gateway", *(name for name in EXTRAS if EXTRAS[name] == "cli")}
_READ_AT_THE_START = (
    *("PYTHON", "LD_", "LC_", "LANG", "TZ"),
    *("COVERAGE_", "GRPC_ENABLE_FORK", "RENDEZVOUS_AUTO"),
)
_PR_SET_CHILD_SUBREAPER = 36
_TEMPLATE = Path(__file__).with_name("fork_template.py")


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line(
        "markers", "real_start: no child of this test is forked from a template"
    )


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Iterator[None]:
    """Covers the test and its fixtures, also those that it shares with later tests."""
    is_real = any(map(item.get_closest_marker, ("real_start", "long")))
    if is_real or item.config.option.part != "slow" or sys.platform != "linux":
        return (yield)
    with _templates.in_use():
        return (yield)


def pytest_collection_finish() -> None:
    _templates.variables = dict(os.environ)  # before any test changes them


def pytest_unconfigure() -> None:
    _templates.close()


class Templates(ExitStack):
    """The templates of this process. They start when a test first needs one."""

    def __init__(self) -> None:
        super().__init__()
        self.variables = dict(os.environ)
        self._channels: deque[socket.socket] = deque()
        self._lock = threading.Lock()
        self._pid = os.getpid()

    @contextmanager
    def in_use(self) -> Iterator[None]:
        """Lets the templates start the children that they can."""
        real = subprocess._fork_exec
        usual = _conditions(self.variables)

        def fork_exec(*arguments):
            words, _, _, kept, directory, variables, *pipes = arguments[:12]
            _, _, _, new_session, group, *identity, umask, prepare = arguments[12:22]
            words, variables = _without_env(words, variables)
            streams = [pipes[0], pipes[3], pipes[5]]  # the child's ends, or -1
            streams = [number if one < 0 else one for number, one in enumerate(streams)]
            # `subprocess` itself keeps one descriptor, for the error of `exec`.
            is_plain = (len(kept), umask, prepare, *identity) == (1, -1, None, None, None, None)
            if not (
                is_plain
                and _is_ours(words)
                and _conditions(variables) == usual
                and not any(map(os.isatty, streams))
                and os.getpid() == self._pid
            ):
                return real(*arguments)
            order = {
                "words": words[1:],
                "variables": variables,
                "directory": str(Path(os.fsdecode(directory or ".")).absolute()),
                "new_session": new_session,
                "group": os.getpgrp() if group < 0 else group,
            }
            return self._fork(order, streams)

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(subprocess, "_fork_exec", fork_exec)
            patch.setattr(subprocess, "_USE_POSIX_SPAWN", False)
            yield

    def _fork(self, order: dict[str, object], streams: list[int]) -> int:
        with self._lock:
            if not self._channels:
                self._channels.extend(self._start() for _ in range(TEMPLATES))
                for channel in self._channels:
                    assert channel.recv(16), f"{_TEMPLATE} has failed; run it to see why"
            self._channels.rotate()
            with _adopting_orphans():
                socket.send_fds(self._channels[0], [json.dumps(order).encode()], streams)
                return int(self._channels[0].recv(16))

    def _start(self) -> socket.socket:
        ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with theirs:
            # With pipes, Python sets up `sys.stdout` and the others so that any file fits them.
            template = subprocess.Popen(
                [sys.executable, "-P", _TEMPLATE, str(theirs.fileno())],
                env=self.variables,
                pass_fds=[theirs.fileno()],
                **dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE),
            )
        self.enter_context(template)
        return self.enter_context(ours)  # The template ends when this socket closes.


_templates = Templates()


def _without_env(words, pairs) -> tuple[list[str], dict[str, str]]:
    """Returns the command and its variables, with those of a leading `env NAME=VALUE`."""
    words = list(map(os.fsdecode, words))
    variables = dict(os.environ)
    if pairs is not None:
        variables = dict(os.fsdecode(pair).split("=", 1) for pair in pairs)
    if words[0] == "env":
        del words[0]
        while words and "=" in words[0]:
            variables.update([words.pop(0).split("=", 1)])
    return words, variables


def _is_ours(words: list[str]) -> bool:
    from rendezvous_raft.devcluster import cluster  # loads slowly

    if words[:3] == [sys.executable, "-m", "rendezvous_raft"]:
        return _split(words[3:])[0] in _COMMANDS
    return words[:3] == list(cluster.monitor_command(Path())[:3])


def _conditions(variables: dict[str, str]) -> tuple[object, ...]:
    """Returns what a process reads before or during its imports, or inherits without asking."""
    early = {name: text for name, text in variables.items() if name.startswith(_READ_AT_THE_START)}
    return early, resource.getrlimit(resource.RLIMIT_NOFILE)


@contextmanager
def _adopting_orphans() -> Iterator[None]:
    """Makes this process the parent of every descendant whose own parent ends meanwhile."""
    prctl = ctypes.CDLL(None).prctl
    prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    try:
        yield
    finally:
        prctl(_PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)
