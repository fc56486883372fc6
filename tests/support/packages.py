"""Hides the installed packages that some extras and dependency groups would not install.

All scripts share `.venv`, so its content depends on the commands that ran earlier. After
`hide_others`, this process can import only what it could import in a fresh clone.
"""

from __future__ import annotations

import os
import pkgutil
import sys
import sysconfig
import tomllib
from collections.abc import Iterable, Iterator
from importlib import metadata
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

PYPROJECT = Path(__file__).parents[2] / "pyproject.toml"
QUICK = ("server,monitor,redis", "quick-test")
"""What `scripts/test` installs for the quick part."""


def hide_others(extras: str, *groups: str) -> None:
    """Takes the arguments of `prepare` in scripts/_environment.sh. Imported modules stay."""
    modules = {
        line.partition("/")[0].partition(".")[0]
        for name in distributions_of(extras, *groups)
        for found in metadata.distributions(name=name)
        for line in (found.read_text("RECORD") or "").splitlines()
    }
    folders = {os.path.realpath(sysconfig.get_path(kind)) for kind in ("purelib", "platlib")}
    for folder in sys.path:
        if os.path.realpath(folder) in folders:
            sys.path_importer_cache[folder] = _Filter(pkgutil.get_importer(folder), modules)


def distributions_of(extras: str, *groups: str) -> set[str]:
    """Returns the names of all that pip installs for the extras and groups."""
    known = tomllib.loads(PYPROJECT.read_text(encoding="utf-8"))["dependency-groups"]
    texts = ["pip", f"rendezvous-raft[{extras}]", *_requirements(known, groups)]
    waiting, seen = list(map(Requirement, texts)), set()
    while waiting:
        requirement = waiting.pop()
        name = canonicalize_name(requirement.name)
        for extra in {"", *requirement.extras}:
            if (name, extra) not in seen:
                seen.add((name, extra))
                waiting += _dependencies(name, extra)
    return {name for name, _ in seen}


def _requirements(known: dict[str, list], groups: Iterable[str]) -> Iterator[str]:
    for group in groups:
        for entry in known[group]:
            yield from [entry] if isinstance(entry, str) else _requirements(known, entry.values())


def _dependencies(name: str, extra: str) -> Iterator[Requirement]:
    for found in metadata.distributions(name=name):
        for requirement in map(Requirement, found.requires or ()):
            if not requirement.marker or requirement.marker.evaluate({"extra": extra}):
                yield requirement


class _Filter:
    """The import system's finder for one folder, limited to some modules."""

    def __init__(self, finder, modules: set[str]) -> None:
        self._finder, self._modules = finder, modules

    def find_spec(self, name: str, target=None):
        return self._finder.find_spec(name, target) if name in self._modules else None
