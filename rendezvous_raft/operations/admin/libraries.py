"""What `init` and `doctor` say about the libraries that are installed beside the application."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator
from importlib import metadata
from importlib.util import find_spec
from pathlib import Path

from rendezvous_raft.instrument import automatic
from rendezvous_raft.instrument.warnings import unsupported_libraries, unsupported_queues
from rendezvous_raft.operations.admin.findings import Finding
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


def check_drivers(tables: Collection[str]) -> Iterator[Finding]:
    """Warns of installed drivers that the tables of the rules, such as `mysql`, do not cover."""
    for module, table, remedy in unsupported_libraries.uncovered_drivers(tables):
        if _is_installed(module):
            detail = (
                f"{module} is installed, but [[{table}]] does not cover it. If the application uses"
                " it, its writes are not tracked and its reads do not wait"
            )
            yield Finding("warning", "drivers", detail, remedy)


def check_grpc(clients: set[str]) -> Iterator[Finding]:
    """Warns if gRPC calls get no context. `clients` are those of the rules."""
    if "grpcio" not in clients and _is_installed("grpc"):
        detail = (
            "gRPC calls get no context. If the application calls a service by gRPC, each of them"
            " can miss the other's writes"
        )
        advice = 'add "grpcio" to `clients` in [[propagate]], and those services to `hosts`'
        yield Finding("warning", "grpcio", detail, advice)


def check_queues(clients: set[str]) -> Iterator[Finding]:
    """Warns of task queues that get no context. `clients` are those of the rules."""
    if names := [
        one
        for one in unsupported_queues.installed(unsupported_queues.COVERED)
        if one not in clients
    ]:
        detail = f"tasks of {', '.join(names)} get no context, so each of them takes a checkpoint"
        advice = "add each queue that the application uses to `clients` in [[propagate]]"
        yield Finding("warning", "queues", detail, advice)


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


def _is_installed(module: str) -> bool:
    try:
        spec = find_spec(module)
    except (ImportError, ValueError):  # as for `mysql.connector` without the package `mysql`
        return False
    return spec is not None and spec.origin is not None  # A mere directory has no origin.
