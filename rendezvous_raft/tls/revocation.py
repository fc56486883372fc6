"""Loads the list of revoked certificates, and reloads it when the file changes.

The file holds standard certificate revocation lists (CRLs, RFC 5280): one in DER, or any number in
PEM. Each must be signed by one of the authorities that sign for clients or members. While a changed
file cannot be used, the last good list stays in force. So does a list whose `nextUpdate` has
passed: a late list must neither lock every client out nor let a revoked one in.

Needs `cryptography` (the extra `tls`).
"""

from __future__ import annotations

import hashlib
import re
import threading
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Protocol

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm

from rendezvous_raft.base.settings.inputs import Fingerprint, fingerprint
from rendezvous_raft.tls.certificates import UNREADABLE, Certificate, CertificateError
from rendezvous_raft.tls.identity import ClientIdentity

LIST_BYTES_MAX = 4 * 1024 * 1024
"""Largest file that is read. It holds about 70,000 certificates."""
_BEGIN = b"-----BEGIN X509 CRL-----"
_PEM = re.compile(_BEGIN + rb"[^-]*-----END X509 CRL-----")


@dataclass(frozen=True)
class RevocationList:
    """The certificates that were revoked at one moment."""

    entries: frozenset[tuple[str, str]] = frozenset()
    """The name of the authority and the serial number, as `ClientIdentity` spells them."""

    def revokes(self, identity: ClientIdentity | Certificate) -> bool:
        """Returns whether this certificate is revoked."""
        return (identity.issuer, identity.serial) in self.entries

    @cached_property
    def digest(self) -> str:
        """A short text by which operators see whether two nodes have the same entries."""
        return hashlib.sha256(ascii(sorted(self.entries)).encode()).hexdigest()[:8]


class RevocationObserver(Protocol):
    """Receives a notification each time the files have changed. Must not raise."""

    def revocations_loaded(self, count: int) -> None:
        """The file is in force. It revokes `count` certificates."""
        ...

    def revocations_unusable(self, reason: str) -> None:
        """The changed file cannot be used. The last good list stays in force."""
        ...


class Revocations:
    """The list in force. Thread-safe. Reading a changed file blocks for milliseconds.

    Args:
        file: The revocation lists.
        authorities: Files with PEM certificates of the authorities that may sign them.
        observer: Receives a notification each time one of the files has changed.

    Raises:
        CertificateError: The files cannot be used. Only the constructor raises this; later changes
            are reported to the observer.
    """

    def __init__(self, file: Path, *authorities: Path, observer: RevocationObserver) -> None:
        self._files = (file, *dict.fromkeys(authorities))
        self._observer = observer
        self._lock = threading.Lock()
        self._seen = fingerprint(self._files)
        self._reported: Fingerprint = ()
        self.is_usable = True
        """Whether the list in force is that in the file."""
        self._loaded = _load(*self._files)
        observer.revocations_loaded(len(self._loaded.entries))

    def current(self) -> RevocationList:
        """Returns the list in force: the same object until the files change."""
        with self._lock:
            found = fingerprint(self._files)
            if found == self._seen:
                return self._loaded
            try:
                self._loaded = _load(*self._files)
            except CertificateError as error:
                if found != self._reported:
                    self._observer.revocations_unusable(str(error))
                self._reported, self.is_usable = found, False
                # An error of the system can pass while the files stay the same, so try again.
                self._seen = () if isinstance(error.__cause__, OSError) else found
            else:
                self._seen, self._reported, self.is_usable = found, (), True
                self._observer.revocations_loaded(len(self._loaded.entries))
            return self._loaded


def read_lists(file: Path) -> list[x509.CertificateRevocationList]:
    """Returns the lists in a file, at least one. It does not verify their signatures.

    Raises:
        CertificateError: The file cannot be read, or any part of it is not a complete list.
    """
    content = _content(file)
    try:
        if _BEGIN not in content:
            return [x509.load_der_x509_crl(content)]
        if b"-" * 5 in _PEM.sub(b"", content):
            raise ValueError("a PEM block is incomplete or of another kind")
        return [x509.load_pem_x509_crl(block) for block in _PEM.findall(content)]
    except UNREADABLE as error:
        raise CertificateError(f"{file}: is not a complete revocation list (CRL)") from error


def is_signed_by(found: x509.CertificateRevocationList, authority: x509.Certificate) -> bool:
    """Returns whether this authority has signed the list."""
    try:
        return found.issuer == authority.subject and found.is_signature_valid(
            authority.public_key()  # type: ignore[arg-type]  # other keys raise TypeError
        )
    except (TypeError, UnsupportedAlgorithm):
        return False


def _load(file: Path, *authorities_files: Path) -> RevocationList:
    authorities = []
    for authorities_file in authorities_files:
        content = _content(authorities_file)
        try:
            authorities += x509.load_pem_x509_certificates(content)
        except UNREADABLE as error:
            raise CertificateError(f"{authorities_file}: contains no PEM certificate") from error
    entries: set[tuple[str, str]] = set()
    for found in read_lists(file):
        try:
            _check(found, authorities, " or ".join(map(str, authorities_files)))
            issuer = found.issuer.rfc4514_string()
            entries.update((issuer, f"{entry.serial_number:x}") for entry in found)
        except UNREADABLE as error:
            raise CertificateError(f"{file}: {error}") from error
    return RevocationList(frozenset(entries))


def _check(
    found: x509.CertificateRevocationList, authorities: Sequence[x509.Certificate], where: str
) -> None:
    issuer = found.issuer.rfc4514_string()
    if not any(is_signed_by(found, authority) for authority in authorities):
        raise ValueError(f"no CA in {where} has signed the list of {issuer!r}")
    for extension in found.extensions:
        value = extension.value
        is_direct = isinstance(value, x509.IssuingDistributionPoint) and not value.indirect_crl
        if extension.critical and not is_direct:
            raise ValueError(
                f"the list of {issuer!r} has the critical extension {extension.oid.dotted_string};"
                " delta lists and indirect lists are not supported"
            )


def _content(file: Path) -> bytes:
    try:
        with file.open("rb") as opened:
            content = opened.read(LIST_BYTES_MAX + 1)
    except OSError as error:
        raise CertificateError(f"{file}: {error.strerror or error}") from error
    if len(content) > LIST_BYTES_MAX:
        raise CertificateError(f"{file}: is larger than {LIST_BYTES_MAX} bytes")
    return content
