"""The outermost hook owns a request, and no call of another user becomes part of it."""

from __future__ import annotations

import asyncio
import contextvars
import itertools
import warnings
from concurrent.futures import ThreadPoolExecutor

import httpx
import pytest
from asgiref.wsgi import WsgiToAsgi
from flask import Flask
from starlette.applications import Starlette
from starlette.routing import Mount
from uvicorn import Config, Server
from uvicorn.middleware.wsgi import _WSGIMiddleware
from web_servers import uvicorn_server
from werkzeug.middleware.dispatcher import DispatcherMiddleware
from werkzeug.middleware.proxy_fix import ProxyFix

from rendezvous_raft import RendezvousContext, use_context
from rendezvous_raft.context import borrow, current_session
from rendezvous_raft.instrument.propagate import ContextInstrumentor, Propagation
from rendezvous_raft.instrument.receive import ReceiverInstrumentor, Reception
from rendezvous_raft.instrument.request.holds import Hold
from rendezvous_raft.instrument.request.incoming import IncomingPolicy
from rendezvous_raft.propagation import asgi, wsgi
from rendezvous_raft.protocol.ids import IdFactory

with warnings.catch_warnings(action="ignore"):  # It is deprecated, but widely used.
    from starlette.middleware.wsgi import WSGIMiddleware

pytestmark = pytest.mark.slow

EDGE = {"start_requests": True, "cookie": True, "cookie_secret": "only for this test"}
STARTING = IncomingPolicy(start_requests=True)
BRIDGES = {
    "starlette": WSGIMiddleware,
    "asgiref": WsgiToAsgi,
    "uvicorn": _WSGIMiddleware,
    "behind ProxyFix": lambda app: WSGIMiddleware(ProxyFix(app, x_port=1)),
}


@pytest.fixture
def instrument(request):
    def apply(*rules):
        threads = ContextInstrumentor([Propagation(clients=["threads"])])
        for one in (ReceiverInstrumentor(rules or [Reception(**EDGE)]), threads):
            request.addfinalizer(one.instrument().uninstrument)

    return apply


def shop(sessions, cookies=()):
    """Returns an application whose only page writes."""
    app = Flask("shop")

    @app.post("/order")
    def order():
        sessions.append(current_session())
        sessions[-1].writes.name_marker(
            IdFactory().branch_id("shop"), "p.1.2.3", is_registered=False
        )
        return "", [("Set-Cookie", f"{name}=1") for name in cookies]

    return app


def one_header_per_name(app, order=list, sessions=None):
    async def serve(scope, receive, send):
        async def forward(message):
            await send(message | {"headers": [*dict(order(message.get("headers", []))).items()]})

        if sessions is not None:
            sessions.append(current_session())
        await app(scope, receive, forward)

    return serve


async def visit(app, path="/order", times=2, url="http://shop.test:8000"):
    """Returns the names of the cookies that a browser has afterwards."""
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url=url) as browser:
        for _ in range(times):
            (await browser.post(path, headers={"x-forwarded-port": "8443"})).raise_for_status()
        return set(browser.cookies)


def follows(later, first):
    return [one.writes.markers for one in later.needs.earlier.sessions] == [first.writes.markers]


@pytest.mark.filterwarnings("ignore:Uvicorn's native WSGI")
@pytest.mark.parametrize("bridge", BRIDGES)
async def test_a_mounted_application_is_part_of_the_request(bridge, instrument):
    instrument()
    inner, outer = [], []
    mounted = one_header_per_name(BRIDGES[bridge](shop(inner, ["login"])), sessions=outer)
    assert await visit(Starlette(routes=[Mount("/", mounted)])) > {"login", "rendezvous"}
    assert inner == outer
    assert follows(inner[1], inner[0])


def test_a_view_that_calls_applications_in_its_process_names_their_writes(instrument):
    instrument()
    sessions, front = [], Flask("front")
    middle = Starlette(routes=[Mount("/", WSGIMiddleware(shop(sessions)))])

    @front.post("/")
    def batch():
        shop(sessions).test_client().post("/order")
        return list(asyncio.run(visit(middle, times=1, url="http://inner")))

    browser = front.test_client()
    assert [browser.post("http://localhost:8000/").json for _ in range(2)] == [[], []]
    assert len(sessions[0].writes.markers) == 2
    assert follows(sessions[2], sessions[0])


async def test_the_rule_and_the_paths_of_the_inner_application_apply(instrument, monkeypatch):
    async def wait(hold):
        held.add(hold)

    held, sessions = set(), []
    monkeypatch.setattr(Hold, "wait_async", wait)
    instrument(
        Reception(libraries=["starlette"], start_requests=True),
        Reception(libraries=["flask"], **EDGE, hold=True, hold_paths=["/order"]),
    )
    await visit(Starlette(routes=[Mount("/old", WSGIMiddleware(shop(sessions)))]), "/old/order")
    assert set(sessions[0].handling.paths) == {"/old/order", "/order"}
    assert follows(sessions[1], sessions[0])
    assert len(held) == 2


