"""Remembers with which TLS options the application has logged in to each SQL server.

`instrument/encryption.py` makes Rendezvous's connections as strict as all of these logins. A login
counts after its connection has closed, because many applications connect for each request. It is
replaced only by a login with the same user and driver that makes the same kinds of checks. So a lax
login never displaces a strict one, but a renewed list of authorities displaces the old list.
"""

from __future__ import annotations

from collections.abc import Hashable
from contextvars import ContextVar
from typing import Any
from weakref import WeakSet

from rendezvous_raft.base.system import process
from rendezvous_raft.instrument.encryption import Encryption, server_of
from rendezvous_raft.instrument.sql.connection.driver_interface import Address, Link

SERVERS_MAX = 10_000
"""The servers that a process remembers. This bounds the memory."""

is_own_login: ContextVar[bool] = ContextVar("rendezvous_own_login", default=False)
"""True while Rendezvous logs in. The drivers' hooks see that login too."""
own_connections: WeakSet[Any] = WeakSet()
"""The drivers' connections that Rendezvous has opened."""

_logins: dict[tuple[str, int], dict[Hashable, Encryption]] = {}
_kinds: dict[tuple[str, int], frozenset[Hashable]] = {}
_lock = process.per_process(process.real_lock)


def note(link: Link, address: Address, encryption: Encryption | None) -> None:
    """Remembers the TLS options of a driver's connection, unless Rendezvous has opened it."""
    if encryption is None or is_own_login.get() or link.connection in own_connections:
        return
    server, kind = server_of(address.host, address.port), encryption.kind
    if (logins := _logins.get(server)) and (address.user, kind) in logins:
        logins[address.user, kind] = encryption
        return
    with _lock():
        if server not in _logins and len(_logins) >= SERVERS_MAX:
            _kinds.pop(oldest := next(iter(_logins)), None)
            del _logins[oldest]
        _logins[server] = {**_logins.get(server, {}), (address.user, kind): encryption}
        if encryption.level or len(encryption.options) > 1:
            _kinds[server] = _kinds.get(server, frozenset()) | {kind}


def logins() -> list[tuple[tuple[str, int], Encryption]]:
    """Returns each login with its server."""
    return [(at, one) for at, there in _logins.copy().items() for one in there.copy().values()]


def version(address: Address) -> int:
    """Returns a number that grows when the application logs in to a server with new checks."""
    return len(_kinds.get(server_of(address.host, address.port), ()))


def forget() -> None:
    """Forgets all logins."""
    with _lock():
        _logins.clear()
        _kinds.clear()
