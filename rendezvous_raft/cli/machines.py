"""Finds the kind of state machine for the commands that read a node's files."""

from __future__ import annotations

from pathlib import Path

from rendezvous_raft.replicate.machine import KIND as HISTORY
from rendezvous_raft.replication.machines import AnyKind
from rendezvous_raft.replication.raft.log.files import StorageError
from rendezvous_raft.replication.raft.tools.inspect import machine_at
from rendezvous_raft.replication.store import STORE

KINDS: tuple[AnyKind, ...] = (STORE, HISTORY)


def kind_at(path: Path) -> AnyKind:
    """Returns the kind that a data directory or a snapshot file names.

    Raises:
        StorageError: this version does not know it.
    """
    name = machine_at(path)
    for kind in KINDS:
        if kind.name == name:
            return kind
    raise StorageError(f"{path}: this version knows no state machine of kind {name!r}")
