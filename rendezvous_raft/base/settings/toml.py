"""Writes settings as TOML.

The standard library only reads TOML, and `rendezvous init --standalone` must work without any
further package.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping


def to_toml(settings: Mapping[str, object]) -> str:
    """Returns settings as TOML. Tables, and lists of tables, follow the plain values."""
    plain, tables = {}, []
    for name, value in settings.items():
        if isinstance(value, Mapping):
            tables.append(f"\n[{_key(name)}]\n{toml_lines(value)}")
        elif isinstance(value, list) and value and isinstance(value[0], Mapping):
            tables += (f"\n[[{_key(name)}]]\n{toml_lines(entry)}" for entry in value)
        else:
            plain[name] = value
    return toml_lines(plain) + "".join(tables)


def toml_lines(table: Mapping[str, object]) -> str:
    """Returns a line for each entry of a table. Tables within it stay in their line."""
    return "".join(f"{_key(name)} = {as_toml(value)}\n" for name, value in table.items())


def as_toml(value: object) -> str:
    """Returns a value as TOML, in one line."""
    if isinstance(value, Mapping):
        return "{ " + ", ".join(f"{_key(k)} = {as_toml(one)}" for k, one in value.items()) + " }"
    if isinstance(value, list | tuple):
        return "[" + ", ".join(map(as_toml, value)) + "]"
    # TOML has the escapes of JSON, but also forbids a bare DEL.
    return json.dumps(value, ensure_ascii=False, default=str).replace("\x7f", "\\u007f")


def _key(name: str) -> str:
    return name if re.fullmatch(r"[A-Za-z0-9_-]+", name) else as_toml(name)
