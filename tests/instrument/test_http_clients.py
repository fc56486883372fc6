"""What each HTTP client puts on the wire. One server on loopback is every host, and the proxy."""

from __future__ import annotations

import os
import socket
import threading
from contextlib import closing, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from types import MappingProxyType, SimpleNamespace
from unittest.mock import ANY, AsyncMock, Mock
from urllib.error import HTTPError
from urllib.request import ProxyHandler, Request, build_opener

import aiohttp
import httpcore
import httpx
import pytest
import requests
import urllib3
from botocore.awsrequest import AWSRequest
from botocore.httpsession import URLLib3Session
from requests.adapters import HTTPAdapter

from rendezvous_raft import RendezvousContext, current_context, use_context
from rendezvous_raft.context import CONTEXT_HEADER, Session, deadline, use_session
from rendezvous_raft.context.claims import unverified_session
from rendezvous_raft.instrument.propagate import HTTP_CLIENTS, ContextInstrumentor, Propagation
from rendezvous_raft.instrument.request.holds import Hold
from rendezvous_raft.instrument.transports import http_clients
from rendezvous_raft.propagation.calls import CallDetails, IncomingCall

pytestmark = pytest.mark.slow

CONTEXT = RendezvousContext("r1", min_revision=7)
SENT = [CONTEXT.encode()]


class Recorder(BaseHTTPRequestHandler):
    """Answers `/STATUS?LOCATION`. The n-th answer reports the revision 10 n."""

    def do_GET(self):
        self.server.calls.append(self.headers)
        path, _, location = self.path.partition("?")
        self.send_response(403 if self.command == "CONNECT" else int(path[-3:]))
        self.send_header("Location", location)
        self.send_header(CONTEXT_HEADER, f"1;r=r1;v={10 * len(self.server.calls)}")
        self.send_header("Content-Length", "0")
        self.end_headers()

    def do_CONNECT(self):
        self.do_GET()

    def log_message(self, *_):
        pass


@pytest.fixture
def server(monkeypatch):
    for name in ("no_proxy", "NO_PROXY"):
        monkeypatch.delenv(name, raising=False)
    with ThreadingHTTPServer(("127.0.0.1", 0), Recorder) as server:
        server.calls = []
        server.got = lambda name=CONTEXT_HEADER: [one.get_all(name) for one in server.calls]
        server.own = f"http://127.0.0.1:{server.server_port}"
        server.foreign = f"http://localhost:{server.server_port}"
        thread = threading.Thread(target=server.serve_forever, args=[0.01])
        thread.start()
        yield server
        server.shutdown()
        thread.join()


def instrument(**fields):
    rule = Propagation(clients=list(HTTP_CLIENTS), hosts=["127.0.0.1"], **fields)
    ContextInstrumentor([rule]).instrument()


async def get(client, url, headers=MappingProxyType({}), proxy=None):
    """Calls within a request, and returns its revision afterwards."""
    given, proxies = dict(headers), dict.fromkeys(("http", "https") if proxy else (), proxy)
    with use_context(CONTEXT):
        if client == "aiohttp":
            async with (
                aiohttp.ClientSession() as http,
                http.get(url, headers=given, proxy=proxy) as response,
            ):
                kept = response.request_info.headers
                assert kept.get(CONTEXT_HEADER) == given.get(CONTEXT_HEADER)
        else:
            get_blocking(client, url, given, proxies)
        assert given == headers
        return current_context().min_revision


def get_blocking(client, url, headers, proxies):
    proxy = proxies.get("http")
    if client == "urllib":
        request = Request(url, headers=headers)  # noqa: S310 - always HTTP
        before = dict(request.headers)
        try:
            build_opener(ProxyHandler(proxies)).open(request).close()
        except HTTPError as error:
            error.close()
        assert (request.headers, set(request.unredirected_hdrs)) == (before, {"Host", "User-agent"})
    elif client == "urllib3":
        with urllib3.ProxyManager(proxy) if proxy else urllib3.PoolManager() as http:
            http.request("GET", url, headers=headers)
    elif client == "httpx":
        with httpx.Client(proxy=proxy, trust_env=False, verify=False) as http:  # noqa: S501
            http.get(url, headers=headers, follow_redirects=True)
    else:
        with requests.Session() as http:
            http.trust_env = False
            http.get(url, headers=headers, proxies=proxies)


WITH_TIMEOUT = {
    "httpx": lambda url, s: httpx.get(url, timeout=s, follow_redirects=True),
    "requests": lambda url, s: requests.get(url, timeout=s),
    "urllib": lambda url, s: build_opener().open(url, timeout=s).close(),
    "urllib3": lambda url, s: urllib3.PoolManager().request("GET", url, timeout=s),
}


