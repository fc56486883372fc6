"""Turns the URL of a datastore into the arguments of a driver's `connect`.

Providers print URLs for other clients than ours, such as `mysql` or Prisma. An option that only
tunes such a client is left out. An option that demands security is translated or refused, and is
never left out.
"""

from __future__ import annotations

import re
import ssl
from inspect import signature
from pkgutil import resolve_name
from typing import Any
from urllib.parse import parse_qsl, unquote

from rendezvous_raft.base.settings.servers import Server
from rendezvous_raft.base.settings.urls import split_url

_OF_FRAMEWORKS = (
    "conn_max_age|conn_health_checks|atomic_requests"  # Django
    "|pgbouncer|connection_limit|pool_timeout|socket_timeout"  # Prisma
    "|(prepared_)?statement_cache_size|prepare(_t|T)hreshold|supa|reconnect"
)
_NOT_OF_POSTGRES = re.compile(rf"({_OF_FRAMEWORKS})=.*|schema=public")
_ONLY_OF_LIBPQ = re.compile(
    r"(connect_timeout|keepalives\w*|tcp_user_timeout|fallback_application_name|sslcompression"
    r"|load_balance_hosts)=.*|(channel_binding|gssencmode)=(disable|prefer)"
)
"""asyncpg would send these to the server as settings."""
_POSTGRES_SPELLINGS = {
    "ssl=true": "sslmode=require",
    "ssl=false": "sslmode=disable",
    "sslmode=no-verify": "sslmode=require",
}
_CONNECTION_STRING_PARSERS = {
    "psycopg": "psycopg.conninfo:conninfo_to_dict",
    "psycopg2": "psycopg2.extensions:parse_dsn",
}
_IGNORED_IN_MYSQL = re.compile(
    f"{_OF_FRAMEWORKS}|charset|collation|use_unicode|binary_prefix|autocommit|local_infile"
    "|(connect|read|write)_timeout|program_name"
)
_MYSQL_MODES = {
    "DISABLED": r"ssl_?mode=disabled?|(ssl|tls|usessl)=false|ssl_disabled=true",
    "PREFERRED": r"ssl_?mode=prefer(red)?|(ssl_disabled|ssl_verify_cert|requiressl)=false",
    "REQUIRED": r"ssl_?mode=required?|(usessl|requiressl)=true|sslaccept=accept_invalid_certs"
    r'|ssl=\{"rejectunauthorized":false\}|ssl_(check_hostname|verify_identity)=false',
    "VERIFY_CA": r"ssl_?mode=verify_ca|ssl_verify_cert=true",
    "VERIFY_IDENTITY": r"ssl_?mode=verify_(identity|full)|sslaccept=strict"
    r'|ssl=\{"rejectunauthorized":true\}|(ssl|tls|ssl_check_hostname|ssl_verify_identity)=true',
}
"""The modes of TLS from the weakest to the strongest, each with its spellings."""


def connect_arguments(server: Server, driver: str, timeout_s: float) -> dict[str, Any]:
    """Returns the keyword arguments for the `connect` of a driver's module.

    The connection prepares no named statement, which would stay behind in a pooler's backend.

    Raises:
        ValueError: A URL of MySQL has an unknown option.
        Exception: libpq refuses a URL of PostgreSQL.
    """
    if server.kind == "mysql":
        return _mysql_arguments(server, driver, timeout_s)
    if driver == "asyncpg":
        return _asyncpg_arguments(server, timeout_s)
    arguments = resolve_name(_CONNECTION_STRING_PARSERS[driver])(postgres_url(server.url))
    more = {"prepare_threshold": None} if driver == "psycopg" else {}
    return {**arguments, "connect_timeout": timeout_s, **more}


def postgres_url(url: str, *, for_asyncpg: bool = False) -> str:
    """Returns a URL with only the options that matter to libpq, or to asyncpg."""
    place, _, query = url.partition("?")
    options = [
        _POSTGRES_SPELLINGS.get(one.lower()) or re.sub("^ssl=", "sslmode=", one)
        for one in filter(None, query.split("&"))
        if not _NOT_OF_POSTGRES.fullmatch(one)
        and not (for_asyncpg and _ONLY_OF_LIBPQ.fullmatch(one))
        and not (one.startswith("ssl=") and re.search("(^|&)sslmode=", query))
    ]
    return f"{place}?{'&'.join(options)}" if options else place


