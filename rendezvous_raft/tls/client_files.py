"""Loads the certificate files that a client uses to connect to nodes, and notices new ones.

This module does without `cryptography`, so that the command line and monitors need no extra.
"""

from __future__ import annotations

import ssl
import threading
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING

from rendezvous_raft.base.settings.inputs import Fingerprint, expand_path, fingerprint
from rendezvous_raft.base.system import Logger, process
from rendezvous_raft.errors import InvalidArgument

if TYPE_CHECKING:
    import grpc

_Contents = tuple[bytes, bytes | None, bytes | None]
"""The authorities, the key and the certificate chain, in the order in which gRPC takes them."""

_log = Logger(__name__)
_reloading = process.per_process(threading.RLock)
# A fork waits for a reload. Otherwise the child could inherit a lock of OpenSSL that is locked.
process.before_fork(lambda: _reloading().acquire(), lambda: _reloading().release())


@dataclass(frozen=True, slots=True)
class ClientTlsFiles:
    """Names of PEM files. An empty name means that the file was not given.

    A client that gets this object as its `credentials` reloads the files when they change.
    """

    tls_ca: str = ""
    """Certificates of the authorities that sign for nodes."""
    tls_cert: str = ""
    """Certificate of the client, followed by any intermediate certificates."""
    tls_key: str = ""
    """Private key of `tls_cert`, not encrypted."""

    def credentials(self) -> grpc.ChannelCredentials | None:
        """Reads the files and returns credentials for a channel. Returns None if none was given.

        These credentials never change. To follow the files, give the client this object instead.

        Raises:
            InvalidArgument: A file cannot be used, or a file that the others need is missing.
        """
        watched = self.watch()
        return None if watched is None else watched.credentials

    def watch(self) -> WatchedFiles | None:
        """Like `credentials`, but returns an object that can reload the files."""
        return WatchedFiles(self) if self.tls_ca or self.tls_cert or self.tls_key else None

    def read(self) -> _Contents:
        """Returns the contents of the files. Raises `InvalidArgument` if they cannot be used."""
        authorities = _content("tls_ca", self.tls_ca)
        has_pair = bool(self.tls_cert or self.tls_key)
        key = _content("tls_key", self.tls_key) if has_pair else None
        chain = _content("tls_cert", self.tls_cert) if has_pair else None
        self._check(has_pair=has_pair)
        return authorities, key, chain

    def _check(self, *, has_pair: bool) -> None:
        """Checks the files, because gRPC reports a bad file only as a failed connection."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        try:
            context.load_verify_locations(expand_path(self.tls_ca))
        except OSError as error:
            raise _unusable("tls_ca", self.tls_ca, error) from error
        if not has_pair:
            return
        try:
            context.load_cert_chain(
                expand_path(self.tls_cert), expand_path(self.tls_key), password=_no_password
            )
        except OSError as error:
            raise _unusable("tls_cert, tls_key", self.tls_key, error) from error


class WatchedFiles:
    """The credentials from the last usable state of a client's files. Thread-safe.

    Raises:
        InvalidArgument: The files cannot be used. Only the constructor raises this.
    """

    def __init__(self, files: ClientTlsFiles) -> None:
        # Absolute, because the process may change its directory. Links stay: their target changes.
        names = [
            name and str(expand_path(name).absolute())
            for name in (files.tls_ca, files.tls_cert, files.tls_key)
        ]
        self._files = ClientTlsFiles(*names)
        self._paths = [expand_path(name) for name in names if name]
        self._loaded = self._seen = fingerprint(self._paths)
        self._reported: Fingerprint = ()
        self._contents = files.read()
        self.credentials = _credentials(self._contents)

    def have_settled(self) -> bool:
        """Returns whether the files have changed, but not since the previous call.

        A file that is still being written can look complete, for example after the first of its
        certificates.
        """
        previous, self._seen = self._seen, fingerprint(self._paths)
        return self._loaded != self._seen == previous

    def reload(self, on_change: Callable[[], None]) -> None:
        """Loads the files if they have changed. If they cannot be used, logs that once.

        `on_change` runs when `credentials` is new, and before any other `reload` returns.
        """
        with _reloading():
            found = fingerprint(self._paths)
            if found == self._loaded:
                return
            try:
                contents = self._files.read()
            except InvalidArgument as error:
                if found != self._reported:
                    _log.warning("The Rendezvous client keeps its TLS credentials: %s", error)
                self._reported = found
                return
            if fingerprint(self._paths) != found:
                return  # the check may have read other contents
            self._loaded = found
            if contents != self._contents:
                self._contents, self.credentials = contents, _credentials(contents)
                on_change()
                _log.info("The Rendezvous client has reloaded its TLS files")


def _credentials(contents: _Contents) -> grpc.ChannelCredentials:
    import grpc  # noqa: PLC0415 - loaded only when needed

    return grpc.ssl_channel_credentials(*contents)


def _content(field: str, file: str) -> bytes:
    if not file:
        reason = "is missing; TLS needs tls_ca, and a client certificate needs tls_cert and tls_key"
        raise InvalidArgument.for_field(field, reason)
    if "-----BEGIN" in file:  # the next message would print the key
        raise InvalidArgument.for_field(field, "must be the name of a file, not its content")
    try:
        return expand_path(file).read_bytes()
    except OSError as error:
        reason = f"cannot read {file}: {error.strerror}"
        raise InvalidArgument.for_field(field, reason) from error


def _no_password() -> str:
    # Without this, the library would ask for a password on the terminal.
    return ""


def _unusable(field: str, file: str, error: OSError) -> InvalidArgument:
    reason = getattr(error, "reason", None) or error.strerror or "it contains no certificate"
    return InvalidArgument.for_field(field, f"{file} cannot be used: {reason}")
