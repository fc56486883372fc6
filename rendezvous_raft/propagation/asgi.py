"""Middleware for ASGI applications: FastAPI, Starlette, Django and others."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, MutableMapping
from typing import Any

from rendezvous_raft.context import DropHook, serving
from rendezvous_raft.propagation.calls import (
    IN_REQUEST,
    Admission,
    IncomingCall,
    RequestStarter,
    counting_drops,
)

Scope = MutableMapping[str, Any]
Message = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]
Application = Callable[[Scope, Receive, Send], Awaitable[None]]


class ContextMiddleware:
    """Makes the context of each HTTP request and websocket the current one in the application.

    It is also the current one in handlers that a framework runs in threads, in streamed responses
    and in background tasks. The response returns what the caller does not know yet. It cannot
    return what is registered after its headers were sent.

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

    def __init__(
        self,
        app: Application,
        *,
        on_dropped: DropHook | None = None,
        start_request: RequestStarter | None = None,
        admission: Admission | None = None,
    ) -> None:
        self._app = app
        self._on_dropped = counting_drops("http", on_dropped)
        self._start_request = start_request
        self._admission = admission

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Serves one request, websocket or lifespan."""
        if scope["type"] not in {"http", "websocket"} or IN_REQUEST in scope:
            await self._app(scope, receive, send)
            return
        cookies = b";".join(value for name, value in scope["headers"] if name == b"cookie")
        call = IncomingCall(
            scope["headers"],
            on_dropped=self._on_dropped,
            start_request=self._start_request,
            admission=self._admission,
            cookies=cookies.decode("latin-1"),
        )

        if call.session is not None:
            scope[IN_REQUEST] = True

        async def send_with_context(message: Message) -> None:
            if message["type"] == "http.response.start":
                headers = call.http_headers(is_secure=scope.get("scheme") == "https")
                new = [(name.encode(), v.encode()) for name, v in headers.items()]
                message = {**message, "headers": [*message.get("headers", ()), *new]}
            await send(message)

        with serving(call.session):
            await self._app(scope, receive, send_with_context)
