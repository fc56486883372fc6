"""Instruments libraries, so that applications need not call Rendezvous themselves.

Within a request, a write to configured data gets a marker, and a read of such data waits until the
writes of the request are visible. Code outside of requests is tracked only with `outside_requests`.
`DESIGN.md` describes the package, and `docs/instrumentation.md` shows how to use it.

Importing this package loads nothing else, because `rendezvous run` imports it in every process.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from rendezvous_raft.instrument.instrumentor import NotSupported
    from rendezvous_raft.instrument.ordered import checkpoint, checkpoint_async
    from rendezvous_raft.instrument.request.fresh_block import fresh
    from rendezvous_raft.instrument.request.holds import hold, hold_async
    from rendezvous_raft.instrument.request.incoming import receiving
    from rendezvous_raft.instrument.request.work import Work
    from rendezvous_raft.instrument.rule import Rule
    from rendezvous_raft.tracking.blocks import confirm_writes, suppress
    from rendezvous_raft.tracking.read_source import StaleSnapshot
    from rendezvous_raft.tracking.reads.reader import moved_reads
    from rendezvous_raft.tracking.writes.write import failed_markers

__all__ = [
    "NotSupported",
    "Rule",
    "StaleSnapshot",
    "Work",
    "checkpoint",
    "checkpoint_async",
    "confirm_writes",
    "failed_markers",
    "fresh",
    "hold",
    "hold_async",
    "moved_reads",
    "receiving",
    "suppress",
]

_MODULES = {
    "NotSupported": "rendezvous_raft.instrument.instrumentor",
    "Rule": "rendezvous_raft.instrument.rule",
    "StaleSnapshot": "rendezvous_raft.tracking.read_source",
    "Work": "rendezvous_raft.instrument.request.work",
    "checkpoint": "rendezvous_raft.instrument.ordered",
    "checkpoint_async": "rendezvous_raft.instrument.ordered",
    "confirm_writes": "rendezvous_raft.tracking.blocks",
    "failed_markers": "rendezvous_raft.tracking.writes.write",
    "fresh": "rendezvous_raft.instrument.request.fresh_block",
    "hold": "rendezvous_raft.instrument.request.holds",
    "hold_async": "rendezvous_raft.instrument.request.holds",
    "moved_reads": "rendezvous_raft.tracking.reads.reader",
    "receiving": "rendezvous_raft.instrument.request.incoming",
    "suppress": "rendezvous_raft.tracking.blocks",
}


def __getattr__(name: str) -> object:
    if name not in _MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(importlib.import_module(_MODULES[name]), name)
