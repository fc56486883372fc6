"""Which contexts the edge accepts, and how much it adds to a response. Nothing uses a socket.

The *edge* is the service that gets requests from outside. It may refuse a caller's context, and it
returns a request's writes in a signed cookie, or in a token for callers without cookies. Those
headers must fit beside the application's own, which take `own_bytes` in these tests.
"""

from __future__ import annotations

import pytest

from rendezvous_raft import InvalidArgument, RendezvousContext, current_context
from rendezvous_raft.context import LOST, Session
from rendezvous_raft.instrument.receive import Reception
from rendezvous_raft.instrument.request.incoming import IncomingPolicy
from rendezvous_raft.propagation import asgi, cookie, cookie_values, wsgi
from rendezvous_raft.propagation.calls import CallDetails, IncomingCall, learn
from rendezvous_raft.propagation.edge import http_headers
from rendezvous_raft.propagation.header_limits import combined
from rendezvous_raft.protocol.ids import IdFactory

JAR = cookie.BrowserCookie(secret="s" * 16, timeout_s=1, max_age_s=60)
SENT = f"1;r=sent;m=!shop-{'0' * 26}"


@pytest.mark.parametrize(
    ("callers", "peer", "headers", "is_accepted"),
    [
        ("anybody", "1.2.3.4", {}, True),
        ("anybody", "127.0.0.1", {"rendezvous-context": "1;r=sent;m=!shop-x"}, False),
        ("nobody", "127.0.0.1", {}, False),
        ("private", "", {}, True),
        ("private", "::ffff:10.0.0.1", {"x-forwarded-for": "100.64.0.1, fd00::1"}, True),
        ("private", "::1", {"forwarded": "for=10.0.0.1;by=1.2.3.4;host=cafe.de"}, True),
        ("private", "::ffff:1.2.3.4", {"x-forwarded-for": "10.0.0.1"}, False),
        ("private", "10.0.0.1", {"x-forwarded-for": "10.0.0.2, 1.2.3.4:80"}, False),
        ("private", "10.0.0.1", {"x-forwarded-for": "by=, 1.2.3.4"}, False),
        ("private", "10.0.0.1", {"x-forwarded-for": "10.0.0.2," * 200}, False),
        ("private", "10.0.0.1", {"x-real-ip": "1.2.3.4"}, False),
        ("private", "10.0.0.1", {"forwarded": 'for="[2a00::1]:80";proto=https'}, False),
    ],
)
async def test_a_refused_context_gives_way_to_a_new_request(callers, peer, headers, is_accepted):
    """`callers` is the setting `contexts_from`, and `peer` is the address of the connection."""
    seen, headers = [], {"rendezvous-context": SENT} | headers
    policy = IncomingPolicy(start_requests=True, contexts_from=callers)

    def app(*_):
        seen.append(current_context().request_id == "sent")
        return []

    async def app_async(*_):
        app()

    environ = {f"HTTP_{name.upper().replace('-', '_')}": text for name, text in headers.items()}
    wsgi.ContextMiddleware(app, admission=policy)(environ | {"REMOTE_ADDR": peer}, None)
    pairs = [(name.encode(), text.encode()) for name, text in headers.items()]
    scope = {"type": "http", "headers": pairs, "client": (peer, 1)}
    await asgi.ContextMiddleware(app_async, admission=policy)(scope, None, None)
    assert seen == [is_accepted] * 2


def test_unknown_callers_are_an_error():
    with pytest.raises(InvalidArgument, match=r"contexts_from.*anybody, private, nobody"):
        Reception(contexts_from="friends")


def write(own_bytes, headers=(), **given):
    """Returns the id of a request that writes, and the headers added to its response."""
    policy = IncomingPolicy(start_requests=True, cookie=JAR)
    call = IncomingCall(
        CallDetails(headers, **given), on_dropped=None, start_request=None, admission=policy
    )
    for service in ("orders", "cache"):
        call.session.writes.name_marker(
            IdFactory().branch_id(service), "p.1.2.3", is_registered=False
        )
    own = iter([("link", "x" * own_bytes)])
    return call.session.request_id, http_headers(call, is_secure=True, method="GET", own=own)


@pytest.mark.parametrize("carrier", ["cookies", "tokens"])
def test_the_added_headers_fit_beside_those_of_the_application(carrier):
    for own_bytes in (*range(0, 3_300, 97), 5_000, 7_000):
        header = ""
        for _ in range(10):
            value = header if carrier == "cookies" else header.partition("=")[2]
            request_id, added = write(own_bytes, **{carrier: value})
            size = own_bytes + sum(len(name) + len(text) + 4 for name, text in added)
            assert size + 256 < (4_096 if own_bytes < 4_096 else 8_192)
            added = dict(reversed(added))  # the first of each name
            if carrier == "tokens" and "rendezvous-token" in added:
                added.pop("set-cookie", None)
            header = added.get("set-cookie") or f"rendezvous={added['rendezvous-token']}"
            header = header.partition(";")[0]
            JAR.receive(header, next_page := Session.private("next"))
            assert next_page.needs.earlier.sessions[0].request_id == request_id
        assert next_page.needs.earlier.is_cut
    # If the application's own headers leave no space, the edge adds none.
    assert write(3_800)[1] == []


def test_a_long_token_goes_only_to_a_caller_that_has_sent_one():
    token = ""
    for _ in range(8):
        token = dict(write(0, tokens=token)[1])["rendezvous-token"]
    assert len(token) > 1_500
    assert "rendezvous-token" not in dict(write(0, cookies=f"rendezvous={token}")[1])


@pytest.mark.parametrize(("value_bytes", "copies"), [(100, 2), (1_500, 1)])
def test_only_a_short_cookie_of_the_application_is_repeated(value_bytes, copies):
    own = ("Set-Cookie", f"session={'x' * value_bytes}")
    headers = combined([own], [("set-cookie", "rendezvous=value")])
    assert (headers.count(own), headers[-1]) == (copies, own)


def test_a_caller_learns_that_the_response_had_no_space():
    for own_bytes, is_lost in ((3_000, False), (3_800, True)):
        caller = Session(RendezvousContext("r"))
        learn(caller, write(own_bytes, caller.context.to_headers())[1], None)
        assert (LOST in caller.context.unacknowledged) == is_lost


def test_many_or_long_values_cost_few_signatures(monkeypatch):
    signed = []
    monkeypatch.setattr(cookie_values, "_signature", lambda _, text: signed.append(text) or "no")
    values = [*(f"{number}.x" for number in range(5_000)), "x" * 60_000]
    JAR.with_tokens("", ",".join(values))
    JAR.receive(";".join(f"rendezvous=c{one}" for one in values), Session.private("r"))
    assert 0 < len(signed) <= 2 * 64
    assert max(map(len, signed)) < 10
