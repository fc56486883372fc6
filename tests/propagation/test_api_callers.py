"""Who counts as one caller, and in which order callers give up their fresh reads."""

from __future__ import annotations

import pytest
from support.browsers import PAGE_HEADERS

from rendezvous_raft.context import RendezvousContext, Session, current_session
from rendezvous_raft.context.handling import Priority
from rendezvous_raft.instrument.request.incoming import IncomingPolicy
from rendezvous_raft.propagation import wsgi
from rendezvous_raft.propagation.calls import CallDetails, IncomingCall, learn

KEY = "0123456789abcdef"
POLICY = IncomingPolicy(start_requests=True, secret=KEY, contexts_from="private")
BEARER = {"authorization": "Bearer ann"}


def session_of(headers, method="GET", peer="10.0.0.1", policy=POLICY):
    found = []

    def application(_environ, start_response):
        found.append(current_session())
        start_response("200 OK", [("Content-Length", "0")])
        return []

    environ = {f"HTTP_{name.upper().replace('-', '_')}": text for name, text in headers.items()}
    environ |= {"REQUEST_METHOD": method, "REMOTE_ADDR": peer}
    wsgi.ContextMiddleware(application, admission=policy)(environ, lambda *_: None)
    return found[0]


def key_of(headers, **request):
    return session_of(headers, **request).handling.caller


@pytest.mark.parametrize(
    ("first", "second", "is_same"),
    [
        (BEARER, BEARER | {"cookie": "a=1", "x-forwarded-for": "10.1.1.1"}, True),
        (BEARER, {"authorization": "Bearer bob"}, False),
        ({"x-api-key": "1"}, {"x-api-key": "1", "idempotency-key": "7", "x-csrftoken": "8"}, True),
        ({"x-api-key": "1"}, {"x-api-key": "2"}, False),
        ({"cookie": "sid=1; a=2"}, {"cookie": "a=2; rendezvous-a=x; sid=1"}, True),
        ({"cookie": "sid=1"}, {"cookie": "sid=2"}, False),
        ({"x-forwarded-for": "1.2.3.4:50"}, {"x-forwarded-for": "1.2.3.4:51, 10.0.0.9"}, True),
        ({"forwarded": 'for="[2001:db8::1]:50"'}, {"forwarded": 'for="[2001:db8::1]:51"'}, True),
        ({"x-forwarded-for": "1.2.3.4"}, {"x-forwarded-for": "1.2.3.5"}, False),
        ({"x-forwarded-for": "1" * 1_000_000}, {}, True),
        ({"authorization": "\xff'; --\udc80"}, {}, False),
    ],
)
def test_a_caller_is_known_by_its_credentials_or_else_its_address(first, second, is_same):
    keys = key_of(first, method="POST"), key_of(second)
    assert all(len(bytes.fromhex(one)) == 8 for one in keys)
    assert (keys[0] == keys[1]) is is_same


@pytest.mark.parametrize(
    ("headers", "method", "priority", "has_key"),
    [
        (PAGE_HEADERS, "GET", Priority.PAGE, False),
        (PAGE_HEADERS, "POST", Priority.WRITE, False),
        (BEARER, "GET", Priority.READ, True),
        (BEARER, "POST", Priority.WRITE, True),
        # A gateway has copied the headers of its user, and its context is refused.
        (
            PAGE_HEADERS | {"rendezvous-context": "1;r=a", "x-forwarded-for": "93.184.216.34"},
            "GET",
            Priority.WRITE,
            True,
        ),
    ],
)
def test_the_order_of_callers(headers, method, priority, has_key):
    session = session_of(headers, method)
    assert (session.needs.priority, bool(session.handling.caller)) == (priority, has_key)


def test_a_visitor_can_neither_pose_as_another_caller_nor_escape_the_budget():
    session = session_of({"rendezvous-context": "1;r=a;m=;k=1;w=0123456789abcdef"})
    assert (session.handling.caller, session.priority) == ("", Priority.READ)


def test_without_a_secret_all_callers_count_as_one():
    policy = IncomingPolicy(start_requests=True)
    keys = {key_of({"authorization": name}, policy=policy) for name in ("ann", "bob")}
    assert len(keys) == 1
    assert all(keys)


@pytest.mark.parametrize("field", ["w=x", "w=0123456789abcde'", "g=9", "g="])
def test_a_damaged_key_or_priority_is_ignored(field):
    lineage = RendezvousContext.decode(f"1;r=a;m=;k=1;{field}").lineage
    assert (lineage.needs_checkpoint, lineage.caller, lineage.priority) == (True, "", None)


@pytest.mark.parametrize("are_own", [False, True])
def test_news_in_a_called_service_costs_the_user_no_cookie_unless_it_has_written(are_own):
    policy, caller = IncomingPolicy(), Session.private("page")
    details = CallDetails(caller.context.to_headers())
    call = IncomingCall(details, on_dropped=None, start_request=None, admission=policy)
    call.session.needs.note_unknown_writes(are_own=are_own)
    caller.learn(RendezvousContext.from_headers(call.response_headers()))
    assert (caller.priority, caller.writes.has_unknown) == (Priority.FIRM, are_own)


@pytest.mark.parametrize(
    ("fields", "has_written"),
    [
        ("v=1;m=;k=1;g=3", False),
        ("m=;k=1;g=3", False),
        ("v=1;m=;k=1", True),
        ("v=2;m=;k=1;g=3", True),
    ],
)
def test_a_called_service_that_has_only_read_the_primary_causes_no_cookie(fields, has_written):
    (session := Session.private("page")).needs.make_fresh(Priority.PAGE)
    learn(session, {"rendezvous-context": f"1;r={session.request_id};{fields}"}, None)
    assert session.priority is Priority.FIRM
    assert (session.writes.has_writes or session.writes.has_unknown) == has_written
