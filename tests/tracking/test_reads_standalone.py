"""What becomes of a read without a cluster, and how long that takes. The server is a stand-in.

`server.read` returns the outcome and the seconds that the read took. `tracking_bench.py` explains
it, and the rules `STRICT`, `LENIENT` and `FALLBACK`. `YES` and `NO` are callbacks with a fixed
answer: `fall_back=YES` lets a fallback to the primary succeed.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from functools import partial
from math import inf

import pytest
from prometheus_client import REGISTRY
from tracking_bench import (
    FALLBACK,
    HERE,
    LENIENT,
    STRICT,
    answering,
    begin_write,
    context,
    new_id,
    page_after,
    request,
    sync_and_async,
)

from rendezvous_raft.context import LOST, UNCONFIRMED, Session
from rendezvous_raft.protocol.markers import MARKER_TTL_S_MIN
from rendezvous_raft.tracking.blocks import is_suppressed
from rendezvous_raft.tracking.gaps import EvidenceGap
from rendezvous_raft.tracking.read_source import (
    MARKERS_PER_CHECK_MAX,
    AbsenceReason,
    MissingTable,
    NoCheckpoint,
    SeenMarkers,
    Snapshot,
)
from rendezvous_raft.tracking.reads import reader as reads
from rendezvous_raft.tracking.reads.marker_checks import MarkerChecks
from rendezvous_raft.tracking.sync_async import run_now

AT_ONCE, TOO_LATE = ("read", 0), ("DeadlineExceeded", 1)
YES, NO = answering(True), answering(False)
BLIND = replace(STRICT, trust_connection=False)
MAIL = replace(STRICT, service="mail")


@pytest.mark.parametrize(
    ("rule", "lag_s", "source", "outcome"),
    [
        (STRICT, 0, {}, AT_ONCE),
        (STRICT, 0.5, {"fall_back": YES}, ("read", 0.5)),
        (STRICT, inf, {}, TOO_LATE),
        (LENIENT, inf, {}, ("timeout", 1)),
        (FALLBACK, 0, {"fall_back": YES}, AT_ONCE),
        (FALLBACK, 0.5, {"fall_back": YES}, ("fallback", 0)),
        (FALLBACK, 0.5, {"fall_back": NO}, ("read", 0.5)),
        (replace(FALLBACK, primary_after=0.3), 0.5, {"fall_back": YES}, ("fallback", 0.3)),
        (BLIND, 0, {}, ("VisibilityUnknown", 0)),
        (replace(FALLBACK, trust_connection=False), 0, {"fall_back": YES}, ("cannot_know", 0)),
        (STRICT, inf, {"origin": lambda: "cluster/other"}, AT_ONCE),
        (STRICT, inf, {"origin": lambda: "other/shop"}, TOO_LATE),
        (STRICT, inf, {"origin": None}, TOO_LATE),
        (STRICT, 0, {"hold": YES}, AT_ONCE),
        (STRICT, 0, {"hold": NO}, TOO_LATE),
        (LENIENT, 0, {"hold": answering(OSError())}, ("cannot_know", 0)),
        (replace(STRICT, service="other"), inf, {"hold": NO}, AT_ONCE),
    ],
)
@sync_and_async
def test_a_read_after_one_write(server, rule, lag_s, source, outcome):
    """The write reaches the replica after `lag_s`. `source` replaces fields of the `Source`."""
    assert server.read(request(server.write(lag_s)), rule, **source) == outcome


@pytest.mark.parametrize(
    ("absence", "first", "is_found", "is_foreign"),
    [
        (AbsenceReason.DELETED, AT_ONCE, True, False),
        (AbsenceReason.DELETED_OR_FOREIGN, AT_ONCE, True, True),
        (AbsenceReason.FOREIGN, AT_ONCE, False, True),
        (AbsenceReason.PROBABLY_FOREIGN, ("cannot_know", 0), False, True),
        (AbsenceReason.UNCLEAR, TOO_LATE, False, False),
        (AbsenceReason.LAGGING, TOO_LATE, False, False),
    ],
)
def test_the_server_explains_a_missing_marker(server, absence, first, is_found, is_foreign):
    session, calls = request(marker := new_id()), []
    explain = answering({marker: absence}, calls)
    assert server.read(session, explain=explain, origin=pytest.fail) == first
    assert calls[0] == (STRICT, {marker: HERE})
    assert (marker in server.seen.found, marker in server.seen.foreign) == (
        is_found,
        is_foreign,
    )
    assert (server.read(session) == AT_ONCE) == (is_found or is_foreign)


def test_one_doubtful_marker_does_not_hide_the_explanation_of_the_next(server):
    absent = {new_id(): AbsenceReason.PROBABLY_FOREIGN, new_id(): AbsenceReason.DELETED}
    session, explain = request(*absent), answering(absent)
    assert server.read(session, explain=explain) == ("cannot_know", 0)


@pytest.mark.parametrize(
    ("age_s", "is_trusted"), [(MARKER_TTL_S_MIN - 2, True), (MARKER_TTL_S_MIN, False)]
)
def test_only_a_marker_that_cannot_have_expired_is_known_to_lag(server, age_s, is_trusted):
    marker, calls = server.write(0.05, age_s), []
    server.read(request(marker), explain=answering({marker: AbsenceReason.LAGGING}, calls))
    assert (len(calls) == 1) == is_trusted


@pytest.mark.parametrize(
    ("rule", "errors", "outcome", "warnings"),
    [
        (LENIENT, [ConnectionError()], "read", 1),
        (LENIENT, [ConnectionError()] * 2, "cannot_know", 1),
        (LENIENT, [OSError()], "cannot_know", 1),
        (STRICT, [OSError()] * 3, "read", 1),
        (STRICT, [RuntimeError()], "VisibilityUnknown", 0),
        (STRICT, [MissingTable()], "read", 0),
        (LENIENT, [MissingTable()], "cannot_know", 0),
    ],
)
def test_a_check_fails(server, caplog, rule, errors, outcome, warnings):
    server.errors = list(errors)
    assert server.read(request(server.write()), rule) == (outcome, 0)
    assert caplog.text.count("Cannot check for markers on db:2") == warnings


def test_a_persistent_cause_is_logged_once_and_an_error_names_its_remedy(server, caplog):
    server.errors, remedy = (
        [MissingTable("no table")] * 1000,
        EvidenceGap.NO_TABLE.remedy,
    )
    for rule in (LENIENT, LENIENT, STRICT):
        server.read(request(marker := new_id()), rule)
    (warning,) = caplog.messages
    assert f"no table. {remedy}. Further" in warning
    assert f"cannot show the write {marker}: no table" in str(server.error)
    assert server.error.__notes__ == [remedy]


def test_a_request_has_one_time_limit_and_one_warning(server, world, caplog):
    for lag_s in (1.2, 1.3):
        world.sleep(1)
        session = request(server.write(lag_s))
        assert [server.read(session, LENIENT) for _ in "12"] == [("timeout", 1), ("timeout", 0)]
    ends = [one.rpartition("its 1 s for the writes of shop")[2][:23] for one in caplog.messages]
    assert ends == ["", ". Check the replication", ""]


@pytest.mark.parametrize(
    ("rule", "lag_s", "left_s"),
    [
        (STRICT, 0.08, 1),
        (STRICT, 0.3, 0.7),
        (LENIENT, 0.08, 0.9),
        (replace(STRICT, when_late="primary", primary_after=0.5), 0.08, 0.9),
    ],
)
def test_ordinary_lag_brings_no_request_closer_to_an_error(server, rule, lag_s, left_s):
    server.read(session := request(server.write(lag_s)), rule)
    session.learn(context(new_id()))
    assert server.read(session, rule)[1] == left_s


@pytest.mark.parametrize(("make", "left_s"), [(request, 0.7), (page_after, 0.2)])
def test_the_time_of_a_failed_query_on_the_primary_counts_for_the_request(server, make, left_s):
    session, failing = make(server.write(0.1)), server.primary(query_s=0.3, succeeds=False)
    assert server.read(session, FALLBACK, fall_back=failing) == ("read", 0.3)
    (session if make is request else session.needs.earlier.sessions[0]).learn(context(new_id()))
    assert server.read(session, LENIENT, seen_markers=SeenMarkers())[1] == left_s


def test_the_time_of_an_answered_query_on_the_primary_is_no_wait(server):
    session = request(server.write(inf))
    assert server.read(session, FALLBACK, fall_back=server.primary(query_s=5)) == ("fallback", 5)
    assert server.read(session, LENIENT) == ("timeout", 1)


@pytest.mark.parametrize(("succeeds", "outcome"), [(True, "fallback timeout"), (False, "read")])
def test_only_the_server_that_answers_can_make_a_read_count(server, succeeds, outcome):
    marker = server.write(0.5)
    server.on_primary.clear()  # as after a failover
    primary = server.primary(succeeds=succeeds)
    assert server.read(request(marker), FALLBACK, fall_back=primary)[0] == outcome


def test_a_read_that_takes_a_snapshot_falls_back_only_in_place_of_a_stale_read(server):
    session, snapshot = request(server.write(inf)), Snapshot()
    result = server.read(session, FALLBACK, snapshot=snapshot, fall_back=server.primary())
    assert (result, snapshot.is_taken) == (("fallback", 1), False)


def test_a_read_is_counted_once_for_all_its_rules(server):
    session = request(new_id(), new_id(service="mail"))
    assert server.read(session, [LENIENT, replace(LENIENT, service="mail")]) == ("timeout", 1)


def test_a_read_whose_wait_has_lost_the_connection_is_not_counted(server, world):
    server.errors = [lost := OSError()]
    with pytest.raises(OSError, check=lambda error: error is lost):
        server.read(request(new_id()), LENIENT, loss=lambda: lost)
    assert not world.counted


@pytest.mark.parametrize(
    ("lag_s", "is_fresh", "rule", "outcome"),
    [
        (0, False, STRICT, "read"),
        (0.1, False, LENIENT, "own_transaction"),
        (0.1, False, STRICT, "VisibilityUnknown"),
        (0, True, LENIENT, "own_transaction"),
    ],
)
def test_a_read_waits_for_nothing_that_may_follow_a_lock_of_its_caller(
    server, lag_s, is_fresh, rule, outcome
):
    session = request(server.write(lag_s))
    session = session.fresh_from_now() if is_fresh else session
    assert server.read(session, rule, follows_locks=lambda _rule: True) == (outcome, 0)
    assert (len(server.checks), server.checkpoints) == (1, [])


def test_the_waits_of_a_request_add_up_before_it_falls_back(server):
    rule, calls = replace(FALLBACK, primary_after=0.3), []
    server.read(session := request(server.write(0.2)), rule)
    session.learn(context(new_id()))
    assert server.read(session, rule, fall_back=answering(True, calls)) == ("fallback", 0.1)
    assert [one[:2] for one in calls] == [(rule, pytest.approx(0.7, abs=0.01))]


def test_a_request_that_has_fallen_back_leaves_its_replica_alone_for_a_moment(server, world):
    def fallbacks():
        metric = REGISTRY.get_sample_value("rendezvous_moved_reads_total", {"service": "shop"})
        return Counter(own=reads.moved_reads().get("shop", 0), metric=metric or 0)

    session, before = request(server.write(0.1)), fallbacks()
    for pause_s, outcome, checks in (0, "fallback", 1), (0.4, "fallback", 1), (0.2, "read", 2):
        world.sleep(pause_s)
        assert (server.read(session, FALLBACK, fall_back=YES)[0], len(server.checks)) == (
            outcome,
            checks,
        )
    assert fallbacks() - before == {"own": 2, "metric": 2}


@pytest.mark.parametrize(
    ("age_s", "fields", "answer", "waited_s", "questions"),
    [
        (5, {}, True, 0, 1),
        (0.4, {}, True, 0.6, 1),
        (5, {}, False, 1, 1),
        (5, {}, OSError(), 1, 1),
        (-1, {}, True, 1, 0),
        (5, {"uncommitted": ()}, True, 1, 0),
    ],
)
def test_nobody_waits_long_for_a_lost_write(server, age_s, fields, answer, waited_s, questions):
    session, calls = request(new_id(age_s), **fields), []
    assert server.read(session, FALLBACK, has_lost=answering(answer, calls)) == (
        "timeout",
        waited_s,
    )
    assert len(calls) == questions


def test_nobody_waits_for_a_write_that_cannot_arrive(server):
    marker = new_id(5)
    called = Session(context(marker, uncommitted=(marker,)), is_call=True)
    assert server.read(called, LENIENT) == ("timeout", 0)
    for field, value in ("detached", frozenset([marker])), ("is_primary", True):
        setattr(seen := SeenMarkers(), field, value)
        assert server.read(request(marker), FALLBACK, seen_markers=seen, has_lost=NO) == (
            "timeout",
            0,
        )
    write, left_open = begin_write(Session.private("test"))
    assert server.read(page_after(left_open)) == ("cookie", 0)
    write.committed()
    assert server.read(page_after(left_open)) == ("cookie", 0.5)


@pytest.mark.parametrize(
    ("age_s", "waits_s"), [(1, [0.5, 0]), (59, [0.5, 0]), (-5, [0.5, 0]), (60, [0, 0])]
)
def test_only_one_page_waits_in_vain_for_its_cookie(server, age_s, waits_s):
    marker = server.write(inf, age_s)
    assert [server.read(page_after(marker), FALLBACK) for _ in "12"] == [
        ("cookie", s) for s in waits_s
    ]
    assert server.read(request(marker), FALLBACK) == ("timeout", 1 - waits_s[0])


@pytest.mark.parametrize(("rule", "left_s"), [(STRICT, 1), (LENIENT, 0.5)])
def test_a_cookie_uses_no_time_of_a_read_that_can_fail(server, rule, left_s):
    session = page_after(new_id())
    assert server.read(session, rule) == ("cookie", 0.5)
    begin_write(session)[0].committed()
    assert server.read(session, rule)[1] == left_s


def test_an_earlier_request_without_a_patience_counts_like_the_own_one(server):
    assert server.read(page_after(new_id(), patience_s=None)) == TOO_LATE


def test_each_marker_is_checked_once_in_queries_of_bounded_size(server):
    session = request(*(server.write() for _ in range(MARKERS_PER_CHECK_MAX + 1)))
    assert server.read(session) == server.read(session) == AT_ONCE
    assert list(map(len, server.checks)) == [MARKERS_PER_CHECK_MAX, 1]
    assert server.seen.is_settled(session, "shop")
    assert server.read(session, BLIND)[0] == "VisibilityUnknown"


def test_behind_a_pooler_each_read_holds_its_server(server):
    server.seen.is_pooled, session, calls = True, request(marker := server.write()), []
    for _ in "12":
        server.read(session, hold=answering(True, calls))
    assert calls == [(STRICT, [marker])] * 2


@pytest.mark.parametrize(
    ("end", "identity", "is_direct", "outcome"),
    [
        ("committed", "primary", True, AT_ONCE),
        ("committed", "primary", False, TOO_LATE),
        ("committed", "replica", True, TOO_LATE),
        ("in_doubt", "primary", True, TOO_LATE),
        ("in_doubt", "", True, TOO_LATE),
        ("rolled_back", "replica", True, AT_ONCE),
        ("stays_open", "replica", True, ("own_transaction", 0)),
    ],
)
def test_a_read_after_a_write_of_this_process(server, end, identity, is_direct, outcome):
    write, _ = begin_write(session := Session.private("r"))
    getattr(write, end)()
    assert server.read(session, seen_markers=SeenMarkers(identity, is_direct=is_direct)) == outcome


@pytest.mark.parametrize(
    ("lag_s", "source", "outcome"),
    [
        (0, {}, "own_transaction"),
        (0, {"is_replica": bool}, "read"),
        (0, {"origin": lambda: "cluster/other"}, "read"),
        (inf, {}, "timeout"),
        (inf, {"fall_back": YES}, "fallback own_transaction"),
    ],
)
def test_each_read_beside_the_own_transaction_is_counted_once(server, lag_s, source, outcome):
    write, _ = begin_write(session := request(server.write(lag_s)))
    write.stays_open()
    assert [server.read(session, FALLBACK, **source)[0] for _ in "12"] == [outcome] * 2


def test_a_transaction_waits_before_its_snapshot_and_fails_after_it(server, world):
    session, snapshot = request(marker := server.write(0.2)), Snapshot()
    assert server.read(session, FALLBACK, snapshot=snapshot, fall_back=YES) == ("read", 0.2)
    assert snapshot.is_taken
    taken_s = world.now_s
    assert server.read(session, snapshot=snapshot) == AT_ONCE
    session.learn(context(later := server.write(0.2)))
    assert server.read(session) == ("read", 0.2)
    server.arrivals_s.clear()
    assert server.read(session, snapshot=snapshot) == ("StaleSnapshot", 0)
    assert later in str(server.error)
    assert (snapshot.covered, snapshot.taken_s) == ({marker}, taken_s)


@pytest.mark.parametrize(
    ("fields", "repaired", "unrepaired"),
    [
        ({"unnamed": ("+",)}, "read", "cannot_know"),
        ({"unnamed": ("*",), "unacknowledged": (LOST,)}, "read", "context_lost"),
        ({"unnamed": ("+",), "uncommitted": ()}, "cannot_know", "cannot_know"),
        ({"unnamed": ("shop-",), "revision": 2}, "cannot_know", "cannot_know"),
        ({"unnamed": ("mail-",), "revision": 2}, "read", "read"),
        ({"unnamed": ("?",)}, "read", "no_context"),
        ({"unacknowledged": ("shop-1",)}, "timeout", "timeout"),
    ],
)
def test_a_context_does_not_name_all_writes(server, caplog, fields, repaired, unrepaired):
    assert server.read(request(**fields), LENIENT)[0] == repaired
    assert server.read(request(**fields), LENIENT, checkpoint_writer=None)[0] == unrepaired
    assert ("repairs a full context" in caplog.text) == ("+" in fields.get("unnamed", ()))
    last_resort = "read" if unrepaired == "read" else "fallback"
    assert (
        server.read(request(**fields), FALLBACK, checkpoint_writer=None, fall_back=YES)[0]
        == last_resort
    )
    server.is_primary, server.commit = YES, None
    assert server.read(request(**fields), LENIENT)[0] == repaired


@pytest.mark.parametrize(
    ("rule", "error", "outcome"),
    [
        (STRICT, NoCheckpoint("no"), "VisibilityUnknown"),
        (FALLBACK, NoCheckpoint("no"), "fallback"),
        (FALLBACK, OSError(), "fallback"),
        (FALLBACK, NoCheckpoint("no", is_silent=True), "no_checkpoint"),
    ],
)
def test_a_fresh_read_gets_no_checkpoint(server, rule, error, outcome):
    server.commit = answering(error)
    assert server.read(request().fresh_from_now(), rule, fall_back=YES) == (outcome, 0)


def test_a_fresh_request_that_falls_back_early_returns_to_its_replica(server, world):
    server.lag_s, session = inf, request()
    for pause_s, checkpoints in (0, 1), (0.3, 1), (0.3, 2):
        world.sleep(pause_s)
        assert server.read(session.fresh_from_now(), FALLBACK, fall_back=YES)[0] == "fallback"
        assert len(server.checkpoints) == checkpoints


def test_a_driver_may_send_the_check_with_its_read_only_if_the_markers_are_all(server, node):
    own, sufficient = server.write(), partial(server.reader.sufficient_markers, server=server.name)
    assert sufficient(request(own, new_id(service="mail"), origin=""), STRICT) == [own]
    assert sufficient(page_after(own), STRICT) == [own]
    (cut := page_after(own)).needs.note_cut_cookie()
    server.read(has_waited := request(own))
    for session in cut, has_waited, request(own, unnamed=("+",)), request(own).fresh_from_now():
        assert sufficient(session, STRICT) is None
    assert sufficient(request(own), BLIND) is None
    with_cluster = partial(reads.Reader(node, None).sufficient_markers, server=server.name)
    assert (with_cluster(request(own), STRICT), with_cluster(page_after(own), STRICT)) == (
        None,
        [own],
    )


@pytest.mark.parametrize(
    ("options", "is_pooled", "is_shown"),
    [({"lasts": True}, False, True), ({}, False, False), ({"lasts": True}, True, False)],
)
def test_a_long_lived_connection_remembers_markers_for_the_next_page(
    server, options, is_pooled, is_shown
):
    server.seen = seen = SeenMarkers("replica", **options)
    seen.is_pooled, marker = is_pooled, server.write()
    run_now(MarkerChecks(request(), STRICT, server.source()).absent({marker: HERE}))
    assert (
        server.reader.has_shown_all(seen, page := page_after(marker), STRICT, server.name)
        == is_shown
    )
    assert seen.is_settled(page, "shop") == is_shown
    assert not server.reader.has_shown_all(seen, page_after(marker, new_id()), STRICT, server.name)


@pytest.mark.parametrize(
    ("make", "is_idle_alone", "is_idle_with_cluster"),
    [
        (lambda: Session.private("r"), True, True),
        (request, True, False),
        (lambda: request(new_id()), False, False),
        (lambda: request(unnamed=("shop-",)), False, False),
        (lambda: page_after(new_id()), False, False),
        (lambda: Session.private("r").fresh_from_now(), False, False),
    ],
)
def test_a_request_that_cannot_have_writes_skips_all_waits(
    node, make, is_idle_alone, is_idle_with_cluster
):
    assert reads.Reader(None, None).is_idle(make()) is is_idle_alone
    assert reads.Reader(node, None).is_idle(make()) is is_idle_with_cluster
    assert not reads.Reader(None, None, [MAIL, replace(STRICT, fresh=True)]).is_idle(make())


def test_a_read_of_two_services_needs_the_writes_of_both(server):
    session = request(server.write(), mail := new_id(service="mail"))
    assert server.read(session) == AT_ONCE
    assert server.read(session, [STRICT, MAIL]) == TOO_LATE
    assert mail in str(server.error)


@sync_and_async
@pytest.mark.parametrize(
    ("waited_s", "pause_s"),
    [(0, 0.001), (0.02, 0.004), (1, 0.007), (30, 0.1), (90, 0.25), (99.99, 0.01)],
)
def test_the_pauses_grow_with_the_wait_and_end_with_the_limit(server, world, waited_s, pause_s):
    def find_markers(rule, markers):
        world.sleep(0 if checks_s else waited_s)
        checks_s.append(world.now_s)
        return markers if len(checks_s) > 1 else []

    checks_s = []
    assert (
        server.read(request(new_id()), replace(STRICT, timeout=100), check_markers=find_markers)[0]
        == "read"
    )
    assert checks_s[1] - checks_s[0] == pytest.approx(pause_s, abs=1e-6)


def test_the_queries_of_a_wait_do_not_wait_themselves(server):
    def find_markers(*_):
        seen.add(("check", is_suppressed()))
        return []

    async def has_lost(*_):
        seen.add(("has_lost", is_suppressed()))
        return True

    seen = set()
    server.read(request(new_id(5)), FALLBACK, check_markers=find_markers, has_lost=has_lost)
    assert seen == {("check", True), ("has_lost", True)}
    assert not is_suppressed()


@pytest.mark.parametrize(
    ("rule", "source", "text"),
    [
        (
            STRICT,
            {},
            "lacks the write {}, and the request has used up its 1 s for the writes of shop",
        ),
        (FALLBACK, {"has_lost": YES}, "lacks the write {}. Its marker will probably not arrive"),
        (LENIENT, {"hold": answering(OSError("gone"))}, "cannot show the write {}: gone"),
    ],
)
def test_a_read_names_the_first_write_that_it_lacks(server, caplog, rule, source, text):
    first, second = (server.write(0 if "hold" in source else inf, age_s=5) for _ in "12")
    server.read(request(first, second), rule, **source)
    assert f"db:2 {text.format(first)}" in (caplog.text or str(server.error))


def test_an_old_snapshot_and_a_doubtful_server_name_the_first_write(server, caplog):
    markers = [new_id(), new_id()]
    server.read(None, snapshot=(snapshot := Snapshot()))
    server.read(request(*markers), snapshot=snapshot)
    assert f"does not show the write {markers[0]}," in str(server.error)
    explain = answering(dict.fromkeys(markers, AbsenceReason.PROBABLY_FOREIGN))
    server.read(request(*markers), explain=explain)
    assert f"cannot show the write {markers[0]}: it holds other data" in caplog.text


def test_a_write_whose_id_has_no_time_never_counts_as_lost(server):
    calls = []
    outcome = server.read(request("shop-1", new_id(5)), FALLBACK, has_lost=answering(True, calls))
    assert (outcome, calls) == (("timeout", 1), [])


def test_the_youngest_missing_write_decides_how_long_a_page_waits(server):
    assert server.read(page_after(server.write(inf, 90), server.write(inf, 1)), FALLBACK) == (
        "cookie",
        0.5,
    )
    assert not server.checkpoints


def test_a_failed_check_does_not_make_a_write_overdue(server):
    marker = server.write(inf, 5)
    server.errors = [OSError()]
    assert server.read(page_after(marker), FALLBACK) == ("cookie", 0)
    assert server.read(page_after(marker), FALLBACK) == ("cookie", 0.5)


def test_a_request_stays_on_the_primary_only_for_rules_that_prefer_it(server):
    session = request(server.write(0.3))
    assert server.read(session, FALLBACK, fall_back=YES) == ("fallback", 0)
    assert server.read(session, LENIENT, fall_back=YES) == ("read", 0.3)


def test_a_request_that_has_fallen_back_goes_back_in_time_for_no_service(server):
    session = request(new_id())
    assert server.read(session, FALLBACK, fall_back=YES) == ("fallback", 0)
    assert server.read(session, replace(FALLBACK, service="mail"), fall_back=YES)[0] == "fallback"


def test_a_call_may_proceed_although_its_rule_would_raise(server):
    (session := request(server.write(0.08))).needs.proceeds = True
    server.read(session)
    session.learn(context(new_id()))
    assert server.read(session) == ("timeout", 0.9)


def test_checks_without_a_pause_cost_none_of_the_time_limit(server, world):
    def find_markers(rule, markers):
        world.sleep(0.5)
        return markers

    session = request(new_id())
    assert server.read(session, LENIENT, check_markers=find_markers) == ("read", 0.5)
    session.learn(context(new_id()))
    assert server.read(session, LENIENT) == ("timeout", 1)


def test_the_primary_is_no_evidence_for_a_rule_that_trusts_no_connection(server):
    begin_write(session := Session.private("r"))[0].committed()
    assert server.read(session, seen_markers=SeenMarkers("primary")) == AT_ONCE
    assert server.read(session, BLIND, seen_markers=SeenMarkers("primary")) == (
        "VisibilityUnknown",
        0,
    )
    assert not server.checks


@pytest.mark.parametrize(
    ("end", "errors"),
    [
        (lambda write: write.marker_is_due(is_committed=True), []),
        (lambda write: write.committed(), [OSError()]),
    ],
)
def test_the_primary_behind_a_proxy_vouches_where_no_check_can(server, caplog, end, errors):
    end(begin_write(session := Session.private("r"))[0])
    server.errors = list(errors)
    assert server.read(session, seen_markers=SeenMarkers("primary", is_direct=False)) == AT_ONCE
    assert (len(server.checks), caplog.messages) == (1, [])


def test_a_read_without_writes_for_its_data_holds_no_server(server):
    calls = []
    assert server.read(request(new_id()), MAIL, hold=answering(False, calls)) == AT_ONCE
    assert not calls


def test_sources_without_seen_markers_share_what_their_server_has_shown(server):
    session = request(server.write())
    assert (
        server.read(session, seen_markers=None)
        == server.read(session, seen_markers=None)
        == AT_ONCE
    )
    assert len(server.checks) == 1


def test_a_new_transaction_relies_on_earlier_checks_of_its_connection(server):
    server.read(session := request(marker := server.write()))
    snapshot = Snapshot()
    assert [server.read(session, snapshot=snapshot) for _ in "12"] == [AT_ONCE] * 2
    assert (server.checks, snapshot.covered) == ([[marker]], {marker})


def test_a_transaction_that_began_without_a_write_is_counted_for_each_read(server):
    session, snapshot = request(new_id()), Snapshot()
    outcomes = [server.read(session, LENIENT, snapshot=snapshot) for _ in "12"]
    assert outcomes == [("timeout", 1), ("old_snapshot", 0)]


@pytest.mark.parametrize("is_older", [True, False])
def test_only_a_check_before_the_snapshot_settles_its_connection(world, server, is_older):
    session, snapshot = request(server.write()), Snapshot()
    if is_older:
        snapshot.taken_s = world.now_s
    assert server.read(session, snapshot=snapshot) == AT_ONCE
    assert server.seen.is_settled(session, "shop") != is_older


@pytest.mark.parametrize(("more", "outcome"), [((), "read"), ((UNCONFIRMED,), "VisibilityUnknown")])
def test_a_context_without_a_revision_lists_the_writes_of_shims(server, more, outcome):
    session = request(unacknowledged=(server.write(0.2), new_id(service="mail"), *more))
    assert server.read(session) == (outcome, 0.2)


def test_an_open_transaction_costs_each_replica_one_check(server):
    write, marker = begin_write(session := Session.private("r"))
    write.stays_open()
    server.errors = [RuntimeError()]
    assert [server.read(session) for _ in "12"] == [("own_transaction", 0)] * 2
    assert server.checks == [[marker]]
