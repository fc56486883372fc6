"""Hides the table of markers from Alembic, which would propose to drop it: it has no model."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from alembic.autogenerate.api import AutogenContext

from rendezvous_raft.instrument.patcher import Hook
from rendezvous_raft.protocol.markers import MARKER_TABLE


def hooks() -> Iterable[tuple[Any, str, Hook]]:
    """Yields the hooks."""
    yield AutogenContext, "run_name_filters", _filter


def _filter(_: object, original: Hook, context: Any, name: str, type_: str, *more: Any) -> Any:
    is_ours = type_ == "table" and name == MARKER_TABLE
    if is_ours and all(table.name != name for table in context.sorted_tables):
        return False
    return original(context, name, type_, *more)
