"""Settled requests are packed, and nobody outside the state can tell."""

from __future__ import annotations

from dataclasses import fields, replace

import msgpack
import pytest
from core_builders import FOREVER_MS, Log, branch

from rendezvous_raft.cluster.core import model, packing, queries, snapshot
from rendezvous_raft.cluster.core.commands import Close, CloseBranches, RegisterBranches
from rendezvous_raft.cluster.core.invariants import check_basic
from rendezvous_raft.cluster.core.results import CloseOutcome, Reason
from rendezvous_raft.types import Status

MANY = [f"region-{number}" for number in range(100)]
CONTENTS = {
    "no branch": [],
    "two regions": [branch("a", "eu", "us", tag="t")],
    "global": [branch("a")],
    "a byte of regions, and one more": [branch("a", *MANY[:8]), branch("b", *MANY[:9])],
    "mixed": [branch("a", *MANY), branch("b", zone="z"), branch("c", "eu", service="other")],
    "parent": [branch("a", "eu"), branch("b", "eu", "us", service="other", parent="a")],
    "locators": [replace(branch(name, "eu"), locator=name.encode()) for name in "ab"],
    "locators of any length": [
        branch(f"b{number}", "eu", locator=locator)
        for number, locator in enumerate([b"first", b"", b"x" * 512, b"first", b"y", b""])
    ],
}


@pytest.fixture(autouse=True)
def _packs_at_once(monkeypatch):
    monkeypatch.setattr(model, "UNPACKED_MAX", 0)


def settled(branches, *, writer="", closer="", at_ms=7):
    """Returns a log whose request r1 has these branches, each region closed at another time."""
    log = Log()
    log.pulse(3)
    log.apply(RegisterBranches(log.command_id(), "r1", tuple(branches), at_ms, writer))
    closes = [Close(new.branch_id, region) for new in branches for region in new.regions or [""]]
    for number, close in enumerate(closes):
        log.machine.apply(CloseBranches(b"close %d" % number, (close,), 100 + number, closer))
    return log


def is_packed(log):
    return isinstance(log.machine.state.settled_order.get("r1"), tuple)


def content_of(one):
    return {
        f.name: getattr(one, f.name) for f in fields(one) if f.name not in ("template", "branches")
    }


def all_that_shows(log):
    state = log.machine.state
    return (
        list(snapshot.rows(state)),
        content_of(log.request()),
        [content_of(one) for one in log.request().branches],
        [content_of(state.branches[branch_id]) for branch_id in state.branches],
        state.size_bytes,
        state.bytes_saved,
        check_basic(state),
    )


@pytest.mark.parametrize("names", [{}, {"writer": "w"}, {"writer": "w", "closer": "c"}])
@pytest.mark.parametrize("content", CONTENTS)
def test_a_packed_request_has_the_same_content(content, names, monkeypatch):
    packed = settled(CONTENTS[content], **names)
    loaded = Log()
    loaded.machine = snapshot.load(snapshot.rows(packed.machine.state))
    monkeypatch.setattr(model, "UNPACKED_MAX", 100)
    unpacked = settled(CONTENTS[content], **names)
    assert [*map(is_packed, (packed, loaded, unpacked))] == [True, True, False]
    assert all_that_shows(packed) == all_that_shows(loaded) == all_that_shows(unpacked)


@pytest.mark.parametrize("doubt", ["", "evicted"])
@pytest.mark.parametrize("content", CONTENTS)
def test_what_a_wait_asks_first_needs_no_unpacking(content, doubt, monkeypatch):
    state = settled(CONTENTS[content]).machine.state
    request = state.request_to_change("r1")
    request.doubt = doubt
    state.settle_if_closed(request)
    monkeypatch.delattr("rendezvous_raft.cluster.core.packing.unpack")
    assert isinstance(state.requests.stored("r1"), tuple)
    assert state.requests.get_open("r1") is None
    assert state.requests.count_branches("r1") == len(CONTENTS[content])
    assert state.requests.doubt_of("r1") == doubt


def test_repeated_and_late_commands_leave_it_packed():
    # semantics: G2, W4
    log = settled([branch("a", "eu", "us")])
    assert log.add(branch("a", "eu", "us")).result.already_existed
    assert log.add(branch("a", "eu")).result.reason is Reason.BRANCH_CONFLICT
    assert log.add(branch("b", parent="a"), request_id="r2").result.reason is (
        Reason.PARENT_OF_OTHER_REQUEST
    )
    assert not log.register().result.created
    assert log.close_many(Close("a", "eu"), Close("a", "ap")).result.outcomes == (
        CloseOutcome.ALREADY_CLOSED,
        CloseOutcome.REGION_NOT_OF_BRANCH,
    )
    assert is_packed(log)


def test_a_new_branch_opens_it_again_and_a_capture_keeps_what_was():
    # semantics: W6
    log = settled([branch("a", "eu")])
    capture, before = snapshot.Capture(log.machine), list(snapshot.rows(log.machine.state))
    log.pulse(5)
    log.add(branch("b", "us", service="other", parent="a"))
    assert (is_packed(log), list(log.request().open_branches)) == (False, ["b"])
    log.close("b", "us")
    assert (is_packed(log), log.request().dependants) == (True, {"post": {"other": None}})
    assert list(capture.rows()) == before


