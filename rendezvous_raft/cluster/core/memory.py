"""What the state remembers for a period of cluster time: expired ids, and the results of commands.

At 10,000 new requests per second, 72 million ids of requests and branches expire in an hour. So an
id is not stored, only 80 bits of its hash, which takes about 25 bytes. A new id is mistaken for one
of these with a probability of 1 to 10^16. Its registration would then be refused as expired.

Each hash is kept twice. Pages have them in the order in which they were added and are forgotten.
Buckets find them: the first two bytes of a hash select a bucket, which has the rest of each. Both
are plain `bytes`, which never change, so a snapshot copies only references.
"""

from __future__ import annotations

import hashlib
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from itertools import takewhile
from typing import NamedTuple

from rendezvous_raft.cluster.core.results import (
    BranchesClosed,
    BranchesRegistered,
    ManyRegistered,
    Result,
)
from rendezvous_raft.types import CommandId, value

PAGE_IDS_MAX = 1_000
"""A page with so many ids is full. It has at most twice as many. It is a row of a snapshot."""
HASH_BYTES = 10
ID_BYTES = 19
"""The estimated memory of one id, without the buckets."""
_KEY_BYTES = 2
_REST_BYTES = HASH_BYTES - _KEY_BYTES
_new_hasher = hashlib.blake2b(digest_size=HASH_BYTES).copy
"""A copy takes half as long as a new hasher."""


class Page(NamedTuple):
    """The hashes of ids that were added at the same cluster time."""

    time_ms: int
    hashes: bytes


class ExpiredIds:
    """A set of ids that forgets the oldest first. `len` is the number of ids."""

    def __init__(self) -> None:
        self.pages: deque[Page] = deque()
        """Oldest first."""
        self._buckets: dict[bytes, bytes] = {}
        self._count = 0

    def __len__(self) -> int:
        return self._count

    @property
    def size_bytes(self) -> int:
        """A rough estimate of the memory. Commands depend on it, so it must never change."""
        return self._count * 30

    @property
    def size_with_buckets_bytes(self) -> int:
        """A closer estimate. The buckets take up to 10 MB, which `size_bytes` leaves out."""
        return self._count * ID_BYTES + len(self._buckets) * 150

    def __contains__(self, name: str) -> bool:
        return not self.isdisjoint((name,))

    def isdisjoint(self, names: Iterable[str]) -> bool:
        """Returns whether the set has none of these ids."""
        if not self._count:
            return True
        bucket_of = self._buckets.get
        for wanted in _hashes_of(names):
            bucket, rest = bucket_of(wanted[:_KEY_BYTES], b""), wanted[_KEY_BYTES:]
            at = bucket.find(rest)
            while at > 0 and at % _REST_BYTES:  # the end of one hash and the beginning of the next
                at = bucket.find(rest, at + 1)
            if at >= 0:
                return False
        return True

    def copy(self) -> ExpiredIds:
        """Returns an equal set. Both share their bytes."""
        copied = ExpiredIds()
        vars(copied).update(vars(self), pages=self.pages.copy(), _buckets=self._buckets.copy())
        return copied

    def add(self, names: Sequence[str], time_ms: int) -> None:
        """Adds ids, also known ones. `time_ms` must not be less than that of others."""
        for start in range(0, len(names), PAGE_IDS_MAX):
            hashes = b"".join(_hashes_of(names[start : start + PAGE_IDS_MAX]))
            last = self.pages[-1] if self.pages else None
            if last and last.time_ms == time_ms and len(last.hashes) < PAGE_IDS_MAX * HASH_BYTES:
                self._index(hashes)
                self.pages[-1] = Page(time_ms, last.hashes + hashes)
            else:
                self.add_page(Page(time_ms, hashes))

    def add_page(self, page: Page) -> None:
        """Adds a page of another set after all others."""
        self._index(page.hashes)
        self.pages.append(page)

    def _index(self, hashes: bytes) -> None:
        buckets = self._buckets
        for at in range(0, len(hashes), HASH_BYTES):
            key = hashes[at : at + _KEY_BYTES]
            buckets[key] = buckets.get(key, b"") + hashes[at + _KEY_BYTES : at + HASH_BYTES]
        self._count += len(hashes) // HASH_BYTES

    def has_from(self, before_ms: int) -> bool:
        """Returns whether any id was added at `before_ms` or earlier."""
        return bool(self.pages) and self.pages[0].time_ms <= before_ms

    def count_after(self, time_ms: int) -> int:
        """Returns how many ids were added after a time. It visits only their pages."""
        recent = takewhile(lambda page: page.time_ms > time_ms, reversed(self.pages))
        return sum(len(page.hashes) for page in recent) // HASH_BYTES

    def forget(self, before_ms: int, pages_max: int) -> None:
        """Removes the ids that were added at `before_ms` or earlier, at most so many pages."""
        buckets = self._buckets
        while pages_max and self.has_from(before_ms):
            pages_max -= 1
            hashes = self.pages.popleft().hashes
            for at in range(0, len(hashes), HASH_BYTES):
                key = hashes[at : at + _KEY_BYTES]
                # The hashes of a bucket are in the same order, so the oldest is its first.
                left = buckets.pop(key)[_REST_BYTES:]
                if left:
                    buckets[key] = left
            self._count -= len(hashes) // HASH_BYTES


def _hashes_of(names: Iterable[str]) -> list[bytes]:
    hashes = []
    for name in names:
        hasher = _new_hasher()
        hasher.update(name.encode())
        hashes.append(hasher.digest())
    return hashes


@value
class Answer:
    """The result of a command, and when it was applied."""

    time_ms: int
    command_id: CommandId
    result: Result


class Answers:
    """The results of commands by their id. `len` is the number of results."""

    def __init__(self) -> None:
        self.entries: deque[Answer] = deque()
        """Oldest first."""
        self._sizes: deque[int] = deque()
        """The estimated memory of each entry."""
        self._by_id: dict[CommandId, Answer] = {}
        self.get: Callable[[CommandId], Answer | None] = self._by_id.get
        """Returns the newest answer to a command, or None if it was forgotten."""
        self.size_bytes = 0
        """The estimated memory."""

    def __len__(self) -> int:
        return len(self.entries)

    def add(self, answer: Answer) -> None:
        """Adds the newest answer."""
        size_bytes = _bytes_of(answer.result)
        self.size_bytes += size_bytes
        self._sizes.append(size_bytes)
        self.entries.append(answer)
        self._by_id[answer.command_id] = answer

    def has_from(self, before_ms: int) -> bool:
        """Returns whether any answer is from `before_ms` or earlier."""
        return bool(self.entries) and self.entries[0].time_ms <= before_ms

    def forget(self, before_ms: int, count_max: int) -> None:
        """Removes answers from `before_ms` or earlier, at most so many."""
        entries = self.entries
        while count_max and entries and entries[0].time_ms <= before_ms:
            count_max -= 1
            answer = entries.popleft()
            self.size_bytes -= self._sizes.popleft()
            if self._by_id[answer.command_id] is answer:
                del self._by_id[answer.command_id]


def _bytes_of(result: Result) -> int:
    if isinstance(result, BranchesRegistered):
        return 400 + 100 * len(result.branch_ids)
    if isinstance(result, ManyRegistered):
        return 400 + sum(_bytes_of(one) for _, one in result.unusual)
    return 400 + 8 * len(result.outcomes) if isinstance(result, BranchesClosed) else 400
