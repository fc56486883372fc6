"""Loads the settings of nodes, monitors, gateways and replicas.

`Settings.load` merges three layers: flags win over environment variables (`RENDEZVOUS_*`), and
these win over the TOML file. It remembers where each value came from. A constructor such as
`NodeConfig(...)` reads neither file nor environment. Errors name the setting that they are about.
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar, Self

from pydantic import (
    BaseModel,
    ConfigDict,
    PrivateAttr,
    ValidationError,
    model_validator,
)
from pydantic.fields import FieldInfo
from pydantic_settings import EnvSettingsSource, SettingsError

from rendezvous_raft.base.settings import inputs
from rendezvous_raft.base.settings.urls import hide_passwords

ENVIRONMENT_PREFIX = "RENDEZVOUS_"
SECRET_SUFFIXES = ("_key", "_secret", "_password", "_token")


class ConfigError(ValueError):
    """The settings are not valid. `problems` has one line per wrong setting."""

    def __init__(self, problems: tuple[str, ...]) -> None:
        super().__init__("; ".join(problems))
        self.problems = problems


@dataclass(frozen=True, slots=True)
class SettingInForce:
    """A setting as a process uses it, with the place that its value came from."""

    name: str
    """For example `log_level`, `limits.waiters_max` or `members[0].name`."""
    value: object
    """A secret is masked."""
    origin: str
    """`flag`, the name of a variable, the name of the file, or `default`."""
    ignored: tuple[str, ...]
    """Other places that have the setting too."""


class SettingsTable(BaseModel):
    """Base class of all tables of settings. It accepts the spellings of `inputs`."""

    model_config = ConfigDict(frozen=True, extra="forbid", hide_input_in_errors=True)

    @model_validator(mode="before")
    @classmethod
    def _respell(cls, table: Any) -> Any:
        if not isinstance(table, Mapping):
            return table
        found = inputs.with_known_keys(table, cls.model_fields)
        for name, value in found.items():
            if name not in cls.model_fields:
                found[name] = _Unknown(inputs.suggestion(name, cls.model_fields))
                continue
            with suppress(ValueError):  # the field refuses it, so all mistakes are reported at once
                found[name] = inputs.convert(name, value, cls.model_fields[name].annotation)
        return found


@dataclass(frozen=True, slots=True)
class _Unknown:
    """Replaces the value of an unknown setting, to bring advice to `describe_faults`."""

    advice: str


class Settings(SettingsTable):
    """Base class of the settings of a process, which come from flags, environment and file."""

    keys_of_tables: ClassVar[Mapping[str, tuple[str, ...]]] = {}
    """The keys of each table whose entries variables and flags can replace one by one."""

    _origins: dict[str, tuple[str, ...]] = PrivateAttr(default_factory=dict)
    """The places that have each setting. The first one wins."""

    @classmethod
    def load(cls, file: Path | None = None, overrides: Mapping[str, object] | None = None) -> Self:
        """Merges the settings from file, environment and flags, and validates the result.

        Args:
            file: TOML file. None reads no file.
            overrides: Flags by the name of their setting. They win over the environment and the
                file. Entries whose value is None are ignored.

        Raises:
            ConfigError: A setting is wrong or unknown, or the file cannot be read.
        """
        flags = {name: value for name, value in (overrides or {}).items() if value is not None}
        try:
            in_file = {} if file is None else inputs.read_toml(file)
            in_file = cls._with_known_keys(in_file)
        except (OSError, ValueError) as error:
            raise ConfigError((f"{file}: {error}",)) from error
        inputs.warn_of_unknown_variables(os.environ)
        variables = _Variables(cls)
        try:
            in_environment = variables()
        except SettingsError as error:
            raise ConfigError((str(error.__cause__),)) from error
        try:
            config = cls.model_validate(_merged(_merged(in_file, in_environment), flags))
        except ValidationError as error:
            raise ConfigError(describe_faults(error)) from None
        origins: dict[str, tuple[str, ...]] = {}
        for name, _ in _leaves(flags):
            origins[name] = ("flag",)
        for name, _ in _leaves(in_environment):
            origins[name] = (*origins.get(name, ()), variables.name_of(name))
        for name, _ in _leaves(in_file):
            origins[name] = (*origins.get(name, ()), str(file))
        config._origins = origins  # noqa: SLF001 - its own class
        return config

    @classmethod
    def defaults(cls) -> dict[str, object]:
        """Returns the value that each optional setting has if nothing sets it."""
        blank = cls.model_construct()
        return dict(blank) | {name: value for name, (value, _) in blank.derived().items()}

    @classmethod
    def _with_known_keys(cls, in_file: Mapping[str, Any]) -> dict[str, Any]:
        """Respells the keys of a file and of its tables, so that other layers can replace them."""
        found = inputs.with_known_keys(in_file, cls.model_fields)
        for name, keys in cls.keys_of_tables.items():
            if isinstance(found.get(name), Mapping):
                found[name] = inputs.with_known_keys(found[name], keys)
                # In TOML, a line that is added to the end of a file belongs to the last table.
                for key in found[name]:
                    if inputs.find_keyword(key, cls.model_fields) in cls.model_fields:
                        raise ValueError(f"{name}.{key}: must stand before the first table")
        return found

    @property
    def overriding_variables(self) -> tuple[str, ...]:
        """The environment variables that replaced a value of the file."""
        return tuple(
            first
            for first, *others in self._origins.values()
            if others and first.startswith(ENVIRONMENT_PREFIX)
        )

    def masked(self) -> dict[str, object]:
        """Returns every setting in a form that JSON can represent, with secrets masked."""
        return self.model_dump(mode="json")

    def derived(self) -> dict[str, tuple[object, str]]:
        """Returns the values that follow from other settings, each with the name of its source."""
        return {}

    def in_force(self) -> list[SettingInForce]:
        """Returns the value in use of every setting, with the place that it came from."""
        found = []
        derived = self.derived()
        values = dict(_leaves(self.masked()))
        values |= {name: value for name, (value, _) in derived.items()}
        for name, table in values.items():
            if table == {} and any(other.startswith(f"{name}.") for other in derived):
                continue
            source = derived[name][1] if name in derived and name not in self._origins else name
            origin, *others = self._origins.get(source, ("default",))
            for place, value in _entries(table):
                found.append(SettingInForce(f"{name}{place}", value, origin, tuple(others)))
        return found


class _Variables(EnvSettingsSource):
    """Reads settings from variables such as `RENDEZVOUS_LIMITS__WAITERS_MAX`."""

    def __init__(self, model: type[Settings]) -> None:
        super().__init__(
            model,  # type: ignore[arg-type]  # it only needs the fields of the model
            env_prefix=ENVIRONMENT_PREFIX,
            env_nested_delimiter="__",
            env_ignore_empty=True,
        )

    def decode_complex_value(self, field_name: str, field: FieldInfo, value: Any) -> Any:
        """Parses a table or a list in JSON. A list of plain values can also be `a,b,c`."""
        del field
        try:
            return json.loads(value)
        except ValueError as error:
            if "{" not in value:
                return inputs.parse_list(value)
            variable = ENVIRONMENT_PREFIX + field_name.upper()
            raise ValueError(f"{field_name}: {variable} is not valid JSON: {error}") from error

    def name_of(self, setting: str) -> str:
        """Returns the variable that has a setting, or the table that the setting is in."""
        whole, *_ = setting.split(".")
        name = ENVIRONMENT_PREFIX + setting.replace(".", "__").upper()
        return name if name.lower() in self.env_vars else ENVIRONMENT_PREFIX + whole.upper()


def _merged(below: Mapping[str, Any], above: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the settings of two layers. Tables are merged, anything else is replaced."""
    both = {
        name: _merged(below[name], value)
        for name, value in above.items()
        if isinstance(value, Mapping) and isinstance(below.get(name), Mapping)
    }
    return {**below, **above, **both}


