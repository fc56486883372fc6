"""Describes options, arguments and examples without click, and lists the shared options."""

from __future__ import annotations

from typing import Any, Literal, NamedTuple

from rendezvous_raft.base.settings import inputs
from rendezvous_raft.base.settings.inputs import DEFAULT_ENDPOINTS

DURATION_S_MAX = 7 * 24 * 3_600.0
"""Longest duration that most options accept: one week."""


class Parameter(NamedTuple):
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


def seconds_of(text: str, seconds_max: float = DURATION_S_MAX) -> float:
    """Reads a duration such as `500ms`, `1m30s` or `5`. Raises `ValueError`."""
    if (seconds := inputs.parse_seconds(text)) > seconds_max:
        raise ValueError(f"{text!r} is longer than {seconds_max / 86_400:g} days")
    return seconds


def examples(*lines: str, more: str = "") -> str:
    """Returns the end of a help text: commands that work when pasted, then `more`.

    A line that begins with a space continues the command above it.
    """
    # After a line with only \b, click keeps the line breaks of the paragraph.
    count = sum(not line.startswith(" ") for line in lines)
    title = "Example:" if count == 1 else "Examples:"
    text = "\n".join(("\b", title, *(f"  {line}" for line in lines)))
    return f"{text}\n\n{more}" if more else text


def _shared(*options: Parameter) -> dict[str, Parameter]:
    """Names options after their flags. Each has the same variable in all commands."""
    named = {one.flags.partition("--")[2].replace("-", "_"): one for one in options}
    return {
        name: one._replace(variable=inputs.PREFIX + name.upper()) for name, one in named.items()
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
