"""Lets old markers be deleted, while a message of any age still gets the right answer.

Before a writer deletes markers, it stores a horizon: a time that lies an hour back on the clock of
the server. It then deletes only markers whose id is not younger. Replicas apply changes in order,
so a server that shows the horizon has every write that was committed before it. The horizon thus
proves each marker that it covers, whether that is still there or not.

The horizon is a note. A note is stored like a marker, but no branch can have its id:

| note | meaning |
|---|---|
| `=horizon:<time>` | the first ten characters of a ULID. The latest one counts |
| `=origin:<ULID>` | names the data of a primary. Its replicas have the note too |

Notes are only inserted and deleted. An update of a shared row could conflict with a transaction.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence

from rendezvous_raft.protocol import call_limits as limits

AGE_MS = 3_600_000
"""How far the horizon lies back. A write must be committed within this time after it has begun."""
STEP_MS = 300_000
"""How much further it may fall back before a writer raises it."""
DELETED_AT_ONCE_MAX = 250
"""Markers that one write deletes."""
NOTE = "="
AFTER_NOTES = ">"
"""The ids of all notes, and no others, sort between these two."""
HORIZON = "=horizon:"
ORIGIN = "=origin:"
DIGITS, ULID_LENGTH, TIME_LENGTH = limits.ULID_DIGITS, limits.ULID_LENGTH, limits.TIME_LENGTH
as_digits = limits.as_digits

_has_time = re.compile(limits.GENERATED_ID).match


def split(branch_id: str) -> tuple[str, str]:
    """Returns `<service>-` and the ULID of an id that the SDK has made, or two empty texts."""
    if len(branch_id) > ULID_LENGTH and _has_time(branch_id, len(branch_id) - ULID_LENGTH - 1):
        return branch_id[:-ULID_LENGTH], branch_id[-ULID_LENGTH:]
    return "", ""


def time_ms(text: str) -> int:
    """Returns the time of a horizon, or the time in an id that the SDK has made."""
    return limits.ulid_time_ms(split(text)[1] or text)


def superseded(notes: Sequence[str]) -> list[str]:
    """Returns the notes of all horizons but the latest."""
    return [one for one in notes if HORIZON < one < HORIZON + latest(notes)]


def latest(notes: Iterable[str]) -> str:
    """Returns the time of the horizon among notes. Empty: there is none."""
    return max((one.removeprefix(HORIZON) for one in notes if one.startswith(HORIZON)), default="")


def covered(branch_ids: Iterable[str], horizon: str) -> list[str]:
    """Returns the branches whose markers a horizon proves."""
    return [one for one in branch_ids if "" < split(one)[1][:TIME_LENGTH] <= horizon]


def may_be_covered(branch_ids: Iterable[str], now_ms: int) -> list[str]:
    """Returns the branches that are old enough to ask for the horizon. This is no evidence."""
    return covered(branch_ids, as_digits(now_ms - AGE_MS // 2))


def is_due(horizon: str, now_ms: int) -> bool:
    """Returns whether a writer should raise the horizon. The time is that of the server."""
    return horizon < as_digits(now_ms - AGE_MS - STEP_MS)


def origin_ids(notes: Iterable[str]) -> list[str]:
    """Returns the ids of the data among notes, the oldest first. Only a race makes several."""
    return sorted(one.removeprefix(ORIGIN) for one in notes if one.startswith(ORIGIN))
