"""Reads a rules file, and creates its rules. `automatic.py` describes the file.

`rendezvous run` checks the file before each start of an application, which then loads the
instrumentors itself. So this module loads none of them, and none of their libraries.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from functools import partial
from importlib.util import find_spec
from pkgutil import resolve_name
from typing import TYPE_CHECKING, Any, get_type_hints

from rendezvous_raft.base.settings import inputs
from rendezvous_raft.errors import InvalidArgument

if TYPE_CHECKING:
    from pathlib import Path

RULES_VARIABLE = "RENDEZVOUS_AUTO_RULES"
"""The variable that names the rules file."""
METRICS_VARIABLE = "RENDEZVOUS_METRICS"
"""The variable of `rendezvous run --metrics`. That command hides it from the application."""
UNCHECKED_VARIABLE = "_RENDEZVOUS_UNCHECKED_RULES"
"""Names the rules file as the user has typed it, if `rendezvous run` leaves its check to the
application's first process. That process removes the variable."""
RULES_FILE = "rendezvous-rules.toml"
"""The default rules file, in the current directory."""
DEFAULTS: dict[str, Any] = {"receive": [{}]}
"""The tables that apply if the rules file has no table of the same name. `[[receive]]` makes
servers and consumers read the context of each incoming call or message."""
SWITCHES = ("outside_requests", "register_all", "standalone", "strict_names")
"""The boolean settings before the first table. In order, they protect scripts, register every write
with the cluster, work without a cluster, and refuse services or regions that no monitor has
announced. An environment variable overrides each of them."""
DRIVERS = {
    "dynamodb": "botocore",
    "mongodb": "pymongo",
    "redis": "redis",
    "s3": "boto3",
    "sqlalchemy": "sqlalchemy",
}
"""The tables whose instrumentor cannot be imported without its library, with the library's name on
PyPI."""
_SQL = ("rule_types.sql:SqlRule", "rule:check_for_markers")
_MONITORED = ("rule:Rule", "rule:check_for_monitors")
_TABLES = {
    "dynamodb": _MONITORED,
    "mongodb": ("rule:Rule", "rule:check_for_markers"),
    "mysql": _SQL,
    "postgres": _SQL,
    "propagate": ("rule_types.context:Propagation", "rule_types.context:check_mode"),
    "receive": ("rule_types.context:Reception", "rule_types.context:check_mode"),
    "redis": ("rule_types.redis:RedisRule", "rule:check_for_markers"),
    "s3": _MONITORED,
    "sqlalchemy": _SQL,
}
"""For each table of this package, its instrumentor's `rule_type` and what `check_rule` calls."""


def is_faultless(file: Path | str) -> bool:
    """Returns True if `load_rules` would neither refuse a file nor warn of it.

    False means that only `load_rules` can tell, for example because of another package's table.
    """
    try:
        switches, tables = read_rules(file)
        for name, entries in (DEFAULTS | tables).items():
            if name not in _TABLES or (name in DRIVERS and not find_spec(DRIVERS[name])):
                return False
            check_form(file, name, entries)
            kind, check = (resolve_name(f"{__package__}.{one}") for one in _TABLES[name])
            check = partial(check, standalone=is_standalone(switches))
            rules = create_rules(file, name, entries, kind, check)
            if any(getattr(rule, "service", None) == "" for rule in rules):
                return False
    except Exception:  # noqa: BLE001 - `load_rules` will raise it again
        return False
    return any(tables.values())


def read_rules(file: Path | str) -> tuple[dict[str, bool], dict[str, Any]]:
    """Returns the switches and the tables of a file, or raises `InvalidArgument`."""
    try:
        tables = inputs.with_known_keys(inputs.read_toml(file), [*SWITCHES, *_TABLES])
        given = {name: str(tables.pop(name)) for name in SWITCHES if name in tables}
        switches = {name: _convert(name, value, bool) for name, value in given.items()}
    except (InvalidArgument, OSError, ValueError) as error:
        raise InvalidArgument.for_field(str(file), str(error)) from error
    return switches, tables


def is_standalone(switches: Mapping[str, bool]) -> bool:
    """Returns the switch `standalone`, or the value of the variable that overrides it."""
    variable = inputs.PREFIX + "STANDALONE"
    text = os.environ.get(variable) or str(switches.get("standalone", False))
    return inputs.is_switched_on(variable, {variable: text})


def check_form(file: Path | str, name: str, entries: object) -> None:
    """Raises `InvalidArgument` if a table is not a list of rules."""
    if not isinstance(entries, list) or not all(isinstance(one, dict) for one in entries):
        raise InvalidArgument.for_field(f"{file}: {name}", f"must be written as [[{name}]]")


def create_rules(
    file: Path | str, name: str, entries: Any, rule_type: type, check: Callable[[Any], None]
) -> list[Any]:
    """Returns the rules of a table, after passing each to `check`, or raises `InvalidArgument`."""
    rules = []
    for number, entry in enumerate(entries, 1):
        try:
            rules.append(rule_type(**_arguments(rule_type, entry)))
            check(rules[-1])
        except (InvalidArgument, TypeError, ValueError) as error:
            # A TypeError names a field that is missing or unknown.
            problem = str(error).partition("__init__() ")[2] or str(error)
            place = f"{file}: rule {number} of [[{name}]]"
            raise InvalidArgument.for_field(place, problem) from error
    return rules


def _arguments(rule_type: type, entry: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the fields of a rule in the types that its class declares."""
    from dataclasses import is_dataclass  # noqa: PLC0415 - most processes create no rule

    try:
        types = get_type_hints(rule_type)
    except NameError:  # its module imports a type only for type checkers
        return dict(entry)
    fields = inputs.with_known_keys(entry, types)
    for name in fields.keys() - types.keys():
        if name in SWITCHES:
            raise InvalidArgument.for_field(name, "must stand before the first table of the file")
        if is_dataclass(rule_type):
            known = [one for one in types if not one.startswith("_")]
            raise InvalidArgument.for_field(name, f"no such field{inputs.suggestion(name, known)}")
    return {name: _convert(name, value, types.get(name)) for name, value in fields.items()}


def _convert(name: str, value: Any, annotation: Any) -> Any:
    try:
        return inputs.convert(name, value, annotation)
    except ValueError as error:
        raise InvalidArgument.for_field(name, str(error)) from None
