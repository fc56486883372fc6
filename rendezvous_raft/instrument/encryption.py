"""Chooses the encryption of each connection that Rendezvous opens to a datastore.

Such a connection often has the login of a *reader*, the application's connection to a replica, but
leads to the primary. The reader's TLS options may not suit that server. So there is one rule:

    A connection demands of its server at least what each of the application's logins there demands.

`choices` returns the options that keep the rule, the strictest first. They are the reader's own, or
those of one of the application's logins to that server. If none do, Rendezvous does not connect.

For example, an application verifies its primary's certificate, and reads a local replica without
TLS. The only choice is the primary's options. In the opposite case, the reader's options come
first, so the reader's password stays encrypted if the primary offers TLS too.

Each driver's options are described in the terms of libpq, which has a name for nearly all of them.
`sql/connection/tls_options.py` and `redis/tls_options.py` translate them.
"""

from __future__ import annotations

import os
import re
import socket
import ssl
from collections.abc import Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, NamedTuple, TypeVar

MODES = ("disable", "allow", "prefer", "require", "verify-ca", "verify-full")
"""The values of `sslmode`, the weakest first. The *level* of a mode is its index."""
PREFER, REQUIRE, VERIFY_CA, VERIFY_FULL = range(2, 6)
VERSIONS = {
    "tlsv1": ssl.TLSVersion.TLSv1,
    "tlsv1.1": ssl.TLSVersion.TLSv1_1,
    "tlsv1.2": ssl.TLSVersion.TLSv1_2,
    "tlsv1.3": ssl.TLSVersion.TLSv1_3,
}
ROOTS = ("sslrootcert", "sslrootdir", "sslrootdata")
"""The options that name the trusted authorities: a file, a directory, or the certificates."""

_CHECKS = (
    *("sslcrl", "sslcrldir", "channel_binding", "gssencmode", "require_auth", "requirepeer"),
    *("ciphers", "other_checks"),
)
"""The options that demand something only an equal value satisfies."""
_is_about_encryption = re.compile(
    r"ssl|tls|certificate|gss|channel binding|encryption|authentication method|Access denied",
    re.IGNORECASE,
).search
"""MySQL answers a missing or wrong client certificate with "Access denied"."""

LoginT = TypeVar("LoginT")


class WeakerEncryption(Exception):
    """A connection could not be as strict as the application's own, so it is not used."""

    def __init__(self, cause: str) -> None:
        super().__init__(f"its TLS would be less strict than the application's there: {cause}")


class Demands(NamedTuple):
    """What a login demands of its server, in a form that compares across drivers."""

    level: int
    version: int
    """The oldest version of TLS that the login accepts."""
    roots: frozenset[Hashable] | None
    """The trusted authorities. None: the login accepts any certificate."""
    checks: frozenset[Hashable]
    is_vague: bool
    """Whether the login trusts or revokes certificates that cannot be listed."""

    def covers(self, other: Demands) -> bool:
        """Returns whether a login refuses every server that the other login refuses."""
        has_roots = other.roots is None or (self.roots is not None and self.roots <= other.roots)
        is_as_high = self.level >= other.level and self.version >= other.version
        return is_as_high and has_roots and self.checks >= other.checks


