"""Each delay gets one span in OpenTelemetry's current trace. The datastore is a stand-in."""

from __future__ import annotations

import subprocess
import sys
from concurrent.futures import Future
from contextlib import closing, suppress
from dataclasses import replace
from math import inf
from threading import Event
from types import SimpleNamespace

import grpc
import pytest
from opentelemetry.sdk.trace import SpanProcessor
from support.spans import SERVER, traced
from tracking_bench import (
    FALLBACK,
    LENIENT,
    STRICT,
    answering,
    new_id,
    page_after,
    request,
    sync_and_async,
)

from rendezvous_raft import DeadlineExceeded, current_context
from rendezvous_raft.client import background
from rendezvous_raft.context import use_session
from rendezvous_raft.context.deadline import note_timeout
from rendezvous_raft.context.handling import Priority
from rendezvous_raft.instrument import Rule, confirm_writes, hold
from rendezvous_raft.instrument.request import cluster_client
from rendezvous_raft.instrument.tasks import jobs
from rendezvous_raft.serverless import rendezvous_handler
from rendezvous_raft.shims.tracking import WriteTracker
from rendezvous_raft.tracking.read_source import SeenMarkers, Source
from rendezvous_raft.tracking.reads import unprotected
from rendezvous_raft.tracking.reads.reader import Reader
from rendezvous_raft.tracking.sync_async import run_now

pytestmark = pytest.mark.slow


@pytest.fixture
def page():
    with traced() as trace:
        yield trace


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
        (0.3, FALLBACK, {"fall_back": answering(False)}, "visible", 0.3),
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
    assert span.attributes.get("rendezvous.fallback_failed", False) == bool(source)


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("db:5432/shop", ("db", 5432, "shop")),
        ("::1:5432/shop", ("::1", 5432, "shop")),
        ("/run/postgresql:5432/shop", ("/run/postgresql", 5432, "shop")),
        ("/run/redis.sock", ("/run/redis.sock", None, None)),
        ("/run/mongodb.sock:None", ("/run/mongodb.sock", None, None)),
        ("app:secret@db:5432/shop", ("db", 5432, "shop")),
        ("store://app:se/c@ret@db:7/shop?password=secret", ("db", 7, "shop")),
    ],
)
def test_a_span_names_the_server_without_credentials(server, page, name, expected):
    server.name = name
    server.read(request(server.write(0.3)), system="postgresql")
    assert page.take(*SERVER, "db.namespace") == [("visible", "postgresql", *expected)]


def test_a_checkpoint_that_outwaits_a_cookie_does_not_hide_a_stuck_replica(server, world, page):
    server.lag_s = inf
    for _ in range(40):
        world.sleep(0.5)
        (session := page_after(server.write(inf), patience_s=0.05)).needs.make_fresh(Priority.PAGE)
        server.read(session, LENIENT, may_lag=lambda _: True)
    assert set(page.take("rendezvous.cause")[-20:]) == {("unproven", "stuck_replica")}


def test_a_span_tells_lag_a_deadline_a_stuck_replica_and_a_lost_write_apart(server, world, page):
    server.read(request(server.write(0.3)), LENIENT)
    note_timeout(hurried := request(server.write(0.9)), 0.5)
    server.read(hurried, LENIENT)
    server.releases = True
    server.read(request(new_id(age_s=5)), replace(LENIENT, timeout=3))
    assert page.take("rendezvous.cause") == [
        ("visible", "lag"),
        ("unproven", "deadline"),
        ("visible", "lost_write"),
    ]
    for lag_s, cause in ((1.5, "lag"), (inf, "stuck_replica"), (0.01, "lag")):
        for _ in range(6):  # Reads that fall back at once never see their own marker arrive.
            world.sleep(1)
            session = request(server.write(lag_s))
            server.read(session, FALLBACK, fall_back=answering(True))
            server.read(
                session,
                FALLBACK,
                check_markers=lambda _, markers: markers,
                seen_markers=SeenMarkers(),
            )
        assert page.take("rendezvous.cause")[3:] == [("fallback", cause)] * 3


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
    assert page.take("rendezvous.cause") == [("visible", "checkpoint")]


