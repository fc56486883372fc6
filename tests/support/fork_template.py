"""Imports the package once, and forks a process for each order of `forked_starts.py`.

It forks twice, and the process in the middle ends at once. The kernel then makes the test the
parent of the new process. So the test can wait for it, and `--die-with-parent` works.
"""

from __future__ import annotations

import gc
import json
import os
import runpy
import socket
import sys
from importlib import import_module
from pathlib import Path

MODULES = (
    *("cli.app", "cli.cluster", "cli.monitor", "cli.server", "client"),
    *("replication.raft.engine", "replication.raft.links.tcp", "server.main"),
)
ORDER_BYTES_MAX = 1 << 20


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


if __name__ == "__main__":
    for module in MODULES:
        import_module(f"rendezvous_raft.{module}")
    gc.freeze()  # A collection would write to every object, and so copy all pages.
    option, program, *arguments = serve(socket.socket(fileno=int(sys.argv[1])))
    sys.argv[:] = [option, *arguments]
    sys.path.insert(0, str(Path.cwd()))
    if option == "-m":
        runpy.run_module(program, run_name="__main__", alter_sys=True)
    else:
        exec(program, {"__name__": "__main__"})  # noqa: S102 - as `python -c` does
