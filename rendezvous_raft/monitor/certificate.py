"""Reports when the certificate of a monitor process expires. An expired one closes no branch."""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress
from typing import TYPE_CHECKING

import structlog

from rendezvous_raft.base.settings.inputs import expand_path
from rendezvous_raft.tls.expiry import CertificateExpiry, ExpiryLog

if TYPE_CHECKING:
    from rendezvous_raft.tls.client_files import ClientTlsFiles

REVIEW_INTERVAL_S = 5.0

_log = structlog.get_logger(__name__)


class MonitorCertificates:
    """The expiry of the files in the settings `tls_cert` and `tls_ca`."""

    def __init__(self, files: ClientTlsFiles) -> None:
        self._paths = {"tls_cert": files.tls_cert, "tls_ca": files.tls_ca}
        self._known: dict[str, CertificateExpiry] = {}

    def current(self) -> list[CertificateExpiry]:
        """Reads the files. One that cannot be used keeps its last value, as in the client."""
        for setting, path in self._paths.items():
            if path:
                with suppress(ValueError):
                    self._known[setting] = CertificateExpiry(setting, _expires_at_s(setting, path))
        return list(self._known.values())

    def expires_at_s(self) -> float:
        """Returns the Unix time from which the monitor cannot connect. Needs a certificate."""
        return min(one.expires_at_s for one in self.current())

    def warnings(self) -> list[str]:
        """Returns a sentence for each certificate that expires soon."""
        return [text for one in self.current() if (text := one.warning(time.time()))]

    async def keep_logging(self) -> None:
        """Logs the certificates that expire soon, until it is cancelled."""
        if any(self._paths.values()) and not self.current():
            _log.warning("certificate_expiry_unknown", next="check the files tls_cert and tls_ca")
        log = ExpiryLog(_log)
        while self._known:
            log.review(self.current(), time.time())
            await asyncio.sleep(REVIEW_INTERVAL_S)


def _expires_at_s(setting: str, path: str) -> float:
    from rendezvous_raft.tls.certificates import read_certificates  # noqa: PLC0415 - slow to load

    ends = [one.not_after.timestamp() for one in read_certificates(expand_path(path))]
    # A chain needs all of its certificates. Of several authorities, one is enough.
    return min(ends) if setting == "tls_cert" else max(ends)
