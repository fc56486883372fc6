#!/usr/bin/env python3
"""Generates the synchronous client from the asyncio client, or checks that it is up to date.

The two clients differ in a few words: `async`, `await`, the names of some classes, and phrases in
the documentation. This script replaces them, and ruff formats the result. A rule that matches
nothing is an error, so that a changed phrase in the documentation cannot slip through.
"""

from __future__ import annotations

import argparse
import re
import subprocess
import sys
from pathlib import Path

CLIENT = Path(__file__).resolve().parents[2] / "rendezvous_raft" / "client"
SOURCE = CLIENT / "_async_client.py"
TARGET = CLIENT / "_sync_client.py"

HEADER = '''\
"""The synchronous client. Generated from `_async_client.py`: change that file instead.

Then run `scripts/generate/gen_sync_client.py`.
"""
# ruff: noqa: UP028 - the asyncio client has no `yield from`
'''

RULES = (
    # The module docstring and the comment on lint rules, up to the first import.
    (r'\A""".*?(?=\nfrom __future__)', HEADER),
    (r"\basync (def|with|for) ", r"\1 "),
    (r"\bawait ", ""),
    (r"\b__a(enter|exit)__\b", r"__\1__"),
    (r"\baclosing\b", "closing"),
    (r"\bAsyncGenerator\b", "Generator"),
    (r"\bAsyncTransport\b", "SyncTransport"),
    (r"\bAsyncClient\b", "Client"),
    # Documentation.
    (r"The asyncio client of", "The synchronous client of"),
    (
        r"All tasks, threads and event loops of a process can share one client\.",
        "Any number of threads can share one client. A call blocks its thread.",
    ),
)


def generate() -> str:
    """Returns the text of the synchronous client."""
    text = SOURCE.read_text(encoding="utf-8")
    for pattern, replacement in RULES:
        text, count = re.subn(pattern, replacement, text, flags=re.DOTALL)
        if not count:
            raise SystemExit(f"{SOURCE.name} has nothing that matches {pattern!r}: remove the rule")
    command = [sys.executable, "-m", "ruff", "format", "--stdin-filename", str(TARGET), "-"]
    return subprocess.run(command, input=text, stdout=subprocess.PIPE, text=True, check=True).stdout


def main() -> int:
    """Writes the file. With `--check`, returns 1 if it is out of date, and writes nothing."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--check", action="store_true", help="compare only, write nothing")
    arguments = parser.parse_args()
    text = generate()
    if not arguments.check:
        TARGET.write_text(text, encoding="utf-8")
        return 0
    if TARGET.is_file() and TARGET.read_text(encoding="utf-8") == text:
        return 0
    print(f"{TARGET.name} is out of date: run scripts/generate/gen_sync_client.py", file=sys.stderr)
    return 1


if __name__ == "__main__":
    sys.exit(main())
