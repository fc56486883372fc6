"""Checks the SDK against the test vectors of `proto/FORMAT.md`, which Node.js and Go use too.

The vectors are in `docs/format-vectors.json`, grouped by kind. Each test takes one kind, gives the
input of each vector to the Python SDK, and compares the result with the one in the vector.
"""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from rendezvous_raft.context import CONTEXT_HEADER, RendezvousContext, Session
from rendezvous_raft.context.claims import unverified_session
from rendezvous_raft.instrument import Rule
from rendezvous_raft.propagation import cookie, signatures
from rendezvous_raft.propagation.calls import learn
from rendezvous_raft.protocol import horizon
from rendezvous_raft.tracking.database_identity import DatabaseIdentity
from rendezvous_raft.tracking.reads.required_writes import NodeAnswers, RequiredWrites

VECTORS = json.loads((Path(__file__).parents[2] / "docs" / "format-vectors.json").read_bytes())


def each(kind):
    """Returns a decorator that runs a test once for each vector of a kind."""
    names = [one.get("name", str(at)) for at, one in enumerate(VECTORS[kind])]
    return pytest.mark.parametrize("vector", VECTORS[kind], ids=names)


def received(text):
    """Returns the session of a service that gets this context, or None if it is unreadable."""
    context = RendezvousContext.decode(text)
    return context and Session(context)


def described(session):
    """Returns what a request knows, as the vectors describe it.

    The keys are the letters of a context's fields in `proto/FORMAT.md`. Empty fields are left out.
    """
    context = session.context
    uncommitted = context.lineage and context.lineage.uncommitted
    fields = {
        "r": context.request_id,
        "v": str(context.min_revision or ""),
        "c": context.cluster_identity,
        "q": sorted(context.unacknowledged),
        "m": session.writes.markers,
        "e": context.lineage and dict(context.lineage.earlier),
        "u": sorted(session.writes.unnamed),
        "x": context.lineage and sorted(context.lineage.replaced),
        "o": uncommitted is not None and f"[{','.join(sorted(uncommitted))}]",
        "d": context.lineage and sorted(context.lineage.claims),
    }
    return {name: value for name, value in fields.items() if value}


@each("contexts")
def test_a_context_is_read_and_passed_on(vector):
    session = received(vector["text"])
    assert (session and described(session)) == vector["context"]
    if session:
        assert described(received(session.context.encode())) == vector["context"]


@each("responses")
def test_a_response_is_merged(vector):
    session = received(vector["text"])
    learn(session, {CONTEXT_HEADER: vector["response"]}, None)
    assert described(session) == vector["context"]


@each("unverified")
def test_an_unverified_context_is_passed_on_as_claims(vector):
    passed_on = unverified_session(RendezvousContext.decode(vector["text"]), "r1").context.encode()
    assert described(received(passed_on)) == vector["context"]
    assert ";b=" not in passed_on


@each("signatures")
def test_a_signature_covers_the_whole_context(vector):
    secret, text, value = vector["secret"], vector["text"], vector["value"]
    signatures.sign_with(secret)
    try:
        assert signatures.signed(RendezvousContext.decode(text)) == value
    finally:
        signatures.sign_with("")
    texts = value, text, value.replace("r=", "r=x")
    verdicts = [signatures.are_signed(secret, {CONTEXT_HEADER: one}) for one in texts]
    assert verdicts == [True, False, False]


@each("reads")
def test_a_read_knows_what_it_needs(vector):
    session, rule = received(vector["text"]), Rule(service=vector["service"])
    requests = [session, *(session.needs.earlier.sessions if session.needs.earlier else ())]
    needs = [RequiredWrites(one, rule, None, NodeAnswers()) for one in requests]
    assert sorted(one for some in needs for one in some.wanted(in_snapshot=False)) == vector["ids"]
    assert (needs[0].uncertainty() is None) == vector["complete"]


@each("evidence")
def test_a_marker_or_a_horizon_proves_a_write(vector):
    rows, branch_id = vector["rows"], vector["id"]
    covered = horizon.covered([branch_id], horizon.latest(rows))
    assert (branch_id in rows + covered) == vector["proven"]


@each("times")
def test_a_time_has_ten_digits(vector):
    assert horizon.as_digits(vector["ms"]) == vector["digits"]


@each("origins")
def test_an_origin_names_the_data(vector):
    ids = horizon.origin_ids(vector["rows"])
    origin = DatabaseIdentity(
        kind="p", servers=[vector["server"]], database=vector["database"], ids=ids
    )
    assert origin.text == vector["origin"]


@each("baggage")
def test_baggage_has_the_context(vector):
    context = RendezvousContext.from_headers({"baggage": vector["header"]})
    assert (context and context.encode()) == vector["text"]


@each("tokens")
def test_a_token_names_earlier_requests(vector, monkeypatch):
    monkeypatch.setattr(cookie, "time", lambda: vector["now"])
    session = Session.private("new")
    browser = cookie.BrowserCookie(secret=vector["secret"], timeout_s=1, max_age_s=60)
    browser.receive(f"rendezvous={vector['value']}", session)
    found = session.needs.earlier.sessions if session.needs.earlier else ()
    # Each line is one earlier request. Its second word is the context, and `;s=1` ends the line of
    # a private request.
    assert [(one.writes.is_private, described(one)) for one in found] == [
        (line.endswith(";s=1"), described(received(line.split()[1]))) for line in vector["lines"]
    ]
