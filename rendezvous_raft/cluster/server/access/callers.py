"""Remembers which certificates call a node, to warn of their expiry and to enforce revocation.

`CallerCertificates` knows when the certificates of monitors and gateways expire. Nothing else in
the cluster has a list of these processes. `ApplicationCertificates` knows the same of applications,
which are too many to list by host.

`Connections` ends the gRPC connections of revoked certificates. gRPC cannot check a revocation
list in the handshake, and has no call that closes one connection. So the node finds the socket
among its own descriptors and shuts it down, which gRPC handles like any lost connection.
"""

from __future__ import annotations

import asyncio
import ipaddress
import os
import socket
import stat
from collections import Counter
from collections.abc import Callable, Collection, Generator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, TypeAlias
from urllib.parse import unquote

from rendezvous_raft.tls.expiry import CertificateExpiry
from rendezvous_raft.tls.identity import ClientRole

if TYPE_CHECKING:
    from rendezvous_raft.cluster.server.access.roles import Caller

CALLERS_MAX = 1_000
"""Monitors and gateways that a node remembers, and also certificates of applications."""
ABSENT_S = 600
"""How long a node remembers a caller after its last call."""
EXPIRED_S = 86_400
"""The same for a monitor or gateway that no longer calls because its certificate has expired."""
QUIET_REVIEWS = 2
"""Reviews between the last call of a revoked certificate and the end of its connection. The caller
needs this time to receive the error that names the cause."""
CLOSED_CONNECTIONS_MAX = 1_024
"""After so many new connections, the node looks which ones have closed."""

Endpoint: TypeAlias = tuple[str, int]
_Key: TypeAlias = tuple[str, str, str]


class CallerCertificates:
    """The certificate that each monitor and gateway has shown last, by its name and host."""

    def __init__(self, now_s: Callable[[], float]) -> None:
        self._now_s = now_s
        self._seen: dict[_Key, tuple[CertificateExpiry, float]] = {}
        self._calls: Counter[_Key] = Counter()

    @contextmanager
    def calling(self, kind: str, caller: Caller, peer: str) -> Generator[None]:
        """Notes the certificate of a caller, which counts as present until the block ends."""
        key = (kind, caller.signature, endpoint_of(peer)[0])
        if key in self._seen or len(self._seen) < CALLERS_MAX:
            self._seen[key] = CertificateExpiry(kind, caller.expires_at_s, *key[1:]), self._now_s()
        self._calls[key] += 1
        try:
            yield
        finally:
            self._calls[key] -= 1
            if not self._calls[key]:
                del self._calls[key]
            if key in self._seen:
                self._seen[key] = self._seen[key][0], self._now_s()

    def current(self) -> list[CertificateExpiry]:
        """Returns the certificates, and forgets the callers that have left."""
        now_s = self._now_s()
        for key, (one, seen_s) in list(self._seen.items()):
            kept_s = EXPIRED_S if one.expires_at_s < seen_s + ABSENT_S else ABSENT_S
            if key not in self._calls and now_s > seen_s + kept_s:
                del self._seen[key]
        return [one for one, _ in self._seen.values()]


class ApplicationCertificates:
    """The certificates with which applications have called recently."""

    def __init__(self, now_s: Callable[[], float]) -> None:
        self._now_s = now_s
        self._seen_s: dict[tuple[str, float], float] = {}
        """The time of the last call, by the certificate's name and expiry."""
        self._streams: Counter[Caller] = Counter()

    def note(self, caller: Caller) -> None:
        """Notes a call. Ignores operators, viewers and the cluster's own processes."""
        identity, key = caller.identity, (caller.signature, caller.expires_at_s)
        if identity is None or identity.may_forward:
            return
        has_room = key in self._seen_s or len(self._seen_s) < CALLERS_MAX
        if has_room and identity.role in {None, ClientRole.CLIENT}:
            self._seen_s[key] = self._now_s()

    @contextmanager
    def streaming(self, caller: Caller) -> Generator[None]:
        """Counts a caller as present until the block ends."""
        self._streams[caller] += 1
        try:
            yield
        finally:
            self._streams[caller] -= 1
            if not self._streams[caller]:
                del self._streams[caller]

    def expiries(self) -> dict[str, float]:
        """Returns the earliest expiry of each name, and forgets the callers that have left."""
        for caller in self._streams:
            self.note(caller)
        since_s = self._now_s() - ABSENT_S
        self._seen_s = {key: at_s for key, at_s in self._seen_s.items() if at_s >= since_s}
        return dict(sorted(self._seen_s, reverse=True))


