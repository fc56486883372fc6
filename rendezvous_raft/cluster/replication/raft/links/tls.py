"""TLS between members: a member's certificate proves its name (F14).

Both sides show a certificate that a trusted authority signed. It contains the identity of a member
of this cluster (`tls/certificates.py`). Host names are not compared: a member is known by its name,
not by its address. The certificate does not decide who is a member, so that an operator can add a
member without changing files on the others.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Callable

from rendezvous_raft.cluster.replication.raft.links.messages import FrameError
from rendezvous_raft.tls.certificates import member_named, parse_leaf
from rendezvous_raft.tls.credentials import Credentials
from rendezvous_raft.tls.revocation import RevocationList


class LinkTls:
    """The TLS settings of one member's links.

    Args:
        credentials: certificate and key of this member, and the authorities that sign for members.
        cluster_id: name of the cluster.
        revoked: returns the revocation list in force, or None if the node has none. Never blocks.
    """

    def __init__(
        self,
        credentials: Credentials,
        *,
        cluster_id: str,
        revoked: Callable[[], RevocationList | None] = lambda: None,
    ) -> None:
        self.revoked = revoked
        self._credentials = credentials
        self._cluster_id = cluster_id

    def accepting(self) -> ssl.SSLContext:
        """Returns the context of the listener. Each handshake uses the newest certificates."""
        context = self._credentials.current().accepting
        # OpenSSL calls this in every handshake, even if the client names no server.
        context.sni_callback = self._use_newest
        return context

    def dialing(self) -> ssl.SSLContext:
        """Returns the context for one connection to a peer."""
        return self._credentials.current().dialing

    def peer_of(self, transport: asyncio.BaseTransport) -> str:
        """Returns the name of the member at the other end, after the handshake.

        Raises:
            FrameError: it is not a member of this cluster, or its certificate is revoked.
        """
        self.check_revocation(transport)
        certificate = transport.get_extra_info("peercert") or {}
        names = certificate.get("subjectAltName", ())
        try:
            return member_named([name for kind, name in names if kind == "URI"], self._cluster_id)
        except ValueError as error:
            raise FrameError(str(error)) from error

    def check_revocation(self, transport: asyncio.BaseTransport) -> None:
        """Raises `FrameError` if the certificate at the other end is revoked."""
        revoked, connection = self.revoked(), transport.get_extra_info("ssl_object")
        if revoked is None or not revoked.entries or connection is None:
            return
        try:
            certificate = parse_leaf(connection.getpeercert(binary_form=True) or b"")
        except ValueError as error:
            raise FrameError(str(error)) from error
        if revoked.revokes(certificate):
            raise FrameError(
                f"the certificate with the serial number {certificate.serial} is revoked"
            )

    def _use_newest(
        self, connection: ssl.SSLSocket | ssl.SSLObject, _server: str | None, _old: ssl.SSLContext
    ) -> None:
        newest = self._credentials.current().accepting
        if connection.context is not newest:
            connection.context = newest
