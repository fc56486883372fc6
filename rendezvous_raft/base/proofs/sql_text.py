"""Puts names and ids into SQL statements, whatever the driver's style of parameters is."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator

BATCH_CHARACTERS_MAX = 4_000
"""The length of a list of literals. A statement has the list up to three times, and must stay below
the 16 KB at which RDS Proxy pins the application's connection."""
is_plain = re.compile(r"[\w$.:/@~=+ -]*", re.ASCII).fullmatch
"""Whether a text needs no escapes, in any encoding, mode or style of parameters."""


def literals(values: Iterable[str], separator: str = ", ") -> str:
    """Returns a list of literals. Raises ValueError for a text that is not plain."""
    values = tuple(values)
    if not all(map(is_plain, values)):
        raise ValueError(f"not plain names: {values!r:.200}")
    return separator.join(map("'{}'".format, values))


def batches(values: Iterable[str]) -> Iterator[list[str]]:
    """Yields the values in groups that fit into one statement."""
    batch: list[str] = []
    length = 0
    for value in values:
        if batch and length + len(value) > BATCH_CHARACTERS_MAX:
            yield batch
            batch, length = [], 0
        batch.append(value)
        length += len(value) + len("(''), ")
    if batch:
        yield batch
