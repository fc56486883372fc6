"""The digest of an answer, with which a replica votes, and the choice among several votes.

A digest has 8 bytes: 2 for the status, 1 for its `Weight`, and 5 for a hash of the content.
"""

from __future__ import annotations

import enum
import hashlib
from collections.abc import Collection

DIGEST_BYTES = 8
UNCHECKED = bytes(DIGEST_BYTES)
"""The digest of an answer that is not compared."""
NO_ANSWER = b"\xff" * DIGEST_BYTES
"""The digest of a request at which the application closed the connection, and stayed alive."""
_UNKNOWN_TO_COPY = frozenset((401, 403, 404, 410, 412, 423))
"""How a copy refuses an id, token, `ETag` or lock that another copy has made up."""


class Weight(enum.IntEnum):
    """Which difference between two answers proves that the states differ."""

    NONE = 0
    STATUS = 1
    CONTENT = 2
    """Any difference."""


def digest_of(status: int, weight: Weight, content: bytes) -> bytes:
    """Returns the digest of an answer."""
    return status.to_bytes(2) + bytes((weight,)) + hashlib.blake2b(content, digest_size=5).digest()


def status_of(digest: bytes) -> int:
    """Returns the status in a digest. That of `NO_ANSWER` is higher than all others."""
    return int.from_bytes(digest[:2])


def differ(one: bytes, other: bytes | None) -> bool:
    """Returns whether two digests prove different answers."""
    if other is None or one == other or UNCHECKED in (one, other):
        return False
    return one[:2] != other[:2] or one[3:] != other[3:]


def conflict(one: bytes, other: bytes | None) -> bool:
    """Returns whether two digests prove different states."""
    if other is None or not differ(one, other):
        return False
    weight = min(one[2:3], other[2:3])
    return weight > b"\x01" or (weight == b"\x01" and one[:2] != other[:2])


def strongest(votes: Collection[bytes], seen: bytes | None) -> bytes:
    """Returns the most frequent answer. A tie goes against a failure, then to `seen`."""

    def strength(digest: bytes) -> tuple[object, ...]:
        allies = [vote for vote in votes if vote[:2] == digest[:2] and not conflict(vote, digest)]
        is_sound = status_of(digest) < 500
        return digest != UNCHECKED, len(allies), is_sound, allies.count(digest), digest == seen

    return max(votes, key=strength)


def may_be_overruled(digest: bytes, message: bytes) -> bool:
    """Returns whether an acknowledged success counts more than a majority with this answer.

    A copy that accepts what the others do not know has made it up, and has lost nothing. Any other
    lone success may come from lost data: only a damaged copy can create an existing file.
    """
    status = status_of(digest)
    if status not in _UNKNOWN_TO_COPY or digest[2] != Weight.STATUS:
        return False
    head = message.partition(b"\r\n\r\n")[0].lower()
    return status != 412 or not (b"\r\nif-none-match:" in head or b"\r\noverwrite: f" in head)
