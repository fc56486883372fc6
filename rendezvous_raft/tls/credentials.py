"""Loads the certificate, key and authorities of a node, and reloads them when the files change.

Each new connection uses `Credentials.current()`, so certificates can be renewed without a restart.
Open connections keep the credentials that they were made with. While changed files cannot be used,
for example because only one of them has been replaced so far, the credentials loaded before stay in
force, and the observer is notified once.

Needs `cryptography` (the extra `tls`).
"""

from __future__ import annotations

import errno
import os
import ssl
import stat
import threading
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import NoReturn, Protocol

from rendezvous_raft.base.settings.inputs import Fingerprint, fingerprint
from rendezvous_raft.tls.certificates import (
    CERTIFICATE_BYTES_MAX,
    Certificate,
    CertificateError,
    parse_certificates,
)

READ_TRIES_MAX = 3
"""How often to read files that change during the read. Then the next connection tries again."""

_SHORTAGES = (errno.EMFILE, errno.ENFILE, errno.ENOMEM)


@dataclass(frozen=True, slots=True)
class CredentialFiles:
    """The three PEM files that a node needs for TLS."""

    certificate: Path
    """Certificate of the node, followed by any intermediate certificates."""
    key: Path
    """Private key of the node. It must not be encrypted, and other users must not have access."""
    authorities: Path
    """Certificates of the authorities that sign for the other side."""


class CredentialObserver(Protocol):
    """Receives a notification each time the files have changed. Must not raise."""

    def credentials_loaded(self, expires_at_s: float) -> None:
        """The files are in force. The first certificate expires at this Unix time."""
        ...

    def credentials_unusable(self, reason: str) -> None:
        """The changed files cannot be used. The credentials loaded before stay in force."""
        ...


@dataclass(frozen=True, slots=True)
class LoadedCredentials:
    """The contents of the files at one moment, and TLS contexts made from them."""

    certificate_pem: bytes
    key_pem: bytes
    authorities_pem: bytes
    chain: tuple[Certificate, ...]
    accepting: ssl.SSLContext
    """For incoming connections. The peer must show a certificate signed by the authorities."""
    dialing: ssl.SSLContext
    """For outgoing connections, with the same requirement. It does not compare host names; the
    caller checks the identity in the certificate."""
    serving_http: ssl.SSLContext
    """Like `accepting`, but the peer may also show no certificate, as health probes do."""
    authorities_expire_at_s: float
    """Unix time at which the last of the authorities expires."""

    @property
    def expires_at_s(self) -> float:
        """Unix time at which the first certificate of the chain expires."""
        return min(certificate.not_after.timestamp() for certificate in self.chain)


class Credentials:
    """The credentials in force. Thread-safe. Reading changed files blocks for milliseconds.

    Args:
        files: The files to load.
        observer: Receives a notification each time the files have changed.
        check: Checks the node's certificate, and raises `ValueError` to refuse it.

    Raises:
        CertificateError: The files cannot be used. Only the constructor raises this; later changes
            are reported to the observer.
    """

    def __init__(
        self,
        files: CredentialFiles,
        *,
        observer: CredentialObserver,
        check: Callable[[Certificate], None] = lambda _certificate: None,
    ) -> None:
        self._files = files
        self._observer = observer
        self._check = check
        self._lock = threading.Lock()
        self._seen = self._fingerprint()
        self._loaded = self._load()
        observer.credentials_loaded(self._loaded.expires_at_s)

    def current(self) -> LoadedCredentials:
        """Returns the credentials in force: the same object until the files change."""
        found = self._fingerprint()
        with self._lock:
            if found == self._seen:
                return self._loaded
            is_first_try, self._seen = bool(self._seen), found
            try:
                self._loaded = self._load()
            except CertificateError as error:
                may_pass = getattr(error.__cause__, "errno", None) in _SHORTAGES
                if is_first_try or not may_pass:
                    self._observer.credentials_unusable(str(error))
                if may_pass:
                    self._seen = ()  # the next call tries again, although the files stay the same
            else:
                self._observer.credentials_loaded(self._loaded.expires_at_s)
            return self._loaded

    def expires_at_s(self) -> float:
        """Returns the Unix time at which the credentials in force, or all authorities, expire."""
        loaded = self.current()
        return min(loaded.expires_at_s, loaded.authorities_expire_at_s)

    def _fingerprint(self) -> Fingerprint:
        return fingerprint((self._files.certificate, self._files.key, self._files.authorities))

    def _load(self) -> LoadedCredentials:
        for _ in range(READ_TRIES_MAX):
            loaded = _read(self._files)
            try:
                self._check(loaded.chain[0])
            except ValueError as error:
                raise CertificateError(f"{self._files.certificate}: {error}") from error
            # The TLS contexts read the files a second time. If the files have changed in between,
            # the two reads may differ.
            found = self._fingerprint()
            if found == self._seen:
                return loaded
            self._seen = found
        raise CertificateError(f"{self._files.certificate}: keeps changing while it is being read")


def _read(files: CredentialFiles) -> LoadedCredentials:
    certificate_pem = _content(files.certificate)
    key_pem = _content(files.key, private=True)
    authorities_pem = _content(files.authorities)
    chain = parse_certificates(certificate_pem, files.certificate)
    authorities = parse_certificates(authorities_pem, files.authorities)
    last_s = max(authority.not_after.timestamp() for authority in authorities)
    accepting = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    # Without session tickets, no session is resumed: every connection must show a certificate that
    # is valid at that moment.
    accepting.num_tickets = 0
    dialing = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    dialing.check_hostname = False
    http = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    http.num_tickets = 0
    for context in (accepting, dialing, http):
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.verify_mode = ssl.CERT_OPTIONAL if context is http else ssl.CERT_REQUIRED
        try:
            context.load_cert_chain(files.certificate, files.key, password=_refuse_password)
        except (OSError, ValueError) as error:
            where = f"{files.certificate} with {files.key}"
            raise CertificateError(f"{where}: {_reason(error)}") from error
        try:
            context.load_verify_locations(files.authorities)
        except OSError as error:
            raise CertificateError(f"{files.authorities}: {_reason(error)}") from error
    return LoadedCredentials(
        certificate_pem, key_pem, authorities_pem, chain, accepting, dialing, http, last_s
    )


def _content(file: Path, *, private: bool = False) -> bytes:
    """Reads a file. With `private`, refuses a file that every user of the machine may access.

    Access by the file's group is allowed: a key often belongs to root, and the service's group may
    read it.
    """
    try:
        with file.open("rb") as opened:
            mode = stat.S_IMODE(os.fstat(opened.fileno()).st_mode)
            content = opened.read(CERTIFICATE_BYTES_MAX + 1)
    except OSError as error:
        raise CertificateError(f"{file}: {error.strerror or error}") from error
    if private and mode & stat.S_IRWXO:
        raise CertificateError(
            f"{file}: every user can access this key (mode {mode:04o}); run: chmod 0600 {file}"
        )
    return content


def _refuse_password() -> NoReturn:
    # Without this, the library would ask for the password on the terminal and block the node.
    raise CertificateError("the key is encrypted; a node needs a key without a password")


def _reason(error: Exception) -> str:
    reason = getattr(error, "reason", None) or getattr(error, "strerror", None) or str(error)
    return "the certificate and the key do not match" if reason in _MISMATCH else str(reason)


_MISMATCH = ("KEY_VALUES_MISMATCH", "KEY_TYPE_MISMATCH")
