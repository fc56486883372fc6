"""Reads and sets the TLS options of the SQL drivers, for the rule in `instrument/encryption.py`.

The functions `of_…` describe a driver's options as an `Encryption`. `offers` translates one for a
driver, and `with_options` puts it into the arguments of that driver's `connect`. A translation may
drop what a driver cannot do. That is safe, because the rule examines the result.

The drivers are "libpq" (psycopg and psycopg2), "asyncpg", "pymysql" and "mysqlclient".
"""

from __future__ import annotations

import configparser
import os
import ssl
import sys
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import lru_cache
from pathlib import Path
from typing import Any

from rendezvous_raft.instrument.encryption import (
    MODES,
    PREFER,
    REQUIRE,
    VERIFY_CA,
    VERIFY_FULL,
    Encryption,
    load_roots,
)

LIBPQ_DEFAULTS = {
    "sslmode": "prefer",
    "ssl_min_protocol_version": "TLSv1.2",
    "channel_binding": "prefer",
    "gssencmode": "disable",
    "sslnegotiation": "postgres",
    "sslcertmode": "allow",
    "sslsni": "1",
    **dict.fromkeys(("sslrootcert", "sslcrl", "sslcrldir", "ssl_max_protocol_version"), ""),
    **dict.fromkeys(("sslcert", "sslkey", "sslpassword", "require_auth", "requirepeer"), ""),
}
"""libpq's options that protect a connection, each with a value that demands nothing special."""
_VARIABLES = {name: "PG" + name.replace("_", "").upper() for name in LIBPQ_DEFAULTS} | {
    "service": "PGSERVICE"
}
_CERTIFICATE = ("sslcert", "sslkey", "sslpassword")
_IN_CONTEXT = (
    *("sslmode", "sslrootcert", "sslrootdir", "sslcrl", "sslcrldir", *_CERTIFICATE),
    *("ssl_min_protocol_version", "ciphers", "sslnegotiation"),
)
"""The options that a driver with an `SSLContext` can follow."""
_MYSQL_MODES = {
    "DISABLED": "disable",
    "PREFERRED": "prefer",
    "REQUIRED": "require",
    "VERIFY_CA": "verify-ca",
    "VERIFY_IDENTITY": "verify-full",
}
_MYSQL_NAMES = {
    "ca": "sslrootcert",
    "capath": "sslrootdir",
    "cert": "sslcert",
    "key": "sslkey",
    "cipher": "ciphers",
    "crl": "sslcrl",
}


def of_libpq(parameters: Mapping[str, Any], driver: str = "libpq") -> Encryption:
    """Describes parameters that include those from the environment and from a service file."""
    options = {
        name: str(value)
        for name, default in LIBPQ_DEFAULTS.items()
        if (value := parameters.get(name)) and value not in {default, "prefer"}
    }
    if options.get("channel_binding") == "disable":
        del options["channel_binding"]
    if options.get("sslrootcert") == "system":
        options["sslmode"] = "verify-full"
    elif options.get("sslmode") in MODES[REQUIRE:]:
        options = _files_in_home(os.environ.get("HOME", "")) | options
    return Encryption(driver, options)


def of_asyncpg(parameters: Any) -> Encryption:
    """Describes the `_params` of a connection."""
    if not parameters.ssl:
        return Encryption("asyncpg", {"sslmode": "disable"})
    mode = getattr(parameters.sslmode, "name", "")
    mode = mode if mode in {"allow", "prefer"} else ""
    context = ssl.create_default_context() if parameters.ssl is True else parameters.ssl
    found = Encryption.of_context("asyncpg", context, mode)
    if getattr(parameters, "ssl_negotiation", "") == "direct" or getattr(
        parameters, "direct_tls", False
    ):
        return replace(found, options={**found.options, "sslnegotiation": "direct"})
    return found


def of_pymysql(attributes: Mapping[str, Any]) -> Encryption:
    """Describes the attributes of a connection."""
    if not attributes.get("ssl"):
        return Encryption("pymysql", {"sslmode": "disable"})
    mode = "" if attributes.get("_ssl_required", True) else "prefer"
    return Encryption.of_context("pymysql", attributes["ctx"], mode)


