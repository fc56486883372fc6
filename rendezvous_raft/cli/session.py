"""What every command shares: connection and output options, exit statuses, and error messages.

The shared options can stand before or after the command: `rendezvous -o json cluster status` and
`rendezvous cluster status -o json` do the same.

`Session`, `examples` and the functions that print also work without click. See `declaration.py`.
"""

from __future__ import annotations

import dataclasses
import enum
import json
import os
import shlex
import sys
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, TypeVar

from rendezvous_raft import errors
from rendezvous_raft.admin.failures import OperationFailed, in_plain_words
from rendezvous_raft.admin.target import Target
from rendezvous_raft.cli.output import (
    FORMATS,
    OutputFormat,
    Table,
    default_format,
    echo,
    print_answer,
    style,
    wrapped,
)
from rendezvous_raft.cli.parameters import CONNECTION_OPTIONS, OUTPUT_OPTIONS, Parameter
from rendezvous_raft.settings.inputs import parse_endpoints
from rendezvous_raft.system.manual import locate

with suppress(ImportError):
    import click

ARGUMENTS = "rendezvous_raft.cli.arguments"
"""Key in `Context.meta` of the arguments of this command line."""

_T = TypeVar("_T")
_F = TypeVar("_F", bound=Callable[..., Any])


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


def session_of(ctx: click.Context) -> Session:
    """Returns the session of this command line."""
    session = ctx.obj
    if not isinstance(session, Session):
        raise TypeError("the root command has not created a session")
    return session


def shared_options(command: _F) -> _F:
    """Adds all shared options to a command. Their values override those given to `rendezvous`."""
    return _with_stored(CONNECTION_OPTIONS, output_options(command))


def output_options(command: _F) -> _F:
    """Adds only the output options, for commands that do not connect to a cluster."""
    return _with_stored(OUTPUT_OPTIONS, command)


def for_click(name: str, declared: Parameter, **more: Any) -> Callable[[_F], _F]:
    """Returns click's decorator for a declared option or argument."""
    more["metavar"] = declared.metavar
    if declared.default is not None:
        more["default"] = declared.default
    match declared.kind:
        case "switch":
            more["is_flag"] = True
        case "file":
            more["type"] = click.Path(dir_okay=False, path_type=Path)
        case "format":
            more["type"] = click.Choice(FORMATS)
        case "rest":
            more |= {"type": click.UNPROCESSED, "required": True}
        case "duration":
            from rendezvous_raft.cli.options import DURATION  # noqa: PLC0415 - needs click

            more["type"] = DURATION
    if not declared.flags:
        return click.argument(name, nargs=-1 if declared.repeats else 1, **more)
    more |= {"help": declared.help, "envvar": declared.variable, "multiple": declared.repeats}
    return click.option(*declared.flags.split(), name, **more)


def _with_stored(options: dict[str, Parameter], command: _F) -> _F:
    for name, one in reversed(options.items()):
        command = for_click(name, one, default=None, expose_value=False, callback=_store)(command)
    return command


def _store(ctx: click.Context, param: click.Parameter, value: object) -> None:
    """Stores the value of a shared option in the session."""
    session, field = ctx.obj if isinstance(ctx.obj, Session) else Session(), str(param.name)
    is_flag = ctx.get_parameter_source(field) is click.core.ParameterSource.COMMANDLINE
    # The variable is read again for the command itself. A flag before the command wins over it.
    if value is None or (field in session.flags and not is_flag):
        return
    if is_flag:
        session = dataclasses.replace(session, flags=session.flags | {field})
    try:
        ctx.obj = session.with_option(field, value)
    except ValueError as error:
        raise click.BadParameter(str(error)) from None


