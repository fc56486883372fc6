"""Lets all flags accept the spellings of `rendezvous_raft.base.settings.inputs`.

Commands declare their flags with click's own types. The root command adapts each command when it
loads it, so that no flag can be forgotten.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import Any

import click

from rendezvous_raft.base.settings import inputs
from rendezvous_raft.operations.cli.parameters import items_of


def accept_spellings(command: click.Command) -> None:
    """Adapts the flags of a command, and of all commands below it. Can be called twice."""
    for param in command.params:
        param.type_cast_value = partial(_cast, param)  # type: ignore[method-assign]
    for inner in getattr(command, "commands", {}).values():
        accept_spellings(inner)


def variables_of(command: click.Command, prefix: str) -> Iterator[str]:
    """Yields the variables that click reads for a command, such as `DEV_NODES` for `dev`."""
    for param in command.params:
        if isinstance(param, click.Option) and param.allow_from_autoenv:
            yield f"{prefix}_{param.name}".upper().replace("-", "_")
    for name, inner in getattr(command, "commands", {}).items():
        yield from variables_of(inner, f"{prefix}_{name}")


def _cast(param: click.Parameter, ctx: click.Context, value: Any) -> Any:
    try:
        if param.multiple and isinstance(value, list | tuple):
            items = (item for text in value for item in items_of(text, param.metavar))
            value = tuple(_respell(param, item) for item in items)
        else:
            value = _respell(param, value)
    except ValueError as error:
        raise click.BadParameter(str(error), ctx, param) from None
    return type(param).type_cast_value(param, ctx, value)


def _respell(param: click.Parameter, value: Any) -> Any:
    if not isinstance(value, str):
        return value
    match param.type:
        case click.Choice(choices=choices):
            return inputs.find_keyword(value, [str(choice) for choice in choices])
        case click.Path() | click.File() if value.startswith("~"):
            return str(inputs.expand_path(value))
        case click.IntRange() | click.FloatRange():
            return str(inputs.convert(str(param.name), value, float))
        case _:
            return value
