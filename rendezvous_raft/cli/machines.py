"""Finds the kind of state machine for the commands that read a node's files."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from rendezvous_raft.cli.session import Session
from rendezvous_raft.cli.settings import load
from rendezvous_raft.interceptor.machine import KIND as HISTORY
from rendezvous_raft.interceptor.settings import ReplicaConfig
from rendezvous_raft.replication.machines import AnyKind
from rendezvous_raft.replication.raft.log.files import StorageError
from rendezvous_raft.replication.raft.tools.inspect import machine_at
from rendezvous_raft.replication.store import STORE
from rendezvous_raft.settings.loader import ConfigError
from rendezvous_raft.settings.node import NodeConfig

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


def load_member(
    session: Session, config: Path | None, flags: Mapping[str, object], backup: Path | None = None
) -> tuple[NodeConfig, AnyKind]:
    """Returns the settings and the kind of a node or a replica. If they are invalid, exits.

    It is a replica if it has settings that only replicas have, or if its files say so: the backup,
    or else the data directory.
    """

    def load_file(file: Path | None, flags: Mapping[str, object]) -> NodeConfig:
        try:
            node = NodeConfig.load(file, flags)
        except ConfigError as as_node:
            try:
                return ReplicaConfig.load(file, flags)
            except ConfigError as as_replica:
                raise min(as_node, as_replica, key=lambda error: len(error.problems)) from None
        path = backup or node.data_dir
        is_replica = path is not None and machine_at(path) == HISTORY.name
        return ReplicaConfig.load(file, flags) if is_replica else node

    settings = load(session, load_file, config, flags)
    return settings, HISTORY if isinstance(settings, ReplicaConfig) else STORE
