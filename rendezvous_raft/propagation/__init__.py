"""Carries the request context from service to service.

| module | for |
|---|---|
| `asgi` | FastAPI, Starlette, Django and other ASGI applications |
| `wsgi` | Flask, Django and other WSGI applications |
| `grpc` | gRPC servers and clients, synchronous and asyncio |
| `messages` | queues, streams and serverless functions |

With an HTTP client, send `context_headers()` and pass the headers of the response to
`update_context`. `rendezvous_raft.bind_context` carries the context into threads.
"""

from __future__ import annotations

from rendezvous_raft.propagation.calls import context_headers, update_context
from rendezvous_raft.propagation.messages import context_fields, find_context, message_attributes

__all__ = [
    "context_fields",
    "context_headers",
    "find_context",
    "message_attributes",
    "update_context",
]
