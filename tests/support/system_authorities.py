"""Keeps the tests, and the programs that they start, from parsing all certificate authorities.

PyMySQL creates a TLS context for each connection, even if the server has no TLS. OpenSSL then
parses the system's bundle of about 150 certificates, which costs far more than the login.

Many systems have the same certificates in a directory too, where OpenSSL reads only the one that a
handshake needs. On such a system, the tests replace the bundle with a single certificate of that
directory. OpenSSL then trusts the same authorities as before, so installers can still download.
An empty file would not do, because httpx refuses it.
"""

from __future__ import annotations

import os
import re
import ssl
from pathlib import Path

_CERTIFICATE = re.compile(rb"-----BEGIN CERTIFICATE-----(.*?)-----END", re.DOTALL)
_HASHED_NAME = "[0-9a-f]" * 8 + ".[0-9]"
"""OpenSSL finds a certificate in a directory only under the hash of its subject."""


def pytest_configure() -> None:
    os.environ.update(variables())


def variables() -> dict[str, str]:
    """Returns the variables that replace the bundle, or none if that would change the trust."""
    paths = ssl.get_default_verify_paths()
    if not (paths.cafile and paths.capath):
        return {}
    bundled = _certificates(Path(paths.cafile))
    files = sorted(Path(paths.capath).glob(_HASHED_NAME))
    single = {file: found for file in files if (found := _certificates(file))}
    if not (single and bundled <= set().union(*single.values())):
        return {}
    return {"SSL_CERT_FILE": str(next(iter(single))), "SSL_CERT_DIR": paths.capath}


def _certificates(file: Path) -> set[bytes]:
    try:
        return {b"".join(body.split()) for body in _CERTIFICATE.findall(file.read_bytes())}
    except OSError:  # such as a link to a certificate that was removed
        return set()
