"""`Access` decides whether a caller may do something, and audits and counts the refusals.

It knows no transport. The gRPC and HTTP front ends give it the certificate of the peer, which the
TLS handshake has verified, or None.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Callable, Mapping
from functools import lru_cache
from typing import TYPE_CHECKING, Literal

from rendezvous_raft.base.observability.logs import get_logger
from rendezvous_raft.cluster.server.access.callers import (
    ApplicationCertificates,
    CallerCertificates,
    Connections,
)
from rendezvous_raft.cluster.server.access.roles import Caller, Permission, roles_with
from rendezvous_raft.errors import PermissionDenied, RendezvousError, Unauthenticated
from rendezvous_raft.protocol.slices import Slicer, copy_of
from rendezvous_raft.tls.identity import identify

if TYPE_CHECKING:
    from rendezvous_raft.base.observability.metrics import SecurityMetrics
    from rendezvous_raft.cluster.server.access.audit import AuditLog
    from rendezvous_raft.cluster.server.access.quotas import Quotas
    from rendezvous_raft.tls.revocation import RevocationList, Revocations

CERTIFICATES_CACHED_MAX = 4_096
REVIEW_INTERVAL_S = 1.0
"""How often the node looks for a new revocation list, and for open calls that must end."""


class Access:
    """The access control of one node. Use it only on the event loop.

    Example:
        access.check(certificate, Permission.STATUS, action="GET /status", peer="10.0.0.7")

    Args:
        mode: the setting `authorization`.
        cluster_id: certificates for another cluster have no role. None: any cluster.
        audit: the audit log. None: calls are not recorded.
        quotas: the quotas of the identities.
        metrics: counts the refusals.
        revocations: the revoked certificates, if the settings name a list.
        compat: has the roles that the settings give to the compat ports.
    """

    def __init__(
        self,
        *,
        mode: Literal["off", "audit", "enforce"],
        cluster_id: str | None,
        audit: AuditLog | None,
        quotas: Quotas,
        metrics: SecurityMetrics,
        revocations: Revocations | None = None,
        compat: Caller | None = None,
    ) -> None:
        self.mode = mode
        self.enforces = mode == "enforce"
        self.audit = audit
        self.quotas = quotas
        self._checks_validity = mode != "off" or revocations is not None
        self.is_active = self._checks_validity or audit is not None or bool(quotas.limits)
        """False if it would allow everything and record nothing, so that nobody needs to ask."""
        self._metrics = metrics
        self._revocations = revocations
        self.revoked: RevocationList | None = revocations.current() if revocations else None
        """The list as of the last review. None: the settings name none."""
        self.caller_certificates = CallerCertificates(time.time)
        self.application_certificates = ApplicationCertificates(time.time)
        self.connections = Connections()
        self.after_review: list[Callable[[], None]] = []
        """Functions to call after each review."""
        self._open: dict[Callable[[Unauthenticated], None], Caller] = {}
        self._busy: Counter[Caller] = Counter()
        """The values of `_open`, so that a review need not visit each call."""
        self._slicer = Slicer()
        self._reviews: asyncio.Task[None] | None = None
        self._cluster_id = cluster_id
        self._compat = compat
        self._parsed = lru_cache(CERTIFICATES_CACHED_MAX)(self._identify)
        self._cached = lru_cache(CERTIFICATES_CACHED_MAX)(self._note)
        """Each review empties this cache, so a caller is noted once per review, not per call."""
        self._through = lru_cache(CERTIFICATES_CACHED_MAX)(Caller.through)

    def check(
        self, certificate: bytes | None, permission: Permission, *, action: str, peer: str = ""
    ) -> Caller:
        """Returns the caller if the call may proceed. Audits and counts a refusal.

        Args:
            certificate: of the peer, in PEM or DER. None if it showed none.
            permission: what the call needs.
            action: the call, for the audit log and the message.
            peer: the address of the caller, for the audit log.

        Raises:
            Unauthenticated: the certificate is revoked or has expired; or, with `enforce`, there is
                none.
            PermissionDenied: with `enforce`, the role lacks the permission.
        """
        caller = self.caller(certificate)
        self.check_validity(caller, action=action, peer=peer)
        if permission not in caller.permissions:
            refusal = self.deny(caller, roles_with(permission), action=action, peer=peer)
            if refusal is not None:
                raise refusal
        return caller

    def allows(self, certificate: bytes | None, permission: Permission) -> bool:
        """Returns whether `check` would pass. Neither audits nor counts."""
        caller = self.caller(certificate)
        is_permitted = not self.enforces or permission in caller.permissions
        return is_permitted and self._invalidity(caller) is None

    def caller(self, certificate: bytes | None, *, is_compat: bool = False) -> Caller:
        """Returns who has this certificate. Each certificate is parsed only once."""
        return self._cached(certificate, is_compat)

    def caller_behind(self, via: Caller, certificate: bytes, *, action: str, peer: str) -> Caller:
        """Returns the caller in whose name a gateway or a node calls.

        Raises:
            PermissionDenied: with `enforce`, `via` is neither. Otherwise it then calls as itself.
        """
        if via.identity is None or not via.identity.may_forward:
            needed = "gateway to call in the name of others"
            if refusal := self.deny(via, needed, action=action, peer=peer):
                raise refusal
            return via
        caller = self.caller(certificate or None)
        return caller if caller is _UNREADABLE else self._through(caller, via)

    def _note(self, certificate: bytes | None, is_compat: bool) -> Caller:  # noqa: FBT001
        caller = self._parsed(certificate, is_compat)
        self.application_certificates.note(caller)
        return caller

    def _identify(self, certificate: bytes | None, is_compat: bool) -> Caller:  # noqa: FBT001
        try:
            identity = identify(certificate, self._cluster_id) if certificate else None
        except ValueError:
            # TLS has accepted what we cannot read, so we cannot tell whether it is revoked.
            return _UNREADABLE
        compat = self._compat
        if is_compat and compat and (identity is None or identity.problem.endswith("no role")):
            return Caller.with_roles(identity, compat.roles, compat.services, compat.regions)
        return Caller.of(identity)

    # Refusals

    def deny(
        self,
        caller: Caller,
        needed: str,
        *,
        action: str,
        peer: str = "",
        targets: Callable[[], Mapping[str, str]] = dict,
    ) -> RendezvousError | None:
        """Records a call that needs another role. Returns its error, or None if it may proceed."""
        if self.mode == "off":
            return None
        reason = f"needs the role {needed}, but {caller.description}"
        if self.enforces:
            kind = PermissionDenied if caller.identity or caller.roles else Unauthenticated
            error = kind(
                f"{action:.80} {reason}; nothing was changed", details={"needed_role": needed}
            )
            self.refused(caller, error, "role", action=action, peer=peer, targets=targets)
            return error
        self._metrics.access_denied("would_refuse", "role")
        if self.audit is not None:
            self.audit.record(
                caller,
                action,
                "would_refuse",
                outcome="served",
                peer=peer,
                reason=reason,
                targets=targets,
            )
        return None

    def refused(
        self,
        caller: Caller,
        error: RendezvousError,
        cause: str,
        *,
        action: str,
        peer: str = "",
        targets: Callable[[], Mapping[str, str]] = dict,
    ) -> None:
        """Counts and audits a call that ends with this error. `cause` is a label of the metric."""
        self._metrics.access_denied("refused", cause)
        if self.audit is not None:
            self.audit.record(
                caller,
                action,
                "refused",
                outcome=error.code,
                peer=peer,
                reason=error.message,
                targets=targets,
            )

    # Revocation and expiry

    @property
    def is_list_usable(self) -> bool:
        """False while the file with the revocation list has changed and cannot be used."""
        return self._revocations is None or self._revocations.is_usable

    def is_revoked(self, caller: Caller) -> bool:
        """Returns whether the list in force has the certificate of a caller."""
        identity, revoked = caller.identity, self.revoked
        return identity is not None and revoked is not None and revoked.revokes(identity)

    def check_validity(self, caller: Caller, *, action: str, peer: str = "") -> None:
        """Raises `Unauthenticated` if the certificate is revoked or has expired, and audits it."""
        error = self._invalidity(caller)
        if error is not None:
            self.refused(caller, error, error.details["cause"], action=action, peer=peer)
            raise error

    def _invalidity(self, caller: Caller) -> Unauthenticated | None:
        identity, revoked = caller.identity, self.revoked
        if caller.via is not None and (error := self._invalidity(caller.via)):
            return error
        if caller is _UNREADABLE and revoked is not None:
            cause = "unreadable"
        elif identity is None or not self._checks_validity:
            return None
        elif revoked is not None and revoked.revokes(identity):
            cause = "revoked"
        elif time.time() > caller.expires_at_s:
            cause = "expired"
        else:
            return None
        serial = f" with the serial number {identity.serial}" if identity else ""
        return Unauthenticated(
            f"the certificate of {caller.name:.80}{serial} is {cause}; connect with a new one",
            details={"cause": cause},
        )

    def watch(self, caller: Caller, end: Callable[[Unauthenticated], None]) -> None:
        """Calls `end` once if the certificate is revoked or expires before `unwatch`."""
        self._open[end] = caller
        self._busy[caller] += 1

    def unwatch(self, end: Callable[[Unauthenticated], None]) -> None:
        """Forgets a call that has ended."""
        if (caller := self._open.pop(end, None)) is not None:
            self._busy[caller] -= 1
            if not self._busy[caller]:
                del self._busy[caller]

    def _end_if_invalid(self, end: Callable[[Unauthenticated], None]) -> None:
        if end in self._open and (error := self._invalidity(self._open[end])):
            self.unwatch(end)
            end(error)

    def start(self) -> None:
        """Starts to reload the revocation list, and to end the calls of invalid certificates."""
        if self.is_active or self.after_review:
            self._reviews = asyncio.create_task(self._keep_reviewing())

    async def close(self) -> None:
        """Stops, and writes the rest of the audit log."""
        if self._reviews is not None:
            self._reviews.cancel()
            await asyncio.gather(self._reviews, return_exceptions=True)
        if self.audit is not None:
            self.audit.end_interval()
            await asyncio.to_thread(self.audit.close)

    async def _keep_reviewing(self) -> None:
        while True:
            await asyncio.sleep(REVIEW_INTERVAL_S)
            try:
                await self.review()
            except Exception:  # noqa: BLE001 - without this task, no revocation would take effect
                get_logger().exception("access_review_failed")

    async def review(self) -> None:
        """Reloads the revocation list, and ends the calls and connections that it forbids."""
        if self._revocations is not None:
            newest = await asyncio.to_thread(self._revocations.current)
            before, self.revoked = self.revoked, newest
            if before is not None and newest is not before and newest.entries - before.entries:
                self.connections.suspect_unknown()
        busy = {caller.via or caller for caller in self._busy}
        if invalid := {caller for caller in self._busy if self._invalidity(caller)}:
            ends = [end for end, caller in self._open.items() if caller in invalid]
            self._slicer.run(map(self._end_if_invalid, copy_of(ends)))
        self.quotas.forget_idle()
        self._cached.cache_clear()
        self._metrics.set_client_expiries(self.application_certificates.expiries())
        if self.audit is not None:
            self.audit.tick()
        for function in self.after_review:
            function()
        if self.revoked is not None and (
            count := await self.connections.review(self.is_revoked, busy)
        ):
            get_logger().info("connections_ended", count=count, reason="revocation")


_UNREADABLE = Caller.of(None)