def of_mysqlclient(arguments: Mapping[str, Any]) -> Encryption:
    """Describes the arguments of `connect`, and the option file that they name."""
    native = {name: arguments[name] for name in ("ssl", "ssl_mode") if arguments.get(name)}
    group, in_file = arguments.get("read_default_group"), {}
    if (path := arguments.get("read_default_file")) or group:
        in_file = _mysql_file(path, group)
    given = native.get("ssl")
    files = {name: in_file[f"ssl-{name}"] for name in _MYSQL_NAMES if f"ssl-{name}" in in_file}
    files |= given if isinstance(given, Mapping) else {}
    mode = (native.get("ssl_mode") or in_file.get("ssl-mode") or "").upper()
    if in_file.get("ssl-verify-server-cert", "0").lower() not in {"0", "false", "off"}:
        mode = "VERIFY_IDENTITY"
    options = {_MYSQL_NAMES[x]: files[x] for x in _MYSQL_NAMES if files.get(x)}
    is_asked_for = given or files or "ssl" in in_file
    options["sslmode"] = _MYSQL_MODES.get(mode, "require" if is_asked_for else "prefer")
    if "tls-version" in in_file:
        options["other_checks"] = in_file["tls-version"]
    if in_file:  # These are the arguments with which another login gets the same effect.
        mode = mode or ("REQUIRED" if is_asked_for and not files else "")
        native = {name: one for name, one in (("ssl", files), ("ssl_mode", mode)) if one}
    # The library lets an option file override the arguments.
    return Encryption("mysqlclient", options, native, is_fixed=bool(in_file))


def of_configuration(driver: str, arguments: Mapping[str, Any], *, is_mysql: bool) -> Encryption:
    """Describes the arguments with which a driver will connect. `driver` may be any module."""
    given = arguments.get("ssl", arguments.get("ssl_context"))
    if driver == "pymysql":
        names = (one for one in arguments if one.startswith(("ssl", "read_default")))
        kind = sys.modules["pymysql"].connections.Connection
        return of_pymysql(vars(kind(**{x: arguments[x] for x in names}, defer_connect=True)))
    if isinstance(given, ssl.SSLContext):
        return Encryption.of_context(driver, given)
    if is_mysql:
        files = {name: one for name in _MYSQL_NAMES if (one := arguments.get(f"ssl_{name}"))}
        mode = {"ssl_mode": "VERIFY_IDENTITY"} if arguments.get("ssl_verify_identity") else {}
        return of_mysqlclient({"ssl": files, **mode, **arguments})
    if given is True:
        return of_libpq({"sslrootcert": "system"}, driver)
    if driver == "asyncpg":
        name = getattr(given, "name", given) or "disable"
        mode = {} if given is None else {"sslmode": name.replace("_", "-")}
        parameters = with_libpq_defaults({**arguments, **mode})
        if arguments.get("direct_tls"):
            parameters["sslnegotiation"] = "direct"
        return of_libpq({name: parameters.get(name) for name in _IN_CONTEXT}, driver)
    return of_libpq(with_libpq_defaults(arguments))


def with_libpq_defaults(arguments: Mapping[str, Any]) -> dict[str, Any]:
    """Adds what libpq takes from the environment and from a service file to its arguments.

    The result has `service` only if no file has that service.
    """
    given = {name: value for name, value in arguments.items() if value is not None}
    defaults = {name: os.environ[one] for name, one in _VARIABLES.items() if one in os.environ}
    if service := (defaults | given).get("service"):
        own = os.environ.get("PGSERVICEFILE") or "~/.pg_service.conf"
        shared = Path(os.environ.get("PGSYSCONFDIR", "/etc/postgresql-common"), "pg_service.conf")
        for path in given.get("servicefile") or own, shared:
            if (section := _sections(path).get(service)) is not None:
                return {x: one for x, one in (defaults | section | given).items() if x != "service"}
    return defaults | given


def offers(server: Encryption, own: Encryption) -> Iterator[Encryption]:
    """Yields the options of a login to a server, in the forms that the driver of `own` takes."""
    driver, options = own.driver, server.options
    if driver == "libpq":
        if server.driver != driver and server.native is not None and server.level >= VERIFY_CA:
            return  # A context does not say from which files it has its authorities.
        options = {name: options[name] for name in options if name in LIBPQ_DEFAULTS}
        if server.level >= REQUIRE:
            # The reader keeps its further checks, and its certificate, which may name its user.
            certificate = {x: own.options[x] for x in _CERTIFICATE if x in own.options}
            yield Encryption(driver, {**own.options, **options, **certificate})
        yield Encryption(driver, options)
    elif driver == "mysqlclient":
        if server.driver == driver:
            yield server
        elif server.level < VERIFY_CA:
            # Not every library can prefer TLS, so the first attempt requires it.
            if server.level >= PREFER:
                yield of_mysqlclient({"ssl_mode": "REQUIRED"})
            yield of_mysqlclient({})
    elif server.driver == driver or isinstance(server.native, ssl.SSLContext):
        yield replace(server, driver=driver, is_fixed=False)
    else:
        yield Encryption(driver, {name: options[name] for name in _IN_CONTEXT if name in options})


