"""Reads and runs the command lines of `init`, `run` and `doctor`. See `declaration.py`."""
# ruff: noqa: PLC0415 - `run` starts the application without these modules

from __future__ import annotations

import argparse
import os
import sys
from collections.abc import Sequence
from functools import partial
from importlib import import_module
from typing import TYPE_CHECKING, Any, NoReturn

from rendezvous_raft.base.settings import inputs
from rendezvous_raft.operations.admin.failures import OperationFailed
from rendezvous_raft.operations.cli.declaration import SHARED_OPTIONS, Command
from rendezvous_raft.operations.cli.parameters import (
    OUTPUT_OPTIONS,
    Parameter,
    items_of,
    seconds_of,
)
from rendezvous_raft.protocol.off_switch import is_disabled

if TYPE_CHECKING:
    from rendezvous_raft.operations.cli.session import Session

HELP_COLUMNS = 80
_HYPHEN = "\u2011"
"""Stands for each hyphen in the help of an option, so that argparse breaks no flag or file name."""


def execute(name: str, arguments: Sequence[str], base: Session | None = None) -> int:
    """Runs a command, and returns its exit status. Help and a wrong command line end the process.

    `arguments` are all words except the command's name. For `base`, see `Command`.
    """
    command = Parser(name).read(arguments, base)
    try:
        return command.execute()
    except OperationFailed as error:
        from rendezvous_raft.operations.cli.session import print_failure

        return print_failure(command.session, error)


def command_named(name: str) -> type[Command]:
    """Imports the declaration of a command."""
    kind: type[Command] = getattr(
        import_module(f"rendezvous_raft.operations.cli.{name}"), name.title()
    )
    return kind


class Parser(argparse.ArgumentParser):
    """Reads the flags, the arguments and the variables of one command."""

    def __init__(self, name: str) -> None:
        self._name, self._kind = name, command_named(name)
        self._parameters = self._kind.parameters() | SHARED_OPTIONS
        arguments = [str(one.metavar) for one in self._parameters.values() if not one.flags]
        super().__init__(
            f"rendezvous {name}",
            usage=" ".join(["%(prog)s [OPTIONS]", *arguments]),
            formatter_class=partial(argparse.RawDescriptionHelpFormatter, width=HELP_COLUMNS),
            allow_abbrev=False,
        )
        for field, one in self._parameters.items():
            text = one.help.replace("-", _HYPHEN)
            options: dict[str, Any] = {"help": text, "metavar": one.metavar or one.kind.upper()}
            if not one.flags:
                count = argparse.REMAINDER if one.kind == "rest" else "*" if one.repeats else None
                options |= {"nargs": count, "default": (), "help": argparse.SUPPRESS}
            elif one.kind == "switch":
                options = {"help": text, "action": "store_true"}
            else:
                options["action"] = "append"
            self.add_argument(*one.flags.split(), dest=field, **options)

    def read(self, arguments: Sequence[str], base: Session | None = None) -> Command:
        """Returns the command with its values. A flag wins over its variable."""
        has_rest = any(one.kind == "rest" for one in self._parameters.values())
        parse = self.parse_known_args if has_rest else self.parse_known_intermixed_args
        typed, unknown = parse(arguments)
        if unknown:
            known = (flag for one in self._parameters.values() for flag in one.flags.split())
            flag = unknown[0].partition("=")[0]
            self.error(f"no such option: {flag}{inputs.suggestion(flag, known)}")
        is_off = has_rest and is_disabled()
        if not is_off:
            self._warn_of_unknown_variables()
        given = {}
        for field, one in self._parameters.items():
            words, variable = getattr(typed, field), f"{inputs.PREFIX}{self._name}_{field}".upper()
            if one.variable and os.environ.get(one.variable):
                variable = one.variable
            try:
                if (value := _value(field, one, words, variable)) is not None:
                    given[field] = value
            except ValueError as error:
                if words or not one.flags:
                    self.error(f"invalid {(one.flags or str(one.metavar)).split()[-1]} ({error})")
                # The form of the output must not stop an application, nor a variable that is off.
                if not (is_off or (has_rest and field in OUTPUT_OPTIONS)):
                    self.error(f"invalid {variable} ({error})")
        return self._kind(given, frozenset(one for one in given if getattr(typed, one)), base)

    def format_help(self) -> str:
        """Returns the help, which ends with the paths of the pages that it cites."""
        import inspect

        from rendezvous_raft.operations.cli.output import with_cited_files

        description = inspect.getdoc(self._kind) or ""
        self.description = _filled(description)
        self.epilog = _filled(with_cited_files(self._kind.epilog, description))
        return super().format_help().replace(_HYPHEN, "-")

    def error(self, message: str) -> NoReturn:
        """Ends the process with the status for a wrong command line."""
        from rendezvous_raft.base.settings.urls import hide_passwords
        from rendezvous_raft.base.system.manual import locate

        super().error(locate(hide_passwords(message)))  # It may quote a URL in the wrong place.

    def _warn_of_unknown_variables(self) -> None:
        name = self._name.upper()
        known = {f"{name}_{field.upper()}" for field, one in self._parameters.items() if one.flags}
        own = [one for one in os.environ if one.startswith(inputs.PREFIX + name)]
        inputs.warn_of_unknown_variables(own, known)


def describe(names: Sequence[str], arguments: Sequence[str]) -> int:
    """Runs `rendezvous --version` or `--help` if click is missing. Returns the exit status."""
    from importlib.metadata import version

    from rendezvous_raft.base.system.installation import install_command

    if "--version" in arguments:
        sys.stdout.write(f"rendezvous {version('rendezvous-raft')}\n")
        return 0
    summaries = {one: str(command_named(one).__doc__).splitlines()[0] for one in names}
    commands = "".join(f"  {one:<8}{summary}\n" for one, summary in summaries.items())
    sys.stdout.write(
        f"Usage: rendezvous [--version] COMMAND [--help]\n\nCommands:\n{commands}\n"
        f"The commands for a cluster need more packages: {install_command('cli')}\n"
    )
    return 0


def _value(field: str, parameter: Parameter, typed: Any, variable: str) -> object:
    """Returns the value from the command line, or else from a variable. None: neither has one."""
    if parameter.kind == "rest" and not (typed := typed[1:] if typed[:1] == ["--"] else typed):
        raise ValueError("name the command that starts the application")
    if not parameter.flags:
        return tuple(typed) if parameter.repeats else typed
    text = os.environ.get(variable, "")
    if parameter.kind == "switch":
        return typed or inputs.parse_bool(text.strip() or "false")
    if parameter.repeats:
        lists = (items_of(one, parameter.metavar) for one in typed or text.split())
        return tuple(item for items in lists for item in items)
    return _converted(field, parameter, typed[-1] if typed else text) if typed or text else None


def _converted(field: str, parameter: Parameter, text: str) -> object:
    match parameter.kind:
        case "file":
            return os.path.expanduser(text)  # noqa: PTH111 - pathlib loads slowly
        case "duration":
            return seconds_of(text)
        case "format":
            from rendezvous_raft.operations.cli.output import FORMATS

            return inputs.parse_keyword(text, FORMATS)
        case _:
            return inputs.parse_endpoints(text) if field == "endpoints" else text


def _filled(text: str) -> str:
    """Wraps the paragraphs of a help text, except those that begin with the mark of `examples`."""
    from textwrap import fill

    return "\n\n".join(
        one.removeprefix("\b\n")
        if one.startswith("\b\n")
        else fill(one, HELP_COLUMNS, break_long_words=False, break_on_hyphens=False)
        for one in text.split("\n\n")
    )
