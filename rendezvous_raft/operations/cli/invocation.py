"""What the commands that click parses share: their options, and how they end.

The shared options can stand before or after the command: `rendezvous -o json cluster status` and
`rendezvous cluster status -o json` do the same.
"""

from __future__ import annotations

import dataclasses
import shlex
import sys
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, TypeVar

import click

from rendezvous_raft import errors
from rendezvous_raft.operations.admin.failures import OperationFailed, in_plain_words
from rendezvous_raft.operations.cli.output import (
    FORMATS,
)
from rendezvous_raft.operations.cli.parameters import CONNECTION_OPTIONS, OUTPUT_OPTIONS, Parameter
from rendezvous_raft.operations.cli.session import (
    ExitCode,
    Session,
    next_step_for,
    print_error,
    print_failure,
)

ARGUMENTS = "rendezvous_raft.operations.cli.arguments"
"""Key in `Context.meta` of the arguments of this command line."""

_T = TypeVar("_T")
_F = TypeVar("_F", bound=Callable[..., Any])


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
            more["required"] = True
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


@contextmanager
def outside_click() -> Iterator[None]:
    """Lets a command of `parser.py` call `run` and `fail`, whose exception only click knows."""
    try:
        yield
    except click.exceptions.Exit as end:
        raise SystemExit(end.exit_code) from None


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
