"""TLS of a node: loads certificates and keys, and logs when they change, expire or fail to load.

A node has two sets of files. The settings `grpc_tls_*` protect connections with clients, the
settings `raft_tls_*` those between the members of the cluster. `create_access` builds what decides
on the calls of the clients that TLS has let in.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING

from rendezvous_raft.cluster.server.access.audit import AuditFile, AuditLog
from rendezvous_raft.cluster.server.access.control import Access
from rendezvous_raft.cluster.server.access.quotas import Quota, Quotas
from rendezvous_raft.cluster.server.access.roles import Caller
from rendezvous_raft.tls.certificates import Certificate, CertificateError, member_named
from rendezvous_raft.tls.client_files import ClientTlsFiles
from rendezvous_raft.tls.credentials import CredentialFiles, CredentialObserver, Credentials
from rendezvous_raft.tls.identity import ClientRole, identity_of
from rendezvous_raft.tls.protection import ANY_ROLE, Protection

if TYPE_CHECKING:
    from structlog.typing import FilteringBoundLogger

    from rendezvous_raft.base.observability.metrics import SecurityMetrics
    from rendezvous_raft.base.settings.node import NodeConfig
    from rendezvous_raft.cluster.server.gateway.settings import GatewayConfig
    from rendezvous_raft.tls.revocation import Revocations


class CredentialReports:
    """Logs changes of one set of files, `grpc` or `raft`."""

    def __init__(self, plane: str, logger: FilteringBoundLogger) -> None:
        self._plane = plane
        self._logger = logger

    def credentials_loaded(self, expires_at_s: float) -> None:
        """See `CredentialObserver`."""
        expires_at = datetime.fromtimestamp(expires_at_s, UTC).isoformat()
        self._logger.info("certificate_loaded", plane=self._plane, expires_at=expires_at)
        if expires_at_s < time.time():
            self._logger.error("certificate_expired", plane=self._plane, expires_at=expires_at)

    def credentials_unusable(self, reason: str) -> None:
        """See `CredentialObserver`."""
        self._logger.error(
            "certificate_unusable",
            plane=self._plane,
            reason=reason,
            consequence="the node keeps using the certificate that it loaded before",
        )


class RevocationReports:
    """Logs changes of the revocation list."""

    def __init__(self, logger: FilteringBoundLogger) -> None:
        self._logger = logger

    def revocations_loaded(self, count: int) -> None:
        """See `RevocationObserver`."""
        self._logger.info("revocations_loaded", count=count)

    def revocations_unusable(self, reason: str) -> None:
        """See `RevocationObserver`."""
        self._logger.error(
            "revocations_unusable",
            reason=reason,
            consequence="the node keeps using the last list that it could load",
        )


class LinkReports:
    """Counts and logs refused connections between members."""

    def __init__(self, metrics: SecurityMetrics, logger: FilteringBoundLogger) -> None:
        self._metrics = metrics
        self._logger = logger

    def peer_refused(self, peer: str, reason: str) -> None:
        """See `LinkObserver`."""
        self._metrics.connection_refused()
        self._logger.warning("peer_refused", peer=peer, reason=reason)


def create_access(
    config: NodeConfig, metrics: SecurityMetrics, logger: FilteringBoundLogger
) -> Access:
    """Returns the access control for all ports of clients.

    Raises:
        OSError: the revocation list or the audit log cannot be used.
    """
    compat = Caller.with_roles(
        None,
        [ClientRole(role) for role in dict.fromkeys(config.compat_roles)],
        config.compat_services,
        config.compat_regions,
    )
    return Access(
        mode=config.authorization or "off",
        cluster_id=config.cluster_id,
        revocations=_revocations(config, metrics, logger, config.raft_tls_ca),
        audit=_audit_log(config, metrics, logger),
        quotas=Quotas({quota: getattr(config, quota.value) for quota in Quota}),
        metrics=metrics,
        compat=compat if compat.roles else None,
    )


def create_gateway_access(
    config: GatewayConfig, metrics: SecurityMetrics, logger: FilteringBoundLogger
) -> Access:
    """Returns what refuses revoked certificates at a gateway. The nodes check the roles.

    Raises:
        OSError: the revocation list cannot be used.
    """
    return Access(
        mode="off",
        cluster_id=None,
        revocations=_revocations(config, metrics, logger),
        audit=None,
        quotas=Quotas({}),
        metrics=metrics,
    )


def protection_of(config: NodeConfig) -> Protection:
    """Returns the settings that the members and shards of a cluster compare."""
    compat_roles: tuple[str, ...] = ()
    if config.has_tls and config.insecure_compat and config.compat_binds:
        enforces = config.authorization == "enforce"
        compat_roles = tuple(sorted(set(config.compat_roles))) if enforces else (ANY_ROLE,)
    return Protection(
        cluster_id=config.cluster_id,
        grpc_tls=config.has_tls,
        raft_tls=config.has_raft_tls,
        http_tls=config.http_tls,
        authorization=config.authorization or "off",
        has_revocation_list=config.grpc_tls_crl is not None,
        plain_compat_roles=compat_roles,
    )


def _revocations(
    config: NodeConfig | GatewayConfig,
    metrics: SecurityMetrics,
    logger: FilteringBoundLogger,
    member_authorities: Path | None = None,
) -> Revocations | None:
    if config.grpc_tls_crl is None:
        return None
    from rendezvous_raft.tls.revocation import Revocations  # noqa: PLC0415 - an optional extra

    authorities = filter(None, (config.grpc_tls_client_ca, member_authorities))
    try:
        found = Revocations(config.grpc_tls_crl, *authorities, observer=RevocationReports(logger))
    except CertificateError as error:
        raise OSError(f"grpc_tls_crl: {error}") from error
    metrics.watch_revocations(lambda: found.is_usable)
    return found


def _audit_log(
    config: NodeConfig, metrics: SecurityMetrics, logger: FilteringBoundLogger
) -> AuditLog | None:
    def failed(reason: str) -> None:
        metrics.audit_line_dropped()
        logger.error("audit_log_unwritable", reason=reason)

    if config.audit_log is not None:
        file = AuditFile(config.audit_log, bytes_max=config.audit_log_bytes_max, failed=failed)
    elif config.authorization in {"audit", "enforce"}:
        file = None
    else:
        return None
    return AuditLog(node=config.name, file=file, logger=logger, dropped=metrics.audit_line_dropped)


def client_credentials(
    config: NodeConfig | GatewayConfig,
    metrics: SecurityMetrics,
    logger: FilteringBoundLogger,
    check: Callable[[Certificate], None] = lambda _certificate: None,
) -> Credentials | None:
    """Returns the credentials for connections with clients, or None for plain text.

    Raises:
        OSError: a file cannot be used.
    """
    paths = {
        "grpc_tls_cert": config.grpc_tls_cert,
        "grpc_tls_key": config.grpc_tls_key,
        "grpc_tls_client_ca": config.grpc_tls_client_ca,
    }
    found = _open(paths, CredentialReports("grpc", logger), check)
    if found is not None:
        metrics.watch_expiry("grpc", found.expires_at_s)
    return found


def tls_files(config: NodeConfig | GatewayConfig) -> ClientTlsFiles | None:
    """Returns the files with which a gateway or a node calls nodes. None: plain text."""
    paths = (config.grpc_tls_client_ca, config.grpc_tls_cert, config.grpc_tls_key)
    return ClientTlsFiles(*map(str, paths)) if all(paths) else None


def check_gateway(certificate: Certificate) -> None:
    """Raises `ValueError` for any role but `gateway`, which is all that a gateway may have."""
    if identity_of(certificate, None).role is not ClientRole.GATEWAY:
        raise ValueError(
            "the certificate lacks the role gateway; create one with `rendezvous cert create"
            " --client NAME --role gateway --host HOST`"
        )


def member_credentials(
    config: NodeConfig, metrics: SecurityMetrics, logger: FilteringBoundLogger
) -> Credentials | None:
    """Returns the credentials for connections with other members, or None for plain text.

    Raises:
        OSError: a file cannot be used, or the certificate belongs to another member.
    """
    paths = {
        "raft_tls_cert": config.raft_tls_cert,
        "raft_tls_key": config.raft_tls_key,
        "raft_tls_ca": config.raft_tls_ca,
    }

    def check(certificate: Certificate) -> None:
        name = member_named(certificate.identities, config.cluster_id)
        if name != config.name:
            raise ValueError(
                f"the certificate is for node {name!r}, but this node is {config.name!r}"
            )

    found = _open(paths, CredentialReports("raft", logger), check)
    if found is not None:
        metrics.watch_expiry("raft", found.expires_at_s)
    return found


def _open(
    paths: dict[str, Path | None],
    observer: CredentialObserver,
    check: Callable[[Certificate], None],
) -> Credentials | None:
    given = [path for path in paths.values() if path is not None]
    if len(given) < len(paths):  # the settings were validated: either all three are given or none
        return None
    try:
        return Credentials(CredentialFiles(*given), observer=observer, check=check)
    except CertificateError as error:
        # The message begins with the path of the file at fault: name the setting with that path.
        starts = {field: (f"{path}: ", f"{path} with ") for field, path in paths.items()}
        about = (field for field, start in starts.items() if str(error).startswith(start))
        field = next(about, next(iter(paths)))
        raise OSError(f"{field}: {error}") from error
