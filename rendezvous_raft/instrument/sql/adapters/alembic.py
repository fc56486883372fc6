"""Hides the table of markers also from the versions of Alembic that load no plugins."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from alembic.autogenerate.api import AutogenContext

from rendezvous_raft.instrument.patching.patcher import Hook
from rendezvous_raft.system.alembic_plugin import is_compared


def hooks() -> Iterable[tuple[Any, str, Hook]]:
    """Yields the hooks."""
    yield AutogenContext, "run_name_filters", _filter


def _filter(_: object, original: Hook, *arguments: Any, **named: Any) -> Any:
    return is_compared(original, *arguments, **named)
