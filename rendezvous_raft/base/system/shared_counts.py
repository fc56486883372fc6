"""Keeps an application's metrics in files, from which `rendezvous run --metrics` serves their sums.

A process locks a file, maps it into memory, and adds to the numbers there. So a count needs no
system call and no thread, and it outlasts a killed process. The lock ends with its process. The
next process then continues in the same file, so no sum ever falls, and the number of files follows
the number of processes that run at once.

The multiprocess mode of `prometheus_client` cannot do this job. The SDK does not require that
library, the mode would apply to the application's own metrics too, and it leaves files behind for
each worker that has ever run.

A file is a list of records, and then zeros. A record has a word with its two lengths, a `Series` as
JSON, and the numbers. Each part is aligned to words, so that no reader sees half of a number.
"""
# ruff: noqa: PTH118, PTH120, PTH208 - pathlib loads slowly

from __future__ import annotations

import _thread
import fcntl
import json
import mmap
import os
from bisect import bisect_left
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import NamedTuple

from rendezvous_raft.base.system import COUNTS_DIRECTORY, Logger, process

FILE_BYTES = 65_536
"""Enough for about 250 series. A process with more series takes further files."""
FILES_MAX = 4_096
"""Bounds the directory at 256 MiB."""
_WORD = 8

_log = Logger(__name__)


class Series(NamedTuple):
    """A metric with the values of its labels.

    A counter has one number. A summary or histogram has the count of each bucket, the count above
    the last bucket, and the sum.
    """

    kind: str
    """`counter`, `summary` or `histogram`."""
    name: str
    description: str
    label_names: tuple[str, ...]
    buckets: tuple[float, ...] = ()
    label_values: tuple[str, ...] = ()

    def labels(self, *values: str) -> Series:
        """Returns the series with these labels. As in `prometheus_client`, it then shows as 0."""
        series = Series(*self[:5], values)
        series._add(0, 0)
        return series

    def inc(self, amount: float = 1) -> None:
        """Adds to a counter."""
        self._add(0, amount)

    def observe(self, amount: float) -> None:
        """Adds an event to a summary or histogram."""
        self._add(bisect_left(self.buckets, amount), 1)
        self._add(-1, amount)

    def _add(self, position: int, amount: float) -> None:
        own = _own_counts()
        with own.lock:
            (own.numbers.get(self) or own.create(self))[position] += amount


def read_sums(directory: str) -> dict[Series, list[float]]:
    """Returns the numbers of each series, summed over all processes that have ever counted."""
    sums: dict[Series, list[float]] = {}
    for name in sorted(os.listdir(directory)):  # In another order, a sum could round lower.
        descriptor = os.open(os.path.join(directory, name), os.O_RDONLY | _SAFELY)
        try:
            if os.fstat(descriptor).st_size < FILE_BYTES:
                continue  # Its process is still creating it.
            memory = memoryview(mmap.mmap(descriptor, FILE_BYTES, access=mmap.ACCESS_READ))
        finally:
            os.close(descriptor)
        for key, numbers, _ in _records(memory):
            kind, metric, description, *lists = json.loads(key)
            series = Series(kind, metric, description, *map(tuple, lists))
            known = sums.get(series) or [0.0] * len(numbers)
            sums[series] = [one + other for one, other in zip(known, numbers, strict=True)]
    return sums


_SAFELY = os.O_NOFOLLOW | os.O_NONBLOCK
"""A worker with fewer privileges can put anything into the directory."""


