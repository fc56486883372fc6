"""A read needs the markers of its database, whatever service name their writer has used."""

from __future__ import annotations

from math import inf

import pytest
from tracking_bench import STRICT, new_id, request

from rendezvous_raft.tracking.database_identity import DatabaseIdentity


def identity(**changes):
    fields = {"kind": "p", "servers": ["7"], "database": "shop", "ids": ["1" * 26]}
    return DatabaseIdentity(**fields | changes)


def request_after(writer):
    return request(new_id(service="orders"), origin=writer.text)


@pytest.fixture
def read(server):
    """Returns a function that reads the server, and says how often that was asked for its data."""

    def read(session, own=None):
        questions = []

        async def explain(_rule, missing):
            questions.append(missing)
            return (own or identity()).explain(missing, "")

        return server.read(session, explain=explain)[0], len(questions)

    server.lag_s = inf
    return read


def test_a_marker_of_the_same_database_holds_the_read(read, server):
    assert read(request_after(identity()))[0] != "read"
    (marker,) = (session := request_after(identity())).writes.markers
    assert server.reader.sufficient_markers(session, STRICT, server.name) == [marker]
    server.arrivals_s[marker] = 0
    assert read(session) == ("read", 0)


@pytest.mark.parametrize(
    "writer",
    [
        identity(kind="r"),
        identity(database="clone"),
        identity(servers=["8"], ids=["2" * 26]),
        identity(ids=["2" * 26]),  # another marker table of the same database
    ],
)
def test_other_data_costs_one_question_and_no_check(read, server, writer):
    assert server.reader.sufficient_markers(request_after(writer), STRICT, server.name) is None
    assert [read(request_after(writer)) for _ in range(3)] == [("read", 1)] + [("read", 0)] * 2
    assert server.reader.sufficient_markers(request_after(writer), STRICT, server.name) == []
    assert not server.checks


def test_a_new_database_is_asked_again_until_its_id_has_arrived(read):
    assert read(request_after(identity()), identity(ids=[])) == ("read", 1)
    assert read(request_after(identity()))[0] != "read"
