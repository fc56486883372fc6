"""Which HTTP requests take a checkpoint, and which responses ask the next request for one."""

from __future__ import annotations

import asyncio
import threading

import pytest
from support.browsers import PAGE_HEADERS

from rendezvous_raft.context import (
    RendezvousContext,
    Session,
    current_session,
    entered_session,
    use_session,
)
from rendezvous_raft.context.handling import Priority
from rendezvous_raft.instrument.outside_requests import OutsideInstrumentor
from rendezvous_raft.instrument.request.incoming import IncomingPolicy
from rendezvous_raft.instrument.tasks import jobs
from rendezvous_raft.propagation import asgi, calls, cookie, wsgi
from rendezvous_raft.protocol.ids import IdFactory
from rendezvous_raft.tracking.script_session import ScriptSession

EDGE = IncomingPolicy(
    start_requests=True, cookie=cookie.BrowserCookie(secret="s" * 16, timeout_s=1, max_age_s=600)
)
WHOLE = {"content-type": "text/html", "content-length": "0"}
FETCH = {"sec-fetch-site": "same-origin", "sec-fetch-dest": "empty"}


def takes_checkpoint(session):
    """Returns whether the request needs a checkpoint even if the primary is distant."""
    return session.priority is not Priority.PAGE


def write():
    current_session().writes.name_marker(IdFactory().branch_id("shop"), "", is_registered=False)


def with_wsgi(method, headers, work, own, policy):
    sent = []

    def app(_, start_response):
        work()
        start_response("200 OK", list(own.items()))
        return iter([b""])

    environ = {f"HTTP_{name.upper().replace('-', '_')}": headers[name] for name in headers}
    middleware = wsgi.ContextMiddleware(app, admission=policy)
    list(middleware(environ | {"REQUEST_METHOD": method}, lambda _, new: sent.extend(new)))
    return sent


def with_asgi(method, headers, work, own, policy):
    sent = []

    def encoded(pairs):
        return [(name.lower().encode(), value.encode()) for name, value in pairs.items()]

    async def app(_scope, _receive, send):
        work()
        kind = "http.response.start" if method else "websocket.accept"
        await send({"type": kind, "headers": encoded(own)} | ({"status": 200} if method else {}))

    async def send(message):
        sent.extend((name.decode(), value.decode()) for name, value in message["headers"])

    scope = {"type": "http", "method": method} if method else {"type": "websocket"}
    middleware = asgi.ContextMiddleware(app, admission=policy)
    asyncio.run(middleware(scope | {"headers": encoded(headers)}, None, send))
    return sent


class Caller:
    """Calls a site through one protocol's middleware. As a browser, it keeps the cookies."""

    def __init__(self, serve):
        self.serve, self.jar = serve, {}

    def call(self, method, headers, work=bool, own=WHOLE, policy=EDGE):
        """Returns whether the request's reads take a checkpoint, and the response's headers."""
        found = []

        def handle():
            found.append(takes_checkpoint(current_session()))
            work()

        sent = self.serve(method, headers, handle, own, policy)
        pairs = (text.partition(";")[0] for name, text in sent if name == "set-cookie")
        self.jar |= dict(pair.split("=") for pair in pairs)
        return found[0], dict(sent)

    def browse(self, method="GET", **options):
        jar = "; ".join(map("=".join, self.jar.items()))
        return self.call(method, {**PAGE_HEADERS, "cookie": jar}, **options)[0]


@pytest.fixture(params=[with_wsgi, with_asgi])
def caller(request):
    return Caller(request.param)


@pytest.mark.parametrize(
    ("headers", "is_complete"),
    [
        (PAGE_HEADERS, True),
        (FETCH, True),
        ({"upgrade-insecure-requests": "1"}, True),  # a browser without HTTPS
        ({"sec-fetch-site": "cross-site", "sec-fetch-dest": "document"}, True),
        ({**FETCH, "authorization": "Bearer x", "cookie": "theme=dark"}, True),
        ({}, False),
        ({"accept": "text/html, image/gif"}, False),  # Java
        ({"sec-fetch-mode": "cors"}, False),  # Node.js
        ({"cookie": "session=copied-from-a-browser"}, False),
        ({"cookie": "rendezvous=forged.0"}, False),
        ({"rendezvous-token": "damaged"}, False),
        ({**FETCH, "authorization": "Bearer x"}, False),
        ({**FETCH, "x-api-key": "x"}, False),
        ({**FETCH, "sec-fetch-site": "none", "sec-fetch-mode": "cors"}, False),  # an extension
        ({**FETCH, "sec-fetch-site": "same-site"}, False),
        ({**FETCH, "sec-fetch-site": "cross-site", "cookie": "third=party"}, False),
    ],
)
def test_only_a_browser_has_a_complete_context(caller, headers, is_complete):
    assert caller.call("GET", headers)[0] is not is_complete
    assert caller.call("POST", headers)[0]


