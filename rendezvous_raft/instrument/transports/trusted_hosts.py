"""Decides which hosts get the context of an HTTP or gRPC call.

A context shows request ids and service names, and its signature lets its holder repeat it. So it
goes only to *trusted* hosts. Those are the hosts that `hosts` of a `[[propagate]]` rule names, and
with `private_hosts` also those that cannot be on the internet, such as `orders` or `10.0.1.7`.

Only the spelling of a host decides. A lookup would delay the call, and prove little: a public
service has a private address behind an egress gateway or a private link.

A cloud's metadata service is private, but it is none of the application's services. No wildcard
matches it, so `*.internal` does not cover `metadata.google.internal`.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from fnmatch import translate
from functools import lru_cache
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_network

from rendezvous_raft.instrument.rule_types.context import Propagation

_PRIVATE_NETWORKS = (
    *map(ip_network, ("127.0.0.0/8", "10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16")),
    ip_network("100.64.0.0/10"),  # Pods and overlay networks use the range of carrier-grade NAT.
    *map(ip_network, ("::1/128", "fc00::/7")),
)
_METADATA_NETWORKS = (
    ip_network("100.100.100.200/32"),  # Alibaba Cloud
    ip_network("fd00:ec2::/32"),  # AWS
    ip_network("fd20:ce::254/128"),  # Google Cloud
    ip_network("fd00:c1::a9fe:a9fe/128"),  # Oracle Cloud
    ip_network("fd00:a9fe:a9fe::1/128"),  # Akamai
    ip_network("fd00:42::42/128"),  # Scaleway
)
"""The metadata services whose addresses are not link-local."""

_is_metadata_name = re.compile(
    r"(metadata(\.google\.internal)?|instance-data(\.[a-z0-9.-]+\.internal)?)\.?"
).fullmatch
# Resolvers read a number without a dot, such as 134744072 or 0x8080808, as an IPv4 address.
_is_short_name = re.compile(r"(?!([0-9]+|0x[0-9a-f]*)$)[a-z0-9_-]+").fullmatch
_has_private_domain = re.compile(r"[a-z0-9_.-]+\.(internal|local|localhost)\.?").fullmatch


class TrustedHosts:
    """The hosts to which the `[[propagate]]` rules send the context. A host has no port."""

    def __init__(self, rules: Sequence[Propagation]) -> None:
        named = [host.lower() for rule in rules for host in rule.hosts]
        self._literal, self._named = frozenset(named), _any_of(named)
        self._with_baggage = _any_of(host for rule in rules if rule.baggage for host in rule.hosts)
        self._has_private = any(rule.reaches_private_hosts for rule in rules)

    def gets_context(self, host: str, *, through: Iterable[str] = ()) -> bool:
        """Returns whether a call to a host carries the context.

        `through` has the other hosts that may see the call, such as a proxy. They must be trusted
        too, unless a rule names the host. Behind a stranger's proxy, a private address belongs to
        the stranger's network.
        """
        if _is_metadata(host := host.lower()):
            return host in self._literal
        if self.is_named(host):
            return True
        return self._has_private and _is_private(host) and all(map(self.gets_context, through))

    def is_named(self, host: str) -> bool:
        """Returns whether `hosts` match a host, which is then known to be an own service."""
        return self._named.match(host) is not None

    def gets_baggage(self, host: str) -> bool:
        """Returns whether the context also goes into the W3C baggage of a call.

        Only named hosts get that, because other software passes baggage on to any host.
        """
        return self._with_baggage.match(host) is not None


def _any_of(patterns: Iterable[str]) -> re.Pattern[str]:
    return re.compile("|".join(map(translate, patterns)) or "(?!)", re.IGNORECASE)


@lru_cache(maxsize=256)  # Parsing is slow, and most calls go to the same few hosts.
def _is_metadata(host: str) -> bool:
    if (address := _address_of(host)) is None:
        return bool(_is_metadata_name(host))
    return address.is_link_local or any(address in one for one in _METADATA_NETWORKS)


@lru_cache(maxsize=256)
def _is_private(host: str) -> bool:
    if (address := _address_of(host)) is None:
        return bool(_is_short_name(host) or _has_private_domain(host))
    return any(address in one for one in _PRIVATE_NETWORKS)


def _address_of(host: str) -> IPv4Address | IPv6Address | None:
    try:
        address = ip_address(host)
    except ValueError:
        return None
    return getattr(address, "ipv4_mapped", None) or address
