"""Whether a server that lacks a marker lags, or holds other data."""

from __future__ import annotations

from dataclasses import replace

import pytest
from tracking_bench import new_id

from rendezvous_raft.protocol import horizon
from rendezvous_raft.tracking.database_identity import DatabaseIdentity
from rendezvous_raft.tracking.read_source import AbsenceReason

PRIMARY = DatabaseIdentity(kind="p", servers=["a"], database="shop", ids=["xx0123456789"])
NAMELESS = {"servers": [""], "ids": ["other"]}


def test_the_text_of_an_origin_stays_readable_for_other_versions():
    assert replace(PRIMARY, database="").text == "p.e8b7be43..0123456789"


@pytest.mark.parametrize(
    ("writer", "reader", "absence", "is_detached"),
    [
        ({}, {}, "LAGGING", False),
        ({}, {"kind": "m"}, "FOREIGN", False),
        ({}, {"servers": ["b", "a"], "ids": []}, "LAGGING", False),
        ({}, {"is_copy": True, "ids": []}, "LAGGING", False),
        ({}, {"database": "mail"}, "FOREIGN", False),
        ({}, {"database": "mail", "is_copy": True}, "LAGGING", False),
        ({}, {"servers": ["b"]}, "LAGGING", True),
        ({}, {"servers": ["b"], "ids": [], "may_lose_ids": True}, "FOREIGN", True),
        ({}, {"servers": ["b"], "ids": [], "is_copy": True}, "UNCLEAR", False),
        ({}, NAMELESS, "FOREIGN", False),
        ({}, {**NAMELESS, "may_lose_ids": True}, "PROBABLY_FOREIGN", False),
        ({}, {**NAMELESS, "may_lose_ids": True, "database": "mail"}, "FOREIGN", False),
        ({}, {"servers": [], "ids": []}, "UNCLEAR", False),
        ({"servers": [], "ids": []}, {}, "UNCLEAR", False),
        ({"servers": [], "ids": []}, NAMELESS, "UNCLEAR", False),
        ({"servers": [], "ids": []}, {"database": "mail"}, "FOREIGN", False),
    ],
)
def test_any_sign_of_the_same_data_counts(writer, reader, absence, is_detached):
    """`writer` and `reader` say how the server of each differs from `PRIMARY`."""
    text, here, marker = replace(PRIMARY, **writer).text, replace(PRIMARY, **reader), new_id()
    assert here.explain({marker: text}, "") == {marker: AbsenceReason[absence]}
    assert here.is_detached_from(text) == is_detached
    # Once the horizon includes the marker, a writer may have deleted it.
    covered = AbsenceReason.DELETED if absence == "LAGGING" else AbsenceReason.DELETED_OR_FOREIGN
    assert here.explain({marker: text}, horizon.as_digits(horizon.time_ms(marker))) == {
        marker: covered
    }


@pytest.mark.parametrize("text", ["", "a.b.c", "a.b.c.d.e", "127.0.0.1/shop"])
def test_other_forms_are_left_to_the_caller(text):
    assert PRIMARY.explain({"shop-1": text}, "") == {}
