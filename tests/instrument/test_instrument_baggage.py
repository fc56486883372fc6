"""The context in W3C baggage, beside the members of the application and of OpenTelemetry."""

from __future__ import annotations

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import grpc
import httpx
import pytest
import requests
from opentelemetry import context as otel_context
from opentelemetry.baggage import get_all
from opentelemetry.baggage.propagation import W3CBaggagePropagator
from opentelemetry.instrumentation.httpx import HTTPXClientInstrumentor

from rendezvous_raft import InvalidArgument, RendezvousContext, use_context
from rendezvous_raft.context import LOST
from rendezvous_raft.context.lineage import Lineage
from rendezvous_raft.instrument.propagate import ContextInstrumentor, Propagation
from rendezvous_raft.propagation.dropped_contexts import dropped_contexts

pytestmark = pytest.mark.slow

MARKERS = tuple((f"shop-{number:026}", "p.1.2.") for number in range(3))
CONTEXT = RendezvousContext(
    "r1", min_revision=7, lineage=Lineage(MARKERS, ("+",), needs_checkpoint=True)
)
TEXT = CONTEXT.encode()
OLDER = "rendezvous=1%3Br%3Dr1"


class Echo(BaseHTTPRequestHandler):
    """Answers with the baggage of the call. `/away` redirects to another name of this server."""

    def do_GET(self):
        body = ",".join(self.headers.get_all("baggage", ["none"])).encode()
        self.send_response(302 if self.path == "/away" else 200)
        self.send_header("Location", f"http://localhost:{self.server.server_port}/")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


@pytest.fixture(scope="module")
def url():
    with ThreadingHTTPServer(("127.0.0.1", 0), Echo) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()
        thread.join()


@contextmanager
def propagating(*, baggage=True):
    clients = ["requests", "httpx", "grpcio"]
    instrumentor = ContextInstrumentor(
        [
            Propagation(clients=clients, hosts=["127.0.0.*"]),
            Propagation(clients=clients, hosts=["127.0.0.1"], baggage=baggage),
        ]
    ).instrument()
    try:
        with use_context(CONTEXT):
            yield
    finally:
        instrumentor.uninstrument()


def with_requests(url, own=None):
    return requests.get(url, headers=own and {"Baggage": own}, timeout=60).text


def with_httpx(url, own=None):
    headers = own and {"Baggage": own}
    return httpx.get(url, headers=headers, follow_redirects=True, verify=False).text  # noqa: S501


def with_httpx_async(url, own=None):
    async def get():
        async with httpx.AsyncClient(follow_redirects=True, verify=False) as client:  # noqa: S501
            return (await client.get(url, headers=own and {"Baggage": own})).text

    return asyncio.run(get())


def members(header):
    """Returns what OpenTelemetry would forward."""
    return dict(get_all(W3CBaggagePropagator().extract({"baggage": header})))


each_client = pytest.mark.parametrize("get", [with_requests, with_httpx, with_httpx_async])


@each_client
def test_the_context_joins_the_members_of_the_application(get, url):
    with propagating():
        assert members(get(url)) == {"rendezvous": TEXT}
        header = get(url, f"user=ann;secret,{OLDER}")
        assert [get(f"{url}/away"), get(f"{url}/away", "user=ann")] == ["none", "user=ann"]
    assert header.startswith("user=ann;secret,rendezvous=")
    assert RendezvousContext.from_headers({"baggage": header}).encode() == TEXT


@each_client
def test_without_the_option_only_an_older_context_is_replaced(get, url):
    with propagating(baggage=False):
        assert [get(url), get(url, "a=1 , b=2")] == ["none", "a=1 , b=2"]
        assert members(get(url, f"a=1,{OLDER}")) == {"a": "1", "rendezvous": TEXT}


