"""What a read and a hold ask a node, and what they make of its answers. The node is a stand-in.

A read asks a node for the writes that its context does not name. `node.add` registers a branch
there, which closes after `closes_in_s`. The *locator* of a branch says on which data its marker is:
on this server's (`MARKED`), or on another's (`ELSEWHERE`).

`server.read` returns the outcome and the seconds that the read took (see `tracking_bench.py`).
"""

from __future__ import annotations

from dataclasses import replace
from math import inf
from types import SimpleNamespace

import pytest
from tracking_bench import (
    FALLBACK,
    HERE,
    LENIENT,
    STRICT,
    Server,
    answering,
    begin_write,
    context,
    new_id,
    page_after,
    request,
    sync_and_async,
)

from rendezvous_raft import errors
from rendezvous_raft.context import LOST, UNCONFIRMED, Session
from rendezvous_raft.protocol.limits import REQUIRED_BRANCHES_MAX
from rendezvous_raft.protocol.markers import BESIDE, COUNTED, WITHDRAWN
from rendezvous_raft.tracking import backoff, cluster_outages
from rendezvous_raft.tracking.gaps import EvidenceGap
from rendezvous_raft.tracking.read_source import MissingTable, SeenMarkers, Snapshot
from rendezvous_raft.tracking.reads import missing_writes
from rendezvous_raft.tracking.sync_async import run_now
from rendezvous_raft.tracking.writes.close_waits import CloseWaiter
from rendezvous_raft.types import Status

AT_ONCE, TOO_LATE = ("read", 0), ("DeadlineExceeded", 1)
MARKED, ELSEWHERE = BESIDE + HERE.encode(), BESIDE + b"other/shop"
# The fields of a context which says that `shop` has written, but names no marker.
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
        (0.3, 0, COUNTED + HERE.encode(), ("read", 0.3)),
        (inf, 0.3, ELSEWHERE, ("unwatched_server", 0.3)),
        (inf, inf, ELSEWHERE, TOO_LATE),
        (0, inf, b"", AT_ONCE),
        (inf, 0, b"", AT_ONCE),
        (inf, 0.3, b"", ("read", 0.3)),
        (inf, inf, b"", TOO_LATE),
    ],
)
@sync_and_async
def test_a_node_names_the_write_of_another_service(
    server, node, lag_s, closes_in_s, locator, outcome
):
    node.add(new_id(service="mail"))
    node.add(server.write(lag_s), closes_in_s, locator=locator)
    assert server.read(session := request(**UNNAMED)) == outcome
    assert (missing_writes.UNWATCHED in str(server.error)) == (
        outcome == TOO_LATE and not closes_in_s
    )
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
    assert other in server.checks[0]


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
    session.writes.fold(6)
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
        session.writes.note_shared()
    assert server.read(session, seen_markers=SeenMarkers(identity)) == AT_ONCE
    assert bool(node.calls) == asks


@pytest.mark.parametrize(
    ("error", "fields", "rule", "outcome"),
    [
        (errors.Unavailable("down"), {}, STRICT, "read"),
        (errors.Unavailable("down"), {}, FALLBACK, "read"),
        (errors.Unavailable("down"), {}, replace(FALLBACK, fresh=False), "unavailable"),
        (errors.Unavailable("down"), {"revision": 5, "unnamed": ("mail-",)}, STRICT, "read"),
        (errors.Unavailable("down"), {"unnamed": ("shop-",)}, STRICT, "read"),
        (errors.Unavailable("down"), {"unnamed": ("?",)}, STRICT, "Unavailable"),
        (errors.Unavailable("down"), UNNAMED, STRICT, "Unavailable"),
        (errors.Unavailable("down"), UNNAMED, LENIENT, "unavailable"),
        (errors.Unavailable("down"), UNNAMED, FALLBACK, "fallback"),
        (errors.UnknownName("shop"), {}, LENIENT, "UnknownName"),
        (errors.UnknownName("shop"), {}, FALLBACK, "unavailable"),
        (errors.InvalidArgument("region"), {}, LENIENT, "InvalidArgument"),
        (errors.RequestNotFound("r"), {"revision": 0}, STRICT, "read"),
        (errors.RequestNotFound("r"), UNNAMED, STRICT, "VisibilityUnknown"),
        (errors.RequestExpired("r"), UNNAMED, STRICT, "VisibilityUnknown"),
        (SETTLED, UNNAMED, STRICT, "read"),
    ],
)
def test_the_node_answers_with_an_error(server, node, error, fields, rule, outcome):
    node.error = error
    assert server.read(request(server.write(), **fields), rule, fall_back=answering(True)) == (
        outcome,
        0,
    )


