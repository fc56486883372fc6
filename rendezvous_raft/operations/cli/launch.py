"""Prepares the start of an application for `rendezvous run`."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Mapping, Sequence
from importlib.util import find_spec

from rendezvous_raft.instrument.rules_file import (
    RULES_VARIABLE,
)

# pathlib loads slowly.
# ruff: noqa: PTH100, PTH109, PTH110, PTH112, PTH113, PTH114, PTH115, PTH117, PTH118, PTH120
# ruff: noqa: PTH121, PTH123
STARTUP = "rendezvous_raft.instrument.startup.sitecustomize"
"""The module that instruments each Python process of the application."""


def environment_for(rules: str, settings: Mapping[str, str | None]) -> dict[str, str]:
    """Returns the variables that instrument each Python process of the application."""
    paths = [_startup(), os.environ.get("PYTHONPATH")]
    return {
        **os.environ,
        **{name: value for name, value in settings.items() if value},
        "RENDEZVOUS_AUTO": "1",
        RULES_VARIABLE: rules if os.path.isabs(rules) else os.path.join(os.getcwd(), rules),
        "PYTHONPATH": os.pathsep.join(filter(None, paths)),
    }


def metrics_address(text: str) -> tuple[str, int]:
    """Returns the host and port of `[HOST:]PORT`, or raises `ValueError`."""
    host = r"\[[0-9A-Fa-f:.]+\]|[A-Za-z0-9._-]*"
    parts = re.fullmatch(rf"(?:({host}):)?([0-9]{{1,5}})", text.strip())
    if parts is None or not 0 < int(parts[2]) <= 65_535:
        raise ValueError("must be a port from 1 to 65535, or HOST:PORT, such as 10.0.1.5:9464")
    return (parts[1] or "127.0.0.1").strip("[]"), int(parts[2])


def is_stream(path: str) -> bool:
    """Returns whether a path exists, but other processes cannot read the same content from it.

    The first reader empties a pipe or a terminal. And a name such as `/dev/stdin` or `/dev/fd/3`
    means something else in each process, even if it now leads to a regular file.
    """
    if not os.path.exists(path):  # This also rules out a loop of links below.
        return False
    if not (os.path.isfile(path) or os.path.isdir(path) or path == os.devnull):
        return True
    while True:
        directory = os.path.realpath(os.path.dirname(path))
        if re.fullmatch(r"/dev/fd|/proc/.+/fd", directory):
            return True
        if not os.path.islink(path):
            return False
        path = os.path.join(directory, os.readlink(path))


def starts_this_python(command: Sequence[str]) -> bool:
    """Returns whether a command surely starts this environment's Python with `sitecustomize`."""
    program, first = command[0], "".join(command[1:2])
    directories = [""] if os.sep in program else os.get_exec_path()
    paths = (os.path.join(directory, program) for directory in directories)
    path = next((one for one in paths if os.access(one, os.X_OK)), "")
    try:
        if os.path.samefile(path, sys.executable):
            # Other environments link to the same file. Flags such as -I skip `sitecustomize`.
            is_here = os.path.dirname(os.path.abspath(path)) == os.path.dirname(sys.executable)
            return is_here and (first in {"-c", "-m"} or not first.startswith("-"))
        with open(path, "rb") as script:
            return script.readline(1_024) == os.fsencode(f"#!{sys.executable}\n")
    except OSError:
        return False


def _startup() -> str:
    spec = find_spec(STARTUP)
    assert spec is not None  # noqa: S101 - for the type checker
    assert spec.origin is not None  # noqa: S101
    return os.path.dirname(spec.origin)