def test_the_members_of_the_application_never_give_way(url):
    def several(count, size=1):
        return ",".join(f"m{number}={'x' * size}" for number in range(count))

    def dropped():
        return dropped_contexts().labels("baggage")._value.get()

    before = dropped()
    with propagating():
        assert members(with_requests(url, several(63)))["rendezvous"] == TEXT
        assert dropped() == before
        for own in (several(64), several(4, 2_040)):
            assert with_requests(url, f"{OLDER},{own}") == own
            assert CONTEXT.to_headers(baggage=f"{OLDER},{own}")["baggage"] == own
        header = with_requests(url, several(4, 2_015))
    assert header.startswith(several(4, 2_015))
    assert RendezvousContext.from_headers({"baggage": header}).unacknowledged == (LOST,)
    assert dropped() == before + 3


@pytest.mark.parametrize("get", [with_httpx, with_httpx_async])
@pytest.mark.parametrize("is_patched_first", [True, False])
@pytest.mark.parametrize("option", [True, False])
def test_opentelemetry_forwards_no_older_context(get, url, is_patched_first, option):
    @contextmanager
    def tracing():
        HTTPXClientInstrumentor().instrument()
        try:
            yield
        finally:
            HTTPXClientInstrumentor().uninstrument()

    def sent(received, own=None):
        token = otel_context.attach(W3CBaggagePropagator().extract({"baggage": received}))
        try:
            header = get(url, own)
            assert get_all() == members(received)
        finally:
            otel_context.detach(token)
        return members(header)

    added = {"rendezvous": TEXT} if option else {}
    with ExitStack() as stack:
        for patch in (tracing(), propagating(baggage=option))[:: 1 if is_patched_first else -1]:
            stack.enter_context(patch)
        assert sent(f"user=ann,{OLDER}") == {"user": "ann", "rendezvous": TEXT}
        assert sent("user=ann") == {"user": "ann", **added}
        assert sent("", "own=1") == {"own": "1", **added}


@pytest.mark.parametrize("target", ["ipv6:[::1],[::1]", "unix:shop[1].sock", "[::1"])
async def test_a_channel_of_grpc_accepts_a_target_that_is_no_url(target):
    async with grpc.aio.insecure_channel(target) as plain:
        state = plain.get_state()
    with propagating(), grpc.insecure_channel(target) as channel:
        assert isinstance(channel, grpc.Channel)
        async with grpc.aio.insecure_channel(target) as other:
            assert other.get_state() == state


@pytest.mark.parametrize("is_async", [False, True])
def test_calls_of_grpc_have_baggage(is_async):
    def echo(_, call):
        (header,) = (value for name, value in call.invocation_metadata() if name == "baggage")
        return header.encode()

    async def call_async(target, metadata):
        async with grpc.aio.insecure_channel(target) as channel:
            return await channel.unary_unary("/test/Echo")(b"", metadata=metadata, timeout=60)

    def call(target, metadata):
        if is_async:
            return asyncio.run(call_async(target, metadata))
        with grpc.insecure_channel(target) as channel:
            return channel.unary_unary("/test/Echo")(b"", metadata=metadata, timeout=60)

    methods = {"Echo": grpc.unary_unary_rpc_method_handler(echo)}
    with ThreadPoolExecutor(1) as pool:
        server = grpc.server(pool, [grpc.method_handlers_generic_handler("test", methods)])
        target = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
        server.start()
        try:
            with propagating():
                header = call(target, (("baggage", "a=1"), ("baggage", "b=2")))
            with propagating(baggage=False):
                plain = call(target, (("baggage", "a=1"),))
        finally:
            server.stop(None).wait()
    assert members(header.decode()) == {"a": "1", "b": "2", "rendezvous": TEXT}
    assert plain == b"a=1"


@pytest.mark.parametrize("fields", [{"baggage": "yes", "hosts": ["a"]}, {"baggage": True}])
def test_a_wrong_option_is_refused(fields):
    with pytest.raises(InvalidArgument, match="baggage"):
        Propagation(clients=["boto3"], **fields)
