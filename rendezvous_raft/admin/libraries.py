"""What `init` and `doctor` say about the libraries that are installed beside the application."""

from __future__ import annotations

import re
from collections.abc import Iterator
from importlib import metadata
from pathlib import Path

from rendezvous_raft.admin.findings import Finding
from rendezvous_raft.instrument import automatic
from rendezvous_raft.instrument.warnings import unsupported_queues
from rendezvous_raft.protocol.markers import MARKER_TABLE

ALEMBIC_WITH_PLUGINS = (1, 18)
"""The first version that loads `system/alembic_plugin.py`."""


def check_adapters(rules: Path) -> Iterator[Finding]:
    """Names each installed library that valid rules instrument, but whose adapter cannot load."""
    for one in automatic.check_adapters(rules):
        if one.problem:
            detail = f"the adapter for version {one.version} does not load: {one.problem}"
            advice = "install a supported version; until then, reads may be stale"
            yield Finding("failed", one.library, detail, advice)


def check_queues(clients: set[str]) -> Iterator[Finding]:
    """Warns of task queues that get no context. `clients` are those of the rules."""
    if names := [
        one
        for one in unsupported_queues.installed(unsupported_queues.COVERED)
        if one not in clients
    ]:
        detail = f"tasks of {', '.join(names)} get no context, so their reads do not wait"
        advice = "add each queue that the application uses to `clients` in [[propagate]]"
        yield Finding("warning", "queues", detail, advice)
    if names := unsupported_queues.installed(unsupported_queues.NOT_COVERED):
        detail = f"tasks of {', '.join(names)} are not covered, so their reads do not wait"
        yield Finding("warning", "queues", detail, "pass the context yourself; see docs/workers.md")


def alembic_notes(kind: str | None) -> list[str]:
    """Returns a warning if the installed Alembic would propose to drop the table of markers.

    `kind` is that of the datastore. None stands for any database of SQLAlchemy.
    """
    try:
        version = metadata.version("alembic")
    except metadata.PackageNotFoundError:
        return []
    loads_plugin = tuple(map(int, re.findall(r"\d+", version))) >= ALEMBIC_WITH_PLUGINS
    if loads_plugin or kind not in {"postgres", "mysql", None}:
        return []
    warning = (
        f"without `rendezvous run`, Alembic {version} proposes to drop {MARKER_TABLE}. Upgrade it"
        " to 1.18, or pass this to context.configure in env.py: include_name=lambda name, kind, _:"
        f' (kind, name) != ("table", "{MARKER_TABLE}")'
    )
    return [warning]
