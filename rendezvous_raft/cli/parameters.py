"""Describes options and arguments without click, and lists the options that all commands share."""

from __future__ import annotations

import dataclasses
from typing import Any, Literal

from rendezvous_raft.settings import inputs
from rendezvous_raft.settings.inputs import DEFAULT_ENDPOINTS


@dataclasses.dataclass(frozen=True, slots=True)
class Parameter:
    """An option with its flags, such as `-c --config`, or an argument, which has none."""

    flags: str = ""
    help: str = ""
    metavar: str | None = None
    kind: Literal["text", "switch", "file", "duration", "format", "rest"] = "text"
    """`rest` takes all further words of the command line, even those that look like options."""
    repeats: bool = False
    default: object = None
    variable: str | None = None
    """Takes precedence over `RENDEZVOUS_<COMMAND>_<NAME>`, which every option reads."""


def items_of(value: Any, metavar: str | None) -> list[Any]:
    """Splits `--region eu,us`. In `NAME=VALUE`, a comma belongs to the value."""
    if not isinstance(value, str) or "=" in (metavar or ""):
        return [value]
    is_list = "," in value or value.count("://") > 1 or inputs.is_quoted_list(value)
    return (inputs.parse_list(value) if is_list else []) or [value]


def _shared(*options: Parameter) -> dict[str, Parameter]:
    """Names options after their flags. Each has the same variable in all commands."""
    named = {one.flags.partition("--")[2].replace("-", "_"): one for one in options}
    return {
        name: dataclasses.replace(one, variable=inputs.PREFIX + name.upper())
        for name, one in named.items()
    }


CONNECTION_OPTIONS = _shared(
    Parameter(
        "--endpoints",
        f"Nodes to connect to, nearest first.  [default: {DEFAULT_ENDPOINTS}]",
        "HOST:PORT,…",
    ),
    Parameter("--tls-ca", "Connect with TLS and trust these CAs (PEM).", "FILE"),
    Parameter("--tls-cert", "Client certificate (PEM). Needs --tls-key.", "FILE"),
    Parameter("--tls-key", "Private key of the client certificate (PEM).", "FILE"),
)
OUTPUT_OPTIONS = _shared(
    Parameter(
        "-o --output",
        "Output format.  [default: table on a terminal, plain columns in a pipe]",
        "[table|json|jsonl|plain]",
        kind="format",
    ),
    Parameter("--quiet", "Print no progress and no hints on standard error.", kind="switch"),
    Parameter("--no-color", "Print no colors. The variable NO_COLOR does the same.", kind="switch"),
)
