#!/usr/bin/env python3
"""Fails if the list in docs/public.md is out of step with the manual and the examples.

The list must have each name that they show, and each type that a listed name takes, returns or
raises. It must have no other name, because the compatibility gate freezes what it lists.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import griffe

ROOT = Path(__file__).resolve().parents[2]
PACKAGE = "rendezvous_raft"
PAGE = "docs/public.md"
INTERNAL_PARAMETERS = {"admission"}
"""Parameters that only the package passes. The page names them too."""

_SHOWING = ("README.md", "docs/**/*.md", "deploy/**/*.md", "examples/**/*.md", "examples/**/*.py")
_HOOKS_OF_PYTHON = {"__post_init__", "__init_subclass__", "__del__", "__repr__"}


@dataclass(frozen=True)
class PublicName:
    """A name in the list."""

    path: str
    only: str | None
    """The page's description of a class's public members. None: all without an underscore."""

    def members(self, found: Any) -> dict[str, Any]:
        """Returns the public members of the class that griffe has found at this path."""
        named = set(re.findall(r"`(\w+)`", self.only or ""))
        if "the constructor" in (self.only or ""):
            named.add("__init__")
        if "the fields" in (self.only or ""):
            named.update(name for name, one in found.all_members.items() if _is_field(one))

        def is_public(name: str, member: Any) -> bool:
            if name in named:
                return True
            if name.endswith("__") and name != "__init__":
                return member.is_function and name not in _HOOKS_OF_PYTHON
            return self.only is None and (name == "__init__" or name[0] != "_")

        return {name: one for name, one in found.all_members.items() if is_public(name, one)}


def public_names(root: Path = ROOT) -> list[PublicName]:
    """Returns the names that the page lists, in its order."""
    paths: list[str] = []
    only: dict[str, str] = {}
    page = (root / PAGE).read_text(encoding="utf-8")
    for left, right in re.findall(r"^\| (`.*?) \| (.*) \|$", page, re.MULTILINE):
        if left.startswith(f"`{PACKAGE}"):
            paths += (f"{left.strip('`')}.{name}" for name in re.findall(r"`(\w+)`", right))
        else:
            only |= dict.fromkeys(re.findall(r"`(\w+)`", left), right)
    return [PublicName(path, only.get(path.rpartition(".")[2])) for path in paths]


def load(tree: Path) -> griffe.ModulesCollection:
    """Reads the package in a directory, without importing it."""
    return griffe.load(PACKAGE, search_paths=[tree], try_relative_path=False).modules_collection


def find(modules: griffe.ModulesCollection, path: str) -> Any:
    """Returns the definition of the name at a path, or None."""
    try:
        found = modules[path]
        return found.final_target if found.is_alias else found
    except (KeyError, griffe.AliasResolutionError):
        return None


def problems(root: Path, modules: griffe.ModulesCollection) -> Iterator[str]:
    """Yields each difference between the list and what the pages below `root` show."""
    listed = {name.path: name for name in public_names(root)}
    words: set[str] = set()
    for file, code in code_in(root).items():
        words.update(re.findall(r"\w+", code))
        for path in paths_in(code):
            if (found := find(modules, path)) is None:
                yield f"{file} shows {path}, which does not exist"
            elif not found.is_module and path not in listed:
                yield f"{file} shows {path}, which the list lacks"
    yield from (f"{path} does not exist" for path in listed if not find(modules, path))
    defined = [(name, found) for name in listed.values() if (found := find(modules, name.path))]
    for name, found in defined:
        for member in re.findall(r"`(\w+)`", name.only or ""):
            if member not in found.all_members:
                yield f"{name.path} has no member {member}"
    yield from _problems_of_types(defined, words, modules)


def code_in(root: Path) -> dict[str, str]:
    """Returns the code in each page and example below `root`, by the path of the file."""
    found = {}
    for file in sorted({file for pattern in _SHOWING for file in root.glob(pattern)}):
        if file != root / PAGE and "node_modules" not in file.parts:
            code = file.read_text(encoding="utf-8")
            if file.suffix == ".md":
                code = "\n".join(re.findall(r"```.*?```|`[^`\n]+`", code, re.DOTALL))
            found[file.relative_to(root).as_posix()] = code
    return found


def paths_in(code: str) -> Iterator[str]:
    """Yields the names of the package that code imports, or spells out."""
    imports = rf"from ({PACKAGE}[\w.]*) import (\([^)]*|[\w, ]+)"
    for module, names in re.findall(imports, code):
        yield from (f"{module}.{name}" for name in re.findall(r"(?:^|[(,])\s*(\w+)", names))
    yield from re.findall(rf"(?<![\w/]){PACKAGE}(?:\.\w+)+", code)


def _is_field(member: Any) -> bool:
    return "instance-attribute" in member.labels and member.name[0] != "_"


def _problems_of_types(
    defined: list[tuple[PublicName, Any]], words: set[str], modules: griffe.ModulesCollection
) -> Iterator[str]:
    """Follows the types from the names that the pages show. They must lead to exactly the list."""
    by_definition = {found.path: (name, found) for name, found in defined}
    reached = [path for path, (_, found) in by_definition.items() if found.name in words]
    for path in reached:  # which grows meanwhile
        name, found = by_definition[path]
        members = name.members(found).values() if found.is_class else [found]
        used = {kind for one in members for kind in _types_of(one, modules)}
        for other, (_, candidate) in by_definition.items():
            if candidate.is_class and _is_raised(candidate, found, members):
                used.add(other)
        for kind in sorted(used):
            if kind not in by_definition:
                yield f"{name.path} uses the type {kind}, which the list lacks"
            elif kind not in reached:
                reached.append(kind)
    for name, found in defined:
        if found.path not in reached:
            yield f"no page or example shows {name.path}, and no public name uses it"


def _is_raised(error: Any, found: Any, members: Any) -> bool:
    """Returns whether a class is a kind of a public error, or a docstring says "Raises" of it."""
    docstrings = "".join(one.docstring.value for one in members if one.docstring)
    raised = re.findall(r"^    (\w+): ", docstrings.partition("Raises:")[2], re.MULTILINE)
    is_kind = found.name.endswith("Error") and found.path in {base.path for base in error.mro()}
    return is_kind or error.name in raised


def _types_of(member: Any, modules: griffe.ModulesCollection) -> Iterator[str]:
    """Yields the package's types in a signature. A type alias stands for its value."""
    if member.is_function:
        taken = (one for one in member.parameters if one.name not in INTERNAL_PARAMETERS)
        pending = [member.returns, *(one.annotation for one in taken)]
    else:
        pending = [member.annotation] if member.is_attribute else []
    for expression in pending:  # which grows meanwhile
        for part in expression.iterate(flat=True) if isinstance(expression, griffe.Expr) else ():
            kind = isinstance(part, griffe.ExprName) and find(modules, part.canonical_path)
            if not kind or kind.is_module or kind.name[0] == "_":
                continue
            if kind.is_class or str(kind.value).startswith("NewType("):
                yield kind.path
            elif kind.value not in pending:
                pending.append(kind.value)


def main() -> int:
    """Prints the problems. Returns the exit status."""
    found = list(dict.fromkeys(problems(ROOT, load(ROOT))))
    if found:
        print(*found, sep="\n")
        print(f"Change the page or example, or the list in {PAGE}.", file=sys.stderr)
    return 1 if found else 0


if __name__ == "__main__":
    sys.exit(main())
