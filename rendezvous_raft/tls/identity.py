"""Reads the name and the role of a client from its certificate.

A client's certificate has two URIs among its alternative names:

    rendezvous://CLUSTER_ID/client/NAME
    rendezvous-role://CLUSTER_ID/ROLE

The role of a monitor also lists its services and regions, percent-encoded as UTF-8:

    rendezvous-role://shop/monitor?service=posts&region=eu&region=us

Any authority can issue URIs. The role has its own scheme, because a certificate must have exactly
one `rendezvous://` URI (`certificates.py`). A certificate that leaves any doubt gets no role.

Needs `cryptography` (the extra `tls`), but only to call `identify`.
"""

from __future__ import annotations

import enum
import re
from collections.abc import Collection
from dataclasses import dataclass
from datetime import datetime
from typing import TYPE_CHECKING
from urllib.parse import quote, unquote

from rendezvous_raft.protocol.limits import NAME_BYTES_MAX

if TYPE_CHECKING:
    from rendezvous_raft.tls.certificates import Certificate

ROLE_SCHEME = "rendezvous-role://"
_IDENTITY = re.compile(r"rendezvous://([^/]+)/(member|client)/([A-Za-z0-9][A-Za-z0-9_.-]{0,63})")
_SCOPE = re.compile(r"(service|region)=((?:[A-Za-z0-9_.~-]|%[0-9A-Fa-f]{2})+)")


class ClientRole(enum.StrEnum):
    """What the owner of a certificate may do."""

    CLIENT = "client"
    MONITOR = "monitor"
    OPERATOR = "operator"
    VIEWER = "viewer"
    GATEWAY = "gateway"


@dataclass(frozen=True, slots=True)
class ClientIdentity:
    """The owner of a certificate, as one cluster sees it."""

    name: str
    """The name of a client of this cluster. For any other owner, its URIs or else its subject:
    text that the authority chose, which may contain any character."""
    role: ClientRole | None
    services: frozenset[str]
    """The services of a monitor. Empty for all other roles."""
    regions: frozenset[str]
    """The regions of a monitor. Empty for all other roles."""
    serial: str
    """In hexadecimal."""
    not_after: datetime
    issuer: str = ""
    """Name of the authority. A serial number is unique only for one authority."""
    problem: str = ""
    """Why the certificate has no role. Empty if it has one."""
    may_forward: bool = False
    """Whether the owner is a gateway or a member, which pass on the calls of others."""


def identify(pem_or_der: bytes, cluster_id: str | None) -> ClientIdentity:
    """Returns the owner of a certificate. Of a PEM chain, it reads the first certificate.

    It checks neither signature nor expiry: the TLS handshake does.

    Raises:
        CertificateError: The bytes are not a certificate.
    """
    from rendezvous_raft.tls.certificates import parse_leaf  # noqa: PLC0415 - an optional extra

    return identity_of(parse_leaf(pem_or_der), cluster_id)


def identity_of(certificate: Certificate, cluster_id: str | None) -> ClientIdentity:
    """Returns the owner of a certificate. `cluster_id` None means the cluster that it names."""
    owners = _with_scheme(certificate.identities, "rendezvous://")
    name = ", ".join(owners or certificate.identities) or certificate.subject
    role: ClientRole | None = None
    services = regions = frozenset[str]()
    problem = ""
    owner = _IDENTITY.fullmatch(name) if len(owners) == 1 else None
    is_member = owner is not None and owner.group(1, 2) == (cluster_id, "member")
    try:
        cluster_id, name = _client_named(owners, cluster_id)
        role, services, regions = _role_in(certificate.identities, cluster_id)
    except ValueError as error:
        problem = str(error)
    return ClientIdentity(
        name=name,
        role=role,
        services=services,
        regions=regions,
        serial=certificate.serial,
        not_after=certificate.not_after,
        issuer=certificate.issuer,
        problem=problem,
        may_forward=is_member or role is ClientRole.GATEWAY,
    )


def role_uri(
    cluster_id: str, role: ClientRole, services: Collection[str] = (), regions: Collection[str] = ()
) -> str:
    """Returns the URI that gives a client its role.

    Raises:
        ValueError: The services and regions do not suit the role.
    """
    check_scope(role, services, regions)
    scope = [
        f"{key}={quote(name, safe='')}"
        for key, names in (("service", services), ("region", regions))
        for name in sorted(set(names))
    ]
    return f"{ROLE_SCHEME}{cluster_id}/{role}{'?' if scope else ''}{'&'.join(scope)}"


def check_scope(
    role: ClientRole | None, services: Collection[str], regions: Collection[str]
) -> None:
    """Raises `ValueError` unless a monitor has services and regions, and any other role none."""
    if role != ClientRole.MONITOR and (services or regions):
        raise ValueError("only the role monitor has services and regions")
    if role == ClientRole.MONITOR and not (services and regions):
        raise ValueError("the role monitor needs at least one service and one region")
    for name in (*services, *regions):
        encoded = name.encode(errors="replace")
        if not 1 <= len(encoded) <= NAME_BYTES_MAX or encoded.decode() != name:
            raise ValueError(
                f"a service or region must have 1 to {NAME_BYTES_MAX} bytes of UTF-8,"
                f" not {name!r:.100}"
            )


def _with_scheme(uris: Collection[str], scheme: str) -> list[str]:
    # A scheme in capitals is not valid here, but it counts, so that it cannot hide a second URI.
    return [uri for uri in uris if uri.lower().startswith(scheme)]


def _client_named(owners: list[str], cluster_id: str | None) -> tuple[str, str]:
    """Returns the cluster and the name of a client. Raises `ValueError` for any other owner."""
    match = _IDENTITY.fullmatch(owners[0]) if len(owners) == 1 else None
    if match is None:
        expected = f"rendezvous://{cluster_id or 'CLUSTER_ID'}/client/NAME"
        raise ValueError(f"the certificate must have exactly one URI of the form {expected}")
    cluster, kind, name = match.groups()
    if cluster_id not in {None, cluster}:
        raise ValueError(f"the certificate is for the cluster {cluster!r}, not {cluster_id!r}")
    if kind != "client":
        raise ValueError("the certificate belongs to a member, not to a client")
    return cluster, name


def _role_in(
    uris: Collection[str], cluster_id: str
) -> tuple[ClientRole, frozenset[str], frozenset[str]]:
    """Returns the role, its services and its regions. Raises `ValueError` if there is no role."""
    found = _with_scheme(uris, ROLE_SCHEME)
    if len(found) != 1:
        raise ValueError(f"the certificate names {'several roles' if found else 'no role'}")
    path, has_query, query = found[0].partition("?")
    role = next((one for one in ClientRole if path == f"{ROLE_SCHEME}{cluster_id}/{one}"), None)
    if role is None:
        expected = f"{ROLE_SCHEME}{cluster_id}/{'|'.join(ClientRole)}"
        raise ValueError(f"the role must be {expected}, not {path!r:.200}")
    scope: dict[str, set[str]] = {"service": set(), "region": set()}
    for part in query.split("&") if has_query else ():
        match = _SCOPE.fullmatch(part)
        if match is None:
            raise ValueError(f"{part!r:.100} is not service=NAME or region=NAME, percent-encoded")
        scope[match[1]].add(unquote(match[2], errors="surrogateescape"))
    check_scope(role, scope["service"], scope["region"])
    return role, frozenset(scope["service"]), frozenset(scope["region"])