def test_a_refusal_ends_the_wait_for_a_lagging_write(server, node):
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
    [({}, STRICT, [1, 0, 0]), (UNNAMED, STRICT, [1.5, 0, 1.2]), (UNNAMED, FALLBACK, [1.5, 0, 0])],
)
@sync_and_async
def test_a_request_pays_once_for_a_silent_node(server, node, world, fields, rule, waits_s):
    node.is_silent, first = True, request(**fields)
    assert [server.read(one, rule)[1] for one in (first, first, request(**fields))] == waits_s
    node.is_silent = False
    world.sleep(1)
    calls = len(node.calls)
    server.read(first, rule)
    assert len(node.calls) == calls
    world.sleep(2.5)
    assert (server.read(first, rule), len(node.calls) > calls) == (AT_ONCE, True)


@pytest.mark.parametrize(
    ("error", "rule", "closes_in_s", "outcome"),
    [
        (RuntimeError(), STRICT, 0.3, ("read", 0.3)),
        (RuntimeError(), STRICT, inf, TOO_LATE),
        (MissingTable(), FALLBACK, 0, AT_ONCE),
        (MissingTable(), FALLBACK, 0.03, ("cannot_know", 0)),
    ],
)
def test_the_monitors_vouch_where_a_check_fails(server, node, error, rule, closes_in_s, outcome):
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
@sync_and_async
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
def test_only_an_unanswered_call_proves_an_outage(
    world, node, error, took_s, revision, is_used_up, is_known
):
    outage, session = cluster_outages.ClusterOutages(), request(revision=revision)
    assert run_now(outage.note_failure(node, session, error, world.now_s - took_s)) == is_used_up
    assert outage.is_known(session) == is_known
    outage.end(session)
    assert (outage.is_known(session), outage.patience_s(session)) == (False, 1)


def test_a_long_outage_gets_a_thorough_attempt_twice_a_minute(world):
    outage, session, timeouts = cluster_outages.ClusterOutages(), request(), {}
    for second in range(61):
        if not outage.is_known(session):
            timeouts[second] = outage.patience_s(session)
            outage.begin(session)
        world.sleep(1)
    assert timeouts == {second: 0.2 if second % 30 else 1 for second in range(0, 61, 3)}


@pytest.mark.parametrize(
    ("make", "error", "is_known"),
    [
        (request, None, True),
        (lambda: request(unnamed=("shop-",)), None, False),
        (lambda: Session(replace(context(), cluster_identity="0" * 16)), None, False),
        (lambda: request(revision=2), errors.RequestNotFound("r"), False),
        (lambda: request(revision=2), errors.Unavailable("down"), True),
    ],
)
def test_a_context_that_may_explain_the_timeout_gets_a_second_opinion(
    world, node, make, error, is_known
):
    outage, node.error = cluster_outages.ClusterOutages(), error
    run_now(outage.note_failure(node, session := make(), errors.Unavailable(""), world.now_s - 1))
    assert outage.is_known(session) == is_known
    assert [one.timeout for one in node.calls] == ([] if make is request else [0.5])


@pytest.mark.parametrize(("later_s", "outcome"), [(2.5, "unavailable"), (3, "read")])
def test_a_request_leaves_a_silent_node_alone_for_three_seconds(
    server, node, world, later_s, outcome
):
    node.is_silent = True
    server.read(session := request())
    node.is_silent = False
    world.sleep(later_s)
    assert server.read(session, checkpoint_writer=None) == (outcome, 0)


def test_an_answer_restores_the_patience_of_later_requests(server, node, world):
    waits_s = []
    for node.is_silent in True, True, False, True:
        waits_s.append(server.read(request())[1])
        world.sleep(backoff.PAUSE_S_MAX)
    assert waits_s == [1, 0.2, 0, 1]


@pytest.mark.parametrize(
    ("rule", "waited_s"), [(STRICT, 0), (replace(STRICT, timeout=3, trust_connection=False), 3)]
)
def test_only_a_read_that_can_do_without_the_node_believes_in_an_outage(
    server, node, rule, waited_s
):
    node.is_silent = True
    server.read(request())
    assert server.read(request(), rule, checkpoint_writer=None) == ("unavailable", waited_s)


