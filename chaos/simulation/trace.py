"""Records every event of a simulation: a hash of all events, and the last ones as text."""

from __future__ import annotations

import hashlib
import struct
from collections import deque
from collections.abc import Iterator

from chaos.simulation.scheduler import Scheduler
from rendezvous_raft.cluster.replication.raft.links.messages import FrameError, FrameReader

_TIME = struct.Struct("<d")
_LONG = 24
"""A longer string of bytes is shown only by its length."""


class Trace:
    """The events of a simulation: time, place, kind and content.

    Args:
        scheduler: tells the time of each event.
        keep: number of the last events to keep as text. The hash covers all events.
    """

    def __init__(self, scheduler: Scheduler, keep: int = 0) -> None:
        self._scheduler = scheduler
        self.events = 0
        self._hash = hashlib.sha256()
        self._kept: deque[tuple[float, str, str, bytes]] = deque(maxlen=keep)
        self._keep = keep

    def note(self, where: str, kind: str, content: bytes = b"") -> None:
        """Records an event."""
        now_s = self._scheduler.now_s
        self.events += 1
        self._hash.update(b"%b%b %b " % (_TIME.pack(now_s), where.encode(), kind.encode()))
        self._hash.update(content)
        if self._keep:
            self._kept.append((now_s, where, kind, content))

    def digest(self) -> str:
        """Returns the hash of all events so far, in hexadecimal."""
        return self._hash.hexdigest()

    def lines(self, last: int) -> Iterator[str]:
        """Yields the last events as readable lines."""
        for now_s, where, kind, content in list(self._kept)[-last:]:
            yield f"{now_s:10.4f}  {where:<8} {kind:<10} {_readable(kind, content)}"


def _readable(kind: str, content: bytes) -> str:
    if kind != "arrives":
        return content.decode(errors="replace")
    try:
        return "; ".join(_message(message) for message in FrameReader().feed(content))
    except FrameError as error:
        return f"{len(content)} bytes: {error}"


def _message(message: dict[str, object]) -> str:
    fields = " ".join(
        f"{name}={_short(value)}" for name, value in message.items() if name != "type"
    )
    return f"{message['type']} {fields}"


def _short(value: object) -> str:
    if isinstance(value, list):
        return f"[{len(value)}]" if len(value) > 2 else f"[{', '.join(map(_short, value))}]"
    if isinstance(value, bytes):
        return f"<{len(value)} bytes>" if len(value) > _LONG else value.hex()
    return str(value)