def redis_tls_arguments(url: str) -> dict[str, Any]:
    """Returns what redis-py needs to accept the same certificates with every version of Python.

    From 3.13 on, Python refuses a CA without a key usage, as `openssl req -x509` creates it. The
    drivers of the other datastores accept such a CA. A URL with its own flags keeps them.
    """
    option = "ssl_exclude_verify_flags"
    if not url.lower().startswith("rediss:") or "_verify_flags=" in url:
        return {}
    is_known = option in signature(resolve_name("redis:SSLConnection")).parameters
    return {option: [ssl.VERIFY_X509_STRICT]} if is_known else {}


def _asyncpg_arguments(server: Server, timeout_s: float) -> dict[str, Any]:
    place, _, query = postgres_url(server.url, for_asyncpg=True).partition("?")
    given = query.split("&")
    options = [one for one in given if one not in {"channel_binding=require", "sslrootcert=system"}]
    arguments: dict[str, Any] = {"dsn": f"{place}?{'&'.join(options)}".removesuffix("?")}
    if options != given:
        # asyncpg lacks channel binding. A verified certificate keeps out the same attacker.
        has_authority = any(one.startswith("sslrootcert=") for one in options)
        arguments["ssl"] = "verify-full" if has_authority else True
    # The instrumentation finds the servers of an engine in these arguments, and not in `dsn`.
    hosts, ports = map(list, zip(*server.addresses, strict=True))
    if all(hosts):
        # asyncpg still passes `dsn` to `urlsplit`, which refuses some lists of hosts.
        listed = split_url(place).netloc
        dsn = arguments["dsn"].replace(listed, re.sub(",[^@]*$", "", listed), 1)
        arguments |= {"dsn": dsn, "host": hosts, "port": ports}
    return arguments | {
        "user": server.user or None,
        "database": dict(parse_qsl(query)).get("dbname") or server.database,
        "timeout": timeout_s,
        "command_timeout": timeout_s,
        "statement_cache_size": 0,
    }


def _mysql_arguments(server: Server, driver: str, timeout_s: float) -> dict[str, Any]:
    parts, (host, port) = split_url(server.url), server.addresses[0]
    password = unquote(parts.password or "")
    files: dict[str, str] = {}
    modes: list[str] = []
    for given, value in parse_qsl(parts.query):
        name, option = (one.lower().replace("-", "_") for one in (given, f"{given}={value}"))
        if name in {"ssl_ca", "ssl_cert", "ssl_key"}:
            files[name.removeprefix("ssl_")] = value
        elif found := [mode for mode, one in _MYSQL_MODES.items() if re.fullmatch(one, option)]:
            modes += found
        elif name in {"ssl_mode", "sslmode"}:
            raise ValueError(f"{given} in the URL must be one of {', '.join(_MYSQL_MODES)}")
        elif given == "password":
            password = value
        elif given not in {"unix_socket", "user"} and not _IGNORED_IN_MYSQL.fullmatch(name):
            raise ValueError(
                f"the URL has the unknown option {given}; known: ssl-mode, ssl_ca, ssl_cert,"
                " ssl_key, unix_socket"
            )
    if files and "ca" not in files and not modes:
        raise ValueError("also give ssl_ca, the file with the server's CA")
    default = "VERIFY_IDENTITY" if files else "PREFERRED"
    is_socket = "unix_socket" in dict(parse_qsl(parts.query))
    return {
        "unix_socket" if is_socket else "host": host or "localhost",
        "port": port,
        "user": server.user or "root",
        # PyMySQL would encode text as Latin-1.
        "password": password if password.isascii() or driver != "pymysql" else password.encode(),
        "database": server.database or None,
        **dict.fromkeys(("connect_timeout", "read_timeout", "write_timeout"), timeout_s),
        **_mysql_tls(driver, max(modes, key=list(_MYSQL_MODES).index, default=default), files),
    }


def _mysql_tls(driver: str, mode: str, files: dict[str, str]) -> dict[str, Any]:
    if mode == "DISABLED":
        return {"ssl_disabled": True} if driver == "pymysql" else {"ssl_mode": mode}
    if mode == "PREFERRED" and not files:
        return {}
    if mode.startswith("VERIFY") and "ca" not in files:
        # Without an authority, PyMySQL would verify nothing.
        system = ssl.get_default_verify_paths()
        if not (system.cafile or system.capath):
            raise ValueError("also give ssl_ca, because this machine has no CA certificates")
        files = files | ({"ca": system.cafile} if system.cafile else {"capath": system.capath})
    if driver == "pymysql":
        return {"ssl": {**files, "check_hostname": mode == "VERIFY_IDENTITY"}}
    return {"ssl_mode": mode, **({"ssl": files} if files else {})}