def test_lists_filter_packed_requests():
    # semantics: Q1
    log = settled([branch("a", "eu")])
    log.add(branch("b", "eu", service="other"), request_id="r2")

    def listed(wanted, service="", after=0):
        page, _ = queries.list_requests(
            log.machine.state, queries.RequestFilter(wanted, service), position=after, page_size=9
        )
        return [request.request_id for request in page]

    assert (listed(None), listed(None, after=1)) == (["r1", "r2"], ["r2"])
    assert (listed(Status.CLOSED), listed(Status.OPEN)) == (["r1"], ["r2"])
    assert (listed(None, "post"), listed(None, "other")) == (["r1"], ["r2"])


def test_expiry_leaves_nothing_of_it():
    log = settled(CONTENTS["mixed"])
    log.pulse(FOREVER_MS)
    log.expire()
    state = log.machine.state
    assert (state.templates, state.region_sets, state.branch_index) == ({}, {}, {})
    assert state.bytes_of_requests == state.bytes_saved == 0


def test_a_request_counts_as_packed_only_while_it_is_settled(monkeypatch):
    monkeypatch.setattr(model, "UNPACKED_BYTES_MAX", 0)
    log = settled([branch("a", "eu")])
    state = log.machine.state
    assert state.size_bytes < state.unpacked_size_bytes
    log.add(branch("b", "eu"))
    assert state.size_bytes == state.unpacked_size_bytes


def test_what_is_not_packed_yet_never_counts_as_packed(monkeypatch):
    monkeypatch.setattr(model, "UNPACKED_MAX", 1_000)
    monkeypatch.setattr(model, "UNPACKED_BYTES_MAX", 10_000)
    log = Log()
    state = log.machine.state
    for number, count in enumerate([1] * 20 + [8] * 3 + [1, 32, 1]):
        ids = [f"b{number}.{place}" for place in range(count)]
        log.add(*map(branch, ids), request_id=f"r{number}")
        log.close_many(*map(Close, ids))
        packed = [key for key, one in state.settled_order.items() if isinstance(one, tuple)]
        saved = sum(packing.bytes_saved(state.requests[key]) for key in packed)
        assert state.unpacked_size_bytes - state.size_bytes <= saved
    assert state.size_bytes < state.unpacked_size_bytes


@pytest.mark.parametrize("days", [-25, -24, 24, 25])
def test_a_request_counts_as_packed_only_if_its_times_fit(days):
    log = settled([branch("a", "eu")], at_ms=days * 86_400_000)
    assert is_packed(log) == (abs(days) < 25) == bool(packing.bytes_saved(log.request()))


def test_a_request_keeps_one_copy_of_its_id():
    log = settled([branch("a", "eu")])
    rows = msgpack.unpackb(msgpack.packb(list(snapshot.rows(log.machine.state))))
    log.machine = snapshot.load(rows)
    state = log.machine.state
    assert next(iter(state.settled_order)) is next(iter(state.requests))
    log.add(branch("b"))
    assert next(iter(state.open_order)) is next(iter(state.requests))


def test_what_does_not_fit_stays_unpacked():
    long = settled([branch(f"b{number}") for number in range(packing.PACKED_BRANCHES_MAX + 1)])
    late = settled([branch("a")], at_ms=2**64 - 1)
    assert (is_packed(long), is_packed(late)) == (False, False)
    assert late.request().at_ms == 2**64 - 1


def test_similar_branches_share_one_template_and_one_set_of_regions():
    log = Log()
    log.add(*(branch(f"b{number}", *MANY, service=f"s{number % 2}") for number in range(10)))
    state = log.machine.state
    assert (len(state.templates), len(state.region_sets)) == (2, 1)
    assert all(one.regions is state.branches["b0"].regions for one in state.branches.values())


@pytest.mark.parametrize("history", [{"is_revived": True}, {"doubt": "evicted"}])
def test_a_packed_request_keeps_its_history(history):
    log = Log()
    log.add(branch("a", "eu"), branch("b"))
    log.close("a", "eu")
    for name, value in history.items():
        setattr(log.request(), name, value)
    log.close("b")
    loaded = snapshot.load(snapshot.rows(log.machine.state))
    assert is_packed(log)
    for request in log.request(), loaded.state.requests["r1"]:
        assert content_of(request) == content_of(log.request()) | history


@pytest.mark.parametrize(("content", "is_plain"), [("mixed", True), ("parent", False)])
def test_a_usual_request_is_packed_without_rarities(content, is_plain):
    packed = settled(CONTENTS[content]).machine.state.settled_order["r1"]
    assert (packing.plain_numbers_of(packed) is not None) == is_plain
    assert list(packing.branch_ids_of(packed)) == [new.branch_id for new in CONTENTS[content]]
    assert [one.service for one in packing.templates_of(packed)] == [
        new.service for new in CONTENTS[content]
    ]


def test_requests_of_every_form_are_one_mapping():
    log = settled([branch("a")])
    log.begin_past()
    log.add(branch("b"), request_id="overdue")
    log.expire("r1")
    log.add(branch("c"), request_id="open")
    state = log.machine.state
    assert [one.request_id for one in state.requests.values()] == ["r1", "overdue", "open"]
    assert [one.request_id for one in state.branches.values()] == list(state.requests)
    for mapping in state.requests, state.branches:
        assert (len(mapping), "x" in mapping, mapping.get("x", 7)) == (3, False, 7)
        with pytest.raises(KeyError):
            mapping["x"]
    with pytest.raises(KeyError):
        state.request_to_change("x")
