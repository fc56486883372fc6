"""The metadata file: whose directory this is, its cluster, the current term and the vote.

The file is small and always replaced as a whole. The oldest stored files lack the fields that have
a default, and these are written only when they are set.
"""

from __future__ import annotations

import random
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

from rendezvous_raft.cluster.replication.machines import (
    METADATA_STORE,
    cluster_fields,
    cluster_in,
    other_machine,
)
from rendezvous_raft.cluster.replication.raft.log.blocks import (
    BLOCK_BYTES_MAX,
    pack_block,
    unpack_block,
)
from rendezvous_raft.cluster.replication.raft.log.files import (
    DamagedError,
    FileLayer,
    StorageError,
    is_full,
)

FILE_NAME = "metadata"
NEXT_NAME = "metadata.next"
"""The metadata of a new cluster, until its files have replaced the old ones (`new_cluster.py`)."""
RESERVE_NAME = "reserve"
RESERVE_BYTES = 1024 * 1024
"""Size of a file that is deleted when the disk is full, so that a term can still be stored."""
_MAGIC = b"RVZMETA\0"
_NEWER_FIELDS = ("identity", "is_member", "epoch", "heard", "diverged")


@dataclass(frozen=True, slots=True)
class Owner:
    """The node that owns a file."""

    cluster_id: str
    node_name: str
    machine: str = METADATA_STORE
    """The kind of state machine."""


@dataclass(frozen=True, slots=True)
class Birth:
    """Identifies a data directory, and says how it was created."""

    incarnation: int = 0
    """A random number that no other directory has; 0 if unknown."""
    may_bootstrap: bool = True
    """Whether the directory took part in the cluster's bootstrap, or still may. Every other
    directory has to be let in by the cluster, because it may replace one whose votes are
    forgotten."""


def new_directory_number(rng: random.Random) -> int:
    """Returns a random number for a new data directory."""
    return rng.getrandbits(48) + 1


UNNAMED = Birth()
"""The value for a directory without a number."""


class Epoch(NamedTuple):
    """One run of a data directory.

    The counter grows at each start of a process on the directory, and once a minute while it runs.
    """

    counter: int = 0
    run: int = 0
    """The random id of the process."""

    def is_outdated_by(self, other: Epoch) -> bool:
        """Returns whether `other` shows that the directory has moved on without this run.

        Two processes with the same counter began with the same files. One of them has a copy.
        """
        return other.counter > self.counter or (
            other.counter == self.counter and other.run != self.run
        )


NO_EPOCH = Epoch()
"""Before the first run, or unknown."""


@dataclass(frozen=True, slots=True)
class Metadata:
    """What Raft must remember besides the log."""

    owner: Owner
    term: int = 0
    voted_for: str | None = None
    newest_segment: int = 0
    """The newest log segment that is certainly on disk; 0 if there is none. Without this number, a
    log whose last files are missing would look like a shorter log."""
    birth: Birth = UNNAMED
    identity: int = 0
    """The identity of the cluster whose history this directory contains; 0 if it has none yet."""
    is_member: bool = False
    """Whether the cluster has admitted this directory as that of its member. Only then
    does it vote and store entries."""
    epoch: int = 0
    """The counter of the newest `Epoch` of this directory."""
    heard: tuple[tuple[int, Epoch], ...] = ()
    """The newest epoch heard from each other directory, by its number."""
    diverged: str = ""
    """How the history or state here differs from the cluster's; empty if it does not."""


