"""Checks the SDK against the test vectors of `proto/FORMAT.md`, which Node.js and Go use too.

The vectors are in `docs/format-vectors.json`, grouped by kind. Each test takes one kind, gives the
input of each vector to the Python SDK, and compares the result with the one in the vector.
"""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest

from rendezvous_raft.context import CONTEXT_HEADER, RendezvousContext, Session
from rendezvous_raft.context.claims import unverified_session
from rendezvous_raft.context.handling import Priority
from rendezvous_raft.context.lineage import Lineage
from rendezvous_raft.instrument import Rule
from rendezvous_raft.propagation import cookie, signatures
from rendezvous_raft.propagation.browsers import is_browser
from rendezvous_raft.propagation.callers import caller_key
from rendezvous_raft.propagation.calls import learn
from rendezvous_raft.propagation.edge import ADDRESS_HEADERS
from rendezvous_raft.protocol import horizon
from rendezvous_raft.tracking.database_identity import DatabaseIdentity
from rendezvous_raft.tracking.read_source import AbsenceReason
from rendezvous_raft.tracking.reads.required_writes import NodeAnswers, RequiredWrites

ROOT = Path(__file__).parents[2]
VECTORS = json.loads((ROOT / "docs" / "format-vectors.json").read_bytes())
FORMAT = (ROOT / "proto" / "FORMAT.md").read_text()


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
    lineage = context.lineage or Lineage()
    uncommitted = lineage.uncommitted
    fields = {
        "r": context.request_id,
        "v": str(context.min_revision or ""),
        "c": context.cluster_identity,
        "q": sorted(context.unacknowledged),
        "m": session.writes.markers,
        "e": dict(lineage.earlier),
        "u": sorted(session.writes.unnamed),
        "x": sorted(lineage.replaced),
        "o": uncommitted is not None and f"[{','.join(sorted(uncommitted))}]",
        "d": sorted(lineage.claims),
        "b": sorted(lineage.earlier_requests),
        "k": lineage.needs_checkpoint and "1",
        "g": lineage.priority is not None and str(lineage.priority.value),
        "w": lineage.caller,
        "z": context.zone,
    }
    return {name: value for name, value in fields.items() if value}


def names_in_table(heading):
    """Returns the names in the first column of the table after a heading of the specification."""
    table = re.search(r"(?m)(^\|.*\n)+", FORMAT.partition(f"\n## {heading}\n")[2])[0]
    return set(re.findall(r"(?m)^\| `(\w+)` \|", table))


def test_every_field_of_the_specification_has_a_vector():
    """A reader passes such a vector only if it knows the field: it must describe its value."""
    expected = {name for one in VECTORS["contexts"] for name in one["context"] or ()}
    added = {one["value"].removeprefix(one["text"] + ";")[0] for one in VECTORS["signatures"]}
    assert names_in_table("The context") == expected | added


def test_the_specification_describes_every_kind_of_vector():
    assert names_in_table("Test vectors") == VECTORS.keys()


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


@each("identities")
def test_a_server_knows_whether_it_will_get_a_marker(vector):
    server = DatabaseIdentity(
        kind="p",
        servers=[vector["server"]],
        database=vector["database"],
        ids=horizon.origin_ids(vector["rows"]),
        is_copy=vector["copy"],
    )
    verdicts = {AbsenceReason.LAGGING: "lagging", AbsenceReason.FOREIGN: "foreign"}
    reason = server.explain({"shop-1": vector["origin"]}, "").get("shop-1")
    assert verdicts.get(reason, "unknown") == vector["verdict"]


@each("callers")
def test_a_caller_has_the_same_key_in_every_service(vector):
    headers = vector["headers"]
    addresses = [vector["address"], *(headers.get(name, "") for name in ADDRESS_HEADERS)]
    assert caller_key(vector["secret"], headers.items(), addresses) == vector["key"]
    assert is_browser(lambda name: headers.get(name, "")) == vector["browser"]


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
        (line.endswith(";s=1"), described(received(line.split()[1])))
        for line in vector["lines"]
        if not line.endswith(" cut")
    ]
    assert (session.priority is Priority.FIRM) == vector["firm"]
