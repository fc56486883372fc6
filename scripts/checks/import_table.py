"""A contract for import-linter that enforces the table of packages in ARCHITECTURE.md.

The built-in contracts list what is forbidden, so they allow every import that nobody thought of.
This one allows only what the table names.
"""

from __future__ import annotations

import re
import sys
from pathlib import Path

from grimp import ImportGraph
from importlinter import Contract, ContractCheck, output

_PACKAGE = "rendezvous_raft"
_GROUPS = ("base", "cluster", "operations")
_PAGE = Path(__file__).parents[2] / "ARCHITECTURE.md"
_NAME = re.compile(r"`([\w.]+)`")
# "`core`", or "`core` only in `store.py` and `codec.py`"
_PERMISSION = re.compile(r"`([\w.]+)`((?:(?: only in| and) `\w+\.py`)*)")
_SHARED = re.compile(r"Every package may also import (.*) and the standard library")


class ImportTable(Contract):
    """Holds if each package has a row in the table, and imports only what its row names."""

    def check(self, graph: ImportGraph, verbose: bool) -> ContractCheck:  # noqa: ARG002, FBT001
        """Compares the direct imports of all modules with the table."""
        found = violations(graph, _PAGE.read_text(encoding="utf-8"))
        return ContractCheck(kept=not found, metadata={"violations": found})

    def render_broken_contract(self, check: ContractCheck) -> None:
        """Prints one line for each violation."""
        for line in check.metadata["violations"]:
            output.print_error(line)


def violations(graph: ImportGraph, page: str) -> list[str]:
    """Returns a sentence for each missing row, and for each import that the table lacks."""
    rows = _read_rows(page)
    found = []
    for module in sorted(graph.find_descendants(_PACKAGE)):
        name = _short_name(module)
        if name in _GROUPS:
            name = "types"  # the `__init__.py` of a group may import as little
        if (package := name.split(".")[0]) not in rows:
            found.append(f"{module} has no row in the table")
            continue
        found += [
            f"{module} may not import {imported}"
            for imported in sorted(graph.find_modules_directly_imported_by(module))
            if not _allows(rows[package], module=module, imported=imported)
        ]
    return found


def _short_name(module: str) -> str:
    """Returns the name of a module as the table writes it, without the folder of its group."""
    return re.sub(rf"^{_PACKAGE}\.(?:(?:{'|'.join(_GROUPS)})\.)?", "", module)


def _read_rows(page: str) -> dict[str, str]:
    """Returns what each package may import, with the packages that its row only implies."""
    table = page.split("| package | contents | may import |\n")[1].split("\n\n", maxsplit=1)[0]
    cells = [line.strip("|").split("|") for line in table.splitlines()[1:]]
    rows: dict[str, str] = {}
    (shared,) = _SHARED.findall(page)
    for packages, _, allowed in cells:
        above = ", ".join(f"`{name}`" for name in rows)
        for package in _NAME.findall(packages):
            rows[package] = f"{shared}, {packages}, {allowed.replace('the above', above)}"
    return rows


def _allows(row: str, *, module: str, imported: str) -> bool:
    if imported in sys.stdlib_module_names:
        return True
    if imported == _PACKAGE:  # It exports the names of the SDK.
        imported = f"{_PACKAGE}.client"
    if not imported.startswith(f"{_PACKAGE}.") and "libraries" in row:
        return True
    name = _short_name(imported)
    file = f"`{_short_name(module).split('.', 1)[-1]}.py`"
    return any(
        f"{name}.".startswith(f"{allowed}.") and (not only_in or file in only_in)
        for allowed, only_in in _PERMISSION.findall(row)
    )