@pytest.mark.parametrize(("lag_s", "expected"), [(0.3, "visible"), (inf, "unproven cookie")])
def test_a_read_that_fails_on_the_primary_gets_one_span(server, page, lag_s, expected):
    attempts = [server.primary(query_s=0.1, succeeds=False)]

    async def fall_back(*arguments):
        return bool(attempts) and await attempts.pop()(*arguments)

    server.read(page_after(server.write(lag_s)), FALLBACK, fall_back=fall_back)
    assert summary(page) == [f"rendezvous.read {expected}"]
    assert seconds(page.spans()[0]) == min(lag_s, 0.5)
    assert page.take("rendezvous.fallback_failed")[0][1] is True


def test_the_span_of_a_fallback_ends_before_its_query(server, page):
    rule = replace(FALLBACK, primary_after=0.3)
    server.read(request(server.write(inf)), rule, fall_back=server.primary(query_s=5))
    assert (summary(page), seconds(page.spans()[0])) == (["rendezvous.read fallback"], 0.3)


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
        client.register_branch("posts", regions=["us"], monitored=False)
        client.wait_request(service="post", timeout=60)
    assert summary(page) == [
        "rendezvous.wait unproven no_context",
        "rendezvous.wait unproven unannounced",
    ]


@pytest.fixture
def tracer(monkeypatch):
    """Intercepts new channels as OpenTelemetry does. Returns the calls that it would trace."""
    traced_calls, plain = [], grpc.insecure_channel

    class Interceptor(grpc.UnaryUnaryClientInterceptor):
        __module__ = "opentelemetry.instrumentation.grpc"

        def intercept_unary_unary(self, continuation, details, request):
            traced_calls.append(details.method.rpartition("/")[2])
            return continuation(details, request)

    monkeypatch.setattr(
        grpc, "insecure_channel", lambda *to: grpc.intercept_channel(plain(*to), Interceptor())
    )
    return traced_calls


def test_a_registration_in_the_background_starts_no_trace(tracer, rendezvous_server):
    client = rendezvous_server.client("us")
    with client.request():
        with WriteTracker(client, "shop", regions=["us"]).track(bool) as branch_id:
            pass
        background.finish(client)
        client.check_request()
    assert (branch_id in rendezvous_server.open_branches(), tracer) == (True, ["CheckRequest"])


@pytest.mark.parametrize("is_answered", [True, False])
def test_a_task_that_waits_for_its_registrations_gets_a_span(page, monkeypatch, is_answered):
    session = request()
    session.writes.begin_write(branch_id := new_id())
    monkeypatch.setattr(jobs, "RESULT_DELAY_S_MAX", 0.01)
    monkeypatch.setattr(jobs, "_outage", type(jobs._outage)())
    answers = [lambda: session.writes.acknowledge([branch_id], revision=2)] * is_answered
    monkeypatch.setattr("rendezvous_raft.propagation.calls.hurry_hooks", answers)
    with use_session(session):
        jobs.confirm_own_writes()
        if is_answered:
            jobs.confirm_own_writes()  # Nothing is left to wait for.
    assert summary(page) == [
        f"rendezvous.register {'registered' if is_answered else 'unproven unavailable'}"
    ]


def test_a_confirmed_write_gets_a_span(rendezvous_server, page, monkeypatch):
    client, may_register, real = rendezvous_server.client("us"), Event(), Future.result

    class Slow(type(client)):
        def register_branch(self, *arguments, **options):
            may_register.wait()
            return super().register_branch(*arguments, **options)

    client.__class__ = Slow
    monkeypatch.setattr(Future, "result", lambda *some: (may_register.set(), real(*some))[1])
    with client.request(), confirm_writes(), WriteTracker(client, "s", regions=["us"]).track(bool):
        pass
    assert summary(page) == ["rendezvous.register registered"]


def test_rendezvous_never_imports_opentelemetry():
    program = """
import sys
from rendezvous_raft.context.handling import Priority
from rendezvous_raft.instrument import Rule
from rendezvous_raft.testing import TestServer
from rendezvous_raft.tracking.reads import unprotected
with TestServer() as server, (client := server.client("us")).request():
    client.register_branch("posts", regions=["us"])
    client.wait_request(timeout=0.01)
unprotected.note_read([Rule(service="posts")], is_replica=True)
sys.exit(any(name.startswith("opentelemetry") for name in sys.modules))
"""
    subprocess.run([sys.executable, "-c", program], check=True, capture_output=True)
