"""The connections of the HTTP port of a node or a gateway: their number, TLS and revocation."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress
from functools import partial
from typing import TYPE_CHECKING, cast

from aiohttp import web

from rendezvous_raft import errors
from rendezvous_raft.base.observability.http_connection import HttpConnection
from rendezvous_raft.base.system.listening import close_server
from rendezvous_raft.cluster.server import descriptors
from rendezvous_raft.cluster.server.access.callers import QUIET_REVIEWS
from rendezvous_raft.cluster.server.api.http_tls import HANDSHAKES_MAX, TlsListener
from rendezvous_raft.protocol.hooks import BACKLOG
from rendezvous_raft.protocol.slices import Slicer

if TYPE_CHECKING:
    import socket

    from aiohttp.typedefs import Handler

    from rendezvous_raft.cluster.server.access.control import Access
    from rendezvous_raft.tls.credentials import Credentials

CONNECTIONS_MAX = 64
"""Beside the spare ones. A new connection closes the oldest one without a call of the API, so that
silent callers keep no health check out."""
STEPS_PER_REQUEST = 4
"""Beginning an HTTP request costs about as much as this many steps of a `Slicer`."""
HEADERS = {"Cache-Control": "no-store", "X-Content-Type-Options": "nosniff"}
_STATUS: tuple[tuple[type[errors.RendezvousError], int], ...] = (
    (errors.InvalidArgument, 400),
    (errors.Unauthenticated, 403),  # 401 would ask for a password
    (errors.PermissionDenied, 403),
    (errors.NotFound, 404),
    (errors.AlreadyExists, 409),
    (errors.RequestExpired, 410),
    (errors.LimitExceeded, 413),
    (errors.DeadlineExceeded, 504),
    (errors.Unavailable, 503),
    (errors.Overloaded, 503),
    (errors.OutcomeUnknown, 503),
)


class HttpPort:
    """Serves an application on a socket.

    Args:
        access: knows the roles and the revoked certificates.
        credentials: None: plain text.
        connection_refused: counts a connection that had to make room.
        needs_tls: whether to refuse plain text. Otherwise each caller chooses, so that health
            checks need no certificate, while the API does.
    """

    def __init__(
        self,
        access: Access,
        credentials: Credentials | None,
        connection_refused: Callable[[], None],
        *,
        needs_tls: bool,
    ) -> None:
        self.credentials = credentials
        self.needs_tls = needs_tls
        self.access = access
        self._connection_refused = connection_refused
        self._runner: web.AppRunner | None = None
        self._server: asyncio.Server | None = None
        self._tls: TlsListener | None = None
        self._revoked: dict[object, int] = {}
        """For how many reviews each connection has had a revoked certificate."""
        self._calling: set[object] = set()
        """The connections with a call of the API in progress."""
        self._is_idle = asyncio.Event()
        spare = descriptors.http_spare()
        self._handshakes_max = HANDSHAKES_MAX + spare // 4
        self._connections_max = CONNECTIONS_MAX + spare - spare // 4
        self._calls_max = self._connections_max - CONNECTIONS_MAX // 2

    async def start(self, listener: socket.socket, application: web.Application) -> None:
        """Starts to serve on a listening socket, which its owner closes."""
        slicer = Slicer()

        @web.middleware
        async def surround(request: web.Request, handler: Handler) -> web.StreamResponse:
            if not slicer.take(STEPS_PER_REQUEST):
                await slicer.turn(STEPS_PER_REQUEST)
            return self._ending_outdated(request, await handler(request))

        application.middlewares.insert(0, surround)
        self._runner = web.AppRunner(
            application,
            shutdown_timeout=1.0,
            handler_cancellation=True,  # a wait ends when its caller leaves
        )
        await self._runner.setup()
        accept = partial(self._accept, cast("web.Server", self._runner.server))
        if self.credentials is None:
            loop = asyncio.get_running_loop()
            self._server = await loop.create_server(accept, sock=listener, backlog=BACKLOG)
        else:
            self._tls = TlsListener(
                listener,
                self.credentials,
                accept,
                self._connection_refused,
                self._handshakes_max,
                needs_tls=self.needs_tls,
            )
            self.access.after_review.append(self._end_revoked_connections)

    @contextmanager
    def calling(self, request: web.Request) -> Generator[None]:
        """Keeps the connection of a call open. Raises `Overloaded` if there are too many."""
        if len(self._calling) >= self._calls_max:
            raise errors.Overloaded(
                f"{self._calls_max} calls are in progress on this HTTP port; nothing was changed."
                " Retry, or use gRPC"
            )
        self._calling.add(request.protocol)
        self._is_idle.clear()
        try:
            yield
        finally:
            self._calling.discard(request.protocol)
            if not self._calling:
                self._is_idle.set()

    def limit_usage(self) -> dict[str, float]:
        """Returns the used share of each limit at which the port refuses or drops a caller."""
        server = self._runner.server if self._runner else None
        return {
            "http_calls_max": len(self._calling) / self._calls_max,
            "http_connections_max": len(server.connections if server else ())
            / self._connections_max,
            "http_handshakes_max": (self._tls.handshakes if self._tls else 0)
            / self._handshakes_max,
        }

    async def finish_calls(self, timeout_s: float | None) -> None:
        """Blocks until the calls of the API have ended, or for so long. None: not at all."""
        if self._calling and timeout_s:
            with suppress(TimeoutError):
                await asyncio.wait_for(self._is_idle.wait(), timeout_s)

    async def close(self) -> None:
        """Stops serving. Waits up to a second for requests in progress."""
        server, tls, runner = self._server, self._tls, self._runner
        self._server = self._tls = self._runner = None
        if server is not None:
            await close_server(server)
        if tls is not None:
            await tls.close()
        if runner is not None:
            await runner.cleanup()

    def _accept(self, server: web.Server) -> asyncio.Protocol:
        """Returns the protocol for a new connection, and closes the oldest if there are many."""
        if len(connections := server.connections) >= self._connections_max:
            connected = [each for each in connections if each.transport is not None]
            idle = [each for each in connected if each not in self._calling]
            for oldest in idle[: max(0, len(connected) - self._connections_max + 1)]:
                transport = cast("asyncio.Transport", oldest.transport)
                oldest.force_close()
                transport.abort()  # or it would wait until a slow caller has read everything
                self._connection_refused()
        return HttpConnection(server)

    def _ending_outdated(
        self, request: web.Request, response: web.StreamResponse
    ) -> web.StreamResponse:
        # A polling caller keeps its connection for ever. It needs a new one to show another
        # certificate, and to be checked against other authorities.
        tls = request.get_extra_info("ssl_object")
        in_force = self.credentials.current().serving_http if self.credentials else None
        if tls and (response.status == 403 or tls.context is not in_force):
            response.force_close()
        return response

    def _end_revoked_connections(self) -> None:
        """Closes the connections of revoked certificates, unless a call gets its 403 first."""
        before, self._revoked = self._revoked, {}
        server = self._runner.server if self._runner else None
        for connection in server.connections if server and self.access.revoked else ():
            certificate = connection.transport and certificate_of(connection.transport)
            if certificate and self.access.is_revoked(self.access.caller(certificate)):
                self._revoked[connection] = before.get(connection, 0) + 1
                if self._revoked[connection] > QUIET_REVIEWS:
                    connection.force_close()


def certificate_of(connection: web.Request | asyncio.Transport) -> bytes | None:
    """Returns the certificate that TLS has verified, in DER. None: the caller showed none."""
    tls = connection.get_extra_info("ssl_object")
    return tls.getpeercert(binary_form=True) if tls else None


def http_status(error: errors.RendezvousError) -> int:
    """Returns the HTTP status of an error."""
    return next((status for cls, status in _STATUS if isinstance(error, cls)), 500)