def _leaves(table: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    """Yields the settings in a table and in the tables below it: `limits.waiters_max`."""
    for name, value in table.items():
        if isinstance(value, Mapping) and value:
            yield from _leaves(value, f"{prefix}{name}.")
        else:
            yield prefix + name, value


def _entries(value: object) -> Iterator[tuple[str, object]]:
    """Yields the values in a list of tables, with their places: `[0].name`."""
    if not isinstance(value, list) or not any(isinstance(item, dict) for item in value):
        yield "", value
        return
    for index, item in enumerate(value):
        yield from ((f"[{index}].{name}", inner) for name, inner in _leaves(item))


def describe_faults(error: ValidationError) -> tuple[str, ...]:
    """Returns one line per error. Each line begins with the name of the setting."""
    lines: list[str] = []
    for fault in error.errors(include_url=False):
        steps = (f"[{step}]" if isinstance(step, int) else f".{step}" for step in fault["loc"])
        field = hide_passwords("".join(steps).removeprefix("."))
        cause = fault.get("ctx", {}).get("error")
        message = str(cause) if cause is not None else fault["msg"]
        if isinstance(fault["input"], _Unknown):
            message = f"no such setting{fault['input'].advice}"
        elif fault["type"] == "too_short" and any(line.startswith(f"{field}[") for line in lines):
            continue  # the list only seems short, because its entries are wrong
        elif fault["type"] == "tuple_type":
            is_table = isinstance(fault["input"], Mapping)
            message = f"must be written as [[{field}]]" if is_table else "must be a list"
        elif fault["type"] in {"model_type", "dict_type"}:
            message = "must be a table"
        elif fault["type"].endswith("_parsing") and inputs.time_unit(str(fault["loc"][-1])):
            message = "must be a number, or a duration such as 500ms, 5s or 1m30s"
        lines.append(f"{field}: {message}" if field else message)
    return tuple(lines)
