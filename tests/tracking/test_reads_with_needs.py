"""What a read and a hold ask a node, and what they make of its answers. The node is a stand-in."""

from __future__ import annotations

from dataclasses import replace
from math import inf

import pytest
from tracking_bench import (
    HERE,
    LENIENT,
    MOVING,
    STRICT,
    Server,
    answering,
    begin_write,
    context,
    new_id,
    page_after,
    request,
)

from rendezvous_raft import errors
from rendezvous_raft.context import LOST, UNCONFIRMED, Session
from rendezvous_raft.protocol.limits import REQUIRED_BRANCHES_MAX
from rendezvous_raft.protocol.markers import BESIDE, WITHDRAWN
from rendezvous_raft.tracking import outages, problems
from rendezvous_raft.tracking.closes import Closes
from rendezvous_raft.tracking.flavors import run_now
from rendezvous_raft.tracking.sources import MissingTable, Snapshot, Witness

AT_ONCE, TOO_LATE = ("read", 0), ("DeadlineExceeded", 1)
MARKED, ELSEWHERE = BESIDE + HERE.encode(), BESIDE + b"other/shop"
UNNAMED = {"revision": 5, "unnamed": ("shop-",)}
SETTLED = errors.RequestExpired("gone", details={"settled": "true"})


@pytest.fixture
def server(world, node):
    return Server(world, node)


@pytest.mark.parametrize(
    ("lag_s", "closes_in_s", "locator", "outcome"),
    [
        (0, inf, MARKED, AT_ONCE),
        (0.3, 0, MARKED, ("read", 0.3)),
        (inf, 0, MARKED, TOO_LATE),
        (inf, 0.3, ELSEWHERE, ("unwatched_server", 0.3)),
        (inf, inf, ELSEWHERE, TOO_LATE),
        (0, inf, b"", AT_ONCE),
        (inf, 0, b"", AT_ONCE),
        (inf, 0.3, b"", ("read", 0.3)),
        (inf, inf, b"", TOO_LATE),
    ],
)
def test_a_node_names_the_write_of_another_service(
    server, node, lag_s, closes_in_s, locator, outcome
):
    node.add(new_id(service="mail"))
    node.add(server.write(lag_s), closes_in_s, locator=locator)
    assert server.read(session := request(**UNNAMED)) == outcome
    assert (problems.UNWATCHED in str(server.error)) == (outcome == TOO_LATE and not closes_in_s)
    assert server.read(session) == (("DeadlineExceeded", 0) if outcome == TOO_LATE else AT_ONCE)


def test_a_blocked_read_waits_at_the_node_in_growing_steps(server, node):
    node.add(new_id())
    assert server.read(request(**UNNAMED), replace(STRICT, timeout=2))[1] == 2
    *waits, last = (one for one in node.calls if one.verb == "wait")
    assert (waits[0].timeout, waits[-1].timeout) == (0.05, 0.25)
    assert all(one.continues for one in waits)
    assert not last.continues
    assert (node.calls[0].timeout, node.calls[0].scope.region) == (2, "eu")
    assert 5 <= node.verbs.count("describe") <= 8


@pytest.mark.parametrize(("writer", "outcome"), [("w", AT_ONCE), ("stranger", TOO_LATE)])
def test_only_its_writer_withdraws_a_write(server, node, writer, outcome):
    marker = new_id()
    node.add(new_id(), 0, locator=WITHDRAWN + marker.encode(), writer=writer)
    node.add(marker, locator=MARKED)
    node.add(other := server.write(), locator=MARKED)
    assert server.read(request(marker)) == outcome
    assert other in server.looks[0]


def test_a_read_that_waits_for_its_replica_asks_again_now_and_then(server, node):
    server.read(request(server.write(0.6)))
    assert node.verbs == "describe wait describe describe"


def test_an_answer_serves_until_the_request_learns_of_more(server, node):
    def calls(session):
        node.calls.clear()
        assert server.read(session) == AT_ONCE
        return node.verbs

    session = request(revision=5)
    assert calls(session) == "describe wait", "a wait checks the names"
    assert (node.calls[1].timeout, node.calls[1].continues) == (0.001, True)
    assert calls(session) == ""
    session.fold(6)
    assert calls(session) == "describe"
    session = request(revision=0)
    assert calls(session) == calls(session) == "describe"
    session = request(**UNNAMED)
    assert calls(session) == "describe wait"
    assert calls(session) == ""
    session.learn(context(unacknowledged=(server.write(),)))
    assert calls(session) == "describe"
    assert calls(page_after(server.write())) == ""


@pytest.mark.parametrize(
    ("is_shared", "identity", "asks"),
    [(False, "replica", False), (True, "primary", False), (True, "replica", True)],
)
def test_the_first_service_asks_only_if_others_may_have_written(
    server, node, is_shared, identity, asks
):
    write, marker = begin_write(session := Session.private("r"))
    write.committed()
    server.arrivals_s[marker] = 0
    if is_shared:
        session.note_shared()
    assert server.read(session, witness=Witness(identity)) == AT_ONCE
    assert bool(node.calls) == asks


