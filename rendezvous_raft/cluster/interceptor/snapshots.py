"""Saves and restores the state of the application, together with the answers that keys need.

A snapshot is a header in msgpack, then a tar archive or the output of `snapshot_command`. It
travels through the log in compressed parts.
"""

from __future__ import annotations

import asyncio
import os
import tarfile
import tempfile
import zlib
from collections import OrderedDict
from collections.abc import Iterable, Iterator
from typing import IO

import msgpack

from rendezvous_raft.cluster.interceptor.application import Application, Stuck
from rendezvous_raft.cluster.interceptor.commands import PART_BYTES, packed
from rendezvous_raft.cluster.interceptor.messages import Answer
from rendezvous_raft.cluster.interceptor.settings import MIB, ReplicaConfig

ANSWERS_BYTES_MAX = 64 * MIB
"""Memory for the answers to requests with a key. Beyond it, the oldest leave; their keys stay."""
SNAPSHOT_BYTES_MAX = 1024 * MIB
"""Before compression. Every replica writes a snapshot into its log."""
_ANSWER_OVERHEAD_BYTES = 400


class KeptAnswers:
    """Answers by the index of their request, each until its key or its time expires."""

    def __init__(self) -> None:
        self.by_index: OrderedDict[int, tuple[int, Answer]] = OrderedDict()
        self._size_bytes = 0

    def get(self, index: int) -> Answer | None:
        """Returns the answer to a request, if it is kept."""
        return self.by_index[index][1] if index in self.by_index else None

    def add(self, index: int, expires_ms: int, answer: Answer) -> None:
        """Keeps an answer."""
        self.by_index[index] = (expires_ms, answer)
        self._size_bytes += _size(answer)

    def trim(self, now_ms: int) -> None:
        """Drops the answers that have expired, and the oldest beyond the limit."""
        while self.by_index and (
            self._size_bytes > ANSWERS_BYTES_MAX or next(iter(self.by_index.values()))[0] < now_ms
        ):
            _, (_, answer) = self.by_index.popitem(last=False)
            self._size_bytes -= _size(answer)


async def save(
    config: ReplicaConfig, application: Application, answers: KeptAnswers, file: IO[bytes]
) -> None:
    """Writes a snapshot into an empty, unbuffered file. Delivery must pause meanwhile.

    Raises:
        Broken, OSError: the command failed, or the files cannot be copied.
    """
    header = packed((config.snapshot_directory, list(answers.by_index.items())))
    with open(file.fileno(), "wb", closefd=False) as out:  # noqa: ASYNC230
        out.write(len(header).to_bytes(8) + header)
    if config.snapshot_directory:
        await asyncio.to_thread(_pack, config, file)
    else:
        await application.run("snapshot_command", target=file)
    if (size := os.fstat(file.fileno()).st_size) > SNAPSHOT_BYTES_MAX:
        raise OSError(f"the snapshot has {size} bytes, the limit is {SNAPSHOT_BYTES_MAX}")


def parts_of(file: IO[bytes]) -> Iterator[bytes]:
    """Yields a saved snapshot for the log. Each step takes a few milliseconds."""
    file.seek(0)
    while content := file.read(PART_BYTES):
        yield zlib.compress(content, 1)


async def restore(
    config: ReplicaConfig, application: Application, parts: Iterable[bytes]
) -> KeptAnswers:
    """Starts the stopped application with the state of a snapshot, and returns its answers.

    Raises:
        Broken, OSError: the application or the command failed, or the files cannot be written.
        Stuck: the settings of this replica cannot restore this kind of snapshot.
    """
    # Unbuffered, because the command continues at the position of the descriptor.
    with tempfile.TemporaryFile(dir=config.directory, buffering=0) as file:
        await asyncio.to_thread(_join, parts, file)
        is_directory, rows = msgpack.unpackb(file.read(int.from_bytes(file.read(8))))
        if not (application.is_child if is_directory else config.restore_command):
            needed = "a command to start" if is_directory else "restore_command"
            raise Stuck(f"the newest snapshot needs {needed}; use the settings of the others")
        if application.is_child:
            await asyncio.to_thread(application.empty_directory, with_template=not is_directory)
        if is_directory:
            await asyncio.to_thread(_unpack, config, file)
        await application.start()
        if not is_directory:
            await application.run("restore_command", source=file)
    answers = KeptAnswers()
    for index, (expires_ms, fields) in rows:
        answers.add(index, expires_ms, Answer(*fields))
    return answers


def _size(answer: Answer) -> int:
    return len(answer.headers) + len(answer.body) + _ANSWER_OVERHEAD_BYTES


def _pack(config: ReplicaConfig, file: IO[bytes]) -> None:
    with (
        open(file.fileno(), "wb", closefd=False) as out,
        tarfile.open(fileobj=out, mode="w|") as tar,
    ):
        tar.add(config.app_dir, arcname=".")


def _join(parts: Iterable[bytes], file: IO[bytes]) -> None:
    with open(file.fileno(), "wb", closefd=False) as out:
        out.writelines(map(zlib.decompress, parts))
    file.seek(0)


def _unpack(config: ReplicaConfig, file: IO[bytes]) -> None:
    with tarfile.open(fileobj=file, mode="r:") as tar:
        tar.extraction_filter = getattr(tarfile, "tar_filter", None)  # from Python 3.11.4 on
        tar.extractall(config.app_dir)  # noqa: S202 - the filter keeps everything inside
