"""The values of the options that all commands share, their exit statuses, and their error messages.

This module works without click. `invocation.py` connects it to the commands that click parses.
"""

from __future__ import annotations

import dataclasses
import enum
import json
import os
import sys
from collections.abc import Sequence
from typing import Any

from rendezvous_raft import errors
from rendezvous_raft.base.settings.inputs import parse_endpoints
from rendezvous_raft.base.system.manual import locate
from rendezvous_raft.operations.admin.failures import OperationFailed
from rendezvous_raft.operations.admin.target import Target
from rendezvous_raft.operations.cli.output import (
    OutputFormat,
    Table,
    default_format,
    echo,
    print_answer,
    wrapped,
)

_RED, _RESET = "\x1b[31m", "\x1b[0m"


class ExitCode(enum.IntEnum):
    """Exit statuses of all commands."""

    OK = 0
    FAILED = 1
    """A check failed, something is unhealthy, or the cluster refused the call."""
    USAGE = 2
    """The command line, or a value in it, is wrong."""
    UNREACHABLE = 3
    """No node can be reached, or the cluster has no leader."""
    OUTCOME_UNKNOWN = 4
    """A write may or may not have taken effect."""
    TIMED_OUT = 5
    INTERRUPTED = 130
    """Stopped by Ctrl-C."""


@dataclasses.dataclass(frozen=True, slots=True)
class Session(Target):
    """The values of the shared options."""

    flags: frozenset[str] = frozenset()
    """Fields that come from flags, not from the environment."""
    output: OutputFormat | None = None
    """None: a table on a terminal, plain columns in a pipe."""
    quiet: bool = False
    no_color: bool = False

    @property
    def format(self) -> OutputFormat:
        """The output format to use."""
        return self.output or default_format()

    @property
    def is_json(self) -> bool:
        """Whether the output is for programs, as JSON or JSON lines."""
        return self.format in {OutputFormat.JSON, OutputFormat.JSONL}

    @property
    def color(self) -> bool | None:
        """False for no colors (--no-color, `NO_COLOR`), None to decide by the terminal."""
        return False if self.no_color or os.environ.get("NO_COLOR") else None

    def with_option(self, field: str, value: Any) -> Session:
        """Returns a copy with the value of a shared option. Raises `ValueError` for a wrong one."""
        match field:
            case "endpoints":
                value = parse_endpoints(value)
            case "output":
                value = OutputFormat(value)
            case "tls_ca" | "tls_cert" | "tls_key":
                field, value = "tls", dataclasses.replace(self.tls, **{field: value})
        return dataclasses.replace(self, **{field: value})

    def print_answer(
        self,
        answer: object,
        *tables: Table,
        lines: Sequence[object] | None = None,
        text: Sequence[str] | None = None,
    ) -> None:
        """Prints the answer of a command in the format that the user chose.

        Args:
            answer: The complete answer, for JSON.
            tables: The answer as tables, for people and pipes.
            lines: The values to print with `-o jsonl`. None prints the answer as the only line.
            text: Lines to print for people instead of the tables.
        """
        print_answer(
            self.format, answer=answer, tables=tables, lines=lines, text=text, color=self.color
        )

    def note(self, text: str) -> None:
        """Prints progress or a hint on standard error, unless --quiet is set."""
        if not self.quiet:
            _print_message("", text)


def print_failure(session: Session, error: OperationFailed) -> int:
    """Prints why an operation has failed, and returns the exit status for the cause."""
    print_error(
        session, code="failed", message=str(error), effect=error.effect, next_step=error.next_step
    )
    return int(ExitCode[error.cause.name])


def print_error(
    session: Session,
    *,
    code: str,
    message: str,
    effect: str,
    next_step: str,
    definite: bool = True,
    details: dict[str, str] | None = None,
) -> None:
    """Prints on standard error what happened, whether anything was changed, and what to do next."""
    if session.is_json:
        error = {
            "code": code,
            "message": locate(message),
            "definite": definite,
            "effect": effect,
            "next": locate(next_step),
            "details": details or {},
        }
        echo(json.dumps({"error": error}, ensure_ascii=False), err=True)
        return
    _print_message("error: ", message, color=session.color)
    _print_message("effect: ", effect)
    _print_message("next: ", next_step)


def _print_message(label: str, text: str, *, color: bool | None = None) -> None:
    """Prints a message on standard error. On a terminal, wraps its first line between words.

    Further lines, and those that are indented, are commands or settings to copy.
    """
    first, *others = locate(text).split("\n")
    if sys.stderr.isatty() and not first.startswith(" "):
        lines = wrapped(first, first_indent=" " * len(label)) or [""]
        first = "\n".join([lines[0][len(label) :], *lines[1:]])
    shown = f"{_RED}{label}{_RESET}" if label == "error: " else label
    echo("\n".join([shown + first, *others]), err=True, color=color)


def next_step_for(error: errors.RendezvousError, *, writes: bool, again: str = "") -> str:
    """Returns what the user can do about an error. For `again`, see `invocation.run`."""
    if writes and not error.definite:
        if again:
            return f"run this command, which changes nothing if the first one succeeded:\n{again}"
        return "look at `rendezvous cluster status`, then run the command again if necessary"
    if "next" in error.details:
        return error.details["next"]
    for cls, advice in _ADVICE:
        if isinstance(error, cls):
            return advice
    return "look at the node's log and at `rendezvous cluster status`"


# A subclass comes before its base class.
_ADVICE: tuple[tuple[type[errors.RendezvousError], str], ...] = (
    (errors.DeadlineExceeded, "run the command again, or allow more time with --timeout"),
    (errors.NoLeader, "wait a few seconds for the election; `rendezvous cluster status` shows it"),
    (errors.Draining, "the node is shutting down; use another one: --endpoints HOST:PORT,…"),
    (errors.NotReady, "wait until the node is ready: `rendezvous check health`"),
    (errors.ReadOnly, "free disk space on the node, or use another one: --endpoints HOST:PORT,…"),
    (
        errors.Unavailable,
        "check --endpoints, and with `rendezvous cluster status` whether the nodes are running",
    ),
    (errors.OutcomeUnknown, "check --endpoints and the network, then run the command again"),
    (errors.RequestNotFound, "check the id; `rendezvous request list` shows all requests"),
    (
        errors.WrongCluster,
        "check --endpoints, and compare the identities in `rendezvous cluster status`",
    ),
    (errors.RequestExpired, "register a new request: the cluster has forgotten this one"),
    (errors.VisibilityUnknown, "`rendezvous monitor probe` looks for a write in the datastore"),
    (errors.NotFound, "check the id or name"),
    (errors.AlreadyExists, "choose another id: this one is in use with different content"),
    (errors.InvalidArgument, "correct the value"),
    (errors.LimitExceeded, "stay within the limit; /statusz of a node lists all limits"),
    (errors.Overloaded, "wait a moment, then run the command again"),
    (errors.Unauthenticated, "check the client certificate: --tls-cert and --tls-key"),
    (errors.PermissionDenied, "use a client certificate that is allowed to do this: --tls-cert"),
    (errors.InternalError, "report this error, with the incident id if the message has one"),
)
