"""The context as a member of the W3C header `baggage`, which other services forward unread.

The other members belong to the application. They stay as they are, and are never dropped for space.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from urllib.parse import quote, unquote

from rendezvous_raft.protocol.call_limits import BAGGAGE_BYTES_MAX, CONTEXT_BYTES_MAX

HEADER = "baggage"
MEMBER = "rendezvous"
MEMBERS_MAX = 64
"""The specification lets a service drop further members."""
MEMBER_BYTES_MAX = 4_096
"""OpenTelemetry drops a longer member."""
_VALUE_CHARACTERS_MAX = 12 * (CONTEXT_BYTES_MAX + 1)
"""One character takes at most four escapes."""
_CONTEXT_VALUE = re.compile(rf"(?:^|,)\s*+{MEMBER}\s*+=\s*+([^,;]+)")


def find(header: str) -> str:
    """Returns the text of the context in a header. Empty: it has none."""
    found = _CONTEXT_VALUE.search(header) if MEMBER in header else None
    # The part that is kept of a longer value is still too long for a context, and counts as such.
    return unquote(found[1].rstrip()[:_VALUE_CHARACTERS_MAX]) if found else ""


def merged(header: str, texts: Iterable[str]) -> str:
    """Returns a header with the first of the texts that fits. An older context is always removed.

    Example:
        >>> merged("user=ann,rendezvous=old", ["1;r=r1"])
        'user=ann,rendezvous=1%3Br%3Dr1'
    """
    others = [one for one in header.split(",") if one.strip() and not _is_context(one)]
    for text in texts if len(others) < MEMBERS_MAX else ():
        member = f"{MEMBER}={quote(text, safe='')}"  # as long as OpenTelemetry would make it
        joined = ",".join([*others, member])
        if len(member) <= MEMBER_BYTES_MAX and len(joined) <= BAGGAGE_BYTES_MAX:
            return joined
    return ",".join(others)


def _is_context(member: str) -> bool:
    return member.partition("=")[0].strip() == MEMBER
