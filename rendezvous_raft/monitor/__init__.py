"""The monitor watches a datastore in one region and closes branches once they are visible there.

`close_visible_branches` runs a monitor for a datastore of your own. For Redis, use the command
`rendezvous monitor run`.

A monitor is an ordinary client of the metadata service. To understand the code, start with
`DESIGN.md` and `monitor.py`.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from rendezvous_raft.monitor.custom import close_visible_branches

__all__ = ["close_visible_branches"]


def __getattr__(name: str) -> object:
    """Loads the monitor on first use. Standalone commands import `primaries.py` without gRPC."""
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(f"{__name__}.custom"), name)
