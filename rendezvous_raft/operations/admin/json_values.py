"""Converts the results of operations into plain values for JSON."""

from __future__ import annotations

import base64
import dataclasses
import datetime as dt
import enum
import pathlib
from collections.abc import Iterable, Mapping, Sequence

Json = None | bool | int | float | str | Sequence["Json"] | Mapping[str, "Json"]


def to_json(value: object) -> Json:
    """Converts a result into plain values for JSON.

    Dataclasses become objects, enums their values, times ISO 8601, durations seconds, and paths
    text. Bytes become text if they are UTF-8, otherwise `base64:…`.

    Raises:
        TypeError: The value has a type that results do not use.
    """
    match value:
        case None | bool() | int() | float() | str():
            return value
        case enum.Enum():
            return to_json(value.value)
        case bytes():
            return _bytes_text(value)
        case pathlib.PurePath():
            return str(value)
        case dt.datetime():
            return value.isoformat()
        case dt.timedelta():
            return value.total_seconds()
        case Mapping():
            return {str(key): to_json(item) for key, item in value.items()}
        case _ if dataclasses.is_dataclass(value) and not isinstance(value, type):
            return fields_of(value)
        case Iterable():
            return [to_json(item) for item in value]
        case _:
            raise TypeError(f"{type(value).__name__} has no JSON form")


def fields_of(value: object) -> dict[str, Json]:
    """Returns the fields of a dataclass instance as plain values for JSON."""
    if not dataclasses.is_dataclass(value):
        raise TypeError(f"{type(value).__name__} is not a dataclass")
    fields = dataclasses.fields(value)
    return {field.name: to_json(getattr(value, field.name)) for field in fields}


def _bytes_text(content: bytes) -> str:
    try:
        return content.decode("utf-8")
    except UnicodeDecodeError:
        return "base64:" + base64.b64encode(content).decode("ascii")
