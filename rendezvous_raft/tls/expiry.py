"""Says when a certificate expires, and warns in time. Nodes, gateways and monitors share it.

This module does without `cryptography`, so that the SDK and the command line need no extra.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from structlog.typing import FilteringBoundLogger

WARNING_S = 14 * 86_400
"""How long before its expiry a certificate causes a warning. The alert has the same period."""
REPEAT_S = 3_600
"""How often the log repeats the warning about one certificate."""
CALLER_KINDS = ("monitor", "gateway")
"""The kinds of certificates that a node knows only from the calls of their owners."""


@dataclass(frozen=True, slots=True)
class CertificateExpiry:
    """The end of one certificate that the cluster depends on."""

    kind: str
    """The setting that names the file, such as `grpc_tls_cert`, or one of `CALLER_KINDS`."""
    expires_at_s: float
    """Unix time."""
    name: str = ""
    """The name of a monitor or gateway."""
    host: str = ""
    """The address from which it calls."""

    @property
    def expires_at(self) -> str:
        """The time in ISO 8601."""
        return datetime.fromtimestamp(self.expires_at_s, UTC).isoformat(timespec="seconds")

    def warning(self, now_s: float) -> str:
        """Returns a sentence about the expiry, or `""` while it is more than `WARNING_S` away."""
        left_s = self.expires_at_s - now_s
        if left_s >= WARNING_S:
            return ""
        subject = f"the certificate in {self.kind}"
        if self.kind in CALLER_KINDS:
            subject = f"the certificate of the {self.kind} {self.name} at {self.host}"
        if left_s < 0:
            return f"{subject} expired at {self.expires_at}; renew it"
        return f"{subject} expires in {_period(left_s)}, at {self.expires_at}; renew it"


class ExpiryLog:
    """Logs each certificate that expires soon: at once, every `REPEAT_S`, and when it expires."""

    def __init__(self, logger: FilteringBoundLogger) -> None:
        self._logger = logger
        self._logged_s: dict[CertificateExpiry, float] = {}

    def review(self, certificates: Iterable[CertificateExpiry], now_s: float) -> None:
        """Writes the lines that are due. Call it regularly with all certificates in use."""
        before, self._logged_s = self._logged_s, {}
        for one in certificates:
            if not (reason := one.warning(now_s)):
                continue
            last_s = before.get(one)
            if last_s is None or now_s - last_s >= REPEAT_S or last_s <= one.expires_at_s < now_s:
                last_s = now_s
                fields = {"kind": one.kind, "expires_at": one.expires_at, "reason": reason}
                if now_s > one.expires_at_s:
                    self._logger.error("certificate_expired", **fields)
                else:
                    self._logger.warning("certificate_expiring", **fields)
            self._logged_s[one] = last_s


def _period(seconds: float) -> str:
    for unit, length_s in (("days", 86_400), ("hours", 3_600), ("minutes", 60)):
        if seconds >= 2 * length_s:
            return f"{int(seconds // length_s)} {unit}"
    return f"{int(seconds)} s"
