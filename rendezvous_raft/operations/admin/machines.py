"""What a machine needs to run a node or a monitor: settings, certificates, a unit and a script.

`rendezvous cluster create` and `scripts/ec2` both build on this module, so their machines have the
same layout and the same protection.
"""

from __future__ import annotations

import ipaddress
import shlex
from collections.abc import Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from importlib import resources
from typing import TYPE_CHECKING

from rendezvous_raft.tls.authority import Authority, CertificateSpec
from rendezvous_raft.tls.certificates import read_certificates
from rendezvous_raft.tls.identity import ClientRole, identity_of

if TYPE_CHECKING:
    from rendezvous_raft.base.settings.node import MemberSettings
    from rendezvous_raft.monitor.settings import WatchConfig

TLS = "/etc/rendezvous/tls"
UNITS = ("rendezvous", "rendezvous-gateway", "rendezvous-monitor")
CERTIFICATE_LIFETIME = timedelta(days=825)
RENEWAL = timedelta(days=90)
"""How long before its end a certificate is replaced."""


def member_settings(
    name: str,
    members: Sequence[MemberSettings],
    *,
    cluster_id: str,
    identity: str,
    authorization: str | None,
) -> dict[str, object]:
    """Returns the settings of a member with TLS on its gRPC and Raft ports.

    Args:
        name: The name of the member.
        members: All members of its shard.
        cluster_id: The name of the cluster.
        identity: The name of its certificate in `TLS`, without `.pem`.
        authorization: The setting of that name. None: neither roles nor a revocation list.
    """
    certificate, key = f"{TLS}/{identity}.pem", f"{TLS}/{identity}-key.pem"
    roles = {"grpc_tls_crl": f"{TLS}/ca.crl", "authorization": authorization}
    return {
        "name": name,
        "cluster_id": cluster_id,
        "data_dir": "/var/lib/rendezvous",
        "raft_tls_cert": certificate,
        "raft_tls_key": key,
        "raft_tls_ca": f"{TLS}/ca.pem",
        "grpc_tls_cert": certificate,
        "grpc_tls_key": key,
        "grpc_tls_client_ca": f"{TLS}/ca.pem",
        **(roles if authorization else {}),
        "members": [member.model_dump(exclude_defaults=True) for member in members],
    }


def monitor_settings(
    endpoints: Sequence[str], *, http_address: str, identity: str
) -> dict[str, object]:
    """Returns the settings of a monitor, apart from its watches."""
    return {
        "endpoints": list(endpoints),
        "http_address": http_address,
        "tls_ca": f"{TLS}/ca.pem",
        "tls_cert": f"{TLS}/{identity}.pem",
        "tls_key": f"{TLS}/{identity}-key.pem",
    }


def monitor_certificate(
    name: str, watches: Sequence[WatchConfig], hosts: tuple[str, ...] = ()
) -> CertificateSpec:
    """Describes a certificate with which a monitor may close only what it watches."""
    services = tuple(dict.fromkeys(watch.service for watch in watches))
    regions = tuple(dict.fromkeys(watch.region for watch in watches))
    return CertificateSpec("client", name, hosts, ClientRole.MONITOR, services, regions)


def is_outdated(authority: Authority, spec: CertificateSpec) -> bool:
    """Returns whether a certificate is missing, ends soon, or has another role or other hosts."""
    file = authority.directory / f"{spec.name}.pem"
    if not file.exists():
        return True
    certificate = read_certificates(file)[0]
    owner = identity_of(certificate, None)
    wanted = (spec.role, frozenset(spec.services), frozenset(spec.regions))
    return (
        # Near the end of the authority, another certificate would not last longer.
        certificate.not_after < min(datetime.now(UTC) + RENEWAL, authority.expires_at)
        or (spec.role is not None and (owner.role, owner.services, owner.regions) != wanted)
        or not set(map(_spelled, spec.hosts)) <= set(map(_spelled, certificate.hosts))
    )


def _spelled(host: str) -> str:
    with suppress(ValueError):
        return str(ipaddress.ip_address(host))
    return host.lower()


PYTHON_CHOICE = {
    "pythons": "python3.14 python3.13 python3.12 python3.11 python3",
    "python_check": "import sys; v = sys.version_info;"
    " sys.exit(v < (3, 11) or (3, 14) <= v < (3, 14, 5))",
}
"""The values with which an installation script chooses its interpreter.

`pythons` lists the interpreters, the best first. `python_check` is a program that fails on an
unsuitable one: 3.14.0 to 3.14.4 pause a node for garbage collection long enough to cause an
election.
"""


def packaged(name: str) -> str:
    """Returns a unit or a script from the directory `files` of this package."""
    return (resources.files("rendezvous_raft.operations.admin") / "files" / name).read_text(
        encoding="utf-8"
    )


def shell_script(parts: Sequence[str], values: Mapping[str, str]) -> str:
    """Joins the parts of a script, and replaces its line `VALUES` by assignments."""
    lines = "\n".join(f"{name}={shlex.quote(value)}" for name, value in values.items())
    return "\n".join(parts).replace("\nVALUES\n", f"\n{lines}\n", 1)