@pytest.fixture
def time(monkeypatch):
    """The clock of the deadlines. Only `passes` moves it."""
    time = SimpleNamespace(now_s=0.0, monotonic=lambda: time.now_s)

    def passes(seconds, owner, name):
        """Makes each call of a function take this long."""
        original = getattr(owner, name)

        def slow(*arguments, **options):
            time.now_s += seconds
            return original(*arguments, **options)

        monkeypatch.setattr(owner, name, slow)

    time.passes = passes
    for module in (deadline, http_clients):
        monkeypatch.setattr(module, "clock", time, raising=False)
    return time


@pytest.fixture(params=sorted(HTTP_CLIENTS))
def client(request):
    return request.param


@pytest.mark.parametrize("proxy", ["none", "own", "foreign"])
async def test_the_host_of_each_hop_decides(client, proxy, server):
    instrument(baggage=True)
    url = f"{server.foreign}/302?{server.own}/307?{server.foreign}/200"
    revision = await get(client, url, {"Baggage": "a=b"}, getattr(server, proxy, None))
    assert (server.got(), revision) == ([None, SENT, None], 20)
    with_context = CONTEXT.to_headers(baggage="a=b")["baggage"]
    assert server.got("baggage") == [["a=b"], [with_context], ["a=b"]]


@pytest.fixture
def url_of(server, monkeypatch):
    """Returns the URL of the server under a name. Every name resolves to loopback."""
    resolve = socket.getaddrinfo
    monkeypatch.setattr(
        socket, "getaddrinfo", lambda _, *rest, **named: resolve("127.0.0.1", *rest, **named)
    )
    for name in [one for one in os.environ if one.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)
    return lambda host: f"http://{host}:{server.server_port}"


async def test_a_short_name_gets_the_context_and_its_redirect_to_a_public_name_does_not(
    client, server, url_of
):
    instrument(private_hosts=True, baggage=True)
    revision = await get(client, f"{url_of('orders')}/302?{url_of('shop.test')}/200")
    assert (server.got(), server.got("baggage"), revision) == ([SENT, None], [None, None], 10)


@pytest.mark.parametrize(("proxy", "sent"), [("squid", SENT), ("proxy.test", None)])
async def test_a_short_name_gets_no_context_through_a_public_proxy(
    client, proxy, sent, server, url_of
):
    instrument(private_hosts=True)
    await get(client, f"{url_of('orders')}/200", proxy=url_of(proxy))
    assert server.got() == [sent]


@pytest.mark.parametrize("library", ["httpx", "requests", "urllib"])
@pytest.mark.parametrize(("bypassed", "sent"), [("orders", SENT), ("other", None)])
def test_a_proxy_of_the_environment_counts_only_if_the_call_uses_it(
    library, bypassed, sent, server, url_of, monkeypatch
):
    monkeypatch.setenv("http_proxy", url_of("proxy.test"))
    monkeypatch.setenv("no_proxy", bypassed)
    instrument(private_hosts=True)
    with use_context(CONTEXT):
        WITH_TIMEOUT[library](f"{url_of('orders')}/200", 60)
    assert server.got() == [sent]


async def test_a_host_that_is_only_private_is_still_held(client, server, url_of, monkeypatch):
    held = []
    monkeypatch.setattr(Hold, "wait", lambda _: held.append(len(server.calls)))
    monkeypatch.setattr(Hold, "wait_async", AsyncMock(side_effect=lambda: held.append(0)))
    instrument(private_hosts=True, hold=True)
    await get(client, f"{url_of('orders')}/200")
    assert (held, server.got()) == ([0], [SENT])


async def test_the_request_for_a_tunnel_has_no_context(client, server):
    instrument()
    with suppress(OSError, aiohttp.ClientError, httpx.ProxyError, urllib3.exceptions.HTTPError):
        await get(client, server.own.replace("http", "https"), proxy=server.own)
    assert set(server.got()) == {None}


@pytest.mark.parametrize(
    ("own", "sent", "revision"), [("1;r=r1;v=2", SENT, 10), ("1;r=r2", ["1;r=r2"], 7)]
)
async def test_a_header_of_the_same_request_is_updated(client, own, sent, revision, server):
    instrument()
    assert await get(client, f"{server.own}/500", {CONTEXT_HEADER: own}) == revision
    assert server.got() == [sent]


