"""Reports how a node or a gateway is protected, and when its certificates expire."""

from __future__ import annotations

import time
from collections.abc import Mapping
from dataclasses import replace
from typing import TYPE_CHECKING

from rendezvous_raft.tls.expiry import CertificateExpiry, ExpiryLog
from rendezvous_raft.tls.protection import Protection, SecurityStatus

if TYPE_CHECKING:
    from structlog.typing import FilteringBoundLogger

    from rendezvous_raft.cluster.server.access.control import Access
    from rendezvous_raft.tls.credentials import Credentials

NO_LIST = (
    "authorization is enforce, but grpc_tls_crl is not set, so the node accepts revoked"
    " certificates"
)
_AUTHORITY_SETTINGS = {"grpc": "grpc_tls_client_ca", "raft": "raft_tls_ca"}


class SecurityReports:
    """The source of what readiness, the status and the log say about security.

    Args:
        protection: the settings, without the content of the revocation list.
        credentials: the files in use, by their plane: `grpc` or `raft`.
        access: knows the revocation list, and the monitors and gateways that call.
        logger: receives the warnings about expiry.
    """

    def __init__(
        self,
        protection: Protection,
        credentials: Mapping[str, Credentials | None],
        access: Access,
        logger: FilteringBoundLogger,
    ) -> None:
        self._protection = protection
        self._credentials = {plane: one for plane, one in credentials.items() if one is not None}
        self.access = access
        self._log = ExpiryLog(logger)
        if self._credentials:
            access.after_review.append(self.log_expiry)

    @property
    def has_tls(self) -> bool:
        """Whether clients connect with TLS."""
        return "grpc" in self._credentials

    def protection(self) -> Protection:
        """Returns the settings, with the revocation list that is in force."""
        revoked = self.access.revoked
        if revoked is None:
            return self._protection
        count, digest = len(revoked.entries), revoked.digest
        return replace(self._protection, revoked_count=count, revoked_digest=digest)

    def status(self) -> SecurityStatus:
        """Returns the protection, all certificates, and the warnings about this process."""
        own, now_s = self._own(*self._credentials), time.time()
        warnings = [text for one in own if (text := one.warning(now_s))]
        revoked = self.access.revoked
        warnings += [
            f"the certificate in {plane}_tls_cert is revoked; replace it"
            for plane, one in self._credentials.items()
            if revoked is not None and revoked.revokes(one.current().chain[0])
        ]
        if self.access.enforces and revoked is None:
            warnings.append(NO_LIST)
        if not self.access.is_list_usable:
            warnings.append("the file in grpc_tls_crl cannot be used; an older list is in force")
        certificates = (*own, *self.access.caller_certificates.current())
        return SecurityStatus(self.protection(), certificates, tuple(warnings))

    def unreachable(self) -> str | None:
        """Returns why no client can complete a TLS handshake, or None."""
        if not self.has_tls:
            return None
        now_s = time.time()
        for one in self._own("grpc"):
            if now_s > one.expires_at_s:
                return f"no client can connect: {one.warning(now_s)}"
        begins_at = max(one.not_before for one in self._credentials["grpc"].current().chain)
        if now_s < begins_at.timestamp():
            return (
                "no client can connect: the certificate in grpc_tls_cert is not valid before"
                f" {begins_at.isoformat()}; check the clock"
            )
        return None

    def log_expiry(self) -> None:
        """Logs the certificates that expire soon. Each review of `Access` calls it."""
        callers = self.access.caller_certificates.current()
        self._log.review((*self._own(*self._credentials), *callers), time.time())

    def _own(self, *planes: str) -> list[CertificateExpiry]:
        found = []
        for plane in planes:
            loaded = self._credentials[plane].current()
            found += [
                CertificateExpiry(f"{plane}_tls_cert", loaded.expires_at_s),
                CertificateExpiry(_AUTHORITY_SETTINGS[plane], loaded.authorities_expire_at_s),
            ]
        return found
