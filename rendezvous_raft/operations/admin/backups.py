"""Saves backups of a running cluster, and verifies them while they arrive."""

from __future__ import annotations

import asyncio
import hashlib
import os
import shutil
import tempfile
import time
from collections.abc import Iterator
from contextlib import aclosing, contextmanager
from pathlib import Path
from typing import BinaryIO

from rendezvous_raft.base.system import syncing
from rendezvous_raft.errors import RendezvousError, Unavailable
from rendezvous_raft.operations.admin.failures import Cause, OperationFailed, reason_at
from rendezvous_raft.operations.admin.members import shards_at, target_for
from rendezvous_raft.operations.admin.target import Note, Target
from rendezvous_raft.protocol.shard_map import HOME

PROGRESS_INTERVAL_S = 2.0
"""Time between two messages about the progress of a backup."""


async def backup_files(
    target: Target, file: Path, *, force: bool
) -> list[tuple[str, Target, Path]]:
    """Returns the name, the nodes and the file of each shard, in the order in which to save them.

    A single cluster has the name "". The home shard gets `file`. It comes last, so that its backup
    has what another shard hands over in the meantime.

    Raises:
        OperationFailed: One of the files exists, and `force` is false.
    """
    _refuse_existing(file, force=force)
    found = [
        (
            one.name,
            target_for(target, one),
            file if one.name == HOME else Path(f"{file}.{one.name}"),
        )
        for one in reversed(await shards_at(target))
    ]
    for _, _, own in found:
        _refuse_existing(own, force=force)
    return found or [("", target, file)]


async def save_backup(
    target: Target, file: Path, *, force: bool, local: bool, note: Note
) -> dict[str, object]:
    """Saves the backup of one cluster or shard, and returns what the backup contains.

    The file appears only when it is complete and on disk. With `local`, a node sends what it has,
    without asking the leader.

    Raises:
        OperationFailed: The file exists or cannot be written.
        RendezvousError: No node has sent the whole backup.
    """
    try:
        with _temporary_beside(file) as (part, temporary):
            fields = await _receive(target, part, local=local, note=note)
            part.flush()
            syncing.sync(part.fileno())
            await asyncio.sleep(0)  # a cancellation during the sync leaves no file
            _refuse_existing(file, force=force)
            temporary.rename(file)
        _sync_names(file.parent)
    except OSError as error:
        raise OperationFailed(
            f"{file} cannot be written: {error.strerror or error}",
            next_step="choose a directory with enough space that you may write to",
            effect="the backup was not saved",
        ) from None
    return {"file": str(file), **fields}


async def stream_backup(
    target: Target, output: BinaryIO, *, local: bool, note: Note
) -> dict[str, object]:
    """Writes the backup of a cluster without shards to a stream, and returns what it contains.

    A temporary file keeps the backup until it is verified, because a stream can take nothing back.

    Raises:
        OperationFailed: The cluster has shards, or the backup cannot be written.
        RendezvousError: No node has sent the whole backup.
    """
    if len(await shards_at(target)) > 1:
        raise OperationFailed(
            "each shard needs a file, so standard output cannot take this cluster's backup",
            next_step="give the name of a file",
            cause=Cause.USAGE,
        )
    try:
        with tempfile.TemporaryFile() as part:
            fields = await _receive(target, part, local=local, note=note)
            part.seek(0)
            shutil.copyfileobj(part, output)
            output.flush()
    except OSError as error:
        raise OperationFailed(
            f"the backup cannot be written: {error.strerror or error}",
            next_step="check the reader of standard output, and the space in TMPDIR",
            effect="the backup was not saved",
        ) from None
    return fields


def _refuse_existing(file: Path, *, force: bool) -> None:
    if file.exists() and not force:
        raise OperationFailed(
            f"{file} exists",
            next_step="choose another name, or replace the file with --force",
            cause=Cause.USAGE,
        )


@contextmanager
def _temporary_beside(file: Path) -> Iterator[tuple[BinaryIO, Path]]:
    """Creates a file that only its owner can read. Removes it unless it was renamed."""
    descriptor, name = tempfile.mkstemp(dir=file.parent, prefix=f"{file.name}.", suffix=".part")
    try:
        with os.fdopen(descriptor, "wb") as part:
            yield part, Path(name)
    finally:
        Path(name).unlink(missing_ok=True)


def _sync_names(directory: Path) -> None:
    descriptor = os.open(directory, os.O_RDONLY)
    try:
        syncing.sync(descriptor)
    finally:
        os.close(descriptor)


async def _receive(target: Target, part: BinaryIO, *, local: bool, note: Note) -> dict[str, object]:
    """Writes the backup of the first node of --endpoints that can send it."""
    *others, last = target.endpoint_list
    for address in others:
        try:
            return await _receive_from(target, address, part, local=local, note=note)
        except RendezvousError as error:
            if not error.retryable:
                raise
            reason = reason_at(address, error)
            note(f"{address}: {reason}; trying the next node")
    try:
        return await _receive_from(target, last, part, local=local, note=note)
    except RendezvousError as error:
        if error.retryable and not local:
            note("without a leader, --local saves what one node has")
        raise


async def _receive_from(
    target: Target, address: str, part: BinaryIO, *, local: bool, note: Note
) -> dict[str, object]:
    """Writes the backup of one node, and returns what it contains.

    Raises:
        RendezvousError: the node did not send the whole file.
    """
    part.seek(0)
    part.truncate()
    digest, size, noted_s = hashlib.sha256(), 0, time.monotonic()
    async with (
        target.connect(address) as client,
        aclosing(client.save_snapshot(local=local)) as received,
    ):
        async for piece in received:
            part.write(piece.data)
            digest.update(piece.data)
            size += len(piece.data)
            if piece.sha256 and piece.sha256 == digest.hexdigest():
                return {
                    "endpoint": address,
                    "identity": piece.cluster_identity or None,
                    "revision": piece.revision,
                    "size_bytes": size,
                    "sha256": piece.sha256,
                }
            if time.monotonic() - noted_s >= PROGRESS_INTERVAL_S:
                noted_s = time.monotonic()
                note(f"{size / 1e6:.0f} MB received")
    raise Unavailable(f"{address} did not send the whole backup, or it was damaged on the way")
