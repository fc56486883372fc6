"""Reads and sets the TLS options of redis-py, for the rule in `instrument/encryption.py`.

Each pool of the application counts as a login to its server, whether it has connected or not. It
still counts after it is gone, because some applications create a client for each request. A pool
of Sentinel counts for all servers of its group.

A port of Redis takes either TLS or plain connections, and a login sends the password itself. So a
login that has TLS gives it up only if the application sends the same password to that plain port.
"""

from __future__ import annotations

import inspect
import ssl
from collections.abc import Hashable, Mapping
from functools import lru_cache
from typing import Any, NamedTuple
from weakref import WeakValueDictionary

import redis
import redis.asyncio

from rendezvous_raft.instrument import encryption
from rendezvous_raft.instrument.encryption import Encryption, WeakerEncryption

LOGINS_MAX = 10_000
"""The logins that a process remembers. This bounds the memory."""

_PLAIN = Encryption("redis-py", {"sslmode": "disable"})
_NAMES = {
    "ssl_ca_certs": "sslrootcert",
    "ssl_ca_path": "sslrootdir",
    "ssl_ca_data": "sslrootdata",
    "ssl_certfile": "sslcert",
    "ssl_ciphers": "ciphers",
}
_OTHER_CHECKS = ("ssl_validate_ocsp", "ssl_validate_ocsp_stapled", "ssl_include_verify_flags")
_TLS_METHODS = (
    *("__init__", "_connect", "_connection_arguments"),
    *("_build_ssl_context", "_wrap_socket_with_ssl"),
)
"""A subclass that overrides one of these may make checks that its options do not show."""


class Transport(NamedTuple):
    """The `native` form of an `Encryption` with TLS."""

    kind: Any
    """The class of the connection, which is redis-py's unless the application's makes checks."""
    arguments: Mapping[str, Any]


class PoolLogin(NamedTuple):
    """What the rule needs to know of a pool. It does not keep the pool alive."""

    servers: frozenset[Hashable]
    """The host and port, or Sentinel's group and its current primary."""
    encryption: Encryption
    credentials: int
    """A hash of the user and the password. 0: there is no password."""

    @classmethod
    def of(cls, pool: Any) -> PoolLogin:
        """Describes a pool, which may still be in its constructor."""
        given, kind = pool.connection_kwargs, pool.connection_class
        secret = id(one) if (one := given.get("credential_provider")) else given.get("password")
        credentials = hash((given.get("username"), secret)) if secret else 0
        has_tls = any(x.__name__ == "SSLConnection" for x in getattr(kind, "__mro__", ()))
        if not has_tls:
            return cls(_servers_of(pool), _PLAIN, credentials)
        arguments = {name: given[name] for name in given if name.startswith("ssl_")}
        return cls(_servers_of(pool), _describe(_class_with_checks(kind), arguments), credentials)


class Pools(WeakValueDictionary[int, Any]):
    """The application's pools by their `id`. Adding one makes its login count."""

    def __setitem__(self, key: int, pool: Any) -> None:
        super().__setitem__(key, pool)
        _live[key] = pool
        _note(pool)


_live: WeakValueDictionary[int, Any] = WeakValueDictionary()
_logins: dict[Hashable, PoolLogin] = {}
_with_tls: set[Hashable] = set()


def version() -> int:
    """Returns a number that changes when the application has a pool with new TLS checks."""
    return len(_with_tls)


def choices(own: PoolLogin, address: str, *, is_async: bool) -> list[Encryption]:
    """Returns the options with which a login may connect to an address. May block for DNS.

    Raises:
        WeakerEncryption: There are none.
    """
    host, _, port = address.rpartition(":")
    if not port.isdigit():  # A Unix socket has no TLS.
        return [_PLAIN]
    for reference in _live.valuerefs():  # The application may have changed a pool.
        if (pool := reference()) is not None:
            _note(pool)
    server, known = encryption.server_of(host, int(port)), list(_logins.copy().values())
    names = {server} | {one for one in own.servers if isinstance(one, frozenset)}
    there = [one for one in (*known, own) if not names.isdisjoint(one.servers)]
    if not there:
        with_tls = (one for one in known if one.encryption.level)
        places = [(at, one) for one in with_tls for at in one.servers if isinstance(at, tuple)]
        there = encryption.of_aliases(server, places)
    required = [one.encryption for one in there]
    if own.encryption.level and required and not any(one.level for one in required):
        if own.credentials not in {0, *(one.credentials for one in there)}:
            raise WeakerEncryption("the server has no TLS, and the reader's password needs it")
        return [_PLAIN]
    offers = (_for_driver(one, is_async=is_async) for one in required)
    return encryption.choices(_for_driver(own.encryption, is_async=is_async), required, offers)