class _File:
    """A file that this process has locked.

    The mapping keeps the lock, even if a daemon closes all its descriptors.

    Raises:
        BlockingIOError: A process uses the file.
    """

    def __init__(self, path: str) -> None:
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT | _SAFELY, 0o666)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            if os.fstat(descriptor).st_size < FILE_BYTES:
                os.fchmod(descriptor, 0o666)  # The next process may belong to another user.
                # On a full disk, a write to a hole in the mapping would kill the process.
                if os.write(descriptor, bytes(FILE_BYTES)) < FILE_BYTES:
                    raise OSError(f"no space is left for {path}")
            self._memory = memoryview(mmap.mmap(descriptor, FILE_BYTES))
        finally:
            os.close(descriptor)
        records = list(_records(self._memory))
        self._known = {key: numbers for key, numbers, _ in records}
        self._end = records[-1][2] if records else 0
        self._memory[self._end :] = bytes(FILE_BYTES - self._end)  # a killed writer's half record

    def numbers_of(self, key: bytes, count: int) -> memoryview[float] | None:
        """Returns the numbers of a series, which it adds if need be. None: the file is full."""
        if key not in self._known:
            size = _WORD + len(key) + count * _WORD
            if self._end + size > FILE_BYTES:
                return None
            start, self._end = self._end, self._end + size
            middle = start + _WORD + len(key)
            self._memory[start + _WORD : middle] = key
            self._memory.cast("Q")[start // _WORD] = len(key) << 32 | count  # Readers now see it.
            self._known[key] = self._memory[middle : start + size].cast("d")
        return self._known[key]


class _Counts:
    """The files and series of one process."""

    def __init__(self) -> None:
        # A destructor or a signal handler may count during a count. No holder waits for anything,
        # so the lock suits greenlets too.
        self.lock = _thread.RLock()
        self.numbers: dict[Series, memoryview[float] | list[float]] = {}
        self._files: list[_File] = []
        self._problem = ""

    def create(self, series: Series) -> memoryview[float] | list[float]:
        """Returns the numbers of a series that is new to this process. Never raises."""
        count = 1 if series.kind == "counter" else len(series.buckets) + 2
        key = json.dumps(series).encode()
        try:
            self.numbers[series] = self._place(key + b" " * (-len(key) % _WORD), count)
        except (OSError, ValueError) as error:
            self.numbers[series] = [0.0] * count
            self._problem = getattr(error, "strerror", None) or str(error)
            # The caller may hold `counter_lock`, and a handler of the log may write to a database.
            with suppress(RuntimeError):  # Without a thread, the exit logs the problem.
                process.timer.call_soon(self.report)
        return self.numbers[series]

    def report(self) -> None:
        """Logs why counts are missing, if any are."""
        if self._problem:
            _log.warn_once(_CANNOT_COUNT, os.path.dirname(COUNTS_DIRECTORY), self._problem)

    def _place(self, key: bytes, count: int) -> memoryview[float]:
        if len(key) > FILE_BYTES // 2:
            raise ValueError("a label is too long")
        for file in self._files:
            if (numbers := file.numbers_of(key, count)) is not None:
                return numbers
        for number in range(FILES_MAX):
            with suppress(BlockingIOError, PermissionError):  # The file is another process's.
                file = _File(os.path.join(COUNTS_DIRECTORY, str(number)))
                if (numbers := file.numbers_of(key, count)) is not None:
                    self._files.append(file)
                    return numbers
        raise OSError(f"none of its {FILES_MAX} files is free and writable")


_CANNOT_COUNT = "The metrics lack counts of this process, which cannot write to %s: %s"
_own_counts = process.per_process(_Counts)
process.the_exit.add(process.ExitStep.LOG, lambda: _own_counts().report())


def _records(memory: memoryview) -> Iterator[tuple[bytes, memoryview[float], int]]:
    """Yields the key, the numbers and the end of each record."""
    words, end = memory.cast("Q"), 0
    while end < FILE_BYTES and (lengths := words[end // _WORD]):
        start = end + _WORD
        middle = start + (lengths >> 32)
        end = middle + (lengths & 0xFFFF_FFFF) * _WORD
        if middle % _WORD or end > FILE_BYTES:
            raise ValueError("a file of counts is damaged")
        yield bytes(memory[start:middle]), memory[middle:end].cast("d"), end


def as_text(sums: dict[Series, list[float]]) -> str:
    """Returns the result of `read_sums` in Prometheus's text format."""
    lines, described = [], set()
    for series, numbers in sorted(sums.items(), key=lambda item: (item[0].name, item[0])):
        name = series.name + "_total" * (series.kind == "counter")
        if name not in described:
            described.add(name)
            lines += [f"# HELP {name} {series.description}", f"# TYPE {name} {series.kind}"]
        labels = list(zip(series.label_names, series.label_values, strict=True))
        if series.kind == "counter":
            lines.append(sample_line(name, labels, numbers[0]))
            continue
        if series.kind == "histogram":
            edges = [*(repr(float(edge)) for edge in series.buckets), "+Inf"]
            lines += [
                sample_line(f"{name}_bucket", [*labels, ("le", edge)], sum(numbers[:count]))
                for count, edge in enumerate(edges, 1)
            ]
        lines.append(sample_line(f"{name}_count", labels, sum(numbers[:-1])))
        lines.append(sample_line(f"{name}_sum", labels, numbers[-1]))
    return "".join(f"{line}\n" for line in lines)


def sample_line(name: str, labels: Sequence[tuple[str, str]], number: float) -> str:
    """Returns one line of the text format."""
    escapes = str.maketrans({"\\": r"\\", '"': r"\"", "\n": r"\n"})
    pairs = ",".join(f'{label}="{str(value).translate(escapes)}"' for label, value in labels)
    return f"{name}{{{pairs}}} {number!r}"
