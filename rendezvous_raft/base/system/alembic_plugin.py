"""Hides the table of markers from Alembic, which would propose to drop it: it has no model.

Alembic 1.18 and later load this module through an entry point, in each process that imports them.
So the module imports next to nothing. For older versions, `rendezvous run` installs `is_compared`.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from functools import partial
from types import ModuleType
from typing import Any

from rendezvous_raft.protocol.markers import MARKER_TABLE


def setup(plugin: Any) -> None:
    """Adds a step to autogenerate. It runs first, because Alembic adds its own plugins later."""
    plugin.add_autogenerate_comparator(_filter_names, "autogenerate")


def is_compared(
    original: Callable[..., bool], context: Any, name: str, type_: str, *more: Any, **named: Any
) -> bool:
    """Wraps `AutogenContext.run_name_filters`. A model of the table keeps its effect."""
    is_ours = type_ == "table" and name == MARKER_TABLE
    if is_ours and all(table.name != name for table in context.sorted_tables):
        return False
    return original(context, name, type_, *more, **named)


def _filter_names(context: Any, *_: object) -> None:
    context.run_name_filters = partial(is_compared, type(context).run_name_filters, context)


class _IterableModule(ModuleType):
    """Alembic 1.18 iterates over the object of an entry point. Later versions expect a module."""

    def __iter__(self) -> Iterator[ModuleType]:
        yield self


sys.modules[__name__].__class__ = _IterableModule