@pytest.mark.parametrize(
    ("error", "fields", "rule", "outcome"),
    [
        (errors.Unavailable("down"), {}, STRICT, "unavailable"),
        (errors.Unavailable("down"), {}, MOVING, "unavailable"),
        (errors.Unavailable("down"), UNNAMED, STRICT, "Unavailable"),
        (errors.Unavailable("down"), UNNAMED, LENIENT, "unavailable"),
        (errors.Unavailable("down"), UNNAMED, MOVING, "moved"),
        (errors.UnknownName("shop"), {}, LENIENT, "UnknownName"),
        (errors.UnknownName("shop"), {}, MOVING, "unavailable"),
        (errors.RequestNotFound("r"), {"revision": 0}, STRICT, "read"),
        (errors.RequestNotFound("r"), UNNAMED, STRICT, "VisibilityUnknown"),
        (errors.RequestExpired("r"), UNNAMED, STRICT, "VisibilityUnknown"),
        (SETTLED, UNNAMED, STRICT, "read"),
    ],
)
def test_the_node_answers_with_an_error(server, node, error, fields, rule, outcome):
    node.error = error
    assert server.read(request(server.write(), **fields), rule, move=answering(True)) == (
        outcome,
        0,
    )


def test_a_refusal_ends_the_wait_for_a_late_write(server, node):
    node.error = errors.UnknownName("shop")
    assert server.read(request(new_id())) == ("UnknownName", 0)


@pytest.mark.parametrize(
    ("error", "revision", "verbs"),
    [
        (errors.RequestNotFound("r"), 1, "describe"),
        (errors.RequestNotFound("r"), 2, "describe wait"),
        (errors.RequestExpired("r"), 1, "describe wait"),
        (SETTLED, 2, "describe"),
    ],
)
def test_only_a_wait_tells_what_a_dropped_request_has_written(server, node, error, revision, verbs):
    node.error = error
    server.read(request(revision=revision, unacknowledged=(server.write(),)))
    assert node.verbs == verbs


@pytest.mark.parametrize(
    ("fields", "rule", "waits_s"),
    [({}, STRICT, [1, 0, 0]), (UNNAMED, STRICT, [1.5, 0, 1.2]), (UNNAMED, MOVING, [1.5, 0, 0])],
)
def test_a_request_pays_once_for_a_silent_node(server, node, world, fields, rule, waits_s):
    node.is_silent, first = True, request(**fields)
    assert [server.read(one, rule)[1] for one in (first, first, request(**fields))] == waits_s
    node.is_silent = False
    world.sleep(50)
    assert server.read(first, rule) != AT_ONCE
    world.sleep(10)
    assert server.read(first, rule) == AT_ONCE


@pytest.mark.parametrize(
    ("error", "rule", "closes_in_s", "outcome"),
    [
        (RuntimeError(), STRICT, 0.3, ("read", 0.3)),
        (RuntimeError(), STRICT, inf, TOO_LATE),
        (MissingTable(), MOVING, 0, AT_ONCE),
        (MissingTable(), MOVING, 0.03, ("cannot_know", 0)),
    ],
)
def test_the_monitors_vouch_where_a_look_fails(server, node, error, rule, closes_in_s, outcome):
    server.errors = [error] * 100
    marker = node.add(new_id(), closes_in_s, locator=MARKED)
    assert server.read(Session.finished(context(marker)), rule) == outcome


@pytest.mark.parametrize(
    ("fields", "outcome"),
    [
        ({}, "StaleSnapshot"),
        ({"region": ""}, "StaleSnapshot"),
        ({"monitored": False}, "read"),
        ({"region": "us"}, "read"),
        ({"locator": MARKED}, "StaleSnapshot"),
    ],
)
def test_a_closed_branch_may_be_missing_in_a_snapshot(server, node, fields, outcome):
    server.read(None, snapshot=(snapshot := Snapshot()))
    node.add(new_id(), 0, **fields)
    assert server.read(request(**UNNAMED), snapshot=snapshot) == (outcome, 0)


def test_no_node_vouches_for_a_cookie_that_was_passed_on(server, node):
    session = request(earlier=((new_id(), "other/shop"),))
    assert server.read(session) == ("cookie", 2)
    node.calls.clear()
    assert server.read(session, has_markers=False) == AT_ONCE
    assert node.verbs == "wait"


