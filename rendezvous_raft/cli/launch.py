"""Replaces the process of `rendezvous run` by the application.

All that this process loads delays the application's start, and the application then loads its own
modules. A parser for command lines would take longer to load than the check of the rules. So
`try_launch` handles the usual, correct command line alone. It leaves everything else to `run.py`:
help, `--observe`, the tables of other packages, and each mistake with its message.

If the application runs in this Python environment, its first process checks the rules before any of
its code runs. That process needs the classes of the rules anyway, so they load only once.
"""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from importlib.util import find_spec

from rendezvous_raft.instrument.rules_file import (
    RULES_FILE,
    RULES_VARIABLE,
    UNCHECKED_VARIABLE,
    is_faultless,
)
from rendezvous_raft.settings import inputs

# pathlib loads slowly.
# ruff: noqa: PTH100, PTH109, PTH110, PTH111, PTH112, PTH113, PTH114, PTH115, PTH117, PTH118, PTH120
# ruff: noqa: PTH121, PTH123
STARTUP = "rendezvous_raft.instrument.startup.sitecustomize"
"""The module that instruments each Python process of the application."""
OPTIONS = {
    "--rules": RULES_VARIABLE,
    "--region": "RENDEZVOUS_REGION",
    "--endpoints": "RENDEZVOUS_ENDPOINTS",
    "--tls-ca": "RENDEZVOUS_TLS_CA",
    "--tls-cert": "RENDEZVOUS_TLS_CERT",
    "--tls-key": "RENDEZVOUS_TLS_KEY",
}
"""The options of `run` that the application gets as variables."""


def try_launch(arguments: Sequence[str]) -> None:
    """Replaces this process by the application, or returns without having changed anything."""
    if any(name.startswith(("RENDEZVOUS_OBSERVE", "RENDEZVOUS_RUN_")) for name in os.environ):
        return
    settings = {name: os.environ.get(name, "") for name in OPTIONS.values()}
    words = list(arguments)
    while words and words[0].startswith("-"):
        if (word := words.pop(0)) == "--":
            break
        flag, separator, value = word.partition("=")
        value = words.pop(0) if words and not separator else value
        if flag not in OPTIONS or not value:
            return
        settings[OPTIONS[flag]] = value
    rules = os.path.expanduser(settings[RULES_VARIABLE] or RULES_FILE)
    if not (words and os.path.isfile(rules)) or is_stream(rules):
        return
    if _starts_this_python(words):
        settings[UNCHECKED_VARIABLE] = rules
    elif not is_faultless(rules):
        return
    with suppress(OSError, ValueError):
        endpoints = settings["RENDEZVOUS_ENDPOINTS"] or inputs.DEFAULT_ENDPOINTS
        settings["RENDEZVOUS_ENDPOINTS"] = inputs.parse_endpoints(endpoints)
        os.execvpe(words[0], words, environment_for(rules, settings))  # noqa: S606 - as asked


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


def _starts_this_python(command: Sequence[str]) -> bool:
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
