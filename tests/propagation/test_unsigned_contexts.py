"""What a service that users call makes of a context, with and without a valid signature."""

from __future__ import annotations

from urllib.parse import quote

import grpc
import pytest

from rendezvous_raft import RendezvousContext, current_context
from rendezvous_raft.context import CONTEXT_HEADER, Session, claims, use_session
from rendezvous_raft.context.deadline import seconds_to_deadline
from rendezvous_raft.context.handling import Priority
from rendezvous_raft.context.lineage import Lineage
from rendezvous_raft.instrument.receive import ReceiverInstrumentor, Reception
from rendezvous_raft.instrument.request.incoming import IncomingPolicy, use_shards_of
from rendezvous_raft.propagation import asgi, context_headers, wsgi
from rendezvous_raft.propagation.calls import CallDetails, IncomingCall, learn
from rendezvous_raft.propagation.grpc import ClientInterceptor
from rendezvous_raft.protocol.ids import IdFactory
from rendezvous_raft.protocol.shard_map import request_id_in

SECRET = "s" * 16
EDGE = IncomingPolicy(start_requests=True, contexts_from="private", secret=SECRET)
MARKER = IdFactory().branch_id("shop")
TEXT = f"1;r=sent;v=900;c=0f1e2d3c4b5a6978;q={MARKER};m=!{MARKER}"


def call(headers, policy=EDGE):
    return IncomingCall(CallDetails(headers), on_dropped=None, start_request=None, admission=policy)


def sent_by(secret, text=TEXT):
    """Returns the headers of a call from a service with this secret in its rules."""
    rules = ReceiverInstrumentor([Reception(libraries=[], cookie_fallback_secret=secret)])
    rules.instrument()
    try:
        with use_session(Session(RendezvousContext.decode(text))):
            return context_headers()
    finally:
        rules.uninstrument()


@pytest.mark.parametrize(
    ("secret", "is_believed"), [(SECRET, True), ("t" * 16, False), ("", False)]
)
def test_only_a_service_with_the_same_secret_is_believed(secret, is_believed):
    session = call(sent_by(secret)).session
    assert session.request_id == "sent"
    assert (list(session.writes.markers) == [MARKER]) == is_believed


def test_a_signed_header_does_not_vouch_for_a_second_one():
    pairs = [*sent_by(SECRET, "1;r=sent;v=1").items(), (CONTEXT_HEADER, TEXT)]
    assert call(pairs).session.writes.markers == {}


@pytest.mark.parametrize("is_signed", [True, False])
def test_the_sdks_middleware_follows_the_rules_of_its_process(is_signed):
    """It is outermost, so the instrumentation's own middleware never sees the call."""
    headers = sent_by(SECRET if is_signed else "")
    rule = Reception(libraries=[], start_requests=True, cookie_fallback_secret=SECRET)
    rules = ReceiverInstrumentor([rule]).instrument()
    try:
        assert (list(call(headers, None).session.writes.markers) == [MARKER]) == is_signed
    finally:
        rules.uninstrument()


def test_an_internal_service_needs_no_signature():
    assert list(call({CONTEXT_HEADER: TEXT}, IncomingPolicy()).session.writes.markers) == [MARKER]


@pytest.mark.parametrize("name", [CONTEXT_HEADER, "baggage"])
async def test_no_carrier_makes_a_marker_or_a_revision_of_a_visitors_header(name):
    seen, value = [], TEXT if name == CONTEXT_HEADER else f"rendezvous={quote(TEXT)}"

    def app(*_):
        seen.append(current_context())
        return []

    async def app_async(*_):
        app()

    environ = {f"HTTP_{name.upper().replace('-', '_')}": value, "REMOTE_ADDR": "127.0.0.1"}
    wsgi.ContextMiddleware(app, admission=EDGE)(environ, None)
    for kind in ("http", "websocket"):
        scope = {"type": kind, "headers": [(name.encode(), value.encode())]}
        await asgi.ContextMiddleware(app_async, admission=EDGE)(scope, None, None)
    assert seen == [RendezvousContext("sent")] * 3
    assert [one.lineage for one in seen] == [
        Lineage(claims=(f"!{MARKER}",), needs_checkpoint=True, priority=Priority.READ)
    ] * 3


