"""Which positions, filters and rules show that a replica follows a primary."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from rendezvous_raft import InvalidArgument
from rendezvous_raft.base.proofs.sql_replication import (
    PROOF_S,
    SHARED_S,
    NotItsPrimary,
    Position,
    StandbyProof,
    is_filtered,
)
from rendezvous_raft.instrument.sql import SqlRule
from rendezvous_raft.instrument.sql.connection import known_primaries


def at(lsn, **others):
    return Position("7/shop", "started", "receiver", 1, 1_000, lsn)._replace(**others)


@pytest.mark.parametrize(
    ("before", "primary", "after", "holds"),
    [
        (at(50), at(50), at(50), True),
        (at(40), at(50), at(60), True),
        (at(40), at(50, standbys=[40]), at(40), True),
        (at(40), at(50), at(45), False),
        (at(40), at(50, standbys=[30]), at(40), False),
        (at(40), at(50), at(60, process="another standby"), False),
    ],
)
def test_a_standby_has_to_pass_a_position_of_the_primary(before, primary, after, holds):
    assert StandbyProof().holds(before, primary, after, 0) is holds


@pytest.mark.parametrize(
    "standby", [at(50, data="8/shop"), at(50, timeline=2), at(50, checkpoint_s=1_001), at(51)]
)
def test_a_standby_with_more_than_the_primary_is_unrelated(standby):
    with pytest.raises(NotItsPrimary):
        StandbyProof().holds(standby, at(50), standby, 0)


def test_a_distant_standby_reaches_an_earlier_position():
    proof = StandbyProof()
    assert not proof.holds(at(40), at(50), at(40), 0)
    assert proof.holds(at(50), at(90), at(50), 1)


@pytest.mark.parametrize(
    ("standby", "now_s", "holds"),
    [
        (at(70), PROOF_S - 1, True),
        (at(70), PROOF_S + 1, False),
        (at(70, receiver="of another primary"), 1, False),
        (at(60, receiver=""), 3_600, True),
        (at(60, process="restarted"), 1, False),
    ],
)
def test_a_proof_lasts_briefly_or_while_the_standby_receives_nothing(standby, now_s, holds):
    proof = StandbyProof()
    assert proof.holds(at(40), at(50), at(60), 0)
    assert proof.holds(standby, at(90), standby, now_s) is holds


def test_the_primary_is_asked_often_only_when_a_proof_is_running_out():
    proof, pauses = StandbyProof(), []
    assert proof.holds(at(40), at(50), at(60), 0)
    for now_s in (1, PROOF_S - 1):
        assert proof.holds(at(61 + now_s), at(90), at(61 + now_s), now_s)
        pauses.append(proof.shared_s)
    assert pauses == [SHARED_S, SHARED_S / 20]


@pytest.mark.parametrize(
    ("standby", "holds"),
    [
        (at(90), True),
        (at(91), False),
        (at(90, receiver="other"), False),
        (at(90, timeline=2), False),
    ],
)
def test_a_standby_at_a_known_position_renews_the_proof(standby, holds):
    proof = StandbyProof()
    assert proof.holds(at(40), at(50), at(60), 0)
    assert proof.holds(at(70), at(90), at(70), 1)
    proof.renew(standby, 2)
    assert proof.holds(at(95), at(99), at(95), PROOF_S + 1) is holds


@pytest.mark.parametrize(
    ("standby", "has_standbys", "expected"),
    [
        (at(40, time_s=99), True, False),
        (at(40, time_s=101), True, True),
        (at(40), False, True),
        (at(40, receiver=""), False, False),
    ],
)
def test_a_lagging_standby_differs_from_that_of_another_primary(standby, has_standbys, expected):
    proof, primary = StandbyProof(), at(50, time_s=100, has_standbys=has_standbys)
    assert not proof.holds(standby, primary, standby, 0)
    assert proof.has_other_source(standby, primary) is expected


def test_a_busy_process_remembers_a_marker_that_a_long_stuck_replica_has(monkeypatch):
    known, now_s = known_primaries.KnownPrimaries(tuple), 0
    monkeypatch.setattr(known_primaries, "clock", SimpleNamespace(monotonic=lambda: now_s))
    for now_s in range(0, 7_200, 10):
        known.note_marker("primary", "shop", str(now_s))
    ages_s = [now_s - int(one) for one in known.markers("primary", "shop")]
    assert min(ages_s) <= 60
    assert 3_000 <= max(ages_s) <= 3_600


@pytest.mark.parametrize(
    ("name", "harmless", "harmful"),
    [
        ("ignore_db", "mysql,my_shops", "mysql,my_shop"),
        ("ignore_table", "mysql.rds_history", "my_shop.log"),
        ("wild_ignore_table", "mysql.%", "%.tmp%"),
        ("wild_ignore_table", r"my\_sho\_.%", r"my\_sho_.%"),
        ("do_db", "other,my_shop", "other"),
        ("wild_do_table", "my%.%", "my_shop.order%"),
        ("rewrite_db", "a->b", "a->my_shop"),
    ],
)
def test_a_filter_matters_only_for_its_databases(name, harmless, harmful):
    assert not is_filtered("my_shop", name=f"replicate_{name}", value=harmless)
    assert is_filtered("my_shop", name=f"replicate_{name}", value=harmful)


@pytest.mark.parametrize(
    "pairs", ["a:1", ["a:1", "b:2"], [["a:1"]], [["a:1", "*:2"]], [["a:1", "b:2/shop"]], [[1, 2]]]
)
def test_a_pair_is_two_addresses(pairs):
    with pytest.raises(InvalidArgument, match="pairs"):
        SqlRule(service="shop", pairs=pairs)
