"""A context that has no room says so, and large input causes little work.

`context/lineage.py` explains the text form. In the examples, `m=!a` lists the marker `a`, `u=+`
says that markers were cut off, and `u=*` that writes of any service may be missing.
"""

from __future__ import annotations

from unittest.mock import Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rendezvous_raft import RendezvousContext
from rendezvous_raft.context import lineage as lineages
from rendezvous_raft.context import value
from rendezvous_raft.context.lineage import ANY_SERVICE, CUT_OFF, Lineage
from rendezvous_raft.instrument.request.incoming import IncomingPolicy
from rendezvous_raft.instrument.tasks import jobs
from rendezvous_raft.propagation.calls import CallDetails, IncomingCall

ids = st.text("abc-", min_size=1, max_size=9)
id_lists = st.lists(ids, max_size=6).map(tuple)
services = st.lists(ids, max_size=6, unique=True).map(tuple)
markers = st.dictionaries(ids, st.sampled_from(["", "p.1", "ä;"])).map(
    lambda one: tuple(one.items())
)


@given(
    st.builds(Lineage, markers, services, markers, id_lists, st.none() | id_lists),
    st.integers(7, 200),
)
def test_a_text_fits_keeps_the_newest_markers_and_admits_a_cut(lineage, room):
    text = lineage.encode(room)
    assert len(text) <= room
    sent = Lineage.decode(text)
    dropped = len(lineage.markers) - len(sent.markers)
    assert set(sent.markers) == set(lineage.markers[dropped:])
    if sent.unnamed != (ANY_SERVICE,):
        assert set(sent.unnamed) == {*lineage.unnamed, *[CUT_OFF] * dropped}
        assert (sent.uncommitted is None) == (lineage.uncommitted is None)


@pytest.mark.parametrize("field", ["markers", "earlier"])
def test_the_number_of_passes_does_not_depend_on_the_dropped_markers(field, monkeypatch):
    monkeypatch.setattr(lineages, "_text", passes := Mock(wraps=lineages._text))
    many = tuple((f"m{number}", "") for number in range(4_000))
    assert 2_040 < len(Lineage(**{field: many}).encode(2_048)) <= 2_048
    assert passes.call_count <= 4


def test_too_many_headers_are_not_parsed(monkeypatch):
    headers, reasons = [("rendezvous-context", "1;r=r")] * value.HEADERS_MAX, []
    assert RendezvousContext.from_headers(headers) == RendezvousContext("r")
    monkeypatch.delattr(value, "_parse")
    assert RendezvousContext.from_headers(headers + headers[:1], on_dropped=reasons.append) is None
    assert reasons == ["too_long"]


def test_an_oversized_list_of_a_task_is_not_parsed():
    fields = {jobs.CONTEXT: "1;r=r;m=;u=+", jobs.ALL_MARKERS: ";m=" + "!a" * jobs.MARKERS_BYTES_MAX}
    session = jobs.arrive(IncomingPolicy(), fields)
    assert (session.writes.markers, session.writes.unnamed) == ({}, (CUT_OFF,))


def test_an_origin_that_cannot_be_sent_on_counts_as_damaged():
    assert RendezvousContext.decode("1;r=r;m=\udcff!a").encode() == "1;r=r;m=;u=*"


def test_a_response_admits_that_its_context_is_full():
    details = CallDetails({"rendezvous-context": "1;r=r;m=!a"})
    call = IncomingCall(details, on_dropped=None, start_request=None)
    call.session.learn(RendezvousContext.decode("1;r=r;m=!b;u=+"))
    assert RendezvousContext.from_headers(call.response_headers()).lineage.unnamed == (CUT_OFF,)


def test_a_context_says_what_it_has_left_out_of_a_cookie():
    markers = tuple((f"shop-{number}", "here") for number in range(5))
    requests = tuple(f"r{number}!shop-{number}" for number in range(5))
    lineage, seen = Lineage(earlier=markers, earlier_requests=requests), set()
    for room in range(10, 120):
        received = Lineage.decode(text := lineage.encode(room))
        assert len(text) <= room
        seen.add((received.earlier == markers, received.earlier_requests))
    assert seen == {(True, requests), (True, ("?",)), (False, ("+",))}
