"""Takes commands from the pages of the manual."""

from __future__ import annotations

import re

from private_network import ROOT


class Page:
    """A page of this checkout, or of another one."""

    def __init__(self, name, checkout=ROOT):
        self.name = name
        text = (checkout / name).read_text(encoding="utf-8")
        top, *rest = re.split(r"^##+ (.*)\n", text, flags=re.MULTILINE)
        self.sections = {"": top, **dict(zip(rest[::2], rest[1::2], strict=True))}

    def blocks(self, title):
        """Returns the blocks of shell commands under a heading."""
        found = re.findall(r"^```(\w*)\n(.*?)^```", self.sections[title], re.DOTALL | re.MULTILINE)
        return [block for language, block in found if language in ("", "sh")]

    def commands(self, title):
        """Returns the commands of those blocks. A backslash continues a line."""
        commands = "".join(self.blocks(title)).replace("\\\n", " ").splitlines()
        assert commands, f"{self.name} has no commands under {title!r}"
        return commands

    def inline(self, title, beginning):
        """Returns the first command with this beginning in the sentences under a heading."""
        found = re.search(rf"`({re.escape(beginning)}[^`]*)`", self.sections[title])
        assert found, f"{self.name} has no `{beginning}` under {title!r}"
        return found[1]


GUIDE = Page("deploy/README.md")
