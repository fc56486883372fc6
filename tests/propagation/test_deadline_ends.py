"""A caller's deadline binds a request until its response begins. The servers are stand-ins."""

from __future__ import annotations

from math import inf
from types import SimpleNamespace

import pytest

from rendezvous_raft.base.system import clock
from rendezvous_raft.context import RendezvousContext, current_session
from rendezvous_raft.context.deadline import seconds_to_deadline, timeout_headers
from rendezvous_raft.propagation import asgi, wsgi

CONTEXT = RendezvousContext("r1").encode()


class Steps(dict):
    """Says for each step of a request whether the deadline has applied to it."""

    def note(self, step, session=None):
        session = session or current_session()
        is_bound = seconds_to_deadline(session) < inf
        assert bool(timeout_headers(session)) == is_bound, "its own calls inherit the deadline"
        self.setdefault(step, is_bound)

    def admission(self):
        """Returns a policy that holds each response."""

        def hold_of(_paths, session):
            async def wait_async():
                self.note("hold", session)

            return SimpleNamespace(wait=lambda: self.note("hold", session), wait_async=wait_async)

        return SimpleNamespace(
            cookie=None, proceeds=False, accepts=lambda *_: True, believes=bool, hold_of=hold_of
        )


def serve_wsgi(app, admission):
    environ = {"HTTP_RENDEZVOUS_CONTEXT": CONTEXT, "HTTP_RENDEZVOUS_TIMEOUT": "900000"}
    body = wsgi.ContextMiddleware(app, admission=admission)(environ, lambda *_: len)
    list(body)
    getattr(body, "close", list)()


@pytest.mark.parametrize("holds", [False, True])
def test_a_wsgi_response_begins_with_its_first_part(holds):
    steps = Steps()

    class Body:
        def __iter__(self):
            steps.note("first part")  # The server has not sent the headers yet.
            yield b"1"
            steps.note("second part")

        def close(self):
            steps.note("close")

    def app(_environ, start_response):
        start_response("200 OK", [])
        return Body()

    serve_wsgi(app, steps.admission() if holds else None)
    assert steps.pop("hold", False) == holds
    assert steps == {"first part": True, "second part": False, "close": False}


@pytest.mark.parametrize("holds", [False, True])
def test_a_wsgi_response_also_begins_with_a_call_of_write(holds):
    steps = Steps()

    def app(_environ, start_response):
        write = start_response("200 OK", [])
        steps.note("before")
        write(b"1")
        steps.note("after")
        return []

    serve_wsgi(app, steps.admission() if holds else None)
    assert steps.pop("hold", False) == holds
    assert steps == {"before": True, "after": False}


@pytest.mark.parametrize(
    ("kind", "first"),
    [
        ("http", "http.response.start"),
        ("websocket", "websocket.accept"),
        ("websocket", "websocket.close"),
        ("websocket", "websocket.http.response.start"),
    ],
)
async def test_an_asgi_response_begins_with_its_headers(kind, first):
    steps = Steps()

    async def app(_scope, _receive, send):
        steps.note("handler")
        await send({"type": first})
        steps.note("afterwards")

    async def send(_message):
        pass

    headers = [(b"rendezvous-context", CONTEXT.encode()), (b"rendezvous-timeout", b"900000")]
    middleware = asgi.ContextMiddleware(app, admission=steps.admission())
    await middleware({"type": kind, "headers": headers}, None, send)
    assert steps.pop("hold", False) == (kind == "http")
    assert steps == {"handler": True, "afterwards": False}


@pytest.mark.parametrize(("scope", "left_s"), [("part", 900), ("body", 800), ("other", inf)])
@pytest.mark.parametrize("protocol", ["wsgi", "asgi"])
async def test_a_streamed_body_is_bound_while_its_caller_waits_for_it(
    monkeypatch, protocol, scope, left_s
):
    now_s, seen = [0.0], []
    monkeypatch.setattr(clock, "monotonic", lambda: now_s[0])

    def note():
        seen.append(seconds_to_deadline(current_session()))

    class Body:
        def __iter__(self):
            now_s[0] += 100
            yield b"1"
            note()

        def close(self):
            note()

    async def app(_scope, _receive, send):
        await send({"type": "http.response.start"})
        now_s[0] += 100
        await send({"type": "http.response.body", "more_body": True})
        note()
        await send({"type": "http.response.body"})
        note()

    async def send(_message):
        pass

    headers = {"context": CONTEXT, "timeout": "900000", "timeout-scope": scope}
    if protocol == "wsgi":
        environ = {f"HTTP_RENDEZVOUS_{k.upper().replace('-', '_')}": v for k, v in headers.items()}
        list(body := wsgi.ContextMiddleware(lambda *_: Body())(environ, None))
        body.close()
    else:
        pairs = [(f"rendezvous-{name}".encode(), text.encode()) for name, text in headers.items()]
        await asgi.ContextMiddleware(app)({"type": "http", "headers": pairs}, None, send)
    assert seen == [left_s, inf]
