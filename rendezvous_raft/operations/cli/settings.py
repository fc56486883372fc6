"""Loads the settings of a node or monitor for its command, and shows where each one came from."""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Mapping
from functools import cached_property, partial
from pathlib import Path
from pkgutil import resolve_name
from typing import TYPE_CHECKING, Any, TypeVar

import click

from rendezvous_raft.operations.cli.invocation import fail
from rendezvous_raft.operations.cli.output import GAP, Table
from rendezvous_raft.operations.cli.session import ExitCode, Session

if TYPE_CHECKING:
    from rendezvous_raft.base.settings.loader import Settings

_SettingsT = TypeVar("_SettingsT", bound="Settings")
_Command = TypeVar("_Command", bound=Callable[..., object])


class SettingsCommand(click.Command):
    """A command that runs a process with settings. Its help shows the defaults of these settings.

    Args:
        settings: `module:Class` of the settings. Only the help loads it, because pydantic is slow.
    """

    def __init__(self, *arguments: Any, settings: str, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.settings = settings

    @cached_property
    def defaults(self) -> dict[str, object]:
        """The default of each setting. Empty if the extra of the command is not installed."""
        try:
            model: type[Settings] = resolve_name(self.settings)
        except ModuleNotFoundError:
            return {}
        return model.defaults()


class _SettingOption(click.Option):
    """The flag of a setting. It has no default itself, or it would override the settings file."""

    def get_help_extra(self, ctx: click.Context) -> click.types.OptionHelpExtra:
        extra = super().get_help_extra(ctx)
        defaults = ctx.command.defaults if isinstance(ctx.command, SettingsCommand) else {}
        value = defaults.get(str(self.name))
        # A help text may explain a default that is no value, such as "a free port".
        if value not in (None, "") and "[default" not in (self.help or ""):
            extra["default"] = self._as_typed(value)
        return extra

    def _as_typed(self, value: object) -> str:
        if isinstance(value, bool):
            return (self.opts if value else self.secondary_opts)[0].removeprefix("--")
        if isinstance(value, tuple):
            return ",".join(map(str, value)) or "none"
        return str(value).removesuffix(".0") if isinstance(value, float) else str(value)


setting_option = partial(click.option, cls=_SettingOption)
"""Adds the flag of a setting. Click reads only the variable that stands for the flag, such as
`RENDEZVOUS_SERVER_RUN_NAME`. The setting's own variable is read with the file."""


def log_options(command: _Command) -> _Command:
    """Adds `--log-level` and `--log-format`."""
    command = setting_option(
        "--log-format",
        type=click.Choice(["json", "console"]),
        help="Log as JSON lines, or as text for people.",
    )(command)
    return setting_option(
        "--log-level",
        type=click.Choice(["debug", "info", "warning", "error"]),
        help="Least severe messages to log.",
    )(command)


show_config_option = click.option(
    "--show-config",
    is_flag=True,
    help="Print all settings and where each one comes from, and exit.",
)


class _MemberFile(click.Path):
    """Names the next step if the file of `RENDEZVOUS_CONFIG`, which the image sets, is missing."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """See `click.Path.convert`."""
        try:
            return super().convert(value, param, ctx)
        except click.BadParameter as error:
            if value == os.environ.get("RENDEZVOUS_CONFIG"):
                self.fail(
                    f"{error.message} Put the settings there; in a container, mount them."
                    " `rendezvous cluster create` writes them. To run one node without a file, set"
                    " RENDEZVOUS_CONFIG to an empty value.",
                    param,
                    ctx,
                )
            raise


def config_option(
    text: str = "Settings file (TOML). Environment variables override it, and flags override both.",
) -> Callable[[_Command], _Command]:
    """Returns the flag for the settings file of a member, with this help."""
    return click.option(
        "-c",
        "--config",
        type=_MemberFile(exists=True, dir_okay=False, path_type=Path),
        envvar="RENDEZVOUS_CONFIG",
        show_envvar=True,
        help=text,
    )


def load(
    session: Session,
    load_file: Callable[[Path | None, Mapping[str, object]], _SettingsT],
    file: Path | None,
    flags: Mapping[str, object],
) -> _SettingsT:
    """Returns the settings from file, environment and flags.

    Raises:
        click.exceptions.Exit: They are invalid. The message has been printed.
    """
    from rendezvous_raft.base.settings.loader import (  # noqa: PLC0415
        ENVIRONMENT_PREFIX,
        ConfigError,
    )

    try:
        return load_file(file, flags)
    except ConfigError as error:
        variables = ", ".join(
            sorted(name for name in os.environ if name.startswith(ENVIRONMENT_PREFIX))
        )
        raise fail(
            session,
            "invalid settings: " + "; ".join(error.problems),
            next_step="correct them in the file or in the flags"
            + (f", or in the environment, which has {variables}" if variables else ""),
            exit_code=ExitCode.USAGE,
        ) from None


def print_settings(session: Session, settings: Settings) -> None:
    """Prints every setting, its value, and the place that the value came from."""
    found = settings.in_force()
    rows = [
        (
            one.name,
            one.origin + (f" (not {', '.join(one.ignored)})" if one.ignored else ""),
            _text(one.value),
        )
        for one in found
    ]
    headings = ("setting", "from", "value")
    names, origins = (
        max(map(len, column)) for column in list(zip(headings, *rows, strict=True))[:2]
    )
    text = [f"{name:<{names}}{GAP}{origin:<{origins}}{GAP}{value}" for name, origin, value in rows]
    session.print_answer(found, Table(headings, tuple(rows)), lines=found, text=text)


def _text(value: object) -> str:
    if value is None:
        return "none"
    return value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)
