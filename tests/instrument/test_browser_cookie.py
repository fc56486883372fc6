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
from support.browsers import PAGE_HEADERS, browser_of
from support.cookies import backup_name

from rendezvous_raft import (
    InvalidArgument,
    RendezvousContext,
    Unavailable,
    WrongCluster,
    current_context,
    use_context,
)
from rendezvous_raft.client.evidence import reads_without_evidence
from rendezvous_raft.context import Session, current_session, prepare_switch
from rendezvous_raft.context.lineage import Lineage
from rendezvous_raft.instrument import Rule
from rendezvous_raft.instrument.instrumentor import Instrumentor
from rendezvous_raft.instrument.receive import ReceiverInstrumentor, Reception
from rendezvous_raft.propagation import cookie
from rendezvous_raft.protocol.ids import IdFactory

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

    @site.route("/counted", methods=["GET", "POST"])
    def count_visit():
        place()
        return "page", list(flask.request.args.items())

    return browser_of(site)


def waits(server):
    return sum(call.method == "wait_request" for call in server.calls)


@pytest.mark.parametrize(("posts", "counted"), [(4, {}), (20, {"cookie": 1})])
def test_a_page_waits_once_for_each_recent_write(browser, rendezvous_server, posts, counted):
    for _ in range(posts):
        browser.post("/")
    rendezvous_server.become_visible("orders")
    before = Counter(reads_without_evidence())
    assert "set-cookie" not in browser.get("/").headers
    assert waits(rendezvous_server) == 4
    assert Counter(reads_without_evidence()) - before == counted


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
    backup = backup_name(EDGE["cookie_secret"])
    other = cookie.BrowserCookie(secret=own, timeout_s=1, max_age_s=60)
    foreign = SimpleCookie(other.extend("", RendezvousContext("r"), is_secure=False))
    for value in ("", ".", "ü.ü", own[1:], own[:-1], foreign[cookie.NAME].value, own):
        if value == own:
            monkeypatch.setattr(cookie, "time", lambda: float("inf"))
        browser.set_cookie(cookie.NAME, value)
        browser.set_cookie(backup, value[:-48] or value)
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
    async with httpx.AsyncClient(
        transport=transport, base_url="https://shop.test", headers=PAGE_HEADERS
    ) as http:
        own, *added, again = (await http.get("/")).headers.get_list("set-cookie")
        token = (await http.get("/")).headers[cookie.TOKEN_HEADER]
        assert waits(rendezvous_server) == 1
        http.cookies.clear()
        await http.get("/", headers={cookie.TOKEN_HEADER: token})
    assert own == again == "own=1"
    assert [one.partition("; ")[2] for one in added] == [
        "Max-Age=60; Path=/; HttpOnly; SameSite=Lax; Secure"
    ] * 7
    assert waits(rendezvous_server) == 3


def test_a_caller_without_cookies_sends_the_token_back(browser, rendezvous_server):
    api = browser.application.test_client(use_cookies=False)
    first, second = (api.post("/").headers for _ in range(2))
    tokens = [one[cookie.TOKEN_HEADER] for one in (first, second)]
    assert first["set-cookie"].startswith(f"rendezvous={tokens[0]};")
    rendezvous_server.become_visible("orders")
    browser.post("/")
    for caller, sent, expected in [
        (api, tokens[0], 1),
        (api, f"{tokens[0]}, {tokens[1]},{tokens[0]}", 2),
        (api, f"{tokens[0][1:]}, ü;rendezvous=,", 0),
        (browser, tokens[0], 2),
    ]:
        before = waits(rendezvous_server)
        assert caller.get("/", headers={cookie.TOKEN_HEADER: sent}).text == "page"
        assert waits(rendezvous_server) - before == expected
    both = api.post("/", headers={cookie.TOKEN_HEADER: tokens[0]}).headers[cookie.TOKEN_HEADER]
    before = waits(rendezvous_server)
    api.get("/", headers={cookie.TOKEN_HEADER: both})
    assert waits(rendezvous_server) - before == 2


@pytest.mark.parametrize(
    ("method", "own", "has_cookie", "added"),
    [
        ("GET", {}, True, ["private"]),
        ("GET", {"Cache-Control": "no-cache"}, True, ["private"]),
        ("GET", {"Cache-Control": "public, max-age=0"}, True, ["private"]),
        ("GET", {"Expires": "Thu, 01 Jan 1970 00:00:00 GMT"}, True, ["private"]),
        ("GET", {"Expires": "-1"}, True, ["private"]),
        ("GET", {"Cache-Control": "Private, max-age=600"}, True, []),
        ("GET", {"Cache-Control": "no-store"}, True, []),
        ("GET", {"Cache-Control": "public, max-age=600"}, False, []),
        ("HEAD", {"Cache-Control": "max-age=0, s-maxage=600"}, False, []),
        ("GET", {"Cache-Control": 'private="x-user", max-age=600'}, False, []),
        ("GET", {"Cache-Control": "private", "CDN-Cache-Control": "max-age=600"}, False, []),
        ("GET", {"Surrogate-Control": "max-age=600"}, False, []),
        ("GET", {"Expires": "Fri, 01 Jan 2100 00:00:00 GMT"}, False, []),
        ("POST", {}, True, []),
        ("POST", {"Cache-Control": "public, max-age=600"}, True, ["private"]),
    ],
)
def test_no_shared_cache_may_store_the_cookie(method, own, has_cookie, added, browser):
    headers = browser.open("/counted", method=method, query_string=own).headers
    assert ("set-cookie" in headers, cookie.TOKEN_HEADER in headers) == (has_cookie, has_cookie)
    kept = [own["Cache-Control"]] if "Cache-Control" in own else []
    assert headers.getlist("cache-control") == kept + added


@pytest.mark.parametrize("services", [1, 4, 16])
def test_the_cookie_and_the_token_fit_into_the_buffer_of_nginx(services, store):
    site = flask.Flask("shop")

    @site.post("/")
    def write():
        session = current_session()
        for number in range(services):
            marker = IdFactory().branch_id(f"service-{number}")
            session.writes.name_marker(
                marker, "p.12345678.12345678.0123456789", is_registered=False
            )
        return ""

    browser = browser_of(site)
    for _ in range(cookie.REQUESTS_MAX):
        headers = browser.post("/").headers
        assert "set-cookie" in headers
        assert len(str(headers)) < 3_400


def test_an_older_request_in_the_cookie_loses_its_replaced_markers():
    jar, header = cookie.BrowserCookie(secret="s" * 16, timeout_s=1, max_age_s=60), ""
    for number in range(3):
        own, earlier = f"orders-{number}", f"orders-{number - 1}"
        lineage = Lineage(((own, "here"),), replaced=(earlier,))
        context = RendezvousContext(f"r{number}", None, 1, (own,), lineage=lineage)
        header = jar.extend(header, context, is_secure=False).partition(";")[0]
    jar.receive(header, session := Session.private("next"))
    named = [
        (one.request_id, *one.writes.markers, *one.writes.unnamed)
        for one in session.needs.earlier.sessions
    ]
    assert named == [("r2", "orders-2"), ("r1",), ("r0",)]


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
        assert (current_context().request_id, own.needs.earlier.sessions) == ("own", (message,))
    assert current_context() is None