class Connections:
    """The gRPC connections of this process, by the address of their peer."""

    def __init__(self) -> None:
        self.listeners: list[Endpoint] = []
        """The addresses of the gRPC servers with TLS."""
        self._owners: dict[str, tuple[Caller, int]] = {}
        """The owner of each connection that has made a call, and the review before its last one."""
        self._callers: set[Caller] = set()
        """The same owners, so that a review need not visit each connection."""
        self._reviews = 0
        self._owners_max = CLOSED_CONNECTIONS_MAX
        self._unknown_end_at = 0

    def note(self, peer: str, owner: Caller) -> None:
        """Notes a call on the connection from this address, as gRPC spells it."""
        self._owners[peer] = owner, self._reviews
        self._callers.add(owner)

    def suspect_unknown(self) -> None:
        """Ends the connections without any call at the next review: the list has a new entry.

        gRPC tells the certificate of a connection only with a call. A valid client connects again.
        """
        self._unknown_end_at = self._reviews + 1

    async def review(self, is_revoked: Callable[[Caller], bool], busy: Collection[Caller]) -> int:
        """Ends the connections of revoked certificates, and returns how many.

        Args:
            is_revoked: returns whether the certificate of a caller is revoked.
            busy: the callers with a call in progress, whose result must arrive first.
        """
        self._reviews += 1
        revoked = {one for one in self._callers if one not in busy and is_revoked(one)}
        ends_unknown = self._reviews == self._unknown_end_at
        if not (revoked or ends_unknown or len(self._owners) > self._owners_max):
            return 0
        peers = list(self._owners)
        endpoints = await asyncio.to_thread(lambda: {peer: endpoint_of(peer) for peer in peers})
        descriptors = await asyncio.to_thread(_accepted, self.listeners)
        ended = []
        for peer, (owner, called_at) in list(self._owners.items()):
            endpoint = endpoints.get(peer) or endpoint_of(peer)
            descriptor = descriptors.pop(endpoint, None)
            is_quiet = self._reviews - called_at > QUIET_REVIEWS
            if is_quiet and (descriptor is None or owner in revoked):
                del self._owners[peer]
                if descriptor is not None:
                    ended.append((endpoint, descriptor))
        self._callers = {owner for owner, _ in self._owners.values()}
        self._owners_max = len(self._owners) + CLOSED_CONNECTIONS_MAX
        if ends_unknown:
            ended += descriptors.items()
        return await asyncio.to_thread(lambda: sum(_shut_down(fd, peer) for peer, fd in ended))


def endpoint_of(peer: str) -> Endpoint:
    """Returns the host and the port of a peer such as `ipv6:%5B::1%5D:50312`."""
    host, _, port = unquote(peer).partition(":")[2].rpartition(":")
    return _plain_host(host.strip("[]")), int(port) if port.isdecimal() else 0


def _plain_host(host: str) -> str:
    """Returns one spelling of an address. A socket for IPv6 also accepts IPv4."""
    try:
        address = ipaddress.ip_address(host.partition("%")[0])
    except ValueError:
        return host
    return str(getattr(address, "ipv4_mapped", None) or address)


def _accepted(listeners: Collection[Endpoint]) -> dict[Endpoint, int]:
    """Returns the descriptors of the connections to these listeners, by their peer."""
    found = {}
    for entry in Path("/dev/fd").iterdir():
        descriptor = int(entry.name)
        with suppress(OSError):  # it has closed since, or it listens
            if stat.S_ISSOCK(os.fstat(descriptor).st_mode):
                own, peer = _ends(descriptor)
                if any(_accepts(listener, own) for listener in listeners):
                    found[peer] = descriptor
    return found


def _accepts(listener: Endpoint, own: Endpoint) -> bool:
    if listener[1] != own[1]:
        return False
    try:
        address = ipaddress.ip_address(listener[0])
    except ValueError:
        return True  # a host name
    return address.is_unspecified or _plain_host(listener[0]) == own[0]


def _ends(descriptor: int) -> tuple[Endpoint, Endpoint]:
    """Returns the local and the remote address of a TCP connection. Raises `OSError`."""
    borrowed = socket.socket(fileno=descriptor)
    try:
        if borrowed.family not in {socket.AF_INET, socket.AF_INET6}:
            raise OSError("not a TCP connection")
        own, peer = borrowed.getsockname(), borrowed.getpeername()
        return (_plain_host(own[0]), own[1]), (_plain_host(peer[0]), peer[1])
    finally:
        borrowed.detach()


def _shut_down(descriptor: int, peer: Endpoint) -> bool:
    """Ends a connection, unless the descriptor has been reused. Its owner still closes it."""
    # gRPC's threads may close the descriptor at any moment. A copy stays the same socket.
    with suppress(OSError), socket.fromfd(descriptor, socket.AF_INET, socket.SOCK_STREAM) as copy:
        if _ends(copy.fileno())[1] == peer:
            copy.shutdown(socket.SHUT_RDWR)
            return True
    return False
