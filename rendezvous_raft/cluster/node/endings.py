"""Tells the closes of monitors from those that prove nothing about the data (Q1.2).

The state keeps a branch's other closers in `Branch.ended_by`, in the order of their closes:

| entry | meaning |
|---|---|
| `NAME` | a caller whose role shows that it is not the branch's monitor; the region is not kept |
| `NAME<tab>REGION` | a close by hand. Without roles, the name is empty |
| `WITHDRAWAL` | the branch was closed in all regions at once, by the entry before it, if any |

No name and no region has a tab. The empty region stands for all regions that were still open.
"""

from __future__ import annotations

from collections.abc import Iterable

from rendezvous_raft.cluster.core.commands import Close
from rendezvous_raft.cluster.core.request import WITHDRAWAL, Branch
from rendezvous_raft.types import ALL_REGIONS, Ending

_BY_HAND = "\t"
_SEVERAL = "\t"
"""Stands for the region of a call whose closes name different regions."""


def mark_by_hand(closes: Iterable[Close]) -> str:
    """Returns what follows the caller's name in a command that closes branches by hand."""
    regions = {close.region for close in closes}
    return _BY_HAND + (regions.pop() if len(regions) == 1 else _SEVERAL)


def closers_of(branch: Branch) -> tuple[str, ...]:
    """Returns the names of those who have closed a branch somewhere, apart from its monitors."""
    names = (entry.partition(_BY_HAND)[0] for entry in branch.ended_by)
    return tuple(dict.fromkeys(filter(None, names)))


def endings_of(branch: Branch) -> list[Ending | None]:
    """Returns for each region how the branch has ended. None: it is open, or nothing is special."""
    entries = [entry.partition(_BY_HAND)[1:] for entry in branch.ended_by if entry != WITHDRAWAL]
    is_withdrawn = WITHDRAWAL in branch.ended_by
    if is_withdrawn and entries and not entries[-1][0]:
        del entries[-1]  # the name of the caller that has withdrawn it
    by_hand = {region for mark, region in entries if mark}
    is_doubtful = _SEVERAL in by_hand or not all(mark for mark, _ in entries)
    times = branch.closed_at_ms or [None] * branch.slots
    last_ms = max(at_ms or 0 for at_ms in times)  # a close in all regions is the last close
    endings: list[Ending | None] = []
    for region, at_ms in zip(branch.regions or (ALL_REGIONS,), times, strict=True):
        if at_ms is None:
            endings.append(None)
        elif region in by_hand or (ALL_REGIONS in by_hand and at_ms == last_ms):
            endings.append(Ending.BY_HAND)
        elif is_withdrawn and at_ms == last_ms:
            endings.append(Ending.WITHDRAWN)
        else:
            endings.append(Ending.UNCONFIRMED if is_doubtful else None)
    return endings
