"""Restores, recovers and repairs the data directory of a stopped node or replica."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from rendezvous_raft.base.settings.loader import ConfigError
from rendezvous_raft.base.settings.node import NodeConfig
from rendezvous_raft.cluster.interceptor.machine import KIND as HISTORY
from rendezvous_raft.cluster.interceptor.settings import ReplicaConfig
from rendezvous_raft.cluster.replication.machines import AnyKind
from rendezvous_raft.cluster.replication.raft.log.directory import is_of_a_node, lock_directory
from rendezvous_raft.cluster.replication.raft.log.files import RealFiles, StorageError
from rendezvous_raft.cluster.replication.raft.log.metadata import Owner
from rendezvous_raft.cluster.replication.raft.tools.inspect import NoDataDirectory, machine_at
from rendezvous_raft.cluster.replication.raft.tools.new_cluster import (
    DirectoryDamaged,
    SavedState,
    begin_cluster,
    complete_replacement,
    members_after,
    read_backup,
    read_directory,
)
from rendezvous_raft.cluster.replication.raft.tools.rejoin import prepare_rejoin
from rendezvous_raft.cluster.replication.store import STORE
from rendezvous_raft.operations.admin.failures import Cause, OperationFailed
from rendezvous_raft.protocol.membership import MemberConfig
from rendezvous_raft.types import NodeName, Region

KINDS: tuple[AnyKind, ...] = (STORE, HISTORY)
COMMAND_VERSION = STORE.command_version
"""The newest format of a node's log that this release can read."""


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
    file: Path | None, flags: Mapping[str, object], backup: Path | None = None
) -> NodeConfig:
    """Returns the settings of a node or of a replica.

    The member is a replica if it has settings that only replicas have, or if its files say so: the
    backup, or else the data directory.

    Raises:
        ConfigError: The settings are invalid.
    """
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


@dataclass(frozen=True, slots=True)
class NewCluster:
    """The data directory of the first member, after a restore or a recovery."""

    state: SavedState
    previous_identity: int
    """Of the cluster that the data comes from. 0: unknown."""
    old_files: Path | None
    was_interrupted: bool
    """Whether an earlier operation was interrupted, and this one has only completed it."""


class DataDirectory:
    """The files of a stopped member. The constructor and all methods raise `OperationFailed`."""

    def __init__(self, node: NodeConfig) -> None:
        if node.data_dir is None:
            raise OperationFailed(
                "the settings have no data_dir",
                next_step="give the node's settings file: --config FILE",
                cause=Cause.USAGE,
            )
        self.node = node
        self.path = node.data_dir
        self._kind: AnyKind = HISTORY if isinstance(node, ReplicaConfig) else STORE
        self._owner = Owner(node.cluster_id, node.name, self._kind.name)

    def read(self) -> SavedState:
        """Returns the state of the member. Changes nothing."""
        try:
            return read_directory(self.path, self._owner, self._kind)
        except NoDataDirectory as error:
            next_step = "recover a member that has data; this one then joins by itself"
            raise OperationFailed(str(error), next_step=next_step, cause=Cause.USAGE) from None
        except DirectoryDamaged as error:
            raise OperationFailed(
                str(error),
                next_step="recover another member that has data, or start from a backup: move the"
                " files away and run `rendezvous snapshot restore`",
            ) from None
        except OSError as error:
            next_step = "check --config, and whether the files need a newer version"
            raise OperationFailed(str(error), next_step=next_step) from None

    def restore(self, backup: Path) -> NewCluster:
        """Makes the member the first one of a new cluster, with the state in a backup."""
        with _explained("use another backup"):
            saved = read_backup(backup, self._kind)

        def choose() -> tuple[SavedState, Sequence[MemberConfig]]:
            if is_of_a_node([path.name for path in self.path.iterdir()]):
                raise OperationFailed(
                    f"{self.path} contains the data of a node",
                    next_step="to replace it by the backup, move the files away first; to start a"
                    " new cluster with it, run `rendezvous cluster recover`",
                    cause=Cause.USAGE,
                )
            return saved, _members(self.node)

        return self._start_cluster(choose)

    def recover(self, confirm: Callable[[SavedState, Sequence[str]], None]) -> NewCluster:
        """Makes the member the first one of a new cluster, with the state that it has.

        Args:
            confirm: Gets that state and the names of the other members, before anything changes.
                It raises to stop the recovery.
        """
        if not self.path.is_dir():
            self.read()  # fails with the reason, before the lock would create the directory

        def choose() -> tuple[SavedState, Sequence[MemberConfig]]:
            saved = self.read()
            members = members_after(saved, self.node.name, _members(self.node))
            confirm(saved, [member.name for member in members if member.name != self.node.name])
            return saved, members

        return self._start_cluster(choose)

    def rejoin(self) -> Path | None:
        """Moves damaged files aside, so that the member copies the data from the others.

        Returns the directory with the old files, or None if there were none.
        """
        try:
            return prepare_rejoin(self.path, self._owner).kept
        except OSError as error:
            raise OperationFailed(
                str(error),
                next_step="stop the node, check --config and the permissions of the data directory,"
                " and run the command again",
                effect="nothing was changed"
                if isinstance(error, StorageError)
                else "no file was deleted, but some may have been moved, and the node has no vote",
            ) from None

    def _start_cluster(
        self, choose: Callable[[], tuple[SavedState, Sequence[MemberConfig]]]
    ) -> NewCluster:
        """Replaces the files by the state and the members that `choose` returns under the lock.

        If an earlier operation was interrupted while it replaced the files, completes that one.
        """
        with _explained("stop the node, and check the permissions of its data directory"):
            lock = lock_directory(self.path, RealFiles())
        replacing = partial(
            _explained,
            "run the command again",
            effect="no file was deleted; the node still has its old files, or refuses to start"
            " until the command succeeds",
        )
        saved = None
        with closing(lock):
            with replacing():
                done = complete_replacement(self.path, self._owner)
            if done is None:
                saved, members = choose()
                with replacing():
                    done = begin_cluster(self.path, self._owner, saved, members)
            with replacing():
                started = read_directory(self.path, self._owner, self._kind)
        return NewCluster(started, saved.identity if saved else 0, done.kept, saved is None)


def counts_of(saved: SavedState) -> dict[str, int]:
    """Returns the size of a metadata store. Other state machines have no such counts."""
    if saved.kind is not STORE:
        return {}
    state = saved.machine.state
    return {"requests": len(state.requests), "branches_open": state.branches_open}


@contextmanager
def _explained(next_step: str, effect: str = "nothing was changed") -> Iterator[None]:
    """Adds the advice to an error of the file system, or of the files of a member."""
    try:
        yield
    except OSError as error:
        raise OperationFailed(str(error), next_step=next_step, effect=effect) from None


def _members(node: NodeConfig) -> tuple[MemberConfig, ...]:
    """Returns the members in the settings. A node without `members` is the only one."""
    if node.members:
        return tuple(member.to_member() for member in node.members)
    own = MemberConfig(
        name=NodeName(node.name),
        region=Region(node.region),
        raft_address=str(node.raft_bind),
        grpc_address=str(node.grpc_bind),
        http_address=str(node.http_bind),
    )
    return (own,)