@pytest.mark.parametrize(
    ("error", "rule", "outcome"),
    [
        (errors.Unavailable("down"), STRICT, "Unavailable"),
        (errors.Unavailable("down"), LENIENT, "unavailable"),
        (errors.UnknownName("shop"), LENIENT, "UnknownName"),
        (SETTLED, STRICT, "read"),
    ],
)
def test_a_datastore_without_markers_has_no_evidence_but_the_node(
    server, node, error, rule, outcome
):
    node.error, session = error, request()
    assert [server.read(session, rule, has_markers=False) for _ in "12"] == [(outcome, 0)] * 2
    assert node.verbs == "wait wait"


def test_a_request_without_markers_pays_once_for_a_silent_node(server, node):
    node.is_silent, session = True, request()
    outcomes = [server.read(session, LENIENT, has_markers=False) for _ in "12"]
    assert (outcomes, node.verbs) == ([("unavailable", 1), ("unavailable", 0)], "wait")


def test_a_grant_does_not_cover_the_writes_that_follow_it(server, node):
    session = request()
    assert server.read(session, has_markers=False) == AT_ONCE
    session.writes.begin_write(node.add(new_id(), 0.3))
    assert server.read(session, has_markers=False) == ("read", 0.3)


def test_a_shared_request_waits_for_the_monitors_without_a_write_of_its_own(server, node):
    (session := Session.private("r")).writes.note_shared()
    node.add(new_id(), 0.3)
    assert server.read(session, has_markers=False) == ("read", 0.3)


def test_only_a_cookie_is_given_up_after_one_wait_for_the_monitors(server, node):
    session = page_after(new_id(service="mail"))
    session.writes.begin_write(node.add(new_id()))
    outcomes = [server.read(session, has_markers=False) for _ in "12"]
    assert outcomes == [TOO_LATE, ("DeadlineExceeded", 0)]


@pytest.mark.parametrize(("closes_in_s", "left_s"), [(0.09, 1), (0.2, 0.8)])
def test_a_short_wait_for_the_monitors_is_free(server, node, closes_in_s, left_s):
    node.add(new_id(), closes_in_s)
    server.read(session := request(), LENIENT, has_markers=False)
    session.writes.begin_write(node.add(new_id()))
    assert server.read(session, LENIENT, has_markers=False) == ("timeout", left_s)


def test_the_primary_of_a_later_service_does_not_replace_the_node(server, node):
    write, marker = begin_write(session := request())
    write.committed()
    node.add(marker, 0, locator=MARKED)
    node.add(new_id(), 0.3)
    assert server.read(session, seen_markers=SeenMarkers("primary")) == ("read", 0.3)


def test_the_first_service_learns_of_a_withdrawal_while_it_waits(server, node, world):
    def find_markers(*_):
        node.add("shop-notice", 0, locator=WITHDRAWN + marker.encode())
        return []

    write, marker = begin_write(session := Session.private("r"))
    write.committed()
    session.writes.note_shared()
    assert server.read(session, check_markers=find_markers) == ("read", 0.3)


def test_the_revision_of_an_answer_is_that_of_its_first_page(server, node):
    node.add(new_id(), 0), node.add(new_id(), 0)
    server.read(session := request(revision=node.revision + 1))
    node.calls.clear()
    server.read(session)
    assert node.verbs == "describe page"


def test_a_write_that_the_monitors_have_found_stays_found(server, node):
    marker, session = node.add(new_id(), 0), request(**UNNAMED)
    assert server.read(session) == AT_ONCE
    node.add(marker)  # as a node says that is further behind
    session.writes.fold(6)
    assert server.read(session) == AT_ONCE


@pytest.mark.parametrize(("closes_in_s", "verbs"), [(0, "describe wait"), (inf, "describe")])
def test_a_branch_that_is_open_needs_no_wait_to_check_for_an_eviction(
    server, node, closes_in_s, verbs
):
    node.add(server.write(), closes_in_s)
    assert server.read(request(**UNNAMED)) == AT_ONCE
    assert node.verbs == verbs


def test_a_blocked_read_waits_at_the_node_only_for_what_is_still_open(server, node):
    def find_markers(*_):
        if node.verbs.count("wait") > 1:
            node.add(marker, 0, locator=ELSEWHERE)
            node.world.sleep(0.3)
        return []

    marker = node.add(new_id(), locator=ELSEWHERE)
    assert server.read(request(**UNNAMED), check_markers=find_markers)[0] == "unwatched_server"
    assert node.verbs == "describe wait wait describe"


