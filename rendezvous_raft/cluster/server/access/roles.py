"""The permissions of each role, and the caller who has them."""

from __future__ import annotations

import enum
import math
from collections.abc import Collection
from dataclasses import dataclass, replace

from rendezvous_raft.tls.identity import ClientIdentity, ClientRole

ANONYMOUS = "(anonymous)"
"""The name of a caller without a certificate. No client can have it."""
SIGNATURE_CHARS_MAX = 128
"""Longer than the name of any client. Only a certificate without a role has a longer name."""


class Permission(enum.StrEnum):
    """Something that a role may do. The values are labels of a metric."""

    CONNECT = "connect"
    """Ask for health, reflection and the announced names, and open an `Execute` stream."""
    REGISTER = "register"
    CLOSE = "close"
    """Send closes. `closes.py` decides on each of them."""
    WAIT = "wait"
    READ = "read"
    """Check, describe or watch a request whose id the caller knows."""
    BROWSE = "browse"
    """List requests, and observe the branches of any service."""
    SUBSCRIBE = "subscribe"
    """Subscribe as a monitor of any service."""
    STATUS = "status"
    """See the members, the state of the cluster and the settings."""
    ADMINISTER = "administer"
    """Change the cluster, or take a backup."""


_CLIENT, _MONITOR = ClientRole.CLIENT, ClientRole.MONITOR
_OPERATOR, _VIEWER = ClientRole.OPERATOR, ClientRole.VIEWER
ROLES_WITH: dict[Permission, tuple[ClientRole, ...]] = {
    Permission.CONNECT: (_CLIENT, _MONITOR, _VIEWER, _OPERATOR, ClientRole.GATEWAY),
    Permission.REGISTER: (_CLIENT, _OPERATOR),
    Permission.CLOSE: (_CLIENT, _MONITOR, _OPERATOR),
    Permission.WAIT: (_CLIENT, _OPERATOR),
    Permission.READ: (_CLIENT, _VIEWER, _OPERATOR),
    Permission.BROWSE: (_VIEWER, _OPERATOR),
    Permission.SUBSCRIBE: (_OPERATOR,),
    Permission.STATUS: (_VIEWER, _OPERATOR),
    Permission.ADMINISTER: (_OPERATOR,),
}
"""`rules.py` also lets a monitor make some calls for its own services and regions."""


@dataclass(frozen=True, slots=True, eq=False)
class Caller:
    """The owner of a certificate, or everybody without one, on one kind of port."""

    identity: ClientIdentity | None
    name: str
    roles: tuple[ClientRole, ...]
    """A certificate has at most one. The settings may give a compat port several."""
    services: frozenset[str]
    regions: frozenset[str]
    permissions: frozenset[Permission]
    expires_at_s: float
    """Unix time."""
    description: str
    """Who the caller is and which role it has, for the message of a refusal."""
    via: Caller | None = None
    """The gateway or node that has passed the call on."""

    @classmethod
    def of(cls, identity: ClientIdentity | None) -> Caller:
        """Returns the caller who has the role of this certificate, if it has any."""
        if identity is None or identity.role is None:
            return cls.with_roles(identity, (), (), ())
        return cls.with_roles(identity, (identity.role,), identity.services, identity.regions)

    @classmethod
    def with_roles(
        cls,
        identity: ClientIdentity | None,
        roles: Collection[ClientRole],
        services: Collection[str],
        regions: Collection[str],
    ) -> Caller:
        """Returns a caller with these roles. The services and regions are those of a monitor."""
        return cls(
            identity=identity,
            name=identity.name if identity else ANONYMOUS,
            roles=tuple(roles),
            services=frozenset(services),
            regions=frozenset(regions),
            permissions=frozenset(p for p, some in ROLES_WITH.items() if set(some) & set(roles)),
            expires_at_s=identity.not_after.timestamp() if identity else math.inf,
            description=_describe(identity, roles, services, regions),
        )

    def through(self, via: Caller) -> Caller:
        """Returns this caller behind a gateway or a node. Nobody administers a cluster that way."""
        return replace(
            self,
            permissions=self.permissions - {Permission.ADMINISTER},
            description=f"{self.description}, and calls through {via.name:.80}",
            via=via,
        )

    @property
    def signature(self) -> str:
        """The name under which the cluster stores what this caller did. A renewal keeps it."""
        return self.name[:SIGNATURE_CHARS_MAX]

    def monitors(self, service: str, region: str) -> bool:
        """Returns whether the caller is a monitor of this service in this region."""
        return service in self.services and region in self.regions


def _describe(
    identity: ClientIdentity | None,
    roles: Collection[ClientRole],
    services: Collection[str],
    regions: Collection[str],
) -> str:
    name = f"{identity.name:.80}" if identity else "a caller without a certificate"
    if not roles:
        return f"{name} has no role" + (f" ({identity.problem:.120})" if identity else "")
    text = f"{name} has the role {' and '.join(roles)}"
    if services:
        text += f" for {', '.join(sorted(services)):.80} in {', '.join(sorted(regions)):.60}"
    return text


def roles_with(permission: Permission) -> str:
    """Returns the roles that have a permission, such as `viewer or operator`."""
    return " or ".join(ROLES_WITH[permission])
