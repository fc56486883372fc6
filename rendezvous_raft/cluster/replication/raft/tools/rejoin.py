"""Prepares a damaged data directory so that its node can rejoin the cluster (F11).

The new directory does not know the votes of the old one, so the node must not vote at first. It
asks the cluster to let it in, receives the log, and then votes again (`rules/due_changes.py`).
"""

from __future__ import annotations

import random
import time
from collections.abc import Iterable
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

from rendezvous_raft.cluster.replication.raft.log.directory import LOCK_NAME, lock_directory
from rendezvous_raft.cluster.replication.raft.log.files import (
    DamagedError,
    FileLayer,
    RealFiles,
)
from rendezvous_raft.cluster.replication.raft.log.metadata import (
    FILE_NAME,
    RESERVE_NAME,
    Birth,
    Metadata,
    MetadataFile,
    Owner,
    new_directory_number,
)

KEPT_PREFIX = "damaged-"
REPLACED_PREFIX = "before-"
"""Begins the names of directories with old files: those that rejoining replaced, and those from
before a new cluster (`new_cluster.py`)."""
_STAYING = (FILE_NAME, RESERVE_NAME, LOCK_NAME, "lost+found")


@dataclass(frozen=True, slots=True)
class Rejoined:
    """The prepared directory."""

    kept: Path | None
    """Where the old files are now; None if there were none."""
    incarnation: int
    """The new number of the directory."""


def prepare_rejoin(
    directory: Path,
    owner: Owner,
    *,
    files: FileLayer | None = None,
    rng: random.Random | None = None,
    label: str | None = None,
) -> Rejoined:
    """Moves the old files of a directory aside, and gives it a new number. Blocks.

    Nothing is deleted. The number changes first, so after a crash in the middle the node still
    cannot vote. Run the command again in this case.

    Args:
        directory: the data directory of the node, which must not be running.
        owner: the expected owner of the files, if it can be read.
        files: the file system; the real one by default.
        rng: randomness for the new number; unpredictable by default.
        label: part of the name of the directory for the old files; the time by default.

    Raises:
        StorageError: a process uses the directory, or another node owns it; nothing was changed.
        OSError: the files cannot be moved or created.
    """
    layer = files or RealFiles()
    with closing(lock_directory(directory, layer)):
        kept = directory / f"{KEPT_PREFIX}{label or time.strftime('%Y%m%d-%H%M%S')}"
        metadata_file = MetadataFile(layer, directory)
        had_metadata = FILE_NAME in layer.listdir(directory)
        if had_metadata:
            _keep_copy(layer, directory, kept, metadata_file, owner)
        birth = Birth(new_directory_number(rng or random.SystemRandom()), may_bootstrap=False)
        metadata_file.write(Metadata(owner, birth=birth))
        # List the files after the write, which replaces a temporary file of a killed process.
        moving = movable(layer.listdir(directory), directory)
        if moving:
            layer.mkdir(kept)
        for name in moving:
            layer.rename(directory / name, kept / name)
        layer.fsync_dir(directory)
        if moving:
            layer.fsync_dir(kept)
    return Rejoined(kept if moving or had_metadata else None, birth.incarnation)


def movable(names: Iterable[str], directory: Path | None = None) -> list[str]:
    """Returns the names of the files that are moved aside: all except metadata and fixtures.

    The subdirectories of `directory` stay, too. A node reads none of them, and its user may not
    move one that root has made.
    """
    if directory is not None:
        names = [name for name in names if not (directory / name).is_dir()]
    kept = (KEPT_PREFIX, REPLACED_PREFIX)
    return [name for name in names if name not in _STAYING and not name.startswith(kept)]


def _keep_copy(
    files: FileLayer, directory: Path, kept: Path, metadata: MetadataFile, owner: Owner
) -> None:
    """Copies the metadata, unless it certainly belongs to another node."""
    try:
        metadata.read(owner)
    except DamagedError:
        """Damage is the reason to rejoin."""
    with closing(files.open(directory / FILE_NAME)) as old:
        content = old.read_at(0, old.size())
    files.mkdir(kept)
    with closing(files.create(kept / FILE_NAME)) as copy:
        copy.write_at(0, content)
        copy.fdatasync()
    files.fsync_dir(kept)
    files.fsync_dir(directory)
