"""Records the codecs of each connection of asyncpg, which the driver cannot list.

A moved read has to decode its rows as the application's connection would. See `primary.py`.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

from asyncpg.connection import Connection

from rendezvous_raft.instrument.patcher import Hook

_calls: WeakKeyDictionary[Any, dict[tuple[str, str], tuple[str, Any]]] = WeakKeyDictionary()
"""For each connection and type: the method that has last changed its codec, and the options."""


def hooks() -> Iterable[tuple[Any, str, Hook]]:
    """Yields the hooks."""
    yield Connection, "__init__", _create
    for method in ("set_type_codec", "set_builtin_type_codec", "reset_type_codec"):
        yield Connection, method, partial(_record, method)


def types_of(connection: Any) -> frozenset[tuple[str, str]]:
    """Returns the types whose codecs the application has changed."""
    return frozenset(_calls.get(connection, ()))


async def copy(connection: Any, twin: Any) -> None:
    """Gives a twin the codecs of a connection with the same `types_of`."""
    if connection not in _calls:
        raise RuntimeError("the connection is older than the instrumentation")
    for key, (method, options) in _calls[connection].items():
        if _calls[twin].get(key) != (method, options):
            await getattr(twin, method)(key[1], **options)


def _create(_: object, original: Hook, connection: Any, /, *arguments: Any, **options: Any) -> None:
    original(connection, *arguments, **options)
    _calls[connection] = {}


async def _record(
    method: str, _: object, original: Hook, connection: Any, /, typename: str, **options: Any
) -> None:
    await original(connection, typename, **options)
    _calls.get(connection, {})[options.get("schema", "public"), typename] = method, options
