"""The cookie for browsers, and other things that arrive at the edge."""

from __future__ import annotations

from collections import Counter
from http.cookies import SimpleCookie

import flask
import httpx
import pytest
from starlette.applications import Starlette
from starlette.responses import Response
from starlette.routing import Route

from rendezvous_raft import (
    InvalidArgument,
    RendezvousContext,
    Unavailable,
    WrongCluster,
    current_context,
    use_context,
)
from rendezvous_raft.client.evidence import reads_without_evidence
from rendezvous_raft.context import Session, prepare_switch
from rendezvous_raft.instrument import Rule
from rendezvous_raft.instrument.instrumentor import Instrumentor
from rendezvous_raft.instrument.receive import ReceiverInstrumentor, Reception
from rendezvous_raft.propagation import cookie

pytestmark = pytest.mark.slow

EDGE = {"start_requests": True, "cookie": True, "cookie_secret": "only for this test"}
RULES = [Rule(service="orders", patterns=["*"], regions=["us"])]


class Store(Instrumentor):
    """Only the waits of a datastore. `test_instrument_queues.py` has a real one."""

    def hooks(self):
        return []


@pytest.fixture
def store(rendezvous_server):
    receiver = ReceiverInstrumentor([Reception(**EDGE, cookie_timeout=0.1)]).instrument()
    yield Store(
        RULES,
        client=rendezvous_server.client("us"),
        async_client=rendezvous_server.async_client("us"),
    )
    receiver.uninstrument()


@pytest.fixture
def browser(store, rendezvous_server):
    site = flask.Flask("shop")

    @site.post("/")
    def place():
        return rendezvous_server.client().register_branch("orders", regions=["us"]).branch_id

    @site.get("/")
    def show():
        store.wait(RULES)
        store.wait(RULES)
        return "page"

    return site.test_client()


def waits(server):
    return sum(call.method == "wait_request" for call in server.calls)


def test_a_page_waits_once_for_each_recent_write(browser, rendezvous_server):
    for _ in range(20):
        browser.post("/")
    rendezvous_server.become_visible("orders")
    assert "set-cookie" not in browser.get("/").headers
    assert waits(rendezvous_server) == cookie.REQUESTS_MAX


@pytest.mark.parametrize("error", [None, Unavailable("down"), WrongCluster("restored")])
def test_a_page_without_evidence_is_served_and_counted(error, browser, rendezvous_server):
    browser.post("/")
    before = Counter(reads_without_evidence())
    if error:
        rendezvous_server.fail_next(error)
    assert browser.get("/").text == "page"
    assert Counter(reads_without_evidence()) - before == {"cookie": 1}


def test_a_damaged_foreign_or_old_cookie_is_ignored(browser, rendezvous_server, monkeypatch):
    browser.post("/")
    own = browser.get_cookie(cookie.NAME).value
    other = cookie.BrowserCookie(secret=own, timeout_s=1, max_age_s=60)
    foreign = SimpleCookie(other.extend("", RendezvousContext("r"), is_secure=False))
    for value in ("", ".", "ü.ü", own[1:], own[:-1], foreign[cookie.NAME].value, own):
        if value == own:
            monkeypatch.setattr(cookie, "time", lambda: float("inf"))
        browser.set_cookie(cookie.NAME, value)
        assert browser.get("/").text == "page"
    assert waits(rendezvous_server) == 0


@pytest.mark.parametrize("header", ["", "2;r=r", "1;r=", "x" * 3_000])
def test_a_stray_header_at_the_edge_is_counted_and_keeps_the_cookie(header, browser):
    browser.post("/")
    before = Counter(reads_without_evidence())
    assert browser.get("/", headers={"rendezvous-context": header}).text == "page"
    assert Counter(reads_without_evidence()) - before == {"context_lost": 1, "cookie": 1}


async def test_the_cookie_of_an_asgi_application_joins_its_own(store, rendezvous_server):
    async def handle(_):
        await store.wait_async(RULES)
        await rendezvous_server.async_client().register_branch("orders", regions=["us"])
        return Response(headers={"set-cookie": "own=1"})

    transport = httpx.ASGITransport(Starlette(routes=[Route("/", handle)]))
    async with httpx.AsyncClient(transport=transport, base_url="https://shop.test") as http:
        own, ours = (await http.get("/")).headers.get_list("set-cookie")
        await http.get("/")
    assert own == "own=1"
    assert ours.endswith("Max-Age=60; Path=/; HttpOnly; SameSite=Lax; Secure")
    assert waits(rendezvous_server) == 1


@pytest.mark.parametrize("field", ["start_requests", "cookie_secret"])
def test_the_cookie_names_what_it_needs(field):
    with pytest.raises(InvalidArgument, match=field):
        Reception(**{name: value for name, value in EDGE.items() if name != field})


def test_a_polled_message_neither_replaces_nor_outlives_the_block_around_it():
    message = Session(RendezvousContext("message"))
    with use_context(RendezvousContext("own")) as own:
        with use_context(None):
            prepare_switch()(message)
            assert current_context().request_id == "message"
        prepare_switch()(message)
        assert (current_context().request_id, own.earlier.sessions) == ("own", (message,))
    assert current_context() is None
