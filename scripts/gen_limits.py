#!/usr/bin/env python3
"""Prints the configurable limits of a node as Markdown, from the code that defines them."""

from __future__ import annotations

import ast
import dataclasses
import inspect
import itertools

from rendezvous_raft.protocol.limits import CALL_TIMEOUT_CEILING_MS, LIMIT_RANGES, NodeLimits

HEAD = f"""\
# All limits

Set these in the table `limits` of a node's settings. A `call_timeout_ms_max` above \
{CALL_TIMEOUT_CEILING_MS:,} counts as that value. `/statusz` also lists the limits that are part \
of the replicated state, which you cannot configure.

| limit | default | range | meaning |
|---|---|---|---|
"""


def meanings() -> dict[str, str]:
    """Returns the docstring of each field of `NodeLimits`, as one line."""
    found = {}
    for node in ast.parse(inspect.getsource(NodeLimits)).body:
        for pair in itertools.pairwise(ast.iter_child_nodes(node)):
            match pair:
                case ast.AnnAssign(target=ast.Name(name)), ast.Expr(ast.Constant(str(text))):
                    found[name] = " ".join(text.split())
    return found


def page() -> str:
    """Returns the text of the page. Raises `KeyError` for a limit without a docstring."""
    defaults, texts = dataclasses.asdict(NodeLimits()), meanings()
    return HEAD + "".join(
        f"| `{name}` | {defaults[name]:,} | {low:,} to {high:,} | {texts[name]} |\n"
        for name, (low, high) in LIMIT_RANGES.items()
    )


if __name__ == "__main__":
    print(page(), end="")