@pytest.mark.parametrize(
    ("timeout_s", "deadline_s", "sent"), [(40, None, "40000"), (40, 20, "20000"), (20, 40, "20000")]
)
async def test_a_call_says_when_its_client_or_its_own_caller_gives_up(
    client, server, time, timeout_s, deadline_s, sent
):
    instrument()
    url = f"{server.own}/302?{server.foreign}/200"
    with use_session(Session(CONTEXT)) as session:
        if deadline_s:
            deadline.note_timeout(session, deadline_s)
        if client == "aiohttp":
            async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(timeout_s)) as http:
                (await http.get(url)).close()
        else:
            WITH_TIMEOUT[client](url, timeout_s)
    assert server.got("rendezvous-timeout") == [[sent], None]


@pytest.mark.parametrize(
    ("call", "seconds"),
    [
        (lambda url: httpx.get(url, verify=False), 5),  # noqa: S501
        (lambda url: httpx.get(url, verify=False, timeout=None), None),  # noqa: S501, S113
        (requests.get, None),
        (lambda url: requests.get(url, timeout=(10, 40)), 40),
        (lambda url: requests.get(url, timeout=urllib3.Timeout(total=40)), 40),
        (lambda url: HTTPAdapter().send(requests.Request("GET", url).prepare(), False, 40), 40),
        (lambda url: urllib3.PoolManager(timeout=40).request("GET", url), 40),
        (lambda url: urllib3.PoolManager().request("GET", url), None),
        (lambda url: build_opener().open(url).close(), None),
    ],
)
def test_each_form_of_a_timeout_is_sent(server, call, seconds):
    instrument()
    with use_context(CONTEXT):
        call(f"{server.own}/200")
    (sent,) = server.got("rendezvous-timeout")
    assert (sent and round(int(sent[0]) / 1_000)) == seconds


@pytest.mark.parametrize(
    "call",
    [
        lambda url: build_opener().open(url).close(),
        lambda url: urllib3.PoolManager().urlopen("GET", url),
    ],
)
def test_the_default_timeout_of_sockets_is_sent(server, call):
    instrument()
    socket.setdefaulttimeout(40)
    try:
        with use_context(CONTEXT):
            call(f"{server.own}/200")
    finally:
        socket.setdefaulttimeout(None)
    assert server.got("rendezvous-timeout") == [["40000"]]


@pytest.mark.parametrize(
    ("owner", "step"),
    [
        (aiohttp.TCPConnector, "_create_connection"),
        (http_clients, "context_to_send_async"),  # It may wait for registrations.
    ],
)
async def test_the_total_of_aiohttp_includes_all_steps_of_all_hops(server, time, owner, step):
    instrument()
    time.passes(10, owner, step)
    async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(100, sock_read=85)) as http:
        with use_context(CONTEXT):
            for _ in range(2):
                (await http.get(f"{server.own}/302?{server.own}/200")).close()
    assert server.got("rendezvous-timeout") == [["85000"], ["80000"]] * 2


def test_the_total_of_urllib3_includes_its_handshake(server, time):
    instrument()
    time.passes(10, urllib3.HTTPConnectionPool, "_validate_conn")
    with use_context(CONTEXT), urllib3.PoolManager() as http:
        http.request("GET", f"{server.own}/200", timeout=urllib3.Timeout(total=100))
    assert server.got("rendezvous-timeout") == [["90000"]]


@pytest.mark.parametrize("kind", ["requests", "urllib3", "httpx", "httpx with asyncio"])
async def test_the_wait_for_a_connection_uses_up_the_callers_deadline(server, time, kind):
    instrument()
    time.passes(10, urllib3.HTTPConnectionPool, "_get_conn")
    time.passes(10, httpcore.ConnectionPool, "create_connection")
    time.passes(10, httpcore.AsyncConnectionPool, "create_connection")
    with use_session(Session(CONTEXT)) as session:
        deadline.note_timeout(session, 100)
        if kind in WITH_TIMEOUT:
            WITH_TIMEOUT[kind](f"{server.own}/200", 200)
        else:
            async with httpx.AsyncClient(timeout=200, verify=False) as http:  # noqa: S501
                extensions = {"trace": (trace := AsyncMock())}
                response = await http.get(f"{server.own}/200", extensions=extensions)
            assert trace.await_count
            assert response.request.extensions["trace"] is trace
    assert server.got("rendezvous-timeout") == [["90000"]]


