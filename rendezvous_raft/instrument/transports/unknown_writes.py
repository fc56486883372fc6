"""Hooks the calls after which a request depends on writes that no context names.

`automatic.py` creates the instrumentor in each process that has loaded another one. It has no table
in the rules file, because a lock or a child process can precede the read of any datastore.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from rendezvous_raft.instrument.patching.patcher import Hook, Library, LibraryPatcher
from rendezvous_raft.instrument.transports import child_processes, locks


class UnknownWritesInstrumentor(LibraryPatcher):
    """Makes the reads after a lock, or after the exit of a child process, take a checkpoint."""

    def libraries(self) -> Mapping[str, Library]:
        """Returns the hooks of locks and of child processes."""
        return {**locks.libraries(), **child_processes.libraries()}

    def _patch(self, original: Hook, hook: Hook, patches: Sequence[object]) -> Hook:
        """Returns the replacement of a function.

        `pool.map(os.system, commands)` sends that function by its name, which must find the patch.
        """
        patch = super()._patch(original, hook, patches)
        if patch.__module__ == "posix":
            patch.__module__ = "os"
        return patch