def test_a_mistyped_name_is_reported_by_each_read(server, node):
    node.wait_error, session = errors.UnknownName("shop"), request()
    assert [server.read(session) for _ in "12"] == [("UnknownName", 0)] * 2


def test_a_wait_that_gets_no_answer_is_no_report_of_a_lagging_write(server, node):
    node.wait_error = errors.DeadlineExceeded("no answer")
    assert server.read(request(**UNNAMED), LENIENT) == ("unavailable", 0)


def test_a_read_needs_more_unconfirmed_branches_than_one_call_can_name(server, node):
    *early, late = sorted(server.write() for _ in range(REQUIRED_BRANCHES_MAX + 1))
    server.arrivals_s[late] = inf
    node.add(server.write(), 0.3, locator=MARKED)
    assert server.read(request(**UNNAMED, unacknowledged=(*early, late))) == TOO_LATE
    assert node.calls[0].required == early


@pytest.mark.parametrize(("rule", "outcome"), [(STRICT, TOO_LATE), (FALLBACK, ("timeout", 0))])
def test_the_monitors_get_one_chance_for_writes_that_a_context_had_no_space_for(
    server, node, caplog, rule, outcome
):
    node.add(server.write(), locator=MARKED)
    assert server.read(request(**UNNAMED, unacknowledged=(UNCONFIRMED,)), rule) == outcome
    remedy = EvidenceGap.OVERFLOW.remedy
    assert remedy in (caplog.text or server.error.__notes__)


def test_the_monitors_vouch_for_a_shim_on_a_server_without_the_table(server, node):
    server.errors = [MissingTable()] * 100
    node.add(new_id(), 0.3)
    assert server.read(request(**UNNAMED), FALLBACK) == ("read", 0.3)


def test_a_read_that_can_neither_check_nor_ask_blames_the_node(server, node, caplog):
    server.errors, node.error = [RuntimeError("no query")], errors.Unavailable("down")
    session = request(marker := new_id())
    assert server.read(session, replace(LENIENT, fresh=False)) == ("unavailable", 0)
    assert f"cannot show the write {marker}: down" in caplog.text


def test_a_lost_write_is_not_blamed_on_the_endpoints_of_the_monitors(server, node, caplog):
    marker = node.add(new_id(5), 0, locator=MARKED)
    assert server.read(request(marker), FALLBACK, has_lost=answering(True)) == ("timeout", 0)
    assert missing_writes.UNWATCHED not in caplog.text


def test_only_the_first_read_of_an_unwatched_server_is_counted(server, node, caplog):
    first, _ = (node.add(new_id(), 0, locator=ELSEWHERE) for _ in "12")
    session = request(**UNNAMED)
    assert [server.read(session)[0] for _ in "12"] == ["unwatched_server", "read"]
    assert f"db:2 lacks the write {first}." in caplog.text


@pytest.mark.parametrize(
    ("regions", "branch_region", "counts"),
    [(["eu"], "eu", True), (["eu"], "", True), (["us"], "us", True), (["eu"], "us", False)],
)
def test_a_close_counts_only_for_the_regions_of_its_branch(
    server, node, regions, branch_region, counts
):
    node.add(new_id(), 0, region=branch_region)
    server.read(request(**UNNAMED), replace(STRICT, regions=regions))
    assert bool(server.checks) != counts


def test_a_snapshot_covers_the_branches_that_were_closed_before_it(server, node):
    node.add(new_id(), 0)
    session, snapshot = request(**UNNAMED), Snapshot()
    assert [server.read(session, snapshot=snapshot) for _ in "12"] == [AT_ONCE] * 2


def test_a_snapshot_waits_for_a_branch_that_the_application_closes(server, node):
    server.read(None, snapshot=(snapshot := Snapshot()))
    node.add(new_id(), 0.3, monitored=False)
    assert server.read(request(**UNNAMED), snapshot=snapshot) == ("read", 0.3)


def test_only_the_monitors_know_what_an_evicted_request_has_written(server, node, caplog):
    def describe_request(**_):
        raise errors.RequestExpired("evicted")

    node.describe_request = describe_request
    node.add(new_id(), 1.3)
    assert server.read(request(**UNNAMED), LENIENT) == ("timeout", 1)
    assert "of a request that the cluster no longer holds" in caplog.text
    assert server.read(request(**UNNAMED)) == ("read", 0.3)