def run(
    session: Session, work: Callable[[], Awaitable[_T]], *, writes: bool, again: str = ""
) -> _T:
    """Runs the coroutine of a command. If it fails, prints why and exits with the right status.

    Args:
        session: Decides the format of the error message.
        work: Returns the coroutine to run.
        writes: Whether the command can change something in the cluster.
        again: The command that repeats the write without a second effect. See `same_command`.

    Raises:
        click.exceptions.Exit: The command failed. The message has been printed.
    """
    import asyncio  # noqa: PLC0415 - a third of the time that `rendezvous --help` takes

    async def main() -> _T:
        return await work()

    try:
        with reported(session):
            return asyncio.run(main())
    except errors.RendezvousError as error:
        in_plain_words(error)
        print_error(
            session,
            code=error.code,
            message=error.message,
            effect=_effect_of(error, writes=writes),
            next_step=next_step_for(error, writes=writes, again=again),
            definite=error.definite,
            details=error.details,
        )
        raise click.exceptions.Exit(int(_exit_code_for(error, writes=writes))) from None
    except KeyboardInterrupt:
        raise click.exceptions.Exit(int(ExitCode.INTERRUPTED)) from None


@contextmanager
def reported(session: Session) -> Iterator[None]:
    """Prints why an operation has failed, and ends the command with the status for the cause."""
    try:
        yield
    except OperationFailed as error:
        raise click.exceptions.Exit(print_failure(session, error)) from None


def print_failure(session: Session, error: OperationFailed) -> int:
    """Prints why an operation has failed, and returns the exit status for the cause."""
    print_error(
        session, code="failed", message=str(error), effect=error.effect, next_step=error.next_step
    )
    return int(ExitCode[error.cause.name])


def same_command(ctx: click.Context, **ids: str | None) -> str:
    """Returns the command line that is being run, as text to paste into a shell.

    Args:
        ctx: The context of the command.
        ids: Values of options that the user left out, by the name of the option.
    """
    more = (part for name, value in ids.items() if value for part in (f"--{name}", value))
    return shlex.join(("rendezvous", *ctx.meta[ARGUMENTS], *more))


def confirm(session: Session, question: str) -> None:
    """Asks the user on standard error, and ends the command if the answer is not yes."""
    try:
        agreed = click.confirm(question, err=True)
    except click.Abort:
        if sys.stdin.isatty():
            raise  # Ctrl-C
        click.echo(err=True)
        raise fail(
            session,
            "the command needs a confirmation, but there is no terminal to ask for it",
            next_step="add --yes if you are sure",
            exit_code=ExitCode.FAILED,
        ) from None
    if not agreed:
        raise click.Abort


def fail(
    session: Session,
    message: str,
    *,
    next_step: str,
    exit_code: ExitCode,
    effect: str = "nothing was changed",
) -> click.exceptions.Exit:
    """Prints an error and returns the exception that ends the command. The caller raises it."""
    print_error(session, code="failed", message=message, effect=effect, next_step=next_step)
    return click.exceptions.Exit(int(exit_code))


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
    shown = style(label, fg="red") if label == "error: " else label
    echo("\n".join([shown + first, *others]), err=True, color=color)


def _exit_code_for(error: errors.RendezvousError, *, writes: bool) -> ExitCode:
    if writes and not error.definite:
        return ExitCode.OUTCOME_UNKNOWN
    match error:
        case errors.InvalidArgument():
            return ExitCode.USAGE
        case errors.DeadlineExceeded():
            return ExitCode.TIMED_OUT
        case errors.Unavailable() | errors.OutcomeUnknown():
            return ExitCode.UNREACHABLE
        case _:
            return ExitCode.FAILED


def _effect_of(error: errors.RendezvousError, *, writes: bool) -> str:
    if not writes or error.definite:
        return "nothing was changed"
    return "the change may have been made, or may still be made"


def next_step_for(error: errors.RendezvousError, *, writes: bool, again: str = "") -> str:
    """Returns what the user can do about an error. For `again`, see `run`."""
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


def examples(*lines: str, more: str = "") -> str:
    """Returns the end of a help text: commands that work when pasted, then `more`.

    A line that begins with a space continues the command above it.
    """
    # After a line with only \b, click keeps the line breaks of the paragraph.
    count = sum(not line.startswith(" ") for line in lines)
    title = "Example:" if count == 1 else "Examples:"
    text = "\n".join(("\b", title, *(f"  {line}" for line in lines)))
    return f"{text}\n\n{more}" if more else text