def _servers_of(pool: Any) -> frozenset[Hashable]:
    given, chooser = pool.connection_kwargs, getattr(pool, "proxy", pool)
    if not hasattr(pool, "is_master"):
        host, port = given.get("host") or "localhost", int(given.get("port") or 6379)
        return frozenset([given.get("path") or encryption.server_of(host, port)])
    sentinels = getattr(getattr(chooser, "sentinel_manager", None), "sentinels", ())
    places = (at for one in sentinels for at in _servers_of(one.connection_pool))
    group = frozenset([getattr(chooser, "service_name", None), *places])
    primary = getattr(chooser, "master_address", None)
    return frozenset([group, *([encryption.server_of(*primary)] if primary else [])])


def _note(pool: Any) -> None:
    """Remembers a pool's login, in place of one with the same user and kinds of checks."""
    try:
        login = PoolLogin.of(pool)
    except (AttributeError, TypeError, ValueError):  # The pool reports invalid options itself.
        return
    if len(_logins) >= LOGINS_MAX:
        _logins.pop(next(iter(_logins.copy())), None)
    kind = login.servers, login.encryption.kind
    _logins[kind, str(pool.connection_kwargs.get("username"))] = login
    if login.encryption.level and len(_with_tls) < LOGINS_MAX:
        _with_tls.add(kind)


@lru_cache(maxsize=64)
def _class_with_checks(kind: Any) -> Any:
    """Returns the class if the application has overridden a TLS method, or else the driver's."""
    classes = inspect.getmro(kind)
    foreign = (one for one in classes if not one.__module__.startswith(("redis.", "builtins")))
    if any(name in vars(one) for one in foreign for name in _TLS_METHODS):
        return kind
    return (redis.asyncio if redis.asyncio.Connection in classes else redis).SSLConnection


@lru_cache(maxsize=2)
def _parameters(*, is_async: bool) -> Mapping[str, inspect.Parameter]:
    return inspect.signature((redis.asyncio if is_async else redis).SSLConnection).parameters


def _describe(kind: Any, arguments: Mapping[str, Any]) -> Encryption:
    options = {_NAMES[name]: arguments[name] for name in _NAMES if arguments.get(name)}
    if arguments.get("ssl_cert_reqs", "required") in {None, "none", ssl.CERT_NONE}:
        options = {x: options[x] for x in options if x not in encryption.ROOTS}
        options["sslmode"] = "require"
    else:
        default = _parameters(is_async=False)["ssl_check_hostname"].default
        checks_name = arguments.get("ssl_check_hostname", default)
        options["sslmode"] = "verify-full" if checks_name else "verify-ca"
    if arguments.get("ssl_min_version") == ssl.TLSVersion.TLSv1_3:
        options["ssl_min_protocol_version"] = "TLSv1.3"
    checks: list[object] = [(x, str(arguments[x])) for x in _OTHER_CHECKS if arguments.get(x)]
    if kind not in {redis.SSLConnection, redis.asyncio.SSLConnection}:
        checks.append(kind)
    if checks:
        options["other_checks"] = tuple(checks)
    return Encryption("redis-py", options, Transport(kind, arguments))


def _for_driver(given: Encryption, *, is_async: bool) -> Encryption:
    """Returns the part of the options that a blocking or an asyncio connection can follow."""
    if given.native is None:
        return given
    (kind, arguments), base = given.native, (redis.asyncio if is_async else redis).SSLConnection
    is_of_sentinel = any(one.__name__ == "SentinelManagedConnection" for one in kind.__mro__)
    if issubclass(kind, base) and not is_of_sentinel:
        return given
    known = {name: arguments[name] for name in arguments if name in _parameters(is_async=is_async)}
    return _describe(base, known)