@pytest.mark.parametrize(
    ("fields", "checkpoints", "asks"),
    [
        ({"unnamed": ("+",)}, 1, True),
        ({"unnamed": ("+",), "unacknowledged": (UNCONFIRMED,)}, 1, False),
        ({"unnamed": ("*",), "unacknowledged": (LOST,)}, 1, False),
    ],
)
def test_a_full_context_takes_a_checkpoint_and_asks_a_node_that_can_help(
    server, node, fields, checkpoints, asks
):
    assert server.read(request(**fields)) == AT_ONCE
    assert (len(server.checkpoints), bool(node.calls)) == (checkpoints, asks)


def test_no_node_is_asked_about_a_lost_context(server, node):
    session = request(unnamed=("*",), unacknowledged=(LOST,))
    assert server.read(session, LENIENT, checkpoint_writer=None) == ("context_lost", 0)
    assert not node.calls


# Holds


def hold(closes, session, named=(), ignored=""):
    """Returns the error of a hold of 3 s, and how long it took."""
    world, text = closes.client.world, ""
    began_s = world.now_s
    try:
        world.run(closes.wait(session, named, lambda one: one.branch_id != ignored, 3))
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
@sync_and_async
def test_a_hold_waits_for_the_selected_branches(node, closes_in_s, ignored, outcome, pauses_s):
    node.add(ignored)
    node.add("shop-1", closes_in_s)
    assert (
        hold(CloseWaiter(node), session := request(), ["shop-1", UNCONFIRMED], ignored) == outcome
    )
    waits = [one for one in node.calls if one.verb == "wait"]
    assert [one.timeout for one in waits] == pytest.approx(pauses_s)
    assert all(one.continues for one in waits)
    assert (node.calls[0].timeout, node.calls[0].open_only, session.writes.min_revision) == (
        3,
        True,
        6,
    )


def test_a_hold_considers_more_branches_than_one_call_can_name(node):
    named = [node.add(new_id(), 0) for _ in range(REQUIRED_BRANCHES_MAX)] + [new_id(), new_id()]
    assert hold(CloseWaiter(node), request(), named) == (
        f"the branch {named[-2]} is not registered",
        3,
    )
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
    assert hold(CloseWaiter(node), request(**fields)) == (text, 0)


def test_only_the_first_hold_of_an_outage_waits(node):
    node.is_silent, closes = True, CloseWaiter(node)
    assert [hold(closes, request()) for _ in "12"] == [
        ("no answer", 3),
        (cluster_outages.NO_ANSWER, 0),
    ]


def test_a_hold_names_the_first_open_branch_and_its_open_regions(node):
    node.add("shop-1"), node.add("shop-2")
    node.branches["shop-1"].regions += [
        SimpleNamespace(region=name, status=status)
        for name, status in (("", Status.OPEN), ("ap", Status.CLOSED), ("us", Status.OPEN))
    ]
    assert hold(CloseWaiter(node), request()) == ("the branch shop-1 is still open in eu, us", 3)
    node.add("shop-1", region="")
    assert hold(CloseWaiter(node), request()) == ("the branch shop-1 is still open", 3)


def test_a_hold_waits_for_a_registration_in_short_steps(node, world):
    def wait_request(**options):
        waits.append((options["services"], options["required_branches"], options["timeout"]))
        node.add(marker, 0)
        raise errors.RequestNotFound("r")

    marker, waits, node.wait_request = new_id(), [], wait_request
    assert hold(CloseWaiter(node), request(), [marker]) == ("", 0)
    assert waits == [(["shop"], [marker], 0.02)]


@pytest.mark.parametrize(("is_acknowledged", "waited_s"), [(True, 0), (False, 3)])
def test_a_settled_request_vouches_only_for_its_acknowledged_branches(
    node, is_acknowledged, waited_s
):
    def describe_request(**_):
        raise SETTLED

    marker, node.describe_request = new_id(), describe_request
    session = request(revision=2, unacknowledged=() if is_acknowledged else (marker,))
    assert hold(CloseWaiter(node), session, [marker])[1] == waited_s


def test_a_hold_without_time_still_gives_its_node_a_moment(node):
    run_now(CloseWaiter(node).wait(request(), (), bool, 0))
    assert [one.timeout for one in node.calls] == [cluster_outages.ANSWER_S]
