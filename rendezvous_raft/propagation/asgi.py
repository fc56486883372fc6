"""Runs each call to an ASGI application, such as FastAPI, within its caller's request.

The application or `rendezvous run` installs the middleware. `IncomingCall` reads the caller's
context or cookie, and provides the *session*, which is the request's state in this process. The
call may also have a *hold*, which delays the response until the request's writes have replicated.

If applications are nested, only the outermost middleware, the `CallOwner`, adds headers. The inner
ones pass the call on. See `nested_applications.py`.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Iterator, MutableMapping
from typing import Any

from rendezvous_raft.context import serving, workload
from rendezvous_raft.context.deadline import end_deadline, note_part
from rendezvous_raft.propagation.browsers import is_browser
from rendezvous_raft.propagation.calls import CallDetails
from rendezvous_raft.propagation.cookie import TOKEN_HEADER
from rendezvous_raft.propagation.edge import ADDRESS_HEADERS, http_headers
from rendezvous_raft.propagation.header_limits import RequestSize, combined, uwsgi_buffer_bytes
from rendezvous_raft.propagation.nested_applications import NestableMiddleware, is_secure
from rendezvous_raft.propagation.streams import body_of

Scope = MutableMapping[str, Any]
Message = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]
Application = Callable[[Scope, Receive, Send], Awaitable[None]]

_RESPONSE_STARTS = frozenset(
    {"http.response.start", "websocket.accept", "websocket.close", "websocket.http.response.start"}
)
"""The messages with which an application begins its response."""
_HINTS = frozenset({"http.response.early_hint", "http.response.push", "http.response.debug"})
"""The messages that neither begin nor end a response."""


class ContextMiddleware(NestableMiddleware[Application]):
    """Makes the context of each HTTP request and websocket the current one in the application.

    The context also applies to handlers that a framework runs in threads, to streamed responses and
    to background tasks. A response header tells the caller about the application's writes. That
    header cannot include writes that happen after the headers were sent.

    Under `rendezvous run`, the middleware follows `[[receive]]` in the rules file. If those rules
    start requests, they replace `start_request`.

    Args:
        app: The application.
        on_dropped: Called with the reason when a received context is ignored, for example
            `hooks.context_dropped`. The request is served all the same.
        start_request: Starts a request for calls that have no context, for example
            `client.request`. For services that users call directly. None: these calls get no
            context, so a client refuses to register branches without a `request_id`.
        admission: Only for the instrumentation, in place of `start_request`.

    Example:
        ```python
        app = FastAPI()
        app.add_middleware(ContextMiddleware)
        ```
    """

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Serves one request, websocket or lifespan."""
        is_call = scope["type"] in {"http", "websocket"}
        if not is_call or (owner := self._own(scope, scope.get("path", ""), _describe)) is None:
            await self._app(scope, receive, send)
            return
        call = owner.call
        key = workload.begin_call(call.session, on_event_loop=True)

        async def send_with_context(message: Message) -> None:
            if message["type"] in _RESPONSE_STARTS:
                headers = list(message.get("headers") or ())  # It may be an iterator.
                message = {**message, "headers": headers} if "headers" in message else message
                status = message.get("status", 101 if message["type"].endswith("accept") else 403)
                owner.note_response(body_of(status, _decoded(headers)))
            if call.hold is not None and scope["type"] == "http":
                await call.hold.wait_async()
            # The deadline changes only now, because the caller also waits during the hold.
            if message["type"] == "http.response.start" or message.get("more_body"):
                note_part(call.session)
            elif message["type"] not in _HINTS:
                end_deadline(call.session)
            if message["type"] in _RESPONSE_STARTS:
                workload.open_calls.discard(key)
            if message["type"] in {"http.response.start", "websocket.accept"}:
                headers = message.get("headers", [])
                has_tls, method = owner.is_secure or is_secure(scope), scope.get("method", "")
                own = list(_decoded(headers))
                new = http_headers(call, is_secure=has_tls, method=method, own=own)
                if new:
                    both = combined(own, new)
                    headers = [(name.encode("latin-1"), v.encode("latin-1")) for name, v in both]
                message = {**message, "headers": headers}
            await send(message)

        try:
            with serving(call.session):
                await self._app(scope, receive, send_with_context)
        finally:
            workload.open_calls.discard(key)


def _describe(scope: Scope) -> CallDetails:
    cookies = _joined(scope, b"cookie", b";")
    tokens = _joined(scope, TOKEN_HEADER.encode(), b",")
    path = scope.get("path", "")
    # A rule may name the path with or without the application's prefix.
    paths = path, path.removeprefix(scope.get("root_path", ""))
    size = _size_of(scope, cookies)
    method = scope.get("method", "")
    from_browser = is_browser(lambda name: _joined(scope, name.encode(), b","))
    details = cookies, tokens, size, method, from_browser, _decoded(scope["headers"])
    return CallDetails(scope["headers"], paths, _addresses(scope), *details)


def _size_of(scope: Scope, cookies: str) -> RequestSize | None:
    """Measures a request, so that Rendezvous's cookies do not make the next one too large."""
    if not (buffer_bytes := uwsgi_buffer_bytes(scope)):  # uWSGI can serve ASGI through a bridge.
        return RequestSize(cookies=cookies) if cookies else None
    url_bytes = len(scope.get("path", "")) + len(scope.get("query_string", b""))
    header_bytes = sum(len(name) + len(value) + len(": \r\n") for name, value in scope["headers"])
    return RequestSize(url_bytes + header_bytes, cookies, buffer_bytes)


def _decoded(headers: Iterable[tuple[bytes, bytes]]) -> Iterator[tuple[str, str]]:
    return ((name.decode("latin-1"), value.decode("latin-1")) for name, value in headers)


def _addresses(scope: Scope) -> Iterator[str]:
    if peer := scope.get("client"):
        yield str(peer[0])
    for header in ADDRESS_HEADERS:
        yield _joined(scope, header.encode(), b",")


def _joined(scope: Scope, header: bytes, separator: bytes) -> str:
    values = [value for name, value in scope["headers"] if name == header]
    return separator.join(values).decode("latin-1")
