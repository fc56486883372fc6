"""Each delay gets one span in OpenTelemetry's current trace. The datastore is a stand-in."""

from __future__ import annotations

import subprocess
import sys
from contextlib import closing, suppress
from math import inf
from types import SimpleNamespace

import pytest
from opentelemetry import trace
from opentelemetry.sdk.trace import SpanProcessor, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from tracking_bench import (
    FALLBACK,
    STRICT,
    answering,
    new_id,
    page_after,
    request,
    sync_and_async,
)

from rendezvous_raft import DeadlineExceeded, current_context
from rendezvous_raft.instrument import Rule, hold
from rendezvous_raft.instrument.request import cluster_client
from rendezvous_raft.serverless import rendezvous_handler
from rendezvous_raft.tracking import unprotected
from rendezvous_raft.tracking.read_source import Source
from rendezvous_raft.tracking.reads import Reader
from rendezvous_raft.tracking.sync_async import run_now

pytestmark = pytest.mark.slow


@pytest.fixture
def page(monkeypatch):
    """Runs the test within a span. `page.spans()` returns the finished ones."""
    provider, exporter = TracerProvider(shutdown_on_exit=False), InMemorySpanExporter()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    monkeypatch.setattr(trace, "get_tracer_provider", lambda: provider)

    def spans():
        found = exporter.get_finished_spans()
        assert all(one.parent.span_id == parent.get_span_context().span_id for one in found)
        return found

    with provider.get_tracer("shop").start_as_current_span("page") as parent:
        yield SimpleNamespace(spans=spans, provider=provider)


def summary(page):
    def describe(span):
        details = (span.attributes.get(one) for one in ("rendezvous.reason", "error.type"))
        return " ".join(filter(None, (span.name, span.attributes["rendezvous.outcome"], *details)))

    return list(map(describe, page.spans()))


def seconds(span):
    return round((span.end_time - span.start_time) / 1e9, 1)


@sync_and_async
@pytest.mark.parametrize(
    ("lag_s", "rule", "source", "expected", "duration_s"),
    [
        (0.3, STRICT, {}, "visible", 0.3),
        (0.3, FALLBACK, {"move": answering(True)}, "fallback", 0),
        (inf, FALLBACK, {}, "unproven timeout", 1),
        (inf, STRICT, {}, "error DeadlineExceeded", 1),
    ],
)
def test_a_delayed_read_gets_one_span(server, page, lag_s, rule, source, expected, duration_s):
    server.read(request(server.write(lag_s)), rule, **source)
    assert summary(page) == [f"rendezvous.read {expected}"]
    (span,) = page.spans()
    assert seconds(span) == duration_s
    assert span.status.is_ok == ("error" not in expected)
    assert (span.attributes["rendezvous.service"], span.attributes["rendezvous.request_id"]) == (
        "shop",
        "r",
    )
    assert span.attributes["rendezvous.region"] == "".join(rule.regions)


def test_a_healthy_replica_gives_no_span(server, page):
    server.lag_s = 0.005
    for session in (request(), request(server.write()), request().fresh_from_now(), None):
        assert server.read(session, FALLBACK)[0] == "read"
    assert summary(page) == []


def test_a_slow_checkpoint_gets_a_span(server, world, page):
    async def commit_far_away(*arguments):
        world.sleep(0.4)
        return await commit(*arguments)

    commit, server.commit = server.commit, commit_far_away
    server.read(request().fresh_from_now(), FALLBACK)
    assert (summary(page), seconds(page.spans()[0])) == (["rendezvous.read visible"], 0.4)


@pytest.mark.parametrize(("lag_s", "expected"), [(0.3, "visible"), (inf, "unproven cookie")])
def test_a_read_that_first_chooses_its_server_gets_one_span(server, page, lag_s, expected):
    session = page_after(server.write(lag_s))
    for decides in (False, True):
        server.read(session, FALLBACK, decides=decides)
    assert summary(page) == [f"rendezvous.read {expected}"]
    assert seconds(page.spans()[0]) == min(lag_s, 0.5)


def test_a_read_that_is_only_counted_gets_a_span(page):
    unprotected.note_read([STRICT], is_replica=True)
    assert summary(page) == ["rendezvous.read unproven no_request"]


def test_a_broken_processor_fails_no_read(server, page):
    class Broken(SpanProcessor):
        def on_start(self, *_, **__):
            raise RuntimeError

    page.provider.add_span_processor(Broken())
    assert server.read(request(server.write(0.3))) == ("read", 0.3)