class MetadataFile:
    """The metadata file of a directory. Its methods block; only one thread may use it at a time."""

    def __init__(self, files: FileLayer, directory: Path, name: str = FILE_NAME) -> None:
        self._files = files
        self._directory = directory
        self._path = directory / name
        self._reserve = directory / RESERVE_NAME
        self.has_reserve = False

    def read(self, owner: Owner) -> Metadata:
        """Returns the stored metadata.

        Raises:
            StorageError: the file is damaged, or belongs to another version or node.
        """
        metadata = self.read_of_any()
        check_owner(metadata.owner, owner, self._path)
        return metadata

    def read_of_any(self) -> Metadata:
        """Returns the stored metadata of any node. Raises `StorageError` if it is damaged."""
        file = self._files.open(self._path)
        try:
            content = file.read_at(0, BLOCK_BYTES_MAX + 1)
        finally:
            file.close()
        fields, end = unpack_block(_MAGIC, content, self._path)
        if end != len(content):
            raise DamagedError(self._path, end, "the file is longer than expected")
        read: Any = fields
        return Metadata(
            owner=owner_in(fields),
            birth=Birth(read["incarnation"], read["founding"]),
            term=read["term"],
            voted_for=read["voted_for"],
            newest_segment=read["newest_segment"],
            identity=read.get("identity", 0),
            is_member=read.get("is_member", False),
            epoch=read.get("epoch", 0),
            heard=tuple((number, Epoch(*epoch)) for number, epoch in read.get("heard", ())),
            diverged=read.get("diverged", ""),
        )

    def write(self, metadata: Metadata) -> None:
        """Replaces the file, durably. If the disk is full, it uses the reserved space."""
        fields = {
            **owner_fields(metadata.owner),
            "incarnation": metadata.birth.incarnation,
            "founding": metadata.birth.may_bootstrap,
            "term": metadata.term,
            "voted_for": metadata.voted_for,
            "newest_segment": metadata.newest_segment,
        }
        newer = {name: getattr(metadata, name) for name in _NEWER_FIELDS}
        block = pack_block(_MAGIC, fields | {name: value for name, value in newer.items() if value})
        try:
            self._replace(block)
        except OSError as error:
            if not is_full(error) or not self.has_reserve:
                raise
            self.has_reserve = False
            self._files.unlink(self._reserve)
            self._replace(block)

    def _replace(self, block: bytes) -> None:
        temporary = self._path.with_suffix(".tmp")
        file = self._files.create(temporary)
        try:
            file.write_at(0, block)
            file.fdatasync()
        finally:
            file.close()
        self._files.rename(temporary, self._path)
        self._files.fsync_dir(self._directory)

    def keep_reserve(self) -> None:
        """Reserves the space for `write` again. Raises `OSError` if the disk is full."""
        if self.has_reserve:
            return
        try:
            file = self._files.open(self._reserve)
        except FileNotFoundError:
            file = self._files.create(self._reserve)
        try:
            file.allocate(RESERVE_BYTES)
        except OSError:
            self._files.unlink(self._reserve)
            raise
        finally:
            file.close()
        self.has_reserve = True


def owner_fields(owner: Owner) -> dict[str, object]:
    """Returns the fields with which the first block of a file names its owner."""
    return {**cluster_fields(owner.cluster_id, owner.machine), "node": owner.node_name}


def owner_in(fields: Mapping[str, Any]) -> Owner:
    """Returns the owner from the fields of a file's first block."""
    cluster_id, machine = cluster_in(fields)
    return Owner(cluster_id, fields["node"], machine)


def check_machine(found: str, machine: str, path: Path) -> None:
    """Raises `StorageError` if a file belongs to another kind of state machine."""
    if found != machine:
        raise StorageError(f"{path}: {other_machine(found, machine)}")


def check_owner(found: Owner, owner: Owner, path: Path) -> None:
    """Raises `StorageError` if a file belongs to another cluster or node."""
    check_machine(found.machine, owner.machine, path)
    if found != owner:
        raise StorageError(
            f"{path}: belongs to node {found.node_name!r} of cluster {found.cluster_id!r}, "
            f"this is node {owner.node_name!r} of cluster {owner.cluster_id!r}"
        )


def check_identity(found: int, identity: int, path: Path) -> None:
    """Raises `StorageError` if a file belongs to another cluster. 0 means that it is not known."""
    if found and identity and found != identity:
        raise StorageError(
            f"{path}: belongs to cluster {found:016x}, this directory to cluster {identity:016x}"
        )