def with_options(arguments: Mapping[str, Any], chosen: Encryption) -> dict[str, Any]:
    """Returns the arguments of a driver's `connect` with other TLS options."""
    if chosen.driver == "libpq":
        return {**arguments, **chosen.options}
    kept = {name: arguments[name] for name in arguments if not name.startswith("ssl")}
    if chosen.driver == "mysqlclient":
        return kept | dict(chosen.native)
    is_required = chosen.level >= REQUIRE
    if chosen.driver == "asyncpg":
        is_direct = chosen.options.get("sslnegotiation") == "direct"
        given = _context(chosen) if is_required else MODES[chosen.level]
        return kept | {"ssl": given, "direct_tls": is_direct}
    if is_required:
        return kept | {"ssl": _context(chosen)}
    return kept | ({} if chosen.level >= PREFER else {"ssl_disabled": True})


def replacing(own: Encryption, chosen: Encryption) -> Encryption:
    """Adds the defaults that keep libpq from taking the options of `own` from the environment."""
    if own.driver != "libpq":
        return chosen
    defaults = {name: LIBPQ_DEFAULTS[name] for name in (*own.options, "sslmode")}
    return replace(chosen, options=defaults | dict(chosen.options))


def for_asyncpg(parameters: Any, chosen: Encryption) -> Any:
    """Returns the `_params` of a connection with other TLS options."""
    module = sys.modules["asyncpg.connect_utils"]
    is_direct = chosen.options.get("sslnegotiation") == "direct"
    changes = {"ssl": chosen.level and _context(chosen), "sslmode": module.SSLMode(chosen.level)}
    if hasattr(parameters, "ssl_negotiation"):
        changes["ssl_negotiation"] = module.SSLNegotiation("direct" if is_direct else "postgres")
    else:
        changes["direct_tls"] = is_direct
    return parameters._replace(**changes)


def for_pymysql(flags: int, chosen: Encryption) -> dict[str, Any]:
    """Returns the attributes that give a connection with this `client_flag` other TLS options."""
    arguments = with_options({}, chosen)
    made = vars(sys.modules["pymysql"].connections.Connection(**arguments, defer_connect=True))
    flag = sys.modules["pymysql"].constants.CLIENT.SSL
    attributes = {name: made[name] for name in ("ssl", "_ssl_required", "ctx") if name in made}
    return attributes | {"client_flag": flags & ~flag | made["client_flag"] & flag}


def _context(chosen: Encryption) -> ssl.SSLContext:
    """Returns the application's own context, or else one that does what the options say."""
    if isinstance(chosen.native, ssl.SSLContext):
        return chosen.native
    options, context = chosen.options, ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.minimum_version = chosen.level == VERIFY_FULL, chosen.version
    if chosen.level < VERIFY_CA:
        context.verify_mode = ssl.CERT_NONE
    else:
        load_roots(context, options)
        if "sslcrl" in options or "sslcrldir" in options:
            context.load_verify_locations(options.get("sslcrl"), options.get("sslcrldir"))
            context.verify_flags |= ssl.VERIFY_CRL_CHECK_CHAIN
    if "sslcert" in options:
        password = options.get("sslpassword", "")  # Without one, OpenSSL would ask the terminal.
        context.load_cert_chain(options["sslcert"], options.get("sslkey"), lambda: password)
    if "ciphers" in options:
        context.set_ciphers(options["ciphers"])
    return context


@lru_cache(maxsize=4)
def _files_in_home(_home: str) -> dict[str, str]:
    """Returns the files that libpq uses unless its options name others."""
    names = {"sslrootcert": "root.crt", "sslcrl": "root.crl"}
    names |= {"sslcert": "postgresql.crt", "sslkey": "postgresql.key"}
    home = os.path.expanduser("~")  # noqa: PTH111 - `Path` raises for a user without a home
    paths = {name: f"{home}/.postgresql/{file}" for name, file in names.items()}
    return {name: path for name, path in paths.items() if os.access(path, os.R_OK)}


@lru_cache(maxsize=64)
def _mysql_file(path: str | None, group: str | None) -> dict[str, str]:
    """Returns the TLS options in an option file of MySQL, or in the usual files."""
    usual = "/etc/my.cnf", "/etc/mysql/my.cnf", "~/.my.cnf"
    found: dict[str, str] = {}
    for sections in map(_sections, [path] if path else usual):
        for name in ("client", "client-server", "client-mariadb", group or ""):
            found |= {x.replace("_", "-"): one for x, one in sections.get(name, {}).items()}
    return {name: found[name].strip("'\"") for name in found if name.startswith(("ssl", "tls"))}


def _sections(path: str | Path) -> dict[str, dict[str, str]]:
    """Returns the sections of a service file or an option file, as far as they can be read."""
    parser = configparser.RawConfigParser(
        allow_no_value=True, strict=False, delimiters="=", comment_prefixes=("#", ";", "!")
    )
    with suppress(OSError, RuntimeError, configparser.Error):
        lines = Path(path).expanduser().read_text("utf-8", "replace").splitlines()
        parser.read_file(map(str.strip, lines))
    return {name: {x: one or "" for x, one in parser.items(name)} for name in parser.sections()}