@pytest.mark.parametrize(
    ("has_context", "own", "sent"),
    [
        (True, "900000", "900000"),
        (True, "0", "0"),
        (True, "4000", "3000"),  # forwarded, after a second of work
        (False, "4000", None),  # forwarded from a stranger
    ],
)
async def test_the_applications_timeout_header_wins_unless_it_is_only_forwarded(
    client, server, time, has_context, own, sent
):
    instrument()
    received = {"rendezvous-timeout": "4000"} | (CONTEXT.to_headers() if has_context else {})
    call = IncomingCall(
        CallDetails(received), on_dropped=None, start_request=lambda: use_context(CONTEXT)
    )
    time.now_s += 1
    url, headers = f"{server.own}/200", {"Rendezvous-Timeout": own}
    with use_session(call.session):
        if client == "aiohttp":
            async with aiohttp.ClientSession() as http:
                (await http.get(url, headers=headers)).close()
        else:
            get_blocking(client, url, headers, {})
    of_client = {"aiohttp": "300000", "httpx": "5000"}.get(client, "0")
    assert server.got("rendezvous-timeout") == [[sent or of_client]]


async def test_a_signed_header_stays_as_it_is(client, server):
    instrument(baggage=True)
    headers = {"baggage": "a=b", "Authorization": "AWS4-HMAC-SHA256 SignedHeaders=baggage;host"}
    await get(client, f"{server.own}/200", headers)
    assert (server.got(), server.got("baggage")) == ([SENT], [["a=b"]])


@pytest.fixture
def holds(server, monkeypatch):
    """A stand-in for the wait notes how many calls have left before each hold."""
    noted = []

    async def wait(*_, **__):
        noted.append(len(server.calls))

    monkeypatch.setattr(Hold, "_wait", wait)
    instrument(hold=True)
    return noted


async def test_a_call_is_held_once_also_after_a_redirect(client, server, holds):
    await get(client, f"{server.foreign}/200")
    await get(client, f"{server.own}/302?{server.foreign}/200")
    assert holds == [0, 2]


async def test_the_hold_of_a_redirect_leaves_time_for_the_call(server, monkeypatch, time):
    time.passes(20, Recorder, "do_GET")
    monkeypatch.setattr(http_clients, "Hold", new_hold := Mock(return_value=AsyncMock()))
    instrument(hold=True, hold_timeout=200)
    async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=100)) as http:
        with use_context(CONTEXT):
            (await http.get(f"{server.own}/302?{server.foreign}/200")).close()
    new_hold.assert_called_once_with(ANY, 40)


def test_the_calls_of_botocore_get_no_header_and_no_hold(server, holds):
    with closing(URLLib3Session()) as http, use_context(CONTEXT):
        for url in (server.own, server.foreign):
            http.send(AWSRequest("GET", f"{url}/200").prepare())
    assert (server.got(), holds) == ([None, None], [])


def test_a_pool_keeps_its_headers_and_learns_from_each_attempt(server):
    instrument()
    headers = urllib3.response.HTTPHeaderDict([("x", "1"), ("x", "2")])
    retries = urllib3.Retry(1, status_forcelist=[503], raise_on_status=False)
    with urllib3.connection_from_url(server.own, headers=headers) as pool:
        with use_context(CONTEXT):
            pool.urlopen("GET", "/503", retries=retries)
        pool.urlopen("GET", "/200")
    assert server.got() == [SENT, ["1;r=r1;v=10"], None]
    assert server.got("x")[0] == server.got("x")[2]


@pytest.mark.parametrize(("copies_context", "sent"), [(False, "60000"), (True, "40000")])
def test_a_timeout_header_that_equals_the_received_one_by_chance_still_wins(
    server, time, copies_context, sent
):
    instrument()
    received = {"rendezvous-timeout": "60000"} | CONTEXT.to_headers()
    call = IncomingCall(CallDetails(received), on_dropped=None, start_request=None)
    headers = received if copies_context else {"rendezvous-timeout": "60000"}
    with use_session(call.session):
        requests.get(f"{server.own}/200", headers=headers, timeout=40)
    assert server.got("rendezvous-timeout") == [[sent]]


def test_a_copy_of_a_visitors_header_is_passed_on_as_claims(server):
    instrument()
    invented = f"shop-{'0' * 26}"
    received = {CONTEXT_HEADER: f"1;r=r1;v=900;m=!{invented}"}
    with use_session(unverified_session(RendezvousContext.from_headers(received), "r1")):
        requests.get(f"{server.own}/200", headers=received, timeout=40)
    assert server.got(CONTEXT_HEADER) == [[f"1;r=r1;m=;d={invented};k=1;g=1"]]


async def test_a_client_says_how_its_timeout_applies_to_a_streamed_body(server):
    instrument()
    with use_context(CONTEXT):
        WITH_TIMEOUT["requests"](f"{server.own}/200", 40)
        async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=40)) as http:
            (await http.get(f"{server.own}/200")).close()
    assert server.got("rendezvous-timeout-scope") == [["part"], ["body"]]
