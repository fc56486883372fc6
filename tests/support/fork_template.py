"""A template imports the package once, and forks a process for each order of `Templates`.

It forks twice, and the process in the middle ends at once. The kernel then makes the sender of the
order the parent of the new process. So the sender can wait for it, and `--die-with-parent` works.
Only an ancestor of the template can adopt that process, so `dev` gets a template of its own.
"""

from __future__ import annotations

import ctypes
import gc
import json
import os
import resource
import runpy
import socket
import subprocess
import sys
import threading
from collections import deque
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from importlib import import_module
from pathlib import Path

from rendezvous_raft.__main__ import EXTRAS, _split

MODULES = (
    *(
        "operations.cli.app",
        "operations.cli.cluster",
        "operations.cli.monitor",
        "operations.cli.server",
        "client",
    ),
    *(
        "cluster.replication.raft.engine",
        "cluster.replication.raft.links.tcp",
        "cluster.server.main",
    ),
)
ORDER_BYTES_MAX = 1 << 20
TEMPLATES = 3
"""A fork keeps the order of sets. The templates take turns, so three nodes have three orders."""
_COMMANDS = {"dev", "gateway", "monitor", "replicate", "server"}
_COMMANDS |= {name for name in EXTRAS if EXTRAS[name] == "cli"}
_READ_AT_THE_START = (
    *("PYTHON", "LD_", "LC_", "LANG", "TZ"),
    *("COVERAGE_", "GRPC_ENABLE_FORK", "RENDEZVOUS_AUTO"),
)
_PR_SET_CHILD_SUBREAPER = 36


class Templates(ExitStack):
    """The templates of this process. Without `running` ones, they start at the first order."""

    def __init__(self, *running: socket.socket) -> None:
        super().__init__()
        self.variables = dict(os.environ)
        self._channels = deque(running)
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

        spawns = subprocess._USE_POSIX_SPAWN
        subprocess._fork_exec, subprocess._USE_POSIX_SPAWN = fork_exec, False
        try:
            yield
        finally:
            subprocess._fork_exec, subprocess._USE_POSIX_SPAWN = real, spawns

    def _fork(self, order: dict[str, object], streams: list[int]) -> int:
        with self._lock:
            if not self._channels:
                self._channels.extend(self._start() for _ in range(TEMPLATES))
                for channel in self._channels:
                    assert channel.recv(16), f"{__file__} has failed; run it to see why"
            self._channels.rotate()
            with _adopting_orphans():
                socket.send_fds(self._channels[0], [json.dumps(order).encode()], streams)
                return int(self._channels[0].recv(16))

    def _start(self) -> socket.socket:
        ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with theirs:
            # With pipes, Python sets up `sys.stdout` and the others so that any file fits them.
            template = subprocess.Popen(
                [sys.executable, "-P", __file__, str(theirs.fileno())],
                env=self.variables,
                pass_fds=[theirs.fileno()],
                **dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE),
            )
        self.enter_context(template)
        return self.enter_context(ours)  # The template ends when this socket closes.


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


def serve(channel: socket.socket) -> list[str]:
    """Returns only in a new process, with the arguments that it has for Python."""
    channel.send(b"loaded")
    while True:
        order, streams, _, _ = socket.recv_fds(channel, ORDER_BYTES_MAX, 3)
        if not order:
            os._exit(0)
        reading, writing = os.pipe()
        if not (middle := os.fork()):
            channel.close()
            os.close(reading)
            return become_child(json.loads(order), streams, writing)
        for number in (*streams, writing):
            os.close(number)
        os.waitpid(middle, 0)
        with os.fdopen(reading, "rb") as pid:
            channel.send(pid.read() or b"failed")


def become_child(order: dict, streams: list[int], report: int) -> list[str]:
    """Sets up the process as `subprocess` would, and reports its id once the test is its parent."""
    middle = os.getpid()
    if os.fork():
        os._exit(0)
    for number, stream in enumerate(streams):
        os.dup2(stream, number)
        os.close(stream)
    if order["new_session"]:
        os.setsid()
    else:
        os.setpgid(0, order["group"])
    os.chdir(order["directory"])
    os.environ.clear()
    os.environ.update(order["variables"])
    while os.getppid() == middle:
        os.sched_yield()
    os.write(report, str(os.getpid()).encode())
    os.close(report)
    return order["words"]


def run(words: list[str]) -> None:
    """Does what Python does with these arguments."""
    option, program, *arguments = words
    if _split(arguments)[0] == "dev" or "--dev" in arguments:
        ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        if not os.fork():
            ours.close()
            os.setpgid(0, 0)  # Ctrl-C is meant for `dev`.
            with Path(os.devnull).open("r+b") as nothing:
                for number in range(3):
                    os.dup2(nothing.fileno(), number)
            return run(serve(theirs))
        theirs.close()
        _for_life.enter_context(Templates(_for_life.enter_context(ours)).in_use())
        ours.recv(16)
    sys.argv[:] = [option, *arguments]
    sys.path.insert(0, str(Path.cwd()))
    if option == "-m":
        runpy.run_module(program, run_name="__main__", alter_sys=True)
    else:
        exec(program, {"__name__": "__main__"})  # noqa: S102 - as `python -c` does
    return None


if __name__ == "__main__":
    del sys.modules["rendezvous_raft.__main__"]  # `runpy` would warn of it
    gc.disable()
    for module in MODULES:
        import_module(f"rendezvous_raft.{module}")
    gc.freeze()  # A collection would write to every object, and so copy all pages.
    gc.enable()
    with ExitStack() as _for_life:
        run(serve(socket.socket(fileno=int(sys.argv[1]))))
