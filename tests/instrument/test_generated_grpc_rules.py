"""The rules of `init` carry the context between services, and harm no other user of gRPC."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest
from opentelemetry.proto.collector.trace.v1 import trace_service_pb2, trace_service_pb2_grpc

from rendezvous_raft.operations.admin.rules import plan_rules
from rendezvous_raft.operations.admin.servers import parse_server

pytestmark = pytest.mark.slow

SERVICES = """
import asyncio, json, sys, grpc
from concurrent.futures import ThreadPoolExecutor
from rendezvous_raft.context import current_session, use_session
from rendezvous_raft.instrument.request.incoming import new_request
from rendezvous_raft.protocol.ids import IdFactory

def write():  # a stand-in for a driver's hook
    current_session().writes.name_marker(IdFactory().branch_id("shop"), "", is_registered=False)

def handle(*_):
    known = len(current_session().writes.markers)
    write()
    return b"%d" % known

async def handle_async(*_):
    return handle()

def listen(server, function):
    method = {"Call": grpc.unary_unary_rpc_method_handler(function)}
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("Shop", method)])
    return f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"

async def from_thread(target):
    with grpc.insecure_channel(target.encode()) as channel:
        return await asyncio.to_thread(channel.unary_unary("/Shop/Call"), b"")

async def from_loop(target):
    async with grpc.aio.insecure_channel(target) as channel:
        return await channel.unary_unary("/Shop/Call")(b"")

async def main():
    threaded, on_loop = grpc.server(ThreadPoolExecutor(1)), grpc.aio.server()
    targets = listen(threaded, handle), listen(on_loop, handle_async)
    threaded.start(), await on_loop.start()
    seen = []
    for target in targets:
        for call in (from_thread, from_loop):
            with use_session(request := new_request()):
                write()
                seen.append([int(await call(target)), len(request.writes.markers)])
    threaded.stop(None).wait(), await on_loop.stop(None)
    print(json.dumps(seen))

asyncio.run(main())
"""
BY_NAME = """
import json, socket, sys, threading, flask, requests
from wsgiref.simple_server import WSGIRequestHandler, make_server
from rendezvous_raft.context import current_session, use_session
from rendezvous_raft.context.claims import is_unverified
from rendezvous_raft.instrument.request.incoming import new_request
from rendezvous_raft.protocol.ids import IdFactory

def write():  # a stand-in for a driver's hook
    current_session().writes.name_marker(IdFactory().branch_id("shop"), "", is_registered=False)

app, resolve = flask.Flask("orders"), socket.getaddrinfo
socket.getaddrinfo = lambda _, *rest, **named: resolve("127.0.0.1", *rest, **named)
WSGIRequestHandler.log_message = lambda *_: None

@app.get("/")
def handle():
    known = [len(current_session().writes.markers), is_unverified(current_session())]
    write()
    return known

server, http = make_server("127.0.0.1", 0, app), requests.Session()
threading.Thread(target=server.serve_forever, daemon=True).start()
http.trust_env = False
with use_session(request := new_request()):
    write()
    known = http.get(f"http://{sys.argv[1]}:{server.server_port}/").json()
print(json.dumps([*known, len(request.writes.markers)]))
"""
TRACED = """
import json, sys, flask, prometheus_client
from opentelemetry.exporter.otlp.proto.grpc.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.trace import TracerProvider, export
from rendezvous_raft.client.evidence import reads_without_evidence

provider, app = TracerProvider(), flask.Flask("shop")
exporter = OTLPSpanExporter(sys.argv[1], insecure=True, headers={"tenant": "shop"}, timeout=120)
provider.add_span_processor(getattr(export, sys.argv[2])(exporter))
record = lambda name: provider.get_tracer("shop").start_span(name).end()

@app.get("/")
def page():
    record("in a request")
    return str(provider.force_flush(120_000))

record("at the start")
answer = app.test_client().get("/").text
record("at the exit")
samples = (one for family in prometheus_client.REGISTRY.collect() for one in family.samples)
dropped = sum(one.value for one in samples if one.name == "rendezvous_context_dropped_total")
print(json.dumps([answer, dropped, reads_without_evidence()]))
"""
WITHOUT_GRPC = """
import sys
sys.modules["grpc"] = None  # Each import of it fails.
import flask, httpx, psycopg
app = flask.Flask("shop")
app.get("/")(lambda: "1")
print(app.test_client().get("/").text)
"""


@pytest.fixture
def rules(tmp_path):
    file, server = tmp_path / "rendezvous-rules.toml", parse_server("postgresql://127.0.0.1/shop")
    file.write_text(plan_rules(file, [server], standalone=True).addition)
    return file


def run(rules, program, *arguments):
    """Returns the JSON that a program prints under `rendezvous run`. It must log nothing."""
    done = subprocess.run(
        [sys.executable, "-m", "rendezvous_raft", "run", sys.executable, "-c", program, *arguments],
        cwd=rules.parent,
        env=os.environ | {"GRPC_VERBOSITY": "NONE"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert (done.returncode, done.stderr) == (0, "")
    return json.loads(done.stdout)


def test_callers_and_services_of_both_kinds_learn_of_each_others_writes(rules):
    assert run(rules, SERVICES) == [[1, 2]] * 4


def test_a_service_with_a_short_name_gets_a_signed_context_and_returns_its_writes(rules):
    assert run(rules, BY_NAME, "orders") == [1, False, 2]


def test_rules_that_omit_grpcio_send_no_context(rules):
    rules.write_text(rules.read_text().replace(' "grpcio",', ""))
    assert run(rules, SERVICES) == [[0, 1]] * 4


def test_an_application_without_grpcio_runs_without_a_warning(rules):
    assert run(rules, WITHOUT_GRPC) == 1


class Collector(trace_service_pb2_grpc.TraceServiceServicer):
    """A stand-in for OpenTelemetry's collector. It keeps the metadata of each span's export."""

    def __init__(self):
        self.exports = []

    def Export(self, request, context):
        scopes = (scope for one in request.resource_spans for scope in one.scope_spans)
        metadata = dict(context.invocation_metadata())
        self.exports += [(span.name, metadata) for scope in scopes for span in scope.spans]
        return trace_service_pb2.ExportTraceServiceResponse()


@pytest.mark.parametrize("processor", ["SimpleSpanProcessor", "BatchSpanProcessor"])
def test_an_otlp_exporter_delivers_every_span_and_nothing_is_reported(rules, processor):
    with ThreadPoolExecutor(1) as pool:
        server, collector = grpc.server(pool), Collector()
        trace_service_pb2_grpc.add_TraceServiceServicer_to_server(collector, server)
        target = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
        server.start()
        try:
            assert run(rules, TRACED, target, processor) == ["True", 0, {}]
        finally:
            server.stop(None).wait()
    received = [(name, metadata["tenant"]) for name, metadata in collector.exports]
    assert received == [(name, "shop") for name in ("at the start", "in a request", "at the exit")]
    if processor == "SimpleSpanProcessor":  # It exports within the request.
        assert "rendezvous-context" in collector.exports[1][1]