async def test_a_wrapper_around_all_hooks_keeps_the_cookie_that_it_keeps_without_us(instrument):
    instrument()
    for order, names in itertools.product((list, reversed), ("", "a", "ab", "abc")):
        sessions = []
        site = WSGIMiddleware(shop(sessions, names))
        for app in (site, Starlette(routes=[Mount("/", site)])):
            kept = await visit(one_header_per_name(app, order))
            assert kept == {[*order(names)][-1]} if names else follows(sessions[-1], sessions[-2])


async def test_a_server_that_starts_within_a_request_has_its_own_requests(instrument):
    instrument()
    sessions = []

    async def start(_scope, _receive, _send):
        sessions.append(current_session())
        app = Starlette(routes=[Mount("/", WSGIMiddleware(shop(sessions)))])
        server = Server(config := Config(app, port=0, log_config=None, ws="none", lifespan="off"))
        config.load()
        server.lifespan = config.lifespan_class(config)
        await server.startup()
        url = f"http://127.0.0.1:{server.servers[0].sockets[0].getsockname()[1]}/order"
        try:
            async with httpx.AsyncClient(trust_env=False, timeout=60) as browser:
                await browser.post(url)
                await browser.post(url)
        finally:
            await server.shutdown()

    scope = {"type": "http", "headers": [], "server": ("127.0.0.1", 8000)}
    await asgi.ContextMiddleware(start, admission=STARTING)(scope, None, None)
    assert len(set(sessions)) == 3
    assert follows(sessions[2], sessions[1])


def session_of(environ):
    app = wsgi.ContextMiddleware(lambda *_: [current_session()], admission=STARTING)
    return app(environ, None)[0]


@pytest.mark.parametrize(
    ("environ", "is_part"),
    [
        ({"SERVER_PORT": 8000, "HTTP_COOKIE": "theme=dark"}, True),
        ({"SERVER_PORT": "8001"}, False),
        ({"SERVER_NAME": "/run/other.sock", "SERVER_PORT": None}, False),
        ({"HTTP_RENDEZVOUS_CONTEXT": "1;r=other"}, False),
        ({"HTTP_RENDEZVOUS_TOKEN": f"other.{'0' * 64}"}, False),
    ],
)
def test_a_call_with_another_address_or_other_writes_stays_apart(environ, is_part):
    app = wsgi.ContextMiddleware(
        lambda *_: [session_of(dict(environ)) is current_session()], admission=STARTING
    )
    assert app({"SERVER_PORT": "8000"}, None) == [is_part]


async def test_a_call_that_has_only_inherited_the_session_stays_apart():
    async def app(_scope, _receive, send):
        own = current_session()
        with ThreadPoolExecutor(1, initializer=borrow, initargs=[lambda: own]) as worker:
            assert worker.submit(session_of, {}).result() is not own
        assert contextvars.copy_context().run(session_of, {}) is own
        await send({"type": "http.response.start"})
        assert session_of({}) is not own

    sent = asyncio.Queue()
    scope = {"type": "http", "headers": []}
    await asgi.ContextMiddleware(app, admission=STARTING)(scope, None, sent.put)
    assert sent.qsize() == 1


def test_each_application_of_a_cascade_gets_a_request():
    environ = {}
    assert len({session_of(environ), session_of(environ), None}) == 3


def cookies_of(app, path="/order"):
    """Returns the `Set-Cookie` headers of a POST to a WSGI application."""
    with httpx.Client(transport=httpx.WSGITransport(app), base_url="http://shop") as http:
        return http.post(path).headers.get_list("set-cookie")


def bare_shop(sessions):
    return shop(sessions).wsgi_app  # It has no hook of its own.


def test_the_middleware_takes_the_rules_of_its_process(instrument):
    instrument()
    assert any(
        one.startswith("rendezvous=") for one in cookies_of(wsgi.ContextMiddleware(bare_shop([])))
    )


@pytest.mark.parametrize("rule", [Reception(), Reception(libraries=["grpcio"], **EDGE)])
def test_rules_that_start_no_web_requests_leave_that_to_the_middleware(rule, instrument):
    instrument(rule)
    start, sessions = lambda: use_context(RendezvousContext("chosen")), []
    assert not cookies_of(wsgi.ContextMiddleware(bare_shop(sessions), start_request=start))
    assert sessions[0].request_id == "chosen"


def test_the_rule_of_a_framework_is_not_bypassed_by_an_outer_middleware(instrument):
    instrument(Reception(**EDGE), Reception(libraries=["flask"], contexts_from="nobody"))
    app = shop(sessions := [])
    with uvicorn_server(WsgiToAsgi(app)) as url:
        httpx.post(f"{url}/order", headers=RendezvousContext("sent").to_headers())
    assert sessions[0].request_id != "sent"


def test_a_rule_knows_the_path_below_the_prefix_of_a_dispatcher(instrument):
    instrument()
    app = DispatcherMiddleware(None, {"/shop": shop(sessions := [])})
    cookies_of(wsgi.ContextMiddleware(app), "/shop/order")
    assert {"/shop/order", "/order"} <= {*sessions[0].handling.paths}


def test_the_cookie_is_secure_if_only_the_framework_learns_of_https(instrument):
    instrument()
    inner = shop([])
    app = wsgi.ContextMiddleware(
        lambda old, start: inner(old | {"wsgi.url_scheme": "https"}, start)
    )
    assert {"Secure" in one for one in cookies_of(app)} == {True}
