"""Replaces the process of `rendezvous run` by the application.

All that this process loads delays the application's start, and the application then loads its own
modules. A parser for command lines would take longer to load than the check of the rules. So
`try_launch` handles the usual, correct command line alone. It leaves everything else to `run.py`:
help, `--observe`, the tables of other packages, and each mistake with its message.
"""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from contextlib import suppress
from importlib.util import find_spec

from rendezvous_raft.instrument.rules_file import RULES_FILE, RULES_VARIABLE, is_faultless
from rendezvous_raft.settings import inputs

# ruff: noqa: PTH109, PTH111, PTH113, PTH117, PTH118, PTH120 - pathlib loads slowly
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
    if any(name.startswith(("RENDEZVOUS_OBSERVE", "RENDEZVOUS_RUN")) for name in os.environ):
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
    # `run.py` could not read a pipe again.
    if not (words and os.path.isfile(rules) and is_faultless(rules)):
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


def _startup() -> str:
    spec = find_spec(STARTUP)
    assert spec is not None  # noqa: S101 - for the type checker
    assert spec.origin is not None  # noqa: S101
    return os.path.dirname(spec.origin)