def test_an_unsigned_caller_learns_of_the_writes_but_gets_no_signature():
    caller, written = Session(RendezvousContext.decode(TEXT)), IdFactory().branch_id("shop")
    served = call(caller.context.to_headers())
    assert served.response_headers() == {}
    served.session.writes.name_marker(written, "", is_registered=False)
    learn(caller, headers := served.response_headers(), None)
    assert list(caller.writes.markers) == [MARKER, written]
    assert headers[CONTEXT_HEADER] == f"1;r=sent;q={written};m=!{written}"


def test_a_gateway_that_copies_a_visitors_header_passes_on_only_claims():
    class Call(grpc.ClientCallDetails):
        metadata = ((CONTEXT_HEADER, TEXT),)

    sent = []

    def send_grpc(details, _):
        sent.append(details.metadata)
        raise ConnectionError

    with use_session(call({CONTEXT_HEADER: TEXT}).session), pytest.raises(ConnectionError):
        ClientInterceptor().intercept_unary_unary(send_grpc, Call(), b"")
    assert RendezvousContext.from_headers(sent[0]).lineage == Lineage(
        claims=(f"!{MARKER}",), needs_checkpoint=True, priority=Priority.READ
    )


def test_an_invented_shard_causes_no_failed_call_to_the_cluster(rendezvous_server):
    client = rendezvous_server.client("eu")
    use_shards_of(client)
    served = call({CONTEXT_HEADER: f"1;r={request_id_in('invented', IdFactory().request_id())}"})
    with use_session(served.session):
        client.register_branch("shop", regions=["eu"])
        assert current_context().lineage.claims == ("*",)
    assert served.response_headers() == {CONTEXT_HEADER: "cut"}


def test_claims_without_room_still_cause_a_fresh_read():
    many = tuple(IdFactory().branch_id("shop") for _ in range(100))
    text = RendezvousContext("r", lineage=Lineage(((MARKER, ""),), claims=many)).encode()
    assert text == f"1;r=r;m=!{MARKER};d=*"


def test_an_unsigned_timeout_leaves_time_for_a_fresh_read(monkeypatch):
    monkeypatch.setattr(claims.clock, "monotonic", lambda: 0)
    timeout = {"rendezvous-timeout": "1"}
    calls = (call(sent_by(secret) | timeout) for secret in (SECRET, ""))
    assert [seconds_to_deadline(one.session) for one in calls] == [0.001, 1]


def test_a_wait_does_not_succeed_before_a_claimed_branch_is_registered(
    rendezvous_server, monkeypatch
):
    monkeypatch.setattr(claims, "PATIENCE_S", 600)
    client = rendezvous_server.client("eu")
    with use_session(call({CONTEXT_HEADER: f"1;r=sent;q={MARKER}"}).session):
        client.register_branch("other", regions=["eu"])
        assert client.wait_request(service="shop", timeout=0.02).timed_out
        client.register_branch("shop", regions=["eu"], branch_id=MARKER)
        assert client.wait_request(service="shop", timeout=0).timed_out
        rendezvous_server.become_visible("shop")
        assert not client.wait_request(service="shop", timeout=10).timed_out


async def test_a_wait_ignores_an_invented_branch_after_a_while(rendezvous_server, monkeypatch):
    monkeypatch.setattr(claims, "PATIENCE_S", 0.05)
    client = rendezvous_server.async_client("eu")
    with use_session(call({CONTEXT_HEADER: TEXT}).session):
        await client.register_branch("other", regions=["eu"])
        assert not (await client.wait_request(service="shop", timeout=10)).timed_out
