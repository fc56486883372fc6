"""Records the codecs of each connection of asyncpg, which the driver cannot list.

A read whose replica lags can run on a *primary connection*, which Rendezvous opens. That connection
has to decode rows as the application's connection would. So before such a read, `asyncpg.py` calls
`copy`, which repeats the recorded calls, such as `set_type_codec("json", ...)`.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial
from types import FunctionType
from typing import Any
from weakref import WeakKeyDictionary

from asyncpg.connection import Connection

from rendezvous_raft.instrument.patching.patcher import Hook

_calls: WeakKeyDictionary[Any, dict[tuple[str, str], tuple[str, Any]]] = WeakKeyDictionary()
"""For each connection and type: the method that has last changed its codec, and the options."""


def hooks() -> Iterable[tuple[Any, str, Hook]]:
    """Yields hooks for new connections, and for the methods that change a codec."""
    yield Connection, "__init__", _create
    for method in ("set_type_codec", "set_builtin_type_codec", "reset_type_codec"):
        yield Connection, method, partial(_record, method)


def types_of(connection: Any) -> frozenset[tuple[str, str]]:
    """Returns the types whose codecs the application has changed."""
    return frozenset(_calls.get(connection, ()))


async def copy(connection: Any, primary: Any) -> bool:
    """Copies a connection's codecs to a primary connection. Returns whether any has changed.

    The primary connection must have no custom codecs for other types.
    """
    if connection not in _calls:
        raise RuntimeError("the connection is older than the instrumentation")
    has_changed = False
    for key, (method, options) in _calls[connection].items():
        if key not in _calls[primary] or _effect(*_calls[primary][key]) != _effect(method, options):
            await getattr(primary, method)(key[1], **options)
            has_changed = True
    return has_changed


def _effect(method: str, options: dict[str, Any]) -> object:
    """Returns a value that is equal for two calls that set the same codec.

    SQLAlchemy creates new functions for each connection, so those are compared by their code.
    """
    return method, {
        name: (one.__code__, one.__closure__, one.__defaults__)
        if isinstance(one, FunctionType) and str(one.__module__).startswith("sqlalchemy.")
        else one
        for name, one in options.items()
    }


def _create(_: object, original: Hook, connection: Any, /, *arguments: Any, **options: Any) -> None:
    original(connection, *arguments, **options)
    _calls[connection] = {}


async def _record(
    method: str, _: object, original: Hook, connection: Any, /, typename: str, **options: Any
) -> None:
    await original(connection, typename, **options)
    _calls.get(connection, {})[options.get("schema", "public"), typename] = method, options