def test_the_token_makes_a_context_complete_but_a_cookie_jar_does_not(caller):
    token = caller.call("POST", {}, write)[1]["rendezvous-token"]
    assert not caller.call("GET", {"rendezvous-token": token})[0]
    assert caller.call("GET", {"cookie": f"rendezvous={token}"})[0]


def test_a_call_with_a_complete_context_counts_as_a_page_view(caller):
    headers = RendezvousContext("r").to_headers()
    assert not caller.call("POST", headers, policy=IncomingPolicy())[0]


def test_an_internal_service_covers_a_call_whose_context_was_stripped(caller):
    def work():
        assert entered_session() is None, "an explicit wait must still report the missing context"

    instrumentor = OutsideInstrumentor(()).instrument()
    try:
        assert caller.call("GET", {}, work, policy=IncomingPolicy())[0]
    finally:
        instrumentor.uninstrument()


def write_and_send_task():
    write()
    jobs.fields_to_send()


def write_and_start_child():
    write()
    current_session().needs.note_unknown_writes()


@pytest.mark.parametrize(
    ("method", "work", "own", "is_later"),
    [
        ("POST", write, WHOLE, False),
        ("GET", bool, {"content-type": "text/csv"}, False),
        ("GET", jobs.fields_to_send, WHOLE, False),
        ("GET", lambda: current_session().needs.note_unknown_writes(), WHOLE, True),
        ("POST", write, {"content-type": "text/plain"}, True),
        ("GET", bool, {"content-type": "text/event-stream; charset=utf-8"}, True),
        ("POST", write_and_send_task, WHOLE, True),
        ("GET", write_and_start_child, WHOLE, True),
    ],
)
def test_a_page_pays_only_after_a_request_that_may_write_late(caller, method, work, own, is_later):
    caller.browse(method, work=work, own=own)
    assert caller.browse() is is_later
    caller.browse("POST", work=write)
    assert caller.browse() is is_later, "a further write keeps the request for a checkpoint"


@pytest.mark.parametrize("method", ["", "POST"], ids=["websocket", "commit in a dependency"])
def test_an_asgi_handler_that_has_not_written_may_still_do_so(method):
    (caller := Caller(with_asgi)).browse(method)
    assert caller.browse()


def test_a_worker_without_a_request_may_have_written_for_a_post(caller):
    def write_in_worker():
        with use_session(ScriptSession(lambda: "r", {}, lambda: True)):
            write()

    caller.browse(work=write_in_worker)
    assert not caller.browse()
    caller.browse("POST", work=lambda: (write(), write_in_worker()))
    assert caller.browse()


def test_one_write_that_came_too_late_makes_further_responses_announce_theirs(caller, caplog):
    sessions = []
    caller.browse("POST", work=lambda: (write(), sessions.append(current_session())))
    with use_session(sessions[0]):
        write()
    assert not caller.browse()
    assert "may miss this write" in caplog.text
    caller.browse("POST", work=write)
    assert caller.browse()


def test_many_streams_do_not_crowd_a_write_out_of_the_cookie(caller):
    caller.browse("POST", work=write)
    for _ in range(2 * cookie.REQUESTS_MAX):
        caller.browse(own={"content-type": "text/event-stream"})

    def check():
        earlier = current_session().needs.earlier
        assert not earlier.is_cut
        assert sum(len(one.writes.markers) for one in earlier.sessions) == 1

    assert caller.browse(work=check)


@pytest.mark.parametrize("has_ended", [False, True])
def test_a_thread_that_outlasts_the_response_may_write_late(caller, has_ended):
    threads, go = [], threading.Event()

    def work():
        write()
        threads.append(threading.Thread(target=go.wait))
        threads[0].start()
        if has_ended:
            go.set()
            threads[0].join()

    instrumentor = OutsideInstrumentor(()).instrument()
    try:
        caller.browse("POST", work=work)
    finally:
        go.set()
        instrumentor.uninstrument()
    assert caller.browse() is not has_ended


@pytest.mark.parametrize(("work", "is_later"), [(write, False), (write_and_send_task, True)])
def test_a_service_tells_its_caller_of_late_writes_and_not_of_its_doubts(caller, work, is_later):
    sent = {"rendezvous-context": "1;r=r;m=;k=1"}
    is_unsure, answer = caller.call("POST", sent, work, policy=IncomingPolicy())
    calls.learn(session := Session(RendezvousContext("r")), answer, None)
    assert (is_unsure, takes_checkpoint(session)) == (True, is_later)
