"""Runs a node whose disk and clock the harness can break.

The command is `python -m chaos.running.hooks ARGUMENT...`.

The arguments are those of `rendezvous`. The switches are in a file beside the node's settings.
Both processes map it into memory, so a switch acts at once, and stays set across a restart.
"""

from __future__ import annotations

import copy
import ctypes
import errno
import mmap
import os
import sys
import time
import tomllib
from collections.abc import Callable
from pathlib import Path
from typing import Any

from rendezvous_raft.__main__ import main
from rendezvous_raft.base.system import syncing
from rendezvous_raft.cluster.core.commands import Command
from rendezvous_raft.cluster.core.machine import StateMachine
from rendezvous_raft.cluster.core.results import Applied
from rendezvous_raft.cluster.replication.raft.links import wire
from rendezvous_raft.cluster.replication.raft.links.connections import Outbound
from rendezvous_raft.cluster.replication.raft.links.messages import Frame, split_address
from rendezvous_raft.cluster.replication.raft.log.files import RealFile
from rendezvous_raft.types import Service

POLL_S = 0.02
SLOW_SYNC_S = 0.05


class Hooks(ctypes.Structure):
    """The switches of one node."""

    full: bool
    """Writes and allocations fail with ENOSPC, as on a full copy-on-write file system."""
    failing: bool
    """Syncs fail with EIO."""
    sync_delay_s: float
    """Added to each sync. A change also applies to a sync in progress."""
    clock_offset_s: float
    """Added to the wall clock."""
    hits: int
    """Number of calls that a switch of the disk has delayed or failed. The node counts them."""
    disk_wait_s: float
    """Total time of the real syncs that were slow without any switch. The node adds it up."""
    corrupts: bool
    """The next command also changes the state in a way that the log does not contain."""

    _fields_ = (
        ("full", ctypes.c_bool),
        ("failing", ctypes.c_bool),
        ("sync_delay_s", ctypes.c_double),
        ("clock_offset_s", ctypes.c_double),
        ("hits", ctypes.c_uint64),
        ("disk_wait_s", ctypes.c_double),
        ("corrupts", ctypes.c_bool),
    )


def hooks_of(config_path: Path) -> Hooks:
    """Returns the switches of the node with these settings. At first all are off."""
    with config_path.with_name("hooks").open("a+b") as file:
        file.truncate(ctypes.sizeof(Hooks))
        return Hooks.from_buffer(mmap.mmap(file.fileno(), 0))


def _hook_disk(hooks: Hooks) -> None:
    def before_write() -> None:
        if hooks.full:
            hooks.hits += 1
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    def before_sync() -> None:
        if hooks.failing:
            hooks.hits += 1
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        if hooks.sync_delay_s:
            hooks.hits += 1
            began_s = time.monotonic()
            while (left_s := began_s + hooks.sync_delay_s - time.monotonic()) > 0:
                time.sleep(min(left_s, POLL_S))

    def after_sync(took_s: float) -> None:
        if took_s > SLOW_SYNC_S:
            hooks.disk_wait_s += took_s

    _wrap(RealFile, "write_at", before_write)
    _wrap(RealFile, "allocate", before_write)
    _wrap(syncing, "sync", before_sync, after_sync)
    _wrap(syncing, "sync_content", before_sync, after_sync)


def _wrap(
    owner: object,
    name: str,
    before: Callable[[], None],
    after: Callable[[float], None] = lambda _took_s: None,
) -> None:
    function = getattr(owner, name)

    def hooked(*arguments: object) -> object:
        before()
        began_s = time.monotonic()
        result = function(*arguments)
        after(time.monotonic() - began_s)
        return result

    setattr(owner, name, hooked)


def _hook_clock(hooks: Hooks) -> None:
    # The node reads the wall clock with `time_ns`. `time.time` must stay as it is: gRPC compares it
    # with the clock of its C library, which a real jump would move too.
    time_ns = time.time_ns
    time.time_ns = lambda: time_ns() + int(hooks.clock_offset_s * 1e9)


def _hook_memory(hooks: Hooks) -> None:
    """Makes `corrupts` add a service to the state that no command has announced."""
    apply = StateMachine.apply

    def corrupting(self: StateMachine, command: Command) -> Applied:
        if hooks.corrupts and (names := self.state.announced):
            hooks.corrupts = False
            names[Service("corrupt")] = copy.copy(next(iter(names.values())))
        return apply(self, command)

    setattr(StateMachine, "apply", corrupting)  # noqa: B010 (type checkers refuse an assignment)


def _hook_dialling(config_path: Path) -> None:
    # A node tries every address that it knows of a peer, and so would get around a broken proxy.
    members = tomllib.loads(config_path.read_text(encoding="utf-8"))["members"]
    proxies = {member["name"]: split_address(member["raft_address"]) for member in members}
    dial = Outbound.dial

    async def through_proxy(
        self: Outbound,
        _host: str,
        _port: int,
        tls: Any,
        handshake: wire.HandshakeMessage,
        *,
        silence_s: float,
    ) -> Frame:
        return await dial(self, *proxies[handshake["to"]], tls, handshake, silence_s=silence_s)

    setattr(Outbound, "dial", through_proxy)  # noqa: B010 (type checkers refuse an assignment)


def _run_node() -> None:
    config_path = Path(sys.argv[sys.argv.index("--config") + 1])
    hooks = hooks_of(config_path)
    _hook_disk(hooks)
    _hook_clock(hooks)
    _hook_memory(hooks)
    _hook_dialling(config_path)
    main()


if __name__ == "__main__":
    _run_node()