@dataclass(frozen=True)
class Encryption:
    """The TLS options of one login. They can hold a key's password, so `repr` leaves them out."""

    driver: str
    options: Mapping[str, Any] = field(repr=False)
    """The options in libpq's terms, without those that have their default."""
    native: Any = field(default=None, repr=False)
    """The same in the driver's own form: an `SSLContext`, or its arguments. None: it has none."""
    is_fixed: bool = field(default=False, compare=False)
    """Whether the login cannot be repeated with other options."""

    @classmethod
    def of_context(cls, driver: str, context: ssl.SSLContext, mode: str = "") -> Encryption:
        """Describes a context. `mode` is given if the driver may also connect without TLS."""
        if not mode:
            verifies = context.verify_mode != ssl.CERT_NONE
            mode = MODES[VERIFY_FULL if context.check_hostname else REQUIRE + verifies]
        options = {"sslmode": mode}
        if context.minimum_version is ssl.TLSVersion.TLSv1_3:
            options["ssl_min_protocol_version"] = "TLSv1.3"
        if context.verify_flags & ssl.VERIFY_CRL_CHECK_LEAF:
            options["checks_revocation"] = "1"
        return cls(driver, options, context)

    @property
    def level(self) -> int:
        """The level of `sslmode`. As in libpq, `require` verifies if it has an authority."""
        level = MODES.index(self.options.get("sslmode", "prefer"))
        return VERIFY_CA if level == REQUIRE and "sslrootcert" in self.options else level

    @property
    def version(self) -> ssl.TLSVersion:
        """The oldest version of TLS that the login accepts."""
        return VERSIONS[self.options.get("ssl_min_protocol_version", "TLSv1.2").lower()]

    @property
    def kind(self) -> Hashable:
        """The driver and the kinds of checks, without the names of files and authorities."""
        given = self.options
        return self.driver, given.get("sslmode"), given.get("ssl_min_protocol_version"), *given

    @cached_property
    def demands(self) -> Demands:
        """What the login demands. This reads the files of the authorities."""
        options, level = self.options, self.level
        checks: set[Hashable] = {(name, options[name]) for name in _CHECKS if name in options}
        if "sslcert" in options:  # Any certificate will do, because each user may have one.
            checks.add("sslcert")
        if revokes := not options.keys().isdisjoint(("sslcrl", "sslcrldir", "checks_revocation")):
            checks.add("revocation")
        roots, is_listed = self._roots() if level >= VERIFY_CA else (None, True)
        version = self.version if level >= PREFER else 0
        return Demands(level, version, roots, frozenset(checks), revokes or not is_listed)

    def _roots(self) -> tuple[frozenset[Hashable], bool]:
        """Returns the trusted authorities, and whether that list is complete."""
        context, named = self.native, {x: self.options[x] for x in ROOTS if x in self.options}
        if named or not isinstance(context, ssl.SSLContext):
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            try:
                load_roots(context, named)
            except OSError:  # Such a login fails, unless its driver reads another format.
                return frozenset(named.items()), True
        roots: set[Hashable] = set(context.get_ca_certs(binary_form=True))
        # A context lists neither a directory's certificates nor those of servers.
        is_listed = bool(roots) and len(roots) == context.cert_store_stats()["x509"]
        if "sslrootdir" in named:
            roots.add(named["sslrootdir"])
        return frozenset(roots), is_listed


def choices(
    own: Encryption, required: Sequence[Encryption], offers: Iterable[Encryption]
) -> list[Encryption]:
    """Returns the options with which a login may connect to a server, the strictest first.

    Args:
        own: The options that the login has. They are in `required` if it was made for this server.
        required: The options of the application's logins to the server.
        offers: Those options in the forms that the login's driver takes.

    Raises:
        WeakerEncryption: There are none.
    """
    if all(one == own for one in required):
        return [own]
    demands, is_at_home = [one.demands for one in required], own in required
    found = [] if own.is_fixed else list(offers)
    # Of equally strict options, the server's come first: a context hides its client certificate.
    if is_at_home or own.level < REQUIRE:
        found.insert(0, own)
    elif not any(x.roots is not None and (x.is_vague or own.demands.is_vague) for x in demands):
        found.append(own)
    found = [x for n, x in enumerate(found) if x not in found[:n]]
    if not (found := [one for one in found if all(map(one.demands.covers, demands))]):
        drivers = " and ".join(sorted({one.driver for one in required}))
        cause = f"no options of {own.driver} cover all its logins there with {drivers}"
        if own.is_fixed:
            cause = "this login's options cannot be changed"
        raise WeakerEncryption(f"{cause}. Give the logins to that server the same TLS options")
    return sorted(found, key=lambda x: (x.level, x.version, len(x.demands.checks)), reverse=True)


def may_be_cause(error: BaseException) -> bool:
    """Returns whether a login has failed in a way that the next of the `choices` may avoid."""
    text = str(error)
    is_named = isinstance(error, ssl.SSLError) or _is_about_encryption(text)
    return bool(is_named) and "password authentication failed" not in text


def server_of(host: str, port: int) -> tuple[str, int]:
    """Returns the host and the port, with one name for the local machine's TCP addresses."""
    return "localhost" if host in {"", "127.0.0.1", "::1"} else host.lower(), port


def of_aliases(
    server: tuple[str, int], logins: Iterable[tuple[tuple[str, int], LoginT]]
) -> list[LoginT]:
    """Returns the logins to a server under other names, which a rule may use. Blocks for DNS."""
    others = [(host, one) for (host, port), one in logins if port == server[1] and host[0] != "/"]
    ips = {host: _ips(host) for host in {server[0], *(host for host, _ in others)} if others}
    return [one for host, one in others if ips[host] & ips[server[0]]]


def load_roots(context: ssl.SSLContext, options: Mapping[str, Any]) -> None:
    """Makes a context trust the authorities that the options name, or else the system's."""
    file, directory, certificates = map(options.get, ROOTS)
    if file == "system" or not (file or directory or certificates):
        context.load_default_certs()
    else:
        context.load_verify_locations(file and os.fspath(file), directory, certificates)


def _ips(host: str) -> set[object]:
    try:
        return {one[4][0] for one in socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)}
    except (OSError, UnicodeError):
        return set()