@pytest.mark.parametrize(
    ("session", "closes_in_s", "outcomes", "waits"),
    [
        (lambda: request(revision=1), 0.3, [("read", 0.3), AT_ONCE], 1),
        (lambda: request(revision=5), 0.3, [("read", 0.3), AT_ONCE], 1),
        (lambda: request(revision=6), 0, [AT_ONCE] * 2, 2),
        (lambda: request(revision=0), 0, [AT_ONCE] * 2, 2),
        (request, inf, [TOO_LATE, ("DeadlineExceeded", 0)], 2),
        (lambda: page_after(new_id()), inf, [("cookie", 0.5), AT_ONCE], 1),
        (lambda: page_after(new_id(service="mail")), inf, [AT_ONCE] * 2, 0),
        (lambda: request(earlier_requests=("+",)), 0, [("cookie", 0), AT_ONCE], 1),
        (lambda: request().fresh_from_now(), 0, [("VisibilityUnknown", 0)] * 2, 1),
    ],
)
def test_two_reads_of_a_datastore_without_markers(
    server, node, session, closes_in_s, outcomes, waits
):
    node.add(new_id(), closes_in_s)
    assert [server.read(one, has_markers=False) for one in [session()] * 2] == outcomes
    assert [one.continues for one in node.calls] == [False] * waits


@pytest.mark.parametrize(
    ("error", "took_s", "revision", "is_used_up", "is_known"),
    [
        (errors.Unavailable(""), 0.25, 1, True, True),
        (errors.Unavailable(""), 0.24, 1, False, False),
        (errors.Unavailable(""), 1, 2, True, False),
        (errors.LimitExceeded(""), 1, 1, False, False),
        (errors.UnknownName(""), 1, 1, False, False),
    ],
)
def test_only_silence_proves_an_outage(world, node, error, took_s, revision, is_used_up, is_known):
    outage, session = outages.Outage(), request(revision=revision)
    assert run_now(outage.note_failure(node, session, error, world.now_s - took_s)) == is_used_up
    assert outage.is_known(session) == is_known
    outage.end(session)
    assert (outage.is_known(session), outage.patience_s(session)) == (False, 1)


def test_a_long_outage_gets_a_thorough_attempt_twice_a_minute(world):
    outage, session, timeouts = outages.Outage(), request(), {}
    for second in range(61):
        if not outage.is_known(session):
            timeouts[second] = outage.patience_s(session)
            outage.begin(session)
        world.sleep(1)
    assert timeouts == {second: 0.2 if second % 30 else 1 for second in range(0, 61, 5)}


# Holds


def hold(closes, session, named=(), ignored=""):
    """Returns the error of a hold of 3 s, and how long it took."""
    world, text = closes.client.world, ""
    began_s = world.now_s
    try:
        run_now(closes.wait(session, named, lambda one: one.branch_id != ignored, 3))
    except errors.RendezvousError as error:
        text = str(error)
    return text, round(world.now_s - began_s, 2)


@pytest.mark.parametrize(
    ("closes_in_s", "ignored", "outcome", "pauses_s"),
    [
        (0, "shop-2", ("", 0), []),
        (1.5, "mail-2", ("", 1.5), [1, 1]),
        (0.06, "shop-2", ("", pytest.approx(0.095, abs=0.01)), [0.02, 0.03, 0.045]),
        (inf, "mail-2", ("the branch shop-1 is still open in eu", 3), [1, 1, 1]),
    ],
)
def test_a_hold_waits_for_the_selected_branches(node, closes_in_s, ignored, outcome, pauses_s):
    node.add(ignored)
    node.add("shop-1", closes_in_s)
    assert hold(Closes(node), session := request(), ["shop-1", UNCONFIRMED], ignored) == outcome
    waits = [one for one in node.calls if one.verb == "wait"]
    assert [one.timeout for one in waits] == pytest.approx(pauses_s)
    assert all(one.continues for one in waits)
    assert (node.calls[0].timeout, node.calls[0].open_only, session.min_revision) == (3, True, 6)


def test_a_hold_considers_more_branches_than_one_call_can_name(node):
    named = [node.add(new_id(), 0) for _ in range(REQUIRED_BRANCHES_MAX)] + [new_id(), new_id()]
    assert hold(Closes(node), request(), named) == (f"the branch {named[-2]} is not registered", 3)
    assert {tuple(one.services) for one in node.calls if one.verb == "wait"} == {("shop",)}


@pytest.mark.parametrize(
    ("error", "fields", "text"),
    [
        (SETTLED, {"revision": 2}, ""),
        (errors.RequestNotFound("r"), {}, ""),
        (errors.RequestNotFound("r"), {"revision": 2}, "r, so its branches are not known"),
        (errors.RequestExpired("r"), {}, "r, so its branches are not known"),
        (None, {"unnamed": ("*",)}, ""),
        (None, {"unacknowledged": (UNCONFIRMED,)}, ""),
        (
            None,
            {"unnamed": ("*",), "unacknowledged": (LOST,)},
            "a context of this request was lost, or had no room",
        ),
    ],
)
def test_a_hold_never_guesses_the_branches(node, error, fields, text):
    node.error = error
    assert hold(Closes(node), request(**fields)) == (text, 0)


def test_only_the_first_hold_of_an_outage_waits(node):
    node.is_silent, closes = True, Closes(node)
    assert [hold(closes, request()) for _ in "12"] == [("no answer", 3), (outages.NO_ANSWER, 0)]