@pytest.mark.parametrize(
    ("is_closed", "on_timeout", "expected"),
    [
        (True, "raise", "visible"),
        (False, "proceed", "unproven timeout"),
        (False, "raise", "error DeadlineExceeded"),
    ],
)
def test_an_explicit_wait_gets_one_span(rendezvous_server, page, is_closed, on_timeout, expected):
    client = rendezvous_server.client("us")
    with client.request(), suppress(DeadlineExceeded):
        branch = client.register_branch("posts", regions=["us"], monitored=False)
        request_id = current_context().request_id
        if is_closed:
            client.close_branch(branch.branch_id, "us")
        client.wait_request(service="posts", timeout=0.05, on_timeout=on_timeout)
    assert summary(page) == [f"rendezvous.wait {expected}"]
    names = ("service", "region", "request_id")
    attributes = [page.spans()[0].attributes[f"rendezvous.{one}"] for one in names]
    assert attributes == ["posts", "us", request_id]


def test_the_calls_to_a_node_within_a_read_or_a_hold_get_no_span(
    rendezvous_server, page, monkeypatch
):
    client = rendezvous_server.client("us")
    monkeypatch.setattr(cluster_client, "_waiters", {})
    cluster_client.use_clients(client, None)
    rule = Rule(service="shop", regions=["us"], timeout=0.3, on_timeout="proceed")
    with client.request():
        client.register_branch("shop", regions=["us"], branch_id=new_id())
        source = Source("db", lambda *_: [])
        run_now(Reader(client, None).wait([rule], source, is_async=False))
        assert not hold(0.3)
    assert [one.split()[:2] for one in summary(page)] == [
        ["rendezvous.read", "unproven"],
        ["rendezvous.hold", "unproven"],
    ]


def test_the_wait_of_a_lambda_function_gets_a_span(rendezvous_server, page):
    client = rendezvous_server.client("us")
    with client.request():
        branch = client.register_branch("posts", regions=["us"], monitored=False)
        client.close_branch(branch.branch_id, "us")
        event = {"rendezvous_context": current_context().encode()}
    handler = rendezvous_handler(client, wait_for=["posts"])(lambda *_: None)
    handler(event, SimpleNamespace(get_remaining_time_in_millis=lambda: 60_000))
    assert summary(page) == ["rendezvous.wait visible"]


@pytest.mark.parametrize(
    ("has_context", "writes", "options", "expected"),
    [
        (True, False, {}, "visible"),
        (False, False, {"start_request": True}, "visible"),
        (True, True, {"on_timeout": "proceed"}, "unproven timeout"),
        (False, False, {"on_missing": "proceed"}, "unproven no_context"),
    ],
)
def test_the_span_of_a_lambda_function_that_runs_has_no_error(
    rendezvous_server, page, has_context, writes, options, expected
):
    client = rendezvous_server.client("us")
    with client.request():
        if writes:
            client.register_branch("posts", regions=["us"], monitored=False)
        event = {"rendezvous_context": current_context().encode()} if has_context else {}
    handler = rendezvous_handler(client, wait_for=["posts"], **options)(lambda *_: None)
    handler(event, SimpleNamespace(get_remaining_time_in_millis=lambda: 60_000 - 58_000 * writes))
    assert summary(page) == [f"rendezvous.wait {expected}"]


def test_a_wait_that_proves_nothing_does_not_call_the_writes_visible(rendezvous_server, page):
    client = rendezvous_server.client("us")
    client.wait_request(service="posts", on_missing="proceed")
    with client.request(), closing(client.subscribe("posts", "us")) as monitor:
        next(monitor)
        client.register_branch("posts", regions=["us"])
        client.wait_request(service="post", timeout=60)
    assert summary(page) == [
        "rendezvous.wait unproven no_context",
        "rendezvous.wait unproven unannounced",
    ]


def test_rendezvous_never_imports_opentelemetry():
    program = """
import sys
from rendezvous_raft.instrument import Rule
from rendezvous_raft.testing import TestServer
from rendezvous_raft.tracking import unprotected
with TestServer() as server, (client := server.client("us")).request():
    client.register_branch("posts", regions=["us"])
    client.wait_request(timeout=0.01)
unprotected.note_read([Rule(service="posts")], is_replica=True)
sys.exit(any(name.startswith("opentelemetry") for name in sys.modules))
"""
    subprocess.run([sys.executable, "-c", program], check=True, capture_output=True)
