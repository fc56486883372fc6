"""Hooks the calls after which a request depends on writes that no context names.

`automatic.py` creates the instrumentor in each process that has loaded another one. It has no table
in the rules file, because a lock or a child process can precede the read of any datastore.
"""

from __future__ import annotations

from collections.abc import Mapping

from rendezvous_raft.instrument.patching.patcher import Library, LibraryPatcher
from rendezvous_raft.instrument.transports import child_processes, locks


class UnknownWritesInstrumentor(LibraryPatcher):
    """Makes the reads after a lock, or after the exit of a child process, take a checkpoint."""

    def libraries(self) -> Mapping[str, Library]:
        """Returns the hooks of locks and of child processes."""
        return {**locks.libraries(), **child_processes.libraries()}
