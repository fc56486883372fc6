"""The lineage of a log: where each term begins, and which process led it.

Raft takes entries with the same index and term for equal, because a term has one leader. After a
start from an old copy of a disk, a term can have two. The random id of the leading process tells
them apart. A lineage outlasts the entries, so members can compare what both have compacted.
"""

from __future__ import annotations

from typing import NamedTuple, TypeAlias

TERMS_MAX = 100
"""A lineage keeps the newest terms. So many fit into the header of a snapshot."""


class Tenure(NamedTuple):
    """The entries of one leader. They end where the next tenure begins."""

    term: int
    first_index: int
    """The first entry that is known to have this term."""
    run: int = 0
    """The id of the leader's process; 0 if it is not known, as in the oldest stored logs."""


Lineage: TypeAlias = tuple[Tenure, ...]
"""Oldest first, without gaps. It says nothing about entries before its first tenure."""


def read_lineage(plain: object) -> Lineage:
    """Returns the lineage for an unpacked msgpack value. Raises `ValueError` if it is none."""
    if not isinstance(plain, list | tuple) or len(plain) > TERMS_MAX:
        raise ValueError(f"a lineage is a list of at most {TERMS_MAX} terms")
    lineage = [Tenure(-1, -1)]
    for fields in plain:
        if not isinstance(fields, list | tuple) or [*map(type, fields)] != [int, int, int]:
            raise ValueError("each term of a lineage has three numbers")
        tenure = Tenure(*fields)
        if tenure.term <= lineage[-1].term or tenure.first_index <= lineage[-1].first_index:
            raise ValueError("the terms of a lineage must increase")
        lineage.append(tenure)
    return tuple(lineage[1:])


def contradiction(own: Lineage, other: Lineage, *, index: int, term: int) -> str | None:
    """Returns why another log cannot continue this one, or None if nothing proves that.

    Args:
        own: the lineage of this log.
        other: the lineage of the other log.
        index: the last entry of this log that is known to be committed.
        term: the term of that entry.
    """
    known = {tenure.term: tenure for tenure in own if tenure.run}
    for tenure in other:
        same = known.get(tenure.term)
        if same is not None and tenure.run not in (0, same.run):
            first_index = min(same.first_index, tenure.first_index)
            return f"term {tenure.term} had two leaders, from entry {first_index} on"
    if not other or not term:
        return None
    covering = [tenure.term for tenure in other if tenure.first_index <= index]
    differs = covering[-1] != term if covering else other[0].term < term
    return lacks_entry(index) if differs else None


def lacks_entry(index: int) -> str:
    """Returns the reason for a log that has another entry in place of a committed one."""
    return f"its log contradicts the committed entry {index}"
