"""Makes the copy of the manual that a wheel contains, for the build and for `cluster create`.

Pages link to files all over the repository, and the wheel has only those for users. A link to any
other file becomes text that names the file. The build loads this module without the package, so it
imports only the standard library.
"""

from __future__ import annotations

import posixpath
import re
import tempfile
from collections.abc import Collection
from pathlib import Path
from typing import Any

SHIPPED = (
    *("docs", "README.md", "CHANGELOG.md", "SECURITY.md"),
    *("deploy/README.md", "deploy/*/README.md", "proto/FORMAT.md"),
)
"""The files of the manual. Its PNG files are left out, to keep the package small."""
_LINK = re.compile(
    r"^```.*?^```|!?\[([^\]]*)\]\((?!\w+:)([^)#\s]+)[^)]*\)", re.MULTILINE | re.DOTALL
)
"""Matches a relative link with its text and its path, or a code block, which stays as it is."""


def packed_pages(root: Path) -> dict[str, bytes]:
    """Returns the manual of a checkout, by the path of each file in the wheel."""
    places = [place for pattern in SHIPPED for place in root.glob(pattern)]
    found = [*places, *(file for place in places for file in place.rglob("*"))]
    files = {
        file.relative_to(root).as_posix(): file.read_bytes()
        for file in sorted(found)
        if file.is_file() and file.suffix != ".png"
    }
    return {
        f"rendezvous_raft/manual/{path}": _relinked(path, content, files)
        for path, content in files.items()
    }


def get_build_hook() -> type:
    """Returns the hook with which Hatchling adds the manual. pyproject.toml names this file."""
    from hatchling.builders.hooks.plugin.interface import BuildHookInterface  # noqa: PLC0415

    class ManualHook(BuildHookInterface[Any]):
        def initialize(self, version: str, build_data: dict[str, Any]) -> None:
            self._copies = tempfile.TemporaryDirectory()
            pages = {} if version == "editable" else packed_pages(Path(self.root))
            for number, (path, content) in enumerate(pages.items()):
                (copy := Path(self._copies.name, str(number))).write_bytes(content)
                build_data["force_include"][str(copy)] = path

        def finalize(self, *_: object, **__: object) -> None:
            self._copies.cleanup()

    return ManualHook


def _relinked(page: str, content: bytes, shipped: Collection[str]) -> bytes:
    def keep_or_name(link: re.Match[str]) -> str:
        target = link[2] and posixpath.normpath(posixpath.join(posixpath.dirname(page), link[2]))
        if not target or target in shipped:
            return link[0]
        return f"{link[1]} (`{target}` in the repository)"

    return _LINK.sub(keep_or_name, content.decode()).encode() if page.endswith(".md") else content
